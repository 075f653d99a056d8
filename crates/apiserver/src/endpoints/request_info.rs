//! Parses request paths. Upstream: `RequestInfoFactory` in
//! `k8s.io/apiserver/pkg/endpoints/request`.

use std::borrow::Cow;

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
