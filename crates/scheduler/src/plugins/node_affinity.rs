//! The NodeAffinity plugin: matches nodes against the pod's node selector and node affinity.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodeaffinity`.

use client::scheduling_helpers::{selector_matches, term_matches};

use crate::framework::interface::{FilterPlugin, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::helper::{normalize, score_each_node};

/// Filters by required terms and scores by preferred terms, including the profile's
/// `addedAffinity`.
pub struct NodeAffinity<'a> {
    pod: &'a PodInfo,
}

impl<'a> FilterPlugin<'a> for NodeAffinity<'a> {
    fn pre_filter(pod: &'a PodInfo, _snapshot: &'a Snapshot) -> Option<Self> {
        let has_requirements = !pod.node_selector.is_empty()
            || pod.required_node_affinity.is_some()
            || pod.profile.added_required_affinity.is_some();
        has_requirements.then_some(Self { pod })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let enforced = self.pod.profile.added_required_affinity.as_ref();
        if enforced.is_some_and(|selector| !selector_matches(selector, &node.node)) {
            let reason = "node(s) didn't match scheduler-enforced node affinity";
            return Err(Rejection::unresolvable(Plugin::NodeAffinity, reason));
        }

        if !matches_node_affinity(self.pod, node) {
            let reason = "node(s) didn't match Pod's node affinity/selector";
            return Err(Rejection::unresolvable(Plugin::NodeAffinity, reason));
        }

        Ok(())
    }
}

impl ScorePlugin for NodeAffinity<'_> {
    /// Sums the weights of the matching preferred terms.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let terms =
            || pod.preferred_node_affinity.iter().chain(&pod.profile.added_preferred_affinity);

        if terms().next().is_none() {
            return Vec::new();
        }

        normalize(score_each_node(snapshot, nodes, |node| {
            let matching = terms().filter(|t| term_matches(&t.preference, &node.node));
            matching.map(|t| i64::from(t.weight)).sum()
        }))
    }
}

/// Returns whether the node matches the pod's node selector and required node affinity.
#[must_use]
pub fn matches_node_affinity(pod: &PodInfo, node: &NodeInfo) -> bool {
    pod.node_selector.iter().all(|(key, value)| node.label(key) == Some(value))
        && pod.required_node_affinity.as_ref().is_none_or(|s| selector_matches(s, &node.node))
}

/// The NodeAffinity PreFilter step: if every required term selects nodes by `metadata.name`,
/// returns those names. No other node can be feasible.
#[must_use]
pub fn required_node_names(pod: &PodInfo) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for term in &pod.required_node_affinity.as_ref()?.node_selector_terms {
        let fields = term.match_fields.iter().flatten();
        let by_name =
            fields.into_iter().find(|r| r.key == "metadata.name" && r.operator == "In")?;
        names.extend(by_name.values.iter().flatten().map(String::as_str));
    }

    Some(names)
}
