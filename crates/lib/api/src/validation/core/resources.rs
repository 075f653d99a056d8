//! Validation of resource names, requests and limits, for containers and pods.

use crate::validation::{FieldPath, NON_NEGATIVE, add_invalid};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const STANDARD_CONTAINER_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGEPAGES_PREFIX: &str = "hugepages-";

/// Returns whether a resource is unprefixed or in the `kubernetes.io` domain.
pub(crate) fn is_native_resource(key: &str) -> bool {
    !key.contains('/') || key.contains("kubernetes.io/")
}

/// Returns whether a resource's request may be lower than its limit.
pub(crate) fn is_overcommit_allowed(key: &str) -> bool {
    is_native_resource(key) && !key.starts_with(HUGEPAGES_PREFIX)
}

/// The standard quota resources, apart from huge pages and extended resources.
const STANDARD_QUOTA_RESOURCES: [&str; 19] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.storage",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "persistentvolumeclaims",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];

/// The index in `STANDARD_QUOTA_RESOURCES` from which resources are object counts and must be
/// integers.
const FIRST_INTEGER_RESOURCE: usize = 10;

/// Returns whether `key` is a standard quota resource.
pub(crate) fn is_standard_quota_resource(key: &str) -> bool {
    STANDARD_QUOTA_RESOURCES.contains(&key)
        || key.starts_with(HUGEPAGES_PREFIX)
        || key.starts_with("requests.hugepages-")
}

/// Returns whether `key` is an extended resource.
pub(crate) fn is_extended_resource(key: &str) -> bool {
    !is_native_resource(key)
        && !key.starts_with("requests.")
        && names::validate_qualified_name(&format!("requests.{key}")).is_empty()
}

/// Validates a resource name in any context.
pub(crate) fn validate_resource_name(field_path: FieldPath<'_>, key: &str, errs: &mut FieldErrors) {
    let messages = names::validate_qualified_name(key);
    if messages.is_empty()
        && !key.contains('/')
        && !is_standard_quota_resource(key)
        && key != "storage"
    {
        errs.invalid(field_path, key, "must be a standard resource type or fully qualified");
    }

    add_invalid(field_path, key, messages, errs);
}

/// Validates the name of a container resource.
pub(crate) fn validate_container_resource_name(
    field_path: FieldPath<'_>,
    key: &str,
    errs: &mut FieldErrors,
) {
    validate_resource_name(field_path, key, errs);
    if !key.contains('/') {
        if !STANDARD_CONTAINER_RESOURCES.contains(&key) && !key.starts_with(HUGEPAGES_PREFIX) {
            errs.invalid(field_path, key, "must be a standard resource for containers");
        }
    } else if !is_native_resource(key) && !is_extended_resource(key) {
        errs.invalid(field_path, key, "doesn't follow extended resource name standard");
    }
}

/// Validates that a quantity is non-negative, and an integer for counted and extended resources.
pub(crate) fn validate_resource_quantity(
    field_path: FieldPath<'_>,
    key: &str,
    v: &Value,
    errs: &mut FieldErrors,
) {
    let Ok(q) = Quantity::parse(v.text()) else { return };
    if q.is_negative() {
        errs.invalid(field_path, v.clone(), NON_NEGATIVE);
    }

    if !q.is_integer()
        && (STANDARD_QUOTA_RESOURCES[FIRST_INTEGER_RESOURCE..].contains(&key)
            || is_extended_resource(key))
    {
        errs.invalid(field_path, v.clone(), "must be an integer");
    }
}

/// The resources allowed in pod-level `resources` (KEP-2837).
const POD_LEVEL_RESOURCES: [&str; 3] = ["cpu", HUGEPAGES_PREFIX, "memory"];

fn validate_pod_resource_name(field_path: FieldPath<'_>, key: &str, errs: &mut FieldErrors) {
    let errors_before = errs.len();
    validate_resource_name(field_path, key, errs);

    if errs.len() == errors_before
        && !key.starts_with(HUGEPAGES_PREFIX)
        && !POD_LEVEL_RESOURCES.contains(&key)
    {
        errs.not_supported(field_path, key, &POD_LEVEL_RESOURCES);
    }
}

