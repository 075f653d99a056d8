//! Keeps an issuer's JSON Web Key Set (JWKS) up to date, using OpenID Connect Discovery.
//!
//! One task per issuer does all fetching, so neither startup nor a request depends on the issuer
//! being reachable, and clients cannot make the API server flood it.
//!
//! Upstream: `RemoteKeySet` in `github.com/coreos/go-oidc`.

use std::sync::Arc;
use std::time::Duration;

use daemon::Context;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio_util::sync::DropGuard;

/// How often the keys are fetched, which bounds how long a withdrawn key stays valid.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// How soon a failed fetch is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum pause between two fetches, however many tokens name an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout of one request to the issuer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request waits for new keys.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// Maximum number of requests that wait for one issuer's keys. Others fail at once.
const MAX_WAITING_REQUESTS: usize = 256;

/// Maximum number of keys of one issuer. A token without a key ID is tried against each.
const MAX_KEYS: usize = 100;

/// Where an issuer's keys come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeySource {
    /// The issuer URL, which must equal the `iss` claim and the discovery document's `issuer`.
    pub(crate) issuer: String,
    pub(crate) discovery_url: String,
    /// The CA bundle as PEM, or empty for the host's trusted CAs.
    pub(crate) ca: String,
}

/// A public key that verifies tokens.
#[derive(Debug, Clone)]
pub(crate) struct SigningKey {
    pub(crate) id: Option<String>,
    pub(crate) key: DecodingKey,
}

/// The result of the fetches so far.
#[derive(Debug, Default)]
pub(crate) struct KeyState {
    /// The keys of the last successful fetch.
    pub(crate) keys: Vec<SigningKey>,
    /// Why the last fetch failed, if it did.
    pub(crate) last_error: Option<String>,
}

/// An issuer's keys. Dropping it stops the fetching.
#[derive(Debug)]
pub(crate) struct RemoteKeySet {
    state: watch::Sender<Arc<KeyState>>,
    wanted: Arc<Notify>,
    _stop: DropGuard,
}

/// Why an issuer's keys could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("{0:#}")]
    Transport(anyhow::Error),
    #[error("{url} returned HTTP status {status}")]
    Status { url: String, status: http::StatusCode },
    #[error("invalid discovery document: {0}")]
    Discovery(serde_json::Error),
    #[error("the discovery document is for the issuer {0:?}. Use exactly that as issuer.url")]
    IssuerMismatch(String),
    #[error("jwks_uri {0:?} is not an https URL")]
    InsecureKeysUrl(String),
    #[error("invalid JSON Web Key Set: {0}")]
    KeySet(serde_json::Error),
}

impl RemoteKeySet {
    /// Starts fetching the keys in the background.
    pub(crate) fn start(source: KeySource, ctx: &Context) -> Self {
        let state = watch::Sender::new(Arc::default());
        let wanted = Arc::new(Notify::new());
        let stop = ctx.shutdown.child_token();

        let fetch = keep_fetching(source, state.clone(), wanted.clone());
        let stopped = stop.clone();
        ctx.tasks.spawn(async move {
            stopped.run_until_cancelled(fetch).await;
        });

        Self { state, wanted, _stop: stop.drop_guard() }
    }

    pub(crate) fn current(&self) -> Arc<KeyState> {
        self.state.borrow().clone()
    }

    /// Asks for a fetch, and waits a short time for it to succeed or fail.
    pub(crate) async fn refresh(&self) {
        let mut fetched = self.state.subscribe();
        self.wanted.notify_one();

        if self.state.receiver_count() <= MAX_WAITING_REQUESTS {
            let _timed_out = tokio::time::timeout(MAX_WAIT, fetched.changed()).await;
        }
    }
}

