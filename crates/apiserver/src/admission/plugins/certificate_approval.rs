//! The CertificateApproval admission plugin: approving or denying a CertificateSigningRequest
//! requires the `approve` verb on its signer.
//!
//! Upstream: `plugin/pkg/admission/certificates/approval`.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::certificate_signer::{authorize_signer, is_csr_subresource, signer_name};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct CertificateApproval;

#[async_trait]
impl ValidatingPlugin for CertificateApproval {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !is_csr_subresource(attrs, Subresource::Approval) {
            return Ok(());
        }

        let signer = signer_name(attrs.old.unwrap_or(attrs.object));
        authorize_signer(attrs, "approve", signer, "approve requests with").await
    }
}
