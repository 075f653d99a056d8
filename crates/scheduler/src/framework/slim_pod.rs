//! A slim Pod type with only the fields that the scheduler reads, which keeps memory low with tens
//! of thousands of pods.
//!
//! Field names match those in `k8s-openapi`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, ContainerRestartRule, ISCSIVolumeSource, PodCondition,
    PodExtendedResourceClaimStatus, PodResourceClaim, PodResourceClaimStatus, PodSchedulingGate,
    RBDVolumeSource, ResourceRequirements, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

/// The Node fields that the scheduler's informer requests.
pub const NODE_FIELDS: [&str; 6] = [
    "metadata.labels",
    "spec.taints",
    "spec.unschedulable",
    "status.allocatable",
    "status.declaredFeatures",
    "status.images",
];

/// The Pod fields that the scheduler's informer requests.
pub const POD_FIELDS: [&str; 44] = [
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.generation",
    "metadata.labels",
    "metadata.ownerReferences",
    "spec.affinity",
    "spec.containers.image",
    "spec.containers.name",
    "spec.containers.ports",
    "spec.containers.resources",
    "spec.containers.restartPolicy",
    "spec.containers.restartPolicyRules",
    "spec.initContainers.image",
    "spec.initContainers.name",
    "spec.initContainers.ports",
    "spec.initContainers.resources",
    "spec.initContainers.restartPolicy",
    "spec.initContainers.restartPolicyRules",
    "spec.nodeName",
    "spec.nodeSelector",
    "spec.overhead",
    "spec.preemptionPolicy",
    "spec.priority",
    "spec.resourceClaims",
    "spec.resources",
    "spec.schedulerName",
    "spec.schedulingGates",
    "spec.tolerations",
    "spec.topologySpreadConstraints",
    "spec.volumes.ephemeral",
    "spec.volumes.iscsi",
    "spec.volumes.name",
    "spec.volumes.persistentVolumeClaim",
    "spec.volumes.rbd",
    "status.conditions",
    "status.containerStatuses.name",
    "status.containerStatuses.resources",
    "status.extendedResourceClaimStatus",
    "status.initContainerStatuses.name",
    "status.initContainerStatuses.resources",
    "status.nominatedNodeName",
    "status.phase",
    "status.resourceClaimStatuses",
    "status.startTime",
];

/// The subset of a Pod that the scheduler reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "UntrimmedPod")]
pub struct Pod {
    /// The metadata, without annotations.
    pub metadata: ObjectMeta,
    /// The scheduling-relevant part of the spec.
    pub spec: Option<PodSpec>,
    /// The scheduling-relevant part of the status.
    pub status: Option<PodStatus>,
}

/// A pod as deserialized, before it is trimmed.
#[derive(Deserialize)]
struct UntrimmedPod {
    #[serde(default)]
    metadata: ObjectMeta,
    spec: Option<PodSpec>,
    status: Option<PodStatus>,
}

impl From<UntrimmedPod> for Pod {
    fn from(pod: UntrimmedPod) -> Self {
        let UntrimmedPod { mut metadata, mut spec, mut status } = pod;
        metadata.annotations = None;

        if let Some(spec) = spec.as_mut().filter(|spec| spec.node_name.is_some()) {
            // For an assigned pod, keep only the volumes that can affect other pods.
            spec.volumes.iter_mut().for_each(|items| items.retain(|v| v.affects_scheduling()));
            status.iter_mut().for_each(|status| apply_resize_status(spec, status));
        }

        Self { metadata, spec, status }
    }
}

/// Folds the containers' actual resources from the status into the spec, for in-place resize
/// (KEP-1287).
fn apply_resize_status(spec: &mut PodSpec, status: &mut PodStatus) {
    let infeasible = status
        .conditions
        .take()
        .iter()
        .flatten()
        .any(|c| c.type_ == "PodResizePending" && c.reason.as_deref() == Some("Infeasible"));

    let container_status =
        [status.container_statuses.take(), status.init_container_statuses.take()];
    for container_status in container_status.into_iter().flatten().flatten() {
        let mut items = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
        let Some((container, actual)) =
            items.find(|c| c.name == container_status.name).zip(container_status.resources)
        else {
            continue;
        };

        if infeasible {
            // An infeasible resize will never be applied, so only the actual resources count.
            container.resources = Some(actual);
        } else if actual.requests.as_ref()
            != container.resources.as_ref().and_then(|r| r.requests.as_ref())
        {
            container.allocated_requests = actual.requests;
        }
    }
}

