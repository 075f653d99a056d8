//! Header rewriting: strips hop-by-hop headers and sets `X-Forwarded-*`.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Headers that the proxy sets to identify the client, scheme and host.
const FORWARDED_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-host"),
];

/// Headers that backends trust to come from a proxy, in addition to `X-Forwarded-*`. CGI turns
/// `Proxy` into `HTTP_PROXY` (CVE-2016-5385). Some frameworks let the last two replace the path,
/// which bypasses the Ingress rules (CVE-2018-14773).
const PROXY_ONLY_HEADERS: [&str; 6] =
    ["forwarded", "x-forwarded", "x-real-ip", "proxy", "x-original-url", "x-rewrite-url"];
const PROXY_ONLY_PREFIX: &str = "x-forwarded-";

/// Connection-level facts about a request.
pub(crate) struct RequestOrigin<'a> {
    /// The client's address.
    pub(crate) peer: &'a HeaderValue,
    /// Whether it came over TLS.
    pub(crate) secure: bool,
    /// The requested host, as sent.
    pub(crate) host: &'a HeaderValue,
    /// The permitted `Upgrade` protocol, if any.
    pub(crate) upgrade: Option<&'a HeaderValue>,
}

/// Builds the headers of the backend request from the client's.
pub(crate) fn backend_request_headers(
    original: &HeaderMap,
    origin: &RequestOrigin<'_>,
) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(original.keys_len() + FORWARDED_HEADERS.len() + 1);

    // HTTP/1.0 clients may omit `Host`, but our HTTP/1.1 request needs one.
    let host = Some(origin.host.clone()).filter(|host| !host.is_empty());
    headers.insert(header::HOST, host.unwrap_or(const { HeaderValue::from_static("localhost") }));

    let connection_headers = connection_options(original);
    let mut cookies = 0;
    for (name, value) in original {
        let is_replaced = name == header::HOST || is_proxy_only(name);
        if !is_replaced && !is_hop_by_hop(name, &connection_headers) {
            cookies += usize::from(name == header::COOKIE);
            headers.append(name, value.clone());
        }
    }

    if cookies > 1 {
        join_cookies(&mut headers);
    }

    let scheme = match origin.secure {
        true => const { HeaderValue::from_static("https") },
        false => const { HeaderValue::from_static("http") },
    };

    let forwarded = [origin.peer.clone(), origin.peer.clone(), scheme, origin.host.clone()];
    for (name, value) in FORWARDED_HEADERS.into_iter().zip(forwarded) {
        headers.insert(name, value);
    }

    if let Some(protocol) = origin.upgrade {
        headers.insert(header::UPGRADE, protocol.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }

    headers
}

/// Returns whether a client must not send a header. Any punctuation counts as `-`, because CGI,
/// WSGI and PHP map `X_Forwarded_For` and `X-Forwarded-For` to the same variable.
fn is_proxy_only(name: &HeaderName) -> bool {
    let name = name.as_str();
    let starts_with = |prefix: &str| {
        let canonical = name.bytes().map(|b| if b.is_ascii_alphanumeric() { b } else { b'-' });
        canonical.take(prefix.len()).eq(prefix.bytes())
    };

    starts_with(PROXY_ONLY_PREFIX)
        || PROXY_ONLY_HEADERS.iter().any(|header| header.len() == name.len() && starts_with(header))
}

/// Returns the requested upgrade protocol, unless it is `h2c`. An h2c tunnel would let the client
/// request any path.
pub(crate) fn allowed_upgrade(original: &HeaderMap) -> Option<&HeaderValue> {
    let is_h2c = |token: &[u8]| token.eq_ignore_ascii_case(b"h2c");
    original.get(header::UPGRADE).filter(|protocol| !protocol.as_bytes().windows(3).any(is_h2c))
}

/// Removes hop-by-hop headers from a response.
pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let connection_headers = connection_options(headers);
    while let Some(name) =
        headers.keys().find(|name| is_hop_by_hop(name, &connection_headers)).cloned()
    {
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
        let peer = "192.0.2.1".parse().unwrap();
        let host = "shop".parse().unwrap();

        let origin = RequestOrigin {
            peer: &peer,
            secure: true,
            host: &host,
            upgrade: allowed_upgrade(&original),
        };

        let forwarded = "host: shop\ncookie: a=1; b=2\naccept: a\naccept: b\nx-forwarded-for: 192.0.2.1\n\
            x-real-ip: 192.0.2.1\nx-forwarded-proto: https\nx-forwarded-host: shop";
        assert_eq!(backend_request_headers(&original, &origin), headers(forwarded));
    }

    #[test]
    fn hop_by_hop_response_headers_are_stripped() {
        let mut original =
            headers("connection: keep-alive\nconnection: x-own\nkeep-alive: 5\nx-own: 1\netag: 2");
        strip_hop_by_hop(&mut original);
        assert_eq!(original, headers("etag: 2"));
    }
}
