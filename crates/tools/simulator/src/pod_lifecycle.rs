//! The lifecycle of a simulated pod, as pure functions.
//!
//! All randomness derives from the seed, the pod's UID and its restart count, so a seed reproduces
//! a run.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use well_known::annotations::SIMULATE;

/// Delay before a crashed container restarts.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Delay before a pod's Ready condition is corrected: the kubelet's status sync period.
const RECOVERY_DELAY: Duration = Duration::from_secs(10);

/// Exit code of a failed container.
const FAILURE_EXIT_CODE: i32 = 1;

/// Timing and failure rate of simulated pods.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimulationConfig {
    /// The random seed.
    pub(crate) seed: u64,
    /// Average time from binding until the pod runs.
    pub(crate) start: Duration,
    /// Average time for a deleted pod to terminate.
    pub(crate) stop: Duration,
    /// Average run time of a container that exits.
    pub(crate) run: Duration,
    /// Percentage of runs that fail.
    pub(crate) failing_percent: u8,
}

/// A step in a simulated pod's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PodTransition {
    /// The containers of a bound pod start.
    Start,
    /// The containers fail and will be restarted.
    Crash,
    /// The containers restart.
    Restart,
    /// The pod, which was marked as not ready while its node was unreachable, is ready again.
    Recover,
    /// The containers complete successfully.
    Succeed,
    /// The containers fail permanently.
    Fail,
    /// The terminating pod is removed.
    Stop,
}

/// Returns a bound pod's next transition and its delay, or `None` if there is none.
pub(crate) fn next_transition(
    pod: &Pod,
    config: SimulationConfig,
) -> Option<(PodTransition, Duration)> {
    let status = pod.status.as_ref();
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let containers = status.and_then(|s| s.container_statuses.as_deref()).unwrap_or_default();
    let restarts = containers.iter().map(|c| c.restart_count).max().unwrap_or(0);

    let random = |purpose: &str| {
        let mut hasher = DefaultHasher::new();
        (config.seed, uid, restarts, purpose).hash(&mut hasher);
        hasher.finish()
    };

    // Between 50% and 150% of the average.
    let jittered =
        |average: Duration, purpose: &str| average * (500 + (random(purpose) % 1000) as u32) / 1000;
    let phase = status.and_then(|s| s.phase.as_deref()).unwrap_or("Pending");
    if pod.metadata.deletion_timestamp.is_some() {
        // The owner of a finalizer, such as the Job controller, may wait for a terminal phase.
        let needs_phase = pod.metadata.finalizers.iter().flatten().next().is_some()
            && !matches!(phase, "Succeeded" | "Failed");
        let transition = if needs_phase { PodTransition::Fail } else { PodTransition::Stop };
        return Some((transition, jittered(config.stop, "stop")));
    }

    let behavior = SIMULATE.get(&pod.metadata).unwrap_or_default();
    let behavior = behavior.as_str();
    let fails = behavior == "failing" || random("fail") % 100 < u64::from(config.failing_percent);

    let policy = pod.spec.as_ref().and_then(|s| s.restart_policy.as_deref()).unwrap_or("Always");
    match phase {
        "Pending" if behavior == "pending" => None,
        "Pending" => Some((PodTransition::Start, jittered(config.start, "start"))),
        "Running" if containers.iter().any(|c| !c.ready) => {
            Some((PodTransition::Restart, RESTART_DELAY))
        }
        "Running" if is_marked_not_ready(pod) => Some((PodTransition::Recover, RECOVERY_DELAY)),
        "Running" if behavior == "running" => None,
        "Running" => {
            let transition = match (policy, fails) {
                ("Always", false) => return None,
                ("Never", true) => PodTransition::Fail,
                (_, true) => PodTransition::Crash,
                (_, false) => PodTransition::Succeed,
            };
            Some((transition, jittered(config.run, "run")))
        }
        _ => None,
    }
}

fn is_marked_not_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "False")
}

