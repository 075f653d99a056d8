//! Guards the requests for backups and restores. Kubernetes has no such plugin.
//!
//! The volume controller is an administrator, so a `VolumeRestore` records its creator, whom the
//! controller impersonates. A CertificateSigningRequest records its creator in the same way.

use apimachinery::error::ApiError;
use kinds::recovery_point::{RecoveryPointSpec, Trigger};
use kinds::restore::Requester;
use kinds::{ClusterRecoveryPoint, NamespaceRestore, RecoveryPoint, VolumeRestore};
use serde_json::json;
use tonic::async_trait;
use typed_objects::Object;

use super::host_operations::decode;
use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct BackupOperations;

pub(super) fn requester(attrs: &AdmissionAttributes<'_>) -> Requester {
    let user = &attrs.request.user;
    Requester {
        username: user.name.clone(),
        groups: user.groups.clone(),
        extra: user.extra.clone(),
    }
}

#[async_trait]
impl MutatingPlugin for BackupOperations {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_create_of(kinds::GROUP, "volumerestores") {
            let requester = json!(requester(attrs));
            attrs.object.set_at(&["spec", "requester"], requester);
        }
        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for BackupOperations {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.resource.group != kinds::GROUP {
            return Ok(());
        }

        let is_new = attrs.old.is_none();
        let needs_administrator = match attrs.resource.plural.as_ref() {
            "recoverypoints" => {
                let RecoveryPointSpec { trigger, existing } =
                    unchanged_spec(attrs, |point: RecoveryPoint| point.spec)?;
                is_new && (existing.is_some() || !Trigger::OF_TENANTS.contains(&trigger))
            }
            "volumerestores" => {
                let spec = unchanged_spec(attrs, |restore: VolumeRestore| restore.spec)?;
                is_new && spec.requester != Some(requester(attrs))
            }
            "clusterrecoverypoints" => {
                unchanged_spec(attrs, |point: ClusterRecoveryPoint| point.spec)?;
                is_new
            }
            "namespacerestores" => {
                if unchanged_spec(attrs, |restore: NamespaceRestore| restore.spec)?
                    .namespace
                    .is_empty()
                {
                    return Err(attrs.forbidden("spec.namespace is required"));
                }
                is_new
            }
            _ => return Ok(()),
        };

        // The controller acts on the status, and a RoleBinding with wildcards allows writing that.
        let is_status = attrs.request.subresource.is_some();
        if (needs_administrator || is_status)
            && !attrs.authorizer.is_administrator(&attrs.request.user).await
        {
            return Err(attrs.forbidden("this needs the role cluster-admin for the whole cluster"));
        }
        Ok(())
    }
}

/// Returns the spec, unless an update has changed it. A default counts like an omitted field.
fn unchanged_spec<T: Object, S: PartialEq>(
    attrs: &AdmissionAttributes<'_>,
    spec_of: fn(T) -> S,
) -> Result<S, ApiError> {
    let spec = spec_of(decode(attrs)?);
    let old = attrs.old.and_then(|old| T::read(&old.to_bytes()).ok()).map(spec_of);
    if old.is_some_and(|old| old != spec) {
        return Err(attrs.forbidden("the spec cannot be changed. Create another object"));
    }
    Ok(spec)
}
