//! The VolumeBinding plugin: finds the nodes where a pod's PersistentVolumeClaims (PVCs) are bound,
//! or could be bound or provisioned.
//!
//! For a `WaitForFirstConsumer` claim, the scheduler either annotates the claim with the selected
//! node or pre-binds an existing PersistentVolume (PV). The pod then waits until the claim is
//! bound. All of this state is read back from the API objects, so there is no assume cache.
//!
//! Upstream: `pkg/scheduler/framework/plugins/volumebinding`.

use std::collections::BTreeMap;

use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::{Node, NodeSelector};

use super::helper::{interpolate, score_each_node};
use crate::framework::interface::{FilterPlugin, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_info::{PodInfo, matches_labels};
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::framework::storage::{ClaimInfo, StorageCache, StorageCapacity, VolumeInfo};

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Why a claim makes its pod unschedulable on every node.
#[derive(Debug, thiserror::Error)]
pub enum VolumeClaimError {
    /// The claim does not exist.
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimNotFound(String),
    /// The claim of a generic ephemeral volume belongs to another pod.
    #[error("PVC {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner {
        /// The claim.
        claim: Key,
        /// The pod being scheduled.
        pod: Key,
    },
    /// The claim is terminating.
    #[error("persistentvolumeclaim {0:?} is being deleted")]
    Terminating(String),
    /// The claim's volume does not exist.
    #[error("persistentvolume {0:?} not found")]
    VolumeNotFound(String),
    /// The PV controller, not the scheduler, must bind the claim first.
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    UnboundImmediate,
}

/// The state of a pod's claims. Upstream: `PodVolumeClaims`.
#[derive(Debug, Default)]
pub struct PodVolumeClaims<'a> {
    /// The reason why the pod is unschedulable on every node, if any.
    pub error: Option<VolumeClaimError>,
    /// The volumes of the bound claims.
    pub(super) bound: Vec<&'a VolumeInfo>,
    /// The `WaitForFirstConsumer` claims that are not bound yet.
    unbound: Vec<&'a ClaimInfo>,
}

impl<'a> PodVolumeClaims<'a> {
    fn add(
        &mut self,
        storage: &'a StorageCache,
        pod: &PodInfo,
        key: Key,
    ) -> Result<(), VolumeClaimError> {
        let Some(claim) = storage.claims.get(&key) else {
            return Err(VolumeClaimError::ClaimNotFound(key.name));
        };
        if pod.ephemeral_claims.contains(&key.name) && claim.owner.as_ref() != Some(&pod.uid) {
            return Err(VolumeClaimError::NotOwner { claim: key, pod: pod.key.clone() });
        }
        if claim.terminating {
            return Err(VolumeClaimError::Terminating(key.name));
        }

        if !claim.volume.is_empty() {
            let Some(volume) = storage.volumes.get(&claim.volume) else {
                return Err(VolumeClaimError::VolumeNotFound(claim.volume.clone()));
            };
            self.bound.push(volume);
            return Ok(());
        }

        let class = storage.classes.get(&claim.class);
        if claim.has_fixed_volume || !class.is_some_and(|class| class.wait_for_first_consumer) {
            return Err(VolumeClaimError::UnboundImmediate);
        }

        self.unbound.push(claim);
        Ok(())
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

/// Rejects nodes where the pod's claims cannot be used, bound or provisioned.
pub struct VolumeBinding<'a> {
    storage: &'a StorageCache,
    claims: PodVolumeClaims<'a>,
}

impl<'a> FilterPlugin<'a> for VolumeBinding<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        if pod.requests.claims.is_empty() {
            return None;
        }

        let storage = &snapshot.storage;
        Some(Self { storage, claims: pod_volume_claims(storage, pod) })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        if let Some(error) = &self.claims.error {
            return Err(Rejection::unresolvable(Plugin::VolumeBinding, error.to_string()));
        }

        match find_conflict(self.storage, &self.claims, &node.node) {
            Some(reason) => Err(Rejection::unresolvable(Plugin::VolumeBinding, reason)),
            None => Ok(()),
        }
    }
}

/// Returns whether provisioning of one of the pod's claims failed on the selected node.
#[must_use]
pub fn has_failed_provisioning(storage: &StorageCache, pod_info: &PodInfo) -> bool {
    pod_volume_claims(storage, pod_info).unbound.iter().any(|claim| claim.provisioning_failed)
}

