//! The CertificateSigning admission plugin: changing the status of a CertificateSigningRequest or a
//! PodCertificateRequest requires the `sign` verb on its signer.
//!
//! Upstream: `plugin/pkg/admission/certificates/signing`.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::certificate_signer::{GROUP, authorize_signer, signer_name};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct CertificateSigning;

#[async_trait]
impl ValidatingPlugin for CertificateSigning {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_signing =
            attrs.resource.group == GROUP && attrs.request.subresource == Some(Subresource::Status);
        match attrs.old {
            Some(old) if is_signing && old["status"] != attrs.object["status"] => {
                authorize_signer(attrs, "sign", signer_name(old), "sign requests with").await
            }
            _ => Ok(()),
        }
    }
}
