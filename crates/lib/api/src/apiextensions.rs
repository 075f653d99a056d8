//! CustomResourceDefinition (CRD) support: builds catalog resources from a CRD and validates custom
//! resources against its OpenAPI schema.
//!
//! Upstream: `k8s.io/apiextensions-apiserver`.

pub(crate) mod approval;
pub mod naming;
pub mod pruning;
pub(crate) mod schema;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use collect_btree::CollectBTree as _;

use crate::resource::{
    Backend, Column, CustomConversion, DeclaredSchema, Generation, NameRule, Resource, ScalePaths,
    SelectableField, ServedSubresource, Strategy,
};
use apimachinery::Subresource;
use apimachinery::jsonpath::JsonPath;
use apimachinery::names::compare_versions;
use apimachinery::schema::{Field, Fields, ListType, Ref, Shape, Str, Type, find_type};
use apimachinery::value::Value;

/// Maximum schema depth. Values below it are neither pruned nor validated.
pub(crate) const MAX_SCHEMA_DEPTH: usize = 64;

fn owned(s: &str) -> Str {
    Cow::Owned(s.to_owned())
}

/// The verbs of a custom resource, in the order in which discovery lists them.
const VERBS: &[&str] =
    &["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

/// The verbs that discovery lists while a CRD is terminating. Updates still work, or finalizers
/// could not be removed.
const TERMINATING_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];

/// Returns a `Resource` for each served version of a CRD, under its accepted names. Empty if the
/// CRD is not served.
pub fn served_resources(crd: &Value) -> Vec<Resource> {
    let mut resources = resources_with_flag(crd, "served");
    if apimachinery::meta::deletion_timestamp(crd).is_some() {
        resources.iter_mut().for_each(|resource| {
            resource.verbs = TERMINATING_VERBS.iter().map(|v| Str::Borrowed(v)).collect()
        });
    }

    resources
}

/// Returns the `Resource` for the CRD's storage version, even if that version is not served.
pub fn storage_resource(crd: &Value) -> Option<Resource> {
    resources_with_flag(crd, "storage").pop()
}

/// Returns the `Resource` for a CRD with one version that is compiled in, and never stored.
pub fn packaged_resource(crd: &Value) -> Resource {
    let spec = &crd["spec"];
    let version = spec["versions"].items().first().unwrap_or(&Value::Null);
    let resource = build_resource(spec, &spec["names"], version, version["name"].text());
    Resource { packaged: true, ..resource }
}

/// Builds a `Resource` for each version in which the boolean field `flag` is true.
fn resources_with_flag(crd: &Value, flag: &str) -> Vec<Resource> {
    if !naming::is_served(crd) {
        return Vec::new();
    }

    let spec = &crd["spec"];
    let names = &crd["status"]["acceptedNames"];
    let versions = spec["versions"].items();
    let storage_version = versions.iter().find(|v| v["storage"].as_bool() == Some(true));
    let storage_version = storage_version.map_or("", |v| v["name"].text());

    // Objects may be stored in any version, so conversion needs all schemas.
    let resources: Vec<Resource> =
        versions.iter().map(|v| build_resource(spec, names, v, storage_version)).collect();
    let schemas =
        Arc::new(resources.iter().map(|r| (r.api_version(), r.schema.clone())).collect_map());

    std::iter::zip(versions, resources)
        .filter(|(version, _)| version[flag].as_bool() == Some(true))
        .map(|(version, resource)| Resource {
            conversion: custom_conversion(crd, version, Arc::clone(&schemas)),
            ..resource
        })
        .collect()
}

