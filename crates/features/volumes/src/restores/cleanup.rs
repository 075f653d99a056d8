//! Deletes what restores and backups leave behind: unused data on nodes, and old requests.

use std::collections::BTreeSet;

use client::local_volumes::LocalVolume;
use jiff::{SignedDuration, Timestamp};
use kinds::ClusterRecoveryPoint;
use volume_inventory::copies::NodeCopies;
use wire::apiserver::VolumeRequest;

use super::request::{Restore, STAGING_PREFIX};
use super::{catch_up, mismatch};
use crate::cluster::VolumeClient;
use crate::error::Result;

/// How long the object of a finished operation stays.
const RETENTION: SignedDuration = SignedDuration::from_hours(24);

/// The same for a restore that `status` still reports as incomplete.
const INCOMPLETE_RETENTION: SignedDuration = SignedDuration::from_hours(30 * 24);

/// `restores` must have been listed after `copies`, oldest first.
pub(crate) async fn run(
    cluster: &VolumeClient,
    restores: &[Restore],
    copies: &NodeCopies,
    now: Timestamp,
) -> Result<()> {
    for (node, copy) in copies.iter() {
        let Some((uid, _)) =
            copy.volume_id.strip_prefix(STAGING_PREFIX).and_then(|rest| rest.rsplit_once('-'))
        else {
            continue;
        };
        if restores.iter().any(|restore| restore.uid() == uid && restore.is_running()) {
            continue;
        }

        let volume = LocalVolume {
            id: copy.volume_id.clone(),
            directory: copy.volume_id.clone(),
            ..LocalVolume::default()
        };
        let request =
            VolumeRequest { node: node.clone(), volume: Some(volume), operation: uid.to_owned() };
        let _repeated_by_the_next_pass = cluster.nodes().discard(request).await;
    }

    for restore in expired(restores, now) {
        restore.delete(cluster).await?;
    }

    for ClusterRecoveryPoint { metadata, status, .. } in cluster.list("").await? {
        let is_old =
            metadata.creation_timestamp.as_ref().is_some_and(|time| now > time.0 + RETENTION * 7);
        if is_old && status.phase.is_finished() && metadata.generate_name.is_some() {
            cluster.delete::<ClusterRecoveryPoint>(&metadata).await?;
        }
    }
    Ok(())
}

/// Returns those of `restores`, which are oldest first, whose objects are no longer needed.
fn expired(restores: &[Restore], now: Timestamp) -> Vec<&Restore> {
    let mut expired = Vec::new();

    // `status` shows the last rehearsal of each namespace.
    let mut rehearsed = BTreeSet::new();
    for restore in restores.iter().rev().filter(|restore| !restore.is_running()) {
        let is_last_rehearsal = restore.spec.rehearsal && rehearsed.insert(&restore.spec.namespace);
        let is_reported = restore.is_left_incomplete() || mismatch::message(restore).is_some();
        let retention = if is_reported { INCOMPLETE_RETENTION } else { RETENTION };

        // A GitOps tool would create an object with a fixed name again, and so repeat the restore.
        if !is_last_rehearsal
            && !catch_up::holds_pods(restore)
            && restore.metadata.generate_name.is_some()
            && now > restore.phase_time() + retention
        {
            expired.push(restore);
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use kinds::restore::RestoreReason::{Incomplete, Restored};

    use super::super::request::tests::finished;
    use super::*;

    #[test]
    fn incomplete_restore_stays_for_a_month_and_others_for_a_day() {
        let mut restores = [
            finished("restored", Restored),
            finished("incomplete", Incomplete),
            finished("old-rehearsal", Restored),
            finished("last-rehearsal", Restored),
            finished("fixed-name", Restored),
        ];
        for restore in &mut restores {
            restore.spec.rehearsal = restore.uid().ends_with("rehearsal");
            if restore.uid() != "fixed-name" {
                restore.metadata.generate_name = Some("restore-".to_owned());
            }
        }

        for (hours, expected) in [
            (23, &[][..]),
            (25, &["old-rehearsal", "restored"]),
            (29 * 24, &["old-rehearsal", "restored"]),
            (31 * 24, &["old-rehearsal", "incomplete", "restored"]),
        ] {
            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hours);
            let uids = Vec::from_iter(expired(&restores, now).into_iter().map(Restore::uid));
            assert_eq!(uids, expected, "after {hours} hours");
        }
    }
}
