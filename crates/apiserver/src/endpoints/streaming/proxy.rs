//! The `proxy` subresource of pods, Services and nodes, and the HTTP reverse proxy that the
//! aggregator shares.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::Bytes;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use futures::TryStreamExt as _;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use stream_protocols::upgrade;
use tokio_util::sync::CancellationToken;
use tonic::body::Body as HttpBody;
use wire::apiserver::system_logs_client::SystemLogsClient;
use wire::apiserver::{StatsRequest, SystemLogRequest};

use super::session::spawn_session;
use crate::egress::node_client::{NodeConnections, agent_error};
use crate::egress::node_dialer::NodeDialer;
use crate::egress::service_resolver::{self, Backend, is_finished, items_at, join_host_port};
use crate::endpoints::message::{HttpResponse, full_response};
use crate::endpoints::query::Query;
use crate::request::Request;
use crate::storage::Storage;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Hop-by-hop headers, which a proxy must not forward (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Proxies a request to a pod, a Service endpoint or a node agent.
pub(crate) async fn serve_proxy(
    storage: &Storage,
    nodes: &NodeConnections,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: HttpBody,
    request: &Request,
) -> Result<HttpResponse, ApiError> {
    let namespaced = request.resource.namespaced;
    let is_read = matches!(parts.method, Method::GET | Method::HEAD);
    // The path has 7 segments up to `proxy` for a namespaced resource, and 5 for a node.
    let proxy_path = match path_remainder(parts.uri.path(), if namespaced { 7 } else { 5 }) {
        // Redirect to add the trailing slash, without which relative links break.
        None if is_read => return Ok(redirect_with_slash(&parts.uri)),
        proxy_path => proxy_path.unwrap_or_default(),
    };

    if request.resource.plural == "nodes" {
        if proxy_path == "logs" {
            return Ok(redirect_with_slash(&parts.uri));
        }

        let query = Query::new(parts.uri.query().unwrap_or_default());
        return proxy_to_node(nodes, request, proxy_path, query.flag("only_cpu_and_memory")).await;
    }

    let ProxyName { scheme, name, port } = split_scheme_name_port(&request.name)?;
    let entry = storage.get_consistent(&request.resource, &request.namespace, name).await?;
    let not_found =
        || ApiError::NotFound { resource: request.resource.resource_name(), name: name.to_owned() };
    let object = entry.ok_or_else(not_found)?.parse();

    let Backend { address, dialer } = if request.resource.plural == "pods" {
        Backend::in_pod(&nodes.dialer, &object, pod_address(&object, port)?)
    } else {
        service_backend(storage, &nodes.dialer, &object, port)?
    };

    let query = parts.uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    let url = format!("{scheme}://{address}/{proxy_path}{query}");
    let prefix =
        parts.uri.path().strip_suffix(proxy_path).unwrap_or_default().trim_end_matches('/');

    // Pods usually have self-signed certificates, so they are not verified.
    let tls = ClientTls { ca: String::new(), identity: None, server_name: None };
    let backend = HttpEndpoint {
        url: &url,
        dialer: Some(&dialer),
        tls: Some(&tls),
        insecure_skip_verify: true,
    };
    let response = proxy_request(ctx, parts, body, &backend, &[]).await?;

    rewrite_response(response, &format!("{scheme}://{address}"), prefix).await
}

/// Returns the undecoded remainder of `path` after `count` segments, or `None` if no slash follows
/// them.
fn path_remainder(path: &str, count: usize) -> Option<&str> {
    path.splitn(count + 2, '/').nth(count + 1)
}

fn redirect_with_slash(uri: &Uri) -> HttpResponse {
    let query = uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    let mut response = full_response(StatusCode::MOVED_PERMANENTLY, "text/plain", "");
    if let Ok(value) = HeaderValue::from_str(&format!("{}/{query}", uri.path())) {
        response.headers_mut().insert(header::LOCATION, value);
    }

    response
}

/// The parts of the object name in a proxy request.
#[derive(Debug)]
struct ProxyName<'a> {
    /// `http` or `https`.
    scheme: &'a str,
    name: &'a str,
    /// A port name or number; empty if none was given.
    port: &'a str,
}

