//! User impersonation through the `Impersonate-*` headers.
//!
//! See <https://kubernetes.io/docs/reference/access-authn-authz/user-impersonation/>.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use http::HeaderMap;

use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;

/// Applies the `Impersonate-*` headers. The user needs either the `impersonate` verb or constrained
/// impersonation (KEP-5284) for `action`. Without an `action`, only the verb is accepted.
///
/// # Errors
///
/// Returns 403 if impersonation is not allowed, and 400 if the headers name no user.
pub(crate) async fn impersonate(
    user: Arc<User>,
    headers: &HeaderMap,
    authorizer: &Authorizer,
    action: Option<Attributes<'_>>,
) -> Result<Arc<User>, ApiError> {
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
    identity.authorize(&user, authorizer, action).await?;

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
    /// Checks that `user` may act as this identity.
    async fn authorize(
        &self,
        user: &User,
        authorizer: &Authorizer,
        action: Option<Attributes<'_>>,
    ) -> Result<(), ApiError> {
        let Err(denied) = self.check(user, authorizer, "impersonate", "").await else {
            return Ok(());
        };

        // Constrained impersonation never grants a node identity or `system:masters` (KEP-5284).
        let is_privileged = self.name.starts_with("system:node:")
            || self.groups.iter().any(|group| group == auth::identity::MASTERS);
        let Some(action) = action.filter(|_| !is_privileged) else { return Err(denied) };

        let mode = if self.account.is_some() { "serviceaccount" } else { "user-info" };
        let verb = format!("impersonate-on:{mode}:{}", action.verb);
        authorizer.require(user, &Attributes { verb: &verb, ..action }).await?;

        self.check(user, authorizer, &format!("impersonate:{mode}"), "authentication.k8s.io").await
    }

    /// Checks that `user` may impersonate every part of the identity. `group` is the API group for
    /// users, groups and service accounts.
    async fn check(
        &self,
        user: &User,
        authorizer: &Authorizer,
        verb: &str,
        group: &str,
    ) -> Result<(), ApiError> {
        let own = Attributes { verb, group, ..Attributes::default() };
        let detail = Attributes { group: "authentication.k8s.io", ..own };

        let mut parts = vec![match self.account {
            Some((namespace, name)) => {
                Attributes { resource: "serviceaccounts", namespace, name, ..own }
            }
            None => Attributes { resource: "users", name: self.name, ..own },
        }];
        for name in self.groups {
            parts.push(Attributes { resource: "groups", name, ..own });
        }
        if !self.uid.is_empty() {
            parts.push(Attributes { resource: "uids", name: self.uid, ..detail });
        }
        for (subresource, values) in self.extra {
            for name in values {
                parts.push(Attributes { resource: "userextras", subresource, name, ..detail });
            }
        }

        for part in &parts {
            authorizer.require(user, part).await?;
        }
        Ok(())
    }
}
