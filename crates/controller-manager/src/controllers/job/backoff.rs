//! How long a Job waits before it replaces pods that failed. Pure.
//!
//! A pod may be deleted once it is counted, so its failure is first recorded in an annotation of the Job; upstream keeps the same
//! in memory. With a limit per index the pods carry the count themselves.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{Action, Patch};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::{Turn, indexes, tracked};
use crate::pod_control::phase;

/// The annotation that holds [`Failures`] as JSON.
const RECORD: &str = "ironclad.io/recent-failures";
/// A pod that failed is replaced after this, twice as much after each further failure, …
const FIRST_S: i64 = 10;
/// … and at the latest after this, …
const MOST_S: i64 = 600;
/// … which so many failures reach.
const FAILURES_MAX: usize = 7;

/// When pods failed, in seconds since 1970, by their names.
type Failures = BTreeMap<String, i64>;

impl Turn<'_> {
    /// How long to wait after the failures since the last success, or after those of one index.
    pub(super) fn backoff(&self, index: Option<i32>) -> Option<Duration> {
        let (count, last): (i32, i64) = if let Some(index) = index {
            let failed =
                self.pods.iter().filter(|p| indexes::of(p) == Some(index) && self.has_failed(p));
            (self.failures_of(index).iter().sum(), failed.map(|pod| self.ended_at(pod)).max()?)
        } else {
            let failures = self.failures();
            (failures.len().try_into().ok()?, failures.into_values().max()?)
        };
        let delay = (FIRST_S << (count - 1).clamp(0, 10)).min(MOST_S);
        let left = last.saturating_sub(self.now.as_second()).saturating_add(delay).min(delay);
        (left > 0).then(|| Duration::from_secs(left.unsigned_abs()))
    }

    /// Brings the record up to date; it has to come before pods lose their finalizers.
    pub(super) fn record_failures(&self) -> Option<Action> {
        let failures = self.failures();
        if self.spec.backoff_limit_per_index.is_some() || failures == self.recorded() {
            return None;
        }
        let text = (!failures.is_empty()).then(|| json!(failures).to_string());
        let change = json!({"metadata": {"annotations": {RECORD: text}}});
        Some(Action::patch(self.job, "status", Patch::Merge(change)))
    }

    fn recorded(&self) -> Failures {
        let text = self.job.metadata.annotations.as_ref().and_then(|all| all.get(RECORD));
        // A record that somebody has spoilt begins anew.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// The latest failures since the last success.
    fn failures(&self) -> Failures {
        let mut all = self.recorded();
        let uncounted = || self.pods.iter().filter(|pod| tracked(pod));
        // Also those that the policy ignores: what fails at once must not be made again at once for ever.
        for pod in uncounted().filter(|pod| self.has_failed(pod)) {
            all.entry(pod.metadata.name.clone().unwrap_or_default()).or_insert(self.ended_at(pod));
        }
        let succeeded = uncounted().filter(|pod| phase(pod) == "Succeeded");
        let success = succeeded.map(|pod| self.ended_at(pod)).max();
        let mut since: Vec<_> = all.into_iter().filter(|(_, at)| Some(*at) >= success).collect();
        since.sort_by_key(|(_, at)| *at);
        since.into_iter().rev().take(FAILURES_MAX).collect()
    }

    /// When a pod ended: its last container's end, or as near as is known.
    fn ended_at(&self, pod: &Pod) -> i64 {
        let statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
        let ends =
            statuses.filter_map(|c| c.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
        let last = ends.map(|t| t.0).max();
        let (meta, seconds) = (&pod.metadata, jiff::SignedDuration::from_secs);
        let grace = seconds(meta.deletion_grace_period_seconds.unwrap_or(0));
        let last = last.or_else(|| meta.deletion_timestamp.as_ref()?.0.checked_sub(grace).ok());
        let ready = crate::pod_control::condition(pod, "Ready")
            .and_then(|c| c.last_transition_time.as_ref());
        let last = last.or_else(|| ready.map(|t| t.0));
        last.map_or(self.now, |t| t.min(self.now)).as_second()
    }
}
