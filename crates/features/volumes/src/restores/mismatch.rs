//! Reports a namespace that is not as it was at one moment after a restore of the cluster, which no user follows.
//!
//! It gets the objects of the point that has its data. Where the point lacks them, or the API server rejects
//! them, those of the cluster's backup stay. And a volume that has survived keeps its newer data.

use jiff::Timestamp;
use kinds::backup_report::{Check, CheckState};
use kinds::condition::{self, Condition, printable};
use kinds::restore::{OBJECTS_MATCH, RestoreReason, RestoreStatus};
use shell::command;

use super::request::Restore;

/// Records why the objects may not fit the data.
pub(super) fn record(status: &mut RestoreStatus, cause: &str, now: Timestamp) {
    let message = format!(
        "the objects may be from another time than the data: {cause}. Deploy the version that fits the data"
    );
    set(status, &message, now);
}

/// Records that the claim `survivor` has newer data than those that come from `point`.
pub(super) fn record_survivor(
    status: &mut RestoreStatus,
    survivor: &str,
    point: &str,
    now: Timestamp,
) {
    let message = format!(
        "claim {survivor} has kept newer data than others get from the point {point}. If they depend on each \
         other, restore the namespace from that point with --replace"
    );
    set(status, &message, now);
}

fn set(status: &mut RestoreStatus, message: &str, now: Timestamp) {
    condition::set(
        &mut status.conditions,
        Condition::new(OBJECTS_MATCH, false, RestoreReason::Incomplete, message, now),
    );
}

/// Returns what [`record`] has recorded.
pub(crate) fn message(restore: &Restore) -> Option<&str> {
    Some(&condition::find(&restore.status.conditions, OBJECTS_MATCH)?.message)
}

/// Returns the row of `ironclad status`, until the user has deleted each such restore.
pub(crate) fn check(restores: &[Restore]) -> Option<Check> {
    let (restore, message) =
        restores.iter().find_map(|restore| Some((restore, message(restore)?)))?;

    let namespace = &restore.spec.namespace;
    let name = restore.metadata.name.as_deref().unwrap_or_default();
    let delete = match restore.requester {
        Some(_) => command!("ironclad delete volumerestore -n {} {}", namespace, name),
        None => command!("ironclad delete namespacerestore {}", name),
    };
    let message = format!("in namespace {namespace}, {message}. Then run {}", delete.in_sentence());
    Some(Check {
        name: "restored objects".to_owned(),
        state: CheckState::Degraded,
        message: printable(&message),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restores::request::tests::finished;

    #[test]
    fn mismatch_is_reported_even_if_its_restore_has_failed_later() {
        let mut restores = [RestoreReason::Restored, RestoreReason::RequestFailed]
            .map(|reason| finished("uid", reason));
        assert!(check(&restores).is_none());

        restores[1].metadata.name = Some("recovery-shop-1".to_owned());
        record(&mut restores[1].status, "the point has no objects", Timestamp::UNIX_EPOCH);
        let Check { state, message, .. } = check(&restores).unwrap();
        assert_eq!(state, CheckState::Degraded);
        assert!(message.contains("no objects") && message.contains("recovery-shop-1"), "{message}");
    }
}