/// Returns the status merge patch for a transition, or `None` for `Stop`.
pub(crate) fn status_patch(
    pod: &Pod,
    transition: PodTransition,
    pod_ip: &str,
    now: Timestamp,
) -> Option<Value> {
    let (phase, ready, reason) = match transition {
        PodTransition::Stop => return None,
        PodTransition::Start | PodTransition::Restart | PodTransition::Recover => {
            ("Running", true, None)
        }
        PodTransition::Crash => ("Running", false, Some("ContainersNotReady")),
        PodTransition::Succeed => ("Succeeded", false, Some("PodCompleted")),
        PodTransition::Fail => ("Failed", false, Some("PodFailed")),
    };

    let old = pod.status.as_ref();
    let existing = old.and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    let mut conditions: Vec<Value> = Vec::new();
    let managed = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"];

    for (kind, is_true) in managed.into_iter().zip([phase == "Running", true, ready, ready]) {
        let status = if is_true { "True" } else { "False" };
        let unchanged = existing.iter().find(|c| c.type_ == kind && c.status == status);
        let transition_time =
            unchanged.and_then(|c| c.last_transition_time.clone()).unwrap_or(Time(now));
        conditions
            .push(json!({"type": kind, "status": status, "lastTransitionTime": transition_time,
            "reason": reason.filter(|_| !is_true)}));
    }

    conditions
        .extend(existing.iter().filter(|c| !managed.contains(&c.type_.as_str())).map(|c| json!(c)));

    let spec = pod.spec.as_ref();
    let containers = spec.map(|s| s.containers.as_slice()).unwrap_or_default();
    let previous = old.and_then(|s| s.container_statuses.as_deref()).unwrap_or_default();

    let statuses: Vec<Value> = containers
        .iter()
        .map(|container| {
            let previous = previous.iter().find(|s| s.name == container.name);
            container_status(container, previous, transition, now)
        })
        .collect();

    let pod_ip = old.and_then(|s| s.pod_ip.as_deref()).unwrap_or(pod_ip);
    let started = old.and_then(|s| s.start_time.clone()).unwrap_or(Time(now));
    Some(json!({"status": {
        "phase": phase,
        "podIP": pod_ip,
        "podIPs": [{"ip": pod_ip}],
        "startTime": started,
        "conditions": conditions,
        "containerStatuses": statuses,
        "initContainerStatuses": init_container_statuses(pod, phase, started.0),
        "observedGeneration": pod.metadata.generation,
    }}))
}

/// Reports init containers as completed at `started`, and sidecars as running while the pod runs.
fn init_container_statuses(pod: &Pod, phase: &str, started: Timestamp) -> Option<Vec<Value>> {
    let status = |container: &Container| {
        let is_sidecar = container.restart_policy.as_deref() == Some("Always");
        let is_running = is_sidecar && phase == "Running";
        let transition = if is_running { PodTransition::Start } else { PodTransition::Succeed };

        let mut status = container_status(container, None, transition, started);
        status["ready"] = (is_running || !is_sidecar).into();
        status
    };

    Some(pod.spec.as_ref()?.init_containers.as_ref()?.iter().map(status).collect())
}

