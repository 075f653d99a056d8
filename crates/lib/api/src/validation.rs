//! API object validation: `ObjectMeta` for all kinds, plus one validator per kind in the
//! submodules.
//!
//! Validators collect all errors of an object, and the messages match upstream's
//! `pkg/apis/*/validation`.

pub mod admissionregistration;
pub mod apiextensions;
pub mod apps;
pub mod authorization;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod core;
pub mod custom_resource;
pub mod discovery;
pub mod events;
pub mod flowcontrol;
mod ip;
pub mod meta;
pub mod networking;
pub mod node;
pub mod pod_certificate;
pub mod policy;
pub mod rbac;
pub mod resource;
pub mod scheduling;
mod schema_path;
pub mod storage;
pub mod storagemigration;
pub mod trust_bundle;

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;

use crate::resource::Resource;
use apimachinery::error::{FieldErrors, FieldPath, add_invalid};
use apimachinery::value::Value;

/// The error message for a change to an immutable field.
pub const FIELD_IMMUTABLE: &str = "field is immutable";

/// Validates a defaulted object on create.
pub fn validate_create(resource: &Resource, new: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    meta::validate_object_meta(resource, new, &mut errs);

    if let Some(f) = resource.validator {
        f(new, None, &mut errs);
        core::security_context::validate_selinux_change_policy(resource, new, None, &mut errs);
    }
    if resource.custom {
        custom_resource::validate_custom_resource(resource, new, None, &mut errs);
    }

    errs
}

/// Validates an update of the main resource.
pub fn validate_update(resource: &Resource, new: &Value, old: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    meta::validate_updated_metadata(resource, meta::UpdateTarget::Resource, new, old, &mut errs);

    validate_immutable_fields(resource, new, old, &mut errs);
    if let Some(f) = resource.validator {
        f(new, Some(old), &mut errs);
        core::security_context::validate_selinux_change_policy(resource, new, Some(old), &mut errs);
    }
    if resource.custom {
        custom_resource::validate_custom_resource(resource, new, Some(old), &mut errs);
    }

    errs
}

/// Validates an update through the status subresource.
pub fn validate_status_update(resource: &Resource, new: &Value, old: &Value) -> FieldErrors {
    let mut errs = FieldErrors::new();
    meta::validate_updated_metadata(resource, meta::UpdateTarget::Status, new, old, &mut errs);

    if let Some(f) = resource.status_validator {
        f(new, Some(old), &mut errs);
    }
    if resource.custom {
        custom_resource::validate_custom_status(resource, new, old, &mut errs);
    }

    errs
}

/// Returns the API warnings for a created or updated object.
pub fn collect_warnings(resource: &Resource, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut out: Vec<String> = Vec::new();
    if let Some(f) = resource.warnings {
        f(new, old, &mut out);
    }
    out
}

fn validate_immutable_fields(
    resource: &Resource,
    new: &Value,
    old: &Value,
    errs: &mut FieldErrors,
) {
    for path in &resource.immutable {
        let keys: Vec<&str> = path.split('.').collect();
        let new_value = new.at(&keys);
        let old_value = old.at(&keys);

        if new_value != old_value {
            errs.invalid(path.as_ref(), new_value.cloned().unwrap_or_default(), FIELD_IMMUTABLE);
        }
    }
}

/// Returns a diff of two values for error messages: one hunk between their common prefix and
/// suffix.
#[must_use]
pub fn diff(old: &Value, new: &Value) -> String {
    let lines = |v: &Value| -> Vec<String> {
        let mut out = Vec::new();
        flatten_leaves(v, String::new(), &mut out);
        out
    };

    let old_lines = lines(old);
    let new_lines = lines(new);
    let common_prefix = old_lines.iter().zip(&new_lines).take_while(|(x, y)| x == y).count();
    let old_lines = &old_lines[common_prefix..];
    let new_lines = &new_lines[common_prefix..];
    let common_suffix =
        old_lines.iter().rev().zip(new_lines.iter().rev()).take_while(|(x, y)| x == y).count();
    let old_lines = &old_lines[..old_lines.len() - common_suffix];
    let new_lines = &new_lines[..new_lines.len() - common_suffix];
    let mut out =
        format!("\n@@ -{0},{1} +{0},{2} @@", common_prefix + 1, old_lines.len(), new_lines.len());

    for (sign, lines) in [('-', old_lines), ('+', new_lines)] {
        for line in lines {
            out.push_str(&format!("\n{sign}{line}"));
        }
    }

    out
}

