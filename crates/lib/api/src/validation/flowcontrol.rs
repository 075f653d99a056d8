//! Validation of FlowSchema and PriorityLevelConfiguration (API Priority and Fairness).
//!
//! Upstream: `pkg/apis/flowcontrol/validation`.

use std::collections::BTreeSet;

use super::admissionregistration::webhook::validate_wildcard_alone;
use super::{FieldPath, add_invalid};
use crate::go_format::to_go_field_names;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;
use apimachinery::{meta, names};

const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

/// Each subject kind and the field that holds it.
const SUBJECT_KINDS: [(&str, &str); 3] =
    [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];

/// Maximum hash bits for shuffle sharding. Needing more would leave some queue combinations
/// unreachable.
const MAX_HASH_BITS: f64 = 60.0;

/// Validates a FlowSchema.
pub fn validate_flow_schema(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let precedence = spec["matchingPrecedence"].as_int().unwrap_or(0);
    if precedence <= 0 {
        errs.invalid("spec.matchingPrecedence", precedence, "must be a positive value");
    }
    if precedence > 10_000 {
        errs.invalid("spec.matchingPrecedence", precedence, "must not be greater than 10000");
    }

    if precedence == 1 && meta::name(new) != "exempt" {
        let text = "only the schema named 'exempt' may have matchingPrecedence 1";
        errs.invalid("spec.matchingPrecedence", precedence, text);
    }

    let method = &spec["distinguisherMethod"];
    if !method.is_null() && !matches!(method["type"].text(), "ByNamespace" | "ByUser") {
        let supported = ["ByNamespace", "ByUser"].map(str::to_owned).to_vec();
        errs.push(
            "spec.distinguisherMethod.type",
            FieldReason::NotSupported(to_go_field_names(method), supported),
        );
    }

    let field_path = format_args!("spec.priorityLevelConfiguration.name");
    match spec["priorityLevelConfiguration"]["name"].text() {
        "" => errs.required(field_path, "must reference a priority level"),
        level => add_invalid(field_path, level, names::validate_dns_subdomain(level), errs),
    }

    for (i, rule) in spec["rules"].items().iter().enumerate() {
        validate_policy_rules(format_args!("spec.rules[{i}]"), rule, errs);
    }

    let all_resources = apimachinery::json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"],
        "namespaces": ["*"], "clusterScope": true});
    let group = |name: &str| apimachinery::json!({"kind": "Group", "group": {"name": name}});

    let mandatory_spec = |precedence: i64, subjects: Vec<Value>| {
        let all_urls = apimachinery::json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
        apimachinery::json!({"matchingPrecedence": precedence,
            "priorityLevelConfiguration": {"name": meta::name(new)},
            "rules": [{"subjects": subjects, "resourceRules": [all_resources.clone()],
                "nonResourceRules": [all_urls]}]})
    };

    match meta::name(new) {
        "exempt" => {
            validate_mandatory_spec(new, &mandatory_spec(1, vec![group("system:masters")]), errs)
        }
        "catch-all" => {
            let all_users = ["system:unauthenticated", "system:authenticated"].map(group).to_vec();
            let mut expected = mandatory_spec(10_000, all_users);
            expected.set("distinguisherMethod", apimachinery::json!({"type": "ByUser"}));
            validate_mandatory_spec(new, &expected, errs);
        }
        _ => {}
    }
}

/// Requires a mandatory object (`exempt` or `catch-all`) to have its fixed spec.
fn validate_mandatory_spec(new: &Value, expected: &Value, errs: &mut FieldErrors) {
    if new["spec"] != *expected {
        let text = format!("spec of '{}' must equal the fixed value", meta::name(new));
        errs.invalid("spec", to_go_field_names(&new["spec"]), text);
    }
}

/// Validates the status conditions of a FlowSchema or PriorityLevelConfiguration.
pub fn validate_flow_control_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for (i, condition) in new["status"]["conditions"].items().iter().enumerate() {
        let field_path = format!("status.conditions[{i}].type");
        let kind = &condition["type"];
        if !seen.insert(kind.text()) {
            errs.duplicate(&field_path, kind.clone());
        }
        if kind.text().is_empty() {
            errs.required(field_path, "");
        }
    }
}