/// Looks up the pod's claims and sorts them into bound and unbound ones.
#[must_use]
pub fn pod_volume_claims<'a>(storage: &'a StorageCache, pod: &PodInfo) -> PodVolumeClaims<'a> {
    let mut claims = PodVolumeClaims::default();
    for key in pod.claim_keys() {
        if let Err(error) = claims.add(storage, pod, key) {
            claims.error = Some(error);
        }
    }

    claims
}

/// Returns why the pod's claims cannot be satisfied on the node, or `None` if they can.
fn find_conflict(
    storage: &StorageCache,
    pod_claims: &PodVolumeClaims<'_>,
    node: &Node,
) -> Option<&'static str> {
    for volume in &pod_claims.bound {
        if !matches_node(volume.node_affinity.as_ref(), node) {
            return Some("node(s) didn't match PersistentVolume's node affinity");
        }
    }

    let name = node.metadata.name.as_deref().unwrap_or_default();
    let mut chosen_volumes: Vec<&str> = Vec::new();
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

        if storage.volumes.values().any(is_reserved_elsewhere) {
            return Some("node(s) didn't find available persistent volumes to bind");
        }

        // Prefer an existing volume, and fall back to dynamic provisioning.
        if let Some(volume) = find_matching_volume(storage, claim, node, &chosen_volumes) {
            chosen_volumes.push(&volume.name);
            continue;
        }

        let class = storage.classes.get(&claim.class)?;
        if class.provisioner == NO_PROVISIONER
            || !matches_node(class.allowed_topologies.as_ref(), node)
        {
            return Some("node(s) didn't find available persistent volumes to bind");
        }

        if storage.capacity_drivers.contains(&class.provisioner)
            && find_capacity(storage, claim, node).is_none()
        {
            return Some("node(s) did not have enough free storage");
        }
    }

    None
}

/// Returns the largest published capacity from which the claim could be provisioned on the node.
fn find_capacity<'a>(
    storage: &'a StorageCache,
    claim: &ClaimInfo,
    node: &Node,
) -> Option<&'a StorageCapacity> {
    let labels = node.metadata.labels.as_ref().unwrap_or(const { &BTreeMap::new() });
    let fits = |capacity: &&StorageCapacity| {
        capacity.bytes >= claim.bytes
            && capacity.class == claim.class
            && matches_labels(&capacity.nodes, labels)
    };
    storage.capacities.values().filter(fits).max_by_key(|capacity| capacity.total_bytes)
}

/// Scores nodes by how much of their storage the pod's unbound claims would take (KEP-4049).
pub struct VolumeCapacity;

impl ScorePlugin for VolumeCapacity {
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        let claims = pod_volume_claims(&snapshot.storage, pod).unbound;
        if claims.is_empty() {
            return Vec::new();
        }

        score_each_node(snapshot, nodes, |node| {
            let utilizations = class_utilizations(&snapshot.storage, &claims, &node.node);
            let sum: i64 = utilizations
                .iter()
                .map(|percent| interpolate(&pod.profile.volume_shape, *percent))
                .sum();
            let count = i64::try_from(utilizations.len()).unwrap_or(i64::MAX).max(1);
            (sum + count / 2) / count
        })
    }
}

/// The bytes that claims of one class request, and those that they choose from.
#[derive(Default)]
struct ClassUsage {
    requested: i128,
    capacity: i128,
}

/// Returns the utilization in percent of each class: of the existing volumes that the claims would get, or else of
/// the capacity that they would be provisioned from.
fn class_utilizations(storage: &StorageCache, claims: &[&ClaimInfo], node: &Node) -> Vec<i64> {
    let mut existing = BTreeMap::<&str, ClassUsage>::new();
    let mut provisioned = BTreeMap::<&str, ClassUsage>::new();
    let mut chosen_volumes: Vec<&str> = Vec::new();

    for claim in claims {
        if let Some(volume) = find_matching_volume(storage, claim, node, &chosen_volumes) {
            chosen_volumes.push(&volume.name);
            let usage = existing.entry(&claim.class).or_default();
            usage.requested += i128::from(claim.bytes);
            usage.capacity += i128::from(volume.bytes);
        } else if let Some(capacity) = find_capacity(storage, claim, node) {
            let usage = provisioned.entry(&claim.class).or_default();
            usage.requested += i128::from(claim.bytes);
            usage.capacity = capacity.total_bytes.into();
        }
    }

    let percent =
        |usage: &ClassUsage| (usage.requested * 100).checked_div(usage.capacity)?.try_into().ok();
    let classes = if existing.is_empty() { provisioned } else { existing };
    classes.values().map(|usage| percent(usage).unwrap_or(100)).collect()
}