fn flatten_leaves(v: &Value, path: String, out: &mut Vec<String>) {
    match v.parsed() {
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, inner)| flatten_leaves(inner, format!("{path}.{key}"), out));
        }
        Value::Array(items) if !items.is_empty() => {
            let indexed = items.iter().enumerate();
            indexed.for_each(|(i, inner)| flatten_leaves(inner, format!("{path}[{i}]"), out));
        }
        other => out.push(format!("{path}: {other}")),
    }
}

/// Validates a required enum: an empty value is reported as "Required value".
pub(crate) fn validate_required_enum(
    path: FieldPath<'_>,
    v: &Value,
    supported: &[&str],
    errs: &mut FieldErrors,
) {
    match v.text() {
        "" => errs.required(path, ""),
        text if !supported.contains(&text) => errs.not_supported(path, v.clone(), supported),
        _ => {}
    }
}

/// Validates an optional enum.
pub(crate) fn validate_optional_enum(
    path: FieldPath<'_>,
    v: &Value,
    supported: &[&str],
    errs: &mut FieldErrors,
) {
    if !v.is_null() && !supported.contains(&v.text()) {
        errs.not_supported(path, v.clone(), supported);
    }
}

/// Validates an enum: an empty value is reported as "Unsupported value".
pub(crate) fn validate_enum(
    path: FieldPath<'_>,
    v: &Value,
    supported: &[&str],
    errs: &mut FieldErrors,
) {
    if !supported.contains(&v.text()) {
        errs.not_supported(path, v.text(), supported);
    }
}

/// Indexes the items of a list by `name`. The first duplicate wins.
pub fn index_by_name(list: &Value) -> BTreeMap<&str, &Value> {
    list.items().iter().rev().map(|item| (item["name"].text(), item)).collect_map()
}

/// Collects the string values of `key` across a list.
pub(crate) fn field_values<'v>(list: &'v [Value], key: &str) -> BTreeSet<&'v str> {
    list.iter().map(|item| item[key].text()).collect_set()
}

/// Validates that an integer is not negative.
pub(crate) fn validate_non_negative(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| n < 0) {
        errs.invalid(path, v.clone(), NON_NEGATIVE);
    }
}

pub(crate) const NON_NEGATIVE: &str = "must be greater than or equal to 0";

/// Validates the optional `hostname` of the load balancer ingress point at `field_path`.
fn validate_load_balancer_hostname(field_path: FieldPath<'_>, host: &str, errs: &mut FieldErrors) {
    if host.is_empty() {
        return;
    }

    let field_path = format_args!("{field_path}.hostname");
    add_invalid(field_path, host, apimachinery::names::validate_dns_subdomain(host), errs);
    if host.parse::<std::net::IpAddr>().is_ok() {
        errs.invalid(field_path, host, "must be a DNS name, not an IP address");
    }
}

/// Validates a port number.
pub(crate) fn validate_port_number(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if !v.as_int().is_some_and(|n| (1..=65535).contains(&n)) {
        let shown = if v.is_null() { Value::Int(0) } else { v.clone() };
        errs.invalid(path, shown, PORT_RANGE);
    }
}

pub(crate) const PORT_RANGE: &str = "must be between 1 and 65535, inclusive";

/// Validates a port number or port name.
pub(crate) fn validate_port_num_or_name(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.as_str() {
        Some(name) => add_invalid(path, name, apimachinery::names::validate_port_name(name), errs),
        None => validate_port_number(path, v, errs),
    }
}

/// Validates a domain-prefixed path, such as `acme.io/foo`.
pub(crate) fn validate_domain_prefixed_path(
    field_path: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) {
    if text.is_empty() {
        errs.required(field_path, "");
        return;
    }

    match text.split_once('/') {
        Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
            for message in apimachinery::names::validate_dns_subdomain(domain) {
                errs.invalid(field_path, domain, message);
            }
        }
        _ => {
            let reason = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            errs.invalid(field_path, text, reason);
        }
    }
}

/// Validates a `LabelSelector`.
pub(crate) fn validate_label_selector(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }

    validate_labels(format_args!("{path}.matchLabels"), &v["matchLabels"], errs);
    for (i, expr) in v["matchExpressions"].items().iter().enumerate() {
        let field_path = format_args!("{path}.matchExpressions[{i}]");
        let values = expr["values"].items();
        match expr["operator"].text() {
            "In" | "NotIn" => {
                if values.is_empty() {
                    errs.required(
                        format!("{field_path}.values"),
                        "must be specified when `operator` is 'In' or 'NotIn'",
                    );
                }
            }
            "Exists" | "DoesNotExist" => {
                if !values.is_empty() {
                    errs.forbidden(
                        format!("{field_path}.values"),
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                    );
                }
            }
            _ => errs.invalid(
                format!("{field_path}.operator"),
                expr["operator"].text(),
                "not a valid selector operator",
            ),
        }

        validate_requirement_labels(field_path, expr, errs);
    }
}

