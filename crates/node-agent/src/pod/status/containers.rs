//! What is said of each container: its state, the one before, whether it has started and is ready.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Look, restarts};
use crate::pod::resources::limits;
use crate::pod::runtime_config::{NodeFacts, recursive, stop_signal};
use crate::pod::sync::Why;
use crate::pod::{Container, Role, State, name, namespace, uid};

impl Look<'_> {
    pub(super) fn container(&self, role: Role, container: &ContainerSpec) -> ContainerStatus {
        let latest = self.seen.latest(&container.name);
        let previous = self.seen.previous(&container.name).map(|run| terminated(run, self.node));
        let (state, last_state) = self.state(role, container, latest, previous);
        let running = latest.filter(|c| c.state == State::Running && state.running.is_some());
        let started = running.is_some_and(|run| self.started(container, run));
        let ready = match (role, running) {
            (Role::Ephemeral, _) => false,
            (Role::Init, _) => state.terminated.as_ref().is_some_and(|end| end.exit_code == 0),
            (_, Some(run)) => started && self.ready(container, run),
            (_, None) => false,
        };
        let image = container.image.clone().unwrap_or_default();
        ContainerStatus {
            name: container.name.clone(),
            container_id: latest.map(|run| container_id(run, self.node)),
            image: latest.map_or(image, |run| run.image.clone()),
            image_id: latest.map(|run| run.image_id.clone()).unwrap_or_default(),
            restart_count: latest.map_or(0, |run| i32::try_from(run.attempt).unwrap_or(i32::MAX)),
            ready,
            started: Some(started),
            state: Some(state),
            last_state: Some(last_state.unwrap_or_default()),
            resources: match running.filter(|run| self.resizes(container, run)) {
                Some(run) => self.told(run).and_then(|told| told.resources.clone()),
                None => container.resources.clone(),
            },
            allocated_resources: container.resources.as_ref().and_then(|r| r.requests.clone()),
            allocated_resources_status: self.local.health.get(&container.name).cloned(),
            volume_mounts: mounts(container, self.node),
            stop_signal: Some(stop_signal(container).to_owned()).filter(|name| !name.is_empty()),
            user: latest
                .and_then(|run| run.user.clone())
                .map(|user| ContainerUser { linux: Some(user) }),
        }
    }

    fn state(
        &self,
        role: Role,
        container: &ContainerSpec,
        latest: Option<&Container>,
        previous: Option<ContainerState>,
    ) -> (ContainerState, Option<ContainerState>) {
        let Some(run) = latest else {
            return (self.waiting(container), None);
        };
        match run.state {
            State::Running => {
                let started_at = run.started_at.map(Time);
                let running = Some(ContainerStateRunning { started_at });
                (ContainerState { running, ..Default::default() }, previous)
            }
            State::Created => (self.waiting(container), previous),
            State::Unknown => {
                let unknown = "the container's state is not known to the runtime";
                (waiting("ContainerStatusUnknown", unknown), previous)
            }
            State::Exited => {
                let end = terminated(run, self.node);
                if !self.comes_back(role, container, run) {
                    return (end, previous);
                }
                // What kept it from starting the last time gives way to what keeps it from being tried again.
                if let Some(state) = self.crash_loop(container, run) {
                    return (state, Some(end));
                }
                match self.local.waiting.get(&container.name) {
                    Some(held) => (waiting(&held.reason, &held.message), Some(end)),
                    None if !self.anew.counts(run) => {
                        (waiting("RestartingAllContainers", ""), Some(end))
                    }
                    // The API server takes an end for final where the restart policy alone would make it so.
                    None if run.stopped_for.is_some() => (self.waiting(container), Some(end)),
                    None => (end, previous),
                }
            }
        }
    }

    fn comes_back(&self, role: Role, container: &ContainerSpec, run: &Container) -> bool {
        let leaving =
            self.pod.metadata.deletion_timestamp.is_some() || self.local.evicted.is_some();
        let ended = self.phase_is_final() || run.stopped_for == Some(Why::Ending);
        !leaving && !ended && (!self.anew.counts(run) || restarts(self.spec, role, container, run))
    }

    fn crash_loop(&self, container: &ContainerSpec, run: &Container) -> Option<ContainerState> {
        let backoff = self.local.backoff.get(&container.name)?;
        backoff.left(run.finished_at?, self.now)?;
        let message = format!(
            "back-off {} restarting failed container={} pod={}_{}({})",
            backoff.text(),
            container.name,
            name(self.pod),
            namespace(self.pod),
            uid(self.pod)
        );
        Some(waiting("CrashLoopBackOff", &message))
    }

    /// A container that has not run yet.
    fn waiting(&self, container: &ContainerSpec) -> ContainerState {
        if let Some(held) = self.local.waiting.get(&container.name) {
            return waiting(&held.reason, &held.message);
        }
        if self.local.exceeded_limit.is_some() {
            return waiting(crate::pod::limits::POD_TOO_LARGE, "");
        }
        let has_init = self.spec.init_containers.as_ref().is_some_and(|list| !list.is_empty());
        waiting(if has_init { "PodInitializing" } else { "ContainerCreating" }, "")
    }

    /// Whether a running container has yet to get the resources that it is given now.
    pub(super) fn resizes(&self, container: &ContainerSpec, run: &Container) -> bool {
        !run.limits.is_empty() && run.limits != limits(self.spec, container, 0).text()
    }

    pub(super) fn started(&self, container: &ContainerSpec, run: &Container) -> bool {
        let verdict = self.local.probes.get(&run.id).and_then(|v| v.started);
        let told = || self.told(run).is_some_and(|status| status.started == Some(true));
        container.startup_probe.is_none() || verdict.unwrap_or_else(told)
    }

    fn ready(&self, container: &ContainerSpec, run: &Container) -> bool {
        let verdict = self.local.probes.get(&run.id).and_then(|v| v.ready);
        let told = || self.told(run).is_some_and(|status| status.ready);
        container.readiness_probe.is_none() || verdict.unwrap_or_else(told)
    }

    /// What was told of this very container. It stands until a probe says more: an agent that starts anew must not take
    /// pods out of their Services.
    fn told(&self, run: &Container) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let lists = [&status.container_statuses, &status.init_container_statuses];
        // An older agent may have had another name for the runtime.
        let end = format!("://{}", run.id);
        lists
            .into_iter()
            .flatten()
            .flatten()
            .find(|s| s.container_id.as_ref().is_some_and(|id| id.ends_with(&end)))
    }
}

