//! Finds the bindings that give rights to a namespace's pods, and so to its deployers. `access grant`
//! rejects those, and a restore does not bring them back.

use k8s_openapi::api::rbac::v1::{RoleRef, Subject};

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
