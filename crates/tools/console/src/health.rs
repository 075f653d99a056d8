//! Summarizes an object's own status, as kubectl's columns do. `problems` adds what is wrong with it.

use apimachinery::meta;
use apimachinery::value::Value;
use diagnosis::node_conditions::NODE_FAULTS;
use jiff::{SignedDuration, Timestamp};

/// A pod that is not ready this long after its creation is no longer just starting.
const POD_STARTUP_GRACE: SignedDuration = SignedDuration::from_secs(60);

/// Ordered from least to most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    /// Completed, terminating, suspended or unknown.
    Inactive,
    Healthy,
    Progressing,
    Degraded,
    Failing,
}

impl Health {
    pub(crate) const ALL: [Self; 5] =
        [Self::Healthy, Self::Progressing, Self::Degraded, Self::Failing, Self::Inactive];

    /// Returns the name used in text, URLs, CSS classes and icon IDs.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Healthy => "healthy",
            Self::Progressing => "progressing",
            Self::Degraded => "degraded",
            Self::Failing => "failing",
        }
    }

    pub(crate) fn with(self, summary: impl Into<String>) -> Status {
        Status { health: self, summary: summary.into() }
    }
}

/// A health and its reason in a few words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) health: Health,
    pub(crate) summary: String,
}

/// Returns the status of an object, or `None` if it reports none.
pub(crate) fn assess(object: &Value, now: Timestamp) -> Option<Status> {
    if meta::deletion_timestamp(object).is_some() {
        return Some(Health::Inactive.with("Terminating"));
    }

    match meta::type_meta(object) {
        ("v1", "Pod") => Some(pod_status(object, now)),
        ("v1", "Node") => Some(node_status(object)),
        ("v1", "Namespace" | "PersistentVolume" | "PersistentVolumeClaim") => {
            Some(phase_status(object))
        }
        ("apps/v1", "Deployment" | "StatefulSet" | "ReplicaSet" | "DaemonSet")
        | ("v1", "ReplicationController") => Some(workload_status(object)),
        ("batch/v1", "Job" | "CronJob") => Some(job_status(object)),
        _ => conventional_status(object),
    }
}

/// Returns whether the object has this condition with the status `True`.
pub(crate) fn is_true(object: &Value, condition: &str) -> bool {
    meta::condition(object, condition).is_some_and(|found| found["status"].text() == "True")
}

fn condition_reason<'a>(object: &'a Value, condition: &str) -> &'a str {
    meta::condition(object, condition).map_or("", |found| found["reason"].text())
}

/// Returns the statuses of a pod's init containers and containers.
pub(crate) fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    let status = &pod["status"];
    status["initContainerStatuses"].items().iter().chain(status["containerStatuses"].items())
}

/// Judges one item of `container_statuses`.
pub(crate) fn container_status(container: &Value) -> Status {
    let state = &container["state"];
    if let Some(exit_code) = state["terminated"]["exitCode"].as_int() {
        let health = if exit_code == 0 { Health::Inactive } else { Health::Failing };
        return health.with(state["terminated"]["reason"].as_str().unwrap_or("Terminated"));
    }

    match state["waiting"]["reason"].as_str() {
        Some(reason @ ("ContainerCreating" | "PodInitializing")) => {
            Health::Progressing.with(reason)
        }
        Some(reason) => Health::Failing.with(reason),
        None if container["ready"].as_bool() == Some(true) => Health::Healthy.with("Running"),
        None => Health::Progressing.with("Not ready"),
    }
}

fn pod_status(pod: &Value, now: Timestamp) -> Status {
    let phase = pod["status"]["phase"].text();
    match phase {
        "Succeeded" => return Health::Inactive.with("Completed"),
        "Failed" => return Health::Failing.with(pod["status"]["reason"].as_str().unwrap_or(phase)),
        _ => {}
    }

    let mut containers = container_statuses(pod).map(container_status);
    if let Some(failure) = containers.find(|status| status.health == Health::Failing) {
        return failure;
    }
    if is_true(pod, "Ready") {
        return Health::Healthy.with("Running");
    }
    if condition_reason(pod, "PodScheduled") == "Unschedulable" {
        return Health::Failing.with("Unschedulable");
    }

    let created = meta::creation_timestamp(pod).and_then(apimachinery::time::parse);
    let is_late = created.is_some_and(|created| now.duration_since(created) > POD_STARTUP_GRACE);
    let health = if is_late { Health::Degraded } else { Health::Progressing };
    health.with(if phase == "Running" { "Not ready" } else { "Pending" })
}

