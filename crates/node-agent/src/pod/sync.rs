//! Computes the next actions for a pod from its spec and the runtime's state.
//!
//! The functions are pure. The worker calls them again after each step, so they only need to return
//! the immediate next steps.
//!
//! Upstream: `computePodActions` in `pkg/kubelet/kuberuntime`.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, PodSpec};

use super::backoff::is_valid_wait;
use super::resources::container_limits;
use super::restart::{KillReason, PodRestart, is_pod_finished, should_restart};
use super::restart_limit::{ExitOutcome, exit_outcome};
use super::runtime_config::{container_spec_hash, termination_grace_seconds};
use super::{
    ContainerType, PodState, RuntimeContainer, RuntimePod, RuntimeState, Sandbox, containers,
    ephemeral_containers, host_network,
};

/// The minimum grace period, unless the pod was force-deleted.
const MIN_GRACE_SECONDS: i64 = 1;

/// A stop in progress is reissued only if that brings its deadline forward by more than this.
const DEADLINE_SLACK_SECONDS: i64 = 2;

/// Instances kept per container: the latest, and the previous one for `kubectl logs --previous`.
const INSTANCES_TO_KEEP: usize = 2;

/// One action for the pod worker to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodAction {
    /// Create a sandbox.
    CreateSandbox {
        /// The number of earlier sandboxes.
        attempt: u32,
    },
    /// Stop a sandbox.
    StopSandbox {
        /// The sandbox ID.
        id: String,
    },
    /// Remove a stopped sandbox.
    RemoveSandbox {
        /// The sandbox ID.
        id: String,
    },
    /// Create and start a container.
    Start {
        /// The container name.
        name: String,
        /// The number of earlier instances.
        attempt: u32,
        /// When the previous instance exited, for the crash loop backoff.
        last_exit: Option<Timestamp>,
        /// The ID of the sandbox to start it in.
        sandbox: String,
    },
    /// Stop a container. This is asynchronous; the pod is synced again when the container exits.
    Stop {
        /// The container ID.
        id: String,
        /// The container name.
        name: String,
        /// The grace period in seconds.
        grace_seconds: i64,
        /// Why the container is stopped.
        reason: KillReason,
    },
    /// Resize a running container in place.
    Resize {
        /// The container ID.
        id: String,
        /// The container name.
        name: String,
    },
    /// Remove a container instance that is no longer needed.
    RemoveContainer {
        /// The container ID.
        id: String,
    },
    /// The deleted pod has terminated, so complete its deletion in the API server.
    FinishDeletion,
    /// The orphaned pod has been removed from the runtime, so clean up its local state.
    ForgetOrphan,
}

/// The actions for one pod sync. Upstream: `podActions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodActions {
    /// The steps, in order.
    pub steps: Vec<PodAction>,
    /// The time until a backoff expires and the pod must be synced again.
    pub resync_after: Option<SignedDuration>,
    /// Whether the pod has terminated: nothing runs and nothing will be restarted.
    pub is_terminated: bool,
}

impl PodActions {
    fn resync_within(&mut self, wait: SignedDuration) {
        self.resync_after = Some(self.resync_after.map_or(wait, |current| current.min(wait)));
    }
}

/// Returns whether a pod has a terminal phase or its containers have all finished.
#[must_use]
pub fn is_done(pod: &Pod, runtime_pod: &RuntimePod) -> bool {
    has_terminal_phase(pod)
        || pod.spec.as_ref().is_some_and(|spec| is_pod_finished(spec, runtime_pod))
}

/// Returns whether the pod's stored status shows that it was evicted.
#[must_use]
pub fn is_evicted(pod: &Pod) -> bool {
    has_terminal_phase(pod)
        && pod.status.as_ref().is_some_and(|s| s.reason.as_deref() == Some("Evicted"))
}

