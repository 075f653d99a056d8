//! The score plugins. Each gives a feasible node 0 to 100, higher being better, and the node's
//! total is the weighted sum.
//!
//! The formulas are upstream's (`pkg/scheduler/framework/plugins`). Weights and arguments come from
//! the pod's profile.

use client::scheduling_helpers::{term_matches, tolerates};

use crate::framework::pod_info::PodInfo;
use crate::framework::profile::ScoringStrategy;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::inter_pod_affinity::pre_score;
use crate::plugins::pod_topology_spread::TopologySpreadState;

const MAX_NODE_SCORE: i64 = 100;

/// ImageLocality: a node with at most this many bytes of the pod's images scores zero.
const MIN_IMAGE_BYTES: i64 = 23 << 20;

/// ImageLocality: a node with this many bytes per container gets the maximum score.
const MAX_IMAGE_BYTES_PER_CONTAINER: i64 = 1000 << 20;

/// A score plugin.
#[derive(Debug, Clone, Copy)]
pub struct ScorePlugin {
    /// The plugin's upstream name.
    pub name: &'static str,
    /// The weight in the default profile.
    pub weight: i64,
    /// Returns a normalized score for each node, or an empty list if all scores would be zero.
    score_nodes: fn(&PodInfo, &Snapshot, &[usize]) -> Vec<i64>,
}

/// All score plugins.
pub const SCORE_PLUGINS: [ScorePlugin; 8] = [
    ScorePlugin { name: "TaintToleration", weight: 3, score_nodes: score_taint_toleration },
    ScorePlugin { name: "NodeAffinity", weight: 2, score_nodes: score_node_affinity },
    ScorePlugin { name: "PodTopologySpread", weight: 2, score_nodes: score_pod_topology_spread },
    ScorePlugin { name: "InterPodAffinity", weight: 2, score_nodes: score_inter_pod_affinity },
    ScorePlugin { name: "NodeResourcesFit", weight: 1, score_nodes: score_node_resources_fit },
    ScorePlugin {
        name: "NodeResourcesBalancedAllocation",
        weight: 1,
        score_nodes: score_balanced_allocation,
    },
    ScorePlugin { name: "ImageLocality", weight: 1, score_nodes: score_image_locality },
    ScorePlugin { name: "DynamicResources", weight: 2, score_nodes: score_dynamic_resources },
];

/// The scores of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeScore {
    /// The node's index in the snapshot.
    pub node: usize,
    /// The weighted sum of the plugin scores.
    pub total: i64,
    /// The unweighted score from each entry in `SCORE_PLUGINS`.
    pub plugin_scores: [i64; SCORE_PLUGINS.len()],
}

/// Runs the profile's score plugins on the feasible nodes.
#[must_use]
pub fn run_score_plugins(
    pod_info: &PodInfo,
    snapshot: &Snapshot,
    nodes: &[usize],
) -> Vec<NodeScore> {
    let weights = &pod_info.profile.weights;
    let new =
        |node: &usize| NodeScore { node: *node, total: 0, plugin_scores: [0; SCORE_PLUGINS.len()] };
    let mut scores: Vec<NodeScore> = nodes.iter().map(new).collect();

    for (i, (plugin, weight)) in SCORE_PLUGINS.iter().zip(weights).enumerate() {
        if *weight == 0 {
            continue;
        }

        for (score, value) in scores.iter_mut().zip((plugin.score_nodes)(pod_info, snapshot, nodes))
        {
            score.plugin_scores[i] = value;
            score.total += value * weight;
        }
    }

    scores
}

/// Applies `score_node` to each node.
fn map_nodes(
    snapshot: &Snapshot,
    nodes: &[usize],
    score_node: impl Fn(&NodeInfo) -> i64,
) -> Vec<i64> {
    nodes.iter().map(|id| snapshot.node(*id).map_or(0, &score_node)).collect()
}

/// Like `map_nodes`, for scores that depend only on the quantities of `resources`. If those are
/// just CPU and memory, consecutive nodes with equal quantities reuse one result.
fn map_nodes_memoized<'a>(
    mut resources: impl Iterator<Item = &'a String>,
    snapshot: &Snapshot,
    nodes: &[usize],
    score_node: impl Fn(&NodeInfo) -> i64,
) -> Vec<i64> {
    if resources.any(|name| name != "cpu" && name != "memory") {
        return map_nodes(snapshot, nodes, score_node);
    }

    let mut last = None;
    let score = |id: &usize| {
        let Some(node) = snapshot.node(*id) else { return 0 };
        let amounts = (
            node.non_zero_requested,
            [&node.requested, &node.allocatable].map(|a| (a.cpu, a.memory)),
        );

        match last {
            Some((known, score)) if known == amounts => score,
            _ => last.insert((amounts, score_node(node))).1,
        }
    };
    nodes.iter().map(score).collect()
}

