//! Rules of webhook configurations.

use std::collections::BTreeSet;

use crate::validation::{At, among, label_selector, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];
const FORM: &str = "; desired format: https://host[/path]";
const CONDITIONS_MAX: usize = 64;

/// ValidatingWebhookConfiguration and MutatingWebhookConfiguration.
pub fn configuration(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();
    for (i, hook) in new["webhooks"].items().iter().enumerate() {
        let at = format_args!("webhooks[{i}]");
        webhook(at, hook, errs);
        let n = hook["name"].text();
        if !n.is_empty() && !names.insert(n) {
            errs.duplicate(format!("{at}.name"), n);
        }
    }
}

fn webhook(at: At<'_>, hook: &Value, errs: &mut FieldErrors) {
    match hook["name"].text() {
        "" => errs.required(format!("{at}.name"), ""),
        n => {
            let wrong = names::dns_subdomain(n);
            if wrong.is_empty() && n.split('.').count() < 3 {
                let text = "should be a domain with at least three segments separated by dots";
                errs.invalid(format!("{at}.name"), n, text);
            }
            reasons(format_args!("{at}.name"), n, wrong, errs);
        }
    }
    for (i, rule) in hook["rules"].items().iter().enumerate() {
        with_operations(format_args!("{at}.rules[{i}]"), rule, errs);
    }
    for (key, known) in [
        ("failurePolicy", ["Fail", "Ignore"]),
        ("matchPolicy", ["Equivalent", "Exact"]),
        ("reinvocationPolicy", ["IfNeeded", "Never"]),
    ] {
        one_of_if_set(format_args!("{at}.{key}"), &hook[key], &known, errs);
    }
    let effects = ["None", "NoneOnDryRun"];
    if hook.has("sideEffects") {
        one_of_if_set(format_args!("{at}.sideEffects"), &hook["sideEffects"], &effects, errs);
    } else {
        errs.required(format!("{at}.sideEffects"), "must specify one of None, NoneOnDryRun");
    }
    if hook["timeoutSeconds"].as_int().is_some_and(|n| !(1..=30).contains(&n)) {
        let text = "the timeout value must be between 1 and 30 seconds";
        errs.invalid(format!("{at}.timeoutSeconds"), hook["timeoutSeconds"].clone(), text);
    }
    for key in ["namespaceSelector", "objectSelector"] {
        label_selector(format_args!("{at}.{key}"), &hook[key], errs);
    }
    client(format_args!("{at}.clientConfig"), &hook["clientConfig"], errs);
    conditions(format_args!("{at}.matchConditions"), &hook["matchConditions"], &NAMES, errs);
    review_versions(
        format_args!("{at}.admissionReviewVersions"),
        &hook["admissionReviewVersions"],
        errs,
    );
}

pub(crate) fn review_versions(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    if list.is_empty() {
        errs.required(at, "must specify one of v1, v1beta1");
        return;
    }
    let mut before = BTreeSet::new();
    for (i, version) in list.iter().enumerate() {
        let field = format_args!("{at}[{i}]");
        if !before.insert(version.text()) {
            errs.invalid(field, version.clone(), "duplicate version");
        } else {
            reasons(field, version.text(), names::dns_label_1035(version.text()), errs);
        }
    }
    if !list.iter().any(|version| matches!(version.text(), "v1" | "v1beta1")) {
        errs.invalid(at, v.clone(), "must include at least one of v1, v1beta1");
    }
}

