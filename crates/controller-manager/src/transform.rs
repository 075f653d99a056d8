//! Informer projections and transforms. They drop the pod and node fields that no controller reads,
//! to save memory.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The Node fields that are cached.
pub(crate) const NODE_FIELDS: [&str; 7] = [
    "metadata",
    "spec",
    "status.addresses",
    "status.allocatable",
    "status.conditions",
    "status.volumesAttached",
    "status.volumesInUse",
];

/// The Pod fields that are cached. `trim_pod` removes more.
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

/// Drops what a projection cannot: volumes without claims and the last-applied-configuration
/// annotation.
pub(crate) fn trim_pod(pod: &mut Pod) {
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }

    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|v| v.persistent_volume_claim.is_some() || v.ephemeral.is_some());
        volumes.shrink_to_fit();
    }

    // Deserialized vectors reserve space for four items, and these items are large.
    pod.spec.iter_mut().for_each(|spec| spec.containers.shrink_to_fit());
    let statuses = pod.status.iter_mut().flat_map(|status| &mut status.container_statuses);
    statuses.for_each(Vec::shrink_to_fit);
}

/// Copies the beta storage class annotation, which takes precedence, into `storageClassName`.
fn apply_beta_storage_class(meta: &ObjectMeta, class: &mut Option<String>) {
    let annotations = meta.annotations.as_ref();
    if let Some(name) = annotations.and_then(|a| a.get("volume.beta.kubernetes.io/storage-class")) {
        *class = Some(name.clone());
    }
}

pub(crate) fn normalize_claim(claim: &mut PersistentVolumeClaim) {
    apply_beta_storage_class(
        &claim.metadata,
        &mut claim.spec.get_or_insert_default().storage_class_name,
    );
}

pub(crate) fn normalize_volume(volume: &mut PersistentVolume) {
    apply_beta_storage_class(
        &volume.metadata,
        &mut volume.spec.get_or_insert_default().storage_class_name,
    );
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
        trim_pod(&mut pod);

        let kept = json!(pod);
        let container = json!({"name": "c", "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}}});
        assert_eq!(kept["spec"]["containers"][0], container);
        assert_eq!(kept["spec"]["volumes"].as_array().unwrap().len(), 1);

        let status = &kept["status"]["containerStatuses"][0];
        assert_eq!((&status["restartCount"], &status["image"]), (&json!(3), &json!("")));
        assert_eq!(status["state"]["terminated"]["exitCode"], 2);
    }
}
