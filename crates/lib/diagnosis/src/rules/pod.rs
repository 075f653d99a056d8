//! Assesses pods, in the order of their lifecycle: scheduling, the node, volumes and the sandbox,
//! init containers, containers, and readiness gates.

mod container;
mod context;
mod crash;
mod environment;
mod image;
mod log;
mod mistakes;
mod mounts;
mod probe;
mod references;
mod scheduling;

use k8s_openapi::api::core::v1::{Node, Pod, PodStatus};
use serde_json::{Value, json};
use shell::command;
use well_known::annotations::RESTART;

use super::{missing, node};
use crate::cluster::{CachedCluster, Lookup};
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Labels, Object, ObjectRef};
use crate::text;
use context::{PodContext, Role, Run};
pub(super) use crash::REPEATING_ERROR;
pub(crate) use references::{check_next_start, configuration};

/// A pod that has not started after this long needs attention, even without an error.
const START_TIMEOUT_SECONDS: i64 = 120;

/// How long a readiness gate may stay false before it needs attention.
const READINESS_GATE_GRACE_SECONDS: i64 = 30;

/// How long a `postStart` hook may run before it needs attention.
const HOOK_GRACE_SECONDS: i64 = 60;

/// Maximum number of containers that [`inspect`] reads the log and the configuration of.
const MAX_INSPECTED_CONTAINERS: usize = 8;

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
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
    // The exit code of a shell is that of the last command that its user has typed.
    let is_shell = object.controller().is_none()
        && pod.spec.containers.iter().any(|container| container.tty == Some(true));
    if phase == "Failed" && is_shell {
        return Assessment::new(
            "its session has ended",
            failure(&pod).into_iter().map(Finding::intended),
        );
    }
    if phase == "Failed" {
        return Assessment::new("terminated with an error", failure(&pod));
    }
    if RESTART.get(object).is_some() && has_completed(&pod) {
        return Assessment::healthy("completed");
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

/// Returns whether all regular containers have exited successfully.
fn has_completed(pod: &PodContext) -> bool {
    let regular = pod.containers().filter(|container| container.role == Role::Regular);
    let succeeded =
        regular.filter(|container| container.terminated().is_some_and(|exit| exit.exit_code == 0));
    succeeded.count() == pod.spec.containers.len()
}

/// Returns the mistakes in a pod's spec, and what its ready containers are failing at.
pub(super) fn inspect(cluster: &CachedCluster, object: &Object) -> Vec<Finding> {
    let pod = PodContext::new(cluster, object, object.status());
    let mut findings = Vec::new();

    for container in pod.containers().take(MAX_INSPECTED_CONTAINERS) {
        findings.extend(mistakes::find(&container));
        if container.status.ready
            && container.running_since().is_some()
            && container.role != Role::Init
        {
            findings.extend(crash::ongoing_error(&container));
        }
    }

    findings
}

/// Returns what the log of a ready pod shows it to be failing at.
pub(super) fn ongoing_error(cluster: &CachedCluster, object: &Object) -> Option<Finding> {
    let pod = PodContext::new(cluster, object, object.status());
    let running = pod.containers().filter(|container| container.running_since().is_some());
    running.take(MAX_INSPECTED_CONTAINERS).find_map(|container| crash::ongoing_error(&container))
}

/// Explains the failure of a Job's pod that has been deleted, from the logs that its node has kept.
pub(super) fn explain_deleted(
    cluster: &CachedCluster,
    job: &Object,
    name: &str,
) -> Option<Finding> {
    if !cluster.get(&job.reference.sibling::<Pod>(name)).is_missing() {
        return None;
    }

    let mut pod: Value = job.field(&["spec", "template"]);
    let statuses = |list: &str| -> Value {
        let containers = pod["spec"][list].as_array().into_iter().flatten();
        containers.map(|container| json!({"name": container["name"]})).collect()
    };
    let status = json!({
        "initContainerStatuses": statuses("initContainers"),
        "containerStatuses": statuses("containers"),
    });
    let owner =
        json!({"apiVersion": "batch/v1", "kind": "Job", "name": job.name(), "controller": true});

    pod["status"] = status;
    pod["metadata"] = json!({
        "namespace": job.namespace(), "name": name,
        "labels": job.field::<Labels>(&["spec", "template", "metadata", "labels"]),
        "ownerReferences": [owner],
    });
    let object = cluster.add_deleted_pod(&pod)?;
    let pod = PodContext::new(cluster, &object, object.status());

    pod.containers().take(MAX_INSPECTED_CONTAINERS).find_map(|container| {
        let log = container.read_log(Run::Exited);
        let has_error = log::error_lines(&log).iter().any(log::Line::is_error);
        let is_last =
            pod.spec.containers.last().is_some_and(|last| last.name == container.spec.name);
        if !has_error && !is_last {
            return None;
        }

        crash::interpret(&container, Run::Exited).or_else(|| {
            let cause = format!("{container} failed{}.", log::quoted_headline(cluster, &log));
            let finding = (pod.finding("ContainerFailed", cause).log_tail(&log, None))
                .fixes(crash::leads(&container, &log))
                .fix("Read the whole log", context::logs_command(&container.exit_log()));
            (!log.trim().is_empty()).then_some(finding)
        })
    })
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
        hanging_hook,
        stalled,
    ];
    let mut results = stages.iter().map(|check| check(pod));
    results.find(|findings| !findings.is_empty()).unwrap_or_default()
}

