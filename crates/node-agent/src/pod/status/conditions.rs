//! Computes the pod conditions that the kubelet owns.
//!
//! Upstream: `pkg/kubelet/status/generate.go`.

use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerStatus, PodCondition, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::StatusBuilder;
use crate::pod::admission::AdmitError;
use crate::pod::{ContainerType, RuntimeState, containers, host_network};

/// The conditions that every admitted pod has.
pub(super) const KUBELET_CONDITIONS: [&str; 5] =
    ["PodScheduled", "PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"];

/// The conditions that report an in-place resize.
pub(super) const RESIZE_CONDITIONS: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

impl StatusBuilder<'_> {
    /// Returns the old conditions with those that the kubelet owns recomputed.
    pub(super) fn conditions(
        &self,
        old: &PodStatus,
        phase: &str,
        init: &[(ContainerType, ContainerStatus)],
        app: &[(ContainerType, ContainerStatus)],
    ) -> Vec<PodCondition> {
        let sandbox = self.runtime_pod.sandboxes.first();
        let uses_host_network = host_network(self.pod);
        let has_network =
            sandbox.is_some_and(|s| s.ready && (uses_host_network || !s.ips.is_empty()));
        let mut computed =
            vec![("PodReadyToStartContainers", ConditionState::from_status(has_network))];

        computed.push(("Initialized", self.initialized_condition(phase)));
        let containers_ready = containers_ready_condition(phase, init, app);
        computed.push(("Ready", self.ready_condition(&containers_ready, old)));
        computed.push(("ContainersReady", containers_ready));
        computed.push(("PodScheduled", ConditionState::from_status(true)));
        computed.extend(self.resize_conditions());

        if crate::pod::restart::has_restart_all_rule(self.spec) {
            let is_true = self.pod_restart.stale_running(self.runtime_pod).next().is_some();
            let reason = is_true.then_some("RestartAllContainersStarted");
            let message = is_true.then(|| "container exited with restart policy rule".to_owned());
            computed.push(("AllContainersRestarting", ConditionState { is_true, reason, message }));
        }

        if self.pod_state.disrupted {
            let message = self.pod_state.evicted.clone().unwrap_or_default().message;
            let reason = Some("TerminationByKubelet");
            computed.push((
                "DisruptionTarget",
                ConditionState { is_true: true, reason, message: Some(message) },
            ));
        }

        let mut conditions = old.conditions.clone().unwrap_or_default();

        // Resize conditions are removed when they no longer apply.
        let is_stale = |kind: &str| {
            RESIZE_CONDITIONS.contains(&kind)
                && computed.iter().all(|(computed, _)| *computed != kind)
        };
        conditions.retain(|condition| !is_stale(&condition.type_));

        for (kind, state) in computed {
            self.set_condition(&mut conditions, kind, state);
        }

        conditions
    }

    fn resize_conditions(&self) -> Vec<(&'static str, ConditionState)> {
        let mut conditions = Vec::new();
        if let Some(AdmitError { reason, message }) = &self.pod_state.resize_rejection {
            let reason = if reason == "Infeasible" { "Infeasible" } else { "Deferred" };
            let message = Some(message.clone());
            conditions.push((
                RESIZE_CONDITIONS[0],
                ConditionState { is_true: true, reason: Some(reason), message },
            ));
        }

        let is_resizing = |c: &ContainerSpec| {
            let instance = self
                .runtime_pod
                .latest(&c.name)
                .filter(|instance| instance.state == RuntimeState::Running);
            instance.is_some_and(|instance| self.is_resize_in_progress(c, instance))
        };

        if containers(self.spec).any(|(_, c)| is_resizing(c)) {
            let message = self.pod_state.resize_error.clone();
            let reason = message.as_ref().map(|_| "Error");
            conditions
                .push((RESIZE_CONDITIONS[1], ConditionState { is_true: true, reason, message }));
        }

        conditions
    }

    /// Adds or replaces a condition, keeping `lastTransitionTime` if its status is unchanged.
    fn set_condition(&self, conditions: &mut Vec<PodCondition>, kind: &str, state: ConditionState) {
        let status = if state.is_true { "True" } else { "False" };
        let index = conditions.iter().position(|c| c.type_ == kind);
        let unchanged = index.map(|i| &conditions[i]).filter(|c| c.status == status);

        let condition = PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: state.reason.map(str::to_owned),
            message: state.message,
            last_transition_time: unchanged
                .and_then(|c| c.last_transition_time.clone())
                .or(Some(Time(self.now))),
            last_probe_time: None,
            observed_generation: self.pod.metadata.generation,
        };

        match index {
            Some(i) => conditions[i] = condition,
            None => conditions.push(condition),
        }
    }

    fn initialized_condition(&self, phase: &str) -> ConditionState {
        let incomplete = self.incomplete_init_containers();
        if phase == "Succeeded" {
            return ConditionState { is_true: true, reason: Some("PodCompleted"), message: None };
        }
        if incomplete.is_empty() {
            return ConditionState::from_status(true);
        }

        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        ConditionState::false_with_reason("ContainersNotInitialized", Some(message))
    }

    /// Computes `Ready` from `ContainersReady` and the pod's readiness gates.
    fn ready_condition(
        &self,
        containers_ready: &ConditionState,
        old: &PodStatus,
    ) -> ConditionState {
        if !containers_ready.is_true {
            return containers_ready.clone();
        }

        let mut messages = Vec::new();
        for gate in self.spec.readiness_gates.iter().flatten() {
            let kind = &gate.condition_type;
            let gate_condition = old.conditions.iter().flatten().find(|c| c.type_ == *kind);
            match gate_condition.map(|c| c.status.as_str()) {
                Some("True") => {}
                Some(status) => messages.push(format!(
                    "the status of pod readiness gate \"{kind}\" is not \"True\", but {status}"
                )),
                None => messages.push(format!(
                    "corresponding condition of pod readiness gate \"{kind}\" does not exist."
                )),
            }
        }

        if messages.is_empty() {
            return ConditionState::from_status(true);
        }

        ConditionState::false_with_reason("ReadinessGatesNotReady", Some(messages.join(", ")))
    }
}

/// The status, reason and message of a condition.
#[derive(Clone, Debug)]
struct ConditionState {
    is_true: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

impl ConditionState {
    fn from_status(is_true: bool) -> Self {
        Self { is_true, reason: None, message: None }
    }

    fn false_with_reason(reason: &'static str, message: Option<String>) -> Self {
        Self { is_true: false, reason: Some(reason), message }
    }
}

fn containers_ready_condition(
    phase: &str,
    init: &[(ContainerType, ContainerStatus)],
    app: &[(ContainerType, ContainerStatus)],
) -> ConditionState {
    match phase {
        "Succeeded" => return ConditionState::false_with_reason("PodCompleted", None),
        "Failed" => return ConditionState::false_with_reason("PodFailed", None),
        _ => {}
    }

    let sidecars =
        init.iter().filter(|(container_type, _)| *container_type == ContainerType::Sidecar);
    let unready: Vec<&str> =
        sidecars.chain(app).filter(|(_, s)| !s.ready).map(|(_, s)| s.name.as_str()).collect();

    if unready.is_empty() {
        return ConditionState::from_status(true);
    }

    let message = format!("containers with unready status: [{}]", unready.join(" "));
    ConditionState::false_with_reason("ContainersNotReady", Some(message))
}