/// Returns how to convert stored objects to `version`. `None` if the CRD has one version, has no
/// defaults and was never changed.
fn custom_conversion(
    crd: &Value,
    version: &Value,
    schemas: Arc<BTreeMap<String, Ref<Type>>>,
) -> Option<Arc<CustomConversion>> {
    let generation = apimachinery::meta::generation(crd);
    let has_defaults =
        schema::all_nodes(&version["schema"]["openAPIV3Schema"]).any(|node| node.has("default"));
    if crd["spec"]["versions"].items().len() == 1 && generation <= 1 && !has_defaults {
        return None;
    }

    let crd_revision = apimachinery::meta::resource_version(crd).parse().unwrap_or(0);
    let id = format!("{}/{generation}/{}", apimachinery::meta::uid(crd), version["name"].text());
    let webhook = crd["spec"]["conversion"]["webhook"].clone();
    let replicas_paths = crd["spec"]["versions"].items().iter().filter_map(|version| {
        let path = version["subresources"]["scale"]["specReplicasPath"].as_str()?;
        Some((
            format!("{}/{}", crd["spec"]["group"].text(), version["name"].text()),
            path.to_owned(),
        ))
    });

    Some(Arc::new(CustomConversion {
        replicas_paths: replicas_paths.collect_map(),
        has_defaults,
        crd_revision,
        generation,
        id,
        webhook,
        schemas,
    }))
}

/// Warns about new finalizers that are not domain-qualified.
fn finalizer_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let mut accepted = vec!["orphan", "foregroundDeletion", "kubernetes"];
    accepted.extend(old.into_iter().flat_map(apimachinery::meta::finalizers));

    let names: BTreeSet<&str> = apimachinery::meta::finalizers(new).collect_set();
    for name in names.into_iter().filter(|f| !f.contains('/') && !accepted.contains(f)) {
        let path_hint = if name.contains('.') { " including a path (/)" } else { "" };
        out.push(format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path_hint} to avoid \
             accidental conflicts with other finalizer writers"
        ));
    }
}

fn build_resource(spec: &Value, names: &Value, version: &Value, storage_version: &str) -> Resource {
    let name_list = |key: &str| names[key].items().iter().map(|s| owned(s.text())).collect();
    let group = spec["group"].text();
    let plural = names["plural"].text();
    let kind = names["kind"].text();
    let has_status = version["subresources"].has("status");
    let scale = &version["subresources"]["scale"];
    let declared_schema = DeclaredSchema::new(&version["schema"]["openAPIV3Schema"]);

    Resource {
        group: owned(group),
        version: owned(version["name"].text()),
        kind: owned(kind),
        list_kind: owned(names["listKind"].text()),
        plural: owned(plural),
        singular: owned(names["singular"].text()),
        short_names: name_list("shortNames"),
        categories: name_list("categories"),
        namespaced: spec["scope"].text() == "Namespaced",
        verbs: VERBS.iter().map(|v| Str::Borrowed(v)).collect(),
        subresources: build_subresources(has_status, !scale.is_null(), kind),
        scale: (!scale.is_null()).then(|| ScalePaths {
            spec_replicas: owned(scale["specReplicasPath"].text()),
            status_replicas: owned(scale["statusReplicasPath"].text()),
            selector: owned(scale["labelSelectorPath"].text()),
        }),
        stored: true,
        storage_version: owned(storage_version),
        storage_group: owned(group),
        to_storage: None,
        from_storage: None,
        storage_prefix: owned(&format!("{group}/{plural}")),
        schema: lazy_root_type(kind.to_owned(), declared_schema.clone()),
        declared_schema: Some(declared_schema),
        selectable: selectable_fields(version, spec["scope"].text() == "Namespaced"),
        columns: printer_columns(version),
        cells: None,
        immutable: Vec::new(),
        name_rule: NameRule::Subdomain,
        generation: Generation::Spec,
        has_status_subresource: has_status,
        // The record of a release keeps its outcome. Admission removes the status of any other.
        resets_status_on_create: (group, plural) != ("ironclad.io", "composereleases"),
        backend: Backend::Store,
        strategy: Strategy::KEEP_METADATA_FOR_STATUS,
        create_on_update: false,
        update_requires_resource_version: true,
        defaults: None,
        validator: None,
        status_validator: None,
        warnings: Some(finalizer_warnings),
        deprecation: deprecation_warning(spec, version, kind),
        custom: true,
        packaged: false,
        conversion: None,
        validation_rules: OnceLock::new(),
        empty_object: OnceLock::default(),
    }
}

