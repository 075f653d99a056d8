//! Keeps other local users and websites away from the user's credentials.
//!
//! Every API request needs the session token, which is random for each launch. The browser keeps
//! it in `localStorage`, because a cookie would also be sent to other users' ports on this host. It
//! gets the token in exchange for a sign-in code that works once, so a link that remains in a
//! process list or the browser's history is useless.

use axum::http::{HeaderMap, HeaderValue, Method, header};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;

/// Length of the session token and of sign-in codes.
const TOKEN_BYTES: usize = 24;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; worker-src 'none'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types console";

const RESPONSE_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// The session token and the current sign-in code.
pub(crate) struct Tokens {
    session: String,
    sign_in_code: watch::Sender<String>,
}

impl Tokens {
    pub(crate) fn generate() -> Self {
        Self { session: random_token(), sign_in_code: watch::Sender::new(random_token()) }
    }

    /// Returns the sign-in code, which changes each time it is used.
    pub(crate) fn sign_in_codes(&self) -> watch::Receiver<String> {
        self.sign_in_code.subscribe()
    }

    /// Exchanges the current sign-in code for the session token.
    pub(crate) fn sign_in(&self, code: &str) -> Option<&str> {
        let is_accepted = self.sign_in_code.send_if_modified(|current| {
            let matches = constant_time_eq(current, code);
            if matches {
                *current = random_token();
            }
            matches
        });

        is_accepted.then_some(&self.session)
    }

    pub(crate) fn is_session_token(&self, token: &str) -> bool {
        constant_time_eq(&self.session, token)
    }
}

fn random_token() -> String {
    BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; TOKEN_BYTES]>())
}

fn constant_time_eq(a: &str, b: &str) -> bool {
    a.as_bytes().ct_eq(b.as_bytes()).into()
}

/// Why a request may come from another website.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForeignRequest {
    #[error("Unexpected Host header. Open the link that 'ironclad ui' printed.")]
    Host,
    #[error("The console accepts requests only from its own pages.")]
    Origin,
}

/// Checks `Host` against DNS rebinding, and `Origin` against cross-site requests and WebSockets.
///
/// The host may have any port, because an SSH tunnel can change it.
pub(crate) fn check_same_origin(
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), ForeignRequest> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let (name, port) = host.split_once(':').unwrap_or((host, "80"));
    if !matches!(name, "127.0.0.1" | "localhost") || port.parse::<u16>().is_err() {
        return Err(ForeignRequest::Host);
    }

    // Browsers omit the origin only when they load a page or file, which has no cluster data.
    let is_static =
        matches!(*method, Method::GET | Method::HEAD) && !headers.contains_key(header::UPGRADE);
    match headers.get(header::ORIGIN) {
        Some(origin) if *origin == format!("http://{host}") => Ok(()),
        None if is_static => Ok(()),
        _ => Err(ForeignRequest::Origin),
    }
}

/// Adds the Content Security Policy and the other headers that every response has.
pub(crate) fn add_response_headers(headers: &mut HeaderMap) {
    for (name, value) in RESPONSE_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_in_code_works_once_and_is_not_the_session_token() {
        let tokens = Tokens::generate();
        let code = tokens.sign_in_codes().borrow().clone();

        assert_eq!(tokens.sign_in(""), None);
        assert!(!tokens.is_session_token(&code));

        let session = tokens.sign_in(&code).unwrap();
        assert!(tokens.is_session_token(session));
        assert!(!Tokens::generate().is_session_token(session));
        assert_eq!(tokens.sign_in(&code), None);
    }

    #[test]
    fn foreign_hosts_and_origins_are_rejected() {
        use ForeignRequest::{Host, Origin};

        for (method, host, origin, expected) in [
            (Method::GET, "127.0.0.1:81", None, Ok(())),
            (Method::POST, "localhost:81", Some("http://localhost:81"), Ok(())),
            (Method::GET, "", None, Err(Host)),
            (Method::GET, "localhost.example:81", None, Err(Host)),
            (Method::GET, "localhost:81@a.example", None, Err(Host)),
            (Method::POST, "a.example:81", Some("http://a.example:81"), Err(Host)),
            (Method::POST, "127.0.0.1:81", None, Err(Origin)),
            (Method::POST, "127.0.0.1:81", Some("null"), Err(Origin)),
            (Method::GET, "127.0.0.1:81", Some("http://127.0.0.1:82"), Err(Origin)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static(host));
            headers.extend(origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))));

            assert_eq!(check_same_origin(&method, &headers), expected, "{host} {origin:?}");
        }
    }
}
