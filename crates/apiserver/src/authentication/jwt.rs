//! Authenticates JSON Web Tokens (JWTs) from external issuers, such as OpenID Connect ID tokens.
//!
//! Upstream: `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc`.

pub(crate) mod claims;
pub(crate) mod key_set;

use std::sync::Arc;

use auth::User;
use jiff::Timestamp;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation};
use serde::Deserialize;

use claims::{ClaimError, ClaimMapper, Claims};
use key_set::{KeySource, RemoteKeySet, SigningKey};

/// The accepted signature algorithms. HMAC is excluded, because the issuer's keys are public.
const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
];

/// How far the issuer's clock may be ahead when `nbf` is checked, as in go-oidc.
const NOT_BEFORE_LEEWAY_SECONDS: f64 = 300.0;

/// Why a token from a configured issuer is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JwtError {
    #[error("malformed token: {0}")]
    Malformed(jsonwebtoken::errors::Error),
    #[error("unsupported signing algorithm or critical header")]
    UnsupportedHeader,
    #[error("cannot fetch the issuer's signing keys: {0}")]
    KeysUnavailable(String),
    #[error("the issuer has no signing key with the token's key ID")]
    UnknownKey,
    #[error("failed to verify the signature")]
    Signature,
    #[error("the token is not for one of the configured audiences")]
    Audience,
    #[error("token is expired")]
    Expired,
    #[error("token is not valid yet")]
    NotYetValid,
    #[error(transparent)]
    Claims(#[from] ClaimError),
}

/// The validated settings for one issuer.
#[derive(Debug)]
pub(crate) struct JwtIssuer {
    pub(crate) source: KeySource,
    /// A token must name at least one of these.
    pub(crate) audiences: Vec<String>,
    pub(crate) mapper: ClaimMapper,
}

/// Authenticates the tokens of one issuer.
#[derive(Debug)]
pub(crate) struct JwtAuthenticator {
    pub(crate) issuer: JwtIssuer,
    pub(crate) keys: Arc<RemoteKeySet>,
}

/// Returns the `iss` claim without verifying anything. It only selects the authenticator.
pub(crate) fn unverified_issuer(token: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct IssuerClaim {
        iss: String,
    }

    let token = jsonwebtoken::dangerous::insecure_decode::<IssuerClaim>(token).ok()?;
    Some(token.claims.iss)
}

impl JwtAuthenticator {
    /// Verifies a token and maps its claims to a user.
    ///
    /// # Errors
    ///
    /// Returns why the token is rejected.
    pub(crate) async fn authenticate(&self, token: &str, now: Timestamp) -> Result<User, JwtError> {
        let header = jsonwebtoken::decode_header(token).map_err(JwtError::Malformed)?;
        let verify = || self.issuer.verify(token, &header, &self.keys.current().keys, now);

        // The issuer may have rotated its keys. Without a key ID, only the signature shows that.
        let claims = match verify() {
            Err(JwtError::UnknownKey) => None,
            Err(JwtError::Signature) if header.kid.is_none() => None,
            result => Some(result?),
        };
        let claims = match claims {
            Some(claims) => claims,
            None => {
                self.keys.refresh().await;
                verify().map_err(|error| match (error, &self.keys.current().last_error) {
                    (JwtError::UnknownKey, Some(cause)) => JwtError::KeysUnavailable(cause.clone()),
                    (error, _) => error,
                })?
            }
        };

        Ok(self.issuer.mapper.map(&claims)?)
    }
}

impl JwtIssuer {
    /// Checks the signature, issuer, audience and validity period, and returns the claims.
    pub(crate) fn verify(
        &self,
        token: &str,
        header: &Header,
        keys: &[SigningKey],
        now: Timestamp,
    ) -> Result<Claims, JwtError> {
        if !ALGORITHMS.contains(&header.alg) || header.crit.is_some() {
            return Err(JwtError::UnsupportedHeader);
        }

        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&self.source.issuer]);
        validation.set_audience(&self.audiences);
        // The library would read the system clock.
        validation.validate_exp = false;

        let mut failure = JwtError::UnknownKey;
        for key in keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid) {
            match jsonwebtoken::decode::<Claims>(token, &key.key, &validation) {
                Ok(token) => return check_validity_period(token.claims, now),
                Err(error) => match error.kind() {
                    ErrorKind::InvalidAudience => return Err(JwtError::Audience),
                    ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidIssuer => {
                        return Err(JwtError::Malformed(error));
                    }
                    _ => failure = JwtError::Signature,
                },
            }
        }

        Err(failure)
    }
}

fn check_validity_period(claims: Claims, now: Timestamp) -> Result<Claims, JwtError> {
    let now = now.as_duration().as_secs_f64();

    let expiry = claims.get("exp").and_then(serde_json::Value::as_f64);
    if expiry.is_none_or(|expiry| expiry < now) {
        return Err(JwtError::Expired);
    }

    let is_reached = |start: &serde_json::Value| {
        start.as_f64().is_some_and(|start| start <= now + NOT_BEFORE_LEEWAY_SECONDS)
    };
    if !claims.get("nbf").is_none_or(is_reached) {
        return Err(JwtError::NotYetValid);
    }

    Ok(claims)
}
