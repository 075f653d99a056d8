//! Validation of LimitRange and ResourceQuota.

use std::collections::BTreeSet;

use crate::validation::{FIELD_IMMUTABLE, FieldPath, add_invalid};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Validates a LimitRange.
pub fn validate_limit_range(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let mut kinds = BTreeSet::new();
    for (i, item) in new["spec"]["limits"].items().iter().enumerate() {
        let field_path = format_args!("spec.limits[{i}]");
        let kind = item["type"].text();
        let standard_types = ["Pod", "Container", "PersistentVolumeClaim"];
        let messages = names::validate_qualified_name(kind);

        if messages.is_empty() && !standard_types.contains(&kind) && !kind.contains('/') {
            let text = "must be a standard limit type or fully qualified";
            errs.invalid(format!("{field_path}.type"), kind, text);
        }

        add_invalid(format_args!("{field_path}.type"), kind, messages, errs);
        if !kinds.insert(kind) {
            errs.duplicate(format!("{field_path}.type"), kind);
        }

        if kind == "Pod" {
            for f in ["default", "defaultRequest"] {
                if !item[f].is_empty() {
                    errs.forbidden(
                        format!("{field_path}.{f}"),
                        "may not be specified when `type` is 'Pod'",
                    );
                }
            }
        }

        validate_limit_range_item(field_path, item, errs);
    }
}

fn validate_limit_resource_names(
    field_path: FieldPath<'_>,
    item: &Value,
    lists: &[&str],
    errs: &mut FieldErrors,
) {
    for list in lists {
        for (key, _) in item[*list].members() {
            let field_path = format_args!("{field_path}.{list}[{key}]");
            if matches!(item["type"].text(), "Pod" | "Container") {
                super::resources::validate_container_resource_name(field_path, key, errs);
            } else {
                super::resources::validate_resource_name(field_path, key, errs);
            }
        }
    }
}

fn validate_limit_range_item(field_path: FieldPath<'_>, item: &Value, errs: &mut FieldErrors) {
    // Pod limits have no defaults. The caller already rejected those fields as a whole.
    let lists = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let lists = if item["type"].text() == "Pod" {
        &["max", "min", "maxLimitRequestRatio"][..]
    } else {
        &lists
    };

    let quantity = |list: &str, key: &str| {
        let text = lists.contains(&list).then(|| item[list][key].as_str()).flatten();
        text.and_then(|s| Quantity::parse(s).ok())
    };

    let mut keys: Vec<&str> =
        lists.iter().flat_map(|list| item[*list].members().map(|(resource, _)| resource)).collect();
    keys.sort_unstable();
    keys.dedup();
    validate_limit_resource_names(field_path, item, lists, errs);

    if item["type"].text() == "PersistentVolumeClaim" && !keys.contains(&"storage") {
        let text = "either minimum or maximum storage value is required, but neither was provided";
        errs.required(format!("{field_path}.limits"), text);
    }

    for resource in keys {
        let mut check_order = |field: &str, low: (&str, &str), high: (&str, &str)| {
            if let (Some(a), Some(b)) = (quantity(low.0, resource), quantity(high.0, resource))
                && a > b
            {
                // For `default`, upstream shows the bound rather than the value.
                let shown = match (low.0, high.0) {
                    ("min", "default") => &item["min"],
                    ("default", "max") => &item["max"],
                    _ => &item[field],
                };

                let shown = shown[resource].clone();
                let text = format!("{} value {a} is greater than {} value {b}", low.1, high.1);
                errs.invalid(format!("{field_path}.{field}[{resource}]"), shown, text);
            }
        };

        // Each bound is its field name and its wording in the message.
        let min = ("min", "min");
        let max = ("max", "max");
        let default_request = ("defaultRequest", "default request");
        let default_limit = ("default", "default");
        check_order("min", min, max);
        check_order("defaultRequest", min, default_request);
        check_order("defaultRequest", default_request, max);
        check_order("defaultRequest", default_request, ("default", "default limit"));
        check_order("default", min, default_limit);
        check_order("default", default_limit, max);

        if let Some(ratio) = quantity("maxLimitRequestRatio", resource) {
            let field = format!("{field_path}.maxLimitRequestRatio[{resource}]");
            let shown = &item["maxLimitRequestRatio"][resource];
            if ratio < Quantity::from_int(1) {
                errs.invalid(&field, shown.clone(), format!("ratio {ratio} is less than 1"));
            }

            if let (Some(min), Some(max)) = (quantity("min", resource), quantity("max", resource))
                && ratio.as_f64() > max.as_f64() / min.as_f64()
            {
                let max_ratio = max.as_f64() / min.as_f64();
                let text = format!("ratio {ratio} is greater than max/min = {max_ratio:.6}");
                errs.invalid(field, shown.clone(), text);
            }
        }

        if let (Some(limit), Some(request)) =
            (quantity("default", resource), quantity("defaultRequest", resource))
            && limit != request
            && !super::resources::is_overcommit_allowed(resource)
        {
            let text = format!(
                "default value {limit} must equal to defaultRequest value {request} in {resource}"
            );
            let shown = item["defaultRequest"][resource].clone();
            errs.invalid(format!("{field_path}.defaultRequest[{resource}]"), shown, text);
        }
    }
}

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const COMPUTE_RESOURCES: [&str; 7] =
    ["pods", "cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// Returns whether a quota with this scope may track `resource`.
fn scope_allows_resource(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "NotBestEffort"
        | "Terminating"
        | "NotTerminating"
        | "PriorityClass"
        | "CrossNamespacePodAffinity" => {
            COMPUTE_RESOURCES.contains(&resource)
                || ["ephemeral-storage", "requests.ephemeral-storage", "limits.ephemeral-storage"]
                    .contains(&resource)
                || resource == "count/pods"
                || resource.contains("hugepages-")
                || (resource.starts_with("requests.") && resource.contains('/'))
        }
        "VolumeAttributesClass" => matches!(
            resource,
            "requests.storage" | "persistentvolumeclaims" | "count/persistentvolumeclaims"
        ),
        _ => true,
    }
}

