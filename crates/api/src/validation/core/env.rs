//! Rules of environment variables and of references to fields of the pod.

use std::collections::BTreeSet;

use crate::validation::{At, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const FIELD_REFS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// All that a reference can name; each place knows some of them.
const LABELS: [&str; 14] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.schedulerName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const SIZES: [&str; 13] =
    ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

pub(crate) fn env(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, e) in v.items().iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        match e["name"].text() {
            "" => errs.required(format!("{at}.name"), ""),
            n => reasons(format_args!("{at}.name"), n, names::env_name(n), errs),
        }
        if e.has("valueFrom") {
            value_from(format_args!("{at}.valueFrom"), e, errs);
        }
    }
}

fn value_from(at: At<'_>, e: &Value, errs: &mut FieldErrors) {
    let from = &e["valueFrom"];
    if from.has("fieldRef") {
        field_ref(format_args!("{at}.fieldRef"), &from["fieldRef"], &FIELD_REFS, errs);
    }
    if from.has("resourceFieldRef") {
        let field = format_args!("{at}.resourceFieldRef");
        resource_ref(field, &from["resourceFieldRef"], false, errs);
    }
    for key in ["configMapKeyRef", "secretKeyRef"] {
        let Some(r) = from.get(key) else { continue };
        let n = r["name"].text();
        reasons(format_args!("{at}.{key}.name"), n, names::dns_subdomain(n), errs);
        match r["key"].text() {
            "" => errs.required(format!("{at}.{key}.key"), ""),
            k => reasons(format_args!("{at}.{key}.key"), k, names::config_key(k), errs),
        }
    }
    if from.has("fileKeyRef") {
        let (at, file) = (format!("{at}.fileKeyRef"), &from["fileKeyRef"]);
        for key in ["key", "volumeName", "path"] {
            let (at, text) = (format_args!("{at}.{key}"), file[key].text());
            match key {
                _ if text.is_empty() => errs.required(at, ""),
                "volumeName" => reasons(at, text, names::dns_label(text), errs),
                "key" => reasons(at, text, names::env_name(text), errs),
                _ => super::volumes::descending_path(at, text, errs),
            }
        }
    }
    match from.members().filter(|(_, v)| !v.is_null()).count() {
        0 => errs.invalid(
            at,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        ),
        _ if !e["value"].text().is_empty() => {
            errs.invalid(at, "", "may not be specified when `value` is not empty");
        }
        1 => {}
        _ => errs.invalid(at, "", "may not have more than one field specified at a time"),
    }
}

/// A reference to a field of the pod, one of `known`.
pub(crate) fn field_ref(at: At<'_>, r: &Value, known: &[&str], errs: &mut FieldErrors) {
    let field = r["fieldPath"].text();
    if r["apiVersion"].text().is_empty() {
        errs.required(format!("{at}.apiVersion"), "");
        return;
    }
    if field.is_empty() {
        errs.required(format!("{at}.fieldPath"), "");
        return;
    }
    let version = r["apiVersion"].text();
    if version != "v1" {
        let text = format!("error converting fieldPath: unsupported pod version: {version}");
        errs.invalid(format!("{at}.fieldPath"), field, text);
        return;
    }
    let unknown =
        |field: &str| format!("error converting fieldPath: field label not supported: {field}");
    let subscript =
        field.split_once("['").and_then(|(p, rest)| Some((p, rest.strip_suffix("']")?)));
    match subscript {
        Some(("metadata.annotations", key)) => {
            let key = key.to_lowercase();
            reasons(at, &key, names::qualified(&key), errs);
        }
        Some(("metadata.labels", key)) => reasons(at, key, names::qualified(key), errs),
        Some(_) => errs.invalid(
            format!("{at}.fieldPath"),
            field,
            format!("error converting fieldPath: field label does not support subscript: {field}"),
        ),
        None if !LABELS.contains(&field) => {
            errs.invalid(format!("{at}.fieldPath"), field, unknown(field));
        }
        None if !known.contains(&field) => {
            errs.not_supported(format!("{at}.fieldPath"), field, known);
        }
        None => {}
    }
}

