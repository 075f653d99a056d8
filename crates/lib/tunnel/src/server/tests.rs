//! Tests both ends of a tunnel over an in-memory connection.

use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper::rt::Executor as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_util::sync::DropGuard;

use super::*;
use crate::{PodTarget, Resolver, relay};

/// Resolves everything to one address, except the pod `foreign`.
struct FixedResolver(SocketAddr);

impl Resolver for FixedResolver {
    fn resolve<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, anyhow::Result<SocketAddr>> {
        Box::pin(async move {
            let is_foreign = matches!(target, Target::Pod(pod) if pod.name == "foreign");
            anyhow::ensure!(!is_foreign, "not on\nthis node");
            Ok(self.0)
        })
    }
}

/// A node whose tunnel closes when it is dropped.
struct Node {
    listener: TcpListener,
    tunnel: Arc<Tunnel>,
    servers: watch::Receiver<BTreeSet<ServerId>>,
    _running: DropGuard,
}

async fn connect_node(tunnels: &Arc<Tunnels>) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let resolver = Arc::new(FixedResolver(listener.local_addr().unwrap()));
    let (node_end, server_end) = tokio::io::duplex(64 << 10);
    let (announce, servers) = watch::channel(BTreeSet::new());

    let executor = TunnelExecutor(CancellationToken::new());
    executor.execute(relay::serve(Box::new(node_end), resolver, announce).map(drop));

    let opened = tunnels.opened.notified();
    let serving = tunnels.clone();
    TunnelExecutor(CancellationToken::new())
        .execute(async move { drop(serving.serve("n1", Box::new(server_end)).await) });
    opened.await;

    let tunnel = tunnels.get("n1").unwrap();
    Node { listener, tunnel, servers, _running: executor.0.drop_guard() }
}

fn pod(namespace: &str, name: &str) -> Target {
    Target::Pod(PodTarget {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        uid: "uid".to_owned(),
        address: "[fd00::1]:80".parse().unwrap(),
    })
}

fn new_tunnels() -> Arc<Tunnels> {
    Arc::new(Tunnels::new("a:1".to_owned()))
}

#[tokio::test]
async fn stalled_stream_pushes_back_and_does_not_stall_others() {
    let node = connect_node(&new_tunnels()).await;
    let mut stalled = node.tunnel.open(&pod("a", "web")).await.unwrap();
    let (mut flooding, _) = node.listener.accept().await.unwrap();

    // The kernel's socket buffers take a few megabytes.
    let chunk = vec![7; 64 << 10];
    let mut sent = 0;
    while let Ok(written) =
        tokio::time::timeout(Duration::from_millis(500), flooding.write(&chunk)).await
    {
        sent += written.unwrap();
        assert!(sent < 64 << 20, "the tunnel buffers without a limit");
    }

    // A response still arrives after the request's direction has closed.
    let mut other = node.tunnel.open(&Target::NodeAgent).await.unwrap();
    let (mut agent, _) = node.listener.accept().await.unwrap();
    other.write_all(b"ping").await.unwrap();
    other.shutdown().await.unwrap();

    let mut received = String::new();
    agent.read_to_string(&mut received).await.unwrap();
    agent.write_all(b"pong").await.unwrap();
    drop(agent);
    other.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "pingpong");

    drop(flooding);
    assert_eq!(stalled.read_to_end(&mut Vec::new()).await.unwrap(), sent);
}

#[tokio::test]
async fn node_rejects_a_foreign_pod_with_its_reason() {
    let node = connect_node(&new_tunnels()).await;
    let error = node.tunnel.open(&pod("a", "foreign")).await.err().unwrap();
    assert_eq!(error.to_string(), "not on this node");
}

#[tokio::test]
async fn namespace_at_its_limit_leaves_room_for_others() {
    let node = connect_node(&new_tunnels()).await;
    let mut permits = Vec::new();
    for _ in 1..MAX_CONNECTIONS_PER_NAMESPACE {
        permits.push(node.tunnel.admit("a").await.unwrap());
    }
    let last = node.tunnel.open(&pod("a", "web")).await.unwrap();

    let rejected = node.tunnel.open(&pod("a", "web")).await;
    assert!(matches!(rejected, Err(OpenError::TooManyConnections(_))));
    assert!(node.tunnel.open(&pod("b", "web")).await.is_ok());
    assert!(node.tunnel.open(&Target::NodeAgent).await.is_ok());

    drop(last);
    assert!(node.tunnel.open(&pod("a", "web")).await.is_ok());
}

#[tokio::test]
async fn new_tunnel_of_a_node_closes_the_earlier_one_and_its_streams() {
    let tunnels = new_tunnels();
    let earlier = connect_node(&tunnels).await;
    let mut stream = earlier.tunnel.open(&Target::NodeAgent).await.unwrap();

    let later = connect_node(&tunnels).await;
    assert!(stream.read_u8().await.is_err());
    assert!(matches!(earlier.tunnel.open(&Target::NodeAgent).await, Err(OpenError::Closed)));
    assert!(Arc::ptr_eq(&tunnels.get("n1").unwrap(), &later.tunnel));

    let tunnel = later.tunnel.clone();
    drop(later);
    assert!(matches!(tunnel.open(&Target::NodeAgent).await, Err(OpenError::Closed)));
    assert!(tunnels.get("n1").is_none());
}

#[tokio::test]
async fn node_learns_of_a_new_api_server() {
    let tunnels = new_tunnels();
    let mut node = connect_node(&tunnels).await;

    let servers = BTreeSet::from(["a:1".to_owned(), "[fd00::2]:1".to_owned()]);
    tunnels.set_servers(servers.clone());
    node.servers.wait_for(|announced| *announced == servers).await.unwrap();
}
