//! CEL validation rules for custom resources (`x-kubernetes-validations`, KEP-2876).
//!
//! `self` is the value at the rule's position in the schema and `oldSelf` is its previous value. A
//! rule that uses `oldSelf` is a transition rule and runs only on update.
//!
//! See
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation-rules>.

use std::sync::Arc;

use crate::apiextensions::is_embedded;
use crate::validation::custom_resource::{NIL_PATH, ValueAndOld, child_path, json_type_name};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;
use cel::escaping::escape_field_name;
use cel::{Type, Val};

const VALIDATIONS: &str = "x-kubernetes-validations";
pub(crate) const RULE_VARIABLES: [&str; 2] = ["self", "oldSelf"];

/// Converts a value to its CEL form under the schema, with escaped field names.
fn to_cel_value(schema: &Value, value: &Value) -> Val {
    match value.parsed() {
        Value::Object(_) if is_embedded(schema) => resource_to_cel_value(schema, value),
        Value::Object(map) => {
            let properties = &schema["properties"];
            let additional = &schema["additionalProperties"];
            let entries = map.iter().filter_map(|(key, child)| match properties.get(key) {
                Some(_) if child.is_null() => None,
                Some(p) => Some((escape_field_name(key), to_cel_value(p, child))),
                None if additional.as_object().is_some() => {
                    Some((key.to_owned(), to_cel_value(additional, child)))
                }
                None => Some(unknown_field_entry(key, child)),
            });
            Val::map(add_reserved_word_aliases(schema, entries.collect()))
        }
        Value::Array(items) => {
            let mut list: cel::ListValue =
                items.iter().map(|item| to_cel_value(&schema["items"], item)).collect();
            list.unordered = matches!(schema["x-kubernetes-list-type"].text(), "set" | "map");
            Val::List(list)
        }
        Value::Str(text) => Val::from_formatted_string(text, schema["format"].text()),
        Value::Int(n) if schema["type"].text() == "number" => Val::Double(*n as f64),
        other => other.into(),
    }
}

/// Converts a preserved unknown field. No expression can name it, but it still takes part in
/// equality.
fn unknown_field_entry(key: &str, value: &Value) -> (String, Val) {
    (format!("?{key}"), value.into())
}

/// Adds unescaped aliases for fields named after reserved words, so that `self.namespace` works.
fn add_reserved_word_aliases(schema: &Value, mut fields: Vec<(String, Val)>) -> Vec<(String, Val)> {
    let alias = |(key, value): &(String, Val)| {
        let word = key.strip_prefix("__")?.strip_suffix("__")?;
        (cel::is_reserved_word(word) && schema["properties"].has(word))
            .then(|| (word.to_owned(), value.clone()))
    };
    fields.append(&mut fields.iter().filter_map(alias).collect());

    fields
}

/// Converts a root or embedded resource. `apiVersion`, `kind`, `metadata.name` and
/// `metadata.generateName` are visible without a schema.
fn resource_to_cel_value(schema: &Value, value: &Value) -> Val {
    let declared =
        value.members().filter(|(_, child)| !child.is_null()).filter_map(|(key, child)| {
            Some((escape_field_name(key), to_cel_value(schema["properties"].get(key)?, child)))
        });

    let names = ["name", "generateName"].iter().filter_map(|key| {
        let name = value["metadata"].get(key)?;
        Some(((*key).to_owned(), Val::from(name)))
    });

    // The schema of an embedded resource may declare more metadata fields.
    let extra_metadata = schema["properties"]["metadata"]["properties"].members();
    let extra_metadata = extra_metadata.filter_map(|(key, p)| {
        Some((key.to_owned(), to_cel_value(p, value["metadata"].get(key)?)))
    });
    let metadata = ("metadata".to_owned(), Val::map(names.chain(extra_metadata)));
    let type_meta = ["apiVersion", "kind"].map(|key| (key.to_owned(), Val::from(&value[key])));
    let unknown_fields =
        value.members().filter(|(key, _)| is_embedded(schema) && !schema["properties"].has(key));
    let unknown_fields = unknown_fields.map(|(key, child)| unknown_field_entry(key, child));

    Val::map(add_reserved_word_aliases(
        schema,
        declared.chain(type_meta).chain([metadata]).chain(unknown_fields).collect(),
    ))
}

/// Returns whether any node of the schema has validation rules.
pub(crate) fn has_rules(schema: &Value) -> bool {
    !schema[VALIDATIONS].items().is_empty()
        || schema["properties"].members().any(|(_, p)| has_rules(p))
        || ["items", "additionalProperties"]
            .iter()
            .any(|key| schema.get(key).is_some_and(has_rules))
}

