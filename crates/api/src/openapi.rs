//! Generates the OpenAPI v3 documents from the resource catalog and the schemas.
//!
//! These are pure functions. The API server caches the results and their hashes.

use std::collections::BTreeMap;

use crate::catalog::Catalog;
use crate::resource::Resource;
use apimachinery::json;
use apimachinery::schema::{self, Field, ListType, Shape, Type};
use apimachinery::value::{Map, Value};

mod gnostic;
mod swagger;

pub use gnostic::v2_protobuf;
pub use swagger::v2_document;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const SCHEMA_REF_PREFIX: &str = "#/components/schemas/";

/// The `kubectl explain` descriptions of the fields that all objects share. Clients match on how
/// these begin.
const COMMON_FIELD_DESCRIPTIONS: [(&str, &str); 14] = [
    ("annotations", "Annotations hold arbitrary metadata for tools. Selectors cannot match them."),
    ("apiVersion", "APIVersion defines the API group and version that the object is written in."),
    (
        "creationTimestamp",
        "CreationTimestamp is a timestamp that the server sets when it creates the object.",
    ),
    ("deletionGracePeriodSeconds", "Seconds that the object has to terminate after deletion."),
    ("deletionTimestamp", "The deadline for graceful deletion. Set by a delete request."),
    ("finalizers", "Cleanup steps that must finish before the object is removed."),
    ("generateName", "A name prefix to which the server appends a random suffix."),
    ("kind", "Kind is the object's type, such as `Pod`."),
    ("labels", "Labels are key-value pairs that selectors match."),
    ("metadata", "Standard object's metadata, such as the name and labels."),
    ("name", "Name identifies the object among those of its kind and namespace."),
    ("namespace", "Namespace contains the object. Cluster-scoped kinds have none."),
    ("ownerReferences", "The object's owners. It is garbage collected once all of them are gone."),
    ("uid", "UID is unique across all objects, including earlier ones with the same name."),
];

fn common_field_description(field: &str) -> Option<&'static str> {
    COMMON_FIELD_DESCRIPTIONS.iter().find(|(name, _)| *name == field).map(|(_, text)| *text)
}

/// Returns the path of a group version: `api/v1` or `apis/apps/v1`.
pub fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Builds the v3 discovery index, which maps each path to its document's URL. `hash` returns the
/// hash of the document at a path.
pub fn v3_index(catalog: &Catalog, hash: &dyn Fn(&str) -> String) -> Value {
    let mut paths = Map::new();
    let mut add = |path: &str| {
        let url = format!("/openapi/v3/{path}?hash={}", hash(path));
        paths.insert(path, json!({ "serverRelativeURL": url }));
    };

    for fixed in [".well-known/openid-configuration", "api", "apis", "openid/v1/jwks", "version"] {
        add(fixed);
    }

    for group in catalog.groups() {
        if !group.name.is_empty() {
            add(&format!("apis/{}", group.name));
        }
        for version in &group.versions {
            add(&group_version_path(&group.name, version));
        }
    }

    json!({ "paths": serde_json::Value::from(&Value::Object(paths)) })
}

/// Builds the OpenAPI v3 document of one group version.
pub fn v3_document(catalog: &Catalog, group: &str, version: &str) -> Value {
    let mut builder = DocumentBuilder::default();
    let base = format!("/{}", group_version_path(group, version));
    builder.paths.insert(format!("{base}/"), json!({"get": {"operationId": "getAPIResources"}}));

    for resource in catalog.resources_in_version(group, version) {
        builder.add_resource(&base, resource);
    }
    for name in ["Status", "DeleteOptions", "Patch", "APIResourceList"] {
        builder.add_type(&format!("{META}.{name}"));
    }

    builder.finish()
}

/// Builds the stub document for a path that is not a group version, such as `version` or `api`.
pub fn stub_document(path: &str) -> Value {
    let mut builder = DocumentBuilder::default();
    builder.paths.insert(format!("/{path}/"), json!({"get": {}}));
    builder.finish()
}

#[derive(Default)]
struct DocumentBuilder {
    paths: BTreeMap<String, Value>,
    schemas: BTreeMap<String, Value>,
}

impl DocumentBuilder {
    fn finish(self) -> Value {
        let mut out =
            json!({"openapi": "3.0.0", "info": {"title": "Kubernetes", "version": "v1.36.0"}});
        out.set("paths", self.paths.into_iter().collect::<Map>());
        out.set_at(&["components", "schemas"], self.schemas.into_iter().collect::<Map>());
        out
    }

