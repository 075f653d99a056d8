//! Rules of flow control.

use std::collections::BTreeSet;

use super::admissionregistration::webhook::alone;
use super::{At, internal, reasons};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;
use apimachinery::{meta, names};

const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// The kinds of subjects and the member that describes each.
const SUBJECTS: [(&str, &str); 3] =
    [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
/// Bits that choose the queues of a flow; more than a hash has would leave some never chosen.
const ENTROPY_BITS_MAX: f64 = 60.0;

/// FlowSchema.
pub fn schema(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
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
        let known = ["ByNamespace", "ByUser"].map(str::to_owned).to_vec();
        errs.push(
            "spec.distinguisherMethod.type",
            FieldReason::NotSupported(internal(method), known),
        );
    }
    let at = format_args!("spec.priorityLevelConfiguration.name");
    match spec["priorityLevelConfiguration"]["name"].text() {
        "" => errs.required(at, "must reference a priority level"),
        level => reasons(at, level, names::dns_subdomain(level), errs),
    }
    for (i, rule) in spec["rules"].items().iter().enumerate() {
        policy(format_args!("spec.rules[{i}]"), rule, errs);
    }
    let everything = apimachinery::json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"],
        "namespaces": ["*"], "clusterScope": true});
    let group = |name: &str| apimachinery::json!({"kind": "Group", "group": {"name": name}});
    let fixed = |precedence: i64, subjects: Vec<Value>| {
        let anywhere = apimachinery::json!({"verbs": ["*"], "nonResourceURLs": ["*"]});
        apimachinery::json!({"matchingPrecedence": precedence,
            "priorityLevelConfiguration": {"name": meta::name(new)},
            "rules": [{"subjects": subjects, "resourceRules": [everything.clone()],
                "nonResourceRules": [anywhere]}]})
    };
    match meta::name(new) {
        "exempt" => must_equal(new, &fixed(1, vec![group("system:masters")]), errs),
        "catch-all" => {
            let all = ["system:unauthenticated", "system:authenticated"].map(group).to_vec();
            let mut wanted = fixed(10_000, all);
            wanted.set("distinguisherMethod", apimachinery::json!({"type": "ByUser"}));
            must_equal(new, &wanted, errs);
        }
        _ => {}
    }
}

/// What every cluster relies on is not changed.
fn must_equal(new: &Value, wanted: &Value, errs: &mut FieldErrors) {
    if new["spec"] != *wanted {
        let text = format!("spec of '{}' must equal the fixed value", meta::name(new));
        errs.invalid("spec", internal(&new["spec"]), text);
    }
}

/// What is found of a FlowSchema or a PriorityLevelConfiguration.
pub fn status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let mut before = BTreeSet::new();
    for (i, condition) in new["status"]["conditions"].items().iter().enumerate() {
        let (at, kind) = (format!("status.conditions[{i}].type"), &condition["type"]);
        if !before.insert(kind.text()) {
            errs.duplicate(&at, kind.clone());
        }
        if kind.text().is_empty() {
            errs.required(at, "must not be empty");
        }
    }
}

fn policy(at: At<'_>, rule: &Value, errs: &mut FieldErrors) {
    if rule["subjects"].is_empty() {
        errs.required(format!("{at}.subjects"), "subjects must contain at least one value");
    }
    for (i, s) in rule["subjects"].items().iter().enumerate() {
        subject(format_args!("{at}.subjects[{i}]"), s, errs);
    }
    if rule["resourceRules"].is_empty() && rule["nonResourceRules"].is_empty() {
        errs.required(at, "at least one of resourceRules and nonResourceRules has to be non-empty");
    }
    for (i, r) in rule["resourceRules"].items().iter().enumerate() {
        let at = format_args!("{at}.resourceRules[{i}]");
        verbs(format_args!("{at}.verbs"), &r["verbs"], errs);
        let text = "resource rules must supply at least one api group";
        some(format_args!("{at}.apiGroups"), &r["apiGroups"], (text, "api groups"), errs);
        let text = "resource rules must supply at least one resource";
        some(format_args!("{at}.resources"), &r["resources"], (text, "resources"), errs);
        if r["namespaces"].is_empty() && r["clusterScope"].as_bool() == Some(true) {
            continue;
        }
        let text = "resource rules that are not cluster scoped must supply at least one namespace";
        let at = format_args!("{at}.namespaces");
        for (j, n) in some(at, &r["namespaces"], (text, "namespaces"), errs).iter().enumerate() {
            for wrong in names::dns_label(n.text()) {
                let text =
                    format!("each member of this list must be '*' or a DNS-1123 label; {wrong}");
                errs.invalid(format!("{at}[{j}]"), n.clone(), text);
            }
        }
    }
    for (i, r) in rule["nonResourceRules"].items().iter().enumerate() {
        let at = format_args!("{at}.nonResourceRules[{i}]");
        verbs(format_args!("{at}.verbs"), &r["verbs"], errs);
        let (at, paths) = (format_args!("{at}.nonResourceURLs"), &r["nonResourceURLs"]);
        let text = "nonResourceURLs must contain at least one value";
        for (j, path) in some(at, paths, (text, "non-resource URLs"), errs).iter().enumerate() {
            if let Some(wrong) = path_fault(path.text()) {
                errs.invalid(format!("{at}[{j}]"), path.clone(), wrong);
            }
        }
    }
}

