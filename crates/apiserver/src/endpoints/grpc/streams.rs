//! The client-facing `Node` and `Images` gRPC services: logs, exec, attach, port forwarding, stats
//! and images. Each call is authorized like its REST equivalent and proxied to the node agent.

use std::pin::Pin;
use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::User;
use daemon::Channel;
use futures::{Stream, StreamExt as _};
use tonic::{Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::images_client::ImagesClient;
use wire::apiserver::images_server::Images;
use wire::apiserver::node_server::Node;

use super::{GrpcService, authenticated_user, first_message, to_grpc_status};
use crate::endpoints::request_info::{StreamingSubresource, Verb};
use crate::endpoints::streaming::location::{ContainerLocation, locate_container, locate_in_pod};
use crate::request::Request;

pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Streams `first` and then the client's remaining messages, ending when the client disconnects.
pub(super) fn prepend_first<T: Send + 'static>(
    first: T,
    input: Streaming<T>,
) -> impl Stream<Item = T> + Send {
    let remaining = input.take_while(|m| std::future::ready(m.is_ok()));
    futures::stream::once(std::future::ready(first)).chain(remaining.filter_map(async |m| m.ok()))
}

pub(super) fn missing_start_error() -> Status {
    to_grpc_status(&ApiError::bad_request("the first message must be a start message"))
}

/// Returns the command that admission and the audit log see. `PodExecOptions` has no fields for the
/// overrides, and a policy that allows only some commands must not miss an `LD_PRELOAD`. The values
/// of variables may be secret, and are left out.
fn reviewed_command(start: &pb::exec_input::Start) -> Vec<String> {
    let names = start.environment.iter().filter_map(|variable| variable.split('=').next());
    let overrides = [("user", start.user.as_str()), ("workdir", start.working_dir.as_str())]
        .into_iter()
        .chain(names.map(|name| ("env", name)))
        .filter(|(_, value)| !value.is_empty());

    let mut command = Vec::from_iter(overrides.map(|(flag, value)| format!("--{flag}={value}")));
    if !command.is_empty() {
        command.insert(0, "ironclad:exec".to_owned());
    }
    command.extend_from_slice(&start.command);
    command
}

impl GrpcService {
    /// Authorizes a pod subresource and runs admission on its connect `options`.
    pub(super) async fn admit_pod_stream(
        &self,
        user: Arc<User>,
        subresource: StreamingSubresource,
        namespace: &str,
        name: &str,
        options: Option<Value>,
    ) -> Result<Request, Status> {
        let admit = async {
            let request = self
                .authorizer
                .authorize_pod_stream(user, subresource, namespace, name, options.as_ref())
                .await?;
            if let Some(mut options) = options {
                self.registry
                    .admit_subresource(&request, &request.resource, &mut options, None)
                    .await?;
            }

            Ok(request)
        };
        admit.await.map_err(|error| to_grpc_status(&error))
    }

    pub(super) async fn locate(
        &self,
        request: &Request,
        container: Option<&str>,
    ) -> Result<ContainerLocation, Status> {
        let location = locate_container(&self.registry.storage, request, container).await;
        location.map_err(|error| to_grpc_status(&error))
    }

    /// Locates a container of a deleted pod, in this namespace and not in an earlier one with the
    /// same name. Without a UID, it is the last pod with the request's name.
    async fn locate_deleted(
        &self,
        request: &Request,
        logs: &pb::LogsRequest,
    ) -> Result<ContainerLocation, ApiError> {
        let Request { namespace, name, .. } = request;
        if namespace.is_empty() || name.is_empty() {
            return Err(ApiError::bad_request("the pod's namespace and name are required"));
        }
        self.authorizer.authorize_deleted_pod(request).await?;

        let pod =
            self.registry.history.last_deleted(request, super::non_empty(logs.uid.clone())).await?;
        let location =
            locate_in_pod(&pod.ok_or_else(|| request.not_found())?, Some(&logs.container))?;

        if location.node.is_empty() {
            return Err(ApiError::bad_request(format!(
                "pod {name} was deleted before it had a node"
            )));
        }
        Ok(location)
    }

