//! Filters: the steps that can answer, reject or change a request on its way to a backend.
//! Annotations and the Gateway API's filters both compile to these.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use ipnet::IpNet;

use super::backend::Backend;
use super::header_rules::HeaderTemplate;
use super::htpasswd::Htpasswd;
use super::template::Template;

#[derive(Clone)]
pub(crate) enum Filter {
    /// Responds with this status and text.
    Reject(StatusCode, &'static str),
    /// Responds with 403 unless the client is in one of these CIDRs.
    AllowSources(Vec<IpNet>),
    /// Responds with 403 if the client is in one of these CIDRs.
    DenySources(Vec<IpNet>),
    RateLimit(RateLimit),
    /// Responds with 429 to a client outside `exempt` that has so many requests in progress.
    ConcurrencyLimit {
        requests: u32,
        exempt: Vec<IpNet>,
    },
    /// Responds with 413 to a body of more than so many bytes.
    BodyLimit(u64),
    Cors(Cors),
    NginxCors(NginxCors),
    /// Passes a request on as soon as one of these filters does, like nginx's `satisfy any`.
    AnyOf(Vec<Self>),
    BasicAuth {
        users: Arc<Htpasswd>,
        /// The value of `WWW-Authenticate`.
        challenge: HeaderValue,
    },
    ExternalAuth(ExternalAuth),
    /// Redirects to a changed form of the request's URL.
    Redirect(Redirect),
    /// Redirects to another URL.
    RedirectTo(StatusCode, Template),
    /// Redirects to another URL, to which it adds the request's query.
    RedirectWithQuery(StatusCode, Template),
    RewritePath(PathRewrite),
    RequestHeaders(Vec<HeaderEdit>),
    RequestHeaderTemplates(Vec<HeaderTemplate>),
    ResponseHeaders(Vec<HeaderEdit>),
    /// Sends a copy of this fraction of the requests to a backend, and ignores its responses.
    Mirror(Backend, f64),
}

/// A limit for each client and object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RateLimit {
    /// The time that one request uses up.
    pub(crate) interval: Duration,
    /// How many requests may arrive at once.
    pub(crate) burst: u32,
    /// The clients without a limit.
    pub(crate) exempt: Vec<IpNet>,
}

/// Cross-origin resource sharing, as the Gateway API specifies it. A `*` in a list allows anything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cors {
    /// Origins, in which `*` may also stand for the first labels of the host.
    pub(crate) origins: Vec<String>,
    pub(crate) methods: Vec<String>,
    pub(crate) headers: Vec<String>,
    pub(crate) exposed_headers: Vec<String>,
    pub(crate) max_age_seconds: u32,
    pub(crate) allows_credentials: bool,
}

/// Cross-origin resource sharing as ingress-nginx does it: every response has the same headers, and
/// every `OPTIONS` request is a preflight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NginxCors {
    /// In lower case. A `*` stands for one label of the host. `None` allows all origins.
    pub(crate) origins: Option<Vec<String>>,
    /// All but `Access-Control-Allow-Origin`.
    pub(crate) headers: Vec<HeaderEdit>,
}

/// Asks another server whether to allow a request, like nginx's `auth_request`.
#[derive(Clone)]
pub(crate) struct ExternalAuth {
    pub(crate) server: AuthServer,
    /// The path and query of the request to the server.
    pub(crate) target: Template,
    pub(crate) method: Method,
    /// Where a client goes after a 401.
    pub(crate) sign_in: Option<Template>,
    /// The headers of the server's response that are added to the request.
    pub(crate) response_headers: Vec<HeaderName>,
    /// Further headers for the server.
    pub(crate) request_headers: Vec<HeaderTemplate>,
    /// Whether the client gets the server's cookies with an error response too.
    pub(crate) always_sets_cookies: bool,
}

#[derive(Clone)]
pub(crate) enum AuthServer {
    /// A Service, with the value for the `Host` header.
    Service(Backend, HeaderValue),
    /// The route that serves the target on the request's own host.
    SameHost,
    /// A host name that a trusted namespace serves, or else a server on the internet. The backend
    /// has the name and the port.
    Named(Backend),
}

/// The parts of the URL to replace. The others stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Redirect {
    pub(crate) status: StatusCode,
    pub(crate) is_https: Option<bool>,
    pub(crate) host: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) path: Option<PathRewrite>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PathRewrite {
    /// Replaces the whole path.
    Full(String),
    /// Replaces the prefix that the rule has matched.
    Prefix(String),
    /// Replaces the whole path, with `$1` to `$9` for the groups that the rule has matched.
    Captures(Template),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeaderEdit {
    Set(HeaderName, HeaderValue),
    Append(HeaderName, HeaderValue),
    Remove(HeaderName),
}

/// Parses the name of a header that a tenant may change. The others delimit messages on connections
/// that tenants share.
pub(crate) fn editable_header(name: &str) -> Option<HeaderName> {
    const FRAMING: [&str; 4] = ["connection", "content-length", "transfer-encoding", "upgrade"];
    name.parse::<HeaderName>().ok().filter(|name| !FRAMING.contains(&name.as_str()))
}

impl Filter {
    /// Returns whether the filter keeps some clients from the backend.
    pub(crate) fn restricts_access(&self) -> bool {
        matches!(
            self,
            Self::Reject(..)
                | Self::AllowSources(_)
                | Self::DenySources(_)
                | Self::BasicAuth { .. }
                | Self::ExternalAuth(_)
                | Self::AnyOf(_)
        )
    }
}

impl Cors {
    pub(crate) fn allows_origin(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| {
            let Some((scheme, suffix)) = allowed.split_once('*') else {
                return allowed.eq_ignore_ascii_case(origin);
            };

            let labels = origin.strip_prefix(scheme).and_then(|rest| rest.strip_suffix(suffix));
            let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            allowed == "*"
                || labels
                    .is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_label_byte))
        })
    }
}

impl NginxCors {
    pub(crate) fn lists_origin(&self, origin: &str) -> bool {
        let origin = origin.to_ascii_lowercase();
        self.origins.iter().flatten().any(|allowed| {
            let Some((scheme, suffix)) = allowed.split_once('*') else { return *allowed == origin };

            let label = origin.strip_prefix(scheme).and_then(|rest| rest.strip_suffix(suffix));
            let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
            label.is_some_and(|label| !label.is_empty() && label.bytes().all(is_label_byte))
        })
    }
}
