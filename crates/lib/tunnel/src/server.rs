//! The API server's end: accepts tunnels, and opens connections through them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daemon::keyed_limiter::{KeyedLimiter, Limits, Permit};
use daemon::net::dialer::Duplex;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use crate::protocol::{self, ServerId, Target, TunnelExecutor};

/// Maximum number of connections through one tunnel to the pods of one namespace. Each can make the
/// API server buffer a stream's window, and one tenant must not use up the tunnel's.
const MAX_CONNECTIONS_PER_NAMESPACE: usize = 512;

/// Maximum length of a node's error message.
const MAX_ERROR_CHARS: usize = 512;

/// Why no connection was opened through a tunnel.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The tunnel has closed. Another one may work.
    #[error("the tunnel has closed")]
    Closed,
    /// The node did not connect to the target.
    #[error("{0}")]
    Rejected(String),
    /// The pod's namespace has too many connections.
    #[error(
        "namespace {0:?} has {MAX_CONNECTIONS_PER_NAMESPACE} connections from this API server to \
         the node, which is the limit"
    )]
    TooManyConnections(String),
}

/// The tunnels of one API server. Each node has at most one.
#[derive(Debug)]
pub struct Tunnels {
    id: ServerId,
    /// All API servers of the cluster.
    servers: watch::Sender<BTreeSet<ServerId>>,
    by_node: Mutex<HashMap<String, Arc<Tunnel>>>,
    opened: Notify,
}

impl Tunnels {
    /// Creates the empty set of the API server `id`.
    #[must_use]
    pub fn new(id: ServerId) -> Self {
        Self {
            id,
            servers: watch::Sender::default(),
            by_node: Mutex::default(),
            opened: Notify::new(),
        }
    }

    /// Tells all nodes to which API servers they need tunnels.
    pub fn set_servers(&self, servers: BTreeSet<ServerId>) {
        self.servers.send_if_modified(|old| std::mem::replace(old, servers) != *old);
    }

    /// Returns the response to a request for a tunnel. If its status is 101, pass the upgraded
    /// connection to [`Self::serve`].
    #[must_use]
    pub fn handshake<B: Default>(&self, request: &HeaderMap) -> Response<B> {
        let connected = protocol::decode_ids(request, protocol::CONNECTED_HEADER);
        let mut response = Response::new(B::default());

        *response.status_mut() = if protocol::header_text(request, "upgrade") != protocol::UPGRADE {
            StatusCode::UPGRADE_REQUIRED
        } else if connected.contains(&self.id) {
            // A load balancer has led the node here again.
            StatusCode::CONFLICT
        } else {
            StatusCode::SWITCHING_PROTOCOLS
        };

        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static(protocol::UPGRADE));
        headers.insert(protocol::SERVER_HEADER, protocol::encode_ids([&self.id]));
        headers.insert(protocol::SERVERS_HEADER, protocol::encode_ids(&*self.servers.borrow()));
        response
    }

    /// Uses `io` as the tunnel of `node`, which the caller has authenticated. Returns when the
    /// connection breaks, or the node opens another tunnel. Dropping the future closes the tunnel.
    ///
    /// # Errors
    /// If the connection breaks, or the node violates the protocol.
    pub async fn serve(&self, node: &str, io: Box<dyn Duplex>) -> hyper::Result<()> {
        let closed = CancellationToken::new();
        let _close_on_drop = closed.clone().drop_guard();

        let (sender, connection) = Builder::new(TunnelExecutor(closed.clone()))
            .timer(TokioTimer::new())
            .initial_stream_window_size(protocol::STREAM_WINDOW_BYTES)
            .initial_connection_window_size(protocol::CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(protocol::PING_INTERVAL)
            .keep_alive_timeout(protocol::PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(io))
            .await?;

        let connections = KeyedLimiter::new(Limits {
            running: Limits::UNLIMITED,
            running_per_key: MAX_CONNECTIONS_PER_NAMESPACE,
            waiting_per_key: 0,
            wait: Duration::ZERO,
        });
        let tunnel = Arc::new(Tunnel { sender, closed, connections });
        let _registration = self.register(node, tunnel.clone());

        tokio::select! {
            result = connection => result,
            () = tunnel.closed.cancelled() => Ok(()),
            result = tunnel.announce_servers(self.servers.subscribe()) => result,
        }
    }

    fn register<'a>(&'a self, node: &'a str, tunnel: Arc<Tunnel>) -> Registration<'a> {
        // The node has given up the earlier tunnel, for example because its address has changed.
        if let Some(earlier) = self.by_node.lock().insert(node.to_owned(), tunnel.clone()) {
            earlier.closed.cancel();
        }

        self.opened.notify_waiters();
        Registration { tunnels: self, node, tunnel }
    }

    /// Returns the tunnel of `node`, if it has one.
    #[must_use]
    pub fn get(&self, node: &str) -> Option<Arc<Tunnel>> {
        self.by_node.lock().get(node).filter(|tunnel| !tunnel.closed.is_cancelled()).cloned()
    }

    /// Waits until `node` has a tunnel.
    pub async fn wait_for(&self, node: &str) -> Arc<Tunnel> {
        loop {
            let opened = self.opened.notified();
            if let Some(tunnel) = self.get(node) {
                return tunnel;
            }
            opened.await;
        }
    }
}

