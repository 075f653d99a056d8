//! The PodResizeValidator admission plugin: a resized pod must fit in its node's allocatable CPU
//! and memory.
//!
//! Upstream: `plugin/pkg/admission/podresize`.

use std::sync::Arc;

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct PodResizeValidator;

#[async_trait]
impl ValidatingPlugin for PodResizeValidator {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let Some(PodResize { node, .. }) = PodResize::from_attributes(attrs)? else {
            return Ok(());
        };

        let requests = component_helpers::quota::pod_total(&attrs.object["spec"], "requests");
        let shortfall = |name: &str| {
            let amount = if name == "cpu" { Quantity::milli_value } else { Quantity::value };
            let allocatable =
                amount(Quantity::parse(node["status"]["allocatable"][name].text()).ok()?);
            let requested = amount(*requests.get(name)?);
            (requested > allocatable)
                .then(|| format!("{name}, requested: {requested}, allocatable: {allocatable}"))
        };

        let shortfall =
            ["cpu", "memory"].into_iter().filter_map(shortfall).collect::<Vec<_>>().join("; ");
        if shortfall.is_empty() {
            return Ok(());
        }

        let mut error =
            attrs.forbidden(format!("node didn't have enough allocatable resources: {shortfall}"));

        // Autoscalers recognize this cause, and evict the pod instead.
        if let ApiError::Forbidden { causes, .. } = &mut error {
            causes.push(("NodeCapacity".into(), String::new(), String::new()));
        }
        Err(error)
    }
}

/// A request that changes the resources of a scheduled pod.
pub(super) struct PodResize<'a> {
    /// The pod before the resize.
    pub(super) old: &'a Value,
    pub(super) node: Arc<Value>,
}

impl<'a> PodResize<'a> {
    /// Returns the resize that a request makes, if any.
    ///
    /// # Errors
    ///
    /// Returns 403 if the pod's node does not exist.
    pub(super) fn from_attributes(
        attrs: &AdmissionAttributes<'a>,
    ) -> Result<Option<Self>, ApiError> {
        let is_resize = attrs.resource.plural == "pods"
            && attrs.request.subresource == Some(Subresource::Resize);
        let Some(old) = attrs.old.filter(|_| is_resize) else { return Ok(None) };

        let name = attrs.object.str_at(&["spec", "nodeName"]).unwrap_or("");
        if name.is_empty() || attrs.is_spec_unchanged() {
            return Ok(None);
        }

        match attrs.storage.cache.resource("minions").get(name) {
            Some(node) => Ok(Some(Self { old, node: node.parsed() })),
            None => Err(attrs.forbidden(format!("node {name:?} not found"))),
        }
    }
}
