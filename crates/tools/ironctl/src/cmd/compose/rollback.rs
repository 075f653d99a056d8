//! `ironclad compose rollback`, and the return from a release that has failed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use collect_btree::CollectBTree as _;
use compose::{Application, VolumeOrigin};
use daemon::outln;
use kinds::compose_release::{ComposeReleaseSpec, ReleasePhase};
use kinds::restore::RestoreOptions;
use kinds::{ComposeRelease, RecoveryPoint};
use serde_json::Value;
use shell::command;
use well_known::annotations::FINISHED_AT;

use super::deployed::{Deployed, LiveObject, id, is_configuration};
use super::images::{self, PullRequest};
use super::lock::locked;
use super::releases::{Releases, application_of, recovery_point_after, rollback_target};
use super::start::Startup;
use super::state::ProjectState;
use super::{ProjectFlags, addresses, checks, lifecycle};
use crate::cmd::history::ask_to_continue;
use crate::cmd::restore::{RequestedRestore, age};

#[derive(Debug, clap::Args)]
#[command(mut_arg("file", |arg| arg.short('f')))]
pub(super) struct RollbackArgs {
    #[command(flatten)]
    pub(super) project: ProjectFlags,
    /// The number from 'ironclad compose releases' [default: the last other one that succeeded]
    #[arg(value_name = "RELEASE")]
    release: Option<u32>,
    /// Also return the volumes to the snapshot from the end of that release
    #[arg(long)]
    with_data: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Says what the user can do after the newest release has failed.
pub(super) fn print_choices(releases: &Releases<'_>, risky_services: &[&str]) {
    let Ok(target) = rollback_target(&releases.all, None) else {
        eprintln!("Fix the cause in the project, and run 'ironclad compose up' again.");
        return;
    };

    let number = target.spec.number;
    if !risky_services.is_empty() {
        eprintln!(
            "The release was not undone, because {} may have changed data.",
            risky_services.join(", ")
        );
    }
    eprintln!("Your choices:\n  Fix the cause, and deploy again:      ironclad compose up");
    eprintln!(
        "  Run the old version on today's data:  {}",
        command!("ironclad compose rollback {}", number.to_string())
    );
    if recovery_point_after(&releases.all, number).is_ok() {
        eprintln!(
            "  Run the old version on its own data:  {}",
            command!("ironclad compose rollback {} --with-data", number.to_string())
        );
    }
}

/// Returns what the applied services no longer have. Claims are never among it.
pub(super) fn unused_objects(
    mut existing: Vec<LiveObject>,
    application: &Application,
) -> Vec<LiveObject> {
    let is_applied = |name: &str| application.service(name).is_some();
    let running = existing
        .iter()
        .filter(|object| object.is_workload())
        .map(|workload| workload.name().to_owned())
        .collect_set();
    let is_whole_project = running.iter().all(|name| is_applied(name));
    let wanted = application.objects().map(id).collect_set();

    // A workload of another kind was deleted before its replacement started.
    existing.retain(|object| {
        !object.is_claim() && !object.is_workload() && !wanted.contains(&id(&object.json))
    });
    existing.retain(|object| {
        object.service().map_or(is_whole_project, |name| {
            is_applied(name) || (!running.contains(name) && object.json["kind"] != "NetworkPolicy")
        })
    });
    existing
}

/// Deletes the unused objects that no rollback needs.
pub(super) async fn prune(
    deployed: &Deployed,
    application: &Application,
    releases: &Releases<'_>,
) -> anyhow::Result<()> {
    let mut unused = unused_objects(deployed.list().await?, application);
    let is_in_release =
        |name: &str| releases.all.iter().any(|release| release.spec.application.contains(name));
    unused.retain(|object| !is_configuration(&object.json) || !is_in_release(object.name()));
    deployed.keep_for_rollbacks(&mut unused).await?;
    deployed.delete_all(unused).await
}

/// Makes the `touched` services as they were in `target`. One-shot services do not run again, and those
/// that `before` shows as stopped stay so.
pub(super) async fn return_to(
    deployed: &Deployed,
    target: &Application,
    touched: &BTreeSet<String>,
    before: &[LiveObject],
    releases: &Releases<'_>,
) -> anyhow::Result<()> {
    let mut surplus = deployed.list().await?;
    surplus.retain(|object| {
        let Some(name) = object.service().filter(|name| touched.contains(*name)) else {
            return false;
        };
        let is_one_shot = target.service(name).is_some_and(compose::Service::is_job);
        let is_gone =
            target.service(name).is_none() && !object.is_claim() && !is_configuration(&object.json);
        is_gone || (is_one_shot && object.is_workload() && !object.has_condition("Complete"))
    });
    deployed.delete_all(surplus).await?;

    let mut application = target.clone();
    application.services.retain(|service| touched.contains(&service.name) && !service.is_job());
    application.shared.retain(|object| object["kind"] != "PersistentVolumeClaim");
    for service in &mut application.services {
        let was_stopped = before.iter().any(|object| {
            object.is_workload()
                && object.name() == service.name
                && object.json["spec"]["replicas"] == 0
        });
        if was_stopped && service.workload["spec"]["replicas"].is_number() {
            service.workload["spec"]["replicas"] = 0.into();
        }
    }

    Box::pin(Startup::new(deployed, &application, &BTreeSet::new()).run()).await?;
    prune(deployed, target, releases).await
}

/// Fails unless everything is there that a release needs.
async fn check_available(
    deployed: &Deployed,
    release: &ComposeRelease,
    application: &Application,
) -> anyhow::Result<()> {
    let number = release.spec.number;
    let existing = deployed.list().await?;
    let claims = application.services.iter().flat_map(compose::Service::claims).collect_set();

    for manifest in application.objects() {
        let is_used_claim = manifest["kind"] == "PersistentVolumeClaim"
            && manifest["metadata"]["name"].as_str().is_some_and(|name| claims.contains(name));
        if is_configuration(manifest) || is_used_claim {
            ensure!(
                deployed.get(manifest).await?.is_some(),
                "release {number} needs {}, which was deleted. See 'ironclad undelete'",
                id(manifest)
            );
        } else {
            deployed.preview(manifest).await?;
        }
    }

    // 0.2.0 kept these files in its containers.
    for claim in &existing {
        if let Some(VolumeOrigin::Anonymous { service, target }) = VolumeOrigin::of(&claim.json)
            && release.spec.images.get(&service).is_some_and(|image| image.id.is_empty())
        {
            bail!(
                "release {number} would start {service} without its data in {target}. Deploy the old files with 'ironclad compose up'"
            );
        }
    }
    checks::check_ports(deployed, application, &BTreeSet::new()).await?;

    let requests = release
        .spec
        .images
        .values()
        .map(|image| (image.image.clone(), PullRequest::if_missing(&image.image)))
        .collect_map();
    let state = ProjectState::load(deployed).await?;
    ensure!(
        state.incomplete_claims.is_disjoint(&claims),
        "the volumes of release {number} were never filled. Run 'ironclad compose up'"
    );
    let mut node = state.home_node;
    for (name, found) in images::inspect(deployed, &requests, &mut node).await? {
        let found = found.with_context(|| format!("cannot pull {name}, so nothing was changed"))?;
        let is_same = |image: &kinds::compose_release::ReleaseImage| {
            image.image != name || image.id.is_empty() || image.id == found.id
        };
        ensure!(
            name.contains('@') || release.spec.images.values().all(is_same),
            "{name} has been loaded again since release {number}. Load the old image first"
        );
    }
    Ok(())
}

/// Fails if a release mounts a path that the project's folder no longer has.
async fn check_folder(
    deployed: &Deployed,
    application: &Application,
    restores_data: bool,
) -> anyhow::Result<()> {
    let name = compose::Project::files_claim(&deployed.project);
    let Some(claim) = deployed
        .list()
        .await?
        .into_iter()
        .find(|object| object.is_claim() && object.name() == name)
    else {
        return Ok(());
    };
    if !restores_data {
        outln!("The bind mounts keep today's files.");
    }

    // Only an administrator may read the volume.
    let Ok(Some(linked)) = super::folder::linked_folder(deployed, &claim).await else {
        return Ok(());
    };
    for path in bind_paths(application, &name) {
        ensure!(
            linked.entries.iter().any(|entry| path.starts_with(entry)),
            "that release mounts ./{}, which is gone. Deploy the old version with 'ironclad compose up'",
            path.display()
        );
    }
    Ok(())
}

/// Returns each claim that a replica of a service mounts, with that mount.
fn claim_mounts(service: &compose::Service) -> impl Iterator<Item = (String, &Value)> {
    let replicas = service.workload["spec"]["replicas"].as_u64().unwrap_or(1).max(1);
    let mounts =
        service.pod_spec()["containers"][0]["volumeMounts"].as_array().into_iter().flatten();
    mounts.flat_map(move |mount| {
        (0..replicas).filter_map(move |ordinal| {
            Some((service.claim_at(mount["mountPath"].as_str()?, ordinal)?, mount))
        })
    })
}

/// Returns the paths that an application mounts of the claim `files`.
fn bind_paths(application: &Application, files: &str) -> BTreeSet<PathBuf> {
    let mounts =
        application.services.iter().flat_map(claim_mounts).filter(|(claim, _)| claim == files);
    mounts.map(|(_, mount)| mount["subPath"].as_str().unwrap_or_default().into()).collect_set()
}

/// Fails if the snapshot `point` has only part of a later bind mount. The rest would be set aside.
fn check_not_widened(releases: &[ComposeRelease], point: &str, files: &str) -> anyhow::Result<()> {
    let mut saved = BTreeSet::new();
    let mut is_later = false;
    for release in releases {
        for path in bind_paths(&application_of(release)?, files) {
            if !is_later {
                saved.insert(path);
                continue;
            }
            ensure!(
                saved.iter().any(|part| path.starts_with(part))
                    || !saved.iter().any(|part| part.starts_with(&path)),
                "release {} mounts all of ./{}, and the snapshot has only a part. Restore it to another \
                 claim with 'ironclad volume restore --to'",
                release.spec.number,
                path.display()
            );
        }
        is_later |= release.status.recovery_point.as_deref() == Some(point);
    }
    Ok(())
}

/// Says which writes are set aside, and returns the restores that do it.
async fn plan_restores(
    deployed: &Deployed,
    releases: &Releases<'_>,
    target: &ComposeRelease,
) -> anyhow::Result<Vec<RestoreOptions>> {
    let name = recovery_point_after(&releases.all, target.spec.number)?;
    let point = match deployed.client().get::<RecoveryPoint>(deployed.namespace(), name).await {
        Err(error) if error.is_not_found() => {
            bail!("the snapshot {name} has expired. Choose a backup with 'ironclad volume restore'")
        }
        point => point?,
    };

    let application = application_of(target)?;
    let files = compose::Project::files_claim(&deployed.project);
    let is_uploaded = ProjectState::load(deployed).await?.folder.is_none();
    if !is_uploaded {
        check_not_widened(&releases.all, name, &files)?;
    }

    // An upload changes files that the services only read. Another app may write to their other volumes.
    let mut used = BTreeSet::new();
    for service in &application.services {
        let written = claim_mounts(service)
            .filter(|(claim, mount)| mount["readOnly"] != true || (is_uploaded && *claim == files));
        used.extend(written.map(|(claim, _)| claim));
    }
    let saved = point.status.volumes.iter().map(|volume| volume.claim_name.clone()).collect_set();
    let claims = Vec::from_iter(used.intersection(&saved).cloned());
    ensure!(
        !claims.is_empty(),
        "the snapshot {name} has no volume of release {}",
        target.spec.number
    );

    let time = point.status.time.context("the snapshot has no time")?.0;
    outln!(
        "All writes after the snapshot, which began at {time:.0}, {} ago, are set aside in these volumes: {}.",
        age(time),
        claims.join(", ")
    );
    outln!(
        "Today's data goes to the trash ('ironclad volume trash'). In the project's folder, it is renamed to NAME.replaced-TIME."
    );
    let node_paths = application
        .services
        .iter()
        .flat_map(|service| super::deployed::writable_mounts(service.pod_spec()).into_keys())
        .filter(|source| source.starts_with('/'));
    for unsaved in used.difference(&saved).cloned().chain(node_paths).collect_set() {
        outln!("{unsaved} is not in the snapshot, and keeps today's data.");
    }

    let all = RestoreOptions {
        from: vec![name.to_owned()],
        replace: true,
        decline_all: true,
        skip_objects: true,
        skip_companions: true,
        ..RestoreOptions::default()
    };
    if claims.len() == saved.len() {
        return Ok(vec![all]);
    }
    Ok(claims
        .into_iter()
        .map(|claim| RestoreOptions { claim_name: Some(claim), ..all.clone() })
        .collect())
}

async fn restore(deployed: &Deployed, options: RestoreOptions) -> anyhow::Result<()> {
    let is_dry_run = options.dry_run;
    let restore =
        RequestedRestore::as_tenant(deployed.client(), deployed.namespace(), options).await?;
    if is_dry_run && restore.failure().is_none() {
        return Ok(());
    }
    restore.follow().await
}

pub(super) async fn run(deployed: &Deployed, args: &RollbackArgs) -> anyhow::Result<()> {
    let seen = Releases::load(deployed).await?;
    let target = rollback_target(&seen.all, args.release)?;
    let number = target.spec.number;
    outln!("Returning to release {number}");

    let mut restores = Vec::new();
    if args.with_data {
        restores = plan_restores(deployed, &seen, target).await?;
        if !args.yes {
            ask_to_continue()?;
        }
    }

    locked(deployed, async {
        let mut releases = Releases::load(deployed).await?;
        let newest =
            |releases: &Releases<'_>| releases.all.last().map(|release| release.spec.number);
        ensure!(
            newest(&releases) == newest(&seen),
            "another release was deployed meanwhile. Run the command again"
        );
        roll_back(deployed, &mut releases, target, restores).await
    })
    .await?;

    super::lock::until_signal(addresses::wait(deployed)).await?;
    outln!(
        "{} runs release {number} again. The next 'up' deploys the folder as it is.",
        deployed.project
    );
    Ok(())
}

async fn roll_back(
    deployed: &Deployed,
    releases: &mut Releases<'_>,
    target: &ComposeRelease,
    restores: Vec<RestoreOptions>,
) -> anyhow::Result<()> {
    let mut application = application_of(target)?;
    check_available(deployed, target, &application).await?;
    check_folder(deployed, &application, !restores.is_empty()).await?;

    let successor = releases.all.iter().find(|release| release.spec.number > target.spec.number);
    let finished =
        successor.map(|release| release.status.finished_before.clone()).unwrap_or_default();
    for service in application.services.iter_mut().filter(|service| {
        finished.contains(&service.name) && service.workload["spec"]["replicas"].is_number()
    }) {
        service.workload["spec"]["replicas"] = 0.into();
        service.workload["metadata"]["annotations"][FINISHED_AT] =
            daemon::Clock::system().now().to_string().into();
    }

    for options in &restores {
        restore(deployed, RestoreOptions { dry_run: true, ..options.clone() }).await?;
    }

    let current = releases.current_application()?;
    let mut existing = deployed.list().await?;
    let mut touched =
        existing.iter().filter_map(LiveObject::service).map(str::to_owned).collect_set();
    touched.extend(application.services.iter().map(|service| service.name.clone()));

    // The project's folder has not moved back.
    let mut origin =
        releases.current().map(|release| release.spec.origin.clone()).unwrap_or_default();
    origin.commit.clone_from(&target.spec.origin.commit);
    releases
        .begin(ComposeReleaseSpec {
            rollback_to: Some(target.spec.number),
            origin,
            ..target.spec.clone()
        })
        .await?;

    let result = async {
        if !restores.is_empty() {
            outln!("A restore that has begun continues if this command is interrupted.");
            lifecycle::stop_all(deployed, &current, &touched).await?;

            releases.update(|status| status.may_have_changed_data = true).await?;
        }
        for options in restores {
            restore(deployed, options)
                .await
                .context("the services are stopped until a rollback or 'up' succeeds")?;
        }

        existing.retain(LiveObject::has_finished);
        return_to(deployed, &application, &touched, &existing, releases).await
    }
    .await;

    match &result {
        Ok(()) => releases.finish(ReleasePhase::Succeeded, "").await?,
        Err(error) => releases.finish(ReleasePhase::Failed, &crate::describe_error(error)).await?,
    }
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn snapshot_of_a_part_does_not_replace_the_whole() {
        let release = |path: &str| {
            let spec = json!({
                "containers": [{"volumeMounts": [{"name": "v", "mountPath": "/a", "subPath": path}]}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "files"}}],
            });
            let service = json!({"workload": {"spec": {"template": {"spec": spec}}}});
            let mut release = ComposeRelease::default();
            release.spec.application = json!({"shared": [], "services": [service]}).to_string();
            release
        };

        for (paths, is_allowed) in [
            (["data", "data", "other"], true),
            (["data", "", ""], true),
            (["data", "data", ""], false),
        ] {
            let mut releases = paths.map(release);
            releases[1].status.recovery_point = Some("point".into());
            assert_eq!(
                check_not_widened(&releases, "point", "files").is_ok(),
                is_allowed,
                "{paths:?}"
            );
        }
    }
}
