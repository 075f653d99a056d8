//! A route: what happens to the requests or connections that a rule has selected.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::uri::PathAndQuery;

use super::Origin;
use super::backend::Backend;
use super::filter::Filter;
use super::header_rules::ResponseRules;
use super::template::Template;
use super::transport::Transport;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Stands for no timeout, and prevents a deadline from overflowing.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Clone)]
pub(crate) struct Route {
    /// The Ingress or the Gateway API route.
    pub(crate) origin: Arc<Origin>,
    pub(crate) https_redirect: HttpsRedirect,
    pub(crate) redirect_style: RedirectStyle,
    /// Applied in order, before a backend is chosen.
    pub(crate) filters: Arc<[Filter]>,
    pub(crate) backends: Vec<WeightedBackend>,
    /// Whether its `default-backend` stands in for a Service without endpoints.
    pub(crate) is_on_standby: bool,
    pub(crate) timeouts: Timeouts,
    pub(crate) transport: Transport,
    pub(crate) affinity: Option<Arc<Affinity>>,
    pub(crate) response_rules: Option<Arc<ResponseRules>>,
    /// Whether backends get the path as the client sent it.
    pub(crate) keeps_raw_path: bool,
}

/// The form of the URL in a redirect to another scheme or host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RedirectStyle {
    /// ingress-nginx does this unless an Ingress has `preserve-trailing-slash`.
    pub(crate) drops_trailing_slash: bool,
    /// Whether it has the host's HTTPS port even if the client has used port 80.
    pub(crate) names_port: bool,
}

/// When plain HTTP is redirected to HTTPS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpsRedirect {
    Never,
    /// If the host has a certificate, or is declared to use the default one.
    WithCertificate,
    Always,
}

#[derive(Clone)]
pub(crate) struct WeightedBackend {
    pub(crate) weight: u32,
    pub(crate) backend: Backend,
    /// Applied after those of the route.
    pub(crate) filters: Vec<Filter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    /// The longest pause while the request's body is sent. `None` means `response`.
    pub(crate) send: Option<Duration>,
    /// From the last byte of the request to the headers of the response.
    pub(crate) response: Duration,
    /// From the start of the request to the end of the response.
    pub(crate) total: Option<Duration>,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: DEFAULT_CONNECT_TIMEOUT,
            send: None,
            response: DEFAULT_RESPONSE_TIMEOUT,
            total: None,
        }
    }
}

/// What sends related requests to the same endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Affinity {
    Cookie(AffinityCookie),
    /// A consistent hash of this text.
    Hash(Template),
}

/// The cookie that keeps a client on one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AffinityCookie {
    pub(crate) name: String,
    /// Each starts with `; `.
    pub(crate) attributes: String,
    /// `None` for the path of the rule.
    pub(crate) path: Option<String>,
    pub(crate) expires_after: Option<Duration>,
    /// Whether it is `Secure` over plain HTTP too.
    pub(crate) is_always_secure: bool,
    /// Whether a client that has reached a canary stays there.
    pub(crate) pins_canary: bool,
}

impl RedirectStyle {
    /// Returns the path and query for the URL.
    pub(crate) fn target(self, requested: &PathAndQuery) -> &str {
        match requested.as_str().strip_suffix('/') {
            Some(shorter) if self.drops_trailing_slash && requested.query().is_none() => shorter,
            _ => requested.as_str(),
        }
    }
}

impl Route {
    /// Creates a route without filters and backends.
    pub(crate) fn new(origin: Arc<Origin>) -> Self {
        Self {
            origin,
            https_redirect: HttpsRedirect::Never,
            redirect_style: RedirectStyle::default(),
            filters: Arc::default(),
            backends: Vec::new(),
            is_on_standby: false,
            timeouts: Timeouts::default(),
            transport: Transport::default(),
            affinity: None,
            response_rules: None,
            keeps_raw_path: false,
        }
    }

    /// Creates a route that rejects every request.
    pub(crate) fn rejecting(origin: Arc<Origin>, status: StatusCode, text: &'static str) -> Self {
        Self { filters: [Filter::Reject(status, text)].into(), ..Self::new(origin) }
    }

    /// Picks a backend at random, in proportion to the weights.
    pub(crate) fn choose_backend(&self) -> Option<&WeightedBackend> {
        if let [only] = &self.backends[..] {
            return (only.weight > 0).then_some(only);
        }

        let total: u64 = self.backends.iter().map(|weighted| u64::from(weighted.weight)).sum();
        let mut rest = rand::random_range(0..total.max(1));
        self.backends.iter().find(|backend| {
            let is_chosen = rest < u64::from(backend.weight);
            rest = rest.saturating_sub(backend.weight.into());
            is_chosen
        })
    }
}

impl From<Backend> for WeightedBackend {
    fn from(backend: Backend) -> Self {
        Self { weight: 1, backend, filters: Vec::new() }
    }
}