/// APIService: a group and version of the API, and the server that answers it.
pub fn api_service(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let (group, version) = (spec["group"].text(), spec["version"].text());
    let (name, wanted) = (apimachinery::meta::name(new), format!("{version}.{group}"));
    if name != wanted {
        let text = format!("must be `spec.version+\".\"+spec.group`: {wanted:?}");
        errs.invalid("metadata.name", name, text);
    }
    if !group.is_empty() {
        reasons(format_args!("spec.group"), group, names::dns_subdomain(group), errs);
    } else if version != "v1" {
        let text = "only v1 may have an empty group and it better be legacy kube";
        errs.required("spec.group", text);
    }
    reasons(format_args!("spec.version"), version, names::dns_label_1035(version), errs);
    for (key, most) in [("groupPriorityMinimum", 20000), ("versionPriority", 1000)] {
        let given = spec[key].as_int().unwrap_or(0);
        if !(1..=most).contains(&given) {
            let text = format!("must be positive and less than {most}");
            errs.invalid(format_args!("spec.{key}"), given, text);
        }
    }
    let (service, bundle) = (&spec["service"], spec["caBundle"].text());
    let unproved = spec["insecureSkipTLSVerify"].as_bool() == Some(true);
    if !service.is_null() {
        for key in ["namespace", "name"] {
            if service[key].text().is_empty() {
                errs.required(format_args!("spec.service.{key}"), "");
            }
        }
        port_of(format_args!("spec.service"), service, errs);
        if unproved && !bundle.is_empty() {
            let text = "may not be true if caBundle is present";
            errs.invalid("spec.insecureSkipTLSVerify", true, text);
        }
        return;
    }
    if !bundle.is_empty() {
        let size = format!("{} bytes", bundle.len() / 4 * 3);
        errs.invalid("spec.caBundle", size, "local APIServices may not have a caBundle");
    }
    if unproved {
        let text = "local APIServices may not have insecureSkipTLSVerify";
        errs.invalid("spec.insecureSkipTLSVerify", true, text);
    }
}

/// Whether an APIService can be reached.
pub fn api_service_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for (i, condition) in new["status"]["conditions"].items().iter().enumerate() {
        let at = format_args!("status.conditions[{i}].status");
        among(at, &condition["status"], &["True", "False", "Unknown"], errs);
    }
}

/// How a webhook is called.
pub(crate) fn client(at: At<'_>, c: &Value, errs: &mut FieldErrors) {
    match (c.get("url"), c.get("service")) {
        (Some(url), None) => address(format_args!("{at}.url"), url.text(), errs),
        (None, Some(service)) => service_of(format_args!("{at}.service"), service, errs),
        _ => errs.required(at, "exactly one of url or service is required"),
    }
}

fn address(at: At<'_>, url: &str, errs: &mut FieldErrors) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        errs.invalid(at, scheme, format!("'https' is the only allowed URL scheme{FORM}"));
    }
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let host = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or("") };
    let (user, host) = host.rsplit_once('@').unwrap_or(("", host));
    if host.is_empty() {
        errs.invalid(at, "", format!("host must be specified{FORM}"));
    }
    for (part, text) in [
        (user, "user information is not permitted in the URL"),
        (fragment, "fragments are not permitted in the URL"),
        (query, "query parameters are not permitted in the URL"),
    ] {
        if !part.is_empty() {
            errs.invalid(at, part, text);
        }
    }
}

fn port_of(at: At<'_>, service: &Value, errs: &mut FieldErrors) {
    if service["port"].as_int().is_some_and(|n| !(1..=65535).contains(&n)) {
        let text = format!("port is not valid: {}", crate::validation::PORT_RANGE);
        errs.invalid(format!("{at}.port"), service["port"].clone(), text);
    }
}

fn service_of(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    for key in ["name", "namespace"] {
        if s[key].text().is_empty() {
            errs.required(format!("{at}.{key}"), "");
        }
    }
    port_of(at, s, errs);
    let path = s["path"].text();
    let at = format_args!("{at}.path");
    if path.is_empty() || path == "/" {
        return;
    }
    let Some(rest) = path.strip_prefix('/') else {
        errs.invalid(at, path, "must start with a '/'");
        return;
    };
    let steps: Vec<&str> = rest.strip_suffix('/').unwrap_or(rest).split('/').collect();
    for (i, step) in steps.iter().enumerate() {
        if step.is_empty() {
            errs.invalid(at, path, format!("segment[{i}] may not be empty"));
        }
        for wrong in names::dns_subdomain(step).into_iter().filter(|_| !step.is_empty()) {
            errs.invalid(at, path, format!("segment[{i}]: {wrong}"));
        }
    }
}

/// What conditions of webhooks may use.
const NAMES: [&str; 4] = ["object", "oldObject", "request", "authorizer"];

