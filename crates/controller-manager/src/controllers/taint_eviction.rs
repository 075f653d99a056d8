//! Evicts pods from nodes whose NoExecute taints they do not tolerate, and marks pods of lost nodes as not ready.

use std::sync::Arc;
use std::time::Duration;

use client::scheduling_helpers::tolerates;
use client::{Action, Cache, Controller, Key, Patch, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use serde_json::json;

use super::node_lifecycle::{evicting_taints, no_execute, ready_status};
use crate::pod_control::{condition, disrupted, node_of};

/// A pod and its node, with the taints that evict, each with the time since which it does.
#[derive(Debug)]
pub struct SeenPod {
    pod: Arc<Pod>,
    node: Arc<Node>,
    taints: Vec<Taint>,
}

/// Index function: the name of a node that is lost or has taints that evict. No other means anything to its pods.
pub fn troubled(node: &Node) -> Vec<String> {
    let troubled = ready_status(node) == "Unknown" || no_execute(node).next().is_some();
    node.metadata.name.iter().filter(|_| troubled).cloned().collect()
}

/// Evicts pods by taints.
#[derive(Debug)]
pub struct PodEviction;

impl Controller for PodEviction {
    const NAME: &'static str = "taint-eviction";
    type Seen = SeenPod;
    const WAKES: &'static [Wake] = &[
        // Only pods of troubled nodes, which it takes the cache to tell.
        Wake::own_if("Pod", |_| false),
        Wake::keys("Pod", |cache, changed| {
            let node = changed.new_as::<Pod>().map_or("", node_of);
            let is_troubled = cache.count_at::<Node>("troubled", node) > 0;
            Vec::from_iter(is_troubled.then(|| changed.key.clone()))
        }),
        Wake::keys("Node", |cache, changed| {
            let taints = |node: Option<&Node>| {
                node.map(|n| {
                    (n.spec.as_ref().and_then(|s| s.taints.clone()), ready_status(n).to_owned())
                })
            };
            if taints(changed.old_as::<Node>()) == taints(changed.new_as::<Node>()) {
                return Vec::new();
            }
            let pods = cache.find::<Pod>("node", &changed.key.name);
            pods.iter().map(|pod| Key::of(&pod.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<SeenPod> {
        let pod = cache.at::<Pod>(key)?;
        let node =
            cache.find::<Node>("troubled", pod.spec.as_ref()?.node_name.as_deref()?).pop()?;
        let taints = evicting_taints(&node);
        Some(SeenPod { pod, node, taints })
    }

    fn reconcile(seen: &SeenPod, now: Timestamp) -> Plan {
        let (pod, node) = (&*seen.pod, &*seen.node);
        let mut plan = Plan::new();
        if ready_status(node) == "Unknown"
            && condition(pod, "Ready").is_some_and(|c| c.status == "True")
        {
            let at = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let change = json!({"status": {"conditions": [
                {"type": "Ready", "status": "False", "lastTransitionTime": at}
            ]}});
            plan = plan.push(Action::patch(pod, "status", Patch::Strategic(change)));
        }
        if pod.metadata.deletion_timestamp.is_some() {
            return plan;
        }
        match stay_s(pod, &seen.taints, now) {
            None => plan,
            Some(left) if left > 0 => plan.requeue_after(Duration::from_secs(left.unsigned_abs())),
            Some(_) => {
                let message = "Taint manager: deleting due to NoExecute taint";
                let marking = format!("Marking for deletion Pod {}", Key::of(&pod.metadata));
                plan.push(Action::event(pod, "Normal", "TaintManagerEviction", marking))
                    .push(disrupted(pod, "DeletionByTaintManager", message, None, now))
                    .push(Action::delete(pod))
            }
        }
    }
}

/// Seconds for which the pod may stay; `None` for ever.
fn stay_s(pod: &Pod, taints: &[Taint], now: Timestamp) -> Option<i64> {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or_default();
    let came = condition(pod, "PodScheduled").and_then(|c| c.last_transition_time.as_ref());
    let came = came.or(pod.metadata.creation_timestamp.as_ref());
    let stays = taints.iter().filter_map(|taint| {
        let first = tolerations.iter().find(|t| tolerates(std::slice::from_ref(t), taint));
        let Some(first) = first else { return Some(0) };
        let seconds = first.toleration_seconds?;
        let since = taint.time_added.as_ref().map_or(now, |t| t.0);
        let since = came.map_or(since, |came| since.max(came.0));
        Some((seconds - (now.as_second() - since.as_second())).max(0))
    });
    stays.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen() -> SeenPod {
        let taint =
            json!({"key": "gone", "effect": "NoExecute", "timeAdded": "1970-01-01T00:00:00Z"});
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let toleration = json!({"key": "gone", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"},
            "spec": {"nodeName": "n", "containers": [], "tolerations": [toleration]}});
        let node: Arc<Node> = serde_json::from_value(node).unwrap();
        let taints = evicting_taints(&node);
        SeenPod { pod: serde_json::from_value(pod).unwrap(), node, taints }
    }

    #[test]
    fn a_pod_stays_as_long_as_it_tolerates() {
        let at = |s| Timestamp::from_second(s).unwrap();
        let seen = seen();
        assert_eq!(
            PodEviction::reconcile(&seen, at(100)).requeue_after,
            Some(Duration::from_secs(200))
        );
        let lines: Vec<String> = PodEviction::reconcile(&seen, at(301))
            .actions
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            lines,
            ["event p TaintManagerEviction", "patch pods/status ns/p", "delete pods ns/p"]
        );
        assert_eq!(stay_s(&Pod::default(), &seen.taints, at(100)), Some(0));
    }
}