/// Returns the volume that is pre-bound to the claim, or else the smallest available one that
/// matches it on this node.
fn find_matching_volume<'a>(
    storage: &'a StorageCache,
    claim: &ClaimInfo,
    node: &Node,
    chosen_volumes: &[&str],
) -> Option<&'a VolumeInfo> {
    let fits = |volume: &&VolumeInfo| {
        (volume.available || volume.claim.as_ref() == Some(&claim.key))
            && volume.claim_uid.as_ref().is_none_or(|uid| *uid == claim.uid)
            && !chosen_volumes.contains(&volume.name.as_str())
            && volume.class == claim.class
            && volume.bytes >= claim.bytes
            && volume.volume_mode == claim.volume_mode
            && claim.access_modes.iter().all(|mode| volume.access_modes.contains(mode))
            && claim.selector.as_ref().is_none_or(|s| matches_labels(s, &volume.labels))
            && matches_node(volume.node_affinity.as_ref(), node)
    };

    let is_unclaimed = |volume: &&VolumeInfo| volume.claim.is_none();
    storage.volumes.values().filter(fits).min_by_key(|v| (is_unclaimed(v), v.bytes, v.name.clone()))
}

/// Returns the actions needed before the pod can be bound to the node. An empty list means that
/// its volumes are ready.
#[must_use]
pub fn binding_actions(
    storage: &StorageCache,
    pod_info: &PodInfo,
    node: &Node,
) -> Vec<BindingAction> {
    // A claim may have been bound to a volume elsewhere since the pod was assumed.
    let enabled = pod_info.profile.filters.contains(&Plugin::VolumeBinding);
    let pod_claims = pod_volume_claims(storage, pod_info);
    if enabled
        && (pod_claims.error.is_some() || find_conflict(storage, &pod_claims, node).is_some())
    {
        return vec![BindingAction::Wait];
    }

    let name = node.metadata.name.as_deref().unwrap_or_default();
    let mut chosen_volumes: Vec<&str> = Vec::new();
    let mut actions = Vec::new();

    for claim in pod_claims.unbound {
        actions.push(match find_matching_volume(storage, claim, node, &chosen_volumes) {
            Some(volume) if volume.claim.is_none() => {
                chosen_volumes.push(&volume.name);
                BindingAction::PreBindVolume {
                    volume: volume.name.clone(),
                    version: volume.resource_version.clone(),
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

fn matches_node(selector: Option<&NodeSelector>, node: &Node) -> bool {
    selector.is_none_or(|selector| selector_matches(selector, node))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::pod_info::PodRequests;
    use crate::framework::storage::{BIND_COMPLETED_ANNOTATION, SELECTED_NODE_ANNOTATION};
    use crate::plugins::volume_zone::VolumeZone;

    fn node(name: &str) -> Node {
        let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("z-{name}")});
        client::json::from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap()
    }

    fn storage(mode: &str, claim: &Value, volumes: &[Value]) -> (StorageCache, PodInfo) {
        let mut storage = StorageCache::default();
        let class =
            json!({"metadata": {"name": "fast"}, "provisioner": "x/y", "volumeBindingMode": mode});
        storage.update_class("fast", client::json::from_value(class).ok().as_ref());

        let claim = json!({"metadata": claim["metadata"], "spec": {"storageClassName": "fast",
            "volumeName": claim["volume"], "resources": {"requests": {"storage": "1Gi"}}}});
        let key = Key::new("ns", "c");
        storage.update_claim(&key, client::json::from_value(claim).ok().as_ref());

        for volume in volumes {
            let volume: PersistentVolume = client::json::from_value(volume.clone()).unwrap();
            storage.update_volume(&volume.metadata.name.clone().unwrap(), Some(&volume));
        }

        let pod_info = PodInfo { key: Key::new("ns", "p"), ..PodInfo::default() };
        let requests = PodRequests { claims: ["c".into()].into(), ..PodRequests::default() };
        let pod_info = PodInfo { requests, ..pod_info };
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
        let pod_claims = pod_volume_claims(&storage, &pod_info);
        assert_eq!(find_conflict(&storage, &pod_claims, &node("a")), None);
        assert!(
            find_conflict(&storage, &pod_claims, &node("b")).unwrap().contains("node affinity")
        );
        assert!(binding_actions(&storage, &pod_info, &node("a")).is_empty());
    }

    #[test]
    fn delayed_claim_is_pinned_to_selected_node() {
        let (fresh, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[]);
        assert_eq!(find_conflict(&fresh, &pod_volume_claims(&fresh, &pod_info), &node("a")), None);
        assert_eq!(
            binding_actions(&fresh, &pod_info, &node("a")),
            [BindingAction::SelectNode(Key::new("ns", "c"))]
        );

        let annotated = json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: "a"}}});
        let (annotated, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &annotated, &[]);
        assert_eq!(binding_actions(&annotated, &pod_info, &node("a")), [BindingAction::Wait]);
        assert!(
            find_conflict(&annotated, &pod_volume_claims(&annotated, &pod_info), &node("b"))
                .is_some()
        );
    }

    #[test]
    fn utilization_is_that_of_an_existing_volume_or_else_of_the_published_capacity() {
        let (mut storage, pod_info) =
            storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[volume("v", "a")]);
        for (name, size) in [("a", "100Gi"), ("b", "4Gi"), ("c", "10Gi")] {
            let topology = json!({"matchLabels": {"kubernetes.io/hostname": name}});
            let capacity = json!({"metadata": {}, "storageClassName": "fast", "capacity": size, "nodeTopology": topology});
            storage.update_capacity(
                &Key::new("ns", name),
                client::json::from_value(capacity).ok().as_ref(),
            );
        }

        let claims = pod_volume_claims(&storage, &pod_info).unbound;
        let utilizations =
            ["a", "b", "c", "d"].map(|name| class_utilizations(&storage, &claims, &node(name)));
        assert_eq!(utilizations, [vec![100], vec![25], vec![10], vec![]]);
    }

    #[test]
    fn existing_volume_is_preferred_over_provisioning() {
        let (storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[volume("v", "a")]);
        let actions = binding_actions(&storage, &pod_info, &node("a"));
        assert!(
            matches!(&actions[0], BindingAction::PreBindVolume { volume, .. } if volume == "v"),
            "{actions:?}"
        );

        assert!(matches!(
            &binding_actions(&storage, &pod_info, &node("b"))[0],
            BindingAction::SelectNode(_)
        ));
    }

    #[test]
    fn missing_or_unbound_immediate_claim_blocks_pod() {
        let (mut storage, pod_info) = storage("Immediate", &json!({}), &[]);
        let blocked = |storage: &StorageCache| {
            pod_volume_claims(storage, &pod_info).error.unwrap().to_string()
        };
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
        let mut snapshot = Snapshot::default();
        snapshot.storage = storage;
        snapshot.upsert_node(node("b").into());
        snapshot.upsert_node(node("c").into());

        let plugin = VolumeZone::pre_filter(&pod_info, &snapshot).unwrap();
        assert!(plugin.filter(snapshot.node_by_name("b").unwrap()).is_err());
        assert!(plugin.filter(snapshot.node_by_name("c").unwrap()).is_ok());
    }

    #[test]
    fn provisioning_requires_csi_storage_capacity() {
        let (mut storage, pod_info) = storage(WAIT_FOR_FIRST_CONSUMER, &json!({}), &[]);
        storage.update_driver(
            "x/y",
            client::json::from_value(json!({"spec": {"storageCapacity": true}})).ok().as_ref(),
        );

        for (name, capacity) in [("a", "1Gi"), ("b", "1023Mi")] {
            let nodes = json!({"matchLabels": {"kubernetes.io/hostname": name}});
            let entry =
                json!({"storageClassName": "fast", "nodeTopology": nodes, "capacity": capacity});

            storage.update_capacity(
                &Key::new("ns", name),
                client::json::from_value(entry).ok().as_ref(),
            );
        }

        let fit = ["a", "b", "c"].map(|name| {
            find_conflict(&storage, &pod_volume_claims(&storage, &pod_info), &node(name)).is_none()
        });
        assert_eq!(fit, [true, false, false]);
    }
}
