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

        let size = |claim: &Value| {
            let text = claim.str_at(&["spec", "resources", "requests", "storage"])?.to_owned();
            Quantity::parse(&text).ok()
        };

        if size(attrs.object) <= size(old) {
            return Ok(());
        }
        if old.str_at(&["status", "phase"]) != Some("Bound") {
            return Err(attrs.forbidden("Only bound persistent volume claims can be expanded"));
        }

        let class =
            |claim: &Value| claim.str_at(&["spec", "storageClassName"]).unwrap_or("").to_owned();
        let name = class(old);

        let found = attrs
            .storage
            .resource_cache(&attrs.storage.resource("storage.k8s.io", "v1", "storageclasses"))
            .get(&name);

        let expands =
            found.is_some_and(|c| c.parse().bool_at(&["allowVolumeExpansion"]) == Some(true));
        if !name.is_empty() && name == class(attrs.object) && expands {
            return Ok(());
        }

        Err(attrs.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
             resize",
        ))
    }
}