/// Conditions that decide whether a webhook or a policy is asked. They have names of their own.
pub(crate) fn conditions(
    at: At<'_>,
    v: &Value,
    names: &'static [&'static str],
    errs: &mut FieldErrors,
) {
    let list = v.items();
    if list.len() > CONDITIONS_MAX {
        errs.too_many(at, list.len(), CONDITIONS_MAX);
    }
    let mut before = BTreeSet::new();
    for (i, c) in list.iter().enumerate() {
        let field = format_args!("{at}[{i}].name");
        let n = c["name"].text();
        let text = &c["expression"];
        let at = format_args!("{at}[{i}].expression");
        super::policy::expression(at, (text, ""), names, errs);
        if n.is_empty() {
            errs.required(field, "");
        } else if !before.insert(n) {
            errs.duplicate(field, n);
        } else {
            reasons(field, n, names::qualified(n), errs);
        }
    }
}

/// What calls a webhook: operations on resources.
pub(crate) fn with_operations(at: At<'_>, rule: &Value, errs: &mut FieldErrors) {
    let operations = rule["operations"].items();
    let field = format_args!("{at}.operations");
    if operations.is_empty() {
        errs.required(field, "");
    }
    alone(field, &rule["operations"], "operations", errs);
    for (i, op) in operations.iter().enumerate() {
        among(format_args!("{field}[{i}]"), op, &OPERATIONS, errs);
    }
    for (key, what) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let field = format_args!("{at}.{key}");
        if rule[key].is_empty() {
            errs.required(field, "");
        }
        alone(field, &rule[key], what, errs);
    }
    for (i, version) in rule["apiVersions"].items().iter().enumerate() {
        if version.text().is_empty() {
            errs.required(format!("{at}.apiVersions[{i}]"), "");
        }
    }
    resources(format_args!("{at}.resources"), &rule["resources"], errs);
    one_of_if_set(format_args!("{at}.scope"), &rule["scope"], &SCOPES, errs);
}

pub(crate) fn alone(at: At<'_>, list: &Value, what: &str, errs: &mut FieldErrors) {
    let all = list.items();
    if all.len() > 1 && all.iter().any(|item| item.text() == "*") {
        let text = format!("if '*' is present, must not specify other {what}");
        errs.invalid(at, list.clone(), text);
    }
}

fn resources(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    if list.is_empty() {
        errs.required(at, "");
    }
    let mut before = BTreeSet::new();
    for (i, item) in list.iter().enumerate() {
        let text = item.text();
        before.insert(text);
        if text.is_empty() {
            errs.required(format!("{at}[{i}]"), "");
        }
        let Some((resource, sub)) = text.split_once('/') else { continue };
        for wide in [format!("{resource}/*"), format!("*/{sub}")] {
            if wide != text && before.contains(wide.as_str()) {
                let why = format!("if '{wide}' is present, must not specify {text}");
                errs.invalid(format!("{at}[{i}]"), text, why);
            }
        }
    }
    let has = |wanted: &str| list.iter().any(|item| item.text() == wanted);
    if list.len() > 1 && has("*/*") {
        errs.invalid(at, v.clone(), "if '*/*' is present, must not specify other resources");
    }
    let whole = |item: &Value| item.text() != "*" && !item.text().contains('/');
    if has("*") && list.iter().any(whole) {
        let text = "if '*' is present, must not specify other resources without subresources";
        errs.invalid(at, v.clone(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_says_where_it_is_and_what_calls_it() {
        let good = apimachinery::json!({"webhooks": [{"name": "a.b.c", "sideEffects": "None",
            "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://h/p"},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]}]});
        let bad = apimachinery::json!({"webhooks": [{"name": "a", "clientConfig": {"service": {"path": "x"}},
            "rules": [{"operations": ["*", "X"], "apiGroups": ["*"], "apiVersions": [""], "resources": ["*", "pods"]}]}]});
        let fields = |object: &Value| {
            let mut errs = FieldErrors::new();
            configuration(object, None, &mut errs);
            errs.iter()
                .map(|e| e.field.trim_start_matches("webhooks[0].").to_owned())
                .collect::<Vec<_>>()
        };
        assert!(fields(&good).is_empty());
        let wanted = [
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
        assert_eq!(fields(&bad), wanted);
    }
}
