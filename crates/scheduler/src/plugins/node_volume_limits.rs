//! How many volumes of a driver a node can have attached, and has. Pure.
//!
//! Counted are the volumes of a node's pods, claims that will get one included, and what is still attached for pods that are
//! gone. A volume counts once, however many pods use it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use client::Key;
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};

use crate::framework::snapshot::NodeState;
use crate::plugins::volume_binding::{Handle, Storage};

/// What nodes can take, and what is attached to them.
#[derive(Debug, Default)]
pub struct Attachments {
    /// By node and driver.
    limits: HashMap<String, BTreeMap<String, usize>>,
    /// By node: attachments, and the volume of each.
    there: HashMap<String, BTreeMap<String, String>>,
}

impl Attachments {
    /// What the drivers on a node can do has changed, or the node is gone.
    pub fn node_changed(&mut self, name: &str, new: Option<&CSINode>) {
        let drivers = new.iter().flat_map(|node| &node.spec.drivers).filter_map(|driver| {
            let most = driver.allocatable.as_ref()?.count?;
            Some((driver.name.clone(), usize::try_from(most).unwrap_or(0)))
        });
        let limits: BTreeMap<String, usize> = drivers.collect();
        if limits.is_empty() {
            self.limits.remove(name);
        } else {
            self.limits.insert(name.to_owned(), limits);
        }
    }

    /// An attachment is there, or gone.
    pub fn attachment_changed(&mut self, name: &str, new: Option<&VolumeAttachment>) {
        let volume = |new: &VolumeAttachment| new.spec.source.persistent_volume_name.clone();
        if let Some((new, volume)) = new.and_then(|new| Some((new, volume(new)?))) {
            let there = self.there.entry(new.spec.node_name.clone()).or_default();
            there.insert(name.to_owned(), volume);
            return;
        }
        self.there.retain(|_, there| {
            there.remove(name);
            !there.is_empty()
        });
    }

    /// Whether the node can have these volumes too.
    #[must_use]
    pub fn fit(&self, wanted: &[Handle], node: &NodeState, storage: &Storage) -> bool {
        let Some(limits) = self.limits.get(node.name()).filter(|_| !wanted.is_empty()) else {
            return true;
        };
        let mut there: BTreeSet<Handle> = BTreeSet::new();
        for pod in &node.pods {
            let claims = pod.takes.claims.iter();
            let claims = claims.map(|claim| Key::new(pod.key.namespace.as_str(), claim.as_str()));
            there.extend(claims.filter_map(|claim| storage.handle(&claim)));
        }
        let attached = self.there.get(node.name()).into_iter().flat_map(BTreeMap::values);
        there.extend(attached.filter_map(|volume| storage.handle_of_volume(volume)));
        let new: BTreeSet<&Handle> = wanted.iter().filter(|h| !there.contains(h)).collect();
        new.iter().all(|(driver, _)| {
            let of = |(other, _): &&Handle| other == driver;
            let count = there.iter().filter(of).count() + new.iter().copied().filter(of).count();
            limits.get(driver).is_none_or(|most| count <= *most)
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
    use crate::algorithm::{Placement, place};
    use crate::framework::slim_pod::Pod;
    use crate::framework::snapshot::Snapshot;

    /// One node that takes `most` volumes of the driver `d`; claims `c0`… are bound to volumes of it.
    fn snapshot(most: usize) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "9", "pods": "99"}}});
        snapshot.put_node(Arc::new(serde_json::from_value(node).unwrap()));
        let limits = json!({"metadata": {"name": "n"}, "spec": {"drivers": [
            {"name": "d", "nodeID": "n", "allocatable": {"count": most}}, {"name": "other", "nodeID": "n"}]}});
        let limits = serde_json::from_value(limits).unwrap();
        snapshot.attachments.node_changed("n", Some(&limits));
        for i in 0..8 {
            let (claim, volume) = (format!("c{i}"), format!("v{i}"));
            let object = json!({
                "metadata": {"name": claim, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": volume}
            });
            let object: PersistentVolumeClaim = serde_json::from_value(object).unwrap();
            snapshot.storage.claim_changed(&Key::new("ns", claim), Some(&object));
            let object = json!({"spec": {"csi": {"driver": "d", "volumeHandle": volume}}});
            let object: PersistentVolume = serde_json::from_value(object).unwrap();
            snapshot.storage.volume_changed(&volume, Some(&object));
        }
        snapshot
    }

    fn pod(name: &str, claims: &[usize]) -> Pod {
        let volume = |claim: &usize| json!({"name": format!("v{claim}"), "persistentVolumeClaim": {"claimName": format!("c{claim}")}});
        let volumes: Vec<Value> = claims.iter().map(volume).collect();
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"containers": [], "volumes": volumes}});
        serde_json::from_value(pod).unwrap()
    }

    fn run(snapshot: &mut Snapshot, pod: &Pod) -> Result<(), String> {
        let ask = snapshot.ask(pod);
        match place(&ask, snapshot, 0).0 {
            Placement::Node(node) => {
                snapshot.place(&ask, &node);
                Ok(())
            }
            Placement::Nowhere(nowhere) => Err(nowhere.message),
        }
    }

    #[test]
    fn what_is_still_attached_counts() {
        let mut snapshot = snapshot(2);
        run(&mut snapshot, &pod("a", &[0])).unwrap();
        let attachment = json!({"spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v1"}}});
        let attachment: VolumeAttachment = serde_json::from_value(attachment).unwrap();
        snapshot.attachments.attachment_changed("x", Some(&attachment));
        let why = run(&mut snapshot, &pod("b", &[2])).unwrap_err();
        assert!(
            why.starts_with("0/1 nodes are available: 1 node(s) exceed max volume count."),
            "{why}"
        );
        // The volume that is there already is no new one.
        run(&mut snapshot, &pod("c", &[1])).unwrap();
        snapshot.forget(&Key::new("ns", "c"));
        snapshot.attachments.attachment_changed("x", None);
        run(&mut snapshot, &pod("b", &[2])).unwrap();
    }

    proptest! {
        /// Pods are placed for as long as the volumes of all of them, each counted once, are within the limit.
        #[test]
        fn no_node_gets_more_than_it_takes(
            most in 0..5_usize,
            pods in prop::collection::vec(prop::collection::btree_set(0..8_usize, 0..4), 1..8),
        ) {
            let mut snapshot = snapshot(most);
            let mut there = BTreeSet::new();
            for (i, claims) in pods.iter().enumerate() {
                let wanted: Vec<usize> = claims.iter().copied().collect();
                let with: BTreeSet<usize> = there.union(claims).copied().collect();
                let brings = with.len() > there.len();
                let placed = run(&mut snapshot, &pod(&format!("p{i}"), &wanted)).is_ok();
                prop_assert_eq!(placed, !brings || with.len() <= most);
                if placed {
                    there = with;
                }
            }
        }
    }
}