/// Splits `name`, `name:port` or `scheme:name:port` into scheme, name and port.
fn split_scheme_name_port(text: &str) -> Result<ProxyName<'_>, ApiError> {
    match text.split(':').collect::<Vec<_>>().as_slice() {
        [name] => Ok(ProxyName { scheme: "http", name, port: "" }),
        [name, port] | ["", name, port] => Ok(ProxyName { scheme: "http", name, port }),
        [scheme @ ("http" | "https"), name, port] => Ok(ProxyName { scheme, name, port }),
        _ => Err(ApiError::BadRequest(format!("invalid name {text:?}"))),
    }
}

/// The HTML attributes that contain URLs.
const URL_ATTRIBUTES: [&str; 8] =
    [" href=", " src=", " action=", " formaction=", " cite=", " data=", " poster=", " background="];

/// Maximum size of an HTML page whose links are rewritten.
const MAX_REWRITTEN_PAGE_BYTES: usize = 16 << 20;

/// Rewrites root-relative links and redirects to the backend's own `origin` so that they go through
/// the proxy, as upstream does.
async fn rewrite_response(
    response: HttpResponse,
    origin: &str,
    prefix: &str,
) -> Result<HttpResponse, ApiError> {
    let (mut head, body) = response.into_parts();
    let text = |value: &HeaderValue| value.to_str().unwrap_or_default().to_owned();
    let strip_origin =
        |location_url| str::strip_prefix(location_url, origin).filter(|path| path.starts_with('/'));
    let location = head.headers.get(header::LOCATION).map(text);

    if let Some(location_url) = &location
        && let Ok(location_url) = HeaderValue::from_str(&rewrite_url(
            strip_origin(location_url).unwrap_or(location_url),
            prefix,
        ))
    {
        head.headers.insert(header::LOCATION, location_url);
    }

    let content_type = head.headers.get(header::CONTENT_TYPE).map(text).unwrap_or_default();
    if !content_type.starts_with("text/html") || head.headers.contains_key(header::CONTENT_ENCODING)
    {
        return Ok(http::Response::from_parts(head, body));
    }

    let page = Limited::new(body, MAX_REWRITTEN_PAGE_BYTES).collect().await;
    let page = page.map_err(|error| {
        ApiError::Unavailable(format!("failed to read the proxied page: {error}"))
    })?;
    let page = rewrite_html(&String::from_utf8_lossy(&page.to_bytes()), prefix);

    head.headers.insert(header::CONTENT_LENGTH, page.len().into());
    Ok(http::Response::from_parts(head, HttpBody::new(Full::new(Bytes::from(page)))))
}

/// Prepends `prefix` to a root-relative URL.
fn rewrite_url(address: &str, prefix: &str) -> String {
    let is_root_relative = address.starts_with('/') && !address.starts_with("//");
    if is_root_relative && !address.starts_with(prefix) {
        return format!("{prefix}{address}");
    }
    address.to_owned()
}

/// Prepends `prefix` to every root-relative link in an HTML page.
fn rewrite_html(page: &str, prefix: &str) -> String {
    let mut out = String::with_capacity(page.len() + 256);
    let mut rest = page;
    let next_attribute_end = |rest: &str| {
        let mut ends = rest.match_indices('=').map(|(offset, _)| offset + 1);
        ends.find(|end| URL_ATTRIBUTES.iter().any(|name| rest[..*end].ends_with(name)))
    };

    while let Some(offset) = next_attribute_end(rest) {
        let quote = rest[offset..].chars().next().filter(|c| matches!(c, '"' | '\''));
        let url_start = offset + usize::from(quote.is_some());
        let end =
            rest[url_start..].find(|c| Some(c) == quote || (quote.is_none() && " >".contains(c)));
        let end = url_start + end.unwrap_or(rest.len() - url_start);
        out.push_str(&rest[..url_start]);
        out.push_str(&rewrite_url(&rest[url_start..end], prefix));
        rest = &rest[end..];
    }

    out.push_str(rest);
    out
}

