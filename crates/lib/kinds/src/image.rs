//! `Image`: the metadata of the cluster's registry. See ADR 37.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use oci::Digest;
use oci::manifest::Descriptor;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::definition::{Column, Definition, Scope};

/// RBAC's verbs `pull`, `push` and `delete` on this resource control the registry.
pub const DEFINITION: Definition = Definition::of::<Image>(
    Scope::Namespaced,
    &[
        Column::string("Repository", ".spec.repository"),
        Column::string("Tag", ".spec.tag"),
        Column::integer("Bytes", ".spec.bytes"),
        Column::date("Pushed", ".spec.pushedAt"),
        Column::string("Digest", ".spec.manifest.digest").wide(),
    ],
);

/// A tag or a manifest in the cluster's registry. A push creates it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Image {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What was pushed.
    pub spec: ImageSpec,
}
typed_objects::custom_resource!(Image, "ironclad.io", "v1", "images");

/// What was pushed. Only the API server should write it, but a tenant with a
/// wildcard Role can, so it grants nothing outside the namespace's own store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct ImageSpec {
    /// The repository, without the namespace.
    pub repository: String,
    /// The tag. The object of the manifest itself has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// The manifest or index.
    pub manifest: Descriptor,
    /// The configuration and the layers.
    #[serde(default)]
    pub blobs: Vec<Digest>,
    /// The entries of an index, which have objects of their own.
    #[serde(default)]
    pub children: Vec<Digest>,
    /// The size of `blobs` in bytes.
    pub bytes: u64,
    /// When it was last pushed, in RFC 3339.
    pub pushed_at: String,
    /// Set if the manifest describes another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub referrer: Option<Referrer>,
}

/// What the referrers API lists about a signature, an SBOM or a similar artifact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Referrer {
    /// The manifest that it describes.
    pub subject: Digest,
    /// The type of the artifact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// The manifest's annotations.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
}