fn validate_scopes(spec: &Value, errs: &mut FieldErrors) {
    let scopes = &spec["scopes"];
    let unsupported_count = |scope: &str| {
        let standard = spec["hard"]
            .members()
            .filter(|(key, _)| super::resources::is_standard_quota_resource(key));
        standard.filter(|(key, _)| !scope_allows_resource(scope, key)).count()
    };

    for scope in scopes.items() {
        if errs.is_full() {
            return;
        }
        if !SCOPES.contains(&scope.text()) {
            errs.invalid("spec.scopes", scopes.clone(), "unsupported scope");
        }
        for _ in 0..unsupported_count(scope.text()) {
            errs.invalid("spec.scopes", scopes.clone(), "unsupported scope applied to resource");
        }
    }

    let field_path = "spec.scopeSelector.matchExpressions";
    let expressions = &spec["scopeSelector"]["matchExpressions"];
    let scope_names: [Vec<&str>; 2] = [
        scopes.items().iter().map(Value::text).collect(),
        expressions.items().iter().map(|item| item["scopeName"].text()).collect(),
    ];

    for (names, field) in scope_names.iter().zip(["spec.scopes", field_path]) {
        for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
            if pair.iter().all(|scope| names.contains(scope)) {
                errs.invalid(field, scopes.clone(), "conflicting scopes");
            }
        }
    }

    for item in expressions.items() {
        if errs.is_full() {
            return;
        }

        let scope = item["scopeName"].text();
        let operator = item["operator"].text();
        if !SCOPES.contains(&scope) {
            errs.invalid(format!("{field_path}.scopeName"), scope, "unsupported scope");
        }

        for _ in 0..unsupported_count(scope) {
            let shown = crate::go_format::to_go_field_names(&spec["scopeSelector"]);
            errs.invalid(field_path, shown, "unsupported scope applied to resource");
        }

        let exists_only =
            !matches!(scope, "PriorityClass" | "VolumeAttributesClass") && SCOPES.contains(&scope);
        if exists_only && operator != "Exists" {
            let text = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                        ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                        ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            errs.invalid(format!("{field_path}.operator"), operator, text);
        }

        match (operator, item["values"].is_empty()) {
            ("In" | "NotIn", true) => errs.required(
                format!("{field_path}.values"),
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            ),
            ("Exists" | "DoesNotExist", false) => errs.invalid(
                format!("{field_path}.values"),
                item["values"].clone(),
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            ),
            ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
            _ => errs.invalid(
                format!("{field_path}.operator"),
                operator,
                "not a valid selector operator",
            ),
        }
    }
}

