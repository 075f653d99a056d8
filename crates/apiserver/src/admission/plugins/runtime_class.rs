//! The RuntimeClass admission plugin: applies a RuntimeClass's overhead and scheduling constraints
//! to the pods that name it.
//!
//! Upstream: `plugin/pkg/admission/runtimeclass`.

use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;

const OVERHEAD_MISMATCH: &str =
    "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
const OVERHEAD_WITHOUT_CLASS: &str =
    "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";

#[derive(Debug)]
pub(super) struct RuntimeClass;

#[async_trait]
impl MutatingPlugin for RuntimeClass {
    /// Adds the class's overhead, node selector and tolerations to a new pod.
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }

        if attrs.object["spec"].has("runtimeClassName") {
            // The class may have just been created, so wait for the watch cache.
            attrs.storage.wait_until_fresh().await?;
        }

        let Some(class) = runtime_class(attrs)? else { return Ok(()) };
        if let Some(overhead) = class.at(&["overhead", "podFixed"]) {
            if attrs.object.at(&["spec", "overhead"]).is_some_and(|from_pod| from_pod != overhead) {
                return Err(attrs.forbidden(OVERHEAD_MISMATCH));
            }
            attrs.object.set_at(&["spec", "overhead"], overhead.clone());
        }

        for (key, value) in class["scheduling"]["nodeSelector"].members() {
            let path = ["spec", "nodeSelector", key];
            if let Some(from_pod) =
                attrs.object.str_at(&path).filter(|from_pod| *from_pod != value.text())
            {
                return Err(attrs.forbidden(format!(
                    "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; \
                     pod.spec.nodeSelector[{key}] = {from_pod}",
                    value.text()
                )));
            }

            attrs.object.set_at(&path, value.clone());
        }

        let from_class = class["scheduling"]["tolerations"].items();
        if !from_class.is_empty() {
            let from_pod = attrs.object["spec"]["tolerations"].items();
            let merged = merge_tolerations(from_pod.iter().chain(from_class).cloned().collect());
            attrs.object.set_at(&["spec", "tolerations"], Value::Array(merged));
        }

        Ok(())
    }
}

#[async_trait]
impl ValidatingPlugin for RuntimeClass {
    /// A pod's overhead must equal that of its class.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_create_of("", "pods") {
            return Ok(());
        }

        let class = runtime_class(attrs)?;
        let class_overhead = class.as_ref().and_then(|c| c.at(&["overhead", "podFixed"]));
        let from_pod = attrs.object.at(&["spec", "overhead"]).filter(|o| !o.is_null());

        match (class_overhead, from_pod) {
            (Some(class_overhead), from_pod) if from_pod != Some(class_overhead) => {
                Err(attrs.forbidden(OVERHEAD_MISMATCH))
            }
            (None, Some(_)) => Err(attrs.forbidden(OVERHEAD_WITHOUT_CLASS)),
            _ => Ok(()),
        }
    }
}

fn runtime_class(attrs: &AdmissionAttributes<'_>) -> Result<Option<Arc<Value>>, ApiError> {
    let Some(name) = attrs.object.str_at(&["spec", "runtimeClassName"]) else { return Ok(None) };
    let cached = attrs
        .storage
        .resource_cache(&attrs.storage.resource("node.k8s.io", "v1", "runtimeclasses"))
        .get(name);

    match cached.map(|entry| entry.parsed()).or_else(|| attrs.assumed("RuntimeClass", "", name)) {
        Some(class) => Ok(Some(class)),
        None => Err(attrs.forbidden(format!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}

/// Drops each toleration that another one covers.
fn merge_tolerations(tolerations: Vec<Value>) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::with_capacity(tolerations.len());
    for (i, toleration) in tolerations.iter().enumerate() {
        let covered = merged.iter().any(|m| covers(m, toleration))
            || tolerations[i + 1..].iter().any(|m| m != toleration && covers(m, toleration));
        if !covered {
            merged.push(toleration.clone());
        }
    }

    merged
}

/// Returns whether `wide` tolerates every taint that `narrow` does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let exists = wide["operator"].text() == "Exists";
    let differ = |field: &str| wide[field].text() != narrow[field].text();
    let seconds = |t: &Value| t["tolerationSeconds"].as_int();

    if wide == narrow {
        return true;
    }

    if differ("key") && !(exists && wide["key"].text().is_empty())
        || differ("effect") && !wide["effect"].text().is_empty()
    {
        return false;
    }

    if wide["effect"].text() == "NoExecute"
        && let Some(max_seconds) = seconds(wide)
        && seconds(narrow).is_none_or(|s| s > max_seconds)
    {
        return false;
    }

    exists || (!differ("operator") && !differ("value"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn merge_tolerations_drops_covered_entries() {
        let narrow = parse(r#"{"key":"k","operator":"Equal","value":"v","effect":"NoSchedule"}"#);
        let wide = parse(r#"{"key":"k","operator":"Exists"}"#);
        let other = parse(r#"{"key":"x","operator":"Exists"}"#);
        let merged =
            merge_tolerations(vec![narrow.clone(), other.clone(), wide.clone(), other.clone()]);

        assert_eq!(merged, [other, wide]);
        assert_eq!(merge_tolerations(vec![narrow.clone()]), [narrow]);
    }
}
