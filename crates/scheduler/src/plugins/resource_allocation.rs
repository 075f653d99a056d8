//! Resource accounting shared by the NodeResourcesFit and NodeResourcesBalancedAllocation scores.
//!
//! Upstream: `pkg/scheduler/framework/plugins/noderesources/resource_allocation.go`.

use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::helper::score_each_node;

/// The use of one resource on a node if the pod were scheduled there.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ResourceUsage {
    pub(super) allocatable: i64,
    /// The requests of the node's pods and of the incoming pod.
    pub(super) requested: i64,
}

impl ResourceUsage {
    /// Counts the requests as specified. An extended resource that the pod does not request yields
    /// zeros, so that it does not affect the score.
    pub(super) fn actual(pod: &PodInfo, node: &NodeInfo, resource: &str) -> Self {
        let pod_request = pod.requests.resources.get(resource);
        if pod_request == 0 && !matches!(resource, "cpu" | "memory" | "ephemeral-storage") {
            return Self::default();
        }

        Self {
            allocatable: node.allocatable.get(resource),
            requested: node.requested.get(resource) + pod_request,
        }
    }

    /// Like `actual`, but assumes default CPU and memory requests for containers that have none.
    pub(super) fn with_non_zero_defaults(pod: &PodInfo, node: &NodeInfo, resource: &str) -> Self {
        match resource {
            "cpu" => Self {
                allocatable: node.allocatable.cpu,
                requested: node.non_zero_requested.cpu + pod.requests.non_zero.cpu,
            },
            "memory" => Self {
                allocatable: node.allocatable.memory,
                requested: node.non_zero_requested.memory + pod.requests.non_zero.memory,
            },
            _ => Self::actual(pod, node, resource),
        }
    }
}

/// Like `score_each_node`, for scores that depend only on the quantities of `resources`. If those are
/// just CPU and memory, consecutive nodes with equal quantities reuse one result.
pub(super) fn score_each_node_memoized<'a>(
    mut resources: impl Iterator<Item = &'a String>,
    snapshot: &Snapshot,
    nodes: &[usize],
    score_node: impl Fn(&NodeInfo) -> i64,
) -> Vec<i64> {
    if resources.any(|name| name != "cpu" && name != "memory") {
        return score_each_node(snapshot, nodes, score_node);
    }

    let mut cached = None;
    let score = |id: &usize| {
        let Some(node) = snapshot.node(*id) else { return 0 };
        let amounts = (
            node.non_zero_requested,
            [&node.requested, &node.allocatable].map(|a| (a.cpu, a.memory)),
        );

        match cached {
            Some((cached_amounts, score)) if cached_amounts == amounts => score,
            _ => cached.insert((amounts, score_node(node))).1,
        }
    };
    nodes.iter().map(score).collect()
}
