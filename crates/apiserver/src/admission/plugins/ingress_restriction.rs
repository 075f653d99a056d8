//! Limits the Secrets that the built-in Ingress controller writes. Kubernetes has no such plugin.
//!
//! It parses untrusted traffic, and RBAC lets it write all Secrets for its certificates. Other
//! contents would give it the token of any ServiceAccount, or choose the values of a HelmChart.

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use auth::identity::INGRESS_USER;
use tonic::async_trait;
use well_known::ingress_nodes;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::token_secrets::is_token_secret;

const CERTIFICATE_KEYS: [&str; 2] = ["tls.crt", "tls.key"];

/// How the names of its ACME accounts, its copies for workers and its records of routes start.
const OWN_PREFIXES: [&str; 3] = ["ironclad-acme-", "ironclad-ingress", "ironclad-routes-"];

#[derive(Debug)]
pub(super) struct IngressRestriction;

#[async_trait]
impl ValidatingPlugin for IngressRestriction {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_resource("", "secrets") || attrs.request.user.name != INGRESS_USER {
            return Ok(());
        }

        let secret = &*attrs.object;
        if is_token_secret(secret) {
            return Err(attrs.forbidden("the Ingress controller may not write tokens"));
        }

        let is_own = meta::namespace(secret) == ingress_nodes::NAMESPACE
            && OWN_PREFIXES.iter().any(|prefix| meta::name(secret).starts_with(prefix));
        if !is_own && other_data(secret) != attrs.old.map(other_data).unwrap_or_default() {
            return Err(attrs.forbidden("the Ingress controller may write only certificates"));
        }
        Ok(())
    }
}

/// Returns the entries of a Secret that are no certificate.
fn other_data(secret: &Value) -> Vec<(&str, &Value)> {
    let entries = secret["data"].members().chain(secret["stringData"].members());
    entries.filter(|(key, _)| !CERTIFICATE_KEYS.contains(key)).collect()
}
