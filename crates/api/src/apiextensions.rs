//! CustomResourceDefinition (CRD) support: builds catalog resources from a CRD and validates custom
//! resources against its OpenAPI schema.
//!
//! Upstream: `k8s.io/apiextensions-apiserver`.

pub mod naming;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use crate::catalog::{
    ALL_VERBS, CustomConversion, Generation, NameRule, Resource, ScalePaths, SelectableField,
    Subresource,
};
use crate::printers::Column;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::jsonpath::JsonPath;
use apimachinery::names::compare_versions;
use apimachinery::schema::{self, Field, Fields, ListType, Ref, Shape, Str, Type};
use apimachinery::value::Value;

pub(crate) mod cel;
mod formats;
mod scalars;

/// Maximum schema depth. Values below it are neither pruned nor validated.
const MAX_SCHEMA_DEPTH: usize = 64;

fn owned(s: &str) -> Str {
    Cow::Owned(s.to_owned())
}

/// The verbs that discovery lists while a CRD is terminating. Updates still work, or finalizers
/// could not be removed.
const TERMINATING_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];

/// Returns a `Resource` for each served version of a CRD, under its accepted names. Empty if the
/// CRD is not served.
pub fn served_resources(crd: &Value) -> Vec<Resource> {
    if !naming::is_served(crd) {
        return Vec::new();
    }

    let spec = &crd["spec"];
    let names = &crd["status"]["acceptedNames"];
    let versions = spec["versions"].items();
    let storage = versions.iter().find(|v| v["storage"].as_bool() == Some(true));
    let storage = storage.map(|v| v["name"].text()).unwrap_or("");
    let served = versions.iter().filter(|v| v["served"].as_bool() == Some(true));

    let to_resource = |version| Resource {
        conversion: custom_conversion(crd, version),
        ..build_resource(spec, names, version, storage)
    };

    let mut resources: Vec<Resource> = served.map(to_resource).collect();
    if apimachinery::meta::deletion_timestamp(crd).is_some() {
        resources.iter_mut().for_each(|to_resource| {
            to_resource.verbs = TERMINATING_VERBS.iter().map(|v| Str::Borrowed(v)).collect()
        });
    }

    resources
}

/// Returns the `Resource` for the CRD's storage version, even if that version is not served.
pub fn storage_resource(crd: &Value) -> Option<Resource> {
    let spec = naming::is_served(crd).then(|| &crd["spec"])?;
    let version = spec["versions"].items().iter().find(|v| v["storage"].as_bool() == Some(true))?;
    let base =
        build_resource(spec, &crd["status"]["acceptedNames"], version, version["name"].text());
    Some(Resource { conversion: custom_conversion(crd, version), ..base })
}

/// Returns how to convert stored objects to `version`. `None` if the CRD has one version, has no
/// defaults and was never changed.
fn custom_conversion(crd: &Value, version: &Value) -> Option<Arc<CustomConversion>> {
    let generation = apimachinery::meta::generation(crd);
    let has_defaults = schema_has_defaults(&version["schema"]["openAPIV3Schema"]);
    if crd["spec"]["versions"].items().len() == 1 && generation <= 1 && !has_defaults {
        return None;
    }

    let crd_revision = apimachinery::meta::resource_version(crd).parse().unwrap_or(0);
    let id = format!("{}/{generation}/{}", apimachinery::meta::uid(crd), version["name"].text());
    let webhook = crd["spec"]["conversion"]["webhook"].clone();
    Some(Arc::new(CustomConversion { has_defaults, crd_revision, generation, id, webhook }))
}

/// Returns whether any node of the schema has a default.
fn schema_has_defaults(schema: &Value) -> bool {
    schema.has("default")
        || schema["properties"].members().any(|(_, property)| schema_has_defaults(property))
        || ["items", "additionalProperties"]
            .iter()
            .any(|key| schema.get(key).is_some_and(schema_has_defaults))
}

/// Warns about new finalizers that are not domain-qualified.
fn finalizer_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let mut known = vec!["orphan", "foregroundDeletion", "kubernetes"];
    known.extend(old.into_iter().flat_map(apimachinery::meta::finalizers));

    for name in
        apimachinery::meta::finalizers(new).filter(|f| !f.contains('/') && !known.contains(f))
    {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        out.push(format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid \
             accidental conflicts with other finalizer writers"
        ));
    }
}

