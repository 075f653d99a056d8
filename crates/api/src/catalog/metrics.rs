//! Rows of the resource metrics API: what nodes and pods use just now. Answered from the node agents, never stored.

use super::Row;
use crate::printers;

/// Upstream's metrics server serves these as an aggregated API, so a server may be asked to leave them out.
pub(super) const ROWS: &[Row] = &[
    Row::cluster(("metrics.k8s.io", "v1beta1"), "NodeMetrics", "nodes")
        .singular("node")
        .columns("Name, CPU, Memory, Window", printers::other_groups::node_metrics)
        .measured(),
    Row::namespaced(("metrics.k8s.io", "v1beta1"), "PodMetrics", "pods")
        .singular("pod")
        .columns("Name, CPU, Memory, Window", printers::other_groups::pod_metrics)
        .measured(),
];
