//! Validates `x-kubernetes-embedded-resource` and `x-kubernetes-list-type` in custom resources.
//!
//! Upstream: `objectmeta` and `listtype` in `k8s.io/apiextensions-apiserver/pkg/apiserver/schema`.

use std::collections::HashMap;

use super::openapi::{child_path, list_map_key};
use crate::apiextensions::is_embedded;
use crate::validation::meta::validate_embedded_resource;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

/// Validates the type and metadata of each embedded resource in `value`, which is at `path`.
pub(crate) fn embedded_resource_errors(path: &str, schema: &Value, value: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    visit_containers(path, schema, value, &mut |path, schema, value| {
        if is_embedded(schema) && value.as_object().is_some() && !errs.is_full() {
            validate_embedded_resource(&child_path(path, ""), value, &mut errs);
        }
    });
    errs
}

/// Checks that the items of each set and the keys of each map list are unique.
pub(super) fn list_type_errors(schema: &Value, object: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    visit_containers("", schema, object, &mut |path, schema, list| {
        let items = list.items();
        match schema["x-kubernetes-list-type"].text() {
            _ if errs.is_full() => {}
            "set" => report_duplicates(path, items.iter().cloned(), &mut errs),
            "map" => validate_map_list(path, schema, items, &mut errs),
            _ => {}
        }
    });
    errs
}

fn validate_map_list(path: &str, schema: &Value, items: &[Value], errs: &mut FieldErrors) {
    match items.iter().position(|item| !item.is_null() && item.as_object().is_none()) {
        Some(index) => {
            let detail = "must be an object for an array of list-type map";
            errs.invalid(format!("{path}[{index}]"), items[index].clone(), detail);
        }
        None => report_duplicates(path, items.iter().map(|item| list_map_key(schema, item)), errs),
    }
}

/// Reports the second occurrence of each key.
fn report_duplicates(path: &str, keys: impl Iterator<Item = Value>, errs: &mut FieldErrors) {
    let mut counts = HashMap::<String, usize>::new();
    for (index, key) in keys.enumerate() {
        let count = counts.entry(key.to_string()).or_default();
        *count += 1;
        if *count == 2 && !errs.is_full() {
            errs.duplicate(format!("{path}[{index}]"), key);
        }
    }
}

/// Calls `visit` with the path, schema and value of each object and list that has a schema.
fn visit_containers(
    path: &str,
    schema: &Value,
    value: &Value,
    visit: &mut impl FnMut(&str, &Value, &Value),
) {
    if schema.is_null() {
        return;
    }
    visit(path, schema, value);

    let is_container = |v: &Value| matches!(v, Value::Array(_) | Value::Object(_) | Value::Raw(_));
    for (index, item) in value.items().iter().enumerate().filter(|(_, item)| is_container(item)) {
        visit_containers(&format!("{path}[{index}]"), &schema["items"], item, visit);
    }

    for (key, member) in value.members().filter(|(_, member)| is_container(member)) {
        if let Some(property) = schema["properties"].get(key) {
            visit_containers(&child_path(path, key), property, member, visit);
        } else if let Some(additional) = schema.get("additionalProperties") {
            visit_containers(&format!("{path}[{key}]"), additional, member, visit);
        }
    }
}
