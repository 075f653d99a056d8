//! The pool of keep-alive connections to backends. Each worker has its own.
//!
//! Connections are keyed by socket address, because hyper's URL-keyed pool costs about a fifth of
//! the proxy's time. Each connection runs as its own task, which batches concurrent requests and
//! measured faster than polling it inline.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::Context;
use daemon::net::channel::BoxError;
use http::request::Parts;
use http::{Request, Response, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::headers::{self, RequestOrigin};
use crate::replay_body::ReplayBody;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum idle connections per endpoint.
const IDLE_MAX: usize = 256;

/// Sweep interval. An idle connection lives for one to two intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// HTTP/2 flow control windows. The connection window is far larger, so that a slow client does not
/// block others.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Idle HTTP/1.1 connections by endpoint, most recently used last.
#[allow(clippy::vec_box)] // A connection is moved many times per request, so boxing is cheaper.
type IdleConnections = Arc<Mutex<BTreeMap<SocketAddr, Vec<Box<PooledConnection>>>>>;

/// The HTTP/2 connection to each endpoint, and whether it was used since the last sweep.
type Http2Connections = Arc<Mutex<BTreeMap<SocketAddr, (http2::SendRequest<ReplayBody>, bool)>>>;

/// Resolved ExternalName addresses, cached until the next sweep.
type DnsCache = Arc<Mutex<BTreeMap<(String, u16), Vec<SocketAddr>>>>;

/// The reason that a backend request failed.
#[derive(Debug)]
pub(crate) enum BackendError {
    /// The request was not sent, so another endpoint can be tried.
    Connect(BoxError),
    /// The backend may have received the request.
    Exchange(BoxError),
    /// The backend did not respond in time.
    Timeout,
}

/// A client's request, in a form that can be sent to any endpoint.
pub(crate) struct BackendRequest<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) origin: RequestOrigin<'a>,
    pub(crate) body: ReplayBody,
    /// Timeout for the response headers.
    pub(crate) timeout: Duration,
}

impl BackendRequest<'_> {
    fn request(&self, uri: Uri) -> Request<ReplayBody> {
        let mut request = Request::new(self.body.clone());
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers::backend_request_headers(&self.head.headers, &self.origin);
        request
    }

    /// Polls `response` until `timer` fires. Upload progress extends the deadline.
    fn poll<F: Future>(
        &self,
        response: Pin<&mut F>,
        mut timer: Pin<&mut Sleep>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<F::Output, BackendError>> {
        let response = response.poll(cx);
        while response.is_pending() && timer.as_mut().poll(cx).is_ready() {
            match self.body.last_progress().map(|last_progress| last_progress + self.timeout) {
                Some(new_deadline) if new_deadline > timer.deadline() => {
                    timer.as_mut().reset(new_deadline)
                }
                _ => return Poll::Ready(Err(BackendError::Timeout)),
            }
        }

        response.map(Ok)
    }
}

/// A reusable HTTP/1.1 connection.
struct PooledConnection {
    sender: SendRequest<ReplayBody>,
    /// The request timer, reused because resetting is cheaper than creating one.
    timer: Pin<Box<Sleep>>,
    /// Whether it was used since the last sweep.
    used: bool,
}

/// The backend connections of one worker.
pub(crate) struct ConnectionPool {
    idle: IdleConnections,
    http2_connections: Http2Connections,
    dns_cache: DnsCache,
    ctx: Context,
}

impl ConnectionPool {
    pub(crate) fn new(ctx: &Context) -> Self {
        let idle = IdleConnections::default();
        let http2_connections = Http2Connections::default();
        let dns_cache = DnsCache::default();
        ctx.tasks.spawn_loop(
            "idle connections",
            sweep(idle.clone(), http2_connections.clone(), dns_cache.clone()),
        );

        Self { idle, http2_connections, dns_cache, ctx: ctx.clone() }
    }

    /// Resolves an ExternalName. As in EndpointSlices, loopback and link-local addresses are
    /// excluded, because services there trust this host.
    pub(crate) async fn resolve(&self, name: &(String, u16)) -> Vec<SocketAddr> {
        if let Some(cached) = self.dns_cache.lock().get(name) {
            return cached.clone();
        }

        let mut resolved: Vec<_> = match tokio::net::lookup_host(name.clone()).await {
            Ok(resolved) => resolved.collect(),
            Err(error) => {
                tracing::info!(host = name.0, %error, "failed to resolve ExternalName");
                return Vec::new();
            }
        };

        resolved.retain(|address| match address.ip().to_canonical() {
            ip if ip.is_loopback() || ip.is_unspecified() => false,
            IpAddr::V4(ip) => !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        });

        self.dns_cache.lock().insert(name.clone(), resolved.clone());
        resolved
    }

