//! The PodTopologySpread plugin: counts matching pods per topology domain and limits the skew
//! between domains.
//!
//! Upstream: `pkg/scheduler/framework/plugins/podtopologyspread` (KEP-895, KEP-3022, KEP-3094,
//! KEP-3243).

use crate::framework::interface::{FilterPlugin, MAX_NODE_SCORE, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::{
    LABEL_HOSTNAME, PodInfo, PodSignature, SpreadConstraint, SpreadSelector, WhenUnsatisfiable,
};
use crate::framework::snapshot::{NodeInfo, PodChange, Snapshot};
use crate::plugins::helper::DomainCounts;
use crate::plugins::node_affinity::matches_node_affinity;
use crate::plugins::taint_toleration::find_untolerated_taint;

/// The match counts for one constraint.
#[derive(Debug)]
struct ConstraintCounts {
    constraint: SpreadConstraint,
    /// The matching pods in each domain.
    pods: DomainCounts,
    /// The matching nominated pods in each domain.
    nominated: DomainCounts,
    /// Whether each node is eligible for counting. Like `global_min`, set only for `DoNotSchedule`
    /// constraints.
    eligible_nodes: Vec<bool>,
    /// The lowest count among the eligible domains.
    global_min: i64,
    /// 1 if the incoming pod matches its own constraint, otherwise 0.
    self_match: i64,
}

/// Filters by a pod's `DoNotSchedule` constraints and scores by its `ScheduleAnyway` constraints.
pub struct PodTopologySpread<'a> {
    signature: &'a PodSignature,
    snapshot: &'a Snapshot,
    constraints: Vec<ConstraintCounts>,
    /// Whether these are the system default constraints. If so, nodes without a zone label are
    /// still spread by hostname.
    system_defaulted: bool,
}

impl<'a> PodTopologySpread<'a> {
    /// Counts the matching pods in each domain, for the constraints with this `action`. Returns
    /// `None` if the pod has no such constraint.
    fn count_assigned_pods(
        pod_info: &'a PodInfo,
        snapshot: &'a Snapshot,
        action: WhenUnsatisfiable,
    ) -> Option<Self> {
        let selected_constraints: Vec<&SpreadConstraint> =
            pod_info.spread_constraints.iter().filter(|c| c.when_unsatisfiable == action).collect();
        if selected_constraints.is_empty() {
            return None;
        }

        let defaulted =
            selected_constraints.iter().all(|c| !matches!(c.selector, SpreadSelector::Labels(_)));
        let system_defaulted = defaulted && pod_info.profile.default_spread_constraints.is_none();
        let has_label = |c: &SpreadConstraint, id: usize| {
            snapshot.topology(c.topology).domain_by_node.get(id).is_some_and(Option::is_some)
        };

        let constraints = selected_constraints.iter().map(|&constraint| {
            let is_eligible = |id: usize| {
                has_label(constraint, id)
                    && (system_defaulted || selected_constraints.iter().all(|c| has_label(c, id)))
                    && snapshot.node(id).is_some_and(|node| {
                        (!constraint.honor_affinity || matches_node_affinity(pod_info, node))
                            && (!constraint.honor_taints
                                || find_untolerated_taint(pod_info, node).is_none())
                    })
            };

            let mut pods = DomainCounts::new(constraint.topology, snapshot);
            let nominated = pods.clone();
            for class in snapshot.classes() {
                if constraint.counts_pod(&pod_info.signature, &class.signature) {
                    for (node, count) in
                        class.pods_per_node.iter().filter(|(node, _)| is_eligible(**node))
                    {
                        pods.add(snapshot, *node, i64::from(*count));
                    }
                }
            }

            let self_match =
                i64::from(constraint.counts_pod(&pod_info.signature, &pod_info.signature));
            let mut counts = ConstraintCounts {
                constraint: constraint.clone(),
                pods,
                nominated,
                eligible_nodes: Vec::new(),
                global_min: 0,
                self_match,
            };

            if action == WhenUnsatisfiable::DoNotSchedule {
                counts.eligible_nodes = (0..snapshot.node_index_bound()).map(is_eligible).collect();
                counts.update_global_min(snapshot);
            }

            counts
        });

        Some(Self {
            signature: &pod_info.signature,
            snapshot,
            constraints: constraints.collect(),
            system_defaulted,
        })
    }

    /// Counts a nominated pod. It may never arrive, so it adds to its domain but does not raise the
    /// global minimum.
    fn add_nominated_pod(&mut self, other: &PodSignature, node: usize) {
        for counts in &mut self.constraints {
            if counts.eligible_nodes[node] && counts.constraint.counts_pod(self.signature, other) {
                counts.nominated.add(self.snapshot, node, 1);
            }
        }
    }

