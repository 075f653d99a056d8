//! The reverse proxy: routes a request, forwards it to an endpoint and returns the response.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts as Head;
use http::uri::PathAndQuery;
use http::{Method, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::headers::{self, RequestOrigin};
use super::metrics::CachedSeries;
use super::pool::{BackendError, BackendRequest, PooledBody};
use super::profile::{DISCARDED_BYTES_MAX, LINGER_TIMEOUT, TARGET_BYTES_MAX};
use super::request_body::{RequestBody, UploadError};
use super::response_body::{self, ResponseBody};
use super::spool::Reservation;
use super::tls::{self, TlsSession};
use super::{Worker, traffic, upgrade};
use crate::routing::filter::HeaderEdit;
use crate::routing::path::{self, PathError};
use crate::routing::route::{HttpsRedirect, Route};
use crate::routing::tls::ClientAuthMode;
use crate::routing::transport::RequestBuffering;
use crate::routing::{ACME_CHALLENGE_PATH, Port, RouteQuery, RoutingTable, Rule, SocketId};

const NOT_FOUND: Reply = Reply::new(StatusCode::NOT_FOUND, "no Ingress rule matches this request");
const ROUTE_UNKNOWN: Reply =
    Reply::new(StatusCode::SERVICE_UNAVAILABLE, "this route needs the API server");
const MISDIRECTED: Reply =
    Reply::new(StatusCode::MISDIRECTED_REQUEST, "use another connection for this host");
pub(super) const TOO_LARGE: Reply =
    Reply::new(StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large");

/// The proxy's own response, in place of a backend's.
pub(super) struct Reply {
    status: StatusCode,
    text: Cow<'static, str>,
}

impl Reply {
    pub(super) const fn new(status: StatusCode, text: &'static str) -> Self {
        Self { status, text: Cow::Borrowed(text) }
    }

    fn into_response(self, method: &Method) -> Response<ResponseBody> {
        let text = if self.status.as_u16() < 400 {
            self.text.into_owned()
        } else {
            format!("{}\n", self.text)
        };

        let mut headers = HeaderMap::new();
        if !text.is_empty() {
            headers.insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("text/plain; charset=utf-8"),
            );
            headers.insert(header::CONTENT_LENGTH, text.len().into());
        }

        // hyper omits the body of a response to HEAD only in HTTP/1.
        let body = if method == Method::HEAD { String::new() } else { text };
        let mut response = Response::new(response_body::text(body));
        *response.headers_mut() = headers;
        *response.status_mut() = self.status;
        response
    }
}

impl From<PathError> for Reply {
    fn from(error: PathError) -> Self {
        Self { status: StatusCode::BAD_REQUEST, text: error.to_string().into() }
    }
}

impl From<UploadError> for Reply {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::TooLarge => TOO_LARGE,
            UploadError::Malformed => {
                Self { status: StatusCode::BAD_REQUEST, text: error.to_string().into() }
            }
        }
    }
}

impl From<BackendError> for Reply {
    fn from(error: BackendError) -> Self {
        let status = match error {
            BackendError::NoEndpoints => StatusCode::SERVICE_UNAVAILABLE,
            BackendError::Timeout | BackendError::ConnectTimeout => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self { status, text: error.to_string().into() }
    }
}

/// The state of one client connection.
pub(super) struct ClientConnection {
    pub(super) worker: Arc<Worker>,
    pub(super) socket: SocketId,
    peer: IpAddr,
    /// `peer` as a header value.
    peer_header: HeaderValue,
    tls: Option<TlsSession>,
    last_series: Mutex<Option<CachedSeries>>,
}

/// One request on its way through the proxy.
pub(super) struct Exchange<'a> {
    pub(super) connection: &'a ClientConnection,
    pub(super) head: &'a mut Head,
    pub(super) body: RequestBody,
    pub(super) origin: RequestOrigin,
    /// In lower case, without port and trailing dot.
    pub(super) host: &'a str,
    /// The path and query for the backend.
    pub(super) target: PathAndQuery,
    pub(super) request_edits: Vec<HeaderEdit>,
    /// These apply to the proxy's own responses too.
    pub(super) response_edits: Vec<HeaderEdit>,
    /// These apply only to successful responses and redirects.
    pub(super) success_edits: Vec<HeaderEdit>,
    /// What `target` was before a rewrite.
    pub(super) unrewritten_target: Option<PathAndQuery>,
    /// Generated when a variable needs it.
    pub(super) request_id: OnceLock<[u8; 16]>,
}

