//! The storage objects that the volume plugins read: PersistentVolumeClaims (PVCs),
//! PersistentVolumes (PVs), storage classes, CSI capacity, attach limits and VolumeAttachments.
//!
//! Each object is reduced to the fields that scheduling needs.

use std::collections::{BTreeMap, HashMap, HashSet};

use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use client::Key;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{
    NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim,
};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::framework::pod_info::convert_selector;

/// The annotation that the PV controller sets on a claim once it is bound.
pub(crate) const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";

/// The deprecated storage class annotation, which takes precedence over `spec.storageClassName`.
const BETA_STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The annotation that tells the provisioner which node was selected for a claim's first consumer.
pub const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";

/// Identifies a CSI volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CsiVolumeHandle {
    /// The name of the CSI driver.
    pub driver: String,
    /// The driver's identifier for the volume.
    pub handle: String,
}

/// The parts of a PersistentVolumeClaim that scheduling reads.
#[derive(Debug, Clone)]
pub(crate) struct ClaimInfo {
    pub(crate) key: Key,
    pub(crate) uid: String,
    /// The UID of the claim's controller.
    pub(crate) owner: Option<String>,
    /// The name of the bound volume, or empty until binding completes.
    pub(crate) volume: String,
    /// Whether the claim names its volume or waits for its former one, which leaves nothing for the
    /// scheduler to choose.
    pub(crate) has_fixed_volume: bool,
    /// The selected-node annotation, or empty.
    pub(crate) selected_node: String,
    /// Whether the provisioner removed the selected-node annotation to request rescheduling.
    pub(crate) provisioning_failed: bool,
    pub(crate) class: String,
    pub(crate) bytes: i64,
    pub(crate) access_modes: Vec<String>,
    pub(crate) volume_mode: String,
    pub(crate) selector: Option<LabelSelector>,
    pub(crate) terminating: bool,
}

/// The parts of a PersistentVolume that scheduling reads.
#[derive(Debug, Clone)]
pub(crate) struct VolumeInfo {
    pub(crate) name: String,
    pub(crate) resource_version: String,
    pub(crate) claim: Option<Key>,
    /// Distinguishes the referenced claim from a later one with the same name.
    pub(crate) claim_uid: Option<String>,
    pub(crate) available: bool,
    pub(crate) class: String,
    pub(crate) bytes: i64,
    pub(crate) access_modes: Vec<String>,
    pub(crate) volume_mode: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) node_affinity: Option<NodeSelector>,
    pub(crate) handle: Option<CsiVolumeHandle>,
}

/// The parts of a StorageClass that scheduling reads.
#[derive(Debug, Clone)]
pub(crate) struct StorageClassInfo {
    pub(crate) provisioner: String,
    pub(crate) wait_for_first_consumer: bool,
    pub(crate) allowed_topologies: Option<NodeSelector>,
}

/// A CSIStorageCapacity: the largest volume of a class that can be provisioned for some nodes
/// (KEP-1472).
#[derive(Debug)]
pub(crate) struct StorageCapacity {
    pub(crate) class: String,
    pub(crate) nodes: LabelSelector,
    pub(crate) bytes: i64,
    /// The space for all volumes together.
    pub(crate) total_bytes: i64,
}

/// The scheduler's view of all storage objects.
#[derive(Debug, Default)]
pub struct StorageCache {
    pub(crate) claims: HashMap<Key, ClaimInfo>,
    pub(crate) volumes: BTreeMap<String, VolumeInfo>,
    pub(crate) classes: BTreeMap<String, StorageClassInfo>,
    /// The CSI drivers that publish storage capacity.
    pub(crate) capacity_drivers: HashSet<String>,
    /// The CSI drivers that keep their pods from the nodes that lack them.
    pub(crate) required_drivers: HashSet<String>,
    /// The CSI drivers of each node.
    pub(crate) node_drivers: HashMap<String, Vec<String>>,
    pub(crate) capacities: HashMap<Key, StorageCapacity>,
    /// The maximum volume count, by node and then by CSI driver.
    pub(crate) attach_limits: HashMap<String, BTreeMap<String, usize>>,
    /// PersistentVolume names, by node and then by VolumeAttachment name.
    pub(crate) attached: HashMap<String, BTreeMap<String, String>>,
}

