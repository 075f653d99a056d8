//! Turns a CustomResourceDefinition into catalogue rows and validates custom objects by its schema.

pub mod naming;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use crate::catalog::{
    ALL_VERBS, Form, Generation, NameRule, Resource, ScalePaths, SelectableField, Subresource,
};
use crate::printers::Column;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::jsonpath::Path;
use apimachinery::names::compare_versions;
use apimachinery::schema::{self, Field, Fields, ListType, Ref, Shape, Str, Type};
use apimachinery::value::Value;

pub(crate) mod cel;
mod formats;
mod scalars;

/// Schemas nested deeper are cut off: what lies below is kept as it is.
const SCHEMA_DEPTH_MAX: usize = 64;

fn owned(s: &str) -> Str {
    Cow::Owned(s.to_owned())
}

/// What discovery offers of objects whose definition is being deleted. They can be changed as well, or no finalizer could go.
const LAST_VERBS: &[&str] = &["delete", "deletecollection", "get", "list", "watch"];

/// Rows for the served versions of a definition that was granted names, with those names.
pub fn resources(crd: &Value) -> Vec<Resource> {
    if !naming::is_served(crd) {
        return Vec::new();
    }
    let spec = &crd["spec"];
    let names = &crd["status"]["acceptedNames"];
    let versions = spec["versions"].items();
    let storage = versions.iter().find(|v| v["storage"].as_bool() == Some(true));
    let storage = storage.map(|v| v["name"].text()).unwrap_or("");
    let served = versions.iter().filter(|v| v["served"].as_bool() == Some(true));
    let row =
        |version| Resource { form: form(crd, version), ..resource(spec, names, version, storage) };
    let mut rows: Vec<Resource> = served.map(row).collect();
    if apimachinery::meta::deletion_timestamp(crd).is_some() {
        rows.iter_mut()
            .for_each(|row| row.verbs = LAST_VERBS.iter().map(|v| Str::Borrowed(v)).collect());
    }
    rows
}

/// The row of the version that objects are stored in, served or not.
pub fn stored(crd: &Value) -> Option<Resource> {
    let spec = naming::is_served(crd).then(|| &crd["spec"])?;
    let version = spec["versions"].items().iter().find(|v| v["storage"].as_bool() == Some(true))?;
    let row = resource(spec, &crd["status"]["acceptedNames"], version, version["name"].text());
    Some(Resource { form: form(crd, version), ..row })
}

/// How objects are shown in a version; `None` where there is but one, without defaults and never changed.
fn form(crd: &Value, version: &Value) -> Option<Arc<Form>> {
    let generation = apimachinery::meta::generation(crd);
    let fills = fills(&version["schema"]["openAPIV3Schema"]);
    if crd["spec"]["versions"].items().len() == 1 && generation <= 1 && !fills {
        return None;
    }
    let since = apimachinery::meta::resource_version(crd).parse().unwrap_or(0);
    let id = format!("{}/{generation}/{}", apimachinery::meta::uid(crd), version["name"].text());
    let webhook = crd["spec"]["conversion"]["webhook"].clone();
    Some(Arc::new(Form { fills, since, generation, id, webhook }))
}

/// Whether a schema has defaults anywhere.
fn fills(s: &Value) -> bool {
    s.has("default")
        || s["properties"].members().any(|(_, property)| fills(property))
        || ["items", "additionalProperties"].iter().any(|key| s.get(key).is_some_and(fills))
}

/// Finalizers that another writer could mean something else by.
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

