//! Where a pod should run: each plugin gives a node 0 to 100, the higher the better, weighed and summed. Pure.
//!
//! Plugins and formulas are upstream's; weights and arguments are those of the pod's profile.

use client::scheduling_helpers::{term_matches, tolerates};

use crate::framework::pod_info::Ask;
use crate::framework::profile::Strategy;
use crate::framework::snapshot::{NodeState, Snapshot};
use crate::plugins::inter_pod_affinity::preferences;
use crate::plugins::pod_topology_spread::Spread;

const MOST: i64 = 100;
/// Below so much of images on a node nothing is won, for each container …
const IMAGE_BYTES_MIN: i64 = 23 << 20;
/// … and above this nothing more.
const IMAGE_BYTES_MAX: i64 = 1000 << 20;

/// A plugin that scores.
#[derive(Debug, Clone, Copy)]
pub struct Scorer {
    /// Its name.
    pub name: &'static str,
    /// Its weight where no configuration says otherwise.
    pub weight: i64,
    /// What it gives each of the nodes; nothing where that would be 0 for all.
    of: fn(&Ask, &Snapshot, &[usize]) -> Vec<i64>,
}

/// All of them.
pub const SCORERS: [Scorer; 8] = [
    Scorer { name: "TaintToleration", weight: 3, of: soft_taints },
    Scorer { name: "NodeAffinity", weight: 2, of: preferred },
    Scorer { name: "PodTopologySpread", weight: 2, of: spread },
    Scorer { name: "InterPodAffinity", weight: 2, of: near },
    Scorer { name: "NodeResourcesFit", weight: 1, of: allocated },
    Scorer { name: "NodeResourcesBalancedAllocation", weight: 1, of: balanced },
    Scorer { name: "ImageLocality", weight: 1, of: images },
    Scorer { name: "DynamicResources", weight: 2, of: devices },
];

/// What a node is worth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Score {
    /// The node's number.
    pub node: usize,
    /// Weighed and summed.
    pub total: i64,
    /// By each of [`SCORERS`], before it is weighed.
    pub by: [i64; SCORERS.len()],
}

/// Scores the nodes that can run the pod.
#[must_use]
pub fn score(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<Score> {
    let weights = &ask.profile.weights;
    let new = |node: &usize| Score { node: *node, total: 0, by: [0; SCORERS.len()] };
    let mut scores: Vec<Score> = nodes.iter().map(new).collect();
    for (i, (scorer, weight)) in SCORERS.iter().zip(weights).enumerate() {
        if *weight == 0 {
            continue;
        }
        for (score, of) in scores.iter_mut().zip((scorer.of)(ask, snapshot, nodes)) {
            score.by[i] = of;
            score.total += of * weight;
        }
    }
    scores
}

/// What `of` gives each of the nodes.
fn each(snapshot: &Snapshot, nodes: &[usize], of: impl Fn(&NodeState) -> i64) -> Vec<i64> {
    nodes.iter().map(|id| snapshot.node(*id).map_or(0, &of)).collect()
}

/// The same where only amounts of `resources` count. In CPU and memory many nodes are like the one before.
fn each_by_amounts<'a>(
    mut resources: impl Iterator<Item = &'a String>,
    snapshot: &Snapshot,
    nodes: &[usize],
    of: impl Fn(&NodeState) -> i64,
) -> Vec<i64> {
    if resources.any(|name| name != "cpu" && name != "memory") {
        return each(snapshot, nodes, of);
    }
    let mut last = None;
    let score = |id: &usize| {
        let Some(node) = snapshot.node(*id) else { return 0 };
        let amounts =
            (node.weighed, [&node.requested, &node.allocatable].map(|a| (a.cpu, a.memory)));
        match last {
            Some((known, score)) if known == amounts => score,
            _ => last.insert((amounts, of(node))).1,
        }
    };
    nodes.iter().map(score).collect()
}

