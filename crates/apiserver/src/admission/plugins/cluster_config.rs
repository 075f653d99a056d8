//! Guards the `ClusterConfig` and the Secrets that it can name. Kubernetes has no such plugin.
//!
//! Backups contain the CA's key, so a user who chooses their bucket or passphrase can become anyone.
//! Many controllers may write all Secrets, and the controller manager may update every object.

use apimachinery::error::ApiError;
use apimachinery::meta;
use kinds::cluster_config;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::backup_secrets::is_backup_secret;

#[derive(Debug)]
pub(super) struct ClusterConfigProtection;

#[async_trait]
impl ValidatingPlugin for ClusterConfigProtection {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        // This includes the status, which is what the hosts follow.
        let is_config = attrs.resource.group == kinds::GROUP
            && attrs.resource.plural == cluster_config::DEFINITION.plural;
        if is_config && attrs.is_delete() {
            return Err(attrs.forbidden(
                "all hosts follow it. To return a setting to its default, run 'ironclad config unset'",
            ));
        }
        if !is_config && !changes_backup_secret(attrs) {
            return Ok(());
        }

        if attrs.authorizer.is_administrator(&attrs.request.user).await {
            return Ok(());
        }
        Err(attrs.forbidden(
            "it decides where backups with the CA's key go, so changing it needs the role cluster-admin",
        ))
    }
}

/// Rewriting a Secret unchanged, as a new encryption key requires, needs no more than RBAC.
fn changes_backup_secret(attrs: &AdmissionAttributes<'_>) -> bool {
    attrs.is_resource("", "secrets")
        && is_backup_secret(meta::namespace(attrs.object), meta::name(attrs.object))
        && (attrs.is_delete() || attrs.old.is_none_or(|old| old["data"] != attrs.object["data"]))
}
