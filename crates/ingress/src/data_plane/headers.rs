//! Header rewriting: strips hop-by-hop headers and sets `X-Forwarded-*`.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts as Head;

use crate::config::RoutingSettings;
use crate::routing::filter::HeaderEdit;
use crate::routing::hostname;

/// Headers that the proxy sets to identify the client, scheme, host and port.
const FORWARDED_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-port"),
];

/// Headers that backends trust to come from a proxy, in addition to `X-Forwarded-*`. CGI turns
/// `Proxy` into `HTTP_PROXY` (CVE-2016-5385). Some frameworks let the last two replace the path,
/// which bypasses the Ingress rules (CVE-2018-14773).
const PROXY_ONLY_HEADERS: [&str; 6] =
    ["forwarded", "x-forwarded", "x-real-ip", "proxy", "x-original-url", "x-rewrite-url"];
const PROXY_ONLY_PREFIXES: [&str; 2] = ["x-forwarded-", "ssl-client-"];

/// Who has sent a request, and to where.
pub(super) struct RequestOrigin {
    pub(super) client: IpAddr,
    /// `client` as a header value.
    pub(super) client_header: HeaderValue,
    pub(super) is_https: bool,
    /// The requested host and port, as sent.
    pub(super) authority: HeaderValue,
    /// The port of a Gateway's listener, if `authority` has none.
    pub(super) listener_port: Option<u16>,
}

impl RequestOrigin {
    /// If the client is a trusted proxy, replaces it with the last address in `X-Forwarded-For` that
    /// is not, and takes the scheme from `X-Forwarded-Proto`.
    pub(super) fn follow_trusted_proxies(
        &mut self,
        headers: &HeaderMap,
        settings: &RoutingSettings,
    ) {
        // With the PROXY protocol, a load balancer passes on whatever headers it gets.
        if settings.proxy_protocol || !settings.is_trusted_proxy(self.client) {
            return;
        }

        let [forwarded_for, _, forwarded_proto, ..] = FORWARDED_HEADERS;
        let last_first = |name: HeaderName| {
            let lines = headers.get_all(name).into_iter().rev();
            let items = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
            items.map(|item| str::from_utf8(item.trim_ascii()).unwrap_or_default())
        };

        for hop in last_first(forwarded_for) {
            let address =
                hop.parse().or_else(|_| hop.parse().map(|socket: SocketAddr| socket.ip()));
            match address {
                Ok(address) if settings.is_trusted_proxy(self.client) => {
                    self.client = address.to_canonical()
                }
                _ => break,
            }
        }
        self.client_header = address_value(self.client);
        if let Some(scheme) = last_first(forwarded_proto).next() {
            self.is_https = scheme.eq_ignore_ascii_case("https");
        }
    }

    /// Returns the port that `authority` names.
    pub(super) fn port(&self) -> Option<u16> {
        self.authority.to_str().ok()?.rsplit_once(':')?.1.parse().ok()
    }
}

pub(super) fn address_value(address: IpAddr) -> HeaderValue {
    address.to_string().parse().expect("an IP address is a valid header value")
}

/// Returns the requested host and port as sent, from the URI or the `Host` header.
pub(super) fn requested_authority(head: &Head) -> HeaderValue {
    let in_uri = head.uri.authority().and_then(|authority| authority.as_str().parse().ok());
    in_uri
        .or_else(|| head.headers.get(header::HOST).cloned())
        .unwrap_or(HeaderValue::from_static(""))
}

/// Returns the host of an authority in lower case, without its port and trailing dot. Returns `None`
/// if it is invalid, so that it can be put into URLs.
pub(super) fn host_name(authority: &HeaderValue) -> Option<Cow<'_, str>> {
    let text = authority.to_str().ok()?;
    let stripped =
        text.trim_end_matches(|character: char| character.is_ascii_digit()).strip_suffix(':');
    let host = stripped.unwrap_or(text).trim_end_matches('.');

    let punctuation: &[u8] = if host.starts_with('[') { b"[:.]" } else { b"-._" };
    let is_valid =
        host.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte));
    (is_valid && host.len() <= hostname::LENGTH_MAX && !text.starts_with('.')).then(|| {
        let has_upper_case = host.bytes().any(|byte| byte.is_ascii_uppercase());
        if has_upper_case { host.to_ascii_lowercase().into() } else { host.into() }
    })
}

