//! The TTL controller: annotates nodes with how long they may cache Secrets and ConfigMaps, based
//! on cluster size.
//!
//! Ironclad's node agent watches them instead, but other kubelets may use the annotation.
//!
//! Upstream: `pkg/controller/ttl`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

const TTL_ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";

/// Minimum node count, maximum node count and TTL in seconds. The ranges overlap to prevent
/// flapping.
const TTL_BOUNDARIES: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1000, 30), (900, 2000, 60), (1800, usize::MAX, 300)];

/// Minimum node age before it is annotated, so that nodes joining in bulk are not patched at every
/// boundary.
const MIN_NODE_AGE: SignedDuration = SignedDuration::from_secs(10);

/// The current index into `TTL_BOUNDARIES`.
#[derive(Debug, Default)]
struct CurrentBoundary(AtomicUsize);

/// A node and the cluster-wide TTL.
#[derive(Debug)]
pub struct NodeTtlState {
    node: Arc<Node>,
    ttl_s: u32,
}

/// Maintains the TTL annotation of nodes.
#[derive(Debug)]
pub struct TtlController;

/// Returns the boundary index for a node count, starting from the current index.
fn boundary_for(mut index: usize, nodes: usize) -> usize {
    while nodes > TTL_BOUNDARIES[index].1 {
        index += 1;
    }
    while nodes < TTL_BOUNDARIES[index].0 {
        index -= 1;
    }

    index
}

impl Controller for TtlController {
    const NAME: &'static str = "ttl";
    type State = NodeTtlState;

    // Periodic node status updates propagate a new TTL to every node.
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("Node")];

    fn observe(cache: &Cache, key: &Key) -> Option<NodeTtlState> {
        let node = cache.get_by_key::<Node>(key)?;
        let current = cache.extension_or_default::<CurrentBoundary>();
        let boundary = boundary_for(current.0.load(Ordering::Relaxed), cache.count::<Node>());
        current.0.store(boundary, Ordering::Relaxed);
        Some(NodeTtlState { node, ttl_s: TTL_BOUNDARIES[boundary].2 })
    }

    fn reconcile(state: &NodeTtlState, now: Timestamp) -> Plan {
        let created = state.node.metadata.creation_timestamp.as_ref();
        let remaining = created.map(|time| MIN_NODE_AGE - now.duration_since(time.0));
        if let Some(remaining) = remaining
            .and_then(|remaining| remaining.try_into().ok())
            .filter(|l| *l > Duration::ZERO)
        {
            return Plan::new().requeue_after(remaining);
        }

        let ttl = state.ttl_s.to_string();
        let annotations = state.node.metadata.annotations.as_ref();
        if annotations.and_then(|a| a.get(TTL_ANNOTATION)) == Some(&ttl) {
            return Plan::new();
        }

        let metadata = json!({"annotations": {TTL_ANNOTATION: ttl}});
        Plan::new().push(Action::merge(&*state.node, json!({ "metadata": metadata })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_boundaries_have_hysteresis() {
        let mut index = 0;
        let mut ttl_s = |nodes| {
            index = boundary_for(index, nodes);
            TTL_BOUNDARIES[index].2
        };

        let grown = [1, 100, 101, 500, 501, 5000].map(&mut ttl_s);
        assert_eq!(grown, [0, 0, 15, 15, 30, 300]);
        assert_eq!([1800, 1799, 450, 449, 90, 89].map(ttl_s), [300, 60, 30, 15, 15, 0]);
    }

    #[test]
    fn node_is_annotated_once() {
        let plan = |annotations: serde_json::Value| {
            let node = json!({"metadata": {"name": "n", "annotations": annotations}});
            let node = Arc::new(client::json::from_value(node).unwrap());
            let plan =
                TtlController::reconcile(&NodeTtlState { node, ttl_s: 15 }, Timestamp::UNIX_EPOCH);
            plan.actions.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(plan(json!(null)), ["patch nodes n"]);
        assert_eq!(plan(json!({TTL_ANNOTATION: "0"})), ["patch nodes n"]);
        assert!(plan(json!({TTL_ANNOTATION: "15"})).is_empty());

        // A new node is not annotated yet.
        let node = json!({"metadata": {"name": "n", "creationTimestamp": "1970-01-01T00:00:00Z"}});
        let state =
            NodeTtlState { node: Arc::new(client::json::from_value(node).unwrap()), ttl_s: 15 };
        let plan =
            |second| TtlController::reconcile(&state, Timestamp::from_second(second).unwrap());

        assert_eq!(plan(4).requeue_after, Some(Duration::from_secs(6)));
        assert_eq!((plan(4).actions.len(), plan(10).actions.len()), (0, 1));
    }
}
