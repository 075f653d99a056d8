//! Connections to backends. Each worker has its own pool.
//!
//! Connections are keyed by socket address, because hyper's URL-keyed pool costs about a fifth of
//! the proxy's time. Each connection runs as its own task, which batches concurrent requests and
//! measured faster than polling it inline.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::Context;
use daemon::net::channel::BoxError;
use daemon::net::http_client::Duplex;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsConnector;

use super::backend_stream::BackendStream;
use super::dialer::dial;
use super::endpoint_health::EndpointHealth;
use super::http2_connections::{Http2Connection, Http2Connections, Http2Stream, StreamLease};
use super::profile::{
    self, BACKEND_IDLE_MAX, BACKEND_IDLE_TIMEOUT, HTTP2_ACKNOWLEDGE_TIMEOUT, SMALL_BODY_BYTES,
};
use super::request_body::RequestBody;
use super::traffic::Counters;
use super::upgrade;
use crate::routing::backend::{Backend, Endpoint};
use crate::routing::route::Timeouts;
use crate::routing::transport::{DEFAULT_ATTEMPTS, Transport};

/// What requests must share to use the same connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    address: SocketAddr,
    /// 0 without TLS.
    tls_id: u64,
    /// Whether it may have to wait for the backend to read.
    is_bulk: bool,
}

/// Idle HTTP/1.1 connections, most recently used last.
#[allow(clippy::vec_box)] // A connection is moved many times per request, so boxing is cheaper.
type IdleConnections = Arc<Mutex<BTreeMap<PoolKey, Vec<Box<PooledConnection>>>>>;

type Http2Pool = Arc<Mutex<BTreeMap<PoolKey, Http2Connections>>>;

/// The addresses of external names, cached until the next sweep.
type DnsCache = Arc<Mutex<BTreeMap<(String, u16), Arc<[Endpoint]>>>>;

/// The reason that a backend request failed. A client may see the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackendError {
    #[error("the Service has no ready endpoints")]
    NoEndpoints,
    #[error("the external name has no usable address")]
    Unresolved,
    /// The request was not sent, so another endpoint can be tried.
    #[error("cannot connect to any backend endpoint")]
    Connect(#[source] BoxError),
    #[error("connecting to the backend timed out")]
    ConnectTimeout,
    /// The backend may have received the request.
    #[error("the backend request failed")]
    Exchange(#[source] BoxError),
    #[error("the backend timed out")]
    Timeout,
}

/// A request, in a form that can be sent to any endpoint.
pub(super) struct BackendRequest<'a> {
    pub(super) method: &'a Method,
    pub(super) target: PathAndQuery,
    /// Called for each attempt. The result has `Host`.
    pub(super) headers: &'a (dyn Fn() -> HeaderMap + Sync),
    pub(super) body: RequestBody,
    pub(super) is_upgrade: bool,
    pub(super) timeouts: Timeouts,
    pub(super) transport: &'a Transport,
    /// The ID of the endpoint to try first.
    pub(super) affinity: Option<u64>,
}