fn validate_policy_rules(field_path: FieldPath<'_>, rule: &Value, errs: &mut FieldErrors) {
    if rule["subjects"].is_empty() {
        errs.required(format!("{field_path}.subjects"), "subjects must contain at least one value");
    }
    for (i, subject) in rule["subjects"].items().iter().enumerate() {
        validate_subject(format_args!("{field_path}.subjects[{i}]"), subject, errs);
    }

    if rule["resourceRules"].is_empty() && rule["nonResourceRules"].is_empty() {
        errs.required(
            field_path,
            "at least one of resourceRules and nonResourceRules has to be non-empty",
        );
    }

    for (i, r) in rule["resourceRules"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.resourceRules[{i}]");
        validate_verbs(format_args!("{field_path}.verbs"), &r["verbs"], errs);

        let text = "resource rules must supply at least one api group";
        validate_wildcard_list(
            format_args!("{field_path}.apiGroups"),
            &r["apiGroups"],
            (text, "api groups"),
            errs,
        );

        let text = "resource rules must supply at least one resource";
        validate_wildcard_list(
            format_args!("{field_path}.resources"),
            &r["resources"],
            (text, "resources"),
            errs,
        );

        if r["namespaces"].is_empty() && r["clusterScope"].as_bool() == Some(true) {
            continue;
        }

        let text = "resource rules that are not cluster scoped must supply at least one namespace";
        let field_path = format_args!("{field_path}.namespaces");
        for (j, n) in
            validate_wildcard_list(field_path, &r["namespaces"], (text, "namespaces"), errs)
                .iter()
                .enumerate()
        {
            for message in names::validate_dns_label(n.text()) {
                let text =
                    format!("each member of this list must be '*' or a DNS-1123 label; {message}");
                errs.invalid(format!("{field_path}[{j}]"), n.clone(), text);
            }
        }
    }

    for (i, r) in rule["nonResourceRules"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.nonResourceRules[{i}]");
        validate_verbs(format_args!("{field_path}.verbs"), &r["verbs"], errs);

        let field_path = format_args!("{field_path}.nonResourceURLs");
        let paths = &r["nonResourceURLs"];
        let text = "nonResourceURLs must contain at least one value";

        for (j, path) in
            validate_wildcard_list(field_path, paths, (text, "non-resource URLs"), errs)
                .iter()
                .enumerate()
        {
            if let Some(message) = non_resource_url_error(path.text()) {
                errs.invalid(format!("{field_path}[{j}]"), path.clone(), message);
            }
        }
    }
}

/// Validates a non-empty list in which `*` must be the only item. Returns the items to validate
/// further, which are none for `*`.
fn validate_wildcard_list<'v>(
    field_path: FieldPath<'_>,
    list: &'v Value,
    (required_message, noun): (&str, &str),
    errs: &mut FieldErrors,
) -> &'v [Value] {
    if list.is_empty() {
        errs.required(field_path, required_message);
    }

    validate_wildcard_alone(field_path, list, noun, errs);
    let has_wildcard = list.items().iter().any(|item| item.text() == "*");
    if has_wildcard { &[] } else { list.items() }
}

fn validate_verbs(field_path: FieldPath<'_>, list: &Value, errs: &mut FieldErrors) {
    let text = "verbs must contain at least one value";
    if validate_wildcard_list(field_path, list, (text, "verbs"), errs)
        .iter()
        .any(|verb| !VERBS.contains(&verb.text()))
    {
        errs.not_supported(field_path, list.clone(), &VERBS);
    }
}

/// Returns the error message for an invalid non-resource URL.
fn non_resource_url_error(path: &str) -> Option<&'static str> {
    let stars = path.matches('*').count();
    match path {
        "" => Some("must not be empty"),
        _ if !path.starts_with('/') => Some("must start with slash"),
        _ if path.contains(' ') => Some("must not contain white-space"),
        _ if path.contains("//") => Some("must not contain double slash"),
        _ if stars > 1 || (stars == 1 && !path.ends_with("/*")) => {
            Some("wildcard can only do suffix matching")
        }
        _ => None,
    }
}

