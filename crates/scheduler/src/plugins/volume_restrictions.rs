//! The VolumeRestrictions plugin: prevents conflicting use of disks and claims.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumerestrictions`.

use std::sync::Arc;

use client::Key;

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::AssignedPod;
use crate::framework::snapshot::{NodeInfo, Snapshot};

/// The access mode that restricts a claim to one pod at a time.
const READ_WRITE_ONCE_POD: &str = "ReadWriteOncePod";

const READ_WRITE_ONCE_POD_CONFLICT: &str =
    "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";

/// Rejects nodes because of a conflicting inline disk or a `ReadWriteOncePod` claim that is in use.
pub struct VolumeRestrictions<'a> {
    pod: &'a PodInfo,
    snapshot: &'a Snapshot,
    read_write_once_pod_claims: Vec<&'a Key>,
}

impl<'a> FilterPlugin<'a> for VolumeRestrictions<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        let read_write_once_pod_claims: Vec<&Key> = pod
            .claim_keys()
            .filter_map(|key| snapshot.storage.claims.get(&key))
            .filter(|claim| claim.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD))
            .map(|claim| &claim.key)
            .collect();

        let applies = !pod.requests.disks.is_empty() || !read_write_once_pod_claims.is_empty();
        applies.then_some(Self { pod, snapshot, read_write_once_pod_claims })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let plugin = Plugin::VolumeRestrictions;

        // Pods can share a disk only if all of them mount it read-only.
        for disk in &self.pod.requests.disks {
            let mut in_use = node.pods.iter().flat_map(|pod| &pod.requests.disks);
            if in_use.any(|other| other.id == disk.id && !(disk.read_only && other.read_only)) {
                return Err(Rejection::unschedulable(plugin, "node(s) had no available disk"));
            }
        }

        for claim in &self.read_write_once_pod_claims {
            // Preemption on this node cannot remove a user of the claim that runs on another node.
            if self.snapshot.nodes_using_claim(claim).iter().any(|name| name != node.name()) {
                return Err(Rejection::unresolvable(plugin, READ_WRITE_ONCE_POD_CONFLICT));
            }

            let uses_claim = |pod: &Arc<AssignedPod>| {
                pod.key.namespace == claim.namespace && pod.requests.claims.contains(&claim.name)
            };
            if node.pods.iter().any(uses_claim) {
                return Err(Rejection::unschedulable(plugin, READ_WRITE_ONCE_POD_CONFLICT));
            }
        }

        Ok(())
    }
}