fn build_resource(spec: &Value, names: &Value, version: &Value, storage: &str) -> Resource {
    let list = |key: &str| names[key].items().iter().map(|s| owned(s.text())).collect();
    let group = spec["group"].text();
    let plural = names["plural"].text();
    let kind = names["kind"].text();
    let has_status = version["subresources"].has("status");
    let scale = &version["subresources"]["scale"];
    let openapi = &version["schema"]["openAPIV3Schema"];

    Resource {
        group: owned(group),
        version: owned(version["name"].text()),
        kind: owned(kind),
        list_kind: owned(names["listKind"].text()),
        plural: owned(plural),
        singular: owned(names["singular"].text()),
        short_names: list("shortNames"),
        categories: list("categories"),
        namespaced: spec["scope"].text() == "Namespaced",
        verbs: ALL_VERBS.iter().map(|v| Str::Borrowed(v)).collect(),
        subresources: build_subresources(has_status, !scale.is_null(), kind),
        scale: (!scale.is_null()).then(|| ScalePaths {
            spec_replicas: owned(scale["specReplicasPath"].text()),
            status_replicas: owned(scale["statusReplicasPath"].text()),
            selector: owned(scale["labelSelectorPath"].text()),
        }),
        stored: true,
        storage_version: owned(storage),
        storage_group: owned(group),
        to_storage: None,
        from_storage: None,
        storage_prefix: owned(&format!("{group}/{plural}")),
        schema: Ref::from(root_type(kind, openapi)),
        selectable: selectable_fields(version, spec["scope"].text() == "Namespaced"),
        columns: printer_columns(version),
        cells: None,
        immutable: Vec::new(),
        // The name of a signer-linked ClusterTrustBundle starts with the signer name and a colon.
        name_rule: if plural == "clustertrustbundles" && group == "certificates.k8s.io" {
            NameRule::PathSegment
        } else {
            NameRule::Subdomain
        },
        generation: Generation::Spec,
        has_status_subresource: has_status,
        resets_status_on_create: true,
        on_create: None,
        on_update: None,
        create_on_update: false,
        update_requires_resource_version: true,
        defaults: None,
        validator: None,
        status_validator: None,
        warnings: Some(finalizer_warnings),
        deprecation: deprecation_warning(spec, version, kind),
        custom: true,
        conversion: None,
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
            let current = spec["versions"].items().iter().filter(|v| {
                v["served"].as_bool() == Some(true) && v["deprecated"].as_bool() != Some(true)
            });
            let best = current.map(|v| v["name"].text()).min_by(|a, b| compare_versions(a, b));
            let newer = best.filter(|best| compare_versions(best, name).is_lt());
            let advice =
                newer.map(|newer| format!("; use {group}/{newer} {kind}")).unwrap_or_default();

            owned(&format!("{group}/{name} {kind} is deprecated{advice}"))
        }
    }
}

