//! The client for one namespace's blobs on one node.

use bytes::Bytes;
use daemon::Channel;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::Status;
use wire::apiserver as pb;
use wire::apiserver::blobs_client::BlobsClient;
use wire::apiserver::write_blob_input::Input;

use crate::digest::Digest;

/// The most data in one gRPC message.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The content of a blob.
pub type BlobStream = BoxStream<'static, Result<Bytes, Status>>;

/// A store on a node. The methods fail with the statuses that `blobs.proto` lists.
#[derive(Clone)]
pub struct BlobStore {
    client: BlobsClient<Channel>,
    /// The name of the node.
    pub node: String,
    store: String,
}

impl BlobStore {
    /// Refers to a store. `channel` leads to the node agent, or to the API server.
    #[must_use]
    pub fn new(channel: Channel, node: &str, store: &str) -> Self {
        Self { client: BlobsClient::new(channel), node: node.to_owned(), store: store.to_owned() }
    }

    fn key(&self, name: &str) -> pb::BlobKey {
        pb::BlobKey { node: self.node.clone(), store: self.store.clone(), name: name.to_owned() }
    }

    /// Returns the size of a blob in bytes, and marks it as used.
    pub async fn stat(&self, digest: &Digest) -> Result<u64, Status> {
        Ok(self.client.clone().stat(self.key(digest.as_str())).await?.into_inner().bytes)
    }

    /// Reads `length` bytes from `offset`, or the whole blob if both are zero.
    pub async fn read(
        &self,
        digest: &Digest,
        offset: u64,
        length: u64,
    ) -> Result<BlobStream, Status> {
        let request = pb::ReadBlobRequest { key: Some(self.key(digest.as_str())), offset, length };
        let chunks = self.client.clone().read(request).await?.into_inner();
        Ok(chunks.map_ok(|chunk| chunk.data).boxed())
    }

    /// Appends to an upload, and returns its size in bytes.
    pub async fn write(
        &self,
        upload: &str,
        options: pb::WriteBlobOptions,
        mut data: BlobStream,
    ) -> Result<u64, Status> {
        let options = pb::WriteBlobOptions { key: Some(self.key(upload)), ..options };
        let (mut sender, receiver) = futures::channel::mpsc::channel(1);
        let message = |input| pb::WriteBlobInput { input: Some(input) };
        let input = futures::stream::iter([message(Input::Options(options))]).chain(receiver);

        // The node commits only after `End`, so a failure of `data` cannot look like the end.
        let send = async move {
            use futures::SinkExt as _;
            while let Some(mut chunk) = data.try_next().await? {
                while !chunk.is_empty() {
                    let part = chunk.split_to(chunk.len().min(CHUNK_BYTES));
                    if sender.send(message(Input::Data(part))).await.is_err() {
                        return Ok(());
                    }
                }
            }
            let _the_call_has_failed = sender.send(message(Input::End(true))).await;
            Ok::<_, Status>(())
        };

        let mut client = self.client.clone();
        let (reply, ()) = futures::try_join!(client.write(input), send)?;
        Ok(reply.into_inner().bytes)
    }

    /// Stores a whole blob that the namespace already has elsewhere, whatever its quota.
    pub async fn put_copy(&self, digest: &Digest, data: BlobStream) -> Result<(), Status> {
        let options = pb::WriteBlobOptions {
            create: true,
            commit_digest: digest.to_string(),
            quota_bytes: u64::MAX,
            ..Default::default()
        };
        self.write(&new_upload_id(), options, data).await.map(drop)
    }

    /// Deletes an upload, or a blob unless it was used in the last `min_idle_seconds`. Returns
    /// whether it did.
    pub async fn delete(&self, name: &str, min_idle_seconds: u64) -> Result<bool, Status> {
        let request = pb::DeleteBlobRequest { key: Some(self.key(name)), min_idle_seconds };
        Ok(self.client.clone().delete(request).await?.into_inner().is_deleted)
    }
}

/// Returns the name for a new upload: 32 hex digits.
#[must_use]
pub fn new_upload_id() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}