/// Returns whether the proxy may connect to `ip`. Rejecting loopback and link-local addresses
/// prevents server-side request forgery by users who can write a pod's status or a Service.
fn is_proxyable_ip(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        ip if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() => false,
        IpAddr::V4(ip) => !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    }
}

/// Returns a random ready pod of a Service.
///
/// An editor of the namespace can put any address into an ExternalName Service or into Endpoints.
/// Only the IPs of that namespace's pods are used, which an editor cannot choose. Upstream:
/// `isValidAddress` in `pkg/registry/core/service/storage`.
fn service_backend(
    storage: &Storage,
    dialer: &Arc<NodeDialer>,
    service: &Value,
    port: &str,
) -> Result<Backend, ApiError> {
    let namespace = apimachinery::meta::namespace(service);
    let pod_backend = |endpoint: &service_resolver::Endpoint| {
        let pod = endpoint.pod(&storage.cache, namespace)?;
        let is_proxyable = endpoint.ip.parse().is_ok_and(is_proxyable_ip);
        is_proxyable.then(|| Backend::in_pod(dialer, &pod, endpoint.address()))
    };

    // Upstream reports a missing Endpoints object as a missing Service.
    let name = apimachinery::meta::name(service);
    let endpoints = service_resolver::ready_endpoints(&storage.cache, service, port);
    let legacy_endpoints = storage.resource_cache(&storage.resource("", "v1", "endpoints"));
    if !endpoints.as_ref().is_ok_and(|ready| !ready.is_empty())
        && port.parse::<u16>().is_err()
        && legacy_endpoints.get(&format!("{namespace}/{name}")).is_none()
    {
        let resource = apimachinery::error::ResourceName::new("", "services");
        return Err(ApiError::NotFound { resource, name: name.to_owned() });
    }

    endpoints?.iter().find_map(pod_backend).ok_or_else(|| service_resolver::no_endpoints(name))
}

fn pod_address(pod: &Value, port: &str) -> Result<String, ApiError> {
    if is_finished(pod) {
        return Err(ApiError::BadRequest("cannot proxy to a pod that has finished".to_owned()));
    }

    let ip = pod.str_at(&["status", "podIP"]).filter(|ip| ip.parse().is_ok_and(is_proxyable_ip));
    let ip = ip.ok_or_else(|| ApiError::BadRequest("address not allowed".to_owned()))?;
    let ports: Vec<&Value> = items_at(pod, &["spec", "containers"])
        .iter()
        .flat_map(|c| items_at(c, &["ports"]))
        .collect();

    let port = match port {
        "" => ports.first().and_then(|p| p.int_at(&["containerPort"])).unwrap_or(80),
        text => {
            let named = ports.iter().find(|p| p.str_at(&["name"]) == Some(text));
            let named = named.and_then(|p| p.int_at(&["containerPort"]));
            named.or_else(|| text.parse::<u16>().ok().map(i64::from)).ok_or_else(|| {
                ApiError::BadRequest(format!(
                    "no port {text:?} in pod {}",
                    apimachinery::meta::name(pod)
                ))
            })?
        }
    };

    Ok(join_host_port(ip, port))
}

