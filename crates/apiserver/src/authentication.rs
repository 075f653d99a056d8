//! Authentication: in-process callers, bearer tokens (static, bootstrap and service account),
//! client certificates, anonymous requests, and impersonation.

pub(crate) mod bootstrap_token;

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use auth::token::{BoundObjectRef, Claims, TokenSigner};
use daemon::net::tls::Peer;
use http::HeaderMap;
use http::request::Parts;

use crate::authorization::Authorizer;

use crate::authorization::rbac::Attributes;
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
    pub(crate) legacy_token_tracker: crate::controllers::legacy_token_tracking::LegacyTokenTracker,
    pub(crate) clock: daemon::Clock,
}

impl Authenticator {
    /// Authenticates a request, before impersonation. A request without credentials is anonymous.
    ///
    /// # Errors
    ///
    /// Returns 401 for invalid credentials.
    pub(crate) fn authenticate(&self, parts: &Parts) -> Result<Arc<User>, ApiError> {
        if let Some(user) = parts.extensions.get::<Arc<User>>() {
            return Ok(user.clone());
        }

        if let Some(header) = parts.headers.get(http::header::AUTHORIZATION) {
            let text = header.to_str().unwrap_or("");
            if let Some((scheme, token)) = text.split_once(' ')
                && scheme.eq_ignore_ascii_case("bearer")
            {
                return self.authenticate_token(token.trim()).map(Arc::new);
            }
        }

        if let Some(peer) = parts.extensions.get::<Peer>()
            && let Some(leaf) = peer.certificate()
        {
            let read = || certificate_user(leaf).map(Arc::new);
            let user = peer.get_or_init(read).unwrap_or_else(read);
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

        let found = self.verify_service_account_token(token, &self.audiences);
        found.map(|(user, _)| user).map_err(|_| ApiError::Unauthorized)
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
        let claims = self.signer.verify(token, now).map_err(|error| {
            if error.is_expired() { TokenError::Expired } else { TokenError::Invalid }
        })?;

        if !claims.aud.iter().any(|a| audiences.contains(a)) {
            return Err(TokenError::Audience(claims.aud, audiences.to_vec()));
        }
        if !self.bound_objects_exist(&claims) {
            return Err(TokenError::Invalidated);
        }

        Ok((claims.user(), claims))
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
                    && deleted.is_none_or(|at| self.clock.now().duration_since(at).as_mins() < 1)
                    && self.legacy_token_tracker.record_use(&object, &self.clock)
            })
        };

        let namespaced_key = |r: &BoundObjectRef| format!("{}/{}", bound.namespace, r.name);
        let account = &bound.serviceaccount;
        exists("serviceaccounts", namespaced_key(account), &account.uid)
            && bound.pod.as_ref().is_none_or(|pod| exists("pods", namespaced_key(pod), &pod.uid))
            && bound.secret.as_ref().is_none_or(|s| exists("secrets", namespaced_key(s), &s.uid))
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

