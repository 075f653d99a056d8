//! The `Volumes` gRPC service, which passes each call on to the node agent that it names.

use futures::StreamExt as _;
use tonic::{Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::volumes_client::VolumesClient;
use wire::apiserver::volumes_server::Volumes;

use super::streams::{ResponseStream, missing_start_error, prepend_first};
use super::{GrpcService, authenticated_user, first_message, to_grpc_status};
use crate::endpoints::request_info::Verb;

impl GrpcService {
    /// Authorizes a call that only lists the node's volumes.
    async fn inventory_client(
        &self,
        user: &auth::User,
        node: &str,
    ) -> Result<VolumesClient<daemon::Channel>, Status> {
        let authorized = self.authorizer.authorize_node_inventory(user, Verb::Create, node).await;
        let channel = authorized.and_then(|()| self.nodes.channel(node));
        channel.map(VolumesClient::new).map_err(|error| to_grpc_status(&error))
    }

    /// Authorizes `create` on `nodes/proxy`, which gives access to all data on the node.
    async fn volumes_client(
        &self,
        user: &auth::User,
        node: &str,
    ) -> Result<VolumesClient<daemon::Channel>, Status> {
        let authorized = self.authorizer.authorize_node_proxy(user, Verb::Create, node).await;
        let channel = authorized.and_then(|()| self.nodes.channel(node));
        channel.map(VolumesClient::new).map_err(|error| to_grpc_status(&error))
    }
}

/// Keeps the agent's code from looking like a failure of this API server, which would make the
/// client fail over. `ABORTED` says that the agent may only be restarting.
fn from_agent(node: &str, status: &Status) -> Status {
    use tonic::Code::{Aborted, Cancelled, Unavailable, Unknown};

    let message = format!("node {node}: {}", status.message());
    match status.code() {
        Aborted | Cancelled | Unavailable | Unknown => Status::aborted(message),
        _ => Status::failed_precondition(message),
    }
}

/// Implements the service, given its unary methods and the function that authorizes each.
macro_rules! forward_to_agent {
    ($($method:ident($request:ident) -> $reply:ident, $client:ident;)*) => {
        #[tonic::async_trait]
        impl Volumes for GrpcService {
            type TransferStream = ResponseStream<pb::TransferOutput>;

            $(async fn $method(&self, call: Call<pb::$request>) -> Result<Reply<pb::$reply>, Status> {
                let user = authenticated_user(&call)?;
                let node = call.get_ref().node.clone();
                let mut agent = self.$client(&user, &node).await?;
                agent.$method(call.into_inner()).await.map_err(|status| from_agent(&node, &status))
            })*

            async fn transfer(
                &self,
                call: Call<Streaming<pb::TransferInput>>,
            ) -> Result<Reply<Self::TransferStream>, Status> {
                forward_transfer(self, call).await.map(Reply::new)
            }
        }
    };
}

forward_to_agent! {
    get_capacity(GetVolumeCapacityRequest) -> GetVolumeCapacityReply, volumes_client;
    inspect(VolumeRequest) -> VolumeState, volumes_client;
    prepare(PrepareVolumeRequest) -> VolumeState, volumes_client;
    finish(VolumeRequest) -> VolumeState, volumes_client;
    seal(VolumeRequest) -> VolumeState, volumes_client;
    unseal(VolumeRequest) -> VolumeState, volumes_client;
    discard(VolumeRequest) -> VolumeState, volumes_client;
    create_snapshot(VolumeSnapshotRequest) -> VolumeSnapshotReply, volumes_client;
    delete_snapshot(VolumeSnapshotRequest) -> VolumeSnapshotReply, volumes_client;
    capture(CaptureRequest) -> CaptureReply, volumes_client;
    advance_capture(AdvanceCaptureRequest) -> AdvanceCaptureReply, volumes_client;
    list_copies(ListCopiesRequest) -> ListCopiesReply, inventory_client;
    replace(ReplaceVolumeRequest) -> VolumeState, volumes_client;
    list_trash(TrashRequest) -> TrashReply, inventory_client;
    empty_trash(TrashRequest) -> TrashReply, volumes_client;
}

async fn forward_transfer(
    service: &GrpcService,
    mut call: Call<Streaming<pb::TransferInput>>,
) -> Result<ResponseStream<pb::TransferOutput>, Status> {
    let first = first_message(call.get_mut()).await?.unwrap_or_default();
    let Some(pb::transfer_input::Input::Start(start)) = &first.input else {
        return Err(missing_start_error());
    };

    let node = start.node.clone();
    let user = authenticated_user(&call)?;
    let mut agent = service.volumes_client(&user, &node).await?;

    let output = agent.transfer(prepend_first(first, call.into_inner())).await;
    let output = output.map_err(|status| from_agent(&node, &status))?.into_inner();
    Ok(Box::pin(output.map(move |item| item.map_err(|status| from_agent(&node, &status)))))
}