/// Validates the key and the values of a `LabelSelectorRequirement`.
fn validate_requirement_labels(path: FieldPath<'_>, requirement: &Value, errs: &mut FieldErrors) {
    let key = requirement["key"].text();
    let messages = apimachinery::names::validate_qualified_name(key);
    add_invalid(format_args!("{path}.key"), key, messages, errs);

    for (i, value) in requirement["values"].items().iter().map(Value::text).enumerate() {
        let messages = apimachinery::names::validate_label_value(value);
        add_invalid(format_args!("{path}.values[{i}]"), value, messages, errs);
    }
}

/// Validates a label map. Errors are reported on the map itself.
pub(crate) fn validate_labels(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for (key, value) in v.members() {
        add_invalid(path, key, apimachinery::names::validate_qualified_name(key), errs);
        add_invalid(
            path,
            value.text(),
            apimachinery::names::validate_label_value(value.text()),
            errs,
        );
    }
}

/// Returns whether a label selector is empty and so selects everything.
pub(crate) fn is_empty_selector(v: &Value) -> bool {
    v["matchLabels"].is_empty() && v["matchExpressions"].is_empty()
}

/// Whether the selector matches these labels.
pub(crate) fn selector_matches(selector: &Value, labels: &Value) -> bool {
    apimachinery::selector::LabelSelector::from_object(selector)
        .is_ok_and(|s| s.matches_labels(labels))
}

/// Validates a non-negative integer or percentage.
pub(crate) fn validate_int_or_percent(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }

    match v.as_str() {
        Some(_) if apimachinery::intstr::parse_percent(v).is_none() => errs.invalid(
            path,
            v.clone(),
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', \
             regex used for validation is '[0-9]+%')",
        ),
        _ => validate_non_negative(path, v, errs),
    }
}

/// Rejects a percentage above 100.
pub(crate) fn validate_max_100_percent(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if apimachinery::intstr::parse_percent(v).is_some_and(|p| p > 100) {
        errs.invalid(path, v.clone(), "must not be greater than 100%");
    }
}

/// Returns whether the status has the condition `kind` with the status `True`.
pub(crate) fn is_condition_true(object: &Value, kind: &str) -> bool {
    apimachinery::meta::condition(object, kind)
        .is_some_and(|found| found["status"].text() == "True")
}

/// Validates that an update does not change these top-level fields.
pub(crate) fn validate_immutable(
    new: &Value,
    old: Option<&Value>,
    fields: &[&str],
    errs: &mut FieldErrors,
) {
    let Some(old) = old else { return };
    for f in fields {
        if new[*f] != old[*f] {
            errs.invalid(*f, value_or_zero(&new[*f], &old[*f]), FIELD_IMMUTABLE);
        }
    }
}

/// Returns the value that an error shows for a changed field: Go's zero value if it was removed.
pub(crate) fn value_or_zero(new: &Value, old: &Value) -> Value {
    match (new, old) {
        (Value::Null, Value::Str(_)) => "".into(),
        (Value::Null, Value::Int(_)) => Value::Int(0),
        _ => new.clone(),
    }
}

