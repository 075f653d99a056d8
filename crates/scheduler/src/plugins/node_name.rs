//! The NodeName plugin: restricts a pod to the node in its `spec.nodeName`.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodename`.

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};

/// Rejects every node except the one that the pod names.
pub struct NodeName<'a> {
    requested: &'a str,
}

impl<'a> FilterPlugin<'a> for NodeName<'a> {
    fn pre_filter(pod: &'a PodInfo, _snapshot: &'a Snapshot) -> Option<Self> {
        (!pod.node_name.is_empty()).then_some(Self { requested: &pod.node_name })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if node.name() == self.requested {
            return Ok(());
        }

        let reason = "node(s) didn't match the requested node name";
        Err(Rejection::unresolvable(Plugin::NodeName, reason))
    }
}
