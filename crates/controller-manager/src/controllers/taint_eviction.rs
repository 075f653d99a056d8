//! The taint eviction controller: deletes pods that do not tolerate their node's NoExecute taints,
//! and marks pods on unreachable nodes as not ready.
//!
//! Upstream: `pkg/controller/tainteviction`.

use std::sync::Arc;
use std::time::Duration;

use client::scheduling_helpers::tolerates;
use client::{Action, Cache, Controller, EventType, Key, Patch, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint};
use serde_json::json;

use super::node_lifecycle::{
    UNREACHABLE, is_marked_down, no_execute_taints, ready_status, timed_no_execute_taints,
};
use crate::pod_control::{condition, mark_disruption_target, node_name_of};
use crate::slim_pod::Pod;

/// Upstream's default toleration of an unreachable node. A pod with a longer one has asked to stay.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// A pod, its node, and the node's active NoExecute taints.
#[derive(Debug)]
pub struct TaintEvictionState {
    pod: Arc<Pod>,
    node: Arc<Node>,
    taints: Vec<Taint>,
}

/// Indexes nodes that are unreachable or have NoExecute taints by name. Other nodes need no
/// attention.
pub fn index_unhealthy_nodes(node: &Node) -> Vec<String> {
    let unhealthy = ready_status(node) == "Unknown" || no_execute_taints(node).next().is_some();
    node.metadata.name.iter().filter(|_| unhealthy).cloned().collect()
}

/// Evicts pods because of NoExecute taints.
#[derive(Debug)]
pub struct TaintEvictionController;

