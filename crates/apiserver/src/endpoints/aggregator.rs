//! The aggregation layer: proxies API groups to the extension API servers that APIServices
//! register.
//!
//! Proxied requests carry the user in `X-Remote-*` headers and authenticate with a front-proxy
//! client certificate. The front-proxy CA is kept in the store, so all API servers share it. As
//! upstream, locally served groups also get APIServices.
//!
//! Upstream: `k8s.io/kube-aggregator`. See
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/configure-aggregation-layer/>.

use std::sync::{Arc, OnceLock};

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;
use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};
use daemon::net::dialer::Dialer;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::{ClientIdentity, ClientTls};
use daemon::{Clock, Context};
use http::header::LOCATION;
use http::request::Parts;
use http::{HeaderName, HeaderValue, StatusCode};
use parking_lot::Mutex;
use tonic::body::Body;

use crate::egress::node_dialer::NodeDialer;
use crate::egress::service_resolver::Backend;
use crate::egress::{service_resolver, webhook};
use crate::endpoints::message::{HttpResponse, full_response};
use crate::endpoints::request_info::{RequestTarget, parse};
use crate::endpoints::streaming::proxy::proxy_request;

pub(crate) mod controller;
mod metrics;

/// The common name of the front-proxy client certificate.
const FRONT_PROXY_CLIENT_NAME: &str = "front-proxy-client";

/// A group and version that an extension API server serves.
#[derive(Debug)]
pub(crate) struct RemoteApiService {
    pub(crate) group: String,
    pub(crate) version: String,
    /// The APIService.
    service: Arc<Value>,
    /// The `resources` from the server's discovery document, or the reason and message of its
    /// unavailability.
    pub(crate) resources: Result<Value, Availability>,
}

/// The reason and message of an APIService's `Available` condition.
#[derive(Debug, Clone)]
pub(crate) struct Availability {
    reason: &'static str,
    message: String,
}

impl Availability {
    fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

/// The aggregation layer's state.
#[derive(Debug)]
pub(crate) struct Aggregator {
    dialer: Arc<NodeDialer>,
    clock: Clock,
    remote: ArcSwap<Vec<Arc<RemoteApiService>>>,
    front_proxy: OnceLock<FrontProxyCerts>,
}

/// Issues the client certificate that authenticates this server to extension API servers.
#[derive(Debug)]
struct FrontProxyCerts {
    ca: CertificateAuthority,
    /// The current certificate and its renewal time in Unix seconds.
    pair: Mutex<Option<(CertKeyPair, i64)>>,
}

impl FrontProxyCerts {
    /// Returns the PEM certificate and key, renewing them at half their lifetime.
    fn identity(&self, now: i64) -> Result<ClientIdentity, ApiError> {
        let mut cached = self.pair.lock();
        let pair = match cached.take() {
            Some((pair, renew_at)) if renew_at > now => {
                *cached = Some((pair.clone(), renew_at));
                pair
            }
            _ => {
                let generated = self.ca.issue(
                    &Subject::client(FRONT_PROXY_CLIENT_NAME, None),
                    now,
                    LEAF_VALIDITY,
                );

                let pair = generated.map_err(|error| ApiError::Internal(error.to_string()))?;
                let half_lifetime_s =
                    i64::try_from(LEAF_VALIDITY.as_secs() / 2).unwrap_or(i64::MAX);
                *cached = Some((pair.clone(), now.saturating_add(half_lifetime_s)));
                pair
            }
        };

        Ok(ClientIdentity { cert: pair.cert, key: pair.key })
    }
}

impl Aggregator {
    /// Creates an aggregator that has no APIServices until its controller runs.
    pub(crate) fn new(dialer: Arc<NodeDialer>, clock: Clock) -> Self {
        Self { dialer, clock, remote: ArcSwap::default(), front_proxy: OnceLock::new() }
    }

    /// Returns all remote APIServices in name order.
    pub(crate) fn remote_services(&self) -> Arc<Vec<Arc<RemoteApiService>>> {
        self.remote.load_full()
    }

    /// Returns the remote APIService that serves a path, if any.
    pub(crate) fn find_for_path(
        &self,
        path: &str,
        target: &RequestTarget,
    ) -> Option<Arc<RemoteApiService>> {
        if self.remote.load().is_empty() {
            return None;
        }

        let openapi_target = path.strip_prefix("/openapi/v3").map(parse);
        let (group, version) = match openapi_target.as_ref().unwrap_or(target) {
            RequestTarget::Version { group, version } => (group, version),
            RequestTarget::Resource(path) => (&path.group, &path.version),
            _ => return None,
        };
        self.find(group, version)
    }