impl BackendRequest<'_> {
    fn request(&self) -> Request<RequestBody> {
        let mut request = Request::new(self.body.clone());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.target.clone().into();
        *request.headers_mut() = (self.headers)();
        request
    }

    /// States the framing, because hyper drops the body of a GET whose length is unknown, and
    /// gives an empty POST no length.
    fn http1_request(&self) -> Request<RequestBody> {
        let mut request = self.request();
        let Some(length) = self.body.size_hint().exact() else {
            let chunked = const { HeaderValue::from_static("chunked") };
            request.headers_mut().insert(header::TRANSFER_ENCODING, chunked);
            return request;
        };

        if length == 0 && matches!(*self.method, Method::POST | Method::PUT | Method::PATCH) {
            let zero = const { HeaderValue::from_static("0") };
            request.headers_mut().insert(header::CONTENT_LENGTH, zero);
        }
        if !self.is_upgrade {
            *request.version_mut() = self.transport.http1_version;
        }
        request
    }

    /// Returns whether a backend may get the request twice (RFC 9112, section 9.3.1).
    fn is_repeatable(&self) -> bool {
        (self.method.is_idempotent() || self.transport.retries.repeats_non_idempotent)
            && matches!(self.body, RequestBody::Buffered(_))
    }

    /// Returns whether another endpoint should get the request after an attempt's `result`.
    fn should_retry(&self, result: Result<StatusCode, &BackendError>) -> bool {
        let policy = &self.transport.retries;
        match result {
            Ok(status) => policy.on_statuses.contains(&status) && self.is_repeatable(),
            Err(BackendError::Connect(_)) => policy.on_error,
            Err(BackendError::ConnectTimeout) => policy.on_error || policy.on_timeout,
            Err(BackendError::Exchange(_)) => policy.on_error && self.is_repeatable(),
            Err(BackendError::Timeout) => policy.on_timeout && self.is_repeatable(),
            Err(BackendError::NoEndpoints | BackendError::Unresolved) => false,
        }
    }

    /// Returns the earliest time at which a timeout that starts at `now` can expire.
    fn next_check(&self, now: Instant) -> Instant {
        now + self.timeouts.response.min(self.timeouts.send.unwrap_or(Duration::MAX))
    }

    /// Polls `response` until the attempt times out. Upload progress extends the deadline.
    fn poll<F: Future>(
        &self,
        response: Pin<&mut F>,
        mut timer: Pin<&mut Sleep>,
        started: Instant,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<F::Output, BackendError>> {
        let response = response.poll(cx);
        while response.is_pending() && timer.as_mut().poll(cx).is_ready() {
            let limit = match self.timeouts.send {
                Some(send) if self.body.is_unfinished() => send,
                _ => self.timeouts.response,
            };
            let progress = self.body.last_progress().map_or(started, |last| last.max(started));
            let now = Instant::now();
            if progress + limit <= now {
                return Poll::Ready(Err(BackendError::Timeout));
            }

            timer.as_mut().reset(self.next_check(now).min(progress + limit));
        }

        response.map(Ok)
    }
}

/// A reusable HTTP/1.1 connection.
struct PooledConnection {
    sender: http1::SendRequest<RequestBody>,
    /// The request timer, reused because resetting is cheaper than creating one.
    timer: Pin<Box<Sleep>>,
    /// Whether it was used since the last sweep.
    used: bool,
}

/// The backend connections of one worker.
pub(super) struct ConnectionPool {
    idle: IdleConnections,
    http2_connections: Http2Pool,
    dns_cache: DnsCache,
    health: Arc<EndpointHealth>,
    ctx: Context,
}

impl ConnectionPool {
    pub(super) fn new(health: Arc<EndpointHealth>, ctx: &Context) -> Self {
        let idle = IdleConnections::default();
        let http2_connections = Http2Pool::default();
        let dns_cache = DnsCache::default();
        ctx.tasks.spawn_loop(
            "idle connections",
            sweep(idle.clone(), http2_connections.clone(), dns_cache.clone()),
        );

        Self { idle, http2_connections, dns_cache, health, ctx: ctx.clone() }
    }

    /// Returns the endpoints of a backend, of which there is at least one.
    pub(super) async fn endpoints(
        &self,
        backend: &Backend,
    ) -> Result<Arc<[Endpoint]>, BackendError> {
        let (endpoints, error) = match &backend.external {
            Some(name) => (Box::pin(self.resolve(name)).await, BackendError::Unresolved),
            None => (backend.endpoints.clone(), BackendError::NoEndpoints),
        };
        if endpoints.is_empty() { Err(error) } else { Ok(endpoints) }
    }

    async fn resolve(&self, name: &(String, u16)) -> Arc<[Endpoint]> {
        if let Some(cached) = self.dns_cache.lock().get(name) {
            return cached.clone();
        }

        let resolved: Arc<[Endpoint]> = match tokio::net::lookup_host(name.clone()).await {
            Ok(resolved) => resolved
                .filter(|address| !is_host_local(address.ip()))
                .map(Endpoint::from)
                .collect(),
            Err(error) => {
                tracing::info!(host = name.0, %error, "failed to resolve an external name");
                return Arc::default();
            }
        };
        self.dns_cache.lock().insert(name.clone(), resolved.clone());
        resolved
    }

