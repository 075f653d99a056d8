//! Explains pods that have no node.

use std::collections::BTreeSet;
use std::rc::Rc;

use apimachinery::quantity::Quantity;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{
    Node, NodeSelectorRequirement, NodeSelectorTerm, NodeSpec, PersistentVolume,
    ResourceRequirements, Taint,
};
use serde_json::json;
use shell::command;

use super::context::PodContext;
use super::references;
use crate::command;
use crate::finding::{EvidenceSource, Finding, Fix};
use crate::object::{Condition, GroupKind, Labels, Object, ObjectRef, has_labels};
use crate::reader::SchedulingHint;
use crate::rules::ports::container_ports;
use crate::rules::{claims, node};
use crate::text;

/// How long a pod may wait for its first scheduling attempt before it needs attention.
const SCHEDULING_GRACE_SECONDS: i64 = 10;

/// A CPU request of this many cores was probably meant in millicores.
const IMPLAUSIBLE_CORES: i64 = 100;

/// Fragments of the scheduler's filter reasons, and what they mean. Later filters come first,
/// because the nodes that reached them are the ones that the pod was meant for.
const FILTER_REASONS: &[(&str, &str)] = &[
    ("cannot allocate", "no node has the devices that its ResourceClaims request"),
    ("existing pods anti-affinity", "the anti-affinity of other pods excludes it"),
    ("pod anti-affinity", "every eligible node runs a pod that its anti-affinity excludes"),
    ("pod affinity", "no eligible node runs a pod that its pod affinity requires"),
    ("topology spread", "every eligible node would violate its topology spread constraints"),
    ("PersistentVolume's node affinity", "its volume is on a node that cannot run it"),
    ("volume node affinity", "its volume is on a node that cannot run it"),
    ("ReadWriteOncePod", "another pod uses its ReadWriteOncePod claim"),
    ("Too many pods", "every eligible node has reached its pod limit"),
    ("free ports", "its host port is in use on every eligible node"),
    ("no nodes available", "the cluster has no nodes"),
];

pub(super) fn check(pod: &PodContext) -> Vec<Finding> {
    if let Some(gate) = pod.spec.scheduling_gates.iter().flatten().next() {
        // The test keeps the patch from removing another gate if the list has changed.
        let path = "/spec/schedulingGates/0";
        let removal =
            json!([{"op": "test", "path": path, "value": gate}, {"op": "remove", "path": path}]);
        let cause = format!("The scheduling gate {:?} holds the pod back.", gate.name);
        let finding = pod
            .finding("SchedulingGated", cause)
            .advice("Check the controller that should remove the gate")
            .fix(
                "If it is gone for good, remove the gate, which skips its checks",
                command::patch(&pod.object.reference, &removal),
            );
        return vec![finding];
    }

    let claims = references::claims(pod);
    if !claims.is_empty() {
        return claims;
    }

    let Some(condition) = pod.object.condition("PodScheduled") else {
        return Vec::from_iter(not_attempted(pod));
    };
    if let Some(node) = pod.status.nominated_node_name.as_ref().filter(|name| !name.is_empty()) {
        let cause = format!("The pod is waiting for preempted pods to leave {node}.");
        return vec![pod.finding("Preempting", cause).progressing_if(true).status(condition)];
    }

    if let Some(finding) = missing_volume_node(pod) {
        return vec![finding.status(condition)];
    }
    match node_outages(pod) {
        outages if outages.is_empty() => vec![unschedulable(pod, &condition)],
        outages => outages,
    }
}

fn not_attempted(pod: &PodContext) -> Option<Finding> {
    let is_recent = pod.is_younger_than(SCHEDULING_GRACE_SECONDS);
    let name = pod.spec.scheduler_name.as_deref().unwrap_or("default-scheduler");
    let cause = format!("The scheduler {name:?} has not tried to schedule the pod.");
    let finding = (pod.finding("SchedulerNotRunning", cause).progressing_if(is_recent))
        .status("The pod has no PodScheduled condition");

    if name == "default-scheduler" {
        let command = command!("ironclad cluster status");
        return (!is_recent).then(|| finding.fix("Check that the scheduler is running", command));
    }

    let fix = pod.owner.patch("Remove schedulerName", &json!({"schedulerName": null}));
    Some(finding.advice("Start that scheduler").fixes([fix]))
}

