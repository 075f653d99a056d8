//! The node service as clients see it: each call is authorized like its REST form and passed on to the node that it is
//! about.

use std::pin::Pin;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use daemon::Channel;
use futures::{Stream, StreamExt as _};
use tonic::{Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::images_client::ImagesClient;
use wire::apiserver::images_server::Images;
use wire::apiserver::node_server::Node;

use super::{Service, status, user};
use crate::authorization::rbac::Attributes;
use crate::egress::node_client::Place;
use crate::request::Request;

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A client's further messages after the first; a client that goes away ends them.
fn rest<T: Send + 'static>(first: T, input: Streaming<T>) -> impl Stream<Item = T> + Send {
    let more = input.take_while(|m| std::future::ready(m.is_ok()));
    futures::stream::once(std::future::ready(first)).chain(more.filter_map(async |m| m.ok()))
}

fn no_start() -> Status {
    status(&ApiError::bad_request("a start message comes first"))
}

impl Service {
    /// Authorizes `subresource` of a pod and finds where it runs. Admission is asked about the `options` of who connects.
    async fn pod(
        &self,
        user: Arc<User>,
        subresource: &str,
        namespace: &str,
        name: &str,
        container: Option<&str>,
        options: Option<apimachinery::value::Value>,
    ) -> Result<Place, Status> {
        let pods = self.api.resource("", "v1", "pods");
        let request = Request::read(user, pods, subresource, namespace, name);
        let verb = if subresource == "log" { "get" } else { "create" };
        let run = async {
            let ask = Attributes { verb, ..request.attributes() };
            self.api.authorizer.check(&request.user, &ask)?;
            if let Some(mut options) = options {
                crate::admission::sent(&self.api, &request, &request.resource, &mut options, None)
                    .await?;
            }
            self.api.place(&request, container).await
        };
        run.await.map_err(|error| status(&error))
    }

    async fn session(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
        subresource: &str,
    ) -> Result<(Place, impl Stream<Item = pb::ExecInput> + Send + use<>), Status> {
        let user = user(&call)?;
        let mut input = call.into_inner();
        let Some(pb::exec_input::Input::Start(mut start)) =
            input.message().await?.and_then(|m| m.input)
        else {
            return Err(no_start());
        };
        let (namespace, name) = (start.namespace.clone(), start.pod.clone());
        let kind = if subresource == "exec" { "PodExecOptions" } else { "PodAttachOptions" };
        let options = apimachinery::json!({
            "apiVersion": "v1", "kind": kind, "container": start.container, "command": start.command,
            "stdin": start.stdin, "stdout": start.stdout, "stderr": start.stderr, "tty": start.tty,
        });
        let place = self
            .pod(user, subresource, &namespace, &name, Some(&start.container), Some(options))
            .await?;
        start.uid.clone_from(&place.uid);
        start.container.clone_from(&place.container);
        let first = pb::ExecInput { input: Some(pb::exec_input::Input::Start(start)) };
        Ok((place, rest(first, input)))
    }

    fn node_check(&self, user: &User, verb: &str, what: &str, node: &str) -> Result<(), Status> {
        let ask = Attributes {
            verb,
            resource: "nodes",
            subresource: what,
            name: node,
            ..Attributes::default()
        };
        self.api.authorizer.check(user, &ask).map_err(|error| status(&error))
    }

    fn agent(&self, node: &str) -> Result<crate::egress::node_client::Agent, Status> {
        self.api.nodes.session(node).map_err(|error| status(&error))
    }
}

/// What an agent says is passed on, as the error it would be at the REST door.
fn failed(from: &Status) -> Status {
    status(&crate::egress::node_client::agent_error(from))
}

fn streamed<T: 'static>(stream: Streaming<T>) -> Reply<Streamed<T>> {
    Reply::new(Box::pin(stream.map(|item| item.map_err(|error| failed(&error)))))
}

#[tonic::async_trait]
impl Node for Service {
    type LogsStream = Streamed<pb::LogChunk>;
    type ExecStream = Streamed<pb::ExecOutput>;
    type AttachStream = Streamed<pb::ExecOutput>;
    type PortForwardStream = Streamed<pb::PortForwardOutput>;

