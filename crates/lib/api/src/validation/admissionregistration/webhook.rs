//! Validation of admission webhook configurations and APIService.
//!
//! Upstream: `pkg/apis/admissionregistration/validation`.

use std::collections::BTreeSet;

use crate::validation::admissionregistration::expression::validate_expression;
use crate::validation::{
    FieldPath, add_invalid, validate_enum, validate_label_selector, validate_optional_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use cel::admission::{PolicyScope, Role};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];
const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";
const MAX_MATCH_CONDITIONS: usize = 64;

/// Validates a ValidatingWebhookConfiguration or MutatingWebhookConfiguration.
pub fn validate_webhook_configuration(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, hook) in new["webhooks"].items().iter().enumerate() {
        let field_path = format_args!("webhooks[{i}]");
        validate_webhook(field_path, hook, errs);

        // Stored conditions are not compiled again, so that they cannot block a new CA bundle.
        let conditions = &hook["matchConditions"];
        let old_hook = old.and_then(|old| old["webhooks"].items().get(i));
        if old_hook.is_none_or(|old_hook| old_hook["matchConditions"] != *conditions) {
            let field_path = format_args!("{field_path}.matchConditions");
            validate_match_conditions(field_path, conditions, &PolicyScope::new(hook), errs);
        }

        let versions = &hook["admissionReviewVersions"];
        validate_review_versions(
            format_args!("{field_path}.admissionReviewVersions"),
            versions,
            errs,
        );

        let hook_name = hook["name"].text();
        if !hook_name.is_empty() && !names.insert(hook_name) {
            errs.duplicate(format!("{field_path}.name"), hook_name);
        }
    }
}

fn validate_webhook(field_path: FieldPath<'_>, hook: &Value, errs: &mut FieldErrors) {
    match hook["name"].text() {
        "" => errs.required(format!("{field_path}.name"), ""),
        n => {
            let messages = names::validate_dns_subdomain(n);
            if messages.is_empty() && n.split('.').count() < 3 {
                let detail = "should be a domain with at least three segments separated by dots";
                errs.invalid(format!("{field_path}.name"), n, detail);
            }

            add_invalid(format_args!("{field_path}.name"), n, messages, errs);
        }
    }

    for (i, rule) in hook["rules"].items().iter().enumerate() {
        validate_rule_with_operations(format_args!("{field_path}.rules[{i}]"), rule, errs);
    }

    for (key, supported) in
        [("failurePolicy", ["Fail", "Ignore"]), ("matchPolicy", ["Equivalent", "Exact"])]
    {
        validate_optional_enum(format_args!("{field_path}.{key}"), &hook[key], &supported, errs);
    }

    let effects = ["None", "NoneOnDryRun"];
    if hook.has("sideEffects") {
        validate_optional_enum(
            format_args!("{field_path}.sideEffects"),
            &hook["sideEffects"],
            &effects,
            errs,
        );
    } else {
        errs.required(
            format!("{field_path}.sideEffects"),
            "must specify one of None, NoneOnDryRun",
        );
    }

    if hook["timeoutSeconds"].as_int().is_some_and(|n| !(1..=30).contains(&n)) {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errs.invalid(
            format!("{field_path}.timeoutSeconds"),
            hook["timeoutSeconds"].clone(),
            detail,
        );
    }

    for key in ["namespaceSelector", "objectSelector"] {
        validate_label_selector(format_args!("{field_path}.{key}"), &hook[key], errs);
    }

    validate_optional_enum(
        format_args!("{field_path}.reinvocationPolicy"),
        &hook["reinvocationPolicy"],
        &["IfNeeded", "Never"],
        errs,
    );

    validate_client_config(format_args!("{field_path}.clientConfig"), &hook["clientConfig"], errs);
}

pub(crate) fn validate_review_versions(
    field_path: FieldPath<'_>,
    v: &Value,
    errs: &mut FieldErrors,
) {
    let list = v.items();
    if list.is_empty() {
        errs.required(field_path, "must specify one of v1, v1beta1");
        return;
    }

    let mut seen = BTreeSet::new();
    for (i, version) in list.iter().enumerate() {
        let field = format_args!("{field_path}[{i}]");
        if !seen.insert(version.text()) {
            errs.invalid(field, version.clone(), "duplicate version");
        } else {
            add_invalid(field, version.text(), names::validate_dns1035_label(version.text()), errs);
        }
    }

    if !list.iter().any(|version| matches!(version.text(), "v1" | "v1beta1")) {
        errs.invalid(field_path, v.clone(), "must include at least one of v1, v1beta1");
    }
}

