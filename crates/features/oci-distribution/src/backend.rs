//! What the registry needs from the cluster that it serves.

use daemon::keyed_limiter::Permit;
use futures::future::BoxFuture;
use kinds::image::ImageSpec;
use oci::registry::{Repository, Version};

use crate::error::RegistryError;
use crate::namespace_blobs::NamespaceBlobs;

/// The namespaces of a cluster, and their tags and manifests.
pub trait RegistryBackend: Sync {
    /// Waits until a request for `namespace` may run. It must hold the permit while it sends data.
    fn admit<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, Result<Permit, RegistryError>>;

    /// Returns the blobs of a namespace. Reads of its images are consistent afterwards.
    fn open<'a>(
        &'a self,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<NamespaceBlobs, RegistryError>>;

    /// Returns a tag or a manifest.
    fn find(&self, repository: &Repository, version: &Version) -> Option<ImageSpec>;

    /// Returns the tags and manifests of a repository.
    fn list(&self, repository: &Repository) -> Vec<ImageSpec>;

    /// Returns the current time, for [`ImageSpec::pushed_at`].
    fn now(&self) -> String;

    /// Creates or replaces a tag or a manifest.
    fn put<'a>(
        &'a self,
        repository: &'a Repository,
        spec: &'a ImageSpec,
    ) -> BoxFuture<'a, Result<(), RegistryError>>;

    /// Deletes a tag or a manifest, if it exists.
    fn delete<'a>(
        &'a self,
        repository: &'a Repository,
        version: &'a Version,
    ) -> BoxFuture<'a, Result<(), RegistryError>>;
}
