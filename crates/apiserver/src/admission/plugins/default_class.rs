//! Finds the default class, for the DefaultStorageClass and DefaultIngressClass plugins.

use std::sync::Arc;

use apimachinery::value::Value;

use crate::storage::Storage;

/// Returns all objects of a cluster-scoped `v1` resource from the watch cache.
pub(super) fn list_classes(storage: &Storage, group: &str, plural: &str) -> Vec<Arc<Value>> {
    let cache = storage.resource_cache(&storage.resource(group, "v1", plural));
    cache.list("", "").into_iter().map(|(_, entry)| entry.parsed()).collect()
}

/// Returns the name of the class annotated as the default. If there are several, the newest wins,
/// then the first by name.
pub(super) fn find_default_class(classes: &[Arc<Value>], annotations: &[&str]) -> Option<String> {
    let candidates = classes.iter().filter(|class| {
        annotations.iter().any(|m| apimachinery::meta::annotation(class, m) == Some("true"))
    });

    let newest = candidates.max_by(|a, b| {
        let created = |v| apimachinery::meta::creation_timestamp(v).unwrap_or("").to_owned();
        created(a)
            .cmp(&created(b))
            .then_with(|| apimachinery::meta::name(b).cmp(apimachinery::meta::name(a)))
    });
    newest.map(|class| apimachinery::meta::name(class).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn default_class_is_newest_then_first_by_name() {
        let class = |name: &str, created: &str, mark: &str| {
            Arc::new(parse(&format!(
                r#"{{"metadata":{{"name":"{name}","creationTimestamp":"{created}","annotations":{{"d":"{mark}"}}}}}}"#
            )))
        };

        let classes = [
            class("old", "2025-01-01T00:00:00Z", "true"),
            class("b", "2025-01-02T00:00:00Z", "true"),
            class("a", "2025-01-02T00:00:00Z", "true"),
            class("c", "2025-01-03T00:00:00Z", "false"),
        ];
        assert_eq!(find_default_class(&classes, &["d"]).as_deref(), Some("a"));
        assert_eq!(find_default_class(&classes, &["e"]), None);
    }
}