/// Validates a subject, which must set only the field for its kind.
fn validate_subject(field_path: FieldPath<'_>, subject: &Value, errs: &mut FieldErrors) {
    let kind = subject["kind"].text();
    let Some((_, kind_field)) = SUBJECT_KINDS.iter().find(|(supported, _)| *supported == kind)
    else {
        let supported = SUBJECT_KINDS.map(|(kind, _)| kind);
        return errs.not_supported(format!("{field_path}.kind"), kind, &supported);
    };

    let field = format_args!("{field_path}.{kind_field}");
    let subject_name = subject[*kind_field]["name"].text();
    let namespace = subject[*kind_field]["namespace"].text();

    if !subject.has(kind_field) {
        errs.required(field, format!("{kind_field} is required when subject kind is '{kind}'"));
    } else if subject_name.is_empty() {
        errs.required(format!("{field}.name"), "");
    }

    if subject.has(kind_field) && kind == "ServiceAccount" {
        if !matches!(subject_name, "" | "*") {
            add_invalid(
                format_args!("{field}.name"),
                subject_name,
                names::validate_dns_subdomain(subject_name),
                errs,
            );
        }

        let field = format_args!("{field}.namespace");
        match namespace {
            "" => errs.required(field, "must specify namespace for service account"),
            text => add_invalid(field, text, names::validate_dns_label(text), errs),
        }
    }

    for (other_kind, member) in
        SUBJECT_KINDS.iter().filter(|(_, member)| member != kind_field && subject.has(member))
    {
        let text = format!("{member} is forbidden when subject kind is not '{other_kind}'");
        errs.forbidden(format!("{field_path}.{member}"), text);
    }
}

/// Validates a PriorityLevelConfiguration.
pub fn validate_priority_level(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let kind = spec["type"].text();
    if (meta::name(new) == "exempt") != (kind == "Exempt") {
        errs.invalid("spec.type", kind, "must be 'Exempt' if and only if `name` is 'exempt'");
    }

    match kind {
        "Exempt" => {
            if spec.has("limited") {
                errs.forbidden("spec.limited", "must be nil if the type is not Limited");
            }
            validate_shares("spec.exempt", &spec["exempt"], errs);
        }
        "Limited" => {
            if spec.has("exempt") {
                errs.forbidden("spec.exempt", "must be nil if the type is Limited");
            }

            if spec.has("limited") {
                validate_limited(&spec["limited"], errs);
            } else {
                errs.required("spec.limited", "must not be empty when type is Limited");
            }
        }
        "" => errs.required("spec.type", ""),
        _ => errs.not_supported("spec.type", kind, &["Exempt", "Limited"]),
    }

    if meta::name(new) == "catch-all" {
        let limited = apimachinery::json!({"nominalConcurrencyShares": 5, "lendablePercent": 0,
            "limitResponse": {"type": "Reject"}});
        validate_mandatory_spec(
            new,
            &apimachinery::json!({"type": "Limited", "limited": limited}),
            errs,
        );
    }
}

/// Validates `nominalConcurrencyShares` and `lendablePercent`.
fn validate_shares(field_path: &str, v: &Value, errs: &mut FieldErrors) {
    let shares = &v["nominalConcurrencyShares"];
    let lendable = &v["lendablePercent"];
    if shares.as_int().is_some_and(|n| n < 0) {
        let field_path = format!("{field_path}.nominalConcurrencyShares");
        errs.invalid(field_path, shares.clone(), "must be a non-negative integer");
    }

    if lendable.as_int().is_some_and(|n| !(0..=100).contains(&n)) {
        let field_path = format!("{field_path}.lendablePercent");
        errs.invalid(field_path, lendable.clone(), "must be between 0 and 100, inclusive");
    }
}

