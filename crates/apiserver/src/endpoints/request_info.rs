//! Derives what a request asks for from its method, URL and headers. Upstream: `RequestInfoFactory`
//! in `k8s.io/apiserver/pkg/endpoints/request`.

use std::borrow::Cow;
use std::sync::Arc;

use apimachinery::Subresource;
use http::{HeaderMap, Method, Uri, header};
use oci_distribution::DistributionPath;

use super::query::Query;
use crate::authorization::rbac::Attributes;

/// What is known about a request before its body is read.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // It is always behind an `Arc`.
pub(crate) enum RequestInfo {
    Rest(RestRequestInfo),
    Grpc(GrpcMethodKind),
}

impl RequestInfo {
    /// Returns the info that the filter chain attached to a request, or parses it if there is none.
    pub(crate) fn for_request<B>(request: &http::Request<B>) -> Arc<Self> {
        if let Some(info) = request.extensions().get::<Arc<Self>>() {
            return info.clone();
        }

        Arc::new(if is_grpc(request.headers()) {
            Self::Grpc(GrpcMethodKind::from_path(request.uri().path()))
        } else {
            Self::Rest(RestRequestInfo::new(request.method(), request.uri()))
        })
    }

    /// Returns whether the request may run indefinitely. Upstream: `BasicLongRunningRequestCheck`.
    pub(crate) fn is_long_running(&self) -> bool {
        match self {
            Self::Rest(RestRequestInfo { target: RequestTarget::Resource(path), verb, .. }) => {
                *verb == Some(Verb::Watch)
                    || StreamingSubresource::parse(&path.subresource).is_some()
            }
            Self::Rest(rest) => rest.distribution_path().is_some_and(DistributionPath::is_transfer),
            Self::Grpc(method) => {
                matches!(method, GrpcMethodKind::ServerStreaming | GrpcMethodKind::ClientStreaming)
            }
        }
    }
}

/// Returns whether a request is a gRPC call.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The classes of gRPC methods that the filters treat differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrpcMethodKind {
    /// One request message, and a response that starts promptly. Unknown methods count as this.
    Unary,
    /// One request message whose field 1 is a list of items.
    Batch,
    /// `Objects.Resources`, which lists the resources.
    Discovery,
    /// `Manifests.Apply`, which finds the resources of its objects as discovery would.
    Apply,
    /// One request message, and a long-running response.
    ServerStreaming,
    /// A long-running stream of request messages.
    ClientStreaming,
    /// Server reflection, which takes a stream of request messages.
    Reflection,
}

impl GrpcMethodKind {
    fn from_path(path: &str) -> Self {
        if path.starts_with("/grpc.reflection.") {
            return Self::Reflection;
        }

        match path.strip_prefix("/ironclad.api.v1.").unwrap_or_default() {
            "Objects/CreateMany" | "Objects/Bind" | "Objects/UpdateStatus" => Self::Batch,
            "Objects/Resources" => Self::Discovery,
            "Manifests/Apply" => Self::Apply,
            "Objects/Watch" | "Manifests/WaitForRollout" | "Node/Logs" | "Images/Pull" => {
                Self::ServerStreaming
            }
            "Node/Exec" | "Node/Attach" | "Node/PortForward" | "Images/Load"
            | "Placement/Answer" | "Volumes/Transfer" | "Blobs/Write" => Self::ClientStreaming,
            "Containers/ReadFiles" => Self::ServerStreaming,
            "Containers/WriteFiles" => Self::ClientStreaming,
            // These calls take as long as copying or deleting the volume's data.
            method if method.starts_with("Volumes/") => Self::ServerStreaming,
            "Blobs/Read" | "Blobs/List" | "ImageSources/Locate" | "ImageSources/Read" => {
                Self::ServerStreaming
            }
            _ => Self::Unary,
        }
    }
}

/// The parsed request line of a REST request.
#[derive(Debug)]
pub(crate) struct RestRequestInfo {
    pub(crate) path: String,
    pub(crate) query: Query,
    pub(crate) target: RequestTarget,
    /// `None` if the target is not a resource, or does not support the HTTP method.
    pub(crate) verb: Option<Verb>,
    authorization_verb: Cow<'static, str>,
}

impl RestRequestInfo {
    pub(crate) fn new(method: &Method, uri: &Uri) -> Self {
        let target = parse(uri.path());
        let query = Query::new(uri.query().unwrap_or_default());

        let resource_path = match &target {
            RequestTarget::Resource(path) => Some(path),
            _ => None,
        };
        let verb = resource_path.and_then(|path| Verb::from_request(method, path, &query));
        let named_verb = match &target {
            RequestTarget::Distribution(path) => Some(path.verb(method)),
            _ => resource_path
                .and_then(|path| authorization_verb(method, path, verb))
                .map(Verb::as_str),
        };
        let authorization_verb =
            named_verb.map_or_else(|| method.as_str().to_ascii_lowercase().into(), Cow::from);

        Self { path: uri.path().to_owned(), query, target, verb, authorization_verb }
    }

