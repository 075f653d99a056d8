//! Finds the bindings that give rights to a namespace's pods, and so to its deployers. `access grant`
//! rejects those, and neither a restore nor an undelete of a namespace brings them back.

use client::Client;
use client::client::Scope;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, RoleRef, Subject};
use well_known::labels::CONFINED;

/// The namespace of the ServiceAccounts that `access grant` creates. The API server closes their
/// streams when they are revoked.
pub const GRANTS_NAMESPACE: &str = "ironclad-access";

/// What the name of a grant's own binding starts with.
pub const GRANT_BINDING_PREFIX: &str = "ironclad-access:";

/// The value of [`CONFINED`] on a namespace that a restore has created. It has no deployer until
/// `access grant` has repeated its checks, and set `true`.
pub const CONFINED_BY_RESTORE: &str = "restored";

/// The roles that every cluster binds to all users or all ServiceAccounts.
const PUBLIC_ROLES: [&str; 4] = [
    "system:basic-user",
    "system:discovery",
    "system:public-info-viewer",
    "system:service-account-issuer-discovery",
];

/// The fields of a RoleBinding or a ClusterRoleBinding that decide who gets which role.
#[derive(Debug, Clone, Copy)]
pub struct BindingView<'a> {
    /// `None` for a ClusterRoleBinding.
    pub namespace: Option<&'a str>,
    /// The role that it grants.
    pub role_ref: &'a RoleRef,
    /// The users, groups and ServiceAccounts that get the role.
    pub subjects: &'a [Subject],
}

impl BindingView<'_> {
    /// Returns the users and ServiceAccounts among the subjects, as user names.
    pub fn users(self) -> impl Iterator<Item = String> {
        self.subjects.iter().filter_map(move |subject| match subject.kind.as_str() {
            "User" => Some(subject.name.clone()),
            "ServiceAccount" => {
                let named = subject.namespace.as_deref().filter(|name| !name.is_empty());
                let namespace = named.or(self.namespace)?;
                Some(format!("system:serviceaccount:{namespace}:{}", subject.name))
            }
            _ => None,
        })
    }

    /// Returns whether it gives a ServiceAccount of `namespace` more than every user has by default.
    #[must_use]
    pub fn empowers_pods_of(self, namespace: &str) -> bool {
        if self.role_ref.kind == "ClusterRole"
            && PUBLIC_ROLES.contains(&self.role_ref.name.as_str())
        {
            return false;
        }

        let own_group = format!("system:serviceaccounts:{namespace}");
        let is_public = self.namespace == Some("kube-public");
        let mut groups = self.subjects.iter().filter(|subject| subject.kind == "Group");
        let names_a_group = groups.any(|group| match group.name.as_str() {
            "system:authenticated" | "system:serviceaccounts" => !is_public,
            name => name == own_group,
        });

        let prefix = format!("system:serviceaccount:{namespace}:");
        names_a_group || self.users().any(|user| user.starts_with(&prefix))
    }
}

impl<'a> From<&'a RoleBinding> for BindingView<'a> {
    fn from(binding: &'a RoleBinding) -> Self {
        Self {
            namespace: binding.metadata.namespace.as_deref(),
            role_ref: &binding.role_ref,
            subjects: binding.subjects.as_deref().unwrap_or_default(),
        }
    }
}

/// Names a binding outside `namespace` that gives rights to its pods, if there is one. It may have
/// been created while the namespace was deleted, and a deployer may have written those pods.
///
/// # Errors
/// If the bindings of the cluster cannot be listed.
pub async fn outside_binding_for_pods(
    client: &Client,
    namespace: &str,
) -> Result<Option<String>, client::Error> {
    for binding in client.list::<ClusterRoleBinding>(&Scope::default()).await?.0 {
        let subjects = binding.subjects.as_deref().unwrap_or_default();
        let view = BindingView { namespace: None, role_ref: &binding.role_ref, subjects };
        if view.empowers_pods_of(namespace) {
            let name = binding.metadata.name.unwrap_or_default();
            return Ok(Some(format!("the ClusterRoleBinding {name:?}")));
        }
    }

    for binding in client.list::<RoleBinding>(&Scope::default()).await?.0 {
        let view = BindingView::from(&binding);
        if view.namespace != Some(namespace) && view.empowers_pods_of(namespace) {
            let key = client::Key::from_meta(&binding.metadata).to_string();
            return Ok(Some(format!("the RoleBinding {key:?}")));
        }
    }
    Ok(None)
}

