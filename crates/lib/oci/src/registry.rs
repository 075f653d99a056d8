//! The data model of the cluster's registry.
//!
//! Each manifest and each tag is an `Image` object in the repository's namespace. Blobs and
//! manifests are files on the storage nodes, in one store per namespace.

use std::fmt;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::digest::Digest;
use crate::reference::{is_path_component, is_tag};

/// The host by which pods name pushed images. It never resolves, because `.internal` is reserved.
pub const HOST: &str = "ironclad.internal";

/// The annotation of a restored Namespace, with the UID under which its blobs were stored.
pub const STORE_ANNOTATION: &str = well_known::annotations::IMAGE_STORE;

/// How many nodes keep each blob.
pub const REPLICAS: usize = 2;
/// How many of the storage nodes are searched. A blob may be on one that was further ahead before.
pub const SEARCHED_NODES: usize = 16;

const MAX_REPOSITORY_BYTES: usize = 200;
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// A repository, written `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    /// The namespace, whose RBAC rules and quota apply.
    pub namespace: String,
    /// The rest of the path, which may have slashes.
    pub name: String,
}

impl Repository {
    /// Parses `NAMESPACE/NAME`.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let (namespace, name) = path.split_once('/')?;
        let is_valid = path.len() <= MAX_REPOSITORY_BYTES && path.split('/').all(is_path_component);
        is_valid.then(|| Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Returns the name of the `Image` object for a tag or a manifest.
    #[must_use]
    pub fn object_name(&self, version: &Version) -> String {
        let exact = format!("{}:{version}", self.name);
        let words =
            exact.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let readable = Vec::from_iter(words).join("-").to_ascii_lowercase();

        format!("{readable:.40}-{:.16}", Digest::of(exact.as_bytes()).hex())
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// Selects a manifest in a repository. The distribution specification calls it a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Version {
    /// A name that can move.
    Tag(String),
    /// The manifest's digest.
    Digest(Digest),
}

impl Version {
    /// Parses a tag or a digest.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if is_tag(text) {
            Some(Self::Tag(text.to_owned()))
        } else {
            text.parse().ok().map(Self::Digest)
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(formatter),
            Self::Digest(digest) => digest.fmt(formatter),
        }
    }
}

/// The name of a pushed image, such as `ironclad.internal/shop/web:1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushedImage {
    /// The repository.
    pub repository: Repository,
    /// The digest if the name has one, or else the tag, which defaults to `latest`.
    pub version: Version,
}

impl PushedImage {
    /// Returns whether an image name has the registry's host. It may still be invalid.
    #[must_use]
    pub fn has_host(name: &str) -> bool {
        name.split_once('/').is_some_and(|(host, _)| host == HOST)
    }

    /// Parses a name that begins with [`HOST`].
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let rest = name.strip_prefix(HOST)?.strip_prefix('/')?;
        let (tagged, digest) = rest.split_once('@').map_or((rest, None), |(a, b)| (a, Some(b)));
        let (path, tag) = tagged.split_once(':').unwrap_or((tagged, "latest"));

        let version = match digest {
            Some(digest) => Version::Digest(digest.parse().ok()?),
            None => Version::parse(tag)?,
        };
        Some(Self { repository: Repository::parse(path)?, version })
    }
}

impl fmt::Display for PushedImage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if matches!(self.version, Version::Tag(_)) { ':' } else { '@' };
        write!(formatter, "{HOST}/{}{separator}{}", self.repository, self.version)
    }
}

/// Returns the name of the store with the blobs of a namespace. A namespace that is recreated gets
/// another one, and the annotation can only select a former namespace of the same name.
#[must_use]
pub fn store_name(namespace: &ObjectMeta) -> String {
    let restored =
        namespace.annotations.as_ref().and_then(|annotations| annotations.get(STORE_ANNOTATION));
    let restored = restored.filter(|uid| uid.parse::<uuid::Uuid>().is_ok());
    let uid = restored.or(namespace.uid.as_ref()).map_or("", String::as_str);

    format!("{}_{uid}", namespace.name.as_deref().unwrap_or_default())
}

/// Returns the names of the Ready nodes, in the order in which they keep blobs. Control-plane hosts
/// are first, because they can read every namespace's data anyway. Then come the oldest nodes.
#[must_use]
pub fn storage_nodes(mut nodes: Vec<Node>) -> Vec<String> {
    nodes.retain(|node| {
        let mut conditions =
            node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    });

    nodes.sort_by_cached_key(|Node { metadata, .. }| {
        let is_worker =
            metadata.labels.iter().all(|labels| !labels.contains_key(CONTROL_PLANE_LABEL));
        (is_worker, metadata.creation_timestamp.clone(), metadata.name.clone())
    });
    nodes.into_iter().filter_map(|node| node.metadata.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushed_image_names_are_canonical() {
        let digest = Digest::of(b"");
        for (name, expected) in [
            ("shop/web".to_owned(), Some("shop/web:latest".to_owned())),
            ("shop/a/b:V1".to_owned(), Some("shop/a/b:V1".to_owned())),
            (format!("shop/web:1@{digest}"), Some(format!("shop/web@{digest}"))),
            ("web:1".to_owned(), None),
            ("shop/../other/web".to_owned(), None),
        ] {
            let parsed = PushedImage::parse(&format!("{HOST}/{name}"));
            assert_eq!(
                parsed.map(|image| image.to_string()),
                expected.map(|name| format!("{HOST}/{name}"))
            );
        }
    }

    #[test]
    fn similar_tags_have_different_objects() {
        let repository = Repository::parse("shop/web").unwrap();
        let name = |tag: &str| repository.object_name(&Version::Tag(tag.to_owned()));

        assert!(name("V1.0").starts_with("web-v1-0-"));
        assert_ne!(name("V1.0"), name("v1_0"));
    }
}
