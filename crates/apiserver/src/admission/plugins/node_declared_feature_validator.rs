//! The NodeDeclaredFeatureValidator admission plugin: a pod can be resized only if its node
//! declares the features that the resize needs (KEP-5328).
//!
//! Upstream: `plugin/pkg/admission/nodedeclaredfeatures`.

use apimachinery::error::ApiError;
use tonic::async_trait;

use super::ValidatingPlugin;
use super::pod_resize_validator::PodResize;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct NodeDeclaredFeatureValidator;

#[async_trait]
impl ValidatingPlugin for NodeDeclaredFeatureValidator {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let Some(PodResize { old, node }) = PodResize::from_attributes(attrs)? else {
            return Ok(());
        };

        let is_declared = |feature: &str| {
            node["status"]["declaredFeatures"]
                .items()
                .iter()
                .any(|declared| declared.text() == feature)
        };
        let needed =
            apimachinery::node_features::required_for_resize(&old["spec"], &attrs.object["spec"]);
        let missing = needed.filter(|feature| !is_declared(feature)).collect::<Vec<_>>().join(", ");

        if !missing.is_empty() {
            let node_name = apimachinery::meta::name(&node);
            return Err(attrs.forbidden(format!(
                "pod update requires features {missing} which are not available on node \
                 {node_name:?}"
            )));
        }

        Ok(())
    }
}
