//! The DefaultStorageClass admission plugin: sets the default class on a new PersistentVolumeClaim
//! that names none.
//!
//! Upstream: `plugin/pkg/admission/storage/storageclass/setdefault`.

use apimachinery::error::ApiError;
use tonic::async_trait;

use super::MutatingPlugin;
use super::default_class::{find_default_class, list_classes};
use crate::admission::AdmissionAttributes;

/// The deprecated way to name a class.
const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The annotations that mark a class as the default.
const IS_DEFAULT_ANNOTATIONS: &[&str] = &[
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

#[derive(Debug)]
pub(super) struct DefaultStorageClass;

#[async_trait]
impl MutatingPlugin for DefaultStorageClass {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "persistentvolumeclaims") {
            return Ok(());
        }

        let has_class = attrs.object.at(&["spec", "storageClassName"]).is_some()
            || apimachinery::meta::annotation(attrs.object, LEGACY_CLASS_ANNOTATION).is_some();
        if has_class {
            return Ok(());
        }

        let classes = list_classes(attrs.storage, "storage.k8s.io", "storageclasses");
        if let Some(class) = find_default_class(&classes, IS_DEFAULT_ANNOTATIONS) {
            attrs.object.set_at(&["spec", "storageClassName"], class);
        }

        Ok(())
    }
}
