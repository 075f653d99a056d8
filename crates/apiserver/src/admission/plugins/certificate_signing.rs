//! The CertificateSigning admission plugin: changing the status of a CertificateSigningRequest
//! requires the `sign` verb on its signer.
//!
//! Upstream: `plugin/pkg/admission/certificates/signing`.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::certificate_signer::{authorize_signer, is_csr_subresource, signer_name};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct CertificateSigning;

#[async_trait]
impl ValidatingPlugin for CertificateSigning {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        match attrs.old.filter(|_| is_csr_subresource(attrs, Subresource::Status)) {
            Some(old) if old["status"] != attrs.object["status"] => {
                authorize_signer(attrs, "sign", signer_name(old), "sign requests with").await
            }
            _ => Ok(()),
        }
    }
}
