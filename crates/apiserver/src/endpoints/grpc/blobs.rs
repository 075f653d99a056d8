//! The `Blobs` gRPC service, which passes each call on to the node agent that it names, and the
//! `ImageSources` service for nodes.

use futures::TryStreamExt as _;
use tonic::{Code, Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::blobs_client::BlobsClient;
use wire::apiserver::blobs_server::Blobs;
use wire::apiserver::image_sources_server::ImageSources;

use super::streams::{ResponseStream, missing_start_error, prepend_first};
use super::{GrpcService, authenticated_user, first_message, to_grpc_status};
use crate::endpoints::request_info::Verb;

impl GrpcService {
    /// Authorizes `create` on `nodes/proxy`, which gives access to all data on the node.
    async fn blobs_client(
        &self,
        user: &auth::User,
        key: Option<&pb::BlobKey>,
    ) -> Result<BlobsClient<daemon::Channel>, Status> {
        let node = key.map_or("", |key| &key.node);
        let authorized = self.authorizer.authorize_node_proxy(user, Verb::Create, node).await;
        let channel = authorized.and_then(|()| self.nodes.channel(node));
        channel.map(BlobsClient::new).map_err(|error| to_grpc_status(&error))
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
        let mut agent =
            self.blobs_client(&*authenticated_user(&call)?, call.get_ref().key.as_ref()).await?;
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