/// Validates the requests and limits of a container.
pub(crate) fn validate_container_resources(
    field_path: FieldPath<'_>,
    requirements: &Value,
    errs: &mut FieldErrors,
) {
    validate_requirements(field_path, requirements, validate_container_resource_name, errs);
}

/// Validates pod-level requests and limits.
pub(crate) fn validate_pod_resources(
    field_path: FieldPath<'_>,
    requirements: &Value,
    errs: &mut FieldErrors,
) {
    validate_requirements(field_path, requirements, validate_pod_resource_name, errs);
}

fn validate_requirements(
    field_path: FieldPath<'_>,
    requirements: &Value,
    validate_name: fn(FieldPath<'_>, &str, &mut FieldErrors),
    errs: &mut FieldErrors,
) {
    for list in ["limits", "requests"] {
        for (key, v) in requirements[list].members() {
            let field_path = format_args!("{field_path}.{list}[{key}]");
            validate_name(field_path, key, errs);
            validate_quantity_and_hugepages(field_path, key, v, errs);
        }
    }

    for (key, v) in requirements["requests"].members() {
        let Ok(request) = Quantity::parse(v.text()) else { continue };
        let limit =
            requirements["limits"][key].as_str().and_then(|detail| Quantity::parse(detail).ok());
        let field = format_args!("{field_path}.requests");

        match limit {
            None if !is_overcommit_allowed(key) => errs.required(
                format!("{field_path}.limits"),
                "Limit must be set for non overcommitable resources",
            ),
            Some(limit) if !is_overcommit_allowed(key) && request != limit => {
                errs.invalid(field, v.clone(), format!("must be equal to {key} limit of {limit}"));
            }
            Some(limit) if request > limit => {
                let detail = format!("must be less than or equal to {key} limit of {limit}");
                errs.invalid(field, v.clone(), detail);
            }
            _ => {}
        }
    }

    let any_resource = |matches: &dyn Fn(&str) -> bool| {
        ["limits", "requests"]
            .iter()
            .any(|list| requirements[*list].members().any(|(key, _)| matches(key)))
    };

    if any_resource(&|key| key.starts_with(HUGEPAGES_PREFIX))
        && !any_resource(&|key| matches!(key, "cpu" | "memory"))
    {
        errs.forbidden(field_path, "HugePages require cpu or memory");
    }
}

fn validate_quantity_and_hugepages(
    field_path: FieldPath<'_>,
    key: &str,
    v: &Value,
    errs: &mut FieldErrors,
) {
    validate_resource_quantity(field_path, key, v, errs);
    let Ok(q) = Quantity::parse(v.text()) else { return };
    if let Some(size) =
        key.strip_prefix(HUGEPAGES_PREFIX).and_then(|size| Quantity::parse(size).ok())
        && (size.value() == 0 || q.value() % size.value() != 0)
    {
        let detail = format!("{} is not positive integer multiple of {key}", v.text());
        errs.invalid(field_path, v.clone(), detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_must_fit_limits() {
        let cases = [
            (apimachinery::json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}), vec![]),
            (
                apimachinery::json!({"requests": {"cpu": "3"}, "limits": {"cpu": "2"}}),
                vec!["r.requests"],
            ),
            (apimachinery::json!({"requests": {"a.com/gpu": "1"}}), vec!["r.limits"]),
            (apimachinery::json!({"limits": {"a.com/gpu": "500m"}}), vec!["r.limits[a.com/gpu]"]),
            (
                apimachinery::json!({"limits": {"hugepages-2Mi": "3Mi"}}),
                vec!["r.limits[hugepages-2Mi]", "r"],
            ),
            (apimachinery::json!({"limits": {"foo": "1"}}), vec!["r.limits[foo]", "r.limits[foo]"]),
        ];

        for (requirements, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_container_resources(format_args!("r"), &requirements, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{requirements}");
        }
    }
}
