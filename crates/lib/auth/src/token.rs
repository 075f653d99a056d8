//! Bearer tokens: service-account tokens (signed JWTs, KEP-1205) and static token files.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::rsa::{KeyPair, KeySize};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{Algorithm, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::identity::User;
use crate::verification_key::VerificationKey;

/// Label with the date on which a legacy token Secret was last used, such as `2026-01-31`.
pub const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";

/// Label with the date on which an unused legacy token Secret was invalidated.
pub const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// An error while verifying a token or loading a key or token file.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The token is malformed, has a bad signature or issuer, or is expired.
    #[error("token: {0}")]
    Invalid(#[from] jsonwebtoken::errors::Error),
    /// The signing key could not be parsed or generated.
    #[error("signing key: {0}")]
    Key(String),
    /// A line of a static token file is invalid.
    #[error("token file, line {line}: {reason}")]
    File {
        /// The line number, starting at 1.
        line: usize,
        /// The problem with the line.
        reason: &'static str,
    },
}

/// The claims of a bound service-account token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The intended audiences.
    pub aud: Vec<String>,
    /// Expiry time in Unix seconds.
    pub exp: i64,
    /// Issue time in Unix seconds.
    pub iat: i64,
    /// The issuer's URL.
    pub iss: String,
    /// Unique id of the token. Empty in tokens of Kubernetes before 1.30.
    #[serde(default)]
    pub jti: String,
    /// The objects that the token is bound to.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: BoundObjects,
    /// Start of validity in Unix seconds.
    pub nbf: i64,
    /// `system:serviceaccount:<namespace>:<name>`
    pub sub: String,
}

/// The issuer of the tokens that Kubernetes generates for token Secrets.
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a token that Kubernetes generated for a token Secret. It has no expiry or audience.
///
/// Upstream: `pkg/serviceaccount/legacy.go`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct LegacyClaims {
    /// The namespace of the ServiceAccount and the Secret.
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    /// The Secret that holds the token.
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret_name: String,
    /// The name of the ServiceAccount.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub service_account_name: String,
    /// The UID of the ServiceAccount.
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub service_account_uid: String,
}

/// The objects that a token is bound to. Deleting one invalidates the token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundObjects {
    /// The ServiceAccount's namespace.
    pub namespace: String,
    /// The bound node, or the node of the bound pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<BoundObjectRef>,
    /// The bound pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<BoundObjectRef>,
    /// The bound Secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<BoundObjectRef>,
    /// The ServiceAccount that the token authenticates.
    pub serviceaccount: BoundObjectRef,
}

/// An object's name and UID. The UID distinguishes it from a later object of the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundObjectRef {
    /// The object's `metadata.name`.
    pub name: String,
    /// The object's `metadata.uid`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

impl Claims {
    /// Returns the user that this token authenticates.
    #[must_use]
    pub fn user(&self) -> User {
        let bound = &self.kubernetes;
        let mut extra = BTreeMap::new();
        let mut add_extra = |key: &str, value: &str| {
            extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        };

        if !self.jti.is_empty() {
            add_extra("credential-id", &format!("JTI={}", self.jti));
        }
        if let Some(node) = &bound.node {
            add_extra("node-name", &node.name);
            if !node.uid.is_empty() {
                add_extra("node-uid", &node.uid);
            }
        }

        if let Some(pod) = &bound.pod {
            add_extra("pod-name", &pod.name);
            add_extra("pod-uid", &pod.uid);
        }

        let account = User::service_account(&bound.namespace, &bound.serviceaccount.name);
        User { uid: bound.serviceaccount.uid.clone(), extra, ..account }
    }
}

/// Signs and verifies service account tokens with RSA keys (RS256) or P-256 keys (ES256).
pub struct TokenSigner {
    key_pem: String,
    /// The ID of the key that signs.
    key_id: String,
    algorithm: Algorithm,
    issuer: String,
    encoding: EncodingKey,
    /// The keys whose tokens are accepted. There are two while the key is rotated.
    verification_keys: Vec<VerificationKey>,
    /// Caches verified signatures, because a client sends the same token with every request.
    verified_cache: Mutex<VerifiedTokenCache>,
}