/// Scales the scores so that the highest is 100. Upstream: `DefaultNormalizeScore`.
fn normalize(mut scores: Vec<i64>) -> Vec<i64> {
    let max = scores.iter().copied().max().unwrap_or(0);
    if max > 0 {
        scores.iter_mut().for_each(|s| *s = *s * MAX_NODE_SCORE / max);
    }
    scores
}

/// Normalizes the scores so that lower values are better.
fn normalize_reversed(scores: Vec<i64>) -> Vec<i64> {
    normalize(scores).into_iter().map(|s| MAX_NODE_SCORE - s).collect()
}

/// The TaintToleration score: prefers nodes with fewer untolerated `PreferNoSchedule` taints.
fn score_taint_toleration(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    normalize_reversed(map_nodes(snapshot, nodes, |node| {
        let soft = node.taints().iter().filter(|t| t.effect == "PreferNoSchedule");
        i64::try_from(soft.filter(|t| !tolerates(&pod_info.tolerations, t)).count())
            .unwrap_or(MAX_NODE_SCORE)
    }))
}

/// The NodeAffinity score: sums the weights of the matching preferred terms.
fn score_node_affinity(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let terms = || {
        pod_info.preferred_node_affinity.iter().chain(&pod_info.profile.added_preferred_affinity)
    };

    if terms().next().is_none() {
        return Vec::new();
    }

    normalize(map_nodes(snapshot, nodes, |node| {
        let matching = terms().filter(|t| term_matches(&t.preference, &node.node));
        matching.map(|t| i64::from(t.weight)).sum()
    }))
}

/// The PodTopologySpread score: prefers nodes whose domains have fewer matching pods.
fn score_pod_topology_spread(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let Some(raw_scores) =
        TopologySpreadState::compute(pod_info, snapshot, false).score_nodes(snapshot, nodes)
    else {
        return Vec::new();
    };

    let known = || raw_scores.iter().flatten().copied();
    let min = known().min().unwrap_or(0);
    let max = known().max().unwrap_or(0);

    let normalized = |pods: Option<i64>| match pods {
        None => 0,
        Some(_) if max == 0 => MAX_NODE_SCORE,
        Some(pods) => MAX_NODE_SCORE * (max + min - pods) / max,
    };
    raw_scores.iter().map(|pods| normalized(*pods)).collect()
}

/// The InterPodAffinity score.
fn score_inter_pod_affinity(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let Some(sums) = pre_score(pod_info, snapshot) else { return Vec::new() };
    let sum = |id: &usize| sums.iter().filter_map(|s| s.count_for_node(snapshot, *id)).sum::<i64>();
    let sums: Vec<i64> = nodes.iter().map(sum).collect();
    let min = sums.iter().copied().min().unwrap_or(0);
    let max = sums.iter().copied().max().unwrap_or(0);

    // Use floating point to reproduce upstream's rounding.
    let normalized = |sum: i64| {
        (MAX_NODE_SCORE as f64 * ((sum - min) as f64 / (max - min).max(1) as f64)) as i64
    };
    sums.into_iter().map(normalized).collect()
}

/// The DynamicResources score: prefers nodes that satisfy earlier `firstAvailable` subrequests.
fn score_dynamic_resources(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    if pod_info.resource_claims.is_empty() {
        return Vec::new();
    }
    let claim_state = snapshot.devices.pre_filter(pod_info);
    normalize(map_nodes(snapshot, nodes, |node| snapshot.devices.score(&claim_state, &node.node)))
}

/// Returns the node's allocatable and requested quantity of a resource, including the pod and using
/// non-zero defaults for CPU and memory. An extended resource that the pod does not request yields
/// zeros.
fn allocatable_and_requested(pod_info: &PodInfo, node: &NodeInfo, resource: &str) -> (i64, i64) {
    match resource {
        "cpu" => (node.allocatable.cpu, node.non_zero_requested.0 + pod_info.requests.non_zero.0),
        "memory" => {
            (node.allocatable.memory, node.non_zero_requested.1 + pod_info.requests.non_zero.1)
        }
        _ => allocatable_and_actual_requested(pod_info, node, resource),
    }
}

/// Like `allocatable_and_requested`, but without defaults for containers that request nothing.
fn allocatable_and_actual_requested(
    pod_info: &PodInfo,
    node: &NodeInfo,
    resource: &str,
) -> (i64, i64) {
    let allocatable = &node.allocatable;
    let requested = &node.requested;
    let pod_requests = &pod_info.requests.resources;

    match resource {
        "cpu" => (allocatable.cpu, requested.cpu + pod_requests.cpu),
        "memory" => (allocatable.memory, requested.memory + pod_requests.memory),
        _ if pod_requests.get(resource) == 0 && resource != "ephemeral-storage" => (0, 0),
        _ => (allocatable.get(resource), requested.get(resource) + pod_requests.get(resource)),
    }
}