/// Evaluates the rules on a value and all its descendants.
pub(crate) fn validate_rules(
    path: &str,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let unchanged = old == Some(value);
    let old = old.filter(|old| !old.is_null());
    if value.is_null() || schema.is_null() {
        return;
    }
    for rule in schema[VALIDATIONS].items() {
        evaluate_rule(path, schema, rule, (value, old), errs);
    }

    match value.parsed() {
        Value::Object(map) => {
            for (key, child) in map.iter() {
                let (field_path, child_schema) = match schema["properties"].get(key) {
                    Some(property) => (child_path(path, key), property),
                    None => (format!("{path}[{key}]"), &schema["additionalProperties"]),
                };

                validate_rules(
                    &field_path,
                    child_schema,
                    (child, old.and_then(|old| old.get(key))),
                    errs,
                );
            }
        }
        Value::Array(items) => {
            let keys = schema["x-kubernetes-list-map-keys"].items();
            if unchanged && keys.is_empty() {
                return;
            }

            for (i, item) in items.iter().enumerate() {
                let has_same_keys =
                    |old: &&Value| keys.iter().all(|k| old[k.text()] == item[k.text()]);
                let old_value = old.filter(|_| !keys.is_empty());
                let old_value = old_value.and_then(|old| old.items().iter().find(has_same_keys));
                validate_rules(&format!("{path}[{i}]"), &schema["items"], (item, old_value), errs);
            }
        }
        _ => {}
    }
}

/// Evaluates one rule and records its failure.
fn evaluate_rule(
    path: &str,
    schema: &Value,
    rule: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let text = rule["rule"].text();
    let compiled = cel::compile_cached(text, &RULE_VARIABLES);

    // CRD validation rejects rules that do not compile, so such a rule predates that check and is
    // skipped.
    let Ok(program) = compiled.as_ref() else { return };
    let is_old_self_optional = rule["optionalOldSelf"].as_bool() == Some(true);
    if old.is_none() && !is_old_self_optional && program.references_variable("oldSelf") {
        return;
    }

    // Ratcheting: an unchanged value passes, unless this is a transition rule.
    if old == Some(value) && !program.references_variable("oldSelf") {
        return;
    }

    let convert = if path.is_empty() { resource_to_cel_value } else { to_cel_value };
    let mut old_value = old.map_or(Val::Null, |old| convert(schema, old));
    if is_old_self_optional {
        old_value = Val::Optional(old.map(|_| Arc::new(old_value)));
    }

    let values = [("self", convert(schema, value)), ("oldSelf", old_value)];
    let failure_message = || {
        let message_program =
            cel::compile_cached(rule["messageExpression"].text(), &RULE_VARIABLES);
        match (
            message_program
                .as_ref()
                .as_ref()
                .ok()
                .map(|message_program| message_program.run(&values)),
            rule["message"].text(),
        ) {
            (Some(Ok(Val::String(text))), _) if !text.trim().is_empty() => text.to_string(),
            (_, "") => format!("failed rule: {text}"),
            (_, message) => message.to_owned(),
        }
    };

    let detail = match program.run(&values) {
        Ok(Val::Bool(true)) => return,
        Ok(_) => failure_message(),
        Err(error) => format!("{error} evaluating rule: {text}"),
    };

    let field_path = format!("{path}{}", rule["fieldPath"].text());
    let field_path =
        if field_path.is_empty() { NIL_PATH } else { field_path.trim_start_matches('.') };

    match rule["reason"].text() {
        "FieldValueRequired" => errs.required(field_path, detail),
        "FieldValueForbidden" => errs.forbidden(field_path, detail),
        "FieldValueDuplicate" => {
            errs.push(field_path, FieldReason::Duplicate(json_type_name(value).into(), detail))
        }
        // Since 1.35, only scalar values appear in the error.
        _ if matches!(json_type_name(value), "object" | "array") => {
            errs.push(field_path, FieldReason::InvalidAs(String::new(), detail))
        }
        _ => errs.invalid(field_path, value.clone(), detail),
    }
}