fn node_status(node: &Value) -> Status {
    let mut faults = NODE_FAULTS.iter().map(|fault| fault.condition);

    if !is_true(node, "Ready") {
        Health::Failing.with("NotReady")
    } else if let Some(fault) = faults.find(|fault| is_true(node, fault)) {
        Health::Degraded.with(fault)
    } else if node["spec"]["unschedulable"].as_bool() == Some(true) {
        Health::Degraded.with("Cordoned")
    } else {
        Health::Healthy.with("Ready")
    }
}

fn phase_status(object: &Value) -> Status {
    let phase = object["status"]["phase"].text();
    let health = match phase {
        "Active" | "Available" | "Bound" => Health::Healthy,
        "Pending" => Health::Progressing,
        "Failed" | "Lost" => Health::Failing,
        _ => Health::Inactive,
    };
    health.with(phase)
}

fn workload_status(workload: &Value) -> Status {
    let count = |field| workload["status"][field].as_int().unwrap_or(0);
    let kind = workload["kind"].text();
    let desired = workload["spec"]["replicas"].as_int().unwrap_or(count("desiredNumberScheduled"));
    let ready = count(if kind == "DaemonSet" { "numberReady" } else { "readyReplicas" });

    let has_old_pods = match kind {
        "Deployment" | "StatefulSet" => count("updatedReplicas") < count("replicas"),
        "DaemonSet" => count("updatedNumberScheduled") < count("currentNumberScheduled"),
        _ => false,
    };
    let is_stalled = is_true(workload, "ReplicaFailure")
        || condition_reason(workload, "Progressing") == "ProgressDeadlineExceeded";

    let summary = format!("{ready}/{desired} ready");
    if is_stalled {
        let health = if ready == 0 { Health::Failing } else { Health::Degraded };
        health.with(summary + ", stalled")
    } else if has_old_pods {
        Health::Progressing.with(summary + ", updating")
    } else if ready != desired {
        Health::Progressing.with(summary)
    } else if desired == 0 {
        Health::Inactive.with("No replicas")
    } else {
        Health::Healthy.with(summary)
    }
}

fn job_status(job: &Value) -> Status {
    if is_true(job, "Failed") {
        Health::Failing.with("Failed")
    } else if is_true(job, "Complete") {
        Health::Inactive.with("Completed")
    } else if job["spec"]["suspend"].as_bool() == Some(true) {
        Health::Inactive.with("Suspended")
    } else if job["kind"].text() == "CronJob" {
        Health::Healthy.with("Scheduled")
    } else {
        Health::Progressing.with("Running")
    }
}

/// Judges other kinds, such as custom resources, by the conventional condition types.
fn conventional_status(object: &Value) -> Option<Status> {
    ["Ready", "Available", "Established"].into_iter().find_map(|name| {
        Some(match meta::condition(object, name)?["status"].text() {
            "True" => Health::Healthy.with(name),
            "False" => Health::Failing.with(format!("Not {}", name.to_lowercase())),
            _ => Health::Progressing.with("Unknown"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::Health::*;
    use super::*;

    #[test]
    fn health_follows_object_status() {
        let pod = "apiVersion: v1, kind: Pod";
        let old_pod = &format!("{pod}, metadata: {{creationTimestamp: '1970-01-01T00:00:00Z'}}");
        let deployment = "apiVersion: apps/v1, kind: Deployment, spec: {replicas: 2}";
        let custom = "apiVersion: example.com/v1, kind: Node";

        for (object, status, expected) in [
            (pod, "phase: Running", Some(Progressing)),
            (old_pod, "phase: Running", Some(Degraded)),
            (old_pod, "phase: Succeeded", Some(Inactive)),
            (old_pod, "conditions: [{type: Ready, status: 'True'}]", Some(Healthy)),
            (pod, "conditions: [{type: PodScheduled, reason: Unschedulable}]", Some(Failing)),
            (pod, "initContainerStatuses: [{state: {terminated: {exitCode: 1}}}]", Some(Failing)),
            (deployment, "replicas: 2, updatedReplicas: 2, readyReplicas: 2", Some(Healthy)),
            (deployment, "replicas: 3, updatedReplicas: 1, readyReplicas: 2", Some(Progressing)),
            (deployment, "conditions: [{type: ReplicaFailure, status: 'True'}]", Some(Failing)),
            ("apiVersion: v1, kind: Node", "", Some(Failing)),
            (custom, "", None),
            (custom, "conditions: [{type: Ready, status: 'False'}]", Some(Failing)),
        ] {
            let yaml = format!("{{{object}, status: {{{status}}}}}");
            let object = apimachinery::codec::yaml::parse(yaml.as_bytes()).unwrap().value;
            let status = assess(&object, Timestamp::from_second(61).unwrap());

            assert_eq!(status.map(|status| status.health), expected, "{yaml}");
        }
    }
}