/// Reports a volume that is tied to one node, which does not exist.
fn missing_volume_node(pod: &PodContext) -> Option<Finding> {
    let claims =
        pod.spec.volumes.iter().flatten().filter_map(|volume| claims::claim_of(pod.object, volume));

    let mut claims = claims.filter_map(|claim| pod.cluster.get(&claim).found());
    claims.find_map(|claim| {
        let VolumeLocation { volume, key, value: node } = volume_location(pod, &claim)?;
        let nodes = pod.cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
        if nodes.is_empty()
            || nodes.iter().any(|other| other.metadata.labels.get(&key) == Some(&node))
        {
            return None;
        }

        let cause = format!(
            "The data of {} is at {key}={node}, and no node has that label any more.",
            claim.reference
        );
        let finding = Finding::new("VolumeNodeNotFound", &volume, cause)
            .advice("Join that node again")
            .advice(
                "If it is lost, restore the volume on another node with 'ironclad volume move \
                 CLAIM --from-backup --to NODE'",
            );
        Some(finding)
    })
}

/// A volume that is tied to the nodes with one label.
struct VolumeLocation {
    volume: ObjectRef,
    key: String,
    value: String,
}

fn volume_location(pod: &PodContext, claim: &Object) -> Option<VolumeLocation> {
    let name: String = claim.field(&["spec", "volumeName"]);
    let volumes = pod.cluster.list_if_allowed(&GroupKind::of::<PersistentVolume>(), "");
    let volume = volumes.iter().find(|volume| volume.name() == name)?;

    let terms: Vec<NodeSelectorTerm> =
        volume.field(&["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
    let [term] = &terms[..] else { return None };
    let requirement = term
        .match_expressions
        .as_ref()?
        .first()
        .filter(|requirement| requirement.operator == "In")?;
    let [value] = requirement.values.as_deref()? else { return None };

    let volume = volume.reference.clone();
    Some(VolumeLocation { volume, key: requirement.key.clone(), value: value.clone() })
}

/// Describes what the pod's spec or volumes require of the filter that `fragment` stands for.
fn requirement(pod: &PodContext, fragment: &str) -> Option<String> {
    let requirements: Vec<String> = match fragment {
        "pod affinity" => {
            let affinity = pod.spec.affinity.as_ref()?.pod_affinity.as_ref()?;
            let terms =
                affinity.required_during_scheduling_ignored_during_execution.iter().flatten();
            terms.filter_map(|term| Some(text::selector(term.label_selector.as_ref()?))).collect()
        }
        "node affinity" => {
            let affinity = pod.spec.affinity.as_ref()?.node_affinity.as_ref()?;
            let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
            let terms = required.node_selector_terms.iter();
            let all =
                terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields));
            let describe = |requirement: &NodeSelectorRequirement| {
                let values = requirement.values.as_deref().unwrap_or_default().join(",");
                format!("{} {} {values}", requirement.key, requirement.operator)
                    .trim_end()
                    .to_owned()
            };
            all.flatten().map(describe).collect()
        }
        "free ports" => {
            let ports = container_ports(&pod.spec).filter_map(|port| port.host_port);
            ports.map(|port| format!("hostPort {port}")).collect()
        }
        _ if fragment.ends_with("node affinity") => {
            let claims = pod.spec.volumes.iter().flatten();
            let claims = claims.filter_map(|volume| {
                pod.cluster.get(&claims::claim_of(pod.object, volume)?).found()
            });
            let locations = claims.filter_map(|claim| volume_location(pod, &claim));
            locations.map(|location| format!("{}={}", location.key, location.value)).collect()
        }
        _ => return None,
    };

    (!requirements.is_empty()).then(|| format!(" ({})", text::list(requirements)))
}

/// Returns the findings of the nodes, if all that match the pod's node selector are down.
fn node_outages(pod: &PodContext) -> Vec<Finding> {
    let selector = pod.spec.node_selector.clone().unwrap_or_default();
    let mut nodes = pod.cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
    nodes.retain(|node| has_labels(&node.metadata.labels, &selector));

    if nodes.iter().any(|node| node::problems(pod.cluster, node).is_empty()) {
        return Vec::new();
    }
    nodes.iter().flat_map(|node| node::outage(pod.cluster, node.name())).collect()
}

