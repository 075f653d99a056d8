//! Forwards ports of the loopback interface to pods and Services, until the console exits.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::serve::Listener;
use client::client::Scope;
use client::{Key, Kind};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use wire::apiserver::PortForwardInput;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::port_forward_input::{Input, Start};

use super::{ClusterSession, describe_error};
use crate::object::{Items as _, Object};

const MAX_FORWARDS: usize = 16;

/// Further connections to one forwarded port wait until another one closes.
const MAX_CONNECTIONS: usize = 64;

const CHUNK_BYTES: usize = 32 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("{}", describe_error(.0))]
    Api(#[from] client::Error),
    #[error("Cannot listen on port {0}: {1}. Choose another one, or leave the field empty.")]
    Listen(u16, io::ErrorKind),
    #[error("{MAX_FORWARDS} ports are already forwarded. Stop one first.")]
    TooMany,
    #[error("The Service has no ready pod for this port.")]
    NoBackend,
}

/// A port of a pod or a Service.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) key: Key,
    pub(crate) port: u16,
}

/// A running port forward.
#[derive(Clone, Debug)]
pub(crate) struct Forward {
    pub(crate) target: Target,
    pub(crate) local_port: u16,
    /// Why the latest connection failed, for display.
    pub(crate) failure: Option<String>,
    task: AbortHandle,
}

/// Listens on `local_port`, or on a free port if it is 0. Returns the port.
pub(crate) async fn start(
    cluster: &Arc<ClusterSession>,
    target: Target,
    local_port: u16,
) -> Result<u16, ForwardError> {
    if cluster.forwards.borrow().len() >= MAX_FORWARDS {
        return Err(ForwardError::TooMany);
    }
    resolve(cluster, &target).await?;

    let to_error = |error: io::Error| ForwardError::Listen(local_port, error.kind());
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local_port)).await.map_err(to_error)?;
    let local_port = listener.local_addr().map_err(to_error)?.port();

    let task = cluster.tasks.spawn(serve(cluster.clone(), target.clone(), listener, local_port));
    let forward = Forward { target, local_port, failure: None, task: task.abort_handle() };
    cluster.forwards.send_modify(|forwards| Arc::make_mut(forwards).push(forward));
    Ok(local_port)
}

/// Closes a forwarded port and its connections.
pub(crate) fn stop(cluster: &ClusterSession, local_port: u16) {
    cluster.forwards.send_modify(|forwards| {
        for forward in
            Arc::make_mut(forwards).extract_if(.., |forward| forward.local_port == local_port)
        {
            forward.task.abort();
        }
    });
}

async fn serve(
    cluster: Arc<ClusterSession>,
    target: Target,
    mut listener: TcpListener,
    local_port: u16,
) {
    let mut connections = FuturesUnordered::new();

    loop {
        tokio::select! {
            (socket, _) = Listener::accept(&mut listener), if connections.len() < MAX_CONNECTIONS =>
                connections.push(relay(&cluster, &target, socket)),
            Some(result) = connections.next() => record_result(&cluster, local_port, result.err()),
        }
    }
}

fn record_result(cluster: &ClusterSession, local_port: u16, error: Option<ForwardError>) {
    cluster.forwards.send_modify(|forwards| {
        let forward =
            Arc::make_mut(forwards).iter_mut().find(|forward| forward.local_port == local_port);
        if let Some(forward) = forward {
            forward.failure = error.map(|error| error.to_string());
        }
    });
}

async fn relay(
    cluster: &ClusterSession,
    target: &Target,
    socket: TcpStream,
) -> Result<(), ForwardError> {
    let (reader, mut writer) = socket.into_split();
    let inputs = inputs(resolve(cluster, target).await?, reader);

    let mut client = NodeClient::new(cluster.connection.channel.clone());
    let reply = client.port_forward(inputs).await;
    let mut outputs = reply.map_err(client::Error::from)?.into_inner();
    while let Some(output) = outputs.message().await.map_err(client::Error::from)? {
        if writer.write_all(&output.data).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn inputs(start: Start, reader: OwnedReadHalf) -> impl Stream<Item = PortForwardInput> + Send {
    stream::iter([Input::Start(start)])
        .chain(stream::unfold(reader, read_chunk))
        .chain(stream::iter([Input::Closed(true)]))
        .map(|input| PortForwardInput { input: Some(input) })
}

async fn read_chunk(mut reader: OwnedReadHalf) -> Option<(Input, OwnedReadHalf)> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    reader.read_buf(&mut chunk).await.ok().filter(|length| *length > 0)?;
    Some((Input::Data(chunk.into()), reader))
}

/// Finds the pod and port for one connection, so that a Service's forward outlasts a rollout.
async fn resolve(cluster: &ClusterSession, target: &Target) -> Result<Start, ForwardError> {
    let Target { kind, key: Key { namespace, name }, port } = target;
    let start = |pod: &str, port| Start {
        namespace: namespace.clone(),
        pod: pod.to_owned(),
        uid: String::new(),
        port,
    };
    if kind.resource == "pods" {
        return Ok(start(name, (*port).into()));
    }

    let spec = cluster.client.get::<Service>(namespace, name).await?.spec.unwrap_or_default();
    let labels = spec.selector.iter().flatten().map(|(name, value)| format!("{name}={value}"));
    let labels = Vec::from_iter(labels).join(",");
    if labels.is_empty() {
        return Err(ForwardError::NoBackend);
    }

    let declared = spec.ports.items().iter().find(|declared| declared.port == i32::from(*port));
    let target_port = declared.and_then(|declared| declared.target_port.as_ref());
    let target_port = target_port.ok_or(ForwardError::NoBackend)?;

    let scope = Scope {
        namespace: namespace.clone(),
        labels,
        projection: ["metadata.deletionTimestamp", "spec.containers.ports", "status.conditions"]
            .map(str::to_owned)
            .into(),
        ..Scope::default()
    };

    let (pods, _) = cluster.client.list_raw(&Kind::of::<Pod>(), &scope).await?;
    let pods = pods.iter().flat_map(|pod| Object::read(pod, cluster.clock.now()));
    let mut ready =
        pods.filter(|pod| pod.is_true("Ready") && pod.metadata.deletion_timestamp.is_none());
    let backend = ready.find_map(|pod| Some(start(&pod.name, port_number(&pod, target_port)?)));
    backend.ok_or(ForwardError::NoBackend)
}

/// Resolves a `targetPort`, which is a number or the name of a container port.
fn port_number(pod: &Object, port: &IntOrString) -> Option<u32> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let containers = pod.pod_spec()?.containers.iter();
            let mut ports = containers.flat_map(|container| container.ports.items());
            ports.find(|declared| declared.name.as_ref() == Some(name))?.container_port
        }
    };
    number.try_into().ok()
}
