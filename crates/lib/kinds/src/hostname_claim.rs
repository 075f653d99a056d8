//! `HostnameClaim`: the namespace that owns a host name of the built-in Ingress controller. See ADR 35.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};

/// How `HostnameClaim` is served.
pub const DEFINITION: Definition = Definition::of::<HostnameClaim>(
    Scope::Cluster,
    &[
        Column::string("Namespace", ".spec.namespace"),
        Column::string("Shared with", ".spec.sharedWith"),
        Column::date("Unused", ".status.unusedSince"),
        Column::AGE,
    ],
);

/// Stands for `*.` in the name of a claim.
const WILDCARD_PREFIX: &str = "wildcard--";

/// The most namespaces that a claim lists.
pub const MAX_SHARES: usize = 1000;

/// Reserves a host name for the Ingresses and Gateways of one namespace. Its name is the host name, such
/// as shop.example.com, or wildcard--example.com for *.example.com. The first use of a name creates it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HostnameClaim {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// Who may use the name.
    pub spec: HostnameClaimSpec,
    /// Whether the owner uses it.
    #[serde(default)]
    pub status: HostnameClaimStatus,
}
typed_objects::custom_resource!(HostnameClaim, "ironclad.io", "v1", "hostnameclaims");

/// Who may use a host name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "self.__namespace__ == oldSelf.__namespace__ || !has(self.namespaceUID) || \
        !has(oldSelf.namespaceUID) || self.namespaceUID != oldSelf.namespaceUID",
    "message": "remove namespaceUID to give the name to another namespace",
}]))]
pub struct HostnameClaimSpec {
    /// The owner. Only it gets certificates for the name.
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[a-z0-9][-a-z0-9]*$"))]
    pub namespace: String,
    /// The UID of the namespace that used the name first. A claim without one never expires, and is for
    /// any namespace of that name.
    #[serde(rename = "namespaceUID", default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    pub namespace_uid: Option<String>,
    /// The other namespaces that may add paths, and HTTPS if the name has none. * stands for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_SHARES))]
    pub shared_with: Vec<String>,
}

/// Whether the owner uses a host name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct HostnameClaimStatus {
    /// When the owner stopped using the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unused_since: Option<Time>,
}

impl HostnameClaim {
    /// Returns the name of the claim for a host name or wildcard, or `None` if it would stand for another.
    #[must_use]
    pub fn name_for(hostname: &str) -> Option<String> {
        (!hostname.starts_with(WILDCARD_PREFIX))
            .then(|| hostname.replacen("*.", WILDCARD_PREFIX, 1))
    }

    /// Returns the host name or wildcard.
    #[must_use]
    pub fn hostname(&self) -> String {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        name.strip_prefix(WILDCARD_PREFIX).map_or(name.to_owned(), |domain| format!("*.{domain}"))
    }
}