impl StorageCache {
    /// Records a PersistentVolumeClaim update, or its deletion if `new` is `None`.
    pub fn update_claim(&mut self, key: &Key, new: Option<&PersistentVolumeClaim>) {
        let Some(claim) = new else {
            self.claims.remove(key);
            return;
        };

        let spec = claim.spec.clone().unwrap_or_default();
        let annotation =
            |name: &str| claim.metadata.annotations.as_ref().and_then(|a| a.get(name).cloned());
        let bound = annotation(BIND_COMPLETED_ANNOTATION).is_some();
        let had_node = |old: &ClaimInfo| old.provisioning_failed || !old.selected_node.is_empty();

        let info = ClaimInfo {
            provisioning_failed: annotation(SELECTED_NODE_ANNOTATION).is_none()
                && self.claims.get(key).is_some_and(had_node),
            key: key.clone(),
            uid: claim.metadata.uid.clone().unwrap_or_default(),
            owner: claim
                .metadata
                .owner_references
                .iter()
                .flatten()
                .find(|o| o.controller == Some(true))
                .map(|o| o.uid.clone()),
            has_fixed_volume: spec.volume_name.as_ref().is_some_and(|name| !name.is_empty())
                || client::undeleted_claims::is_waiting(claim),
            volume: spec.volume_name.filter(|_| bound).unwrap_or_default(),
            selected_node: annotation(SELECTED_NODE_ANNOTATION).unwrap_or_default(),
            class: annotation(BETA_STORAGE_CLASS_ANNOTATION)
                .or(spec.storage_class_name)
                .unwrap_or_default(),
            bytes: storage_bytes(spec.resources.as_ref().and_then(|r| r.requests.as_ref())),
            access_modes: spec.access_modes.unwrap_or_default(),
            volume_mode: volume_mode_or_default(spec.volume_mode),
            selector: spec.selector.as_ref().map(|s| convert_selector(Some(s))),
            terminating: claim.metadata.deletion_timestamp.is_some(),
        };

        self.claims.insert(key.clone(), info);
    }

    /// Records a PersistentVolume update, or its deletion if `new` is `None`.
    pub fn update_volume(&mut self, name: &str, new: Option<&PersistentVolume>) {
        let Some(volume) = new else {
            self.volumes.remove(name);
            return;
        };

        let spec = volume.spec.clone().unwrap_or_default();
        let claim = spec.claim_ref.as_ref().map(|r| {
            Key::new(r.namespace.clone().unwrap_or_default(), r.name.clone().unwrap_or_default())
        });
        let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());

        let annotation = volume
            .metadata
            .annotations
            .as_ref()
            .and_then(|a| a.get(BETA_STORAGE_CLASS_ANNOTATION).cloned());

        let info = VolumeInfo {
            name: name.to_owned(),
            resource_version: volume.metadata.resource_version.clone().unwrap_or_default(),
            available: claim.is_none()
                && phase == Some("Available")
                && volume.metadata.deletion_timestamp.is_none(),
            claim,
            claim_uid: spec.claim_ref.and_then(|r| r.uid).filter(|uid| !uid.is_empty()),
            class: annotation.or(spec.storage_class_name).unwrap_or_default(),
            bytes: storage_bytes(spec.capacity.as_ref()),
            access_modes: spec.access_modes.unwrap_or_default(),
            volume_mode: volume_mode_or_default(spec.volume_mode),
            labels: volume.metadata.labels.clone().unwrap_or_default(),
            node_affinity: spec.node_affinity.and_then(|a| a.required),
            handle: spec
                .csi
                .map(|csi| CsiVolumeHandle { driver: csi.driver, handle: csi.volume_handle }),
        };

