//! gRPC client channels between components, over TLS or in memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderValue};
use http::{HeaderMap, Request, Response, Uri};
use http_body::Frame;
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tonic::Code;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use crate::net::connection_pool::{ConnectionPool, StreamSlot};
use crate::net::http_client::{ServerVerification, client_tls_config};
use crate::net::tls::ClientTls;
use crate::net::write_coalescing::CoalescingWriter;

/// A type-erased transport error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A request did not reach the server, or its response did not arrive.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct TransportError(BoxError);

/// A type-erased transport for generated gRPC clients.
pub type Channel = BoxCloneSyncService<Request<Body>, Response<Body>, TransportError>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// HTTP/2 keepalive settings.
#[derive(Debug, Clone, Copy)]
pub struct KeepAlive {
    /// The interval between pings.
    pub interval: Duration,
    /// How long to wait for a ping response before closing the connection.
    pub timeout: Duration,
}

const DEFAULT_KEEP_ALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(10), timeout: Duration::from_secs(20) };

/// Detects failures sooner, for channels that can fail over to another server.
const FAILOVER_KEEP_ALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(3), timeout: Duration::from_secs(3) };

/// Creates a channel that connects lazily and reconnects after failures.
///
/// `urls` is `https://host:port`, or `http://` on loopback. A comma-separated list fails over as in
/// `connect_any`.
///
/// # Errors
/// If a URL or the TLS settings are invalid.
pub fn connect(urls: &str, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let urls: Vec<String> = urls.split(',').map(|url| url.trim().to_owned()).collect();
    if let [url] = urls.as_slice() {
        return connect_with(url, tls, DEFAULT_KEEP_ALIVE);
    }

    for url in &urls {
        // Validate every URL now rather than at the first failover.
        connect_with(url, tls, FAILOVER_KEEP_ALIVE)?;
    }

    connect_any(&ServerList::new(urls), tls)
}

/// Like `connect` for a single server, with custom keepalive settings.
///
/// # Errors
/// If the URL or the TLS settings are invalid.
pub fn connect_with(
    url: &str,
    tls: Option<&ClientTls>,
    keep_alive: KeepAlive,
) -> anyhow::Result<Channel> {
    let uri: Uri = url.parse().with_context(|| format!("endpoint {url:?}"))?;
    let host = uri.host().with_context(|| format!("endpoint {url:?} has no host"))?;
    let tls_target = match (uri.scheme_str(), tls) {
        (Some("https"), Some(tls)) => Some(
            tls_connector(host, tls).with_context(|| format!("invalid TLS settings for {url}"))?,
        ),
        (Some("https"), None) => {
            bail!("endpoint {url:?} uses TLS, but no CA certificate is configured")
        }
        (Some("http"), _) => None,
        _ => bail!("endpoint {url:?} must start with https:// or http://"),
    };

    // TLS is set up here instead of by tonic, because writes must be coalesced before encryption.
    let port = uri.port_u16().unwrap_or(if tls_target.is_some() { 443 } else { 80 });
    let (executor, driver) = crate::net::inline_executor::inline_executor();

    #[allow(clippy::disallowed_methods)] // The task ends with the channel, like tonic's own tasks.
    tokio::spawn(driver);
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))?
        .origin(uri)
        .executor(executor)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(keep_alive.timeout)
        .keep_alive_while_idle(true);

    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);

    let connector = tcp.map_err(BoxError::from).and_then(|io: TokioIo<TcpStream>| async move {
        let io = match tls_target {
            Some((tls, name)) => Either::Left(tls.connect(name, io.into_inner()).await?),
            None => Either::Right(io.into_inner()),
        };
        Ok::<_, BoxError>(TokioIo::new(CoalescingWriter::new(io)))
    });

    let connect = move || endpoint.connect_with_connector_lazy(connector.clone());
    Ok(pooled_channel(ConnectionPool::new(connect)))
}

/// Creates a channel that sends each call over a connection with a free stream.
fn pooled_channel(pool: ConnectionPool<tonic::transport::Channel>) -> Channel {
    let pool = Arc::new(pool);
    BoxCloneSyncService::new(tower::service_fn(move |request: Request<Body>| {
        let StreamSlot { connection, permit } = pool.reserve_stream();

        async move {
            let response = connection.oneshot(request).await;
            let response = response.map_err(|error| TransportError(error.into()))?;

            // The stream is in use until the response body is dropped.
            let hold_permit = move |frame| {
                let _permit = &permit;
                frame
            };
            Ok(response.map(|body| Body::new(body.map_frame(hold_permit))))
        }
    }))
}

/// Returns the TLS connector for `host` and the name to verify in its certificate.
fn tls_connector(
    host: &str,
    tls: &ClientTls,
) -> anyhow::Result<(TlsConnector, ServerName<'static>)> {
    // An empty bundle would fall back to the system roots.
    let mut ca_certs = CertificateDer::pem_slice_iter(tls.ca.as_bytes());
    ensure!(ca_certs.next().is_some(), "CA certificate: no CERTIFICATE block");

    let mut config = client_tls_config(tls, ServerVerification::Verify)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((Arc::new(config).into(), tls.expected_server_name(host)?))
}

