//! Moves the data that 0.2.0 has left in the `VOLUME`s of its containers to claims.

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use compose::{ManifestKind, VolumeOrigin};
use releases::helper_pod::{FILES_CONTAINER, claim_path, container_of};
use releases::pods::{containers, is_active, is_running, service_of};

use super::deployed::{Deployed, POLL_INTERVAL};
use super::files::{ReadMode, RemotePath};
use super::legacy::is_legacy;
use super::plan::Plan;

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
    let mut pods = deployed.api.pods().await?;
    pods.retain(|pod| is_legacy(pod) && containers(pod).any(is_running));

    let mut stranded = Vec::new();
    for service in &plan.application.services {
        let anonymous = plan
            .application
            .claims()
            .filter_map(|claim| match VolumeOrigin::of(claim)? {
                VolumeOrigin::Anonymous { service: owner, target } if owner == service.name => {
                    Some(target)
                }
                _ => None,
            })
            .collect_set();

        for (ordinal, pod) in (0..).zip(pods.iter().filter(|pod| service_of(pod) == service.name)) {
            let mounts = Vec::from_iter(
                pod.spec
                    .iter()
                    .flat_map(|spec| &spec.containers)
                    .flat_map(|container| container.volume_mounts.iter().flatten()),
            );
            let mut targets = anonymous.iter().chain(&service.image_volumes).collect_set();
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
                if service.workload.kind() == ManifestKind::DaemonSet
                    || source.list().await?.len() <= 1
                {
                    continue;
                }

                match claim.filter(|claim| {
                    !is_covered
                        && !plan.has_claim(claim)
                        && *claim != compose::Project::files_claim(&deployed.project)
                }) {
                    Some(claim) => stranded.push(StrandedVolume {
                        service: service.name.clone(),
                        source,
                        claim,
                    }),
                    None => ensure!(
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
pub(super) async fn move_to_claims(
    deployed: &Deployed,
    plan: &mut Plan,
    stranded: &[StrandedVolume<'_>],
) -> anyhow::Result<()> {
    let mut services = Vec::from_iter(plan.application.services.iter().rev());
    services.sort_by_key(|service| stranded.iter().any(|volume| volume.service == service.name));

    for service in services {
        let own = Vec::from_iter(stranded.iter().filter(|volume| volume.service == service.name));
        let claims = own.iter().map(|volume| volume.claim.clone()).collect_set();

        if !own.is_empty() {
            let helper = deployed.mount(&claims, &[service]).await?;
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
        stop(deployed, plan, &service.name).await?;
    }
    Ok(())
}

/// Stops the containers of a service at once. A command would wait for the release that this belongs to.
async fn stop(deployed: &Deployed, plan: &Plan, name: &str) -> anyhow::Result<()> {
    let own =
        plan.workloads().find(|workload| workload.name() == name && workload.replicas().is_some());
    let Some(workload) = own else { return Ok(()) };
    deployed.api.stop(workload).await?;

    let deadline = tokio::time::Instant::now() + deployed.timeout;
    while deployed.api.pods().await?.iter().any(|pod| service_of(pod) == name && is_active(pod)) {
        ensure!(
            tokio::time::Instant::now() < deadline,
            releases::Error::DoesNotStop(name.to_owned())
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    deployed.say(format_args!("{name} stopped"));
    Ok(())
}
