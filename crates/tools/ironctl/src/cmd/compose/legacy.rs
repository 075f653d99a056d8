//! Projects that 0.2.0 has deployed, which recorded no releases and did not read images.

use std::collections::{BTreeMap, BTreeSet};

use client::client::DeleteOptions;
use client::{Key, Kind};
use compose::{Application, Manifest, ManifestKind, Service, labels};
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::{EnvVarSource, Pod, Secret, SecretKeySelector};
use kinds::ComposeRelease;
use kinds::compose_release::{ComposeReleaseSpec, ComposeReleaseStatus, ReleasePhase};
use oci::reference::{normalize_reference, repository_of};
use releases::history::{History, application_of, with_application};
use releases::pods::{containers, is_running, service_of};
use serde_json::{Value, json};
use well_known::annotations::{COMPOSE_HOSTS, IMAGE_ID};

use super::deployed::Deployed;
use super::state::{Pin, ProjectState};

pub(super) fn is_legacy(pod: &Pod) -> bool {
    !pod.metadata.annotations.iter().any(|annotations| annotations.contains_key(IMAGE_ID))
}

/// Fails if stopping these services could lose data.
pub(super) async fn check_stoppable(
    deployed: &Deployed,
    services: &BTreeSet<String>,
) -> anyhow::Result<()> {
    let is_at_risk = |pod: &Pod| {
        services.contains(service_of(pod)) && is_legacy(pod) && containers(pod).any(is_running)
    };
    anyhow::ensure!(
        !deployed.api.pods().await?.iter().any(is_at_risk),
        "Ironclad 0.2.0 has started these containers, which would lose the data in their VOLUMEs. Run \
         'ironclad compose up' first, or 'down --force'"
    );
    Ok(())
}

/// Returns an object without what the cluster has added.
fn manifest_of(object: &Manifest) -> Option<Manifest> {
    let live = object.to_json();
    let mut annotations = object.metadata().annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| !name.contains(".kubernetes.io/") || name.contains("ingress"));

    let mut spec = live["spec"].as_object().cloned().unwrap_or_default();
    spec.retain(|field, value| !field.starts_with("clusterIP") || value == "None");
    let metadata = json!({"name": object.name(), "labels": object.metadata().labels, "annotations": annotations});
    Manifest::from_json(&json!({"kind": object.kind().name(), "spec": spec, "metadata": metadata}))
        .ok()
}

/// Returns the `--host` flags of an Ingress. 0.2.0 could find their port in other services' settings.
fn host_flags(object: &Manifest) -> Option<Vec<String>> {
    let Manifest::Ingress(ingress) = object else { return None };
    let path = ingress.spec.as_ref()?.rules.as_ref()?.first()?.http.as_ref()?.paths.first()?;
    let port = path.backend.service.as_ref()?.port.as_ref()?.number?;

    let with_port =
        |flag: &str| if flag.contains(':') { flag.to_owned() } else { format!("{flag}:{port}") };
    Some(object.annotation(COMPOSE_HOSTS)?.split_whitespace().map(with_port).collect())
}

/// Describes what runs as a release, unless nothing does.
pub(super) fn release_of(existing: &[Manifest]) -> Option<ComposeReleaseSpec> {
    let objects_of = |service: Option<&str>| {
        let own =
            existing.iter().filter(|object| object.service() == service && !object.is_workload());
        Vec::from_iter(own.filter_map(manifest_of))
    };
    let workloads =
        existing.iter().filter(|object| object.is_workload() && object.kind() != ManifestKind::Job);
    let services = Vec::from_iter(workloads.filter_map(|workload| {
        Some(Service {
            name: workload.name().to_owned(),
            workload: manifest_of(workload)?,
            objects: objects_of(Some(workload.name())),
            has_data: !workload.writable_mounts().is_empty(),
            ..Service::default()
        })
    }));
    if services.is_empty() {
        return None;
    }

    let hosts = existing.iter().filter_map(host_flags).flatten().collect();
    let application = Application { shared: objects_of(None), services, ..Application::default() };
    Some(with_application(
        ComposeReleaseSpec { hosts, ..ComposeReleaseSpec::default() },
        &application,
    ))
}