    /// Reads the start message of an exec or attach call, authorizes it, and returns the input
    /// stream for the node agent.
    async fn open_session(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
        subresource: StreamingSubresource,
    ) -> Result<(ContainerLocation, impl Stream<Item = pb::ExecInput> + Send + use<>), Status> {
        let user = authenticated_user(&call)?;
        let mut input = call.into_inner();
        let Some(pb::exec_input::Input::Start(mut start)) =
            first_message(&mut input).await?.and_then(|m| m.input)
        else {
            return Err(missing_start_error());
        };

        let kind = if subresource == StreamingSubresource::Exec {
            "PodExecOptions"
        } else {
            "PodAttachOptions"
        };

        let command = reviewed_command(&start);
        let options = apimachinery::json!({
            "apiVersion": "v1", "kind": kind, "container": start.container, "command": command,
            "stdin": start.stdin, "stdout": start.stdout, "stderr": start.stderr, "tty": start.tty,
        });

        let request = self
            .admit_pod_stream(user, subresource, &start.namespace, &start.pod, Some(options))
            .await?;
        if !start.user.is_empty() {
            let authorized = self.authorizer.authorize_any_container_user(&request).await;
            authorized.map_err(|error| to_grpc_status(&error))?;
        }

        let location = self.locate(&request, Some(&start.container)).await?;
        start.uid.clone_from(&location.uid);
        start.container.clone_from(&location.container);

        let first = pb::ExecInput { input: Some(pb::exec_input::Input::Start(start)) };
        Ok((location, prepend_first(first, input)))
    }

    fn node_agent(&self, node: &str) -> Result<crate::egress::node_client::AgentClient, Status> {
        self.nodes.dedicated_client(node).map_err(|error| to_grpc_status(&error))
    }
}

/// Converts a node agent's error to the status that the REST API would return.
fn from_agent_status(status: &Status) -> Status {
    to_grpc_status(&crate::egress::node_client::agent_error(status))
}

fn forward_stream<T: 'static>(stream: Streaming<T>) -> Reply<ResponseStream<T>> {
    Reply::new(Box::pin(stream.map(|item| item.map_err(|error| from_agent_status(&error)))))
}

#[tonic::async_trait]
impl Node for GrpcService {
    type LogsStream = ResponseStream<pb::LogChunk>;
    type ExecStream = ResponseStream<pb::ExecOutput>;
    type AttachStream = ResponseStream<pb::ExecOutput>;
    type PortForwardStream = ResponseStream<pb::PortForwardOutput>;

    async fn logs(&self, call: Call<pb::LogsRequest>) -> Result<Reply<Self::LogsStream>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let subresource = StreamingSubresource::Log;
        let request = self
            .admit_pod_stream(user, subresource, &message.namespace, &message.pod, None)
            .await?;
        let location = if message.deleted {
            let location = self.locate_deleted(&request, &message).await;
            location.map_err(|error| to_grpc_status(&error))?
        } else {
            self.locate(&request, Some(&message.container)).await?
        };

        let mut agent = self.node_agent(&location.node)?;
        let message =
            pb::LogsRequest { uid: location.uid, container: location.container, ..message };
        Ok(forward_stream(
            agent.logs(message).await.map_err(|e| from_agent_status(&e))?.into_inner(),
        ))
    }

    async fn exec(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
    ) -> Result<Reply<Self::ExecStream>, Status> {
        let (location, input) = self.open_session(call, StreamingSubresource::Exec).await?;
        let mut agent = self.node_agent(&location.node)?;
        Ok(forward_stream(agent.exec(input).await.map_err(|e| from_agent_status(&e))?.into_inner()))
    }

    async fn attach(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
    ) -> Result<Reply<Self::AttachStream>, Status> {
        let (location, input) = self.open_session(call, StreamingSubresource::Attach).await?;
        let mut agent = self.node_agent(&location.node)?;
        Ok(forward_stream(
            agent.attach(input).await.map_err(|e| from_agent_status(&e))?.into_inner(),
        ))
    }

    async fn port_forward(
        &self,
        call: Call<Streaming<pb::PortForwardInput>>,
    ) -> Result<Reply<Self::PortForwardStream>, Status> {
        use pb::port_forward_input::Input;
        let user = authenticated_user(&call)?;
        let mut input = call.into_inner();
        let Some(Input::Start(mut start)) = first_message(&mut input).await?.and_then(|m| m.input)
        else {
            return Err(missing_start_error());
        };

        let options = apimachinery::json!({"apiVersion": "v1", "kind": "PodPortForwardOptions"});
        let subresource = StreamingSubresource::PortForward;
        let request = self
            .admit_pod_stream(user, subresource, &start.namespace, &start.pod, Some(options))
            .await?;
        let location = self.locate(&request, None).await?;
        start.uid = location.uid;

        let mut agent = self.node_agent(&location.node)?;
        let input = prepend_first(pb::PortForwardInput { input: Some(Input::Start(start)) }, input);
        Ok(forward_stream(
            agent.port_forward(input).await.map_err(|e| from_agent_status(&e))?.into_inner(),
        ))
    }

    async fn sockets(
        &self,
        call: Call<pb::SocketsRequest>,
    ) -> Result<Reply<pb::SocketsReply>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let request = self
            .admit_pod_stream(
                user,
                StreamingSubresource::Log,
                &message.namespace,
                &message.pod,
                None,
            )
            .await?;
        let location = self.locate(&request, None).await?;

        let mut agent =
            self.nodes.shared_client(&location.node).map_err(|error| to_grpc_status(&error))?;
        agent
            .sockets(pb::SocketsRequest { uid: location.uid, ..message })
            .await
            .map_err(|e| from_agent_status(&e))
    }

    async fn usage_history(
        &self,
        call: Call<pb::UsageHistoryRequest>,
    ) -> Result<Reply<pb::UsageHistoryReply>, Status> {
        let user = authenticated_user(&call)?;
        let reply = self.sum_usage_history(user, call.into_inner()).await;
        reply.map(Reply::new).map_err(|error| to_grpc_status(&error))
    }

    async fn stats(&self, call: Call<pb::StatsRequest>) -> Result<Reply<pb::StatsReply>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        self.authorizer
            .authorize_node_page(&user, &message.node, &message.page)
            .await
            .map_err(|error| to_grpc_status(&error))?;

        let mut agent =
            self.nodes.shared_client(&message.node).map_err(|error| to_grpc_status(&error))?;
        agent.stats(message).await.map_err(|e| from_agent_status(&e))
    }
}

