//! Validation: of metadata for all kinds, and one function per kind in the modules below.
//!
//! All errors of an object are gathered; texts are those clients know.

pub mod admissionregistration;
pub mod apiextensions;
pub mod apps;
pub mod authorization;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod core;
pub mod events;
pub mod flowcontrol;
mod ip;
pub mod meta;
pub mod networking;
pub mod other_groups;
pub mod rbac;
pub mod resource;
pub mod storage;

pub use core::affinity::node_affinity;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::catalog::Resource;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

/// The path of a field. It is put together when something is wrong with the field, which is rare.
pub type At<'a> = fmt::Arguments<'a>;

/// What changing an immutable field is told.
pub const IMMUTABLE: &str = "field is immutable";

/// Checks a new object (with defaults).
pub fn validate_create(resource: &Resource, new: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    meta::validate(resource, new, &mut errs);
    if let Some(f) = resource.rules {
        f(new, None, &mut errs);
    }
    if resource.custom {
        crate::apiextensions::validate(resource, new, None, &mut errs);
    }
    errs
}

/// Checks an update of the main resource.
pub fn validate_update(resource: &Resource, new: &Value, old: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    let metadata = |errs: &mut FieldErrors| {
        meta::validate(resource, new, errs);
        meta::validate_update(new, old, errs);
    };
    metadata(&mut errs);
    if !errs.is_empty() {
        // Once for all kinds and once by the kind itself, as upstream reports them.
        metadata(&mut errs);
    }
    immutable_fields(resource, new, old, &mut errs);
    if let Some(f) = resource.rules {
        f(new, Some(old), &mut errs);
    }
    if resource.custom {
        crate::apiextensions::validate(resource, new, Some(old), &mut errs);
    }
    errs
}

/// Checks an update through the status subresource.
pub fn validate_status_update(resource: &Resource, new: &Value, old: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    for _ in 0..2 {
        meta::validate(resource, new, &mut errs);
        meta::validate_update(new, old, &mut errs);
    }
    if let Some(f) = resource.status_rules {
        f(new, Some(old), &mut errs);
    }
    if resource.custom {
        crate::apiextensions::validate(resource, new, Some(old), &mut errs);
    }
    errs
}

/// Warnings about an object that is written.
pub fn warnings(resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut out: Vec<String> = Vec::new();
    if let Some(f) = resource.warnings {
        f(new, old, &mut out);
    }
    out
}

fn immutable_fields(resource: &Resource, new: &Value, old: &Value, errs: &mut FieldErrors) {
    for path in &resource.immutable {
        let keys: Vec<&str> = path.split('.').collect();
        let (a, b) = (new.at(&keys), old.at(&keys));
        if a != b {
            errs.invalid(path.as_ref(), a.cloned().unwrap_or_default(), IMMUTABLE);
        }
    }
}

/// A value as upstream shows those that it keeps in its own structs: with the names of their fields.
pub(crate) fn internal(v: &Value) -> Value {
    match v.opened() {
        Value::Array(items) => Value::Array(items.iter().map(internal).collect()),
        Value::Object(map) => {
            let mut out = apimachinery::value::Map::with_capacity(map.len());
            for (key, value) in map.iter() {
                let (first, rest) = key.split_at(key.chars().next().map_or(0, char::len_utf8));
                out.insert(format!("{}{rest}", first.to_uppercase()), internal(value));
            }
            Value::Object(out)
        }
        other => other.clone(),
    }
}

/// What changed between two values, for messages: the lines between their common beginning and end.
pub(crate) fn difference(old: &Value, new: &Value) -> String {
    let lines = |v: &Value| -> Vec<String> {
        let mut out = Vec::new();
        leaves(v, String::new(), &mut out);
        out
    };
    let (a, b) = (lines(old), lines(new));
    let start = a.iter().zip(&b).take_while(|(x, y)| x == y).count();
    let (a, b) = (&a[start..], &b[start..]);
    let end = a.iter().rev().zip(b.iter().rev()).take_while(|(x, y)| x == y).count();
    let (a, b) = (&a[..a.len() - end], &b[..b.len() - end]);
    let mut out = format!("\n@@ -{0},{1} +{0},{2} @@", start + 1, a.len(), b.len());
    for (sign, lines) in [('-', a), ('+', b)] {
        for line in lines {
            out.push_str(&format!("\n{sign}{line}"));
        }
    }
    out
}

