//! Says how well the local volumes are backed up, for `ironclad status`.

use client::local_volumes;
use host::component_status::{ComponentStatus, State};
use host::settings::BackupConfig;
use jiff::Timestamp;
use operations::volumes::{BoundVolume, Volume};

use crate::backups;
use crate::repository::is_off_host;

const COMPONENT: &str = "volume backups";

/// How long a first backup may take before `status` reports it, in seconds.
const FIRST_BACKUP_GRACE_SECONDS: u64 = 3600;

/// Returns the row of `ironclad status`, or `None` if no volume needs a backup.
#[must_use]
pub fn status(
    volumes: &[BoundVolume],
    config: &BackupConfig,
    now: Timestamp,
) -> Option<ComponentStatus> {
    // A tenant's failed clone, or a failed move, is no fault of the backups.
    let is_restore = |volume: &&Volume| {
        !volume.is_locked()
            && volume.annotation(local_volumes::POPULATE_ANNOTATION)
                != Some(local_volumes::FROM_DATA_SOURCE)
    };
    let mut restores = volumes.iter().map(|bound| &bound.volume).filter(is_restore);
    if let Some((volume, error)) = restores.find_map(|volume| Some((volume, volume.error()?))) {
        let detail = format!("{} is not restored: {error}", volume.claim);
        return Some(ComponentStatus::new(COMPONENT, State::Degraded, detail));
    }

    let volumes: Vec<&BoundVolume> =
        volumes.iter().filter(|bound| bound.is_backed_up && bound.volume.has_data()).collect();
    let oldest = volumes.iter().min_by_key(|bound| bound.volume.last_backup())?;
    let claim = &oldest.volume.claim;
    let age = match oldest.volume.last_backup() {
        Some(_) => format!("the oldest last backup is {} old ({claim})", oldest.backup_age(now)),
        None => format!("{claim} has no backup yet"),
    };

    let failure =
        volumes.iter().find_map(|bound| Some((&bound.volume.claim, bound.volume.backup_error()?)));
    let grace_s = config.interval_s.max(FIRST_BACKUP_GRACE_SECONDS);
    let grace_s =
        if oldest.volume.last_backup().is_some() { grace_s } else { FIRST_BACKUP_GRACE_SECONDS };
    let is_stale =
        backups::overdue_seconds(&oldest.volume, config.interval_s, now) > grace_s.cast_signed();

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
