//! Who may approve and sign requests for certificates, attest bundles, and what may be asked for.
//!
//! The plugins CertificateApproval, CertificateSigning, ClusterTrustBundleAttest and CertificateSubjectRestriction:
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#authorization>.

use apimachinery::error::ApiError;
use auth::csr::CertificateRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::admission::Review;
use crate::authorization::rbac::Attributes;

const GROUP: &str = "certificates.k8s.io";
/// The signer of certificates that the API server itself accepts.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

/// Checks a write of this group.
pub(crate) fn validate(review: &Review<'_>) -> Result<(), ApiError> {
    if review.resource.group != GROUP {
        return Ok(());
    }
    let signer = review.object.str_at(&["spec", "signerName"]).unwrap_or_default();
    match (review.resource.plural.as_ref(), review.request.subresource.as_str()) {
        ("certificatesigningrequests", "approval") => {
            let of = review.old.and_then(|old| old.str_at(&["spec", "signerName"]));
            permitted(review, "approve", of.unwrap_or(signer), "approve requests with")
        }
        ("certificatesigningrequests", "status") => match review.old {
            Some(old) if old["status"] != review.object["status"] => {
                let signer = old.str_at(&["spec", "signerName"]).unwrap_or_default();
                permitted(review, "sign", signer, "sign requests with")
            }
            _ => Ok(()),
        },
        ("certificatesigningrequests", "") if review.old.is_none() => {
            let request = review.object.str_at(&["spec", "request"]).unwrap_or_default();
            // What cannot be read is refused by the kind's own rules, or later by the signer.
            let pem = STANDARD.decode(request).unwrap_or_default();
            let Ok(asked) = CertificateRequest::parse(&pem) else { return Ok(()) };
            let user = &review.request.user;
            if NODE_SIGNERS.contains(&signer) && user.node().is_some() && asked.name != user.name {
                return Err(
                    review.forbidden(format!("can only create a node CSR with CN={}", user.name))
                );
            }
            if signer == CLIENT_SIGNER
                && asked.groups.iter().any(|group| group == auth::identity::MASTERS)
            {
                return Err(review.forbidden(format!(
                    "use of {CLIENT_SIGNER} signer with system:masters group is not allowed"
                )));
            }
            Ok(())
        }
        ("clustertrustbundles", "") if !signer.is_empty() => {
            permitted(review, "attest", signer, "attest for")
        }
        _ => Ok(()),
    }
}

/// Whether the user has this verb for the signer, by its whole name or for all of its domain.
fn permitted(review: &Review<'_>, verb: &str, signer: &str, doing: &str) -> Result<(), ApiError> {
    let domain = signer.split('/').next().unwrap_or_default();
    let may = [signer.to_owned(), format!("{domain}/*")].iter().any(|name| {
        let ask =
            Attributes { verb, group: GROUP, resource: "signers", name, ..Attributes::default() };
        review.api.authorizer.allows(&review.request.user, &ask)
    });
    if may {
        return Ok(());
    }
    Err(review.forbidden(format!("user not permitted to {doing} signerName {signer:?}")))
}
