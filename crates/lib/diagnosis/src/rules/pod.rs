//! Assesses pods, in the order of their lifecycle: scheduling, the node, volumes and the sandbox,
//! init containers, containers, and readiness gates.

mod container;
mod context;
mod crash;
mod image;
mod probe;
mod references;
mod scheduling;

use k8s_openapi::api::core::v1::{Node, PodStatus};

use super::{missing, node};
use crate::cluster::{Cluster, Lookup};
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Object, ObjectRef};
use crate::text;
use context::PodContext;
pub(crate) use references::check_next_start;

/// A pod that has not started after this long needs attention, even without an error.
const START_TIMEOUT_SECONDS: i64 = 120;

/// How long a readiness gate may stay false before it needs attention.
const READINESS_GATE_GRACE_SECONDS: i64 = 30;

pub(super) fn assess(cluster: &Cluster, object: &Object) -> Assessment {
    let status: PodStatus = object.status();
    let node_name: String = object.field(&["spec", "nodeName"]);
    let phase = status.phase.clone().unwrap_or_default();
    let is_ready = object.is_ready();

    // Most pods are healthy, and need no further parsing or reads.
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses);
    let has_restarted = containers.flatten().any(|container| container.restart_count > 0);
    if phase == "Succeeded" {
        return Assessment::healthy("completed");
    }
    if is_ready && !has_restarted {
        return Assessment::healthy(format!("runs on {node_name} and is ready"));
    }

    let pod = PodContext::new(cluster, object, status);
    if phase == "Failed" {
        return Assessment::new("terminated with an error", failure(&pod));
    }
    if is_ready {
        let summary = format!("runs on {node_name} and is ready");
        return Assessment::new(summary, container::check_all(&pod)).at_most(Health::Degraded);
    }

    let assessment = match (node_name.as_str(), phase.as_str()) {
        ("", _) => Assessment::new("not scheduled", scheduling::check(&pod)),
        (node, "Running") => Assessment::new(format!("not ready on {node}"), not_ready(&pod, node)),
        (node, _) => Assessment::new(format!("not started on {node}"), not_ready(&pod, node)),
    };
    assessment.at_least(Health::Progressing)
}

/// Returns the findings of the earliest lifecycle stage that has any.
fn not_ready(pod: &PodContext, node_name: &str) -> Vec<Finding> {
    let node = ObjectRef::new::<Node>("", node_name);
    match pod.cluster.get(&node) {
        Lookup::Missing => {
            let fix = pod.owner.edit("Correct or remove nodeName");
            return vec![missing::not_found(pod.cluster, &node).fixes([fix])];
        }
        Lookup::Found(node) if !node.is_ready() => return node::outage(pod.cluster, node.name()),
        Lookup::Found(_) | Lookup::Unreadable => {}
    }

    let stages = [
        references::check,
        missing_volume_data,
        container::tiny_memory_limit,
        container::check_all,
        container::lingering,
        setup_failure,
        readiness_gates,
        stalled,
    ];
    let mut results = stages.iter().map(|check| check(pod));
    results.find(|findings| !findings.is_empty()).unwrap_or_default()
}

/// Explains a pod in the phase `Failed`.
fn failure(pod: &PodContext) -> Vec<Finding> {
    let message = pod.status.message.as_deref().unwrap_or_default();

    let finding = match pod.status.reason.as_deref() {
        Some("Evicted") => {
            let first_sentence = message.split(". ").next().unwrap_or_default();
            let cause = format!("The node evicted the pod: {}.", text::clause(first_sentence));
            let fix = "Raise the pod's request and limit for that resource, or use less of it";
            pod.finding("Evicted", cause).fixes([pod.owner.edit(fix)])
        }
        Some("DeadlineExceeded") => pod
            .finding("DeadlineExceeded", "The pod ran longer than its activeDeadlineSeconds.")
            .fixes([pod.owner.edit("Raise activeDeadlineSeconds")]),
        Some(reason) => pod
            .finding("PodRejected", format!("The node rejected or stopped the pod ({reason})."))
            .fixes([pod.owner.edit("Change what the node objects to, or use another node")]),
        None => match container::check_all(pod) {
            findings if !findings.is_empty() => return findings,
            _ => pod
                .finding("PodFailed", "The pod failed without reporting a reason.")
                .fix("Inspect the pod", command::ironclad("describe", &pod.object.reference)),
        },
    };

    vec![finding.status(message)]
}

/// Reports that `pod` waits for the data of the PersistentVolume `volume`.
pub(super) fn waits_for_volume_data(
    cluster: &Cluster,
    pod: &Object,
    volume: &str,
) -> Option<Finding> {
    let finding = missing_volume_data(&PodContext::new(cluster, pod, pod.status())).pop();
    finding.filter(|finding| finding.cause.contains(&format!("{volume:?}")))
}

