//! What a pod's status says, in Kubernetes' words: phase, conditions, one status per container.
//!
//! Pure: spec, runtime and the agent's memory in, the status out.

mod conditions;
mod containers;
pub(crate) mod patch;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateTerminated, ContainerStatus, HostIP, Pod, PodIP, PodSpec,
    PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
pub use patch::{change, resize_text, resized, strategic};

use super::resources::{qos, total};
use super::restart::{Anew, restarts};
use super::runtime_config::NodeFacts;
use super::{
    Container, Local, Role, RuntimePod, State, containers, ephemeral_containers, host_network,
};

const LOST: &str = "The container could not be located when the pod was terminated";

/// The status of a pod.
#[must_use]
pub fn status(
    pod: &Pod,
    seen: &RuntimePod,
    local: &Local,
    node: &NodeFacts,
    now: Timestamp,
) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    // Nothing of it runs, nor will again.
    let ended = pod.metadata.deletion_timestamp.is_some() && !seen.running();
    let is_cleared = super::sync::is_evicted(pod) && seen.containers.is_empty();
    let Some(spec) = pod.spec.as_ref().filter(|_| !is_cleared) else { return old };
    let look = Look { pod, spec, seen, anew: Anew::of(spec, seen), local, node, now };
    let statuses: Vec<(Role, ContainerStatus)> =
        containers(spec).map(|(role, c)| (role, look.container(role, c))).collect();
    let mut phase = look.phase(&statuses, ended);
    let final_phase = old.phase.as_deref().filter(|p| is_final(p));
    if let Some(held) = final_phase {
        held.clone_into(&mut phase); // a pod never comes back from its end
    } else if is_final(&phase) && seen.containers.iter().any(|c| c.state == State::Running) {
        // Who reads of the end may count on it that nothing runs any more, a sidecar among them.
        phase = old.phase.clone().unwrap_or_else(|| "Pending".to_owned());
    }
    let (mut init, mut app): (Vec<_>, Vec<_>) =
        statuses.into_iter().partition(|(r, _)| *r != Role::App);
    if is_final(&phase) {
        end_all(&old, &mut init, &mut app);
    }
    let added = ephemeral_containers(spec);
    let mut added: Vec<(Role, ContainerStatus)> =
        added.iter().map(|c| (Role::Ephemeral, look.container(Role::Ephemeral, c))).collect();
    let conditions = look.conditions(&old, &phase, &init, &app);
    for part in [&mut app, &mut added] {
        part.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    }
    // Nothing was ever said of the containers of a pod that was not taken, nor is it after a restart of ours.
    let told = old.container_statuses.is_some() || old.init_container_statuses.is_some();
    let refused = local.refused || final_phase.is_some() && !told;
    // One that was refused has no conditions but those that others wrote, which the node does not take away.
    let untaken = local.refused || refused && old.host_ip.is_none();
    let conditions: Vec<_> = conditions
        .into_iter()
        .filter(|c| !untaken || !conditions::USUAL.contains(&c.type_.as_str()))
        .collect();
    let list = |part: Vec<(Role, ContainerStatus)>| {
        let list: Vec<ContainerStatus> = part.into_iter().map(|(_, status)| status).collect();
        (!list.is_empty() && !refused).then_some(list)
    };
    let (ips, resources) = (look.ips(&old), (!untaken).then(|| total(spec, phase == "Running")));
    let (reason, message) = match &local.evicted {
        Some((reason, message)) => (Some(reason.clone()), Some(message.clone())),
        None if final_phase.is_some() => (old.reason.clone(), old.message.clone()),
        None => {
            let limit = local.exceeded_limit.as_ref();
            limit.map(|limit| (super::limits::POD_TOO_LARGE.to_owned(), limit.to_string())).unzip()
        }
    };
    PodStatus {
        phase: Some(phase),
        conditions: (!conditions.is_empty()).then_some(conditions),
        init_container_statuses: list(init),
        container_statuses: list(app),
        ephemeral_container_statuses: list(added),
        host_ip: node.ips.first().filter(|_| !untaken).cloned(),
        host_ips: (!untaken).then(|| node.ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        start_time: old.start_time.clone().or_else(|| local.start_time.map(Time)),
        qos_class: old.qos_class.clone().or_else(|| Some(qos(spec).text().to_owned())),
        observed_generation: pod.metadata.generation,
        allocated_resources: resources.as_ref().and_then(|all| all.requests.clone()),
        resources,
        reason,
        message,
        ..old
    }
}

