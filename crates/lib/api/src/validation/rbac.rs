//! Validation of RBAC roles and bindings.
//!
//! Upstream: `pkg/apis/rbac/validation`.

use crate::validation::{FieldPath, validate_enum, validate_label_selector};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

/// Validates a Role.
pub fn validate_role(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for (i, rule) in new["rules"].items().iter().enumerate() {
        validate_policy_rule(format_args!("rules[{i}]"), rule, Scope::Namespaced, errs);
    }
}

/// Validates a ClusterRole.
pub fn validate_cluster_role(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for (i, rule) in new["rules"].items().iter().enumerate() {
        validate_policy_rule(format_args!("rules[{i}]"), rule, Scope::Cluster, errs);
    }

    let aggregation = &new["aggregationRule"];
    if aggregation.is_null() {
        return;
    }

    let path = "aggregationRule.clusterRoleSelectors";
    let selectors = aggregation["clusterRoleSelectors"].items();
    if selectors.is_empty() {
        errs.required(
            path,
            "at least one clusterRoleSelector required if aggregationRule is non-nil",
        );
    }

    for (i, selector) in selectors.iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let errors_before = errs.len();
        validate_label_selector(field_path, selector, errs);

        if errs.len() > errors_before {
            errs.invalid(field_path, Value::Null, "invalid label selector.");
        }
    }
}

/// Where a role or binding applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// A Role or RoleBinding.
    Namespaced,
    /// A ClusterRole or ClusterRoleBinding.
    Cluster,
}

fn validate_policy_rule(path: FieldPath<'_>, rule: &Value, scope: Scope, errs: &mut FieldErrors) {
    if rule["verbs"].is_empty() {
        errs.required(format!("{path}.verbs"), "verbs must contain at least one value");
    }

    if !rule["nonResourceURLs"].is_empty() {
        let field_path = format_args!("{path}.nonResourceURLs");
        if scope == Scope::Namespaced {
            let detail = "namespaced rules cannot apply to non-resource URLs";
            errs.invalid(field_path, rule["nonResourceURLs"].clone(), detail);
        }

        let has_resource_fields =
            ["apiGroups", "resources", "resourceNames"].iter().any(|k| !rule[*k].is_empty());
        if has_resource_fields {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errs.invalid(field_path, rule["nonResourceURLs"].clone(), detail);
        }

        return;
    }

    if rule["apiGroups"].is_empty() {
        errs.required(
            format!("{path}.apiGroups"),
            "resource rules must supply at least one api group",
        );
    }

    if rule["resources"].is_empty() {
        errs.required(
            format!("{path}.resources"),
            "resource rules must supply at least one resource",
        );
    }
}

/// Validates a RoleBinding.
pub fn validate_role_binding(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_binding(new, old, Scope::Namespaced, errs);
}

/// Validates a ClusterRoleBinding.
pub fn validate_cluster_role_binding(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_binding(new, old, Scope::Cluster, errs);
}

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

fn validate_binding(new: &Value, old: Option<&Value>, scope: Scope, errs: &mut FieldErrors) {
    let role = &new["roleRef"];
    validate_enum(format_args!("roleRef.apiGroup"), &role["apiGroup"], &[RBAC_GROUP], errs);

    let kinds: &[&str] =
        if scope == Scope::Namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    validate_enum(format_args!("roleRef.kind"), &role["kind"], kinds, errs);

    match role["name"].text() {
        "" => errs.required("roleRef.name", ""),
        n => super::add_invalid(
            format_args!("roleRef.name"),
            n,
            apimachinery::names::validate_path_segment(n),
            errs,
        ),
    }

    for (i, subject) in new["subjects"].items().iter().enumerate() {
        validate_subject(format_args!("subjects[{i}]"), subject, scope, errs);
    }

    if let Some(old) = old
        && old["roleRef"] != *role
    {
        errs.invalid("roleRef", crate::go_format::to_go_field_names(role), "cannot change roleRef");
    }
}

fn validate_subject(path: FieldPath<'_>, subject: &Value, scope: Scope, errs: &mut FieldErrors) {
    let name = subject["name"].text();
    if name.is_empty() {
        errs.required(format!("{path}.name"), "");
    }

    match subject["kind"].text() {
        "ServiceAccount" => {
            if !name.is_empty() {
                super::add_invalid(
                    format_args!("{path}.name"),
                    name,
                    apimachinery::names::validate_dns_subdomain(name),
                    errs,
                );
            }

            if !subject["apiGroup"].text().is_empty() {
                errs.not_supported(format!("{path}.apiGroup"), subject["apiGroup"].clone(), &[""]);
            }
            if scope == Scope::Cluster && subject["namespace"].text().is_empty() {
                errs.required(format!("{path}.namespace"), "");
            }
        }
        "User" | "Group" => {
            validate_enum(
                format_args!("{path}.apiGroup"),
                &subject["apiGroup"],
                &[RBAC_GROUP],
                errs,
            );
        }
        _ => {
            let supported = ["ServiceAccount", "User", "Group"];
            validate_enum(format_args!("{path}.kind"), &subject["kind"], &supported, errs);
        }
    }
}
