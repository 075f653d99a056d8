//! Computes each container's status: its state, last state, and whether it has started and is
//! ready.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{StatusBuilder, should_restart};
use crate::pod::node_info::NodeInfo;
use crate::pod::removed_containers::container_statuses;
use crate::pod::resources::container_limits;
use crate::pod::restart::KillReason;
use crate::pod::restart_limit::{ExitOutcome, exit_outcome};
use crate::pod::runtime_config::{resolve_recursive_read_only, stop_signal};
use crate::pod::{ContainerType, RuntimeContainer, RuntimeState, name, namespace, uid};

impl StatusBuilder<'_> {
    pub(super) fn container_status(
        &self,
        container_type: ContainerType,
        container: &ContainerSpec,
    ) -> ContainerStatus {
        let latest = self.runtime_pod.latest(&container.name);
        let previous = self
            .runtime_pod
            .previous(&container.name)
            .map(|instance| to_terminated_state(instance, self.node));

        let (state, last_state) = self.container_state(container_type, container, latest, previous);
        let running =
            latest.filter(|c| c.state == RuntimeState::Running && state.running.is_some());
        let started = running.is_some_and(|instance| self.has_started(container, instance));

        let ready = match (container_type, running) {
            (ContainerType::Ephemeral, _) => false,
            (ContainerType::Init, _) => state
                .terminated
                .as_ref()
                .is_some_and(|terminated_state| terminated_state.exit_code == 0),
            // Services stop sending traffic to a pod that a node shutdown is stopping.
            _ if self.pod_state.suspend_grace_seconds.is_some() => false,
            (_, Some(instance)) => started && self.is_ready(container, instance),
            (_, None) => false,
        };

        let image = container.image.clone().unwrap_or_default();
        let mut stored = self.pod.status.iter().flat_map(container_statuses);
        let stored = stored.find(|status| status.name == container.name);
        ContainerStatus {
            name: container.name.clone(),
            container_id: latest.map(|instance| container_id(instance, self.node)),
            image: latest.map_or(image, |instance| instance.image.clone()),
            image_id: latest.map(|instance| instance.image_id.clone()).unwrap_or_default(),
            restart_count: latest
                .map_or(0, |instance| i32::try_from(instance.attempt).unwrap_or(i32::MAX))
                .max(stored.map_or(0, |status| status.restart_count)),
            ready,
            started: Some(started),
            state: Some(state),
            last_state: Some(last_state.unwrap_or_default()),
            resources: match running
                .filter(|instance| self.is_resize_in_progress(container, instance))
            {
                Some(instance) => self
                    .previous_status(instance)
                    .and_then(|previous_status| previous_status.resources.clone()),
                None => container.resources.clone(),
            },
            allocated_resources: container.resources.as_ref().and_then(|r| r.requests.clone()),
            allocated_resources_status: self.pod_state.device_health.get(&container.name).cloned(),
            volume_mounts: volume_mount_statuses(container, self.node),
            stop_signal: Some(stop_signal(container).to_owned()).filter(|name| !name.is_empty()),
            user: latest
                .and_then(|instance| instance.user.clone())
                .map(|user| ContainerUser { linux: Some(user) }),
        }
    }

    /// Returns a container's `state` and `lastState`.
    fn container_state(
        &self,
        container_type: ContainerType,
        container: &ContainerSpec,
        latest: Option<&RuntimeContainer>,
        previous: Option<ContainerState>,
    ) -> (ContainerState, Option<ContainerState>) {
        let Some(instance) = latest else {
            return (self.initial_waiting_state(container), None);
        };

        match instance.state {
            RuntimeState::Running => {
                let started_at = instance.started_at.map(Time);
                let running = Some(ContainerStateRunning { started_at });
                (ContainerState { running, ..Default::default() }, previous)
            }
            RuntimeState::Created => (self.initial_waiting_state(container), previous),
            RuntimeState::Unknown => {
                let message = "the container's state is not known to the runtime";
                (waiting_state("ContainerStatusUnknown", message), previous)
            }
            RuntimeState::Exited => {
                let terminated_state = to_terminated_state(instance, self.node);
                if !self.will_restart(container_type, container, instance) {
                    return (terminated_state, previous);
                }

                // `CrashLoopBackOff` takes precedence over the error from the last start attempt.
                if let Some(state) = self.crash_loop_state(container, instance) {
                    return (state, Some(terminated_state));
                }

                match self.pod_state.waiting.get(&container.name) {
                    Some(waiting_reason) => (
                        waiting_state(&waiting_reason.reason, &waiting_reason.message),
                        Some(terminated_state),
                    ),
                    None if !self.pod_restart.is_current(instance) => {
                        (waiting_state("RestartingAllContainers", ""), Some(terminated_state))
                    }
                    // Report it as waiting, because the API server treats a termination as final if
                    // the restart policy alone would not restart it.
                    None if instance.stop_reason.is_some()
                        || self.exit_outcome(instance).is_some() =>
                    {
                        (self.initial_waiting_state(container), Some(terminated_state))
                    }
                    None => (terminated_state, previous),
                }
            }
        }
    }

    /// Returns whether an exited container will be restarted.
    fn will_restart(
        &self,
        container_type: ContainerType,
        container: &ContainerSpec,
        instance: &RuntimeContainer,
    ) -> bool {
        let terminating =
            self.pod.metadata.deletion_timestamp.is_some() || self.pod_state.evicted.is_some();
        if terminating || self.is_terminal() {
            return false;
        }
        if let Some(outcome) = self.exit_outcome(instance) {
            return outcome != ExitOutcome::StayExited;
        }

        instance.stop_reason != Some(KillReason::Ending)
            && (!self.pod_restart.is_current(instance)
                || should_restart(self.spec, container_type, container, instance))
    }

    fn exit_outcome(&self, instance: &RuntimeContainer) -> Option<ExitOutcome> {
        exit_outcome(self.pod, self.runtime_pod, self.pod_state, instance, self.now)
    }

    fn crash_loop_state(
        &self,
        container: &ContainerSpec,
        instance: &RuntimeContainer,
    ) -> Option<ContainerState> {
        if matches!(self.exit_outcome(instance), Some(ExitOutcome::Undecided(_))) {
            return None;
        }

        let backoff = self.pod_state.backoff.get(&container.name)?;
        backoff.remaining(instance.finished_at?, self.now)?;

        let message = format!(
            "back-off {} restarting failed container={} pod={}_{}({})",
            backoff.format_delay(),
            container.name,
            name(self.pod),
            namespace(self.pod),
            uid(self.pod)
        );
        Some(waiting_state("CrashLoopBackOff", &message))
    }

    /// Returns the waiting state of a container that has not started.
    fn initial_waiting_state(&self, container: &ContainerSpec) -> ContainerState {
        if let Some(waiting_reason) = self.pod_state.waiting.get(&container.name) {
            return waiting_state(&waiting_reason.reason, &waiting_reason.message);
        }
        if self.pod_state.exceeded_limit.is_some() {
            return waiting_state(crate::pod::limits::POD_TOO_LARGE, "");
        }

        let has_init = self.spec.init_containers.as_ref().is_some_and(|list| !list.is_empty());
        waiting_state(if has_init { "PodInitializing" } else { "ContainerCreating" }, "")
    }

    /// Returns whether a running container has yet to be resized to its allocated resources.
    pub(super) fn is_resize_in_progress(
        &self,
        container: &ContainerSpec,
        instance: &RuntimeContainer,
    ) -> bool {
        !instance.limits.is_empty()
            && instance.limits != container_limits(self.spec, container, 0).resize_key()
    }

    /// Returns whether a running container has passed its startup probe, or has none.
    pub(super) fn has_started(
        &self,
        container: &ContainerSpec,
        instance: &RuntimeContainer,
    ) -> bool {
        let probe_result = self.pod_state.probes.get(&instance.id).and_then(|v| v.started);
        let previous_status =
            || self.previous_status(instance).is_some_and(|status| status.started == Some(true));
        container.startup_probe.is_none() || probe_result.unwrap_or_else(previous_status)
    }

    fn is_ready(&self, container: &ContainerSpec, instance: &RuntimeContainer) -> bool {
        let probe_result = self.pod_state.probes.get(&instance.id).and_then(|v| v.ready);
        let previous_status = || self.previous_status(instance).is_some_and(|status| status.ready);
        container.readiness_probe.is_none() || probe_result.unwrap_or_else(previous_status)
    }

    /// Returns the stored status of this container instance. It applies until a probe has a result,
    /// so that an agent restart does not remove pods from Service endpoints.
    fn previous_status(&self, instance: &RuntimeContainer) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let lists = [&status.container_statuses, &status.init_container_statuses];

        // The stored ID starts with the name of the runtime.
        let id_suffix = format!("://{}", instance.id);
        lists
            .into_iter()
            .flatten()
            .flatten()
            .find(|s| s.container_id.as_ref().is_some_and(|id| id.ends_with(&id_suffix)))
    }
}