    /// Adds a built-in type and every type that it references.
    fn add_type(&mut self, name: &str) {
        if self.schemas.contains_key(name) {
            return;
        }

        if let Some(special) = special_schema(name) {
            self.schemas.insert(name.to_owned(), special);
        } else if let Some(ty) = schema::find_type(name) {
            // Insert a placeholder first, to stop the recursion on self-referential types.
            self.schemas.insert(name.to_owned(), Value::Null);
            let v = type_schema(ty, &mut |n| self.add_type(n));
            self.schemas.insert(name.to_owned(), v);
        }
    }

    /// Adds the schemas and the paths of a resource and its subresources.
    fn add_resource(&mut self, base: &str, resource: &Resource) {
        let name = if resource.custom {
            let name = format!(
                "{}.{}.{}",
                reverse_domain(&resource.group),
                resource.version,
                resource.kind
            );
            self.add_custom_resource(&name, resource);

            name
        } else {
            self.add_type(&resource.schema.name);
            self.add_type(&format!("{}List", resource.schema.name));
            resource.schema.name.to_string()
        };

        let list = format!("{name}List");
        let cluster_path = format!("{base}/{}", resource.plural);
        let (collection, is_item) = if resource.namespaced {
            let path = format!("{base}/namespaces/{{namespace}}/{}", resource.plural);
            (path.clone(), format!("{path}/{{name}}"))
        } else {
            (cluster_path.clone(), format!("{cluster_path}/{{name}}"))
        };

        let op = |verb, suffix: &str| build_operation(resource, verb, suffix, &name, &list);
        let mut collection_ops = Map::new();
        let mut item_ops = Map::new();

        for (verb, method, is_item_op) in [
            ("list", "get", false),
            ("create", "post", false),
            ("deletecollection", "delete", false),
            ("get", "get", true),
            ("update", "put", true),
            ("patch", "patch", true),
            ("delete", "delete", true),
        ] {
            if resource.has_verb(verb) {
                let target = if is_item_op { &mut item_ops } else { &mut collection_ops };
                target.insert(method, op(verb, ""));
            }
        }

        let parameters = |is_item: bool| {
            let mut list = Vec::new();
            if resource.namespaced {
                list.push(parameter("namespace", "path", "string"));
            }
            if is_item {
                list.insert(0, parameter("name", "path", "string"));
            }

            Value::Array(list)
        };
        collection_ops.insert("parameters", parameters(false));
        self.paths.insert(collection, Value::Object(collection_ops));

        if !item_ops.is_empty() {
            item_ops.insert("parameters", parameters(true));
            self.paths.insert(is_item.clone(), Value::Object(item_ops));
        }

        if resource.namespaced && resource.has_verb("list") {
            let list_all = json!({"get": serde_json::Value::from(&op("listall", ""))});
            self.paths.insert(cluster_path, list_all);
        }

        for s in &resource.subresources {
            let mut ops = Map::new();
            for (verb, method) in [
                ("get", "get"),
                ("create", "post"),
                ("update", "put"),
                ("patch", "patch"),
                ("delete", "delete"),
            ] {
                if s.verbs.iter().any(|v| v == verb) {
                    ops.insert(method, op(verb, &s.name));
                }
            }

            ops.insert("parameters", parameters(true));
            self.paths.insert(format!("{is_item}/{}", s.name), Value::Object(ops));
        }
    }

    /// Adds the schemas of a custom resource and its list.
    fn add_custom_resource(&mut self, name: &str, resource: &Resource) {
        self.add_type(&format!("{META}.ObjectMeta"));
        self.add_type(&format!("{META}.ListMeta"));

        let gvk = gvk(&resource.group, &resource.version, &resource.kind);
        let mut schema = resource.schema.openapi.clone();
        if !schema.has("type") {
            schema.set("type", "object");
        }
        if schema["properties"].is_null() && !schema.has("x-kubernetes-preserve-unknown-fields") {
            schema.set("properties", Value::object());
        }

        for key in ["apiVersion", "kind"] {
            schema.set_at(
                &["properties", key],
                json!({"type": "string", "description": common_field_description(key)}),
            );
        }

        let meta = json!({
            "allOf": [{"$ref": format!("{SCHEMA_REF_PREFIX}{META}.ObjectMeta")}], "description": common_field_description("metadata"),
        });
        schema.set_at(&["properties", "metadata"], meta);
        schema.set("x-kubernetes-group-version-kind", vec![gvk]);
        self.schemas.insert(name.to_owned(), schema);

        let mut list = json!({
            "type": "object",
            "required": ["items"],
            "properties": {
                "apiVersion": {"type": "string"},
                "kind": {"type": "string"},
                "items": {"type": "array", "items": {"$ref": format!("{SCHEMA_REF_PREFIX}{name}")}},
                "metadata": {"allOf": [{"$ref": format!("{SCHEMA_REF_PREFIX}{META}.ListMeta")}]},
            },
        });

        let list_gvk = self::gvk(&resource.group, &resource.version, &resource.list_kind);
        list.set("x-kubernetes-group-version-kind", vec![list_gvk]);
        self.schemas.insert(format!("{name}List"), list);
    }
}