fn leaves(v: &Value, path: String, out: &mut Vec<String>) {
    match v.opened() {
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, inner)| leaves(inner, format!("{path}.{key}"), out));
        }
        Value::Array(items) if !items.is_empty() => {
            let each = items.iter().enumerate();
            each.for_each(|(i, inner)| leaves(inner, format!("{path}[{i}]"), out));
        }
        other => out.push(format!("{path}: {other}")),
    }
}

/// The value must be one of these; an empty one is missing.
pub(crate) fn one_of(path: At<'_>, v: &Value, known: &[&str], errs: &mut FieldErrors) {
    match v.text() {
        "" => errs.required(path, ""),
        text if !known.contains(&text) => errs.not_supported(path, v.clone(), known),
        _ => {}
    }
}

/// The value must be one of these if it is set.
pub(crate) fn one_of_if_set(path: At<'_>, v: &Value, known: &[&str], errs: &mut FieldErrors) {
    if !v.is_null() && !known.contains(&v.text()) {
        errs.not_supported(path, v.clone(), known);
    }
}

/// The value must be one of these; nothing is none of them.
pub(crate) fn among(path: At<'_>, v: &Value, known: &[&str], errs: &mut FieldErrors) {
    if !known.contains(&v.text()) {
        errs.not_supported(path, v.text(), known);
    }
}

/// The items of a list by their names; of two with one name the first.
pub fn by_name(list: &Value) -> BTreeMap<&str, &Value> {
    list.items().iter().rev().map(|item| (item["name"].text(), item)).collect()
}

/// What the items of a list have for `key`.
pub(crate) fn texts<'v>(list: &'v [Value], key: &str) -> BTreeSet<&'v str> {
    list.iter().map(|item| item[key].text()).collect()
}

/// An integer must not be below zero.
pub(crate) fn non_negative(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| n < 0) {
        errs.invalid(path, v.clone(), NON_NEGATIVE);
    }
}

pub(crate) const NON_NEGATIVE: &str = "must be greater than or equal to 0";

/// Each reason a name check gives becomes an error.
pub(crate) fn reasons(path: At<'_>, value: &str, reasons: Vec<String>, errs: &mut FieldErrors) {
    for r in reasons {
        errs.invalid(path, value, r);
    }
}

/// A port number.
pub(crate) fn port_number(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if !v.as_int().is_some_and(|n| (1..=65535).contains(&n)) {
        let shown = if v.is_null() { Value::Int(0) } else { v.clone() };
        errs.invalid(path, shown, PORT_RANGE);
    }
}

pub(crate) const PORT_RANGE: &str = "must be between 1 and 65535, inclusive";

/// A port by number or name.
pub(crate) fn port(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.as_str() {
        Some(name) => reasons(path, name, apimachinery::names::port_name(name), errs),
        None => port_number(path, v, errs),
    }
}

/// A domain and a path below it, as `acme.io/foo`.
pub(crate) fn domain_path(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    if text.is_empty() {
        errs.required(at, "");
        return;
    }
    match text.split_once('/') {
        Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
            for wrong in apimachinery::names::dns_subdomain(domain) {
                errs.invalid(at, domain, wrong);
            }
        }
        _ => {
            let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            errs.invalid(at, text, why);
        }
    }
}

