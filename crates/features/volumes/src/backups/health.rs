//! Judges how well each volume is backed up, and when its next backup is due. All of it is pure.

use apimachinery::time::human_duration;
use client::Key;
use host::settings::BackupConfig;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::backup_report::CheckState;
use kinds::recovery_point::{PointPhase, RecoveryPoint, Trigger};
use well_known::labels::REHEARSAL;

use crate::catalog::{Catalog, Integrity};

/// The warning for backups that stay on a host.
pub(super) const NOT_PROTECTED: &str = "The data is not protected against losing that host, because the backups stay on it. Configure [backup.s3]";

/// How old a volume is at its first scheduled backup, which would otherwise be empty.
const FIRST_BACKUP_DELAY: SignedDuration = SignedDuration::from_mins(2);
/// The least time that a backup may take before it is overdue.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(1);
/// The least time between two scheduled points of a namespace. It doubles with each failure.
const MIN_PAUSE: SignedDuration = SignedDuration::from_secs(30);
const MAX_DOUBLINGS: usize = 7;

/// A volume that should be backed up.
#[derive(Debug)]
pub(crate) struct WantedVolume {
    pub(crate) claim: Key,
    /// The name of the PersistentVolume.
    pub(crate) name: String,
    pub(crate) created_at: Timestamp,
    /// Identifies its data, if its node has reported that.
    pub(crate) identity: Option<String>,
}

/// How well one volume is backed up.
#[derive(Debug)]
pub(crate) struct Assessment {
    pub(crate) state: CheckState,
    pub(crate) message: String,
    /// When its newest backup began, if that is verified.
    pub(crate) verified_at: Option<Timestamp>,
    /// When it needs the next one.
    pub(crate) due_at: Timestamp,
}

/// Returns whether a namespace gets recovery points.
pub(super) fn is_backed_up(namespace: &ObjectMeta) -> bool {
    namespace.deletion_timestamp.is_none()
        && !namespace.labels.as_ref().is_some_and(|labels| labels.contains_key(REHEARSAL))
}

fn interval(config: &BackupConfig) -> SignedDuration {
    SignedDuration::from_secs(config.interval_s.min(u32::MAX.into()).cast_signed())
}

/// Returns when the successor of a backup that was `taken` then is overdue.
pub(super) fn overdue_time(taken: Timestamp, config: &BackupConfig) -> Option<Timestamp> {
    let interval = interval(config);
    if interval.is_zero() {
        None
    } else {
        taken.checked_add(interval + interval.max(GRACE_PERIOD)).ok()
    }
}

/// Judges a volume by the configured target. `key_id` identifies the cluster's password.
pub(crate) fn assess(
    volume: &WantedVolume,
    catalog: &Catalog,
    key_id: &str,
    config: &BackupConfig,
    now: Timestamp,
) -> Assessment {
    let claim = &volume.claim;
    let due_now = |state, message| Assessment { state, message, verified_at: None, due_at: now };

    let backups = Vec::from_iter(catalog.backups().filter(|(point, backup)| {
        backup.volume == volume.name && point.key_id.as_ref().is_none_or(|id| id == key_id)
    }));
    let Some(&(point, backup)) = backups.last() else {
        let is_late = now > volume.created_at + GRACE_PERIOD;
        let state = if is_late { CheckState::Degraded } else { CheckState::Warning };
        let message = format!("{claim} has no backup in {} yet", catalog.location);
        return Assessment {
            due_at: if volume.created_at > now + GRACE_PERIOD {
                now
            } else {
                volume.created_at + FIRST_BACKUP_DELAY.min(interval(config))
            },
            ..due_now(state, message)
        };
    };

    let integrity = match catalog.lost_file(point) {
        Some(path) => Integrity::Damaged(format!("{path} is missing or has changed")),
        None => catalog.integrity(backup),
    };
    let age = human_duration(now.duration_since(point.created_at).as_secs().max(0));

    let (state, message) = match &integrity {
        Integrity::Damaged(damage) => {
            return due_now(
                CheckState::Degraded,
                format!("the last backup of {claim} is damaged: {damage}"),
            );
        }
        // The next one corrects its time.
        _ if point.created_at.duration_since(now) > GRACE_PERIOD => {
            return due_now(
                CheckState::Warning,
                format!("the last backup of {claim} is dated in the future. Check the clock"),
            );
        }
        _ if overdue_time(point.created_at, config).is_some_and(|time| time < now) => (
            CheckState::Degraded,
            format!(
                "the last backup of {claim} is {age} old. Take one with 'ironclad backup create'"
            ),
        ),
        _ if !catalog.has_companions(point, backup) => {
            return due_now(
                CheckState::Degraded,
                format!("the last backup of {claim} lacks another volume of its pods"),
            );
        }
        _ if volume.identity.is_some() && volume.identity != backup.identity => {
            return due_now(
                CheckState::Warning,
                format!("{claim} was moved, restored or upgraded after its last backup"),
            );
        }
        Integrity::Unchecked => {
            (CheckState::Warning, format!("the last backup of {claim} is not verified yet"))
        }
        Integrity::Verified => {
            (CheckState::Ok, format!("all are verified, and the oldest is {age} old ({claim})"))
        }
    };

    // A tenant's points last only until the next few, so they cannot stand in for a scheduled one.
    let lasting = backups.iter().rfind(|(point, _)| !Trigger::OF_TENANTS.contains(&point.trigger));
    let due_at =
        lasting.map_or(volume.created_at, |(point, _)| point.time()).min(now) + interval(config);

    let verified_at = (integrity == Integrity::Verified).then_some(point.created_at);
    Assessment { state, message, verified_at, due_at }
}

/// Returns when to request a point in a namespace whose first volume is `due_at` that time.
/// `points` are those that it has, oldest first.
pub(super) fn next_request(
    due_at: Timestamp,
    points: &[&RecoveryPoint],
    config: &BackupConfig,
    now: Timestamp,
) -> Option<Timestamp> {
    if config.interval_s == 0 || points.iter().any(|point| point.is_outstanding()) {
        return None;
    }

    let ended = |point: &&RecoveryPoint| {
        Some(
            point
                .status
                .conditions
                .first()
                .map(|first| first.last_transition_time)
                .or(point.status.time)?
                .0,
        )
    };
    let Some(last) = points.last().and_then(ended).filter(|time| *time <= now) else {
        return Some(due_at);
    };

    let failures =
        points.iter().rev().take_while(|point| point.status.phase != PointPhase::Complete).count();
    let earliest = last + (MIN_PAUSE * (1 << failures.min(MAX_DOUBLINGS))).min(interval(config));
    Some(if failures > 0 { earliest } else { due_at.max(earliest) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_points_are_repeated_with_a_growing_delay() {
        use PointPhase::*;
        let at = |seconds| Timestamp::from_second(seconds).unwrap();

        for (phases, due_at, expected) in [
            (&[][..], 5, Some(5)),
            (&[Complete], 9000, Some(9000)),
            (&[Complete], 0, Some(30)),
            (&[Complete, Partial], 9000, Some(60)),
            (&[Failed, Partial, Failed], 0, Some(240)),
            (&[Running], 0, None),
        ] {
            let points = Vec::from_iter(phases.iter().map(|phase| {
                let mut point = RecoveryPoint::default();
                point.status.phase = *phase;
                point.status.time = Some(at(0).into());
                point
            }));
            let next =
                next_request(at(due_at), &Vec::from_iter(&points), &BackupConfig::default(), at(1));
            assert_eq!(next, expected.map(at), "{phases:?}");
        }
    }
}
