//! Identities of the proxy and the DNS server, which run on every node.
//!
//! All nodes share the two user names. A certificate that a node requests for one of them also
//! carries a group that names the node, and the API server honours it only while that Node exists.

use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::User;

/// User name of the proxy.
pub const PROXY_USER: &str = "system:kube-proxy";

/// User name of the DNS server.
pub const DNS_USER: &str = "system:serviceaccount:kube-system:dns";

/// Group that the API server adds for a [legacy certificate](is_legacy_certificate).
pub const LEGACY_GROUP: &str = "ironclad:legacy-node-components";

/// Annotation on a Node whose release no longer depends on legacy certificates.
pub const BOUND_CREDENTIALS_ANNOTATION: &str = "ironclad.io/node-bound-credentials";

const NODE_GROUP_PREFIX: &str = "ironclad:node-components:";

/// Returns whether `user_name` is the proxy or the DNS server.
#[must_use]
pub fn is_node_component(user_name: &str) -> bool {
    matches!(user_name, PROXY_USER | DNS_USER)
}

/// Returns the group that binds a certificate to the Node called `node`.
#[must_use]
pub fn node_group(node: &str) -> String {
    format!("{NODE_GROUP_PREFIX}{node}")
}

/// Returns the name of the Node that the user's certificate is bound to.
#[must_use]
pub fn bound_node(user: &User) -> Option<&str> {
    user.groups.iter().find_map(|group| group.strip_prefix(NODE_GROUP_PREFIX))
}

/// Returns whether `der` is a proxy or DNS certificate that an earlier release issued to a worker.
///
/// Such a certificate names no node. Neither do those of control-plane hosts, but only the CSR
/// signer writes the basic constraints extension into a client certificate.
#[must_use]
pub fn is_legacy_certificate(der: &[u8]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return false };
    let subject = certificate.subject();
    let name = subject.iter_common_name().next().and_then(|name| name.as_str().ok());

    name.is_some_and(is_node_component)
        && subject.iter_organization().next().is_none()
        && matches!(certificate.basic_constraints(), Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::csr::{CertificateRequest, generate_csr};
    use crate::pki::{CertificateAuthority, LEAF_VALIDITY, Subject, der};

    const NOW: i64 = 1_790_000_000;

    #[test]
    fn only_unbound_certificates_from_the_csr_signer_are_legacy() {
        let ca = CertificateAuthority::generate("ca", NOW).unwrap();
        let signed = |name: &str, group: Option<&str>| {
            let pem = generate_csr(&Subject::client(name, group)).unwrap().request;
            let request = CertificateRequest::parse(pem.as_bytes()).unwrap();
            der(&ca.sign(&request, &["client auth".into()], NOW, LEAF_VALIDITY).unwrap()).unwrap()
        };
        let control_plane =
            ca.issue(&Subject::client(PROXY_USER, None), NOW, LEAF_VALIDITY).unwrap();

        assert!(is_legacy_certificate(&signed(PROXY_USER, None)));
        assert!(is_legacy_certificate(&signed(DNS_USER, None)));
        assert!(!is_legacy_certificate(&signed(DNS_USER, Some(&node_group("n1")))));
        assert!(!is_legacy_certificate(&signed("jane", None)));
        assert!(!is_legacy_certificate(&der(&control_plane.cert).unwrap()));
    }
}
