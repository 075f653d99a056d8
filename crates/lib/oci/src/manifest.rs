//! Image manifests and indexes. Docker's schema 2 has the same fields.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The media type of an image manifest.
pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// The media type of an image index.
pub const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// The largest manifest that is accepted. The distribution specification asks for at least this.
pub const MAX_MANIFEST_BYTES: usize = 4 << 20;

/// A reference to a blob or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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

/// The keys that decide what a container runtime does with a manifest.
const SIGNIFICANT_KEYS: [&str; 8] =
    ["config", "digest", "layers", "manifests", "mediaType", "platform", "size", "urls"];

/// Returns whether Go, which ignores the case of keys, could read other values than we do.
fn is_ambiguous(json: &serde_json::Value) -> bool {
    let is_lookalike = |key: &str| {
        !key.is_ascii()
            || SIGNIFICANT_KEYS
                .iter()
                .any(|significant| key != *significant && key.eq_ignore_ascii_case(significant))
    };

    let mut members =
        json.as_object().into_iter().flatten().filter(|(key, _)| *key != "annotations");
    members.any(|(key, value)| is_lookalike(key) || is_ambiguous(value))
        || json.as_array().is_some_and(|items| items.iter().any(is_ambiguous))
}

impl Manifest {
    /// Parses a manifest or an index from an untrusted source.
    ///
    /// # Errors
    /// If it is invalid, or containerd could take it for another image.
    pub fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let manifest: Self = serde_json::from_slice(json)?;
        let is_both = manifest.config.is_some() && manifest.manifests.is_some();

        if is_both || is_ambiguous(&serde_json::from_slice(json)?) {
            return Err(serde::de::Error::custom("its fields are ambiguous"));
        }
        Ok(manifest)
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_that_go_reads_differently_is_rejected() {
        let blob = format!(r#"{{"digest": "{}", "size": 0}}"#, Digest::of(b""));
        for (fields, is_valid) in [
            (r#""config": BLOB, "annotations": {"Size": "é"}"#, true),
            (r#""config": BLOB, "Config": BLOB"#, false),
            (r#""config": BLOB, "config": BLOB"#, false),
            (r#""config": BLOB, "layerſ": [BLOB]"#, false),
            (r#""config": BLOB, "manifests": [BLOB]"#, false),
        ] {
            let json = format!(r#"{{"schemaVersion": 2, {}}}"#, fields.replace("BLOB", &blob));
            assert_eq!(Manifest::parse(json.as_bytes()).is_ok(), is_valid, "{fields}");
        }
    }
}