impl ClientConnection {
    pub(super) fn new(
        worker: Arc<Worker>,
        socket: SocketId,
        peer: IpAddr,
        tls: Option<TlsSession>,
    ) -> Self {
        let peer_header = headers::address_value(peer);
        Self { worker, socket, peer, peer_header, tls, last_series: Mutex::default() }
    }

    /// Routes and serves one request, and records its metrics and access log.
    pub(super) async fn handle_request(
        &self,
        head: &mut Head,
        body: RequestBody,
    ) -> Response<ResponseBody> {
        let plane = &self.worker.plane;
        let started = Instant::now();
        let authority = headers::requested_authority(head);
        let host = headers::host_name(&authority);

        // A slow request must not keep an old table alive.
        let table = plane.table.load();
        let mut origin = RequestOrigin {
            client: self.peer,
            client_header: self.peer_header.clone(),
            is_https: self.tls.is_some(),
            authority: authority.clone(),
            listener_port: None,
        };
        origin.follow_trusted_proxies(&head.headers, &table.settings);

        let mut exchange = Exchange {
            connection: self,
            target: head
                .uri
                .path_and_query()
                .cloned()
                .unwrap_or_else(|| PathAndQuery::from_static("/")),
            head,
            body,
            origin,
            host: host.as_deref().unwrap_or_default(),
            request_edits: Vec::new(),
            response_edits: Vec::new(),
            success_edits: Vec::new(),
            unrewritten_target: None,
            request_id: OnceLock::new(),
        };
        let mut rule = None;
        let admitted = match host {
            Some(_) => exchange.route(&table, &mut rule),
            None => Err(Reply::new(StatusCode::BAD_REQUEST, "the host name is invalid")),
        };
        let compresses = table.settings.compression;
        drop(table);

        let route = rule.as_ref().map(|rule| &rule.route.origin);
        let service = match rule.as_ref().map(|rule| &rule.route.backends[..]) {
            Some([only]) => only.backend.service.as_ref(),
            _ => None,
        };
        let is_get = exchange.head.method == http::Method::GET;
        let has_credentials = exchange.head.headers.contains_key(header::AUTHORIZATION)
            || exchange.head.headers.contains_key(header::COOKIE);
        let waiting = plane.metrics.traffic.wait(
            route.map(Arc::as_ref),
            service,
            &exchange.head.uri,
            exchange.body.clone(),
            started,
        );
        let result = match (admitted, &rule) {
            (Ok(()), Some(rule)) => exchange.serve(rule).await,
            (admitted, _) => Err(admitted.err().unwrap_or(NOT_FOUND)),
        };
        waiting.finish();

        let mut response = result.unwrap_or_else(|reply| exchange.own_response(reply));
        exchange.edit_response(rule.as_deref(), &mut response);

        // Send the client's next request to the instance that has taken over. HTTP/2 gets a GOAWAY.
        if plane.ctx.sockets.is_handed_over()
            && exchange.head.version <= Version::HTTP_11
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        let status = response.status().as_u16();
        let elapsed = started.elapsed();
        let target = exchange.head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        let url = traffic::Url { is_https: exchange.origin.is_https, host: exchange.host, target };
        let outcome = traffic::Outcome {
            origin: route,
            service,
            url: is_get.then_some(url),
            is_private: has_credentials
                || rule.as_ref().is_some_and(|rule| rule.restricts_access()),
            status,
            headers: response.headers(),
            latency: elapsed,
        };
        let successes = plane.metrics.record_request(&outcome, &mut self.last_series.lock());
        response.body_mut().count_truncation_in(successes);
        if compresses {
            response = response_body::compress(&exchange.head.headers, response);
        }

        if plane.access_log {
            let (kind, route) = route.map(|origin| (origin.kind, &*origin.key)).unwrap_or_default();
            let Exchange { head, origin, host, .. } = exchange;
            let path = head.uri.path();
            let ms = elapsed.as_millis();
            tracing::info!(peer = %origin.client, method = %head.method, host, path, kind, route, status, ms, "request");
        }

        response
    }
}

