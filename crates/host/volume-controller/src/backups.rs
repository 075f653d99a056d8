//! Backs up volumes on a schedule and on request.
//!
//! The node takes a snapshot and runs restic on it. Only the chunks that the repository lacks travel,
//! already encrypted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::local_volumes::{
    BACKUP_ERROR_ANNOTATION, BACKUP_REQUEST_ANNOTATION, LAST_BACKUP_ANNOTATION,
    PROGRESS_ANNOTATION, is_backed_up,
};
use client::operation::{Next, Operation};
use client::{Cache, Key, Recorder};
use daemon::keyed_limiter::Limits;
use daemon::{Backoff, Clock, KeyedLimiter};
use host::settings::BackupConfig;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kinds::cluster_config::PASSWORD_SECRET;
use operations::volumes::Volume;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use shell::command;
use wire::apiserver::TransferStart;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{CHUNK_BYTES, Cluster, cached_volumes, transfer_start};
use crate::repository::rest_server::{self, Access};
use crate::repository::{Target, Trigger, VolumeBackup};

const PASSWORD_NAMESPACE: &str = "kube-system";
const PASSWORD_KEY: &str = "password";

/// A tenant with slow backups delays only its own.
const LIMITS: Limits = Limits::queued(3, 1);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A scheduled backup is expensive to repeat.
const MIN_SCHEDULED_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_SCHEDULED_RETRY_DELAY: Duration = Duration::from_secs(3600);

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

pub(crate) async fn has_password(cluster: &Cluster) -> anyhow::Result<bool> {
    Ok(cluster.find::<Secret>(PASSWORD_NAMESPACE, PASSWORD_SECRET).await?.is_some())
}

