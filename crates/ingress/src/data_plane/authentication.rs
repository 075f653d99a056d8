//! The filters that authenticate a request: basic authentication, and `auth-url`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use daemon::keyed_limiter::Limits;
use http::header::{self, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{HeaderMap, Response, StatusCode};

use super::filters::admits_source;
use super::headers;
use super::pool::{BackendRequest, PooledBody};
use super::proxy::{Exchange, Reply};
use super::request_body::RequestBody;
use crate::routing::backend::Backend;
use crate::routing::filter::{AuthServer, ExternalAuth, Filter, HeaderEdit};
use crate::routing::htpasswd::Htpasswd;
use crate::routing::transport::Transport;
use crate::routing::{RouteQuery, RoutingTable, Rule, path};

/// Limits the CPU time of password hashes, and shares it fairly between namespaces.
pub(super) const PASSWORD_CHECK_LIMITS: Limits =
    Limits { running: 2, running_per_key: 1, waiting_per_key: 63, wait: Duration::from_secs(60) };

/// Marks a request to an outside authentication server with the cluster's ID. A load balancer or NAT
/// may lead it back here, where any tenant could answer it.
const OUTSIDE_REQUEST_HEADER: &str = "x-ironclad-auth-from";

const UNAUTHORIZED: Reply = Reply::new(StatusCode::UNAUTHORIZED, "authentication is required");

/// Why an authentication server has given no verdict.
#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error("its path is invalid")]
    InvalidTarget,
    #[error(
        "no rule of the host's namespace names its path, without access control and \
         rewrites. Name a Service instead"
    )]
    NoRoute,
    #[error(
        "its name has no public address outside the cluster. Name a Service instead, or add the \
         namespace that serves it to ingress.auth_namespaces"
    )]
    NotPublic,
    #[error(transparent)]
    Backend(#[from] super::pool::BackendError),
    #[error("it has responded with {0}")]
    Status(StatusCode),
}