/// Computes the next actions for a pod that should be on this node.
#[must_use]
pub fn compute_pod_actions(
    pod: &Pod,
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    now: Timestamp,
) -> PodActions {
    let Some(spec) = &pod.spec else { return PodActions::default() };
    let mut actions = PodActions {
        is_terminated: !runtime_pod.has_running_containers(),
        ..PodActions::default()
    };

    let deletion_deadline =
        pod.metadata.deletion_timestamp.as_ref().map(|time| pod_state.deadline.unwrap_or(time.0));
    if let Some(deadline) = deletion_deadline {
        let is_forced = pod.metadata.deletion_grace_period_seconds == Some(0);
        let min_grace = if is_forced { 0 } else { MIN_GRACE_SECONDS };
        let grace = deadline.duration_since(now).as_secs().max(min_grace);

        if plan_termination(spec, runtime_pod, pod_state, now, grace, &mut actions) {
            actions.steps.push(PodAction::FinishDeletion);
        }

        return actions;
    }

    if pod_state.evicted.is_some() || is_done(pod, runtime_pod) {
        let grace =
            pod_state.grace_period_seconds.unwrap_or_else(|| termination_grace_seconds(spec));
        if plan_termination(spec, runtime_pod, pod_state, now, grace, &mut actions)
            && is_evicted(pod)
        {
            // The containers' files and logs may be the cause of the disk pressure.
            let ids = runtime_pod.present_containers().map(|instance| instance.id.clone());
            actions.steps.extend(ids.map(|id| PodAction::RemoveContainer { id }));
        }

        return actions;
    }

    actions.is_terminated = false;
    if let Some(grace) = pod_state.suspend_grace_seconds {
        plan_termination(spec, runtime_pod, pod_state, now, grace, &mut actions);
        return actions;
    }

    let pod_restart = &PodRestart::from_runtime(spec, runtime_pod);
    match runtime_pod.sandboxes.first().filter(|s| is_sandbox_usable(pod, s)) {
        Some(_) if pod_restart.stale_running(runtime_pod).next().is_some() => {
            pod_restart.stale_running(runtime_pod).for_each(|instance| {
                plan_stop(instance, 0, KillReason::RestartAll, pod_state, now, &mut actions)
            });
        }
        Some(sandbox) => {
            let mut planner = ContainerPlanner {
                pod,
                spec,
                runtime_pod,
                pod_state,
                now,
                sandbox,
                pod_restart,
                resizes: Vec::new(),
                actions: &mut actions,
            };
            planner.plan_containers();

            // Resize last, because the kernel may reject a resize for some time.
            let resizes = planner.resizes;
            plan_garbage_collection(runtime_pod, pod_restart, &mut actions);
            actions.steps.extend(resizes);
        }
        None => plan_new_sandbox(spec, runtime_pod, pod_state, now, &mut actions),
    }

    actions
}

/// Computes the next actions for an orphaned pod, which exists only in the runtime.
#[must_use]
pub fn compute_orphan_actions(
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    now: Timestamp,
) -> PodActions {
    let mut actions = PodActions::default();
    for container in runtime_pod.containers.iter().filter(|c| c.state != RuntimeState::Exited) {
        if container.state == RuntimeState::Created {
            actions.steps.push(PodAction::RemoveContainer { id: container.id.clone() });
        } else {
            plan_stop(
                container,
                container.grace_period_seconds.unwrap_or(30),
                KillReason::Ending,
                pod_state,
                now,
                &mut actions,
            );
        }
    }

    if runtime_pod.has_running_containers() {
        return actions;
    }

    for sandbox in &runtime_pod.sandboxes {
        actions.steps.push(PodAction::StopSandbox { id: sandbox.id.clone() });
        actions.steps.push(PodAction::RemoveSandbox { id: sandbox.id.clone() });
    }

    actions.steps.push(PodAction::ForgetOrphan);
    actions
}

/// Returns the time left until `activeDeadlineSeconds` expires. It is negative once the deadline
/// has passed.
#[must_use]
pub fn active_deadline_remaining(
    pod: &Pod,
    pod_state: &PodState,
    now: Timestamp,
) -> Option<SignedDuration> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    let stored = pod.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|time| time.0);
    let since = stored.or(pod_state.start_time)?;
    Some(SignedDuration::from_secs(seconds) - now.duration_since(since))
}