/// Splits PEM text into its blocks.
#[must_use]
pub fn split_keys(pem: &str) -> Vec<String> {
    const BEGIN: &str = "-----BEGIN ";
    pem.split(BEGIN).skip(1).map(|block| format!("{BEGIN}{}\n", block.trim_end())).collect()
}

/// Returns the `kid` in a token's header, without verifying the token.
#[must_use]
pub fn key_id_of_token(token: &str) -> Option<String> {
    jsonwebtoken::decode_header(token).ok()?.kid
}

/// Maximum number of cached tokens, at under 1 KiB each.
const MAX_CACHED_TOKENS: usize = 16_384;

/// Claims by the SHA-256 of their token.
#[derive(Default)]
struct VerifiedTokenCache(BTreeMap<Vec<u8>, Claims>);

impl VerifiedTokenCache {
    /// Adds a token, and evicts the entry with the next digest if it has expired or the cache is
    /// full. Unlike LRU, this random eviction still gives hits when more clients than fit take
    /// turns.
    fn insert(&mut self, digest: Vec<u8>, claims: Claims) {
        let next = self.0.range(digest.clone()..).next().or_else(|| self.0.first_key_value());
        let evicted =
            next.filter(|(_, next)| self.0.len() >= MAX_CACHED_TOKENS || next.exp <= claims.iat);

        if let Some(key) = evicted.map(|(key, _)| key.clone()) {
            self.0.remove(&key);
        }

        self.0.insert(digest, claims);
    }
}

impl std::fmt::Debug for TokenSigner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

impl TokenSigner {
    /// Generates a 2048-bit RSA key as PKCS#8 PEM.
    ///
    /// # Errors
    ///
    /// Fails if key generation fails.
    pub fn generate_key() -> Result<String, TokenError> {
        let key =
            KeyPair::generate(KeySize::Rsa2048).map_err(|e| TokenError::Key(e.to_string()))?;
        let der: Pkcs8V1Der<'_> = key.as_der().map_err(|e| TokenError::Key(e.to_string()))?;
        let text = STANDARD.encode(der.as_ref());
        let mut pem = String::from("-----BEGIN PRIVATE KEY-----\n");

        for line in text.as_bytes().chunks(64) {
            pem.push_str(&String::from_utf8_lossy(line));
            pem.push('\n');
        }

        pem.push_str("-----END PRIVATE KEY-----\n");
        Ok(pem)
    }

    /// Loads one or more PKCS#8 or PKCS#1 PEM keys. The first one signs, and all of them verify.
    /// `issuer` is the `iss` claim of the tokens.
    ///
    /// # Errors
    ///
    /// Fails if the text contains no such key, or a block that is not one.
    pub fn load(key_pem: &str, issuer: &str) -> Result<Self, TokenError> {
        let keys = split_keys(key_pem);
        let public_half = |key: &String| {
            VerificationKey::from_private_key(key)
                .map_err(|error| TokenError::Key(error.to_string()))
        };
        let signing_key = keys.first().ok_or_else(|| TokenError::Key("no PEM block".to_owned()))?;
        let VerificationKey { id, algorithm, .. } = public_half(signing_key)?;

        let encoding = match algorithm {
            Algorithm::ES256 => EncodingKey::from_ec_pem(signing_key.as_bytes())?,
            _ => EncodingKey::from_rsa_pem(signing_key.as_bytes())?,
        };
        Ok(Self {
            key_id: id,
            algorithm,
            issuer: issuer.to_owned(),
            encoding,
            verification_keys: keys.iter().map(public_half).collect::<Result<_, _>>()?,
            key_pem: key_pem.to_owned(),
            verified_cache: Mutex::default(),
        })
    }

    /// Returns the name of the algorithm that signs, such as `RS256`.
    #[must_use]
    pub fn algorithm_name(&self) -> String {
        format!("{:?}", self.algorithm)
    }

    /// Returns the IDs of the keys, starting with the one that signs.
    #[must_use]
    pub fn key_ids(&self) -> Vec<String> {
        self.verification_keys.iter().map(|key| key.id.clone()).collect()
    }

    /// Returns the `iss` claim of this signer's tokens.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the private key as PEM.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Signs `claims` and returns the JWT.
    ///
    /// # Errors
    ///
    /// Fails if signing fails, which is not expected with a loaded key.
    pub fn sign(&self, claims: &Claims) -> Result<String, TokenError> {
        let mut header = Header::new(self.algorithm);
        header.typ = None;
        header.kid = Some(self.key_id.clone());
        Ok(jsonwebtoken::encode(&header, claims, &self.encoding)?)
    }

