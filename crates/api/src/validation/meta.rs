//! Rules of metadata, the same for all kinds.

use std::collections::{BTreeSet, HashSet};

use super::{At, IMMUTABLE, labels, reasons};
use crate::catalog::{NameRule, Resource};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::meta::split_api_version;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// The most bytes all annotations of an object may have.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;
/// Of a condition.
const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// Checks metadata by itself.
pub fn validate(resource: &Resource, v: &Value, errs: &mut FieldErrors) {
    let m = &v["metadata"];
    let generate = meta::generate_name(v);
    if !generate.is_empty() {
        let masked = generate.strip_suffix('-').map(|p| format!("{p}a"));
        let text = masked.as_deref().unwrap_or(generate);
        reasons(
            format_args!("metadata.generateName"),
            generate,
            name_reasons(resource, text),
            errs,
        );
    }
    match meta::name(v) {
        "" => errs.required("metadata.name", "name or generateName is required"),
        n => reasons(format_args!("metadata.name"), n, name_reasons(resource, n), errs),
    }
    let namespace = meta::namespace(v);
    match (resource.namespaced, namespace) {
        (true, "") => errs.required("metadata.namespace", ""),
        (true, ns) => reasons(format_args!("metadata.namespace"), ns, names::dns_label(ns), errs),
        (false, "") => {}
        (false, _) => errs.forbidden("metadata.namespace", "not allowed on this type"),
    }
    super::non_negative(format_args!("metadata.generation"), &m["generation"], errs);
    labels(format_args!("metadata.labels"), &m["labels"], errs);
    annotations(format_args!("metadata.annotations"), &m["annotations"], errs);
    owner_references(&m["ownerReferences"], errs);
    finalizers(m, resource, errs);
}

fn name_reasons(resource: &Resource, text: &str) -> Vec<String> {
    match resource.name_rule {
        NameRule::Subdomain => names::dns_subdomain(text),
        NameRule::Label => names::dns_label(text),
        NameRule::PathSegment => names::path_segment(text),
        NameRule::Ip | NameRule::Free => Vec::new(),
    }
}

fn annotations(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let mut total = 0;
    for (key, value) in v.members() {
        reasons(at, key, names::qualified(&key.to_lowercase()), errs);
        total += key.len() + value.text().len();
    }
    if total > ANNOTATIONS_BYTES_MAX {
        errs.too_long(at, ANNOTATIONS_BYTES_MAX);
    }
}

fn owner_references(v: &Value, errs: &mut FieldErrors) {
    let mut controller: Option<&Value> = None;
    for o in v.items() {
        owner_reference(o, errs);
        if o["controller"].as_bool() == Some(true) && !errs.is_full() {
            if let Some(first) = controller {
                let text = |o: &Value| format!("{}/{}", o["kind"].text(), o["name"].text());
                let why = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {} and {}",
                    text(first),
                    text(o)
                );
                errs.push("metadata.ownerReferences", FieldReason::InvalidAs(shown(v), why));
            } else {
                controller = Some(o);
            }
        }
    }
}

fn owner_reference(o: &Value, errs: &mut FieldErrors) {
    let path = "metadata.ownerReferences";
    let api_version = o["apiVersion"].text();
    let (group, version) = split_api_version(api_version);
    let version = if api_version.matches('/').count() > 1 { "" } else { version };
    if version.is_empty() {
        errs.invalid(format!("{path}.apiVersion"), api_version, "version must not be empty");
    }
    for key in ["kind", "name", "uid"] {
        if o[key].text().is_empty() {
            errs.invalid(format!("{path}.{key}"), "", "must not be empty");
        }
    }
    if group.is_empty() && version == "v1" && o["kind"].text() == "Event" && !errs.is_full() {
        let message = "/v1, Kind=Event is disallowed from being an owner";
        errs.push(path, FieldReason::InvalidAs(shown(o), message.to_owned()));
    }
}

/// Type and metadata of an object that is embedded in a custom one; `prefix` begins the paths of its fields.
pub(crate) fn embedded(prefix: &str, v: &Value, errs: &mut FieldErrors) {
    for key in ["apiVersion", "kind"] {
        let (at, text) = (format!("{prefix}{key}"), v[key].text());
        if v.get(key).is_none() {
            errs.required(at, "");
        } else if text.is_empty() {
            errs.invalid(at, text, "must not be empty");
        } else if key == "kind" {
            let why = names::dns_label_1035(&text.to_lowercase()).join(",");
            if !why.is_empty() {
                errs.invalid(
                    at,
                    text,
                    format!("may have mixed case, but should otherwise match: {why}"),
                );
            }
        } else if text.matches('/').count() > 1 {
            errs.invalid(at, text, format!("unexpected GroupVersion string: {text}"));
        }
    }
    let (m, own) = (&v["metadata"], meta::name(v));
    reasons(format_args!("{prefix}metadata.name"), own, names::path_segment(own), errs);
    labels(format_args!("{prefix}metadata.labels"), &m["labels"], errs);
    annotations(format_args!("{prefix}metadata.annotations"), &m["annotations"], errs);
}

/// Metadata of what is made from a template: labels and annotations, nothing else.
pub(super) fn of_template(at: At<'_>, m: &Value, errs: &mut FieldErrors) {
    annotations(format_args!("{at}.annotations"), &m["annotations"], errs);
    labels(format_args!("{at}.labels"), &m["labels"], errs);
    for (key, _) in m.members() {
        if !matches!(key, "annotations" | "labels" | "creationTimestamp") {
            errs.forbidden(format_args!("{at}.{key}"), "cannot be set");
        }
    }
}