/// Why a deleted RoleBinding must not come back with its namespace. It reads as the predicate of a
/// sentence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RevivalRisk {
    /// Only `access grant` checks whether today's cluster keeps a deployer from the host.
    #[error("belongs to a grant. To renew that, repeat 'ironclad access grant'")]
    IsGrant,
    /// It was written by hand for a grant.
    #[error("names a grant, whose name may have passed to someone else")]
    NamesGrant,
    /// A deployer can act as any ServiceAccount of its namespace.
    #[error("names a ServiceAccount that a deployer or its pods can act as")]
    EmpowersDeployer,
}

impl RevivalRisk {
    /// Returns the risk of creating `binding` again in a cluster that has `namespaces`.
    #[must_use]
    pub fn of(binding: &RoleBinding, namespaces: &[Namespace]) -> Option<Self> {
        let view = BindingView::from(binding);

        let grant_prefix = format!("system:serviceaccount:{GRANTS_NAMESPACE}:");
        if view.users().any(|user| user.starts_with(&grant_prefix)) {
            let name = binding.metadata.name.as_deref().unwrap_or_default();
            return Some(if name.starts_with(GRANT_BINDING_PREFIX) {
                Self::IsGrant
            } else {
                Self::NamesGrant
            });
        }

        namespaces
            .iter()
            .filter(|namespace| must_not_gain_rights(namespace, view))
            .filter_map(|namespace| namespace.metadata.name.as_deref())
            .any(|name| view.empowers_pods_of(name))
            .then_some(Self::EmpowersDeployer)
    }
}

/// A restored namespace has no deployer, and gets its own bindings back. But it runs the pods of its
/// former deployer, so it gets no others.
fn must_not_gain_rights(namespace: &Namespace, binding: BindingView<'_>) -> bool {
    let label = namespace.metadata.labels.as_ref().and_then(|labels| labels.get(CONFINED));
    let is_own = binding.namespace == namespace.metadata.name.as_deref();
    label.is_some_and(|value| !(value == CONFINED_BY_RESTORE && is_own))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::RevivalRisk::{EmpowersDeployer, NamesGrant};
    use super::*;

    #[test]
    fn binding_for_a_grant_or_for_a_deployers_pods_is_not_revived() {
        let namespaces = [
            json!({"name": "shop", "labels": {CONFINED: "true"}}),
            json!({"name": "copy", "labels": {CONFINED: CONFINED_BY_RESTORE}}),
            json!({"name": "blog", "labels": {CONFINED: CONFINED_BY_RESTORE}}),
            json!({"name": "wiki"}),
        ]
        .map(|metadata| from_value(json!({"metadata": metadata})).unwrap());

        for (kind, namespace, name, expected) in [
            ("ServiceAccount", GRANTS_NAMESPACE, "ci", Some(NamesGrant)),
            ("User", "", "system:serviceaccount:ironclad-access:ci", Some(NamesGrant)),
            ("ServiceAccount", "shop", "default", Some(EmpowersDeployer)),
            ("Group", "", "system:serviceaccounts", Some(EmpowersDeployer)),
            ("ServiceAccount", "copy", "default", Some(EmpowersDeployer)),
            ("ServiceAccount", "wiki", "default", None),
            ("ServiceAccount", "", "default", None),
            ("User", "", "ann", None),
        ] {
            let binding = json!({
                "metadata": {"namespace": "blog"}, "roleRef": {"kind": "ClusterRole", "name": "edit"},
                "subjects": [{"kind": kind, "namespace": namespace, "name": name}],
            });
            let binding = from_value(binding).unwrap();
            assert_eq!(RevivalRisk::of(&binding, &namespaces), expected, "{binding:?}");
        }
    }
}
