//! Summarizes an object's own status, as kubectl's columns do. `problems` adds what is wrong with it.

use diagnosis::node_conditions::NODE_FAULTS;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::{Object, Replicas, Text as _, Typed, container_statuses};
use crate::health::{Health, Status};

/// A pod that is not ready this long after its creation is no longer just starting.
const POD_STARTUP_GRACE: SignedDuration = SignedDuration::from_secs(60);

/// Returns the status of an object, or `None` if it reports none.
pub(crate) fn assess(object: &Object, now: Timestamp) -> Option<Status> {
    if object.metadata.deletion_timestamp.is_some() {
        return Some(Health::Inactive.with("Terminating"));
    }
    if let Some(replicas) = object.replicas() {
        return Some(workload_status(object, replicas));
    }

    match object.typed() {
        Typed::Pod(pod) => Some(pod_status(object, pod, now)),
        Typed::Node(_) => Some(node_status(object)),
        Typed::Namespace(_) | Typed::PersistentVolume(_) | Typed::PersistentVolumeClaim(_) => {
            Some(phase_status(object.phase()))
        }
        Typed::Job(_) | Typed::CronJob(_) => Some(job_status(object)),
        _ => conventional_status(object),
    }
}

fn condition_reason<'a>(object: &'a Object, condition: &str) -> &'a str {
    object.condition(condition).map_or("", |found| found.reason.text())
}

pub(crate) fn container_status(container: &ContainerStatus) -> Status {
    let state = container.state.as_ref();
    if let Some(exit) = state.and_then(|state| state.terminated.as_ref()) {
        let health = if exit.exit_code == 0 { Health::Inactive } else { Health::Failing };
        return health.with(exit.reason.as_deref().unwrap_or("Terminated"));
    }

    match state.and_then(|state| state.waiting.as_ref()?.reason.as_deref()) {
        Some(reason @ ("ContainerCreating" | "PodInitializing")) => {
            Health::Progressing.with(reason)
        }
        Some(reason) => Health::Failing.with(reason),
        None if container.ready => Health::Healthy.with("Running"),
        None => Health::Progressing.with("Not ready"),
    }
}

fn pod_status(object: &Object, pod: &Pod, now: Timestamp) -> Status {
    let phase = object.phase();
    let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
    match phase {
        "Succeeded" => return Health::Inactive.with("Completed"),
        "Failed" => return Health::Failing.with(reason.unwrap_or(phase)),
        _ => {}
    }

    let mut containers = container_statuses(object).map(container_status);
    if let Some(failure) = containers.find(|status| status.health == Health::Failing) {
        return failure;
    }
    if object.is_true("Ready") {
        return Health::Healthy.with("Running");
    }
    if condition_reason(object, "PodScheduled") == "Unschedulable" {
        return Health::Failing.with("Unschedulable");
    }

    let is_late =
        object.created().is_some_and(|created| now.duration_since(created) > POD_STARTUP_GRACE);
    let health = if is_late { Health::Degraded } else { Health::Progressing };
    health.with(if phase == "Running" { "Not ready" } else { "Pending" })
}

fn node_status(node: &Object) -> Status {
    let mut faults = NODE_FAULTS.iter().map(|fault| fault.condition);

    if !node.is_true("Ready") {
        Health::Failing.with("NotReady")
    } else if let Some(fault) = faults.find(|fault| node.is_true(fault)) {
        Health::Degraded.with(fault)
    } else if node.is_cordoned() {
        Health::Degraded.with("Cordoned")
    } else {
        Health::Healthy.with("Ready")
    }
}

fn phase_status(phase: &str) -> Status {
    let health = match phase {
        "Active" | "Available" | "Bound" => Health::Healthy,
        "Pending" => Health::Progressing,
        "Failed" | "Lost" => Health::Failing,
        _ => Health::Inactive,
    };
    health.with(phase)
}

fn workload_status(workload: &Object, Replicas { desired, ready, outdated }: Replicas) -> Status {
    let is_stalled = workload.is_true("ReplicaFailure")
        || condition_reason(workload, "Progressing") == "ProgressDeadlineExceeded";

    let summary = format!("{ready}/{desired} ready");
    if is_stalled {
        let health = if ready == 0 { Health::Failing } else { Health::Degraded };
        health.with(summary + ", stalled")
    } else if outdated > 0 {
        Health::Progressing.with(summary + ", updating")
    } else if ready != desired {
        Health::Progressing.with(summary)
    } else if desired == 0 {
        Health::Inactive.with("No replicas")
    } else {
        Health::Healthy.with(summary)
    }
}

fn job_status(job: &Object) -> Status {
    if job.is_true("Failed") {
        Health::Failing.with("Failed")
    } else if job.is_true("Complete") {
        Health::Inactive.with("Completed")
    } else if job.is_suspended() {
        Health::Inactive.with("Suspended")
    } else if job.kind() == "CronJob" {
        Health::Healthy.with("Scheduled")
    } else {
        Health::Progressing.with("Running")
    }
}

/// Judges other kinds, such as custom resources, by the conventional condition types.
fn conventional_status(object: &Object) -> Option<Status> {
    ["Ready", "Available", "Established"].into_iter().find_map(|name| {
        Some(match object.condition(name)?.status.as_str() {
            "True" => Health::Healthy.with(name),
            "False" => Health::Failing.with(format!("Not {}", name.to_lowercase())),
            _ => Health::Progressing.with("Unknown"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Health::*;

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
            let object = Object::from_yaml(&yaml);
            let status = assess(&object, Timestamp::from_second(61).unwrap());

            assert_eq!(status.map(|status| status.health), expected, "{yaml}");
        }
    }
}
