//! Lets only `system:masters` change the settings that hosts take from the `cluster-info` ConfigMap.
//!
//! Many controllers may write all ConfigMaps. These keys can turn off NetworkPolicies or the
//! encryption of pod traffic on every node. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::identity::MASTERS;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct SharedSettings;

/// Returns the entries of the ConfigMap, except for those of kubeadm's format.
fn settings(config_map: &Value) -> Vec<(&str, &Value)> {
    let entries = config_map["data"].members();
    let mut settings: Vec<_> = entries
        .filter(|(key, _)| *key != "kubeconfig" && !key.starts_with("jws-kubeconfig-"))
        .collect();
    settings.sort_by_key(|(key, _)| *key);
    settings
}

#[async_trait]
impl ValidatingPlugin for SharedSettings {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_cluster_info = attrs.is_resource("", "configmaps")
            && meta::namespace(attrs.object) == "kube-public"
            && meta::name(attrs.object) == "cluster-info";
        if !is_cluster_info || attrs.request.user.in_group(MASTERS) {
            return Ok(());
        }

        // An immutable ConfigMap would stop the hosts from publishing changes.
        if settings(attrs.object) != attrs.old.map(settings).unwrap_or_default()
            || attrs.object["immutable"] == Value::Bool(true)
        {
            return Err(attrs.forbidden(
                "the hosts of the cluster follow these settings. Change them in ironclad.toml on \
                 a control-plane host",
            ));
        }
        Ok(())
    }
}