fn build_subresources(status: bool, scale: bool, kind: &str) -> Vec<Subresource> {
    let verbs = || ["get", "patch", "update"].map(Str::Borrowed).to_vec();
    let mut out = Vec::new();
    if scale {
        out.push(Subresource {
            name: "scale".into(),
            group: "autoscaling".into(),
            version: "v1".into(),
            kind: "Scale".into(),
            verbs: verbs(),
        });
    }

    if status {
        let group = "".into();
        let version = "".into();
        out.push(Subresource {
            name: "status".into(),
            group,
            version,
            kind: owned(kind),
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
    let given = version["additionalPrinterColumns"].items();
    for c in given {
        let path = c["jsonPath"].text();
        let description = match c["description"].text() {
            "" => owned(&format!("Custom resource definition column (in JSONPath format): {path}")),
            text => owned(text),
        };

        out.push(Column {
            format: owned(c["format"].text()),
            description,
            priority: c["priority"].as_int().unwrap_or(0),
            path: JsonPath::parse(path).ok(),
            ..column(c["name"].text(), c["type"].text())
        });
    }

    if given.is_empty() {
        let path = JsonPath::parse(".metadata.creationTimestamp").ok();
        out.push(Column { path, ..column("Age", "date") });
    }

    out
}

const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// Builds the root type of a custom resource.
fn root_type(kind: &str, openapi: &Value) -> Type {
    let mut ty = object_type(kind, openapi, 0);
    add_meta_fields(&mut ty);
    ty.openapi = openapi.clone();
    ty
}

/// Adds the implicit `apiVersion`, `kind` and `metadata` fields.
fn add_meta_fields(ty: &mut Type) {
    let mut fields = ty.fields.to_vec();
    fields.retain(|f| !matches!(f.name.as_ref(), "apiVersion" | "kind" | "metadata"));

    for name in ["apiVersion", "kind"] {
        fields.push(Field::new(name.into(), Shape::String));
    }
    if let Some(meta) = schema::find_type("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta") {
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
            Value::Bool(true) => {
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

/// Validates a custom resource against its version's OpenAPI schema and CEL rules.
///
/// Values that are unchanged from `old` are exempt (validation ratcheting, KEP-4008).
pub fn validate_custom_resource(
    resource: &Resource,
    object: &Value,
    old: Option<&Value>,
    errs: &mut FieldErrors,
) {
    let schema = &resource.schema.openapi;
    for (name, property) in schema["properties"].members() {
        if let Some(v) = object.get(name)
            && !matches!(name, "apiVersion" | "kind")
        {
            validate_value(name, property, (v, old.and_then(|old| old.get(name))), errs, 0);
        }
    }

    for r in schema["required"].items() {
        if object.get(r.text()).is_none() {
            errs.required(r.text(), "");
        }
    }

    validate_combinators("", schema, object, errs, 0);
    validate_scale_replicas(resource, (object, old), errs);

    // CEL rules rely on types, size limits and required fields, so they run only if those checks
    // passed.
    if errs
        .iter()
        .all(|e| matches!(e.reason, FieldReason::Invalid(..) | FieldReason::Duplicate(..)))
    {
        cel::validate_rules("", schema, (object, old), errs);
    } else if cel::has_rules(schema) {
        let text = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                    complete validation";
        errs.invalid(NIL_PATH, Value::Null, text);
    }
}

/// Rejects non-nullable nulls left by a server-side apply to `subresource`. Other writes prune such
/// nulls.
pub fn validate_applied_nulls(
    resource: &Resource,
    object: &Value,
    subresource: &str,
) -> FieldErrors {
    let mut errs = FieldErrors::new();
    for (name, v) in object.members() {
        let is_written =
            !resource.has_status_subresource || (name == "status") == (subresource == "status");
        if is_written && name != "metadata" {
            validate_nulls(name, &resource.schema.openapi["properties"][name], v, &mut errs);
        }
    }

    errs
}

fn validate_nulls(path: &str, schema: &Value, value: &Value, errs: &mut FieldErrors) {
    if schema.is_null() {
        return;
    }
    if value.is_null() && !schema.has("default") && !matches_type(schema, value) {
        validate_value(path, schema, (value, None), errs, 0);
    }

    for (key, member) in value.members() {
        let schema = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        validate_nulls(&child_path(path, key), schema, member, errs);
    }

    for (i, item) in value.items().iter().enumerate() {
        validate_nulls(&format!("{path}[{i}]"), &schema["items"], item, errs);
    }
}

/// Checks that the replica counts behind the `scale` subresource are non-negative and fit in an
/// int32.
fn validate_scale_replicas(
    resource: &Resource,
    (object, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let Some(scale) = &resource.scale else { return };
    for field in [&scale.spec_replicas, &scale.status_replicas] {
        let path: Vec<&str> = field.split('.').skip(1).collect();
        let Some(v) = object.at(&path).filter(|v| !v.is_null()) else { continue };
        let in_range = v.as_int().is_some_and(|n| (0..=i64::from(i32::MAX)).contains(&n));

        if !in_range && old.and_then(|old| old.at(&path)) != Some(v) {
            let expected = if v.as_int() > Some(0) {
                "less than or equal to 2147483647"
            } else {
                "a non-negative integer"
            };
            errs.invalid(field, v.clone(), format!("should be {expected}"));
        }
    }
}

fn is_embedded(schema: &Value) -> bool {
    schema["x-kubernetes-embedded-resource"].as_bool() == Some(true)
}

fn json_type_name(value: &Value) -> &'static str {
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

fn matches_type(schema: &Value, value: &Value) -> bool {
    let want = schema["type"].text();
    let is_integer = value.as_float().is_some_and(|f| f.fract() == 0.0);
    match value {
        Value::Null if schema["nullable"].as_bool() == Some(true) => true,
        _ if schema["x-kubernetes-int-or-string"].as_bool() == Some(true) => {
            is_integer || matches!(value, Value::Str(_))
        }
        Value::Int(_) | Value::Float(_) => {
            matches!(want, "" | "number") || (want == "integer" && is_integer)
        }
        _ => want.is_empty() || want == json_type_name(value),
    }
}

/// Joins `path` and `key` with a dot. The root path is empty.
fn child_path(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// A new value and, on update, its old value.
type ValueAndOld<'a> = (&'a Value, Option<&'a Value>);

/// Validates one value against a schema. Validation continues after a type error, so that all
/// errors are reported.
pub(crate) fn validate_value(
    path: &str,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    if depth > MAX_SCHEMA_DEPTH || errs.is_full() || old == Some(value) {
        return;
    }

    if !matches_type(schema, value) {
        let got = json_type_name(value);
        let want = if schema["x-kubernetes-int-or-string"].as_bool() == Some(true) {
            "integer,string"
        } else {
            schema["type"].text()
        };

        let text = format!("{path} in body must be of type {want}: \"{got}\"");
        errs.push(path, FieldReason::TypeInvalid(Value::from(got), text));

        if matches!(value, Value::Float(_)) && want == "integer" {
            let text = format!("Checked value must be of type integer (default format) in {path}");
            errs.invalid(NIL_PATH, "", text);
        }
    }

    let allowed = schema["enum"].items();

    // Compare numerically: 2.0 equals 2.
    let is_same =
        |k: &Value| k == value || matches!(value, Value::Float(f) if k.as_float() == Some(*f));
    if !allowed.is_empty() && !allowed.iter().any(is_same) {
        let supported =
            allowed.iter().map(|k| k.as_str().map_or_else(|| k.to_string(), str::to_owned));
        errs.push(path, FieldReason::NotSupported(value.clone(), supported.collect()));
    }

    match value {
        Value::Str(text) => scalars::validate_string(path, schema, text, errs),
        Value::Int(_) | Value::Float(_) => scalars::validate_number(path, schema, value, errs),
        Value::Array(items) => validate_list(path, schema, (items, old), errs, depth),
        Value::Object(_) | Value::Raw(_) => {
            validate_object(path, schema, (value, old), errs, depth)
        }
        Value::Null => return,
        Value::Bool(_) => {}
    }

    validate_combinators(path, schema, value, errs, depth);
}

/// The field path of errors for which upstream reports none.
const NIL_PATH: &str = "<nil>";

fn validate_list(
    path: &str,
    schema: &Value,
    (items, old): (&[Value], Option<&Value>),
    errs: &mut FieldErrors,
    depth: usize,
) {
    let n = i64::try_from(items.len()).unwrap_or(i64::MAX);
    if let Some(max) = schema["maxItems"].as_int()
        && n > max
    {
        errs.too_many(path, items.len(), usize::try_from(max).unwrap_or(0));
    }

    if let Some(min) = schema["minItems"].as_int()
        && n < min
    {
        let text = format!("{path} in body should have at least {min} items");
        errs.invalid(path, n, text);
    }

    // Correlate old and new items by their list map keys, for ratcheting.
    let keys = schema["x-kubernetes-list-map-keys"].items();
    let key = |v: &Value| keys.iter().map(|k| v[k.text()].to_string()).collect::<Vec<_>>();
    let old_items = old.filter(|_| !keys.is_empty()).into_iter().flat_map(Value::items);
    let old_items: BTreeMap<_, _> = old_items.rev().map(|v| (key(v), v)).collect();

    for (i, v) in items.iter().enumerate() {
        let old_item = old_items.get(&key(v)).copied();
        validate_value(&format!("{path}[{i}]"), &schema["items"], (v, old_item), errs, depth + 1);
    }

    let identity = |v: &Value| match schema["x-kubernetes-list-type"].text() {
        "set" => Some(v.clone()),
        "map" => {
            Some(Value::Object(keys.iter().map(|k| (k.text(), v[k.text()].clone())).collect()))
        }
        _ => None,
    };

    let mut seen = BTreeSet::new();
    for (i, v) in items.iter().enumerate() {
        let Some(id) = identity(v) else { return };
        if !seen.insert(id.to_string()) && !errs.is_full() {
            errs.duplicate(format!("{path}[{i}]"), id);
        }
    }
}

fn validate_object(
    path: &str,
    schema: &Value,
    (value, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    for r in schema["required"].items() {
        if value.get(r.text()).is_none() {
            errs.required(child_path(path, r.text()), "");
        }
    }

    if is_embedded(schema) {
        let prefix = child_path(path, "");
        crate::validation::meta::validate_embedded_resource(&prefix, value, errs);
    }

    let n = i64::try_from(value.members().count()).unwrap_or(i64::MAX);
    if let Some(max) = schema["maxProperties"].as_int()
        && n > max
    {
        let count = usize::try_from(n).unwrap_or(0);
        errs.too_many(path, count, usize::try_from(max).unwrap_or(0));
    }

    if let Some(min) = schema["minProperties"].as_int()
        && n < min
    {
        errs.invalid(path, n, format!("{path} in body should have at least {min} properties"));
    }

    let additional = &schema["additionalProperties"];
    for (key, child) in value.members() {
        let member_path = child_path(path, key);
        let child = (child, old.and_then(|old| old.get(key)));
        match schema["properties"].get(key) {
            Some(p) => validate_value(&member_path, p, child, errs, depth + 1),
            None if additional.as_object().is_some() => {
                validate_value(&member_path, additional, child, errs, depth + 1)
            }
            None => {}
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
    let best = |list: &[Value], results: Vec<FieldErrors>| {
        let best = list
            .iter()
            .zip(results)
            .min_by_key(|(schema, _)| std::cmp::Reverse(coverage(schema, value, depth)));
        best.map(|(_, results)| results).unwrap_or_default()
    };

    let any_of = schema["anyOf"].items();
    let results = try_each(any_of);
    if !any_of.is_empty() && !results.iter().any(FieldErrors::is_empty) {
        errs.invalid(NIL_PATH, "", format!("\"{path}\" must validate at least one schema (anyOf)"));
        errs.extend(best(any_of, results));
    }

    let one_of = schema["oneOf"].items();
    let results = try_each(one_of);
    let valid_count = results.iter().filter(|errs| errs.is_empty()).count();

    if !one_of.is_empty() && valid_count != 1 {
        let found = match valid_count {
            0 => "Found none valid".to_owned(),
            n => format!("Found {n} valid alternatives"),
        };

        let text = format!("\"{path}\" must validate one and only one schema (oneOf). {found}");
        errs.invalid(NIL_PATH, "", text);

        if valid_count == 0 {
            errs.extend(best(one_of, results));
        }
    }

    let all_of = try_each(schema["allOf"].items());
    let valid_count = all_of.iter().filter(|errs| errs.is_empty()).count();
    if valid_count != all_of.len() {
        let none = if valid_count == 0 { ". None validated" } else { "" };
        let text = format!("\"{path}\" must validate all the schemas (allOf){none}");
        errs.invalid(NIL_PATH, "", text);
    }

    all_of.into_iter().for_each(|found| errs.extend(found));
    if schema.has("not") && try_schema(&schema["not"]).is_empty() {
        errs.invalid(NIL_PATH, "", format!("\"{path}\" must not validate the schema (not)"));
    }
}

/// Counts the nodes of a value that a schema describes.
fn coverage(schema: &Value, value: &Value, depth: usize) -> usize {
    if depth > MAX_SCHEMA_DEPTH {
        return 0;
    }

    let fields =
        value.members().filter_map(|(key, value)| Some((schema["properties"].get(key)?, value)));
    let items =
        value.items().iter().filter(|_| schema.has("items")).map(|value| (&schema["items"], value));

    1 + fields.chain(items).map(|(schema, value)| coverage(schema, value, depth + 1)).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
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
                validate_value("", &schema, (&Value::Float(number), None), &mut errs, 0);
                assert_eq!(errs.is_empty(), valid, "{schema}");
            }
        }
    }

    #[test]
    fn combinators_report_best_matching_alternative() {
        let cases = [
            (json!({"anyOf": [{"required": ["a"]}, {"required": ["b"]}]}), vec!["<nil>", "a"]),
            (json!({"oneOf": [{"required": ["c"]}, {"required": ["c", "d"]}]}), vec!["<nil>"]),
            (json!({"allOf": [{"required": ["a"]}, {"required": ["c"]}]}), vec!["<nil>", "a"]),
            (json!({"not": {"required": ["c"]}}), vec!["<nil>"]),
            (json!({"properties": {"c": {"type": "string", "enum": ["x"]}}}), vec!["c", "c"]),
        ];

        for (schema, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_value("", &schema, (&json!({"c": 1, "d": 2}), None), &mut errs, 0);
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
                "spec.a: Required value",
                "spec.n: Invalid value: \"string\": spec.n in body must be of type integer: \"string\"",
            ]
        );
    }
}
