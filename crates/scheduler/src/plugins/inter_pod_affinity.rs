//! The InterPodAffinity plugin: pod affinity and anti-affinity.
//!
//! Terms are evaluated once per class of equivalent pods, and matches are counted per topology
//! domain.
//!
//! Upstream: `pkg/scheduler/framework/plugins/interpodaffinity`.

use crate::framework::interface::{FilterPlugin, MAX_NODE_SCORE, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::{AffinityTerm, PodInfo, PodSignature};
use crate::framework::snapshot::{NodeInfo, PodChange, Snapshot};
use crate::plugins::helper::DomainCounts;

/// Filters by required terms and scores by preferred terms.
pub struct InterPodAffinity<'a> {
    signature: &'a PodSignature,
    snapshot: &'a Snapshot,
    /// For each required affinity term, the pods that match all required affinity terms.
    affinity_counts: Vec<DomainCounts>,
    /// For each required anti-affinity term, the pods that match it.
    anti_affinity_counts: Vec<DomainCounts>,
    /// For each topology key, the existing pods whose anti-affinity matches the incoming pod.
    existing_anti_affinity_counts: Vec<DomainCounts>,
    /// Whether the pod matches its own affinity terms. If so, the first pod of the set may run
    /// anywhere.
    matches_self: bool,
}

/// Returns whether the signature matches every term. An empty list matches nothing.
fn matches_all_terms(
    terms: &[AffinityTerm],
    signature: &PodSignature,
    snapshot: &Snapshot,
) -> bool {
    !terms.is_empty() && terms.iter().all(|term| term.matches(signature, &snapshot.namespaces))
}

/// Returns the counters for a topology key, adding them to the list if needed.
fn counts_for_topology<'a>(
    list: &'a mut Vec<DomainCounts>,
    topology: usize,
    snapshot: &Snapshot,
) -> &'a mut DomainCounts {
    let index = list.iter().position(|b| b.topology == topology).unwrap_or_else(|| {
        list.push(DomainCounts::new(topology, snapshot));
        list.len() - 1
    });
    &mut list[index]
}

impl<'a> InterPodAffinity<'a> {
    /// Counts the matching pods in each domain.
    fn count_assigned_pods(signature: &'a PodSignature, snapshot: &'a Snapshot) -> Self {
        let empty = |terms: &[AffinityTerm]| {
            terms.iter().map(|t| DomainCounts::new(t.topology, snapshot)).collect()
        };

        let mut state = Self {
            signature,
            snapshot,
            affinity_counts: empty(&signature.affinity),
            anti_affinity_counts: empty(&signature.anti_affinity),
            existing_anti_affinity_counts: Vec::new(),
            matches_self: matches_all_terms(&signature.affinity, signature, snapshot),
        };

        for class in snapshot.classes() {
            if matches_all_terms(&signature.affinity, &class.signature, snapshot) {
                state.affinity_counts.iter_mut().for_each(|m| m.add_class(snapshot, class, 1));
            }

            for (term, anti_affinity_counts) in
                signature.anti_affinity.iter().zip(&mut state.anti_affinity_counts)
            {
                if term.matches(&class.signature, &snapshot.namespaces) {
                    anti_affinity_counts.add_class(snapshot, class, 1);
                }
            }

            // Anti-affinity is symmetric: an existing pod's terms also repel the incoming pod.
            for term in &class.signature.anti_affinity {
                if term.matches(signature, &snapshot.namespaces) {
                    let counts = counts_for_topology(
                        &mut state.existing_anti_affinity_counts,
                        term.topology,
                        snapshot,
                    );
                    counts.add_class(snapshot, class, 1);
                }
            }
        }

        state
    }

    /// Returns whether no required term affects the pod.
    fn is_empty(&self) -> bool {
        self.affinity_counts.is_empty()
            && self.anti_affinity_counts.is_empty()
            && self.existing_anti_affinity_counts.is_empty()
    }

    /// Updates only the anti-affinity counts. A nominated pod may never arrive, so it repels other
    /// pods but does not satisfy their affinity.
    fn update_anti_affinity(&mut self, other: &PodSignature, node: usize, change: PodChange) {
        let Self { signature: incoming, snapshot, .. } = *self;

        for (term, anti_affinity_counts) in
            incoming.anti_affinity.iter().zip(&mut self.anti_affinity_counts)
        {
            if term.matches(other, &snapshot.namespaces) {
                anti_affinity_counts.add(snapshot, node, change.delta());
            }
        }

        for term in &other.anti_affinity {
            if term.matches(incoming, &snapshot.namespaces) {
                counts_for_topology(
                    &mut self.existing_anti_affinity_counts,
                    term.topology,
                    snapshot,
                )
                .add(snapshot, node, change.delta());
            }
        }
    }