pub(super) fn scheme(is_https: bool) -> &'static str {
    if is_https { "https" } else { "http" }
}

/// Builds a URL, without the scheme's default port.
pub(super) fn url(is_https: bool, host: &str, port: Option<u16>, target: &str) -> String {
    let port = port.filter(|port| *port != if is_https { 443 } else { 80 });
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{host}{port}{target}", scheme(is_https))
}

/// Escapes text for use in a query.
pub(super) fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

pub(super) fn apply_edits(edits: &[HeaderEdit], headers: &mut HeaderMap) {
    for edit in edits {
        // A map is full at 32,768 entries.
        let _has_room = match edit {
            HeaderEdit::Set(name, value) => headers.try_insert(name, value.clone()).is_ok(),
            HeaderEdit::Append(name, value) => headers.try_append(name, value.clone()).is_ok(),
            HeaderEdit::Remove(name) => headers.remove(name).is_some(),
        };
    }
}

/// Builds the headers of the backend request from the client's. `upgrade` is the permitted protocol.
pub(super) fn backend_request_headers(
    original: &HeaderMap,
    origin: &RequestOrigin,
    upgrade: Option<&HeaderValue>,
) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(original.keys_len() + FORWARDED_HEADERS.len() + 1);

    // HTTP/1.0 clients may omit `Host`, but our HTTP/1.1 request needs one.
    let host = Some(origin.authority.clone()).filter(|host| !host.is_empty());
    headers.insert(header::HOST, host.unwrap_or(const { HeaderValue::from_static("localhost") }));

    let connection_headers = connection_options(original);
    let mut cookies = 0;
    for (name, value) in original {
        // The proxy itself answers `Expect`, and decodes no transfer coding but `chunked`.
        let is_replaced = name == header::HOST
            || name == header::EXPECT
            || (name == header::TE && value != "trailers")
            || is_proxy_only(name);
        if !is_replaced && !is_hop_by_hop(name, &connection_headers) {
            cookies += usize::from(name == header::COOKIE);
            headers.append(name, value.clone());
        }
    }

    if cookies > 1 {
        join_cookies(&mut headers);
    }

    let scheme = match origin.is_https {
        true => const { HeaderValue::from_static("https") },
        false => const { HeaderValue::from_static("http") },
    };

    let default_port = if origin.is_https { 443 } else { 80 };
    let port = match origin.port().or(origin.listener_port).unwrap_or(default_port) {
        80 => const { HeaderValue::from_static("80") },
        443 => const { HeaderValue::from_static("443") },
        port => port.into(),
    };

    let forwarded = [
        origin.client_header.clone(),
        origin.client_header.clone(),
        scheme,
        origin.authority.clone(),
        port,
    ];
    for (name, value) in FORWARDED_HEADERS.into_iter().zip(forwarded) {
        headers.insert(name, value);
    }

    if let Some(protocol) = upgrade {
        headers.insert(header::UPGRADE, protocol.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }

    headers
}

/// Returns a header's name with `-` for any punctuation. CGI, WSGI and PHP map `X_Forwarded_For` and
/// `X-Forwarded-For` to the same variable.
fn canonical(name: &HeaderName) -> impl Iterator<Item = u8> {
    name.as_str().bytes().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { b'-' })
}

/// Returns whether a client must not send a header.
fn is_proxy_only(name: &HeaderName) -> bool {
    let starts_with = |prefix: &str| canonical(name).take(prefix.len()).eq(prefix.bytes());
    PROXY_ONLY_PREFIXES.into_iter().any(starts_with)
        || PROXY_ONLY_HEADERS
            .iter()
            .any(|header| header.len() == name.as_str().len() && starts_with(header))
}

/// Removes the headers that a backend could take for `name`.
pub(super) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    headers.remove(name);
    remove_other_spellings(headers, name);
}

/// Like [`remove_all_spellings`], but keeps `name` itself.
pub(super) fn remove_other_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let spellings =
        headers.keys().filter(|other| *other != name && canonical(other).eq(canonical(name)));
    for spelling in Vec::from_iter(spellings.cloned()) {
        headers.remove(spelling);
    }
}