/// Returns the deprecation warning for `version`, or an empty string.
fn deprecation_warning(spec: &Value, version: &Value, kind: &str) -> Str {
    if version["deprecated"].as_bool() != Some(true) {
        return "".into();
    }

    match version["deprecationWarning"].as_str() {
        Some(text) => owned(text),
        None => {
            let group = spec["group"].text();
            let name = version["name"].text();
            let supported = spec["versions"].items().iter().filter(|v| {
                v["served"].as_bool() == Some(true) && v["deprecated"].as_bool() != Some(true)
            });
            let preferred =
                supported.map(|v| v["name"].text()).min_by(|a, b| compare_versions(a, b));
            let newer = preferred.filter(|preferred| compare_versions(preferred, name).is_lt());
            let advice =
                newer.map(|newer| format!("; use {group}/{newer} {kind}")).unwrap_or_default();

            owned(&format!("{group}/{name} {kind} is deprecated{advice}"))
        }
    }
}

fn build_subresources(has_status: bool, has_scale: bool, kind: &str) -> Vec<ServedSubresource> {
    let verbs = || ["get", "patch", "update"].map(Str::Borrowed).to_vec();
    let mut out = Vec::new();
    if has_status {
        let group = "".into();
        let version = "".into();
        out.push(ServedSubresource {
            name: Subresource::Status,
            group,
            version,
            kind: owned(kind),
            verbs: verbs(),
        });
    }

    if has_scale {
        out.push(ServedSubresource {
            name: Subresource::Scale,
            group: "autoscaling".into(),
            version: "v1".into(),
            kind: "Scale".into(),
            verbs: verbs(),
        });
    }

    out
}

fn selectable_fields(version: &Value, namespaced: bool) -> Vec<SelectableField> {
    let field = |label: &str| SelectableField {
        label: owned(label),
        paths: vec![label.split('.').map(owned).collect()],
    };

    let mut out = vec![field("metadata.name")];
    if namespaced {
        out.push(field("metadata.namespace"));
    }
    for f in version["selectableFields"].items() {
        out.push(field(f["jsonPath"].text().trim_start_matches('.')));
    }

    out
}

fn printer_columns(version: &Value) -> Vec<Column> {
    let column = |name: &str, kind: &str| Column {
        name: owned(name),
        kind: owned(kind),
        format: "".into(),
        description: "".into(),
        priority: 0,
        path: None,
    };

    let mut out = vec![Column { format: "name".into(), ..column("Name", "string") }];
    let additional_columns = version["additionalPrinterColumns"].items();
    for c in additional_columns {
        let path = c["jsonPath"].text();
        // Upstream accepts a CRD with an invalid path, and prints only the preceding columns.
        let Ok(parsed_path) = JsonPath::parse(path) else { break };
        let description = match c["description"].text() {
            "" => owned(&format!("Custom resource definition column (in JSONPath format): {path}")),
            text => owned(text),
        };

        out.push(Column {
            format: owned(c["format"].text()),
            description,
            priority: c["priority"].as_int().unwrap_or(0),
            path: Some(parsed_path),
            ..column(c["name"].text(), c["type"].text())
        });
    }

    if additional_columns.is_empty() {
        let path = JsonPath::parse(".metadata.creationTimestamp").ok();
        out.push(Column { path, ..column("Age", "date") });
    }

    out
}

/// The schema keyword that turns off pruning.
pub(crate) const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the root type of a custom resource. It is built when the first object needs it.
fn lazy_root_type(kind: String, declared_schema: DeclaredSchema) -> Ref<Type> {
    Ref::lazy(move || {
        let mut openapi = declared_schema.parse();
        remove_descriptions(&mut openapi);

        let mut ty = object_type(&kind, &openapi, 0);
        add_meta_fields(&mut ty);

        // The copy lacks the spare capacity that the parser gives every object.
        ty.openapi = openapi.clone();
        ty
    })
}