/// Proxies one request, and relays the connection if both sides agree on an upgrade.
/// `trusted_headers` are added after the client's identity headers are stripped.
///
/// # Errors
///
/// Returns 503 if the backend is unreachable.
pub(crate) async fn proxy_request(
    ctx: &daemon::Context,
    parts: &Parts,
    body: HttpBody,
    backend: &HttpEndpoint<'_>,
    trusted_headers: &[(HeaderName, HeaderValue)],
) -> Result<HttpResponse, ApiError> {
    let unreachable = |error: &dyn std::fmt::Display| {
        ApiError::Unavailable(format!("error trying to reach service: {error:#}"))
    };
    let connect = tokio::time::timeout(CONNECT_TIMEOUT, backend.connect()).await;
    let stream = connect
        .map_err(|_| unreachable(&format!("dial {}: i/o timeout", backend.url)))?
        .map_err(|error| unreachable(&error))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(&error))?;

    ctx.tasks.spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "proxied connection failed");
        }
    });

    let backend_uri: Uri =
        backend.url.parse().map_err(|_| ApiError::BadRequest("invalid path".into()))?;
    let mut outgoing = http::Request::new(body);
    *outgoing.method_mut() = parts.method.clone();

    let path = backend_uri.path_and_query().map_or("/", |path| path.as_str());
    *outgoing.uri_mut() = path.parse().map_err(|_| ApiError::BadRequest("invalid path".into()))?;
    outgoing.headers_mut().clone_from(&parts.headers);

    let headers = outgoing.headers_mut();
    HOP_BY_HOP.iter().for_each(|name| drop(headers.remove(*name)));

    // The backend must not see the caller's credentials, and the caller must not be able to assert
    // an identity.
    headers.remove(header::AUTHORIZATION);
    let is_identity_header = |name: &&HeaderName| {
        ["x-remote-", "impersonate-"].iter().any(|prefix| name.as_str().starts_with(prefix))
    };
    let spoofed: Vec<HeaderName> = headers.keys().filter(is_identity_header).cloned().collect();

    spoofed.iter().for_each(|name| drop(headers.remove(name)));

    // Request an uncompressed response, so that links can be rewritten.
    headers.remove(header::ACCEPT_ENCODING);
    let authority = backend_uri.authority().map_or("", |authority| authority.as_str());
    let overrides = [
        (header::HOST, authority),
        (HeaderName::from_static("x-forwarded-uri"), parts.uri.path()),
        (HeaderName::from_static("x-forwarded-proto"), "https"),
    ];

    for (name, value) in overrides {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    }

    for (name, value) in trusted_headers {
        headers.append(name, value.clone());
    }
    if let Some(protocol) = parts.headers.get(header::UPGRADE) {
        set_upgrade_headers(headers, protocol.clone());
    }

    let mut response = sender.send_request(outgoing).await.map_err(|error| unreachable(&error))?;
    let protocol = response.headers().get(header::UPGRADE).cloned();
    let upgraded_protocol =
        protocol.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);

    if let Some(client) =
        parts.extensions.get::<OnUpgrade>().filter(|_| upgraded_protocol.is_some())
    {
        let server = hyper::upgrade::on(&mut response);
        spawn_session(ctx, &parts.extensions, relay(client.clone(), server, ctx.shutdown.clone()));
    }

    let (mut head, body) = response.into_parts();
    HOP_BY_HOP.iter().for_each(|name| drop(head.headers.remove(*name)));

    if let Some(protocol) = upgraded_protocol {
        set_upgrade_headers(&mut head.headers, protocol);
    }

    Ok(http::Response::from_parts(head, HttpBody::new(body)))
}

