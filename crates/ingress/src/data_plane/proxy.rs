//! The reverse proxy: routes a request, forwards it to an endpoint and returns the response.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts as Head;
use http::uri::PathAndQuery;
use http::{Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Worker;
use super::headers::{self, RequestOrigin};
use super::metrics::CachedSeries;
use super::pool::{BackendError, BackendRequest, PooledBody};
use super::request_body::RequestBody;
use super::response_body::{self, ResponseBody};
use super::tls::{self, TlsSession};
use crate::routing::filter::HeaderEdit;
use crate::routing::path::{self, PathError};
use crate::routing::route::{HttpsRedirect, Route, WeightedBackend};
use crate::routing::tls::ClientAuthMode;
use crate::routing::{ACME_CHALLENGE_PATH, Port, RouteQuery, RoutingTable, Rule, SocketId, cookie};

/// Twice the default of nginx.
const TARGET_BYTES_MAX: usize = 16 << 10;

const NOT_FOUND: Reply = Reply::new(StatusCode::NOT_FOUND, "no Ingress rule matches this request");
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

    fn into_response(self) -> Response<ResponseBody> {
        let text = if self.status.as_u16() < 400 {
            self.text.into_owned()
        } else {
            format!("{}\n", self.text)
        };
        let mut response = Response::new(response_body::text(text));
        *response.status_mut() = self.status;
        response
    }
}

impl From<PathError> for Reply {
    fn from(error: PathError) -> Self {
        Self { status: StatusCode::BAD_REQUEST, text: error.to_string().into() }
    }
}

impl From<BackendError> for Reply {
    fn from(error: BackendError) -> Self {
        let status = match error {
            BackendError::NoEndpoints => StatusCode::SERVICE_UNAVAILABLE,
            BackendError::Timeout => StatusCode::GATEWAY_TIMEOUT,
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
        };
        let mut rule = None;
        let admitted = match host {
            Some(_) => exchange.route(&table, &mut rule),
            None => Err(Reply::new(StatusCode::BAD_REQUEST, "the host name is invalid")),
        };
        let compresses = table.settings.compression;
        drop(table);

        let result = match (admitted, &rule) {
            (Ok(()), Some(rule)) => exchange.serve(rule).await,
            (admitted, _) => Err(admitted.err().unwrap_or(NOT_FOUND)),
        };
        let mut response = result.unwrap_or_else(Reply::into_response);
        headers::apply_edits(&exchange.response_edits, response.headers_mut());
        if compresses {
            response = response_body::compress(&exchange.head.headers, response);
        }

        // Send the client's next request to the instance that has taken over. HTTP/2 gets a GOAWAY.
        if plane.ctx.sockets.is_handed_over()
            && exchange.head.version <= Version::HTTP_11
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        let status = response.status().as_u16();
        let route = rule.as_ref().map(|rule| &rule.route.origin);
        let elapsed = started.elapsed();
        plane.metrics.record_request(route, status, elapsed, &mut self.last_series.lock());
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
        let rule = port.find(query)?.ok_or(NOT_FOUND)?;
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
        let port = self
            .origin
            .port()
            .filter(|port| *port != 80)
            .map(|_| self.connection.worker.plane.https_port);
        let location = headers::url(true, self.host, port, self.target.as_str());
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

        let affinity =
            route.affinity.as_ref().and_then(|affinity| cookie(&self.head.headers, &affinity.name));
        let affinity = affinity.and_then(|value| u64::from_str_radix(value, 16).ok());
        let has_endpoint = |weighted: &&WeightedBackend| {
            weighted.backend.endpoints.iter().any(|endpoint| Some(endpoint.id) == affinity)
        };
        let sticky = affinity.and_then(|_| {
            route.backends.iter().filter(|weighted| weighted.weight > 0).find(has_endpoint)
        });

        let no_backend = Reply::new(StatusCode::INTERNAL_SERVER_ERROR, "the route has no backend");
        let chosen = sticky.or_else(|| route.choose_backend()).ok_or(no_backend)?;
        if !chosen.filters.is_empty() {
            Box::pin(self.apply_filters(&chosen.filters, rule)).await?;
        }

        let client_upgrade = self.head.extensions.remove::<OnUpgrade>();
        let protocol =
            client_upgrade.as_ref().and_then(|_| headers::allowed_upgrade(&self.head.headers));
        let client_upgrade = protocol.and(client_upgrade);
        let request = BackendRequest {
            method: &self.head.method,
            target: self.target.clone(),
            headers: &|| self.backend_headers(protocol),
            body: self.body.clone(),
            is_upgrade: protocol.is_some(),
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
        let (response, endpoint) = result
            .map_err(|error| if self.body.exceeds_limit() { TOO_LARGE } else { error.into() })?;

        if let Some(cookie) = route.affinity.as_ref().filter(|_| affinity != Some(endpoint)) {
            let value = format!("{}={endpoint:x}{}", cookie.name, cookie.attributes).parse();
            self.response_edits
                .extend(value.map(|value| HeaderEdit::Append(header::SET_COOKIE, value)));
        }
        let response = self.finish_response(response, client_upgrade).map(ResponseBody::Backend);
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

    /// Prepares a backend's response for the client. After a protocol upgrade such as WebSocket,
    /// copies data in both directions.
    fn finish_response(
        &self,
        mut response: Response<PooledBody>,
        client: Option<OnUpgrade>,
    ) -> Response<PooledBody> {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::strip_hop_by_hop(response.headers_mut());
        } else if let Some(client) = client {
            let pod = hyper::upgrade::on(&mut response);
            self.connection.worker.plane.ctx.tasks.spawn(async move {
                let (Ok(client), Ok(pod)) = tokio::join!(client, pod) else { return };
                let mut client = TokioIo::new(client);
                let mut pod = TokioIo::new(pod);
                // Either side may disconnect at any time.
                let _result = tokio::io::copy_bidirectional(&mut client, &mut pod).await;
            });
        }
        response
    }
}

/// Returns `target` with another path, which may bring a query of its own.
pub(super) fn with_path(target: &PathAndQuery, path: &str) -> Result<PathAndQuery, PathError> {
    let separator = if path.contains('?') { "&" } else { "?" };
    let joined =
        target.query().map_or_else(|| path.to_owned(), |query| [path, separator, query].concat());
    joined.try_into().map_err(|_| PathError::InvalidEscape)
}