/// Validates an APIService, which registers an aggregated API server for a group version.
pub fn validate_api_service(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let group = spec["group"].text();
    let version = spec["version"].text();
    let name = apimachinery::meta::name(new);
    let expected = format!("{version}.{group}");

    if name != expected {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
        errs.invalid("metadata.name", name, detail);
    }

    if !group.is_empty() {
        add_invalid(format_args!("spec.group"), group, names::validate_dns_subdomain(group), errs);
    } else if version != "v1" {
        let detail = "only v1 may have an empty group and it better be legacy kube";
        errs.required("spec.group", detail);
    }

    add_invalid(
        format_args!("spec.version"),
        version,
        names::validate_dns1035_label(version),
        errs,
    );

    for (key, max) in [("groupPriorityMinimum", 20000), ("versionPriority", 1000)] {
        let priority = spec[key].as_int().unwrap_or(0);
        if !(1..=max).contains(&priority) {
            let detail = format!("must be positive and less than {max}");
            errs.invalid(format_args!("spec.{key}"), priority, detail);
        }
    }

    let service = &spec["service"];
    let ca_bundle = spec["caBundle"].text();
    let skip_tls_verify = spec["insecureSkipTLSVerify"].as_bool() == Some(true);

    if !service.is_null() {
        for key in ["namespace", "name"] {
            if service[key].text().is_empty() {
                errs.required(format_args!("spec.service.{key}"), "");
            }
        }

        validate_service_port(format_args!("spec.service"), service, errs);
        if skip_tls_verify && !ca_bundle.is_empty() {
            let detail = "may not be true if caBundle is present";
            errs.invalid("spec.insecureSkipTLSVerify", true, detail);
        }

        return;
    }

    if !ca_bundle.is_empty() {
        // The bundle is base64, and the message gives its decoded size.
        let size = format!("{} bytes", ca_bundle.len() / 4 * 3);
        errs.invalid("spec.caBundle", size, "local APIServices may not have a caBundle");
    }

    if skip_tls_verify {
        let detail = "local APIServices may not have insecureSkipTLSVerify";
        errs.invalid("spec.insecureSkipTLSVerify", true, detail);
    }
}

/// Validates the status conditions of an APIService.
pub fn validate_api_service_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for (i, condition) in new["status"]["conditions"].items().iter().enumerate() {
        let field_path = format_args!("status.conditions[{i}].status");
        validate_enum(field_path, &condition["status"], &["True", "False", "Unknown"], errs);
    }
}

/// Validates a `WebhookClientConfig`.
pub(crate) fn validate_client_config(
    field_path: FieldPath<'_>,
    config: &Value,
    errs: &mut FieldErrors,
) {
    match (config.get("url"), config.get("service")) {
        (Some(url), None) => {
            validate_webhook_url(format_args!("{field_path}.url"), url.text(), errs)
        }
        (None, Some(service)) => {
            validate_service_reference(format_args!("{field_path}.service"), service, errs)
        }
        _ => errs.required(field_path, "exactly one of url or service is required"),
    }
}

fn validate_webhook_url(field_path: FieldPath<'_>, url: &str, errs: &mut FieldErrors) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        errs.invalid(
            field_path,
            scheme,
            format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}"),
        );
    }

    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let host = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or("") };
    let (user, host) = host.rsplit_once('@').unwrap_or(("", host));

    if host.is_empty() {
        errs.invalid(field_path, "", format!("host must be specified{URL_FORMAT_HINT}"));
    }

    for (part, text) in [
        (user, "user information is not permitted in the URL"),
        (fragment, "fragments are not permitted in the URL"),
        (query, "query parameters are not permitted in the URL"),
    ] {
        if !part.is_empty() {
            errs.invalid(field_path, part, text);
        }
    }
}

fn validate_service_port(field_path: FieldPath<'_>, service: &Value, errs: &mut FieldErrors) {
    if service["port"].as_int().is_some_and(|n| !(1..=65535).contains(&n)) {
        let detail = format!("port is not valid: {}", crate::validation::PORT_RANGE);
        errs.invalid(format!("{field_path}.port"), service["port"].clone(), detail);
    }
}

fn validate_service_reference(field_path: FieldPath<'_>, service: &Value, errs: &mut FieldErrors) {
    for key in ["name", "namespace"] {
        if service[key].text().is_empty() {
            errs.required(format!("{field_path}.{key}"), "");
        }
    }

    validate_service_port(field_path, service, errs);
    let path = service["path"].text();
    let field_path = format_args!("{field_path}.path");

    if path.is_empty() || path == "/" {
        return;
    }

    let Some(rest) = path.strip_prefix('/') else {
        errs.invalid(field_path, path, "must start with a '/'");
        return;
    };

    let segments: Vec<&str> = rest.strip_suffix('/').unwrap_or(rest).split('/').collect();
    for (i, segment) in segments.iter().enumerate() {
        if segment.is_empty() {
            errs.invalid(field_path, path, format!("segment[{i}] may not be empty"));
        }

        for message in
            names::validate_dns_subdomain(segment).into_iter().filter(|_| !segment.is_empty())
        {
            errs.invalid(field_path, path, format!("segment[{i}]: {message}"));
        }
    }
}

