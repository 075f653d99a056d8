//! The VolumeBinding and VolumeZone plugins: where a pod's PersistentVolumeClaims (PVCs) are bound,
//! or could be bound or provisioned.
//!
//! For a `WaitForFirstConsumer` claim, the scheduler either annotates the claim with the selected
//! node or pre-binds an existing PersistentVolume (PV). The pod then waits until the claim is
//! bound. All of this state is read back from the API objects, so there is no assume cache.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumebinding` and `volumezone`.

use std::collections::{BTreeMap, HashMap, HashSet};

use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::{Node, NodeSelector, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIStorageCapacity, StorageClass};

use crate::framework::pod_info::{PodInfo, convert_selector, matches_labels};
use crate::plugins::Plugin;

const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";

/// The deprecated storage class annotation, which takes precedence over `spec.storageClassName`.
const BETA_STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The annotation that tells the provisioner which node was selected for a claim's first consumer.
pub const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";

/// The access mode that restricts a claim to one pod at a time.
const READ_WRITE_ONCE_POD: &str = "ReadWriteOncePod";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The topology labels that the VolumeZone plugin compares between a volume and a node.
const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// Identifies a CSI volume by driver name and volume handle.
pub type CsiVolumeHandle = (String, String);

/// The parts of a PersistentVolumeClaim that scheduling reads.
#[derive(Debug, Clone)]
struct ClaimInfo {
    key: Key,
    uid: String,
    /// The UID of the claim's controller.
    owner: Option<String>,
    /// The name of the bound volume, or empty until binding completes.
    volume: String,
    /// Whether `spec.volumeName` is set, which leaves nothing for the scheduler to choose.
    has_volume_name: bool,
    /// The selected-node annotation, or empty.
    selected_node: String,
    /// Whether the provisioner removed the selected-node annotation to request rescheduling.
    provisioning_failed: bool,
    class: String,
    bytes: i64,
    access_modes: Vec<String>,
    volume_mode: String,
    selector: Option<LabelSelector>,
    terminating: bool,
}

/// The parts of a PersistentVolume that scheduling reads.
#[derive(Debug, Clone)]
struct VolumeInfo {
    name: String,
    version: String,
    claim: Option<Key>,
    /// Distinguishes the referenced claim from a later one with the same name.
    claim_uid: Option<String>,
    available: bool,
    class: String,
    bytes: i64,
    access_modes: Vec<String>,
    volume_mode: String,
    labels: BTreeMap<String, String>,
    node_affinity: Option<NodeSelector>,
    handle: Option<CsiVolumeHandle>,
}

#[derive(Debug, Clone)]
struct StorageClassInfo {
    provisioner: String,
    wait_for_first_consumer: bool,
    allowed_topologies: Option<NodeSelector>,
}

/// A CSIStorageCapacity: the largest volume of a class that can be provisioned for some nodes
/// (KEP-1472).
#[derive(Debug)]
struct StorageCapacity {
    class: String,
    nodes: LabelSelector,
    bytes: i64,
}

/// The VolumeBinding plugin's cache of claims, volumes, storage classes and storage capacity.
#[derive(Debug, Default)]
pub struct VolumeBinder {
    claims: HashMap<Key, ClaimInfo>,
    volumes: BTreeMap<String, VolumeInfo>,
    classes: BTreeMap<String, StorageClassInfo>,
    /// The CSI drivers that publish storage capacity.
    capacity_drivers: HashSet<String>,
    capacities: HashMap<Key, StorageCapacity>,
}

/// The result of the VolumeBinding PreFilter step: the state of a pod's claims.
#[derive(Debug, Default)]
pub struct PodVolumeClaims<'a> {
    /// The reason why the pod is unschedulable on every node, if any.
    pub unschedulable_reason: Option<String>,
    /// The `ReadWriteOncePod` claims, for the VolumeRestrictions plugin.
    pub read_write_once_pod: Vec<&'a Key>,
    /// The CSI volumes that the pod needs attached, for the NodeVolumeLimits plugin.
    pub csi_volumes: Vec<CsiVolumeHandle>,
    bound: Vec<&'a VolumeInfo>,
    unbound: Vec<&'a ClaimInfo>,
}