    /// Returns whether the node's domains have pods that match the required affinity terms.
    fn satisfies_affinity(&self, node: &NodeInfo) -> bool {
        let mut pods_exist = true;
        for counts in &self.affinity_counts {
            // The node must have every topology label.
            let Some(count) = counts.count_for_node(self.snapshot, node.index) else {
                return false;
            };
            pods_exist &= count > 0;
        }

        // The first of a set of pods with affinity to each other may run anywhere.
        pods_exist
            || (self.matches_self && self.affinity_counts.iter().all(DomainCounts::is_all_zero))
    }
}

impl<'a> FilterPlugin<'a> for InterPodAffinity<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        let mut plugin = Self::count_assigned_pods(&pod.signature, snapshot);

        // Count nominated pods too. Otherwise a victim's replacement would take the freed space and
        // be preempted in turn.
        for node in snapshot.nodes_with_nominations() {
            for nominated in snapshot.nominated_pods(node, pod) {
                plugin.update_anti_affinity(&nominated.signature, node.index, PodChange::Added);
            }
        }

        (!plugin.is_empty()).then_some(plugin)
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if !self.satisfies_affinity(node) {
            let reason = "node(s) didn't match pod affinity rules";
            return Err(Rejection::unresolvable(Plugin::InterPodAffinity, reason));
        }

        let has_match = |counts: &DomainCounts| {
            counts.count_for_node(self.snapshot, node.index).is_some_and(|count| count > 0)
        };
        if self.anti_affinity_counts.iter().any(has_match) {
            let reason = "node(s) didn't match pod anti-affinity rules";
            return Err(Rejection::unschedulable(Plugin::InterPodAffinity, reason));
        }
        if self.existing_anti_affinity_counts.iter().any(has_match) {
            let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
            return Err(Rejection::unschedulable(Plugin::InterPodAffinity, reason));
        }

        Ok(())
    }

    fn update_pod(&mut self, other: &PodSignature, node: &NodeInfo, change: PodChange) {
        if matches_all_terms(&self.signature.affinity, other, self.snapshot) {
            for counts in &mut self.affinity_counts {
                counts.add(self.snapshot, node.index, change.delta());
            }
        }

        self.update_anti_affinity(other, node.index, change);
    }
}

impl ScorePlugin for InterPodAffinity<'_> {
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let Some(sums) = pre_score(pod, snapshot) else { return Vec::new() };
        let sum =
            |id: &usize| sums.iter().filter_map(|s| s.count_for_node(snapshot, *id)).sum::<i64>();
        let sums: Vec<i64> = nodes.iter().map(sum).collect();
        let min = sums.iter().copied().min().unwrap_or(0);
        let max = sums.iter().copied().max().unwrap_or(0);

        // Use floating point to reproduce upstream's rounding.
        let normalized = |sum: i64| {
            (MAX_NODE_SCORE as f64 * ((sum - min) as f64 / (max - min).max(1) as f64)) as i64
        };
        sums.into_iter().map(normalized).collect()
    }
}

/// The PreScore step: sums the weights of the pod's preferred terms, and of
/// existing pods' terms that match it, per domain. Returns `None` if no term applies.
fn pre_score(pod_info: &PodInfo, snapshot: &Snapshot) -> Option<Vec<DomainCounts>> {
    let incoming = &pod_info.signature;
    let args = pod_info.profile.inter_pod_affinity;
    if args.ignore_existing_preferred_terms && incoming.preferred.is_empty() {
        return None;
    }

    let mut sums: Vec<DomainCounts> = Vec::new();
    for class in snapshot.classes() {
        let other = &class.signature;
        for term in &incoming.preferred {
            if term.matches(other, &snapshot.namespaces) {
                let sum = counts_for_topology(&mut sums, term.topology, snapshot);
                sum.add_class(snapshot, class, i64::from(term.weight));
            }
        }

        // Existing pods' required affinity terms count with `hardPodAffinityWeight`.
        let required = other.affinity.iter().map(|term| (term, args.hard_pod_affinity_weight));
        let required = required.filter(|(_, weight)| *weight != 0);
        let preferred = other.preferred.iter().map(|term| (term, i64::from(term.weight)));

        for (term, weight) in required.chain(preferred) {
            if term.matches(incoming, &snapshot.namespaces) {
                counts_for_topology(&mut sums, term.topology, snapshot)
                    .add_class(snapshot, class, weight);
            }
        }
    }

    (!sums.is_empty()).then_some(sums)
}