/// Returns whether the pod's stored phase is `Succeeded` or `Failed`.
pub(crate) fn has_terminal_phase(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

fn is_sandbox_usable(pod: &Pod, sandbox: &Sandbox) -> bool {
    sandbox.ready && (host_network(pod) || !sandbox.ips.is_empty())
}

/// Adds a stop step, unless the container is already being stopped with a similar or earlier
/// deadline.
fn plan_stop(
    instance: &RuntimeContainer,
    grace_seconds: i64,
    reason: KillReason,
    pod_state: &PodState,
    now: Timestamp,
    actions: &mut PodActions,
) {
    let remaining =
        pod_state.stopping.get(&instance.id).map(|deadline| deadline.duration_since(now).as_secs());
    if remaining.is_none_or(|remaining| remaining > grace_seconds.max(0) + DEADLINE_SLACK_SECONDS) {
        let id = instance.id.clone();
        let name = instance.name.clone();
        actions.steps.push(PodAction::Stop { id, name, grace_seconds, reason });
    }
}

/// Terminates a pod in order: regular and init containers, then sidecars in reverse order, then the
/// sandbox. Returns `true` when nothing is left to stop.
fn plan_termination(
    spec: &PodSpec,
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    now: Timestamp,
    grace_seconds: i64,
    actions: &mut PodActions,
) -> bool {
    let alive = |instance: &&RuntimeContainer| {
        matches!(instance.state, RuntimeState::Running | RuntimeState::Unknown)
    };

    let sidecars: Vec<&str> = containers(spec)
        .filter(|(container_type, _)| *container_type == ContainerType::Sidecar)
        .map(|(_, container)| container.name.as_str())
        .collect();

    let sidecar_index = |name: &str| sidecars.iter().position(|sidecar| *sidecar == name);
    let running: Vec<&RuntimeContainer> = runtime_pod.containers.iter().filter(alive).collect();
    let (running_sidecars, main): (Vec<&RuntimeContainer>, Vec<&RuntimeContainer>) =
        running.into_iter().partition(|instance| sidecar_index(&instance.name).is_some());

    if !main.is_empty() {
        main.iter().for_each(|instance| {
            plan_stop(instance, grace_seconds, KillReason::Ending, pod_state, now, actions)
        });
        return false;
    }

    if let Some(last) = running_sidecars.iter().max_by_key(|instance| sidecar_index(&instance.name))
    {
        plan_stop(last, grace_seconds, KillReason::Ending, pod_state, now, actions);
        return false;
    }

    for sandbox in runtime_pod.sandboxes.iter().filter(|s| s.ready) {
        actions.steps.push(PodAction::StopSandbox { id: sandbox.id.clone() });
    }

    actions.steps.is_empty()
}

/// Stops all containers and old sandboxes, then creates a new sandbox.
fn plan_new_sandbox(
    spec: &PodSpec,
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    now: Timestamp,
    actions: &mut PodActions,
) {
    let may_run = |instance: &&RuntimeContainer| {
        matches!(instance.state, RuntimeState::Running | RuntimeState::Unknown)
    };

    for instance in runtime_pod.containers.iter().filter(may_run) {
        plan_stop(
            instance,
            termination_grace_seconds(spec),
            KillReason::Sandbox,
            pod_state,
            now,
            actions,
        );
    }

    if runtime_pod.has_running_containers() {
        return;
    }

    for (index, sandbox) in runtime_pod.sandboxes.iter().enumerate() {
        // A dead sandbox keeps its IP address until it is stopped.
        if sandbox.ready || index == 0 {
            actions.steps.push(PodAction::StopSandbox { id: sandbox.id.clone() });
        }
    }

    let attempt = runtime_pod.sandboxes.first().map_or(0, |last| last.attempt.saturating_add(1));
    actions.steps.push(PodAction::CreateSandbox { attempt });
}

/// Removes old container instances and unused sandboxes.
fn plan_garbage_collection(
    runtime_pod: &RuntimePod,
    pod_restart: &PodRestart<'_>,
    actions: &mut PodActions,
) {
    for (i, instance) in runtime_pod.containers.iter().enumerate() {
        let newer =
            runtime_pod.containers[..i].iter().filter(|other| other.name == instance.name).count();
        if newer >= INSTANCES_TO_KEEP
            && instance.state != RuntimeState::Running
            && !instance.is_removed
            && !pod_restart.depends_on(instance)
        {
            actions.steps.push(PodAction::RemoveContainer { id: instance.id.clone() });
        }
    }

    for sandbox in runtime_pod.sandboxes.iter().skip(1).filter(|s| !s.ready) {
        if !runtime_pod.present_containers().any(|instance| instance.sandbox_id == sandbox.id) {
            actions.steps.push(PodAction::RemoveSandbox { id: sandbox.id.clone() });
        }
    }
}

/// Plans the container steps for a pod with a ready sandbox.
struct ContainerPlanner<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    runtime_pod: &'a RuntimePod,
    pod_state: &'a PodState,
    now: Timestamp,
    sandbox: &'a Sandbox,
    pod_restart: &'a PodRestart<'a>,
    resizes: Vec<PodAction>,
    actions: &'a mut PodActions,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResizeMethod {
    InPlace,
    Restart,
}