/// The NodeResourcesFit score: applies the profile's scoring strategy to the node's utilization
/// including the pod.
fn score_node_resources_fit(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let fit = &pod_info.profile.fit;
    map_nodes_memoized(fit.resources.iter().map(|(name, _)| name), snapshot, nodes, |node| {
        let mut sum = 0;
        let mut weights = 0;
        for (resource, weight) in &fit.resources {
            let (allocatable, requested) = allocatable_and_requested(pod_info, node, resource);
            if allocatable <= 0 {
                continue;
            }

            let percent = |amount: i64| amount.saturating_mul(MAX_NODE_SCORE) / allocatable;
            let score = match &fit.strategy {
                ScoringStrategy::LeastAllocated => percent((allocatable - requested).max(0)),
                ScoringStrategy::MostAllocated => percent(requested.min(allocatable)),
                ScoringStrategy::RequestedToCapacityRatio(shape) => {
                    match interpolate(shape, percent(requested.min(allocatable))) {
                        score if score > 0 => score,
                        _ => continue,
                    }
                }
            };
            sum += score * weight;
            weights += weight;
        }

        match fit.strategy {
            _ if weights == 0 => 0,
            // Round to the nearest integer.
            ScoringStrategy::RequestedToCapacityRatio(_) => (sum + weights / 2) / weights,
            _ => sum / weights,
        }
    })
}

/// Evaluates a piecewise linear function, which is constant before the first point and after the
/// last.
fn interpolate(points: &[(i64, i64)], at: i64) -> i64 {
    let next = points.iter().position(|(x, _)| at <= *x);
    match next {
        Some(0) => points[0].1,
        Some(next) => {
            let (x0, y0) = points[next - 1];
            let (x1, y1) = points[next];
            y0 + (y1 - y0) * (at - x0) / (x1 - x0)
        }
        None => points.last().map_or(0, |(_, y)| *y),
    }
}

/// The NodeResourcesBalancedAllocation score: measures how the pod changes the node's `balance`,
/// with 75 for no change. Skipped for a pod that requests none of the resources.
fn score_balanced_allocation(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    if pod_info
        .profile
        .balanced_resources
        .iter()
        .all(|name| pod_info.requests.resources.get(name) == 0)
    {
        return Vec::new();
    }

    map_nodes_memoized(pod_info.profile.balanced_resources.iter(), snapshot, nodes, |node| {
        MAX_NODE_SCORE / 2
            + (MAX_NODE_SCORE / 2 + balance(pod_info, node, true) - balance(pod_info, node, false))
                / 2
    })
}

/// NodeResourcesBalancedAllocation plugin: returns how evenly the node's resources are utilized,
/// with or without the pod, from 50 to 100.
#[must_use]
pub fn balance(pod_info: &PodInfo, node: &NodeInfo, with_pod: bool) -> i64 {
    let fractions = pod_info.profile.balanced_resources.iter().filter_map(|resource| {
        let (allocatable, requested) = allocatable_and_actual_requested(pod_info, node, resource);
        let requested = if with_pod { requested } else { node.requested.get(resource) };
        (allocatable > 0).then(|| (requested as f64 / allocatable as f64).min(1.0))
    });
    ((1.0 - standard_deviation(fractions)) * 100.0) as i64
}

/// The standard deviation.
fn standard_deviation(fractions: impl Iterator<Item = f64> + Clone) -> f64 {
    let mut first = fractions.clone();
    match (first.next(), first.next(), first.next()) {
        (_, None, _) => 0.0,
        (Some(a), Some(b), None) => (a - b).abs() / 2.0,
        _ => {
            let count = fractions.clone().count() as f64;
            let mean = fractions.clone().sum::<f64>() / count;
            (fractions.map(|part| (part - mean).powi(2)).sum::<f64>() / count).sqrt()
        }
    }
}

/// The ImageLocality score: prefers nodes that already have the pod's images. Each image is scaled
/// by the fraction of nodes that have it, so that pods do not pile up on a few nodes.
fn score_image_locality(pod_info: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let known: Vec<_> = pod_info.images.iter().filter_map(|name| snapshot.image(name)).collect();
    if known.is_empty() {
        return Vec::new();
    }

    let node_count = i64::try_from(snapshot.node_count()).unwrap_or(i64::MAX).max(1);
    let max_bytes =
        MAX_IMAGE_BYTES_PER_CONTAINER * i64::try_from(pod_info.images.len()).unwrap_or(1).max(1);

    let score = |id: &usize| {
        let present = known.iter().filter(|image| image.nodes.contains(id));
        let bytes: i64 = present
            .map(|i| {
                i.bytes / node_count
                    * i64::try_from(i.nodes.len()).unwrap_or(node_count).min(node_count)
            })
            .sum();

        MAX_NODE_SCORE * (bytes.clamp(MIN_IMAGE_BYTES, max_bytes) - MIN_IMAGE_BYTES)
            / (max_bytes - MIN_IMAGE_BYTES)
    };
    nodes.iter().map(score).collect()
}
