//! Assesses nodes: readiness, pressure, and drains that cannot finish.

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use shell::command;
use well_known::annotations::WIREGUARD;
use well_known::wireguard::{NodeState, Phase};

use super::{disruption, host, upgrade};
use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding};
use crate::node_conditions::{NODE_FAULTS, TUNNEL_UNAVAILABLE};
use crate::object::{Condition, Object, ObjectRef};
use crate::text;

pub(super) fn assess(cluster: &CachedCluster, node: &Object) -> Assessment {
    let mut summary = if node.is_ready() { "ready" } else { "not ready" }.to_owned();
    let mut findings = problems(cluster, node);
    findings.extend(encryption_problems(cluster, node));
    findings.extend(missing_tunnel(node));
    findings.extend(upgrade::of_node(cluster, node));

    if is_cordoned(node) {
        summary.push_str(", and cordoned");
        findings.extend(disruption::blocked_drain(cluster, node));
    }

    Assessment::new(summary, findings)
}

pub(super) fn is_cordoned(node: &Object) -> bool {
    node.field(&["spec", "unschedulable"])
}

/// Returns the findings that a pod inherits from a node. A blocked drain is not among them.
pub(super) fn outage(cluster: &CachedCluster, name: &str) -> Vec<Finding> {
    let node = cluster.get(&ObjectRef::new::<Node>("", name)).found();
    node.map(|node| problems(cluster, &node)).unwrap_or_default()
}

/// Returns what the node's conditions report.
pub(super) fn problems(cluster: &CachedCluster, node: &Object) -> Vec<Finding> {
    if !node.is_ready() {
        let finding = host::full_store_disk(cluster, node.name())
            .or_else(|| host::slow_disk(cluster, node.name()))
            .or_else(|| host::failed_node_agent(cluster, node.name()))
            .unwrap_or_else(|| not_ready(cluster, node));
        return vec![finding.progressing_if(host::is_rebooting(cluster, node.name()))];
    }

    let conditions = node
        .conditions()
        .into_iter()
        .filter(|condition| condition.is_true() && condition.type_ != TUNNEL_UNAVAILABLE);
    let findings = conditions.filter_map(|condition| {
        if condition.type_ == "DiskPressure"
            && let Some(finding) = host::full_store_disk(cluster, node.name())
        {
            return Some(finding);
        }

        fault(node, &condition)
    });

    findings.collect()
}

/// Reports an API server that may not reach the node. The node's pods are not affected.
fn missing_tunnel(node: &Object) -> Option<Finding> {
    let condition = node.condition(TUNNEL_UNAVAILABLE)?;
    if condition.is_true() && node.is_ready() { fault(node, &condition) } else { None }
}

/// Explains a condition that is true, if that is a fault.
fn fault(node: &Object, condition: &Condition) -> Option<Finding> {
    let fault = NODE_FAULTS.iter().find(|fault| fault.condition == condition.type_)?;
    let cause = format!("{} {}.", node.reference, fault.predicate);
    let finding = Finding::new(fault.condition, &node.reference, cause);
    Some(finding.degraded().status(condition).advice(fault.advice))
}

/// Returns what a ready node reports about WireGuard.
fn encryption_problems(cluster: &CachedCluster, node: &Object) -> Vec<Finding> {
    let state = node.annotation(WIREGUARD).and_then(|text| NodeState::parse(&text));
    let Some(mut state) = state.filter(|_| node.is_ready()) else { return Vec::new() };

    // A node that is down has a finding of its own, unless it holds up the switch-over.
    if state.phase == Phase::Enforced {
        let is_ready = |name: &String| {
            cluster
                .get(&ObjectRef::new::<Node>("", name))
                .found()
                .is_some_and(|node| node.is_ready())
        };
        state.unreachable.retain(is_ready);
        state.without_key.retain(is_ready);
    }

    let findings = state.problems().into_iter().map(|problem| {
        let cause = format!("{} reports: {}.", node.reference, problem.cause);
        Finding::new("PodEncryption", &node.reference, cause).degraded().advice(problem.advice)
    });
    findings.collect()
}

fn not_ready(cluster: &CachedCluster, node: &Object) -> Finding {
    let this = &node.reference;
    if let Some(finding) = host::revoked_certificates(cluster, this) {
        return finding;
    }

    let ready = node.condition("Ready");
    let cause = match &ready {
        Some(ready) if ready.status == "False" => {
            let detail = if ready.message.is_empty() { &ready.reason } else { &ready.message };
            format!("{this} reports that it is not ready: {}.", text::clause(detail))
        }
        _ => format!("{this} is not reporting: its host, node agent or network is down."),
    };

    let conditions: Vec<NodeCondition> = node.field(&["status", "conditions"]);
    let since =
        conditions.into_iter().find(|c| c.type_ == "Ready").and_then(|c| c.last_transition_time);

    Finding::new("NodeNotReady", this, cause + &host::quorum_margin(cluster, node.name()))
        .status(ready.map_or("No Ready condition".to_owned(), |ready| ready.to_string()))
        .status(
            since
                .map(|time| format!("Became NotReady {}", cluster.ago(time.0)))
                .unwrap_or_default(),
        )
        .fix("Check the node's components, on its host", command!("sudo ironclad status"))
        .fix(
            "If the host and the local volumes on it are lost for good, remove the node",
            command!("sudo ironclad node delete {}", node.name()),
        )
}
