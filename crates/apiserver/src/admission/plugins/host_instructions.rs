//! Guards the ConfigMap in `kube-public` whose shared settings every host obeys.
//!
//! Many controllers may write all ConfigMaps. With this one, a controller could turn off NetworkPolicies or the
//! encryption of pod traffic on every node. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::identity::MASTERS;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct HostInstructions;

/// Returns the entries of the ConfigMap, except for those of kubeadm's format.
fn settings(config_map: &Value) -> Vec<(&str, &Value)> {
    let entries = config_map["data"].members();
    let mut settings: Vec<_> = entries
        .filter(|(key, _)| *key != "kubeconfig" && !key.starts_with("jws-kubeconfig-"))
        .collect();
    settings.sort_by_key(|(key, _)| *key);
    settings
}

/// Lets only `system:masters` change the settings in `cluster-info`.
fn check_settings(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    // An immutable ConfigMap would stop the hosts from publishing changes.
    let is_changed = settings(attrs.object) != attrs.old.map(settings).unwrap_or_default()
        || attrs.object["immutable"] == Value::Bool(true);
    if !is_changed || attrs.request.user.in_group(MASTERS) {
        return Ok(());
    }

    Err(attrs.forbidden(
        "the hosts of the cluster follow these settings. Change them with 'ironclad config set'",
    ))
}

#[async_trait]
impl ValidatingPlugin for HostInstructions {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_resource("", "configmaps") || meta::namespace(attrs.object) != "kube-public" {
            return Ok(());
        }

        match meta::name(attrs.object) {
            "cluster-info" => check_settings(attrs),
            _ => Ok(()),
        }
    }
}