    /// Returns the path of a request to the image registry.
    pub(crate) fn distribution_path(&self) -> Option<&DistributionPath> {
        if let RequestTarget::Distribution(path) = &self.target { Some(path) } else { None }
    }

    /// Returns the attributes that the request is authorized with.
    pub(crate) fn attributes(&self) -> Attributes<'_> {
        let verb = &*self.authorization_verb;
        if let Some(DistributionPath::Repository(repository, _)) = self.distribution_path() {
            return crate::image_registry::attributes(verb, &repository.namespace);
        }
        let RequestTarget::Resource(path) = &self.target else {
            return Attributes { verb, path: &self.path, ..Attributes::default() };
        };

        Attributes {
            verb,
            group: &path.group,
            version: &path.version,
            resource: &path.resource,
            subresource: &path.subresource,
            namespace: &path.namespace,
            name: &path.name,
            fields: self.query.get("fieldSelector").unwrap_or_default(),
            labels: self.query.get("labelSelector").unwrap_or_default(),
            path: "",
        }
    }
}

/// Returns the verb to authorize a resource request with. A request without a `verb` gets the
/// nearest one, so that an authorized user sees 405 instead of 403.
fn authorization_verb(method: &Method, path: &ResourcePath, verb: Option<Verb>) -> Option<Verb> {
    let is_read = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    match path.streaming_subresource() {
        Some(StreamingSubresource::Log) => return Some(Verb::Get),
        Some(_) if is_read => return Some(Verb::Get),
        Some(subresource) if subresource.is_interactive() => return Some(Verb::Create),
        _ => {}
    }

    verb.or(match *method {
        Method::HEAD if path.name.is_empty() => Some(Verb::List),
        Method::HEAD => Some(Verb::Get),
        Method::POST => Some(Verb::Create),
        Method::PUT => Some(Verb::Update),
        Method::PATCH => Some(Verb::Patch),
        _ => None,
    })
}

/// An API verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

impl Verb {
    /// Derives the verb from the method, path and query.
    fn from_request(method: &Method, path: &ResourcePath, query: &Query) -> Option<Self> {
        let has_name = !path.name.is_empty();
        Some(match *method {
            Method::GET if path.watch => Self::Watch,
            Method::GET if has_name => Self::Get,
            Method::GET if query.flag("watch") => Self::Watch,
            Method::GET => Self::List,
            Method::POST if !has_name || !path.subresource.is_empty() => Self::Create,
            Method::PUT if has_name => Self::Update,
            Method::PATCH if has_name => Self::Patch,
            Method::DELETE if has_name => Self::Delete,
            Method::DELETE => Self::DeleteCollection,
            _ => return None,
        })
    }

    /// Returns whether a request with this verb has a body.
    pub(crate) fn has_body(self) -> bool {
        !matches!(self, Self::Get | Self::List | Self::Watch)
    }

    /// Returns the verb as RBAC names it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
        }
    }
}

/// A subresource that connects the client to a node agent or a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamingSubresource {
    Log,
    Exec,
    Attach,
    PortForward,
    Proxy,
}

impl StreamingSubresource {
    fn parse(name: &str) -> Option<Self> {
        let all = [Self::Log, Self::Exec, Self::Attach, Self::PortForward, Self::Proxy];
        all.into_iter().find(|streaming| streaming.subresource().as_str() == name)
    }

    pub(crate) fn subresource(self) -> Subresource {
        match self {
            Self::Log => Subresource::Log,
            Self::Exec => Subresource::Exec,
            Self::Attach => Subresource::Attach,
            Self::PortForward => Subresource::PortForward,
            Self::Proxy => Subresource::Proxy,
        }
    }

    /// Returns whether it opens a session in the pod, which needs the `create` verb.
    pub(crate) fn is_interactive(self) -> bool {
        matches!(self, Self::Exec | Self::Attach | Self::PortForward)
    }
}

/// The components of a resource path under `/api` or `/apis`. They are not checked against the
/// catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResourcePath {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) namespace: String,
    /// The plural resource name.
    pub(crate) resource: String,
    pub(crate) name: String,
    pub(crate) subresource: String,
    /// The remainder of the path after a `proxy` subresource.
    pub(crate) proxy_path: String,
    /// Whether the path uses the deprecated `/watch/` prefix.
    pub(crate) watch: bool,
}

impl ResourcePath {
    /// Returns the streaming subresource of a pod, Service or node that the path names, if any.
    pub(crate) fn streaming_subresource(&self) -> Option<StreamingSubresource> {
        let subresource = StreamingSubresource::parse(&self.subresource)?;
        let exists = match self.resource.as_str() {
            "pods" => true,
            "services" | "nodes" => subresource == StreamingSubresource::Proxy,
            _ => false,
        };

        (exists && self.group.is_empty()).then_some(subresource)
    }
}

/// What a request path refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestTarget {
    /// `/api` (legacy) or `/apis`: group discovery.
    Groups { legacy: bool },
    /// `/apis/<group>`
    Group(String),
    /// `/api/v1` or `/apis/<group>/<version>`: resource discovery.
    Version { group: String, version: String },
    /// A collection, an object or a subresource.
    Resource(ResourcePath),
    /// `/v2/`: the image registry.
    Distribution(DistributionPath),
    /// Anything else, such as `/healthz`.
    Other,
}