impl k8s_openapi::Resource for Pod {
    const API_VERSION: &'static str = "v1";
    const GROUP: &'static str = "";
    const KIND: &'static str = "Pod";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "pods";
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for Pod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl client::client::Object for Pod {}

/// The subset of a PodSpec that the scheduler reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct PodSpec {
    pub node_name: Option<String>,
    pub scheduler_name: Option<String>,
    pub scheduling_gates: Option<Vec<PodSchedulingGate>>,
    pub priority: Option<i32>,
    pub preemption_policy: Option<String>,
    pub containers: Vec<Container>,
    pub init_containers: Option<Vec<Container>>,
    pub resources: Option<Box<ResourceRequirements>>,
    pub overhead: Option<BTreeMap<String, Quantity>>,
    pub node_selector: Option<BTreeMap<String, String>>,
    pub affinity: Option<Box<Affinity>>,
    pub tolerations: Option<Vec<Toleration>>,
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    pub volumes: Option<Vec<Volume>>,
    pub resource_claims: Option<Vec<PodResourceClaim>>,
}

/// The subset of a container, or container status, that the scheduler reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct Container {
    pub name: String,
    /// The requests that the node has applied, while they differ from the spec during a resize
    /// (KEP-1287).
    pub allocated_requests: Option<BTreeMap<String, Quantity>>,
    pub image: Option<String>,
    pub resources: Option<ResourceRequirements>,
    pub ports: Option<Vec<ContainerPort>>,
    pub restart_policy: Option<String>,
    pub restart_policy_rules: Option<Vec<ContainerRestartRule>>,
}

/// The host port fields of a container port.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct ContainerPort {
    #[serde(rename = "hostIP")]
    pub host_ip: Option<String>,
    pub host_port: Option<i32>,
    pub protocol: Option<String>,
}

/// A volume, with only the sources that affect scheduling.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct Volume {
    pub name: String,
    pub persistent_volume_claim: Option<VolumeClaim>,
    pub ephemeral: Option<Ephemeral>,
    pub iscsi: Option<Box<ISCSIVolumeSource>>,
    pub rbd: Option<Box<RBDVolumeSource>>,
}

/// A reference to a PersistentVolumeClaim.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct VolumeClaim {
    pub claim_name: String,
}

/// Marks a generic ephemeral volume, whose claim is created for the pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Ephemeral {}

/// A disk that a pod mounts without a claim. Used by the VolumeRestrictions plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InlineDisk {
    /// Equal for volumes that refer to the same disk.
    pub id: String,
    /// Whether the pod mounts the disk read-only.
    pub read_only: bool,
}

impl Volume {
    fn affects_scheduling(&self) -> bool {
        self.persistent_volume_claim.is_some()
            || self.ephemeral.is_some()
            || self.disks().next().is_some()
    }

    /// Returns the volume's iSCSI or RBD disk. An RBD image yields one entry per monitor.
    pub(crate) fn disks(&self) -> impl Iterator<Item = InlineDisk> {
        let iscsi = self.iscsi.iter().map(|iscsi| InlineDisk {
            id: iscsi.iqn.clone(),
            read_only: iscsi.read_only == Some(true),
        });
        let rbd = self.rbd.iter().flat_map(|rbd| {
            rbd.monitors.iter().map(|monitor| InlineDisk {
                id: format!("{monitor} {:?} {}", rbd.pool, rbd.image),
                read_only: rbd.read_only == Some(true),
            })
        });

        iscsi.chain(rbd)
    }
}

/// The subset of a PodStatus that the scheduler reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // fields mirror the Kubernetes API
pub struct PodStatus {
    pub container_statuses: Option<Vec<Container>>,
    pub init_container_statuses: Option<Vec<Container>>,
    pub extended_resource_claim_status: Option<Box<PodExtendedResourceClaimStatus>>,
    pub phase: Option<String>,
    pub start_time: Option<Time>,
    pub nominated_node_name: Option<String>,
    pub conditions: Option<Vec<PodCondition>>,
    pub resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
}
