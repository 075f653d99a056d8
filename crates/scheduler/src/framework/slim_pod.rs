//! Pods as far as the scheduler reads them: of ten thousand that run a few fields each are kept, not the whole objects.
//!
//! Fields have the names that they have in k8s-openapi.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, ContainerRestartRule, ISCSIVolumeSource, PodCondition,
    PodExtendedResourceClaimStatus, PodResourceClaim, PodResourceClaimStatus, PodSchedulingGate,
    RBDVolumeSource, ResourceRequirements, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

/// The parts of a node that are read.
pub const NODE: [&str; 6] = [
    "metadata.labels",
    "spec.taints",
    "spec.unschedulable",
    "status.allocatable",
    "status.declaredFeatures",
    "status.images",
];

/// The parts of a pod that a [`Pod`] is read from.
pub const POD: [&str; 44] = [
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

/// A pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Read")]
pub struct Pod {
    /// Its metadata, without annotations.
    pub metadata: ObjectMeta,
    /// What it wants.
    pub spec: Option<PodSpec>,
    /// How it is.
    pub status: Option<PodStatus>,
}

/// A pod as it comes.
#[derive(Deserialize)]
struct Read {
    #[serde(default)]
    metadata: ObjectMeta,
    spec: Option<PodSpec>,
    status: Option<PodStatus>,
}

impl From<Read> for Pod {
    fn from(read: Read) -> Self {
        let Read { mut metadata, mut spec, mut status } = read;
        metadata.annotations = None;
        if let Some(spec) = spec.as_mut().filter(|spec| spec.node_name.is_some()) {
            // What others see of it stays, and what it takes of the node.
            spec.volumes.iter_mut().for_each(|all| all.retain(|v| v.claims()));
            status.iter_mut().for_each(|status| resize(spec, status));
        }
        Self { metadata, spec, status }
    }
}

/// Moves what the node says of the sizes of containers from the status to them (KEP-1287).
fn resize(spec: &mut PodSpec, status: &mut PodStatus) {
    let infeasible = status
        .conditions
        .take()
        .iter()
        .flatten()
        .any(|c| c.type_ == "PodResizePending" && c.reason.as_deref() == Some("Infeasible"));
    let told = [status.container_statuses.take(), status.init_container_statuses.take()];
    for told in told.into_iter().flatten().flatten() {
        let mut all = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
        let Some((container, given)) = all.find(|c| c.name == told.name).zip(told.resources) else {
            continue;
        };
        if infeasible {
            // It will never get what it asks for.
            container.resources = Some(given);
        } else if given.requests.as_ref()
            != container.resources.as_ref().and_then(|r| r.requests.as_ref())
        {
            container.holds = given.requests;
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

/// What a pod wants.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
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

/// A container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
pub struct Container {
    pub name: String,
    /// What the node has given it, while that is not what it asks for (KEP-1287).
    pub holds: Option<BTreeMap<String, Quantity>>,
    pub image: Option<String>,
    pub resources: Option<ResourceRequirements>,
    pub ports: Option<Vec<ContainerPort>>,
    pub restart_policy: Option<String>,
    pub restart_policy_rules: Option<Vec<ContainerRestartRule>>,
}

/// A port of a container, as far as the node's are concerned.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
pub struct ContainerPort {
    #[serde(rename = "hostIP")]
    pub host_ip: Option<String>,
    pub host_port: Option<i32>,
    pub protocol: Option<String>,
}

/// A volume, as far as other pods may want it too.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
pub struct Volume {
    pub name: String,
    pub persistent_volume_claim: Option<VolumeClaim>,
    pub ephemeral: Option<Ephemeral>,
    pub iscsi: Option<Box<ISCSIVolumeSource>>,
    pub rbd: Option<Box<RBDVolumeSource>>,
}

/// A claim by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
pub struct VolumeClaim {
    pub claim_name: String,
}

/// A claim that is made for the pod.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Ephemeral {}

impl Volume {
    fn claims(&self) -> bool {
        self.persistent_volume_claim.is_some()
            || self.ephemeral.is_some()
            || self.disks().next().is_some()
    }

    /// The names of its disk, and whether that is only read.
    pub(crate) fn disks(&self) -> impl Iterator<Item = (String, bool)> {
        let images = self.rbd.iter().flat_map(|rbd| {
            rbd.monitors.iter().map(|at| {
                (format!("{at} {:?} {}", rbd.pool, rbd.image), rbd.read_only == Some(true))
            })
        });
        self.iscsi
            .iter()
            .map(|iscsi| (iscsi.iqn.clone(), iscsi.read_only == Some(true)))
            .chain(images)
    }
}

/// How a pod is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[allow(missing_docs)] // as in the API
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
