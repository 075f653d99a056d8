//! The DefaultTolerationSeconds admission plugin: lets a pod tolerate a not-ready or unreachable
//! node for a time, by default five minutes, unless it has its own toleration.
//!
//! Upstream: `plugin/pkg/admission/defaulttolerationseconds`.

use apimachinery::error::ApiError;
use apimachinery::value::{Map, Value};
use tonic::async_trait;

use super::{MutatingPlugin, append_at};
use crate::admission::AdmissionAttributes;
use crate::config::AdmissionConfig;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

#[derive(Debug)]
pub(super) struct DefaultTolerationSeconds {
    not_ready_s: u32,
    unreachable_s: u32,
}

impl DefaultTolerationSeconds {
    pub(super) fn new(config: &AdmissionConfig) -> Self {
        Self {
            not_ready_s: config.default_not_ready_toleration_s,
            unreachable_s: config.default_unreachable_toleration_s,
        }
    }
}

#[async_trait]
impl MutatingPlugin for DefaultTolerationSeconds {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_resource("", "pods") || attrs.is_delete() || attrs.is_spec_unchanged() {
            return Ok(());
        }

        for (key, seconds) in [(NOT_READY, self.not_ready_s), (UNREACHABLE, self.unreachable_s)] {
            let tolerations = attrs.object.at(&["spec", "tolerations"]).map(Value::items);
            let is_tolerated = tolerations.unwrap_or_default().iter().any(|t| {
                let toleration_key = t.str_at(&["key"]).unwrap_or("");
                let effect = t.str_at(&["effect"]).unwrap_or("");
                (toleration_key.is_empty() || toleration_key == key)
                    && (effect.is_empty() || effect == "NoExecute")
            });

            if is_tolerated {
                continue;
            }

            let mut toleration = Value::Object(Map::default());
            toleration.set("key", key);
            toleration.set("operator", "Exists");
            toleration.set("effect", "NoExecute");
            toleration.set("tolerationSeconds", i64::from(seconds));
            append_at(attrs.object, &["spec", "tolerations"], toleration);
        }

        Ok(())
    }
}
