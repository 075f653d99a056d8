//! Finds the bindings that give rights to a namespace's pods, and so to its deployers.

use std::fmt;

use apimachinery::meta;
use apimachinery::value::Value;
use k8s_openapi::api::core::v1::Namespace;
use kinds::access_grant::{self, BINDING_PREFIX};
use well_known::annotations::ALLOW_HOST_ACCESS;

/// The roles that every cluster binds to all users or all ServiceAccounts.
const PUBLIC_ROLES: [&str; 5] = [
    "system:basic-user",
    "system:cluster-trust-bundle-discovery",
    "system:discovery",
    "system:public-info-viewer",
    "system:service-account-issuer-discovery",
];

/// A RoleBinding or a ClusterRoleBinding. It prints as its kind, name and role.
#[derive(Debug, Clone, Copy)]
pub struct Binding<'a>(pub &'a Value);

impl<'a> Binding<'a> {
    fn subjects(self) -> impl Iterator<Item = &'a Value> {
        self.0["subjects"].items().iter()
    }

    /// Returns the namespace and the name of the ServiceAccount that a subject is. A group has no name.
    fn account(self, subject: &'a Value) -> Option<[&'a str; 2]> {
        let name = subject["name"].text();
        match (subject["kind"].text(), subject["namespace"].text()) {
            ("ServiceAccount", "") => Some([meta::namespace(self.0), name]),
            ("ServiceAccount", namespace) => Some([namespace, name]),
            ("User", _) => {
                name.strip_prefix("system:serviceaccount:")?.split_once(':').map(Into::into)
            }
            ("Group", _) => Some([name.strip_prefix("system:serviceaccounts:")?, ""]),
            _ => None,
        }
    }

    fn accounts(self) -> impl Iterator<Item = [&'a str; 2]> {
        self.subjects().filter_map(move |subject| self.account(subject))
    }

    fn has_public_role(self) -> bool {
        let role = &self.0["roleRef"];
        role["kind"].text() == "ClusterRole" && PUBLIC_ROLES.contains(&role["name"].text())
    }

    /// Returns whether it names the ServiceAccount of the grant `name`.
    #[must_use]
    pub fn names_grant(self, name: &str) -> bool {
        self.accounts().any(|account| account == [access_grant::NAMESPACE, name])
    }

    /// Returns the namespaces whose pods it gives rights that no administrator has accepted.
    pub(crate) fn unaccepted_namespaces(self) -> Vec<&'a str> {
        if self.has_public_role() || ALLOW_HOST_ACCESS.is_enabled(self.0) {
            return Vec::new();
        }
        self.accounts().map(|[namespace, _]| namespace).collect()
    }

    /// Returns whether it gives the pods of `namespace` more than every user has by default, also as
    /// members of a group that all pods are in.
    #[must_use]
    pub fn empowers_pods_of(self, namespace: &str) -> bool {
        let is_everyone = |subject: &Value| {
            subject["kind"].text() == "Group"
                && matches!(
                    subject["name"].text(),
                    "system:authenticated" | "system:serviceaccounts"
                )
        };
        let is_for_all =
            meta::namespace(self.0) != "kube-public" && self.subjects().any(is_everyone);

        !self.has_public_role() && (is_for_all || self.accounts().any(|[own, _]| own == namespace))
    }
}

impl fmt::Display for Binding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = meta::name(self.0).escape_debug();
        let role = self.0["roleRef"]["name"].text().escape_debug();
        match meta::namespace(self.0) {
            "" => write!(f, "ClusterRoleBinding {name} ({role})"),
            namespace => write!(f, "RoleBinding {namespace}/{name} ({role})"),
        }
    }
}

/// Why a deleted RoleBinding does not come back with its namespace. It reads as the predicate of a
/// sentence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RevivalRisk {
    /// A grant ends with its binding.
    #[error("belongs to a grant. To renew that, repeat 'ironclad access grant'")]
    IsGrant,
    /// It was written by hand for a grant.
    #[error("names a grant, whose name may have passed to someone else")]
    NamesGrant,
    /// Admission would reject it.
    #[error(
        "names a ServiceAccount that a deployer can act as, and lacks the annotation {ALLOW_HOST_ACCESS}=true"
    )]
    EmpowersDeployer,
}

impl RevivalRisk {
    /// Returns the risk of creating `binding` again in a cluster that has `namespaces`.
    #[must_use]
    pub fn of(binding: Binding<'_>, namespaces: &[Namespace]) -> Option<Self> {
        if binding.accounts().any(|[namespace, _]| namespace == access_grant::NAMESPACE) {
            let is_grant = meta::name(binding.0).starts_with(BINDING_PREFIX);
            return Some(if is_grant { Self::IsGrant } else { Self::NamesGrant });
        }

        let confined =
            namespaces.iter().filter(|namespace| crate::is_confined(&namespace.metadata));
        let mut names = confined.filter_map(|namespace| namespace.metadata.name.as_deref());
        let is_risky = !ALLOW_HOST_ACCESS.is_enabled(binding.0)
            && names.any(|name| binding.empowers_pods_of(name));
        is_risky.then_some(Self::EmpowersDeployer)
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::json;

    use super::RevivalRisk::{EmpowersDeployer, NamesGrant};
    use super::*;

    #[test]
    fn binding_for_a_grant_or_for_a_deployers_pods_is_not_revived() {
        let mut shop = Namespace::default();
        shop.metadata.name = Some("shop".to_owned());
        shop.metadata.labels = Some([(crate::LABEL.to_owned(), "true".to_owned())].into());

        for (role, kind, namespace, name, expected) in [
            ("edit", "ServiceAccount", access_grant::NAMESPACE, "ci", Some(NamesGrant)),
            ("edit", "User", "", "system:serviceaccount:ironclad-access:ci", Some(NamesGrant)),
            ("edit", "ServiceAccount", "shop", "default", Some(EmpowersDeployer)),
            ("edit", "User", "", "system:serviceaccount:shop:absent", Some(EmpowersDeployer)),
            ("edit", "Group", "", "system:serviceaccounts:shop", Some(EmpowersDeployer)),
            ("edit", "Group", "", "system:authenticated", Some(EmpowersDeployer)),
            ("system:discovery", "Group", "", "system:authenticated", None),
            ("edit", "User", "", "system:serviceaccount:shop2:default", None),
            ("edit", "ServiceAccount", "", "default", None),
            ("edit", "User", "", "ann", None),
        ] {
            let binding = json!({
                "metadata": {"namespace": "blog"}, "roleRef": {"kind": "ClusterRole", "name": role},
                "subjects": [{"kind": kind, "namespace": namespace, "name": name}],
            });
            let risk = RevivalRisk::of(Binding(&binding), std::slice::from_ref(&shop));
            assert_eq!(risk, expected, "{binding}");
        }
    }
}