fn validate_limited(limited: &Value, errs: &mut FieldErrors) {
    let field_path = "spec.limited";
    validate_shares(field_path, limited, errs);

    let borrowing_limit = &limited["borrowingLimitPercent"];
    if borrowing_limit.as_int().is_some_and(|n| n < 0) {
        let text = "if specified, must be a non-negative integer";
        errs.invalid(format!("{field_path}.borrowingLimitPercent"), borrowing_limit.clone(), text);
    }

    let response = &limited["limitResponse"];
    let kind = response["type"].text();
    let queuing = &response["queuing"];
    let field_path = format_args!("{field_path}.limitResponse");

    match kind {
        "Reject" if !queuing.is_null() => {
            errs.forbidden(
                format!("{field_path}.queuing"),
                "must be nil if limited.limitResponse.type is not Limited",
            );
        }
        "Reject" => {}
        "Queue" if queuing.is_null() => errs.required(
            format!("{field_path}.queuing"),
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        "Queue" => {
            let field_path = format_args!("{field_path}.queuing");
            let count = |key: &str| queuing[key].as_int().unwrap_or(0);
            for key in ["queueLengthLimit", "queues", "handSize"] {
                if count(key) <= 0 {
                    errs.invalid(format!("{field_path}.{key}"), count(key), "must be positive");
                }
            }

            if count("queues") > 10_000_000 {
                errs.invalid(
                    format!("{field_path}.queues"),
                    count("queues"),
                    "must not be greater than 10000000",
                );
            }

            let queues = count("queues");
            let hand_size = count("handSize");
            if hand_size > queues {
                let text = format!("should not be greater than queues ({queues})");
                errs.invalid(format!("{field_path}.handSize"), hand_size, text);
            } else if hand_size > 0
                && ((queues as f64).log2() * hand_size as f64).ceil() > MAX_HASH_BITS
            {
                let text = format!(
                    "required entropy bits of deckSize {queues} and handSize {hand_size} should not be greater than \
                     {MAX_HASH_BITS}"
                );
                errs.invalid(format!("{field_path}.handSize"), hand_size, text);
            }
        }
        "" => errs.required(format!("{field_path}.type"), ""),
        other => errs.not_supported(format!("{field_path}.type"), other, &["Queue", "Reject"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flow_control_fields_are_reported() {
        type Check = fn(&Value, Option<&Value>, &mut FieldErrors);
        let rule = apimachinery::json!({"subjects": [{"kind": "User", "group": {}}, {"kind": "Foo"}],
            "resourceRules": [{"verbs": ["*", "get"], "apiGroups": [""], "resources": ["pods"]}],
            "nonResourceRules": [{"verbs": ["look"], "nonResourceURLs": ["/a/*", "b"]}]});

        let cases: [(Check, Value, &[&str]); 9] = [
            (
                validate_flow_schema,
                apimachinery::json!({"spec": {"matchingPrecedence": 2, "priorityLevelConfiguration": {"name": "a"},
                    "rules": [rule]}}),
                &[
                    "spec.rules[0].subjects[0].user",
                    "spec.rules[0].subjects[0].group",
                    "spec.rules[0].subjects[1].kind",
                    "spec.rules[0].resourceRules[0].verbs",
                    "spec.rules[0].resourceRules[0].namespaces",
                    "spec.rules[0].nonResourceRules[0].verbs",
                    "spec.rules[0].nonResourceRules[0].nonResourceURLs[1]",
                ],
            ),
            (
                validate_flow_schema,
                apimachinery::json!({"metadata": {"name": "exempt"}, "spec": {"matchingPrecedence": 1,
                    "priorityLevelConfiguration": {"name": "exempt"}}}),
                &["spec"],
            ),
            (
                validate_priority_level,
                apimachinery::json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue",
                "queuing": {"queues": 1024, "handSize": 7, "queueLengthLimit": 1}}}}}),
                &["spec.limited.limitResponse.queuing.handSize"],
            ),
            (
                validate_priority_level,
                apimachinery::json!({"metadata": {"name": "a"}, "spec": {"type": "Exempt", "limited": {}}}),
                &["spec.type", "spec.limited"],
            ),
            (
                validate_priority_level,
                apimachinery::json!({"spec": {"type": "Foo"}}),
                &["spec.type"],
            ),
            (
                validate_priority_level,
                apimachinery::json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue",
                "queuing": {"queues": 1, "handSize": 5, "queueLengthLimit": 1}}}}}),
                &["spec.limited.limitResponse.queuing.handSize"],
            ),
            (
                validate_flow_schema,
                apimachinery::json!({"spec": {"matchingPrecedence": 20000}}),
                &["spec.matchingPrecedence", "spec.priorityLevelConfiguration.name"],
            ),
            (
                validate_flow_control_status,
                apimachinery::json!({"status": {"conditions": [{"type": "Dangling"}, {}, {"type": "Dangling"}]}}),
                &["status.conditions[1].type", "status.conditions[2].type"],
            ),
            (
                crate::validation::admissionregistration::webhook::validate_api_service_status,
                apimachinery::json!({"status": {"conditions": [{"status": "True"}, {"status": "true"}]}}),
                &["status.conditions[1].status"],
            ),
        ];

        for (check, object, expected) in cases {
            let mut errs = FieldErrors::new();
            check(&object, None, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{object}");
        }
    }
}
