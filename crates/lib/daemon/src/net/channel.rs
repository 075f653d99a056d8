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
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use crate::net::connection_pool::{ConnectionPool, StreamSlot};
use crate::net::dialer::Dialer;
use crate::net::http_client::{ServerVerification, client_tls_config};
pub use crate::net::server_urls::{InvalidServerUrl, ServerUrls};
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

/// How often a channel that knows only one server looks for more.
const SERVER_LIST_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Like [`ServerUrls::connect`], for URLs in their written form.
///
/// # Errors
/// If a URL or the TLS settings are invalid.
pub fn connect(urls: &str, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    urls.parse::<ServerUrls>()?.connect(tls)
}

impl ServerUrls {
    /// Creates a channel that connects lazily and reconnects after failures. With several servers,
    /// it fails over as in [`connect_any`].
    ///
    /// Each URL is `https://host:port`, or `http://` on loopback.
    ///
    /// # Errors
    /// If there is no URL, or a URL or the TLS settings are invalid.
    pub fn connect(&self, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
        if !self.has_file() {
            let urls = self.urls();
            if let [url] = urls.as_slice() {
                return connect_with(url, tls, DEFAULT_KEEP_ALIVE);
            }

            for url in &urls {
                // Validate every URL now rather than at the first failover.
                connect_with(url, tls, FAILOVER_KEEP_ALIVE)?;
            }
        }

        connect_any(&ServerList(Arc::new(RwLock::new(self.clone()))), tls)
    }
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
    connect_until(url, tls, keep_alive, CancellationToken::new())
}

/// Like `connect_with`, but opens no more connections once `abandoned` is cancelled.
fn connect_until(
    url: &str,
    tls: Option<&ClientTls>,
    keep_alive: KeepAlive,
    abandoned: CancellationToken,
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
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))?;
    let endpoint = configure(endpoint, keep_alive).origin(uri).connect_timeout(CONNECT_TIMEOUT);

    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);

    let connector = tower::service_fn(move |uri: Uri| {
        let dialing = tcp.clone().call(uri);
        let tls_target = tls_target.clone();
        let connecting = async move {
            let stream = dialing.await?.into_inner();
            let io = match tls_target {
                Some((tls, name)) => Either::Left(tls.connect(name, stream).await?),
                None => Either::Right(stream),
            };
            Ok::<_, BoxError>(TokioIo::new(CoalescingWriter::new(io)))
        };

        // Queued calls dial one after the other. After a failover from a server that does not
        // respond, each of them would wait for its own timeout.
        let abandoned = abandoned.clone();
        async move {
            match abandoned.run_until_cancelled(connecting).await {
                Some(connected) => connected,
                None => Err(BoxError::from("the client has switched to another server")),
            }
        }
    });

    let connect = move || endpoint.connect_with_connector_lazy(connector.clone());
    Ok(pooled_channel(ConnectionPool::new(connect)))
}

/// Creates a channel to `origin` whose connections `dialer` opens. The dialer is responsible for
/// TLS and for a timeout.
pub fn connect_through(origin: Uri, dialer: Dialer) -> Channel {
    let endpoint = Endpoint::from_static("http://localhost");
    let endpoint = configure(endpoint, DEFAULT_KEEP_ALIVE).origin(origin);

    let connector = tower::service_fn(move |_: Uri| {
        let dialing = dialer.dial();
        async move { Ok::<_, BoxError>(TokioIo::new(CoalescingWriter::new(dialing.await?))) }
    });

    let connect = move || endpoint.connect_with_connector_lazy(connector.clone());
    pooled_channel(ConnectionPool::new(connect))
}

/// Sets the executor and the keepalive of a channel's connections.
fn configure(endpoint: Endpoint, keep_alive: KeepAlive) -> Endpoint {
    let (executor, driver) = crate::net::inline_executor::inline_executor();

    #[allow(clippy::disallowed_methods)] // The task ends with the channel, like tonic's own tasks.
    tokio::spawn(driver);
    endpoint
        .executor(executor)
        .http2_keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(keep_alive.timeout)
        .keep_alive_while_idle(true)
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
pub struct ServerList(Arc<RwLock<ServerUrls>>);

impl ServerList {
    /// Creates a list from `urls`.
    #[must_use]
    pub fn new(urls: Vec<String>) -> Self {
        Self(Arc::new(RwLock::new(ServerUrls::new(urls))))
    }

    /// Replaces the list.
    pub fn set(&self, urls: Vec<String>) {
        *self.0.write() = ServerUrls::new(urls);
    }

    fn urls(&self) -> Vec<String> {
        self.0.read().urls()
    }
}

/// A request extension that sends the call to the first server of the list, even after a failover.
#[derive(Debug, Clone, Copy)]
pub struct FirstServerOnly;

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
    let urls = servers.urls();
    let url = urls.first().context("no server URL is configured")?;
    let active = RwLock::new(ActiveServer::connect(url, urls.len(), tls, 0)?);
    let failover = Arc::new(Failover { servers: servers.clone(), tls: tls.cloned(), active });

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
    /// The number of channels before this one.
    generation: u64,
    url: String,
    channel: Channel,
    /// When to look for more servers. `None` if the list had several when the channel was created.
    next_poll: Option<Instant>,
    /// Ends the channel's attempts to connect. Its open calls continue.
    _abandon_on_drop: DropGuard,
}