/// A label selector in object form.
pub(crate) fn label_selector(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }
    labels(format_args!("{path}.matchLabels"), &v["matchLabels"], errs);
    for (i, e) in v["matchExpressions"].items().iter().enumerate() {
        let at = format_args!("{path}.matchExpressions[{i}]");
        let values = e["values"].items();
        match e["operator"].text() {
            "In" | "NotIn" => {
                if values.is_empty() {
                    errs.required(
                        format!("{at}.values"),
                        "must be specified when `operator` is 'In' or 'NotIn'",
                    );
                }
            }
            "Exists" | "DoesNotExist" => {
                if !values.is_empty() {
                    errs.forbidden(
                        format!("{at}.values"),
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                    );
                }
            }
            _ => errs.invalid(
                format!("{at}.operator"),
                e["operator"].text(),
                "not a valid selector operator",
            ),
        }
        let key = e["key"].text();
        reasons(format_args!("{at}.key"), key, apimachinery::names::qualified(key), errs);
        for (j, v) in values.iter().enumerate() {
            let at = format_args!("{at}.values[{j}]");
            reasons(at, v.text(), apimachinery::names::label_value(v.text()), errs);
        }
    }
}

/// Labels as a map; the field is the map itself.
pub(crate) fn labels(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    for (key, value) in v.members() {
        reasons(path, key, apimachinery::names::qualified(key), errs);
        reasons(path, value.text(), apimachinery::names::label_value(value.text()), errs);
    }
}

/// Whether a selector selects everything.
pub(crate) fn selects_all(v: &Value) -> bool {
    v["matchLabels"].is_empty() && v["matchExpressions"].is_empty()
}

/// Whether the selector matches these labels.
pub(crate) fn selector_matches(selector: &Value, labels: &Value) -> bool {
    apimachinery::selector::LabelSelector::from_object(selector)
        .is_ok_and(|s| s.matches_labels(labels))
}

/// An integer or a percentage, neither below zero.
pub(crate) fn int_or_percent(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }
    match v.as_str() {
        Some(_) if apimachinery::intstr::percent(v).is_none() => errs.invalid(
            path,
            v.clone(),
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', \
             regex used for validation is '[0-9]+%')",
        ),
        _ => non_negative(path, v, errs),
    }
}

