//! Reads and writes the blobs of one namespace on the storage nodes.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use bytes::{Bytes, BytesMut};
use daemon::Channel;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::Digest;
use oci::blob_store::{BlobStore, BlobStream, new_upload_id};
use oci::manifest::MAX_MANIFEST_BYTES;
use oci::registry::{REPLICAS, SEARCHED_NODES};
use tonic::{Code, Status};
use wire::apiserver::WriteBlobOptions;

use super::error::{ErrorCode, RegistryError};

/// How long a node may take to say whether it has a blob.
const STAT_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections to node agents. Both methods fail if the node has no address.
pub trait NodeChannels: Send + Sync {
    /// Returns a shared connection, for short calls.
    fn shared(&self, node: &str) -> Result<Channel, ApiError>;

    /// Returns a connection that no other call uses.
    fn dedicated(&self, node: &str) -> Result<Channel, ApiError>;
}

/// The blobs of one namespace.
#[derive(Clone)]
pub struct NamespaceBlobs {
    /// Reaches the storage nodes.
    pub connections: Arc<dyn NodeChannels>,
    /// The Ready nodes, in the order in which they keep blobs.
    pub nodes: Arc<[String]>,
    /// The name of the namespace's blob store on each node.
    pub store: String,
    /// `None` if the namespace's annotation is invalid.
    pub quota_bytes: Option<u64>,
}

/// A copy of a blob.
pub struct FoundBlob {
    node: String,
    digest: Digest,
    pub(crate) bytes: u64,
}

fn node_error(node: &str, status: &Status) -> RegistryError {
    let message = status.message();
    match status.code() {
        Code::NotFound => ErrorCode::UploadUnknown.with(message),
        Code::OutOfRange => ErrorCode::RangeInvalid.with(message),
        Code::InvalidArgument => ErrorCode::DigestInvalid.with(message),
        Code::ResourceExhausted => ErrorCode::Denied.with(format!("node {node}: {message}")),
        _ => ErrorCode::Unavailable.with(format!("node {node}: {message}")),
    }
}

impl NamespaceBlobs {
    fn on_node(&self, node: &str) -> Result<BlobStore, RegistryError> {
        Ok(BlobStore::new(self.connections.shared(node)?, node, &self.store))
    }

    /// Has a connection of its own, so that a slow client holds up no other.
    fn for_transfer(&self, node: &str) -> Result<BlobStore, RegistryError> {
        Ok(BlobStore::new(self.connections.dedicated(node)?, node, &self.store))
    }

    async fn stat(&self, node: &str, digest: &Digest) -> Result<Option<FoundBlob>, RegistryError> {
        let store = self.on_node(node)?;
        let stat = tokio::time::timeout(STAT_TIMEOUT, store.stat(digest)).await;

        match stat.unwrap_or(Err(Status::deadline_exceeded("timed out"))) {
            Ok(bytes) => {
                Ok(Some(FoundBlob { node: node.to_owned(), digest: digest.clone(), bytes }))
            }
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(node_error(node, &status)),
        }
    }

    /// Finds a copy of a blob, and marks it as used. Fails with `BlobUnknown`.
    pub async fn find(&self, digest: &Digest) -> Result<FoundBlob, RegistryError> {
        let searched = &self.nodes[..self.nodes.len().min(SEARCHED_NODES)];
        let (usual, others) = searched.split_at(searched.len().min(REPLICAS));
        let mut message = format!("no Ready node has the blob {digest}");

        for nodes in [usual, others] {
            let stats = Vec::from_iter(nodes.iter().map(|node| self.stat(node, digest)));
            let mut stats = futures::stream::FuturesUnordered::from_iter(stats);

            while let Some(result) = stats.next().await {
                match result {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => {}
                    Err(error) => message = format!("cannot find the blob {digest}: {error}"),
                }
            }
        }
        Err(ErrorCode::BlobUnknown.with(message))
    }

    /// Keeps other nodes from claiming to have a blob, and from learning the digests of new ones.
    pub(crate) fn on_usual_nodes(&self) -> Self {
        Self { nodes: self.nodes.iter().take(REPLICAS).cloned().collect(), ..self.clone() }
    }

    /// Reads `length` bytes from `offset`, or the whole blob if both are zero.
    pub async fn read(
        &self,
        blob: &FoundBlob,
        offset: u64,
        length: u64,
    ) -> Result<BlobStream, RegistryError> {
        let store = self.for_transfer(&blob.node)?;
        store
            .read(&blob.digest, offset, length)
            .await
            .map_err(|status| node_error(&blob.node, &status))
    }

