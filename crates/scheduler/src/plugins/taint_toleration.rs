//! The TaintToleration plugin: keeps pods off nodes with taints that they do not tolerate.
//!
//! Upstream: `pkg/scheduler/framework/plugins/tainttoleration`.

use client::scheduling_helpers::tolerates;
use k8s_openapi::api::core::v1::Taint;

use crate::framework::interface::{FilterPlugin, MAX_NODE_SCORE, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::helper::{normalize_reversed, score_each_node};

/// Filters by `NoSchedule` and `NoExecute` taints, and scores by `PreferNoSchedule` taints.
pub struct TaintToleration<'a> {
    pod: &'a PodInfo,
}

impl<'a> FilterPlugin<'a> for TaintToleration<'a> {
    fn pre_filter(pod: &'a PodInfo, _snapshot: &'a Snapshot) -> Option<Self> {
        Some(Self { pod })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if find_untolerated_taint(self.pod, node).is_none() {
            return Ok(());
        }

        Err(Rejection::unresolvable(Plugin::TaintToleration, "node(s) had untolerated taint(s)"))
    }
}

impl ScorePlugin for TaintToleration<'_> {
    /// Prefers nodes with fewer untolerated `PreferNoSchedule` taints.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        normalize_reversed(score_each_node(snapshot, nodes, |node| {
            let soft = node.taints().iter().filter(|t| t.effect == "PreferNoSchedule");
            i64::try_from(soft.filter(|t| !tolerates(&pod.tolerations, t)).count())
                .unwrap_or(MAX_NODE_SCORE)
        }))
    }
}

/// Returns the first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
#[must_use]
pub fn find_untolerated_taint<'a>(pod: &PodInfo, node: &'a NodeInfo) -> Option<&'a Taint> {
    let hard = |t: &&Taint| t.effect == "NoSchedule" || t.effect == "NoExecute";
    node.taints().iter().filter(hard).find(|t| !tolerates(&pod.tolerations, t))
}
