//! The PersistentVolumeClaimResize admission plugin: only a bound claim whose class allows
//! expansion may grow.
//!
//! Upstream: `plugin/pkg/admission/storage/persistentvolume/resize`.

use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct PersistentVolumeClaimResize;

#[async_trait]
impl ValidatingPlugin for PersistentVolumeClaimResize {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let Some(old) = attrs.old.filter(|_| attrs.is_resource("", "persistentvolumeclaims"))
        else {
            return Ok(());
        };

        let requested_size = |claim: &Value| {
            let text = claim.str_at(&["spec", "resources", "requests", "storage"])?.to_owned();
            Quantity::parse(&text).ok()
        };

        if requested_size(attrs.object) <= requested_size(old) {
            return Ok(());
        }
        if old.str_at(&["status", "phase"]) != Some("Bound") {
            return Err(attrs.forbidden("Only bound persistent volume claims can be expanded"));
        }

        let class_name_of =
            |claim: &Value| claim.str_at(&["spec", "storageClassName"]).unwrap_or("").to_owned();
        let class_name = class_name_of(old);

        let storage_class = attrs
            .storage
            .resource_cache(&attrs.storage.resource("storage.k8s.io", "v1", "storageclasses"))
            .get(&class_name);

        let allows_expansion = storage_class
            .is_some_and(|c| c.parse().bool_at(&["allowVolumeExpansion"]) == Some(true));
        if !class_name.is_empty() && class_name == class_name_of(attrs.object) && allows_expansion {
            return Ok(());
        }

        Err(attrs.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
             resize",
        ))
    }
}