/// A list that is not empty (or the first text is the answer) and names all by `*` or some: those it gives.
fn some<'v>(
    at: At<'_>,
    list: &'v Value,
    (needed, what): (&str, &str),
    errs: &mut FieldErrors,
) -> &'v [Value] {
    if list.is_empty() {
        errs.required(at, needed);
    }
    alone(at, list, what, errs);
    let all = list.items().iter().any(|item| item.text() == "*");
    if all { &[] } else { list.items() }
}

fn verbs(at: At<'_>, list: &Value, errs: &mut FieldErrors) {
    let text = "verbs must contain at least one value";
    if some(at, list, (text, "verbs"), errs).iter().any(|verb| !VERBS.contains(&verb.text())) {
        errs.not_supported(at, list.clone(), &VERBS);
    }
}

/// What is wrong with a path that is no resource's.
fn path_fault(path: &str) -> Option<&'static str> {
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

/// Whom a rule is about, described by the member for its kind and no other.
fn subject(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let kind = s["kind"].text();
    let Some((_, own)) = SUBJECTS.iter().find(|(known, _)| *known == kind) else {
        let known = SUBJECTS.map(|(kind, _)| kind);
        return errs.not_supported(format!("{at}.kind"), kind, &known);
    };
    let field = format_args!("{at}.{own}");
    let (n, namespace) = (s[*own]["name"].text(), s[*own]["namespace"].text());
    if !s.has(own) {
        errs.required(field, format!("{own} is required when subject kind is '{kind}'"));
    } else if n.is_empty() {
        errs.required(format!("{field}.name"), "");
    }
    if s.has(own) && kind == "ServiceAccount" {
        if !matches!(n, "" | "*") {
            reasons(format_args!("{field}.name"), n, names::dns_subdomain(n), errs);
        }
        let field = format_args!("{field}.namespace");
        match namespace {
            "" => errs.required(field, "must specify namespace for service account"),
            text => reasons(field, text, names::dns_label(text), errs),
        }
    }
    for (other, member) in SUBJECTS.iter().filter(|(_, member)| member != own && s.has(member)) {
        let text = format!("{member} is forbidden when subject kind is not '{other}'");
        errs.forbidden(format!("{at}.{member}"), text);
    }
}

/// PriorityLevelConfiguration.
pub fn level(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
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
            shares("spec.exempt", &spec["exempt"], errs);
        }
        "Limited" => {
            if spec.has("exempt") {
                errs.forbidden("spec.exempt", "must be nil if the type is Limited");
            }
            if spec.has("limited") {
                limited(&spec["limited"], errs);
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
        must_equal(new, &apimachinery::json!({"type": "Limited", "limited": limited}), errs);
    }
}

/// What a level has of the server, and how much of it others may use meanwhile.
fn shares(at: &str, v: &Value, errs: &mut FieldErrors) {
    let (shares, lendable) = (&v["nominalConcurrencyShares"], &v["lendablePercent"]);
    if shares.as_int().is_some_and(|n| n < 0) {
        let at = format!("{at}.nominalConcurrencyShares");
        errs.invalid(at, shares.clone(), "must be a non-negative integer");
    }
    if lendable.as_int().is_some_and(|n| !(0..=100).contains(&n)) {
        let at = format!("{at}.lendablePercent");
        errs.invalid(at, lendable.clone(), "must be between 0 and 100, inclusive");
    }
}