fn unschedulable(pod: &PodContext, condition: &Condition) -> Finding {
    let message = condition.message.split(" preemption:").next().unwrap_or_default();
    let message = message.trim_end_matches(" no new claims to deallocate,");
    let explanation = pod.cluster.explain_scheduling(pod.object);

    let mut finding = main_obstacle(pod, message)
        .status(message)
        .evidence(EvidenceSource::Scheduler, &explanation.rejections);

    // The scheduler's hints would work around a mistake that is better corrected.
    if !finding.fixes.is_empty() {
        return finding;
    }

    finding = finding.fixes(explanation.hints.iter().map(|hint| hint_fix(pod, hint)));
    if finding.fixes.is_empty() && !message.contains("no nodes available") {
        return finding.fixes([pod.owner.edit("Relax the pod's requests or constraints")]);
    }
    finding.fix("Add a node that can run the pod", command!("sudo ironclad token create"))
}

/// Returns a finding for the most telling reason in a `FailedScheduling` message.
fn main_obstacle(pod: &PodContext, message: &str) -> Finding {
    let finding = |why: &str| obstacle(pod, why);

    if message.contains("missing required label") {
        let constraints = pod.spec.topology_spread_constraints.iter().flatten();
        let keys = text::list(constraints.map(|constraint| &constraint.topology_key));
        return finding(&format!("nodes lack a label that it must be spread over ({keys})"))
            .fix("Label the nodes", command!("kubectl label node NODE KEY=VALUE"))
            .fixes([pod.owner.edit("Set whenUnsatisfiable to ScheduleAnyway")]);
    }
    if let Some((fragment, meaning)) =
        FILTER_REASONS.iter().find(|(fragment, _)| message.contains(fragment))
    {
        return finding(&format!("{meaning}{}", requirement(pod, fragment).unwrap_or_default()));
    }

    let scarce = message.split("Insufficient ").skip(1).filter_map(|rest| rest.split(' ').next());
    let scarce: Vec<_> = scarce.map(|resource| resource.trim_end_matches([',', '.'])).collect();
    if !scarce.is_empty() {
        return insufficient(pod, &scarce);
    }

    let nodes = pod.cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
    let selector = pod.spec.node_selector.clone().unwrap_or_default();
    let mut selected = nodes.iter().filter(|node| has_labels(&node.metadata.labels, &selector));
    let has_affinity = pod.spec.affinity.as_ref().is_some_and(|a| a.node_affinity.is_some());
    let is_mismatch = message.contains("node affinity/selector");

    if selected.clone().next().is_none()
        && !selector.is_empty()
        && (is_mismatch || !nodes.is_empty())
    {
        return unmatched_selector(pod, &selector, &nodes);
    }

    if is_mismatch && has_affinity {
        let terms = requirement(pod, "node affinity").unwrap_or_default();
        finding(&format!("no eligible node matches its node affinity{terms}"))
    } else if message.contains("were unschedulable")
        && selected.clone().any(|n| node::is_cordoned(n))
    {
        finding("the nodes that could run it are cordoned")
    } else if message.contains("untolerated taint") {
        let taint = selected.find_map(|node| untolerated_taint(pod, node.spec()));
        let Some(taint) = taint else { return finding("it does not tolerate the nodes' taints") };

        let value = taint.value.map(|value| format!("={value}")).unwrap_or_default();
        let key = taint.key;
        finding(&format!("it does not tolerate the taint {key:?} ({key}{value}:{})", taint.effect))
    } else {
        finding(text::clause(message))
    }
}

fn obstacle(pod: &PodContext, why: &str) -> Finding {
    pod.finding("Unschedulable", format!("The pod is unschedulable: {why}."))
}

fn insufficient(pod: &PodContext, resources: &[&str]) -> Finding {
    let nodes = pod.cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
    let is_offered = |resource: &str| {
        let amount =
            |node: &Rc<Object>| node.field::<Option<String>>(&["status", "allocatable", resource]);
        nodes.is_empty() || nodes.iter().filter_map(amount).any(|amount| amount != "0")
    };

    if let Some(resource) =
        resources.iter().find(|resource| resource.contains('/') && !is_offered(resource))
    {
        return obstacle(pod, &format!("it requests {resource}, which no node advertises"))
            .advice("Install the device plugin on the nodes that have the device")
            .fixes([pod.owner.edit("Remove it from the requests and limits")]);
    }

    let requests = text::list(resources.iter().map(|resource| match *resource {
        "cpu" => format!("{} CPU", request(pod, resource)),
        _ => format!("{} of {resource}", request(pod, resource)),
    }));
    let finding =
        obstacle(pod, &format!("it requests {requests}, more than any eligible node has free"));

    let cores = request(pod, "cpu").value();
    let is_unit_missing = resources.contains(&"cpu") && cores >= IMPLAUSIBLE_CORES;
    finding.fixes(
        is_unit_missing
            .then(|| pod.owner.edit(format!("Did you mean {cores}m? If so, add the unit"))),
    )
}

