//! The DefaultPreemption plugin: selects victims for a pod that fits on no node.
//!
//! On each node where preemption could help, a dry run removes all lower-priority pods and then
//! reprieves as many as possible: first those protected by a PodDisruptionBudget (PDB), and within
//! each group the highest priority first.
//!
//! Upstream: `pkg/scheduler/framework/plugins/defaultpreemption`.

use std::collections::BTreeMap;
use std::sync::Arc;

use collect_btree::CollectBTree as _;

use crate::framework::cycle_state::CycleState;
use crate::framework::interface::{RejectedNode, format_no_nodes_available};
use crate::framework::pod_info::{PodInfo, matches_labels};
use crate::framework::snapshot::{AssignedPod, NodeInfo, PodChange, Snapshot};
use crate::plugins::registry::run_pre_filter_plugins;

/// A node and the victims whose removal makes it feasible. Upstream: `preemption.Candidate`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreemptionCandidate {
    /// The node's name.
    pub node: String,
    /// The pods to preempt.
    pub victims: Vec<Victim>,
    /// The number of victims whose removal violates a PDB.
    pub pdb_violations: usize,
}

/// A pod selected for preemption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Victim {
    /// The pod's namespace and name.
    pub key: client::Key,
    /// The pod's UID.
    pub uid: String,
    priority: i32,
    start_time_seconds: i64,
}

#[cfg(test)]
impl Victim {
    pub(crate) fn new(key: client::Key, uid: &str, priority: i32) -> Self {
        Self { key, uid: uid.to_owned(), priority, start_time_seconds: 0 }
    }
}

impl PreemptionCandidate {
    /// Returns a sort key that puts the best candidate first: fewest PDB violations, lowest maximum
    /// victim priority, lowest sum of priorities, fewest victims, then latest start time. Upstream:
    /// `pickOneNodeForPreemption`.
    #[must_use]
    pub fn cost(&self) -> impl Ord + use<> {
        let highest = self.victims.iter().map(|v| v.priority).max().unwrap_or(i32::MIN);
        let sum: i64 =
            self.victims.iter().map(|v| i64::from(v.priority) - i64::from(i32::MIN)).sum();
        let highest_priority = self.victims.iter().filter(|v| v.priority == highest);
        let earliest = highest_priority.map(|v| v.start_time_seconds).min().unwrap_or(0);

        (self.pdb_violations, highest, sum, self.victims.len(), std::cmp::Reverse(earliest))
    }
}

/// Why preemption cannot help a pod. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PreemptionError {
    #[error("not eligible due to preemptionPolicy=Never")]
    PolicyNever,
    #[error("not eligible due to a terminating pod on the nominated node")]
    VictimsTerminating,
    /// No node has suitable victims. Holds the summary of the reasons.
    #[error("{0}")]
    NoCandidates(String),
}

/// The PostFilter step: returns the candidates, best first. The list is empty only if the profile
/// disables the plugin.
pub(crate) fn find_preemption_candidates(
    pod_info: &PodInfo,
    snapshot: &Snapshot,
    rejected: &[RejectedNode],
) -> Result<Vec<PreemptionCandidate>, PreemptionError> {
    let Some(args) = pod_info.profile.preemption else { return Ok(Vec::new()) };
    if !pod_info.may_preempt {
        return Err(PreemptionError::PolicyNever);
    }

    // Wait for earlier victims to exit, unless their node has become unsuitable.
    let nominated = snapshot.node_index(&pod_info.nominated_node);
    let nominated_unresolvable =
        rejected.iter().any(|r| Some(r.node) == nominated && !r.rejection.resolvable);
    if !nominated_unresolvable && has_terminating_victims(pod_info, snapshot) {
        return Err(PreemptionError::VictimsTerminating);
    }

    let potential_nodes: Vec<usize> =
        rejected.iter().filter(|r| r.rejection.resolvable).map(|r| r.node).collect();
    let total = snapshot.node_count();
    let max_candidates =
        (total * args.min_candidates_percentage / 100).max(args.min_candidates_absolute);

    // The dry run mutates the plugins' counts, so it needs its own cycle state.
    let mut candidates = Vec::new();
    let mut dry_run = run_pre_filter_plugins(pod_info, snapshot);
    for id in &potential_nodes {
        if candidates.len() >= max_candidates {
            break;
        }
        candidates.extend(select_victims_on_node(&mut dry_run, *id));
    }

    if !candidates.is_empty() {
        candidates.sort_by_cached_key(PreemptionCandidate::cost);
        return Ok(candidates);
    }

    let mut reasons = BTreeMap::new();
    let unresolvable = total - potential_nodes.len();
    if unresolvable > 0 {
        reasons.insert("Preemption is not helpful for scheduling", unresolvable);
    }
    if !potential_nodes.is_empty() {
        reasons.insert("No preemption victims found for incoming pod", potential_nodes.len());
    }

    Err(PreemptionError::NoCandidates(format_no_nodes_available(total, &reasons)))
}