fn set_upgrade_headers(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Copies bytes in both directions until the connection closes or the server shuts down.
async fn relay(client: OnUpgrade, server: OnUpgrade, shutdown: CancellationToken) {
    let Some(mut client) = upgrade::wait_for_upgrade(client).await else { return };
    let Some(mut server) = upgrade::wait_for_upgrade(server).await else { return };
    tokio::select! {
        _ended = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
        () = shutdown.cancelled() => {}
    }
}

/// Serves `nodes/proxy` from the node agent's stats, metrics and log files.
async fn proxy_to_node(
    nodes: &NodeConnections,
    request: &Request,
    proxy_path: &str,
    only_cpu_and_memory: bool,
) -> Result<HttpResponse, ApiError> {
    let node = split_scheme_name_port(&request.name)?.name;
    let result = if let Some(path) = proxy_path.strip_prefix("logs/") {
        read_system_log(nodes.dedicated_channel(node)?, path).await
    } else {
        let page = proxy_path.trim_matches('/').to_owned();
        let stats_request = StatsRequest { page, node: node.to_owned(), only_cpu_and_memory };
        let reply =
            nodes.shared_client(node)?.stats(stats_request).await.map(tonic::Response::into_inner);
        reply.map(|reply| node_response(&reply.content_type, HttpBody::new(Full::new(reply.body))))
    };

    result.or_else(|status| {
        let reason = status.message();
        let code = match status.code() {
            tonic::Code::NotFound => StatusCode::NOT_FOUND,
            tonic::Code::Unimplemented => StatusCode::METHOD_NOT_ALLOWED,
            tonic::Code::Unavailable => {
                return Err(ApiError::Unavailable(format!(
                    "error trying to reach service: {reason}"
                )));
            }
            _ => return Err(agent_error(&status)),
        };
        Ok(full_response(code, "text/plain", format!("{reason}\n")))
    })
}

/// Streams a file or a directory index from a node's `/var/log`.
async fn read_system_log(
    agent: daemon::Channel,
    path: &str,
) -> Result<HttpResponse, tonic::Status> {
    let request = SystemLogRequest { path: path.to_owned() };
    let mut chunks = SystemLogsClient::new(agent).read(request).await?.into_inner();
    let first = chunks.message().await?.unwrap_or_default();

    let body = StreamBody::new(chunks.map_ok(|chunk| Frame::data(chunk.data)));
    Ok(node_response(&first.content_type, HttpBody::new(body)))
}

fn node_response(content_type: &str, body: HttpBody) -> HttpResponse {
    let mut response = HttpResponse::new(body);
    if let Ok(content_type) = HeaderValue::from_str(content_type) {
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    }

    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn proxy_path_is_preserved_verbatim() {
        let path = "/api/v1/namespaces/a/pods/p/proxy";
        assert_eq!(path_remainder(path, 7), None);
        assert_eq!(path_remainder(&format!("{path}/"), 7), Some(""));
        assert_eq!(path_remainder(&format!("{path}/a%20b//c/"), 7), Some("a%20b//c/"));
        assert_eq!(path_remainder("/api/v1/nodes/n/proxy/stats/summary", 5), Some("stats/summary"));
    }

    #[test]
    fn root_relative_links_are_rewritten() {
        let page =
            r#"<a href="/b">x</a><img src='c'><a href=/d>y</a><a href="//e/f"><a href="/p/g">"#;
        let expected =
            r#"<a href="/p/b">x</a><img src='c'><a href=/p/d>y</a><a href="//e/f"><a href="/p/g">"#;
        assert_eq!(rewrite_html(page, "/p"), expected);
        assert_eq!(rewrite_html("no links", "/p"), "no links");
    }

    #[test]
    fn proxy_name_includes_scheme_and_port() {
        for (text, expected) in [
            ("a", ("http", "a", "")),
            ("a:80", ("http", "a", "80")),
            ("http:a:web", ("http", "a", "web")),
            ("https:a:443", ("https", "a", "443")),
            ("a:", ("http", "a", "")),
        ] {
            let ProxyName { scheme, name, port } = split_scheme_name_port(text).unwrap();
            assert_eq!((scheme, name, port), expected);
        }

        assert!(split_scheme_name_port("ftp:a:21").is_err());
        assert!(split_scheme_name_port("a:b:c:d").is_err());
    }

    #[test]
    fn pod_address_resolves_named_and_default_ports() {
        let pod = value(
            r#"{"status":{"podIP":"fd00::1"},"spec":{"containers":[{"ports":[{"name":"web",
            "containerPort":8080}]}]}}"#,
        );
        assert_eq!(pod_address(&pod, "").unwrap(), "[fd00::1]:8080");
        assert_eq!(pod_address(&pod, "web").unwrap(), "[fd00::1]:8080");
        assert_eq!(pod_address(&pod, "81").unwrap(), "[fd00::1]:81");
        assert!(pod_address(&pod, "none").is_err());
        assert!(pod_address(&value("{}"), "").is_err());
    }
}
