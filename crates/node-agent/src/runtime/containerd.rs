//! Features that need containerd's own API in addition to CRI.

pub(crate) mod events;
pub mod exec;
pub mod process;
pub mod registries;
pub mod snapshotter;

use tonic::Request;

/// containerd's namespace for Kubernetes.
pub const NAMESPACE: &str = "k8s.io";

/// The pause image that the embedded containerd is configured with.
pub const PAUSE_IMAGE: &str = concat!("docker.io/ironclad/pause:", env!("CARGO_PKG_VERSION"));

/// Builds a request in containerd's `k8s.io` namespace, under `lease` if given.
pub(crate) fn with_namespace<T>(message: T, lease: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("containerd-namespace", tonic::metadata::MetadataValue::from_static(NAMESPACE));

    if let Some(lease) = lease.and_then(|lease| lease.parse().ok()) {
        metadata.insert("containerd-lease", lease);
    }

    request
}