    /// Sends a request over HTTP/1.1 and waits for the response headers.
    pub(crate) async fn send_http1(
        &self,
        endpoint: SocketAddr,
        backend_request: &BackendRequest<'_>,
    ) -> Result<Response<PooledBody>, BackendError> {
        // The backend may close an idle connection just as it is reused. Retry if that is safe (RFC
        // 9112, section 9.3.1).
        let is_retryable =
            backend_request.head.method.is_idempotent() && backend_request.body.is_end_stream();
        let mut idle_connection = self.take_idle(endpoint);

        loop {
            let (is_reused, mut pooled) = match idle_connection.take() {
                Some(pooled) => (true, pooled),
                None => {
                    (false, Box::pin(self.connect(endpoint)).await.map_err(BackendError::Connect)?)
                }
            };

            let path = backend_request
                .head
                .uri
                .path_and_query()
                .cloned()
                .map(Uri::from)
                .unwrap_or_default();

            let mut response = pin!(pooled.sender.try_send_request(backend_request.request(path)));
            pooled.timer.as_mut().reset(Instant::now() + backend_request.timeout);

            match poll_fn(|cx| backend_request.poll(response.as_mut(), pooled.timer.as_mut(), cx))
                .await?
            {
                Ok(response) => {
                    let return_to = Some((self.idle.clone(), endpoint, pooled));
                    return Ok(response.map(|body| PooledBody { body, return_to }));
                }
                Err(error) if is_reused && (is_retryable || error.message().is_some()) => {}
                Err(error) => return Err(BackendError::Exchange(error.into_error().into())),
            }
        }
    }

    /// Sends a request over cleartext HTTP/2 (h2c).
    pub(crate) async fn send_http2(
        &self,
        endpoint: SocketAddr,
        backend_request: &BackendRequest<'_>,
    ) -> Result<Response<PooledBody>, BackendError> {
        let mut request = backend_request.request(Uri::default());
        let host = request.headers_mut().remove(header::HOST);
        let uri = Uri::builder()
            .scheme("http")
            .authority(host.as_ref().map(http::HeaderValue::as_bytes).unwrap_or_default())
            .path_and_query(
                backend_request.head.uri.path_and_query().map_or("/", |path| path.as_str()),
            )
            .build();
        *request.uri_mut() = uri.map_err(|error| BackendError::Exchange(error.into()))?;
        *request.version_mut() = Version::HTTP_2;

        let mut timer = pin!(tokio::time::sleep(backend_request.timeout));

        // A GOAWAY is noticed only on the next request, so allow one reconnect.
        for _ in 0..2 {
            let mut sender = self.http2_sender(endpoint).await.map_err(BackendError::Connect)?;
            let mut response = pin!(sender.try_send_request(request));
            request =
                match poll_fn(|cx| backend_request.poll(response.as_mut(), timer.as_mut(), cx))
                    .await?
                {
                    Ok(response) => {
                        return Ok(response.map(|body| PooledBody { body, return_to: None }));
                    }
                    Err(mut error) => error
                        .take_message()
                        .ok_or_else(|| BackendError::Exchange(error.into_error().into()))?,
                };

            self.http2_connections.lock().remove(&endpoint);
        }

        Err(BackendError::Connect("the backend keeps closing the connection".into()))
    }

    /// Returns the shared HTTP/2 connection to an endpoint, opening it if needed.
    async fn http2_sender(
        &self,
        endpoint: SocketAddr,
    ) -> Result<http2::SendRequest<ReplayBody>, BoxError> {
        if let Some((sender, used)) = self.http2_connections.lock().get_mut(&endpoint)
            && !sender.is_closed()
        {
            *used = true;
            return Ok(sender.clone());
        }

        let mut http2 = http2::Builder::new(TokioExecutor::new());
        http2.initial_stream_window_size(STREAM_WINDOW_BYTES);
        http2.initial_connection_window_size(CONNECTION_WINDOW_BYTES);

        let (sender, connection) = http2.handshake(dial(endpoint).await?).await?;
        self.ctx.tasks.spawn(connection);
        self.http2_connections.lock().insert(endpoint, (sender.clone(), true));
        Ok(sender)
    }

    fn take_idle(&self, endpoint: SocketAddr) -> Option<Box<PooledConnection>> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(&endpoint)?;
        // A connection that is not ready is closed or closing.
        std::iter::from_fn(|| connections.pop()).find(|connections| connections.sender.is_ready())
    }

    async fn connect(&self, endpoint: SocketAddr) -> Result<Box<PooledConnection>, BoxError> {
        // Most requests have no body, for which `send` is cheaper than `writev`.
        let (sender, connection) =
            http1::Builder::new().writev(false).handshake(dial(endpoint).await?).await?;

        // Connection errors surface through the sender.
        self.ctx.tasks.spawn(connection.with_upgrades());
        Ok(Box::new(PooledConnection {
            sender,
            timer: Box::pin(tokio::time::sleep(IDLE_TIMEOUT)),
            used: true,
        }))
    }
}

async fn dial(endpoint: SocketAddr) -> Result<TokioIo<TcpStream>, BoxError> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await??;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

/// Periodically closes unused connections, including those to removed endpoints.
async fn sweep(idle: IdleConnections, http2_connections: Http2Connections, dns_cache: DnsCache) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        dns_cache.lock().clear();
        http2_connections.lock().retain(|_, (_, used)| std::mem::take(used));

        idle.lock().retain(|_, connections| {
            connections.retain_mut(|connections| std::mem::take(&mut connections.used));
            !connections.is_empty()
        });
    }
}

/// A response body that returns its connection to the pool when dropped.
pub(crate) struct PooledBody {
    body: Incoming,
    return_to: Option<(IdleConnections, SocketAddr, Box<PooledConnection>)>,
}

impl Drop for PooledBody {
    fn drop(&mut self) {
        let Some((idle, endpoint, mut pooled)) = self.return_to.take() else { return };
        let mut idle = idle.lock();
        let connections = idle.entry(endpoint).or_default();

        if connections.len() < IDLE_MAX {
            pooled.used = true;
            connections.push(pooled);
        }
    }
}

impl Body for PooledBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