impl Controller for TaintEvictionController {
    const NAME: &'static str = "taint-eviction";
    type State = TaintEvictionState;
    const TRIGGERS: &'static [Trigger] = &[
        // Pods are filtered by the next trigger, which can look up their node in the cache.
        Trigger::own_if("Pod", |_| false),
        Trigger::keys("Pod", |cache, changed| {
            let node = changed.new_as::<Pod>().map_or("", node_name_of);
            let is_unhealthy = cache.count_by_index::<Node>("unhealthy", node) > 0;
            Vec::from_iter(is_unhealthy.then(|| changed.key.clone()))
        }),
        Trigger::keys("Node", |cache, changed| {
            let taints = |node: Option<&Node>| {
                node.map(|n| {
                    let taints = n.spec.as_ref().and_then(|s| s.taints.clone());
                    (taints, ready_status(n).to_owned(), is_marked_down(n))
                })
            };

            if taints(changed.old_as::<Node>()) == taints(changed.new_as::<Node>()) {
                return Vec::new();
            }

            let pods = cache.by_index::<Pod>("node", &changed.key.name);
            pods.iter().map(|pod| Key::from_meta(&pod.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<TaintEvictionState> {
        let pod = cache.get_by_key::<Pod>(key)?;
        let node =
            cache.by_index::<Node>("unhealthy", pod.spec.as_ref()?.node_name.as_deref()?).pop()?;
        let taints = timed_no_execute_taints(cache, &node);
        Some(TaintEvictionState { pod, node, taints })
    }

    fn reconcile(state: &TaintEvictionState, now: Timestamp) -> Plan {
        let pod = &*state.pod;
        let node = &*state.node;
        let mut plan = Plan::new();

        if ready_status(node) == "Unknown"
            && condition(pod, "Ready").is_some_and(|c| c.status == "True")
        {
            let transition_time = apimachinery::time::format(now);
            let patch = json!({"status": {"conditions": [
                {"type": "Ready", "status": "False", "lastTransitionTime": transition_time}
            ]}});
            plan = plan.push(Action::patch_status(pod, Patch::Strategic(patch)));
        }

        if pod.metadata.deletion_timestamp.is_some() {
            return plan;
        }

        let is_cut_short = is_marked_down(node) && may_leave_down_node(pod, &state.taints);
        match seconds_until_eviction(pod, &state.taints, now) {
            None => plan,
            Some(remaining) if remaining > 0 && !is_cut_short => {
                plan.requeue_after(Duration::from_secs(remaining.unsigned_abs()))
            }
            Some(_) => {
                let message = "Taint manager: deleting due to NoExecute taint";
                let event_message =
                    format!("Marking for deletion Pod {}", Key::from_meta(&pod.metadata));
                plan.push(Action::event(
                    pod,
                    EventType::Normal,
                    "TaintManagerEviction",
                    event_message,
                ))
                .push(mark_disruption_target(pod, "DeletionByTaintManager", message, None, now))
                .push(Action::delete(pod))
            }
        }
    }
}

/// Returns whether a pod need not wait out its toleration of a node that is known to be down.
///
/// That is a pod of a ReplicaSet or ReplicationController without a PersistentVolumeClaim. Others
/// may have state that a second instance could damage, or that cannot follow them.
fn may_leave_down_node(pod: &Pod, taints: &[Taint]) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let Some(taint) = taints.iter().find(|taint| taint.key == UNREACHABLE) else { return false };

    let is_replica = pod.metadata.owner_references.iter().flatten().any(|owner| {
        owner.controller == Some(true)
            && ["ReplicaSet", "ReplicationController"].contains(&owner.kind.as_str())
    });
    let has_claim =
        spec.volumes.iter().flatten().any(|volume| volume.persistent_volume_claim.is_some());

    let mut tolerations = spec.tolerations.iter().flatten();
    let toleration =
        tolerations.find(|toleration| tolerates(std::slice::from_ref(toleration), taint));
    let seconds = toleration.and_then(|toleration| toleration.toleration_seconds);

    is_replica && !has_claim && seconds.is_some_and(|seconds| seconds <= DEFAULT_TOLERATION_SECONDS)
}

/// Returns the seconds until the pod must be evicted, or `None` if it tolerates all taints forever.
fn seconds_until_eviction(pod: &Pod, taints: &[Taint], now: Timestamp) -> Option<i64> {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or_default();
    let scheduled_at = condition(pod, "PodScheduled").and_then(|c| c.last_transition_time.as_ref());
    let scheduled_at = scheduled_at.or(pod.metadata.creation_timestamp.as_ref());

    let delays = taints.iter().filter_map(|taint| {
        let toleration = tolerations.iter().find(|t| tolerates(std::slice::from_ref(t), taint));
        let Some(toleration) = toleration else { return Some(0) };
        let seconds = toleration.toleration_seconds?;
        let since = taint.time_added.as_ref().map_or(now, |t| t.0);
        let since = scheduled_at.map_or(since, |scheduled_at| since.max(scheduled_at.0));

        Some((seconds - (now.as_second() - since.as_second())).max(0))
    });
    delays.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_state() -> TaintEvictionState {
        let taint =
            json!({"key": "gone", "effect": "NoExecute", "timeAdded": "1970-01-01T00:00:00Z"});
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let toleration = json!({"key": "gone", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"},
            "spec": {"nodeName": "n", "containers": [], "tolerations": [toleration]}});
        let node: Arc<Node> = client::json::from_value(node).unwrap();
        let taints = timed_no_execute_taints(&Cache::fake(), &node);

        TaintEvictionState { pod: client::json::from_value(pod).unwrap(), node, taints }
    }

    #[test]
    fn only_stateless_pods_leave_a_down_node_early() {
        let claim = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);

        for (reason, owner, volumes, seconds, is_evicted) in [
            ("NodeDown", "ReplicaSet", json!([]), Some(300), true),
            ("NodeStatusUnknown", "ReplicaSet", json!([]), Some(300), false),
            ("NodeDown", "StatefulSet", json!([]), Some(300), false),
            ("NodeDown", "ReplicaSet", claim, Some(300), false),
            ("NodeDown", "ReplicaSet", json!([]), Some(301), false),
            ("NodeDown", "ReplicaSet", json!([]), None, false),
        ] {
            let taint = json!({"key": UNREACHABLE, "effect": "NoExecute"});
            let node = json!({"spec": {"taints": [taint]},
                "status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": reason}]}});
            let reference = json!({"apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "o",
                "controller": true});
            let toleration = json!({"operator": "Exists", "tolerationSeconds": seconds});
            let pod = json!({"metadata": {"ownerReferences": [reference]},
                "spec": {"containers": [], "volumes": volumes, "tolerations": [toleration]}});

            let node: Arc<Node> = client::json::from_value(node).unwrap();
            let taints = timed_no_execute_taints(&Cache::fake(), &node);
            let state =
                TaintEvictionState { pod: client::json::from_value(pod).unwrap(), node, taints };

            let plan = TaintEvictionController::reconcile(&state, Timestamp::UNIX_EPOCH);
            assert_eq!(!plan.actions.is_empty(), is_evicted, "{reason} {owner} {seconds:?}");
        }
    }

    #[test]
    fn pod_is_evicted_after_toleration_seconds() {
        let transition_time = |s| Timestamp::from_second(s).unwrap();
        let state = new_state();
        assert_eq!(
            TaintEvictionController::reconcile(&state, transition_time(100)).requeue_after,
            Some(Duration::from_secs(200))
        );

        let lines: Vec<String> = TaintEvictionController::reconcile(&state, transition_time(301))
            .actions
            .iter()
            .map(ToString::to_string)
            .collect();

        assert_eq!(
            lines,
            ["event p TaintManagerEviction", "patch pods/status ns/p", "delete pods ns/p"]
        );

        assert_eq!(
            seconds_until_eviction(&Pod::default(), &state.taints, transition_time(100)),
            Some(0)
        );
    }
}
