//! The `Containers` gRPC service, which passes each call on to the pod's node agent.
//!
//! Admission and the audit log see a call as an exec of a command such as `ironclad:read-files PATH`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::User;
use daemon::keyed_limiter::{Limits, Permit};
use futures::StreamExt as _;
use tonic::{Code, Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::containers_client::ContainersClient;
use wire::apiserver::containers_server::Containers;
use wire::apiserver::write_files_input::Input;

use super::streams::{ResponseStream, missing_start_error};
use super::{GrpcService, authenticated_user, first_message, to_grpc_status};
use crate::endpoints::request_info::StreamingSubresource;

/// Bounds the calls of `Containers` and `HostPorts`, by namespace.
pub(crate) const NODE_CALL_LIMITS: Limits = Limits {
    running: 256,
    running_per_key: 8,
    waiting_per_key: 128,
    wait: Duration::from_secs(120),
};

/// An authorized call's way to the node agent.
struct AgentCall {
    agent: ContainersClient<daemon::Channel>,
    permit: Permit,
}

impl GrpcService {
    /// Waits until the namespace is within the [`NODE_CALL_LIMITS`].
    pub(super) async fn begin_node_call(&self, namespace: &str) -> Result<Permit, ApiError> {
        let permit = self.node_calls.acquire(namespace).await;
        permit.map_err(|error| ApiError::TooManyRequests {
            message: error.to_string(),
            retry_after_s: 1,
        })
    }

    /// Authorizes and admits a call, and completes `container`.
    async fn connect_to_container(
        &self,
        user: Arc<User>,
        container: &mut pb::ContainerRef,
        command: [&str; 2],
    ) -> Result<AgentCall, Status> {
        let pb::ContainerRef { namespace, pod, uid, container } = container;
        let options = apimachinery::json!({
            "apiVersion": "v1", "kind": "PodExecOptions", "container": container, "command": command,
        });

        let request = self
            .admit_pod_stream(user, StreamingSubresource::Exec, namespace, pod, Some(options))
            .await?;
        let authorized = self.authorizer.authorize_any_container_user(&request).await;
        authorized.map_err(|error| to_grpc_status(&error))?;

        // NOT_FOUND would say that the path does not exist.
        let location =
            self.locate(&request, Some(container)).await.map_err(|status| match status.code() {
                Code::NotFound => Status::failed_precondition(status.message()),
                _ => status,
            })?;
        *uid = location.uid;
        *container = location.container;

        let permit =
            self.begin_node_call(namespace).await.map_err(|error| to_grpc_status(&error))?;
        let channel = self.nodes.dedicated_channel(&location.node);
        let channel = channel.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(AgentCall { agent: ContainersClient::new(channel), permit })
    }
}

/// Keeps the agent's code from looking like a failure of this API server, which would make the
/// client fail over.
fn from_agent(status: Status) -> Status {
    match status.code() {
        Code::NotFound | Code::InvalidArgument | Code::FailedPrecondition => {
            Status::new(status.code(), status.message())
        }
        Code::Unimplemented => {
            Status::failed_precondition("the pod's node runs an older release. Upgrade it first")
        }
        _ => Status::failed_precondition(format!("node agent: {}", status.message())),
    }
}

#[tonic::async_trait]
impl Containers for GrpcService {
    type ReadFilesStream = ResponseStream<pb::FileChunk>;

    async fn inspect_image(
        &self,
        call: Call<pb::InspectImageRequest>,
    ) -> Result<Reply<pb::InspectImageReply>, Status> {
        let user = authenticated_user(&call)?;
        let mut message = call.into_inner();

        let container = message.container.get_or_insert_default();
        let command = ["ironclad:inspect-image", &message.volume];
        let mut call = self.connect_to_container(user, container, command).await?;
        call.agent.inspect_image(message).await.map_err(from_agent)
    }

    async fn read_files(
        &self,
        call: Call<pb::ReadFilesRequest>,
    ) -> Result<Reply<Self::ReadFilesStream>, Status> {
        let user = authenticated_user(&call)?;
        let mut message = call.into_inner();

        let container = message.container.get_or_insert_default();
        let command = ["ironclad:read-files", &message.path];
        let AgentCall { mut agent, permit } =
            self.connect_to_container(user, container, command).await?;

        let chunks = agent.read_files(message).await.map_err(from_agent)?.into_inner();
        Ok(Reply::new(Box::pin(chunks.map(move |chunk| {
            let _held_by_the_stream = &permit;
            chunk.map_err(from_agent)
        }))))
    }

    async fn write_files(
        &self,
        call: Call<Streaming<pb::WriteFilesInput>>,
    ) -> Result<Reply<pb::WriteFilesReply>, Status> {
        let user = authenticated_user(&call)?;
        let mut input = call.into_inner();
        let first = first_message(&mut input).await?.unwrap_or_default();
        let Some(Input::Start(mut start)) = first.input else { return Err(missing_start_error()) };

        let container = start.container.get_or_insert_default();
        let command = ["ironclad:write-files", &start.path];
        let mut call = self.connect_to_container(user, container, command).await?;

        // The agent rejects an empty message, so a broken stream does not pass for a complete one.
        let first = pb::WriteFilesInput { input: Some(Input::Start(start)) };
        let messages = futures::stream::iter([first]).chain(input.map(Result::unwrap_or_default));
        call.agent.write_files(messages).await.map_err(from_agent)
    }
}
