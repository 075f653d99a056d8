//! Who makes room on the node for a pod that the cluster cannot do without.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::admission::{Shortage, holds, request};
use super::eviction::is_critical;
use super::resources::{Qos, qos};
use super::uid;

/// What is said of a pod that makes room.
pub const REASON: &str = "Preempting";
/// The same as a sentence.
pub const MESSAGE: &str = "Preempted in order to admit critical pod";

/// What is still to be freed: which resource, and how much.
type Lack = Vec<(String, i64)>;

fn less(lack: &Lack, pods: &[&Arc<Pod>]) -> Lack {
    let left = |(resource, amount): &(String, i64)| {
        let freed: i64 = pods.iter().map(|pod| request(pod, resource)).sum();
        (resource.clone(), amount - freed)
    };
    lack.iter().map(left).filter(|(_, amount)| *amount > 0).collect()
}

/// How far a pod's going leaves us from what is lacking: each resource counts by its part that is still missing.
fn distance(lack: &Lack, pod: &Pod) -> f64 {
    let part = |(resource, amount): &(String, i64)| {
        let left = (amount - request(pod, resource)).max(0);
        (left as f64 / *amount as f64).powi(2)
    };
    lack.iter().map(part).sum()
}

/// The fewest pods that free what is lacking, and of those that free as much, the smallest.
fn choose(mut pods: Vec<&Arc<Pod>>, mut lack: Lack) -> Vec<&Arc<Pod>> {
    let mut chosen = Vec::new();
    while !lack.is_empty() {
        let size = |pod: &Pod| (request(pod, "memory"), request(pod, "cpu"));
        let best = pods.iter().enumerate().min_by(|(_, a), (_, b)| {
            let by_distance = distance(&lack, a).total_cmp(&distance(&lack, b));
            by_distance.then_with(|| size(a).cmp(&size(b))).then_with(|| uid(a).cmp(uid(b)))
        });
        let Some((at, _)) = best else { break };
        chosen.push(pods.swap_remove(at));
        lack = less(&lack, &chosen[chosen.len() - 1..]);
    }
    chosen
}

/// The pods that have to go so that a critical pod gets what it lacks: as few as can be, and those that were promised least.
///
/// # Errors
/// When even without all that may go there is not enough.
pub fn victims(
    pod: &Pod,
    others: &[Arc<Pod>],
    short: &[Shortage],
) -> Result<Vec<Arc<Pod>>, String> {
    let lack: Lack = short.iter().map(|s| (s.resource.clone(), s.missing())).collect();
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let may_go = |other: &&Arc<Pod>| {
        holds(other) && (!is_critical(other) || priority(other) < priority(pod))
    };
    let pods: Vec<&Arc<Pod>> = others.iter().filter(may_go).collect();
    let missing = less(&lack, &pods);
    if !missing.is_empty() {
        let names = |(of, amount): &(String, i64)| format!("(res: {of}, q: {amount}), ");
        let missing: String = missing.iter().map(names).collect();
        return Err(format!(
            "preemption: error finding a set of pods to preempt: no set of running pods found to reclaim resources: \
             [{missing}]"
        ));
    }
    let of = |class: Qos| -> Vec<&Arc<Pod>> {
        let own = |pod: &&&Arc<Pod>| pod.spec.as_ref().is_some_and(|spec| qos(spec) == class);
        pods.iter().filter(own).copied().collect()
    };
    let (best_effort, burstable) = (of(Qos::BestEffort), of(Qos::Burstable));
    // Those promised most go only for what all others together cannot free.
    let lower = [best_effort.clone(), burstable.clone()].concat();
    let guaranteed = choose(of(Qos::Guaranteed), less(&lack, &lower));
    let rest = less(&lack, &[best_effort.clone(), guaranteed.clone()].concat());
    let burstable = choose(burstable, rest);
    let chosen = [burstable, guaranteed].concat();
    let best_effort = choose(best_effort, less(&lack, &chosen));
    Ok([best_effort, chosen].concat().into_iter().cloned().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::admission::shortages;
    use crate::pod::runtime_config::NodeFacts;

    /// A pod of so much memory in Mi: limited to that where it is guaranteed.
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
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    #[test]
    fn those_that_were_promised_least_make_room() {
        let others = [
            pod("g1", "guaranteed", 400, 0),
            pod("b1", "burstable", 200, 0),
            pod("b2", "burstable", 100, 0),
            pod("b3", "burstable", 250, 0),
            pod("e1", "besteffort", 0, 0),
            pod("system", "burstable", 50, 2_000_000_000),
        ];
        let cases = [
            // Wanted, and who goes, of 1000 Mi in all.
            (50, "b2"),
            (90, "b2"),
            (190, "b1"),
            (240, "b3"),
            (500, "b3 b1 b2"),
            (700, "b3 b2 g1"),
            (1001, "no set"),
        ];
        let node = NodeFacts { allocatable: [4000, 1000 << 20, 1 << 40], ..NodeFacts::default() };
        for (wanted, want) in cases {
            let new = pod("new", "burstable", wanted, 2_000_000_000);
            let short = shortages(&new, &others, None, &node);
            let found = match victims(&new, &others, &short) {
                Ok(found) => found.iter().map(|pod| uid(pod)).collect::<Vec<_>>().join(" "),
                Err(error) => error,
            };
            assert!(
                found == want || (want == "no set" && found.contains(want)),
                "{wanted}: {found}"
            );
        }
    }

    #[test]
    fn a_place_is_free_when_any_pod_goes() {
        let others = [pod("b", "burstable", 1, 0), pod("e", "besteffort", 0, 0)];
        let node = NodeFacts {
            allocatable: [4000, 1 << 30, 1 << 40],
            pods_max: 2,
            ..NodeFacts::default()
        };
        let new = pod("new", "besteffort", 0, 2_000_001_000);
        let short = shortages(&new, &others, None, &node);
        let found = victims(&new, &others, &short).unwrap();
        assert_eq!(found.iter().map(|pod| uid(pod)).collect::<Vec<_>>(), ["e"]);
    }
}