impl Exchange<'_> {
    /// Finds the request's rule, and checks what depends on the table and the connection.
    fn route(&mut self, table: &RoutingTable, found: &mut Option<Arc<Rule>>) -> Result<(), Reply> {
        check_head(self.head)?;
        if let Some(response) = self.answer_acme_challenge(table) {
            return Err(response);
        }

        if self.is_returned_auth_request(table) {
            let text = "the auth-url leads back to this cluster";
            return Err(Reply::new(StatusCode::LOOP_DETECTED, text));
        }

        if self.target.as_str().len() > TARGET_BYTES_MAX {
            return Err(Reply::new(
                StatusCode::URI_TOO_LONG,
                "the path and the query are too long",
            ));
        }

        let port = table.ports.get(&self.connection.socket).ok_or(NOT_FOUND)?;
        if self.is_misdirected(port) {
            return Err(MISDIRECTED);
        }

        let raw_path = self.head.uri.path();
        let normalized = path::normalize(raw_path)?;
        let query = RouteQuery {
            host: self.host,
            path: &normalized,
            query: self.head.uri.query().unwrap_or_default(),
            method: &self.head.method,
            headers: &self.head.headers,
            only_namespace: None,
        };
        let Some(rule) = port.find(query)? else {
            return Err(if table.is_partial { ROUTE_UNKNOWN } else { NOT_FOUND });
        };
        *found = Some(rule.clone());

        // The backend must get a path that belongs to this rule, however it reads it.
        if let Cow::Owned(path) = &normalized {
            if !rule.route.keeps_raw_path {
                self.target = with_path(&self.target, path)?;
            } else if !port
                .find(RouteQuery { path: raw_path, ..query })?
                .is_some_and(|matched| Arc::ptr_eq(matched, rule))
            {
                return Err(PathError::Ambiguous.into());
            }
        }

        // A listener behind a Service has a port that the `Host` header may not name.
        if !self.connection.socket.is_shared() && self.origin.port().is_none() {
            self.origin.listener_port = Some(port.number);
        }
        self.redirect_to_https(table, &rule.route)?;
        self.check_client_certificate(rule)
    }

    /// Answers an HTTP-01 challenge. The answer depends only on the account's key, so every host can
    /// give it (RFC 8555, section 8.3).
    fn answer_acme_challenge(&self, table: &RoutingTable) -> Option<Reply> {
        let token = self.head.uri.path().strip_prefix(ACME_CHALLENGE_PATH)?;
        let thumbprint =
            table.acme_thumbprint.as_ref().filter(|_| table.acme_hosts.contains(self.host))?;
        let is_token =
            token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        is_token
            .then(|| Reply { status: StatusCode::OK, text: format!("{token}.{thumbprint}").into() })
    }

    /// Returns whether the host belongs to another listener than the connection's server name.
    fn is_misdirected(&self, port: &Port) -> bool {
        let session =
            self.connection.tls.as_ref().filter(|session| session.server_name != self.host);
        let Some(session) = session else { return false };
        let Some(wanted) = port.tls_hosts(self.host).next().filter(|tls| !tls.origin.is_ingress())
        else {
            return false;
        };
        session.host.as_ref().is_none_or(|own| own.hostname != wanted.hostname)
    }

    fn redirect_to_https(&mut self, table: &RoutingTable, route: &Route) -> Result<(), Reply> {
        let has_certificate =
            || table.ports.get(&SocketId::Https).is_some_and(|port| port.expects_tls(self.host));
        let is_redirected = match route.https_redirect {
            _ if self.origin.is_https => false,
            HttpsRedirect::Never => false,
            HttpsRedirect::WithCertificate => has_certificate(),
            HttpsRedirect::Always => true,
        };
        if !is_redirected {
            return Ok(());
        }

        // A client that has used port 80 came through NAT, which is likely to map 443 too.
        let style = route.redirect_style;
        let names_port = style.names_port || self.origin.port().is_some_and(|port| port != 80);
        let port = names_port.then_some(self.connection.worker.plane.https_port);
        let location = headers::url(true, self.host, port, style.target(&self.target));
        Err(self.redirect(StatusCode::PERMANENT_REDIRECT, location))
    }

    fn check_client_certificate(&mut self, rule: &Rule) -> Result<(), Reply> {
        let Some(auth) = &rule.scope.client_auth else { return Ok(()) };
        let session = self.connection.tls.as_ref();
        let certificate = session.and_then(|session| session.certificate_for(auth));

        if certificate.is_none() && auth.settings.mode == ClientAuthMode::Required {
            let forbidden = Reply::new(StatusCode::FORBIDDEN, "a client certificate is required");
            return Err(if session.is_some() { MISDIRECTED } else { forbidden });
        }
        self.request_edits.extend(tls::client_headers(certificate, auth));
        Ok(())
    }

    pub(super) fn redirect(&mut self, status: StatusCode, location: String) -> Reply {
        let Ok(location) = HeaderValue::try_from(location) else {
            return PathError::InvalidEscape.into();
        };
        self.response_edits.push(HeaderEdit::Set(header::LOCATION, location));
        Reply::new(status, "")
    }

    async fn serve(&mut self, rule: &Rule) -> Result<Response<ResponseBody>, Reply> {
        let route = &*rule.route;
        let deadline = route.timeouts.total.map(|total| Instant::now() + total);
        if !route.filters.is_empty() {
            Box::pin(self.apply_filters(&route.filters, rule)).await?;
        }

        let no_backend = Reply::new(StatusCode::INTERNAL_SERVER_ERROR, "the route has no backend");
        let destination = self.choose_destination(rule).ok_or(no_backend)?;
        let chosen = destination.chosen;
        let affinity = destination.affinity;
        if !chosen.filters.is_empty() {
            Box::pin(self.apply_filters(&chosen.filters, rule)).await?;
        }

        let client_upgrade = self.head.extensions.remove::<OnUpgrade>();
        let protocol =
            client_upgrade.as_ref().and_then(|_| headers::allowed_upgrade(&self.head.headers));
        let client_upgrade = protocol.and(client_upgrade);
        let is_upgrade = protocol.is_some();
        let protocol = protocol.cloned();

        // As in nginx, no header exempts a request. A WebSocket handshake has no body, and gRPC
        // streams only to an HTTP/2 backend.
        let is_http1_upload = self.body.is_unfinished() && !chosen.backend.is_http2;
        let _memory = if is_http1_upload { self.buffer_body(route).await? } else { None };

        let request = BackendRequest {
            method: &self.head.method,
            target: self.target.clone(),
            headers: &|| self.backend_headers(protocol.as_ref()),
            body: self.body.clone(),
            is_upgrade,
            transport: &route.transport,
            timeouts: route.timeouts,
            affinity,
        };

        let sending = self.connection.worker.pool.send(&chosen.backend, &request);
        let result = match deadline {
            None => sending.await,
            Some(at) => Box::pin(tokio::time::timeout_at(at, sending))
                .await
                .unwrap_or(Err(BackendError::Timeout)),
        };
        let (response, endpoint) =
            result.map_err(|error| self.body.error().map_or_else(|| error.into(), Reply::from))?;

        if affinity != Some(endpoint) {
            self.set_affinity_cookie(rule, endpoint);
        }

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Box::pin(self.switch_protocols(response, client_upgrade, route)).await;
        }

        let mut response =
            response.map(|body| response_body::from_backend(body, route.transport.idle_timeout));
        headers::strip_hop_by_hop(response.headers_mut());
        if response.status() == StatusCode::NO_CONTENT {
            // HTTP/2 clients reject a length without its body.
            response.headers_mut().remove(header::CONTENT_LENGTH);
        }

        // A backend's HTTP/1.0 would cost the client its connection, and hide a truncated body.
        *response.version_mut() = Version::HTTP_11;
        if route.transport.buffers_responses && !chosen.backend.is_http2 {
            response = Box::pin(self.buffer_response(response, route)).await;
        }

        Ok(match deadline {
            None => response,
            Some(at) => response.map(|body| response_body::with_deadline(body, at)),
        })
    }

    /// Returns the headers for a backend, with those for an upgrade to `protocol`.
    pub(super) fn backend_headers(&self, protocol: Option<&HeaderValue>) -> HeaderMap {
        let mut headers =
            headers::backend_request_headers(&self.head.headers, &self.origin, protocol);
        headers::apply_edits(&self.request_edits, &mut headers);
        headers
    }

    /// Waits for the whole request body, if the route asks for that.
    async fn buffer_body(&mut self, route: &Route) -> Result<Option<Reservation>, Reply> {
        let RequestBuffering::On { memory_bytes } = route.transport.request_buffering else {
            return Ok(None);
        };

        let buffers = &self.connection.worker.plane.buffers;
        let buffering =
            buffers.buffer_request(&mut self.body, &route.origin.namespace, memory_bytes);
        let result = Box::pin(buffering).await;

        let timed_out = Reply::new(StatusCode::REQUEST_TIMEOUT, "the request body timed out");
        result.map_err(|_| self.body.error().map_or(timed_out, Reply::from))
    }

    /// As in nginx, a backend can opt out with `X-Accel-Buffering`.
    async fn buffer_response(
        &self,
        response: Response<ResponseBody>,
        route: &Route,
    ) -> Response<ResponseBody> {
        if response.headers().get("x-accel-buffering").is_some_and(|value| value == "no") {
            return response;
        }

        let plane = &self.connection.worker.plane;
        let (head, body) = response.into_parts();
        let body = plane.buffers.buffer_response(body, &route.origin.namespace, &plane.ctx).await;
        Response::from_parts(head, body)
    }

    /// Connects the client to a backend that has accepted its upgrade.
    async fn switch_protocols(
        &self,
        mut response: Response<PooledBody>,
        client: Option<OnUpgrade>,
        route: &Route,
    ) -> Result<Response<ResponseBody>, Reply> {
        let unasked = Reply::new(StatusCode::BAD_GATEWAY, "the backend switched protocols");
        let client = client.ok_or(unasked)?;
        let backend = hyper::upgrade::on(&mut response);
        let relay = upgrade::relay(client, backend, route.transport.idle_timeout);
        self.connection.worker.plane.ctx.tasks.spawn(relay);

        response.extensions_mut().extend(upgrade::websocket_spelling().await);
        Ok(response.map(ResponseBody::Backend))
    }

    /// Builds the proxy's own response. In HTTP/1, an unread body precedes the next request, so
    /// either it is discarded, or the client learns that the connection closes.
    fn own_response(&self, reply: Reply) -> Response<ResponseBody> {
        let mut response = reply.into_response(&self.head.method);
        if self.head.version == Version::HTTP_2 || !self.body.is_unfinished() {
            return response;
        }

        let is_discarded = self.body.fits(DISCARDED_BYTES_MAX)
            && self.body.error().is_none()
            && response.status() != StatusCode::REQUEST_TIMEOUT
            && !self.head.headers.contains_key(header::EXPECT);
        if is_discarded {
            let mut body = self.body.clone();
            let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
            self.connection
                .worker
                .plane
                .ctx
                .tasks
                .spawn(tokio::time::timeout(LINGER_TIMEOUT, discard));
        } else {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Rejects what hyper accepts, but another proxy or a backend could read differently (RFC 9112,
/// sections 3.2 and 6.1).
fn check_head(head: &Head) -> Result<(), Reply> {
    if head.method == Method::CONNECT {
        return Err(Reply::new(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported"));
    }

    let hosts = head.headers.get_all(header::HOST).iter().count();
    if hosts > 1 || (hosts == 0 && head.version == Version::HTTP_11) {
        return Err(Reply::new(StatusCode::BAD_REQUEST, "a request needs one Host header"));
    }

    let mut codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_chunked = |coding: &HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"chunked");
    if !codings.next().is_none_or(is_chunked) || codings.next().is_some() {
        return Err(Reply::new(
            StatusCode::NOT_IMPLEMENTED,
            "the transfer coding is not supported",
        ));
    }
    Ok(())
}

/// Returns `target` with another path, which may bring a query of its own.
pub(super) fn with_path(target: &PathAndQuery, path: &str) -> Result<PathAndQuery, PathError> {
    with_query(path, target.query()).try_into().map_err(|_| PathError::InvalidEscape)
}

/// Adds a query to a URL. As in nginx's `rewrite`, a `?` at the URL's end drops the query instead.
pub(super) fn with_query(url: &str, query: Option<&str>) -> String {
    match (url.strip_suffix('?'), query) {
        (Some(complete), _) => complete.to_owned(),
        (None, None) => url.to_owned(),
        (None, Some(query)) => [url, if url.contains('?') { "&" } else { "?" }, query].concat(),
    }
}
