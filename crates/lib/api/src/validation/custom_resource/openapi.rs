//! Validates values against the OpenAPI keywords of a CRD's schema, in upstream's order.
//!
//! Upstream: `k8s.io/kube-openapi/pkg/validation/validate`.

use std::collections::{HashMap, HashSet};

use super::{NIL_PATH, ValueAndOld, scalars};
use crate::apiextensions::MAX_SCHEMA_DEPTH;
use crate::apiextensions::schema::{enforced_format, type_name};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;

/// Validates a whole custom resource. The constraints of the root itself are never ratcheted.
pub(super) fn validate_root(schema: &Value, object: ValueAndOld<'_>, errs: &mut FieldErrors) {
    let mut relative = FieldErrors::new();
    validate_keywords("", schema, object, &mut relative, 0);
    report_under("", &relative, errs);
}

/// Validates the value at `root_path`. The messages name fields relative to that value.
pub(crate) fn validate_at(
    root_path: &str,
    schema: &Value,
    value: ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let mut relative = FieldErrors::new();
    validate_value("", schema, value, &mut relative, 0);
    report_under(root_path, &relative, errs);
}

/// Adds the distinct errors of `relative` to `errs`, with `root_path` before their fields.
fn report_under(root_path: &str, relative: &FieldErrors, errs: &mut FieldErrors) {
    let mut seen = HashSet::new();
    for error in relative.iter().filter(|error| seen.insert((&error.field, error.message()))) {
        let field = match error.field.strip_prefix('.').unwrap_or(&error.field) {
            "" if root_path.is_empty() => NIL_PATH.to_owned(),
            "" => root_path.to_owned(),
            field => child_path(root_path, field),
        };
        errs.push(field, error.reason.clone());
    }
}

/// Joins `path` and `key` with a dot. The root path is empty.
pub(super) fn child_path(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// Returns the key fields of an item of the map list that `schema` describes.
pub(super) fn list_map_key(schema: &Value, item: &Value) -> Value {
    let names = schema["x-kubernetes-list-map-keys"].items().iter().map(Value::text);
    Value::Object(names.filter_map(|name| Some((name, item.get(name)?.clone()))).collect())
}

/// Pairs each item with the old item that has the same key. Only map lists have keys.
fn correlate_items<'a>(
    schema: &'a Value,
    (list, old): ValueAndOld<'a>,
) -> impl Iterator<Item = ValueAndOld<'a>> {
    let key = move |item| list_map_key(schema, item).to_string();
    let old_items: Option<HashMap<_, _>> = old
        .filter(|_| schema.has("x-kubernetes-list-map-keys"))
        .map(|old| old.items().iter().rev().map(|item| (key(item), item)).collect());

    list.items().iter().map(move |item| {
        (item, old_items.as_ref().and_then(|old_items| old_items.get(&key(item)).copied()))
    })
}

/// Returns whether a value equals its old value, apart from the order of map lists.
fn is_equivalent(schema: &Value, (value, old): ValueAndOld<'_>) -> bool {
    let Some(old) = old else { return false };
    match (value.parsed(), old.parsed()) {
        (Value::Object(members), Value::Object(old_members)) => {
            members.len() == old_members.len()
                && members.iter().all(|(key, member)| {
                    let schema =
                        schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
                    is_equivalent(schema, (member, old_members.get(key)))
                })
        }
        (Value::Array(items), Value::Array(old_items))
            if schema.has("x-kubernetes-list-map-keys") =>
        {
            items.len() == old_items.len()
                && correlate_items(schema, (value, Some(old)))
                    .all(|item| is_equivalent(&schema["items"], item))
        }
        _ => value == old,
    }
}

/// Validates a value unless it is unchanged (validation ratcheting, KEP-4008).
pub(super) fn validate_value(
    path: &str,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    if errs.is_full() || old == Some(value) {
        return;
    }
    if depth > MAX_SCHEMA_DEPTH {
        let detail =
            format!("cannot be validated: the schema is more than {MAX_SCHEMA_DEPTH} levels deep");
        return errs.forbidden(path, detail);
    }

    let mut value_errs = FieldErrors::new();
    validate_keywords(path, schema, (value, old), &mut value_errs, depth);
    if !value_errs.is_empty() && !is_equivalent(schema, (value, old)) {
        errs.extend(value_errs);
    }
}

