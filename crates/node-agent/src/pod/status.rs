//! Computes a pod's API status (phase, conditions and container statuses) from its spec, the
//! runtime's state and the worker's state.
//!
//! Upstream: `generateAPIPodStatus` in `pkg/kubelet/kubelet_pods.go`.

mod conditions;
mod containers;
pub(crate) mod patch;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateTerminated, ContainerStatus, HostIP, Pod, PodIP, PodSpec,
    PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::node_info::NodeInfo;
use super::resources::{qos_class, status_resources};
use super::restart::{PodRestart, should_restart};
use super::{
    ContainerType, PodState, RuntimeContainer, RuntimePod, RuntimeState, containers,
    ephemeral_containers, host_network,
};
pub use patch::{resize_event, resize_event_message, status_merge_patch, to_strategic_patch};

const CONTAINER_NOT_FOUND_MESSAGE: &str =
    "The container could not be located when the pod was terminated";

/// Computes the current status of a pod.
#[must_use]
pub fn generate_pod_status(
    pod: &Pod,
    runtime_pod: &RuntimePod,
    pod_state: &PodState,
    node: &NodeInfo,
    now: Timestamp,
) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();

    // A deleted pod with no running containers will never run again.
    let is_terminated =
        pod.metadata.deletion_timestamp.is_some() && !runtime_pod.has_running_containers();
    let is_cleaned_up_eviction =
        super::sync::is_evicted(pod) && runtime_pod.present_containers().next().is_none();
    let Some(spec) = pod.spec.as_ref().filter(|_| !is_cleaned_up_eviction) else { return old };

    let builder = StatusBuilder {
        pod,
        spec,
        runtime_pod,
        pod_restart: PodRestart::from_runtime(spec, runtime_pod),
        pod_state,
        node,
        now,
    };

    let statuses: Vec<(ContainerType, ContainerStatus)> = containers(spec)
        .map(|(container_type, c)| (container_type, builder.container_status(container_type, c)))
        .collect();
    let terminal_phase = old.phase.as_deref().filter(|p| is_terminal_phase(p));
    let phase = reported_phase(builder.phase(&statuses, is_terminated), &old, runtime_pod);

    let (mut init, mut app): (Vec<_>, Vec<_>) =
        statuses.into_iter().partition(|(r, _)| *r != ContainerType::App);
    if is_terminal_phase(&phase) {
        mark_containers_terminated(&old, &mut init, &mut app);
    }

    let ephemeral = ephemeral_containers(spec);
    let mut ephemeral: Vec<(ContainerType, ContainerStatus)> = ephemeral
        .iter()
        .map(|c| (ContainerType::Ephemeral, builder.container_status(ContainerType::Ephemeral, c)))
        .collect();

    let conditions = builder.conditions(&old, &phase, &init, &app);
    for statuses_of_type in [&mut app, &mut ephemeral] {
        statuses_of_type.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    }

    // A rejected pod never has container statuses, even after an agent restart.
    let has_container_statuses =
        old.container_statuses.is_some() || old.init_container_statuses.is_some();
    let rejected = pod_state.rejected || terminal_phase.is_some() && !has_container_statuses;

    // A rejected pod keeps only the conditions that other components wrote.
    let never_admitted = pod_state.rejected || rejected && old.host_ip.is_none();
    let conditions: Vec<_> = conditions
        .into_iter()
        .filter(|c| !never_admitted || !conditions::KUBELET_CONDITIONS.contains(&c.type_.as_str()))
        .collect();

    let to_status_list = |statuses_of_type: Vec<(ContainerType, ContainerStatus)>| {
        let to_status_list: Vec<ContainerStatus> =
            statuses_of_type.into_iter().map(|(_, status)| status).collect();
        (!to_status_list.is_empty() && !rejected).then_some(to_status_list)
    };

    let ips = builder.pod_ips(&old);
    let resources = (!never_admitted).then(|| status_resources(spec, phase == "Running"));
    let StatusReason { reason, message } = status_reason(pod_state, &old);

    PodStatus {
        phase: Some(phase),
        conditions: (!conditions.is_empty()).then_some(conditions),
        init_container_statuses: to_status_list(init),
        container_statuses: to_status_list(app),
        ephemeral_container_statuses: to_status_list(ephemeral),
        host_ip: node.ips.first().filter(|_| !never_admitted).cloned(),
        host_ips: (!never_admitted)
            .then(|| node.ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        start_time: old.start_time.clone().or_else(|| pod_state.start_time.map(Time)),
        qos_class: old.qos_class.clone().or_else(|| Some(qos_class(spec).as_str().to_owned())),
        observed_generation: pod.metadata.generation,
        allocated_resources: resources.as_ref().and_then(|all| all.requests.clone()),
        resources,
        reason,
        message,
        ..old
    }
}