/// Removes a tunnel from its set when dropped.
struct Registration<'a> {
    tunnels: &'a Tunnels,
    node: &'a str,
    tunnel: Arc<Tunnel>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut by_node = self.tunnels.by_node.lock();
        if by_node.get(self.node).is_some_and(|current| Arc::ptr_eq(current, &self.tunnel)) {
            by_node.remove(self.node);
        }
    }
}

/// The tunnel to one node.
#[derive(Debug)]
pub struct Tunnel {
    sender: SendRequest<Empty<Bytes>>,
    closed: CancellationToken,
    /// Limits the connections to pods, by namespace.
    connections: KeyedLimiter,
}

impl Tunnel {
    /// Opens a connection to `target`. The caller must limit the wait.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn open(&self, target: &Target) -> Result<Box<dyn Duplex>, OpenError> {
        let permit = match target {
            Target::NodeAgent => None,
            Target::Pod(pod) => Some(self.admit(&pod.namespace).await?),
        };
        let request =
            target.to_request().map_err(|error| OpenError::Rejected(error.to_string()))?;

        // A node reports its errors in a response. So the tunnel is broken, and the node must open
        // a new one.
        let failed = |error: hyper::Error| {
            tracing::debug!(%error, "failed to open a stream in a tunnel");
            self.closed.cancel();
            OpenError::Closed
        };
        let mut sender = self.sender.clone();
        let response = self.closed.run_until_cancelled(sender.send_request(request)).await;
        let response = response.ok_or(OpenError::Closed)?.map_err(failed)?;

        if response.status() != StatusCode::OK {
            let message = protocol::header_text(response.headers(), protocol::ERROR_HEADER);
            return Err(OpenError::Rejected(message.chars().take(MAX_ERROR_CHARS).collect()));
        }

        let stream = TokioIo::new(hyper::upgrade::on(response).await.map_err(failed)?);
        let hold_permit = move |_: &[u8]| {
            let _permit = &permit;
        };
        Ok(Box::new(InspectReader::new(stream, hold_permit)))
    }

    /// Counts a connection of `namespace` until the result is dropped.
    async fn admit(&self, namespace: &str) -> Result<Permit, OpenError> {
        let permit = self.connections.acquire(namespace).await;
        permit.map_err(|_| OpenError::TooManyConnections(namespace.to_owned()))
    }

    /// Sends the list of API servers now, and whenever it changes.
    async fn announce_servers(
        &self,
        mut servers: watch::Receiver<BTreeSet<ServerId>>,
    ) -> hyper::Result<()> {
        loop {
            let mut request = Request::new(Empty::new());
            *request.method_mut() = http::Method::PUT;
            *request.uri_mut() = http::Uri::from_static("http://node-agent/servers");

            let ids = protocol::encode_ids(&*servers.borrow_and_update());
            request.headers_mut().insert(protocol::SERVERS_HEADER, ids);
            self.sender.clone().send_request(request).await?;

            if servers.changed().await.is_err() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests;