/// Applies the `Impersonate-*` headers. The user needs either the `impersonate` verb or constrained
/// impersonation (KEP-5284) for this request.
///
/// # Errors
///
/// Returns 403 if impersonation is not allowed, and 400 if the headers name no user.
pub(crate) fn impersonate(
    user: Arc<User>,
    headers: &HeaderMap,
    authorizer: &Authorizer,
    attributes: &Attributes<'_>,
) -> Result<Arc<User>, ApiError> {
    if !headers.keys().any(|name| name.as_str().starts_with("impersonate-")) {
        return Ok(user);
    }

    let header_values = |name: &str| -> Vec<String> {
        let values = headers.get_all(name).iter();
        values.filter_map(|v| v.to_str().ok()).map(str::to_owned).collect()
    };

    let names = header_values("impersonate-user");
    let mut groups = header_values("impersonate-group");
    let uid = header_values("impersonate-uid").into_iter().next().unwrap_or_default();
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();

    for name in headers.keys() {
        if let Some(key) = name.as_str().strip_prefix("impersonate-extra-") {
            let key = percent_encoding::percent_decode_str(key).decode_utf8_lossy().into_owned();
            extra.insert(key, header_values(name.as_str()));
        }
    }

    let Some(name) = names.into_iter().next().filter(|n| !n.is_empty()) else {
        if groups.is_empty() && uid.is_empty() && extra.is_empty() {
            return Ok(user);
        }

        let groups: Vec<String> = groups.iter().map(|g| format!("{g:?}")).collect();
        return Err(ApiError::BadRequest(format!(
            "requested &user.DefaultInfo{{Name:\"\", UID:{uid:?}, Groups:[]string{{{}}}, \
             Extra:map[string][]string(nil)}} without impersonating a user name",
            groups.join(", ")
        )));
    };

    let account = name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    let identity =
        ImpersonatedIdentity { name: &name, account, groups: &groups, uid: &uid, extra: &extra };
    let mode = if account.is_some() { "serviceaccount" } else { "user-info" };
    let on_behalf = format!("impersonate-on:{mode}:{}", attributes.verb);
    let on_behalf = Attributes { verb: &on_behalf, ..*attributes };

    let check_constrained = || {
        authorizer.check(&user, &on_behalf)?;
        let identity_verb = format!("impersonate:{mode}");
        identity.check(&user, authorizer, &identity_verb, "authentication.k8s.io")
    };

    if let Err(denied) = identity.check(&user, authorizer, "impersonate", "") {
        // Constrained impersonation never grants a node identity or `system:masters` (KEP-5284).
        if name.starts_with("system:node:") || groups.iter().any(|g| g == auth::identity::MASTERS) {
            return Err(denied);
        }
        check_constrained()?;
    }

    if groups.is_empty()
        && let Some((namespace, _)) = account
    {
        groups = User::service_account(namespace, "").groups;
    }

    let implicit_group = if name == "system:anonymous" {
        auth::identity::UNAUTHENTICATED
    } else {
        auth::identity::AUTHENTICATED
    };

    if !groups.iter().any(|g| g == implicit_group || g == auth::identity::UNAUTHENTICATED) {
        groups.push(implicit_group.to_owned());
    }

    Ok(Arc::new(User { name, uid, groups, extra }))
}

/// The identity that a request asks to impersonate.
struct ImpersonatedIdentity<'a> {
    name: &'a str,
    /// The namespace and name, if the identity is a service account.
    account: Option<(&'a str, &'a str)>,
    groups: &'a [String],
    uid: &'a str,
    extra: &'a BTreeMap<String, Vec<String>>,
}

impl ImpersonatedIdentity<'_> {
    /// Checks that `user` may impersonate every part of the identity. `group` is the API group for
    /// users, groups and service accounts.
    fn check(
        &self,
        user: &User,
        authorizer: &Authorizer,
        verb: &str,
        group: &str,
    ) -> Result<(), ApiError> {
        let authorize =
            |group: &str, resource: &str, subresource: &str, namespace: &str, name: &str| {
                let attributes = Attributes {
                    verb,
                    group,
                    resource,
                    subresource,
                    namespace,
                    name,
                    ..Attributes::default()
                };
                authorizer.check(user, &attributes)
            };

        match self.account {
            Some((namespace, name)) => authorize(group, "serviceaccounts", "", namespace, name)?,
            None => authorize(group, "users", "", "", self.name)?,
        }

        for name in self.groups {
            authorize(group, "groups", "", "", name)?;
        }
        if !self.uid.is_empty() {
            authorize("authentication.k8s.io", "uids", "", "", self.uid)?;
        }

        for (key, values) in self.extra {
            for value in values {
                authorize("authentication.k8s.io", "userextras", key, "", value)?;
            }
        }

        Ok(())
    }
}
