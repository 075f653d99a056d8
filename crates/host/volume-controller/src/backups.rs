//! Backs up volumes on a schedule and on request.
//!
//! The node takes a snapshot and runs restic on it. Only the chunks that the repository lacks travel,
//! already encrypted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::local_volumes::{
    BACKUP_ERROR_ANNOTATION, BACKUP_REQUEST_ANNOTATION, LAST_BACKUP_ANNOTATION, PROGRESS_ANNOTATION,
};
use host::settings::BackupConfig;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use operations::volumes::Volume;
use serde_json::json;
use shell::command;
use wire::apiserver::TransferStart;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{CHUNK_BYTES, Cluster, transfer_start};
use crate::repository::rest_server::{self, Access};
use crate::repository::{Target, Trigger, VolumeBackup};

const PASSWORD_NAMESPACE: &str = "kube-system";
const PASSWORD_SECRET: &str = "volume-backup-password";
const PASSWORD_KEY: &str = "password";

/// How old a volume is at its first scheduled backup, which would otherwise be empty.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(600);

/// Returns how many seconds ago the scheduled backup became due, which is negative before that.
/// A backup from the future means that the clock was set, and counts like an old one.
pub(crate) fn overdue_seconds(volume: &Volume, interval_s: u64, now: Timestamp) -> i64 {
    let created = volume.object.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    let (since, wait_s) = match volume.last_backup() {
        Some(last) => (last, interval_s),
        None => (created, interval_s.min(FIRST_BACKUP_DELAY.as_secs())),
    };
    (now.as_second() - since.as_second()).abs().saturating_sub_unsigned(wait_s)
}

/// Asks the controller to back up a volume now.
///
/// # Errors
/// If the API request fails.
pub async fn request(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    cluster
        .annotate(volume, json!({BACKUP_REQUEST_ANNOTATION: uuid::Uuid::new_v4().to_string()}))
        .await
}

/// Returns the password of the cluster's repositories, and generates it on first use.
///
/// # Errors
/// If the Secret has been deleted since a backup was taken.
pub(crate) async fn password(cluster: &Cluster, config: &BackupConfig) -> anyhow::Result<String> {
    let secret = match cluster.find::<Secret>(PASSWORD_NAMESPACE, PASSWORD_SECRET).await? {
        Some(secret) => secret,
        None => {
            ensure!(
                !has_backups(cluster, config).await?,
                "the password of the volume backups is missing. Run '{}' with your copy of it",
                command!(
                    "kubectl create secret generic -n {} {} --from-file {}=FILE",
                    PASSWORD_NAMESPACE,
                    PASSWORD_SECRET,
                    PASSWORD_KEY
                )
            );

            let secret = json!({
                "metadata": {"namespace": PASSWORD_NAMESPACE, "name": PASSWORD_SECRET},
                "stringData": {PASSWORD_KEY: hex::encode(rand::random::<[u8; 32]>())},
                "immutable": true,
            });
            match cluster.client.create::<Secret>(&client::json::from_value(secret)?).await {
                Err(error) if error.is_already_exists() => {
                    cluster.client.get(PASSWORD_NAMESPACE, PASSWORD_SECRET).await?
                }
                created => created?,
            }
        }
    };

    read_password(secret)
}

/// Returns whether an existing volume has a backup. A cluster that was restored may not know.
async fn has_backups(cluster: &Cluster, config: &BackupConfig) -> anyhow::Result<bool> {
    let volumes = cluster.volumes().await?;
    if volumes.is_empty() {
        return Ok(false);
    }

    let backups = Target::open(config)?.list(None).await?;
    Ok(volumes.iter().any(|it| {
        it.last_backup().is_some() || backups.iter().any(|backup| backup.volume == it.name())
    }))
}

/// Returns the password that a backup of the cluster has.
///
/// # Errors
/// If the backup is older than the password.
pub async fn password_in(backup: &backup::archive::Backup) -> anyhow::Result<String> {
    let objects = backup::namespace::read_objects(backup, PASSWORD_NAMESPACE).await?;
    let secret = objects
        .into_iter()
        .find(|it| it["kind"] == "Secret" && it["metadata"]["name"] == PASSWORD_SECRET);
    let secret = secret
        .context("this backup is older than the password of the volume backups. Use a later one")?;
    read_password(client::json::from_value(secret)?)
}

fn read_password(secret: Secret) -> anyhow::Result<String> {
    let value = secret.data.and_then(|mut data| data.remove(PASSWORD_KEY)).unwrap_or_default();
    let password = String::from_utf8(value.0).unwrap_or_default().trim().to_owned();
    ensure!(
        !password.is_empty(),
        "Secret {PASSWORD_NAMESPACE}/{PASSWORD_SECRET} has no text in {PASSWORD_KEY:?}"
    );
    Ok(password)
}

