//! The conditions of a Job's status.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Whether a finished Job succeeded or failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobResult {
    Complete,
    Failed,
}

impl JobResult {
    /// The condition that records the result while pods are still terminating.
    pub(super) fn interim_condition(self) -> &'static str {
        match self {
            Self::Complete => "SuccessCriteriaMet",
            Self::Failed => "FailureTarget",
        }
    }

    /// The condition that marks the Job as finished.
    pub(super) fn terminal_condition(self) -> &'static str {
        match self {
            Self::Complete => "Complete",
            Self::Failed => "Failed",
        }
    }
}

/// How and why a Job finishes.
#[derive(Debug)]
pub(super) struct FinishedCondition {
    pub(super) result: JobResult,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl FinishedCondition {
    pub(super) fn complete(reason: &'static str, message: impl Into<String>) -> Self {
        Self { result: JobResult::Complete, reason, message: message.into() }
    }

    pub(super) fn failed(reason: &'static str, message: impl Into<String>) -> Self {
        Self { result: JobResult::Failed, reason, message: message.into() }
    }
}

/// Builds a condition that was probed, and changed, at `now`.
pub(super) fn new_condition(
    condition_type: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> JobCondition {
    JobCondition {
        type_: condition_type.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}

/// Adds `new`, replacing any condition of the same type.
///
/// Returns `false` and keeps the old `lastTransitionTime` if the status is unchanged.
pub(super) fn set_condition(conditions: &mut Vec<JobCondition>, new: JobCondition) -> bool {
    if conditions.iter().any(|old| old.type_ == new.type_ && old.status == new.status) {
        return false;
    }

    conditions.retain(|old| old.type_ != new.type_);
    conditions.push(new);
    true
}
