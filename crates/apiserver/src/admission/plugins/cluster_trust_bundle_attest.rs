//! The ClusterTrustBundleAttest admission plugin: writing a ClusterTrustBundle that names a signer
//! requires the `attest` verb on that signer.
//!
//! Upstream: `plugin/pkg/admission/certificates/ctbattest`.

use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::certificate_signer::{GROUP, authorize_signer, signer_name};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct ClusterTrustBundleAttest;

#[async_trait]
impl ValidatingPlugin for ClusterTrustBundleAttest {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_resource(GROUP, "clustertrustbundles") {
            return Ok(());
        }

        match signer_name(attrs.object) {
            "" => Ok(()),
            signer => authorize_signer(attrs, "attest", signer, "attest for").await,
        }
    }
}
