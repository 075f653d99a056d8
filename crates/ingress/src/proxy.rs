//! The reverse proxy: routes a request, forwards it to an endpoint and returns the response.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use daemon::Context;
use http::header::{self, HeaderValue};
use http::request::Parts as Head;
use http::{Response, StatusCode, Uri, Version};
use http_body_util::{Either, Full};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use crate::certificates::CertificateStore;
use crate::headers::{self, RequestOrigin};
use crate::metrics::{CachedCounter, Metrics};
use crate::path::{self, PathError};
use crate::pool::{BackendError, BackendRequest, ConnectionPool, PooledBody};
use crate::rate_limit::RateLimiter;
use crate::replay_body::ReplayBody;
use crate::routes::{Backend, RoutingTable};

/// Maximum number of endpoints tried when connecting fails.
const CONNECT_ATTEMPTS_MAX: usize = 3;

/// A response from a backend or from the proxy itself.
type ProxyResponse = Response<Either<PooledBody, Full<Bytes>>>;

/// The shared routing state, with one worker's connection pool.
pub(crate) struct IngressProxy {
    shared: Arc<SharedState>,
    pool: ConnectionPool,
}

struct SharedState {
    routes: ArcSwap<RoutingTable>,
    certificates: CertificateStore,
    limits: RateLimiter,
    metrics: Metrics,
    access_log: bool,
    ctx: Context,
}

fn text_response(status: StatusCode, text: &str) -> ProxyResponse {
    let mut response = Response::new(Either::Right(Full::from(format!("{text}\n"))));
    *response.status_mut() = status;
    response
}

/// Returns the requested host as sent, from the URI authority or the `Host` header.
fn requested_host(head: &Head) -> HeaderValue {
    let authority =
        head.uri.authority().and_then(|uri_authority| uri_authority.as_str().parse().ok());
    let host = authority.or_else(|| head.headers.get(header::HOST).cloned());
    host.unwrap_or(HeaderValue::from_static(""))
}

/// Returns the host of an authority, without its port and trailing dot.
fn without_port(authority: &HeaderValue) -> &str {
    let host = authority.to_str().unwrap_or_default();
    let stripped =
        host.trim_end_matches(|character: char| character.is_ascii_digit()).strip_suffix(':');
    stripped.unwrap_or(host).trim_end_matches('.')
}

/// Normalizes the path of a request, so that the backend receives the path that was routed. The
/// query is not changed.
fn normalize_uri(uri: &mut Uri) -> Result<(), PathError> {
    let Cow::Owned(mut target) = path::normalize(uri.path())? else { return Ok(()) };
    if let Some(query) = uri.query() {
        target.extend(["?", query]);
    }

    *uri = Uri::try_from(target).map_err(|_| PathError::InvalidEscape)?;
    Ok(())
}

impl IngressProxy {
    pub(crate) fn new(certificates: CertificateStore, access_log: bool, ctx: &Context) -> Self {
        let shared = SharedState {
            routes: ArcSwap::default(),
            certificates,
            limits: RateLimiter::default(),
            metrics: Metrics::new(&ctx.metrics),
            access_log,
            ctx: ctx.clone(),
        };
        Self { shared: Arc::new(shared), pool: ConnectionPool::new(ctx) }
    }

    /// Returns a proxy with the same routes and its own connection pool, for one worker.
    pub(crate) fn for_worker(&self) -> Self {
        Self { shared: self.shared.clone(), pool: ConnectionPool::new(&self.shared.ctx) }
    }

    /// Replaces the routing table.
    pub(crate) fn set_routes(&self, routes: RoutingTable) {
        self.shared.routes.store(Arc::new(routes));
    }
}

/// The state of one client connection.
pub(crate) struct ClientConnection {
    proxy: Arc<IngressProxy>,
    peer: IpAddr,
    /// The client IP as a header value.
    peer_header: HeaderValue,
    secure: bool,
    last_counter: Mutex<CachedCounter>,
}

impl ClientConnection {
    /// Creates the state for a connection. `secure` is set for TLS.
    pub(crate) fn new(proxy: Arc<IngressProxy>, peer: IpAddr, secure: bool) -> Self {
        let peer_header = peer.to_string().parse().expect("an IP address is a valid header value");
        Self { proxy, peer, peer_header, secure, last_counter: Mutex::default() }
    }

