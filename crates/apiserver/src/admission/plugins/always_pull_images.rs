//! The AlwaysPullImages admission plugin: makes nodes pull every image of a pod, so that a pod
//! cannot use a private image that another tenant's credentials put on the node.
//!
//! Upstream: `plugin/pkg/admission/alwayspullimages`.

use std::collections::HashSet;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

#[derive(Debug)]
pub(super) struct AlwaysPullImages;

#[async_trait]
impl MutatingPlugin for AlwaysPullImages {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !adds_images(attrs) {
            return Ok(());
        }

        for list in CONTAINER_LISTS {
            for container in spec_items_mut(attrs.object, list) {
                container.set("imagePullPolicy", "Always");
            }
        }

        for volume in spec_items_mut(attrs.object, "volumes") {
            if let Some(image) = volume.get_mut("image") {
                image.set("pullPolicy", "Always");
            }
        }

        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for AlwaysPullImages {
    /// Rejects a pod whose pull policy a later policy or webhook changed.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !adds_images(attrs) {
            return Ok(());
        }

        let spec = &attrs.object["spec"];
        let check = |policy: &Value, field: std::fmt::Arguments<'_>| match policy.text() {
            "Always" => Ok(()),
            other => Err(attrs.forbidden(format!(
                "{field}: Unsupported value: {other:?}: supported values: \"Always\""
            ))),
        };

        for list in CONTAINER_LISTS {
            for (i, container) in spec[list].items().iter().enumerate() {
                let policy = &container["imagePullPolicy"];
                check(policy, format_args!("spec.{list}[{i}].imagePullPolicy"))?;
            }
        }

        for (i, volume) in spec["volumes"].items().iter().enumerate() {
            if let Some(image) = volume.get("image") {
                check(&image["pullPolicy"], format_args!("spec.volumes[{i}].image.pullPolicy"))?;
            }
        }

        Ok(())
    }
}

/// Returns whether the request creates a pod, or gives one an image that it did not have. Other
/// updates must keep working for pods from before the plugin was enabled.
fn adds_images(attrs: &AdmissionAttributes<'_>) -> bool {
    attrs.is_resource("", "pods")
        && attrs.old.is_none_or(|old| !images(attrs.object).is_subset(&images(old)))
}

fn images(pod: &Value) -> HashSet<&str> {
    let containers = CONTAINER_LISTS.into_iter().flat_map(|list| pod["spec"][list].items());
    containers.map(|container| container["image"].text()).collect()
}

fn spec_items_mut<'a>(pod: &'a mut Value, list: &str) -> &'a mut [Value] {
    pod.at_mut(&["spec", list]).map(Value::items_mut).unwrap_or_default()
}