    async fn logs(&self, call: Call<pb::LogsRequest>) -> Result<Reply<Self::LogsStream>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let place =
            self.pod(user, "log", &ask.namespace, &ask.pod, Some(&ask.container), None).await?;
        let mut agent = self.agent(&place.node)?;
        let ask = pb::LogsRequest { uid: place.uid, container: place.container, ..ask };
        Ok(streamed(agent.logs(ask).await.map_err(|e| failed(&e))?.into_inner()))
    }

    async fn exec(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
    ) -> Result<Reply<Self::ExecStream>, Status> {
        let (place, input) = self.session(call, "exec").await?;
        let mut agent = self.agent(&place.node)?;
        Ok(streamed(agent.exec(input).await.map_err(|e| failed(&e))?.into_inner()))
    }

    async fn attach(
        &self,
        call: Call<Streaming<pb::ExecInput>>,
    ) -> Result<Reply<Self::AttachStream>, Status> {
        let (place, input) = self.session(call, "attach").await?;
        let mut agent = self.agent(&place.node)?;
        Ok(streamed(agent.attach(input).await.map_err(|e| failed(&e))?.into_inner()))
    }

    async fn port_forward(
        &self,
        call: Call<Streaming<pb::PortForwardInput>>,
    ) -> Result<Reply<Self::PortForwardStream>, Status> {
        use pb::port_forward_input::Input;
        let user = user(&call)?;
        let mut input = call.into_inner();
        let Some(Input::Start(mut start)) = input.message().await?.and_then(|m| m.input) else {
            return Err(no_start());
        };
        let options = apimachinery::json!({"apiVersion": "v1", "kind": "PodPortForwardOptions"});
        let place = self
            .pod(user, "portforward", &start.namespace, &start.pod, None, Some(options))
            .await?;
        start.uid = place.uid;
        let mut agent = self.agent(&place.node)?;
        let input = rest(pb::PortForwardInput { input: Some(Input::Start(start)) }, input);
        Ok(streamed(agent.port_forward(input).await.map_err(|e| failed(&e))?.into_inner()))
    }

    async fn stats(&self, call: Call<pb::StatsRequest>) -> Result<Reply<pb::StatsReply>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        self.node_check(&user, "get", "stats", &ask.node)?;
        let mut agent = self.api.nodes.client(&ask.node).map_err(|error| status(&error))?;
        agent.stats(ask).await.map_err(|e| failed(&e))
    }
}

impl Service {
    /// The images of a node, for who may use the kubelet's own API (`nodes/proxy`).
    fn images<T>(
        &self,
        call: &Call<T>,
        verb: &str,
        node: &str,
    ) -> Result<ImagesClient<Channel>, Status> {
        self.node_check(&*user(call)?, verb, "proxy", node)?;
        let channel = self.api.nodes.channel(node).map_err(|error| status(&error))?;
        Ok(ImagesClient::new(channel))
    }
}

#[tonic::async_trait]
impl Images for Service {
    type PullStream = Streamed<pb::PullImageReply>;

    async fn list(
        &self,
        call: Call<pb::ListImagesRequest>,
    ) -> Result<Reply<pb::ListImagesReply>, Status> {
        let mut agent = self.images(&call, "get", &call.get_ref().node)?;
        agent.list(call.into_inner()).await.map_err(|e| failed(&e))
    }

    async fn load(
        &self,
        mut call: Call<Streaming<pb::LoadImageInput>>,
    ) -> Result<Reply<pb::LoadImageReply>, Status> {
        use pb::load_image_input::Input;
        let Some(Input::Node(node)) = call.get_mut().message().await?.and_then(|m| m.input) else {
            return Err(status(&ApiError::bad_request("the node's name comes first")));
        };
        let mut agent = self.images(&call, "create", &node)?;
        let input = rest(pb::LoadImageInput { input: Some(Input::Node(node)) }, call.into_inner());
        agent.load(input).await.map_err(|e| failed(&e))
    }

    async fn pull(
        &self,
        call: Call<pb::PullImageRequest>,
    ) -> Result<Reply<Self::PullStream>, Status> {
        let mut agent = self.images(&call, "create", &call.get_ref().node)?;
        Ok(streamed(agent.pull(call.into_inner()).await.map_err(|e| failed(&e))?.into_inner()))
    }

    async fn remove(
        &self,
        call: Call<pb::RemoveImageRequest>,
    ) -> Result<Reply<pb::RemoveImageReply>, Status> {
        let mut agent = self.images(&call, "delete", &call.get_ref().node)?;
        agent.remove(call.into_inner()).await.map_err(|e| failed(&e))
    }
}
