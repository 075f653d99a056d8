//! Helpers for the plugins that guard CertificateSigningRequests (CSRs) and ClusterTrustBundles.
//!
//! See
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#authorization>.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::csr::CertificateRequest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;

pub(super) const GROUP: &str = "certificates.k8s.io";
pub(super) const CSRS: &str = "certificatesigningrequests";

/// Returns the `spec.signerName` of a CSR or ClusterTrustBundle.
pub(super) fn signer_name(object: &Value) -> &str {
    object["spec"]["signerName"].text()
}

/// Returns whether the request writes the given subresource of a CSR.
pub(super) fn is_csr_subresource(
    attrs: &AdmissionAttributes<'_>,
    subresource: Subresource,
) -> bool {
    attrs.resource.group == GROUP
        && attrs.resource.plural == CSRS
        && attrs.request.subresource == Some(subresource)
}

/// Parses the PKCS#10 request of a CSR that is being created. Returns `None` for other writes, and
/// for a malformed request, which the built-in signers reject.
pub(super) fn new_certificate_request(
    attrs: &AdmissionAttributes<'_>,
) -> Option<CertificateRequest> {
    if !attrs.is_create_of(GROUP, CSRS) {
        return None;
    }

    let pem = STANDARD.decode(attrs.object["spec"]["request"].text()).ok()?;
    CertificateRequest::parse(&pem).ok()
}

/// Checks that the user has `verb` on the signer, either by its full name or as `<domain>/*`.
/// `action` describes the operation in the error message.
pub(super) async fn authorize_signer(
    attrs: &AdmissionAttributes<'_>,
    verb: &str,
    signer: &str,
    action: &str,
) -> Result<(), ApiError> {
    let domain = signer.split('/').next().unwrap_or_default();
    for name in [signer, &format!("{domain}/*")] {
        let attributes =
            Attributes { verb, group: GROUP, resource: "signers", name, ..Attributes::default() };
        if attrs.authorizer.allows(&attrs.request.user, &attributes).await {
            return Ok(());
        }
    }

    Err(attrs.forbidden(format!("user not permitted to {action} signerName {signer:?}")))
}
