//! Validation of environment variables, downward API references and resize policies.

use std::collections::BTreeSet;

use crate::validation::core::paths::validate_descending_path;
use crate::validation::{FieldPath, add_invalid, validate_optional_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const ENV_FIELD_PATHS: [&str; 9] = [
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

/// Every field path that the downward API knows. Each context supports a subset.
const DOWNWARD_API_FIELD_PATHS: [&str; 14] = [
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
const RESOURCE_FIELD_PATHS: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const SIZE_DIVISORS: [&str; 13] =
    ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

pub(crate) fn validate_env(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, env_var) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        match env_var["name"].text() {
            "" => errs.required(format!("{field_path}.name"), ""),
            n => add_invalid(
                format_args!("{field_path}.name"),
                n,
                names::validate_env_var_name(n),
                errs,
            ),
        }

        if env_var.has("valueFrom") {
            validate_value_from(format_args!("{field_path}.valueFrom"), env_var, errs);
        }
    }
}

fn validate_value_from(field_path: FieldPath<'_>, env_var: &Value, errs: &mut FieldErrors) {
    let value_from = &env_var["valueFrom"];
    if value_from.has("fieldRef") {
        validate_field_ref(
            format_args!("{field_path}.fieldRef"),
            &value_from["fieldRef"],
            &ENV_FIELD_PATHS,
            errs,
        );
    }

    if value_from.has("resourceFieldRef") {
        let field = format_args!("{field_path}.resourceFieldRef");
        validate_resource_field_ref(
            field,
            &value_from["resourceFieldRef"],
            ContainerName::Optional,
            errs,
        );
    }

    for key in ["configMapKeyRef", "secretKeyRef"] {
        let Some(reference) = value_from.get(key) else { continue };
        let n = reference["name"].text();
        add_invalid(
            format_args!("{field_path}.{key}.name"),
            n,
            names::validate_dns_subdomain(n),
            errs,
        );

        match reference["key"].text() {
            "" => errs.required(format!("{field_path}.{key}.key"), ""),
            k => add_invalid(
                format_args!("{field_path}.{key}.key"),
                k,
                names::validate_config_key(k),
                errs,
            ),
        }
    }

    if value_from.has("fileKeyRef") {
        let field_path = format!("{field_path}.fileKeyRef");
        let file = &value_from["fileKeyRef"];
        for key in ["key", "volumeName", "path"] {
            let field_path = format_args!("{field_path}.{key}");
            let text = file[key].text();
            match key {
                _ if text.is_empty() => errs.required(field_path, ""),
                "volumeName" => {
                    add_invalid(field_path, text, names::validate_dns_label(text), errs)
                }
                "key" => add_invalid(field_path, text, names::validate_env_var_name(text), errs),
                _ => validate_descending_path(field_path, text, errs),
            }
        }
    }

    match value_from.members().filter(|(_, v)| !v.is_null()).count() {
        0 => errs.invalid(
            field_path,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`",
        ),
        _ if !env_var["value"].text().is_empty() => {
            errs.invalid(field_path, "", "may not be specified when `value` is not empty");
        }
        1 => {}
        _ => errs.invalid(field_path, "", "may not have more than one field specified at a time"),
    }
}

/// Validates a `fieldRef`, which must name one of the `supported` pod fields.
pub(crate) fn validate_field_ref(
    field_path: FieldPath<'_>,
    reference: &Value,
    supported: &[&str],
    errs: &mut FieldErrors,
) {
    let field = reference["fieldPath"].text();
    if reference["apiVersion"].text().is_empty() {
        errs.required(format!("{field_path}.apiVersion"), "");
        return;
    }

    if field.is_empty() {
        errs.required(format!("{field_path}.fieldPath"), "");
        return;
    }

    let version = reference["apiVersion"].text();
    if version != "v1" {
        let detail = format!("error converting fieldPath: unsupported pod version: {version}");
        errs.invalid(format!("{field_path}.fieldPath"), field, detail);
        return;
    }

    let unsupported_message =
        |field: &str| format!("error converting fieldPath: field label not supported: {field}");
    let subscript =
        field.split_once("['").and_then(|(p, rest)| Some((p, rest.strip_suffix("']")?)));

    match subscript {
        Some(("metadata.annotations", key)) => {
            let key = key.to_lowercase();
            add_invalid(field_path, &key, names::validate_qualified_name(&key), errs);
        }
        Some(("metadata.labels", key)) => {
            add_invalid(field_path, key, names::validate_qualified_name(key), errs)
        }
        Some(_) => errs.invalid(
            format!("{field_path}.fieldPath"),
            field,
            format!("error converting fieldPath: field label does not support subscript: {field}"),
        ),
        None if !DOWNWARD_API_FIELD_PATHS.contains(&field) => {
            errs.invalid(format!("{field_path}.fieldPath"), field, unsupported_message(field));
        }
        None if !supported.contains(&field) => {
            errs.not_supported(format!("{field_path}.fieldPath"), field, supported);
        }
        None => {}
    }
}

/// Whether a `resourceFieldRef` must name its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContainerName {
    /// In a volume, which has no implicit container.
    Required,
    /// In an environment variable.
    Optional,
}

/// Validates a `resourceFieldRef`.
pub(crate) fn validate_resource_field_ref(
    field_path: FieldPath<'_>,
    reference: &Value,
    container_name: ContainerName,
    errs: &mut FieldErrors,
) {
    let resource = reference["resource"].text();
    let is_hugepages =
        ["limits.hugepages-", "requests.hugepages-"].iter().any(|p| resource.starts_with(p));

    if container_name == ContainerName::Required && reference["containerName"].text().is_empty() {
        errs.required(format!("{field_path}.containerName"), "");
    } else if resource.is_empty() {
        errs.required(format!("{field_path}.resource"), "");
    } else if !RESOURCE_FIELD_PATHS.contains(&resource) && !is_hugepages {
        errs.not_supported(format!("{field_path}.resource"), resource, &RESOURCE_FIELD_PATHS);
    }

    let Ok(divisor) = Quantity::parse(reference["divisor"].text()) else { return };
    if divisor.is_zero() {
        return;
    }

    let divisor_text = divisor.to_string();
    let kind = match resource.split_once('.').map(|(_, kind)| kind) {
        Some("cpu") if matches!(divisor_text.as_str(), "1m" | "1") => return,
        Some("cpu") => {
            let detail = "only divisor's values 1m and 1 are supported with the cpu resource";
            errs.invalid(format!("{field_path}.divisor"), resource, detail);
            return;
        }
        Some("memory") => "memory",
        Some("ephemeral-storage") => "local ephemeral storage",
        Some(kind) if kind.starts_with("hugepages-") => "hugepages",
        _ => return,
    };

    if !SIZE_DIVISORS.contains(&divisor_text.as_str()) {
        let detail = format!(
            "only divisor's values {} are supported with the {kind} resource",
            SIZE_DIVISORS.join(", ")
        );
        errs.invalid(format!("{field_path}.divisor"), resource, detail);
    }
}

pub(crate) fn validate_env_from(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, source) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let prefix = source["prefix"].text();
        if !prefix.is_empty() {
            add_invalid(
                format_args!("{field_path}.prefix"),
                prefix,
                names::validate_env_var_name(prefix),
                errs,
            );
        }

        let mut source_count = 0;
        for key in ["configMapRef", "secretRef"] {
            let Some(reference) = source.get(key) else { continue };
            source_count += 1;

            match reference["name"].text() {
                "" => errs.required(format!("{field_path}.{key}.name"), ""),
                n => add_invalid(
                    format_args!("{field_path}.{key}.name"),
                    n,
                    names::validate_dns_subdomain(n),
                    errs,
                ),
            }
        }

        // Upstream reports these on the list, without the item's index.
        match source_count {
            0 => errs.invalid(path, "", "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => errs.invalid(path, "", "may not have more than one field specified at a time"),
        }
    }
}

/// Validates a container's `resizePolicy`. `restart_never` is set if the pod's restart policy is
/// `Never`.
pub(crate) fn validate_resize_policies(
    path: FieldPath<'_>,
    v: &Value,
    restart_never: bool,
    errs: &mut FieldErrors,
) {
    let mut names = BTreeSet::new();
    for (i, p) in v.items().iter().enumerate() {
        if !names.insert(p["resourceName"].text()) {
            errs.duplicate(format!("{path}[{i}]"), p["resourceName"].clone());
        }

        for (key, supported) in [
            ("resourceName", ["cpu", "memory"]),
            ("restartPolicy", ["NotRequired", "RestartContainer"]),
        ] {
            if p[key].text().is_empty() {
                errs.required(path, "");
            } else {
                validate_optional_enum(path, &p[key], &supported, errs);
            }
        }

        if restart_never && p["restartPolicy"].text() != "NotRequired" {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errs.invalid(path, p["restartPolicy"].text(), detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_value_from_requires_one_valid_source() {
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

        for (list, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_env(format_args!("e"), &list, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{list}");
        }
    }
}
