//! Maps plugin names to their implementations, and runs the plugins that a pod's profile enables.
//!
//! The plugins are listed in the order of upstream's default profile. Upstream:
//! `pkg/scheduler/framework/plugins/registry.go` and `pkg/scheduler/framework/runtime`.

use crate::framework::cycle_state::{BoxedFilter, CycleState};
use crate::framework::interface::{FilterPlugin, NodeScore, ScorePlugin};
use crate::framework::plugin_names::{Plugin, SCORE_PLUGINS};
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::Snapshot;
use crate::plugins::dynamic_resources::DynamicResources;
use crate::plugins::image_locality::ImageLocality;
use crate::plugins::inter_pod_affinity::InterPodAffinity;
use crate::plugins::node_affinity::NodeAffinity;
use crate::plugins::node_declared_features::NodeDeclaredFeatures;
use crate::plugins::node_name::NodeName;
use crate::plugins::node_ports::NodePorts;
use crate::plugins::node_resources_balanced_allocation::NodeResourcesBalancedAllocation;
use crate::plugins::node_resources_fit::NodeResourcesFit;
use crate::plugins::node_unschedulable::NodeUnschedulable;
use crate::plugins::node_volume_limits::NodeVolumeLimits;
use crate::plugins::pod_topology_spread::PodTopologySpread;
use crate::plugins::taint_toleration::TaintToleration;
use crate::plugins::volume_binding::{VolumeBinding, VolumeCapacity};
use crate::plugins::volume_restrictions::VolumeRestrictions;
use crate::plugins::volume_zone::VolumeZone;

/// Runs one plugin's PreFilter step. Returns `None` if it has nothing to check for this pod.
fn pre_filter<'a>(
    plugin: Plugin,
    pod: &'a PodInfo,
    snapshot: &'a Snapshot,
) -> Option<BoxedFilter<'a>> {
    match plugin {
        Plugin::NodeUnschedulable => boxed(NodeUnschedulable::pre_filter(pod, snapshot)),
        Plugin::NodeName => boxed(NodeName::pre_filter(pod, snapshot)),
        Plugin::TaintToleration => boxed(TaintToleration::pre_filter(pod, snapshot)),
        Plugin::NodeAffinity => boxed(NodeAffinity::pre_filter(pod, snapshot)),
        Plugin::NodePorts => boxed(NodePorts::pre_filter(pod, snapshot)),
        Plugin::NodeResourcesFit => boxed(NodeResourcesFit::pre_filter(pod, snapshot)),
        Plugin::VolumeRestrictions => boxed(VolumeRestrictions::pre_filter(pod, snapshot)),
        Plugin::NodeVolumeLimits => boxed(NodeVolumeLimits::pre_filter(pod, snapshot)),
        Plugin::VolumeBinding => boxed(VolumeBinding::pre_filter(pod, snapshot)),
        Plugin::VolumeZone => boxed(VolumeZone::pre_filter(pod, snapshot)),
        Plugin::PodTopologySpread => boxed(PodTopologySpread::pre_filter(pod, snapshot)),
        Plugin::InterPodAffinity => boxed(InterPodAffinity::pre_filter(pod, snapshot)),
        Plugin::DynamicResources => boxed(DynamicResources::pre_filter(pod, snapshot)),
        Plugin::NodeDeclaredFeatures => boxed(NodeDeclaredFeatures::pre_filter(pod, snapshot)),
        // These run once for the whole group, or once for all nodes, rather than per node.
        Plugin::Group | Plugin::Extender => None,
        // These only score.
        Plugin::NodeResourcesBalancedAllocation | Plugin::ImageLocality => None,
    }
}

fn boxed<'a>(plugin: Option<impl FilterPlugin<'a> + 'a>) -> Option<BoxedFilter<'a>> {
    Some(Box::new(plugin?))
}

/// Runs one plugin's Score step. Returns an empty list for a plugin that does not score.
fn score(plugin: Plugin, pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
    match plugin {
        Plugin::TaintToleration => TaintToleration::score(pod, snapshot, nodes),
        Plugin::NodeAffinity => NodeAffinity::score(pod, snapshot, nodes),
        Plugin::PodTopologySpread => PodTopologySpread::score(pod, snapshot, nodes),
        Plugin::InterPodAffinity => InterPodAffinity::score(pod, snapshot, nodes),
        Plugin::NodeResourcesFit => NodeResourcesFit::score(pod, snapshot, nodes),
        Plugin::NodeResourcesBalancedAllocation => {
            NodeResourcesBalancedAllocation::score(pod, snapshot, nodes)
        }
        Plugin::ImageLocality => ImageLocality::score(pod, snapshot, nodes),
        Plugin::DynamicResources => DynamicResources::score(pod, snapshot, nodes),
        Plugin::VolumeBinding => VolumeCapacity::score(pod, snapshot, nodes),
        _ => Vec::new(),
    }
}

/// Starts a scheduling cycle by running the PreFilter step of the profile's filter plugins.
#[must_use]
pub fn run_pre_filter_plugins<'a>(pod: &'a PodInfo, snapshot: &'a Snapshot) -> CycleState<'a> {
    let enabled = pod.profile.filters.iter();
    let filters = enabled.filter_map(|plugin| pre_filter(*plugin, pod, snapshot)).collect();
    CycleState::new(pod, snapshot, filters)
}

/// Runs the profile's score plugins on the feasible nodes. A node's total is the weighted sum.
#[must_use]
pub fn run_score_plugins(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<NodeScore> {
    let mut node_scores: Vec<NodeScore> = nodes
        .iter()
        .map(|&node| NodeScore { node, total: 0, plugin_scores: [0; SCORE_PLUGINS.len()] })
        .collect();

    for (index, (scorer, weight)) in SCORE_PLUGINS.iter().zip(pod.profile.weights).enumerate() {
        if weight == 0 {
            continue;
        }

        let scores = score(scorer.plugin, pod, snapshot, nodes);
        for (node_score, value) in node_scores.iter_mut().zip(scores) {
            node_score.plugin_scores[index] = value;
            node_score.total += value * weight;
        }
    }

    node_scores
}