/// Validates a ResourceQuota.
pub fn validate_resource_quota(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_quota_resources(format_args!("spec.hard"), &new["spec"]["hard"], errs);
    validate_scopes(&new["spec"], errs);

    if let Some(old) = old {
        let sorted_scopes = |v: &Value| {
            let mut sorted: Vec<String> =
                v["spec"]["scopes"].items().iter().map(|s| s.text().to_owned()).collect();
            sorted.sort();
            sorted.dedup();
            sorted
        };

        if sorted_scopes(new) != sorted_scopes(old) {
            errs.invalid("spec.scopes", new["spec"]["scopes"].clone(), FIELD_IMMUTABLE);
        }
    }
}

/// Validates the status of a ResourceQuota.
pub fn validate_resource_quota_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_quota_resources(format_args!("status.hard"), &new["status"]["hard"], errs);
    validate_quota_resources(format_args!("status.used"), &new["status"]["used"], errs);
}

fn validate_quota_resources(field_path: FieldPath<'_>, list: &Value, errs: &mut FieldErrors) {
    for (key, v) in list.members() {
        let field_path = format_args!("{field_path}[{key}]");
        super::resources::validate_resource_name(field_path, key, errs);

        if !key.contains('/') && !super::resources::is_standard_quota_resource(key) {
            errs.invalid(field_path, key, "must be a standard resource for quota");
        }

        super::resources::validate_resource_quantity(field_path, key, v, errs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_messages(
        rules: fn(&Value, Option<&Value>, &mut FieldErrors),
        spec: Value,
    ) -> Vec<String> {
        let mut new = Value::object();
        new.set("spec", spec);
        let mut errs = FieldErrors::new();
        rules(&new, None, &mut errs);
        errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()
    }

    #[test]
    fn quota_rejects_unknown_and_fractional_resources() {
        let hard = apimachinery::json!({"foo": "1", "storage": "1", "pods": "1500m", "a.com/gpu": "1500m", "cpu": "1500m"});
        let actual = error_messages(validate_resource_quota, apimachinery::json!({"hard": hard}));
        let expected = [
            "spec.hard[foo]: Invalid value: \"foo\": must be a standard resource type or fully qualified",
            "spec.hard[foo]: Invalid value: \"foo\": must be a standard resource for quota",
            "spec.hard[storage]: Invalid value: \"storage\": must be a standard resource for quota",
            "spec.hard[pods]: Invalid value: \"1500m\": must be an integer",
            "spec.hard[a.com/gpu]: Invalid value: \"1500m\": must be an integer",
        ];
        assert_eq!(actual.len(), expected.len(), "{actual:?}");
        expected
            .iter()
            .for_each(|one| assert!(actual.iter().any(|f| f == one), "{one}: {actual:?}"));
    }

    #[test]
    fn scope_error_is_reported_per_unsupported_resource() {
        let hard = apimachinery::json!({"services": "1", "secrets": "1", "count/jobs.batch": "1", "pods": "1"});
        let actual = error_messages(
            validate_resource_quota,
            apimachinery::json!({"hard": hard, "scopes": ["BestEffort"]}),
        );
        assert_eq!(actual.len(), 2, "{actual:?}");
    }

    #[test]
    fn limit_ratio_must_not_exceed_max_over_min() {
        let item = apimachinery::json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"},
            "maxLimitRequestRatio": {"cpu": "3"}});
        let actual = error_messages(validate_limit_range, apimachinery::json!({"limits": [item]}));
        let text = "ratio 3 is greater than max/min = 2.000000";
        assert!(actual.len() == 1 && actual[0].ends_with(text), "{actual:?}");
    }
}
