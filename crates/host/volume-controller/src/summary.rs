//! Says how well the local volumes are backed up, for `ironclad status` and `ironclad volume list`.

use std::collections::BTreeMap;

use apimachinery::time::human_duration;
use client::client::Scope;
use client::{Key, local_volumes};
use host::component_status::{ComponentStatus, State};
use host::settings::BackupConfig;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::cluster::Cluster;
use crate::repository::is_off_host;
use crate::volume::Volume;

const COMPONENT: &str = "volume backups";

/// How long a first backup may take before `status` reports it, in seconds.
const FIRST_BACKUP_GRACE_SECONDS: u64 = 3600;

/// A local volume with its claim.
#[derive(Debug, Clone)]
pub struct BoundVolume {
    /// The volume.
    pub volume: Volume,
    /// Whether the claim wants backups.
    pub is_backed_up: bool,
    /// Whether the claim is deleted with its pod.
    pub is_ephemeral: bool,
}

impl BoundVolume {
    /// Returns the age of the last good backup, or why there is none.
    #[must_use]
    pub fn backup_age(&self, now: Timestamp) -> String {
        match self.volume.last_backup() {
            _ if !self.is_backed_up => "opted out".to_owned(),
            Some(time) => human_duration((now.as_second() - time.as_second()).max(0)),
            None => "none".to_owned(),
        }
    }
}

/// Lists the local volumes whose claims exist.
///
/// # Errors
/// If an API request fails.
pub async fn list(cluster: &Cluster) -> anyhow::Result<Vec<BoundVolume>> {
    let (claims, _) = cluster.client.list::<PersistentVolumeClaim>(&Scope::default()).await?;
    let claims: BTreeMap<Key, _> =
        claims.iter().map(|claim| (Key::from_meta(&claim.metadata), claim)).collect();

    let bind = |volume: Volume| {
        let claim = claims
            .get(&volume.claim)
            .filter(|it| it.metadata.uid.as_deref() == volume.claim_uid())?;
        let is_ephemeral = local_volumes::is_ephemeral(claim);
        Some(BoundVolume { is_backed_up: local_volumes::is_backed_up(claim), is_ephemeral, volume })
    };
    Ok(cluster.volumes().await?.into_iter().filter_map(bind).collect())
}

/// Returns the row of `ironclad status`, or `None` if no volume needs a backup.
#[must_use]
pub fn status(
    volumes: &[BoundVolume],
    config: &BackupConfig,
    now: Timestamp,
) -> Option<ComponentStatus> {
    // A tenant's failed clone, or a failed move, is no fault of the backups.
    let is_restore = |it: &&Volume| {
        it.move_phase().is_none()
            && it.annotation(local_volumes::POPULATE_ANNOTATION)
                != Some(local_volumes::FROM_DATA_SOURCE)
    };
    let mut restores = volumes.iter().map(|it| &it.volume).filter(is_restore);
    if let Some((volume, error)) = restores.find_map(|it| Some((it, it.error()?))) {
        let detail = format!("{} is not restored: {error}", volume.claim);
        return Some(ComponentStatus::new(COMPONENT, State::Degraded, detail));
    }

    let volumes: Vec<&BoundVolume> =
        volumes.iter().filter(|it| it.is_backed_up && it.volume.has_data()).collect();
    let oldest = volumes.iter().min_by_key(|it| it.volume.last_backup())?;
    let claim = &oldest.volume.claim;
    let age = match oldest.volume.last_backup() {
        Some(_) => format!("the oldest last backup is {} old ({claim})", oldest.backup_age(now)),
        None => format!("{claim} has no backup yet"),
    };

    let failure = volumes.iter().find_map(|it| Some((&it.volume.claim, it.volume.backup_error()?)));
    let grace_s = config.interval_s.max(FIRST_BACKUP_GRACE_SECONDS);
    let grace_s =
        if oldest.volume.last_backup().is_some() { grace_s } else { FIRST_BACKUP_GRACE_SECONDS };
    let is_stale =
        oldest.volume.backup_overdue_seconds(config.interval_s, now) > grace_s.cast_signed();

    let (state, detail) = match failure {
        Some((claim, error)) => {
            (State::Degraded, format!("{age}; the backup of {claim} failed: {error}"))
        }
        None if config.interval_s == 0 => (State::Disabled, age),
        None if is_stale => {
            (State::Degraded, format!("{age}. Take one with 'ironclad backup create'"))
        }
        None if !is_off_host(config) => (State::Warning, format!("{age}. {NOT_PROTECTED}")),
        None if oldest.volume.last_backup().is_none() => (State::Warning, age),
        None => (State::Ok, age),
    };
    Some(ComponentStatus::new(COMPONENT, state, detail))
}

/// The warning for backups that stay on the host.
pub const NOT_PROTECTED: &str = "The data is not protected against losing this host, because the backups stay on it. Configure [backup.s3]";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_is_ok_only_with_recent_backups_outside_the_host() {
        let now: Timestamp = "2026-01-03T00:00:00Z".parse().unwrap();
        let recent = "2026-01-02T23:00:00Z";
        let last = local_volumes::LAST_BACKUP_ANNOTATION;

        for (mut annotations, bucket, expected) in [
            (json!({last: recent}), "s3://b", State::Ok),
            (json!({last: recent}), "", State::Warning),
            (json!({last: "2026-01-01T00:00:00Z"}), "s3://b", State::Degraded),
            (json!({}), "s3://b", State::Degraded),
            (json!({last: recent, "ironclad.io/backup-error": "full"}), "s3://b", State::Degraded),
        ] {
            annotations[local_volumes::PROVISIONED_BY] =
                local_volumes::DIRECTORY_PROVISIONER.into();
            let volume = json!({
                "metadata": {
                    "name": "pvc-1", "creationTimestamp": "2026-01-01T00:00:00Z",
                    "labels": {local_volumes::NODE_LABEL: "n1"}, "annotations": annotations,
                },
                "spec": {"local": {"path": "/v/pvc-1"}, "claimRef": {"namespace": "shop", "name": "db"}},
            });
            let volume = Volume::new(&client::json::from_value(volume).unwrap()).unwrap();
            let mut config = BackupConfig::default();
            config.s3.url = bucket.to_owned();

            let row = status(
                &[BoundVolume { volume, is_backed_up: true, is_ephemeral: false }],
                &config,
                now,
            )
            .unwrap();
            assert_eq!(row.state, expected, "{row:?}");
        }
    }
}