impl Exchange<'_> {
    /// Returns whether this is the cluster's own request to an outside authentication server.
    pub(super) fn is_returned_auth_request(&self, table: &RoutingTable) -> bool {
        let mut senders = self.head.headers.get_all(OUTSIDE_REQUEST_HEADER).iter();
        senders.any(|sender| sender.as_bytes() == table.cluster_id.as_bytes())
    }

    /// Specified by RFC 7617.
    pub(super) async fn check_password(
        &mut self,
        users: &Arc<Htpasswd>,
        challenge: &HeaderValue,
        namespace: &Arc<str>,
    ) -> Result<(), Reply> {
        let credentials = self.head.headers.get(header::AUTHORIZATION).and_then(|value| {
            let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
            BASE64_STANDARD
                .decode(encoded.trim())
                .ok()
                .filter(|_| scheme.eq_ignore_ascii_case("basic"))
        });

        if let Some(credentials) = credentials {
            if users.is_verified(&credentials) {
                return Ok(());
            }

            let plane = &self.connection.worker.plane;
            let busy =
                Reply::new(StatusCode::TOO_MANY_REQUESTS, "too many passwords are being checked");
            let permits = plane.password_checks.acquire(namespace).await.map_err(|_| busy)?;
            let users = users.clone();
            let verifying = plane.ctx.tasks.spawn_blocking(move || {
                let _permits = permits;
                users.verify(&credentials)
            });
            if verifying.await.unwrap_or(false) {
                return Ok(());
            }
        }

        self.response_edits.push(HeaderEdit::Set(header::WWW_AUTHENTICATE, challenge.clone()));
        Err(UNAUTHORIZED)
    }

    /// Passes the request on if the server responds with 2xx. Anything but 401 and 403 is an error.
    pub(super) async fn ask_auth_server(
        &mut self,
        auth: &ExternalAuth,
        rule: &Rule,
    ) -> Result<(), Reply> {
        let response = self.send_auth_request(auth, rule).await.map_err(|error| {
            tracing::info!(ingress = &*rule.route.origin.key, %error, "failed to ask the auth-url");
            let text = match error {
                AuthError::NoRoute | AuthError::NotPublic => {
                    "the auth-url is not allowed; see the controller's log"
                }
                _ => "the authentication server is unavailable",
            };
            Reply::new(StatusCode::INTERNAL_SERVER_ERROR, text)
        })?;
        let copies = |name: &HeaderName| {
            let values = response.headers().get_all(name).iter();
            Vec::from_iter(values.map(|value| HeaderEdit::Append(name.clone(), value.clone())))
        };
        let edits = if auth.always_sets_cookies {
            &mut self.response_edits
        } else {
            &mut self.success_edits
        };
        edits.extend(copies(&header::SET_COOKIE));

        match (response.status(), &auth.sign_in) {
            (StatusCode::FORBIDDEN, _) => {
                Err(Reply::new(StatusCode::FORBIDDEN, "access is denied"))
            }
            (StatusCode::UNAUTHORIZED, None) => {
                self.response_edits.extend(copies(&header::WWW_AUTHENTICATE));
                Err(UNAUTHORIZED)
            }
            (StatusCode::UNAUTHORIZED, Some(sign_in)) => {
                Err(self.redirect(StatusCode::FOUND, self.render(sign_in, rule)))
            }
            _ => {
                for name in &auth.response_headers {
                    headers::remove_all_spellings(&mut self.head.headers, name);
                    self.request_edits.extend(copies(name));
                }
                Ok(())
            }
        }
    }

    fn original_url(&self) -> String {
        headers::url(self.origin.is_https, self.host, self.origin.port(), self.target.as_str())
    }

    async fn send_auth_request(
        &self,
        auth: &ExternalAuth,
        rule: &Rule,
    ) -> Result<Response<PooledBody>, AuthError> {
        let target: PathAndQuery =
            self.render(&auth.target, rule).try_into().map_err(|_| AuthError::InvalidTarget)?;
        let table = self.connection.worker.plane.table.load_full();
        let query = RouteQuery {
            host: self.host,
            path: target.path(),
            query: target.query().unwrap_or_default(),
            method: &auth.method,
            headers: &self.head.headers,
            only_namespace: Some(&rule.route.origin.namespace),
        };

        let mut headers = self.backend_headers(None);
        let (backend, host) = match &auth.server {
            AuthServer::Service(backend, host) => (backend.clone(), host.clone()),
            AuthServer::SameHost => {
                let backend = self.own_backend(&table, query, rule).ok_or(AuthError::NoRoute)?;
                (backend, self.origin.authority.clone())
            }
            AuthServer::Named(named) => {
                self.named_backend(&table, named, query, rule, &mut headers).await?
            }
        };

        headers.insert(header::HOST, host);
        for name in [header::CONTENT_LENGTH, header::EXPECT] {
            headers.remove(name);
        }
        for (name, value) in [
            ("x-original-url", self.original_url().as_str()),
            ("x-original-uri", self.target.as_str()),
            ("x-original-method", self.head.method.as_str()),
            ("x-forwarded-uri", self.target.as_str()),
            ("x-forwarded-method", self.head.method.as_str()),
            ("x-auth-request-redirect", self.target.as_str()),
        ] {
            headers.insert(name, value.parse().map_err(|_| AuthError::InvalidTarget)?);
        }

        for template in &auth.request_headers {
            headers::remove_other_spellings(&mut headers, &template.name);
            headers::apply_edits(&[self.render_header(template, rule)], &mut headers);
        }

        let request = BackendRequest {
            method: &auth.method,
            target,
            headers: &|| headers.clone(),
            body: RequestBody::EMPTY,
            is_upgrade: false,
            transport: &Transport::default(),
            timeouts: rule.route.timeouts,
            affinity: None,
        };
        let (response, _) = self.connection.worker.pool.send(&backend, &request).await?;
        match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Ok(response),
            status if status.is_success() => Ok(response),
            status => Err(AuthError::Status(status)),
        }
    }

    /// Resolves a host name through the routes of a trusted namespace, or else to addresses on the
    /// internet. A tenant thus reaches nothing that any client could not, and answers for no other.
    async fn named_backend(
        &self,
        table: &RoutingTable,
        named: &Backend,
        query: RouteQuery<'_>,
        rule: &Rule,
        headers: &mut HeaderMap,
    ) -> Result<(Backend, HeaderValue), AuthError> {
        let (host, port) = named.external.as_ref().ok_or(AuthError::NotPublic)?;
        let is_default_port = [80, 443].contains(port);
        let authority = if is_default_port { host.clone() } else { format!("{host}:{port}") };
        let authority = authority.parse().map_err(|_| AuthError::NotPublic)?;

        let query = RouteQuery { host, only_namespace: None, ..query };
        if is_default_port
            && let Some(namespace) = table.auth_namespace(query, &rule.route.origin.namespace)
        {
            let query = RouteQuery { only_namespace: Some(namespace), ..query };
            let backend = self.own_backend(table, query, rule).ok_or(AuthError::NoRoute)?;
            return Ok((backend, authority));
        }

        let resolved = self.connection.worker.pool.endpoints(named).await?;
        let is_outside = |ip: IpAddr| is_global(ip) && !table.is_cluster_address(ip);
        let outside = resolved.iter().filter(|endpoint| is_outside(endpoint.address.ip()));
        let backend =
            Backend { endpoints: outside.copied().collect(), external: None, ..named.clone() };
        if backend.endpoints.is_empty() {
            return Err(AuthError::NotPublic);
        }

        let cluster = table.cluster_id.parse().map_err(|_| AuthError::NotPublic)?;
        headers.insert(OUTSIDE_REQUEST_HEADER, cluster);
        Ok((backend, authority))
    }

    /// Returns the backend that the table has for `query`, unless its filters would matter.
    fn own_backend(
        &self,
        table: &RoutingTable,
        query: RouteQuery<'_>,
        asking: &Rule,
    ) -> Option<Backend> {
        if path::normalize(query.path).ok()? != query.path {
            return None;
        }

        let rule = table.auth_rule(query)?;
        let chosen = rule.route.choose_backend()?;
        let is_passed_on = |filter: &Filter| admits_source(filter, self.origin.client);

        let passed = asking.scope.client_auth.as_ref().map(Arc::as_ptr);
        let is_open = rule
            .scope
            .client_auth
            .as_ref()
            .is_none_or(|client_auth| Some(Arc::as_ptr(client_auth)) == passed);
        let mut filters = rule.route.filters.iter().chain(&chosen.filters);
        (is_open && filters.all(is_passed_on)).then(|| chosen.backend.clone())
    }
}

/// Returns whether an address belongs to the internet, and not to a private network.
pub(crate) fn is_global(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            let is_reserved = matches!(
                ip.octets(),
                [0 | 224.., ..] | [100, 64..128, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            !(is_reserved || ip.is_private() || ip.is_loopback() || ip.is_link_local())
        }
        IpAddr::V6(ip) => (0x2000..0x4000).contains(&ip.segments()[0]),
    }
}