/// Checks every keyword, even after a type error, so that all errors are reported.
fn validate_keywords(
    path: &str,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    validate_type(path, schema, value, errs);
    if !value.is_null() {
        validate_combinators(path, schema, value, errs, depth);
    }

    match value {
        Value::Str(text) => scalars::validate_string(path, schema, text, errs),
        Value::Int(_) | Value::Float(_) => scalars::validate_number(path, schema, value, errs),
        Value::Array(_) => validate_list(path, schema, (value, old), errs, depth),
        _ => {}
    }

    validate_enum(path, schema["enum"].items(), value, errs);
    if value.as_object().is_some() {
        validate_object(path, schema, (value, old), errs, depth);
    }
}

pub(super) fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Int(_) => "integer",
        Value::Float(_) => "number",
        Value::Str(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) | Value::Raw(_) => "object",
    }
}

fn validate_type(path: &str, schema: &Value, value: &Value, errs: &mut FieldErrors) {
    let expected = type_name(schema);
    let allows = |name: &str| expected.split(',').any(|allowed| allowed == name);
    let is_valid = match value {
        // Without a type, a string format still rules out numbers, booleans and objects.
        Value::Null | Value::Str(_) | Value::Array(_) if expected.is_empty() => true,
        _ if expected.is_empty() => enforced_format(schema).is_none(),
        Value::Null => schema["nullable"].as_bool() == Some(true),
        Value::Int(_) => allows("number") || allows("integer"),
        Value::Float(n) => allows("number") || (allows("integer") && scalars::is_integral(*n)),
        _ => allows(json_type_name(value)),
    };
    if is_valid {
        return;
    }

    // If the schema has a format, most messages compare formats instead of types.
    let (expected, actual) = match (enforced_format(schema), value) {
        (None, _) | (_, Value::Null | Value::Str(_) | Value::Array(_)) => {
            (expected, json_type_name(value))
        }
        (Some(format), Value::Int(_)) => (format, "int64"),
        (Some(format), Value::Float(_)) => (format, "float64"),
        (Some(format), _) => (format, ""),
    };
    let detail = format!("{path} in body must be of type {expected}: \"{actual}\"");
    errs.push(path, FieldReason::TypeInvalid(actual.into(), detail));
}

fn validate_enum(path: &str, allowed: &[Value], value: &Value, errs: &mut FieldErrors) {
    let is_same = |candidate: &Value| match (candidate, value) {
        // Upstream rejects null even if the enum lists it.
        (Value::Null, _) => false,
        (Value::Float(_), _) | (_, Value::Float(_)) => candidate.as_float() == value.as_float(),
        _ => candidate == value,
    };

    if !allowed.is_empty() && !allowed.iter().any(is_same) {
        let supported =
            allowed.iter().map(|k| k.as_str().map_or_else(|| k.to_string(), str::to_owned));
        errs.push(path, FieldReason::NotSupported(value.clone(), supported.collect()));
    }
}