/// Returns the phase to report, given the phase `computed` from the container statuses.
fn reported_phase(computed: String, old: &PodStatus, runtime_pod: &RuntimePod) -> String {
    // A terminal phase never changes.
    if let Some(terminal) = old.phase.as_deref().filter(|phase| is_terminal_phase(phase)) {
        return terminal.to_owned();
    }

    // Clients rely on a terminal phase meaning that nothing runs any more, including sidecars.
    let is_running = runtime_pod.containers.iter().any(|c| c.state == RuntimeState::Running);
    if is_terminal_phase(&computed) && is_running {
        return old.phase.clone().unwrap_or_else(|| "Pending".to_owned());
    }

    computed
}

/// The `reason` and `message` fields of a pod's status.
#[derive(Default)]
struct StatusReason {
    reason: Option<String>,
    message: Option<String>,
}

/// Explains why a pod was evicted, has terminated or cannot start.
fn status_reason(pod_state: &PodState, old: &PodStatus) -> StatusReason {
    if let Some(failure) = &pod_state.evicted {
        return StatusReason {
            reason: Some(failure.reason.clone()),
            message: Some(failure.message.clone()),
        };
    }

    if old.phase.as_deref().is_some_and(is_terminal_phase) {
        return StatusReason { reason: old.reason.clone(), message: old.message.clone() };
    }

    pod_state.exceeded_limit.as_ref().map_or_else(StatusReason::default, |limit| StatusReason {
        reason: Some(super::limits::POD_TOO_LARGE.to_owned()),
        message: Some(limit.to_string()),
    })
}

/// Marks the containers of a terminal pod as terminated, if they had started or were next to start.
///
/// A previously reported termination is kept. Containers that the runtime does not know are
/// reported as `ContainerStatusUnknown`.
fn mark_containers_terminated(
    old: &PodStatus,
    init: &mut [(ContainerType, ContainerStatus)],
    app: &mut [(ContainerType, ContainerStatus)],
) {
    let has_run =
        |(_, s): &(ContainerType, ContainerStatus)| is_running(s) || has_terminated_before(s);
    let started_count = init.iter().rposition(has_run).map_or(0, |at| at + 1);
    let is_initialized = app.iter().any(has_run)
        || init.last().is_none_or(|(_, s)| exit_code_of(s) == Some(0) || s.started == Some(true));
    let app = if is_initialized { app } else { &mut [] };
    let previous = [&old.init_container_statuses, &old.container_statuses];

    for (_, status) in init[..started_count].iter_mut().chain(app) {
        if exit_code_of(status).is_some() {
            continue;
        }

        let mut previous = previous.into_iter().flatten().flatten();
        if let Some(previous_status) =
            previous.find(|s| s.name == status.name && exit_code_of(s).is_some())
        {
            status.clone_from(previous_status);
            continue;
        }

        let terminated = ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(CONTAINER_NOT_FOUND_MESSAGE.to_owned()),
            ..Default::default()
        };
        status.state = Some(ContainerState { terminated: Some(terminated), ..Default::default() });
    }
}

fn is_terminal_phase(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// The inputs from which a pod's status is computed.
struct StatusBuilder<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    runtime_pod: &'a RuntimePod,
    pod_restart: PodRestart<'a>,
    pod_state: &'a PodState,
    node: &'a NodeInfo,
    now: Timestamp,
}

