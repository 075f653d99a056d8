//! The extension points that plugins implement, and their results.
//!
//! Upstream: `k8s.io/kube-scheduler/framework/interface.go`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::framework::plugin_names::{Plugin, SCORE_PLUGINS};
use crate::framework::pod_info::{PodInfo, PodSignature};
use crate::framework::snapshot::{NodeInfo, PodChange, Snapshot};

/// The highest score that a plugin can give a node.
pub const MAX_NODE_SCORE: i64 = 100;

/// A plugin that decides whether a pod can run on a node.
///
/// A value holds the plugin's PreFilter state and lasts for one scheduling cycle. Upstream:
/// `PreFilterPlugin`, `FilterPlugin` and `PreFilterExtensions`.
pub trait FilterPlugin<'a> {
    /// Computes what `filter` needs, once per pod. Returns `None` if the plugin cannot reject any
    /// node for this pod, which corresponds to upstream's `Skip`.
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self>
    where
        Self: Sized;

    /// Checks one node. Preemption passes a copy of the snapshot's node, without the victims.
    ///
    /// # Errors
    ///
    /// Returns the reason why the pod cannot run on the node.
    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection>;

    /// Updates the PreFilter state when preemption simulates adding another pod to a node, or
    /// removing it. Upstream: `AddPod` and `RemovePod`.
    fn update_pod(&mut self, _other: &PodSignature, _node: &NodeInfo, _change: PodChange) {}
}

/// A plugin that ranks the feasible nodes.
pub trait ScorePlugin {
    /// Returns a score from 0 to [`MAX_NODE_SCORE`] for each node index in `nodes`, or an empty
    /// list if all scores would be zero. Upstream: `PreScore`, `Score` and `NormalizeScore`.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64>;
}

/// A filter plugin's rejection of a node. Upstream: an unschedulable `framework.Status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The plugin that rejected the node.
    pub plugin: Plugin,
    /// The reasons, worded as upstream's.
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether preemption could make the node feasible. `false` corresponds to
    /// `UnschedulableAndUnresolvable`.
    pub resolvable: bool,
}

impl Rejection {
    /// Creates a rejection that preemption might resolve. Upstream: `Unschedulable`.
    pub fn unschedulable(plugin: Plugin, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { plugin, reasons: vec![reason.into()], resolvable: true }
    }

    /// Creates a rejection that preemption cannot resolve. Upstream:
    /// `UnschedulableAndUnresolvable`.
    pub fn unresolvable(plugin: Plugin, reason: impl Into<Cow<'static, str>>) -> Self {
        Self { plugin, reasons: vec![reason.into()], resolvable: false }
    }
}

/// A node that failed filtering.
#[derive(Debug)]
pub struct RejectedNode {
    /// The node's index in the snapshot.
    pub node: usize,
    /// The first rejection of the node.
    pub rejection: Rejection,
}

/// The scores of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeScore {
    /// The node's index in the snapshot.
    pub node: usize,
    /// The weighted sum of the plugin scores.
    pub total: i64,
    /// The unweighted score from each entry in `SCORE_PLUGINS`.
    pub plugin_scores: [i64; SCORE_PLUGINS.len()],
}

/// Formats a message such as `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were
/// unschedulable`.
pub(crate) fn format_no_nodes_available(total: usize, rejected: &BTreeMap<&str, usize>) -> String {
    let mut reasons: Vec<String> =
        rejected.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    reasons.sort();
    format!("0/{total} nodes are available: {}", reasons.join(", "))
}
