//! The NodeVolumeLimits plugin: enforces the per-driver CSI attach limits that a node's CSINode
//! declares.
//!
//! The count includes the volumes of the node's pods, their claims that are not yet provisioned,
//! and volumes still attached for deleted pods. A volume shared by several pods counts once.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodevolumelimits`.

use std::collections::{BTreeMap, BTreeSet};

use client::Key;
use collect_btree::CollectBTree as _;

use crate::framework::interface::{FilterPlugin, Rejection};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::framework::storage::{CsiVolumeHandle, StorageCache};

/// Rejects nodes where attaching the pod's volumes would exceed a CSI driver's limit.
pub struct NodeVolumeLimits<'a> {
    storage: &'a StorageCache,
    /// The CSI volumes that the pod needs attached.
    volumes: Vec<CsiVolumeHandle>,
}

impl NodeVolumeLimits<'_> {
    /// Returns the volumes that already count towards the node's limits.
    fn volumes_in_use(&self, node: &NodeInfo) -> BTreeSet<CsiVolumeHandle> {
        let mut in_use = BTreeSet::new();
        for pod in &node.pods {
            let claims = pod.requests.claims.iter();
            let claims = claims.map(|claim| Key::new(pod.key.namespace.as_str(), claim.as_str()));
            in_use.extend(claims.filter_map(|claim| self.storage.handle(&claim)));
        }

        let attached =
            self.storage.attached.get(node.name()).into_iter().flat_map(BTreeMap::values);
        in_use.extend(attached.filter_map(|volume| self.storage.handle_of_volume(volume)));

        in_use
    }
}

impl<'a> FilterPlugin<'a> for NodeVolumeLimits<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        let storage = &snapshot.storage;
        let volumes: Vec<_> = pod.claim_keys().filter_map(|claim| storage.handle(&claim)).collect();
        (!volumes.is_empty()).then_some(Self { storage, volumes })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let installed = self.storage.node_drivers.get(node.name()).map_or(&[][..], Vec::as_slice);
        let mut drivers = self.volumes.iter().map(|volume| &volume.driver);
        if drivers.any(|driver| {
            self.storage.required_drivers.contains(driver) && !installed.contains(driver)
        }) {
            let reason = "node(s) do not have the required CSI driver installed";
            return Err(Rejection::unschedulable(Plugin::NodeVolumeLimits, reason));
        }

        let Some(limits) = self.storage.attach_limits.get(node.name()) else { return Ok(()) };
        let in_use = self.volumes_in_use(node);
        let to_attach = self.volumes.iter().filter(|volume| !in_use.contains(volume)).collect_set();

        // Only drivers that would attach another volume can exceed their limit.
        for CsiVolumeHandle { driver, .. } in &to_attach {
            let after_attach = in_use.iter().chain(to_attach.iter().copied());
            let count = after_attach.filter(|volume| volume.driver == *driver).count();
            if limits.get(driver).is_some_and(|limit| count > *limit) {
                let reason = "node(s) exceed max volume count";
                return Err(Rejection::unschedulable(Plugin::NodeVolumeLimits, reason));
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
    use k8s_openapi::api::storage::v1::VolumeAttachment;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::algorithm::{ScheduleResult, schedule_pod};
    use crate::framework::slim_pod::Pod;
    use crate::framework::snapshot::Snapshot;

    /// Builds one node with an attach limit of `limit` for driver `d`, and claims `c0` to `c7`
    /// bound to volumes of that driver.
    fn snapshot(limit: usize) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "9", "pods": "99"}}});
        snapshot.upsert_node(Arc::new(client::json::from_value(node).unwrap()));

        let limits = json!({"metadata": {"name": "n"}, "spec": {"drivers": [
            {"name": "d", "nodeID": "n", "allocatable": {"count": limit}}, {"name": "other", "nodeID": "n"}]}});
        let limits = client::json::from_value(limits).unwrap();
        snapshot.storage.update_csi_node("n", Some(&limits));

        for i in 0..8 {
            let claim = format!("c{i}");
            let volume = format!("v{i}");
            let object = json!({
                "metadata": {"name": claim, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": volume}
            });

            let object: PersistentVolumeClaim = client::json::from_value(object).unwrap();
            snapshot.storage.update_claim(&Key::new("ns", claim), Some(&object));

            let object = json!({"spec": {"csi": {"driver": "d", "volumeHandle": volume}}});
            let object: PersistentVolume = client::json::from_value(object).unwrap();
            snapshot.storage.update_volume(&volume, Some(&object));
        }

        snapshot
    }

    fn pod(name: &str, claims: &[usize]) -> Pod {
        let volume = |claim: &usize| json!({"name": format!("v{claim}"), "persistentVolumeClaim": {"claimName": format!("c{claim}")}});
        let volumes: Vec<Value> = claims.iter().map(volume).collect();
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"containers": [], "volumes": volumes}});
        client::json::from_value(pod).unwrap()
    }

    fn schedule(snapshot: &mut Snapshot, pod: &Pod) -> Result<(), String> {
        let pod_info = snapshot.pod_info(pod);
        match schedule_pod(&pod_info, snapshot, 0).result {
            ScheduleResult::Node(node) => {
                snapshot.add_pod(&pod_info, &node);
                Ok(())
            }
            ScheduleResult::Unschedulable(fit_error) => Err(fit_error.message),
        }
    }

    #[test]
    fn node_without_a_required_driver_is_rejected() {
        let mut snapshot = snapshot(2);
        snapshot.storage.update_csi_node("n", None);
        schedule(&mut snapshot, &pod("a", &[0])).unwrap();

        snapshot.storage.required_drivers.insert("d".to_owned());
        let message = schedule(&mut snapshot, &pod("b", &[1])).unwrap_err();
        assert!(message.contains("do not have the required CSI driver"), "{message}");
    }

    #[test]
    fn volumes_still_attached_count_toward_limit() {
        let mut snapshot = snapshot(2);
        schedule(&mut snapshot, &pod("a", &[0])).unwrap();

        let attachment = json!({"spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v1"}}});
        let attachment: VolumeAttachment = client::json::from_value(attachment).unwrap();
        snapshot.storage.update_attachment("x", Some(&attachment));

        let message = schedule(&mut snapshot, &pod("b", &[2])).unwrap_err();
        assert!(
            message.starts_with("0/1 nodes are available: 1 node(s) exceed max volume count."),
            "{message}"
        );

        // A volume that is already attached does not count again.
        schedule(&mut snapshot, &pod("c", &[1])).unwrap();
        snapshot.remove_pod(&Key::new("ns", "c"));
        snapshot.storage.update_attachment("x", None);
        schedule(&mut snapshot, &pod("b", &[2])).unwrap();
    }

    proptest! {
        /// A pod is scheduled as long as the number of distinct volumes stays within the limit.
        #[test]
        fn attach_limit_is_never_exceeded(
            limit in 0..5_usize,
            pods in prop::collection::vec(prop::collection::btree_set(0..8_usize, 0..4), 1..8),
        ) {
            let mut snapshot = snapshot(limit);
            let mut in_use = BTreeSet::new();
            for (i, claims) in pods.iter().enumerate() {
                let wanted: Vec<usize> = claims.iter().copied().collect();
                let combined: BTreeSet<usize> = in_use.union(claims).copied().collect();
                let adds_volumes = combined.len() > in_use.len();
                let scheduled = schedule(&mut snapshot, &pod(&format!("p{i}"), &wanted)).is_ok();
                prop_assert_eq!(scheduled, !adds_volumes || combined.len() <= limit);
                if scheduled {
                    in_use = combined;
                }
            }
        }
    }
}
