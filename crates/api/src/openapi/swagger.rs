//! Converts the OpenAPI v3 documents into a single OpenAPI v2 (Swagger) document for older clients.

use super::{SCHEMA_REF_PREFIX, v3_document};
use crate::catalog::Catalog;
use apimachinery::json;
use apimachinery::value::{Map, Value};

const DEFINITION_REF_PREFIX: &str = "#/definitions/";

/// v3 schema keywords that are dropped in v2.
const V3_ONLY_KEYWORDS: [&str; 5] = ["allOf", "anyOf", "oneOf", "not", "nullable"];

/// Builds the OpenAPI v2 document of all served resources.
pub fn v2_document(catalog: &Catalog) -> Value {
    let mut paths = Map::new();
    let mut definitions = Map::new();
    for group in catalog.groups() {
        for version in &group.versions {
            let mut v3 = v3_document(catalog, &group.name, version);
            for (path, operations) in into_members(v3.remove("paths")) {
                paths.insert(path, path_item_to_v2(operations));
            }

            let schemas = v3.get_mut("components").and_then(|c| c.remove("schemas"));
            for (name, schema) in into_members(schemas) {
                definitions.insert(name, schema_to_v2(simplify_open_resource(schema)));
            }
        }
    }

    let mut out = json!({"swagger": "2.0", "info": {"title": "Kubernetes", "version": "v1.36.0"}});
    out.set("paths", paths);
    out.set("definitions", definitions);
    out
}

fn into_members(v: Option<Value>) -> Vec<(String, Value)> {
    match v {
        Some(Value::Object(map)) => map.into_iter().map(|(k, v)| (k.to_string(), v)).collect(),
        _ => Vec::new(),
    }
}

/// Reduces a custom resource that preserves unknown fields to a bare object, because v2 clients
/// reject fields that are not listed.
fn simplify_open_resource(schema: Value) -> Value {
    let gvk_key = "x-kubernetes-group-version-kind";
    if schema["x-kubernetes-preserve-unknown-fields"].as_bool() != Some(true)
        || !schema.has(gvk_key)
    {
        return schema;
    }

    let mut open = json!({"type": "object"});
    open.set(gvk_key, schema[gvk_key].clone());
    open
}

/// Converts a v3 schema to v2: rewrites references and drops unsupported keywords.
fn schema_to_v2(schema: Value) -> Value {
    match schema {
        Value::Array(items) => Value::Array(items.into_iter().map(schema_to_v2).collect()),
        Value::Object(_) => {
            let mut out = Map::new();
            for (key, v) in into_members(Some(relax_constraints(schema))) {
                match (key.as_str(), &v) {
                    // These keys are property names, not keywords.
                    ("properties", Value::Object(_)) => {
                        let converted = into_members(Some(v))
                            .into_iter()
                            .map(|(name, v)| (name, schema_to_v2(v)));
                        out.insert("properties", converted.collect::<Map>());
                    }
                    ("$ref", _) => {
                        out.insert(
                            "$ref",
                            v.text().replace(SCHEMA_REF_PREFIX, DEFINITION_REF_PREFIX),
                        );
                    }
                    // v3 wraps a reference in `allOf` to allow sibling keywords.
                    ("allOf", Value::Array(items)) if items.len() == 1 && items[0].has("$ref") => {
                        let inner = schema_to_v2(items[0].clone());
                        into_members(Some(inner)).into_iter().for_each(|(k, v)| {
                            out.insert(k, v);
                        });
                    }
                    (key, _) if V3_ONLY_KEYWORDS.contains(&key) => {}
                    ("default", _) => {
                        out.insert(key, v);
                    }
                    _ => {
                        out.insert(key, schema_to_v2(v));
                    }
                }
            }

            // v2 represents IntOrString as a string.
            if out.get("format").map(Value::text) == Some("int-or-string") {
                out.insert("type", "string");
            }

            Value::Object(out)
        }
        other => other,
    }
}

