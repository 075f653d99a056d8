//! Exponential backoff before a Job replaces failed pods.
//!
//! A counted pod may be deleted, so failures are first recorded in an annotation on the Job
//! (upstream keeps them in memory). With `backoffLimitPerIndex`, the pods carry the count instead.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{Action, Patch};
use collect_btree::CollectBTree as _;
use serde_json::json;
use well_known::annotations::RECENT_FAILURES;

use super::{JobSync, indexes, is_tracked};
use crate::pod_control::phase;
use crate::slim_pod::Pod;

/// Delay in seconds after the first failure. It doubles with each further failure.
const INITIAL_BACKOFF_SECONDS: i64 = 10;

/// Maximum delay in seconds.
const MAX_BACKOFF_SECONDS: i64 = 600;

/// Number of failures to record, which is enough to reach the maximum delay.
const FAILURES_MAX: usize = 7;

/// Failure times in Unix seconds, by pod name.
type RecentFailures = BTreeMap<String, i64>;

impl JobSync<'_> {
    /// Returns the remaining backoff for the failures since the last success, or for those of one
    /// index.
    pub(super) fn remaining_backoff(&self, index: Option<i32>) -> Option<Duration> {
        let (count, last_failure): (i32, i64) = if let Some(index) = index {
            let failed = self
                .pods
                .iter()
                .filter(|p| indexes::completion_index(p) == Some(index) && self.has_failed(p));

            (
                self.index_failure_counts(index).iter().sum(),
                failed.map(|pod| self.finish_time(pod)).max()?,
            )
        } else {
            let failures = self.recent_failures();
            (failures.len().try_into().ok()?, failures.into_values().max()?)
        };

        let delay = (INITIAL_BACKOFF_SECONDS << (count - 1).clamp(0, 10)).min(MAX_BACKOFF_SECONDS);
        let remaining =
            last_failure.saturating_sub(self.now.as_second()).saturating_add(delay).min(delay);
        (remaining > 0).then(|| Duration::from_secs(remaining.unsigned_abs()))
    }

    /// Returns the patch that updates the failure annotation. It must precede the removal of pod
    /// finalizers.
    pub(super) fn record_failures(&self) -> Option<Action> {
        let failures = self.recent_failures();
        if self.spec.backoff_limit_per_index.is_some() || failures == self.recorded_failures() {
            return None;
        }

        let text = (!failures.is_empty()).then(|| json!(failures).to_string());
        let patch = json!({"metadata": {"annotations": {RECENT_FAILURES: text}}});
        Some(Action::patch_status(self.job, Patch::Merge(patch)))
    }

    fn recorded_failures(&self) -> RecentFailures {
        let text = self
            .job
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(RECENT_FAILURES));

        // Treat a corrupt annotation as empty.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the most recent failures since the last success.
    fn recent_failures(&self) -> RecentFailures {
        let mut failures = self.recorded_failures();
        let uncounted = || self.pods.iter().filter(|pod| is_tracked(pod));

        // Include failures that the policy ignores, or a pod that fails immediately would be
        // recreated in a hot loop.
        for pod in uncounted().filter(|pod| self.has_failed(pod)) {
            failures
                .entry(pod.metadata.name.clone().unwrap_or_default())
                .or_insert(self.finish_time(pod));
        }

        let succeeded = uncounted().filter(|pod| phase(pod) == "Succeeded");
        let last_success = succeeded.map(|pod| self.finish_time(pod)).max();
        let mut recent: Vec<_> =
            failures.into_iter().filter(|(_, at)| Some(*at) >= last_success).collect();
        recent.sort_by_key(|(_, at)| *at);

        recent.into_iter().rev().take(FAILURES_MAX).collect_map()
    }

    /// Returns when the pod finished, in Unix seconds: its last container exit, or the best
    /// available estimate.
    fn finish_time(&self, pod: &Pod) -> i64 {
        let statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
        let exit_times =
            statuses.filter_map(|c| c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
        let last = exit_times.map(|t| t.0).max();
        let meta = &pod.metadata;
        let seconds = jiff::SignedDuration::from_secs;
        let grace = seconds(meta.deletion_grace_period_seconds.unwrap_or(0));
        let last = last.or_else(|| meta.deletion_timestamp.as_ref()?.0.checked_sub(grace).ok());
        let ready = crate::pod_control::condition(pod, "Ready")
            .and_then(|c| c.last_transition_time.as_ref());
        let last = last.or_else(|| ready.map(|t| t.0));

        // A pod that its node has rejected has none of these. `now` would move with every sync.
        let last = last.or_else(|| meta.creation_timestamp.as_ref().map(|created| created.0));

        last.map_or(self.now, |t| t.min(self.now)).as_second()
    }
}
