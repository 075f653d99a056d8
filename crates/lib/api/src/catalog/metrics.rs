//! Resource definitions for the resource metrics API (`metrics.k8s.io`).
//!
//! Current node and pod usage is fetched from the node agents and never stored.

use super::ResourceDef;
use crate::printers;

/// Optional, because metrics-server may serve the same group as an aggregated API.
pub(super) const RESOURCES: &[ResourceDef] =
    &[node_metrics("v1"), pod_metrics("v1"), node_metrics("v1beta1"), pod_metrics("v1beta1")];

const fn node_metrics(version: &'static str) -> ResourceDef {
    ResourceDef::cluster(("metrics.k8s.io", version), "NodeMetrics", "nodes")
        .singular("node")
        .columns("Name, CPU, Memory, Window", printers::metrics::print_node_metrics)
        .metrics_only()
}

const fn pod_metrics(version: &'static str) -> ResourceDef {
    ResourceDef::namespaced(("metrics.k8s.io", version), "PodMetrics", "pods")
        .singular("pod")
        .columns("Name, CPU, Memory, Window", printers::metrics::print_pod_metrics)
        .metrics_only()
}
