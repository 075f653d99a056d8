//! Restart decisions: container restart rules (KEP-5307), container and pod restart policies, and
//! the `RestartAllContainers` action (KEP-5532).

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, PodSpec};

use super::{
    ContainerType, RuntimeContainer, RuntimePod, RuntimeState, containers, restart_policy,
};

const RESTART_ALL_CONTAINERS: &str = "RestartAllContainers";

/// Returns the action of the first restart rule that matches `exit_code`.
fn matching_rule_action(container: &ContainerSpec, exit_code: i32) -> Option<&str> {
    container.restart_policy_rules.iter().flatten().find_map(|rule| {
        let codes = rule.exit_codes.as_ref()?;
        let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
        (is_listed == (codes.operator == "In")).then_some(&*rule.action)
    })
}

/// Returns whether a container should be restarted after `instance` has exited.
#[must_use]
pub fn should_restart(
    spec: &PodSpec,
    container_type: ContainerType,
    container: &ContainerSpec,
    instance: &RuntimeContainer,
) -> bool {
    let container_policy = container.restart_policy.as_deref();
    let exit_code = instance.exit_code;
    match (container_type, container_policy.unwrap_or_else(|| restart_policy(spec))) {
        (ContainerType::Ephemeral, _) => false,
        (ContainerType::Init, _) if exit_code == 0 => false,
        (ContainerType::Sidecar, _) | (_, "Always") => true,
        _ if matches!(instance.stop_reason, Some(KillReason::Changed | KillReason::Resized)) => {
            true
        }
        // Many servers exit with 0 on SIGTERM, so being stopped by the agent also counts as
        // failure.
        (_, "OnFailure")
            if exit_code != 0
                || matches!(
                    instance.stop_reason,
                    Some(KillReason::Liveness | KillReason::Startup | KillReason::Sandbox)
                ) =>
        {
            true
        }
        _ => matching_rule_action(container, exit_code).is_some(),
    }
}

/// Returns whether any container has a `RestartAllContainers` rule.
#[must_use]
pub fn has_restart_all_rule(spec: &PodSpec) -> bool {
    containers(spec)
        .flat_map(|(_, c)| c.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == RESTART_ALL_CONTAINERS)
}

/// Returns whether the pod has succeeded or failed, with nothing left to restart.
#[must_use]
pub fn is_pod_finished(spec: &PodSpec, runtime_pod: &RuntimePod) -> bool {
    final_instance(spec, runtime_pod, &PodRestart::from_runtime(spec, runtime_pod)).is_some()
}

/// Returns the container instance whose exit finished the pod, if it has finished.
fn final_instance<'a>(
    spec: &PodSpec,
    runtime_pod: &'a RuntimePod,
    pod_restart: &PodRestart<'_>,
) -> Option<&'a RuntimeContainer> {
    let terminal_instance = |container_type, container: &ContainerSpec| {
        let instance = runtime_pod.latest(&container.name).filter(|instance| {
            instance.state == RuntimeState::Exited && pod_restart.is_current(instance)
        });
        instance.filter(|instance| !should_restart(spec, container_type, container, instance))
    };

    let init =
        containers(spec).filter(|(container_type, _)| *container_type == ContainerType::Init);
    init.filter_map(|(container_type, c)| terminal_instance(container_type, c))
        .find(|instance| instance.exit_code != 0)
        .or_else(|| {
            let apps: Option<Vec<_>> =
                spec.containers.iter().map(|c| terminal_instance(ContainerType::App, c)).collect();
            apps?.into_iter().max_by_key(|instance| instance.finished_at)
        })
}

/// The most recent `RestartAllContainers` action, if any. It is derived from the runtime's
/// containers, so it survives an agent restart.
#[derive(Debug, Default)]
pub struct PodRestart<'a> {
    /// The container instance whose exit triggered the restart.
    pub trigger: Option<&'a RuntimeContainer>,
    /// The first instance of the first init container after the trigger.
    first_init: Option<&'a RuntimeContainer>,
    /// Instances created before this time are ignored.
    since: Option<Timestamp>,
}

impl<'a> PodRestart<'a> {
    /// Derives the state from the runtime's containers.
    #[must_use]
    pub fn from_runtime(spec: &PodSpec, runtime_pod: &'a RuntimePod) -> Self {
        if !has_restart_all_rule(spec) {
            return Self::default();
        }

        let pod_finished_at = final_instance(spec, runtime_pod, &Self::default())
            .and_then(|instance| instance.finished_at);
        let triggers_restart = |instance: &&RuntimeContainer| {
            // Ignore sidecars that were stopped because the pod had finished.
            !(Some(instance.created_at)..instance.finished_at).contains(&pod_finished_at)
                && instance.state == RuntimeState::Exited
                && containers(spec).any(|(_, c)| {
                    c.name == instance.name
                        && matching_rule_action(c, instance.exit_code)
                            == Some(RESTART_ALL_CONTAINERS)
                })
        };

        let trigger = runtime_pod
            .containers
            .iter()
            .filter(triggers_restart)
            .max_by_key(|instance| instance.finished_at);

        let triggered_at = trigger.and_then(|instance| instance.finished_at);
        let Some((init, triggered_at)) =
            spec.init_containers.iter().flatten().next().zip(triggered_at)
        else {
            return Self { trigger, first_init: None, since: triggered_at };
        };

        let first_init = runtime_pod
            .containers
            .iter()
            .rfind(|instance| instance.name == init.name && instance.created_at > triggered_at);

        Self {
            trigger,
            first_init,
            since: Some(first_init.map_or(Timestamp::MAX, |instance| instance.created_at)),
        }
    }

    /// Returns whether an instance was created after the restart.
    #[must_use]
    pub fn is_current(&self, instance: &RuntimeContainer) -> bool {
        Some(instance.created_at) >= self.since
    }

    /// Returns whether an instance must be kept so that this state can be derived again.
    #[must_use]
    pub fn depends_on(&self, instance: &RuntimeContainer) -> bool {
        self.trigger.iter().chain(&self.first_init).any(|kept| kept.id == instance.id)
    }

    /// Returns the running instances from before the restart, which must stop first.
    pub fn stale_running(
        &self,
        runtime_pod: &'a RuntimePod,
    ) -> impl Iterator<Item = &'a RuntimeContainer> {
        runtime_pod.containers.iter().filter(|instance| {
            instance.state == RuntimeState::Running && !self.is_current(instance)
        })
    }
}

/// Why a container is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillReason {
    /// The pod is terminating.
    Ending,
    /// Its liveness probe failed.
    Liveness,
    /// Its startup probe failed.
    Startup,
    /// Its spec changed.
    Changed,
    /// A resize requires a restart (`resizePolicy`).
    Resized,
    /// Its sandbox is being replaced.
    Sandbox,
    /// A `RestartAllContainers` rule was triggered.
    RestartAll,
}
