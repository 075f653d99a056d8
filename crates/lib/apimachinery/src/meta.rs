//! Accessors for `ObjectMeta` and status conditions on untyped objects.

use crate::value::Value;

/// Returns `metadata.name`, or an empty string.
pub fn name(obj: &Value) -> &str {
    obj["metadata"]["name"].text()
}

/// Returns `metadata.generateName`, or an empty string.
pub fn generate_name(obj: &Value) -> &str {
    obj["metadata"]["generateName"].text()
}

/// Returns `metadata.namespace`, or an empty string.
pub fn namespace(obj: &Value) -> &str {
    obj["metadata"]["namespace"].text()
}

/// Returns `metadata.uid`, or an empty string.
pub fn uid(obj: &Value) -> &str {
    obj["metadata"]["uid"].text()
}

/// Returns `metadata.resourceVersion`, or an empty string.
pub fn resource_version(obj: &Value) -> &str {
    obj["metadata"]["resourceVersion"].text()
}

/// Returns `metadata.generation`, or 0.
pub fn generation(obj: &Value) -> i64 {
    obj["metadata"]["generation"].as_int().unwrap_or(0)
}

/// Returns `metadata.deletionTimestamp`, if set.
pub fn deletion_timestamp(obj: &Value) -> Option<&str> {
    obj.str_at(&["metadata", "deletionTimestamp"])
}

/// Returns `metadata.creationTimestamp`, if set.
pub fn creation_timestamp(obj: &Value) -> Option<&str> {
    obj.str_at(&["metadata", "creationTimestamp"])
}

/// Iterates over the labels in key order.
pub fn labels(value: &Value) -> impl Iterator<Item = (&str, &str)> {
    value["metadata"]["labels"].members().map(|(k, value)| (k, value.text()))
}

/// Returns the value of a label.
pub fn label<'a>(obj: &'a Value, key: &str) -> Option<&'a str> {
    obj.str_at(&["metadata", "labels", key])
}

/// Returns the value of an annotation.
pub fn annotation<'a>(obj: &'a Value, key: &str) -> Option<&'a str> {
    obj.str_at(&["metadata", "annotations", key])
}

/// Iterates over the finalizers.
pub fn finalizers(obj: &Value) -> impl Iterator<Item = &str> {
    obj["metadata"]["finalizers"].items().iter().filter_map(Value::as_str)
}

/// Returns `metadata.ownerReferences`.
pub fn owner_references(obj: &Value) -> &[Value] {
    obj["metadata"]["ownerReferences"].items()
}

/// Returns the owner reference that has `controller: true`.
pub fn controller(obj: &Value) -> Option<&Value> {
    owner_references(obj).iter().find(|o| o["controller"].as_bool() == Some(true))
}

/// Returns the status condition whose `type` is `kind`.
pub fn condition<'a>(obj: &'a Value, kind: &str) -> Option<&'a Value> {
    obj["status"]["conditions"].items().iter().find(|c| c["type"].text() == kind)
}

/// Sets or replaces the condition of the same type.
pub fn set_condition(obj: &mut Value, condition: Value) {
    let list = obj.make_object().entry("status").make_object().entry("conditions");
    if !matches!(list, Value::Array(_)) {
        *list = Value::Array(Vec::new());
    }

    let Some(list) = list.as_array_mut() else { return };
    match list.iter_mut().find(|c| c["type"] == condition["type"]) {
        Some(old) => *old = condition,
        None => list.push(condition),
    }
}

/// Returns `metadata` for modification, inserting it if it is absent.
pub fn metadata_mut(obj: &mut Value) -> &mut Value {
    obj.make_object().entry("metadata")
}

/// Sets one metadata field, or removes it if `value` is empty.
pub fn set_field(obj: &mut Value, field: &str, value: impl Into<Value>) {
    let value = value.into();
    let meta = metadata_mut(obj).make_object();
    if value.is_empty() {
        meta.remove(field);
    } else {
        meta.insert(field, value);
    }
}

/// Returns whether two objects are equal apart from this metadata field.
pub fn equal_except_field(a: &Value, b: &Value, field: &str) -> bool {
    let not_metadata = |(k, _): &(&str, &Value)| *k != "metadata";
    let not_ignored = |(k, _): &(&str, &Value)| *k != field;
    // Compare metadata first: it is smaller, and most writes change it.
    a["metadata"].members().filter(not_ignored).eq(b["metadata"].members().filter(not_ignored))
        && a.members().filter(not_metadata).eq(b.members().filter(not_metadata))
}

/// Returns `apiVersion` and `kind`.
pub fn type_meta(obj: &Value) -> (&str, &str) {
    (obj["apiVersion"].text(), obj["kind"].text())
}

/// Converts the object to `PartialObjectMetadata`.
pub fn to_partial_object_metadata(obj: &Value) -> Value {
    let mut out = crate::value::Map::with_capacity(3);
    out.insert("apiVersion", "meta.k8s.io/v1");
    out.insert("kind", "PartialObjectMetadata");

    let mut metadata = obj["metadata"].clone();

    // Upstream stores the DaemonSet template generation in a field, and exposes the annotation only
    // on full objects.
    let template_generation = TEMPLATE_GENERATION_ANNOTATION;
    if metadata.remove_at(&["annotations", template_generation]).is_some()
        && metadata["annotations"].is_empty()
    {
        metadata.remove("annotations");
    }

    out.insert("metadata", metadata);
    Value::Object(out)
}

/// The annotation that counts changes to a DaemonSet's pod template.
pub const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

/// Splits `apiVersion` into group and version.
pub fn split_api_version(text: &str) -> (&str, &str) {
    text.split_once('/').unwrap_or(("", text))
}