fn reverse_domain(group: &str) -> String {
    group.rsplit('.').collect::<Vec<_>>().join(".")
}

fn gvk(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn parameter(name: &str, location: &str, kind: &str) -> Value {
    let mut p =
        json!({"name": name, "in": location, "schema": {"type": kind, "uniqueItems": true}});
    if location == "path" {
        p.set("required", true);
    }

    p
}

/// Returns the schema of a type with custom JSON marshalling.
fn special_schema(name: &str) -> Option<Value> {
    Some(match name.rsplit('.').next()? {
        "Quantity" => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        "IntOrString" => {
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
        }
        "Time" | "MicroTime" => json!({"type": "string", "format": "date-time"}),
        "RawExtension" | "FieldsV1" | "Patch" => json!({"type": "object"}),
        "JSON"
        | "JSONSchemaPropsOrArray"
        | "JSONSchemaPropsOrBool"
        | "JSONSchemaPropsOrStringArray" => Value::object(),
        _ => return None,
    })
}

/// Builds the OpenAPI schema of a built-in type. `on_reference` is called for each type that it
/// references.
pub fn type_schema(ty: &Type, on_reference: &mut dyn FnMut(&str)) -> Value {
    let mut out = json!({"type": "object"});
    let mut required: Vec<&Field> = ty.fields.iter().filter(|f| f.required).collect();
    required.sort_by(|a, b| a.numbers.cmp(&b.numbers));

    if !required.is_empty() {
        let names: Vec<Value> = required.iter().map(|f| Value::from(f.name.as_ref())).collect();
        out.set("required", names);
    }

    let mut properties = Map::with_capacity(ty.fields.len());
    let has_common_fields = ty.name.ends_with(".ObjectMeta") || ty.gvk.is_some();
    for f in ty.fields.iter() {
        let mut field = field_schema(f, on_reference);
        if let Some(text) = common_field_description(&f.name).filter(|_| has_common_fields) {
            field.set("description", text);
        }
        properties.insert(f.name.as_ref(), field);
    }

    if !properties.is_empty() {
        out.set("properties", properties);
    }
    if ty.atomic {
        out.set("x-kubernetes-map-type", "atomic");
    }
    if let Some(apimachinery::schema::GroupVersionKind { group, version, kind }) = &ty.gvk {
        out.set("x-kubernetes-group-version-kind", vec![gvk(group, version, kind)]);
    }

    out
}

fn field_schema(field: &Field, on_reference: &mut dyn FnMut(&str)) -> Value {
    let mut schema = shape_schema(&field.shape, &field.name, on_reference);
    let is_reference = schema.has("$ref");
    if is_reference {
        let mut wrapper = Value::object();
        wrapper.set("allOf", vec![schema]);
        schema = wrapper;
    }

    if !field.default.is_empty() {
        schema.set(
            "default",
            apimachinery::codec::json::parse(field.default.as_bytes()).unwrap_or_default(),
        );
    } else if field.keep {
        match &field.shape {
            Shape::Object(_) if !field.pointer => schema.set("default", Value::object()),
            Shape::String if field.required => schema.set("default", ""),
            Shape::Bool if field.required => schema.set("default", false),
            Shape::Int32 | Shape::Int64 if field.required => schema.set("default", 0_i64),
            _ => {}
        }
    }

    if !field.values.is_empty() {
        let values: Vec<Value> = field.values.iter().map(|s| Value::from(s.as_ref())).collect();
        schema.set("enum", values);
    }

    match &field.list {
        ListType::Map(keys) => {
            schema.set("x-kubernetes-list-type", "map");
            let keys: Vec<Value> = keys.iter().map(|k| Value::from(k.as_ref())).collect();
            schema.set("x-kubernetes-list-map-keys", keys);
        }
        ListType::Set => schema.set("x-kubernetes-list-type", "set"),
        ListType::Atomic if field.declared_atomic => schema.set("x-kubernetes-list-type", "atomic"),
        ListType::Atomic => {}
    }

    if field.atomic {
        schema.set("x-kubernetes-map-type", "atomic");
    } else if field.granular {
        schema.set("x-kubernetes-map-type", "granular");
    }

    let strategy = match (field.patch_merge, field.patch_retain_keys) {
        (true, true) => "merge,retainKeys",
        (true, false) => "merge",
        (false, true) => "retainKeys",
        (false, false) if field.patch_replace => "replace",
        (false, false) => "",
    };

    if !strategy.is_empty() {
        schema.set("x-kubernetes-patch-strategy", strategy);
    }
    if !field.merge_key.is_empty() {
        schema.set("x-kubernetes-patch-merge-key", field.merge_key.as_ref());
    }

    schema
}

fn shape_schema(shape: &Shape, name: &str, on_reference: &mut dyn FnMut(&str)) -> Value {
    let mut reference = |target: &str| {
        on_reference(target);
        json!({ "$ref": format!("{SCHEMA_REF_PREFIX}{target}") })
    };

    match shape {
        Shape::String | Shape::Duration => json!({"type": "string"}),
        Shape::Bool => json!({"type": "boolean"}),
        Shape::Int32 => json!({"type": "integer", "format": "int32"}),
        Shape::Int64 => json!({"type": "integer", "format": "int64"}),
        Shape::Float | Shape::Number => json!({"type": "number", "format": "double"}),
        Shape::Bytes => json!({"type": "string", "format": "byte"}),
        Shape::Time => reference(&format!("{META}.Time")),
        Shape::MicroTime => reference(&format!("{META}.MicroTime")),
        Shape::Quantity => reference("io.k8s.apimachinery.pkg.api.resource.Quantity"),
        Shape::IntOrString => reference("io.k8s.apimachinery.pkg.util.intstr.IntOrString"),
        Shape::RawObject if name == "fieldsV1" => reference(&format!("{META}.FieldsV1")),
        Shape::RawObject => reference("io.k8s.apimachinery.pkg.runtime.RawExtension"),
        Shape::Json => reference("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON"),
        Shape::SchemaOr(or) => reference(&or.type_name()),
        Shape::Object(ty) => reference(&ty.name),
        Shape::List(item) => {
            let mut v = json!({"type": "array"});
            v.set("items", shape_schema(&item.shape, "", on_reference));
            v
        }
        Shape::Map(item) => {
            let mut v = json!({"type": "object"});
            v.set("additionalProperties", shape_schema(&item.shape, "", on_reference));
            v
        }
    }
}

const MEDIA_TYPES: [&str; 3] =
    ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];