    /// Verifies the signature, issuer and validity at `now` (Unix seconds), and returns the claims.
    /// The caller must check the audience and that the bound objects exist.
    ///
    /// # Errors
    ///
    /// Fails if the token is invalid, expired or not yet valid.
    pub fn verify(&self, token: &str, now: i64) -> Result<Claims, TokenError> {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes());
        let digest: &[u8] = digest.as_ref();
        let verified_cache = || self.verified_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = verified_cache().0.get(digest).cloned();

        let claims = if let Some(claims) = cached {
            claims
        } else {
            let claims = self.check_signature(token)?;
            verified_cache().insert(digest.to_vec(), claims.clone());
            claims
        };

        if now >= claims.exp {
            return Err(jsonwebtoken::errors::ErrorKind::ExpiredSignature.into_error());
        }
        // Allow 60 seconds of clock skew between API servers.
        if now < claims.nbf - 60 {
            return Err(jsonwebtoken::errors::ErrorKind::ImmatureSignature.into_error());
        }

        Ok(claims)
    }

    /// Verifies the signature of a legacy token from a migrated cluster, and returns its claims. The
    /// caller must check that the Secret still holds the token.
    ///
    /// # Errors
    ///
    /// Fails if the token is invalid or is not a legacy token.
    pub fn verify_legacy(&self, token: &str) -> Result<LegacyClaims, TokenError> {
        let mut validation = Validation::new(self.algorithm);
        validation.set_required_spec_claims(&["iss"]);
        validation.set_issuer(&[LEGACY_ISSUER]);
        self.decode(token, validation)
    }

    fn check_signature(&self, token: &str) -> Result<Claims, TokenError> {
        let mut validation = Validation::new(self.algorithm);
        validation.validate_aud = false;

        // `verify` checks the times on every call, against the injected clock.
        validation.validate_exp = false;
        validation.validate_nbf = false;
        validation.set_issuer(&[&self.issuer]);
        self.decode(token, validation)
    }

    /// Returns the claims of a token that any of the keys signed. Old tokens have no `kid`.
    fn decode<T: serde::de::DeserializeOwned>(
        &self,
        token: &str,
        mut validation: Validation,
    ) -> Result<T, TokenError> {
        let bad_signature = jsonwebtoken::errors::ErrorKind::InvalidSignature;

        let algorithm = jsonwebtoken::decode_header(token)?.alg;
        validation.algorithms = vec![algorithm];

        for key in self.verification_keys.iter().filter(|key| key.algorithm == algorithm) {
            match jsonwebtoken::decode(token, &key.decoding, &validation) {
                Err(error) if *error.kind() == bad_signature => {}
                decoded => return Ok(decoded?.claims),
            }
        }

        Err(bad_signature.into_error())
    }

    /// Returns the public keys as a JSON Web Key Set, for `/openid/v1/jwks`.
    #[must_use]
    pub fn jwks(&self) -> serde_json::Value {
        serde_json::json!({"keys": Vec::from_iter(self.verification_keys.iter().map(|key| &key.jwk))})
    }
}

impl TokenError {
    /// Returns whether the token was rejected because it has expired.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        let expired = jsonwebtoken::errors::ErrorKind::ExpiredSignature;
        matches!(self, Self::Invalid(error) if *error.kind() == expired)
    }
}

trait IntoError {
    fn into_error(self) -> TokenError;
}

impl IntoError for jsonwebtoken::errors::ErrorKind {
    fn into_error(self) -> TokenError {
        TokenError::Invalid(self.into())
    }
}

