//! The CertificateApproval, CertificateSigning, CertificateSubjectRestriction and
//! ClusterTrustBundleAttest admission plugins.
//!
//! Upstream: `plugin/pkg/admission/certificates`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#authorization>.

use apimachinery::error::ApiError;
use auth::csr::CertificateRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;

const GROUP: &str = "certificates.k8s.io";

/// The signer of client certificates that the API server accepts.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

/// Runs CertificateApproval, CertificateSigning, CertificateSubjectRestriction or
/// ClusterTrustBundleAttest, whichever applies to this write.
pub(crate) fn validate(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if attrs.resource.group != GROUP {
        return Ok(());
    }

    let signer = attrs.object.str_at(&["spec", "signerName"]).unwrap_or_default();
    match (attrs.resource.plural.as_ref(), attrs.request.subresource.as_str()) {
        // CertificateApproval.
        ("certificatesigningrequests", "approval") => {
            let old_signer = attrs.old.and_then(|old| old.str_at(&["spec", "signerName"]));
            authorize_signer(
                attrs,
                "approve",
                old_signer.unwrap_or(signer),
                "approve requests with",
            )
        }
        // CertificateSigning.
        ("certificatesigningrequests", "status") => match attrs.old {
            Some(old) if old["status"] != attrs.object["status"] => {
                let signer = old.str_at(&["spec", "signerName"]).unwrap_or_default();
                authorize_signer(attrs, "sign", signer, "sign requests with")
            }
            _ => Ok(()),
        },
        ("certificatesigningrequests", "") if attrs.old.is_none() => {
            let request = attrs.object.str_at(&["spec", "request"]).unwrap_or_default();

            // A malformed CSR is rejected by validation, or later by the signer.
            let pem = STANDARD.decode(request).unwrap_or_default();
            let Ok(csr) = CertificateRequest::parse(&pem) else { return Ok(()) };
            let user = &attrs.request.user;

            // NodeRestriction: a node may request certificates only for its own identity.
            if NODE_SIGNERS.contains(&signer) && user.node().is_some() && csr.name != user.name {
                return Err(
                    attrs.forbidden(format!("can only create a node CSR with CN={}", user.name))
                );
            }

            // CertificateSubjectRestriction.
            if signer == CLIENT_SIGNER
                && csr.groups.iter().any(|group| group == auth::identity::MASTERS)
            {
                return Err(attrs.forbidden(format!(
                    "use of {CLIENT_SIGNER} signer with system:masters group is not allowed"
                )));
            }

            Ok(())
        }
        // ClusterTrustBundleAttest.
        ("clustertrustbundles", "") if !signer.is_empty() => {
            authorize_signer(attrs, "attest", signer, "attest for")
        }
        _ => Ok(()),
    }
}

/// Checks that the user has `verb` on the signer, either by its full name or as `<domain>/*`.
fn authorize_signer(
    attrs: &AdmissionAttributes<'_>,
    verb: &str,
    signer: &str,
    action: &str,
) -> Result<(), ApiError> {
    let domain = signer.split('/').next().unwrap_or_default();
    let allowed = [signer.to_owned(), format!("{domain}/*")].iter().any(|name| {
        let attributes =
            Attributes { verb, group: GROUP, resource: "signers", name, ..Attributes::default() };
        attrs.api.authorizer.allows(&attrs.request.user, &attributes)
    });

    if allowed {
        return Ok(());
    }

    Err(attrs.forbidden(format!("user not permitted to {action} signerName {signer:?}")))
}
