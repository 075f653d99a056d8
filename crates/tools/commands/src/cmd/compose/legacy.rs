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

fn is_legacy(pod: &Pod) -> bool {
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
    for service in &plan.application.services {
        let anonymous =
            BTreeSet::from_iter(plan.application.claims().filter_map(
                |claim| match VolumeOrigin::of(claim)? {
                    VolumeOrigin::Anonymous { service: owner, target } if owner == service.name => {
                        Some(target)
                    }
                    _ => None,
                },
            ));

        for (ordinal, pod) in (0..).zip(pods.iter().filter(|pod| service_of(pod) == service.name)) {
            let mounts = Vec::from_iter(
                pod.spec
                    .iter()
                    .flat_map(|spec| &spec.containers)
                    .flat_map(|container| container.volume_mounts.iter().flatten()),
            );
            let mut targets = BTreeSet::from_iter(anonymous.iter().chain(&service.image_volumes));
            targets.retain(|target| mounts.iter().all(|mount| mount.mount_path != **target));

            for target in targets {
                let source = RemotePath {
                    deployed,
                    container: container_of(pod, &service.name),
                    path: format!("{target}/."),
                };
                let claim = service
                    .claim_at(target, ordinal)
                    .filter(|claim| service.claims().contains(claim));
                let is_covered = stranded
                    .iter()
                    .any(|other: &StrandedVolume<'_>| claim.as_ref() == Some(&other.claim));
                if is_covered
                    || service.workload["kind"] == "DaemonSet"
                    || source.list().await?.len() <= 1
                {
                    continue;
                }

                match claim.filter(|claim| {
                    !plan.has_claim(claim)
                        && *claim != compose::Project::files_claim(&deployed.project)
                }) {
                    Some(claim) => stranded.push(StrandedVolume {
                        service: service.name.clone(),
                        source,
                        claim,
                    }),
                    None => anyhow::ensure!(
                        anonymous.contains(target),
                        "only the container of {} has the files in {target}. Run 'up' once without the new mount there",
                        service.name
                    ),
                }
            }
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
