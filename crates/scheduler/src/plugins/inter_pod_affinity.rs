//! The InterPodAffinity plugin: pod affinity and anti-affinity.
//!
//! Terms are evaluated once per class of equivalent pods, and matches are counted per topology
//! domain.
//!
//! Upstream: `pkg/scheduler/framework/plugins/interpodaffinity`.

use crate::framework::pod_info::{AffinityTerm, PodInfo, PodSignature};
use crate::framework::snapshot::{PodClass, Snapshot};

/// A counter for each domain (label value) of one topology key.
#[derive(Debug, Clone)]
pub struct DomainCounts {
    topology: usize,
    counts: Vec<i64>,
}

impl DomainCounts {
    /// Creates counters that are all zero.
    #[must_use]
    pub fn new(topology: usize, snapshot: &Snapshot) -> Self {
        Self { topology, counts: vec![0; snapshot.topology(topology).domain_count()] }
    }

    fn domain(&self, snapshot: &Snapshot, node: usize) -> Option<usize> {
        let number = (*snapshot.topology(self.topology).domain_by_node.get(node)?)?;
        usize::try_from(number).ok()
    }

    /// Returns the count of the node's domain, or `None` if the node lacks the topology label.
    #[must_use]
    pub fn count_for_node(&self, snapshot: &Snapshot, node: usize) -> Option<i64> {
        self.counts.get(self.domain(snapshot, node)?).copied()
    }

    /// Adds `amount` to the node's domain, if it has one.
    pub fn add(&mut self, snapshot: &Snapshot, node: usize, amount: i64) {
        if let Some(count) = self.domain(snapshot, node).and_then(|d| self.counts.get_mut(d)) {
            *count += amount;
        }
    }

    /// Adds `weight` for each pod of the class.
    fn add_class(&mut self, snapshot: &Snapshot, class: &PodClass, weight: i64) {
        for (node, count) in &class.pods_per_node {
            self.add(snapshot, *node, i64::from(*count) * weight);
        }
    }
}

/// The InterPodAffinity plugin's PreFilter state for one incoming pod.
#[derive(Debug)]
pub struct PodAffinityState {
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

impl PodAffinityState {
    /// The InterPodAffinity PreFilter step: counts the matching pods in each domain.
    #[must_use]
    pub fn pre_filter(pod_info: &PodInfo, snapshot: &Snapshot) -> Self {
        let signature = &pod_info.signature;
        let empty = |terms: &[AffinityTerm]| {
            terms.iter().map(|t| DomainCounts::new(t.topology, snapshot)).collect()
        };

        let mut state = Self {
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
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.affinity_counts.is_empty()
            && self.anti_affinity_counts.is_empty()
            && self.existing_anti_affinity_counts.is_empty()
    }

    /// Updates the counts of the incoming pod `own` when pod `other` is added to (`sign` 1) or
    /// removed from (`sign` -1) a node. Upstream: `AddPod` and `RemovePod`.
    pub fn update_pod(
        &mut self,
        snapshot: &Snapshot,
        own: &PodSignature,
        other: &PodSignature,
        node: usize,
        sign: i64,
    ) {
        if matches_all_terms(&own.affinity, other, snapshot) {
            self.affinity_counts.iter_mut().for_each(|m| m.add(snapshot, node, sign));
        }
        self.update_anti_affinity(snapshot, own, other, node, sign);
    }

    /// Updates only the anti-affinity counts. A nominated pod may never arrive, so it repels other
    /// pods but does not satisfy their affinity.
    pub fn update_anti_affinity(
        &mut self,
        snapshot: &Snapshot,
        own: &PodSignature,
        other: &PodSignature,
        node: usize,
        sign: i64,
    ) {
        for (term, anti_affinity_counts) in
            own.anti_affinity.iter().zip(&mut self.anti_affinity_counts)
        {
            if term.matches(other, &snapshot.namespaces) {
                anti_affinity_counts.add(snapshot, node, sign);
            }
        }

        for term in &other.anti_affinity {
            if term.matches(own, &snapshot.namespaces) {
                counts_for_topology(
                    &mut self.existing_anti_affinity_counts,
                    term.topology,
                    snapshot,
                )
                .add(snapshot, node, sign);
            }
        }
    }

    /// The InterPodAffinity filter: returns the reason for rejecting the node and whether
    /// preemption could help, or `None` if the node passes.
    #[must_use]
    pub fn filter(
        &self,
        snapshot: &Snapshot,
        signature: &PodSignature,
        node: usize,
    ) -> Option<(&'static str, bool)> {
        if !signature.affinity.is_empty() {
            let counts: Option<Vec<i64>> =
                self.affinity_counts.iter().map(|m| m.count_for_node(snapshot, node)).collect();
            let no_matching_pods =
                || self.affinity_counts.iter().all(|m| m.counts.iter().all(|n| *n == 0));
            let fits = counts.is_some_and(|counts| {
                counts.iter().all(|n| *n > 0) || (self.matches_self && no_matching_pods())
            });

            if !fits {
                return Some(("node(s) didn't match pod affinity rules", false));
            }
        }

        let has_match = |b: &DomainCounts| b.count_for_node(snapshot, node).is_some_and(|n| n > 0);
        if self.anti_affinity_counts.iter().any(has_match) {
            return Some(("node(s) didn't match pod anti-affinity rules", true));
        }
        if self.existing_anti_affinity_counts.iter().any(has_match) {
            return Some(("node(s) didn't satisfy existing pods anti-affinity rules", true));
        }

        None
    }
}

/// The InterPodAffinity PreScore step: sums the weights of the pod's preferred terms, and of
/// existing pods' terms that match it, per domain. Returns `None` if no term applies.
#[must_use]
pub fn pre_score(pod_info: &PodInfo, snapshot: &Snapshot) -> Option<Vec<DomainCounts>> {
    let own = &pod_info.signature;
    let args = pod_info.profile.inter_pod_affinity;
    if args.ignore_existing_preferred_terms && own.preferred.is_empty() {
        return None;
    }

    let mut sums: Vec<DomainCounts> = Vec::new();
    for class in snapshot.classes() {
        let other = &class.signature;
        for term in &own.preferred {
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
            if term.matches(own, &snapshot.namespaces) {
                counts_for_topology(&mut sums, term.topology, snapshot)
                    .add_class(snapshot, class, weight);
            }
        }
    }

    (!sums.is_empty()).then_some(sums)
}
