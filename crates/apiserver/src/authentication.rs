//! Authentication: in-process callers, the front proxy, bearer tokens (static, bootstrap, service
//! account, OIDC and webhook), client certificates and anonymous requests, in that order.

pub(crate) mod bootstrap_token;
pub(crate) mod configuration;
pub(crate) mod external;
pub(crate) mod impersonation;
pub(crate) mod jwt;
pub(crate) mod legacy_token;
mod request_header;
pub(crate) mod revocation;
mod token_webhook;

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use auth::token::{BoundObjectRef, BoundObjects, Claims, TokenSigner};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use daemon::net::tls::Peer;
use http::request::Parts;

use crate::authorization::removed_nodes::{REVOKED_MESSAGE, is_certificate_revoked};
use crate::storage::cacher::WatchCache;
use request_header::CertificateRole;

/// Why a bearer token is invalid. Only TokenReview reveals the reason.
#[derive(Debug, thiserror::Error)]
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
    #[error("oidc: {0}")]
    Jwt(jwt::JwtError),
    #[error(transparent)]
    Webhook(token_webhook::TokenWebhookError),
}

/// The user of a valid bearer token. Upstream: `authenticator.Response`.
#[derive(Debug)]
pub(crate) struct AuthenticatedToken {
    pub(crate) user: User,
    /// Those of the requested audiences that the token is valid for. Never empty.
    pub(crate) audiences: Vec<String>,
}

impl AuthenticatedToken {
    fn new(user: User, valid_for: &[String], requested: &[String]) -> Result<Self, TokenError> {
        let audiences: Vec<String> =
            requested.iter().filter(|audience| valid_for.contains(audience)).cloned().collect();
        if audiences.is_empty() {
            return Err(TokenError::Audience(valid_for.to_vec(), requested.to_vec()));
        }

        Ok(Self { user, audiences })
    }
}

/// What the client certificate of a connection proves.
#[derive(Debug, Clone)]
enum CertificateIdentity {
    User(Arc<User>),
    /// The client may name users in headers, but is not a user itself.
    FrontProxy,
    Invalid,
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
    pub(crate) external: external::ExternalAuthenticators,
    pub(crate) clock: daemon::Clock,
}

impl Authenticator {
    /// Authenticates a request, before impersonation, and removes the front proxy's headers.
    ///
    /// # Errors
    ///
    /// Returns 401 for invalid credentials, and for none if anonymous access is off. Returns 403 for
    /// a node's revoked certificate.
    pub(crate) async fn authenticate(&self, parts: &mut Parts) -> Result<Arc<User>, ApiError> {
        // An in-process caller attaches its user directly.
        if let Some(user) = parts.extensions.get::<Arc<User>>() {
            return Ok(user.clone());
        }

        let peer = parts.extensions.get::<Peer>();
        let certificate = peer.and_then(|peer| self.certificate_identity(peer));

        if let Some(request_header) = &self.external.request_header
            && let Some(user) = request_header.take_user(&mut parts.headers)
            && matches!(certificate, Some(CertificateIdentity::FrontProxy))
        {
            return Ok(Arc::new(add_authenticated_group(user)));
        }

        if let Some(token) = bearer_token(parts) {
            match self.authenticate_token(token, &self.audiences).await {
                Ok(token) => return Ok(Arc::new(token.user)),
                // Kubernetes looks at no token beside a certificate, so clients send stray ones.
                Err(TokenError::Invalid) if certificate.is_some() => {}
                Err(error) => {
                    tracing::debug!(%error, "rejected a bearer token");
                    return Err(ApiError::Unauthorized);
                }
            }
        }

        match certificate {
            Some(CertificateIdentity::User(user)) if is_certificate_revoked(&self.cache, &user) => {
                Err(ApiError::ForbiddenPath(REVOKED_MESSAGE.to_owned()))
            }
            Some(CertificateIdentity::User(user)) => Ok(user),
            None if self.external.allows_anonymous(parts.uri.path()) => {
                Ok(Arc::new(User::anonymous()))
            }
            _ => Err(ApiError::Unauthorized),
        }
    }

