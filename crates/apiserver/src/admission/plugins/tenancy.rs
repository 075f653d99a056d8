//! Applies the rules of the crate `tenancy` to every writer, and guards each `AccessGrant`. Kubernetes has no
//! such plugin.

use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use apimachinery::{Subresource, meta, names};
use component_helpers::pod_security::Level;
use kinds::AccessGrant;
use tenancy::ENFORCE_LABEL;
use tenancy::admission::{Cluster, Write};
use tonic::async_trait;

use super::host_operations::decode;
use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;

#[derive(Debug)]
pub(in crate::admission) struct Tenancy {
    /// What Pod Security enforces in a namespace without its label.
    pub(super) default_level: Level,
}

impl Cluster for AdmissionAttributes<'_> {
    fn get(&self, resource: &str, key: &str) -> Option<Arc<Value>> {
        Some(self.storage.cache.resource(resource).get(key)?.parsed())
    }

    fn list(&self, resource: &str) -> Vec<Arc<Value>> {
        let prefix = if resource == "replicationcontrollers" { "controllers" } else { resource };
        self.storage
            .cache
            .resource(prefix)
            .list("", "")
            .iter()
            .map(|(_, entry)| entry.parsed())
            .collect()
    }
}

fn write<'a>(attrs: &'a AdmissionAttributes<'_>) -> Write<'a> {
    Write {
        user: &attrs.request.user.name,
        resource: (&attrs.resource.group, &attrs.resource.plural),
        namespace: &attrs.request.namespace,
        object: attrs.object,
        old: attrs.old,
        is_delete: attrs.is_delete(),
    }
}

#[async_trait]
impl MutatingPlugin for Tenancy {
    /// Shows the level of a newly confined namespace to the tools that know only Pod Security.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if write(attrs).confines_namespace() && meta::label(attrs.object, ENFORCE_LABEL).is_none() {
            let level = self.default_level.max(Level::Baseline);
            attrs.object.set_at(&["metadata", "labels", ENFORCE_LABEL], level.name());
        }
        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for Tenancy {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let write = write(attrs);
        if write.resource == (kinds::GROUP, "accessgrants") && !write.is_delete {
            return check_grant(attrs).await;
        }

        // The subresources of a namespace can change its labels.
        let changes_pod =
            matches!(attrs.request.subresource, None | Some(Subresource::EphemeralContainers));
        if !changes_pod && write.resource != ("", "namespaces") {
            return Ok(());
        }
        tenancy::admission::check(&write, attrs)
            .map_err(|violation| attrs.forbidden(violation.to_string()))?;

        // A node deletes its pods, which changes nothing that they do.
        if write.is_delete && write.resource == ("", "pods") {
            return Ok(());
        }
        check_folders(attrs, &write).await
    }
}

/// Checks an exec or an attach, for which no plugin runs.
pub(in crate::admission) async fn check_connect(
    attrs: &AdmissionAttributes<'_>,
) -> Result<(), ApiError> {
    if !matches!(attrs.request.subresource, Some(Subresource::Exec | Subresource::Attach)) {
        return Ok(());
    }

    let Some(pod) = attrs.get("pods", &attrs.request.key()) else { return Ok(()) };
    check_folders(attrs, &Write { resource: ("", "pods"), object: &pod, ..write(attrs) }).await
}

async fn check_folders(attrs: &AdmissionAttributes<'_>, write: &Write<'_>) -> Result<(), ApiError> {
    let Some(violation) = tenancy::folders::reserved_for_cluster(write, attrs) else {
        return Ok(());
    };

    let everywhere = Attributes { namespace: "", name: "", ..attrs.request.attributes() };
    if attrs.authorizer.allows(&attrs.request.user, &everywhere).await {
        return Ok(());
    }
    Err(ApiError::Forbidden {
        resource: attrs.resource.resource_name(),
        name: meta::name(write.object).to_owned(),
        message: violation.to_string(),
        causes: Vec::new(),
    })
}

/// The runner of the grants is an administrator, and can give any role.
async fn check_grant(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if attrs.old.is_some() && !attrs.is_spec_unchanged() {
        return Err(
            attrs.forbidden("the spec cannot be changed. Delete the grant, and create another")
        );
    }
    if attrs.is_spec_unchanged() && attrs.request.subresource.is_none() {
        return Ok(());
    }
    if !attrs.authorizer.is_administrator(&attrs.request.user).await {
        return Err(attrs.forbidden("this needs the role cluster-admin for the whole cluster"));
    }

    let spec = decode::<AccessGrant>(attrs)?.spec;
    if spec.namespace.as_ref().is_some_and(|name| !names::validate_dns_label(name).is_empty()) {
        return Err(attrs.forbidden("spec.namespace must be the name of a namespace"));
    }
    spec.validate().map_err(|error| attrs.forbidden(error.to_string()))
}
