//! The VolumeZone plugin: keeps a pod in the zone and region of its bound volumes.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumezone`.

use k8s_openapi::api::core::v1::Node;

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::framework::storage::VolumeInfo;
use crate::plugins::volume_binding::pod_volume_claims;

/// The topology labels that are compared between a volume and a node.
const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// Rejects nodes whose topology labels differ from those of a bound PersistentVolume.
pub struct VolumeZone<'a> {
    volumes: Vec<&'a VolumeInfo>,
}

impl<'a> FilterPlugin<'a> for VolumeZone<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        let volumes = pod_volume_claims(&snapshot.storage, pod).bound;
        (!volumes.is_empty()).then_some(Self { volumes })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if self.volumes.iter().all(|volume| volume_matches_zone(volume, &node.node)) {
            return Ok(());
        }

        Err(Rejection::unresolvable(Plugin::VolumeZone, "node(s) had no available volume zone"))
    }
}

/// Returns whether the node matches the volume's zone and region labels. A label lists several
/// zones separated by `__`.
fn volume_matches_zone(volume: &VolumeInfo, node: &Node) -> bool {
    let label = |name: &str| node.metadata.labels.as_ref().and_then(|l| l.get(name));
    TOPOLOGY_LABELS.iter().all(|name| label(name).is_none())
        || TOPOLOGY_LABELS.iter().all(|name| match (volume.labels.get(*name), label(name)) {
            (None, _) => true,
            (Some(zones), Some(node_zone)) => zones.split("__").any(|zone| zone == node_zone),
            (Some(_), None) => false,
        })
}
