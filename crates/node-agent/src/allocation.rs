//! The allocation manager: admits pods and in-place resizes one at a time, and assigns their
//! exclusive resources. The checks themselves are in `pod::admission`.
//!
//! Upstream: `pkg/kubelet/allocation`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use client::Cache;
use k8s_openapi::api::core::v1::{Node, Pod, ResourceStatus};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cm::device_manager::DeviceManager;
use crate::cm::state::AssignmentState;
use crate::pod::admission::{self, AdmitError, is_active};
use crate::pod::eviction::{EvictionSignal, is_critical};
use crate::pod::node_info::NodeInfo;
use crate::pod::preemption::select_victims;
use crate::pod::resources::{QosClass, qos_class};
use crate::pod::uid;
use crate::static_pods::{StaticPods, static_pod_uid};

/// A pod that asks for admission, with what its worker knows about it.
pub(crate) struct AdmissionRequest<'a> {
    pub(crate) pod: &'a Pod,
    /// Whether the runtime has a sandbox for the pod.
    pub(crate) has_sandbox: bool,
    /// Whether the agent first saw the pod less than a second ago.
    pub(crate) is_new: bool,
    /// Whether the pod has been evicted or rejected. Such a pod preempts no others.
    pub(crate) has_failed: bool,
    /// The UIDs of the pods that are already being preempted for this one.
    pub(crate) preemption_victims: &'a HashSet<String>,
}

/// The outcome of an admission request.
pub(crate) enum Admission {
    /// The worker may proceed.
    Admitted,
    /// The worker must ask again shortly.
    Pending,
    /// The worker must evict these pods and then ask again.
    Preempt(Vec<Arc<Pod>>),
    /// The pod must fail.
    Rejected(AdmitError),
}

/// Decides which pods may run on the node.
pub(crate) struct AllocationManager {
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) cache: Cache,
    pub(crate) static_pods: Arc<StaticPods>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) assignments: Arc<AssignmentState>,
    /// The eviction signals that are under pressure.
    pub(crate) pressure: watch::Receiver<Vec<EvictionSignal>>,
    /// Whether a graceful node shutdown is in progress.
    pub(crate) shutting_down: watch::Receiver<bool>,
    /// The UIDs of the admitted pods.
    pub(crate) admitted: Mutex<HashSet<String>>,
}

impl AllocationManager {
    /// Decides whether a pod may run, and if so assigns its exclusive CPUs, memory and devices.
    pub(crate) fn admit(&self, request: &AdmissionRequest<'_>) -> Admission {
        let pod = request.pod;

        // Hold the lock while deciding, so that two pods cannot both take the last free resources.
        let mut admitted = self.admitted.lock();
        if admitted.contains(uid(pod)) || pod.metadata.deletion_timestamp.is_some() {
            return Admission::Admitted;
        }

        let others = self.other_admitted_pods(uid(pod), &admitted);
        let is_active_victim =
            |other: &Arc<Pod>| request.preemption_victims.contains(uid(other)) && is_active(other);
        if others.iter().any(is_active_victim) {
            return Admission::Pending;
        }

        // A pod that started before the agent restarted is not checked again.
        let already_started = request.has_sandbox || has_started(pod);
        let decision = if already_started {
            Admission::Admitted
        } else {
            self.admit_new_pod(request, &others)
        };
        if matches!(decision, Admission::Admitted) {
            admitted.insert(uid(pod).to_owned());
        }

        decision
    }