impl GrpcService {
    /// Authorizes `nodes/proxy`, as for the kubelet API, and returns a client for the node's
    /// images.
    async fn images_client(
        &self,
        user: Arc<User>,
        verb: Verb,
        node: &str,
    ) -> Result<ImagesClient<Channel>, Status> {
        self.authorizer
            .authorize_node_proxy(&user, verb, node)
            .await
            .map_err(|error| to_grpc_status(&error))?;

        let channel = self.nodes.channel(node).map_err(|error| to_grpc_status(&error))?;
        Ok(ImagesClient::new(channel))
    }
}

#[tonic::async_trait]
impl Images for GrpcService {
    type PullStream = ResponseStream<pb::PullImageReply>;

    async fn list(
        &self,
        call: Call<pb::ListImagesRequest>,
    ) -> Result<Reply<pb::ListImagesReply>, Status> {
        let user = authenticated_user(&call)?;
        let node = &call.get_ref().node;
        let authorized = self.authorizer.authorize_node_inventory(&user, Verb::Get, node).await;
        let channel = authorized.and_then(|()| self.nodes.channel(node));

        let mut agent = ImagesClient::new(channel.map_err(|error| to_grpc_status(&error))?);
        agent.list(call.into_inner()).await.map_err(|e| from_agent_status(&e))
    }

    async fn load(
        &self,
        mut call: Call<Streaming<pb::LoadImageInput>>,
    ) -> Result<Reply<pb::LoadImageReply>, Status> {
        use pb::load_image_input::Input;
        let Some(Input::Node(node)) = first_message(call.get_mut()).await?.and_then(|m| m.input)
        else {
            return Err(to_grpc_status(&ApiError::bad_request(
                "the first message must name the node",
            )));
        };

        let user = authenticated_user(&call)?;
        let mut agent = self.images_client(user, Verb::Create, &node).await?;
        let input =
            prepend_first(pb::LoadImageInput { input: Some(Input::Node(node)) }, call.into_inner());
        agent.load(input).await.map_err(|e| from_agent_status(&e))
    }

    async fn pull(
        &self,
        call: Call<pb::PullImageRequest>,
    ) -> Result<Reply<Self::PullStream>, Status> {
        let user = authenticated_user(&call)?;
        let mut agent = self.images_client(user, Verb::Create, &call.get_ref().node).await?;
        Ok(forward_stream(
            agent.pull(call.into_inner()).await.map_err(|e| from_agent_status(&e))?.into_inner(),
        ))
    }

    async fn remove(
        &self,
        call: Call<pb::RemoveImageRequest>,
    ) -> Result<Reply<pb::RemoveImageReply>, Status> {
        let user = authenticated_user(&call)?;
        let mut agent = self.images_client(user, Verb::Delete, &call.get_ref().node).await?;
        agent.remove(call.into_inner()).await.map_err(|e| from_agent_status(&e))
    }
}