fn unmatched_selector(pod: &PodContext, selector: &Labels, nodes: &[Rc<Object>]) -> Finding {
    let finding = obstacle(
        pod,
        &format!("no eligible node matches its nodeSelector {}", text::labels(selector)),
    );
    let labels = nodes.iter().flat_map(|node| &node.metadata.labels).collect_set();
    let Some((key, value)) = selector.iter().find(|label| !labels.contains(label)) else {
        return finding;
    };

    let keys: BTreeSet<&str> = labels.iter().map(|(key, _)| key.as_str()).collect_set();
    let Some(similar_key) = text::near_miss(key, keys) else { return finding };
    let mut values =
        labels.iter().filter(|(key, _)| *key == similar_key).map(|(_, value)| value.as_str());
    let similar_value = text::near_miss(value, values.clone());

    let fix = similar_value.map(|similar_value| {
        let patch = json!({"nodeSelector": {key: null, similar_key: similar_value}});
        pod.owner.patch(
            format!("Did you mean {similar_key}={similar_value}? If so, change the selector"),
            &patch,
        )
    });
    let example = similar_value.or(values.next()).unwrap_or_default();
    finding.spec(format!("A node has the label {similar_key}={example}")).fixes(fix)
}

fn untolerated_taint(pod: &PodContext, node: NodeSpec) -> Option<Taint> {
    let is_tolerated = |taint: &Taint| {
        pod.spec.tolerations.iter().flatten().any(|toleration| {
            toleration.key.as_ref().is_none_or(|key| *key == taint.key)
                && toleration.effect.as_ref().is_none_or(|effect| *effect == taint.effect)
                && (toleration.operator.as_deref() == Some("Exists")
                    || toleration.value == taint.value)
        })
    };

    node.taints?
        .into_iter()
        .find(|taint| taint.effect != "PreferNoSchedule" && !is_tolerated(taint))
}

/// Returns the pod's effective request for a resource.
fn request(pod: &PodContext, resource: &str) -> Quantity {
    let amount = |resources: &Option<ResourceRequirements>| {
        Quantity::parse(&resources.as_ref()?.requests.as_ref()?.get(resource)?.0).ok()
    };

    let (sidecars, init): (Vec<_>, Vec<_>) =
        pod.spec.init_containers.iter().flatten().partition(|c| c.restart_policy.is_some());
    let concurrent = pod.spec.containers.iter().chain(sidecars);
    let sum =
        concurrent.filter_map(|container| amount(&container.resources)).reduce(Quantity::plus);

    let candidates =
        init.iter().map(|c| amount(&c.resources)).chain([sum, amount(&pod.spec.resources)]);
    let largest = candidates.flatten().max_by_key(|quantity| quantity.milli_value());
    largest.unwrap_or(Quantity::ZERO)
}

/// Returns whether a node label gives the node rights, or states a fact on which others rely.
fn is_reserved_label(key: &str) -> bool {
    match key.strip_prefix("node-role.kubernetes.io/") {
        Some(role) => ["control-plane", "master"].contains(&role),
        None => key.contains("kubernetes.io/") || key.contains("ironclad.io/"),
    }
}

/// Turns one of the scheduler's hints into a fix with a command.
fn hint_fix(pod: &PodContext, hint: &SchedulingHint) -> Fix {
    let SchedulingHint { change, node } = hint;
    let description = format!("To use {node}, {change}");
    let patching = |command, patch| {
        crate::command::Remedy::patching(command, &ObjectRef::new::<Node>("", node), &patch)
    };

    if change.starts_with("kubectl uncordon") {
        let command = command!("ironclad node uncordon {}", node);
        Fix::new(
            format!("Uncordon {node}"),
            patching(command, json!({"spec": {"unschedulable": null}})),
        )
    } else if change.starts_with("label the node: ")
        && let Some((key, value)) =
            change.rsplit(' ').next().and_then(|label| label.split_once('='))
    {
        if is_reserved_label(key) {
            return pod.owner.edit(format!("To use {node}, change the nodeSelector"));
        }
        Fix::new(
            format!("If {node} qualifies, and no pod needs the label's current value, label it"),
            patching(
                command!("kubectl label node {} {}={} --overwrite", node, key, value),
                json!({"metadata": {"labels": {key: value}}}),
            ),
        )
    } else if let Some(resource) = text::between(change, "reduce the ", " request") {
        pod.owner.set_resources(description, command!("--requests={}=AMOUNT", resource))
    } else {
        pod.owner.edit(description)
    }
}