/// Takes a backup of the volume `name` unless none is due any more, and records the outcome.
pub(crate) async fn run(
    cluster: &Cluster,
    config: &BackupConfig,
    name: &str,
    trigger: Trigger,
    now: Timestamp,
) -> anyhow::Result<()> {
    let volume = cluster.volume(name).await?;
    let is_due = match trigger {
        Trigger::Manual => volume.is_backup_requested(),
        Trigger::Scheduled => overdue_seconds(&volume, config.interval_s, now) >= 0,
    };
    if !is_due {
        return Ok(());
    }

    let result = back_up(cluster, config, &volume, trigger, now).await;
    let error = result.as_ref().err().map(|error| format!("{error:#}"));
    let mut outcome = json!({PROGRESS_ANNOTATION: null, BACKUP_ERROR_ANNOTATION: error});
    if result.is_ok() {
        outcome[LAST_BACKUP_ANNOTATION] = apimachinery::time::format(now).into();
    }

    // A request that came during the backup wants data from after it began.
    let latest = cluster.volume(name).await?;
    if trigger == Trigger::Manual
        && latest.annotation(BACKUP_REQUEST_ANNOTATION)
            == volume.annotation(BACKUP_REQUEST_ANNOTATION)
    {
        outcome[BACKUP_REQUEST_ANNOTATION] = json!(null);
    }

    cluster.annotate(&volume, outcome).await?;
    result
}

async fn back_up(
    cluster: &Cluster,
    config: &BackupConfig,
    volume: &Volume,
    trigger: Trigger,
    now: Timestamp,
) -> anyhow::Result<()> {
    let claim = &volume.claim;
    let mut claim_object =
        cluster.client.get::<PersistentVolumeClaim>(&claim.namespace, &claim.name).await?;
    claim_object.metadata.managed_fields = None;

    let target = Target::open(config)?;
    let repository =
        target.repository(&format!("{claim}/{}", volume.name()), &password(cluster, config).await?);
    let bytes = Arc::default();
    let backup = async {
        repository.prepare().await?;
        let start = TransferStart {
            restic_password: repository.node_password(),
            ..transfer_start(&volume.node, Kind::BackUp, volume.as_source())
        };

        let (node_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
        let restic = cluster.transfer(start, node_end, &bytes);
        rest_server::serve(&repository, Access::Append, server_end, restic).await
    };
    let snapshot = cluster.with_progress(volume, "backing up", &bytes, backup).await;

    // What did not fit must not keep the other volumes from being backed up.
    if snapshot.is_err() && target.check_free_space(rest_server::MAX_FILE_BYTES).is_err() {
        let _reported_by_the_next_backup = repository.prune().await;
    }

    let backup = VolumeBackup {
        snapshot: snapshot?.context("restic saved no snapshot")?,
        created_at: now,
        trigger,
        volume: volume.name().to_owned(),
        node: volume.node.clone(),
        claim: claim_object,
    };
    target.record(&backup).await?;

    // This copy is for the tenant, who cannot read the PersistentVolume.
    let patch = json!({"metadata": {"annotations": {LAST_BACKUP_ANNOTATION: apimachinery::time::format(now)}}});
    let _only_informative = cluster
        .client
        .patch::<PersistentVolumeClaim>(&claim.namespace, &claim.name, client::Patch::Merge(patch))
        .await;

    // The backup is good even if old ones cannot be deleted now, such as for the lock of a killed one.
    let expired = expired(target.list(Some(claim)).await?, &backup, config.keep);
    if !expired.is_empty()
        && let Err(error) = repository.forget(&expired).await
    {
        tracing::warn!(%claim, error = format!("{error:#}"), "failed to delete expired volume backups");
    }
    Ok(())
}

/// Returns the scheduled backups of `newest`'s volume beyond the last `keep`. A claim that was
/// recreated has another volume, whose empty backups never displace those of the old one.
fn expired(
    mut backups: Vec<VolumeBackup>,
    newest: &VolumeBackup,
    keep: usize,
) -> Vec<VolumeBackup> {
    if newest.trigger != Trigger::Scheduled {
        return Vec::new();
    }

    backups.retain(|it| {
        it.trigger == Trigger::Scheduled
            && it.volume == newest.volume
            && it.snapshot != newest.snapshot
    });
    backups.truncate(backups.len().saturating_sub(keep.saturating_sub(1)));
    backups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_manual_backups_and_those_of_other_volumes() {
        let backup = |snapshot: &str, volume: &str, trigger| VolumeBackup {
            snapshot: snapshot.into(),
            created_at: Timestamp::UNIX_EPOCH,
            trigger,
            volume: volume.into(),
            node: "n1".into(),
            claim: PersistentVolumeClaim::default(),
        };
        let backups = vec![
            backup("old-volume", "pvc-1", Trigger::Scheduled),
            backup("manual", "pvc-2", Trigger::Manual),
            backup("monday", "pvc-2", Trigger::Scheduled),
            backup("tuesday", "pvc-2", Trigger::Scheduled),
            backup("wednesday", "pvc-2", Trigger::Scheduled),
        ];

        let expired = expired(backups.clone(), &backups[4], 2);
        assert_eq!(expired.iter().map(|it| &it.snapshot).collect::<Vec<_>>(), ["monday"]);
    }
}