    /// Returns the remote APIService that serves a group and version, if any.
    pub(crate) fn find(&self, group: &str, version: &str) -> Option<Arc<RemoteApiService>> {
        let services = self.remote.load();
        services.iter().find(|remote| remote.group == group && remote.version == version).cloned()
    }
}

/// The URL and TLS settings for one call to an extension API server.
struct ProxyTarget {
    url: String,
    dialer: Dialer,
    tls: ClientTls,
    insecure_skip_verify: bool,
}

impl ProxyTarget {
    fn resolve(aggregator: &Aggregator, service: &Value, path: &str) -> Result<Self, ApiError> {
        let reference = &service["spec"]["service"];
        let spec = &service["spec"];
        let namespace = reference["namespace"].text();
        let name = reference["name"].text();
        let port = reference["port"].as_int().unwrap_or(443);
        let Backend { address, dialer } =
            service_resolver::resolve_service(&aggregator.dialer, namespace, name, port)?;
        let front_proxy = aggregator.front_proxy.get();
        let identity = front_proxy
            .map(|front_proxy| front_proxy.identity(aggregator.clock.now().as_second()))
            .transpose()?;
        let ca = webhook::decode_ca_bundle(spec)
            .map_err(|error| ApiError::Internal(error.to_string()))?;
        let server_name = Some(format!("{name}.{namespace}.svc"));
        let tls = ClientTls { ca, identity, server_name };
        let url = format!("https://{address}{path}");
        let insecure_skip_verify = spec["insecureSkipTLSVerify"].as_bool() == Some(true);

        Ok(Self { url, dialer, tls, insecure_skip_verify })
    }

    fn http_endpoint(&self) -> HttpEndpoint<'_> {
        let url = self.url.as_str();
        let tls = Some(&self.tls);
        HttpEndpoint {
            url,
            dialer: Some(&self.dialer),
            tls,
            insecure_skip_verify: self.insecure_skip_verify,
        }
    }
}

impl RemoteApiService {
    /// Proxies a request on behalf of `user`.
    ///
    /// # Errors
    ///
    /// Returns 503 if the APIService is unavailable.
    pub(crate) async fn proxy(
        &self,
        aggregator: &Aggregator,
        ctx: &Context,
        parts: &Parts,
        body: Body,
        user: &User,
    ) -> Result<HttpResponse, ApiError> {
        if self.resources.is_err() {
            let code = http::StatusCode::SERVICE_UNAVAILABLE;
            return Ok(full_response(code, "text/plain; charset=utf-8", "service unavailable\n"));
        }

        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        let target = ProxyTarget::resolve(aggregator, &self.service, path)?;
        let headers = remote_user_headers(user);
        let response = proxy_request(ctx, parts, body, &target.http_endpoint(), &headers).await?;

        // A client would follow a redirect, and send its credentials along (CVE-2022-3172).
        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            return Ok(full_response(
                StatusCode::BAD_GATEWAY,
                "text/plain; charset=utf-8",
                "the backend attempted to redirect this request, which is not permitted",
            ));
        }

        Ok(response)
    }
}

/// Builds the `X-Remote-*` headers that identify the user.
fn remote_user_headers(user: &User) -> Vec<(HeaderName, HeaderValue)> {
    let mut headers = vec![("x-remote-user".to_owned(), user.name.clone())];
    if !user.uid.is_empty() {
        headers.push(("x-remote-uid".to_owned(), user.uid.clone()));
    }

    headers.extend(user.groups.iter().map(|group| ("x-remote-group".to_owned(), group.clone())));
    for (key, values) in &user.extra {
        let key = percent_encoding::utf8_percent_encode(key, percent_encoding::NON_ALPHANUMERIC);
        let name = format!("x-remote-extra-{key}").to_ascii_lowercase();
        headers.extend(values.iter().map(|value| (name.clone(), value.clone())));
    }

    let header = |(name, value): (String, String)| {
        Some((name.parse().ok()?, HeaderValue::from_str(&value).ok()?))
    };
    headers.into_iter().filter_map(header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxied_request_carries_remote_user_headers() {
        let mut user = User::authenticated("ann", &["dev"]);
        user.extra.insert("example.org/a".into(), vec!["b".into()]);

        let headers = remote_user_headers(&user);
        let lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}={}", value.to_str().unwrap()))
            .collect();
        assert!(lines.contains(&"x-remote-user=ann".to_owned()), "{lines:?}");
        assert!(lines.contains(&"x-remote-group=dev".to_owned()), "{lines:?}");
        assert!(lines.contains(&"x-remote-extra-example%2eorg%2fa=b".to_owned()), "{lines:?}");
    }
}