/// Keeps another node from pulling a tag that has moved since, such as a database's `latest`.
pub(super) fn pin_running_images(state: &mut ProjectState, pods: &[Pod]) {
    for pod in pods.iter().filter(|pod| is_legacy(pod)) {
        let name = pod.spec.as_ref().and_then(|spec| spec.containers.first()?.image.clone());
        let Some((name, status)) = name.zip(containers(pod).next()) else { continue };

        if status
            .image_id
            .split_once('@')
            .is_some_and(|(repository, _)| repository == repository_of(&normalize_reference(&name)))
        {
            state
                .pins
                .entry(name)
                .or_insert(Pin { reference: status.image_id.clone(), ..Pin::default() });
        }
    }
}

/// Creates a release that does not run, because it has a status or a user.
async fn create_record(
    deployed: &Deployed,
    spec: ComposeReleaseSpec,
    status: ComposeReleaseStatus,
) -> anyhow::Result<ComposeRelease> {
    let spec = ComposeReleaseSpec { requester: None, ..spec };
    let record = ComposeRelease::new(deployed.namespace(), &deployed.project, spec.number, spec);
    Ok(deployed.client().create(&ComposeRelease { status, ..record }).await?)
}

/// Records what 0.2.0 has deployed, so that a later release can return to it.
pub(super) async fn record(deployed: &Deployed, history: &mut History) -> anyhow::Result<()> {
    if history.0.is_empty()
        && let Some(spec) = release_of(&deployed.api.list().await?)
    {
        let message = "It ran before releases were recorded.".to_owned();
        let status =
            ComposeReleaseStatus { phase: ReleasePhase::Succeeded, message, ..Default::default() };
        history
            .0
            .push(create_record(deployed, ComposeReleaseSpec { number: 1, ..spec }, status).await?);
    }
    Ok(())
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

/// Takes the variables that 0.2.0 has written into workloads out of the reach of the role `view`. The
/// releases that have them keep them in Secrets, and the old revisions of the workloads are deleted.
pub(super) async fn conceal_variables(deployed: &Deployed) -> anyhow::Result<()> {
    for release in deployed.history().await?.0.into_iter().filter(|own| own.phase().is_finished()) {
        let Ok(mut application) = application_of(&release.spec) else { continue };

        let name = release.metadata.name.unwrap_or_default();
        let services = application.services.iter_mut();
        let secrets =
            Vec::from_iter(services.filter_map(|service| move_variables_to_secret(service, &name)));
        if secrets.is_empty() {
            continue;
        }
        for secret in &secrets {
            deployed.apply(secret).await?;
        }

        // A spec is immutable.
        deployed
            .client()
            .delete::<ComposeRelease>(deployed.namespace(), &name, DeleteOptions::default())
            .await?;
        create_record(deployed, with_application(release.spec, &application), release.status)
            .await?;
    }

    delete_old_revisions(deployed).await
}

async fn delete_old_revisions(deployed: &Deployed) -> anyhow::Result<()> {
    let mut remaining = deployed.api.list_public().await?;
    remaining.retain(is_legacy_workload);

    for (kind, template) in [
        (Kind::of::<ReplicaSet>(), "/spec/template"),
        (Kind::of::<ControllerRevision>(), "/data/spec/template"),
    ] {
        for listed in deployed.client().list_raw(&kind, &deployed.api.scope()).await?.0 {
            let revision: Value = serde_json::from_slice(&listed.json)?;
            let owner = &revision["metadata"]["ownerReferences"][0]["uid"];
            let is_needed = revision["spec"]["replicas"].as_u64().is_some_and(|count| count > 0)
                || remaining
                    .iter()
                    .any(|workload| workload.metadata().uid.as_deref() == owner.as_str());
            if is_needed || !revision.pointer(template).is_some_and(is_legacy_template) {
                continue;
            }

            let key = Key::new(deployed.namespace(), listed.name.as_str());
            match deployed.client().delete_raw(&kind, &key, DeleteOptions::default()).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
    }
    Ok(())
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