async fn keep_fetching(
    source: KeySource,
    state: watch::Sender<Arc<KeyState>>,
    wanted: Arc<Notify>,
) {
    loop {
        let previous = state.borrow().clone();
        let next = match fetch_keys(&source).await {
            Ok(keys) => KeyState { keys, last_error: None },
            // The known keys stay valid during an outage of the issuer.
            Err(error) => {
                KeyState { keys: previous.keys.clone(), last_error: Some(error.to_string()) }
            }
        };

        let issuer = &source.issuer;
        match &next.last_error {
            Some(error) if previous.last_error.as_ref() != Some(error) => {
                tracing::warn!(issuer, error, "failed to fetch the JWT issuer's keys, will retry");
            }
            None if previous.last_error.is_some() || previous.keys.len() != next.keys.len() => {
                tracing::info!(issuer, keys = next.keys.len(), "fetched the JWT issuer's keys");
            }
            _ => {}
        }

        let interval = if next.last_error.is_some() { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        state.send_replace(Arc::new(next));

        tokio::time::sleep(MIN_FETCH_INTERVAL).await;
        let _is_due = tokio::time::timeout(interval, wanted.notified()).await;
    }
}

async fn fetch_keys(source: &KeySource) -> Result<Vec<SigningKey>, FetchError> {
    #[derive(Deserialize)]
    struct Discovery {
        issuer: String,
        jwks_uri: String,
    }

    let document = get(source, &source.discovery_url).await?;
    let discovery: Discovery = serde_json::from_slice(&document).map_err(FetchError::Discovery)?;
    if discovery.issuer != source.issuer {
        return Err(FetchError::IssuerMismatch(discovery.issuer));
    }
    if !discovery.jwks_uri.starts_with("https://") {
        return Err(FetchError::InsecureKeysUrl(discovery.jwks_uri));
    }

    parse_key_set(&get(source, &discovery.jwks_uri).await?)
}

async fn get(source: &KeySource, url: &str) -> Result<bytes::Bytes, FetchError> {
    let tls = ClientTls { ca: source.ca.clone(), ..ClientTls::default() };
    let endpoint = HttpEndpoint { url, dialer: None, tls: Some(&tls), insecure_skip_verify: false };

    let response = endpoint.request(http::Method::GET, &[], Vec::new(), FETCH_TIMEOUT).await;
    match response.map_err(FetchError::Transport)? {
        (status, body) if status.is_success() => Ok(body),
        (status, _) => Err(FetchError::Status { url: url.to_owned(), status }),
    }
}

/// Returns the RSA and elliptic curve signing keys of a JWKS. It skips other keys, as RFC 7517
/// recommends.
///
/// # Errors
///
/// Fails if the document is not a JWKS.
pub(crate) fn parse_key_set(document: &[u8]) -> Result<Vec<SigningKey>, FetchError> {
    #[derive(Deserialize)]
    struct KeySet {
        keys: Vec<serde_json::Value>,
    }

    let parse_key = |key| {
        let jwk: Jwk = serde_json::from_value(key).ok()?;
        let is_public = matches!(
            jwk.algorithm,
            AlgorithmParameters::RSA(_) | AlgorithmParameters::EllipticCurve(_)
        );
        if !is_public || jwk.common.public_key_use == Some(PublicKeyUse::Encryption) {
            return None;
        }

        Some(SigningKey { key: DecodingKey::from_jwk(&jwk).ok()?, id: jwk.common.key_id })
    };

    let set: KeySet = serde_json::from_slice(document).map_err(FetchError::KeySet)?;
    Ok(set.keys.into_iter().filter_map(parse_key).take(MAX_KEYS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_set_skips_symmetric_encryption_and_unknown_keys() {
        let keys = parse_key_set(
            br#"{"keys": [
                {"kid": "symmetric", "kty": "oct", "k": "AAAA"},
                {"kid": "encryption", "kty": "RSA", "use": "enc", "n": "AAAA", "e": "AQAB"},
                {"kid": "unknown", "kty": "AKP"},
                {"kid": "signing", "kty": "RSA", "n": "AAAA", "e": "AQAB"}]}"#,
        );

        let ids: Vec<String> = keys.unwrap().into_iter().filter_map(|key| key.id).collect();
        assert_eq!(ids, ["signing"]);
    }
}