/// Conditions of the kind that all newer APIs share.
pub(super) fn conditions(at: At<'_>, list: &Value, errs: &mut FieldErrors) {
    let mut seen = HashSet::new();
    for (i, condition) in list.items().iter().enumerate() {
        let at = format_args!("{at}[{i}]");
        let kind = condition["type"].text();
        if !seen.insert(kind) {
            errs.duplicate(format_args!("{at}.type"), kind);
        }
        reasons(format_args!("{at}.type"), kind, names::qualified(kind), errs);
        let (field, known) = (format_args!("{at}.status"), ["False", "True", "Unknown"]);
        super::among(field, &condition["status"], &known, errs);
        let generation = &condition["observedGeneration"];
        super::non_negative(format_args!("{at}.observedGeneration"), generation, errs);
        if condition["lastTransitionTime"].text().is_empty() {
            errs.required(format_args!("{at}.lastTransitionTime"), "");
        }
        match condition["reason"].text() {
            "" => errs.required(format_args!("{at}.reason"), ""),
            text => {
                reasons(format_args!("{at}.reason"), text, names::condition_reason(text), errs);
            }
        }
        for (key, max) in [("reason", REASON_BYTES_MAX), ("message", MESSAGE_BYTES_MAX)] {
            if condition[key].text().len() > max {
                errs.too_long(format_args!("{at}.{key}"), max);
            }
        }
    }
}

/// Fields of metadata in upstream's order; others come behind, by name.
const ORDER: &[&str] = &[
    "manager",
    "operation",
    "apiVersion",
    "time",
    "fieldsType",
    "fieldsV1",
    "subresource",
    "kind",
    "name",
    "generateName",
    "namespace",
    "selfLink",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "labels",
    "annotations",
    "ownerReferences",
    "finalizers",
    "managedFields",
    "controller",
    "blockOwnerDeletion",
];

/// A part of metadata as upstream's messages show it: JSON in the order of its declaration.
pub(crate) fn shown(v: &Value) -> String {
    shown_in(v, ORDER)
}

/// JSON with members in this order, others behind them.
pub(crate) fn shown_in(v: &Value, order: &[&str]) -> String {
    match v.opened() {
        Value::Array(items) => {
            format!(
                "[{}]",
                items.iter().map(|item| shown_in(item, order)).collect::<Vec<_>>().join(",")
            )
        }
        Value::Object(map) => {
            let mut fields: Vec<(&str, &Value)> = map.iter().collect();
            let place = |key: &str| order.iter().position(|k| *k == key).unwrap_or(order.len());
            fields.sort_by_key(|(key, _)| place(key));
            let each = fields
                .iter()
                .map(|(key, value)| format!("{}:{}", Value::from(*key), shown_in(value, order)));
            format!("{{{}}}", each.collect::<Vec<_>>().join(","))
        }
        other => other.to_string(),
    }
}

/// The name of a finalizer: one of Kubernetes' own, or one with a domain. Upstream names two fields.
pub(super) fn finalizer(list: At<'_>, item: At<'_>, text: &str, errs: &mut FieldErrors) {
    reasons(list, text, names::qualified(text), errs);
    let standard = matches!(text, "kubernetes" | "orphan" | "foregroundDeletion");
    if !text.contains('/') && !standard {
        let why = "name is neither a standard finalizer name nor is it fully qualified";
        errs.invalid(item, text, why);
    }
}

fn finalizers(m: &Value, resource: &Resource, errs: &mut FieldErrors) {
    // These ask for a name and no more.
    let lenient = ["apiextensions", "apiregistration", "admissionregistration", "coordination"];
    let any = resource.custom
        || resource.group.strip_suffix(".k8s.io").is_some_and(|group| lenient.contains(&group));
    for (i, f) in m["finalizers"].items().iter().enumerate() {
        let (at, text) = ("metadata.finalizers", f.text());
        if any {
            reasons(format_args!("{at}"), text, names::qualified(text), errs);
        } else {
            finalizer(format_args!("{at}"), format_args!("{at}[{i}]"), text, errs);
        }
    }
    let both = |f: &str| m["finalizers"].items().iter().any(|x| x.text() == f);
    if both("orphan") && both("foregroundDeletion") {
        errs.invalid(
            "metadata.finalizers",
            m["finalizers"].clone(),
            "finalizer orphan and foregroundDeletion cannot be both set",
        );
    }
}

/// Checks metadata against what it was.
pub fn validate_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let (n, o) = (&new["metadata"], &old["metadata"]);
    labels(format_args!("metadata.labels"), &n["labels"], errs);
    annotations(format_args!("metadata.annotations"), &n["annotations"], errs);
    owner_references(&n["ownerReferences"], errs);
    if meta::deletion_timestamp(old).is_some() {
        let olds: BTreeSet<&str> = meta::finalizers(old).collect();
        let added: Vec<String> =
            meta::finalizers(new).filter(|f| !olds.contains(f)).map(|f| format!("{f:?}")).collect();
        if !added.is_empty() {
            errs.forbidden(
                "metadata.finalizers",
                format!(
                    "no new finalizers can be added if the object is being deleted, found new finalizers \
                     []string{{{}}}",
                    added.join(", ")
                ),
            );
        }
    }
    if n["generation"].as_int() < o["generation"].as_int() {
        errs.invalid("metadata.generation", n["generation"].clone(), "must not be decremented");
    }
    for key in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        if n[key] != o[key] && !(n[key].is_empty() && o[key].is_empty()) {
            errs.invalid(format!("metadata.{key}"), n[key].clone(), IMMUTABLE);
        }
    }
}
