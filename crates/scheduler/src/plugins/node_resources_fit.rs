//! The NodeResourcesFit plugin: compares the pod's requests with the node's free resources.
//!
//! Upstream: `pkg/scheduler/framework/plugins/noderesources/fit.go`.

use std::borrow::Cow;

use super::helper::interpolate;
use crate::framework::interface::{FilterPlugin, MAX_NODE_SCORE, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::profile::{ResourceWeight, ScoringStrategy};
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::dynamic_resources::provides_extended_resource;
use crate::plugins::resource_allocation::{ResourceUsage, score_each_node_memoized};

/// Rejects nodes with insufficient resources, and scores the rest by the profile's strategy.
pub struct NodeResourcesFit<'a> {
    pod: &'a PodInfo,
    snapshot: &'a Snapshot,
}

impl NodeResourcesFit<'_> {
    /// Returns whether the resource is exempt from the filter, by configuration or because DRA
    /// devices provide it.
    fn ignores(&self, resource: &str, node: &NodeInfo) -> bool {
        self.pod.profile.fit.ignores(resource)
            || provides_extended_resource(&self.snapshot.devices, self.pod, resource, node)
    }
}

impl<'a> FilterPlugin<'a> for NodeResourcesFit<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        Some(Self { pod, snapshot })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let mut requested = Cow::Borrowed(&node.requested);
        let mut pod_count = node.pods.len();
        for nominated in self.snapshot.nominated_pods(node, self.pod) {
            requested.to_mut().add(&nominated.requests.resources);
            pod_count += 1;
        }

        let mut reasons: Vec<Cow<'static, str>> = Vec::new();
        if pod_count >= node.max_pods {
            reasons.push("Too many pods".into());
        }

        let requests = &self.pod.requests.resources;
        if requests.cpu > 0 && requests.cpu > node.allocatable.cpu - requested.cpu {
            reasons.push("Insufficient cpu".into());
        }
        if requests.memory > 0 && requests.memory > node.allocatable.memory - requested.memory {
            reasons.push("Insufficient memory".into());
        }
        for (name, amount) in requests.scalar.iter().filter(|(_, amount)| **amount > 0) {
            let free = node.allocatable.get(name) - requested.get(name);
            if *amount > free && !self.ignores(name, node) {
                reasons.push(format!("Insufficient {name}").into());
            }
        }

        if reasons.is_empty() {
            return Ok(());
        }

        // Preemption cannot help if the pod would not fit even on the empty node.
        let fits_empty_node = requests
            .iter()
            .all(|(name, amount)| self.ignores(name, node) || amount <= node.allocatable.get(name));
        Err(Rejection { plugin: Plugin::NodeResourcesFit, reasons, resolvable: fits_empty_node })
    }
}

impl ScorePlugin for NodeResourcesFit<'_> {
    /// Applies the profile's scoring strategy to the node's utilization
    /// including the pod.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let fit = &pod.profile.fit;
        score_each_node_memoized(
            fit.resources.iter().map(|resource| &resource.name),
            snapshot,
            nodes,
            |node| {
                let mut sum = 0;
                let mut weights = 0;
                for ResourceWeight { name, weight } in &fit.resources {
                    let ResourceUsage { allocatable, requested } =
                        ResourceUsage::with_non_zero_defaults(pod, node, name);
                    if allocatable <= 0 {
                        continue;
                    }

                    let percent = |amount: i64| amount.saturating_mul(MAX_NODE_SCORE) / allocatable;
                    let score = match &fit.strategy {
                        ScoringStrategy::LeastAllocated => {
                            percent((allocatable - requested).max(0))
                        }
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
            },
        )
    }
}
