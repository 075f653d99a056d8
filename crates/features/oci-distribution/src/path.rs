//! The paths below `/v2/`.

use http::Method;
use oci::registry::Repository;

/// What a request to the registry refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DistributionPath {
    /// `/v2/`, with which clients check their credentials.
    Base,
    /// `/v2/NAMESPACE/NAME/…`
    Repository(Repository, Endpoint),
    /// Anything else.
    Invalid,
}

/// The part of a path after the repository. The strings are not validated yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// `manifests/TAG` or `manifests/DIGEST`
    Manifest(String),
    /// `blobs/DIGEST`
    Blob(String),
    /// `blobs/uploads/`
    Uploads,
    /// `blobs/uploads/ID`
    Upload(String),
    /// `tags/list`
    Tags,
    /// `referrers/DIGEST`
    Referrers(String),
}

impl DistributionPath {
    /// Parses the segments after `v2`.
    pub fn parse(segments: &[&str]) -> Self {
        let (name, endpoint) = match *segments {
            [] => return Self::Base,
            [ref name @ .., "manifests", version] => (name, Endpoint::Manifest(version.to_owned())),
            [ref name @ .., "blobs", "uploads"] => (name, Endpoint::Uploads),
            [ref name @ .., "blobs", "uploads", id] => (name, Endpoint::Upload(id.to_owned())),
            [ref name @ .., "blobs", digest] => (name, Endpoint::Blob(digest.to_owned())),
            [ref name @ .., "tags", "list"] => (name, Endpoint::Tags),
            [ref name @ .., "referrers", digest] => (name, Endpoint::Referrers(digest.to_owned())),
            _ => return Self::Invalid,
        };

        Repository::parse(&name.join("/"))
            .map_or(Self::Invalid, |repository| Self::Repository(repository, endpoint))
    }

    /// Returns the RBAC verb that a request needs.
    pub fn verb(&self, method: &Method) -> &'static str {
        match *method {
            _ if matches!(self, Self::Repository(_, Endpoint::Uploads | Endpoint::Upload(_))) => {
                "push"
            }
            Method::GET | Method::HEAD => "pull",
            Method::DELETE => "delete",
            _ => "push",
        }
    }

    /// Returns whether a request may carry a blob, and so take any time.
    pub fn is_transfer(&self) -> bool {
        matches!(
            self,
            Self::Repository(_, Endpoint::Blob(_) | Endpoint::Uploads | Endpoint::Upload(_))
        )
    }
}
