//! Whether what has ended is started again: by a container's rules (KEP-5307), its policy or its pod's; or with all others,
//! from the first init container on (KEP-5532).

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, PodSpec};

use super::sync::Why;
use super::{Container, Role, RuntimePod, State, containers, restart_policy};

const ALL: &str = "RestartAllContainers";

/// The action of the first rule that fits.
fn ruled(container: &ContainerSpec, exit_code: i32) -> Option<&str> {
    container.restart_policy_rules.iter().flatten().find_map(|rule| {
        let codes = rule.exit_codes.as_ref()?;
        let named = codes.values.iter().flatten().any(|code| *code == exit_code);
        (named == (codes.operator == "In")).then_some(&*rule.action)
    })
}

/// Whether a container is to be started again after this run.
#[must_use]
pub fn restarts(spec: &PodSpec, role: Role, container: &ContainerSpec, run: &Container) -> bool {
    let (own, exit_code) = (container.restart_policy.as_deref(), run.exit_code);
    match (role, own.unwrap_or_else(|| restart_policy(spec))) {
        (Role::Ephemeral, _) => false,
        (Role::Init, _) if exit_code == 0 => false,
        (Role::Sidecar, _) | (_, "Always") => true,
        _ if matches!(run.stopped_for, Some(Why::Changed | Why::Resized)) => true,
        // Many a server ends with 0 when it is told to.
        (_, "OnFailure")
            if exit_code != 0
                || matches!(run.stopped_for, Some(Why::Liveness | Why::Startup | Why::Sandbox)) =>
        {
            true
        }
        _ => ruled(container, exit_code).is_some(),
    }
}

/// Whether a pod has a rule that begins it anew.
#[must_use]
pub fn may_begin_anew(spec: &PodSpec) -> bool {
    containers(spec)
        .flat_map(|(_, c)| c.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == ALL)
}

/// Whether all of a pod's work is done, well or not.
#[must_use]
pub fn finished(spec: &PodSpec, seen: &RuntimePod) -> bool {
    last_run(spec, seen, &Anew::of(spec, seen)).is_some()
}

/// The run whose end was that of a pod's work.
fn last_run<'a>(spec: &PodSpec, seen: &'a RuntimePod, anew: &Anew<'_>) -> Option<&'a Container> {
    let over = |role, container: &ContainerSpec| {
        let run = seen
            .latest(&container.name)
            .filter(|run| run.state == State::Exited && anew.counts(run));
        run.filter(|run| !restarts(spec, role, container, run))
    };
    let init = containers(spec).filter(|(role, _)| *role == Role::Init);
    init.filter_map(|(role, c)| over(role, c)).find(|run| run.exit_code != 0).or_else(|| {
        let apps: Option<Vec<_>> = spec.containers.iter().map(|c| over(Role::App, c)).collect();
        apps?.into_iter().max_by_key(|run| run.finished_at)
    })
}

/// The last time that a pod was begun anew, if ever. It is read from its runs, so an agent that is killed meanwhile goes on.
#[derive(Debug, Default)]
pub struct Anew<'a> {
    /// The run whose end asked for it.
    pub cause: Option<&'a Container>,
    /// The run of the first init container that followed.
    first: Option<&'a Container>,
    /// Runs that were made before do not count.
    since: Option<Timestamp>,
}

impl<'a> Anew<'a> {
    /// Looks for it.
    #[must_use]
    pub fn of(spec: &PodSpec, seen: &'a RuntimePod) -> Self {
        if !may_begin_anew(spec) {
            return Self::default();
        }
        let done = last_run(spec, seen, &Self::default()).and_then(|run| run.finished_at);
        let asks = |run: &&Container| {
            // Not a sidecar that was ended because the work was done.
            !(Some(run.created_at)..run.finished_at).contains(&done)
                && run.state == State::Exited
                && containers(spec)
                    .any(|(_, c)| c.name == run.name && ruled(c, run.exit_code) == Some(ALL))
        };
        let cause = seen.containers.iter().filter(asks).max_by_key(|run| run.finished_at);
        let ended = cause.and_then(|run| run.finished_at);
        let Some((init, ended)) = spec.init_containers.iter().flatten().next().zip(ended) else {
            return Self { cause, first: None, since: ended };
        };
        let first =
            seen.containers.iter().rfind(|run| run.name == init.name && run.created_at > ended);
        Self { cause, first, since: Some(first.map_or(Timestamp::MAX, |run| run.created_at)) }
    }

    /// Whether a run is of the time since.
    #[must_use]
    pub fn counts(&self, run: &Container) -> bool {
        Some(run.created_at) >= self.since
    }

    /// Whether a run has to be kept for this to be found again.
    #[must_use]
    pub fn needs(&self, run: &Container) -> bool {
        self.cause.iter().chain(&self.first).any(|kept| kept.id == run.id)
    }

    /// The runs that have to end first.
    pub fn in_the_way(&self, seen: &'a RuntimePod) -> impl Iterator<Item = &'a Container> {
        seen.containers.iter().filter(|run| run.state == State::Running && !self.counts(run))
    }
}
