//! The scheduling algorithm: filter, score and select a node, or else try preemption. A pure
//! function of the pod and the snapshot.
//!
//! Upstream: `schedulePod` in `pkg/scheduler/schedule_one.go`.

use std::collections::{BTreeMap, HashMap};

use client::Key;

use crate::framework::cycle_state::CycleState;
use crate::framework::interface::{NodeScore, RejectedNode, Rejection, format_no_nodes_available};
use crate::framework::plugin_names::{Plugin, PluginSet};
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::default_preemption::{PreemptionCandidate, find_preemption_candidates};
use crate::plugins::dynamic_resources::{self, ClaimState};
use crate::plugins::node_affinity::required_node_names;
use crate::plugins::registry::{run_pre_filter_plugins, run_score_plugins};
use crate::plugins::volume_binding::pod_volume_claims;

/// The minimum number of feasible nodes to find before the search stops. Upstream:
/// `minFeasibleNodesToFind`.
const MIN_FEASIBLE_NODES_TO_FIND: usize = 100;

/// The outcome of one scheduling cycle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleResult {
    /// The name of the selected node.
    Node(String),
    /// No node is feasible.
    Unschedulable(FitError),
}

/// The result of one scheduling cycle, and where the next cycle starts its search.
#[derive(Debug)]
pub struct SchedulingAttempt {
    /// The selected node, or why there is none.
    pub result: ScheduleResult,
    /// The node index to pass as `start` for the next pod.
    pub next_start: usize,
}

/// Describes why a pod is unschedulable. Upstream: `framework.FitError`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FitError {
    /// The message for the `FailedScheduling` event and the `PodScheduled` condition.
    pub message: String,
    /// The plugins that rejected the pod. Only events relevant to them requeue it.
    pub unschedulable_plugins: PluginSet,
    /// The preemption candidates, best first.
    pub preemptions: Vec<PreemptionCandidate>,
    /// A ResourceClaim to deallocate, because its allocation keeps the pod off other nodes.
    pub claim_to_deallocate: Option<Key>,
}

/// The feasible nodes, and the rejections of the others.
#[derive(Debug, Default)]
pub(crate) struct FilterResult {
    pub(crate) feasible: Vec<usize>,
    pub(crate) rejected: Vec<RejectedNode>,
    /// The number of nodes skipped because the pod's node affinity names other nodes.
    pub(crate) skipped: usize,
    /// The node index at which the next pod's search starts.
    pub(crate) next_start: usize,
}

/// Filters nodes round-robin from index `start` until enough are feasible. Upstream:
/// `findNodesThatPassFilters`.
pub(crate) fn find_feasible_nodes(cycle: &CycleState<'_>, start: usize) -> FilterResult {
    let snapshot = cycle.snapshot;
    let mut filtered = FilterResult { next_start: start, ..FilterResult::default() };
    let check_node = |id: usize, filtered: &mut FilterResult| {
        let Some(node) = snapshot.node(id) else { return };
        match cycle.run_filters(node) {
            None => filtered.feasible.push(id),
            Some(rejection) => filtered.rejected.push(RejectedNode { node: id, rejection }),
        }
    };

    if let Some(names) = required_node_names(cycle.pod_info) {
        let mut ids: Vec<usize> =
            names.into_iter().filter_map(|name| snapshot.node_index(name)).collect();
        ids.sort_unstable();
        ids.dedup();
        filtered.skipped = snapshot.node_count() - ids.len();
        ids.into_iter().for_each(|id| check_node(id, &mut filtered));
        return filtered;
    }

    let percentage = cycle.pod_info.profile.percentage_of_nodes_to_score;
    let nodes_to_find = num_feasible_nodes_to_find(snapshot.node_count(), percentage);
    let index_bound = snapshot.node_index_bound();
    for i in 0..index_bound {
        if filtered.feasible.len() >= nodes_to_find {
            break;
        }

        let id = (start + i) % index_bound;
        check_node(id, &mut filtered);
        filtered.next_start = (id + 1) % index_bound;
    }

    filtered
}

