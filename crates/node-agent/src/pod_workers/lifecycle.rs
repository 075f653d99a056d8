//! The life cycle of a pod on this node.
//!
//! Upstream: `PodWorkerState` and `podSyncStatus` in `pkg/kubelet/pod_workers.go`.

use k8s_openapi::api::core::v1::Pod;

use crate::pod::PodState;
use crate::pod::sync::PodActions;

/// How far a pod has come. A pod normally passes through the states in this order, and may skip
/// some. A pod that leaves the node is cleaned up from any state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodLifecycle {
    /// The containers run as the spec says.
    SyncPod,
    /// The pod was deleted, evicted or rejected, and its containers are being stopped. Only
    /// readiness probes continue.
    Terminating,
    /// Nothing runs and nothing will be restarted, but the volumes are still set up.
    Terminated,
    /// The volumes have been torn down.
    Finished,
    /// The volumes have been torn down, and the API server has accepted the final delete.
    Deleted,
}

impl PodLifecycle {
    /// Returns the state for a sync that computed `actions`. The worker itself enters `Finished` and
    /// `Deleted`, once it has done their work.
    pub(super) fn advance(self, pod: &Pod, state: &PodState, actions: &PodActions) -> Self {
        let must_stop = pod.metadata.deletion_timestamp.is_some() || state.evicted.is_some();

        match self {
            Self::Deleted => Self::Deleted,
            Self::Finished if actions.is_terminated => Self::Finished,
            _ if actions.is_terminated => Self::Terminated,
            _ if must_stop => Self::Terminating,
            _ => Self::SyncPod,
        }
    }

    /// Returns whether the pod's volumes may still be set up.
    pub(super) fn has_volumes(self) -> bool {
        !matches!(self, Self::Finished | Self::Deleted)
    }
}

#[cfg(test)]
mod tests {
    use super::PodLifecycle::{Deleted, Finished, SyncPod, Terminated, Terminating};
    use super::*;
    use crate::pod::PodFailure;

    #[test]
    fn pod_lifecycle_follows_the_runtime_and_keeps_finished_work() {
        // Columns: state, whether the pod was evicted, whether it has terminated, next state.
        for (current, is_evicted, is_terminated, expected) in [
            (SyncPod, false, false, SyncPod),
            (SyncPod, true, false, Terminating),
            (SyncPod, false, true, Terminated),
            (Terminating, true, true, Terminated),
            (Finished, true, true, Finished),
            (Finished, true, false, Terminating),
            (Deleted, false, true, Deleted),
        ] {
            let failure = PodFailure { reason: "Evicted".to_owned(), message: String::new() };
            let state = PodState { evicted: is_evicted.then_some(failure), ..PodState::default() };
            let actions = PodActions { is_terminated, ..PodActions::default() };

            assert_eq!(current.advance(&Pod::default(), &state, &actions), expected, "{current:?}");
        }
    }
}