/// Removes the descriptions, which make up most of a schema and do not affect validation.
fn remove_descriptions(schema: &mut Value) {
    if schema.as_object().is_none() {
        return;
    }

    schema.remove("description");
    for key in ["items", "additionalProperties"] {
        schema.get_mut(key).into_iter().for_each(remove_descriptions);
    }
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        properties.iter_mut().for_each(|(_, property)| remove_descriptions(property));
    }
}

/// Adds the implicit `apiVersion`, `kind` and `metadata` fields.
fn add_meta_fields(ty: &mut Type) {
    let mut fields = ty.fields.to_vec();
    fields.retain(|f| !matches!(f.name.as_ref(), "apiVersion" | "kind" | "metadata"));

    for name in ["apiVersion", "kind"] {
        fields.push(Field::new(name.into(), Shape::String));
    }
    if let Some(meta) = find_type("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta") {
        fields.push(Field::new("metadata".into(), Shape::Object(Ref::Static(meta))));
    }

    ty.fields = Fields::from_unsorted(fields);
}

fn object_type(name: &str, schema: &Value, depth: usize) -> Type {
    let fields =
        schema["properties"].members().map(|(k, p)| build_field(k, p, depth + 1)).collect();
    let mut ty = Type {
        name: owned(name),
        fields: Fields::from_unsorted(fields),
        preserve_unknown: schema[PRESERVE_UNKNOWN_FIELDS].as_bool() == Some(true),
        embedded: is_embedded(schema),
        atomic: schema["x-kubernetes-map-type"].text() == "atomic",
        gvk: None,
        custom: true,
        openapi: Value::Null,
    };

    if ty.embedded {
        add_meta_fields(&mut ty);
    }

    ty
}

fn build_field(name: &str, schema: &Value, depth: usize) -> Field {
    let mut f = Field::new(owned(name), build_shape(name, schema, depth));
    f.pointer = true;
    f.nullable = schema["nullable"].as_bool() == Some(true);
    f.atomic = schema["x-kubernetes-map-type"].text() == "atomic";

    f.list = match schema["x-kubernetes-list-type"].text() {
        "set" => ListType::Set,
        "map" => {
            let keys = schema["x-kubernetes-list-map-keys"].items().iter();
            ListType::Map(Cow::Owned(keys.map(|k| owned(k.text())).collect()))
        }
        _ => ListType::Atomic,
    };

    if let Some(default) = schema.get("default") {
        f.default = Cow::Owned(default.to_string());
    }

    f
}

fn build_shape(name: &str, schema: &Value, depth: usize) -> Shape {
    if depth > MAX_SCHEMA_DEPTH {
        return Shape::Json;
    }
    if schema["x-kubernetes-int-or-string"].as_bool() == Some(true) {
        return Shape::IntOrString;
    }

    match schema["type"].text() {
        "string" => Shape::String,
        "integer" => Shape::Int64,
        "number" => Shape::Number,
        "boolean" => Shape::Bool,
        "array" => Shape::List(Ref::from(build_field("", &item_schema(schema), depth + 1))),
        "object" => match &schema["additionalProperties"] {
            v @ Value::Object(_) => Shape::Map(Ref::from(build_field("", v, depth + 1))),
            // With `false`, validation rejects the fields instead.
            Value::Bool(_) => {
                let mut ty = object_type(name, schema, depth);
                ty.preserve_unknown = true;
                Shape::Object(Ref::from(ty))
            }
            _ => Shape::Object(Ref::from(object_type(name, schema, depth))),
        },
        _ if schema[PRESERVE_UNKNOWN_FIELDS].as_bool() == Some(true) => {
            Shape::Object(Ref::from(object_type(name, schema, depth)))
        }
        _ => Shape::Json,
    }
}

/// Returns the item schema of a list, which inherits `x-kubernetes-preserve-unknown-fields` from
/// the list.
pub(crate) fn item_schema(list: &Value) -> Cow<'_, Value> {
    let mut items = Cow::Borrowed(&list["items"]);
    if list[PRESERVE_UNKNOWN_FIELDS].as_bool() == Some(true) {
        items.to_mut().set(PRESERVE_UNKNOWN_FIELDS, true);
    }
    items
}

