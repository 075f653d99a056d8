//! The filter plugins of one scheduling cycle.

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{AssignedPod, NodeInfo, PodChange, Snapshot};

/// A filter plugin with its PreFilter state.
pub type BoxedFilter<'a> = Box<dyn FilterPlugin<'a> + 'a>;

/// The PreFilter results for one pod, computed once before nodes are filtered. Upstream:
/// `framework.CycleState`.
pub struct CycleState<'a> {
    /// The pod being scheduled.
    pub pod_info: &'a PodInfo,
    /// The cluster state.
    pub snapshot: &'a Snapshot,
    filters: Vec<BoxedFilter<'a>>,
}

impl<'a> CycleState<'a> {
    /// Creates a cycle that runs `filters` in order.
    #[must_use]
    pub fn new(
        pod_info: &'a PodInfo,
        snapshot: &'a Snapshot,
        filters: Vec<BoxedFilter<'a>>,
    ) -> Self {
        Self { pod_info, snapshot, filters }
    }

    /// Returns the first rejection of the node, or `None` if the node is feasible.
    #[must_use]
    pub fn run_filters(&self, node: &NodeInfo) -> Option<Rejection> {
        self.filters.iter().find_map(|plugin| plugin.filter(node).err())
    }

    /// Returns the rejections of all filters for the node.
    #[must_use]
    pub fn run_all_filters(&self, node: &NodeInfo) -> Vec<Rejection> {
        self.filters.iter().filter_map(|plugin| plugin.filter(node).err()).collect()
    }

    /// Tells every filter that a pod was added to, or removed from, a copy of a node.
    pub fn update_pod(&mut self, pod: &AssignedPod, node: &NodeInfo, change: PodChange) {
        let Some(signature) = self.snapshot.signature(pod) else { return };
        for plugin in &mut self.filters {
            plugin.update_pod(signature, node, change);
        }
    }
}