fn limited(limited: &Value, errs: &mut FieldErrors) {
    let at = "spec.limited";
    shares(at, limited, errs);
    let borrowed = &limited["borrowingLimitPercent"];
    if borrowed.as_int().is_some_and(|n| n < 0) {
        let text = "if specified, must be a non-negative integer";
        errs.invalid(format!("{at}.borrowingLimitPercent"), borrowed.clone(), text);
    }
    let response = &limited["limitResponse"];
    let (kind, queuing) = (response["type"].text(), &response["queuing"]);
    let at = format_args!("{at}.limitResponse");
    match kind {
        "Reject" if !queuing.is_null() => {
            errs.forbidden(
                format!("{at}.queuing"),
                "must be nil if limited.limitResponse.type is not Limited",
            );
        }
        "Reject" => {}
        "Queue" if queuing.is_null() => errs.required(
            format!("{at}.queuing"),
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        "Queue" => {
            let at = format_args!("{at}.queuing");
            let count = |key: &str| queuing[key].as_int().unwrap_or(0);
            for key in ["queueLengthLimit", "queues", "handSize"] {
                if count(key) <= 0 {
                    errs.invalid(format!("{at}.{key}"), count(key), "must be positive");
                }
            }
            if count("queues") > 10_000_000 {
                errs.invalid(
                    format!("{at}.queues"),
                    count("queues"),
                    "must not be greater than 10000000",
                );
            }
            let (queues, hand) = (count("queues"), count("handSize"));
            if hand > queues {
                let text = format!("should not be greater than queues ({queues})");
                errs.invalid(format!("{at}.handSize"), hand, text);
            } else if hand > 0 && ((queues as f64).log2() * hand as f64).ceil() > ENTROPY_BITS_MAX {
                let text = format!(
                    "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than \
                     {ENTROPY_BITS_MAX}"
                );
                errs.invalid(format!("{at}.handSize"), hand, text);
            }
        }
        "" => errs.required(format!("{at}.type"), ""),
        other => errs.not_supported(format!("{at}.type"), other, &["Queue", "Reject"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_schemas_are_refused_for_what_is_wrong_with_them() {
        type Check = fn(&Value, Option<&Value>, &mut FieldErrors);
        let rule = apimachinery::json!({"subjects": [{"kind": "User", "group": {}}, {"kind": "Foo"}],
            "resourceRules": [{"verbs": ["*", "get"], "apiGroups": [""], "resources": ["pods"]}],
            "nonResourceRules": [{"verbs": ["look"], "nonResourceURLs": ["/a/*", "b"]}]});
        let cases: [(Check, Value, &[&str]); 9] = [
            (
                schema,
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
                schema,
                apimachinery::json!({"metadata": {"name": "exempt"}, "spec": {"matchingPrecedence": 1,
                    "priorityLevelConfiguration": {"name": "exempt"}}}),
                &["spec"],
            ),
            (
                level,
                apimachinery::json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue",
                "queuing": {"queues": 1024, "handSize": 7, "queueLengthLimit": 1}}}}}),
                &["spec.limited.limitResponse.queuing.handSize"],
            ),
            (
                level,
                apimachinery::json!({"metadata": {"name": "a"}, "spec": {"type": "Exempt", "limited": {}}}),
                &["spec.type", "spec.limited"],
            ),
            (level, apimachinery::json!({"spec": {"type": "Foo"}}), &["spec.type"]),
            (
                level,
                apimachinery::json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue",
                "queuing": {"queues": 1, "handSize": 5, "queueLengthLimit": 1}}}}}),
                &["spec.limited.limitResponse.queuing.handSize"],
            ),
            (
                schema,
                apimachinery::json!({"spec": {"matchingPrecedence": 20000}}),
                &["spec.matchingPrecedence", "spec.priorityLevelConfiguration.name"],
            ),
            (
                status,
                apimachinery::json!({"status": {"conditions": [{"type": "Dangling"}, {}, {"type": "Dangling"}]}}),
                &["status.conditions[1].type", "status.conditions[2].type"],
            ),
            (
                crate::validation::admissionregistration::webhook::api_service_status,
                apimachinery::json!({"status": {"conditions": [{"status": "True"}, {"status": "true"}]}}),
                &["status.conditions[1].status"],
            ),
        ];
        for (check, object, wanted) in cases {
            let mut errs = FieldErrors::new();
            check(&object, None, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{object}");
        }
    }
}
