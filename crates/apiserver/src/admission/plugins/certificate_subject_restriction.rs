//! The CertificateSubjectRestriction admission plugin: rejects a request for a client certificate
//! in the `system:masters` group, or with the API server's own name. Both bypass authorization.
//!
//! Upstream: `plugin/pkg/admission/certificates/subjectrestriction`.

use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::certificate_signer::{CSRS, GROUP, new_certificate_request, signer_name};
use crate::admission::AdmissionAttributes;

/// The signer of client certificates that the API server accepts.
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

#[derive(Debug)]
pub(super) struct CertificateSubjectRestriction;

#[async_trait]
impl ValidatingPlugin for CertificateSubjectRestriction {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of(GROUP, CSRS) || signer_name(attrs.object) != CLIENT_SIGNER {
            return Ok(());
        }

        // Another signer could accept a request that is not understood here.
        let Some(csr) = new_certificate_request(attrs) else {
            return Err(attrs.forbidden(
                "failed to parse CSR: it is malformed, has an invalid signature, or requests an \
                 unsupported extension",
            ));
        };

        if csr.groups.iter().any(|group| group == auth::identity::MASTERS) {
            return Err(attrs.forbidden(format!(
                "use of {CLIENT_SIGNER} signer with system:masters group is not allowed"
            )));
        }

        if auth::identity::API_SERVER_CLIENT_NAMES.contains(&csr.name.as_str()) {
            return Err(attrs.forbidden(format!(
                "use of {CLIENT_SIGNER} signer with the common name {} is not allowed",
                csr.name
            )));
        }

        Ok(())
    }
}
