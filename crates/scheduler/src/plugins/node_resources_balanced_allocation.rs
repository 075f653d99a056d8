//! The NodeResourcesBalancedAllocation plugin: prefers nodes whose resources would be evenly
//! utilized.
//!
//! Upstream: `pkg/scheduler/framework/plugins/noderesources/balanced_allocation.go`.

use crate::framework::interface::{MAX_NODE_SCORE, ScorePlugin};
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::resource_allocation::{ResourceUsage, score_each_node_memoized};

/// Scores nodes by how the pod changes the balance between their resources.
pub struct NodeResourcesBalancedAllocation;

impl ScorePlugin for NodeResourcesBalancedAllocation {
    /// Scores 75 if the pod leaves the balance unchanged. Skipped for a pod that requests none of
    /// the resources.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let resources = &pod.profile.balanced_resources;
        if resources.iter().all(|name| pod.requests.resources.get(name) == 0) {
            return Vec::new();
        }

        score_each_node_memoized(resources.iter(), snapshot, nodes, |node| {
            let improvement = balance_with_pod(pod, node) - balance_without_pod(pod, node);
            MAX_NODE_SCORE / 2 + (MAX_NODE_SCORE / 2 + improvement) / 2
        })
    }
}

/// Returns how evenly the node's resources would be utilized with the pod, from 50 to 100.
#[must_use]
pub fn balance_with_pod(pod: &PodInfo, node: &NodeInfo) -> i64 {
    balance(
        pod.profile.balanced_resources.iter().map(|name| ResourceUsage::actual(pod, node, name)),
    )
}

fn balance_without_pod(pod: &PodInfo, node: &NodeInfo) -> i64 {
    balance(pod.profile.balanced_resources.iter().map(|name| ResourceUsage {
        requested: node.requested.get(name),
        ..ResourceUsage::actual(pod, node, name)
    }))
}

fn balance(usages: impl Iterator<Item = ResourceUsage> + Clone) -> i64 {
    let fractions = usages
        .filter(|usage| usage.allocatable > 0)
        .map(|usage| (usage.requested as f64 / usage.allocatable as f64).min(1.0));
    ((1.0 - standard_deviation(fractions)) * 100.0) as i64
}

/// Returns the population standard deviation. Two values use upstream's shortcut, which rounds
/// differently.
fn standard_deviation(fractions: impl Iterator<Item = f64> + Clone) -> f64 {
    let mut values = fractions.clone();
    match (values.next(), values.next(), values.next()) {
        (_, None, _) => 0.0,
        (Some(a), Some(b), None) => (a - b).abs() / 2.0,
        _ => {
            let count = fractions.clone().count() as f64;
            let mean = fractions.clone().sum::<f64>() / count;
            (fractions.map(|fraction| (fraction - mean).powi(2)).sum::<f64>() / count).sqrt()
        }
    }
}