    /// Reads a manifest, and verifies it.
    pub(crate) async fn read_manifest(&self, digest: &Digest) -> Result<Bytes, RegistryError> {
        let blob = self.find(digest).await?;
        let mut chunks = self.read(&blob, 0, 0).await?;

        let mut json = BytesMut::new();
        while json.len() <= MAX_MANIFEST_BYTES
            && let Some(chunk) =
                chunks.try_next().await.map_err(|error| node_error(&blob.node, &error))?
        {
            json.extend_from_slice(&chunk);
        }

        if !digest.matches(&json) {
            return Err(
                ErrorCode::Unavailable.with(format!("node {} has a damaged manifest", blob.node))
            );
        }
        Ok(json.freeze())
    }

    /// Starts an upload on the first node that has room, and returns its ID, `RANDOM.NODE`.
    pub(crate) async fn start_upload(&self) -> Result<String, RegistryError> {
        let mut first_error = None;
        for node in self.nodes.iter().take(SEARCHED_NODES) {
            let id = format!("{}.{node}", new_upload_id());
            let options = WriteBlobOptions { create: true, ..Default::default() };

            match self.write(&id, options, futures::stream::empty().boxed()).await {
                Ok(_) => return Ok(id),
                // Trying further nodes would multiply the quota.
                Err(error) if error.message.contains("quota") => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        let no_node =
            || ErrorCode::Unavailable.with("the cluster has no Ready node to keep images");
        Err(first_error.unwrap_or_else(no_node))
    }

    fn parse_upload<'a>(&self, id: &'a str) -> Result<(&'a str, &'a str), RegistryError> {
        let parts =
            id.split_once('.').filter(|(_, node)| self.nodes.iter().any(|known| known == node));
        parts.ok_or_else(|| ErrorCode::UploadUnknown.with("the node with this upload is not Ready"))
    }

    /// Appends to an upload, and returns its size. If `options` commit it, copies the blob too.
    pub(crate) async fn write(
        &self,
        id: &str,
        options: WriteBlobOptions,
        data: BlobStream,
    ) -> Result<u64, RegistryError> {
        let (upload, node) = self.parse_upload(id)?;
        let quota_bytes = self.quota_bytes.ok_or_else(|| {
            ErrorCode::Denied.with(
                "the namespace's annotation ironclad.io/image-quota is not a quantity such as \
                     50Gi",
            )
        })?;

        let committed = options.commit_digest.parse().ok();
        let store = self.for_transfer(node)?;
        let written = store.write(upload, WriteBlobOptions { quota_bytes, ..options }, data).await;
        let bytes = written.map_err(|status| node_error(node, &status))?;

        if let Some(digest) = committed {
            self.replicate(&FoundBlob { node: node.to_owned(), digest, bytes }).await;
        }
        Ok(bytes)
    }

    /// Copies a new blob to the other storage nodes. The volume controller repeats what fails.
    async fn replicate(&self, blob: &FoundBlob) {
        let others =
            Vec::from_iter(self.nodes.iter().filter(|node| **node != blob.node).take(REPLICAS - 1));
        let copies = Vec::from_iter(others.into_iter().map(|node| self.copy(blob, node)));

        for error in join_all(copies).await.into_iter().filter_map(Result::err) {
            tracing::info!(%error, digest = %blob.digest, "failed to copy a pushed blob to a second node");
        }
    }

    async fn copy(&self, blob: &FoundBlob, node: &str) -> Result<(), RegistryError> {
        if self.stat(node, &blob.digest).await?.is_some() {
            return Ok(());
        }

        let data = self.read(blob, 0, 0).await?;
        let copied = self.for_transfer(node)?.put_copy(&blob.digest, data).await;
        copied.map_err(|status| node_error(node, &status))
    }

    pub(crate) async fn cancel_upload(&self, id: &str) -> Result<(), RegistryError> {
        let (upload, node) = self.parse_upload(id)?;

        // The node's call also deletes blobs, which other repositories may need.
        if upload.parse::<Digest>().is_ok() {
            return Err(ErrorCode::UploadUnknown.with("no such upload"));
        }
        self.on_node(node)?
            .delete(upload, 0)
            .await
            .map(drop)
            .map_err(|error| node_error(node, &error))
    }
}
