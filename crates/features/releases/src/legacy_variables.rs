//! Takes the variables that 0.2.0 has written into workloads out of the reach of the role `view`. Releases,
//! workloads and pods get them from a Secret, and old revisions are deleted.
//!
//! No container restarts, because a new one would lose its `VOLUME`s.

mod secret;
mod workload;

use std::collections::BTreeSet;
use std::time::Duration;

use client::client::DeleteOptions;
use client::{Cache, Client, InformerSpec, Key, Kind, Object};
use compose::{Manifest, ManifestKind, labels};
use daemon::{Channel, Context};
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::core::v1::Pod;
use kinds::ComposeRelease;
use serde_json::{Value, json};
use well_known::annotations::{Annotated as _, IMAGE_ID};

use crate::error::Result;
use crate::history::{application_of, with_application};
use crate::pods::{is_active, service_of};
use crate::project::{ProjectClient, find_projects, found};
use secret::VariableSecret;

/// The API servers of the previous release reject a part of this until they are upgraded. A restore gets
/// as long to finish.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The label with the hash of a StatefulSet's or DaemonSet's revision.
const REVISION_LABEL: &str = "controller-revision-hash";

/// Conceals the variables of all projects, as an upgrade must, and again whenever a restore or `undelete` has
/// brought a workload of 0.2.0 back. Runs until it is dropped.
pub(crate) async fn conceal_everywhere(channel: Channel, ctx: Context) {
    let workloads = Cache::builder(Client::new(channel.clone(), labels::MANAGER))
        .kind(workload_informer::<Deployment>())
        .kind(workload_informer::<StatefulSet>())
        .kind(workload_informer::<DaemonSet>())
        .start(&ctx);
    let mut changes = workloads.changes();
    workloads.wait_for_sync().await;

    loop {
        let concealed = legacy_versions(&workloads);
        while let Err(error) = try_everywhere(&channel).await {
            tracing::debug!(%error, "failed to conceal the variables of earlier Compose releases");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }

        while legacy_versions(&workloads).is_subset(&concealed) {
            let Ok(()) = changes.changed().await else { return };
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn workload_informer<T: Object>() -> InformerSpec<T> {
    let fields = ["metadata.uid", "metadata.generation", "spec.template.metadata.annotations"];
    let managed = format!("{}={}", labels::MANAGED_BY, labels::MANAGER);
    InformerSpec::all().labels(&managed).project(&fields).skip_undecodable()
}

/// Returns the UID and the generation of each workload of 0.2.0.
fn legacy_versions(cache: &Cache) -> BTreeSet<String> {
    let deployments = cache.list::<Deployment>().into_iter().map(|own| json!(*own));
    let stateful_sets = cache.list::<StatefulSet>().into_iter().map(|own| json!(*own));
    let daemon_sets = cache.list::<DaemonSet>().into_iter().map(|own| json!(*own));

    let all = deployments.chain(stateful_sets).chain(daemon_sets);
    all.filter(|own| own["spec"]["template"]["metadata"]["annotations"][IMAGE_ID].is_null())
        .map(|own| format!("{} {}", own["metadata"]["uid"], own["metadata"]["generation"]))
        .collect()
}

async fn try_everywhere(channel: &Channel) -> Result<()> {
    let client = Client::new(channel.clone(), labels::MANAGER);

    let mut result = Ok(());
    for Key { namespace, name } in find_projects(&client, "").await? {
        let project = ProjectClient::new(channel.clone(), &namespace, &name);
        result = result.and(conceal_history(&project).await).and(conceal_running(&project).await);
    }
    result
}

fn is_legacy_workload(object: &Manifest) -> bool {
    object.is_workload() && object.pod_annotation(IMAGE_ID).is_none()
}

fn is_legacy_template(template: &Value) -> bool {
    template.is_object() && template["metadata"]["annotations"][IMAGE_ID].is_null()
}

/// Conceals the variables in the releases and old revisions of a project. `project` must have the runner's rights.
pub(crate) async fn conceal_history(project: &ProjectClient) -> Result<()> {
    for release in project.history().await?.0.into_iter().filter(|own| own.phase().is_finished()) {
        let Ok(mut application) = application_of(&release.spec) else { continue };

        let mut has_changed = false;
        for service in
            application.services.iter_mut().filter(|own| is_legacy_workload(&own.workload))
        {
            let mut secret = VariableSecret::read(project, &service.name).await?;
            let spec = service.workload.template_mut().and_then(|own| own.spec.as_mut());
            if secret.take_from(spec) {
                service.objects.push(ManifestKind::Secret.named(&secret.name()));
                secret.save(project).await?;
                has_changed = true;
            }
        }

        if has_changed {
            let spec = with_application(release.spec, &application);
            project.client.update(&ComposeRelease { spec, ..release }).await?;
        }
    }

    delete_old_revisions(project).await
}

/// Conceals the variables in the workloads and pods of a project.
async fn conceal_running(project: &ProjectClient) -> Result<()> {
    let mut workloads = project.list_public().await?;
    workloads.retain(is_legacy_workload);
    if workloads.is_empty() {
        return Ok(());
    }

    // An API server that rejects this must do so before a workload is paused.
    conceal_pods(project).await?;

    let mut result = Ok(());
    for legacy in workloads {
        result = result.and(workload::conceal(project, legacy).await);
    }

    // A controller may have created another meanwhile.
    conceal_pods(project).await?;
    result.and(delete_old_revisions(project).await)
}

async fn conceal_pods(project: &ProjectClient) -> Result<()> {
    let mut pods = project.pods().await?;
    pods.retain(|pod| {
        pod.metadata.annotation_text(IMAGE_ID).is_none() && !service_of(pod).is_empty()
    });

    for mut pod in pods {
        let mut secret = VariableSecret::read(project, service_of(&pod)).await?;
        if secret.take_from(pod.spec.as_mut()) {
            secret.save(project).await?;
            found(project.client.update(&pod).await)?;
        }
    }
    Ok(())
}

/// Deletes the legacy revisions that their workload no longer has, except ReplicaSets with pods.
async fn delete_old_revisions(project: &ProjectClient) -> Result<()> {
    let workloads = project.list_public().await?;
    let pods = project.pods().await?;

    for (kind, template) in [
        (Kind::of::<ReplicaSet>(), "/spec/template"),
        (Kind::of::<ControllerRevision>(), "/data/spec/template"),
    ] {
        for listed in project.client.list_raw(&kind, &project.scope()).await?.0 {
            let revision: Value = serde_json::from_slice(&listed.json)?;
            let Some(template) = revision.pointer(template).filter(|own| is_legacy_template(own))
            else {
                continue;
            };

            // The pods of a paused workload are still to be assigned to its new revision.
            let owner = revision["metadata"]["ownerReferences"][0]["uid"].as_str();
            let owner = workloads.iter().find(|own| own.metadata().uid.as_deref() == owner);
            let is_old = owner.is_some_and(|owner| {
                json!(owner.pod_spec()) != template["spec"] && !workload::is_paused(owner)
            });
            if is_old && !pods.iter().any(|pod| has_replica_set(pod, &listed.uid)) {
                let key = Key::new(&project.namespace, listed.name.as_str());
                found(project.client.delete_raw(&kind, &key, DeleteOptions::default()).await)?;
            }
        }
    }
    Ok(())
}

fn has_replica_set(pod: &Pod, uid: &str) -> bool {
    is_active(pod) && pod.metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid)
}