    /// Returns each node's weighted count of matching pods, lower being better. An entry is `None`
    /// if the node lacks a topology label.
    fn raw_scores(&self, nodes: &[usize]) -> Vec<Option<i64>> {
        let Self { constraints, snapshot, .. } = self;

        let has_all_labels = |id: usize| {
            self.system_defaulted
                || constraints.iter().all(|c| c.pods.count_for_node(snapshot, id).is_some())
        };

        let scored = nodes.iter().filter(|id| has_all_labels(**id)).count();

        // Weigh each constraint by its number of domains, as upstream's `topologyNormalizingWeight`
        // does.
        let weights: Vec<f64> = constraints
            .iter()
            .map(|counts| {
                let topology = snapshot.topology(counts.constraint.topology);
                let size = if topology.key == LABEL_HOSTNAME {
                    scored
                } else {
                    let values = nodes.iter().filter(|id| has_all_labels(**id));
                    let mut values: Vec<_> =
                        values.filter_map(|id| topology.domain_by_node.get(*id).copied()).collect();
                    values.sort_unstable();
                    values.dedup();

                    values.len()
                };

                #[allow(clippy::cast_precision_loss)] // a number of nodes
                ((size + 2) as f64).ln()
            })
            .collect();

        let score = |id: &usize| {
            has_all_labels(*id).then(|| {
                let terms = constraints.iter().zip(&weights).filter_map(|(counts, weight)| {
                    let pods = counts.pods.count_for_node(snapshot, *id)?;
                    #[allow(clippy::cast_precision_loss)] // numbers of pods
                    let weighted = pods as f64 * weight + (counts.constraint.max_skew - 1) as f64;
                    Some(weighted)
                });

                #[allow(clippy::cast_possible_truncation)] // the sum is far below `i64::MAX`
                let sum = terms.sum::<f64>().round() as i64;
                sum
            })
        };

        nodes.iter().map(score).collect()
    }
}

impl<'a> FilterPlugin<'a> for PodTopologySpread<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        let mut plugin =
            Self::count_assigned_pods(pod, snapshot, WhenUnsatisfiable::DoNotSchedule)?;

        for node in snapshot.nodes_with_nominations() {
            for nominated in snapshot.nominated_pods(node, pod) {
                plugin.add_nominated_pod(&nominated.signature, node.index);
            }
        }

        Some(plugin)
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        for counts in &self.constraints {
            let Some(pods) = counts.pods.count_for_node(self.snapshot, node.index) else {
                let reason =
                    "node(s) didn't match pod topology spread constraints (missing required label)";
                return Err(Rejection::unresolvable(Plugin::PodTopologySpread, reason));
            };

            let nominated = counts.nominated.count_for_node(self.snapshot, node.index).unwrap_or(0);
            let skew = pods + nominated + counts.self_match - counts.global_min;
            if skew > counts.constraint.max_skew {
                let reason = "node(s) didn't match pod topology spread constraints";
                return Err(Rejection::unschedulable(Plugin::PodTopologySpread, reason));
            }
        }

        Ok(())
    }

    fn update_pod(&mut self, other: &PodSignature, node: &NodeInfo, change: PodChange) {
        for counts in &mut self.constraints {
            if counts.eligible_nodes[node.index]
                && counts.constraint.counts_pod(self.signature, other)
            {
                counts.pods.add(self.snapshot, node.index, change.delta());
                counts.update_global_min(self.snapshot);
            }
        }
    }
}

impl ScorePlugin for PodTopologySpread<'_> {
    /// Prefers nodes whose domains have fewer matching pods.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let action = WhenUnsatisfiable::ScheduleAnyway;
        let Some(plugin) = PodTopologySpread::count_assigned_pods(pod, snapshot, action) else {
            return Vec::new();
        };
        let raw_scores = plugin.raw_scores(nodes);

        let present_scores = || raw_scores.iter().flatten().copied();
        let min = present_scores().min().unwrap_or(0);
        let max = present_scores().max().unwrap_or(0);

        let normalized = |pods: Option<i64>| match pods {
            None => 0,
            Some(_) if max == 0 => MAX_NODE_SCORE,
            Some(pods) => MAX_NODE_SCORE * (max + min - pods) / max,
        };
        raw_scores.iter().map(|pods| normalized(*pods)).collect()
    }
}

impl ConstraintCounts {
    /// Recomputes the global minimum, which is zero if there are fewer than `minDomains` eligible
    /// domains.
    fn update_global_min(&mut self, snapshot: &Snapshot) {
        let topology = snapshot.topology(self.constraint.topology);
        let mut domain_counted = vec![false; topology.domain_count()];
        let mut global_min = i64::MAX;
        let mut domains = 0;

        for (id, domain) in topology.domain_by_node.iter().enumerate() {
            let Some(domain) = domain.filter(|_| self.eligible_nodes.get(id) == Some(&true)) else {
                continue;
            };

            let domain = domain as usize;
            if !domain_counted[domain] {
                domain_counted[domain] = true;
                domains += 1;
                global_min = global_min.min(self.pods.count_for_node(snapshot, id).unwrap_or(0));
            }
        }

        self.global_min =
            if domains < self.constraint.min_domains || domains == 0 { 0 } else { global_min };
    }
}
