//! The messages and limits that both ends of a tunnel agree on.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use http::{HeaderMap, HeaderValue, Request};
use tokio_util::sync::CancellationToken;

/// The API server's path at which a node opens a tunnel.
pub const PATH: &str = "/tunnel";

/// The Node condition that is true while the node lacks a tunnel to an API server. Only nodes that
/// open tunnels have it.
pub const UNAVAILABLE_CONDITION: &str = "TunnelUnavailable";

/// The value of the `Upgrade` header.
pub(crate) const UPGRADE: &str = "ironclad-tunnel/1";

/// In the upgrade request: the API servers to which the node has a tunnel already.
pub(crate) const CONNECTED_HEADER: &str = "ironclad-connected";
/// In the upgrade response: the API server that has responded.
pub(crate) const SERVER_HEADER: &str = "ironclad-server";
/// In the upgrade response, and in a `PUT` through the tunnel: all API servers of the cluster.
pub(crate) const SERVERS_HEADER: &str = "ironclad-servers";
/// In a `CONNECT` request: the pod, as `namespace/name/uid`. Without it, the node agent is meant.
const POD_HEADER: &str = "ironclad-pod";
/// In the response to a `CONNECT` request: why the node did not connect.
pub(crate) const ERROR_HEADER: &str = "ironclad-error";

/// The most that one end buffers for a stream whose reader has stalled.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The largest window that HTTP/2 allows, so that stalled streams do not stall the others.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Pings detect a peer that hangs. They queue behind bulk data on a slow link, so their timeout is
/// long. The node detects a broken network sooner, with TCP keepalive.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Identifies an API server: its advertised `address:port`, or a random name if it has none.
pub type ServerId = String;

/// What an API server asks a node to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The node agent's own port.
    NodeAgent,
    /// A port of one of the node's pods.
    Pod(PodTarget),
}

/// A port of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodTarget {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
    /// One of the pod's IPs, and the port.
    pub address: SocketAddr,
}

impl Target {
    pub(crate) fn to_request<B: Default>(&self) -> http::Result<Request<B>> {
        let request = match self {
            Self::NodeAgent => Request::connect("node-agent:0"),
            Self::Pod(PodTarget { namespace, name, uid, address }) => {
                Request::connect(address.to_string())
                    .header(POD_HEADER, format!("{namespace}/{name}/{uid}"))
            }
        };
        request.body(B::default())
    }

    pub(crate) fn from_request<B>(request: &Request<B>) -> Option<Self> {
        let authority = request.uri().authority()?;
        let Some(pod) = request.headers().get(POD_HEADER) else {
            return (authority.host() == "node-agent").then_some(Self::NodeAgent);
        };

        let mut parts = pod.to_str().ok()?.splitn(3, '/').map(str::to_owned);
        Some(Self::Pod(PodTarget {
            namespace: parts.next()?,
            name: parts.next()?,
            uid: parts.next()?,
            address: authority.as_str().parse().ok()?,
        }))
    }
}

pub(crate) fn encode_ids<'a>(ids: impl IntoIterator<Item = &'a ServerId>) -> HeaderValue {
    let ids = Vec::from_iter(ids.into_iter().map(String::as_str));
    HeaderValue::from_str(&ids.join(",")).unwrap_or(HeaderValue::from_static(""))
}

pub(crate) fn decode_ids(headers: &HeaderMap, name: &str) -> BTreeSet<ServerId> {
    let ids = header_text(headers, name).split(',');
    ids.filter(|id| !id.is_empty()).map(str::to_owned).collect_set()
}

/// Returns a header's value, or an empty string.
pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Runs the tasks of one tunnel until the token is cancelled. hyper alone would keep the connection
/// for as long as it has a stream.
#[derive(Debug, Clone)]
pub(crate) struct TunnelExecutor(pub(crate) CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for TunnelExecutor {
    fn execute(&self, task: F) {
        #[allow(clippy::disallowed_methods)] // The task ends with the tunnel.
        tokio::spawn(self.0.clone().run_until_cancelled_owned(Box::pin(task)));
    }
}
