//! Fills in the container instances that a pod's status records and the runtime no longer has, as
//! after `crictl rm`. The planner and the status then treat them like any exited instance: a
//! completed container does not run again, and the next attempt gets the next number.
//!
//! Upstream: `convertToAPIContainerStatuses` in `pkg/kubelet/kubelet_pods.go`.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{RuntimeContainer, RuntimePod, RuntimeState};

/// The reason and the message of a container that was running when it was last seen.
const LOST_REASON: &str = "ContainerStatusUnknown";
const LOST_MESSAGE: &str = "The container could not be located when the pod was deleted.  The container used to be Running";

/// Returns the statuses of a pod's init, regular and ephemeral containers.
pub(super) fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    [
        &status.init_container_statuses,
        &status.container_statuses,
        &status.ephemeral_container_statuses,
    ]
    .into_iter()
    .flatten()
    .flatten()
}

/// Adds the instances that only `recorded` knows to `runtime_pod`.
pub(crate) fn restore(runtime_pod: &mut RuntimePod, recorded: &PodStatus, now: Timestamp) {
    for status in container_statuses(recorded) {
        let attempt = u32::try_from(status.restart_count).unwrap_or(0);
        let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());

        // While a container waits for its restart, the last state is that of its latest instance.
        let last_attempt = match last {
            Some(last) if last.container_id == status.container_id => Some(attempt),
            _ => attempt.checked_sub(1),
        };

        if let Some(exit) = current_exit(status, now) {
            insert(runtime_pod, status, attempt, &exit);
        }
        if let Some((exit, attempt)) = last.zip(last_attempt) {
            insert(runtime_pod, status, attempt, exit);
        }
    }
}

/// Returns how the instance in a status' `state` has ended if it is gone, unless it never ran.
fn current_exit(status: &ContainerStatus, now: Timestamp) -> Option<ContainerStateTerminated> {
    let state = status.state.as_ref()?;
    let reason = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_deref());
    if state.running.is_none() && reason != Some(LOST_REASON) {
        return state.terminated.clone();
    }

    Some(ContainerStateTerminated {
        container_id: status.container_id.clone(),
        exit_code: 137,
        reason: Some(LOST_REASON.to_owned()),
        message: Some(LOST_MESSAGE.to_owned()),
        started_at: state.running.as_ref().and_then(|running| running.started_at.clone()),
        finished_at: Some(Time(now)),
        signal: None,
    })
}

/// Adds one instance in its place among those of its container, unless the runtime has it.
fn insert(
    runtime_pod: &mut RuntimePod,
    status: &ContainerStatus,
    attempt: u32,
    exit: &ContainerStateTerminated,
) {
    let Some((_runtime, id)) = exit.container_id.as_deref().and_then(|id| id.split_once("://"))
    else {
        return;
    };

    // An instance that may be running must stay the latest, or a second one would start.
    let contradicts = |other: &RuntimeContainer| {
        other.id == id
            || other.attempt == attempt
            || (other.attempt < attempt && other.state != RuntimeState::Exited)
    };
    let instances = &mut runtime_pod.containers;
    if instances.iter().any(|other| other.name == status.name && contradicts(other)) {
        return;
    }

    // The status has whole seconds, and the Unix epoch for what never happened.
    let time = |time: &Option<Time>| {
        time.as_ref().map(|time| time.0).filter(|time| *time != Timestamp::UNIX_EPOCH)
    };
    let started_at = time(&exit.started_at);
    let finished_at = time(&exit.finished_at);
    let created_at = started_at.or(finished_at).unwrap_or_default();
    let mut sandboxes = runtime_pod.sandboxes.iter();
    let sandbox =
        sandboxes.find(|sandbox| sandbox.created_at.as_second() <= created_at.as_second());

    let newer =
        instances.iter().rposition(|other| other.name == status.name && other.attempt > attempt);
    let instance = RuntimeContainer {
        id: id.to_owned(),
        name: status.name.clone(),
        sandbox_id: sandbox.map(|sandbox| sandbox.id.clone()).unwrap_or_default(),
        attempt,
        state: RuntimeState::Exited,
        created_at,
        started_at,
        finished_at,
        exit_code: exit.exit_code,
        reason: exit.reason.clone().unwrap_or_default(),
        message: exit.message.clone().unwrap_or_default(),
        image: status.image.clone(),
        image_id: status.image_id.clone(),
        user: status.user.as_ref().and_then(|user| user.linux.clone()),
        is_removed: true,
        ..RuntimeContainer::default()
    };
    instances.insert(newer.map_or(0, |position| position + 1), instance);
}
