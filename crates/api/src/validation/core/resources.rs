//! Rules of what is asked for and of limits, by containers and by pods as a whole.

use crate::validation::{At, NON_NEGATIVE, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const STANDARD: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGE: &str = "hugepages-";

/// Whether a resource belongs to Kubernetes itself.
pub(crate) fn is_native(key: &str) -> bool {
    !key.contains('/') || key.contains("kubernetes.io/")
}

/// Whether more of it may be promised than there is.
pub(crate) fn overcommits(key: &str) -> bool {
    is_native(key) && !key.starts_with(HUGE)
}

/// What a quota can limit beside huge pages and what others define.
const OF_QUOTAS: [&str; 19] = [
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
/// From here on they are counted, not measured.
const COUNTED: usize = 10;

/// Whether quotas know the resource by itself.
pub(crate) fn is_of_quotas(key: &str) -> bool {
    OF_QUOTAS.contains(&key) || key.starts_with(HUGE) || key.starts_with("requests.hugepages-")
}

/// Whether somebody else defined it.
pub(crate) fn is_extended(key: &str) -> bool {
    !is_native(key)
        && !key.starts_with("requests.")
        && names::qualified(&format!("requests.{key}")).is_empty()
}

/// The name of a resource of any kind.
pub(crate) fn any_resource_name(at: At<'_>, key: &str, errs: &mut FieldErrors) {
    let wrong = names::qualified(key);
    if wrong.is_empty() && !key.contains('/') && !is_of_quotas(key) && key != "storage" {
        errs.invalid(at, key, "must be a standard resource type or fully qualified");
    }
    reasons(at, key, wrong, errs);
}

/// The name of a resource that containers may ask for.
pub(crate) fn resource_name(at: At<'_>, key: &str, errs: &mut FieldErrors) {
    any_resource_name(at, key, errs);
    if !key.contains('/') {
        if !STANDARD.contains(&key) && !key.starts_with(HUGE) {
            errs.invalid(at, key, "must be a standard resource for containers");
        }
    } else if !is_native(key) && !is_extended(key) {
        errs.invalid(at, key, "doesn't follow extended resource name standard");
    }
}

/// An amount is not below zero, and whole where things are counted.
pub(crate) fn quantity(at: At<'_>, key: &str, v: &Value, errs: &mut FieldErrors) {
    let Ok(q) = Quantity::parse(v.text()) else { return };
    if q.is_negative() {
        errs.invalid(at, v.clone(), NON_NEGATIVE);
    }
    if !q.is_whole() && (OF_QUOTAS[COUNTED..].contains(&key) || is_extended(key)) {
        errs.invalid(at, v.clone(), "must be an integer");
    }
}

/// What a pod may ask for as a whole (KEP-2837).
const OF_PODS: [&str; 3] = ["cpu", HUGE, "memory"];

fn pod_resource_name(at: At<'_>, key: &str, errs: &mut FieldErrors) {
    let before = errs.len();
    any_resource_name(at, key, errs);
    if errs.len() == before && !key.starts_with(HUGE) && !OF_PODS.contains(&key) {
        errs.not_supported(at, key, &OF_PODS);
    }
}

/// Requests and limits of a container.
pub(crate) fn resources(at: At<'_>, r: &Value, errs: &mut FieldErrors) {
    named_resources(at, r, resource_name, errs);
}

/// Requests and limits of a pod as a whole.
pub(crate) fn pod_resources(at: At<'_>, r: &Value, errs: &mut FieldErrors) {
    named_resources(at, r, pod_resource_name, errs);
}

fn named_resources(
    at: At<'_>,
    r: &Value,
    resource_name: fn(At<'_>, &str, &mut FieldErrors),
    errs: &mut FieldErrors,
) {
    for list in ["limits", "requests"] {
        for (key, v) in r[list].members() {
            let at = format_args!("{at}.{list}[{key}]");
            resource_name(at, key, errs);
            amount(at, key, v, errs);
        }
    }
    for (key, v) in r["requests"].members() {
        let Ok(request) = Quantity::parse(v.text()) else { continue };
        let limit = r["limits"][key].as_str().and_then(|text| Quantity::parse(text).ok());
        let field = format_args!("{at}.requests");
        match limit {
            None if !overcommits(key) => errs.required(
                format!("{at}.limits"),
                "Limit must be set for non overcommitable resources",
            ),
            Some(limit) if !overcommits(key) && request != limit => {
                errs.invalid(field, v.clone(), format!("must be equal to {key} limit of {limit}"));
            }
            Some(limit) if request > limit => {
                let text = format!("must be less than or equal to {key} limit of {limit}");
                errs.invalid(field, v.clone(), text);
            }
            _ => {}
        }
    }
    let any = |wanted: &dyn Fn(&str) -> bool| {
        ["limits", "requests"].iter().any(|list| r[*list].members().any(|(key, _)| wanted(key)))
    };
    if any(&|key| key.starts_with(HUGE)) && !any(&|key| matches!(key, "cpu" | "memory")) {
        errs.forbidden(at, "HugePages require cpu or memory");
    }
}

fn amount(at: At<'_>, key: &str, v: &Value, errs: &mut FieldErrors) {
    quantity(at, key, v, errs);
    let Ok(q) = Quantity::parse(v.text()) else { return };
    if let Some(size) = key.strip_prefix(HUGE).and_then(|size| Quantity::parse(size).ok())
        && (size.value() == 0 || q.value() % size.value() != 0)
    {
        let text = format!("{} is not positive integer multiple of {key}", v.text());
        errs.invalid(at, v.clone(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_fit_into_limits() {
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
        for (r, wanted) in cases {
            let mut errs = FieldErrors::new();
            resources(format_args!("r"), &r, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{r}");
        }
    }
}
