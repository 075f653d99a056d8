//! Decides the next step of a restore. Everything here is pure.

use std::time::Duration;

use client::operation::Next;
use jiff::Timestamp;
use kinds::restore::{RestorePhase, RestoreReason, RestoredVolume, STALLED};

use super::request::{Cause, Restore};

/// How often a restore looks whether pods have stopped or started, or its turn has come.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a step may fail while the volumes are unchanged.
const MAX_FAILURES: u32 = 5;

/// The same from the switch on, which is about eight minutes. Giving up then leaves the volumes to a
/// recovery, or the namespace without some objects.
const MAX_SWITCH_FAILURES: u32 = 20;

const DEFAULT_READY_TIMEOUT_S: u32 = 600;

/// A restore, and everything that its next step depends on.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) restore: Restore,
    /// Whether another restore is writing to the same namespace.
    pub(crate) is_queued: bool,
    /// In the phase `Switching`, one for each volume of the status. `None` if it was deleted.
    pub(crate) volumes: Vec<Option<ObservedVolume>>,
    /// In the phase `Starting`, the workloads that are not ready.
    pub(crate) unready: Vec<String>,
    pub(crate) now: Timestamp,
}

/// A PersistentVolume, and what its planned node has of it.
#[derive(Debug, Default)]
pub(crate) struct ObservedVolume {
    pub(crate) node: String,
    /// Whether this restore holds it for the switch.
    pub(crate) is_held: bool,
    /// Whether a move has started since the plan.
    pub(crate) is_moving: bool,
    pub(crate) identity: Option<String>,
    pub(crate) is_in_use: bool,
    /// The UIDs of the pods that use it, and are not terminating yet.
    pub(crate) pods: Vec<String>,
}

/// One action of a restore. Each can be interrupted and repeated. An index is one of `status.volumes`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Look for all copies, and record the choice.
    Plan,
    /// Create the namespace, the claims and their volumes.
    Prepare,
    /// Restore a backup beside its volume.
    Fill(usize),
    Hold(usize),
    DeletePods(Vec<String>),
    Replace(usize),
    Release,
    CreateObjects,
    Enter(RestorePhase),
    /// Record the outcome, and go on to clean up.
    Conclude(Cause),
    CleanUp,
}

/// Returns why a restore gives up, if its step has failed too often.
pub(crate) fn exhaustion(restore: &Restore) -> Option<Cause> {
    let status = &restore.status;
    let has_switched = status.phase == RestorePhase::CreatingObjects && !restore.spec.rehearsal;
    let limit = match status.phase {
        RestorePhase::CleaningUp | RestorePhase::Finished => return None,
        // A new host may still be starting, and no user repeats this restore.
        RestorePhase::Pending if restore.spec.after_revision.is_some() => MAX_SWITCH_FAILURES,
        _ if has_switched => MAX_SWITCH_FAILURES,
        RestorePhase::Switching | RestorePhase::Releasing => MAX_SWITCH_FAILURES,
        _ => MAX_FAILURES,
    };

    let error = &kinds::condition::find(&status.conditions, STALLED)?.message;
    if status.failures < limit {
        return None;
    }
    if !has_switched {
        return Some(Cause::new(RestoreReason::RequestFailed, error));
    }

    // The next scheduled point will lack those objects too, and a plain restore takes the newest.
    let from = match &status.recovery_point {
        Some(point) => format!(" and with --from {point}"),
        None => String::new(),
    };
    let message = format!(
        "the restored data is in use, but objects may be missing. To create them, repeat the \
         restore without --replace{from}. The last error was: {error}"
    );
    Some(Cause::new(RestoreReason::Incomplete, message))
}

pub(crate) fn next_step(observed: &Observed) -> Next<Step> {
    let restore = &observed.restore;
    if let Some(cause) = exhaustion(restore) {
        return Next::Step(Step::Conclude(cause));
    }

    let is_unfilled =
        |volume: &RestoredVolume| volume.identity.is_none() && volume.recovery_point.is_some();
    Next::Step(match restore.status.phase {
        RestorePhase::Pending if observed.is_queued => return Next::Wait(POLL_INTERVAL * 4),
        RestorePhase::Pending => Step::Plan,
        RestorePhase::Preparing => Step::Prepare,
        RestorePhase::Filling => restore
            .status
            .volumes
            .iter()
            .position(is_unfilled)
            .map_or(Step::Enter(RestorePhase::Switching), Step::Fill),
        RestorePhase::Switching => return switch(observed),
        RestorePhase::Releasing => Step::Release,
        RestorePhase::CreatingObjects => Step::CreateObjects,
        RestorePhase::Starting => return await_workloads(observed),
        RestorePhase::CleaningUp => Step::CleanUp,
        RestorePhase::Finished => return Next::Done,
    })
}

