//! Score normalization and per-domain counting, shared by several plugins.
//!
//! Upstream: `pkg/scheduler/framework/plugins/helper`.

use crate::framework::interface::MAX_NODE_SCORE;
use crate::framework::profile::ShapePoint;
use crate::framework::snapshot::{NodeInfo, PodClass, Snapshot};

/// Evaluates a piecewise linear function, which is constant before the first point and after the
/// last.
pub(super) fn interpolate(shape: &[ShapePoint], utilization: i64) -> i64 {
    match shape.iter().position(|point| utilization <= point.utilization) {
        Some(0) => shape[0].score,
        Some(index) => {
            let low = shape[index - 1];
            let high = shape[index];
            low.score
                + (high.score - low.score) * (utilization - low.utilization)
                    / (high.utilization - low.utilization)
        }
        None => shape.last().map_or(0, |point| point.score),
    }
}

/// Applies `score_node` to each node.
pub(super) fn score_each_node(
    snapshot: &Snapshot,
    nodes: &[usize],
    score_node: impl Fn(&NodeInfo) -> i64,
) -> Vec<i64> {
    nodes.iter().map(|id| snapshot.node(*id).map_or(0, &score_node)).collect()
}

/// Scales the scores so that the highest is 100. Upstream: `DefaultNormalizeScore`.
pub(super) fn normalize(mut scores: Vec<i64>) -> Vec<i64> {
    let max = scores.iter().copied().max().unwrap_or(0);
    if max > 0 {
        scores.iter_mut().for_each(|s| *s = *s * MAX_NODE_SCORE / max);
    }
    scores
}

/// Normalizes the scores so that lower values are better.
pub(super) fn normalize_reversed(scores: Vec<i64>) -> Vec<i64> {
    normalize(scores).into_iter().map(|s| MAX_NODE_SCORE - s).collect()
}

/// A counter for each domain (label value) of one topology key.
#[derive(Debug, Clone)]
pub(super) struct DomainCounts {
    pub(super) topology: usize,
    counts: Vec<i64>,
}

impl DomainCounts {
    /// Creates counters that are all zero.
    #[must_use]
    pub(super) fn new(topology: usize, snapshot: &Snapshot) -> Self {
        Self { topology, counts: vec![0; snapshot.topology(topology).domain_count()] }
    }

    fn domain(&self, snapshot: &Snapshot, node: usize) -> Option<usize> {
        let number = (*snapshot.topology(self.topology).domain_by_node.get(node)?)?;
        usize::try_from(number).ok()
    }

    /// Returns the count of the node's domain, or `None` if the node lacks the topology label.
    #[must_use]
    pub(super) fn count_for_node(&self, snapshot: &Snapshot, node: usize) -> Option<i64> {
        self.counts.get(self.domain(snapshot, node)?).copied()
    }

    /// Returns whether every domain has a count of zero.
    pub(super) fn is_all_zero(&self) -> bool {
        self.counts.iter().all(|count| *count == 0)
    }

    /// Adds `amount` to the node's domain, if it has one.
    pub(super) fn add(&mut self, snapshot: &Snapshot, node: usize, amount: i64) {
        if let Some(count) = self.domain(snapshot, node).and_then(|d| self.counts.get_mut(d)) {
            *count += amount;
        }
    }

    /// Adds `weight` for each pod of the class.
    pub(super) fn add_class(&mut self, snapshot: &Snapshot, class: &PodClass, weight: i64) {
        for (node, count) in &class.pods_per_node {
            self.add(snapshot, *node, i64::from(*count) * weight);
        }
    }
}
