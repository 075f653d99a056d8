//! Finds the Services and PodDisruptionBudgets (PDBs) that select a pod, without scanning them all.
//!
//! The lookup runs in the pod informer's event handlers, so its cost delays every controller. A
//! namespace may have hundreds of selectors, but they use few distinct sets of label keys. For each
//! such set, the pod's values identify the matching selectors exactly.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::client::Object;
use client::{Cache, InformerSpec};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::slim_pod::Pod;

type Labels = BTreeMap<String, String>;

/// Index values have the form `namespace/key1,key2,`. No label key or value contains a comma.
const KEYS_INDEX: &str = "selector-keys";

/// Index values have the form `namespace/key1=value1,key2=value2,`.
const LABELS_INDEX: &str = "selector-labels";

/// An object that selects pods in its namespace.
pub(crate) trait PodSelector: Object {
    /// Returns the labels that every selected pod has, or `None` if no pod is selected.
    fn required_labels(&self) -> Option<Labels>;
}

impl PodSelector for Service {
    fn required_labels(&self) -> Option<Labels> {
        self.spec.as_ref()?.selector.clone().filter(|labels| !labels.is_empty())
    }
}

impl PodSelector for PodDisruptionBudget {
    fn required_labels(&self) -> Option<Labels> {
        Some(self.spec.as_ref()?.selector.as_ref()?.match_labels.clone().unwrap_or_default())
    }
}

/// Returns an informer with the indexes that [`candidates`] reads.
pub(crate) fn informer<T: PodSelector>() -> InformerSpec<T> {
    InformerSpec::all()
        .index(KEYS_INDEX, |object| index_value(object, |key, _| format!("{key},")))
        .index(LABELS_INDEX, |object| index_value(object, format_label))
}

fn format_label(key: &str, value: &str) -> String {
    format!("{key}={value},")
}

fn index_value<T: PodSelector>(object: &T, format: fn(&str, &str) -> String) -> Vec<String> {
    let Some(labels) = object.required_labels() else { return Vec::new() };

    let mut text = namespace_prefix(object);
    text.extend(labels.iter().map(|(key, value)| format(key, value)));
    vec![text]
}

fn namespace_prefix(object: &impl Object) -> String {
    format!("{}/", object.metadata().namespace.as_deref().unwrap_or_default())
}

/// Returns the objects whose required labels `pod` has. The caller must check any `matchExpressions`.
pub(crate) fn candidates<T: PodSelector>(cache: &Cache, pod: &Pod) -> Vec<Arc<T>> {
    let prefix = namespace_prefix(pod);
    let pod_label = |key: &str| Some(format_label(key, pod.metadata.labels.as_ref()?.get(key)?));
    let mut found = Vec::new();

    for key_set in cache.index_values_with_prefix::<T>(KEYS_INDEX, &prefix) {
        let keys = key_set[prefix.len()..].split_terminator(',');
        if let Some(labels) = keys.map(pod_label).collect::<Option<String>>() {
            found.extend(cache.by_index(LABELS_INDEX, &format!("{prefix}{labels}")));
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns whether an object with `selector` in `namespace` is a candidate for the test pod.
    fn is_candidate<T: PodSelector>(namespace: &str, selector: Value) -> bool {
        let object = json!({
            "metadata": {"namespace": namespace, "name": "a"},
            "spec": {"selector": selector},
        });
        let pod = json!({"metadata": {"namespace": "ns", "labels": {"app": "web", "a.io/b": ""}}});

        let cache = Cache::fake().with_objects(informer::<T>(), vec![from_value(object).unwrap()]);
        !candidates::<T>(&cache, &from_value(pod).unwrap()).is_empty()
    }

    #[test]
    fn service_is_found_only_if_its_whole_selector_matches() {
        for (namespace, selector, expected) in [
            ("ns", json!({"app": "web"}), true),
            ("ns", json!({"app": "web", "a.io/b": ""}), true),
            ("ns", json!({"app": "web", "tier": ""}), false),
            ("ns", json!({"app": "db", "a.io/b": ""}), false),
            ("ns", json!({}), false),
            ("ns2", json!({"app": "web"}), false),
        ] {
            assert_eq!(
                is_candidate::<Service>(namespace, selector.clone()),
                expected,
                "{selector}"
            );
        }
    }

    #[test]
    fn pdb_without_match_labels_is_a_candidate_for_every_pod() {
        let is_candidate = |selector| is_candidate::<PodDisruptionBudget>("ns", selector);

        assert!(is_candidate(json!({})));
        assert!(is_candidate(json!({"matchExpressions": [{"key": "x", "operator": "Exists"}]})));
        assert!(!is_candidate(json!({"matchLabels": {"app": "db"}})));
        assert!(!is_candidate(Value::Null));
    }
}
