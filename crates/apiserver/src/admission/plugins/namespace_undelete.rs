//! Lets only administrators mark a Namespace as undeleted or restored, because that gives it the
//! history, logs, volumes or images of a deleted one. An undeleted claim gets the data of a deleted
//! one, so it needs the permission for earlier versions. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids};
use apimachinery::meta;
use apimachinery::value::Value;
use oci::registry::STORE_ANNOTATION;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;
use crate::history::{HISTORY_VERB, UNDELETE_VERB};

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

fn has_new_uid(attrs: &AdmissionAttributes<'_>, annotation: &str) -> bool {
    let known = attrs.old.map(|old| claimed_uids(old, annotation)).unwrap_or_default();
    claimed_uids(attrs.object, annotation).iter().any(|uid| !known.contains(uid))
}

async fn validate_claim(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !has_new_uid(attrs, UNDELETED_FROM_ANNOTATION) {
        return Ok(());
    }

    let recall = Attributes {
        verb: HISTORY_VERB,
        subresource: "",
        name: meta::name(attrs.object),
        ..attrs.request.attributes()
    };
    if attrs.authorizer.allows(&attrs.request.user, &recall).await {
        return Ok(());
    }

    Err(attrs.forbidden(format!(
        "{UNDELETED_FROM_ANNOTATION} gives it the data of a deleted claim, so it needs the verb \
         {HISTORY_VERB:?} on persistentvolumeclaims"
    )))
}

#[async_trait]
impl ValidatingPlugin for NamespaceUndelete {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        // The subresources `status` and `finalize` can change annotations too.
        match (&*attrs.resource.group, &*attrs.resource.plural) {
            ("", "namespaces") => {}
            ("", "persistentvolumeclaims") => return validate_claim(attrs).await,
            _ => return Ok(()),
        }

        let changed = ANNOTATIONS.into_iter().find(|annotation| has_new_uid(attrs, annotation));
        let Some(annotation) = changed else { return Ok(()) };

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
