//! The scheduling algorithm: filter, score and select a node, or else try preemption. A pure
//! function of the pod and the snapshot.
//!
//! Upstream: `schedulePod` in `pkg/scheduler/schedule_one.go`.

pub mod preemption;

use std::collections::{BTreeMap, HashMap};

use client::Key;

use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::scores::{NodeScore, run_score_plugins};
use crate::plugins::{CycleState, Plugin, PluginSet, Rejection, required_node_names};
use preemption::{PreemptionCandidate, find_preemption_candidates};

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
    pub(crate) rejected: Vec<(usize, Rejection)>,
    /// The number of nodes skipped because the pod's node affinity names other nodes.
    pub(crate) skipped: usize,
    /// The node index at which the next pod's search starts.
    pub(crate) next_start: usize,
}

/// Filters nodes round-robin from index `start` until `nodes_to_find` are feasible. Upstream:
/// `findNodesThatPassFilters`.
pub(crate) fn find_feasible_nodes(
    cycle: &CycleState<'_>,
    start: usize,
    nodes_to_find: usize,
) -> FilterResult {
    let snapshot = cycle.snapshot;
    let mut filtered = FilterResult { next_start: start, ..FilterResult::default() };
    let check_node = |id: usize, filtered: &mut FilterResult| {
        let Some(node) = snapshot.node(id) else { return };
        match cycle.run_filters(id, node) {
            None => filtered.feasible.push(id),
            Some(rejection) => filtered.rejected.push((id, rejection)),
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

    let slots = snapshot.node_index_bound();
    for i in 0..slots {
        if filtered.feasible.len() >= nodes_to_find {
            break;
        }

        let id = (start + i) % slots;
        check_node(id, &mut filtered);
        filtered.next_start = (id + 1) % slots;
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
    /// The rejected nodes, each with the reason and whether preemption could help.
    pub rejected: HashMap<String, (String, bool)>,
}

impl ExtenderResult {
    /// Moves the nodes that the extenders did not accept from feasible to rejected.
    fn apply(&self, filtered: &mut FilterResult, snapshot: &Snapshot) {
        let name = |id: usize| snapshot.node(id).map_or("", NodeInfo::name);
        let (kept, others) =
            filtered.feasible.drain(..).partition(|id| self.scores.contains_key(name(*id)));
        filtered.feasible = kept;

        for id in others {
            let (reason, resolvable) = self.rejected.get(name(id)).cloned().unwrap_or_default();
            let rejection =
                Rejection { plugin: Plugin::Extender, reasons: vec![reason.into()], resolvable };
            filtered.rejected.push((id, rejection));
        }
    }
}

/// Schedules a pod, starting the search at node index `start`. Also returns the start index for the
/// next pod.
///
/// Ties go to the node with the fewest pods, then to the lowest node index.
#[must_use]
pub fn schedule_pod(
    pod_info: &PodInfo,
    snapshot: &Snapshot,
    start: usize,
) -> (ScheduleResult, usize) {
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
) -> (ScheduleResult, usize) {
    let cycle = CycleState::new(pod_info, snapshot);

    // Try the nominated node first: victims were preempted there, or the pod's volumes are being
    // provisioned there.
    if let Some(id) = snapshot.node_index(&pod_info.nominated_node)
        && extender_result.is_none_or(|extender_result| {
            extender_result.scores.contains_key(&pod_info.nominated_node)
        })
        && snapshot.node(id).is_some_and(|node| cycle.run_filters(id, node).is_none())
    {
        return (ScheduleResult::Node(pod_info.nominated_node.clone()), start);
    }

    let mut filtered = find_feasible_nodes(
        &cycle,
        start,
        num_feasible_nodes_to_find(
            snapshot.node_count(),
            pod_info.profile.percentage_of_nodes_to_score,
        ),
    );

    extender_result
        .into_iter()
        .for_each(|extender_result| extender_result.apply(&mut filtered, snapshot));

    let best = match filtered.feasible.as_slice() {
        [] => None,
        [only] => Some(*only),
        several => {
            let mut scores = run_score_plugins(pod_info, snapshot, several);
            for score in scores.iter_mut().filter(|_| extender_result.is_some()) {
                let name = snapshot.node(score.node).map_or("", NodeInfo::name);
                score.total +=
                    extender_result.and_then(|v| v.scores.get(name)).copied().unwrap_or(0);
            }

            select_host(&scores, snapshot)
        }
    };

    let result = match best.and_then(|id| snapshot.node(id)) {
        Some(node) => ScheduleResult::Node(node.name().to_owned()),
        None => ScheduleResult::Unschedulable(build_fit_error(&cycle, &filtered)),
    };
    (result, filtered.next_start)
}

/// Returns the names of nodes that pass the in-tree filters, to send to extenders.
#[must_use]
pub fn feasible_node_names(pod_info: &PodInfo, snapshot: &Snapshot, start: usize) -> Vec<String> {
    let cycle = CycleState::new(pod_info, snapshot);
    let filtered = find_feasible_nodes(
        &cycle,
        start,
        num_feasible_nodes_to_find(
            snapshot.node_count(),
            pod_info.profile.percentage_of_nodes_to_score,
        ),
    );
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
fn build_fit_error(cycle: &CycleState<'_>, filtered: &FilterResult) -> FitError {
    let total = cycle.snapshot.node_count();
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
    for (_, rejection) in &filtered.rejected {
        unschedulable_plugins.insert(rejection.plugin);
        for reason in rejection.reasons.iter().filter(|reason| !reason.is_empty()) {
            *reasons.entry(reason).or_default() += 1;
        }
    }

    // The events that matter to an extender are unknown, so any event requeues the pod.
    if unschedulable_plugins.intersects(PluginSet::from_slice(&[Plugin::Extender])) {
        unschedulable_plugins = PluginSet::ALL;
    }

    if filtered.skipped > 0 {
        unschedulable_plugins.insert(Plugin::NodeAffinity);
        reasons.insert("node(s) didn't satisfy plugin(s) [NodeAffinity]", filtered.skipped);
    }

    // A PreFilter failure applies to every node, so it is reported without counts.
    let blocked =
        cycle.volumes.unschedulable_reason.as_ref().or(cycle.devices.unschedulable_reason.as_ref());
    let summary = match blocked {
        Some(why) => format!("0/{total} nodes are available: {why}"),
        None => format_no_nodes_available(total, &reasons),
    };

    let claim_to_deallocate = if unschedulable_plugins
        .intersects(PluginSet::from_slice(&[Plugin::DynamicResources]))
        && blocked.is_none()
    {
        let nodes = cycle.snapshot.nodes().map(|(_, state)| &*state.node);
        cycle.snapshot.devices.claim_to_deallocate(&cycle.devices, cycle.pod_info, nodes)
    } else {
        None
    };

    let claims = match &claim_to_deallocate {
        Some(_) => "deallocation of ResourceClaim completed",
        None if cycle.devices.is_empty() => "no new claims to deallocate",
        None => "still not schedulable",
    };

    let mut message = format!("{summary}. {claims}");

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

    let (preemptions, preemption_failure) = find_preemption_candidates(cycle, filtered);
    if let Some(preemption_failure) = preemption_failure {
        message = format!("{message}, preemption: {preemption_failure}");
    } else if !preemptions.is_empty() {
        // Preemption succeeded, so omit the failure message of the other PostFilter plugin.
        message = summary;
    }

    message.push('.');
    FitError { message, unschedulable_plugins, preemptions, claim_to_deallocate }
}

/// Formats a message such as `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were
/// unschedulable`.
pub(crate) fn format_no_nodes_available(total: usize, rejected: &BTreeMap<&str, usize>) -> String {
    let mut reasons: Vec<String> =
        rejected.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.sort();
    format!("0/{total} nodes are available: {}", reasons.join(", "))
}

#[cfg(test)]
mod tests;
