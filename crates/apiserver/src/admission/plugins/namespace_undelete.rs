//! Lets only administrators mark a Namespace as undeleted or restored, because that gives it the
//! history, logs, volumes or images of a deleted one. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids};
use apimachinery::meta;
use apimachinery::value::Value;
use oci::registry::STORE_ANNOTATION;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;
use crate::history::UNDELETE_VERB;

#[derive(Debug)]
pub(super) struct NamespaceUndelete;

/// The annotations that name the UIDs of former namespaces.
const ANNOTATIONS: [&str; 2] = [UNDELETED_FROM_ANNOTATION, STORE_ANNOTATION];

fn claimed_uids<'a>(namespace: &'a Value, annotation: &str) -> Vec<&'a str> {
    let value = meta::annotation(namespace, annotation);
    match annotation {
        STORE_ANNOTATION => Vec::from_iter(value),
        _ => former_uids(value.unwrap_or_default()).collect(),
    }
}

#[async_trait]
impl ValidatingPlugin for NamespaceUndelete {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        // The subresources `status` and `finalize` can change annotations too.
        let is_namespace = attrs.resource.group.is_empty() && attrs.resource.plural == "namespaces";
        if !is_namespace {
            return Ok(());
        }

        let has_new_claim = |annotation: &&str| {
            let known = attrs.old.map(|old| claimed_uids(old, annotation)).unwrap_or_default();
            claimed_uids(attrs.object, annotation).iter().any(|uid| !known.contains(uid))
        };
        let Some(annotation) = ANNOTATIONS.into_iter().find(has_new_claim) else { return Ok(()) };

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
            "only administrators can undelete a namespace: setting {annotation} needs the \
             cluster-wide verb {UNDELETE_VERB:?} on namespaces"
        )))
    }
}
