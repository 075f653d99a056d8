//! Informer projections and transforms. They drop the node fields that no controller reads, and
//! normalize claims and volumes.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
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
