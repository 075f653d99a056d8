//! The Secrets that give access to the backups, and so to the CA's key.
//!
//! Many controllers may read all Secrets, and RBAC cannot make an exception. So the API server shows
//! the contents of these only to a user who has every permission.

use kinds::cluster_config::{PASSWORD_SECRET, SECRET_NAMESPACE, SECRET_PREFIX};

use super::rbac::Attributes;

/// Has the CA's key anyway, and rewrites all Secrets in a storage version migration.
pub(super) const CONTROLLER_MANAGER_USER: &str = "system:kube-controller-manager";

pub(super) const DENIED_MESSAGE: &str =
    "it gives access to backups with the CA's key, so it needs the role cluster-admin";

/// Returns whether `attributes` name such a Secret.
pub(crate) fn is_named_by(attributes: &Attributes<'_>) -> bool {
    (attributes.group, attributes.resource) == ("", "secrets")
        && is_backup_secret(attributes.namespace, attributes.name)
}

pub(crate) fn is_backup_secret(namespace: &str, name: &str) -> bool {
    namespace == SECRET_NAMESPACE && (name.starts_with(SECRET_PREFIX) || name == PASSWORD_SECRET)
}
