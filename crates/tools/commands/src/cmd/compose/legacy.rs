//! Projects that 0.2.0 has deployed, which recorded no releases and did not read images.

use std::collections::BTreeSet;

use compose::{Application, Service};
use k8s_openapi::api::core::v1::Pod;
use kinds::compose_release::{ComposeReleaseSpec, ReleasePhase};
use oci::reference::{normalize_reference, repository_of};
use serde_json::{Value, json};
use well_known::annotations::{COMPOSE_HOSTS, IMAGE_ID};

use super::deployed::{Deployed, LiveObject, service_of, writable_mounts};
use super::releases::{Releases, with_application};
use super::start::{containers, is_running};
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
        !deployed.pods().await?.iter().any(is_at_risk),
        "Ironclad 0.2.0 has started these containers, which would lose the data in their VOLUMEs. Run \
         'ironclad compose up' first, or 'down --force'"
    );
    Ok(())
}

/// Returns an object without what the cluster has added.
fn manifest_of(object: &LiveObject) -> Value {
    let live = &object.json;
    let mut annotations = live["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|name, _| !name.contains(".kubernetes.io/") || name.contains("ingress"));

    let mut spec = live["spec"].as_object().cloned().unwrap_or_default();
    spec.retain(|field, value| !field.starts_with("clusterIP") || value == "None");
    json!({
        "apiVersion": live["apiVersion"], "kind": live["kind"], "spec": spec,
        "metadata": {"name": object.name(), "labels": live["metadata"]["labels"], "annotations": annotations},
    })
}

/// Describes what runs as a release, unless nothing does.
pub(super) fn release_of(existing: &[LiveObject]) -> Option<ComposeReleaseSpec> {
    let objects_of = |service: Option<&str>| {
        let own =
            existing.iter().filter(|object| object.service() == service && !object.is_workload());
        Vec::from_iter(own.map(manifest_of))
    };
    let workloads =
        existing.iter().filter(|object| object.is_workload() && object.json["kind"] != "Job");
    let services = Vec::from_iter(workloads.map(|workload| Service {
        name: workload.name().to_owned(),
        workload: manifest_of(workload),
        objects: objects_of(Some(workload.name())),
        has_data: !writable_mounts(&workload.json["spec"]["template"]["spec"]).is_empty(),
        ..Service::default()
    }));
    if services.is_empty() {
        return None;
    }

    // 0.2.0 could find the port of a host name in other services' settings.
    let mut hosts = Vec::new();
    for object in existing {
        let flags =
            object.json["metadata"]["annotations"][COMPOSE_HOSTS].as_str().unwrap_or_default();
        let port = &object.json["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]
            ["number"];
        hosts.extend(flags.split_whitespace().map(|flag| {
            if flag.contains(':') { flag.to_owned() } else { format!("{flag}:{port}") }
        }));
    }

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
pub(super) async fn record(deployed: &Deployed, releases: &mut Releases<'_>) -> anyhow::Result<()> {
    if releases.all.is_empty()
        && let Some(spec) = release_of(&deployed.list().await?)
    {
        releases.begin(spec).await?;
        releases.finish(ReleasePhase::Succeeded, "It ran before releases were recorded.").await?;
    }
    Ok(())
}