/// Returns how many feasible nodes to find before scoring. A `percent` of 0 selects upstream's
/// adaptive percentage. Upstream: `numFeasibleNodesToFind`.
fn num_feasible_nodes_to_find(nodes: usize, percent: usize) -> usize {
    let percent = if percent == 0 { 50_usize.saturating_sub(nodes / 125).max(5) } else { percent };
    (nodes * percent / 100).max(MIN_FEASIBLE_NODES_TO_FIND)
}

/// The combined result of the extenders' filter and prioritize calls.
#[derive(Debug, Clone, Default)]
pub struct ExtenderResult {
    /// The nodes that the extenders accept, with the score to add to each.
    pub scores: HashMap<String, i64>,
    /// The nodes that the extenders reject, by name.
    pub rejected: HashMap<String, Rejection>,
}

impl ExtenderResult {
    /// Moves the nodes that the extenders did not accept from feasible to rejected.
    fn apply(&self, filtered: &mut FilterResult, snapshot: &Snapshot) {
        let name = |id: usize| snapshot.node(id).map_or("", NodeInfo::name);
        let (accepted, dropped) =
            filtered.feasible.drain(..).partition(|id| self.scores.contains_key(name(*id)));
        filtered.feasible = accepted;

        for id in dropped {
            // An extender may drop a node without giving a reason.
            let rejection = self
                .rejected
                .get(name(id))
                .cloned()
                .unwrap_or_else(|| Rejection::unresolvable(Plugin::Extender, ""));
            filtered.rejected.push(RejectedNode { node: id, rejection });
        }
    }
}

/// Schedules a pod, starting the search at node index `start`.
///
/// Ties go to the node with the fewest pods, then to the lowest node index.
#[must_use]
pub fn schedule_pod(pod_info: &PodInfo, snapshot: &Snapshot, start: usize) -> SchedulingAttempt {
    schedule_pod_with_extenders(pod_info, snapshot, start, None)
}

/// Like `schedule_pod`, but also applies the extenders' result for the nodes that
/// `feasible_node_names` returned.
#[must_use]
pub fn schedule_pod_with_extenders(
    pod_info: &PodInfo,
    snapshot: &Snapshot,
    start: usize,
    extender_result: Option<&ExtenderResult>,
) -> SchedulingAttempt {
    let cycle = run_pre_filter_plugins(pod_info, snapshot);

    // Try the nominated node first: victims were preempted there, or the pod's volumes are being
    // provisioned there.
    if let Some(node) = snapshot.node_by_name(&pod_info.nominated_node)
        && extender_result.is_none_or(|extenders| extenders.scores.contains_key(node.name()))
        && cycle.run_filters(node).is_none()
    {
        let result = ScheduleResult::Node(node.name().to_owned());
        return SchedulingAttempt { result, next_start: start };
    }

    let mut filtered = find_feasible_nodes(&cycle, start);

    if let Some(extender_result) = extender_result {
        extender_result.apply(&mut filtered, snapshot);
    }

    let best = match filtered.feasible.as_slice() {
        [] => None,
        [only] => Some(*only),
        feasible => {
            let mut scores = run_score_plugins(pod_info, snapshot, feasible);
            if let Some(extender_result) = extender_result {
                for score in &mut scores {
                    let name = snapshot.node(score.node).map_or("", NodeInfo::name);
                    score.total += extender_result.scores.get(name).copied().unwrap_or(0);
                }
            }

            select_host(&scores, snapshot)
        }
    };

    let result = match best.and_then(|id| snapshot.node(id)) {
        Some(node) => ScheduleResult::Node(node.name().to_owned()),
        None => ScheduleResult::Unschedulable(build_fit_error(pod_info, snapshot, &filtered)),
    };
    SchedulingAttempt { result, next_start: filtered.next_start }
}

