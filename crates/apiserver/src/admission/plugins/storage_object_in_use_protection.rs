//! The StorageObjectInUseProtection admission plugin: adds the protection finalizer to new
//! PersistentVolumeClaims, PersistentVolumes and VolumeAttributesClasses.
//!
//! Upstream: `plugin/pkg/admission/storage/storageobjectinuseprotection`.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, append_at};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct StorageObjectInUseProtection;

#[async_trait]
impl MutatingPlugin for StorageObjectInUseProtection {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        for (group, plural, finalizer) in [
            ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
            ("", "persistentvolumes", "kubernetes.io/pv-protection"),
            ("storage.k8s.io", "volumeattributesclasses", "kubernetes.io/vac-protection"),
        ] {
            if attrs.is_create_of(group, plural)
                && !apimachinery::meta::finalizers(attrs.object).any(|f| f == finalizer)
            {
                append_at(attrs.object, &["metadata", "finalizers"], Value::from(finalizer));
            }
        }

        Ok(())
    }
}