/// Adds an "Invalid value" error that shows a `LabelSelector` in upstream's field order.
pub(crate) fn add_invalid_selector(
    path: &str,
    selector: &Value,
    detail: &str,
    errs: &mut FieldErrors,
) {
    let shown = crate::go_format::format_json_in_order(selector, &["matchLabels"]);
    errs.push(path, apimachinery::error::FieldReason::InvalidAs(shown, detail.to_owned()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::go_format::to_go_field_names;

    #[test]
    fn go_field_names_are_capitalized() {
        let value = apimachinery::json!({"matchLabels": [{"a": 1}], "b": "c"});
        assert_eq!(to_go_field_names(&value).to_string(), r#"{"B":"c","MatchLabels":[{"A":1}]}"#);
    }

    /// Runs an object through the whole write path and returns every intermediate result as text,
    /// so that raw JSON and parsed inputs can be compared.
    fn run_write_path(resource: &Resource, old: &Value) -> Vec<String> {
        let patch =
            apimachinery::json!({"metadata": {"labels": {"a": "b"}}, "status": {"phase": "x"}});
        let mut merged = old.clone();
        apimachinery::patch::merge::apply(&mut merged, patch.clone());

        let strategic =
            apimachinery::patch::strategic::apply(old.clone(), &patch, &resource.schema).unwrap();
        let mut all = vec![format!("{:?}", validate_create(resource, old))];

        for new in [merged, strategic] {
            let mut new = apimachinery::codec::normalize(new, &resource.schema).unwrap().value;
            crate::defaults::apply_defaults(&mut new, resource);

            let writer = crate::managedfields::FieldManager {
                manager: "m",
                subresource: None,
                now: jiff::Timestamp::UNIX_EPOCH,
            };
            crate::managedfields::track_update(
                Some(old),
                &mut new,
                &crate::managedfields::Converter::new(resource),
                writer,
            );

            let mut status = new.clone();
            crate::strategy::prepare_for_status_update(&mut status, old, resource);
            crate::strategy::prepare_for_update(&mut new, old, resource);
            all.push(format!("{:?}", validate_update(resource, &new, old)));
            all.push(format!("{:?}", validate_status_update(resource, &status, old)));
            all.push(format!("{:?}", collect_warnings(resource, &new, Some(old))));

            let cells = crate::printers::table_cells(resource, &new, jiff::Timestamp::UNIX_EPOCH);
            all.push(Value::from(cells).to_string());
            all.extend([status.to_string(), new.to_string()]);

            for convert in [resource.to_storage, resource.from_storage].into_iter().flatten() {
                convert(&mut new);
            }

            all.push(new.to_string());
            let bytes = apimachinery::codec::protobuf::encode(&status, &resource.schema);
            all.push(String::from_utf8_lossy(&bytes).into_owned());
        }

        all
    }

    #[test]
    fn raw_json_and_parsed_objects_behave_alike() {
        for resource in crate::catalog::Catalog::builtin().all() {
            let mut object = crate::tests::populated_object(&resource.schema, 9);
            object.set("apiVersion", resource.api_version());
            object.set("kind", resource.kind.as_ref());
            crate::defaults::finalize_for_storage(&mut object, resource);

            let bytes = object.to_bytes();
            let stored = apimachinery::codec::json::parse_stored(&bytes).unwrap();
            let tree = apimachinery::codec::json::parse(&bytes).unwrap();

            for (as_text, as_tree) in
                run_write_path(resource, &stored).iter().zip(run_write_path(resource, &tree))
            {
                assert_eq!(*as_text, as_tree, "{}", resource.kind);
            }
        }
    }

    #[test]
    fn raw_json_copied_into_spec_is_validated() {
        let catalog = crate::catalog::Catalog::builtin();
        let resource = catalog.find_kind("", "v1", "Pod").unwrap();
        let mut pod = apimachinery::json!({"metadata": {"name": "p", "namespace": "n"}, "status": {"phase": "Pending"},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        crate::defaults::apply_defaults(&mut pod, resource);

        let old = apimachinery::codec::json::parse_stored(&pod.to_bytes()).unwrap();
        let patch = apimachinery::json!([{"op": "copy", "from": "/status", "path": "/spec"}]);
        let new = apimachinery::patch::json::apply(old.clone(), &patch).unwrap();
        assert!(validate_update(resource, &new, &old).iter().any(|e| e.field == "spec.containers"));
    }

    /// A validator with quadratic complexity would take minutes here.
    #[test]
    fn validation_is_linear_in_list_length() {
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
        let resource = catalog.find_kind("", "v1", "Pod").unwrap();
        crate::defaults::apply_defaults(&mut pod, resource);
        assert_eq!(validate_create(resource, &pod).iter().next(), None);
        assert_eq!(collect_warnings(resource, &pod, None), [""; 0]);
        let patched =
            apimachinery::patch::strategic::apply(pod.clone(), &pod, &resource.schema).unwrap();
        assert!(patched == pod);
        assert_eq!(validate_update(resource, &patched, &pod).iter().next(), None);

        // Two long lists, one of which refers to the other.
        let containers = many(&|i| apimachinery::json!({"name": format!("c{i}"), "image": "i"}));
        let mut pod = apimachinery::json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": containers}});
        for i in 0..4000 {
            let key = format!("container.apparmor.security.beta.kubernetes.io/{i}");
            pod.set_at(&["metadata", "annotations", &key], "unconfined");
        }
        crate::defaults::apply_defaults(&mut pod, resource);
        assert_eq!(validate_create(resource, &pod).len(), 4000);
    }

    #[test]
    fn diff_shows_only_changed_lines() {
        let old = apimachinery::json!({"a": 1, "b": {"c": 2}, "d": 3});
        let new = apimachinery::json!({"a": 1, "b": {"c": 4}, "d": 3});
        assert_eq!(diff(&old, &new), "\n@@ -2,1 +2,1 @@\n-.b.c: 2\n+.b.c: 4");
    }
}
