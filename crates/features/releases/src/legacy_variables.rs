//! Takes the variables that 0.2.0 has written into workloads out of the reach of the role `view`. The releases
//! that have them keep them in Secrets, and the old revisions of the workloads are deleted.
//!
//! A running container keeps its own until its next release, because a new one would lose its `VOLUME`s.

use std::collections::BTreeMap;
use std::time::Duration;

use client::client::DeleteOptions;
use client::{Client, Key, Kind};
use compose::{Manifest, Service, labels};
use daemon::Channel;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::{EnvVarSource, Pod, Secret, SecretKeySelector};
use kinds::ComposeRelease;
use serde_json::{Value, json};
use well_known::annotations::IMAGE_ID;

use crate::error::Result;
use crate::history::{application_of, with_application};
use crate::pods::is_active;
use crate::project::{ProjectClient, find_projects, found};

/// The API servers of the previous release reject a part of this until they are upgraded.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

const REVISION_LABELS: [&str; 2] = ["pod-template-hash", "controller-revision-hash"];

/// Conceals the variables of all projects, as an upgrade must. Returns once that has succeeded.
pub(crate) async fn conceal_everywhere(channel: Channel) {
    while let Err(error) = try_everywhere(&channel).await {
        tracing::debug!(%error, "failed to conceal the variables of earlier Compose releases");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_everywhere(channel: &Channel) -> Result<()> {
    let client = Client::new(channel.clone(), labels::MANAGER);

    let mut result = Ok(());
    for Key { namespace, name } in find_projects(&client, "").await? {
        result = result.and(conceal(&ProjectClient::new(channel.clone(), &namespace, &name)).await);
    }
    result
}

fn is_legacy_workload(object: &Manifest) -> bool {
    object.is_workload() && object.pod_annotation(IMAGE_ID).is_none()
}

fn is_legacy_template(template: &Value) -> bool {
    template.is_object() && template["metadata"]["annotations"][IMAGE_ID].is_null()
}

/// Replaces the values of a legacy service's variables with references, and returns the Secret that
/// has them.
fn move_variables_to_secret(service: &mut Service, release: &str) -> Option<Manifest> {
    let name = format!("{release}-{}-env", service.name);
    if !is_legacy_workload(&service.workload) {
        return None;
    }

    let mut data = BTreeMap::new();
    let container = service.workload.template_mut()?.spec.as_mut()?.containers.first_mut()?;
    for variable in container.env.iter_mut().flatten() {
        let Some(value) = variable.value.take() else { continue };

        // The name of a variable need not be a valid key. Kubernetes expands no value of a Secret.
        let key = data.len().to_string();
        data.insert(key.clone(), ByteString(value.replace("$$", "$").into_bytes()));
        let secret_key_ref = Some(SecretKeySelector { name: name.clone(), key, optional: None });
        variable.value_from = Some(EnvVarSource { secret_key_ref, ..EnvVarSource::default() });
    }
    if data.is_empty() {
        return None;
    }

    let mut own = service.workload.metadata().labels.clone().unwrap_or_default();
    own.retain(|key, _| {
        [labels::PROJECT, labels::SERVICE, labels::MANAGED_BY].contains(&key.as_str())
    });
    let mut secret = Secret { data: Some(data), ..Secret::default() };
    secret.metadata.name = Some(name);
    secret.metadata.labels = Some(own);

    service.objects.push(Manifest::Secret(Box::new(secret)));
    service.objects.last().cloned()
}

/// Conceals the variables of one project. `project` must have the runner's rights.
pub(crate) async fn conceal(project: &ProjectClient) -> Result<()> {
    for release in project.history().await?.0.into_iter().filter(|own| own.phase().is_finished()) {
        let Ok(mut application) = application_of(&release.spec) else { continue };

        let name = release.metadata.name.clone().unwrap_or_default();
        let services = application.services.iter_mut();
        let secrets =
            Vec::from_iter(services.filter_map(|service| move_variables_to_secret(service, &name)));
        if secrets.is_empty() {
            continue;
        }
        for secret in &secrets {
            project.apply(secret).await?;
        }

        let spec = with_application(release.spec, &application);
        project.client.update(&ComposeRelease { spec, ..release }).await?;
    }

    delete_old_revisions(project).await
}

/// Deletes the legacy revisions that no workload has, and no pod.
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

            let owner = revision["metadata"]["ownerReferences"][0]["uid"].as_str();
            let owner = workloads.iter().find(|own| own.metadata().uid.as_deref() == owner);
            let is_old = owner.is_some_and(|owner| json!(owner.pod_spec()) != template["spec"]);
            if is_old && !pods.iter().any(|pod| has_revision(pod, &listed.name)) {
                let key = Key::new(&project.namespace, listed.name.as_str());
                found(project.client.delete_raw(&kind, &key, DeleteOptions::default()).await)?;
            }
        }
    }
    Ok(())
}

/// Returns whether a pod runs the ReplicaSet or ControllerRevision `name`, which ends with its hash.
fn has_revision(pod: &Pod, name: &str) -> bool {
    let labels = pod.metadata.labels.iter().flatten();
    let mut hashes = labels.filter(|(key, _)| REVISION_LABELS.contains(&key.as_str()));
    is_active(pod) && hashes.any(|(_, hash)| name.ends_with(hash.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_a_legacy_release_move_to_a_secret() {
        let container = json!({"env": [{"name": "DSN", "value": "a$$(b)"}]});
        let template = json!({"spec": {"containers": [container]}});
        let workload =
            Manifest::from_json(&json!({"kind": "Deployment", "spec": {"template": template}}))
                .unwrap();
        let mut service = Service { name: "db".to_owned(), workload, ..Service::default() };

        let secret = move_variables_to_secret(&mut service, "shop-1").unwrap();
        assert_eq!(secret.to_json()["data"]["0"], json!(ByteString(b"a$(b)".to_vec())));
        assert_eq!(
            json!(service.workload.container().unwrap().env),
            json!([{"name": "DSN", "valueFrom": {"secretKeyRef": {"name": "shop-1-db-env", "key": "0"}}}])
        );
        assert_eq!(move_variables_to_secret(&mut service, "shop-1"), None);
    }
}