    /// Runs the admission checks for a pod that has not started yet. `others` are the pods already
    /// admitted.
    fn admit_new_pod(&self, request: &AdmissionRequest<'_>, others: &[Arc<Pod>]) -> Admission {
        let pod = request.pod;
        let node_object = self.cache.get::<Node>("", &self.node.name);
        let node_object = node_object.as_deref();
        let checked = admission::admit_under_pressure(pod, &self.pressure.borrow())
            .and_then(|()| admission::admit(pod, others, node_object, &self.node));

        // The scheduler may have seen a new node label before we did, so retry for a second.
        if request.is_new && checked.as_ref().is_err_and(|error| error.reason == "NodeAffinity") {
            return Admission::Pending;
        }

        if *self.shutting_down.borrow() {
            let message = "Pod was rejected as the node is shutting down.";
            return Admission::Rejected(AdmitError::new("NodeShutdown", message));
        }

        let Err(rejection) = checked else {
            return match self.assignments.allocate(pod, &self.devices.devices_for_pod(pod)) {
                Ok(()) => Admission::Admitted,
                Err(error) => Admission::Rejected(error),
            };
        };

        // Only a critical pod preempts others, and only if it merely lacks resources.
        let may_preempt = is_critical(pod)
            && !request.has_failed
            && admission::check_predicates(pod, node_object, &self.node).is_ok();
        if !may_preempt {
            return Admission::Rejected(rejection);
        }

        let insufficient = admission::insufficient_resources(pod, others, node_object, &self.node);
        match select_victims(pod, others, &insufficient) {
            Ok(victims) => Admission::Preempt(victims),
            Err(error) => {
                let context = "Unexpected error while attempting to recover from admission failure";
                Admission::Rejected(AdmitError::unexpected(format!("{context}: {error}")))
            }
        }
    }

    /// Checks whether a pod may be resized to the resources in its spec.
    ///
    /// # Errors
    /// With the reason `Deferred` or `Infeasible`.
    pub(crate) fn admit_resize(&self, pod: &Pod) -> Result<(), AdmitError> {
        let is_guaranteed =
            pod.spec.as_ref().is_some_and(|spec| qos_class(spec) == QosClass::Guaranteed);
        if let Some(manager) = self.assignments.static_policy_name().filter(|_| is_guaranteed) {
            let message = format!(
                "Resize is infeasible for Guaranteed Pods alongside {manager} static policy"
            );
            return Err(AdmitError::new("Infeasible", message));
        }

        let others = self.other_admitted_pods(uid(pod), &self.admitted.lock());
        admission::admit_resize(pod, &others, &self.node)
    }

    /// Returns the health of a pod's devices, by container name.
    pub(crate) fn device_health(&self, uid: &str) -> BTreeMap<String, Vec<ResourceStatus>> {
        self.devices.allocated_resources_status(self.assignments.for_pod(uid))
    }

    /// Waits until the health of a device changes.
    pub(crate) async fn wait_for_device_health_change(&self) {
        self.devices.health_changed.notified().await;
    }

    /// Returns the UIDs of the pods that hold exclusive CPUs, memory or devices.
    pub(crate) fn pods_with_exclusive_resources(&self) -> BTreeSet<String> {
        self.assignments.pod_uids()
    }

    /// Releases the exclusive CPUs, memory and devices of a terminated pod.
    pub(crate) fn release_exclusive_resources(&self, uid: &str) {
        self.assignments.release(uid);
    }

    /// Forgets a pod that has left the node.
    pub(crate) fn remove_pod(&self, uid: &str) {
        self.admitted.lock().remove(uid);
    }

    /// Returns the other admitted pods, including those admitted before the agent restarted.
    fn other_admitted_pods(&self, own_uid: &str, admitted: &HashSet<String>) -> Vec<Arc<Pod>> {
        let pods = self.cache.list::<Pod>().into_iter();

        // A mirror pod stands in for its static pod, as long as that exists.
        let is_other = |pod: &Pod| match static_pod_uid(pod) {
            Some(static_uid) => static_uid != own_uid && self.static_pods.contains(static_uid),
            None => uid(pod) != own_uid,
        };

        pods.filter(|pod| is_other(pod) && (has_started(pod) || admitted.contains(uid(pod))))
            .collect()
    }
}

fn has_started(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}
