//! The NodePorts plugin: prevents host port conflicts.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodeports`.

use client::scheduling_helpers::host_ports_conflict;

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};

/// Rejects a node where a requested host port is in use, or reserved for a nominated pod.
pub struct NodePorts<'a> {
    pod: &'a PodInfo,
    snapshot: &'a Snapshot,
}

impl<'a> FilterPlugin<'a> for NodePorts<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        (!pod.requests.ports.is_empty()).then_some(Self { pod, snapshot })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let nominated = self.snapshot.nominated_pods(node, self.pod);
        let reserved = nominated.flat_map(|nominated| &nominated.requests.ports);
        if !host_ports_conflict(&self.pod.requests.ports, node.ports.keys().chain(reserved)) {
            return Ok(());
        }

        let reason = "node(s) didn't have free ports for the requested pod ports";
        Err(Rejection::unschedulable(Plugin::NodePorts, reason))
    }
}