    /// Routes and serves one request, and records its metrics and access log.
    pub(crate) async fn handle_request(&self, head: &mut Head, body: ReplayBody) -> ProxyResponse {
        let shared = &self.proxy.shared;
        let client_upgrade = head.extensions.remove::<OnUpgrade>();
        let authority = requested_host(head);
        let host = without_port(&authority);
        let started = shared.access_log.then(|| shared.ctx.clock.monotonic());

        let route = normalize_uri(&mut head.uri)
            .and_then(|()| Ok(shared.routes.load().find(host, head.uri.path())?.cloned()));
        let path = head.uri.path();

        let mut response = match &route {
            Err(error) => text_response(StatusCode::BAD_REQUEST, &error.to_string()),
            Ok(None) => {
                text_response(StatusCode::NOT_FOUND, "no Ingress rule matches this request")
            }
            Ok(Some(backend)) => match self.local_response(head, backend, host) {
                Some(rejection) => rejection,
                None => {
                    let upgrade = client_upgrade
                        .as_ref()
                        .and_then(|_| headers::allowed_upgrade(&head.headers));
                    let origin = RequestOrigin {
                        peer: &self.peer_header,
                        secure: self.secure,
                        host: &authority,
                        upgrade,
                    };

                    let request = BackendRequest { head, origin, body, timeout: backend.timeout };
                    self.forward(&request, backend, upgrade.and(client_upgrade)).await
                }
            },
        };

        // Send the client's next request to the instance that has taken over. HTTP/2 gets a GOAWAY.
        if shared.ctx.sockets.is_handed_over()
            && head.version <= Version::HTTP_11
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        let status = response.status().as_u16();
        let backend = route.ok().flatten();
        let ingress = backend.as_ref().map_or("", |backend| backend.ingress.as_str());
        shared.metrics.record_request(ingress, status, &mut self.last_counter.lock());

        if let Some(started) = started {
            let ms = shared.ctx.clock.monotonic().saturating_sub(started).as_millis();
            tracing::info!(peer = %self.peer, method = %head.method, host, path, ingress, status, ms, "request");
        }

        response
    }

    /// Returns the proxy's own response if the request is not forwarded: a denial, an HTTPS
    /// redirect, a rate limit or no endpoints.
    fn local_response(&self, head: &Head, backend: &Backend, host: &str) -> Option<ProxyResponse> {
        if backend.is_denied {
            let text =
                "the Ingress asks for access control that this controller does not implement";
            return Some(text_response(StatusCode::FORBIDDEN, text));
        }

        let shared = &self.proxy.shared;
        if !self.secure && backend.redirect && shared.certificates.find(host).is_some() {
            let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
            let mut response = text_response(StatusCode::PERMANENT_REDIRECT, "use https");
            if let Ok(location) = HeaderValue::from_str(&format!("https://{host}{path}")) {
                response.headers_mut().insert(header::LOCATION, location);
            }

            return Some(response);
        }

        if let Some(rate) = backend.rate
            && !shared.limits.allow(self.peer, &backend.ingress, rate, shared.ctx.clock.monotonic())
        {
            return Some(text_response(StatusCode::TOO_MANY_REQUESTS, "too many requests"));
        }

        let unavailable =
            || text_response(StatusCode::SERVICE_UNAVAILABLE, "the Service has no ready endpoints");
        (backend.endpoints.is_empty() && backend.external.is_none()).then(unavailable)
    }

    /// Sends a request to a random endpoint. Other endpoints are tried only if connecting fails.
    async fn forward(
        &self,
        request: &BackendRequest<'_>,
        backend: &Backend,
        upgrade: Option<OnUpgrade>,
    ) -> ProxyResponse {
        let resolved = match &backend.external {
            Some(name) => Some(Box::pin(self.proxy.pool.resolve(name)).await),
            None => None,
        };

        let endpoints = resolved.as_ref().unwrap_or(&backend.endpoints);
        if endpoints.is_empty() {
            return text_response(
                StatusCode::BAD_GATEWAY,
                "the external name has no usable address",
            );
        }

        let first = rand::random_range(0..endpoints.len());
        let rotated = endpoints[first..].iter().chain(&endpoints[..first]);
        for endpoint in rotated.take(CONNECT_ATTEMPTS_MAX) {
            let response = match backend.http2 {
                true => Box::pin(self.proxy.pool.send_http2(*endpoint, request)).await,
                false => self.proxy.pool.send_http1(*endpoint, request).await,
            };

            match response {
                Ok(response) => return self.finish_response(response, upgrade),
                Err(BackendError::Connect(error)) => {
                    tracing::info!(%endpoint, %error, "failed to connect to endpoint");
                }
                Err(BackendError::Exchange(error)) => {
                    tracing::info!(%endpoint, %error, "request to endpoint failed");
                    return text_response(StatusCode::BAD_GATEWAY, "the backend request failed");
                }
                Err(BackendError::Timeout) => {
                    return text_response(StatusCode::GATEWAY_TIMEOUT, "the backend timed out");
                }
            }
        }

        text_response(StatusCode::BAD_GATEWAY, "cannot connect to any backend endpoint")
    }

    /// Prepares a backend's response for the client. After a protocol upgrade such as WebSocket,
    /// copies data in both directions.
    fn finish_response(
        &self,
        mut response: Response<PooledBody>,
        client: Option<OnUpgrade>,
    ) -> ProxyResponse {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::strip_hop_by_hop(response.headers_mut());
            return response.map(Either::Left);
        }

        if let Some(client) = client {
            let pod = hyper::upgrade::on(&mut response);
            self.proxy.shared.ctx.tasks.spawn(async move {
                let (Ok(client), Ok(pod)) = tokio::join!(client, pod) else { return };
                let mut client = TokioIo::new(client);
                let mut pod = TokioIo::new(pod);
                // Either side may disconnect at any time.
                let _result = tokio::io::copy_bidirectional(&mut client, &mut pod).await;
            });
        }

        response.map(Either::Left)
    }
}
