//! The NodeDeclaredFeatures plugin: checks that a node supports the features that a pod uses.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodedeclaredfeatures`.

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};

/// Rejects nodes that do not support `RestartAllContainers` rules, for pods that have one.
pub struct NodeDeclaredFeatures;

impl<'a> FilterPlugin<'a> for NodeDeclaredFeatures {
    fn pre_filter(pod: &'a PodInfo, _snapshot: &'a Snapshot) -> Option<Self> {
        pod.restarts_all_containers.then_some(Self)
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if node.supports_restart_all {
            return Ok(());
        }

        let reason = "node(s) didn't match Pod's required features";
        Err(Rejection::unresolvable(Plugin::NodeDeclaredFeatures, reason))
    }
}
