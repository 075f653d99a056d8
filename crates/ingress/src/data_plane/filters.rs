//! Applies a route's [`Filter`]s to a request.

use std::net::IpAddr;
use std::time::Duration;

use http::header::{self, HeaderName};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;

use super::headers;
use super::pool::BackendRequest;
use super::proxy::{Exchange, Reply, TOO_LARGE, with_path, with_query};
use super::request_body::RequestBody;
use crate::routing::backend::Backend;
use crate::routing::filter::{Cors, Filter, HeaderEdit, NginxCors, PathRewrite, Redirect};
use crate::routing::path::{self, PathError};
use crate::routing::route::Timeouts;
use crate::routing::transport::Transport;
use crate::routing::{PathMatch, Rule};

/// A request is mirrored only if its body is known to be no larger.
const MIRRORED_BODY_BYTES_MAX: u64 = 64 << 10;

/// Limits both reading the client's body and the mirror's response.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether a filter lets a client in, as far as its address tells.
pub(super) fn admits_source(filter: &Filter, client: IpAddr) -> bool {
    match filter {
        Filter::Reject(..) => false,
        Filter::AllowSources(cidrs) => cidrs.iter().any(|cidr| cidr.contains(&client)),
        Filter::DenySources(cidrs) => !cidrs.iter().any(|cidr| cidr.contains(&client)),
        _ => true,
    }
}