/// No volume changes before all are held and unused, so no pod sees old and new data together.
fn switch(observed: &Observed) -> Next<Step> {
    let mut unheld = None;
    let mut unswitched = Vec::new();

    for (index, (planned, volume)) in
        observed.restore.status.volumes.iter().zip(&observed.volumes).enumerate()
    {
        let Some(volume) = volume.as_ref().filter(|volume| is_as_planned(planned, volume)) else {
            let message = format!(
                "claim {} was deleted, moved or given other data meanwhile. Restore it again",
                planned.claim_name
            );
            return Next::Step(Step::Conclude(Cause::new(RestoreReason::Unsuitable, message)));
        };

        if !volume.is_held {
            unheld = Some(index);
        }
        if planned.identity.is_some() && volume.identity != planned.identity {
            unswitched.push((index, volume));
        }
    }

    let pods = Vec::from_iter(unswitched.iter().flat_map(|(_, volume)| volume.pods.clone()));
    Next::Step(match (unheld, unswitched.first()) {
        (Some(index), _) => Step::Hold(index),
        _ if !pods.is_empty() => Step::DeletePods(pods),
        _ if unswitched.iter().any(|(_, volume)| volume.is_in_use) => {
            return Next::Wait(POLL_INTERVAL);
        }
        (None, Some((index, _))) => Step::Replace(*index),
        (None, None) => Step::Enter(RestorePhase::Releasing),
    })
}

/// The user has agreed to replace only the data that the plan has shown.
fn is_as_planned(planned: &RestoredVolume, volume: &ObservedVolume) -> bool {
    let has_stayed = volume.is_held
        || (volume.node == *planned.previous_node.as_ref().unwrap_or(&planned.node)
            && !volume.is_moving);
    has_stayed && [&None, &planned.previous_identity, &planned.identity].contains(&&volume.identity)
}

fn await_workloads(observed: &Observed) -> Next<Step> {
    let restore = &observed.restore;
    let seconds_since = |time| observed.now.duration_since(time).as_secs().max(0);
    let timeout_s = restore.spec.ready_timeout_seconds.unwrap_or(DEFAULT_READY_TIMEOUT_S);

    let cause = if observed.unready.is_empty() {
        let time = apimachinery::time::human_duration(seconds_since(restore.created_at()));
        Cause::new(
            RestoreReason::Rehearsed,
            format!("{} was restored and ready in {time}", restore.spec.namespace),
        )
    } else if seconds_since(restore.phase_time()) > timeout_s.into() {
        Cause::new(
            RestoreReason::NotReady,
            format!("not ready after {timeout_s} seconds: {}", observed.unready.join(", ")),
        )
    } else {
        return Next::Wait(POLL_INTERVAL * 4);
    };
    Next::Step(Step::Conclude(cause))
}

#[cfg(test)]
mod tests {
    use kinds::Condition;

    use super::*;

    const ERROR: &str = "the bucket is down";

    fn stalled_restore(phase: RestorePhase, failures: u32) -> Restore {
        let mut restore = Restore::default();
        restore.status.phase = phase;
        restore.status.failures = failures;

        let reason = RestoreReason::RequestFailed;
        let stalled = Condition::new(STALLED, true, reason, ERROR, Timestamp::UNIX_EPOCH);
        restore.status.conditions.push(stalled);
        restore
    }

    #[test]
    fn restore_retries_longer_once_it_has_changed_the_volumes() {
        for (phase, limit, reason) in [
            (RestorePhase::Filling, MAX_FAILURES, RestoreReason::RequestFailed),
            (RestorePhase::Switching, MAX_SWITCH_FAILURES, RestoreReason::RequestFailed),
            (RestorePhase::CreatingObjects, MAX_SWITCH_FAILURES, RestoreReason::Incomplete),
        ] {
            assert_eq!(exhaustion(&stalled_restore(phase, limit - 1)), None, "{phase:?}");

            let cause = exhaustion(&stalled_restore(phase, limit)).unwrap();
            assert_eq!(cause.reason, reason, "{phase:?}");
            assert!(cause.message.ends_with(ERROR), "{phase:?}");
        }
    }

    #[test]
    fn incomplete_restore_names_the_point_that_has_its_objects() {
        let mut restore = stalled_restore(RestorePhase::CreatingObjects, MAX_SWITCH_FAILURES);
        restore.status.recovery_point = Some("point-1".to_owned());

        let message = exhaustion(&restore).unwrap().message;
        assert!(message.contains("without --replace and with --from point-1."), "{message}");
    }

    #[test]
    fn rehearsal_that_cannot_create_its_objects_fails_early() {
        let mut restore = stalled_restore(RestorePhase::CreatingObjects, MAX_FAILURES);
        restore.spec.rehearsal = true;

        assert_eq!(exhaustion(&restore), Some(Cause::new(RestoreReason::RequestFailed, ERROR)));
    }
}