impl ActiveServer {
    /// Creates the channel to `url`, which is one of `server_count` servers.
    fn connect(
        url: &str,
        server_count: usize,
        tls: Option<&ClientTls>,
        generation: u64,
    ) -> anyhow::Result<Self> {
        // Without another server, cutting the connection to a busy one gains nothing.
        let is_sole = server_count < 2;
        let keep_alive = if is_sole { DEFAULT_KEEP_ALIVE } else { FAILOVER_KEEP_ALIVE };
        let abandoned = CancellationToken::new();

        Ok(Self {
            generation,
            url: url.to_owned(),
            channel: connect_until(url, tls, keep_alive, abandoned.clone())?,
            next_poll: is_sole.then(|| Instant::now() + SERVER_LIST_POLL_INTERVAL),
            _abandon_on_drop: abandoned.drop_guard(),
        })
    }
}

impl Failover {
    async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Body>, TransportError> {
        if request.extensions().get::<FirstServerOnly>().is_some() {
            let channel = self.connect_to_first()?;
            return channel.oneshot(request).await;
        }

        self.poll_server_list();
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

    fn connect_to_first(&self) -> Result<Channel, TransportError> {
        let url = self.servers.urls().into_iter().next().unwrap_or_default();
        connect_with(&url, self.tls.as_ref(), DEFAULT_KEEP_ALIVE)
            .map_err(|error| TransportError(error.into()))
    }

    /// Moves new calls to a connection that detects failures sooner, once there is a second server.
    fn poll_server_list(&self) {
        let is_due =
            |active: &ActiveServer| active.next_poll.is_some_and(|at| at <= Instant::now());
        if !is_due(&self.active.read()) {
            return;
        }

        let server_count = self.servers.urls().len();
        let mut active = self.active.write();
        if !is_due(&active) {
            return;
        }

        active.next_poll = Some(Instant::now() + SERVER_LIST_POLL_INTERVAL);
        if server_count > 1 {
            let url = active.url.clone();
            self.switch_to(&mut active, &url, server_count);
        }
    }

    /// Switches to the next server, unless another call has done so since `generation`.
    fn advance(&self, generation: u64) {
        let mut active = self.active.write();
        if active.generation != generation {
            return;
        }

        // Start after the failed server, and wrap around.
        let urls = self.servers.urls();
        let lost = active.url.clone();
        let start = urls.iter().position(|url| *url == lost).unwrap_or(0);
        let candidates = urls[start..].iter().chain(&urls[..start]).filter(|url| **url != lost);

        for next in candidates {
            if self.switch_to(&mut active, next, urls.len()) {
                tracing::info!(lost, next, "failing over to another server");
                return;
            }
        }
    }

    /// Replaces the active server. Returns `false` if `url` is unusable.
    fn switch_to(&self, active: &mut ActiveServer, url: &str, server_count: usize) -> bool {
        match ActiveServer::connect(url, server_count, self.tls.as_ref(), active.generation + 1) {
            Ok(next) => {
                *active = next;
                true
            }
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "skipping an unusable server URL");
                false
            }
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

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use hyper::body::Incoming;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Context;

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (listener, url)
    }

    /// Starts a server that responds to every call with `code`, and returns its URL.
    async fn serve(code: Code, ctx: &Context) -> String {
        let service = tower::service_fn(move |_: Request<Incoming>| {
            let response = Response::builder().header("grpc-status", i32::from(code));
            std::future::ready(Ok::<_, Infallible>(response.body(Empty::<Bytes>::new()).unwrap()))
        });

        let (listener, url) = listen().await;
        ctx.tasks.spawn(crate::net::server::serve(listener, None, service, ctx.clone()));
        url
    }

    async fn is_served(channel: &Channel, request: Request<Body>) -> bool {
        let response = channel.clone().oneshot(request).await;
        response.is_ok_and(|response| !is_unavailable(response.headers()))
    }

    #[tokio::test]
    async fn channel_fails_over_to_servers_that_its_file_gains() {
        let ctx = Context::new(CancellationToken::new());
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("urls");
        let stopped = "http://127.0.0.1:1".to_owned();
        let channel = ServerUrls::new(vec![stopped]).with_file(&file).connect(None).unwrap();
        let call = || Request::new(Body::empty());
        assert!(!is_served(&channel, call()).await);

        let learner = serve(Code::Unavailable, &ctx).await;
        let healthy = serve(Code::Ok, &ctx).await;
        std::fs::write(&file, format!("{learner}\n{healthy}\n")).unwrap();
        for expected in [false, false, true] {
            assert_eq!(is_served(&channel, call()).await, expected);
        }

        let mut pinned = call();
        pinned.extensions_mut().insert(FirstServerOnly);
        assert!(!is_served(&channel, pinned).await);
        assert!(is_served(&channel, call()).await);
    }

    #[tokio::test]
    async fn queued_calls_leave_a_silent_server_after_one_timeout() {
        // Neither server answers the TLS handshake.
        let (_first, first_url) = listen().await;
        let (_second, second_url) = listen().await;
        let urls = format!("{first_url},{second_url}").replace("http:", "https:");
        let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap().cert.pem();
        let channel = connect(&urls, Some(&ClientTls { ca, ..ClientTls::default() })).unwrap();

        let started_at = Instant::now();
        let calls = (0..10).map(|_| is_served(&channel, Request::new(Body::empty())));
        futures::future::join_all(calls).await;
        assert!(started_at.elapsed() < CONNECT_TIMEOUT * 3);
    }
}