impl Exchange<'_> {
    /// Returns the response of the first filter that does not pass the request on.
    pub(super) async fn apply_filters(
        &mut self,
        filters: &[Filter],
        rule: &Rule,
    ) -> Result<(), Reply> {
        let plane = &self.connection.worker.plane;
        let client = self.origin.client;

        for filter in filters {
            match filter {
                Filter::Reject(status, text) => return Err(Reply::new(*status, text)),
                Filter::AllowSources(_) | Filter::DenySources(_)
                    if admits_source(filter, client) => {}
                Filter::AllowSources(_) | Filter::DenySources(_) => {
                    return Err(Reply::new(StatusCode::FORBIDDEN, "this address is not allowed"));
                }
                Filter::RateLimit(limit) => {
                    if !plane.limits.allow(
                        client,
                        &rule.route.origin.key,
                        limit,
                        plane.ctx.clock.monotonic(),
                    ) {
                        return Err(Reply::new(StatusCode::TOO_MANY_REQUESTS, "too many requests"));
                    }
                }
                Filter::ConcurrencyLimit { exempt, .. }
                    if exempt.iter().any(|cidr| cidr.contains(&client)) => {}
                Filter::ConcurrencyLimit { requests, .. } => {
                    // The connection takes the permit from there, and keeps it until the response ends.
                    let permit =
                        plane.concurrency.acquire(client, &rule.route.origin.key, *requests);
                    let busy = Reply::new(StatusCode::TOO_MANY_REQUESTS, "too many connections");
                    self.head.extensions.insert(permit.ok_or(busy)?);
                }
                Filter::BodyLimit(bytes) => {
                    self.body.limit(*bytes);
                    if self.body.exceeds_limit() {
                        return Err(TOO_LARGE);
                    }
                }

                Filter::Cors(cors) => self.apply_cors(cors)?,
                Filter::NginxCors(cors) => self.apply_nginx_cors(cors)?,
                Filter::AnyOf(checks) => Box::pin(self.pass_any(checks, rule)).await?,
                Filter::BasicAuth { users, challenge } => {
                    self.check_password(users, challenge, &rule.route.origin.namespace).await?
                }
                Filter::ExternalAuth(auth) => self.ask_auth_server(auth, rule).await?,

                Filter::Redirect(redirect) => {
                    let location = self.redirect_location(redirect, rule)?;
                    return Err(self.redirect(redirect.status, location));
                }
                Filter::RedirectTo(status, url) => {
                    return Err(self.redirect(*status, self.render(url, rule)));
                }
                Filter::RedirectWithQuery(status, url) => {
                    let location = with_query(&self.render(url, rule), self.target.query());
                    return Err(self.redirect(*status, location));
                }

                Filter::RewritePath(rewrite) => {
                    let rewritten = with_path(&self.target, &self.rewrite(rewrite, rule)?)?;
                    self.unrewritten_target = Some(std::mem::replace(&mut self.target, rewritten));
                }
                Filter::RequestHeaderTemplates(templates) => {
                    for template in templates {
                        self.request_edits.push(self.render_header(template, rule));
                    }
                    for template in templates {
                        headers::remove_other_spellings(&mut self.head.headers, &template.name);
                    }
                }
                Filter::RequestHeaders(edits) => self.request_edits.extend_from_slice(edits),
                Filter::ResponseHeaders(edits) => self.response_edits.extend_from_slice(edits),
                Filter::Mirror(backend, fraction) if rand::random::<f64>() < *fraction => {
                    self.mirror(backend).await?
                }
                Filter::Mirror(..) => {}
            }
        }
        Ok(())
    }

    /// Passes the request on if one of `checks` does, and otherwise responds as the last one does.
    async fn pass_any(&mut self, checks: &[Filter], rule: &Rule) -> Result<(), Reply> {
        // A client that gets in by another check must not supply the authentication server's headers.
        let auth_headers = checks.iter().flat_map(|check| match check {
            Filter::ExternalAuth(auth) => &auth.response_headers[..],
            _ => &[],
        });
        let auth_headers = Vec::from_iter(auth_headers);

        let earlier_edits = self.response_edits.len();
        let mut rejection = Reply::new(StatusCode::FORBIDDEN, "access is denied");
        for check in checks {
            let challenges = earlier_edits..self.response_edits.len();
            match self.apply_filters(std::slice::from_ref(check), rule).await {
                Err(reply) => rejection = reply,
                Ok(()) => {
                    self.response_edits.drain(challenges);
                    for name in auth_headers {
                        headers::remove_all_spellings(&mut self.head.headers, name);
                    }
                    return Ok(());
                }
            }
        }
        Err(rejection)
    }

    fn rewrite(&self, rewrite: &PathRewrite, rule: &Rule) -> Result<String, PathError> {
        let rewritten = match (rewrite, &rule.path) {
            (PathRewrite::Prefix(new), PathMatch::Prefix(old)) => {
                path::replace_prefix(self.target.path(), old, new)
            }
            (PathRewrite::Prefix(path) | PathRewrite::Full(path), _) => path.clone(),
            (PathRewrite::Captures(template), _) => self.render(template, rule),
        };
        let rewritten =
            if rewritten.starts_with('/') { rewritten } else { format!("/{rewritten}") };

        // `/static(.*)` with the target `/files/$1` must not turn `/static../x` into `/files/../x`.
        let key = path::match_key(rewritten.split('?').next().unwrap_or_default());
        path::lenient_key(&key)?;
        if !rule.route.keeps_raw_path && key.split('/').any(|segment| segment == "..") {
            return Err(PathError::LeavesTarget);
        }
        Ok(rewritten)
    }

    /// Specified by the Gateway API's `HTTPRequestRedirectFilter`.
    fn redirect_location(&self, redirect: &Redirect, rule: &Rule) -> Result<String, PathError> {
        let own_port = self.origin.port().or(self.origin.listener_port);
        let port = redirect.port.or(own_port.filter(|_| redirect.is_https.is_none()));
        let target = match &redirect.path {
            Some(rewrite) => with_path(&self.target, &self.rewrite(rewrite, rule)?)?,
            None => self.target.clone(),
        };

        let host = redirect.host.as_deref().unwrap_or(self.host);
        Ok(headers::url(
            redirect.is_https.unwrap_or(self.origin.is_https),
            host,
            port,
            rule.route.redirect_style.target(&target),
        ))
    }

    /// Answers a preflight request, and lets a browser read the response to any other.
    fn apply_cors(&mut self, cors: &Cors) -> Result<(), Reply> {
        let request = &self.head.headers;
        let Some(origin) = request.get(header::ORIGIN) else { return Ok(()) };
        let method = match self.head.method {
            Method::OPTIONS => request.get(header::ACCESS_CONTROL_REQUEST_METHOD),
            _ => None,
        };

        let any = HeaderValue::from_static("*");
        let is_any = |list: &[String]| list.iter().any(|item| item == "*");
        let list = |allowed: &[String], requested: Option<&HeaderValue>| match is_any(allowed) {
            true => requested.cloned(),
            false if allowed.is_empty() => None,
            false => allowed.join(", ").parse().ok(),
        };

        let mut granted: Vec<(HeaderName, Option<HeaderValue>)> = Vec::new();
        if cors.allows_origin(origin.to_str().unwrap_or_default()) {
            let credentials = cors.allows_credentials.then(|| HeaderValue::from_static("true"));
            granted.extend([
                (header::ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin.clone())),
                (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials),
                (header::ACCESS_CONTROL_EXPOSE_HEADERS, list(&cors.exposed_headers, Some(&any))),
            ]);

            if method.is_some() {
                let headers = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
                granted.extend([
                    (header::ACCESS_CONTROL_ALLOW_METHODS, list(&cors.methods, method)),
                    (header::ACCESS_CONTROL_ALLOW_HEADERS, list(&cors.headers, headers)),
                    (header::ACCESS_CONTROL_MAX_AGE, Some(cors.max_age_seconds.into())),
                ]);
            }
        }

        let edits =
            granted.into_iter().filter_map(|(name, value)| Some(HeaderEdit::Set(name, value?)));
        self.response_edits.extend(edits);
        self.response_edits
            .push(HeaderEdit::Append(header::VARY, HeaderValue::from_static("Origin")));
        method.map_or(Ok(()), |_| Err(Reply::new(StatusCode::NO_CONTENT, "")))
    }

    fn apply_nginx_cors(&mut self, cors: &NginxCors) -> Result<(), Reply> {
        let granted = if cors.origins.is_none() {
            // Browsers send no credentials after a literal `*`, and the defaults rely on that.
            HeaderValue::from_static("*")
        } else {
            self.response_edits
                .push(HeaderEdit::Append(header::VARY, HeaderValue::from_static("Origin")));
            match self.head.headers.get(header::ORIGIN) {
                Some(origin) if cors.lists_origin(origin.to_str().unwrap_or_default()) => {
                    origin.clone()
                }
                _ => return Ok(()),
            }
        };

        self.response_edits.push(HeaderEdit::Set(header::ACCESS_CONTROL_ALLOW_ORIGIN, granted));
        self.response_edits.extend_from_slice(&cors.headers);
        if self.head.method == Method::OPTIONS {
            return Err(Reply::new(StatusCode::NO_CONTENT, ""));
        }
        Ok(())
    }

    /// Sends a copy of the request to `backend` in the background.
    async fn mirror(&mut self, backend: &Backend) -> Result<(), Reply> {
        let worker = self.connection.worker.clone();
        if !self.body.fits(MIRRORED_BODY_BYTES_MAX) {
            return Ok(());
        }

        let collected = tokio::time::timeout(MIRROR_TIMEOUT, self.body.clone().collect()).await;
        let Ok(Ok(collected)) = collected else {
            return Err(Reply::new(StatusCode::BAD_REQUEST, "cannot read the request body"));
        };
        self.body = RequestBody::Buffered(collected.to_bytes());

        let Ok(permit) = worker.plane.mirrored_requests.clone().try_acquire_owned() else {
            return Ok(());
        };
        let backend = backend.clone();
        let method = self.head.method.clone();
        let target = self.target.clone();
        let headers = self.backend_headers(None);
        let body = self.body.clone();

        self.connection.worker.plane.ctx.tasks.spawn(tokio::time::timeout(
            MIRROR_TIMEOUT,
            async move {
                let request = BackendRequest {
                    method: &method,
                    target,
                    headers: &|| headers.clone(),
                    body,
                    is_upgrade: false,
                    transport: &Transport::default(),
                    timeouts: Timeouts::default(),
                    affinity: None,
                };

                // Reading the response lets the connection be reused.
                if let Ok((mut response, _)) = worker.pool.send(&backend, &request).await {
                    while let Some(Ok(_)) = response.body_mut().frame().await {}
                }
                drop(permit);
            },
        ));
        Ok(())
    }
}