fn content(schema: &str, media_types: &[&str]) -> Value {
    let body = json!({"schema": {"$ref": format!("{SCHEMA_REF_PREFIX}{schema}")}});
    Value::Object(media_types.iter().map(|k| (*k, body.clone())).collect())
}

/// Builds the OpenAPI operation for one verb. The pseudo-verb `listall` lists across all
/// namespaces.
fn build_operation(
    resource: &Resource,
    verb: &str,
    subresource: &str,
    name: &str,
    list: &str,
) -> Value {
    let (id_prefix, action) = match verb {
        "get" => ("read", "get"),
        "list" | "listall" => ("list", "list"),
        "create" => ("create", if subresource.is_empty() { "post" } else { "connect" }),
        "update" => ("replace", "put"),
        "patch" => ("patch", "patch"),
        "deletecollection" => ("delete", "deletecollection"),
        _ => ("delete", "delete"),
    };

    let action = if verb == "create"
        && !matches!(subresource, "" | "exec" | "attach" | "portforward" | "proxy")
    {
        "post"
    } else {
        action
    };

    let group: String = match resource.group.as_ref() {
        "" => "Core".to_owned(),
        g => g.strip_suffix(".k8s.io").unwrap_or(g).split('.').map(capitalize).collect(),
    };

    let scope = if resource.namespaced && verb != "listall" { "Namespaced" } else { "" };
    let collection = if verb == "deletecollection" { "Collection" } else { "" };
    let all_namespaces = if verb == "listall" { "ForAllNamespaces" } else { "" };

    let id = format!(
        "{id_prefix}{group}{}{collection}{scope}{}{}{all_namespaces}",
        capitalize(&resource.version),
        resource.kind,
        capitalize(subresource)
    );

    let mut op = json!({"operationId": id, "x-kubernetes-action": action});
    let body_subresource = resource.subresource(subresource).filter(|s| !s.kind.is_empty());
    let kind = match body_subresource {
        Some(s) if !s.version.is_empty() => gvk(&s.group, &s.version, &s.kind),
        Some(s) => gvk(&resource.group, &resource.version, &s.kind),
        None => gvk(&resource.group, &resource.version, &resource.kind),
    };
    op.set("x-kubernetes-group-version-kind", kind);
    op.set("parameters", query_parameters(verb));

    let response_type = match verb {
        "list" | "listall" => list,
        "deletecollection" | "delete" => "io.k8s.apimachinery.pkg.apis.meta.v1.Status",
        _ => name,
    };

    if let Some(body) = request_body(resource, verb, name) {
        op.set_at(&["requestBody", "content"], body);
    }

    let mut responses = Map::new();
    let codes: &[&str] = if verb == "create" { &["200", "201", "202"] } else { &["200"] };
    for code in codes {
        let mut response = json!({"description": "OK"});
        response.set("content", content(response_type, &MEDIA_TYPES));
        responses.insert(*code, response);
    }

    responses.insert("401", json!({"description": "Unauthorized"}));
    op.set("responses", responses);
    op
}