fn container_status(
    container: &Container,
    previous: Option<&ContainerStatus>,
    transition: PodTransition,
    now: Timestamp,
) -> Value {
    let started_at = previous.and_then(|s| s.state.as_ref()?.running.as_ref()?.started_at.clone());
    let terminated = |code: i32, reason: &str| {
        json!({"terminated": {"exitCode": code, "reason": reason, "finishedAt": Time(now),
            "startedAt": started_at.clone().unwrap_or(Time(now))}})
    };

    let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let started = json!({"running": {"startedAt": Time(now)}});
    let (state, last_state) = match transition {
        PodTransition::Recover if previous.is_some() => return json!(previous),
        PodTransition::Crash => (waiting, Some(terminated(FAILURE_EXIT_CODE, "Error"))),
        PodTransition::Fail => (terminated(FAILURE_EXIT_CODE, "Error"), None),
        PodTransition::Succeed => (terminated(0, "Completed"), None),
        PodTransition::Start
        | PodTransition::Restart
        | PodTransition::Recover
        | PodTransition::Stop => {
            (started, previous.and_then(|s| s.last_state.as_ref()).map(|s| json!(s)))
        }
    };

    let restarted = i32::from(transition == PodTransition::Restart);
    let is_running = matches!(transition, PodTransition::Start | PodTransition::Restart);
    json!({
        "name": container.name,
        "image": container.image,
        "imageID": format!("simulated://{}", container.image.as_deref().unwrap_or_default()),
        "containerID": format!("simulated://{}", container.name),
        "ready": is_running,
        "started": is_running,
        "restartCount": previous.map_or(0, |s| s.restart_count) + restarted,
        "state": state,
        "lastState": last_state.unwrap_or_else(|| json!({})),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: SimulationConfig = SimulationConfig {
        seed: 1,
        start: Duration::from_secs(1),
        stop: Duration::from_secs(1),
        run: Duration::from_secs(10),
        failing_percent: 0,
    };

    fn pod(policy: &str) -> Pod {
        let pod = json!({
            "metadata": {"name": "p", "uid": "u"},
            "spec": {"nodeName": "n", "restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]},
            "status": {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "True"}]},
        });
        client::json::from_value(pod).unwrap()
    }

    /// Applies transitions until none is due, up to `limit`.
    fn simulate(pod: &mut Pod, config: SimulationConfig, limit: usize) -> Vec<PodTransition> {
        let mut transitions = Vec::new();
        while let Some((transition, _)) =
            next_transition(pod, config).filter(|_| transitions.len() < limit)
        {
            transitions.push(transition);
            let Some(patch) = status_patch(pod, transition, "10.1.2.3", Timestamp::UNIX_EPOCH)
            else {
                break;
            };

            pod.status = client::json::from_value(patch["status"].clone()).unwrap();
        }

        transitions
    }

    #[test]
    fn long_running_pod_starts_and_stays_running() {
        let mut service = pod("Always");
        assert_eq!(simulate(&mut service, CONFIG, 9), [PodTransition::Start]);

        let status = service.status.clone().unwrap();
        assert_eq!(status.pod_ip.as_deref(), Some("10.1.2.3"));

        let kinds: Vec<String> = status.conditions.unwrap().into_iter().map(|c| c.type_).collect();
        assert!(kinds.contains(&"PodScheduled".to_owned()), "{kinds:?}");
        service.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(simulate(&mut service, CONFIG, 9), [PodTransition::Stop]);
    }

    #[test]
    fn batch_pod_outcome_follows_failure_rate() {
        let failing = SimulationConfig { failing_percent: 100, ..CONFIG };
        assert_eq!(
            simulate(&mut pod("Never"), CONFIG, 9),
            [PodTransition::Start, PodTransition::Succeed]
        );

        assert_eq!(
            simulate(&mut pod("Never"), failing, 9),
            [PodTransition::Start, PodTransition::Fail]
        );

        let mut again = pod("OnFailure");
        let crashed = [
            PodTransition::Start,
            PodTransition::Crash,
            PodTransition::Restart,
            PodTransition::Crash,
        ];
        assert_eq!(simulate(&mut again, failing, 4), crashed);
        assert_eq!(again.status.unwrap().container_statuses.unwrap()[0].restart_count, 1);
    }

    #[test]
    fn annotation_overrides_the_outcome() {
        use PodTransition::{Fail, Start};

        for (behavior, expected) in
            [("pending", &[][..]), ("running", &[Start]), ("failing", &[Start, Fail])]
        {
            let mut pod = pod("Never");
            pod.metadata.annotations = Some([(SIMULATE.to_string(), behavior.into())].into());
            assert_eq!(simulate(&mut pod, CONFIG, 9), expected, "{behavior}");
        }
    }

    #[test]
    fn deleted_pod_with_a_finalizer_reaches_a_terminal_phase() {
        let mut pod = pod("Never");
        pod.metadata.finalizers = Some(vec!["batch.kubernetes.io/job-tracking".to_owned()]);
        pod.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(simulate(&mut pod, CONFIG, 9), [PodTransition::Fail, PodTransition::Stop]);
    }

    #[test]
    fn delays_follow_from_the_seed() {
        let due =
            |seed| next_transition(&pod("Always"), SimulationConfig { seed, ..CONFIG }).unwrap().1;
        assert_eq!(due(1), due(1));
        assert!((1..20).any(|seed| due(seed) != due(1)));
        assert!((1..200).all(|seed| (500..1500).contains(&due(seed).as_millis())));
    }

    #[test]
    fn pod_of_an_unreachable_node_recovers_without_a_restart() {
        let mut pod = pod("Always");
        simulate(&mut pod, CONFIG, 9);
        let healthy = pod.status.clone();

        let conditions = pod.status.as_mut().unwrap().conditions.as_mut().unwrap();
        let ready = conditions.iter_mut().find(|condition| condition.type_ == "Ready").unwrap();
        ready.status = "False".into();

        assert_eq!(simulate(&mut pod, CONFIG, 9), [PodTransition::Recover]);
        assert_eq!(pod.status, healthy);
    }
}