/// A percentage above 100 is refused.
pub(crate) fn not_above_100_percent(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if apimachinery::intstr::percent(v).is_some_and(|p| p > 100) {
        errs.invalid(path, v.clone(), "must not be greater than 100%");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_as_upstream_keeps_them() {
        let value = apimachinery::json!({"matchLabels": [{"a": 1}], "b": "c"});
        assert_eq!(internal(&value).to_string(), r#"{"B":"c","MatchLabels":[{"A":1}]}"#);
    }

    /// All that becomes of an object on its way through a write, as text: with what is stored as a tree, or as it is read.
    fn passage(row: &Resource, old: &Value) -> Vec<String> {
        let patch =
            apimachinery::json!({"metadata": {"labels": {"a": "b"}}, "status": {"phase": "x"}});
        let mut merged = old.clone();
        apimachinery::patch::merge::apply(&mut merged, patch.clone());
        let strategic =
            apimachinery::patch::strategic::apply(old.clone(), &patch, &row.schema).unwrap();
        let mut all = vec![format!("{:?}", validate_create(row, old))];
        for new in [merged, strategic] {
            let mut new = apimachinery::codec::conform(new, &row.schema).unwrap().value;
            crate::defaults::apply(&mut new, row);
            let writer = crate::managedfields::Writer {
                manager: "m",
                subresource: "",
                now: jiff::Timestamp::UNIX_EPOCH,
            };
            crate::managedfields::track_update(Some(old), &mut new, row, writer);
            let mut status = new.clone();
            crate::strategy::prepare_for_status_update(&mut status, old, row);
            crate::strategy::prepare_for_update(&mut new, old, row);
            all.push(format!("{:?}", validate_update(row, &new, old)));
            all.push(format!("{:?}", validate_status_update(row, &status, old)));
            all.push(format!("{:?}", warnings(row, &new, Some(old))));
            let cells = crate::printers::cells(row, &new, jiff::Timestamp::UNIX_EPOCH);
            all.push(Value::from(cells).to_string());
            all.extend([status.to_string(), new.to_string()]);
            for convert in [row.to_storage, row.from_storage].into_iter().flatten() {
                convert(&mut new);
            }
            all.push(new.to_string());
            let bytes = apimachinery::codec::protobuf::encode(&status, &row.schema);
            all.push(String::from_utf8_lossy(&bytes).into_owned());
        }
        all
    }

    #[test]
    fn what_is_stored_passes_as_its_tree_does() {
        for row in crate::catalog::Catalog::builtin().all() {
            let mut object = crate::tests::whole_type(&row.schema, 9);
            object.set("apiVersion", row.api_version());
            object.set("kind", row.kind.as_ref());
            crate::defaults::finish(&mut object, row);
            let bytes = object.to_bytes();
            let stored = apimachinery::codec::json::parse_stored(&bytes).unwrap();
            let tree = apimachinery::codec::json::parse(&bytes).unwrap();
            for (as_text, as_tree) in passage(row, &stored).iter().zip(passage(row, &tree)) {
                assert_eq!(*as_text, as_tree, "{}", row.kind);
            }
        }
    }

    #[test]
    fn text_that_is_copied_into_a_spec_is_checked() {
        let catalog = crate::catalog::Catalog::builtin();
        let row = catalog.find_kind("", "v1", "Pod").unwrap();
        let mut pod = apimachinery::json!({"metadata": {"name": "p", "namespace": "n"}, "status": {"phase": "Pending"},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        crate::defaults::apply(&mut pod, row);
        let old = apimachinery::codec::json::parse_stored(&pod.to_bytes()).unwrap();
        let patch = apimachinery::json!([{"op": "copy", "from": "/status", "path": "/spec"}]);
        let new = apimachinery::patch::json::apply(old.clone(), &patch).unwrap();
        assert!(validate_update(row, &new, &old).iter().any(|e| e.field == "spec.containers"));
    }

    /// A rule that compared each item with all others would take minutes here.
    #[test]
    fn long_lists_are_looked_through_once() {
        let many = |item: &dyn Fn(i64) -> Value| (0..20_000).map(item).collect::<Vec<Value>>();
        let container = apimachinery::json!({"name": "c", "image": "i",
            "env": many(&|i| apimachinery::json!({"name": format!("E{i}"), "value": ""})),
            "ports": many(&|i| apimachinery::json!({"containerPort": 1 + i, "hostPort": 1 + i})),
            "volumeMounts": many(&|i| apimachinery::json!({"name": format!("v{i}"), "mountPath": format!("/{i}")}))});
        let mut pod = apimachinery::json!({"metadata": {"name": "p", "namespace": "n",
                "finalizers": many(&|i| format!("a.b/{i}").into())},
            "spec": {"containers": [container],
                "tolerations": many(&|i| apimachinery::json!({"key": format!("k{i}"), "operator": "Exists"})),
                "volumes": many(&|i| apimachinery::json!({"name": format!("v{i}"), "emptyDir": {}}))}});
        let catalog = crate::catalog::Catalog::builtin();
        let row = catalog.find_kind("", "v1", "Pod").unwrap();
        crate::defaults::apply(&mut pod, row);
        assert_eq!(validate_create(row, &pod).iter().next(), None);
        assert_eq!(warnings(row, &pod, None), [""; 0]);
        let patched =
            apimachinery::patch::strategic::apply(pod.clone(), &pod, &row.schema).unwrap();
        assert!(patched == pod);
        assert_eq!(validate_update(row, &patched, &pod).iter().next(), None);

        // Two long lists of which one speaks of the other.
        let containers = many(&|i| apimachinery::json!({"name": format!("c{i}"), "image": "i"}));
        let mut pod = apimachinery::json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": containers}});
        for i in 0..4000 {
            let key = format!("container.apparmor.security.beta.kubernetes.io/{i}");
            pod.set_at(&["metadata", "annotations", &key], "unconfined");
        }
        crate::defaults::apply(&mut pod, row);
        assert_eq!(validate_create(row, &pod).len(), 4000);
    }

    #[test]
    fn a_difference_shows_what_lies_between() {
        let old = apimachinery::json!({"a": 1, "b": {"c": 2}, "d": 3});
        let new = apimachinery::json!({"a": 1, "b": {"c": 4}, "d": 3});
        assert_eq!(difference(&old, &new), "\n@@ -2,1 +2,1 @@\n-.b.c: 2\n+.b.c: 4");
    }
}