/// Validates the `matchConditions` of a webhook or policy, which must have unique names.
pub(crate) fn validate_match_conditions(
    field_path: FieldPath<'_>,
    v: &Value,
    scope: &PolicyScope,
    errs: &mut FieldErrors,
) {
    let list = v.items();
    if list.len() > MAX_MATCH_CONDITIONS {
        errs.too_many(field_path, list.len(), MAX_MATCH_CONDITIONS);
    }

    let mut seen = BTreeSet::new();
    for (i, c) in list.iter().enumerate() {
        let field = format_args!("{field_path}[{i}].name");
        let condition_name = c["name"].text();
        let source = c["expression"].text().trim();
        let field_path = format_args!("{field_path}[{i}].expression");
        validate_expression(field_path, source, Role::MatchCondition, scope, errs);

        if condition_name.is_empty() {
            errs.required(field, "");
        } else if !seen.insert(condition_name) {
            errs.duplicate(field, condition_name);
        } else {
            add_invalid(
                field,
                condition_name,
                names::validate_qualified_name(condition_name),
                errs,
            );
        }
    }
}

/// Validates a `RuleWithOperations`.
pub(crate) fn validate_rule_with_operations(
    field_path: FieldPath<'_>,
    rule: &Value,
    errs: &mut FieldErrors,
) {
    let operations = rule["operations"].items();
    let field = format_args!("{field_path}.operations");
    if operations.is_empty() {
        errs.required(field, "");
    }

    validate_wildcard_alone(field, &rule["operations"], "operations", errs);
    for (i, op) in operations.iter().enumerate() {
        validate_enum(format_args!("{field}[{i}]"), op, &OPERATIONS, errs);
    }

    for (key, noun) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let field = format_args!("{field_path}.{key}");
        if rule[key].is_empty() {
            errs.required(field, "");
        }
        validate_wildcard_alone(field, &rule[key], noun, errs);
    }

    for (i, version) in rule["apiVersions"].items().iter().enumerate() {
        if version.text().is_empty() {
            errs.required(format!("{field_path}.apiVersions[{i}]"), "");
        }
    }

    validate_rule_resources(format_args!("{field_path}.resources"), &rule["resources"], errs);
    validate_optional_enum(format_args!("{field_path}.scope"), &rule["scope"], &SCOPES, errs);
}

/// Validates that a list containing `*` has no other item.
pub(crate) fn validate_wildcard_alone(
    field_path: FieldPath<'_>,
    list: &Value,
    noun: &str,
    errs: &mut FieldErrors,
) {
    let items = list.items();
    if items.len() > 1 && items.iter().any(|item| item.text() == "*") {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errs.invalid(field_path, list.clone(), detail);
    }
}

fn validate_rule_resources(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    if list.is_empty() {
        errs.required(field_path, "");
    }

    let mut seen = BTreeSet::new();
    for (i, item) in list.iter().enumerate() {
        let text = item.text();
        seen.insert(text);

        if text.is_empty() {
            errs.required(format!("{field_path}[{i}]"), "");
        }

        let Some((resource, subresource)) = text.split_once('/') else { continue };
        for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
            if wildcard != text && seen.contains(wildcard.as_str()) {
                let detail = format!("if '{wildcard}' is present, must not specify {text}");
                errs.invalid(format!("{field_path}[{i}]"), text, detail);
            }
        }
    }

    let contains = |expected: &str| list.iter().any(|item| item.text() == expected);
    if list.len() > 1 && contains("*/*") {
        errs.invalid(
            field_path,
            v.clone(),
            "if '*/*' is present, must not specify other resources",
        );
    }

    let is_plain_resource = |item: &Value| item.text() != "*" && !item.text().contains('/');
    if contains("*") && list.iter().any(is_plain_resource) {
        let text = "if '*' is present, must not specify other resources without subresources";
        errs.invalid(field_path, v.clone(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_requires_client_config_and_valid_rules() {
        let good = apimachinery::json!({"webhooks": [{"name": "a.b.c", "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://h/p"},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]}]});
        let bad = apimachinery::json!({"webhooks": [{"name": "a", "clientConfig": {"service": {"path": "x"}},
            "rules": [{"operations": ["*", "X"], "apiGroups": ["*"], "apiVersions": [""], "resources": ["*", "pods"]}]}]});

        let fields = |object: &Value| {
            let mut errs = FieldErrors::new();
            validate_webhook_configuration(object, None, &mut errs);
            errs.iter()
                .map(|e| e.field.trim_start_matches("webhooks[0].").to_owned())
                .collect::<Vec<_>>()
        };
        assert!(fields(&good).is_empty());

        let expected = [
            "name",
            "rules[0].operations",
            "rules[0].operations[1]",
            "rules[0].apiVersions[0]",
            "rules[0].resources",
            "sideEffects",
            "clientConfig.service.name",
            "clientConfig.service.namespace",
            "clientConfig.service.path",
            "admissionReviewVersions",
        ];

        assert_eq!(fields(&bad), expected);
    }
}
