//! A pod's conditions, each with its reason and when it changed.

use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerStatus, PodCondition, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::Look;
use crate::pod::{Role, State, containers, host_network};

/// The conditions of every pod that a node has taken.
pub(super) const USUAL: [&str; 5] =
    ["PodScheduled", "PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"];
/// The conditions of a pod that asks for other resources than it has.
pub(super) const RESIZE: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

impl Look<'_> {
    pub(super) fn conditions(
        &self,
        old: &PodStatus,
        phase: &str,
        init: &[(Role, ContainerStatus)],
        app: &[(Role, ContainerStatus)],
    ) -> Vec<PodCondition> {
        let sandbox = self.seen.sandboxes.first();
        let network = host_network(self.pod);
        let has_network = sandbox.is_some_and(|s| s.ready && (network || !s.ips.is_empty()));
        let mut own = vec![("PodReadyToStartContainers", Verdict::plain(has_network))];
        own.push(("Initialized", self.is_initialized(phase)));
        let containers_ready = containers_ready(phase, init, app);
        own.push(("Ready", self.is_ready(&containers_ready, old)));
        own.push(("ContainersReady", containers_ready));
        own.push(("PodScheduled", Verdict::plain(true)));
        own.extend(self.resize_conditions());
        if crate::pod::restart::may_begin_anew(self.spec) {
            let holds = self.anew.in_the_way(self.seen).next().is_some();
            let reason = holds.then_some("RestartAllContainersStarted");
            let message = holds.then(|| "container exited with restart policy rule".to_owned());
            own.push(("AllContainersRestarting", Verdict { holds, reason, message }));
        }
        if self.local.disrupted {
            let (_, message) = self.local.evicted.clone().unwrap_or_default();
            let reason = Some("TerminationByKubelet");
            own.push(("DisruptionTarget", Verdict { holds: true, reason, message: Some(message) }));
        }
        let mut conditions = old.conditions.clone().unwrap_or_default();
        // These two are there only while there is something to say.
        let over = |kind: &str| RESIZE.contains(&kind) && own.iter().all(|(own, _)| *own != kind);
        conditions.retain(|condition| !over(&condition.type_));
        for (kind, verdict) in own {
            self.put(&mut conditions, kind, verdict);
        }
        conditions
    }

    fn resize_conditions(&self) -> Vec<(&'static str, Verdict)> {
        let mut found = Vec::new();
        if let Some((reason, message)) = &self.local.resize_refused {
            let reason = if reason == "Infeasible" { "Infeasible" } else { "Deferred" };
            let message = Some(message.clone());
            found.push((RESIZE[0], Verdict { holds: true, reason: Some(reason), message }));
        }
        let resizes = |c: &ContainerSpec| {
            let run = self.seen.latest(&c.name).filter(|run| run.state == State::Running);
            run.is_some_and(|run| self.resizes(c, run))
        };
        if containers(self.spec).any(|(_, c)| resizes(c)) {
            let message = self.local.resize_error.clone();
            let reason = message.as_ref().map(|_| "Error");
            found.push((RESIZE[1], Verdict { holds: true, reason, message }));
        }
        found
    }

    fn put(&self, conditions: &mut Vec<PodCondition>, kind: &str, verdict: Verdict) {
        let status = if verdict.holds { "True" } else { "False" };
        let present = conditions.iter().position(|c| c.type_ == kind);
        let same = present.map(|at| &conditions[at]).filter(|c| c.status == status);
        let condition = PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: verdict.reason.map(str::to_owned),
            message: verdict.message,
            last_transition_time: same
                .and_then(|c| c.last_transition_time.clone())
                .or(Some(Time(self.now))),
            last_probe_time: None,
            observed_generation: self.pod.metadata.generation,
        };
        match present {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    }

    fn is_initialized(&self, phase: &str) -> Verdict {
        let undone = self.uninitialized();
        if phase == "Succeeded" {
            return Verdict { holds: true, reason: Some("PodCompleted"), message: None };
        }
        if undone.is_empty() {
            return Verdict::plain(true);
        }
        let message = format!("containers with incomplete status: [{}]", undone.join(" "));
        Verdict::not("ContainersNotInitialized", Some(message))
    }

    fn is_ready(&self, containers: &Verdict, old: &PodStatus) -> Verdict {
        if !containers.holds {
            return containers.clone();
        }
        let mut messages = Vec::new();
        for gate in self.spec.readiness_gates.iter().flatten() {
            let kind = &gate.condition_type;
            let held = old.conditions.iter().flatten().find(|c| c.type_ == *kind);
            match held.map(|c| c.status.as_str()) {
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
            return Verdict::plain(true);
        }
        Verdict::not("ReadinessGatesNotReady", Some(messages.join(", ")))
    }
}

/// A condition's content.
#[derive(Clone, Debug)]
struct Verdict {
    holds: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

impl Verdict {
    fn plain(holds: bool) -> Self {
        Self { holds, reason: None, message: None }
    }

    fn not(reason: &'static str, message: Option<String>) -> Self {
        Self { holds: false, reason: Some(reason), message }
    }
}

fn containers_ready(
    phase: &str,
    init: &[(Role, ContainerStatus)],
    app: &[(Role, ContainerStatus)],
) -> Verdict {
    match phase {
        "Succeeded" => return Verdict::not("PodCompleted", None),
        "Failed" => return Verdict::not("PodFailed", None),
        _ => {}
    }
    let sidecars = init.iter().filter(|(role, _)| *role == Role::Sidecar);
    let unready: Vec<&str> =
        sidecars.chain(app).filter(|(_, s)| !s.ready).map(|(_, s)| s.name.as_str()).collect();
    if unready.is_empty() {
        return Verdict::plain(true);
    }
    let message = format!("containers with unready status: [{}]", unready.join(" "));
    Verdict::not("ContainersNotReady", Some(message))
}