/// Reports a local-path volume whose directory has disappeared. It stops a new pod, and also the
/// restart of a container.
fn missing_volume_data(pod: &PodContext) -> Vec<Finding> {
    /// The start of the node agent's error.
    const PREFIX: &str = "the data of PersistentVolume ";

    // The status does not help: it shows a restart that fails as `CrashLoopBackOff`.
    let sandbox_events = pod.events().iter().take_while(|event| event.field_path.is_empty());
    let since_start = pod.events().iter().take_while(|event| event.reason != "Started");
    let restart_failure = since_start.filter(|event| event.reason == "Failed").take(1);

    let finding = sandbox_events.chain(restart_failure).find_map(|event| {
        let (problem, _remedy) = event.message.split_once(PREFIX)?.1.split_once(". ")?;
        let finding = pod
            .finding("VolumeDataMissing", format!("The data of PersistentVolume {problem}."))
            .advice("Mount the disk or restore the directory on the node. The pod then starts")
            .advice(
                "Only if the data is lost for good, annotate the PersistentVolume with \
                 ironclad.io/create-directory=accept-data-loss to start with an empty volume",
            );
        Some(finding)
    });

    Vec::from_iter(finding)
}

/// Reports a failure to prepare volumes, devices or the sandbox, which only Events describe.
fn setup_failure(pod: &PodContext) -> Vec<Finding> {
    if !pod.is_pending() {
        return Vec::new();
    }

    // Any Event about a container shows that the setup has succeeded since.
    let mut events = pod.events().iter().take_while(|event| event.field_path.is_empty());
    let finding = events.find_map(|event| {
        let (action, advice) = match event.reason.as_str() {
            "FailedMount" => {
                ("mount a volume", "Provide the volume's source, or correct the volume")
            }
            "FailedAttachVolume" => {
                ("attach a volume", "Check the CSI driver, and that no other node uses the volume")
            }
            "FailedPrepareDynamicResources" => ("prepare a device", "Check the node's DRA driver"),
            "FailedCreatePodSandBox" | "NetworkNotReady" => (
                "create the pod's sandbox",
                "Check the pod's RuntimeClass and sysctls, and run 'ironclad doctor' on the node",
            ),
            _ => return None,
        };

        let detail = event.message.split_once(": ").map_or(&*event.message, |(_, detail)| detail);
        let cause = format!("The node cannot {action}: {}.", text::clause(detail));
        Some(pod.finding(&event.reason, cause).events([event]).advice(advice))
    });

    Vec::from_iter(finding)
}

fn readiness_gates(pod: &PodContext) -> Vec<Finding> {
    let conditions = pod.object.conditions();
    let is_true = |name: &str| conditions.iter().any(|c| c.type_ == name && c.is_true());
    let mut gates = pod.spec.readiness_gates.iter().flatten().map(|gate| &gate.condition_type);

    let closed = gates.find(|gate| !is_true(gate)).filter(|_| is_true("ContainersReady"));
    let finding = closed.map(|gate| {
        pod.finding("ReadinessGate", format!("The readiness gate {gate:?} is not true."))
            .progressing_if(pod.age_seconds() < READINESS_GATE_GRACE_SECONDS)
            .status(pod.object.condition("Ready").unwrap_or_default())
            .advice("Check the controller that sets this condition")
            .fixes([pod.owner.edit("Remove the gate")])
    });

    Vec::from_iter(finding)
}

/// Reports a pod that has been unready for long without a known error.
fn stalled(pod: &PodContext) -> Vec<Finding> {
    let last_event = pod.events().first();
    let idle_seconds = last_event.map_or(pod.age_seconds(), |event| event.age_seconds);
    let has_warning = last_event.is_some_and(|event| event.is_warning);
    if idle_seconds < START_TIMEOUT_SECONDS && !has_warning {
        return Vec::new();
    }

    let cause = match last_event.map(|event| event.reason.as_str()) {
        Some("Pulling") => "The node is still pulling an image.",
        Some("NodeNotReady") => "The pod's node is not ready.",
        _ => "The pod is not ready, and its status does not say why.",
    };

    let finding = pod
        .finding("PodStalled", cause)
        .degraded()
        .progressing_if(pod.age_seconds() < START_TIMEOUT_SECONDS)
        .events(last_event)
        .fix("Inspect the pod", command::ironclad("describe", &pod.object.reference))
        .fix("Check the node's components, on its host", "sudo ironclad status".to_owned());
    vec![finding]
}
