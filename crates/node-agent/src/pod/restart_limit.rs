//! Docker's restart policies `no` and `on-failure` (`ironclad.io/restart`), for pods whose
//! `restartPolicy` must be `Always`.
//!
//! The status of such a pod shows a container as `terminated` only if it stays so. Controllers rely
//! on that, and so does the agent after a reboot.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use well_known::annotations::RESTART;

use super::{PodState, RuntimeContainer, RuntimePod, RuntimeState, restart_policy};

/// How long the sandbox must outlive a container. A host that shuts down signals both at about the
/// same time, and many servers then exit with 0.
const SETTLE_TIME: SignedDuration = SignedDuration::from_millis(500);

/// What follows the exit of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExitOutcome {
    Restart,
    /// Known after this time.
    Undecided(SignedDuration),
    StayExited,
}

/// Returns `None` unless `instance` has exited and the annotation applies to it.
pub(crate) fn exit_outcome(
    pod: &Pod,
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    instance: &RuntimeContainer,
    now: Timestamp,
) -> Option<ExitOutcome> {
    let limit = RESTART.get(&pod.metadata)?;
    let spec = pod.spec.as_ref()?;
    let container = spec.containers.iter().find(|container| container.name == instance.name)?;
    let policy = container.restart_policy.as_deref().unwrap_or(restart_policy(spec));
    if instance.state != RuntimeState::Exited || policy != "Always" {
        return None;
    }

    let has_failed_to_start =
        instance.started_at.is_none() || pod_state.waiting.contains_key(&instance.name);
    if has_failed_to_start
        || instance.stop_reason.is_some()
        || limit.restarts(instance.exit_code, instance.attempt)
    {
        return Some(ExitOutcome::Restart);
    }
    if is_reported_as_terminated(pod, instance) {
        return Some(ExitOutcome::StayExited);
    }

    let mut sandboxes = runtime_pod.sandboxes.iter();
    if !sandboxes.any(|sandbox| sandbox.ready && sandbox.id == instance.sandbox_id) {
        return Some(ExitOutcome::Restart);
    }

    Some(match instance.finished_at.map(|finished| now.duration_since(finished)) {
        Some(age) if age.abs() < SETTLE_TIME => ExitOutcome::Undecided(SETTLE_TIME - age),
        _ => ExitOutcome::StayExited,
    })
}

fn is_reported_as_terminated(pod: &Pod, instance: &RuntimeContainer) -> bool {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    statuses
        .filter_map(|status| status.state.as_ref()?.terminated.as_ref()?.container_id.as_ref())
        .any(|id| id.ends_with(&instance.id))
}
