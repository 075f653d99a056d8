//! Rules of limit ranges and quotas.

use std::collections::BTreeSet;

use crate::validation::{At, IMMUTABLE, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// LimitRange.
pub fn limit_range(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let mut kinds = BTreeSet::new();
    for (i, l) in new["spec"]["limits"].items().iter().enumerate() {
        let at = format_args!("spec.limits[{i}]");
        let kind = l["type"].text();
        let (known, wrong) =
            (["Pod", "Container", "PersistentVolumeClaim"], names::qualified(kind));
        if wrong.is_empty() && !known.contains(&kind) && !kind.contains('/') {
            let text = "must be a standard limit type or fully qualified";
            errs.invalid(format!("{at}.type"), kind, text);
        }
        reasons(format_args!("{at}.type"), kind, wrong, errs);
        if !kinds.insert(kind) {
            errs.duplicate(format!("{at}.type"), kind);
        }
        if kind == "Pod" {
            for f in ["default", "defaultRequest"] {
                if !l[f].is_empty() {
                    errs.forbidden(
                        format!("{at}.{f}"),
                        "may not be specified when `type` is 'Pod'",
                    );
                }
            }
        }
        limit_item(at, l, errs);
    }
}

fn limit_names(at: At<'_>, l: &Value, lists: &[&str], errs: &mut FieldErrors) {
    for list in lists {
        for (key, _) in l[*list].members() {
            let at = format_args!("{at}.{list}[{key}]");
            if matches!(l["type"].text(), "Pod" | "Container") {
                super::resources::resource_name(at, key, errs);
            } else {
                super::resources::any_resource_name(at, key, errs);
            }
        }
    }
}

fn limit_item(at: At<'_>, l: &Value, errs: &mut FieldErrors) {
    // Pods have no defaults: what is said there is refused as a whole.
    let lists = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
    let lists = if l["type"].text() == "Pod" {
        &["max", "min", "maxLimitRequestRatio"][..]
    } else {
        &lists
    };
    let q = |list: &str, key: &str| {
        let text = lists.contains(&list).then(|| l[list][key].as_str()).flatten();
        text.and_then(|s| Quantity::parse(s).ok())
    };
    let mut keys: Vec<&str> =
        lists.iter().flat_map(|list| l[*list].members().map(|(k, _)| k)).collect();
    keys.sort_unstable();
    keys.dedup();
    limit_names(at, l, lists, errs);
    if l["type"].text() == "PersistentVolumeClaim" && !keys.contains(&"storage") {
        let text = "either minimum or maximum storage value is required, but neither was provided";
        errs.required(format!("{at}.limits"), text);
    }
    for k in keys {
        let mut above = |field: &str, low: (&str, &str), high: (&str, &str)| {
            if let (Some(a), Some(b)) = (q(low.0, k), q(high.0, k))
                && a > b
            {
                // Of a default, upstream shows what it is compared with.
                let shown = match (low.0, high.0) {
                    ("min", "default") => &l["min"],
                    ("default", "max") => &l["max"],
                    _ => &l[field],
                };
                let shown = shown[k].clone();
                let text = format!("{} value {a} is greater than {} value {b}", low.1, high.1);
                errs.invalid(format!("{at}.{field}[{k}]"), shown, text);
            }
        };
        let (min, max) = (("min", "min"), ("max", "max"));
        let (dr, d) = (("defaultRequest", "default request"), ("default", "default"));
        above("min", min, max);
        above("defaultRequest", min, dr);
        above("defaultRequest", dr, max);
        above("defaultRequest", dr, ("default", "default limit"));
        above("default", min, d);
        above("default", d, max);
        if let Some(r) = q("maxLimitRequestRatio", k) {
            let (field, shown) =
                (format!("{at}.maxLimitRequestRatio[{k}]"), &l["maxLimitRequestRatio"][k]);
            if r < Quantity::of(1) {
                errs.invalid(&field, shown.clone(), format!("ratio {r} is less than 1"));
            }
            if let (Some(min), Some(max)) = (q("min", k), q("max", k))
                && r.as_f64() > max.as_f64() / min.as_f64()
            {
                let most = max.as_f64() / min.as_f64();
                let text = format!("ratio {r} is greater than max/min = {most:.6}");
                errs.invalid(field, shown.clone(), text);
            }
        }
        if let (Some(limit), Some(request)) = (q("default", k), q("defaultRequest", k))
            && limit != request
            && !super::resources::overcommits(k)
        {
            let text = format!(
                "default value {limit} must equal to defaultRequest value {request} in {k}"
            );
            let shown = l["defaultRequest"][k].clone();
            errs.invalid(format!("{at}.defaultRequest[{k}]"), shown, text);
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
const COMPUTE: [&str; 7] =
    ["pods", "cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

/// Whether a resource is counted by the things this scope tells apart.
fn scope_fits(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "NotBestEffort"
        | "Terminating"
        | "NotTerminating"
        | "PriorityClass"
        | "CrossNamespacePodAffinity" => {
            COMPUTE.contains(&resource)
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

fn scopes(spec: &Value, errs: &mut FieldErrors) {
    let list = &spec["scopes"];
    let misfits = |scope: &str| {
        let of_quotas =
            spec["hard"].members().filter(|(key, _)| super::resources::is_of_quotas(key));
        of_quotas.filter(|(key, _)| !scope_fits(scope, key)).count()
    };
    for scope in list.items() {
        if errs.is_full() {
            return;
        }
        if !SCOPES.contains(&scope.text()) {
            errs.invalid("spec.scopes", list.clone(), "unsupported scope");
        }
        for _ in 0..misfits(scope.text()) {
            errs.invalid("spec.scopes", list.clone(), "unsupported scope applied to resource");
        }
    }
    let at = "spec.scopeSelector.matchExpressions";
    let all = &spec["scopeSelector"]["matchExpressions"];
    let named: [Vec<&str>; 2] = [
        list.items().iter().map(Value::text).collect(),
        all.items().iter().map(|item| item["scopeName"].text()).collect(),
    ];
    for (names, field) in named.iter().zip(["spec.scopes", at]) {
        for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
            if pair.iter().all(|scope| names.contains(scope)) {
                errs.invalid(field, list.clone(), "conflicting scopes");
            }
        }
    }
    for item in all.items() {
        if errs.is_full() {
            return;
        }
        let (scope, operator) = (item["scopeName"].text(), item["operator"].text());
        if !SCOPES.contains(&scope) {
            errs.invalid(format!("{at}.scopeName"), scope, "unsupported scope");
        }
        for _ in 0..misfits(scope) {
            let shown = crate::validation::internal(&spec["scopeSelector"]);
            errs.invalid(at, shown, "unsupported scope applied to resource");
        }
        let binary =
            !matches!(scope, "PriorityClass" | "VolumeAttributesClass") && SCOPES.contains(&scope);
        if binary && operator != "Exists" {
            let text = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                        ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                        ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            errs.invalid(format!("{at}.operator"), operator, text);
        }
        match (operator, item["values"].is_empty()) {
            ("In" | "NotIn", true) => errs.required(
                format!("{at}.values"),
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            ),
            ("Exists" | "DoesNotExist", false) => errs.invalid(
                format!("{at}.values"),
                item["values"].clone(),
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            ),
            ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
            _ => errs.invalid(format!("{at}.operator"), operator, "not a valid selector operator"),
        }
    }
}

/// ResourceQuota.
pub fn resource_quota(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    quota_list(format_args!("spec.hard"), &new["spec"]["hard"], errs);
    scopes(&new["spec"], errs);
    if let Some(old) = old {
        let key = |v: &Value| {
            let mut l: Vec<String> =
                v["spec"]["scopes"].items().iter().map(|s| s.text().to_owned()).collect();
            l.sort();
            l
        };
        if key(new) != key(old) {
            errs.invalid("spec.scopes", new["spec"]["scopes"].clone(), IMMUTABLE);
        }
    }
}

/// What the status of a quota may say.
pub fn quota_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    quota_list(format_args!("status.hard"), &new["status"]["hard"], errs);
    quota_list(format_args!("status.used"), &new["status"]["used"], errs);
}

fn quota_list(at: At<'_>, list: &Value, errs: &mut FieldErrors) {
    for (key, v) in list.members() {
        let at = format_args!("{at}[{key}]");
        super::resources::any_resource_name(at, key, errs);
        if !key.contains('/') && !super::resources::is_of_quotas(key) {
            errs.invalid(at, key, "must be a standard resource for quota");
        }
        super::resources::quantity(at, key, v, errs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rules: fn(&Value, Option<&Value>, &mut FieldErrors), spec: Value) -> Vec<String> {
        let mut new = Value::object();
        new.set("spec", spec);
        let mut errs = FieldErrors::new();
        rules(&new, None, &mut errs);
        errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()
    }

    #[test]
    fn quotas_limit_what_they_know() {
        let hard = apimachinery::json!({"foo": "1", "storage": "1", "pods": "1500m", "a.com/gpu": "1500m", "cpu": "1500m"});
        let found = check(resource_quota, apimachinery::json!({"hard": hard}));
        let wanted = [
            "spec.hard[foo]: Invalid value: \"foo\": must be a standard resource type or fully qualified",
            "spec.hard[foo]: Invalid value: \"foo\": must be a standard resource for quota",
            "spec.hard[storage]: Invalid value: \"storage\": must be a standard resource for quota",
            "spec.hard[pods]: Invalid value: \"1500m\": must be an integer",
            "spec.hard[a.com/gpu]: Invalid value: \"1500m\": must be an integer",
        ];
        assert_eq!(found.len(), wanted.len(), "{found:?}");
        wanted.iter().for_each(|one| assert!(found.iter().any(|f| f == one), "{one}: {found:?}"));
    }

    #[test]
    fn a_scope_is_refused_once_for_each_resource_it_does_not_fit() {
        let hard = apimachinery::json!({"services": "1", "secrets": "1", "count/jobs.batch": "1", "pods": "1"});
        let found =
            check(resource_quota, apimachinery::json!({"hard": hard, "scopes": ["BestEffort"]}));
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn ratios_fit_between_the_bounds() {
        let item = apimachinery::json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"},
            "maxLimitRequestRatio": {"cpu": "3"}});
        let found = check(limit_range, apimachinery::json!({"limits": [item]}));
        let text = "ratio 3 is greater than max/min = 2.000000";
        assert!(found.len() == 1 && found[0].ends_with(text), "{found:?}");
    }
}
