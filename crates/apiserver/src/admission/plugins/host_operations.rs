//! Guards Hosts and ClusterUpgrades, and the ConfigMaps in which release 0.2.0 kept the same.
//!
//! An upgrade installs code on every host, so RBAC on the object itself is not enough: many roles
//! have wildcards. Kubernetes has no such plugin.

use apimachinery::error::ApiError;
use apimachinery::meta;
use auth::node_component::{REMOVED_NODES, REQUIRE_CREDENTIAL_IDS};
use kinds::{ClusterUpgrade, Host, cluster_upgrade};
use typed_objects::Object;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;
use crate::authorization::removed_nodes::is_only_record;

/// Its CSR approver takes a joining node off the list of removed ones.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

#[derive(Debug)]
pub(super) struct HostOperations;

#[tonic::async_trait]
impl ValidatingPlugin for HostOperations {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        match (attrs.resource.group.as_ref(), attrs.resource.plural.as_ref()) {
            (kinds::GROUP, "hosts") if attrs.is_delete() => check_host_deletion(attrs),
            (kinds::GROUP, "hosts") => decode::<Host>(attrs).map(drop),
            (kinds::GROUP, "clusterupgrades") => check_upgrade(attrs).await,
            ("", "configmaps") if is_legacy_record(attrs) => require_node_proxy(attrs).await,
            _ => Ok(()),
        }
    }
}

/// The schema cannot express every type, and every host must be able to read these objects.
pub(super) fn decode<T: Object>(attrs: &AdmissionAttributes<'_>) -> Result<T, ApiError> {
    T::read(&attrs.object.to_bytes()).map_err(|error| attrs.forbidden(error.to_string()))
}

fn check_host_deletion(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !is_only_record(&attrs.storage.cache, attrs.object) {
        return Ok(());
    }
    Err(attrs.forbidden(format!(
        "deleting it would revive earlier certificates of that name. To revoke a worker, run \
         'ironclad node delete'. The Host of a deleted Node can be deleted once the ConfigMap \
         kube-system/{REQUIRE_CREDENTIAL_IDS} exists"
    )))
}

async fn check_upgrade(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if attrs.is_delete() {
        return require_node_proxy(attrs).await;
    }

    let new = decode::<ClusterUpgrade>(attrs)?;
    let Some(old) = attrs.old.and_then(|old| ClusterUpgrade::read(&old.to_bytes()).ok()) else {
        if !new.spec.dry_run && meta::name(attrs.object) != cluster_upgrade::NAME {
            return Err(attrs.forbidden(format!(
                "there is one upgrade at a time, so its name must be {:?}",
                cluster_upgrade::NAME
            )));
        }
        return require_node_proxy(attrs).await;
    };

    if (&new.spec, &new.status) == (&old.spec, &old.status) {
        return Ok(());
    }

    let mut allowed = old.spec;
    allowed.abort |= new.spec.abort;
    if new.spec != allowed {
        return Err(attrs.forbidden(
            "only spec.abort can be set later. Delete the upgrade, and create another",
        ));
    }
    require_node_proxy(attrs).await
}

fn is_legacy_record(attrs: &AdmissionAttributes<'_>) -> bool {
    match (meta::namespace(attrs.object), meta::name(attrs.object)) {
        ("kube-public", "ironclad-upgrade" | "ironclad-hosts") => true,
        ("kube-system", REMOVED_NODES) => attrs.request.user.name != CONTROLLER_MANAGER,
        _ => false,
    }
}

/// Admits only a user who can already run any command on every node.
async fn require_node_proxy(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let node_proxy = Attributes {
        verb: "create",
        resource: "nodes",
        subresource: "proxy",
        ..Attributes::default()
    };
    if attrs.authorizer.allows(&attrs.request.user, &node_proxy).await {
        return Ok(());
    }

    Err(attrs.forbidden("directing the cluster's hosts needs the permission to create nodes/proxy"))
}