/// Returns the requested upgrade protocol, unless it is `h2c`. An h2c tunnel would let the client
/// request any path.
pub(super) fn allowed_upgrade(original: &HeaderMap) -> Option<&HeaderValue> {
    let is_h2c = |token: &[u8]| token.eq_ignore_ascii_case(b"h2c");
    original.get(header::UPGRADE).filter(|protocol| !protocol.as_bytes().windows(3).any(is_h2c))
}

/// Removes hop-by-hop headers from a response.
pub(super) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let connection_headers = connection_options(headers);
    while let Some(name) =
        headers.keys().find(|name| is_hop_by_hop(name, &connection_headers)).cloned()
    {
        // A length beside it is not that of the body (RFC 9112, section 6.3).
        if name == header::TRANSFER_ENCODING {
            headers.remove(header::CONTENT_LENGTH);
        }
        headers.remove(name);
    }
}

/// The headers that `Connection` names.
fn connection_options(headers: &HeaderMap) -> Vec<HeaderName> {
    let mut connection_headers = Vec::new();
    for (name, value) in headers {
        // Skip the common `keep-alive`, which is removed anyway.
        if name == header::CONNECTION && value != "keep-alive" {
            let tokens = value.as_bytes().split(|b| *b == b',');
            let names = tokens.filter_map(|token| HeaderName::from_bytes(token.trim_ascii()).ok());
            connection_headers.extend(names.filter(|name| headers.contains_key(name)));
        }
    }

    connection_headers
}

/// Returns whether a header is hop-by-hop (RFC 9110, section 7.6.1).
fn is_hop_by_hop(name: &HeaderName, connection_headers: &[HeaderName]) -> bool {
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-authenticate" | "transfer-encoding" | "upgrade"
    ) || connection_headers.contains(name)
}

/// Joins `Cookie` headers, which HTTP/2 may split but HTTP/1.1 needs in one line (RFC 9113, section
/// 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<_> =
        headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(line) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
        headers.insert(header::COOKIE, line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn client_cannot_spoof_or_remove_forwarded_headers() {
        let original = "connection: X-Real-IP, host , x-own\nx-own: 1\nx-forwarded-for: 10.0.0.1\nhost: other\n\
            cookie: a=1\ncookie: b=2\naccept: a\naccept: b\nupgrade: h2c";
        let original = headers(original);
        let origin = RequestOrigin { is_https: true, ..origin("192.0.2.1") };

        let forwarded = "host: shop\ncookie: a=1; b=2\naccept: a\naccept: b\nx-forwarded-for: 192.0.2.1\n\
            x-real-ip: 192.0.2.1\nx-forwarded-proto: https\nx-forwarded-host: shop\nx-forwarded-port: 443";
        let sent = backend_request_headers(&original, &origin, allowed_upgrade(&original));
        assert_eq!(sent, headers(forwarded));
    }

    fn origin(peer: &str) -> RequestOrigin {
        RequestOrigin {
            client: peer.parse().unwrap(),
            client_header: peer.parse().unwrap(),
            is_https: false,
            authority: "shop".parse().unwrap(),
            listener_port: None,
        }
    }

    #[test]
    fn forwarded_headers_are_believed_only_from_trusted_proxies() {
        let settings = RoutingSettings {
            trusted_proxies: "10.0.0.0/8".parse().unwrap(),
            ..RoutingSettings::default()
        };
        for (peer, chain, client) in [
            ("192.0.2.1", "1.1.1.1", "192.0.2.1"),
            ("10.0.0.1", "6.6.6.6, 1.1.1.1, 10.0.0.2", "1.1.1.1"),
            ("10.0.0.1", "10.6.6.6\nx-forwarded-for: 1.1.1.1:4711", "1.1.1.1"),
            ("10.0.0.1", "6.6.6.6, unknown", "10.0.0.1"),
        ] {
            let mut origin = origin(peer);
            let sent = headers(&format!("x-forwarded-proto: https\nx-forwarded-for: {chain}"));
            origin.follow_trusted_proxies(&sent, &settings);
            assert_eq!(origin.client_header, client, "{chain}");
            assert_eq!(origin.is_https, peer == "10.0.0.1");
        }
    }

    #[test]
    fn hop_by_hop_response_headers_are_stripped() {
        let mut original =
            headers("connection: keep-alive\nconnection: x-own\nkeep-alive: 5\nx-own: 1\netag: 2");
        strip_hop_by_hop(&mut original);
        assert_eq!(original, headers("etag: 2"));
    }
}