/// Returns the names of nodes that pass the in-tree filters, to send to extenders.
#[must_use]
pub fn feasible_node_names(pod_info: &PodInfo, snapshot: &Snapshot, start: usize) -> Vec<String> {
    let cycle = run_pre_filter_plugins(pod_info, snapshot);
    let filtered = find_feasible_nodes(&cycle, start);
    filtered.feasible.iter().filter_map(|id| Some(snapshot.node(*id)?.name().to_owned())).collect()
}

/// Returns the index of the highest-scoring node. Upstream: `selectHost`.
pub(crate) fn select_host(scores: &[NodeScore], snapshot: &Snapshot) -> Option<usize> {
    let pods = |id: usize| snapshot.node(id).map_or(0, |n| n.pods.len());
    let best = scores.iter().max_by(|a, b| {
        a.total
            .cmp(&b.total)
            .then_with(|| pods(b.node).cmp(&pods(a.node)))
            .then_with(|| b.node.cmp(&a.node))
    });
    best.map(|score| score.node)
}

/// Builds the `FitError` and runs the PostFilter plugins: DynamicResources, then DefaultPreemption.
fn build_fit_error(pod_info: &PodInfo, snapshot: &Snapshot, filtered: &FilterResult) -> FitError {
    let total = snapshot.node_count();
    if total == 0 {
        let message = "no nodes available to schedule pods".to_owned();
        return FitError {
            message,
            unschedulable_plugins: PluginSet::ALL,
            preemptions: Vec::new(),
            claim_to_deallocate: None,
        };
    }

    let mut unschedulable_plugins = PluginSet::default();
    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    for RejectedNode { rejection, .. } in &filtered.rejected {
        unschedulable_plugins.insert(rejection.plugin);
        for reason in rejection.reasons.iter().filter(|reason| !reason.is_empty()) {
            *reasons.entry(reason).or_default() += 1;
        }
    }

    // The events that matter to an extender are unknown, so any event requeues the pod.
    if unschedulable_plugins.contains(Plugin::Extender) {
        unschedulable_plugins = PluginSet::ALL;
    }

    if filtered.skipped > 0 {
        unschedulable_plugins.insert(Plugin::NodeAffinity);
        reasons.insert("node(s) didn't satisfy plugin(s) [NodeAffinity]", filtered.skipped);
    }

    // A PreFilter failure applies to every node, so it is reported without counts.
    let resource_claims = ClaimState::assumed_claim(&snapshot.devices, pod_info);
    let volume_error = pod_volume_claims(&snapshot.storage, pod_info).error;
    let pre_filter_error = volume_error
        .map(|error| error.to_string())
        .or_else(|| resource_claims.error.as_ref().map(ToString::to_string));
    let summary = match &pre_filter_error {
        Some(error) => format!("0/{total} nodes are available: {error}"),
        None => format_no_nodes_available(total, &reasons),
    };

    let claim_to_deallocate =
        if unschedulable_plugins.contains(Plugin::DynamicResources) && pre_filter_error.is_none() {
            let nodes = snapshot.nodes().map(|node| &*node.node);
            dynamic_resources::claim_to_deallocate(&resource_claims, pod_info, nodes)
        } else {
            None
        };

    let dra_message = match &claim_to_deallocate {
        Some(_) => "deallocation of ResourceClaim completed",
        None if resource_claims.is_empty() => "no new claims to deallocate",
        None => "still not schedulable",
    };

    let mut message = format!("{summary}. {dra_message}");

    // Deallocating the claim may be enough, so do not preempt in the same cycle.
    if claim_to_deallocate.is_some() {
        message.push('.');
        return FitError {
            message,
            unschedulable_plugins,
            preemptions: Vec::new(),
            claim_to_deallocate,
        };
    }

    let preemptions = find_preemption_candidates(pod_info, snapshot, &filtered.rejected)
        .unwrap_or_else(|error| {
            message = format!("{message}, preemption: {error}");
            Vec::new()
        });
    if !preemptions.is_empty() {
        // Preemption succeeded, so omit the failure message of the other PostFilter plugin.
        message = summary;
    }

    message.push('.');
    FitError { message, unschedulable_plugins, preemptions, claim_to_deallocate }
}

#[cfg(test)]
mod tests;