/// Parses a static token file with lines of `token,user,uid[,"group,group"]`.
///
/// # Errors
///
/// Names the first malformed line.
pub fn parse_static_tokens(text: &str) -> Result<BTreeMap<String, User>, TokenError> {
    let mut users = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let line_error = |reason| TokenError::File { line: index + 1, reason };
        if line.trim().is_empty() {
            continue;
        }

        let mut fields = line.splitn(4, ',').map(|f| f.trim().trim_matches('"'));
        let (Some(token), Some(name), Some(uid)) = (fields.next(), fields.next(), fields.next())
        else {
            return Err(line_error("needs token, user and uid"));
        };

        if token.is_empty() || name.is_empty() {
            return Err(line_error("token and user must not be empty"));
        }

        let groups: Vec<&str> = fields
            .next()
            .map(|g| g.split(',').map(str::trim).filter(|g| !g.is_empty()).collect())
            .unwrap_or_default();

        let user = User { uid: uid.into(), ..User::authenticated(name, &groups) };
        users.insert(token.to_owned(), user);
    }

    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::AUTHENTICATED;

    fn claims(exp: i64) -> Claims {
        Claims {
            aud: vec!["api".into()],
            exp,
            iat: 0,
            iss: "https://issuer".into(),
            jti: "id".into(),
            kubernetes: BoundObjects {
                namespace: "ns".into(),
                serviceaccount: BoundObjectRef { name: "sa".into(), uid: "u".into() },
                ..BoundObjects::default()
            },
            nbf: 0,
            sub: "system:serviceaccount:ns:sa".into(),
        }
    }

    #[test]
    fn p256_key_signs_and_an_earlier_rsa_key_still_verifies() {
        let rsa = TokenSigner::generate_key().unwrap();
        let earlier = TokenSigner::load(&rsa, "https://issuer").unwrap();
        let p256 =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        let signer = TokenSigner::load(&format!("{p256}{rsa}"), "https://issuer").unwrap();

        for source in [&signer, &earlier] {
            assert_eq!(
                signer.verify(&source.sign(&claims(100)).unwrap(), 99).unwrap(),
                claims(100)
            );
        }
        assert!(earlier.verify(&signer.sign(&claims(100)).unwrap(), 99).is_err());
        assert_eq!(signer.jwks()["keys"][0]["alg"], signer.algorithm_name());
    }

    #[test]
    fn expired_tampered_and_foreign_tokens_are_rejected() {
        let key = TokenSigner::generate_key().unwrap();
        let signer = TokenSigner::load(&key, "https://issuer").unwrap();
        let token = signer.sign(&claims(100)).unwrap();
        assert_eq!(signer.verify(&token, 99).unwrap(), claims(100));
        assert!(signer.verify(&token, 100).is_err());

        let mut changed = token.clone();
        let middle = token.len() / 2;
        let other = if token.as_bytes()[middle] == b'A' { "B" } else { "A" };
        changed.replace_range(middle..=middle, other);
        assert!(signer.verify(&changed, 50).is_err());

        let other =
            TokenSigner::load(&TokenSigner::generate_key().unwrap(), "https://issuer").unwrap();
        assert!(other.verify(&token, 50).is_err());
    }

    #[test]
    fn verified_tokens_are_evicted_one_at_a_time() {
        let mut verified = VerifiedTokenCache::default();
        verified.insert(vec![1], claims(0));
        verified.insert(vec![2], claims(100));
        assert_eq!(verified.0.len(), 1, "the expired token should be evicted");

        for n in 0..=MAX_CACHED_TOKENS {
            verified.insert(n.to_le_bytes().to_vec(), claims(100));
        }

        assert_eq!(verified.0.len(), MAX_CACHED_TOKENS);
    }

    #[test]
    fn token_files_name_users_and_groups() {
        let users = parse_static_tokens("t1,ann,u1,\"a,b\"\n\nt2,bob,u2\n").unwrap();
        assert!(users["t1"].in_group("b") && users["t1"].in_group(AUTHENTICATED));
        assert_eq!(users["t2"].name, "bob");
        assert!(parse_static_tokens("lonely").is_err());
    }

    #[test]
    fn first_key_signs_and_every_key_verifies() {
        let old = TokenSigner::generate_key().unwrap();
        let new = TokenSigner::generate_key().unwrap();
        let load = |keys: &[&str]| TokenSigner::load(&keys.concat(), "https://issuer").unwrap();
        let old_token = load(&[&old, &new]).sign(&claims(100)).unwrap();
        let both = load(&[&new, &old]);
        let new_token = both.sign(&claims(100)).unwrap();

        assert!(both.verify(&old_token, 50).is_ok());
        assert!(load(&[&new]).verify(&new_token, 50).is_ok());
        assert!(load(&[&new]).verify(&old_token, 50).is_err());
        assert_eq!(both.jwks()["keys"][1]["kid"], key_id_of_token(&old_token).unwrap());
    }
}
