//! What the controllers keep of pods and nodes: what they read. There are many of both, and most of each is for others.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The parts of a node that are read. Not its images and versions.
pub(crate) const NODE: [&str; 7] = [
    "metadata",
    "spec",
    "status.addresses",
    "status.allocatable",
    "status.conditions",
    "status.volumesAttached",
    "status.volumesInUse",
];

/// The parts of a pod that are read; [`trim`] takes more out of it.
pub(crate) const POD: [&str; 35] = [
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
    // Running or waiting is the pod's to know; how a container ended counts.
    "status.containerStatuses.name",
    "status.containerStatuses.restartCount",
    "status.containerStatuses.state.terminated",
    "status.extendedResourceClaimStatus",
    "status.initContainerStatuses.name",
    "status.initContainerStatuses.restartCount",
    "status.initContainerStatuses.state.terminated",
    "status.phase",
    "status.podIP",
    "status.podIPs",
    "status.resourceClaimStatuses",
    "status.startTime",
];

/// Takes out what no path leads to: volumes without claims, and what `kubectl apply` remembers.
pub(crate) fn trim(pod: &mut Pod) {
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|v| v.persistent_volume_claim.is_some() || v.ephemeral.is_some());
        volumes.shrink_to_fit();
    }
    // Lists are read with room for four, and these have large items.
    pod.spec.iter_mut().for_each(|spec| spec.containers.shrink_to_fit());
    let statuses = pod.status.iter_mut().flat_map(|status| &mut status.container_statuses);
    statuses.for_each(Vec::shrink_to_fit);
}

/// A storage class that is named the old way goes before the field, and is kept in its place.
fn classify(meta: &ObjectMeta, class: &mut Option<String>) {
    let annotations = meta.annotations.as_ref();
    if let Some(name) = annotations.and_then(|a| a.get("volume.beta.kubernetes.io/storage-class")) {
        *class = Some(name.clone());
    }
}

pub(crate) fn claim(claim: &mut PersistentVolumeClaim) {
    classify(&claim.metadata, &mut claim.spec.get_or_insert_default().storage_class_name);
}

pub(crate) fn volume(volume: &mut PersistentVolume) {
    classify(&volume.metadata, &mut volume.spec.get_or_insert_default().storage_class_name);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_read_stays() {
        let pod = json!({
            "metadata": {"name": "p"},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i", "env": [{"name": "E"}],
                "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}}],
                "volumes": [{"name": "e", "emptyDir": {}}, {"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]},
            "status": {"phase": "Running", "containerStatuses": [{"name": "c", "image": "i", "imageID": "i",
                "ready": true, "restartCount": 3, "state": {"terminated": {"exitCode": 2}}}]},
        });
        let mut keep = apimachinery::codec::raw_json::Keep::default();
        POD.iter().for_each(|path| keep.set(&path.split('.').collect::<Vec<_>>(), true));
        let mut pod: Pod = serde_json::from_slice(&keep.copy(pod.to_string().as_bytes())).unwrap();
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