/// Returns the password of the cluster's repositories, and generates it on first use.
///
/// # Errors
/// If the Secret has been deleted since a backup was taken.
pub async fn password(cluster: &Cluster, config: &BackupConfig) -> anyhow::Result<String> {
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
    Ok(volumes.iter().any(|volume| {
        volume.last_backup().is_some()
            || backups.iter().any(|backup| backup.volume == volume.name())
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
        .find(|object| object["kind"] == "Secret" && object["metadata"]["name"] == PASSWORD_SECRET);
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

/// The metric with the time of each claim's last good backup.
pub(crate) type BackupTimes = Family<[(&'static str, String); 2], Gauge>;

/// The operation that takes the backups that are requested or due.
pub(crate) struct Backups {
    cluster: Cluster,
    config: BackupConfig,
    data_dir: host::data_dir::DataDir,
    /// Has the claims and the local volumes.
    cache: Cache,
    events: Recorder,
    times: BackupTimes,
    clock: Clock,
    limiter: KeyedLimiter,
}

/// One backup to take.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupId {
    volume: String,
    trigger: Trigger,
}

/// A volume that may need a backup.
pub(crate) struct Observed {
    volume: Volume,
    trigger: Trigger,
    overdue_seconds: i64,
}

impl Backups {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &crate::config::Config,
        cache: &Cache,
        events: &Recorder,
        times: &BackupTimes,
        clock: &Clock,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            config: config.backup.clone(),
            data_dir: config.data_dir.clone(),
            cache: cache.clone(),
            events: events.clone(),
            times: times.clone(),
            clock: clock.clone(),
            limiter: KeyedLimiter::new(LIMITS),
        }
    }

    fn is_scheduled(&self, volume: &Volume) -> bool {
        let claim = self.cache.get_by_key::<PersistentVolumeClaim>(&volume.claim);
        let is_wanted = claim.is_some_and(|claim| {
            claim.metadata.uid.as_deref() == volume.claim_uid() && is_backed_up(&claim)
        });
        is_wanted && self.config.interval_s > 0 && volume.has_data()
    }
}

impl Operation for Backups {
    const NAME: &'static str = "volume backup";

    type Id = BackupId;
    type Revision = ();
    type Observed = Observed;
    type Step = Trigger;
    type Error = anyhow::Error;

    /// Also updates the metric.
    fn outstanding(&self) -> BTreeMap<BackupId, ()> {
        let mut due = BTreeMap::new();
        self.times.clear();

        for volume in cached_volumes(&self.cache) {
            let is_scheduled = self.is_scheduled(&volume);
            if is_scheduled {
                let Key { namespace, name } = volume.claim.clone();
                let last = volume.last_backup().map_or(0, Timestamp::as_second);
                let labels = [("namespace", namespace), ("persistentvolumeclaim", name)];
                self.times.get_or_create(&labels).set(last);
            }

            let overdue = overdue_seconds(&volume, self.config.interval_s, self.clock.now());
            let trigger = if volume.is_backup_requested() {
                Trigger::Manual
            } else if is_scheduled && overdue >= 0 {
                Trigger::Scheduled
            } else {
                continue;
            };
            due.insert(BackupId { volume: volume.name().to_owned(), trigger }, ());
        }
        due
    }

    async fn observe(&self, id: &BackupId) -> anyhow::Result<Observed> {
        let volume = self.cluster.volume(&id.volume).await?;
        let overdue_seconds = overdue_seconds(&volume, self.config.interval_s, self.clock.now());
        Ok(Observed { volume, trigger: id.trigger, overdue_seconds })
    }

    fn next_step(observed: &Observed) -> Next<Trigger> {
        let is_due = match observed.trigger {
            Trigger::Manual => observed.volume.is_backup_requested(),
            Trigger::Scheduled => observed.overdue_seconds >= 0,
        };

        // The next request may arrive before the cache has shown that this one is done.
        if is_due { Next::Step(observed.trigger) } else { Next::Wait(MIN_RETRY_DELAY) }
    }

    fn limiter(&self, observed: &Observed, _: &Trigger) -> Option<(&KeyedLimiter, String)> {
        Some((&self.limiter, observed.volume.claim.namespace.clone()))
    }

    async fn perform(&self, observed: &Observed, trigger: Trigger) -> anyhow::Result<()> {
        let Self { cluster, config, .. } = self;
        let volume = &observed.volume;
        let now = self.clock.now();
        let attempt = async {
            backup::writer::require(&backup::target::Target::open(config)?, &self.data_dir).await?;
            back_up(cluster, config, volume, trigger, now).await
        };
        let result = attempt.await;

        if let Err(error) = &result {
            let message = format!("{error:#}");
            cluster.warn_claim(&self.events, &volume.claim, "BackupFailed", &message).await;
        }
        record_outcome(cluster, volume, trigger, now, &result).await?;
        result
    }

    fn backoff(&self, id: &BackupId) -> Backoff {
        let interval = Duration::from_secs(self.config.interval_s);
        match id.trigger {
            Trigger::Manual => Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            Trigger::Scheduled => Backoff::new(
                MIN_SCHEDULED_RETRY_DELAY.min(interval),
                MAX_SCHEDULED_RETRY_DELAY.min(interval),
            ),
        }
    }
}

async fn record_outcome(
    cluster: &Cluster,
    volume: &Volume,
    trigger: Trigger,
    now: Timestamp,
    result: &anyhow::Result<()>,
) -> anyhow::Result<()> {
    let error = result.as_ref().err().map(|error| format!("{error:#}"));
    let mut outcome = json!({PROGRESS_ANNOTATION: null, BACKUP_ERROR_ANNOTATION: error});
    if result.is_ok() {
        outcome[LAST_BACKUP_ANNOTATION] = apimachinery::time::format(now).into();
    }

    // A request that came during the backup wants data from after it began.
    let latest = cluster.volume(volume.name()).await?;
    if trigger == Trigger::Manual
        && latest.annotation(BACKUP_REQUEST_ANNOTATION)
            == volume.annotation(BACKUP_REQUEST_ANNOTATION)
    {
        outcome[BACKUP_REQUEST_ANNOTATION] = json!(null);
    }

    cluster.annotate(volume, outcome).await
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

    backups.retain(|backup| {
        backup.trigger == Trigger::Scheduled
            && backup.volume == newest.volume
            && backup.snapshot != newest.snapshot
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
        assert_eq!(expired.iter().map(|backup| &backup.snapshot).collect::<Vec<_>>(), ["monday"]);
    }
}
