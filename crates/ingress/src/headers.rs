//! Which headers go on to a pod, and back to its client. Pure.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Headers that tell a pod who asks, how and for which host. What a client says of itself in them would be believed.
const FORWARDED: [&str; 4] =
    ["x-forwarded-for", "x-real-ip", "x-forwarded-proto", "x-forwarded-host"];
const FORWARDED_NAMES: [HeaderName; 4] = [
    HeaderName::from_static(FORWARDED[0]),
    HeaderName::from_static(FORWARDED[1]),
    HeaderName::from_static(FORWARDED[2]),
    HeaderName::from_static(FORWARDED[3]),
];

/// What we know of a request beyond its headers.
pub(crate) struct Origin<'a> {
    /// The client's address.
    pub(crate) peer: &'a HeaderValue,
    /// Whether it came over TLS.
    pub(crate) secure: bool,
    /// The host that it asks for, as it wrote it.
    pub(crate) host: &'a HeaderValue,
    /// The protocol that it may change to.
    pub(crate) upgrade: Option<&'a HeaderValue>,
}

/// The headers for a pod, of which a client has `said` most.
pub(crate) fn for_pod(said: &HeaderMap, origin: &Origin<'_>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(said.keys_len() + FORWARDED.len() + 1);
    // A client of HTTP/1.0 need name no host, but we do.
    let host = Some(origin.host.clone()).filter(|host| !host.is_empty());
    headers.insert(header::HOST, host.unwrap_or(const { HeaderValue::from_static("localhost") }));
    let (listed, mut cookies) = (listed(said), 0);
    for (name, value) in said {
        let is_ours = name == header::HOST || FORWARDED.contains(&name.as_str());
        if !is_ours && !is_of_a_connection(name, &listed) {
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
    let told = [origin.peer.clone(), origin.peer.clone(), scheme, origin.host.clone()];
    for (name, value) in FORWARDED_NAMES.into_iter().zip(told) {
        headers.insert(name, value);
    }
    if let Some(protocol) = origin.upgrade {
        headers.insert(header::UPGRADE, protocol.clone());
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    }
    headers
}

/// The protocol that a client asks to change to, if it may. With HTTP/2 in a tunnel, it could ask the pod for any path.
pub(crate) fn upgrade(said: &HeaderMap) -> Option<&HeaderValue> {
    let is_h2c = |word: &[u8]| word.eq_ignore_ascii_case(b"h2c");
    said.get(header::UPGRADE).filter(|to| !to.as_bytes().windows(3).any(is_h2c))
}

/// Removes what a pod has said to our connection only.
pub(crate) fn trim(headers: &mut HeaderMap) {
    let listed = listed(headers);
    while let Some(name) = headers.keys().find(|name| is_of_a_connection(name, &listed)).cloned() {
        headers.remove(name);
    }
}

/// The headers that `Connection` names.
fn listed(headers: &HeaderMap) -> Vec<HeaderName> {
    let mut listed = Vec::new();
    for (name, value) in headers {
        // Nearly all say this, which goes anyway.
        if name == header::CONNECTION && value != "keep-alive" {
            let words = value.as_bytes().split(|b| *b == b',');
            let names = words.filter_map(|word| HeaderName::from_bytes(word.trim_ascii()).ok());
            listed.extend(names.filter(|name| headers.contains_key(name)));
        }
    }
    listed
}

/// RFC 9110, 7.6.1.
fn is_of_a_connection(name: &HeaderName, listed: &[HeaderName]) -> bool {
    matches!(
        name.as_str(),
        "connection" | "keep-alive" | "proxy-authenticate" | "transfer-encoding" | "upgrade"
    ) || listed.contains(name)
}

/// Browsers send each cookie by itself over HTTP/2; HTTP/1.1 has them in one line (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let all: Vec<_> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(line) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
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
    fn a_client_can_neither_forge_nor_remove_what_we_tell() {
        let said = "connection: X-Real-IP, host , x-own\nx-own: 1\nx-forwarded-for: 10.0.0.1\nhost: other\n\
            cookie: a=1\ncookie: b=2\naccept: a\naccept: b\nupgrade: h2c";
        let (said, peer, host) =
            (headers(said), "192.0.2.1".parse().unwrap(), "shop".parse().unwrap());
        let origin = Origin { peer: &peer, secure: true, host: &host, upgrade: upgrade(&said) };
        let told = "host: shop\ncookie: a=1; b=2\naccept: a\naccept: b\nx-forwarded-for: 192.0.2.1\n\
            x-real-ip: 192.0.2.1\nx-forwarded-proto: https\nx-forwarded-host: shop";
        assert_eq!(for_pod(&said, &origin), headers(told));
    }

    #[test]
    fn what_a_pod_says_to_us_stays_here() {
        let mut said =
            headers("connection: keep-alive\nconnection: x-own\nkeep-alive: 5\nx-own: 1\netag: 2");
        trim(&mut said);
        assert_eq!(said, headers("etag: 2"));
    }
}
