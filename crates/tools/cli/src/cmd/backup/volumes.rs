//! The parts of `ironclad backup` that concern the data of local volumes and pushed images.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use backup::archive::Backup;
use commands::printers::{Table, escape_terminal};
use daemon::{block_on, outln};
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use shell::command;
use volume_controller::repository::{Target, Trigger, VolumeBackup, is_off_host};
use volume_controller::restore::{Outcome, restore_namespace};
use volume_controller::{Cluster, backups, summary};

use crate::cmd::volume_restore::{announce, follow, follow_restores};

/// How long to wait for the API server before going on without the volumes.
const API_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Connects to this host's API server.
pub(crate) fn connect(data_dir: &DataDir) -> anyhow::Result<Cluster> {
    daemon::net::tls::install_provider();
    let channel = host::connection::local_admin_channel(data_dir)?;
    Ok(Cluster::new(channel.clone(), channel))
}

/// Backs up the pushed images, and all local volumes that have not opted out.
pub(super) fn create(data_dir: &DataDir, config: &BackupConfig) -> anyhow::Result<()> {
    block_on(async {
        let listed = tokio::time::timeout(API_TIMEOUT, async {
            let cluster = connect(data_dir)?;
            anyhow::Ok((operations::volumes::list_bound(cluster.client()).await?, cluster))
        });
        let is_down = |error: &anyhow::Error| {
            error.downcast_ref::<client::Error>().is_none_or(client::Error::is_unavailable)
        };
        let Some(listed) = listed.await.ok().filter(|listed| !listed.as_ref().is_err_and(is_down))
        else {
            eprintln!("warning: the API server does not respond, so no volume was backed up.");
            return Ok(());
        };
        let (volumes, cluster) = listed.context("cannot list the volumes")?;

        let mut names = Vec::new();
        for bound in volumes.iter().filter(|bound| bound.is_backed_up && bound.volume.has_data()) {
            backups::request(&cluster, &bound.volume).await?;
            names.push(bound.volume.name().to_owned());
        }

        // The volumes are followed even if this fails.
        let has_images = image_controller::back_up(&cluster, config, data_dir)
            .await
            .context("cannot back up the pushed images");
        if matches!(has_images, Ok(true)) {
            outln!("pushed images: backed up");
        }
        if names.is_empty() {
            return has_images.map(drop);
        }

        let mut failures = 0;
        for volume in follow(&cluster, &names, |volume| !volume.is_backup_requested()).await? {
            match volume.backup_error() {
                Some(error) => outln!("{}: failed: {}", volume.claim, escape_terminal(error)),
                None => outln!("{}: backed up", volume.claim),
            }
            failures += usize::from(volume.backup_error().is_some());
        }

        ensure!(failures == 0, "{failures} of {} volumes were not backed up", names.len());
        if !is_off_host(config) {
            eprintln!("warning: {}.", summary::NOT_PROTECTED);
        }
        has_images.map(drop)
    })
}

/// Prints the backups of all volumes.
pub(super) fn list(config: &BackupConfig) -> anyhow::Result<()> {
    let mut backups = block_on(async { Target::open(config)?.list(None).await })?;
    if backups.is_empty() {
        return Ok(());
    }

    backups.sort_by_key(VolumeBackup::claim_key);
    let row = |backup: &VolumeBackup| {
        let trigger = if backup.trigger == Trigger::Manual { "manual" } else { "scheduled" };
        let claim = backup.claim_key();
        let id = backup.short_id().to_owned();
        vec![
            super::age(backup.created_at),
            claim.namespace,
            claim.name,
            trigger.to_owned(),
            id,
            backup.volume.clone(),
        ]
    };

    let heading =
        ["AGE", "NAMESPACE", "CLAIM", "TRIGGER", "ID", "VOLUME"].map(str::to_owned).to_vec();
    let rows: Vec<Vec<String>> = std::iter::once(heading).chain(backups.iter().map(row)).collect();
    outln!("");
    daemon::print_stdout(&Table::default().format_rows(&rows));
    Ok(())
}

/// Reads all data of the volumes' repositories, with the password that `backup` has.
pub(super) fn verify(backup: &Backup, target: &Target) -> anyhow::Result<()> {
    block_on(async {
        let mut repositories: BTreeMap<String, Vec<VolumeBackup>> = BTreeMap::new();
        for found in target.list(None).await? {
            repositories
                .entry(format!("{}/{}", found.claim_key(), found.volume))
                .or_default()
                .push(found);
        }

        let blobs = image_controller::verify(target, backup).await;
        if let Ok(count @ 1..) = blobs {
            outln!("The {count} layers and manifests of pushed images are intact.");
        }
        if repositories.is_empty() {
            outln!("{} has no backups of volumes.", target.location);
            return blobs.map(drop);
        }

        let password = backups::password_in(backup).await?;
        let mut failures = 0;
        for (name, backups) in &repositories {
            outln!("Reading {}/volumes/{name}", target.location);
            match target.repository(name, &password).verify(backups).await {
                Ok(()) => outln!("  intact"),
                Err(error) => {
                    outln!("  failed: {error:#}");
                    failures += 1;
                }
            }
        }

        ensure!(
            failures == 0,
            "the backups of {failures} of {} volumes failed the check",
            repositories.len()
        );
        blobs.map(drop)
    })
}

/// Recreates what is missing of one namespace in the running cluster.
pub(super) fn restore(
    data_dir: &DataDir,
    config: &BackupConfig,
    target: &Target,
    backup: &Backup,
    namespace: &str,
) -> anyhow::Result<()> {
    block_on(async {
        let objects = backup::namespace::read_objects(backup, namespace).await?;
        let cluster = connect(data_dir)?;
        let client =
            client::Client::new(host::connection::local_admin_channel(data_dir)?, "ironclad");
        ensure!(
            !client.resources().await.is_err_and(|error| error.is_unavailable()),
            "a namespace is restored into a running cluster, but the API server does not \
             respond. Start it with '{}'",
            host::layout::start_command(data_dir)
        );

        let former = objects.iter().find(|object| object["kind"] == "Namespace");
        let former = former
            .and_then(|namespace| client::json::from_value(namespace["metadata"].clone()).ok());
        let former_store = former.as_ref().map(oci::registry::store_name);

        let mut volumes = Vec::new();
        let mut failures = 0;

        let report = |object: &str, outcome| match outcome {
            Outcome::Created => outln!("{object} created"),
            Outcome::Kept => outln!("{object} exists, and is unchanged"),
            Outcome::Restoring(volume, backup) => {
                announce(&backup, &backup.claim_key());
                volumes.push(volume);
            }
            Outcome::NoBackup => {
                outln!(
                    "{object} has no backup, so its pods wait. For an empty volume, run {} and apply its manifest",
                    command!("kubectl delete -n {} {}", namespace, object.to_string())
                        .in_sentence()
                );
                failures += 1;
            }
            Outcome::Failed(error) => {
                outln!("{object} failed: {error:#}");
                failures += 1;
            }
        };
        let restored = restore_namespace(&cluster, target, objects, report).await;
        restored.with_context(|| {
            format!("cannot restore namespace {namespace} into the running cluster")
        })?;

        let has_images = image_controller::restore_from(
            &cluster,
            config,
            target.clone(),
            former_store.as_deref(),
        )
        .await;
        follow_restores(&cluster, &volumes).await?;
        has_images.context("cannot restore the pushed images")?;
        ensure!(
            failures == 0,
            "the namespace is not restored completely. See the lines above. You can repeat this command"
        );
        Ok(())
    })
}