/// As parts of the greatest.
fn share_of_most(mut scores: Vec<i64>) -> Vec<i64> {
    let most = scores.iter().copied().max().unwrap_or(0);
    if most > 0 {
        scores.iter_mut().for_each(|s| *s = *s * MOST / most);
    }
    scores
}

/// The fewer the better.
fn reversed(scores: Vec<i64>) -> Vec<i64> {
    share_of_most(scores).into_iter().map(|s| MOST - s).collect()
}

fn soft_taints(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    reversed(each(snapshot, nodes, |node| {
        let soft = node.taints().iter().filter(|t| t.effect == "PreferNoSchedule");
        i64::try_from(soft.filter(|t| !tolerates(&ask.tolerations, t)).count()).unwrap_or(MOST)
    }))
}

fn preferred(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let terms = || ask.node_preferred.iter().chain(&ask.profile.node_preferred);
    if terms().next().is_none() {
        return Vec::new();
    }
    share_of_most(each(snapshot, nodes, |node| {
        let fulfilled = terms().filter(|t| term_matches(&t.preference, &node.node));
        fulfilled.map(|t| i64::from(t.weight)).sum()
    }))
}

fn spread(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let Some(weighed) = Spread::count(ask, snapshot, false).weigh(snapshot, nodes) else {
        return Vec::new();
    };
    let known = || weighed.iter().flatten().copied();
    let (least, most) = (known().min().unwrap_or(0), known().max().unwrap_or(0));
    let normal = |pods: Option<i64>| match pods {
        None => 0,
        Some(_) if most == 0 => MOST,
        Some(pods) => MOST * (most + least - pods) / most,
    };
    weighed.iter().map(|pods| normal(*pods)).collect()
}

fn near(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let Some(sums) = preferences(ask, snapshot) else { return Vec::new() };
    let sum = |id: &usize| sums.iter().filter_map(|s| s.at(snapshot, *id)).sum::<i64>();
    let sums: Vec<i64> = nodes.iter().map(sum).collect();
    let least = sums.iter().copied().min().unwrap_or(0);
    let most = sums.iter().copied().max().unwrap_or(0);
    // In floating point as upstream, which rounds otherwise now and then.
    let normal =
        |sum: i64| (MOST as f64 * ((sum - least) as f64 / (most - least).max(1) as f64)) as i64;
    sums.into_iter().map(normal).collect()
}

fn devices(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    if ask.devices.is_empty() {
        return Vec::new();
    }
    let wanted = snapshot.devices.wanted(ask);
    share_of_most(each(snapshot, nodes, |node| snapshot.devices.preference(&wanted, &node.node)))
}

/// What a node has of a resource, and what would be taken of it with the pod there. Nothing counts of what others than
/// Kubernetes made up if the pod does not ask for it.
fn share(ask: &Ask, node: &NodeState, resource: &str) -> (i64, i64) {
    match resource {
        "cpu" => (node.allocatable.cpu, node.weighed.0 + ask.takes.weighed.0),
        "memory" => (node.allocatable.memory, node.weighed.1 + ask.takes.weighed.1),
        _ => exact_share(ask, node, resource),
    }
}

/// The same, where containers that ask for nothing take nothing.
fn exact_share(ask: &Ask, node: &NodeState, resource: &str) -> (i64, i64) {
    let (most, taken, asked) = (&node.allocatable, &node.requested, &ask.takes.amounts);
    match resource {
        "cpu" => (most.cpu, taken.cpu + asked.cpu),
        "memory" => (most.memory, taken.memory + asked.memory),
        _ if asked.of(resource) == 0 && resource != "ephemeral-storage" => (0, 0),
        _ => (most.of(resource), taken.of(resource) + asked.of(resource)),
    }
}

