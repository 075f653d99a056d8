//! The NodeVolumeLimits plugin: enforces the per-driver CSI attach limits that a node's CSINode
//! declares.
//!
//! The count includes the volumes of the node's pods, their claims that are not yet provisioned,
//! and volumes still attached for deleted pods. A volume shared by several pods counts once.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodevolumelimits`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use client::Key;
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};

use crate::framework::snapshot::NodeInfo;
use crate::plugins::volume_binding::{CsiVolumeHandle, VolumeBinder};

/// The attach limits and current VolumeAttachments of every node.
#[derive(Debug, Default)]
pub struct NodeVolumeLimits {
    /// The maximum volume count, by node and then by CSI driver.
    limits: HashMap<String, BTreeMap<String, usize>>,
    /// PersistentVolume names, by node and then by VolumeAttachment name.
    attached: HashMap<String, BTreeMap<String, String>>,
}

impl NodeVolumeLimits {
    /// Records a CSINode update, or its deletion if `new` is `None`.
    pub fn update_csi_node(&mut self, name: &str, new: Option<&CSINode>) {
        let drivers = new.iter().flat_map(|node| &node.spec.drivers).filter_map(|driver| {
            let limit = driver.allocatable.as_ref()?.count?;
            Some((driver.name.clone(), usize::try_from(limit).unwrap_or(0)))
        });

        let limits: BTreeMap<String, usize> = drivers.collect();
        if limits.is_empty() {
            self.limits.remove(name);
        } else {
            self.limits.insert(name.to_owned(), limits);
        }
    }

    /// Records a VolumeAttachment update, or its deletion if `new` is `None`.
    pub fn update_attachment(&mut self, name: &str, new: Option<&VolumeAttachment>) {
        let volume = |new: &VolumeAttachment| new.spec.source.persistent_volume_name.clone();
        if let Some((new, volume)) = new.and_then(|new| Some((new, volume(new)?))) {
            let on_node = self.attached.entry(new.spec.node_name.clone()).or_default();
            on_node.insert(name.to_owned(), volume);
            return;
        }

        self.attached.retain(|_, on_node| {
            on_node.remove(name);
            !on_node.is_empty()
        });
    }

    /// The NodeVolumeLimits filter: returns whether attaching the `wanted` volumes keeps the node
    /// within its limits.
    #[must_use]
    pub fn fits(
        &self,
        wanted: &[CsiVolumeHandle],
        node: &NodeInfo,
        storage: &VolumeBinder,
    ) -> bool {
        let Some(limits) = self.limits.get(node.name()).filter(|_| !wanted.is_empty()) else {
            return true;
        };

        let mut in_use: BTreeSet<CsiVolumeHandle> = BTreeSet::new();
        for pod in &node.pods {
            let claims = pod.requests.claims.iter();
            let claims = claims.map(|claim| Key::new(pod.key.namespace.as_str(), claim.as_str()));
            in_use.extend(claims.filter_map(|claim| storage.handle(&claim)));
        }

        let attached = self.attached.get(node.name()).into_iter().flat_map(BTreeMap::values);
        in_use.extend(attached.filter_map(|volume| storage.handle_of_volume(volume)));

        let new: BTreeSet<&CsiVolumeHandle> =
            wanted.iter().filter(|h| !in_use.contains(h)).collect();
        new.iter().all(|(driver, _)| {
            let same_driver = |(other, _): &&CsiVolumeHandle| other == driver;
            let count = in_use.iter().filter(same_driver).count()
                + new.iter().copied().filter(same_driver).count();
            limits.get(driver).is_none_or(|limit| count <= *limit)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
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
        snapshot.upsert_node(Arc::new(serde_json::from_value(node).unwrap()));

        let limits = json!({"metadata": {"name": "n"}, "spec": {"drivers": [
            {"name": "d", "nodeID": "n", "allocatable": {"count": limit}}, {"name": "other", "nodeID": "n"}]}});
        let limits = serde_json::from_value(limits).unwrap();
        snapshot.attachments.update_csi_node("n", Some(&limits));

        for i in 0..8 {
            let claim = format!("c{i}");
            let volume = format!("v{i}");
            let object = json!({
                "metadata": {"name": claim, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": volume}
            });

            let object: PersistentVolumeClaim = serde_json::from_value(object).unwrap();
            snapshot.storage.update_claim(&Key::new("ns", claim), Some(&object));

            let object = json!({"spec": {"csi": {"driver": "d", "volumeHandle": volume}}});
            let object: PersistentVolume = serde_json::from_value(object).unwrap();
            snapshot.storage.update_volume(&volume, Some(&object));
        }

        snapshot
    }

    fn pod(name: &str, claims: &[usize]) -> Pod {
        let volume = |claim: &usize| json!({"name": format!("v{claim}"), "persistentVolumeClaim": {"claimName": format!("c{claim}")}});
        let volumes: Vec<Value> = claims.iter().map(volume).collect();
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"containers": [], "volumes": volumes}});
        serde_json::from_value(pod).unwrap()
    }

    fn schedule(snapshot: &mut Snapshot, pod: &Pod) -> Result<(), String> {
        let pod_info = snapshot.pod_info(pod);
        match schedule_pod(&pod_info, snapshot, 0).0 {
            ScheduleResult::Node(node) => {
                snapshot.add_pod(&pod_info, &node);
                Ok(())
            }
            ScheduleResult::Unschedulable(fit_error) => Err(fit_error.message),
        }
    }

    #[test]
    fn volumes_still_attached_count_toward_limit() {
        let mut snapshot = snapshot(2);
        schedule(&mut snapshot, &pod("a", &[0])).unwrap();

        let attachment = json!({"spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v1"}}});
        let attachment: VolumeAttachment = serde_json::from_value(attachment).unwrap();
        snapshot.attachments.update_attachment("x", Some(&attachment));

        let message = schedule(&mut snapshot, &pod("b", &[2])).unwrap_err();
        assert!(
            message.starts_with("0/1 nodes are available: 1 node(s) exceed max volume count."),
            "{message}"
        );

        // A volume that is already attached does not count again.
        schedule(&mut snapshot, &pod("c", &[1])).unwrap();
        snapshot.remove_pod(&Key::new("ns", "c"));
        snapshot.attachments.update_attachment("x", None);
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
