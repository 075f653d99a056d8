//! Lets only administrators mark a Namespace as undeleted, because that gives it the history, logs
//! and volumes of a deleted one. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids};
use apimachinery::meta;
use apimachinery::value::Value;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;
use crate::history::UNDELETE_VERB;

#[derive(Debug)]
pub(super) struct NamespaceUndelete;

fn claimed_uids(namespace: &Value) -> impl Iterator<Item = &str> {
    former_uids(meta::annotation(namespace, UNDELETED_FROM_ANNOTATION).unwrap_or_default())
}

#[async_trait]
impl ValidatingPlugin for NamespaceUndelete {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        // The subresources `status` and `finalize` can change annotations too.
        let is_namespace = attrs.resource.group.is_empty() && attrs.resource.plural == "namespaces";
        let is_known = |uid| attrs.old.is_some_and(|old| claimed_uids(old).any(|it| it == uid));
        if !is_namespace || claimed_uids(attrs.object).all(is_known) {
            return Ok(());
        }

        let undelete = Attributes {
            verb: UNDELETE_VERB,
            resource: "namespaces",
            name: meta::name(attrs.object),
            ..Attributes::default()
        };
        if attrs.authorizer.allows(&attrs.request.user, &undelete).await {
            return Ok(());
        }

        Err(attrs.forbidden(format!(
            "only administrators can undelete a namespace: setting {UNDELETED_FROM_ANNOTATION} \
             needs the cluster-wide verb {UNDELETE_VERB:?} on namespaces"
        )))
    }
}
