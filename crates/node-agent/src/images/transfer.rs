//! Copies an image into containerd from the cluster's registry or from a peer, through the API server.
//!
//! Only the digest of the root is trusted. Everything below it is verified.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::blob_store::BlobStream;
use oci::manifest::{MANIFEST_TYPE, host_architecture};
use oci::{Descriptor, Digest, Manifest};
use tonic::Status;
use tonic::transport::Channel;
use wire::apiserver::ReadImageRequest;
use wire::apiserver::image_sources_client::ImageSourcesClient;

use crate::images::content::{self, Written};

/// How long a source may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The largest manifest or configuration.
const MAX_JSON_BYTES: usize = 8 << 20;

/// How deeply indexes may be nested.
const MAX_INDEX_DEPTH: usize = 4;

const GC_LABEL_PREFIX: &str = "containerd.io/gc.ref.content";

/// Where the blobs of an image are read from.
pub(crate) enum Source {
    /// This node's containerd.
    Local(Channel),
    /// The API server. The request lacks only the digest.
    Remote(ImageSourcesClient<daemon::Channel>, Box<ReadImageRequest>),
}

fn status_error(status: Status) -> anyhow::Error {
    anyhow!("{}", status.message())
}

impl Source {
    async fn open(&self, digest: &Digest, check_only: bool) -> anyhow::Result<BlobStream> {
        let (client, request) = match self {
            Self::Local(channel) => {
                return content::read(channel, digest).await.map_err(status_error);
            }
            Self::Remote(client, request) => (client, request.as_ref().clone()),
        };

        let request = ReadImageRequest { digest: digest.to_string(), check_only, ..request };
        let reply = tokio::time::timeout(IDLE_TIMEOUT, client.clone().read(request)).await;
        let chunks = reply.context("the API server does not respond")?.map_err(status_error)?;

        let chunks = tokio_stream::StreamExt::timeout(chunks.into_inner(), IDLE_TIMEOUT);
        let stalled = |_| Status::deadline_exceeded("the transfer has stalled");
        Ok(chunks.map(move |chunk| Ok(chunk.map_err(stalled)??.data)).boxed())
    }

    /// Reads a manifest or a configuration.
    pub(super) async fn read_json(&self, digest: &Digest) -> anyhow::Result<Bytes> {
        let mut chunks = self.open(digest, false).await?;
        let mut json = Vec::new();
        while let Some(chunk) = chunks.try_next().await.map_err(status_error)? {
            json.extend(chunk);
            ensure!(json.len() <= MAX_JSON_BYTES, "{digest} is too large for an image's metadata");
        }

        ensure!(digest.matches(&json), "the content of {digest} has another digest");
        Ok(json.into())
    }
}

/// The parts of an image that this host needs.
pub(crate) struct ImageContents {
    /// The image ID, which is the digest of the configuration.
    pub(crate) id: Digest,
    /// From the root to this platform's manifest.
    manifests: Vec<(Descriptor, Bytes)>,
    /// The configuration and the layers.
    blobs: Vec<Descriptor>,
}

impl ImageContents {
    /// Reads the manifests below `root`.
    pub(crate) async fn read(source: &Source, root: &Descriptor) -> anyhow::Result<Self> {
        let mut manifests = Vec::new();
        let mut next = root.clone();

        for _ in 0..=MAX_INDEX_DEPTH {
            let json = source.read_json(&next.digest).await?;
            let manifest = Manifest::parse(&json).context("invalid manifest")?;
            manifests.push((next, json));

            if let Some(config) = &manifest.config {
                let blobs = manifest.blobs().cloned().collect();
                return Ok(Self { id: config.digest.clone(), manifests, blobs });
            }
            let no_match = || format!("no match for platform linux/{}", host_architecture());
            next = manifest.child_for_host().with_context(no_match)?.clone();
        }
        Err(anyhow!("the image has more than {MAX_INDEX_DEPTH} levels of indexes"))
    }

    /// Reads the manifests of an image that containerd has under `name`.
    pub(super) async fn read_named(channel: &Channel, name: &str) -> anyhow::Result<Self> {
        let root = content::image_target(channel, name).await?;
        let root = root.with_context(|| format!("containerd has no image {name}"))?;
        Self::read(&Source::Local(channel.clone()), &root).await
    }

    /// Returns the layers. It fails if one has a URL, since no source has vouched for that blob.
    pub(super) fn layers(&self) -> anyhow::Result<&[Descriptor]> {
        let (_, json) = &self.manifests[self.manifests.len() - 1];
        let manifest: serde_json::Value = serde_json::from_slice(json)?;
        let layers = &self.blobs[1..];

        let declared = manifest["layers"].as_array().map_or(0, Vec::len);
        ensure!(declared == layers.len(), "the image has a layer that its registry does not hold");
        Ok(layers)
    }

    /// Returns this platform's manifest. Given an index, containerd might choose another entry.
    pub(super) fn manifest(&self) -> Descriptor {
        let (descriptor, _) = &self.manifests[self.manifests.len() - 1];
        Descriptor::new(MANIFEST_TYPE, descriptor.digest.clone(), descriptor.size)
    }

    /// Returns the size that the manifest declares, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.blobs.iter().fold(0, |sum, blob| sum.saturating_add(blob.size))
    }

    /// Returns whether a manifest or a blob is part of the image.
    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        let manifests = self.manifests.iter().map(|(descriptor, _)| descriptor);
        manifests.chain(&self.blobs).any(|descriptor| descriptor.digest == *digest)
    }

    /// Copies what containerd lacks, and returns its size in bytes.
    pub(super) async fn copy(
        &self,
        source: &Source,
        to: &Channel,
        lease: &str,
    ) -> anyhow::Result<u64> {
        let mut bytes = 0;
        for blob in &self.blobs {
            let opened = futures::stream::once(source.open(&blob.digest, false));
            let data = opened.map_ok(|chunks| chunks.map_err(status_error)).try_flatten().boxed();

            match content::write(to, lease, blob, HashMap::new(), data).await? {
                Written::Added => bytes += blob.size,
                // Naming a layer that another tenant has on this node must not give access to it.
                Written::AlreadyPresent => drop(source.open(&blob.digest, true).await?),
            }
        }

        // containerd keeps what the labels of a manifest refer to.
        let mut children = Vec::from_iter(&self.blobs);
        for (descriptor, json) in self.manifests.iter().rev() {
            let label = |child: &&Descriptor| {
                (format!("{GC_LABEL_PREFIX}.{:.12}", child.digest.hex()), child.digest.to_string())
            };
            let labels = children.iter().map(label).collect();
            let data = futures::stream::iter([Ok(json.clone())]).boxed();

            content::write(to, lease, descriptor, labels, data).await?;
            children = vec![descriptor];
        }

        Ok(bytes)
    }
}
