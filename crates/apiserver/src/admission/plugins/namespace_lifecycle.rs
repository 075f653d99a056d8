//! The NamespaceLifecycle admission plugin: rejects creates in a missing or terminating namespace,
//! and deletion of the system namespaces. Creates of a custom resource get the same check against
//! its CRD.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/namespace/lifecycle`.

use api::resource::Resource;
use apimachinery::error::ApiError;
use storage_format::keys;
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;
use crate::storage::cacher::entry::Entry;
use crate::storage::etcd::Precondition;

/// Namespaces that cannot be deleted.
const IMMORTAL_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];

#[derive(Debug)]
pub(super) struct NamespaceLifecycle;

#[async_trait]
impl MutatingPlugin for NamespaceLifecycle {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        create_preconditions(attrs).await.map(drop)
    }
}

#[async_trait]
impl ValidatingPlugin for NamespaceLifecycle {
    /// Rejects deletion of an immortal namespace.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let name = apimachinery::meta::name(attrs.object);
        let is_namespace = attrs.resource.group.is_empty() && attrs.resource.plural == "namespaces";
        if is_namespace && IMMORTAL_NAMESPACES.contains(&name) {
            let mut error = attrs.forbidden("this namespace may not be deleted");
            if let ApiError::Forbidden { name: error_name, .. } = &mut error {
                error_name.clear();
                error_name.push_str(name);
            }

            return Err(error);
        }

        Ok(())
    }
}

/// Checks a new object's namespace and CRD, and returns storage preconditions under which the
/// result still holds.
///
/// Without them, a create that races with the deletion of the namespace or CRD could leave an
/// orphan that reappears when the name is reused.
pub(crate) async fn create_preconditions(
    attrs: &AdmissionAttributes<'_>,
) -> Result<Vec<Precondition>, ApiError> {
    let mut preconditions = Vec::new();
    if attrs.old.is_none() && attrs.resource.has_crd() {
        preconditions.push(check_crd(attrs).await?);
    }
    if attrs.old.is_none()
        && attrs.resource.namespaced
        && attrs.assumed("Namespace", "", &attrs.request.namespace).is_none()
    {
        preconditions.push(check_namespace(attrs).await?);
    }

    Ok(preconditions)
}

async fn check_crd(attrs: &AdmissionAttributes<'_>) -> Result<Precondition, ApiError> {
    let Resource { group, version, plural, .. } = attrs.resource;
    let storage = attrs.storage;
    let name = format!("{plural}.{group}");
    let crds = storage.crd_resource();
    let entry =
        storage.resource_cache(&crds).get(&name).ok_or_else(|| attrs.request.not_found())?;

    Box::pin(storage.wait_for_catalog_revision(entry.revision)).await;
    let allows_create = storage
        .catalog
        .load()
        .find(group, version, plural)
        .map(|resource| resource.has_verb("create"));

    if !allows_create.ok_or_else(|| attrs.request.not_found())? {
        let message = "create not allowed while custom resource definition is terminating";
        return Err(attrs.forbidden(message));
    }

    Ok(Precondition { key: keys::object_key(&crds, "", &name), revision: entry.revision })
}

async fn check_namespace(attrs: &AdmissionAttributes<'_>) -> Result<Precondition, ApiError> {
    let storage = attrs.storage;
    let namespaces = storage.resource("", "v1", "namespaces");
    let name = &attrs.request.namespace;
    let is_terminating = |entry: &Entry| entry.parsed()["status"]["phase"].text() == "Terminating";

    let namespace_entry = match storage.resource_cache(&namespaces).get(name) {
        Some(entry) if !is_terminating(&entry) => Some(entry),
        // The namespace may have just been created or recreated. Wait until the watch cache has it,
        // because other plugins read its labels there.
        _ => Box::pin(storage.get_consistent(&namespaces, "", name)).await?,
    };

    let Some(entry) = namespace_entry else {
        return Err(ApiError::NotFound {
            resource: namespaces.resource_name(),
            name: name.clone(),
        });
    };

    if is_terminating(&entry) {
        let mut error = attrs.forbidden(format!(
            "unable to create new content in namespace {name} because it is being terminated"
        ));

        if let ApiError::Forbidden { causes, .. } = &mut error {
            let message = format!("namespace {name} is being terminated");
            causes.push(("NamespaceTerminating".into(), message, "metadata.namespace".into()));
        }
        return Err(error);
    }

    Ok(Precondition { key: keys::object_key(&namespaces, "", name), revision: entry.revision })
}
