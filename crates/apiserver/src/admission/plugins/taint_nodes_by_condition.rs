//! The TaintNodesByCondition admission plugin: taints a new node as not ready until the node
//! lifecycle controller sees it ready.
//!
//! Upstream: `plugin/pkg/admission/nodetaint`.

use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use tonic::async_trait;

use super::{MutatingPlugin, append_at};
use crate::admission::AdmissionAttributes;

const NOT_READY: &str = "node.kubernetes.io/not-ready";

#[derive(Debug)]
pub(super) struct TaintNodesByCondition;

#[async_trait]
impl MutatingPlugin for TaintNodesByCondition {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "nodes") {
            return Ok(());
        }

        let taints = attrs.object.at(&["spec", "taints"]).map(Value::items).unwrap_or_default();
        if taints.iter().any(|t| t.str_at(&["key"]) == Some(NOT_READY)) {
            return Ok(());
        }

        let mut taint = Value::Object(Map::default());
        taint.set("key", NOT_READY);
        taint.set("effect", "NoSchedule");
        append_at(attrs.object, &["spec", "taints"], taint);

        Ok(())
    }
}