fn resource(spec: &Value, names: &Value, version: &Value, storage: &str) -> Resource {
    let list = |key: &str| names[key].items().iter().map(|s| owned(s.text())).collect();
    let (group, plural) = (spec["group"].text(), names["plural"].text());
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
        subresources: subresources(has_status, !scale.is_null(), kind),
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
        selectable: selectable(version, spec["scope"].text() == "Namespaced"),
        columns: columns(version),
        cells: None,
        immutable: Vec::new(),
        // What a signer's bundles are called begins with its name and a colon.
        name_rule: if plural == "clustertrustbundles" && group == "certificates.k8s.io" {
            NameRule::PathSegment
        } else {
            NameRule::Subdomain
        },
        generation: Generation::Spec,
        status_reset: has_status,
        resets_status_on_create: true,
        on_create: None,
        on_update: None,
        create_on_update: false,
        update_needs_version: true,
        defaults: None,
        rules: None,
        status_rules: None,
        warnings: Some(finalizer_warnings),
        deprecation: deprecation(spec, version, kind),
        custom: true,
        form: None,
        blank: OnceLock::default(),
    }
}

/// What clients of a deprecated version are told.
fn deprecation(spec: &Value, version: &Value, kind: &str) -> Str {
    if version["deprecated"].as_bool() != Some(true) {
        return "".into();
    }
    match version["deprecationWarning"].as_str() {
        Some(text) => owned(text),
        None => {
            let (group, name) = (spec["group"].text(), version["name"].text());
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

fn subresources(status: bool, scale: bool, kind: &str) -> Vec<Subresource> {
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
        let (group, version) = ("".into(), "".into());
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

fn selectable(version: &Value, namespaced: bool) -> Vec<SelectableField> {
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

fn columns(version: &Value) -> Vec<Column> {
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
            path: Path::parse(path).ok(),
            ..column(c["name"].text(), c["type"].text())
        });
    }
    if given.is_empty() {
        let path = Path::parse(".metadata.creationTimestamp").ok();
        out.push(Column { path, ..column("Age", "date") });
    }
    out
}

const FREE: &str = "x-kubernetes-preserve-unknown-fields";

/// The type of a whole custom object.
fn root_type(kind: &str, openapi: &Value) -> Type {
    let mut ty = object_type(kind, openapi, 0);
    add_identity(&mut ty);
    ty.openapi = openapi.clone();
    ty
}

/// `apiVersion`, `kind` and `metadata`, which every object has.
fn add_identity(ty: &mut Type) {
    let mut fields = ty.fields.to_vec();
    fields.retain(|f| !matches!(f.name.as_ref(), "apiVersion" | "kind" | "metadata"));
    for name in ["apiVersion", "kind"] {
        fields.push(Field::new(name.into(), Shape::String));
    }
    if let Some(meta) = schema::find("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta") {
        fields.push(Field::new("metadata".into(), Shape::Object(Ref::Static(meta))));
    }
    ty.fields = Fields::of(fields);
}

fn object_type(name: &str, s: &Value, depth: usize) -> Type {
    let fields = s["properties"].members().map(|(k, p)| field(k, p, depth + 1)).collect();
    let mut ty = Type {
        name: owned(name),
        fields: Fields::of(fields),
        preserve_unknown: s[FREE].as_bool() == Some(true),
        embedded: is_embedded(s),
        atomic: s["x-kubernetes-map-type"].text() == "atomic",
        gvk: None,
        custom: true,
        openapi: Value::Null,
    };
    if ty.embedded {
        add_identity(&mut ty);
    }
    ty
}

fn field(name: &str, s: &Value, depth: usize) -> Field {
    let mut f = Field::new(owned(name), shape(name, s, depth));
    f.pointer = true;
    f.nullable = s["nullable"].as_bool() == Some(true);
    f.atomic = s["x-kubernetes-map-type"].text() == "atomic";
    f.list = match s["x-kubernetes-list-type"].text() {
        "set" => ListType::Set,
        "map" => {
            let keys = s["x-kubernetes-list-map-keys"].items().iter();
            ListType::Map(Cow::Owned(keys.map(|k| owned(k.text())).collect()))
        }
        _ => ListType::Atomic,
    };
    if let Some(default) = s.get("default") {
        f.default = Cow::Owned(default.to_string());
    }
    f
}

fn shape(name: &str, s: &Value, depth: usize) -> Shape {
    if depth > SCHEMA_DEPTH_MAX {
        return Shape::Json;
    }
    if s["x-kubernetes-int-or-string"].as_bool() == Some(true) {
        return Shape::IntOrString;
    }
    match s["type"].text() {
        "string" => Shape::String,
        "integer" => Shape::Int64,
        "number" => Shape::Number,
        "boolean" => Shape::Bool,
        "array" => Shape::List(Ref::from(field("", &items(s), depth + 1))),
        "object" => match &s["additionalProperties"] {
            v @ Value::Object(_) => Shape::Map(Ref::from(field("", v, depth + 1))),
            Value::Bool(true) => {
                let mut free = object_type(name, s, depth);
                free.preserve_unknown = true;
                Shape::Object(Ref::from(free))
            }
            _ => Shape::Object(Ref::from(object_type(name, s, depth))),
        },
        _ if s[FREE].as_bool() == Some(true) => {
            Shape::Object(Ref::from(object_type(name, s, depth)))
        }
        _ => Shape::Json,
    }
}

/// The schema of a list's items, which keep unknown fields if the list does.
pub(crate) fn items(list: &Value) -> Cow<'_, Value> {
    let mut items = Cow::Borrowed(&list["items"]);
    if list[FREE].as_bool() == Some(true) {
        items.to_mut().set(FREE, true);
    }
    items
}

/// Checks a custom object against its version's OpenAPI schema. What was there before may stay as it is.
pub fn validate(resource: &Resource, object: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let s = &resource.schema.openapi;
    for (name, property) in s["properties"].members() {
        if let Some(v) = object.get(name)
            && !matches!(name, "apiVersion" | "kind")
        {
            check(name, property, (v, old.and_then(|old| old.get(name))), errs, 0);
        }
    }
    for r in s["required"].items() {
        if object.get(r.text()).is_none() {
            errs.required(r.text(), "");
        }
    }
    check_logic("", s, object, errs, 0);
    check_counts(resource, (object, old), errs);
    // Expressions rely on types, sizes and what is required, but on nothing else.
    if errs
        .iter()
        .all(|e| matches!(e.reason, FieldReason::Invalid(..) | FieldReason::Duplicate(..)))
    {
        cel::check("", s, (object, old), errs);
    } else if cel::any(s) {
        let text = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                    complete validation";
        errs.invalid(NOWHERE, Value::Null, text);
    }
}

/// The nulls that a server-side apply to `subresource` must not leave in a custom object. Other writes have theirs pruned.
pub fn applied_nulls(resource: &Resource, object: &Value, subresource: &str) -> FieldErrors {
    let mut errs = FieldErrors::new();
    for (name, v) in object.members() {
        let is_written = !resource.status_reset || (name == "status") == (subresource == "status");
        if is_written && name != "metadata" {
            check_nulls(name, &resource.schema.openapi["properties"][name], v, &mut errs);
        }
    }
    errs
}

fn check_nulls(path: &str, s: &Value, v: &Value, errs: &mut FieldErrors) {
    if s.is_null() {
        return;
    }
    if v.is_null() && !s.has("default") && !type_fits(s, v) {
        check(path, s, (v, None), errs, 0);
    }
    for (key, member) in v.members() {
        let s = s["properties"].get(key).unwrap_or(&s["additionalProperties"]);
        check_nulls(&below(path, key), s, member, errs);
    }
    for (i, item) in v.items().iter().enumerate() {
        check_nulls(&format!("{path}[{i}]"), &s["items"], item, errs);
    }
}

/// The fields behind `scale` hold what a `Scale` can.
fn check_counts(resource: &Resource, (object, old): Change<'_>, errs: &mut FieldErrors) {
    let Some(scale) = &resource.scale else { return };
    for field in [&scale.spec_replicas, &scale.status_replicas] {
        let path: Vec<&str> = field.split('.').skip(1).collect();
        let Some(v) = object.at(&path).filter(|v| !v.is_null()) else { continue };
        let fits = v.as_int().is_some_and(|n| (0..=i64::from(i32::MAX)).contains(&n));
        if !fits && old.and_then(|old| old.at(&path)) != Some(v) {
            let wanted = if v.as_int() > Some(0) {
                "less than or equal to 2147483647"
            } else {
                "a non-negative integer"
            };
            errs.invalid(field, v.clone(), format!("should be {wanted}"));
        }
    }
}

fn is_embedded(s: &Value) -> bool {
    s["x-kubernetes-embedded-resource"].as_bool() == Some(true)
}

fn type_of(v: &Value) -> &'static str {
    match v {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Int(_) => "integer",
        Value::Float(_) => "number",
        Value::Str(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) | Value::Unread(_) => "object",
    }
}