/// Returns whether a lower-priority pod is still terminating on the pod's nominated node.
pub(crate) fn has_terminating_victims(pod_info: &PodInfo, snapshot: &Snapshot) -> bool {
    let node = snapshot.node_by_name(&pod_info.nominated_node);
    node.is_some_and(|node| {
        node.pods.iter().any(|pod| {
            pod.priority < pod_info.priority
                && snapshot.signature(pod).is_some_and(|s| s.terminating)
        })
    })
}

/// Selects a minimal set of victims on one node, or returns `None` if preemption cannot help there.
/// Upstream: `SelectVictimsOnNode`.
fn select_victims_on_node(cycle: &mut CycleState<'_>, id: usize) -> Option<PreemptionCandidate> {
    let pod_info = cycle.pod_info;
    let snapshot = cycle.snapshot;
    let mut node = snapshot.node(id)?.clone();
    let mut lower_priority: Vec<Arc<AssignedPod>> =
        node.pods.iter().filter(|p| p.priority < pod_info.priority).cloned().collect();

    if lower_priority.is_empty() {
        return None;
    }
    for pod in &lower_priority {
        simulate_pod(cycle, &mut node, pod, PodChange::Removed);
    }

    // Reprieve the highest priority first, and among equals the pod that started earliest.
    lower_priority.sort_by_key(|p| (std::cmp::Reverse(p.priority), p.start_time_seconds));
    let mut victims = Vec::new();
    let mut pdb_violations = 0;
    let feasible = cycle.run_filters(&node).is_none();

    if feasible {
        let by_pdb = partition_by_pdb_violation(snapshot, &lower_priority);
        for (pods, violating) in [(by_pdb.violating, true), (by_pdb.non_violating, false)] {
            for pod in pods {
                simulate_pod(cycle, &mut node, &pod, PodChange::Added);
                if cycle.run_filters(&node).is_some() {
                    simulate_pod(cycle, &mut node, &pod, PodChange::Removed);
                    pdb_violations += usize::from(violating);
                    victims.push(pod);
                }
            }
        }
    }

    // Restore the cycle state for the next node.
    let removed = if feasible { &victims } else { &lower_priority };
    for pod in removed.clone() {
        simulate_pod(cycle, &mut node, &pod, PodChange::Added);
    }

    let victims = victims.iter().map(|pod| Victim {
        key: pod.key.clone(),
        uid: pod.uid.clone(),
        priority: pod.priority,
        start_time_seconds: pod.start_time_seconds,
    });

    let result = PreemptionCandidate {
        node: node.name().to_owned(),
        victims: victims.collect(),
        pdb_violations,
    };
    (feasible && !result.victims.is_empty()).then_some(result)
}

/// Adds a pod to, or removes it from, the copy of the node and the plugins' state.
fn simulate_pod(
    cycle: &mut CycleState<'_>,
    node: &mut NodeInfo,
    pod: &Arc<AssignedPod>,
    change: PodChange,
) {
    match change {
        PodChange::Added => node.add(pod.clone()),
        PodChange::Removed => node.remove(&pod.key),
    }
    cycle.update_pod(pod, node, change);
}

/// Potential victims, split by whether their removal would violate a PDB.
struct PdbPartition {
    violating: Vec<Arc<AssignedPod>>,
    non_violating: Vec<Arc<AssignedPod>>,
}

/// Splits the pods into those whose removal, in this order, would violate a PDB and the rest.
/// Upstream: `filterPodsWithPDBViolation`.
fn partition_by_pdb_violation(snapshot: &Snapshot, pods: &[Arc<AssignedPod>]) -> PdbPartition {
    let mut allowed: BTreeMap<&client::Key, i32> =
        snapshot.pdbs.iter().map(|(key, pdb)| (key, pdb.disruptions_allowed)).collect_map();

    let (violating, non_violating) = pods.iter().cloned().partition(|pod| {
        let Some(signature) = snapshot.signature(pod).filter(|s| !s.labels.is_empty()) else {
            return false;
        };

        let mut protected = false;
        for (key, pdb) in &snapshot.pdbs {
            let matches = pdb.namespace == signature.namespace
                && !pdb.selector.is_empty()
                && matches_labels(&pdb.selector, &signature.labels)
                && !pdb.disrupted_pods.contains(&pod.key.name);

            if let Some(remaining) = allowed.get_mut(key).filter(|_| matches) {
                *remaining -= 1;
                protected |= *remaining < 0;
            }
        }

        protected
    });

    PdbPartition { violating, non_violating }
}
