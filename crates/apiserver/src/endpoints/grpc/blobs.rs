//! The `Blobs` gRPC service, which passes each call on to the node agent that it names, and the
//! `ImageSources` service for nodes.
//!
//! A call that names no node is for this API server's own blobs: the files of a cluster upgrade.

use std::io;
use std::path::{Path, PathBuf};

use daemon::{Disk as _, SystemDisk};
use futures::TryStreamExt as _;
use oci::blob_server::BlobServer;
use tonic::service::Routes;
use tonic::{Code, Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::blobs_client::BlobsClient;
use wire::apiserver::blobs_server::{Blobs, BlobsServer};
use wire::apiserver::image_sources_server::ImageSources;

use super::streams::{ResponseStream, missing_start_error, prepend_first};
use super::{GrpcService, authenticated_user, first_message, to_grpc_status};
use crate::endpoints::request_info::Verb;

/// What the files of an upgrade leave free, because the store usually has the same disk.
const DISK_RESERVE_BYTES: u64 = 512 << 20;

/// Returns the server for the files of a cluster upgrade in `dir`.
pub(crate) fn release_store(dir: PathBuf, ctx: &daemon::Context) -> BlobServer {
    let check_space = |dir: &Path, bytes: u64| {
        if SystemDisk.free_bytes(dir)? >= bytes + DISK_RESERVE_BYTES {
            return Ok(());
        }
        let mebibytes = DISK_RESERVE_BYTES >> 20;
        Err(io::Error::other(format!("{} has less than {mebibytes} MiB free", dir.display())))
    };
    BlobServer::new(dir, check_space, ctx)
}

impl GrpcService {
    /// Authorizes `create` on `nodes/proxy`, which gives access to all data on the node.
    async fn blobs_client(
        &self,
        user: &auth::User,
        key: Option<&pb::BlobKey>,
    ) -> Result<BlobsClient<daemon::Channel>, Status> {
        let node = key.map_or("", |key| &key.node);
        let authorized = self.authorizer.authorize_node_proxy(user, Verb::Create, node).await;
        authorized.map_err(|error| to_grpc_status(&error))?;

        if node.is_empty() {
            return self.releases_client();
        }
        self.nodes.channel(node).map(BlobsClient::new).map_err(|error| to_grpc_status(&error))
    }

    fn releases_client(&self) -> Result<BlobsClient<daemon::Channel>, Status> {
        let Some(releases) = self.releases.clone() else {
            return Err(Status::failed_precondition("this API server has no releases_dir"));
        };
        let routes = Routes::new(BlobsServer::new(releases));
        Ok(BlobsClient::new(daemon::net::channel::in_memory(routes, ())))
    }
}

/// Keeps an unreachable agent from looking like a failure of this API server, which would make the
/// client fail over.
fn from_agent(status: Status) -> Status {
    let code =
        if status.code() == Code::Unavailable { Code::FailedPrecondition } else { status.code() };
    Status::new(code, status.message())
}

fn forward<T: Send + 'static>(reply: Reply<Streaming<T>>) -> Reply<ResponseStream<T>> {
    Reply::new(Box::pin(reply.into_inner().map_err(from_agent)))
}

#[tonic::async_trait]
impl Blobs for GrpcService {
    type ReadStream = ResponseStream<pb::BlobChunk>;
    type ListStream = ResponseStream<pb::BlobInfo>;

    async fn stat(&self, call: Call<pb::BlobKey>) -> Result<Reply<pb::BlobInfo>, Status> {
        let mut agent =
            self.blobs_client(&*authenticated_user(&call)?, Some(call.get_ref())).await?;
        agent.stat(call.into_inner()).await.map_err(from_agent)
    }

    async fn read(
        &self,
        call: Call<pb::ReadBlobRequest>,
    ) -> Result<Reply<Self::ReadStream>, Status> {
        let user = authenticated_user(&call)?;
        let key = call.get_ref().key.as_ref();

        let is_release = key.is_some_and(|key| key.node.is_empty());
        let mut agent = if is_release && user.node().is_some() {
            let authorized = self.authorizer.authorize_release_download(&user).await;
            authorized.map_err(|error| to_grpc_status(&error))?;
            self.releases_client()?
        } else {
            self.blobs_client(&user, key).await?
        };
        agent.read(call.into_inner()).await.map(forward).map_err(from_agent)
    }

    async fn write(
        &self,
        mut call: Call<Streaming<pb::WriteBlobInput>>,
    ) -> Result<Reply<pb::BlobInfo>, Status> {
        let first = first_message(call.get_mut()).await?.unwrap_or_default();
        let Some(pb::write_blob_input::Input::Options(options)) = &first.input else {
            return Err(missing_start_error());
        };

        let user = authenticated_user(&call)?;
        let mut agent = self.blobs_client(&user, options.key.as_ref()).await?;
        agent.write(prepend_first(first, call.into_inner())).await.map_err(from_agent)
    }

    async fn delete(
        &self,
        call: Call<pb::DeleteBlobRequest>,
    ) -> Result<Reply<pb::DeleteBlobReply>, Status> {
        let mut agent =
            self.blobs_client(&*authenticated_user(&call)?, call.get_ref().key.as_ref()).await?;
        agent.delete(call.into_inner()).await.map_err(from_agent)
    }

    async fn list(&self, call: Call<pb::BlobKey>) -> Result<Reply<Self::ListStream>, Status> {
        let mut agent =
            self.blobs_client(&*authenticated_user(&call)?, Some(call.get_ref())).await?;
        agent.list(call.into_inner()).await.map(forward).map_err(from_agent)
    }
}

#[tonic::async_trait]
impl ImageSources for GrpcService {
    type ReadStream = ResponseStream<pb::BlobChunk>;

    async fn locate(&self, call: Call<pb::PodImage>) -> Result<Reply<pb::ImageLocation>, Status> {
        let user = authenticated_user(&call)?;
        Ok(Reply::new(self.images.locate(&user, call.get_ref()).await?))
    }

    async fn read(
        &self,
        call: Call<pb::ReadImageRequest>,
    ) -> Result<Reply<Self::ReadStream>, Status> {
        let user = authenticated_user(&call)?;
        let chunks = self.images.read_for_node(&user, call.into_inner()).await?;
        Ok(Reply::new(Box::pin(chunks.map_ok(|data| pb::BlobChunk { data }))))
    }
}