/// The URLs of interchangeable servers. Clones share the list, which can be updated.
#[derive(Debug, Clone, Default)]
pub struct ServerList(Arc<RwLock<Vec<String>>>);

impl ServerList {
    /// Creates a list from `urls`.
    #[must_use]
    pub fn new(urls: Vec<String>) -> Self {
        Self(Arc::new(RwLock::new(urls)))
    }

    /// Replaces the list.
    pub fn set(&self, urls: Vec<String>) {
        *self.0.write() = urls;
    }

    /// Returns the server after `url`, wrapping around.
    fn next_after(&self, url: &str) -> Option<String> {
        let urls = self.0.read();
        let index = urls.iter().position(|candidate| candidate == url).map_or(0, |index| index + 1);
        urls.get(index).or_else(|| urls.first()).cloned()
    }
}

/// Metadata of an `Unavailable` status whose cause another server would share, such as an extension
/// API server that is down. It prevents a failover.
pub const SHARED_FAILURE_KEY: &str = "ironclad-shared-failure";

/// Creates a channel to one of `servers`. It fails over to the next after a transport error, and
/// when a call or a stream ends with `Unavailable`, as on a server without a quorum. The failed
/// request is not retried; that is left to the caller.
///
/// # Errors
/// If the list is empty, or the first URL or the TLS settings are invalid.
pub fn connect_any(servers: &ServerList, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let url = servers.next_after("").context("no server URL is configured")?;
    let channel = connect_with(&url, tls, FAILOVER_KEEP_ALIVE)?;
    let failover = Arc::new(Failover {
        servers: servers.clone(),
        tls: tls.cloned(),
        active: RwLock::new(ActiveServer { generation: 0, url, channel }),
    });

    Ok(BoxCloneSyncService::new(tower::service_fn(move |request: Request<Body>| {
        failover.clone().send(request)
    })))
}

/// The state behind `connect_any`.
struct Failover {
    servers: ServerList,
    tls: Option<ClientTls>,
    active: RwLock<ActiveServer>,
}

/// The server that gets new calls.
struct ActiveServer {
    /// The number of failovers so far.
    generation: u64,
    url: String,
    channel: Channel,
}

impl Failover {
    async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Body>, TransportError> {
        let generation;
        let channel;
        {
            let active = self.active.read();
            generation = active.generation;
            channel = active.channel.clone();
        }

        let response = channel.oneshot(request).await.inspect_err(|_| self.advance(generation))?;
        if is_unavailable(response.headers()) {
            self.advance(generation);
            return Ok(response);
        }

        // A stream has its status in the trailers.
        let check_trailers = move |frame: Frame<Bytes>| {
            if frame.trailers_ref().is_some_and(is_unavailable) {
                self.advance(generation);
            }
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(check_trailers))))
    }

    /// Switches to the next server, unless another call has done so since `generation`.
    fn advance(&self, generation: u64) {
        let mut active = self.active.write();
        if active.generation == generation
            && let Some(url) = self.servers.next_after(&active.url)
            && let Ok(channel) = connect_with(&url, self.tls.as_ref(), FAILOVER_KEEP_ALIVE)
        {
            tracing::info!(lost = active.url, next = url, "failing over to another server");
            *active = ActiveServer { generation: generation + 1, url, channel };
        }
    }
}

/// Returns whether response headers or trailers say that this server cannot serve.
fn is_unavailable(headers: &HeaderMap) -> bool {
    let code = headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()));
    code == Some(Code::Unavailable) && !headers.contains_key(SHARED_FAILURE_KEY)
}

/// Wraps `channel` to send a bearer token with every request.
///
/// # Errors
/// If the token is not a valid header value.
pub fn with_bearer_token(channel: Channel, token: &str) -> anyhow::Result<Channel> {
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).context("token")?;
    value.set_sensitive(true);
    Ok(BoxCloneSyncService::new(channel.map_request(move |mut request: Request<Body>| {
        request.headers_mut().insert(AUTHORIZATION, value.clone());
        request
    })))
}

/// Like `with_bearer_token`, but reads the token from `path` for each request, because projected
/// service account tokens are rotated.
pub fn with_bearer_token_file(channel: Channel, path: std::path::PathBuf) -> Channel {
    BoxCloneSyncService::new(tower::service_fn(move |request: Request<Body>| {
        let token = std::fs::read_to_string(&path).context("cannot read the token");
        let bearer = token.and_then(|token| with_bearer_token(channel.clone(), token.trim()));
        match bearer {
            Ok(bearer) => Either::Left(bearer.oneshot(request)),
            Err(error) => Either::Right(std::future::ready(Err(TransportError(error.into())))),
        }
    }))
}

/// Creates an in-process channel that calls `routes` directly and adds `caller` as a request
/// extension.
pub fn in_memory<S, E>(routes: S, caller: E) -> Channel
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send,
    E: Clone + Send + Sync + 'static,
{
    let service = routes
        .map_request(move |mut request: Request<Body>| {
            request.extensions_mut().insert(caller.clone());
            request
        })
        .map_err(|never: Infallible| match never {});
    BoxCloneSyncService::new(service)
}