/// Of a pod that has ended, all containers have that were begun or would have been next: what the runtime does not know
/// of counts as killed. Ends told of before stay.
fn end_all(
    old: &PodStatus,
    init: &mut [(Role, ContainerStatus)],
    app: &mut [(Role, ContainerStatus)],
) {
    let has_run = |(_, s): &(Role, ContainerStatus)| is_running(s) || ran(s);
    let begun = init.iter().rposition(has_run).map_or(0, |at| at + 1);
    let is_initialized = app.iter().any(has_run)
        || init.last().is_none_or(|(_, s)| exit(s) == Some(0) || s.started == Some(true));
    let app = if is_initialized { app } else { &mut [] };
    let told = [&old.init_container_statuses, &old.container_statuses];
    for (_, status) in init[..begun].iter_mut().chain(app) {
        if exit(status).is_some() {
            continue;
        }
        let mut told = told.into_iter().flatten().flatten();
        if let Some(end) = told.find(|s| s.name == status.name && exit(s).is_some()) {
            status.clone_from(end);
            continue;
        }
        let terminated = ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(LOST.to_owned()),
            ..Default::default()
        };
        status.state = Some(ContainerState { terminated: Some(terminated), ..Default::default() });
    }
}

fn is_final(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

struct Look<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    seen: &'a RuntimePod,
    anew: Anew<'a>,
    local: &'a Local,
    node: &'a NodeFacts,
    now: Timestamp,
}

