//! Projects that 0.2.0 has deployed, which recorded no releases and did not read images.

use std::collections::BTreeSet;

use compose::{Application, Manifest, ManifestKind, Service};
use k8s_openapi::api::core::v1::Pod;
use kinds::ComposeRelease;
use kinds::compose_release::{ComposeReleaseSpec, ComposeReleaseStatus, ReleasePhase};
use oci::reference::{normalize_reference, repository_of};
use releases::history::{History, with_application};
use releases::pods::{containers, is_running, service_of};
use serde_json::json;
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
        "these containers run as Ironclad 0.2.0 has deployed them, and would lose any data in their VOLUMEs. Run \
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

/// Records what 0.2.0 has deployed, so that a later release can return to it.
pub(super) async fn record(deployed: &Deployed, history: &mut History) -> anyhow::Result<()> {
    if history.0.is_empty()
        && let Some(spec) = release_of(&deployed.api.list().await?)
    {
        let message = "It ran before releases were recorded.".to_owned();
        let status =
            ComposeReleaseStatus { phase: ReleasePhase::Succeeded, message, ..Default::default() };

        // With a status, it does not run.
        let record = ComposeRelease::new(deployed.namespace(), &deployed.project, 1, spec);
        history.0.push(deployed.client().create(&ComposeRelease { status, ..record }).await?);
    }
    Ok(())
}
