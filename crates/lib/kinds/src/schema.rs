//! Turns the JSON Schema of a Rust type into the structural schema that Kubernetes requires.
//!
//! See <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#specifying-a-structural-schema>.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema};
use serde_json::{Map, Value, json};

type Node = Map<String, Value>;

/// Returns the JSON Schema of `T`, without references.
pub(crate) fn generate<T: JsonSchema>() -> Schema {
    let mut settings = SchemaSettings::draft07();
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    settings.into_generator().into_root_schema_for::<T>()
}

/// Rewrites a schema and its children.
pub(crate) fn to_structural(schema: Value) -> Value {
    let mut node = match schema {
        Value::Object(node) => node,
        _ => Node::new(),
    };

    remove_null(&mut node);
    merge_variants(&mut node);
    adapt_keywords(&mut node);

    if let Some(Value::Object(properties)) = node.get_mut("properties") {
        for property in properties.values_mut() {
            *property = to_structural(property.take());
        }
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(child) = node.get_mut(keyword) {
            *child = to_structural(child.take());
        }
    }

    node.into()
}

/// Makes an `Option<T>` a `T`. The API server drops a `null`, as if the field were absent.
fn remove_null(node: &mut Node) {
    if let Some(Value::Array(alternatives)) = node.remove("anyOf")
        && let Some(Value::Object(some)) = alternatives.into_iter().next()
    {
        for (keyword, value) in some {
            node.entry(keyword).or_insert(value);
        }
    }

    if let Some(Value::Array(types)) = node.get("type") {
        let some = types.iter().find(|name| *name != "null").cloned();
        node.insert("type".to_owned(), some.unwrap_or_default());
    }
    if let Some(Value::Array(values)) = node.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
}

/// Makes the documented variants of a unit enum one `enum`, and lists them in its description.
fn merge_variants(node: &mut Node) {
    let Some(Value::Array(variants)) = node.remove("oneOf") else { return };
    let mut description = node.get("description").and_then(Value::as_str).unwrap_or("").to_owned();
    let mut names = Vec::new();

    for variant in &variants {
        names.extend(variant["enum"].as_array().into_iter().flatten().chain(variant.get("const")));
        if let (Some(name), Some(text)) =
            (variant["const"].as_str(), variant["description"].as_str())
        {
            description += &format!("\n - {name}: {text}");
        }
    }

    node.insert("type".to_owned(), json!("string"));
    node.insert("enum".to_owned(), json!(names));
    node.insert("description".to_owned(), json!(description));
}

/// Replaces the keywords that Kubernetes lacks or forbids.
fn adapt_keywords(node: &mut Node) {
    node.remove("title");
    if node.get("additionalProperties") == Some(&json!(false)) {
        node.remove("additionalProperties");
    }
    if node.remove("uniqueItems").is_some() {
        node.insert("x-kubernetes-list-type".to_owned(), json!("set"));
    }

    match node.get("type").and_then(Value::as_str) {
        Some("integer") => drop(node.insert("format".to_owned(), json!("int64"))),
        None => drop(node.insert("x-kubernetes-preserve-unknown-fields".to_owned(), json!(true))),
        Some(_) => {}
    }

    // `#[serde(default)]` declares a default, but an empty one would only clutter each object.
    let is_informative = match node.get("default") {
        Some(Value::String(text)) => !text.is_empty(),
        Some(Value::Number(number)) => number.as_f64() != Some(0.0),
        Some(Value::Bool(flag)) => *flag,
        _ => false,
    };
    if !is_informative {
        node.remove("default");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[derive(JsonSchema)]
    #[expect(dead_code)]
    struct Example {
        /// How far it is.
        phase: Option<Phase>,
        #[serde(default)]
        count: u32,
        #[serde(default)]
        names: BTreeSet<String>,
        anything: Value,
    }

    #[derive(JsonSchema)]
    #[expect(dead_code)]
    enum Phase {
        /// It runs.
        Running,
        /// It ran.
        Done,
    }

    #[test]
    fn options_enums_and_sets_become_structural() {
        let expected = json!({
            "phase": {
                "type": "string",
                "enum": ["Running", "Done"],
                "description": "How far it is.\n - Running: It runs.\n - Done: It ran.",
            },
            "count": {"type": "integer", "format": "int64", "minimum": 0},
            "names": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
            "anything": {"x-kubernetes-preserve-unknown-fields": true},
        });
        assert_eq!(to_structural(generate::<Example>().to_value())["properties"], expected);
    }
}