/// A reference to what a container asks for; `named` where the container has to be named.
pub(crate) fn resource_ref(at: At<'_>, r: &Value, named: bool, errs: &mut FieldErrors) {
    let resource = r["resource"].text();
    let huge = ["limits.hugepages-", "requests.hugepages-"].iter().any(|p| resource.starts_with(p));
    if named && r["containerName"].text().is_empty() {
        errs.required(format!("{at}.containerName"), "");
    } else if resource.is_empty() {
        errs.required(format!("{at}.resource"), "");
    } else if !RESOURCES.contains(&resource) && !huge {
        errs.not_supported(format!("{at}.resource"), resource, &RESOURCES);
    }
    let Ok(divisor) = Quantity::parse(r["divisor"].text()) else { return };
    if divisor.is_zero() {
        return;
    }
    let shown = divisor.to_string();
    let kind = match resource.split_once('.').map(|(_, kind)| kind) {
        Some("cpu") if matches!(shown.as_str(), "1m" | "1") => return,
        Some("cpu") => {
            let text = "only divisor's values 1m and 1 are supported with the cpu resource";
            errs.invalid(format!("{at}.divisor"), resource, text);
            return;
        }
        Some("memory") => "memory",
        Some("ephemeral-storage") => "local ephemeral storage",
        Some(kind) if kind.starts_with("hugepages-") => "hugepages",
        _ => return,
    };
    if !SIZES.contains(&shown.as_str()) {
        let text = format!(
            "only divisor's values {} are supported with the {kind} resource",
            SIZES.join(", ")
        );
        errs.invalid(format!("{at}.divisor"), resource, text);
    }
}

pub(crate) fn env_from(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, e) in v.items().iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let prefix = e["prefix"].text();
        if !prefix.is_empty() {
            reasons(format_args!("{at}.prefix"), prefix, names::env_name(prefix), errs);
        }
        let mut sources = 0;
        for key in ["configMapRef", "secretRef"] {
            let Some(r) = e.get(key) else { continue };
            sources += 1;
            match r["name"].text() {
                "" => errs.required(format!("{at}.{key}.name"), ""),
                n => reasons(format_args!("{at}.{key}.name"), n, names::dns_subdomain(n), errs),
            }
        }
        // Upstream does not say which of the list it is.
        match sources {
            0 => errs.invalid(path, "", "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => errs.invalid(path, "", "may not have more than one field specified at a time"),
        }
    }
}

/// How a change of resources reaches a running container.
pub(crate) fn resize_policies(path: At<'_>, v: &Value, never: bool, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, p) in v.items().iter().enumerate() {
        if !names.insert(p["resourceName"].text()) {
            errs.duplicate(format!("{path}[{i}]"), p["resourceName"].clone());
        }
        for (key, known) in [
            ("resourceName", ["cpu", "memory"]),
            ("restartPolicy", ["NotRequired", "RestartContainer"]),
        ] {
            if p[key].text().is_empty() {
                errs.required(path, "");
            } else {
                one_of_if_set(path, &p[key], &known, errs);
            }
        }
        if never && p["restartPolicy"].text() != "NotRequired" {
            let text = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errs.invalid(path, p["restartPolicy"].text(), text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_come_from_one_place_that_exists() {
        let cases = [
            (
                apimachinery::json!([{"name": "a", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]),
                vec![],
            ),
            (
                apimachinery::json!([{"name": "a", "valueFrom": {"resourceFieldRef": {"resource": "limits.gpu"}}}]),
                vec!["e[0].valueFrom.resourceFieldRef.resource"],
            ),
            (
                apimachinery::json!([{"name": "a", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}}}]),
                vec!["e[0].valueFrom.resourceFieldRef.divisor"],
            ),
            (
                apimachinery::json!([{"name": "a", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.labels"}}}]),
                vec!["e[0].valueFrom.fieldRef.fieldPath"],
            ),
            (
                apimachinery::json!([{"name": "a", "valueFrom": {"configMapKeyRef": {"name": "A_", "key": ""}}}]),
                vec!["e[0].valueFrom.configMapKeyRef.name", "e[0].valueFrom.configMapKeyRef.key"],
            ),
        ];
        for (list, wanted) in cases {
            let mut errs = FieldErrors::new();
            env(format_args!("e"), &list, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{list}");
        }
    }
}