/// Explains a pod in the phase `Failed`.
fn failure(pod: &PodContext) -> Vec<Finding> {
    let message = pod.status.message.as_deref().unwrap_or_default();

    let finding = match pod.status.reason.as_deref() {
        Some("Evicted") => eviction(pod, message),
        Some("DeadlineExceeded") => pod
            .finding("DeadlineExceeded", "The pod ran longer than its activeDeadlineSeconds.")
            .fixes([pod.owner.edit("Raise activeDeadlineSeconds")]),
        Some(reason) => pod
            .finding(
                "PodRejected",
                format!(
                    "The node rejected or stopped the pod ({reason}): {}.",
                    text::clause(message.trim_start_matches("Pod was rejected: "))
                ),
            )
            .fixes([pod.owner.edit("Change what the node objects to, or use another node")]),
        None => match container::check_all(pod) {
            findings if !findings.is_empty() => return findings,
            _ => pod
                .finding("PodFailed", "The pod failed without reporting a reason.")
                .fix("Inspect the pod", command::describe(&pod.object.reference)),
        },
    };

    vec![finding.status(message)]
}

fn eviction(pod: &PodContext, message: &str) -> Finding {
    let first_sentence = message.split(". ").next().unwrap_or_default();
    let cause = format!("The node evicted the pod: {}.", text::clause(first_sentence));
    let finding = pod.finding("Evicted", cause);

    if let Some(volume) = text::between(message, "EmptyDir volume \"", "\"") {
        return finding.fixes([pod.owner.raise_size_limit(volume)]);
    }

    let fix = if message.contains("ephemeral") {
        "Raise the ephemeral-storage request and limit, or write to a persistent volume"
    } else {
        "Raise the pod's request and limit for that resource, or use less of it"
    };
    finding.fixes([pod.owner.edit(fix)])
}

/// Reports that `pod` waits for the data of the PersistentVolume `volume`.
pub(super) fn waits_for_volume_data(
    cluster: &CachedCluster,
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
            .advice("If the volume has a backup, bring that back with 'ironclad volume restore'")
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
    // After a reboot or a restore, a pod needs a new sandbox in the phase `Running`.
    if pod.containers().any(|container| container.running_since().is_some()) {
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
        let advice = certificate_signer(pod, &event.message).map_or(advice.to_owned(), |signer| {
            format!("Check that a controller signs for {signer:?}, and see 'kubectl describe podcertificaterequests'")
        });
        Some(pod.finding(&event.reason, cause).events([event]).advice(advice))
    });

    Vec::from_iter(finding)
}

/// Returns the signer of the pod certificate in the volume that an Event's `message` names.
fn certificate_signer<'a>(pod: &'a PodContext, message: &str) -> Option<&'a str> {
    let mut volumes = pod.spec.volumes.iter().flatten();
    let volume = volumes.find(|volume| message.contains(&format!("volume {:?}", volume.name)))?;
    let mut sources = volume.projected.as_ref()?.sources.iter().flatten();
    sources.find_map(|source| Some(source.pod_certificate.as_ref()?.signer_name.as_str()))
}

fn readiness_gates(pod: &PodContext) -> Vec<Finding> {
    let conditions = pod.object.conditions();
    let is_true = |name: &str| conditions.iter().any(|c| c.type_ == name && c.is_true());
    let mut gates = pod.spec.readiness_gates.iter().flatten().map(|gate| &gate.condition_type);

    let closed = gates.find(|gate| !is_true(gate)).filter(|_| is_true("ContainersReady"));
    let finding = closed.map(|gate| {
        pod.finding("ReadinessGate", format!("The readiness gate {gate:?} is not true."))
            .progressing_if(pod.is_younger_than(READINESS_GATE_GRACE_SECONDS))
            .status(pod.object.condition("Ready").unwrap_or_default())
            .advice("Check the controller that sets this condition")
            .fixes([pod.owner.edit("Remove the gate")])
    });

    Vec::from_iter(finding)
}

/// Reports a container that does not count as started, because its `postStart` hook still runs.
fn hanging_hook(pod: &PodContext) -> Vec<Finding> {
    let findings = pod.containers().filter_map(|container| {
        container.spec.lifecycle.as_ref()?.post_start.as_ref()?;
        let start = container.last_event("Started", "").or(container.last_event("Created", ""))?;

        let cause =
            format!("{container} does not count as started until its postStart hook returns.");
        let finding = (pod.finding("PostStartHookFailed", cause))
            .progressing_if(start.age_seconds < HOOK_GRACE_SECONDS)
            .events([start])
            .fixes([pod.owner.edit("Make lifecycle.postStart exit, or remove it")]);
        (container.status.started != Some(true)).then_some(finding)
    });

    findings.collect()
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
        .progressing_if(pod.is_younger_than(START_TIMEOUT_SECONDS))
        .events(last_event)
        .fix("Inspect the pod", command::describe(&pod.object.reference))
        .fix("Check the node's components, on its host", command!("sudo ironclad status"));
    vec![finding]
}
