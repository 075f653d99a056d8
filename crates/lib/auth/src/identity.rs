//! The authenticated identity of a request: user name, UID, groups and extra attributes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The encoding of 1.3.6.1.4.1.57683.2, the attribute of a certificate's subject that has the user's UID.
const UID_OID: [u8; 9] = [0x2b, 6, 1, 4, 1, 0x83, 0xc2, 0x53, 2];

/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";

/// The group of anonymous requests.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";

/// The superuser group.
pub const MASTERS: &str = "system:masters";

/// The ClusterRoleBinding that gives `admin.kubeconfig` the role `cluster-admin`.
pub const ADMIN_BINDING: &str = "ironclad:cluster-admins";

/// The user name of the Ingress controller on a control-plane host.
pub const INGRESS_USER: &str = "system:serviceaccount:kube-system:ingress";

/// The common names of the API server's client certificates. Node agents trust them without
/// asking an authorizer.
pub const API_SERVER_CLIENT_NAMES: &[&str] = &["kube-apiserver", "kube-apiserver-kubelet-client"];

/// The user that makes a request. Corresponds to `UserInfo` in `authentication.k8s.io`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The unique user name.
    pub name: String,
    /// An identifier that is never reused. Empty if the authenticator provides none.
    pub uid: String,
    /// The user's groups, including `system:authenticated`.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// Returns the user of a request without credentials.
    #[must_use]
    pub fn anonymous() -> Self {
        Self {
            name: "system:anonymous".into(),
            groups: vec![UNAUTHENTICATED.into()],
            ..Self::default()
        }
    }

    /// Returns the user `name` in `groups` and `system:authenticated`.
    #[must_use]
    pub fn authenticated(name: &str, groups: &[&str]) -> Self {
        let mut groups: Vec<String> = groups.iter().map(ToString::to_string).collect();
        if !groups.iter().any(|g| g == AUTHENTICATED) {
            groups.push(AUTHENTICATED.into());
        }
        Self { name: name.into(), groups, ..Self::default() }
    }

    /// Returns the user of a ServiceAccount.
    #[must_use]
    pub fn service_account(namespace: &str, name: &str) -> Self {
        let namespace_group = format!("system:serviceaccounts:{namespace}");
        let groups = ["system:serviceaccounts", namespace_group.as_str()];
        Self::authenticated(&format!("system:serviceaccount:{namespace}:{name}"), &groups)
    }

    /// Returns whether the user is in `group`.
    #[must_use]
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Returns the user of a verified client certificate: the common name, with the organizations
    /// as groups. Returns `None` if there is no common name.
    #[must_use]
    pub fn from_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let subject = certificate.subject();
        let name = subject.iter_common_name().next()?.as_str().ok()?;
        let groups: Vec<&str> =
            subject.iter_organization().filter_map(|o| o.as_str().ok()).collect();

        let mut uids = subject
            .iter_attributes()
            .filter(|attribute| attribute.attr_type().as_bytes() == UID_OID);
        let uid = uids.next().map_or(Some(""), |uid| uid.as_str().ok())?;
        if uids.next().is_some() {
            return None;
        }

        Some(Self { uid: uid.to_owned(), ..Self::authenticated(name, &groups) })
    }

    /// Returns the node name if the user is `system:node:<name>` in the group `system:nodes`.
    #[must_use]
    pub fn node(&self) -> Option<&str> {
        self.name.strip_prefix("system:node:").filter(|_| self.in_group("system:nodes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uid_comes_from_the_certificate_subject() {
        let mut params = rcgen::CertificateParams::default();
        let attribute = rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]);
        params.distinguished_name.push(attribute, "42");
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();

        assert_eq!(User::from_certificate(certificate.der()).unwrap().uid, "42");
    }
}