/// Returns how to resize a running container, or `None` if its resources are up to date.
fn resize_method(
    spec: &PodSpec,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> Option<ResizeMethod> {
    let desired = container_limits(spec, container, 0).resize_key();
    if instance.limits.is_empty() || instance.limits == desired {
        return None;
    }

    // Each resize key holds the CPU settings and the memory settings.
    let old = instance.limits.split_once(' ')?;
    let new = desired.split_once(' ')?;
    let requires_restart = |resource: &str| {
        let mut policies = container.resize_policy.iter().flatten();
        policies.any(|p| p.resource_name == resource && p.restart_policy == "RestartContainer")
    };

    let restart = (old.0 != new.0 && requires_restart("cpu"))
        || (old.1 != new.1 && requires_restart("memory"));
    Some(if restart { ResizeMethod::Restart } else { ResizeMethod::InPlace })
}

impl ContainerPlanner<'_> {
    /// Plans the containers in start order, stopping at the first init container or sidecar that is
    /// not done.
    fn plan_containers(&mut self) {
        for container in ephemeral_containers(self.spec) {
            // An ephemeral container is not restarted, and is kept after it exits.
            if self
                .runtime_pod
                .latest(&container.name)
                .is_none_or(|instance| instance.state == RuntimeState::Created)
            {
                self.plan_start(ContainerType::Ephemeral, &container, None);
            }
        }

        let apps_started =
            self.spec.containers.iter().any(|c| self.current_instance(&c.name).is_some());
        for (container_type, container) in containers(self.spec) {
            let proceed = match container_type {
                ContainerType::Init => apps_started || self.plan_init_container(container),
                ContainerType::Sidecar => {
                    self.plan_running_container(container_type, container) || apps_started
                }
                ContainerType::App | ContainerType::Ephemeral => {
                    self.plan_running_container(container_type, container);
                    true
                }
            };

            if !proceed {
                return;
            }
        }
    }

    /// Returns the latest instance of a container in the current sandbox.
    fn current_instance(&self, name: &str) -> Option<&RuntimeContainer> {
        self.runtime_pod.latest(name).filter(|instance| {
            instance.sandbox_id == self.sandbox.id && self.pod_restart.is_current(instance)
        })
    }

    /// Advances an init container. Returns `true` if it has succeeded.
    fn plan_init_container(&mut self, container: &ContainerSpec) -> bool {
        let instance = self.current_instance(&container.name).cloned();
        match instance {
            Some(instance) if instance.state == RuntimeState::Running => {
                if resize_method(self.spec, container, &instance) == Some(ResizeMethod::InPlace) {
                    self.resizes.push(PodAction::Resize { id: instance.id, name: instance.name });
                }
                false
            }
            Some(instance) if instance.state == RuntimeState::Exited && instance.exit_code == 0 => {
                true
            }
            instance => {
                self.plan_start(ContainerType::Init, container, instance.as_ref());
                false
            }
        }
    }

    /// Keeps a container running. Returns `true` if it is running and has passed its startup probe.
    fn plan_running_container(
        &mut self,
        container_type: ContainerType,
        container: &ContainerSpec,
    ) -> bool {
        let instance = self.current_instance(&container.name).cloned();
        let Some(instance) = instance.filter(|instance| instance.state == RuntimeState::Running)
        else {
            let instance = self.current_instance(&container.name).cloned();
            self.plan_start(container_type, container, instance.as_ref());
            return false;
        };

        let probe_results = self.pod_state.probes.get(&instance.id).cloned().unwrap_or_default();
        let resize = resize_method(self.spec, container, &instance);
        if resize == Some(ResizeMethod::InPlace) {
            let id = instance.id.clone();
            let name = instance.name.clone();
            self.resizes.push(PodAction::Resize { id, name });
        }

        let reason = if instance.spec_hash != container_spec_hash(container) {
            Some(KillReason::Changed)
        } else if resize == Some(ResizeMethod::Restart) {
            Some(KillReason::Resized)
        } else if self.pod_state.in_replaced_network.contains(&instance.id) {
            Some(KillReason::Sandbox)
        } else if probe_results.started == Some(false) {
            Some(KillReason::Startup)
        } else if probe_results.alive == Some(false) {
            Some(KillReason::Liveness)
        } else {
            None
        };

        if let Some(reason) = reason {
            let probe = match reason {
                KillReason::Startup => container.startup_probe.as_ref(),
                _ => container.liveness_probe.as_ref(),
            };

            let probe_grace = probe.and_then(|p| p.termination_grace_period_seconds);
            let grace = probe_grace
                .filter(|_| matches!(reason, KillReason::Startup | KillReason::Liveness));
            let grace = grace.unwrap_or_else(|| termination_grace_seconds(self.spec));
            plan_stop(&instance, grace, reason, self.pod_state, self.now, self.actions);
            return false;
        }

        container.startup_probe.is_none() || probe_results.started == Some(true)
    }

    /// Starts a container, unless its restart policy or a backoff prevents it.
    fn plan_start(
        &mut self,
        container_type: ContainerType,
        container: &ContainerSpec,
        instance: Option<&RuntimeContainer>,
    ) {
        let latest = self.runtime_pod.latest(&container.name);

        // Stop an instance in an unknown state first, or two instances might share its volumes.
        if let Some(instance) = latest.filter(|instance| instance.state == RuntimeState::Unknown) {
            return plan_stop(
                instance,
                termination_grace_seconds(self.spec),
                KillReason::Sandbox,
                self.pod_state,
                self.now,
                self.actions,
            );
        }

        let outcome = latest.and_then(|latest| {
            exit_outcome(self.pod, self.runtime_pod, self.pod_state, latest, self.now)
        });
        match outcome {
            Some(ExitOutcome::StayExited) => return,
            Some(ExitOutcome::Undecided(wait)) => return self.actions.resync_within(wait),
            Some(ExitOutcome::Restart) | None => {}
        }

        // A completed container is not rerun in a new sandbox, unless it was stopped to replace the
        // sandbox.
        let from_old_sandbox = latest.filter(|instance| {
            container_type == ContainerType::App
                && self.pod_restart.is_current(instance)
                && instance.stop_reason != Some(KillReason::Sandbox)
        });

        if let Some(instance) =
            instance.or(from_old_sandbox).filter(|instance| instance.state == RuntimeState::Exited)
            && !should_restart(self.spec, container_type, container, instance)
        {
            return;
        }

        let retry_at = self.pod_state.retry_at.get(&container.name);
        if let Some(wait) = retry_at.map(|at| at.duration_since(self.now)).filter(is_valid_wait) {
            return self.actions.resync_within(wait);
        }

        let trigger = self.pod_restart.trigger.filter(|trigger| trigger.name == container.name);
        let last_exit = instance.or(trigger).and_then(|instance| instance.finished_at);
        let backoff = self.pod_state.backoff.get(&container.name);

        if let Some(wait) = backoff.zip(last_exit).and_then(|(b, at)| b.remaining(at, self.now)) {
            return self.actions.resync_within(wait);
        }

        // An instance that was created but never started is not a restart. Recreate it, because it
        // may lack the edits made just before starting.
        let unstarted = latest.filter(|instance| instance.state == RuntimeState::Created);
        self.actions.steps.extend(
            unstarted.map(|instance| PodAction::RemoveContainer { id: instance.id.clone() }),
        );

        self.actions.steps.push(PodAction::Start {
            name: container.name.clone(),
            attempt: latest
                .map_or(0, |instance| instance.attempt.saturating_add(unstarted.is_none().into())),
            last_exit,
            sandbox: self.sandbox.id.clone(),
        });
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Probe;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

    use super::*;
    use crate::pod::probe_results::ProbeResults;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).unwrap()
    }

    fn spec(name: &str) -> ContainerSpec {
        ContainerSpec { name: name.into(), image: Some("x".into()), ..Default::default() }
    }

    fn pod(init: &[&str], apps: &[&str], policy: &str) -> Pod {
        let init = init.iter().map(|name| {
            let policy = name.starts_with("side").then(|| "Always".to_owned());
            ContainerSpec { restart_policy: policy, ..spec(name) }
        });

        Pod {
            metadata: ObjectMeta { name: Some("p".into()), ..Default::default() },
            spec: Some(PodSpec {
                init_containers: Some(init.collect()),
                containers: apps.iter().map(|name| spec(name)).collect(),
                restart_policy: Some(policy.into()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn new_instance(
        name: &str,
        state: RuntimeState,
        exit_code: i32,
        attempt: u32,
    ) -> RuntimeContainer {
        RuntimeContainer {
            id: format!("{name}-{attempt}"),
            name: name.into(),
            sandbox_id: "s".into(),
            attempt,
            state,
            created_at: at(0),
            started_at: Some(at(0)),
            finished_at: (state == RuntimeState::Exited).then(|| at(10)),
            exit_code,
            reason: String::new(),
            message: String::new(),
            image: String::new(),
            image_id: String::new(),
            stop_reason: None,
            spec_hash: container_spec_hash(&spec(name)),
            limits: String::new(),
            grace_period_seconds: Some(30),
            stop_signal: String::new(),
            log_path: String::new(),
            termination_file: String::new(),
            termination_policy: String::new(),
            user: None,
            is_removed: false,
        }
    }

    fn runtime_pod_with(instances: Vec<RuntimeContainer>) -> RuntimePod {
        let sandbox = Sandbox {
            id: "s".into(),
            attempt: 0,
            ready: true,
            created_at: at(0),
            ips: vec!["10.0.0.2".into()],
        };
        RuntimePod { sandboxes: vec![sandbox], containers: instances, ..Default::default() }
    }

    /// Formats the computed steps as one line.
    fn steps(pod: &Pod, runtime_pod: &RuntimePod, pod_state: &PodState) -> String {
        let steps = compute_pod_actions(pod, runtime_pod, pod_state, at(20)).steps;
        let text = steps.iter().map(|step| match step {
            PodAction::CreateSandbox { attempt } => format!("sandbox {attempt}"),
            PodAction::StopSandbox { id } => format!("stop-sandbox {id}"),
            PodAction::RemoveSandbox { id } => format!("remove-sandbox {id}"),
            PodAction::Start { name, attempt, .. } => format!("start {name} {attempt}"),
            PodAction::Stop { id, grace_seconds, reason, .. } => {
                format!("stop {id} {grace_seconds}s {reason:?}")
            }
            PodAction::Resize { id, .. } => format!("resize {id}"),
            PodAction::RemoveContainer { id } => format!("remove {id}"),
            PodAction::FinishDeletion => "finish".to_owned(),
            PodAction::ForgetOrphan => "forget".to_owned(),
        });

        text.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn restart_annotation_applies_only_to_containers_that_exited_by_themselves() {
        // Columns: annotation, exit code, restarts, sandbox, reported state, steps.
        for (limit, exit_code, attempt, sandbox, reported, expected) in [
            ("no", 0, 0, "s", "running", ""),
            ("no", 1, 0, "s", "running", ""),
            ("no", 0, 0, "dead", "running", "start x 1"),
            ("no", 1, 0, "dead", "terminated", ""),
            ("on-failure", 0, 0, "s", "running", ""),
            ("on-failure:2", 1, 1, "s", "running", "start x 2"),
            ("on-failure:2", 1, 2, "s", "running", ""),
        ] {
            let mut instance = new_instance("x", RuntimeState::Exited, exit_code, attempt);
            instance.sandbox_id = sandbox.to_owned();

            let annotation = well_known::annotations::RESTART.name;
            let state = serde_json::json!({reported: {"containerID": instance.id}});
            let pod = serde_json::json!({
                "metadata": {"annotations": {annotation: limit}},
                "spec": {"containers": [spec("x")]},
                "status": {"containerStatuses": [{"name": "x", "state": state}]},
            });
            let pod: Pod = serde_json::from_value(pod).unwrap();

            let actual = steps(&pod, &runtime_pod_with(vec![instance]), &PodState::default());
            assert_eq!(actual, expected, "{limit} {exit_code} {attempt} {sandbox}");
        }
    }

    #[test]
    fn ephemeral_container_runs_once() {
        use k8s_openapi::api::core::v1::EphemeralContainer;
        let mut pod = pod(&["a"], &["x"], "Always");
        let added = EphemeralContainer {
            name: "look".into(),
            target_container_name: Some("x".into()),
            ..Default::default()
        };
        pod.spec.as_mut().unwrap().ephemeral_containers = Some(vec![added]);

        let pod_state = PodState::default();

        // An ephemeral container and the other containers do not wait for each other.
        assert_eq!(
            steps(&pod, &runtime_pod_with(Vec::new()), &pod_state),
            "start look 0, start a 0"
        );

        for (state, code) in
            [(RuntimeState::Running, 0), (RuntimeState::Exited, 0), (RuntimeState::Exited, 1)]
        {
            let instances = vec![
                new_instance("look", state, code, 0),
                new_instance("x", RuntimeState::Running, 0, 0),
            ];
            assert_eq!(steps(&pod, &runtime_pod_with(instances), &pod_state), "");
        }
    }

    #[test]
    fn containers_start_in_order() {
        use RuntimeState::{Exited, Running};
        let pod = pod(&["a", "side", "b"], &["x", "y"], "Always");
        let pod_state = PodState::default();
        assert_eq!(steps(&pod, &RuntimePod::default(), &pod_state), "sandbox 0");

        let mut instances = Vec::new();
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "start a 0");
        instances.push(new_instance("a", Running, 0, 0));
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "");
        instances[0] = new_instance("a", Exited, 0, 0);
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "start side 0");
        instances.push(new_instance("side", Running, 0, 0));
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "start b 0");
        instances.push(new_instance("b", Exited, 0, 0));

        assert_eq!(
            steps(&pod, &runtime_pod_with(instances.clone()), &pod_state),
            "start x 0, start y 0"
        );

        instances.extend([new_instance("x", Running, 0, 0), new_instance("y", Running, 0, 0)]);
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "");
        instances[1] = new_instance("side", Exited, 1, 0);
        assert_eq!(steps(&pod, &runtime_pod_with(instances), &pod_state), "start side 1");
    }

    #[test]
    fn exited_container_follows_restart_policy() {
        let exited =
            |code| runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, code, 3)]);
        let pod_state = PodState::default();
        assert_eq!(steps(&pod(&[], &["x"], "Always"), &exited(0), &pod_state), "start x 4");
        assert_eq!(steps(&pod(&[], &["x"], "OnFailure"), &exited(1), &pod_state), "start x 4");

        let over = "stop-sandbox s";
        assert_eq!(steps(&pod(&[], &["x"], "OnFailure"), &exited(0), &pod_state), over);
        assert_eq!(steps(&pod(&[], &["x"], "Never"), &exited(1), &pod_state), over);
    }

    #[test]
    fn crashing_container_waits_for_backoff() {
        let pod = pod(&[], &["x"], "Always");
        let mut pod_state = PodState::default();
        pod_state.backoff.entry("x".into()).or_default().record_restart(at(5), at(5));

        let instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, 1, 1)]);
        let actions = compute_pod_actions(&pod, &instances, &pod_state, at(12));
        assert!(actions.steps.is_empty());
        assert_eq!(actions.resync_after, Some(SignedDuration::from_secs(8)));
        assert_eq!(steps(&pod, &instances, &pod_state), "start x 2");
    }

    #[test]
    fn deleted_pod_stops_sidecars_last() {
        let mut pod = pod(&["side1", "side2"], &["x"], "Always");
        pod.metadata.deletion_timestamp = Some(Time(at(50)));

        let mut pod_state = PodState::default();
        let running = |name| new_instance(name, RuntimeState::Running, 0, 0);
        let mut instances = vec![running("x"), running("side1"), running("side2")];

        assert_eq!(
            steps(&pod, &runtime_pod_with(instances.clone()), &pod_state),
            "stop x-0 30s Ending"
        );

        pod_state.stopping.insert("x-0".into(), at(20));
        assert_eq!(steps(&pod, &runtime_pod_with(instances.clone()), &pod_state), "");
        instances[0] = new_instance("x", RuntimeState::Exited, 0, 0);

        assert_eq!(
            steps(&pod, &runtime_pod_with(instances.clone()), &pod_state),
            "stop side2-0 30s Ending"
        );

        instances[2] = new_instance("side2", RuntimeState::Exited, 0, 0);
        assert_eq!(
            steps(&pod, &runtime_pod_with(instances.clone()), &pod_state),
            "stop side1-0 30s Ending"
        );

        instances[1] = new_instance("side1", RuntimeState::Exited, 0, 0);
        let mut all = runtime_pod_with(instances);
        assert_eq!(steps(&pod, &all, &pod_state), "stop-sandbox s");
        all.sandboxes[0].ready = false;
        assert_eq!(steps(&pod, &all, &pod_state), "finish");
    }

    #[test]
    fn shorter_grace_period_reissues_stop() {
        let mut pod = pod(&[], &["x"], "Always");
        let instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Running, 0, 0)]);
        let mut pod_state = PodState::default();
        pod_state.stopping.insert("x-0".into(), at(50));
        pod.metadata.deletion_timestamp = Some(Time(at(50)));
        assert_eq!(steps(&pod, &instances, &pod_state), "");
        pod.metadata.deletion_timestamp = Some(Time(at(22)));
        assert_eq!(steps(&pod, &instances, &pod_state), "stop x-0 2s Ending");
    }

    #[test]
    fn container_restart_rules_override_pod_policy() {
        let mut pod = pod(&[], &["x", "y"], "Never");
        let codes = serde_json::json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        let x = &mut pod.spec.as_mut().unwrap().containers[0];
        x.restart_policy_rules = client::json::from_value(codes).unwrap();

        let pod_state = PodState::default();
        let ended = |code| {
            runtime_pod_with(vec![
                new_instance("x", RuntimeState::Exited, code, 0),
                new_instance("y", RuntimeState::Exited, 0, 0),
            ])
        };
        assert_eq!(steps(&pod, &ended(42), &pod_state), "start x 1");
        assert_eq!(steps(&pod, &ended(1), &pod_state), "stop-sandbox s");
        pod.spec.as_mut().unwrap().containers[0].restart_policy = Some("OnFailure".into());
        assert_eq!(steps(&pod, &ended(1), &pod_state), "start x 1");
    }

    #[test]
    fn resize_follows_resize_policy() {
        let mut pod = pod(&[], &["x"], "Always");
        let resources = serde_json::json!({"limits": {"cpu": "1"}});
        let x = &mut pod.spec.as_mut().unwrap().containers[0];
        x.resources = client::json::from_value(resources).unwrap();

        let mut x = new_instance("x", RuntimeState::Running, 0, 0);
        x.limits = container_limits(pod.spec.as_ref().unwrap(), &spec("x"), 0).resize_key();

        let instances = runtime_pod_with(vec![x]);
        let pod_state = PodState::default();
        assert_eq!(steps(&pod, &instances, &pod_state), "resize x-0");

        let policy =
            serde_json::json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
        let x = &mut pod.spec.as_mut().unwrap().containers[0];
        x.resize_policy = client::json::from_value(policy).unwrap();
        assert_eq!(steps(&pod, &instances, &pod_state), "stop x-0 30s Resized");
    }

    #[test]
    fn liveness_failure_uses_probe_grace_period() {
        let mut pod = pod(&[], &["x"], "Always");
        let probe = Probe { termination_grace_period_seconds: Some(5), ..Default::default() };
        pod.spec.as_mut().unwrap().containers[0].liveness_probe = Some(probe);

        let mut pod_state = PodState::default();
        pod_state
            .probes
            .insert("x-0".into(), ProbeResults { alive: Some(false), ..Default::default() });

        let instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Running, 0, 0)]);
        assert_eq!(steps(&pod, &instances, &pod_state), "stop x-0 5s Liveness");
    }

    #[test]
    fn dead_sandbox_is_replaced_and_old_instances_removed() {
        let pod = pod(&[], &["x"], "Always");
        let mut lost = runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, 137, 0)]);
        lost.sandboxes[0].ready = false;
        assert_eq!(steps(&pod, &lost, &PodState::default()), "stop-sandbox s, sandbox 1");

        let exited = |attempt| new_instance("x", RuntimeState::Exited, 1, attempt);
        let many = runtime_pod_with(vec![
            new_instance("x", RuntimeState::Running, 0, 3),
            exited(2),
            exited(1),
            exited(0),
        ]);
        assert_eq!(steps(&pod, &many, &PodState::default()), "remove x-1, remove x-0");
    }

    #[test]
    fn unknown_container_is_stopped_before_restart() {
        let pod = pod(&[], &["x"], "Always");
        let instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Unknown, 0, 0)]);
        assert!(steps(&pod, &instances, &PodState::default()).starts_with("stop x-0"));
    }

    #[test]
    fn evicted_pod_containers_are_removed() {
        let mut pod = pod(&[], &["x"], "Always");
        pod.status = serde_json::from_str(r#"{"phase": "Failed", "reason": "Evicted"}"#).unwrap();
        let mut instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, 137, 0)]);
        instances.sandboxes[0].ready = false;
        assert_eq!(steps(&pod, &instances, &PodState::default()), "remove x-0");
    }

    #[test]
    fn suspended_pod_stops_and_is_not_restarted() {
        let pod = pod(&[], &["x"], "Always");
        let suspended = PodState { suspend_grace_seconds: Some(5), ..PodState::default() };
        let running = runtime_pod_with(vec![new_instance("x", RuntimeState::Running, 0, 0)]);
        assert!(steps(&pod, &running, &suspended).starts_with("stop x-0"));

        let mut exited = runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, 0, 0)]);
        exited.sandboxes[0].ready = false;
        assert_eq!(steps(&pod, &exited, &suspended), "");
        assert_ne!(steps(&pod, &exited, &PodState::default()), "");
    }

    #[test]
    fn restart_all_containers_rule_restarts_pod() {
        let mut pod = pod(&["a", "side"], &["x"], "Never");
        let rules = serde_json::json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
        let init = pod.spec.as_mut().unwrap().init_containers.as_mut().unwrap();
        init[1].restart_policy_rules = client::json::from_value(rules).unwrap();

        let mut instances = runtime_pod_with(Vec::new());

        // Each second, one container starts or exits with a code. The last column has the expected
        // steps.
        let timeline = [
            ("a", None, ""),
            ("a", Some(0), "start side 0"),
            ("side", None, "start x 0"),
            ("x", None, ""),
            ("side", Some(1), "stop x-0 0s RestartAll"),
            ("x", Some(137), "start a 1"),
            ("a", None, ""),
            ("a", Some(0), "start side 1"),
            ("side", None, "start x 1"),
            ("x", None, ""),
            ("x", Some(0), "stop side-1 30s Ending"),
            ("side", Some(143), "stop-sandbox s"),
        ];

        for ((name, exit_code, next), second) in timeline.into_iter().zip(0..) {
            match (
                exit_code,
                instances.containers.iter_mut().find(|instance| instance.name == name),
            ) {
                (Some(code), Some(instance)) => {
                    (instance.state, instance.exit_code, instance.finished_at) =
                        (RuntimeState::Exited, code, Some(at(second)))
                }
                (_, last) => {
                    let new = new_instance(
                        name,
                        RuntimeState::Running,
                        0,
                        last.map_or(0, |instance| instance.attempt + 1),
                    );

                    instances
                        .containers
                        .insert(0, RuntimeContainer { created_at: at(second), ..new });
                }
            }

            assert_eq!(steps(&pod, &instances, &PodState::default()), next, "second {second}");
        }
    }

    #[test]
    fn succeeded_container_is_not_rerun_in_new_sandbox() {
        let mut instances = runtime_pod_with(vec![
            new_instance("x", RuntimeState::Exited, 0, 0),
            new_instance("y", RuntimeState::Exited, 137, 0),
        ]);
        instances.sandboxes[0].id = "new".into();

        let pod = pod(&[], &["x", "y"], "OnFailure");
        assert_eq!(steps(&pod, &instances, &PodState::default()), "start y 1");
    }

    #[test]
    fn interrupted_start_does_not_count_as_restart() {
        let created = runtime_pod_with(vec![new_instance("x", RuntimeState::Created, 0, 0)]);
        assert_eq!(
            steps(&pod(&[], &["x"], "Never"), &created, &PodState::default()),
            "remove x-0, start x 0"
        );
    }

    #[test]
    fn clock_going_backwards_does_not_extend_backoff() {
        let mut pod_state = PodState::default();
        pod_state.backoff.entry("x".into()).or_default().record_restart(at(5), at(5));
        pod_state.retry_at.insert("x".into(), at(15));

        let instances = runtime_pod_with(vec![new_instance("x", RuntimeState::Exited, 1, 1)]);
        let actions =
            compute_pod_actions(&pod(&[], &["x"], "Always"), &instances, &pod_state, at(-86_400));
        assert!(matches!(actions.steps[..], [PodAction::Start { .. }]), "{actions:?}");
    }

    #[test]
    fn removal_from_the_runtime_reruns_no_completed_container_and_lowers_no_count() {
        use RuntimeState::{Exited, Running};

        use crate::pod::removed_containers::restore;
        use crate::pod::status::generate_pod_status;

        let state = PodState::default();
        let status_of = |pod: &Pod, runtime_pod: &RuntimePod| {
            generate_pod_status(pod, runtime_pod, &state, &Default::default(), at(20))
        };
        let before = runtime_pod_with(vec![
            new_instance("debug", Exited, 0, 0),
            new_instance("work", Running, 0, 3),
            new_instance("work", Exited, 1, 2),
            new_instance("done", Exited, 0, 0),
            new_instance("side", Running, 0, 1),
            new_instance("init", Exited, 0, 0),
        ]);
        let all = ["debug-0", "work-3", "work-2", "done-0", "side-1", "init-0"];

        // Columns: restart policy, removed instances, next steps, whether the status stays.
        for (policy, removed, expected, is_status_kept) in [
            ("Never", &["init-0", "done-0", "debug-0", "work-2"][..], "", true),
            ("OnFailure", &["init-0", "done-0", "debug-0", "work-2"], "", true),
            ("OnFailure", &all, "start side 2, start work 4", false),
            ("Never", &all, "stop-sandbox s", false),
        ] {
            let mut pod = pod(&["init", "side"], &["done", "work"], policy);
            let debug = serde_json::json!([{"name": "debug", "image": "x"}]);
            pod.spec.as_mut().unwrap().ephemeral_containers = client::json::from_value(debug).ok();
            let recorded = status_of(&pod, &before);
            pod.status = Some(recorded.clone());

            let mut after = before.clone();
            after.containers.retain(|instance| !removed.contains(&instance.id.as_str()));
            restore(&mut after, &recorded, at(20));

            assert_eq!(steps(&pod, &after, &state), expected, "{policy}, {removed:?}");
            let status = status_of(&pod, &after);
            assert_eq!(status == recorded, is_status_kept, "{policy}, {removed:?}");
            assert_eq!(status.container_statuses.unwrap()[1].restart_count, 3);
        }
    }
}