fn validate_list(
    path: &str,
    schema: &Value,
    (list, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    if let Some(item_schema) = schema.get("items") {
        for (index, item) in correlate_items(schema, (list, old)).enumerate() {
            validate_value(&format!("{path}[{index}]"), item_schema, item, errs, depth + 1);
        }
    }

    let bounds = [&schema["minItems"], &schema["maxItems"]];
    validate_size(path, list.items().len(), bounds, "items", errs);
}

fn validate_size(
    path: &str,
    size: usize,
    [min, max]: [&Value; 2],
    unit: &str,
    errs: &mut FieldErrors,
) {
    let count = i64::try_from(size).unwrap_or(i64::MAX);
    if let Some(min) = min.as_int().filter(|min| count < *min) {
        errs.invalid(path, count, format!("{path} in body should have at least {min} {unit}"));
    }
    if let Some(max) = max.as_int().filter(|max| count > *max) {
        errs.too_many(path, size, usize::try_from(max).unwrap_or(0));
    }
}

fn validate_object(
    path: &str,
    schema: &Value,
    (object, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    let bounds = [&schema["minProperties"], &schema["maxProperties"]];
    validate_size(path, object.members().count(), bounds, "properties", errs);

    let additional = &schema["additionalProperties"];
    for (key, member) in object.members() {
        let member = (member, old.and_then(|old| old.get(key)));
        if let Some(property) = schema["properties"].get(key) {
            validate_value(&child_path(path, key), property, member, errs, depth + 1);
        } else if additional.as_object().is_some() {
            validate_value(&format!("{path}.{key}"), additional, member, errs, depth + 1);
        } else if additional.as_bool() == Some(false) && !errs.is_full() {
            errs.invalid(path, key, format!("{path}.{key} in body is a forbidden property"));
        }
    }

    for name in schema["required"].items().iter().map(Value::text) {
        if object.get(name).is_none() && !errs.is_full() {
            errs.required(child_path(path, name), "");
        }
    }
}

/// Validates `anyOf`, `oneOf`, `allOf` and `not`. If all alternatives fail, the errors of the one
/// that covers most of the value are reported.
fn validate_combinators(
    path: &str,
    schema: &Value,
    value: &Value,
    errs: &mut FieldErrors,
    depth: usize,
) {
    let try_schema = |schema: &Value| {
        let mut inner = FieldErrors::new();
        validate_value(path, schema, (value, None), &mut inner, depth + 1);
        inner
    };

    let try_each = |list: &[Value]| list.iter().map(try_schema).collect::<Vec<_>>();
    let closest = |list: &[Value], results: Vec<FieldErrors>| {
        let closest = list
            .iter()
            .zip(results)
            .min_by_key(|(schema, _)| std::cmp::Reverse(coverage(schema, value, depth)));
        closest.map(|(_, results)| results).unwrap_or_default()
    };

    let any_of = schema["anyOf"].items();
    let results = try_each(any_of);
    if !any_of.is_empty() && !results.iter().any(FieldErrors::is_empty) {
        errs.invalid("", "", format!("\"{path}\" must validate at least one schema (anyOf)"));
        errs.extend(closest(any_of, results));
    }

    let one_of = schema["oneOf"].items();
    let results = try_each(one_of);
    let valid_count = results.iter().filter(|errs| errs.is_empty()).count();

    if !one_of.is_empty() && valid_count != 1 {
        let branch_errs = match valid_count {
            0 => "Found none valid".to_owned(),
            n => format!("Found {n} valid alternatives"),
        };

        let text =
            format!("\"{path}\" must validate one and only one schema (oneOf). {branch_errs}");
        errs.invalid("", "", text);

        if valid_count == 0 {
            errs.extend(closest(one_of, results));
        }
    }

    let all_of = try_each(schema["allOf"].items());
    let valid_count = all_of.iter().filter(|errs| errs.is_empty()).count();
    all_of.into_iter().for_each(|branch_errs| errs.extend(branch_errs));
    if valid_count != schema["allOf"].items().len() {
        let suffix = if valid_count == 0 { ". None validated" } else { "" };
        let text = format!("\"{path}\" must validate all the schemas (allOf){suffix}");
        errs.invalid("", "", text);
    }

    if schema.has("not") && try_schema(&schema["not"]).is_empty() {
        errs.invalid("", "", format!("\"{path}\" must not validate the schema (not)"));
    }
}

/// Counts the nodes of a value that a schema describes. A node with a format counts twice.
fn coverage(schema: &Value, value: &Value, depth: usize) -> usize {
    if depth > MAX_SCHEMA_DEPTH {
        return 0;
    }

    let fields =
        value.members().filter_map(|(key, value)| Some((schema["properties"].get(key)?, value)));
    let items =
        value.items().iter().filter(|_| schema.has("items")).map(|value| (&schema["items"], value));

    let own = 1 + usize::from(enforced_format(schema).is_some());
    own + fields
        .chain(items)
        .map(|(schema, value)| coverage(schema, value, depth + 1))
        .sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    #[test]
    fn ratcheting_ignores_the_order_of_a_map_list() {
        let schema = json!({"maxItems": 1, "x-kubernetes-list-map-keys": ["k"]});
        let old = json!([{"k": 1}, {"k": 2}]);
        for (new, is_valid) in
            [(json!([{"k": 2}, {"k": 1}]), true), (json!([{"k": 2}, {"k": 3}]), false)]
        {
            let mut errs = FieldErrors::new();
            validate_at("list", &schema, (&new, Some(&old)), &mut errs);
            assert_eq!(errs.is_empty(), is_valid, "{new}");
        }
    }

    #[test]
    fn messages_format_values_like_go() {
        for (schema, value, message) in [
            (
                json!({"maximum": 2e6}),
                json!(3e9),
                "3e+09:  in body should be less than or equal to 2e+06",
            ),
            (json!({"anyOf": [{"maximum": 0}, {"format": "ipv4"}]}), json!(1), r#"ipv4: "int64"]"#),
            (json!({"maxLength": 1}), json!("ab"), "more than 1 byte"),
            (json!({"enum": ["a"]}), json!("<b>"), r#""<b>": supported values: "a""#),
        ] {
            let mut errs = FieldErrors::new();
            validate_at("field", &schema, (&value, None), &mut errs);
            assert!(errs.summary().unwrap().ends_with(message), "{errs:?}");
        }
    }
}