impl Look<'_> {
    /// Whether a container has ended for good.
    fn is_over(&self, name: &str) -> bool {
        let run = self
            .seen
            .latest(name)
            .filter(|run| run.state == State::Exited && self.anew.counts(run));
        let spec = containers(self.spec).find(|(_, c)| c.name == name);
        let over = |(run, (role, c)): (&Container, _)| !restarts(self.spec, role, c, run);
        run.zip(spec).is_some_and(over)
    }

    fn phase_is_final(&self) -> bool {
        self.pod.status.as_ref().and_then(|s| s.phase.as_deref()).is_some_and(is_final)
    }

    /// Init containers not done, by name: those that have not succeeded, and sidecars not started.
    fn uninitialized(&self) -> Vec<&str> {
        let undone = containers(self.spec).filter(|(role, c)| {
            let latest = self.seen.latest(&c.name);
            match role {
                Role::App | Role::Ephemeral => false,
                Role::Init => {
                    // A later container exists only because this one had succeeded.
                    let done = latest.is_some_and(|r| r.state == State::Exited && r.exit_code == 0);
                    !done && !self.any_app_ran()
                }
                Role::Sidecar => {
                    let up =
                        latest.is_some_and(|r| r.state == State::Running && self.started(c, r));
                    !up && !self.any_app_ran()
                }
            }
        });
        undone.map(|(_, c)| c.name.as_str()).collect()
    }

    fn initialized(&self) -> bool {
        self.uninitialized().is_empty()
    }

    fn any_app_ran(&self) -> bool {
        self.spec.containers.iter().any(|c| self.seen.latest(&c.name).is_some())
    }

    fn phase(&self, statuses: &[(Role, ContainerStatus)], ended: bool) -> String {
        if self.local.evicted.is_some() {
            return "Failed".to_owned();
        }
        let init_failed = statuses.iter().any(|(role, status)| {
            let failed = *role == Role::Init && exit(status).is_some_and(|code| code != 0);
            failed && (ended || self.is_over(&status.name))
        });
        if init_failed {
            return "Failed".to_owned();
        }
        if !self.initialized() && !ended {
            return "Pending".to_owned();
        }
        let apps = || statuses.iter().filter(|(role, _)| *role == Role::App).map(|(_, s)| s);
        let running = apps().filter(|s| is_running(s)).count();
        let stopped = apps().filter(|s| !is_running(s) && ran(s)).count();
        let succeeded = apps().filter(|s| exit(s) == Some(0)).count();
        let waiting = apps().count() - running - stopped;
        if ended && running == 0 {
            // What never ran has not succeeded.
            let all = stopped > 0 && waiting == 0 && succeeded == stopped;
            return if all { "Succeeded" } else { "Failed" }.to_owned();
        }
        let phase = match (waiting, running, stopped) {
            (1.., _, _) => "Pending",
            (0, 1.., _) => "Running",
            (0, 0, 1..) if !apps().all(|s| self.is_over(&s.name)) => "Running",
            (0, 0, 1..) if succeeded == stopped => "Succeeded",
            (0, 0, 1..) => "Failed",
            _ => "Pending",
        };
        phase.to_owned()
    }

    fn ips(&self, old: &PodStatus) -> Vec<String> {
        if host_network(self.pod) {
            return self.node.ips.clone();
        }
        match self.seen.sandboxes.first() {
            Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
            // A pod that has ended keeps the address it had.
            _ if self.phase_is_final() || self.pod.metadata.deletion_timestamp.is_some() => {
                old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|s| s.running.is_some())
}

fn exit(status: &ContainerStatus) -> Option<i32> {
    status.state.as_ref()?.terminated.as_ref().map(|end| end.exit_code)
}

/// Whether it has ended once.
fn ran(status: &ContainerStatus) -> bool {
    exit(status).is_some() || status.last_state.as_ref().is_some_and(|s| s.terminated.is_some())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodCondition;
    use serde_json::{Value, json};

    use super::super::{Sandbox, Waiting};
    use super::conditions::RESIZE;
    use super::*;
    use crate::pod::probe_results::Verdicts;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "uid": "u", "generation": 3},
            "spec": spec,
        }))
        .unwrap()
    }

    fn run(name: &str, attempt: u32, state: State, exit_code: i32) -> Container {
        Container {
            id: format!("{name}-{attempt}"),
            name: name.to_owned(),
            sandbox_id: "s".to_owned(),
            attempt,
            state,
            created_at: at(0),
            started_at: Some(at(1)),
            finished_at: (state == State::Exited).then(|| at(5)),
            exit_code,
            reason: String::new(),
            message: String::new(),
            image: "i".to_owned(),
            image_id: "sha256:1".to_owned(),
            stopped_for: None,
            fingerprint: String::new(),
            limits: String::new(),
            grace_s: None,
            stop_signal: String::new(),
            log_path: String::new(),
            termination_file: String::new(),
            termination_policy: String::new(),
            user: None,
        }
    }

    fn seen(containers: Vec<Container>) -> RuntimePod {
        let sandbox = Sandbox {
            id: "s".to_owned(),
            attempt: 0,
            ready: true,
            created_at: at(0),
            ips: vec!["10.0.0.5".to_owned()],
        };
        RuntimePod { sandboxes: vec![sandbox], containers, ..RuntimePod::default() }
    }

    fn node() -> NodeFacts {
        NodeFacts { ips: vec!["192.0.2.1".to_owned()], ..Default::default() }
    }

    fn of(pod: &Pod, seen: &RuntimePod, local: &Local) -> PodStatus {
        status(pod, seen, local, &node(), at(10))
    }

    fn one(policy: &str) -> Pod {
        pod(json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}))
    }

    fn condition(status: &PodStatus, kind: &str) -> String {
        let held = status.conditions.iter().flatten().find(|c| c.type_ == kind).unwrap();
        let part = |text: &Option<String>| text.clone().unwrap_or_default();
        format!("{} {} {}", held.status, part(&held.reason), part(&held.message)).trim().to_owned()
    }

    fn reason(state: Option<&ContainerState>) -> String {
        let state = state.cloned().unwrap_or_default();
        let waiting = state.waiting.and_then(|w| w.reason);
        waiting.or(state.terminated.and_then(|t| t.reason)).unwrap_or_default()
    }

    #[test]
    fn a_container_that_could_not_start_began_with_time() {
        let mut failed = run("c", 0, State::Exited, 128);
        (failed.started_at, failed.reason) = (None, "StartError".to_owned());
        let status = of(&one("Never"), &seen(vec![failed]), &Local::default());
        let end = status.container_statuses.unwrap().remove(0).state.unwrap().terminated.unwrap();
        assert_eq!(end.started_at, Some(Time(Timestamp::UNIX_EPOCH)));
        assert_eq!((end.finished_at, end.reason), (Some(Time(at(5))), Some("StartError".into())));
    }

    #[test]
    fn a_resize_is_told_of_when_it_begins_and_ends() {
        let with = |held: bool| PodStatus {
            conditions: Some(vec![PodCondition {
                type_: RESIZE[usize::from(held)].to_owned(),
                status: "True".to_owned(),
                ..Default::default()
            }]),
            ..Default::default()
        };
        let told = |before: bool, after: bool| {
            let told = resized(&one("Always"), Some(&with(before)), &with(after));
            told.map_or("", |(reason, _)| reason)
        };
        assert_eq!((told(false, true), told(true, false)), ("ResizeStarted", "ResizeCompleted"));
        assert_eq!((told(true, true), told(false, false)), ("", ""));
        let (_, text) = resized(&one("Always"), None, &with(true)).unwrap();
        let want =
            r#"Pod resize started: {"containers":[{"name":"c","resources":{}}],"generation":3}"#;
        assert_eq!(text, want);
    }

    #[test]
    fn phases_follow_the_containers_and_the_policy() {
        use State::{Exited, Running};
        for (policy, state, code, want) in [
            ("Always", Running, 0, "Running"),
            ("Always", Exited, 0, "Running"),
            ("Always", Exited, 1, "Running"),
            ("OnFailure", Exited, 0, "Succeeded"),
            ("OnFailure", Exited, 1, "Running"),
            ("Never", Exited, 0, "Succeeded"),
            ("Never", Exited, 1, "Failed"),
        ] {
            let status = of(&one(policy), &seen(vec![run("c", 0, state, code)]), &Local::default());
            assert_eq!(status.phase.as_deref(), Some(want), "{policy} {state:?} {code}");
        }
        let status = of(&one("Always"), &RuntimePod::default(), &Local::default());
        assert_eq!(status.phase.as_deref(), Some("Pending"));
    }

    #[test]
    fn a_running_pod_is_ready_once_its_probe_says_so() {
        let spec =
            json!({"containers": [{"name": "c", "readinessProbe": {"tcpSocket": {"port": 1}}}]});
        let (pod, seen) = (pod(spec), seen(vec![run("c", 0, State::Running, 0)]));
        let mut local = Local::default();
        let status = of(&pod, &seen, &local);
        assert_eq!(
            condition(&status, "Ready"),
            "False ContainersNotReady containers with unready status: [c]"
        );
        let verdicts = Verdicts { ready: Some(true), ..Default::default() };
        local.probes.insert("c-0".to_owned(), verdicts);
        let status = of(&pod, &seen, &local);
        assert_eq!(condition(&status, "Ready"), "True");
        assert_eq!(condition(&status, "PodReadyToStartContainers"), "True");
        assert_eq!(status.pod_ip.as_deref(), Some("10.0.0.5"));
        assert_eq!(status.observed_generation, Some(3));
    }

    #[test]
    fn a_new_agent_goes_on_from_what_was_told() {
        let spec = json!({"containers": [{
            "name": "c", "readinessProbe": {"tcpSocket": {"port": 1}}, "startupProbe": {"tcpSocket": {"port": 1}},
        }]});
        let (mut pod, runs) = (pod(spec), seen(vec![run("c", 0, State::Running, 0)]));
        let verdicts = Verdicts { ready: Some(true), started: Some(true), ..Default::default() };
        let mut local = Local::default();
        local.probes.insert("c-0".to_owned(), verdicts);
        pod.status = Some(of(&pod, &runs, &local));
        let new = of(&pod, &runs, &Local::default());
        assert_eq!(condition(&new, "Ready"), "True");
        assert_eq!(new.container_statuses.unwrap()[0].started, Some(true));
        // Of another container nothing was told.
        let runs = seen(vec![run("c", 1, State::Running, 0)]);
        assert!(condition(&of(&pod, &runs, &Local::default()), "Ready").starts_with("False"));
    }

    #[test]
    fn a_crash_loop_shows_the_wait_and_the_last_end() {
        let mut local = Local::default();
        let mut backoff = super::super::backoff::Backoff::default();
        backoff.restarted(at(0), at(0));
        local.backoff.insert("c".to_owned(), backoff);
        let mut runs = seen(vec![run("c", 1, State::Exited, 2)]);
        runs.containers[0].reason = "Error".to_owned();
        let status = of(&one("Always"), &runs, &local);
        let shown = &status.container_statuses.as_ref().unwrap()[0];
        let waiting = shown.state.as_ref().unwrap().waiting.clone().unwrap();
        assert_eq!(waiting.reason.as_deref(), Some("CrashLoopBackOff"));
        assert_eq!(
            waiting.message.as_deref(),
            Some("back-off 10s restarting failed container=c pod=web_d(u)")
        );
        assert_eq!((reason(shown.last_state.as_ref()).as_str(), shown.restart_count), ("Error", 1));
        assert_eq!(status.phase.as_deref(), Some("Running"));
    }

    #[test]
    fn init_containers_hold_the_others_back() {
        let pod = pod(json!({"initContainers": [{"name": "i"}, {"name": "j"}],
            "containers": [{"name": "c"}]}));
        let runs = seen(vec![run("j", 0, State::Running, 0), run("i", 0, State::Exited, 0)]);
        let status = of(&pod, &runs, &Local::default());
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
    fn what_keeps_a_container_from_starting_is_shown() {
        let mut local = Local::default();
        let held = Waiting { reason: "ErrImagePull".to_owned(), message: "no".to_owned() };
        local.waiting.insert("c".to_owned(), held);
        let status = of(&one("Always"), &seen(vec![]), &local);
        let shown = &status.container_statuses.as_ref().unwrap()[0];
        assert_eq!(reason(shown.state.as_ref()), "ErrImagePull");
        assert_eq!(status.phase.as_deref(), Some("Pending"));
    }

    #[test]
    fn a_deleted_pod_ends_by_how_its_containers_ended() {
        for (code, want) in [(0, "Succeeded"), (137, "Failed")] {
            let mut pod = one("Always");
            pod.metadata.deletion_timestamp = Some(Time(at(0)));
            let runs = seen(vec![run("c", 0, State::Exited, code)]);
            let status = status(&pod, &runs, &Local::default(), &node(), at(10));
            assert_eq!(status.phase.as_deref(), Some(want));
        }
    }

    #[test]
    fn an_end_is_final_and_evictions_say_why() {
        let mut pod = one("Never");
        pod.status = Some(PodStatus { phase: Some("Failed".to_owned()), ..Default::default() });
        let status = of(&pod, &seen(vec![run("c", 0, State::Running, 0)]), &Local::default());
        assert_eq!(status.phase.as_deref(), Some("Failed"));
        let evicted = Some(("Evicted".to_owned(), "low on memory".to_owned()));
        let local = Local { evicted, ..Local::default() };
        let status = of(&one("Always"), &seen(vec![]), &local);
        let told = (status.phase.as_deref(), status.reason.as_deref(), status.message.as_deref());
        assert_eq!(told, (Some("Failed"), Some("Evicted"), Some("low on memory")));
    }

    #[test]
    fn all_containers_of_a_pod_that_ended_have() {
        let evicted = Some(("DeadlineExceeded".to_owned(), "too long".to_owned()));
        let mut local = Local { evicted, ..Local::default() };
        let shown = |status: &PodStatus| {
            let lists = [&status.init_container_statuses, &status.container_statuses];
            let states = lists.into_iter().flatten().flatten().map(|s| reason(s.state.as_ref()));
            states.collect::<Vec<_>>().join(" ")
        };
        let mut alone = one("Always");
        let status = of(&alone, &seen(vec![]), &local);
        assert_eq!(shown(&status), "ContainerStatusUnknown");
        assert_eq!(exit(&status.container_statuses.unwrap()[0]), Some(137));
        // What was told of a container stays when the runtime has forgotten it.
        alone.status = Some(of(&alone, &seen(vec![run("c", 0, State::Exited, 0)]), &local));
        assert_eq!(shown(&of(&alone, &seen(vec![]), &local)), "Completed");

        let pod = pod(json!({"initContainers": [{"name": "i"}, {"name": "j"}],
            "containers": [{"name": "c"}]}));
        let ended = |runs| shown(&of(&pod, &seen(runs), &local));
        let waits = "PodInitializing";
        assert_eq!(ended(vec![]), format!("{waits} {waits} {waits}"));
        let first = run("i", 0, State::Exited, 0);
        assert_eq!(ended(vec![first.clone()]), format!("Completed {waits} {waits}"));
        let runs = vec![run("j", 0, State::Exited, 0), first];
        assert_eq!(ended(runs), "Completed Completed ContainerStatusUnknown");

        // A pod that the node did not take has none, also when we have forgotten why.
        local.refused = true;
        let mut pod = pod;
        pod.status = Some(of(&pod, &seen(vec![]), &local));
        for local in [local, Local::default()] {
            assert_eq!(of(&pod, &seen(vec![]), &local).container_statuses, None);
        }
    }

    #[test]
    fn an_end_is_told_once_sidecars_have_ended_too() {
        let mut pod = pod(json!({
            "restartPolicy": "Never",
            "initContainers": [{"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "c"}],
        }));
        pod.status = Some(PodStatus { phase: Some("Running".to_owned()), ..Default::default() });
        for (side, want) in [(State::Running, "Running"), (State::Exited, "Succeeded")] {
            let runs = vec![run("side", 0, side, 0), run("c", 0, State::Exited, 0)];
            assert_eq!(of(&pod, &seen(runs), &Local::default()).phase.as_deref(), Some(want));
        }
    }

    #[test]
    fn conditions_of_others_and_times_of_transition_stay() {
        let mut pod = one("Always");
        let runs = seen(vec![run("c", 0, State::Running, 0)]);
        let mut first = of(&pod, &runs, &Local::default());
        let gate = PodCondition { type_: "x".into(), status: "True".into(), ..Default::default() };
        first.conditions.as_mut().unwrap().push(gate);
        pod.status = Some(first.clone());
        let later = status(&pod, &runs, &Local::default(), &node(), at(99));
        assert_eq!(later, first);
        assert_eq!(change(pod.status.as_ref(), &later), None);
    }

    #[test]
    fn a_change_names_only_what_differs() {
        let old = PodStatus {
            reason: Some("x".into()),
            phase: Some("Pending".into()),
            ..Default::default()
        };
        let new = PodStatus { phase: Some("Running".into()), ..Default::default() };
        let patch = change(Some(&old), &new).unwrap();
        assert_eq!(patch, json!({"status": {"phase": "Running", "reason": null}}));
    }

    #[test]
    fn the_user_of_a_container_is_passed_on() {
        let (mut run, user) = (run("c", 0, State::Running, 0), json!({"uid": 7, "gid": 8}));
        run.user = serde_json::from_value(user.clone()).unwrap();
        let status = json!(of(&one("Always"), &seen(vec![run]), &Local::default()));
        assert_eq!(status["containerStatuses"][0]["user"]["linux"], user);
    }

    #[test]
    fn ids_of_containers_name_their_runtime() {
        let node = NodeFacts { runtime: "cri-o".into(), ..node() };
        let seen = seen(vec![run("c", 0, State::Running, 0)]);
        let status = json!(status(&one("Always"), &seen, &Local::default(), &node, at(10)));
        assert_eq!(status["containerStatuses"][0]["containerID"], "cri-o://c-0");
    }
}
