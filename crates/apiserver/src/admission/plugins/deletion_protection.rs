//! Rejects the deletion of an object with the annotation `ironclad.io/protected`, and that of its
//! namespace or CRD. Kubernetes has no such plugin.

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use memchr::memmem;
use shell::{Command, command};
use tonic::async_trait;
use well_known::annotations::PROTECTED;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

/// Pods must stay evictable, and controllers copy a workload's annotations to its revisions.
const UNPROTECTED_RESOURCES: [(&str, &str); 3] =
    [("", "pods"), ("apps", "replicasets"), ("apps", "controllerrevisions")];

#[derive(Debug)]
pub(super) struct DeletionProtection;

fn is_protectable(resource: &Resource) -> bool {
    !UNPROTECTED_RESOURCES.contains(&(resource.group.as_ref(), resource.plural.as_ref()))
}

/// A misspelled value protects too. An object whose deletion has begun cannot be kept any more.
fn is_protected(object: &Value) -> bool {
    PROTECTED.is_set(object)
        && !PROTECTED.is_disabled(object)
        && meta::deletion_timestamp(object).is_none()
}

/// Returns the arguments of kubectl that select an object.
fn describe(resource: &Resource, object: &Value) -> Command {
    let name = format!("{}/{}", resource.kind.to_lowercase(), meta::name(object));
    match meta::namespace(object) {
        "" => command!("{}", name),
        namespace => command!("-n {} {}", namespace, name),
    }
}

/// Finds a protected object that the deletion of a namespace or CRD would delete.
async fn find_in_contents(
    attrs: &AdmissionAttributes<'_>,
    name: &str,
) -> Result<Option<Command>, ApiError> {
    let is_namespace = attrs.is_resource("", "namespaces");
    if !is_namespace && !attrs.is_resource("apiextensions.k8s.io", "customresourcedefinitions") {
        return Ok(None);
    }
    attrs.storage.wait_until_fresh().await?;

    let catalog = attrs.storage.catalog.load_full();
    let prefix = if is_namespace { format!("{name}/") } else { String::new() };
    let is_affected = |resource: &Resource| {
        if is_namespace {
            resource.namespaced
        } else {
            format!("{}.{}", resource.plural, resource.group) == name
        }
    };
    let annotation = memmem::Finder::new(PROTECTED.name);

    let mut resources = catalog
        .all()
        .iter()
        .filter(|resource| resource.stored && is_protectable(resource) && is_affected(resource));
    Ok(resources.find_map(|resource| {
        let entries = attrs.storage.resource_cache(resource).list(&prefix, "").into_iter();
        let mut candidates = entries
            .filter(|(_, entry)| annotation.find(&entry.json()).is_some())
            .map(|(_, entry)| entry.parse());
        Some(describe(resource, &candidates.find(is_protected)?))
    }))
}

#[async_trait]
impl ValidatingPlugin for DeletionProtection {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_delete() {
            // A compromised node must not keep itself from being deleted.
            let is_new = || is_protected(attrs.object) && !attrs.old.is_some_and(is_protected);
            if attrs.request.user.node().is_some() && is_new() {
                return Err(attrs.forbidden(format!("a node cannot set {PROTECTED}")));
            }
            return Ok(());
        }

        let object = attrs.old.unwrap_or(attrs.object);
        let (reason, target) = if is_protectable(attrs.resource) && is_protected(object) {
            ("it is protected", describe(attrs.resource, object))
        } else if meta::deletion_timestamp(object).is_none()
            && let Some(target) = find_in_contents(attrs, meta::name(object)).await?
        {
            ("it has a protected object", target)
        } else {
            return Ok(());
        };

        let unprotect = command!("kubectl annotate {} {}-", target, PROTECTED.name).in_sentence();
        Err(attrs.forbidden(format!("{reason}. To delete it, first run {unprotect}")))
    }
}
