//! A pod worker's side of admission, eviction and in-place resize. `crate::allocation` makes the
//! admission decisions.

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Poll;

use client::EventType;
use k8s_openapi::api::core::v1::Pod;

use super::PodWorker;
use crate::allocation::{Admission, AdmissionRequest};
use crate::eviction::PodEvictor as _;
use crate::pod::admission::{AdmitError, with_allocated_resources};
use crate::pod::eviction::Eviction;
use crate::pod::status::resize_event_message;
use crate::pod::{PodFailure, RuntimePod, find_container, preemption, resources, uid};
use crate::runtime::Error;

/// The progress of a pod's admission and resizes.
#[derive(Default)]
pub(super) struct PodAllocation {
    /// The UIDs of the pods that are being preempted for this one.
    preemption_victims: HashSet<String>,
    /// The limits applied to the pod cgroup after the last spec change.
    applied_pod_limits: Option<String>,
}

impl PodWorker {
    /// Marks the pod as failed if an eviction was requested.
    pub(super) fn handle_eviction(&mut self, pod: &Pod) {
        let Some(eviction) = self.updates.take_eviction() else { return };

        // A later eviction may shorten the grace period of a pod that is already terminating.
        self.state.grace_period_seconds =
            eviction.grace_seconds.into_iter().chain(self.state.grace_period_seconds).min();

        if self.state.evicted.is_none() {
            let Eviction { reason, message, disrupted, .. } = eviction;
            self.record_event(pod, None, EventType::Warning, reason, message.clone());
            self.state.evicted = Some(PodFailure { reason: reason.to_owned(), message });
            self.state.disrupted = disrupted;
        }
    }

    /// Runs admission, and marks the pod as failed if it is rejected. Returns `Poll::Pending` until
    /// there is a decision, such as during preemption.
    pub(super) fn admit_pod(&mut self, pod: &Pod, runtime_pod: &RuntimePod) -> Poll<()> {
        let age = self.state.start_time.map(|time| self.deps.ctx.clock.now().duration_since(time));
        let request = AdmissionRequest {
            pod,
            has_sandbox: !runtime_pod.sandboxes.is_empty(),
            is_new: age.is_some_and(|age| age.as_secs() == 0),
            has_failed: self.state.evicted.is_some(),
            preemption_victims: &self.resources.preemption_victims,
        };

        match self.deps.allocation.admit(&request) {
            Admission::Pending => Poll::Pending,
            Admission::Preempt(victims) => {
                self.resources.preemption_victims =
                    victims.iter().map(|pod| uid(pod).to_owned()).collect();
                for victim in &victims {
                    self.deps.workers.evict(preemption_eviction(victim));
                }
                Poll::Pending
            }
            Admission::Rejected(AdmitError { reason, message }) if self.state.evicted.is_none() => {
                self.record_event(pod, None, EventType::Warning, &reason, message.clone());
                let message = format!("Pod was rejected: {message}");
                self.state.evicted = Some(PodFailure { reason, message });
                self.state.rejected = true;
                Poll::Ready(())
            }
            Admission::Admitted | Admission::Rejected(_) => Poll::Ready(()),
        }
    }

    /// Admits a requested resize. Returns the pod with its desired resources, or with its allocated
    /// ones if the resize is rejected.
    pub(super) fn with_admitted_resources(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        self.state.device_health = self.deps.allocation.device_health(&self.uid);

        let previous_rejection = self.state.resize_rejection.take();
        let Some(allocated) = with_allocated_resources(&pod) else { return pod };
        match self.deps.allocation.admit_resize(&pod) {
            Ok(()) => pod,
            Err(rejection) => {
                if previous_rejection.as_ref() != Some(&rejection) {
                    let AdmitError { reason, message } = &rejection;
                    let text = resize_event_message(&pod, reason, Some(message));
                    self.record_event(
                        &pod,
                        None,
                        EventType::Warning,
                        &format!("Resize{reason}"),
                        text,
                    );
                }

                self.state.resize_rejection = Some(rejection);
                Arc::new(allocated)
            }
        }
    }

    /// Resizes a running container in place.
    pub(super) async fn resize_container(
        &mut self,
        pod: &Arc<Pod>,
        id: &str,
        name: &str,
    ) -> Result<(), Error> {
        let spec = pod.spec.clone().unwrap_or_default();
        let Some((_, container)) = find_container(pod, name) else { return Ok(()) };
        let desired = resources::linux_resources(&spec, &container, &self.deps.node);

        let resized = async {
            self.check_memory_limit(id, name, desired.memory_bytes).await?;
            // The pod cgroup must be at least as large as its containers, so this may fail until
            // all have shrunk.
            let _best_effort = self.deps.cgroups.ensure_pod_cgroup(pod);
            self.deps.runtime.resize(id, &desired).await
        };

        let resized = resized.await;
        match resized {
            Ok(()) => {
                self.state.resized.insert(id.to_owned(), desired.resize_key());
                self.state.resize_error = None;
                Ok(())
            }
            Err(error) => {
                self.state.resize_error = Some(error.message.clone());
                let text = resize_event_message(pod, "error", Some(&error.message));
                self.record_event(pod, None, EventType::Warning, "ResizeError", text);
                Err(error)
            }
        }
    }

    /// Rejects a memory limit (in bytes, 0 for none) below the container's current usage, which
    /// would get it OOM-killed.
    async fn check_memory_limit(&self, id: &str, name: &str, limit: i64) -> Result<(), Error> {
        let Some(limit) = u64::try_from(limit).ok().filter(|limit| *limit > 0) else {
            return Ok(());
        };

        let usage = self.deps.runtime.container_stats().await?;
        match usage.into_iter().find(|usage| usage.id == id).map(|usage| usage.memory_bytes) {
            Some(used) if used >= limit => Err(Error::other(format!(
                "cannot decrease memory limits: attempting to set container \"{name}\" memory limit \
                 ({limit}) below current usage ({used})"
            ))),
            _ => Ok(()),
        }
    }

    /// Applies new limits to the pod cgroup after its containers have been resized.
    pub(super) fn resize_pod_cgroup(&mut self, pod: &Pod) {
        let changed = pod.spec.as_ref().filter(|_| pod.metadata.generation > Some(1));
        let desired = changed.map(|spec| resources::pod_limits(spec).resize_key());
        if desired != self.resources.applied_pod_limits {
            match self.deps.cgroups.ensure_pod_cgroup(pod) {
                Ok(()) => self.resources.applied_pod_limits = desired,
                Err(error) => {
                    self.last_sync.resync_soon = true;
                    self.record_event(
                        pod,
                        None,
                        EventType::Warning,
                        "ResizeError",
                        error.to_string(),
                    );
                }
            }
        }
    }
}

fn preemption_eviction(pod: &Pod) -> Eviction {
    Eviction {
        uid: uid(pod).to_owned(),
        reason: preemption::REASON,
        message: preemption::MESSAGE.to_owned(),
        grace_seconds: None,
        disrupted: true,
    }
}