impl StatusBuilder<'_> {
    /// Returns whether a container has exited and will not be restarted.
    fn has_finished(&self, name: &str) -> bool {
        let instance = self.runtime_pod.latest(name).filter(|instance| {
            instance.state == RuntimeState::Exited && self.pod_restart.is_current(instance)
        });

        let spec = containers(self.spec).find(|(_, c)| c.name == name);
        let is_finished = |(instance, (container_type, c)): (&RuntimeContainer, _)| {
            !should_restart(self.spec, container_type, c, instance)
        };

        instance.zip(spec).is_some_and(is_finished)
    }

    fn is_terminal(&self) -> bool {
        self.pod.status.as_ref().and_then(|s| s.phase.as_deref()).is_some_and(is_terminal_phase)
    }

    /// Returns the names of the init containers that have not succeeded and the sidecars that have
    /// not started.
    fn incomplete_init_containers(&self) -> Vec<&str> {
        let incomplete = containers(self.spec).filter(|(container_type, c)| {
            let latest = self.runtime_pod.latest(&c.name);
            match container_type {
                ContainerType::App | ContainerType::Ephemeral => false,
                ContainerType::Init => {
                    // If a regular container exists, all init containers must have succeeded.
                    let has_succeeded =
                        latest.is_some_and(|r| r.state == RuntimeState::Exited && r.exit_code == 0);
                    !has_succeeded && !self.has_app_container_instance()
                }
                ContainerType::Sidecar => {
                    let is_started = latest.is_some_and(|r| {
                        r.state == RuntimeState::Running && self.has_started(c, r)
                    });
                    !is_started && !self.has_app_container_instance()
                }
            }
        });

        incomplete.map(|(_, c)| c.name.as_str()).collect()
    }

    fn init_complete(&self) -> bool {
        self.incomplete_init_containers().is_empty()
    }

    fn has_app_container_instance(&self) -> bool {
        self.spec.containers.iter().any(|c| self.runtime_pod.latest(&c.name).is_some())
    }

    /// Computes the pod phase. `is_terminated` is true for a deleted pod without running
    /// containers. Upstream: `getPhase`.
    fn phase(&self, statuses: &[(ContainerType, ContainerStatus)], is_terminated: bool) -> String {
        if self.pod_state.evicted.is_some() {
            return "Failed".to_owned();
        }

        let init_failed = statuses.iter().any(|(container_type, status)| {
            let failed = *container_type == ContainerType::Init
                && exit_code_of(status).is_some_and(|code| code != 0);
            failed && (is_terminated || self.has_finished(&status.name))
        });

        if init_failed {
            return "Failed".to_owned();
        }
        if !self.init_complete() && !is_terminated {
            return "Pending".to_owned();
        }

        let apps = || {
            statuses
                .iter()
                .filter(|(container_type, _)| *container_type == ContainerType::App)
                .map(|(_, s)| s)
        };

        let running = apps().filter(|s| is_running(s)).count();
        let stopped = apps().filter(|s| !is_running(s) && has_terminated_before(s)).count();
        let succeeded = apps().filter(|s| exit_code_of(s) == Some(0)).count();
        let waiting = apps().count() - running - stopped;

        if is_terminated && running == 0 {
            // A container that never ran has not succeeded.
            let all_succeeded = stopped > 0 && waiting == 0 && succeeded == stopped;
            return if all_succeeded { "Succeeded" } else { "Failed" }.to_owned();
        }

        let phase = match (waiting, running, stopped) {
            (1.., _, _) => "Pending",
            (0, 1.., _) => "Running",
            (0, 0, 1..) if !apps().all(|s| self.has_finished(&s.name)) => "Running",
            (0, 0, 1..) if succeeded == stopped => "Succeeded",
            (0, 0, 1..) => "Failed",
            _ => "Pending",
        };
        phase.to_owned()
    }

    fn pod_ips(&self, old: &PodStatus) -> Vec<String> {
        if host_network(self.pod) {
            return self.node.ips.clone();
        }

        match self.runtime_pod.sandboxes.first() {
            Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
            // A terminated pod keeps its last IPs.
            _ if self.is_terminal() || self.pod.metadata.deletion_timestamp.is_some() => {
                old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|s| s.running.is_some())
}

fn exit_code_of(status: &ContainerStatus) -> Option<i32> {
    status.state.as_ref()?.terminated.as_ref().map(|terminated| terminated.exit_code)
}

/// Returns whether a container has terminated at least once.
fn has_terminated_before(status: &ContainerStatus) -> bool {
    exit_code_of(status).is_some()
        || status.last_state.as_ref().is_some_and(|s| s.terminated.is_some())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodCondition;
    use serde_json::{Value, json};

    use super::super::{Sandbox, WaitingReason};
    use super::conditions::RESIZE_CONDITIONS;
    use super::*;
    use crate::pod::PodFailure;
    use crate::pod::probe_results::ProbeResults;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    fn pod(spec: Value) -> Pod {
        client::json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "uid": "u", "generation": 3},
            "spec": spec,
        }))
        .unwrap()
    }

    fn instance(name: &str, attempt: u32, state: RuntimeState, exit_code: i32) -> RuntimeContainer {
        RuntimeContainer {
            id: format!("{name}-{attempt}"),
            name: name.to_owned(),
            sandbox_id: "s".to_owned(),
            attempt,
            state,
            created_at: at(0),
            started_at: Some(at(1)),
            finished_at: (state == RuntimeState::Exited).then(|| at(5)),
            exit_code,
            reason: String::new(),
            message: String::new(),
            image: "i".to_owned(),
            image_id: "sha256:1".to_owned(),
            stop_reason: None,
            spec_hash: String::new(),
            limits: String::new(),
            grace_period_seconds: None,
            stop_signal: String::new(),
            log_path: String::new(),
            termination_file: String::new(),
            termination_policy: String::new(),
            user: None,
            is_removed: false,
        }
    }

    fn runtime_pod_with(containers: Vec<RuntimeContainer>) -> RuntimePod {
        let sandbox = Sandbox {
            id: "s".to_owned(),
            attempt: 0,
            ready: true,
            created_at: at(0),
            ips: vec!["10.0.0.5".to_owned()],
        };
        RuntimePod { sandboxes: vec![sandbox], containers, ..RuntimePod::default() }
    }

    fn node() -> NodeInfo {
        NodeInfo { ips: vec!["192.0.2.1".to_owned()], ..Default::default() }
    }

    fn status_of(pod: &Pod, runtime_pod: &RuntimePod, pod_state: &PodState) -> PodStatus {
        generate_pod_status(pod, runtime_pod, pod_state, &node(), at(10))
    }

    fn single_container_pod(policy: &str) -> Pod {
        pod(json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}))
    }

    fn condition(status: &PodStatus, kind: &str) -> String {
        let existing = status.conditions.iter().flatten().find(|c| c.type_ == kind).unwrap();
        let statuses_of_type = |text: &Option<String>| text.clone().unwrap_or_default();
        format!(
            "{} {} {}",
            existing.status,
            statuses_of_type(&existing.reason),
            statuses_of_type(&existing.message)
        )
        .trim()
        .to_owned()
    }

    fn reason(state: Option<&ContainerState>) -> String {
        let state = state.cloned().unwrap_or_default();
        let waiting = state.waiting.and_then(|w| w.reason);
        waiting.or(state.terminated.and_then(|t| t.reason)).unwrap_or_default()
    }

    #[test]
    fn start_error_reports_epoch_start_time() {
        let mut failed = instance("c", 0, RuntimeState::Exited, 128);
        (failed.started_at, failed.reason) = (None, "StartError".to_owned());

        let status = status_of(
            &single_container_pod("Never"),
            &runtime_pod_with(vec![failed]),
            &PodState::default(),
        );

        let end = status.container_statuses.unwrap().remove(0).state.unwrap().terminated.unwrap();
        assert_eq!(end.started_at, Some(Time(Timestamp::UNIX_EPOCH)));
        assert_eq!((end.finished_at, end.reason), (Some(Time(at(5))), Some("StartError".into())));
    }

    #[test]
    fn resize_emits_started_and_completed_events() {
        let with = |existing: bool| PodStatus {
            conditions: Some(vec![PodCondition {
                type_: RESIZE_CONDITIONS[usize::from(existing)].to_owned(),
                status: "True".to_owned(),
                ..Default::default()
            }]),
            ..Default::default()
        };

        let event_for = |before: bool, after: bool| {
            let event_for =
                resize_event(&single_container_pod("Always"), Some(&with(before)), &with(after));
            event_for.map_or("", |(reason, _)| reason)
        };

        assert_eq!(
            (event_for(false, true), event_for(true, false)),
            ("ResizeStarted", "ResizeCompleted")
        );

        assert_eq!((event_for(true, true), event_for(false, false)), ("", ""));
        let (_, text) = resize_event(&single_container_pod("Always"), None, &with(true)).unwrap();
        let want =
            r#"Pod resize started: {"containers":[{"name":"c","resources":{}}],"generation":3}"#;
        assert_eq!(text, want);
    }

    #[test]
    fn phase_follows_container_state_and_restart_policy() {
        use RuntimeState::{Exited, Running};
        for (policy, state, code, want) in [
            ("Always", Running, 0, "Running"),
            ("Always", Exited, 0, "Running"),
            ("Always", Exited, 1, "Running"),
            ("OnFailure", Exited, 0, "Succeeded"),
            ("OnFailure", Exited, 1, "Running"),
            ("Never", Exited, 0, "Succeeded"),
            ("Never", Exited, 1, "Failed"),
        ] {
            let status = status_of(
                &single_container_pod(policy),
                &runtime_pod_with(vec![instance("c", 0, state, code)]),
                &PodState::default(),
            );
            assert_eq!(status.phase.as_deref(), Some(want), "{policy} {state:?} {code}");
        }

        let status = status_of(
            &single_container_pod("Always"),
            &RuntimePod::default(),
            &PodState::default(),
        );
        assert_eq!(status.phase.as_deref(), Some("Pending"));
    }

    #[test]
    fn pod_is_ready_after_readiness_probe_succeeds() {
        let spec =
            json!({"containers": [{"name": "c", "readinessProbe": {"tcpSocket": {"port": 1}}}]});
        let pod = pod(spec);
        let runtime_pod = runtime_pod_with(vec![instance("c", 0, RuntimeState::Running, 0)]);
        let mut pod_state = PodState::default();
        let status = status_of(&pod, &runtime_pod, &pod_state);

        assert_eq!(
            condition(&status, "Ready"),
            "False ContainersNotReady containers with unready status: [c]"
        );

        let results = ProbeResults { ready: Some(true), ..Default::default() };
        pod_state.probes.insert("c-0".to_owned(), results);

        let status = status_of(&pod, &runtime_pod, &pod_state);
        assert_eq!(condition(&status, "Ready"), "True");
        assert_eq!(condition(&status, "PodReadyToStartContainers"), "True");
        assert_eq!(status.pod_ip.as_deref(), Some("10.0.0.5"));
        assert_eq!(status.observed_generation, Some(3));
    }

    #[test]
    fn readiness_survives_agent_restart() {
        let spec = json!({"containers": [{
            "name": "c", "readinessProbe": {"tcpSocket": {"port": 1}}, "startupProbe": {"tcpSocket": {"port": 1}},
        }]});
        let mut pod = pod(spec);
        let instances = runtime_pod_with(vec![instance("c", 0, RuntimeState::Running, 0)]);
        let results = ProbeResults { ready: Some(true), started: Some(true), ..Default::default() };
        let mut pod_state = PodState::default();

        pod_state.probes.insert("c-0".to_owned(), results);
        pod.status = Some(status_of(&pod, &instances, &pod_state));

        let new = status_of(&pod, &instances, &PodState::default());
        assert_eq!(condition(&new, "Ready"), "True");
        assert_eq!(new.container_statuses.unwrap()[0].started, Some(true));

        // The stored status does not apply to a new container instance.
        let instances = runtime_pod_with(vec![instance("c", 1, RuntimeState::Running, 0)]);
        assert!(
            condition(&status_of(&pod, &instances, &PodState::default()), "Ready")
                .starts_with("False")
        );
    }

    #[test]
    fn crash_loop_reports_backoff_and_last_state() {
        let mut pod_state = PodState::default();
        let mut backoff = super::super::backoff::CrashLoopBackoff::default();
        backoff.record_restart(at(0), at(0));
        pod_state.backoff.insert("c".to_owned(), backoff);

        let mut instances = runtime_pod_with(vec![instance("c", 1, RuntimeState::Exited, 2)]);
        instances.containers[0].reason = "Error".to_owned();

        let status = status_of(&single_container_pod("Always"), &instances, &pod_state);
        let actual = &status.container_statuses.as_ref().unwrap()[0];
        let waiting = actual.state.as_ref().unwrap().waiting.clone().unwrap();
        assert_eq!(waiting.reason.as_deref(), Some("CrashLoopBackOff"));

        assert_eq!(
            waiting.message.as_deref(),
            Some("back-off 10s restarting failed container=c pod=web_d(u)")
        );

        assert_eq!(
            (reason(actual.last_state.as_ref()).as_str(), actual.restart_count),
            ("Error", 1)
        );

        assert_eq!(status.phase.as_deref(), Some("Running"));
    }

    #[test]
    fn pod_is_pending_until_init_containers_complete() {
        let pod = pod(json!({"initContainers": [{"name": "i"}, {"name": "j"}],
            "containers": [{"name": "c"}]}));
        let instances = runtime_pod_with(vec![
            instance("j", 0, RuntimeState::Running, 0),
            instance("i", 0, RuntimeState::Exited, 0),
        ]);

        let status = status_of(&pod, &instances, &PodState::default());
        assert_eq!(status.phase.as_deref(), Some("Pending"));
        assert_eq!(
            condition(&status, "Initialized"),
            "False ContainersNotInitialized containers with incomplete status: [j]"
        );

        let app = &status.container_statuses.as_ref().unwrap()[0];
        assert_eq!(reason(app.state.as_ref()), "PodInitializing");

        let init = &status.init_container_statuses.as_ref().unwrap()[0];
        assert!(init.ready && reason(init.state.as_ref()) == "Completed");
    }

    #[test]
    fn start_failure_is_reported_as_waiting_reason() {
        let mut pod_state = PodState::default();
        let existing =
            WaitingReason { reason: "ErrImagePull".to_owned(), message: "no".to_owned() };
        pod_state.waiting.insert("c".to_owned(), existing);

        let status =
            status_of(&single_container_pod("Always"), &runtime_pod_with(vec![]), &pod_state);
        let actual = &status.container_statuses.as_ref().unwrap()[0];
        assert_eq!(reason(actual.state.as_ref()), "ErrImagePull");
        assert_eq!(status.phase.as_deref(), Some("Pending"));
    }

    #[test]
    fn deleted_pod_phase_follows_exit_codes() {
        for (code, want) in [(0, "Succeeded"), (137, "Failed")] {
            let mut pod = single_container_pod("Always");
            pod.metadata.deletion_timestamp = Some(Time(at(0)));

            let instances = runtime_pod_with(vec![instance("c", 0, RuntimeState::Exited, code)]);
            let status =
                generate_pod_status(&pod, &instances, &PodState::default(), &node(), at(10));
            assert_eq!(status.phase.as_deref(), Some(want));
        }
    }

    #[test]
    fn terminal_phase_is_final_and_eviction_sets_reason() {
        let mut pod = single_container_pod("Never");
        pod.status = Some(PodStatus { phase: Some("Failed".to_owned()), ..Default::default() });

        let status = status_of(
            &pod,
            &runtime_pod_with(vec![instance("c", 0, RuntimeState::Running, 0)]),
            &PodState::default(),
        );
        assert_eq!(status.phase.as_deref(), Some("Failed"));

        let evicted =
            Some(PodFailure { reason: "Evicted".to_owned(), message: "low on memory".to_owned() });
        let pod_state = PodState { evicted, ..PodState::default() };
        let status =
            status_of(&single_container_pod("Always"), &runtime_pod_with(vec![]), &pod_state);
        let reported =
            (status.phase.as_deref(), status.reason.as_deref(), status.message.as_deref());
        assert_eq!(reported, (Some("Failed"), Some("Evicted"), Some("low on memory")));
    }

    #[test]
    fn terminal_pod_reports_containers_as_terminated() {
        let evicted = Some(PodFailure {
            reason: "DeadlineExceeded".to_owned(),
            message: "too long".to_owned(),
        });
        let mut pod_state = PodState { evicted, ..PodState::default() };
        let actual = |status: &PodStatus| {
            let lists = [&status.init_container_statuses, &status.container_statuses];
            let states = lists.into_iter().flatten().flatten().map(|s| reason(s.state.as_ref()));
            states.collect::<Vec<_>>().join(" ")
        };
        let mut single = single_container_pod("Always");
        let status = status_of(&single, &runtime_pod_with(vec![]), &pod_state);
        assert_eq!(actual(&status), "ContainerStatusUnknown");
        assert_eq!(exit_code_of(&status.container_statuses.unwrap()[0]), Some(137));

        // A reported termination is kept after the runtime has removed the container.
        single.status = Some(status_of(
            &single,
            &runtime_pod_with(vec![instance("c", 0, RuntimeState::Exited, 0)]),
            &pod_state,
        ));
        assert_eq!(actual(&status_of(&single, &runtime_pod_with(vec![]), &pod_state)), "Completed");

        let pod = pod(json!({"initContainers": [{"name": "i"}, {"name": "j"}],
            "containers": [{"name": "c"}]}));
        let is_terminated =
            |instances| actual(&status_of(&pod, &runtime_pod_with(instances), &pod_state));
        let waits = "PodInitializing";
        assert_eq!(is_terminated(vec![]), format!("{waits} {waits} {waits}"));
        let first = instance("i", 0, RuntimeState::Exited, 0);
        assert_eq!(is_terminated(vec![first.clone()]), format!("Completed {waits} {waits}"));
        let instances = vec![instance("j", 0, RuntimeState::Exited, 0), first];
        assert_eq!(is_terminated(instances), "Completed Completed ContainerStatusUnknown");

        // A rejected pod has no container statuses, even after the worker's state is lost.
        pod_state.rejected = true;
        let mut pod = pod;
        pod.status = Some(status_of(&pod, &runtime_pod_with(vec![]), &pod_state));
        for pod_state in [pod_state, PodState::default()] {
            assert_eq!(
                status_of(&pod, &runtime_pod_with(vec![]), &pod_state).container_statuses,
                None
            );
        }
    }

    #[test]
    fn terminal_phase_waits_for_sidecars() {
        let mut pod = pod(json!({
            "restartPolicy": "Never",
            "initContainers": [{"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "c"}],
        }));
        pod.status = Some(PodStatus { phase: Some("Running".to_owned()), ..Default::default() });

        for (side, want) in
            [(RuntimeState::Running, "Running"), (RuntimeState::Exited, "Succeeded")]
        {
            let instances =
                vec![instance("side", 0, side, 0), instance("c", 0, RuntimeState::Exited, 0)];
            assert_eq!(
                status_of(&pod, &runtime_pod_with(instances), &PodState::default())
                    .phase
                    .as_deref(),
                Some(want)
            );
        }
    }

    #[test]
    fn foreign_conditions_and_transition_times_are_preserved() {
        let mut pod = single_container_pod("Always");
        let instances = runtime_pod_with(vec![instance("c", 0, RuntimeState::Running, 0)]);
        let mut first = status_of(&pod, &instances, &PodState::default());
        let gate = PodCondition { type_: "x".into(), status: "True".into(), ..Default::default() };
        first.conditions.as_mut().unwrap().push(gate);
        pod.status = Some(first.clone());

        let later = generate_pod_status(&pod, &instances, &PodState::default(), &node(), at(99));
        assert_eq!(later, first);
        assert_eq!(status_merge_patch(pod.status.as_ref(), &later), None);
    }

    #[test]
    fn patch_contains_only_changed_fields() {
        let old = PodStatus {
            reason: Some("x".into()),
            phase: Some("Pending".into()),
            ..Default::default()
        };

        let new = PodStatus { phase: Some("Running".into()), ..Default::default() };
        let patch = status_merge_patch(Some(&old), &new).unwrap();
        assert_eq!(patch, json!({"status": {"phase": "Running", "reason": null}}));
    }

    #[test]
    fn container_user_is_reported() {
        let mut run = instance("c", 0, RuntimeState::Running, 0);
        let user = json!({"uid": 7, "gid": 8});
        run.user = client::json::from_value(user.clone()).unwrap();

        let status = json!(status_of(
            &single_container_pod("Always"),
            &runtime_pod_with(vec![run]),
            &PodState::default()
        ));
        assert_eq!(status["containerStatuses"][0]["user"]["linux"], user);
    }

    #[test]
    fn container_id_has_runtime_scheme() {
        let node = NodeInfo { runtime: "cri-o".into(), ..node() };
        let runtime_pod = runtime_pod_with(vec![instance("c", 0, RuntimeState::Running, 0)]);
        let status = json!(generate_pod_status(
            &single_container_pod("Always"),
            &runtime_pod,
            &PodState::default(),
            &node,
            at(10)
        ));
        assert_eq!(status["containerStatuses"][0]["containerID"], "cri-o://c-0");
    }
}
