//! The proxy subresource: HTTP to a pod, to a pod behind a Service, or to a node's statistics.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::Bytes;
use daemon::net::http_client::Callee;
use daemon::net::tls::ClientTls;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::net::IpAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use wire::apiserver::StatsRequest;

use crate::endpoints::rest::query::Query;
use tonic::body::Body as HttpBody;

use super::upgrade;
use crate::egress::node_client::agent_error;
use crate::egress::service_resolver::{self, items, joined};
use crate::endpoints::rest::{HttpResponse, full};
use crate::registry::Api;
use crate::request::Request;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Headers about one connection, which mean nothing to the next.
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

/// Answers a request whose path goes on after `proxy`.
pub(crate) async fn answer(
    api: &Api,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: HttpBody,
    request: &Request,
) -> Result<HttpResponse, ApiError> {
    let namespaced = request.resource.namespaced;
    let reads = matches!(parts.method, Method::GET | Method::HEAD);
    let rest = match rest(parts.uri.path(), if namespaced { 7 } else { 5 }) {
        // Relative links of a page work only below a slash.
        None if reads => return Ok(slash(&parts.uri)),
        rest => rest.unwrap_or_default(),
    };
    if request.resource.plural == "nodes" {
        let query = Query::new(parts.uri.query().unwrap_or_default());
        return statistics(api, request, rest, query.flag("only_cpu_and_memory")).await;
    }
    let (scheme, name, port) = split(&request.name)?;
    let found = api.find(&request.resource, &request.namespace, name).await?;
    let missing =
        || ApiError::NotFound { resource: request.resource.resource_name(), name: name.to_owned() };
    let object = found.ok_or_else(missing)?.parse();
    let address = if request.resource.plural == "pods" {
        pod_address(&object, port)?
    } else {
        let address = service_resolver::address_of(&api.cache, &object, port)?;
        let allowed = address.parse::<std::net::SocketAddr>().is_ok_and(|to| elsewhere(to.ip()));
        allowed.then_some(address).ok_or_else(|| service_resolver::no_endpoints(name))?
    };
    let query = parts.uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    let url = format!("{scheme}://{address}/{rest}{query}");
    let prefix = parts.uri.path().strip_suffix(rest).unwrap_or_default().trim_end_matches('/');
    // Pods have certificates of their own making, if any.
    let tls = ClientTls { ca: String::new(), identity: None, server_name: None };
    let callee = Callee { url: &url, address: None, tls: Some(&tls), unproved: true };
    let answer = forward(ctx, parts, body, &callee, &[]).await?;
    relinked(answer, &format!("{scheme}://{address}"), prefix).await
}

/// What follows the first `count` segments of a path, as it was written; none without the slash that ends them.
fn rest(path: &str, count: usize) -> Option<&str> {
    path.splitn(count + 2, '/').nth(count + 1)
}

fn slash(uri: &Uri) -> HttpResponse {
    let query = uri.query().map(|q| format!("?{q}")).unwrap_or_default();
    let mut response = full(StatusCode::MOVED_PERMANENTLY, "text/plain", "");
    if let Ok(value) = HeaderValue::from_str(&format!("{}/{query}", uri.path())) {
        response.headers_mut().insert(header::LOCATION, value);
    }
    response
}

/// `name`, `name:port`, or `scheme:name:port`.
fn split(text: &str) -> Result<(&str, &str, &str), ApiError> {
    match text.split(':').collect::<Vec<_>>().as_slice() {
        [name] => Ok(("http", name, "")),
        [name, port] | ["", name, port] => Ok(("http", name, port)),
        [scheme @ ("http" | "https"), name, port] => Ok((scheme, name, port)),
        _ => Err(ApiError::BadRequest(format!("invalid name {text:?}"))),
    }
}

/// Attributes of a page that hold addresses.
const LINKS: [&str; 8] =
    [" href=", " src=", " action=", " formaction=", " cite=", " data=", " poster=", " background="];
