//! The Secrets that hold a ServiceAccount's or a bootstrap token.
//!
//! The Ingress controller parses untrusted traffic. It may read all Secrets for their certificates,
//! and RBAC cannot make an exception, so the API server withholds these from it.

use apimachinery::value::Value;

use super::rbac::Attributes;
use crate::storage::cacher::WatchCache;

pub(super) const DENIED_MESSAGE: &str = "the Ingress controller has no access to tokens";

const TYPES: [&str; 2] = ["kubernetes.io/service-account-token", auth::bootstrap::SECRET_TYPE];

pub(crate) fn is_token_secret(secret: &Value) -> bool {
    TYPES.contains(&secret["type"].text())
}

/// Returns whether `attributes` name such a Secret.
pub(super) fn is_named_by(attributes: &Attributes<'_>, cache: &WatchCache) -> bool {
    if (attributes.group, attributes.resource) != ("", "secrets") {
        return false;
    }

    let key = format!("{}/{}", attributes.namespace, attributes.name);
    cache.resource("secrets").get(&key).is_some_and(|entry| is_token_secret(&entry.parse()))
}
