//! Features that need containerd's own API in addition to CRI.

pub mod cgroup_driver;
pub(crate) mod containers;
pub(crate) mod events;
pub mod exec;
pub mod process;
pub mod registries;
pub(crate) mod snapshots;
pub mod snapshotter;
mod unit;

use std::time::Duration;

use containerd_client::services::v1::ListImagesRequest;
use containerd_client::services::v1::images_client::ImagesClient;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// containerd's namespace for Kubernetes.
pub const NAMESPACE: &str = "k8s.io";

/// The pause image that the embedded containerd is configured with. Its tag does not follow the
/// release, as upstream's does not.
pub const PAUSE_IMAGE: &str = "docker.io/ironclad/pause:0.1.0";

/// Generous, because an exec starts under its container's CPU limit, which may be 10 millicores.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Returns containerd's message alone. A `Status` displays itself with debug output.
fn status_message(status: Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}

/// Returns containerd's names for the image that a reference with a digest, such as
/// `web:1@sha256:…`, means. Returns none for other references.
pub(super) async fn names_with_digest(
    channel: &Channel,
    reference: &str,
) -> Result<Vec<String>, Status> {
    let Some((name, digest)) = reference.split_once('@') else { return Ok(Vec::new()) };
    let filters = vec![format!("target.digest=={digest:?}")];
    let mut request = with_namespace(ListImagesRequest { filters }, None);
    request.set_timeout(super::CALL_TIMEOUT);

    let images = ImagesClient::new(channel.clone()).list(request).await?.into_inner().images;
    let names: Vec<String> = images.into_iter().map(|image| image.name).collect();

    // An image whose tag has moved to a newer one is left with only its ID as a name.
    let tagged: Vec<&String> = names.iter().filter(|name| !name.starts_with("sha256:")).collect();
    let is_match =
        tagged.is_empty() || tagged.iter().any(|other| repository(other) == repository(name));
    Ok(if is_match { names } else { Vec::new() })
}

/// Returns the path of an image reference, without the tag, the digest and Docker Hub's prefixes.
fn repository(reference: &str) -> &str {
    let name = oci::reference::repository_of(reference);
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}