/// How much of a node is free, or taken, once the pod is there: as the profile's strategy likes it.
fn allocated(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let fit = &ask.profile.fit;
    each_by_amounts(fit.resources.iter().map(|(name, _)| name), snapshot, nodes, |node| {
        let (mut sum, mut weights) = (0, 0);
        for (resource, weight) in &fit.resources {
            let (most, taken) = share(ask, node, resource);
            if most <= 0 {
                continue;
            }
            let part = |amount: i64| amount.saturating_mul(MOST) / most;
            let score = match &fit.strategy {
                Strategy::LeastAllocated => part((most - taken).max(0)),
                Strategy::MostAllocated => part(taken.min(most)),
                Strategy::RequestedToCapacityRatio(line) => {
                    match on_line(line, part(taken.min(most))) {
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
            // To the nearest.
            Strategy::RequestedToCapacityRatio(_) => (sum + weights / 2) / weights,
            _ => sum / weights,
        }
    })
}

/// The height of a line through points, flat before the first and after the last.
fn on_line(points: &[(i64, i64)], at: i64) -> i64 {
    let next = points.iter().position(|(x, _)| at <= *x);
    match next {
        Some(0) => points[0].1,
        Some(next) => {
            let ((x0, y0), (x1, y1)) = (points[next - 1], points[next]);
            y0 + (y1 - y0) * (at - x0) / (x1 - x0)
        }
        None => points.last().map_or(0, |(_, y)| *y),
    }
}

/// How the pod changes a node's [`balance`]: 75 where it does not. A pod that asks for none of the resources is no reason to
/// prefer a node.
fn balanced(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    if ask.profile.balanced.iter().all(|name| ask.takes.amounts.of(name) == 0) {
        return Vec::new();
    }
    each_by_amounts(ask.profile.balanced.iter(), snapshot, nodes, |node| {
        MOST / 2 + (MOST / 2 + balance(ask, node, true) - balance(ask, node, false)) / 2
    })
}

/// How alike the taken parts of a node's resources are, with the pod there or without it: 50 to 100.
#[must_use]
pub fn balance(ask: &Ask, node: &NodeState, with_pod: bool) -> i64 {
    let parts = ask.profile.balanced.iter().filter_map(|resource| {
        let (most, taken) = exact_share(ask, node, resource);
        let taken = if with_pod { taken } else { node.requested.of(resource) };
        (most > 0).then(|| (taken as f64 / most as f64).min(1.0))
    });
    ((1.0 - deviation(parts)) * 100.0) as i64
}

/// The standard deviation.
fn deviation(parts: impl Iterator<Item = f64> + Clone) -> f64 {
    let mut first = parts.clone();
    match (first.next(), first.next(), first.next()) {
        (_, None, _) => 0.0,
        (Some(a), Some(b), None) => (a - b).abs() / 2.0,
        _ => {
            let count = parts.clone().count() as f64;
            let mean = parts.clone().sum::<f64>() / count;
            (parts.map(|part| (part - mean).powi(2)).sum::<f64>() / count).sqrt()
        }
    }
}

/// How much of the pod's images the node has; an image that few nodes have counts less, so that not all pods of it
/// gather there.
fn images(ask: &Ask, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    let known: Vec<_> = ask.images.iter().filter_map(|name| snapshot.image(name)).collect();
    if known.is_empty() {
        return Vec::new();
    }
    let all = i64::try_from(snapshot.node_count()).unwrap_or(i64::MAX).max(1);
    let most = IMAGE_BYTES_MAX * i64::try_from(ask.images.len()).unwrap_or(1).max(1);
    let score = |id: &usize| {
        let there = known.iter().filter(|image| image.nodes.contains(id));
        let bytes: i64 = there
            .map(|i| i.bytes / all * i64::try_from(i.nodes.len()).unwrap_or(all).min(all))
            .sum();
        MOST * (bytes.clamp(IMAGE_BYTES_MIN, most) - IMAGE_BYTES_MIN) / (most - IMAGE_BYTES_MIN)
    };
    nodes.iter().map(score).collect()
}