fn waiting(reason: &str, message: &str) -> ContainerState {
    let message = (!message.is_empty()).then(|| message.to_owned());
    let waiting = ContainerStateWaiting { reason: Some(reason.to_owned()), message };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

fn container_id(run: &Container, node: &NodeFacts) -> String {
    format!("{}://{}", node.runtime, run.id)
}

fn terminated(run: &Container, node: &NodeFacts) -> ContainerState {
    let usual = if run.exit_code == 0 { "Completed" } else { "Error" };
    let reason = if run.reason.is_empty() { usual } else { &run.reason };
    let terminated = ContainerStateTerminated {
        container_id: Some(container_id(run, node)),
        exit_code: run.exit_code,
        reason: Some(reason.to_owned()),
        message: (!run.message.is_empty()).then(|| run.message.clone()),
        // What has never begun did so when time did: the runtimes' zero, as the kubelet passes it on.
        started_at: Some(Time(run.started_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        finished_at: Some(Time(run.finished_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        signal: None,
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

fn mounts(container: &ContainerSpec, node: &NodeFacts) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container.volume_mounts.as_ref()?;
    let status = mounts.iter().map(|mount| VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only.filter(|read_only| *read_only),
        recursive_read_only: (mount.read_only == Some(true)).then(|| {
            let recursive = recursive(mount, node) == Ok(true);
            if recursive { "Enabled" } else { "Disabled" }.to_owned()
        }),
        ..Default::default()
    });
    Some(status.collect())
}