    /// Identifies the client's certificate. Returns `None` if it presented none.
    fn certificate_identity(&self, peer: &Peer) -> Option<CertificateIdentity> {
        let leaf = peer.certificate()?;
        let now = self.clock.now();
        if peer.is_certificate_expired(now) {
            return Some(CertificateIdentity::Invalid);
        }

        let identify = || {
            let front_proxy = self.external.request_header.as_ref();
            match front_proxy.map_or(CertificateRole::Client, |p| p.certificate_role(peer, now)) {
                CertificateRole::Client => User::from_certificate(leaf)
                    .map_or(CertificateIdentity::Invalid, |u| CertificateIdentity::User(u.into())),
                CertificateRole::FrontProxy => CertificateIdentity::FrontProxy,
                CertificateRole::Nothing => CertificateIdentity::Invalid,
            }
        };

        // Parse the certificate once per connection.
        Some(peer.get_or_init(identify).unwrap_or_else(identify))
    }

    /// Authenticates a bearer token for one of `audiences`, for a request or a TokenReview.
    ///
    /// # Errors
    ///
    /// Returns the reason why the token is invalid.
    pub(crate) async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<AuthenticatedToken, TokenError> {
        if let Some(user) = self.static_or_bootstrap_user(token) {
            return AuthenticatedToken::new(user, &self.audiences, audiences);
        }

        match self.verify_service_account_token(token, audiences) {
            Ok((user, claims)) => AuthenticatedToken::new(user, &claims.aud, audiences),
            // Other errors mean that this cluster signed the token, so no webhook should see it.
            Err(TokenError::Invalid) => {
                Box::pin(self.authenticate_external(token, audiences)).await
            }
            Err(error) => Err(error),
        }
    }

    fn static_or_bootstrap_user(&self, token: &str) -> Option<User> {
        if let Some(user) = self.static_tokens.get(token) {
            return Some(user.clone());
        }

        let name = bootstrap_token::secret_name(token)?;
        let secret = self.cache.resource("secrets").get(&format!("kube-system/{name}"))?;
        bootstrap_token::authenticate(token, &secret.parse(), self.clock.now())
    }

    /// Tries the JWT issuers, and then the token webhook.
    async fn authenticate_external(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<AuthenticatedToken, TokenError> {
        let jwt_error = match self.external.authenticate_jwt(token, self.clock.now()).await {
            // The token's own audience names this API server.
            Some(Ok(user)) => {
                let user = add_authenticated_group(user);
                return AuthenticatedToken::new(user, &self.audiences, audiences);
            }
            Some(Err(error)) => Some(TokenError::Jwt(error)),
            None => None,
        };

        let Some(webhook) = &self.external.token_webhook else {
            return Err(jwt_error.unwrap_or(TokenError::Invalid));
        };
        let reviewed = webhook.authenticate(token, audiences).await;
        let reviewed = reviewed.map_err(|error| jwt_error.unwrap_or(TokenError::Webhook(error)))?;

        let valid_for =
            if reviewed.audiences.is_empty() { &self.audiences } else { &reviewed.audiences };
        AuthenticatedToken::new(add_authenticated_group(reviewed.user), valid_for, audiences)
    }

    /// Verifies a service account token for one of `audiences`, and returns its user and claims.
    ///
    /// # Errors
    ///
    /// Returns the reason why the token is invalid.
    fn verify_service_account_token(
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

fn bearer_token(parts: &Parts) -> Option<&str> {
    let header = parts.headers.get(http::header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Adds `system:authenticated`, unless the external system says that the user is anonymous.
/// Upstream: `AuthenticatedGroupAdder`.
fn add_authenticated_group(mut user: User) -> User {
    let is_classified = user.name == "system:anonymous"
        || user.in_group(auth::identity::AUTHENTICATED)
        || user.in_group(auth::identity::UNAUTHENTICATED);
    if !is_classified {
        user.groups.push(auth::identity::AUTHENTICATED.to_owned());
    }

    user
}