fn waiting_state(reason: &str, message: &str) -> ContainerState {
    let message = (!message.is_empty()).then(|| message.to_owned());
    let waiting = ContainerStateWaiting { reason: Some(reason.to_owned()), message };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

fn container_id(instance: &RuntimeContainer, node: &NodeInfo) -> String {
    format!("{}://{}", node.runtime, instance.id)
}

fn to_terminated_state(instance: &RuntimeContainer, node: &NodeInfo) -> ContainerState {
    let default_reason = if instance.exit_code == 0 { "Completed" } else { "Error" };
    let reason = if instance.reason.is_empty() { default_reason } else { &instance.reason };
    let terminated = ContainerStateTerminated {
        container_id: Some(container_id(instance, node)),
        exit_code: instance.exit_code,
        reason: Some(reason.to_owned()),
        message: (!instance.message.is_empty()).then(|| instance.message.clone()),
        // A container that never started reports the Unix epoch, as with the kubelet.
        started_at: Some(Time(instance.started_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        finished_at: Some(Time(instance.finished_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        signal: None,
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

fn volume_mount_statuses(
    container: &ContainerSpec,
    node: &NodeInfo,
) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container.volume_mounts.as_ref()?;
    let status = mounts.iter().map(|mount| VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only.filter(|read_only| *read_only),
        recursive_read_only: (mount.read_only == Some(true)).then(|| {
            let recursive = resolve_recursive_read_only(mount, node).unwrap_or(false);
            if recursive { "Enabled" } else { "Disabled" }.to_owned()
        }),
        ..Default::default()
    });
    Some(status.collect())
}