fn type_fits(s: &Value, v: &Value) -> bool {
    let want = s["type"].text();
    let is_whole = v.as_float().is_some_and(|f| f.fract() == 0.0);
    match v {
        Value::Null if s["nullable"].as_bool() == Some(true) => true,
        _ if s["x-kubernetes-int-or-string"].as_bool() == Some(true) => {
            is_whole || matches!(v, Value::Str(_))
        }
        Value::Int(_) | Value::Float(_) => {
            matches!(want, "" | "number") || (want == "integer" && is_whole)
        }
        _ => want.is_empty() || want == type_of(v),
    }
}

/// The fields of an object below `path`, which is empty for a value by itself.
fn below(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// A value, and what it was.
type Change<'a> = (&'a Value, Option<&'a Value>);

/// Checks one value against a schema. All that can be said of it is said, even if its type is wrong.
pub(crate) fn check(
    path: &str,
    s: &Value,
    (v, old): Change<'_>,
    errs: &mut FieldErrors,
    depth: usize,
) {
    if depth > SCHEMA_DEPTH_MAX || errs.is_full() || old == Some(v) {
        return;
    }
    if !type_fits(s, v) {
        let got = type_of(v);
        let want = if s["x-kubernetes-int-or-string"].as_bool() == Some(true) {
            "integer,string"
        } else {
            s["type"].text()
        };
        let text = format!("{path} in body must be of type {want}: \"{got}\"");
        errs.push(path, FieldReason::TypeInvalid(Value::from(got), text));
        if matches!(v, Value::Float(_)) && want == "integer" {
            let text = format!("Checked value must be of type integer (default format) in {path}");
            errs.invalid(NOWHERE, "", text);
        }
    }
    let known = s["enum"].items();
    // 2.0 is 2.
    let is_same = |k: &Value| k == v || matches!(v, Value::Float(f) if k.as_float() == Some(*f));
    if !known.is_empty() && !known.iter().any(is_same) {
        let words = known.iter().map(|k| k.as_str().map_or_else(|| k.to_string(), str::to_owned));
        errs.push(path, FieldReason::NotSupported(v.clone(), words.collect()));
    }
    match v {
        Value::Str(text) => scalars::check_string(path, s, text, errs),
        Value::Int(_) | Value::Float(_) => scalars::check_number(path, s, v, errs),
        Value::Array(items) => check_list(path, s, (items, old), errs, depth),
        Value::Object(_) | Value::Unread(_) => check_object(path, s, (v, old), errs, depth),
        Value::Null => return,
        Value::Bool(_) => {}
    }
    check_logic(path, s, v, errs, depth);
}

/// The field of errors that upstream gives none.
const NOWHERE: &str = "<nil>";

fn check_list(
    path: &str,
    s: &Value,
    (items, old): (&[Value], Option<&Value>),
    errs: &mut FieldErrors,
    depth: usize,
) {
    let n = i64::try_from(items.len()).unwrap_or(i64::MAX);
    if let Some(max) = s["maxItems"].as_int()
        && n > max
    {
        errs.too_many(path, items.len(), usize::try_from(max).unwrap_or(0));
    }
    if let Some(min) = s["minItems"].as_int()
        && n < min
    {
        let text = format!("{path} in body should have at least {min} items");
        errs.invalid(path, n, text);
    }
    let keys = s["x-kubernetes-list-map-keys"].items();
    let key = |v: &Value| keys.iter().map(|k| v[k.text()].to_string()).collect::<Vec<_>>();
    let earlier = old.filter(|_| !keys.is_empty()).into_iter().flat_map(Value::items);
    let earlier: BTreeMap<_, _> = earlier.rev().map(|v| (key(v), v)).collect();
    for (i, v) in items.iter().enumerate() {
        let was = earlier.get(&key(v)).copied();
        check(&format!("{path}[{i}]"), &s["items"], (v, was), errs, depth + 1);
    }
    let identity = |v: &Value| match s["x-kubernetes-list-type"].text() {
        "set" => Some(v.clone()),
        "map" => {
            Some(Value::Object(keys.iter().map(|k| (k.text(), v[k.text()].clone())).collect()))
        }
        _ => None,
    };
    let mut before = BTreeSet::new();
    for (i, v) in items.iter().enumerate() {
        let Some(id) = identity(v) else { return };
        if !before.insert(id.to_string()) && !errs.is_full() {
            errs.duplicate(format!("{path}[{i}]"), id);
        }
    }
}

fn check_object(path: &str, s: &Value, (v, old): Change<'_>, errs: &mut FieldErrors, depth: usize) {
    for r in s["required"].items() {
        if v.get(r.text()).is_none() {
            errs.required(below(path, r.text()), "");
        }
    }
    if is_embedded(s) {
        let prefix = below(path, "");
        crate::validation::meta::embedded(&prefix, v, errs);
    }
    let n = i64::try_from(v.members().count()).unwrap_or(i64::MAX);
    if let Some(max) = s["maxProperties"].as_int()
        && n > max
    {
        let count = usize::try_from(n).unwrap_or(0);
        errs.too_many(path, count, usize::try_from(max).unwrap_or(0));
    }
    if let Some(min) = s["minProperties"].as_int()
        && n < min
    {
        errs.invalid(path, n, format!("{path} in body should have at least {min} properties"));
    }
    let rest = &s["additionalProperties"];
    for (key, child) in v.members() {
        let at = below(path, key);
        let child = (child, old.and_then(|old| old.get(key)));
        match s["properties"].get(key) {
            Some(p) => check(&at, p, child, errs, depth + 1),
            None if rest.as_object().is_some() => check(&at, rest, child, errs, depth + 1),
            None => {}
        }
    }
}

/// Conditions that are schemas themselves. Of several that fail, the one that saw most of the value tells why.
fn check_logic(path: &str, s: &Value, v: &Value, errs: &mut FieldErrors, depth: usize) {
    let tried = |s: &Value| {
        let mut inner = FieldErrors::new();
        check(path, s, (v, None), &mut inner, depth + 1);
        inner
    };
    let each = |list: &[Value]| list.iter().map(tried).collect::<Vec<_>>();
    let best = |list: &[Value], said: Vec<FieldErrors>| {
        let best =
            list.iter().zip(said).min_by_key(|(s, _)| std::cmp::Reverse(matches(s, v, depth)));
        best.map(|(_, said)| said).unwrap_or_default()
    };
    let any = s["anyOf"].items();
    let said = each(any);
    if !any.is_empty() && !said.iter().any(FieldErrors::is_empty) {
        errs.invalid(NOWHERE, "", format!("\"{path}\" must validate at least one schema (anyOf)"));
        errs.extend(best(any, said));
    }
    let one = s["oneOf"].items();
    let said = each(one);
    let good = said.iter().filter(|errs| errs.is_empty()).count();
    if !one.is_empty() && good != 1 {
        let found = match good {
            0 => "Found none valid".to_owned(),
            n => format!("Found {n} valid alternatives"),
        };
        let text = format!("\"{path}\" must validate one and only one schema (oneOf). {found}");
        errs.invalid(NOWHERE, "", text);
        if good == 0 {
            errs.extend(best(one, said));
        }
    }
    let all = each(s["allOf"].items());
    let good = all.iter().filter(|errs| errs.is_empty()).count();
    if good != all.len() {
        let none = if good == 0 { ". None validated" } else { "" };
        let text = format!("\"{path}\" must validate all the schemas (allOf){none}");
        errs.invalid(NOWHERE, "", text);
    }
    all.into_iter().for_each(|found| errs.extend(found));
    if s.has("not") && tried(&s["not"]).is_empty() {
        errs.invalid(NOWHERE, "", format!("\"{path}\" must not validate the schema (not)"));
    }
}

/// How much of a value a schema speaks about.
fn matches(s: &Value, v: &Value, depth: usize) -> usize {
    if depth > SCHEMA_DEPTH_MAX {
        return 0;
    }
    let fields = v.members().filter_map(|(key, v)| Some((s["properties"].get(key)?, v)));
    let items = v.items().iter().filter(|_| s.has("items")).map(|v| (&s["items"], v));
    1 + fields.chain(items).map(|(s, v)| matches(s, v, depth + 1)).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    fn thing() -> Resource {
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
        resources(&naming::settled(&crd, &[], now).unwrap()).remove(0)
    }

    #[test]
    fn custom_objects_are_pruned_defaulted_and_checked() {
        let r = thing();
        let body = br#"{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t"},"spec":{"a":"y","zzz":1}}"#;
        let d = apimachinery::codec::json::decode(body, &r.schema).unwrap();
        assert_eq!(d.strict, ["unknown field \"spec.zzz\""]);
        let mut v = d.value;
        crate::defaults::apply(&mut v, &r);
        assert_eq!(v["spec"], json!({"a": "y", "n": 3}));
        let mut errs = FieldErrors::new();
        validate(&r, &v, None, &mut errs);
        let text: Vec<String> =
            errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect();
        assert_eq!(text, ["spec.a: Invalid value: \"y\": spec.a in body should match '^x'"]);
    }

    #[test]
    fn a_whole_number_may_be_written_with_a_point() {
        for schema in [json!({"x-kubernetes-int-or-string": true}), json!({"enum": [2]})] {
            for (number, fits) in [(2.0, true), (2.5, false)] {
                let mut errs = FieldErrors::new();
                check("", &schema, (&Value::Float(number), None), &mut errs, 0);
                assert_eq!(errs.is_empty(), fits, "{schema}");
            }
        }
    }

    #[test]
    fn of_conditions_the_one_that_fits_best_is_explained() {
        let cases = [
            (json!({"anyOf": [{"required": ["a"]}, {"required": ["b"]}]}), vec!["<nil>", "a"]),
            (json!({"oneOf": [{"required": ["c"]}, {"required": ["c", "d"]}]}), vec!["<nil>"]),
            (json!({"allOf": [{"required": ["a"]}, {"required": ["c"]}]}), vec!["<nil>", "a"]),
            (json!({"not": {"required": ["c"]}}), vec!["<nil>"]),
            (json!({"properties": {"c": {"type": "string", "enum": ["x"]}}}), vec!["c", "c"]),
        ];
        for (schema, wanted) in cases {
            let mut errs = FieldErrors::new();
            check("", &schema, (&json!({"c": 1, "d": 2}), None), &mut errs, 0);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{schema}");
        }
    }

    #[test]
    fn a_deprecated_version_points_to_a_newer_one() {
        let spec = json!({"group": "g", "versions": [{"name": "v1", "served": true}]});
        let told = |name: &str| deprecation(&spec, &json!({"name": name, "deprecated": true}), "K");
        assert_eq!(told("v1beta1"), "g/v1beta1 K is deprecated; use g/v1 K");
        assert_eq!(told("v2"), "g/v2 K is deprecated");
    }

    #[test]
    fn wrong_types_are_named() {
        let mut errs = FieldErrors::new();
        let wrong = json!({"spec": {"n": "x"}});
        validate(&thing(), &wrong, Some(&wrong), &mut errs);
        assert!(errs.is_empty(), "what was there may stay");
        validate(&thing(), &wrong, None, &mut errs);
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