impl PodVolumeClaims<'_> {
    /// The VolumeZone filter: returns whether the node is in the zone and region of every bound
    /// volume.
    #[must_use]
    pub fn matches_zones(&self, node: &Node) -> bool {
        self.bound.iter().all(|volume| volume_matches_zone(volume, node))
    }
}

/// An action that the VolumeBinding PreBind step must take for a claim before the pod can be bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BindingAction {
    /// Wait for the PV controller or the provisioner.
    Wait,
    /// Annotate the claim with the selected node, to trigger provisioning.
    SelectNode(Key),
    /// Set an existing volume's `claimRef` to the claim.
    PreBindVolume {
        /// The PV's name.
        volume: String,
        /// The PV's `resourceVersion`, used as a precondition.
        version: String,
        /// The claim's namespace and name.
        claim: Key,
        /// The claim's UID.
        uid: String,
    },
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

impl VolumeBinder {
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
            has_volume_name: spec.volume_name.as_ref().is_some_and(|name| !name.is_empty()),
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
            version: volume.metadata.resource_version.clone().unwrap_or_default(),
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
            handle: spec.csi.map(|csi| (csi.driver, csi.volume_handle)),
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

            Some((
                key.clone(),
                StorageCapacity { class, nodes, bytes: Quantity::parse(&max_size.0).ok()?.value() },
            ))
        });
        self.capacities.remove(key);
        self.capacities.extend(entry);
    }

    /// Returns whether provisioning of one of the pod's claims failed on the selected node.
    #[must_use]
    pub fn has_failed_provisioning(&self, pod_info: &PodInfo) -> bool {
        self.pre_filter(pod_info).unbound.iter().any(|claim| claim.provisioning_failed)
    }

    /// The VolumeBinding PreFilter step: looks up and classifies the pod's claims.
    #[must_use]
    pub fn pre_filter(&self, pod_info: &PodInfo) -> PodVolumeClaims<'_> {
        let mut pod_claims = PodVolumeClaims::default();
        for name in &pod_info.requests.claims {
            let key = Key::new(pod_info.key.namespace.clone(), name.clone());
            let claim = self.claims.get(&key);
            let read_write_once_pod =
                claim.filter(|c| c.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD));
            pod_claims.read_write_once_pod.extend(read_write_once_pod.map(|claim| &claim.key));
            pod_claims.csi_volumes.extend(self.handle(&key));

            match claim {
                None => {
                    pod_claims.unschedulable_reason =
                        Some(format!("persistentvolumeclaim {name:?} not found"))
                }
                Some(claim)
                    if pod_info.ephemeral_claims.contains(name)
                        && claim.owner.as_ref() != Some(&pod_info.uid) =>
                {
                    pod_claims.unschedulable_reason = Some(format!(
                        "PVC {key} was not created for pod {} (pod is not owner)",
                        pod_info.key
                    ));
                }
                Some(claim) if claim.terminating => {
                    pod_claims.unschedulable_reason =
                        Some(format!("persistentvolumeclaim {name:?} is being deleted"));
                }
                Some(claim) if !claim.volume.is_empty() => match self.volumes.get(&claim.volume) {
                    Some(volume) => pod_claims.bound.push(volume),
                    None => {
                        let volume = &claim.volume;
                        pod_claims.unschedulable_reason =
                            Some(format!("persistentvolume {volume:?} not found"));
                    }
                },
                Some(claim)
                    if !claim.has_volume_name
                        && self
                            .classes
                            .get(&claim.class)
                            .is_some_and(|class| class.wait_for_first_consumer) =>
                {
                    pod_claims.unbound.push(claim);
                }
                Some(_) => {
                    let reason = "pod has unbound immediate PersistentVolumeClaims";
                    pod_claims.unschedulable_reason = Some(reason.to_owned());
                }
            }
        }

        pod_claims
    }

    /// Returns the CSI volume behind a claim. An unbound claim gets a placeholder handle under its
    /// class's provisioner.
    #[must_use]
    pub fn handle(&self, claim: &Key) -> Option<CsiVolumeHandle> {
        let known = self.claims.get(claim)?;
        if let Some(volume) = self.volumes.get(&known.volume) {
            return volume.handle.clone();
        }

        let class = self.classes.get(&known.class)?;
        Some((class.provisioner.clone(), format!("claim {claim}")))
    }

    /// Returns the CSI handle of a PersistentVolume.
    #[must_use]
    pub fn handle_of_volume(&self, volume: &str) -> Option<CsiVolumeHandle> {
        self.volumes.get(volume)?.handle.clone()
    }

    /// The VolumeBinding filter: returns why the pod's claims cannot be satisfied on the node, or
    /// `None` if they can.
    #[must_use]
    pub fn filter(&self, pod_claims: &PodVolumeClaims<'_>, node: &Node) -> Option<&'static str> {
        for volume in &pod_claims.bound {
            if !matches_node(volume.node_affinity.as_ref(), node) {
                return Some("node(s) didn't match PersistentVolume's node affinity");
            }
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let mut taken: Vec<&str> = Vec::new();
        for claim in &pod_claims.unbound {
            if !claim.selected_node.is_empty() {
                if claim.selected_node != name {
                    return Some("node(s) didn't match PersistentVolume's node affinity");
                }
                continue;
            }

            let is_reserved_elsewhere = |volume: &VolumeInfo| {
                volume.claim_uid.as_ref() == Some(&claim.uid)
                    && !matches_node(volume.node_affinity.as_ref(), node)
            };

            if self.volumes.values().any(is_reserved_elsewhere) {
                return Some("node(s) didn't find available persistent volumes to bind");
            }

            // Prefer an existing volume, and fall back to dynamic provisioning.
            if let Some(volume) = self.find_matching_volume(claim, node, &taken) {
                taken.push(&volume.name);
                continue;
            }

            let class = self.classes.get(&claim.class)?;
            if class.provisioner == NO_PROVISIONER
                || !matches_node(class.allowed_topologies.as_ref(), node)
            {
                return Some("node(s) didn't find available persistent volumes to bind");
            }

            let labels = node.metadata.labels.as_ref().unwrap_or(const { &BTreeMap::new() });
            let has_capacity = |entry: &StorageCapacity| {
                entry.bytes >= claim.bytes
                    && entry.class == claim.class
                    && matches_labels(&entry.nodes, labels)
            };

            if self.capacity_drivers.contains(&class.provisioner)
                && !self.capacities.values().any(has_capacity)
            {
                return Some("node(s) did not have enough free storage");
            }
        }

        None
    }

    /// Returns the volume that is pre-bound to the claim, or else the smallest available one that
    /// matches it on this node.
    fn find_matching_volume(
        &self,
        claim: &ClaimInfo,
        node: &Node,
        taken: &[&str],
    ) -> Option<&VolumeInfo> {
        let fits = |volume: &&VolumeInfo| {
            (volume.available || volume.claim.as_ref() == Some(&claim.key))
                && volume.claim_uid.as_ref().is_none_or(|uid| *uid == claim.uid)
                && !taken.contains(&volume.name.as_str())
                && volume.class == claim.class
                && volume.bytes >= claim.bytes
                && volume.volume_mode == claim.volume_mode
                && claim.access_modes.iter().all(|mode| volume.access_modes.contains(mode))
                && claim.selector.as_ref().is_none_or(|s| matches_labels(s, &volume.labels))
                && matches_node(volume.node_affinity.as_ref(), node)
        };

        let is_unclaimed = |volume: &&VolumeInfo| volume.claim.is_none();
        self.volumes
            .values()
            .filter(fits)
            .min_by_key(|v| (is_unclaimed(v), v.bytes, v.name.clone()))
    }

    /// Returns the actions needed before the pod can be bound to the node. An empty list means that
    /// its volumes are ready.
    #[must_use]
    pub fn binding_actions(&self, pod_info: &PodInfo, node: &Node) -> Vec<BindingAction> {
        // A claim may have been bound to a volume elsewhere since the pod was assumed.
        let enabled = pod_info.profile.filters.contains(&Plugin::VolumeBinding);
        let pod_claims = self.pre_filter(pod_info);
        if enabled
            && (pod_claims.unschedulable_reason.is_some()
                || self.filter(&pod_claims, node).is_some())
        {
            return vec![BindingAction::Wait];
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let mut taken: Vec<&str> = Vec::new();
        let mut actions = Vec::new();

        for claim in pod_claims.unbound {
            actions.push(match self.find_matching_volume(claim, node, &taken) {
                Some(volume) if volume.claim.is_none() => {
                    taken.push(&volume.name);
                    BindingAction::PreBindVolume {
                        volume: volume.name.clone(),
                        version: volume.version.clone(),
                        claim: claim.key.clone(),
                        uid: claim.uid.clone(),
                    }
                }
                Some(_) => BindingAction::Wait,
                None if claim.selected_node == name => BindingAction::Wait,
                None => BindingAction::SelectNode(claim.key.clone()),
            });
        }

        actions
    }
}

/// Converts a class's `allowedTopologies` to a node selector.
fn allowed_topologies_selector(class: &StorageClass) -> Option<NodeSelector> {
    use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm};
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

fn matches_node(nodes: Option<&NodeSelector>, node: &Node) -> bool {
    nodes.is_none_or(|nodes| selector_matches(nodes, node))
}

/// Returns whether the node matches the volume's zone and region labels. A label lists several
/// zones separated by `__`.
fn volume_matches_zone(volume: &VolumeInfo, node: &Node) -> bool {
    let label = |name: &str| node.metadata.labels.as_ref().and_then(|l| l.get(name));
    TOPOLOGY_LABELS.iter().all(|name| label(name).is_none())
        || TOPOLOGY_LABELS.iter().all(|name| match (volume.labels.get(*name), label(name)) {
            (None, _) => true,
            (Some(zones), Some(own)) => zones.split("__").any(|zone| zone == own),
            (Some(_), None) => false,
        })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::pod_info::PodRequests;

    fn node(name: &str) -> Node {
        let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("z-{name}")});
        serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap()
    }

    fn storage(mode: &str, claim: &Value, volumes: &[Value]) -> (VolumeBinder, PodInfo) {
        let mut storage = VolumeBinder::default();
        let class =
            json!({"metadata": {"name": "fast"}, "provisioner": "x/y", "volumeBindingMode": mode});
        storage.update_class("fast", serde_json::from_value(class).ok().as_ref());

        let claim = json!({"metadata": claim["metadata"], "spec": {"storageClassName": "fast",
            "volumeName": claim["volume"], "resources": {"requests": {"storage": "1Gi"}}}});
        let key = Key::new("ns", "c");
        storage.update_claim(&key, serde_json::from_value(claim).ok().as_ref());

        for volume in volumes {
            let volume: PersistentVolume = serde_json::from_value(volume.clone()).unwrap();
            storage.update_volume(&volume.metadata.name.clone().unwrap(), Some(&volume));
        }

        let pod_info = PodInfo { key: Key::new("ns", "p"), ..PodInfo::default() };
        let takes = PodRequests { claims: ["c".into()].into(), ..PodRequests::default() };
        let pod_info = PodInfo { requests: takes, ..pod_info };
        (storage, pod_info)
    }

    fn volume(name: &str, node: &str) -> Value {
        json!({"metadata": {"name": name, "resourceVersion": "7"}, "spec": {"storageClassName": "fast",
            "capacity": {"storage": "1Gi"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}}},
            "status": {"phase": "Available"}})
    }

    const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";

    #[test]
    fn bound_claim_enforces_volume_node_affinity() {
        let claim =
            json!({"metadata": {"annotations": {BIND_COMPLETED_ANNOTATION: "yes"}}, "volume": "v"});
        let (storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &claim, &[volume("v", "a")]);
        let pod_claims = storage.pre_filter(&pod_info);
        assert_eq!(storage.filter(&pod_claims, &node("a")), None);
        assert!(storage.filter(&pod_claims, &node("b")).unwrap().contains("node affinity"));
        assert!(storage.binding_actions(&pod_info, &node("a")).is_empty());
    }

    #[test]
    fn delayed_claim_is_pinned_to_selected_node() {
        let (fresh, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[]);
        assert_eq!(fresh.filter(&fresh.pre_filter(&pod_info), &node("a")), None);
        assert_eq!(
            fresh.binding_actions(&pod_info, &node("a")),
            [BindingAction::SelectNode(Key::new("ns", "c"))]
        );

        let annotated = json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: "a"}}});
        let (annotated, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &annotated, &[]);
        assert_eq!(annotated.binding_actions(&pod_info, &node("a")), [BindingAction::Wait]);
        assert!(annotated.filter(&annotated.pre_filter(&pod_info), &node("b")).is_some());
    }

    #[test]
    fn existing_volume_is_preferred_over_provisioning() {
        let (storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[volume("v", "a")]);
        let actions = storage.binding_actions(&pod_info, &node("a"));
        assert!(
            matches!(&actions[0], BindingAction::PreBindVolume { volume, .. } if volume == "v"),
            "{actions:?}"
        );

        assert!(matches!(
            &storage.binding_actions(&pod_info, &node("b"))[0],
            BindingAction::SelectNode(_)
        ));
    }

    #[test]
    fn missing_or_unbound_immediate_claim_blocks_pod() {
        let (mut storage, pod_info) = storage("Immediate", &json!({}), &[]);
        let blocked =
            |storage: &VolumeBinder| storage.pre_filter(&pod_info).unschedulable_reason.unwrap();
        assert_eq!(blocked(&storage), "pod has unbound immediate PersistentVolumeClaims");
        storage.update_claim(&Key::new("ns", "c"), None);
        assert_eq!(blocked(&storage), "persistentvolumeclaim \"c\" not found");
    }

    #[test]
    fn volume_zone_labels_restrict_nodes() {
        let claim =
            json!({"metadata": {"annotations": {BIND_COMPLETED_ANNOTATION: "yes"}}, "volume": "v"});
        let mut zonal = volume("v", "a");
        zonal["spec"]["nodeAffinity"] = Value::Null;
        zonal["metadata"]["labels"] = json!({"topology.kubernetes.io/zone": "z-a__z-c"});

        let (storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &claim, &[zonal]);
        let pod_claims = storage.pre_filter(&pod_info);
        assert!(pod_claims.matches_zones(&node("c")) && !pod_claims.matches_zones(&node("b")));
    }

    #[test]
    fn provisioning_requires_csi_storage_capacity() {
        let (mut storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[]);
        storage.update_driver(
            "x/y",
            serde_json::from_value(json!({"spec": {"storageCapacity": true}})).ok().as_ref(),
        );

        for (name, capacity) in [("a", "1Gi"), ("b", "1023Mi")] {
            let nodes = json!({"matchLabels": {"kubernetes.io/hostname": name}});
            let entry =
                json!({"storageClassName": "fast", "nodeTopology": nodes, "capacity": capacity});

            storage.update_capacity(
                &Key::new("ns", name),
                serde_json::from_value(entry).ok().as_ref(),
            );
        }

        let fit = ["a", "b", "c"]
            .map(|name| storage.filter(&storage.pre_filter(&pod_info), &node(name)).is_none());
        assert_eq!(fit, [true, false, false]);
    }
}