    /// Sends a request, and waits for the headers of the response. Tries further endpoints while that
    /// is safe, and returns the ID of the one that has responded.
    pub(super) async fn send(
        &self,
        backend: &Backend,
        request: &BackendRequest<'_>,
    ) -> Result<(Response<PooledBody>, u64), BackendError> {
        let endpoints = self.endpoints(backend).await?;
        let retries = &request.transport.retries;
        let deadline = retries.period.map(|period| Instant::now() + period);
        let mut last_result = Err(BackendError::NoEndpoints);

        for &endpoint in self.health.order(&endpoints, request.affinity).take(retries.attempts) {
            let response = match backend.is_http2 && !request.is_upgrade {
                true => Box::pin(self.send_http2(backend, endpoint, request)).await,
                false => self.send_http1(backend, endpoint, request).await,
            };

            if let Err(BackendError::Exchange(error)) = &response
                && request.body.error().is_none()
            {
                tracing::info!(endpoint = %endpoint.address, %error, "request to endpoint failed");
                if is_unreachable(&**error) {
                    self.health.report_failure(endpoint, error, &self.ctx);
                }
            }

            let is_final = !request.should_retry(response.as_ref().map(Response::status))
                || deadline.is_some_and(|deadline| Instant::now() >= deadline);
            last_result = response.map(|response| (response, endpoint.id));
            if is_final {
                break;
            }
        }

        last_result
    }

