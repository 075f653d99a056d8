//! The DefaultPreemption plugin: selects victims for a pod that fits on no node.
//!
//! On each node where preemption could help, a dry run removes all lower-priority pods and then
//! reprieves as many as possible: first those protected by a PodDisruptionBudget (PDB), and within
//! each group the highest priority first.
//!
//! Upstream: `pkg/scheduler/framework/plugins/defaultpreemption`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::algorithm::{FilterResult, format_no_nodes_available};
use crate::framework::pod_info::{PodInfo, matches_labels};
use crate::framework::snapshot::{AssignedPod, NodeInfo, Snapshot};
use crate::plugins::{CycleState, Rejection};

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

/// The DefaultPreemption PostFilter step: returns the candidates, best first. If there are none,
/// also returns upstream's message for the reason.
pub(crate) fn find_preemption_candidates(
    cycle: &CycleState<'_>,
    filtered: &FilterResult,
) -> (Vec<PreemptionCandidate>, Option<String>) {
    let pod_info = cycle.pod_info;
    let snapshot = cycle.snapshot;
    let Some(args) = pod_info.profile.preemption else { return (Vec::new(), None) };

    if !pod_info.may_preempt {
        return (Vec::new(), Some("not eligible due to preemptionPolicy=Never".into()));
    }

    let nominated = snapshot.node_index(&pod_info.nominated_node);
    let nominated_unresolvable =
        filtered.rejected.iter().any(|(id, r)| Some(*id) == nominated && !r.resolvable);

    if !nominated_unresolvable && has_terminating_victims(pod_info, snapshot) {
        let reason = "not eligible due to a terminating pod on the nominated node";
        return (Vec::new(), Some(reason.into()));
    }

    let is_resolvable = |rejection: &Rejection| rejection.resolvable;
    let potential_nodes: Vec<usize> =
        filtered.rejected.iter().filter(|(_, r)| is_resolvable(r)).map(|(id, _)| *id).collect();
    let total = snapshot.node_count();
    let max_candidates =
        (total * args.min_candidates_percentage / 100).max(args.min_candidates_absolute);

    // The dry run mutates the plugins' counts, so it needs its own cycle state.
    let mut candidates = Vec::new();
    let mut dry_run = CycleState::new(pod_info, snapshot);
    for id in &potential_nodes {
        if candidates.len() >= max_candidates {
            break;
        }
        candidates.extend(select_victims_on_node(&mut dry_run, *id));
    }

    if !candidates.is_empty() {
        candidates.sort_by_cached_key(PreemptionCandidate::cost);
        return (candidates, None);
    }

    let mut reasons = BTreeMap::new();
    let unresolvable = total - potential_nodes.len();
    if unresolvable > 0 {
        reasons.insert("Preemption is not helpful for scheduling", unresolvable);
    }
    if !potential_nodes.is_empty() {
        reasons.insert("No preemption victims found for incoming pod", potential_nodes.len());
    }

    (Vec::new(), Some(format_no_nodes_available(total, &reasons)))
}

/// Returns whether a lower-priority pod is still terminating on the pod's nominated node.
pub(crate) fn has_terminating_victims(pod_info: &PodInfo, snapshot: &Snapshot) -> bool {
    let node = snapshot.node_index(&pod_info.nominated_node).and_then(|id| snapshot.node(id));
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
        simulate_pod(cycle, &mut node, id, pod, false);
    }

    // Reprieve the highest priority first, and among equals the pod that started earliest.
    lower_priority.sort_by_key(|p| (std::cmp::Reverse(p.priority), p.start_time_seconds));
    let mut victims = Vec::new();
    let mut pdb_violations = 0;
    let feasible = cycle.run_filters(id, &node).is_none();

    if feasible {
        let (protected, unprotected) = partition_by_pdb_violation(snapshot, &lower_priority);
        for (pods, violating) in [(protected, true), (unprotected, false)] {
            for pod in pods {
                simulate_pod(cycle, &mut node, id, &pod, true);
                if cycle.run_filters(id, &node).is_some() {
                    simulate_pod(cycle, &mut node, id, &pod, false);
                    pdb_violations += usize::from(violating);
                    victims.push(pod);
                }
            }
        }
    }

    // Restore the cycle state for the next node.
    let removed = if feasible { &victims } else { &lower_priority };
    for pod in removed.clone() {
        simulate_pod(cycle, &mut node, id, &pod, true);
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

/// Removes a pod from the node and the cycle state, or adds it back if `add` is set.
fn simulate_pod(
    cycle: &mut CycleState<'_>,
    node: &mut NodeInfo,
    id: usize,
    pod: &Arc<AssignedPod>,
    add: bool,
) {
    let sign = if add { 1 } else { -1 };
    if add {
        node.add(pod.clone());
    } else {
        node.remove(&pod.key);
    }

    let own = &cycle.pod_info.signature;
    if let Some(signature) = cycle.snapshot.signature(pod) {
        cycle.affinity.update_pod(cycle.snapshot, own, signature, id, sign);
        cycle.spread.update_pod(cycle.snapshot, own, signature, id, sign);
    }
}

/// Splits the pods into those whose removal, in this order, would violate a PDB and the rest.
/// Upstream: `filterPodsWithPDBViolation`.
fn partition_by_pdb_violation(
    snapshot: &Snapshot,
    pods: &[Arc<AssignedPod>],
) -> (Vec<Arc<AssignedPod>>, Vec<Arc<AssignedPod>>) {
    let mut allowed: BTreeMap<&client::Key, i32> =
        snapshot.pdbs.iter().map(|(key, pdb)| (key, pdb.disruptions_allowed)).collect();
    pods.iter().cloned().partition(|pod| {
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
    })
}