pub(crate) fn is_embedded(schema: &Value) -> bool {
    schema["x-kubernetes-embedded-resource"].as_bool() == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validation::custom_resource::{openapi, validate_custom_resource};
    use apimachinery::error::FieldErrors;
    use apimachinery::json;

    fn thing_resource() -> Resource {
        let crd = json!({"spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": {"kind": "Thing", "listKind": "ThingList", "plural": "things", "singular": "thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                    "spec": {"type": "object", "required": ["a"], "properties": {
                        "a": {"type": "string", "pattern": "^x"},
                        "n": {"type": "integer", "minimum": 1, "default": 3},
                    }}}}}}],
        }});

        let now = apimachinery::time::parse("2026-01-01T00:00:00Z").unwrap();
        served_resources(&naming::reconcile_names(&crd, &[], now).unwrap()).remove(0)
    }

    #[test]
    fn custom_resources_are_pruned_defaulted_and_validated() {
        let r = thing_resource();
        let body = br#"{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t"},"spec":{"a":"y","zzz":1}}"#;
        let d = apimachinery::codec::json::decode(body, &r.schema).unwrap();
        assert_eq!(d.strict_errors, ["unknown field \"spec.zzz\""]);

        let mut v = d.value;
        crate::defaults::apply_defaults(&mut v, &r);
        assert_eq!(v["spec"], json!({"a": "y", "n": 3}));

        let mut errs = FieldErrors::new();
        validate_custom_resource(&r, &v, None, &mut errs);

        let text: Vec<String> =
            errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect();
        assert_eq!(text, ["spec.a: Invalid value: \"y\": spec.a in body should match '^x'"]);
    }

    #[test]
    fn integral_floats_count_as_integers() {
        for schema in [json!({"x-kubernetes-int-or-string": true}), json!({"enum": [2]})] {
            for (number, valid) in [(2.0, true), (2.5, false)] {
                let mut errs = FieldErrors::new();
                openapi::validate_at("", &schema, (&Value::Float(number), None), &mut errs);
                assert_eq!(errs.is_empty(), valid, "{schema}");
            }
        }
    }

    #[test]
    fn combinators_report_best_matching_alternative() {
        let cases = [
            (json!({"anyOf": [{"required": ["a"]}, {"required": ["b"]}]}), vec!["<nil>", "a"]),
            (json!({"oneOf": [{"required": ["c"]}, {"required": ["c", "d"]}]}), vec!["<nil>"]),
            (json!({"allOf": [{"required": ["a"]}, {"required": ["c"]}]}), vec!["a", "<nil>"]),
            (json!({"not": {"required": ["c"]}}), vec!["<nil>"]),
            (json!({"properties": {"c": {"type": "string", "enum": ["x"]}}}), vec!["c", "c"]),
        ];

        for (schema, expected) in cases {
            let mut errs = FieldErrors::new();
            openapi::validate_at("", &schema, (&json!({"c": 1, "d": 2}), None), &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{schema}");
        }
    }

    #[test]
    fn deprecation_warning_suggests_newer_version() {
        let spec = json!({"group": "g", "versions": [{"name": "v1", "served": true}]});
        let warning = |name: &str| {
            deprecation_warning(&spec, &json!({"name": name, "deprecated": true}), "K")
        };
        assert_eq!(warning("v1beta1"), "g/v1beta1 K is deprecated; use g/v1 K");
        assert_eq!(warning("v2"), "g/v2 K is deprecated");
    }

    #[test]
    fn type_errors_are_reported_unless_ratcheted() {
        let mut errs = FieldErrors::new();
        let wrong = json!({"spec": {"n": "x"}});
        validate_custom_resource(&thing_resource(), &wrong, Some(&wrong), &mut errs);
        assert!(errs.is_empty(), "unchanged values are ratcheted");
        validate_custom_resource(&thing_resource(), &wrong, None, &mut errs);

        let text: Vec<String> =
            errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect();
        assert_eq!(
            text,
            [
                "spec.n: Invalid value: \"string\": spec.n in body must be of type integer: \"string\"",
                "spec.a: Required value",
            ]
        );
    }
}