/// The largest page whose links are changed.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// An answer whose links from the root, and redirection to its own `origin`, lead through the proxy again, as upstream changes them.
async fn relinked(
    answer: HttpResponse,
    origin: &str,
    prefix: &str,
) -> Result<HttpResponse, ApiError> {
    let (mut head, body) = answer.into_parts();
    let text = |value: &HeaderValue| value.to_str().unwrap_or_default().to_owned();
    let own = |to| str::strip_prefix(to, origin).filter(|path| path.starts_with('/'));
    let location = head.headers.get(header::LOCATION).map(text);
    if let Some(to) = &location
        && let Ok(to) = HeaderValue::from_str(&inside(own(to).unwrap_or(to), prefix))
    {
        head.headers.insert(header::LOCATION, to);
    }
    let kind = head.headers.get(header::CONTENT_TYPE).map(text).unwrap_or_default();
    if !kind.starts_with("text/html") || head.headers.contains_key(header::CONTENT_ENCODING) {
        return Ok(http::Response::from_parts(head, body));
    }
    let page = Limited::new(body, PAGE_BYTES_MAX).collect().await;
    let page = page.map_err(|error| ApiError::Unavailable(format!("page to proxy: {error}")))?;
    let page = through(&String::from_utf8_lossy(&page.to_bytes()), prefix);
    head.headers.insert(header::CONTENT_LENGTH, page.len().into());
    Ok(http::Response::from_parts(head, HttpBody::new(Full::new(Bytes::from(page)))))
}

/// An address from the root, below the prefix.
fn inside(address: &str, prefix: &str) -> String {
    let from_root = address.starts_with('/') && !address.starts_with("//");
    if from_root && !address.starts_with(prefix) {
        return format!("{prefix}{address}");
    }
    address.to_owned()
}

/// A page with its links from the root below the prefix.
fn through(page: &str, prefix: &str) -> String {
    let mut out = String::with_capacity(page.len() + 256);
    let mut rest = page;
    let next = |rest: &str| {
        let mut ends = rest.match_indices('=').map(|(at, _)| at + 1);
        ends.find(|end| LINKS.iter().any(|name| rest[..*end].ends_with(name)))
    };
    while let Some(at) = next(rest) {
        let quote = rest[at..].chars().next().filter(|c| matches!(c, '"' | '\''));
        let from = at + usize::from(quote.is_some());
        let end = rest[from..].find(|c| Some(c) == quote || (quote.is_none() && " >".contains(c)));
        let end = from + end.unwrap_or(rest.len() - from);
        out.push_str(&rest[..from]);
        out.push_str(&inside(&rest[from..end], prefix));
        rest = &rest[end..];
    }
    out.push_str(rest);
    out
}

/// Who may write a pod's status or a Service shall not reach what only this machine can.
fn elsewhere(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        ip if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() => false,
        IpAddr::V4(ip) => !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    }
}

fn pod_address(pod: &Value, port: &str) -> Result<String, ApiError> {
    let ip = pod.str_at(&["status", "podIP"]).filter(|ip| ip.parse().is_ok_and(elsewhere));
    let ip = ip.ok_or_else(|| ApiError::BadRequest("address not allowed".to_owned()))?;
    let ports: Vec<&Value> =
        items(pod, &["spec", "containers"]).iter().flat_map(|c| items(c, &["ports"])).collect();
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
    Ok(joined(ip, port))
}

/// Sends the request on and its answer back, and then whatever both say if they agree on another protocol. `more` are headers
/// that only we may set.
///
/// # Errors
/// 503 when nobody answers.
pub(crate) async fn forward(
    ctx: &daemon::Context,
    parts: &Parts,
    body: HttpBody,
    callee: &Callee<'_>,
    more: &[(HeaderName, HeaderValue)],
) -> Result<HttpResponse, ApiError> {
    let unreachable = |error: &dyn std::fmt::Display| {
        ApiError::Unavailable(format!("error trying to reach service: {error:#}"))
    };
    let connect = tokio::time::timeout(CONNECT_TIMEOUT, callee.connect()).await;
    let stream = connect
        .map_err(|_| unreachable(&format!("dial {}: i/o timeout", callee.url)))?
        .map_err(|error| unreachable(&error))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(&error))?;
    ctx.tasks.job(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "proxied connection");
        }
    });
    let to: Uri = callee.url.parse().map_err(|_| ApiError::BadRequest("invalid path".into()))?;
    let mut onward = http::Request::new(body);
    *onward.method_mut() = parts.method.clone();
    let path = to.path_and_query().map_or("/", |path| path.as_str());
    *onward.uri_mut() = path.parse().map_err(|_| ApiError::BadRequest("invalid path".into()))?;
    onward.headers_mut().clone_from(&parts.headers);
    let headers = onward.headers_mut();
    HOP_BY_HOP.iter().for_each(|name| drop(headers.remove(*name)));
    // Whoever is behind it must not learn how the caller proved itself, and nobody but us says who it is.
    headers.remove(header::AUTHORIZATION);
    let ours = |name: &&HeaderName| {
        ["x-remote-", "impersonate-"].iter().any(|prefix| name.as_str().starts_with(prefix))
    };
    let theirs: Vec<HeaderName> = headers.keys().filter(ours).cloned().collect();
    theirs.iter().for_each(|name| drop(headers.remove(name)));
    // Pages are changed on their way back.
    headers.remove(header::ACCEPT_ENCODING);
    let authority = to.authority().map_or("", |authority| authority.as_str());
    let own = [
        (header::HOST, authority),
        (HeaderName::from_static("x-forwarded-uri"), parts.uri.path()),
        (HeaderName::from_static("x-forwarded-proto"), "https"),
    ];
    for (name, value) in own {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    }
    for (name, value) in more {
        headers.append(name, value.clone());
    }
    if let Some(protocol) = parts.headers.get(header::UPGRADE) {
        to_upgrade(headers, protocol.clone());
    }
    let mut answer = sender.send_request(onward).await.map_err(|error| unreachable(&error))?;
    let protocol = answer.headers().get(header::UPGRADE).cloned();
    let agreed = protocol.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS);
    if let Some(client) = parts.extensions.get::<OnUpgrade>().filter(|_| agreed.is_some()) {
        let server = hyper::upgrade::on(&mut answer);
        ctx.tasks.job(relay(client.clone(), server, ctx.shutdown.clone()));
    }
    let (mut head, body) = answer.into_parts();
    HOP_BY_HOP.iter().for_each(|name| drop(head.headers.remove(*name)));
    if let Some(protocol) = agreed {
        to_upgrade(&mut head.headers, protocol);
    }
    Ok(http::Response::from_parts(head, HttpBody::new(body)))
}

