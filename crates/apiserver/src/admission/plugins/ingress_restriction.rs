//! Keeps the built-in Ingress controller from creating credentials. Kubernetes has no such plugin.
//!
//! It parses untrusted traffic, and may write Secrets for its certificates. A Secret of some types
//! would give it the identity of any ServiceAccount, or of a new node.

use apimachinery::error::ApiError;
use auth::identity::INGRESS_USER;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

const CREDENTIAL_TYPES: [&str; 2] =
    ["kubernetes.io/service-account-token", auth::bootstrap::SECRET_TYPE];

#[derive(Debug)]
pub(super) struct IngressRestriction;

#[async_trait]
impl ValidatingPlugin for IngressRestriction {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_resource("", "secrets")
            && attrs.request.user.name == INGRESS_USER
            && CREDENTIAL_TYPES.contains(&attrs.object["type"].text())
        {
            return Err(attrs.forbidden("the Ingress controller may not write tokens"));
        }

        Ok(())
    }
}
