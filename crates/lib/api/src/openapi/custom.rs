//! The published schemas of custom resources.
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/controller/openapi`.

use super::{Dialect, META, describe, gvk};
use crate::apiextensions::{PRESERVE_UNKNOWN_FIELDS, is_embedded};
use crate::descriptions::{list_field_description, object_field_description};
use crate::resource::{DeclaredSchema, Resource};
use apimachinery::json;
use apimachinery::value::{Map, Value};

/// The keywords that v2 documents leave out.
const V3_ONLY_KEYWORDS: [&str; 6] = ["allOf", "anyOf", "oneOf", "not", "nullable", "default"];

/// Returns the schema name of a resource's kind or list kind, such as `com.example.v1.Widget`.
pub(super) fn schema_name(resource: &Resource, kind: &str) -> String {
    let domain: Vec<&str> = resource.group.rsplit('.').collect();
    format!("{}.{}.{kind}", domain.join("."), resource.version)
}

/// Builds the schema of a custom resource.
pub(super) fn object_schema(resource: &Resource, dialect: Dialect) -> Value {
    let declared = resource.declared_schema.as_ref().map(DeclaredSchema::parse).unwrap_or_default();
    let mut schema = json!({"type": "object"});
    if !declared.is_null() && lists_fields(&declared, dialect) {
        schema = declared;
        publish_node(&mut schema, dialect);
        add_meta_properties(&mut schema, "ObjectMeta", object_field_description, dialect);
    }

    add_kind_extensions(&mut schema, resource, &resource.kind);
    schema
}

/// Builds the schema of a list of custom resources.
pub(super) fn list_schema(resource: &Resource, dialect: Dialect) -> Value {
    let Resource { kind, list_kind, plural, .. } = resource;
    let mut schema = json!({
        "description": format!("{list_kind} is a list of {kind}"),
        "type": "object",
        "required": ["items"],
        "properties": {"items": {
            "description": format!("List of {plural}."),
            "type": "array",
            "items": dialect.reference(&schema_name(resource, kind)),
        }},
    });

    add_meta_properties(&mut schema, "ListMeta", list_field_description, dialect);
    add_kind_extensions(&mut schema, resource, list_kind);
    schema
}

/// Returns whether a node's fields are published. v2 clients reject all fields but the listed ones,
/// so v2 lists none if others are allowed.
fn lists_fields(node: &Value, dialect: Dialect) -> bool {
    dialect == Dialect::V3 || node[PRESERVE_UNKNOWN_FIELDS].as_bool() != Some(true)
}

fn add_kind_extensions(schema: &mut Value, resource: &Resource, kind: &str) {
    let gvk = gvk(&resource.group, &resource.version, kind);
    schema.set("x-kubernetes-group-version-kind", vec![gvk]);

    let declared = resource.selectable.iter().filter(|field| !field.label.starts_with("metadata."));
    let fields: Vec<Value> = declared.map(|field| json!({"fieldPath": field.label})).collect();
    if !fields.is_empty() {
        schema.set("x-kubernetes-selectable-fields", fields);
    }
}

fn add_meta_properties(
    schema: &mut Value,
    metadata_type: &str,
    description: fn(&str) -> Option<&'static str>,
    dialect: Dialect,
) {
    let metadata = dialect.reference(&format!("{META}.{metadata_type}"));
    let string = || json!({"type": "string"});
    for (name, mut property) in
        [("apiVersion", string()), ("kind", string()), ("metadata", metadata)]
    {
        describe(&mut property, description(name));
        schema.set_at(&["properties", name], dialect.isolate_reference(property));
    }
}

/// Spells out the Kubernetes extensions of a node and its descendants in standard OpenAPI.
fn publish_node(node: &mut Value, dialect: Dialect) {
    match dialect {
        Dialect::V2 => reduce_to_v2(node),
        Dialect::V3 => unfold_int_or_string(node),
    }

    for key in ["items", "additionalProperties"] {
        if let Some(child) = node.get_mut(key).filter(|child| child.as_object().is_some()) {
            publish_node(child, dialect);
        }
    }
    let properties = node.get_mut("properties").and_then(Value::as_object_mut);
    for (_, property) in properties.into_iter().flat_map(Map::iter_mut) {
        publish_node(property, dialect);
    }

    if is_embedded(node) && lists_fields(node, dialect) {
        add_meta_properties(node, "ObjectMeta", object_field_description, dialect);

        let declared = node["required"].items();
        let implied = ["kind", "apiVersion"].map(Value::from);
        let missing = implied.iter().filter(|name| !declared.contains(name));
        let required: Vec<Value> = declared.iter().chain(missing).cloned().collect();
        node.set("required", required);
    }
}

fn unfold_int_or_string(node: &mut Value) {
    if node["x-kubernetes-int-or-string"].as_bool() != Some(true) {
        return;
    }

    let types = json!([{"type": "integer"}, {"type": "string"}]);
    let mut all_of = node["allOf"].items().to_vec();
    if node["anyOf"] == types || all_of.first().is_some_and(|first| first["anyOf"] == types) {
        return;
    }

    if node.has("anyOf") {
        all_of.insert(0, json!({"anyOf": types}));
        node.set("allOf", all_of);
    } else {
        node.set("anyOf", types);
    }
}

/// Removes what v2 cannot express, and the constraints that would then make kubectl reject valid
/// objects.
fn reduce_to_v2(node: &mut Value) {
    let is_nullable = |node: &Value| node["nullable"].as_bool() == Some(true);
    if is_nullable(node) || !lists_fields(node, Dialect::V2) {
        node.remove("items");
        node.remove("properties");
        if is_nullable(node) || matches!(node["type"].text(), "array" | "object") {
            node.remove("type");
        }
    }

    if let Some(Value::Array(mut required)) = node.remove("required") {
        required.retain(|name| !is_nullable(&node["properties"][name.text()]));
        if !required.is_empty() && !is_nullable(&node["additionalProperties"]) {
            node.set("required", required);
        }
    }

    for keyword in V3_ONLY_KEYWORDS {
        node.remove(keyword);
    }
}
