//! Reads the state of a project's pods.

use compose::labels;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use well_known::annotations::RESTART;

/// Returns the Compose service of a pod, or an empty text.
#[must_use]
pub fn service_of(pod: &Pod) -> &str {
    let own = pod.metadata.labels.as_ref();
    own.and_then(|own| own.get(labels::SERVICE)).map_or("", String::as_str)
}

/// Returns the statuses of all containers.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let statuses = pod.status.iter();
    statuses
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses))
        .flatten()
}

/// Returns whether a pod's containers may still run.
#[must_use]
pub fn is_active(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
}

/// Returns whether a container runs.
#[must_use]
pub fn is_running(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Returns why a container waits.
#[must_use]
pub fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

/// Returns the exit code of a container that its restart policy leaves exited.
pub(crate) fn has_exited_for_good(pod: &Pod, container: &ContainerStatus) -> Option<i32> {
    let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
    let restarts = container.restart_count.unsigned_abs();
    (!RESTART.get(&pod.metadata)?.restarts(code, restarts)).then_some(code)
}

/// Returns whether the command of a container has been started at least once.
pub(crate) fn has_run(container: &ContainerStatus) -> bool {
    let states = [&container.state, &container.last_state].into_iter().flatten();
    let mut exits = states.filter_map(|state| state.terminated.as_ref());
    is_running(container) || exits.any(|exit| exit.reason.as_deref() != Some("StartError"))
}

pub(crate) fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
