//! Image manifests and indexes. Docker's schema 2 has the same fields.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The media type of an image manifest.
pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// The media type of an image index.
pub const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// The largest manifest that is accepted. The distribution specification asks for at least this.
pub const MAX_MANIFEST_BYTES: usize = 4 << 20;

/// A reference to a blob or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The media type of the content.
    #[serde(default)]
    pub media_type: String,
    /// The digest of the content.
    pub digest: Digest,
    /// The size of the content in bytes.
    pub size: u64,
    /// Where to download a layer that registries do not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub urls: Option<Vec<String>>,
    /// What an image in an index runs on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
}

impl Descriptor {
    /// Returns a descriptor without optional fields.
    #[must_use]
    pub fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self { media_type: media_type.to_owned(), digest, size, urls: None, platform: None }
    }
}

/// An operating system and a CPU architecture, with Go's names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// Such as `linux`. Attestations have `unknown`.
    pub os: String,
    /// Such as `amd64`.
    pub architecture: String,
    /// Such as `v8`. Usually empty.
    pub variant: String,
}

/// Returns the architecture of this host, as images name it.
#[must_use]
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// An image manifest, or an index if it has no `config`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// 2 in all supported formats.
    pub schema_version: u32,
    /// The media type. Older OCI manifests lack it.
    pub media_type: Option<String>,
    /// The type of an artifact that is not a container image.
    pub artifact_type: Option<String>,
    /// The configuration. Its digest is the image ID.
    pub config: Option<Descriptor>,
    /// The manifest that this one describes, as a signature does.
    pub subject: Option<Descriptor>,
    /// Arbitrary metadata.
    pub annotations: Option<BTreeMap<String, String>>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

impl Manifest {
    /// Returns the configuration and the layers, apart from those that registries do not hold.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        let is_held = |layer: &&Descriptor| layer.urls.as_ref().is_none_or(Vec::is_empty);
        self.config.iter().chain(self.layers.iter().flatten().filter(is_held))
    }

    /// Returns the entries of an index.
    #[must_use]
    pub fn children(&self) -> &[Descriptor] {
        self.manifests.as_deref().unwrap_or_default()
    }

    /// Returns the entry of an index that containerd runs on this host.
    #[must_use]
    pub fn child_for_host(&self) -> Option<&Descriptor> {
        let is_native = |platform: &Platform| {
            platform.os == "linux"
                && platform.architecture == host_architecture()
                && matches!(platform.variant.as_str(), "" | "v1" | "v8")
        };

        let children = || self.children().iter();
        let native = children().find(|child| child.platform.as_ref().is_some_and(is_native));
        native.or_else(|| children().find(|child| child.platform.is_none()))
    }
}
