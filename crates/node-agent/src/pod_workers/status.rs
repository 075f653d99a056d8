//! Reports a pod's status: computes it, and queues a patch with the status manager if it changed.

use std::time::Duration;

use client::EventType;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::PodWorker;
use crate::pod::status::{generate_pod_status, resize_event, status_merge_patch};
use crate::pod::{RuntimePod, removed_containers};
use crate::secret_arguments::redact_status;
use crate::status_manager::RejectionFlag;

/// What the worker has reported about its pod.
pub(super) struct ReportedStatus {
    /// The status that was last queued. `None` if the next patch must not rely on it.
    last_queued: Option<PodStatus>,
    rejected: RejectionFlag,
    /// The UID of the mirror pod that `last_queued` was queued for.
    mirror_uid: Option<String>,
    /// When the worker started. `None` once the pod's start latency has been recorded.
    first_seen: Option<Duration>,
}

impl ReportedStatus {
    /// Creates the record for a worker that starts at the monotonic time `now`.
    pub(super) fn new(now: Duration) -> Self {
        Self {
            last_queued: None,
            rejected: RejectionFlag::default(),
            mirror_uid: None,
            first_seen: Some(now),
        }
    }
}

impl PodWorker {
    /// Adds the container instances that were reported, and have since been removed from the runtime.
    pub(super) fn restore_removed_containers(
        &self,
        pod: &Pod,
        runtime_pod: &mut RuntimePod,
        now: Timestamp,
    ) {
        let mirror = self.updates.mirror_pod();
        let stored = mirror.as_deref().unwrap_or(pod).status.as_ref();
        if let Some(recorded) = self.status.last_queued.as_ref().or(stored) {
            removed_containers::restore(runtime_pod, recorded, now);
        }
    }

    /// Computes the pod's status and queues a patch if it has changed.
    pub(super) fn report_status(&mut self, pod: &Pod, runtime_pod: &RuntimePod, now: Timestamp) {
        // Start afresh after a rejected or lost patch, and for a new mirror pod, which has no status
        // yet.
        let mirror = self.updates.mirror_pod();
        let mirror_uid = mirror.as_deref().map(crate::pod::uid);
        let is_in_doubt = self.updates.take_status_in_doubt();
        if self.status.rejected.take()
            || is_in_doubt
            || mirror_uid != self.status.mirror_uid.as_deref()
        {
            self.status.last_queued = None;
            self.status.mirror_uid = mirror_uid.map(str::to_owned);
        }

        let api_pod = mirror.as_deref().unwrap_or(pod);
        if mirror.is_none() && self.deps.static_pods.contains(&self.uid) {
            return; // The static pod has no mirror pod to update yet.
        }

        let mut desired = generate_pod_status(pod, runtime_pod, &self.state, &self.deps.node, now);
        redact_status(&mut desired, &self.deps.volumes.pod_dir(&self.uid));
        self.record_start_latency(pod, &desired);
        let last_status = self.status.last_queued.as_ref().or(pod.status.as_ref());

        // A terminated pod keeps its IPs, even if it finished before the cache showed them.
        let is_terminal = matches!(desired.phase.as_deref(), Some("Succeeded" | "Failed"));
        if let Some(last_status) = last_status.filter(|_| is_terminal && desired.pod_ip.is_none()) {
            desired.pod_ip.clone_from(&last_status.pod_ip);
            desired.pod_ips.clone_from(&last_status.pod_ips);
        }

        if let Some((reason, message)) = resize_event(pod, last_status, &desired) {
            self.record_event(pod, None, EventType::Normal, reason, message);
        }

        // The control plane may overwrite `Ready` after our write, if it has not yet seen the node
        // as ready.
        let is_ready = |status: &PodStatus| {
            status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
        };
        self.last_sync.resync_soon |=
            is_ready(&desired) && !pod.status.as_ref().is_some_and(is_ready);

        if let Some(patch) = status_merge_patch(last_status, &desired) {
            self.deps.metrics.record_terminations(last_status, &desired);
            self.deps.status_manager.enqueue(api_pod, patch, self.status.rejected.clone());
            self.status.last_queued = Some(desired);
            self.last_sync.resync_soon = true;
        }
    }

    /// Records how long the pod took to start, when its status first leaves `Pending`.
    fn record_start_latency(&mut self, pod: &Pod, desired: &PodStatus) {
        let stored_phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let has_started = matches!(desired.phase.as_deref(), Some("Running" | "Succeeded"));

        if stored_phase == Some("Pending")
            && has_started
            && let Some(first_seen) = self.status.first_seen.take()
        {
            self.deps
                .metrics
                .record_pod_start(self.deps.ctx.clock.monotonic().saturating_sub(first_seen));
        }
    }
}
