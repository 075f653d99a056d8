//! Critical pod preemption: selects the pods to evict so that a critical pod can be admitted.
//!
//! Upstream: `pkg/kubelet/preemption`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::admission::{InsufficientResource, is_active};
use super::eviction::is_critical;
use super::resources::{QosClass, pod_request, qos_class};
use super::uid;

/// The status reason of a preempted pod.
pub const REASON: &str = "Preempting";

/// The status message of a preempted pod.
pub const MESSAGE: &str = "Preempted in order to admit critical pod";

/// The amount of each resource that still has to be freed.
type AdmissionRequirements = Vec<(String, i64)>;

/// Evicting all eligible pods would not free enough for a critical pod.
#[derive(Debug, thiserror::Error)]
#[error(
    "preemption: error finding a set of pods to preempt: no set of running pods found to reclaim \
     resources: [{}]",
    format_requirements(.missing)
)]
pub struct PreemptionError {
    missing: AdmissionRequirements,
}

fn format_requirements(requirements: &AdmissionRequirements) -> String {
    let entries =
        requirements.iter().map(|(resource, amount)| format!("(res: {resource}, q: {amount}), "));
    entries.collect()
}

/// Returns what is still needed after evicting `pods`.
fn subtract_requests(needed: &AdmissionRequirements, pods: &[&Arc<Pod>]) -> AdmissionRequirements {
    let remaining = |(resource, amount): &(String, i64)| {
        let freed: i64 = pods.iter().map(|pod| pod_request(pod, resource)).sum();
        (resource.clone(), amount - freed)
    };
    needed.iter().map(remaining).filter(|(_, amount)| *amount > 0).collect()
}

/// Returns the sum of the squared fractions of each requirement that would remain after evicting
/// `pod`.
fn distance(needed: &AdmissionRequirements, pod: &Pod) -> f64 {
    let squared_fraction = |(resource, amount): &(String, i64)| {
        let remaining = (amount - pod_request(pod, resource)).max(0);
        (remaining as f64 / *amount as f64).powi(2)
    };
    needed.iter().map(squared_fraction).sum()
}

/// Greedily picks the pods that come closest to the requirements, preferring smaller pods on a tie.
fn select_by_distance(
    mut pods: Vec<&Arc<Pod>>,
    mut needed: AdmissionRequirements,
) -> Vec<&Arc<Pod>> {
    let mut chosen = Vec::new();
    while !needed.is_empty() {
        let size = |pod: &Pod| (pod_request(pod, "memory"), pod_request(pod, "cpu"));
        let best = pods.iter().enumerate().min_by(|(_, a), (_, b)| {
            let by_distance = distance(&needed, a).total_cmp(&distance(&needed, b));
            by_distance.then_with(|| size(a).cmp(&size(b))).then_with(|| uid(a).cmp(uid(b)))
        });

        let Some((index, _)) = best else { break };
        chosen.push(pods.swap_remove(index));
        needed = subtract_requests(&needed, &chosen[chosen.len() - 1..]);
    }

    chosen
}

/// Returns the pods to preempt for a critical pod: as few as possible, from the lowest QoS classes
/// possible.
///
/// # Errors
/// If evicting all eligible pods would not free enough.
pub fn select_victims(
    pod: &Pod,
    others: &[Arc<Pod>],
    insufficient: &[InsufficientResource],
) -> Result<Vec<Arc<Pod>>, PreemptionError> {
    let needed: AdmissionRequirements =
        insufficient.iter().map(|s| (s.resource.clone(), s.missing())).collect();
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let is_preemptable = |other: &&Arc<Pod>| {
        is_active(other) && (!is_critical(other) || priority(other) < priority(pod))
    };
    let pods: Vec<&Arc<Pod>> = others.iter().filter(is_preemptable).collect();
    let missing = subtract_requests(&needed, &pods);

    if !missing.is_empty() {
        return Err(PreemptionError { missing });
    }

    let pods_in_class = |class: QosClass| -> Vec<&Arc<Pod>> {
        let is_in_class =
            |pod: &&&Arc<Pod>| pod.spec.as_ref().is_some_and(|spec| qos_class(spec) == class);
        pods.iter().filter(is_in_class).copied().collect()
    };

    let best_effort = pods_in_class(QosClass::BestEffort);
    let burstable = pods_in_class(QosClass::Burstable);

    // Evict Guaranteed pods only for what all lower classes together cannot free.
    let lower = [best_effort.clone(), burstable.clone()].concat();
    let guaranteed =
        select_by_distance(pods_in_class(QosClass::Guaranteed), subtract_requests(&needed, &lower));
    let rest = subtract_requests(&needed, &[best_effort.clone(), guaranteed.clone()].concat());
    let burstable = select_by_distance(burstable, rest);
    let chosen = [burstable, guaranteed].concat();
    let best_effort = select_by_distance(best_effort, subtract_requests(&needed, &chosen));

    Ok([best_effort, chosen].concat().into_iter().cloned().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::admission::insufficient_resources;
    use crate::pod::node_info::NodeInfo;

    /// Builds a pod that requests `memory` Mi. A Guaranteed pod also has that limit.
    fn pod(name: &str, class: &str, memory: i64, priority: i32) -> Arc<Pod> {
        let amounts = json!({"cpu": "100m", "memory": format!("{memory}Mi")});
        let resources = match class {
            "guaranteed" => json!({"requests": amounts, "limits": amounts}),
            "burstable" => json!({"requests": amounts}),
            _ => Value::Null,
        };

        let containers = json!([{"name": "c", "resources": resources}]);
        let metadata = json!({"name": name, "uid": name});
        let spec = json!({"containers": containers, "priority": priority});
        Arc::new(client::json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    #[test]
    fn lowest_qos_pods_are_preempted_first() {
        let others = [
            pod("g1", "guaranteed", 400, 0),
            pod("b1", "burstable", 200, 0),
            pod("b2", "burstable", 100, 0),
            pod("b3", "burstable", 250, 0),
            pod("e1", "besteffort", 0, 0),
            pod("system", "burstable", 50, 2_000_000_000),
        ];

        let cases = [
            // The requested Mi and the expected victims, on a full node with 1000 Mi.
            (50, "b2"),
            (90, "b2"),
            (190, "b1"),
            (240, "b3"),
            (500, "b3 b1 b2"),
            (700, "b3 b2 g1"),
            (1001, "no set"),
        ];

        let node = NodeInfo { allocatable: [4000, 1000 << 20, 1 << 40], ..NodeInfo::default() };
        for (requested, want) in cases {
            let new = pod("new", "burstable", requested, 2_000_000_000);
            let insufficient = insufficient_resources(&new, &others, None, &node);
            let found = match select_victims(&new, &others, &insufficient) {
                Ok(found) => found.iter().map(|pod| uid(pod)).collect::<Vec<_>>().join(" "),
                Err(error) => error.to_string(),
            };

            assert!(
                found == want || (want == "no set" && found.contains(want)),
                "{requested}: {found}"
            );
        }
    }

    #[test]
    fn any_pod_frees_a_pod_slot() {
        let others = [pod("b", "burstable", 1, 0), pod("e", "besteffort", 0, 0)];
        let node =
            NodeInfo { allocatable: [4000, 1 << 30, 1 << 40], max_pods: 2, ..NodeInfo::default() };
        let new = pod("new", "besteffort", 0, 2_000_001_000);
        let insufficient = insufficient_resources(&new, &others, None, &node);
        let found = select_victims(&new, &others, &insufficient).unwrap();
        assert_eq!(found.iter().map(|pod| uid(pod)).collect::<Vec<_>>(), ["e"]);
    }
}