fn to_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Carries bytes both ways until one side ends.
async fn relay(client: OnUpgrade, server: OnUpgrade, shutdown: CancellationToken) {
    let Some(mut client) = upgrade::upgraded(client).await else { return };
    let Some(mut server) = upgrade::upgraded(server).await else { return };
    tokio::select! {
        _ended = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
        () = shutdown.cancelled() => {}
    }
}

/// The pages of a node that its agent has.
async fn statistics(
    api: &Api,
    request: &Request,
    rest: &str,
    only_cpu_and_memory: bool,
) -> Result<HttpResponse, ApiError> {
    let node = request.name.split(':').next().unwrap_or_default().to_owned();
    let page = rest.trim_matches('/').to_owned();
    let ask = StatsRequest { page, node: node.clone(), only_cpu_and_memory };
    let reply = match api.nodes.client(&node)?.stats(ask).await {
        Ok(reply) => reply.into_inner(),
        Err(status) if status.code() == tonic::Code::NotFound => {
            return Ok(full(StatusCode::NOT_FOUND, "text/plain", "404 page not found\n"));
        }
        Err(status) if status.code() == tonic::Code::Unavailable => {
            let why = status.message();
            return Err(ApiError::Unavailable(format!("error trying to reach service: {why}")));
        }
        Err(status) => return Err(agent_error(&status)),
    };
    let mut response = full(StatusCode::OK, "text/plain", reply.body);
    if let Ok(kind) = HeaderValue::from_str(&reply.content_type) {
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn the_path_goes_on_as_it_was_written() {
        let path = "/api/v1/namespaces/a/pods/p/proxy";
        assert_eq!(rest(path, 7), None);
        assert_eq!(rest(&format!("{path}/"), 7), Some(""));
        assert_eq!(rest(&format!("{path}/a%20b//c/"), 7), Some("a%20b//c/"));
        assert_eq!(rest("/api/v1/nodes/n/proxy/stats/summary", 5), Some("stats/summary"));
    }

    #[test]
    fn links_from_the_root_lead_through_the_proxy() {
        let page =
            r#"<a href="/b">x</a><img src='c'><a href=/d>y</a><a href="//e/f"><a href="/p/g">"#;
        let want =
            r#"<a href="/p/b">x</a><img src='c'><a href=/p/d>y</a><a href="//e/f"><a href="/p/g">"#;
        assert_eq!(through(page, "/p"), want);
        assert_eq!(through("no links", "/p"), "no links");
    }

    #[test]
    fn names_carry_ports() {
        for (text, want) in [
            ("a", ("http", "a", "")),
            ("a:80", ("http", "a", "80")),
            ("http:a:web", ("http", "a", "web")),
            ("https:a:443", ("https", "a", "443")),
            ("a:", ("http", "a", "")),
        ] {
            assert_eq!(split(text).unwrap(), want);
        }
        assert!(split("ftp:a:21").is_err());
        assert!(split("a:b:c:d").is_err());
    }

    #[test]
    fn a_pod_is_reached_at_its_port() {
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