/// Parses a path without its query string.
pub(crate) fn parse(path: &str) -> RequestTarget {
    let decoded: Vec<Cow<'_, str>> = path
        .split('/')
        .filter(|s| !s.is_empty())
        .map(|s| percent_encoding::percent_decode_str(s).decode_utf8_lossy())
        .collect();

    if path.contains("//") {
        return RequestTarget::Other;
    }

    let parts: Vec<&str> = decoded.iter().map(AsRef::as_ref).collect();
    match parts.as_slice() {
        ["api"] => RequestTarget::Groups { legacy: true },
        ["apis"] => RequestTarget::Groups { legacy: false },
        ["api", version] => {
            RequestTarget::Version { group: String::new(), version: (*version).to_owned() }
        }
        ["apis", group] => RequestTarget::Group((*group).to_owned()),
        ["apis", group, version] => {
            RequestTarget::Version { group: (*group).to_owned(), version: (*version).to_owned() }
        }
        ["api", version, rest @ ..] => parse_resource_path("", version, rest),
        ["apis", group, version, rest @ ..] => parse_resource_path(group, version, rest),
        ["v2", rest @ ..] => RequestTarget::Distribution(DistributionPath::parse(rest)),
        _ => RequestTarget::Other,
    }
}

fn parse_resource_path(group: &str, version: &str, rest: &[&str]) -> RequestTarget {
    let mut path = ResourcePath {
        group: group.to_owned(),
        version: version.to_owned(),
        ..ResourcePath::default()
    };

    let rest = match rest {
        ["watch", rest @ ..] if !rest.is_empty() => {
            path.watch = true;
            rest
        }
        rest => rest,
    };

    // `/namespaces/x/pods` refers to pods, but `/namespaces/x/finalize` to a subresource of the
    // namespace.
    let rest = match rest {
        ["namespaces", namespace, resource, ..] if !matches!(*resource, "status" | "finalize") => {
            path.namespace = (*namespace).to_owned();
            &rest[2..]
        }
        rest => rest,
    };

    let mut parts = rest.iter().map(ToString::to_string);
    path.resource = parts.next().unwrap_or_default();
    path.name = parts.next().unwrap_or_default();
    path.subresource = parts.next().unwrap_or_default();
    path.proxy_path = parts.collect::<Vec<_>>().join("/");

    if path.resource == "namespaces" && path.namespace.is_empty() {
        path.namespace.clone_from(&path.name);
    }
    if !path.proxy_path.is_empty() && path.subresource != "proxy" {
        return RequestTarget::Other;
    }

    RequestTarget::Resource(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(path: &str) -> String {
        match parse(path) {
            RequestTarget::Resource(p) => format!(
                "{}/{} ns={} {} {} {} {}{}",
                p.group,
                p.version,
                p.namespace,
                p.resource,
                p.name,
                p.subresource,
                p.proxy_path,
                if p.watch { "watch" } else { "" }
            ),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn requests_are_authorized_with_upstream_verbs() {
        for (method, uri, expected) in [
            (Method::GET, "/api/v1/pods?watch=1", "watch"),
            (Method::GET, "/api/v1/nodes/n?watch=1", "get"),
            (Method::HEAD, "/api/v1/pods", "list"),
            (Method::POST, "/api/v1/nodes/n", "create"),
            (Method::DELETE, "/api/v1/nodes", "deletecollection"),
            (Method::POST, "/api/v1/namespaces/a/pods/p/log", "get"),
            (Method::PUT, "/api/v1/namespaces/a/pods/p/exec", "create"),
            (Method::GET, "/api/v1/watch/nodes/n/proxy", "get"),
            (Method::PUT, "/api/v1/nodes/n/proxy/x", "update"),
            (Method::POST, "/healthz", "post"),
        ] {
            let info = RestRequestInfo::new(&method, &uri.parse().unwrap());
            assert_eq!(info.attributes().verb, expected, "{method} {uri}");
        }
    }

    #[test]
    fn paths_are_parsed_like_upstream() {
        for (path, expected) in [
            ("/api/v1/pods", "/v1 ns= pods   "),
            ("/api/v1/namespaces/a/pods/p/log", "/v1 ns=a pods p log "),
            ("/api/v1/namespaces/a", "/v1 ns=a namespaces a  "),
            ("/api/v1/namespaces/a/finalize", "/v1 ns=a namespaces a finalize "),
            ("/apis/apps/v1/namespaces/a/deployments", "apps/v1 ns=a deployments   "),
            ("/api/v1/watch/pods", "/v1 ns= pods   watch"),
            ("/api/v1/nodes/n/proxy/stats/summary", "/v1 ns= nodes n proxy stats/summary"),
            ("/api/v1/namespaces/a/pods/p/log/x", "Other"),
            ("/apis/apps", "Group(\"apps\")"),
            ("/version", "Other"),
            ("/api/v1/namespaces/a//pods", "Other"),
        ] {
            assert_eq!(describe(path), expected, "{path}");
        }
    }
}
