//! The part of a Pod that the controllers read. The informer keeps every pod in this form, which takes a
//! quarter of the memory of `k8s-openapi`'s.

use k8s_openapi::api::core::v1::{
    Affinity, Container, ContainerStatus, PodCondition, PodExtendedResourceClaimStatus, PodIP,
    PodResourceClaim, PodResourceClaimStatus, ResourceRequirements, Toleration, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

use crate::shared_list::SharedList;

/// The Pod fields that are cached. [`trim`] removes more.
pub(crate) const POD_FIELDS: [&str; 37] = [
    "metadata",
    "spec.affinity.nodeAffinity",
    "spec.containers.name",
    "spec.containers.ports",
    "spec.containers.resources.requests",
    "spec.containers.restartPolicy",
    "spec.hostname",
    "spec.initContainers.name",
    "spec.initContainers.ports",
    "spec.initContainers.resources.requests",
    "spec.initContainers.restartPolicy",
    "spec.nodeName",
    "spec.resourceClaims",
    "spec.resources.requests",
    "spec.subdomain",
    "spec.tolerations",
    "spec.volumes.ephemeral",
    "spec.volumes.name",
    "spec.volumes.persistentVolumeClaim",
    "status.conditions.lastTransitionTime",
    "status.conditions.reason",
    "status.conditions.status",
    "status.conditions.type",
    // Controllers need only the terminated state of containers, and why they wait.
    "status.containerStatuses.name",
    "status.containerStatuses.restartCount",
    "status.containerStatuses.state.terminated",
    "status.containerStatuses.state.waiting.reason",
    "status.extendedResourceClaimStatus",
    "status.initContainerStatuses.name",
    "status.initContainerStatuses.restartCount",
    "status.initContainerStatuses.state.terminated",
    "status.initContainerStatuses.state.waiting.reason",
    "status.phase",
    "status.podIP",
    "status.podIPs",
    "status.resourceClaimStatuses",
    "status.startTime",
];

/// A cached pod. Controllers create pods with the type of `k8s-openapi`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)] // The fields are those of the Kubernetes API.
pub struct Pod {
    pub metadata: ObjectMeta,
    pub spec: Option<PodSpec>,
    pub status: Option<PodStatus>,
}

/// The cached fields of a `PodSpec`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs)] // The fields are those of the Kubernetes API.
pub struct PodSpec {
    pub affinity: Option<Box<Affinity>>,
    pub containers: SharedList<Container>,
    pub hostname: Option<String>,
    pub init_containers: Option<SharedList<Container>>,
    pub node_name: Option<String>,
    pub resource_claims: Option<Vec<PodResourceClaim>>,
    pub resources: Option<Box<ResourceRequirements>>,
    pub subdomain: Option<String>,
    pub tolerations: Option<SharedList<Toleration>>,
    pub volumes: Option<Vec<Volume>>,
}

/// The cached fields of a `PodStatus`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs)] // The fields are those of the Kubernetes API.
pub struct PodStatus {
    pub conditions: Option<SharedList<PodCondition>>,
    pub container_statuses: Option<SharedList<ContainerStatus>>,
    pub extended_resource_claim_status: Option<Box<PodExtendedResourceClaimStatus>>,
    pub init_container_statuses: Option<SharedList<ContainerStatus>>,
    pub phase: Option<String>,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub pod_ips: Option<Vec<PodIP>>,
    pub resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
    pub start_time: Option<Time>,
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

impl client::Object for Pod {}

/// Drops what a projection cannot: volumes without claims, and the last applied configuration.
pub(crate) fn trim(pod: &mut Pod) {
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }

    // A decoded vector has room for four items.
    pod.metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
    pod.status.iter_mut().flat_map(|status| &mut status.pod_ips).for_each(Vec::shrink_to_fit);
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| {
            volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
        });
        volumes.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn projection_keeps_fields_that_controllers_read() {
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i", "env": [{"name": "E"}],
                "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}}],
                "volumes": [{"name": "e", "emptyDir": {}}, {"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]},
            "status": {"phase": "Running", "containerStatuses": [{"name": "c", "image": "i", "imageID": "i",
                "ready": true, "restartCount": 3, "state": {"terminated": {"exitCode": 2}}}]},
        });

        let mut keep = apimachinery::raw_json::FieldFilter::default();
        POD_FIELDS.iter().for_each(|path| keep.include(&path.split('.').collect::<Vec<_>>()));

        let mut pod: Pod =
            serde_json::from_slice(&keep.project(pod.to_string().as_bytes())).unwrap();
        trim(&mut pod);

        let kept = json!(pod);
        let container = json!({"name": "c", "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}}});
        assert_eq!(kept["spec"]["containers"][0], container);
        assert_eq!(kept["spec"]["volumes"].as_array().unwrap().len(), 1);

        let status = &kept["status"]["containerStatuses"][0];
        assert_eq!((&status["restartCount"], &status["image"]), (&json!(3), &json!("")));
        assert_eq!(status["state"]["terminated"]["exitCode"], 2);
    }
}