        self.volumes.insert(name.to_owned(), info);
    }

    /// Records a StorageClass update, or its deletion if `new` is `None`.
    pub fn update_class(&mut self, name: &str, new: Option<&StorageClass>) {
        let Some(class) = new else {
            self.classes.remove(name);
            return;
        };

        let info = StorageClassInfo {
            provisioner: class.provisioner.clone(),
            wait_for_first_consumer: class.volume_binding_mode.as_deref()
                == Some("WaitForFirstConsumer"),
            allowed_topologies: allowed_topologies_selector(class),
        };
        self.classes.insert(name.to_owned(), info);
    }

    /// Records a CSIDriver update, or its deletion if `new` is `None`.
    pub fn update_driver(&mut self, name: &str, new: Option<&CSIDriver>) {
        self.required_drivers.remove(name);
        if new.is_some_and(|driver| driver.spec.prevent_pod_scheduling_if_missing == Some(true)) {
            self.required_drivers.insert(name.to_owned());
        }

        self.capacity_drivers.remove(name);
        self.capacity_drivers.extend(
            new.filter(|driver| driver.spec.storage_capacity == Some(true))
                .map(|_| name.to_owned()),
        );
    }

    /// Records a CSIStorageCapacity update, or its deletion if `new` is `None`.
    pub fn update_capacity(&mut self, key: &Key, new: Option<&CSIStorageCapacity>) {
        let entry = new.and_then(|published| {
            let max_size =
                published.maximum_volume_size.as_ref().or(published.capacity.as_ref())?;
            let class = published.storage_class_name.clone();
            let nodes = convert_selector(Some(published.node_topology.as_ref()?));

            let bytes = Quantity::parse(&max_size.0).ok()?.value();
            let total_bytes =
                Quantity::parse(&published.capacity.as_ref().unwrap_or(max_size).0).ok()?.value();

            Some((key.clone(), StorageCapacity { class, nodes, bytes, total_bytes }))
        });
        self.capacities.remove(key);
        self.capacities.extend(entry);
    }

    /// Records a CSINode update, or its deletion if `new` is `None`.
    pub fn update_csi_node(&mut self, name: &str, new: Option<&CSINode>) {
        let names =
            |node: &CSINode| node.spec.drivers.iter().map(|driver| driver.name.clone()).collect();
        self.node_drivers.remove(name);
        self.node_drivers.extend(new.map(|node| (name.to_owned(), names(node))));

        let drivers = new.iter().flat_map(|node| &node.spec.drivers).filter_map(|driver| {
            let limit = driver.allocatable.as_ref()?.count?;
            Some((driver.name.clone(), usize::try_from(limit).unwrap_or(0)))
        });

        let limits: BTreeMap<String, usize> = drivers.collect_map();
        if limits.is_empty() {
            self.attach_limits.remove(name);
        } else {
            self.attach_limits.insert(name.to_owned(), limits);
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

    /// Returns the CSI volume behind a claim. An unbound claim gets a placeholder handle under its
    /// class's provisioner.
    #[must_use]
    pub fn handle(&self, claim: &Key) -> Option<CsiVolumeHandle> {
        let info = self.claims.get(claim)?;
        if let Some(volume) = self.volumes.get(&info.volume) {
            return volume.handle.clone();
        }

        let class = self.classes.get(&info.class)?;
        Some(CsiVolumeHandle {
            driver: class.provisioner.clone(),
            handle: format!("claim {claim}"),
        })
    }

    /// Returns the CSI handle of a PersistentVolume.
    #[must_use]
    pub fn handle_of_volume(&self, volume: &str) -> Option<CsiVolumeHandle> {
        self.volumes.get(volume)?.handle.clone()
    }
}

fn storage_bytes(
    map: Option<&BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>>,
) -> i64 {
    let storage = map.and_then(|map| map.get("storage"));
    storage.and_then(|q| Quantity::parse(&q.0).ok()).map_or(0, Quantity::value)
}

fn volume_mode_or_default(mode: Option<String>) -> String {
    mode.unwrap_or_else(|| "Filesystem".to_owned())
}

/// Converts a class's `allowedTopologies` to a node selector.
fn allowed_topologies_selector(class: &StorageClass) -> Option<NodeSelector> {
    let terms = class.allowed_topologies.as_ref().filter(|terms| !terms.is_empty())?;
    let terms = terms.iter().map(|term| {
        let expressions = term.match_label_expressions.iter().flatten();
        let expressions = expressions.map(|e| NodeSelectorRequirement {
            key: e.key.clone(),
            operator: "In".into(),
            values: Some(e.values.clone()),
        });

        NodeSelectorTerm {
            match_expressions: Some(expressions.collect()),
            ..NodeSelectorTerm::default()
        }
    });

    Some(NodeSelector { node_selector_terms: terms.collect() })
}