/// Removes the constraints of nullable and preserve-unknown-fields nodes, or kubectl's client-side
/// validation would reject valid objects.
fn relax_constraints(mut schema: Value) -> Value {
    let flag_set = |schema: &Value, flag: &str| schema[flag].as_bool() == Some(true);
    if flag_set(&schema, "nullable") || flag_set(&schema, "x-kubernetes-preserve-unknown-fields") {
        for keyword in ["type", "items", "properties"] {
            schema.remove(keyword);
        }
    }

    if let Some(Value::Array(mut required)) = schema.remove("required") {
        required.retain(|name| !flag_set(&schema["properties"][name.text()], "nullable"));
        if !required.is_empty() {
            schema.set("required", required);
        }
    }

    schema
}

fn path_item_to_v2(operations: Value) -> Value {
    let mut out = Map::new();
    for (method, operation) in into_members(Some(operations)) {
        let operation = if method == "parameters" {
            parameters_to_v2(operation)
        } else {
            operation_to_v2(operation)
        };
        out.insert(method, operation);
    }

    Value::Object(out)
}

fn parameters_to_v2(list: Value) -> Value {
    let converted = list.items().iter().map(|p| {
        let mut p = p.clone();
        let schema = p.remove("schema");
        for (key, v) in into_members(schema) {
            p.set(&key, v);
        }

        p
    });
    Value::Array(converted.collect())
}

fn operation_to_v2(mut op: Value) -> Value {
    let mut parameters = parameters_to_v2(op["parameters"].clone()).items().to_vec();
    let schema =
        |content: &Value| content.members().next().map(|(_, c)| schema_to_v2(c["schema"].clone()));

    if let Some(body) = op.remove("requestBody") {
        let mut parameter = json!({"in": "body", "name": "body", "required": true});
        if let Some(schema) = schema(&body["content"]) {
            parameter.set("schema", schema);
        }

        let consumed = body["content"].members().map(|(kind, _)| Value::from(kind));
        op.set("consumes", consumed.collect::<Vec<_>>());
        parameters.push(parameter);
    }

    if !parameters.is_empty() {
        op.set("parameters", parameters);
    }

    for (_, response) in
        op.get_mut("responses").and_then(Value::as_object_mut).into_iter().flat_map(Map::iter_mut)
    {
        if let Some(content) = response.remove("content")
            && let Some(schema) = schema(&content)
        {
            response.set("schema", schema);
        }
    }

    op.set("schemes", vec![Value::from("https")]);
    op
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects every `$ref` in a value.
    fn references<'v>(v: &'v Value, out: &mut Vec<&'v str>) {
        match v {
            Value::Array(items) => items.iter().for_each(|item| references(item, out)),
            Value::Object(map) => map.iter().for_each(|(key, inner)| match inner {
                Value::Str(text) if key == "$ref" => out.push(text),
                inner => references(inner, out),
            }),
            _ => {}
        }
    }

    #[test]
    fn v2_references_resolve_and_v3_keywords_are_absent() {
        let doc = v2_document(&Catalog::builtin());
        let mut all = Vec::new();
        references(&doc, &mut all);
        assert!(all.len() > 1000, "{}", all.len());

        for text in all {
            let name = text.strip_prefix(DEFINITION_REF_PREFIX).unwrap();
            assert!(doc["definitions"].has(name), "{name}");
        }

        let pod = &doc["definitions"]["io.k8s.api.core.v1.Pod"];
        assert_eq!(pod["x-kubernetes-group-version-kind"].items()[0]["kind"].text(), "Pod");

        let post = &doc["paths"]["/api/v1/namespaces/{namespace}/pods"]["post"];
        let body = post["parameters"].items().iter().find(|p| p["in"].text() == "body").unwrap();
        assert_eq!(body["schema"]["$ref"].text(), "#/definitions/io.k8s.api.core.v1.Pod");
        assert!(!post.has("requestBody"));
        assert!(post["responses"]["200"].has("schema"));
    }
}