    /// Opens a connection to any endpoint, outside the pool.
    pub(super) async fn open_stream(
        &self,
        backend: &Backend,
        timeout: Duration,
    ) -> Result<Box<dyn Duplex>, BackendError> {
        let endpoints = self.endpoints(backend).await?;
        let mut result = Err(BackendError::NoEndpoints);
        for &endpoint in self.health.order(&endpoints, None).take(DEFAULT_ATTEMPTS) {
            result = self.connect(backend, endpoint, timeout, Duration::ZERO).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn send_http1(
        &self,
        backend: &Backend,
        endpoint: Endpoint,
        request: &BackendRequest<'_>,
    ) -> Result<Response<PooledBody>, BackendError> {
        let is_bulk = request.is_upgrade || !request.body.fits(SMALL_BODY_BYTES);
        let key = PoolKey::new(backend, endpoint, is_bulk);
        let mut idle_connection = self.take_idle(&key);

        loop {
            let (is_reused, mut pooled) = match idle_connection.take() {
                Some(pooled) => (true, pooled),
                None => (
                    false,
                    Box::pin(self.connect_http1(backend, endpoint, request.timeouts, is_bulk))
                        .await?,
                ),
            };

            let mut message = request.http1_request();
            if request.is_upgrade {
                *message.extensions_mut() = Box::pin(upgrade::websocket_spelling()).await;
            }

            let mut response = pin!(pooled.sender.try_send_request(message));
            let started = Instant::now();
            pooled.timer.as_mut().reset(request.next_check(started));

            let error = match poll_fn(|cx| {
                request.poll(response.as_mut(), pooled.timer.as_mut(), started, cx)
            })
            .await?
            {
                Ok(response) => {
                    // hyper would continue in HTTP/1.0, and drop the next chunked body.
                    let is_reusable = !is_bulk || response.version() == Version::HTTP_11;
                    let return_to = is_reusable.then(|| (self.idle.clone(), key, pooled));
                    return Ok(response.map(|body| PooledBody {
                        body,
                        route_counters: None,
                        return_to,
                        _lease: None,
                    }));
                }
                Err(error) => error,
            };

            // The backend may close an idle connection just as it is reused.
            let is_safe = request.is_repeatable() || error.message().is_some();
            let error = error.into_error();
            if !is_reused || !is_safe || is_unreachable(&error) {
                return Err(BackendError::Exchange(error.into()));
            }
        }
    }

    async fn send_http2(
        &self,
        backend: &Backend,
        endpoint: Endpoint,
        request: &BackendRequest<'_>,
    ) -> Result<Response<PooledBody>, BackendError> {
        let mut message = request.request();
        let host = message.headers_mut().remove(header::HOST);
        let uri = Uri::builder()
            .scheme(if backend.tls.is_some() { "https" } else { "http" })
            .authority(host.as_ref().map(HeaderValue::as_bytes).unwrap_or_default())
            .path_and_query(request.target.clone());
        *message.uri_mut() = uri.build().map_err(|error| BackendError::Exchange(error.into()))?;
        *message.version_mut() = Version::HTTP_2;

        let key = PoolKey::new(backend, endpoint, false);
        let started = Instant::now();
        let mut timer = pin!(tokio::time::sleep_until(request.next_check(started)));

        // A GOAWAY is noticed only on the next request, which then needs another connection.
        for _ in 0..DEFAULT_ATTEMPTS {
            let Http2Stream { mut sender, lease } =
                self.http2_stream(key, backend, endpoint, request.timeouts).await?;
            let mut response = pin!(sender.try_send_request(message));
            message =
                match poll_fn(|cx| request.poll(response.as_mut(), timer.as_mut(), started, cx))
                    .await?
                {
                    Ok(response) => {
                        return Ok(response.map(|body| PooledBody {
                            body,
                            route_counters: None,
                            return_to: None,
                            _lease: Some(lease),
                        }));
                    }
                    Err(mut error) => error
                        .take_message()
                        .ok_or_else(|| BackendError::Exchange(error.into_error().into()))?,
                };
        }

        Err(BackendError::Connect("the backend keeps closing the connection".into()))
    }

    /// Returns a free stream to an endpoint, on a new connection if needed.
    async fn http2_stream(
        &self,
        key: PoolKey,
        backend: &Backend,
        endpoint: Endpoint,
        timeouts: Timeouts,
    ) -> Result<Http2Stream, BackendError> {
        let free = self.http2_connections.lock().get_mut(&key).and_then(Http2Connections::lease);
        if let Some(stream) = free {
            return Ok(stream);
        }

        let io =
            self.connect(backend, endpoint, timeouts.connect, HTTP2_ACKNOWLEDGE_TIMEOUT).await?;
        let connection = Http2Connection::start(io, &self.ctx).await;
        let connection = connection.map_err(|error| BackendError::Connect(error.into()))?;
        Ok(self.http2_connections.lock().entry(key).or_default().add(connection))
    }

    fn take_idle(&self, key: &PoolKey) -> Option<Box<PooledConnection>> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(key)?;
        // A connection that is not ready is closed or closing.
        std::iter::from_fn(|| connections.pop()).find(|connection| connection.sender.is_ready())
    }

    async fn connect_http1(
        &self,
        backend: &Backend,
        endpoint: Endpoint,
        timeouts: Timeouts,
        is_bulk: bool,
    ) -> Result<Box<PooledConnection>, BackendError> {
        let acknowledge_timeout = if is_bulk { Duration::ZERO } else { timeouts.connect };
        let io = self.connect(backend, endpoint, timeouts.connect, acknowledge_timeout).await?;

        let handshake = profile::http1_client().handshake(TokioIo::new(io)).await;
        let (sender, connection) =
            handshake.map_err(|error| BackendError::Connect(error.into()))?;

        // Connection errors surface through the sender.
        self.ctx.tasks.spawn(connection.with_upgrades());
        Ok(Box::new(PooledConnection {
            sender,
            timer: Box::pin(tokio::time::sleep(BACKEND_IDLE_TIMEOUT)),
            used: true,
        }))
    }

    /// Connects, with TLS if the backend has it. The connection breaks when sent data stays
    /// unacknowledged for `acknowledge_timeout`, unless that is zero.
    async fn connect(
        &self,
        backend: &Backend,
        endpoint: Endpoint,
        timeout: Duration,
        acknowledge_timeout: Duration,
    ) -> Result<Box<dyn Duplex>, BackendError> {
        let connecting = async {
            let stream = dial(endpoint, timeout).await.inspect_err(|error| {
                // One route's short timeout must not take an endpoint from the others.
                if error.kind() != io::ErrorKind::TimedOut || timeout >= Timeouts::default().connect
                {
                    self.health.report_failure(endpoint, error, &self.ctx);
                }
            })?;
            stream.set_nodelay(true)?;
            profile::enable_keep_alive(&stream)?;
            let milliseconds =
                acknowledge_timeout.as_millis().try_into().unwrap_or(0_i32).unsigned_abs();
            setsockopt(&stream, sockopt::TcpUserTimeout, &milliseconds)?;

            let Some(tls) = &backend.tls else { return Ok(BackendStream::boxed(stream)) };
            let name = tls.server_name.clone().unwrap_or_else(|| endpoint.address.ip().into());
            let handshake = TlsConnector::from(tls.config.clone()).connect(name, stream);
            let stream = tokio::time::timeout(BACKEND_IDLE_TIMEOUT, handshake).await?.inspect_err(|error| {
                tracing::info!(endpoint = %endpoint.address, %error, "TLS handshake with endpoint failed");
            })?;
            Ok(BackendStream::boxed(stream))
        };
        connecting.await.map_err(|error: BoxError| {
            match error.downcast_ref().map(io::Error::kind) {
                Some(io::ErrorKind::TimedOut) => BackendError::ConnectTimeout,
                _ => BackendError::Connect(error),
            }
        })
    }
}

impl PoolKey {
    fn new(backend: &Backend, endpoint: Endpoint, is_bulk: bool) -> Self {
        Self {
            address: endpoint.address,
            tls_id: backend.tls.as_ref().map_or(0, |tls| tls.id),
            is_bulk,
        }
    }
}

/// Returns whether the services at an address trust this host, as a cloud's metadata service does.
/// EndpointSlices exclude such addresses too.
fn is_host_local(address: IpAddr) -> bool {
    const AWS_METADATA_PREFIX: [u16; 2] = [0xfd00, 0xec2];
    match address.to_canonical() {
        ip if ip.is_loopback() || ip.is_unspecified() => true,
        IpAddr::V4(ip) => {
            ip.is_link_local() || matches!(ip.octets(), [168, 63, 129, 16] | [100, 100, 100, 200])
        }
        IpAddr::V6(ip) => {
            ip.is_unicast_link_local() || ip.segments().starts_with(&AWS_METADATA_PREFIX)
        }
    }
}

/// Returns whether a connection broke because the endpoint's host does not respond.
fn is_unreachable(error: &(dyn std::error::Error + 'static)) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};

    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut kinds =
        causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    kinds.any(|kind| matches!(kind, TimedOut | HostUnreachable | NetworkUnreachable))
}

/// Periodically closes unused connections, including those to removed endpoints.
async fn sweep(idle: IdleConnections, http2_connections: Http2Pool, dns_cache: DnsCache) {
    loop {
        tokio::time::sleep(BACKEND_IDLE_TIMEOUT).await;
        dns_cache.lock().clear();
        http2_connections.lock().retain(|_, connections| {
            connections.sweep();
            !connections.is_empty()
        });

        idle.lock().retain(|_, connections| {
            connections.retain_mut(|connection| std::mem::take(&mut connection.used));
            !connections.is_empty()
        });
    }
}

/// A response body that returns its connection to the pool when dropped.
pub(super) struct PooledBody {
    body: Incoming,
    /// Where a failure of the body is counted.
    pub(super) route_counters: Option<Arc<Counters>>,
    return_to: Option<(IdleConnections, PoolKey, Box<PooledConnection>)>,
    _lease: Option<StreamLease>,
}

impl Drop for PooledBody {
    fn drop(&mut self) {
        let Some((idle, key, mut pooled)) = self.return_to.take() else { return };
        let mut idle = idle.lock();
        let connections = idle.entry(key).or_default();

        if connections.len() < BACKEND_IDLE_MAX {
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
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Err(_))) = frame
            && let Some(counters) = self.route_counters.take()
        {
            counters.add_truncation();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
