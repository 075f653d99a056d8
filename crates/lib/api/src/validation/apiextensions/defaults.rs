//! Validates the default values in a CRD's schema.
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/defaulting`.

use crate::apiextensions::{PRESERVE_UNKNOWN_FIELDS, is_embedded, item_schema};
use crate::validation::FieldPath;
use crate::validation::custom_resource::{self, extensions, openapi};
use crate::validation::meta::validate_embedded_resource;
use apimachinery::error::FieldErrors;
use apimachinery::json;
use apimachinery::value::Value;
use cel::CostBudget;

const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// A step from a resource into its `apiVersion`, `kind` or `metadata`.
#[derive(Clone, Copy)]
enum MetaStep<'a> {
    Property(&'a str),
    Item,
}

/// Validates that all default values conform to their schema.
pub(super) fn validate_defaults(field_path: FieldPath<'_>, root: &Value, errs: &mut FieldErrors) {
    let mut budget = CostBudget::VALIDATION;
    validate_node(field_path, root, root, &[], &mut budget, errs);
}

/// `meta_path` leads from the enclosing resource to `schema`. It is empty outside `META_FIELDS`.
fn validate_node(
    field_path: FieldPath<'_>,
    root: &Value,
    schema: &Value,
    meta_path: &[MetaStep<'_>],
    budget: &mut CostBudget,
    errs: &mut FieldErrors,
) {
    if let Some(default) = schema.get("default") {
        let path = format!("{field_path}.default");
        let earlier_errors = errs.len();
        validate_default(&path, schema, default, meta_path, errs);

        if errs.len() == earlier_errors {
            custom_resource::cel::validate_default(&path, schema, default, budget, errs);
        }
    }

    let is_in_meta = !meta_path.is_empty();
    if let Some(items) = schema.get("items") {
        let meta_path = [meta_path, is_in_meta.then_some(MetaStep::Item).as_slice()].concat();
        validate_node(format_args!("{field_path}.items"), root, items, &meta_path, budget, errs);
    }

    let is_resource = std::ptr::eq(schema, root) || is_embedded(schema);
    for (key, property) in schema["properties"].members() {
        let is_meta = is_in_meta || (is_resource && META_FIELDS.contains(&key));
        let meta_path = [meta_path, is_meta.then_some(MetaStep::Property(key)).as_slice()].concat();
        let field_path = format_args!("{field_path}.properties[{key}]");
        validate_node(field_path, root, property, &meta_path, budget, errs);
    }
}

fn validate_default(
    path: &str,
    schema: &Value,
    default: &Value,
    meta_path: &[MetaStep<'_>],
    errs: &mut FieldErrors,
) {
    if meta_path.is_empty() {
        if has_unknown_fields(schema, default) {
            errs.invalid(path, default.clone(), "must not have unknown fields");
        }

        let embedded_errs = extensions::embedded_resource_errors(path, schema, default);
        if !embedded_errs.is_empty() {
            return errs.extend(embedded_errs);
        }
    } else if let Some(summary) = metadata_errors(default, meta_path).summary() {
        let detail = format!("must result in valid metadata: {summary}");
        return errs.invalid(path, default.clone(), detail);
    }

    openapi::validate_at(path, schema, (default, None), errs);
}

/// Validates a resource that has nothing but `default` at `meta_path`.
fn metadata_errors(default: &Value, meta_path: &[MetaStep<'_>]) -> FieldErrors {
    let mut resource = meta_path.iter().rev().fold(default.clone(), |inner, step| match step {
        MetaStep::Property(name) => json!({ *name: inner }),
        MetaStep::Item => Value::Array(vec![inner]),
    });
    resource.default_to("apiVersion", "v1");
    resource.default_to("kind", "Example");

    let mut errs = FieldErrors::new();
    validate_embedded_resource("", &resource, &mut errs);
    errs
}

/// Returns whether a value has fields that pruning would remove.
fn has_unknown_fields(schema: &Value, value: &Value) -> bool {
    if let Some(items) = value.as_array() {
        let schema = item_schema(schema);
        return items.iter().any(|item| has_unknown_fields(&schema, item));
    }

    value.members().any(|(key, member)| {
        match schema["properties"].get(key).or(schema.get("additionalProperties")) {
            _ if is_embedded(schema) && META_FIELDS.contains(&key) => false,
            Some(schema) => has_unknown_fields(schema, member),
            None => schema[PRESERVE_UNKNOWN_FIELDS].as_bool() != Some(true),
        }
    })
}
