//! Authentication: in-process callers, bearer tokens (static, bootstrap and service account),
//! client certificates and anonymous requests.

pub(crate) mod bootstrap_token;
pub(crate) mod impersonation;
pub(crate) mod legacy_token;

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use auth::token::{BoundObjectRef, BoundObjects, Claims, TokenSigner};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use daemon::net::tls::Peer;
use http::request::Parts;

use crate::storage::cacher::WatchCache;

/// Why a service account token is invalid. Only TokenReview reveals the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    /// The signature is invalid, or the token is not yet valid.
    #[error("")]
    Invalid,
    #[error("service account token has expired")]
    Expired,
    #[error("token audiences {0:?} is invalid for the target audiences {1:?}")]
    Audience(Vec<String>, Vec<String>),
    /// An object that the token is bound to no longer exists.
    #[error("service account token has been invalidated")]
    Invalidated,
}

/// Authenticates requests by all supported methods.
#[derive(Debug)]
pub(crate) struct Authenticator {
    pub(crate) cache: Arc<WatchCache>,
    pub(crate) signer: Arc<TokenSigner>,
    /// The audiences that this API server accepts in tokens.
    pub(crate) audiences: Vec<String>,
    pub(crate) static_tokens: BTreeMap<String, User>,
    pub(crate) legacy_token_tracker: legacy_token::LegacyTokenTracker,
    pub(crate) clock: daemon::Clock,
}

impl Authenticator {
    /// Authenticates a request, before impersonation. A request without credentials is anonymous.
    ///
    /// # Errors
    ///
    /// Returns 401 for invalid credentials.
    #[allow(clippy::unused_async)]
    pub(crate) async fn authenticate(&self, parts: &Parts) -> Result<Arc<User>, ApiError> {
        // An in-process caller attaches its user directly.
        if let Some(user) = parts.extensions.get::<Arc<User>>() {
            return Ok(user.clone());
        }

        if let Some(header) = parts.headers.get(http::header::AUTHORIZATION) {
            let authorization = header.to_str().unwrap_or("");
            if let Some((scheme, token)) = authorization.split_once(' ')
                && scheme.eq_ignore_ascii_case("bearer")
            {
                return self.authenticate_token(token.trim()).map(Arc::new);
            }
        }

        if let Some(peer) = parts.extensions.get::<Peer>()
            && let Some(leaf) = peer.certificate()
        {
            // Parse the certificate once per connection.
            let parse_user = || certificate_user(leaf).map(Arc::new);
            let user = peer.get_or_init(parse_user).unwrap_or_else(parse_user);
            return user.ok_or(ApiError::Unauthorized);
        }

        Ok(Arc::new(User::anonymous()))
    }

    /// Authenticates a bearer token.
    ///
    /// # Errors
    ///
    /// Returns 401 if the token is invalid.
    pub(crate) fn authenticate_token(&self, token: &str) -> Result<User, ApiError> {
        if let Some(user) = self.static_tokens.get(token) {
            return Ok(user.clone());
        }

        if let Some(name) = bootstrap_token::secret_name(token) {
            let secret = self.cache.resource("secrets").get(&format!("kube-system/{name}"));
            let user = secret
                .and_then(|s| bootstrap_token::authenticate(token, &s.parse(), self.clock.now()));
            return user.ok_or(ApiError::Unauthorized);
        }

        let verified = self.verify_service_account_token(token, &self.audiences);
        verified.map(|(user, _)| user).map_err(|_| ApiError::Unauthorized)
    }

    /// Verifies a service account token for one of `audiences`, and returns its user and claims.
    ///
    /// # Errors
    ///
    /// Returns the reason why the token is invalid.
    pub(crate) fn verify_service_account_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<(User, Claims), TokenError> {
        let now = self.clock.now().as_second();
        let claims = match self.signer.verify(token, now) {
            Ok(claims) => claims,
            Err(error) if error.is_expired() => return Err(TokenError::Expired),
            Err(_) => self.legacy_token_claims(token)?,
        };

        if !claims.aud.iter().any(|a| audiences.contains(a)) {
            return Err(TokenError::Audience(claims.aud, audiences.to_vec()));
        }
        if !self.bound_objects_exist(&claims) {
            return Err(TokenError::Invalidated);
        }

        Ok((claims.user(), claims))
    }

    /// Verifies a token that Kubernetes put into a Secret before the cluster was migrated, and
    /// returns the claims of an equivalent token that is bound to the Secret.
    fn legacy_token_claims(&self, token: &str) -> Result<Claims, TokenError> {
        let legacy = self.signer.verify_legacy(token).map_err(|_| TokenError::Invalid)?;
        let key = format!("{}/{}", legacy.namespace, legacy.secret_name);
        let secret = self.cache.resource("secrets").get(&key).ok_or(TokenError::Invalidated)?;
        let secret = secret.parsed();

        if secret["data"]["token"].text() != BASE64_STANDARD.encode(token) {
            return Err(TokenError::Invalidated);
        }

        let secret_uid = apimachinery::meta::uid(&secret).to_owned();
        let account = legacy.service_account_name;
        Ok(Claims {
            aud: self.audiences.clone(),
            exp: i64::MAX,
            iat: 0,
            iss: self.signer.issuer().to_owned(),
            jti: String::new(),
            nbf: 0,
            sub: User::service_account(&legacy.namespace, &account).name,
            kubernetes: BoundObjects {
                namespace: legacy.namespace,
                secret: Some(BoundObjectRef { name: legacy.secret_name, uid: secret_uid }),
                serviceaccount: BoundObjectRef { name: account, uid: legacy.service_account_uid },
                ..BoundObjects::default()
            },
        })
    }

    /// Returns whether every object that the token is bound to still exists. A terminating object
    /// counts for one minute after its deletion timestamp.
    fn bound_objects_exist(&self, claims: &Claims) -> bool {
        let bound = &claims.kubernetes;
        let exists = |prefix: &str, key: String, uid: &str| {
            self.cache.resource(prefix).get(&key).is_some_and(|entry| {
                let object = entry.parsed();
                let deleted = apimachinery::meta::deletion_timestamp(&object)
                    .and_then(apimachinery::time::parse);
                apimachinery::meta::uid(&object) == uid
                    && deleted.is_none_or(|deleted_at| {
                        self.clock.now().duration_since(deleted_at).as_mins() < 1
                    })
                    && self.legacy_token_tracker.record_use(&object, &self.clock)
            })
        };

        let namespaced_key = |r: &BoundObjectRef| format!("{}/{}", bound.namespace, r.name);
        let account = &bound.serviceaccount;
        exists("serviceaccounts", namespaced_key(account), &account.uid)
            && bound.pod.as_ref().is_none_or(|pod| exists("pods", namespaced_key(pod), &pod.uid))
            && bound.secret.as_ref().is_none_or(|s| exists("secrets", namespaced_key(s), &s.uid))
            // A pod-bound token names its node for information only.
            && bound
                .node
                .as_ref()
                .filter(|_| bound.pod.is_none())
                .is_none_or(|node| exists("minions", node.name.clone(), &node.uid))
    }
}

/// Returns the user of a verified client certificate.
fn certificate_user(der: &[u8]) -> Option<User> {
    let mut user = User::from_certificate(der)?;
    if auth::node_component::is_legacy_certificate(der) {
        user.groups.push(auth::node_component::LEGACY_GROUP.to_owned());
    }

    Some(user)
}