/// Compiles and type-checks a rule against its schema. Returns the error message, if any.
pub(crate) fn rule_compile_error(text: &str, schema: &Value) -> Option<String> {
    let compiled = cel::compile_cached(text, &RULE_VARIABLES);
    let program = match compiled.as_ref() {
        Ok(program) => program,
        Err(error) => return Some(format!("compilation failed: {error}")),
    };

    let variable_types = RULE_VARIABLES.map(|name| (name, Type::from_crd_schema(schema)));
    match program.type_of(text, &variable_types) {
        Ok(Type::Dyn | Type::Primitive("bool")) => {}
        Ok(_) => return Some("compilation failed: must evaluate to a bool".to_owned()),
        Err(error) => return Some(format!("compilation failed: {error}")),
    }

    // Two nested comprehensions over unbounded lists can take about 10^12 steps.
    if program.comprehension_depth() > 1 && !has_size_limit(schema) {
        return Some(
            "estimated rule cost exceeds budget by factor of more than 100x (try simplifying the rule, or adding maxItems, \
             maxProperties, and maxLength where arrays, maps, and strings are declared)"
                .to_owned(),
        );
    }

    None
}

/// Returns whether any list or map in the schema declares a maximum size.
fn has_size_limit(schema: &Value) -> bool {
    schema.has("maxItems")
        || schema.has("maxProperties")
        || schema["properties"].members().any(|(_, p)| has_size_limit(p))
        || ["items", "additionalProperties"]
            .iter()
            .any(|key| schema.get(key).is_some_and(has_size_limit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    fn schema() -> Value {
        json!({"type": "object", VALIDATIONS: [
            {"rule": "self.x + self.y > 0"},
            {"rule": "self.x >= oldSelf.x", "message": "x may only grow", "fieldPath": ".x"},
            {"rule": "!has(self.a__dash__b) || self.a__dash__b != self.__namespace__", "messageExpression": "'not ' + self.a__dash__b"},
        ], "properties": {
            "x": {"type": "integer"}, "y": {"type": "integer"}, "a-b": {"type": "string"}, "namespace": {"type": "string"},
        }})
    }

    fn errors_for(v: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errs = FieldErrors::new();
        validate_rules("spec", &schema(), (v, old), &mut errs);
        errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()
    }

    #[test]
    fn failed_rules_report_their_message() {
        assert_eq!(errors_for(&json!({"x": 1, "y": 0}), None), Vec::<String>::new());
        let broken = json!({"x": 0, "y": 0, "a-b": "n", "namespace": "n"});
        assert_eq!(
            errors_for(&broken, None),
            [
                r#"spec: Invalid value: failed rule: self.x + self.y > 0"#,
                r#"spec: Invalid value: not n"#,
            ]
        );

        let old = json!({"x": 5, "y": 1});
        let new = json!({"x": 4, "y": 1});
        assert_eq!(errors_for(&new, Some(&old)), [r#"spec.x: Invalid value: x may only grow"#]);
    }

    #[test]
    fn equality_includes_preserved_unknown_fields() {
        for embedded in [false, true] {
            let rule_schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "x-kubernetes-embedded-resource": embedded, VALIDATIONS: [{"rule": "self == oldSelf"}]});
            let old = json!({"apiVersion": "v1", "kind": "K", "a": {"b": [1]}});
            let new = json!({"apiVersion": "v1", "kind": "K", "a": {"b": [2]}});

            for (v, error_count) in [(&old, 0), (&new, 1)] {
                let mut errs = FieldErrors::new();
                validate_rules("spec", &rule_schema, (v, Some(&old)), &mut errs);
                assert_eq!(errs.iter().count(), error_count, "{v}, embedded: {embedded}");
            }
        }
    }

    #[test]
    fn invalid_rules_fail_compilation() {
        let list =
            json!({"type": "array", "items": {"type": "array", "items": {"type": "string"}}});
        for (text, rule_schema, expected) in [
            ("self.x == 1", &schema(), ""),
            ("self.z == 1", &schema(), "undefined field 'z'"),
            ("self = 42", &schema(), "compilation failed"),
            ("5", &schema(), "must evaluate to a bool"),
            ("self.all(a, a.all(b, b == 'x'))", &list, "exceeds budget"),
            ("self.all(a, size(a) > 1)", &list, ""),
        ] {
            let error = rule_compile_error(text, rule_schema).unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn reserved_words_are_fields_and_numbers_are_doubles() {
        let rule_schema = json!({"type": "object", VALIDATIONS: [{"rule": "self.namespace == 'n' && self.part * 2.0 > 1.0"}],
            "properties": {"namespace": {"type": "string"}, "part": {"type": "number"}}});
        let mut errs = FieldErrors::new();

        validate_rules(
            "spec",
            &rule_schema,
            (&json!({"namespace": "n", "part": 1}), None),
            &mut errs,
        );

        assert!(errs.is_empty(), "{errs:?}");
    }
}
