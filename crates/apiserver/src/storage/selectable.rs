//! Extracts the labels and fields that selectors match. The watch cache stores them with each
//! entry.

use api::field_selector::field_value;
use api::resource::Resource;
use apimachinery::raw_json::FieldFilter;
use apimachinery::value::Value;

/// Returns the projection of the fields that `selectable_attrs` reads.
pub(crate) fn selectable_projection(resource: &Resource) -> FieldFilter {
    let mut keep = FieldFilter::default();
    for path in [["metadata", "labels"], ["metadata", "name"], ["metadata", "namespace"]] {
        keep.include(&path);
    }
    for path in resource.selectable.iter().flat_map(|field| &field.paths) {
        keep.include(path);
    }

    keep
}

/// Extracts an object's labels and selectable fields, which are cached with its entry. Upstream:
/// `GetAttrs`.
pub(crate) fn selectable_attrs(resource: &Resource, object: &Value) -> Value {
    let mut attrs = Value::Object(apimachinery::value::Map::default());
    if let Some(labels) = object.at(&["metadata", "labels"]) {
        attrs.set("labels", labels.clone());
    }

    for label in ["metadata.name", "metadata.namespace"]
        .into_iter()
        .chain(resource.selectable.iter().map(|f| f.label.as_ref()))
    {
        let text = field_value(resource, object, label);
        attrs.set_at(&["fields", label], text);
    }

    attrs
}