/// Returns the content of a verb's request body, if it has one. `name` is the kind's schema name.
fn request_body(resource: &Resource, verb: &str, name: &str) -> Option<Value> {
    match verb {
        "create" | "update" => Some(content(name, &["*/*"])),
        "patch" => {
            let media_types: &[&str] = if resource.custom {
                &[
                    "application/apply-patch+yaml",
                    "application/json-patch+json",
                    "application/merge-patch+json",
                ]
            } else {
                &[
                    "application/apply-patch+yaml",
                    "application/json-patch+json",
                    "application/merge-patch+json",
                    "application/strategic-merge-patch+json",
                ]
            };

            Some(content(&format!("{META}.Patch"), media_types))
        }
        "delete" | "deletecollection" => Some(content(&format!("{META}.DeleteOptions"), &["*/*"])),
        _ => None,
    }
}

fn capitalize(s: &str) -> String {
    let mut chars = s.chars();
    chars.next().map(|c| c.to_ascii_uppercase().to_string() + chars.as_str()).unwrap_or_default()
}

fn query_parameters(verb: &str) -> Value {
    let names: &[(&str, &str)] = match verb {
        "list" | "listall" => &[
            ("allowWatchBookmarks", "boolean"),
            ("continue", "string"),
            ("fieldSelector", "string"),
            ("labelSelector", "string"),
            ("limit", "integer"),
            ("pretty", "string"),
            ("resourceVersion", "string"),
            ("resourceVersionMatch", "string"),
            ("sendInitialEvents", "boolean"),
            ("timeoutSeconds", "integer"),
            ("watch", "boolean"),
        ],
        "create" | "update" => &[
            ("dryRun", "string"),
            ("fieldManager", "string"),
            ("fieldValidation", "string"),
            ("pretty", "string"),
        ],
        "patch" => &[
            ("dryRun", "string"),
            ("fieldManager", "string"),
            ("fieldValidation", "string"),
            ("force", "boolean"),
            ("pretty", "string"),
        ],
        "delete" | "deletecollection" => &[
            ("dryRun", "string"),
            ("gracePeriodSeconds", "integer"),
            ("orphanDependents", "boolean"),
            ("pretty", "string"),
            ("propagationPolicy", "string"),
        ],
        _ => &[("pretty", "string")],
    };

    Value::Array(names.iter().map(|(n, t)| parameter(n, "query", t)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_schema_reference_resolves() {
        let catalog = Catalog::builtin();
        for g in catalog.groups() {
            for v in &g.versions {
                let doc = v3_document(&catalog, &g.name, v);
                let text = doc.to_string();
                for part in text.split(SCHEMA_REF_PREFIX).skip(1) {
                    let name = part.split('"').next().unwrap();
                    assert!(doc["components"]["schemas"].has(name), "{name}");
                }
            }
        }
    }

    #[test]
    fn fields_carry_list_and_patch_extensions() {
        let doc = v3_document(&Catalog::builtin(), "", "v1");
        let ports =
            &doc["components"]["schemas"]["io.k8s.api.core.v1.Container"]["properties"]["ports"];

        assert_eq!(
            *ports,
            json!({"items": {"$ref": "#/components/schemas/io.k8s.api.core.v1.ContainerPort"}, "type": "array",
                "x-kubernetes-list-map-keys": ["containerPort", "protocol"], "x-kubernetes-list-type": "map",
                "x-kubernetes-patch-merge-key": "containerPort", "x-kubernetes-patch-strategy": "merge"})
        );

        let log =
            &doc["paths"]["/api/v1/namespaces/{namespace}/pods/{name}/log"]["get"]["operationId"];
        assert_eq!(log.text(), "readCoreV1NamespacedPodLog");
    }
}
