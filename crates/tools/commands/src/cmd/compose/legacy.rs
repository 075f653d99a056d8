//! Projects that 0.2.0 has deployed, which recorded no releases and did not read images.

use std::collections::BTreeSet;

use anyhow::Context as _;
use compose::{Application, Service, VolumeOrigin};
use k8s_openapi::api::core::v1::Pod;
use kinds::compose_release::ComposeReleaseSpec;
use oci::reference::{normalize_reference, repository_of};
use serde_json::{Value, json};
use well_known::annotations::{COMPOSE_HOSTS, IMAGE_ID};

use super::deployed::{Deployed, LiveObject, service_of, writable_mounts};
use super::files::{ReadMode, RemotePath, container_of};
use super::helper_pod::{FILES_CONTAINER, HelperPod, claim_path};
use super::lifecycle::stop_service;
use super::plan::Plan;
use super::releases::with_application;
use super::start::{containers, is_running};
use super::state::{Pin, ProjectState};

pub(super) fn is_legacy(pod: &Pod) -> bool {
    !pod.metadata.annotations.iter().any(|annotations| annotations.contains_key(IMAGE_ID))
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

/// Files in a `VOLUME` of a running container, which 0.2.0 would lose with that container.
pub(super) struct StrandedVolume<'a> {
    service: String,
    source: RemotePath<'a>,
    pub(super) claim: String,
}

pub(super) async fn find_stranded<'a>(
    deployed: &'a Deployed,
    plan: &Plan,
) -> anyhow::Result<Vec<StrandedVolume<'a>>> {
    let mut pods = deployed.pods().await?;
    pods.retain(|pod| is_legacy(pod) && containers(pod).any(is_running));

    let mut stranded = Vec::new();
    for manifest in plan.application.claims() {
        let claim = manifest["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let Some(VolumeOrigin::Anonymous { service, target }) = VolumeOrigin::of(manifest) else {
            continue;
        };
        let ordinal =
            claim.rsplit('-').next().and_then(|ordinal| ordinal.parse().ok()).unwrap_or(0);
        let Some(pod) = pods.iter().filter(|pod| service_of(pod) == service).nth(ordinal) else {
            continue;
        };

        let source = RemotePath {
            deployed,
            container: container_of(pod, &service),
            path: format!("{target}/."),
        };
        if !plan.has_claim(&claim) && source.list().await?.len() > 1 {
            stranded.push(StrandedVolume { service, source, claim });
        }
    }
    Ok(stranded)
}

/// Copies stranded files to their new claims. The other services are stopped first, so that none of
/// their writes falls between a copy and the end of its container.
pub(super) async fn rescue(
    deployed: &Deployed,
    plan: &mut Plan,
    stranded: &[StrandedVolume<'_>],
) -> anyhow::Result<()> {
    let mut services = Vec::from_iter(plan.application.services.iter().rev());
    services.sort_by_key(|service| stranded.iter().any(|volume| volume.service == service.name));

    for service in services {
        let own = Vec::from_iter(stranded.iter().filter(|volume| volume.service == service.name));
        let claims = BTreeSet::from_iter(own.iter().map(|volume| volume.claim.clone()));

        if !own.is_empty() {
            let helper = HelperPod::with_claims(deployed, &claims, &[service]).await?;
            for StrandedVolume { source, claim, .. } in own {
                deployed.say(format_args!(
                    "Copying {} of {} to the volume {claim}",
                    source.path.trim_end_matches("/."),
                    service.name
                ));
                let target = RemotePath {
                    deployed,
                    container: helper.container(FILES_CONTAINER),
                    path: claim_path(claim),
                };
                target
                    .copy_from(
                        source.read(ReadMode::Paused).await?.context("its container is gone")?,
                    )
                    .await?;
            }

            plan.state.incomplete_claims.retain(|claim| !claims.contains(claim));
            plan.state.save(deployed).await?;
        }
        stop_service(deployed, &plan.existing, &service.name).await?;
    }
    Ok(())
}
