//! Rules of admission policies.

use std::collections::BTreeSet;

use super::webhook::{conditions, with_operations};
use crate::validation::{At, label_selector, one_of, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
/// Operations that a policy may make changes in: nothing is left of what is deleted.
const CHANGING: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const ANNOTATIONS_MAX: usize = 20;
const ANNOTATION_BYTES_MAX: usize = 5 << 10;

/// What expressions of policies may use. One that wants more is refused: it would refuse every write later on.
/// Messages have no `authorizer`, which is first, and policies without parameters no `params`, which are last.
pub const NAMES: [&str; 7] =
    ["authorizer", "object", "oldObject", "request", "namespaceObject", "variables", "params"];
/// What those may use that say what to change, and write objects.
pub const MAKING_NAMES: [&str; 9] = [
    "authorizer",
    "object",
    "oldObject",
    "request",
    "namespaceObject",
    "variables",
    "Object",
    "JSONPatch",
    "params",
];
/// What those may use that say whether a policy is asked at all.
const CONDITION_NAMES: [&str; 6] =
    ["authorizer", "object", "oldObject", "request", "namespaceObject", "params"];

/// Those of the names that a policy has.
fn names_of(spec: &Value, names: &'static [&'static str]) -> &'static [&'static str] {
    &names[..names.len() - usize::from(spec["paramKind"].is_null())]
}

/// MutatingAdmissionPolicy.
pub fn mutating_policy(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    policy(spec, errs);
    changing(format_args!("spec.matchConstraints"), &spec["matchConstraints"], errs);
    let mutations = spec["mutations"].items();
    if mutations.is_empty() {
        errs.required("spec.mutations", "mutations must contain at least one item");
    }
    for (i, mutation) in mutations.iter().enumerate() {
        let at = format_args!("spec.mutations[{i}]");
        let chosen = mutation["patchType"].text();
        let (kind, other) = match chosen {
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
            "JSONPatch" => ("jsonPatch", "applyConfiguration"),
            _ => {
                let known = ["ApplyConfiguration", "JSONPatch"];
                one_of(format_args!("{at}.patchType"), &mutation["patchType"], &known, errs);
                continue;
            }
        };
        if mutation[kind].is_null() {
            let text = format!("must be specified when patchType is {chosen}");
            errs.required(format_args!("{at}.{kind}"), text);
        } else {
            let text = (&mutation[kind]["expression"], "");
            let names = names_of(spec, &MAKING_NAMES);
            expression(format_args!("{at}.{kind}.expression"), text, names, errs);
        }
        if !mutation[other].is_null() {
            let text = format!("must not be specified when patchType is {chosen}");
            errs.invalid(format_args!("{at}.{other}"), format!("{{{other}}}"), text);
        }
    }
    let again = &spec["reinvocationPolicy"];
    one_of(format_args!("spec.reinvocationPolicy"), again, &["IfNeeded", "Never"], errs);
}

fn changing(at: At<'_>, resources: &Value, errs: &mut FieldErrors) {
    let rules = resources["resourceRules"].items().iter();
    for operation in rules.flat_map(|rule| rule["operations"].items()) {
        let at = format_args!("{at}.resourceRules.operations");
        one_of_if_set(at, operation, &CHANGING, errs);
    }
}

/// ValidatingAdmissionPolicy.
pub fn validating_policy(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    policy(spec, errs);
    let (rules, annotations) = (spec["validations"].items(), spec["auditAnnotations"].items());
    if rules.is_empty() && annotations.is_empty() {
        let text = "validations or auditAnnotations must contain at least one item";
        errs.required("spec.validations", text);
        errs.required("spec.auditAnnotations", text);
    }
    let names = names_of(spec, &NAMES);
    for (i, rule) in rules.iter().enumerate() {
        let at = format_args!("spec.validations[{i}]");
        expression(format_args!("{at}.expression"), (&rule["expression"], UNSAID), names, errs);
        for key in ["messageExpression", "message"] {
            let (at, text) = (format_args!("{at}.{key}"), &rule[key]);
            if text.text().is_empty() {
                continue;
            }
            if text.text().trim().is_empty() {
                errs.invalid(at, text.clone(), "must be non-empty if specified");
            } else if key == "messageExpression" {
                expression(at, (text, ""), &names[1..], errs);
            } else if text.text().trim().contains(['\n', '\r']) {
                errs.invalid(at, text.clone(), "must not contain line breaks");
            }
        }
        one_of_if_set(format_args!("{at}.reason"), &rule["reason"], &REASONS, errs);
    }
    if annotations.len() > ANNOTATIONS_MAX {
        let text = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errs.invalid("spec.auditAnnotations", spec["auditAnnotations"].clone(), text);
    }
    let mut keys = BTreeSet::new();
    for (i, annotation) in annotations.iter().enumerate() {
        let at = format_args!("spec.auditAnnotations[{i}]");
        let key = annotation["key"].text();
        let whole = format!("{}/{key}", apimachinery::meta::name(new));
        reasons(format_args!("{at}.key"), &whole, names::qualified(&whole), errs);
        let (field, value) = (format_args!("{at}.valueExpression"), &annotation["valueExpression"]);
        if value.text().trim().len() > ANNOTATION_BYTES_MAX {
            let text = format!("must not exceed {ANNOTATION_BYTES_MAX} bytes in length");
            errs.required(field, text);
        } else {
            expression(field, (value, "valueExpression is not specified"), names, errs);
        }
        if !keys.insert(key) {
            errs.duplicate(format_args!("{at}.key"), key);
        }
    }
}

/// What the controller says of a ValidatingAdmissionPolicy.
pub fn validating_policy_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    let warnings = status["typeChecking"]["expressionWarnings"].items();
    for (i, warning) in warnings.iter().enumerate() {
        for key in ["warning", "fieldRef"] {
            if warning[key].text().trim().is_empty() {
                let at = format_args!("status.typeChecking.expressionWarnings[{i}]");
                errs.required(format_args!("{at}.{key}"), "");
            }
        }
    }
    crate::validation::meta::conditions(
        format_args!("status.conditions"),
        &status["conditions"],
        errs,
    );
}

/// What both kinds of policies have.
fn policy(spec: &Value, errs: &mut FieldErrors) {
    one_of(format_args!("spec.failurePolicy"), &spec["failurePolicy"], &["Fail", "Ignore"], errs);
    if !spec["paramKind"].is_null() {
        parameters(&spec["paramKind"], errs);
    }
    let constraints = &spec["matchConstraints"];
    if constraints.is_null() {
        errs.required("spec.matchConstraints", "");
    } else {
        match_resources(format_args!("spec.matchConstraints"), constraints, errs);
        if constraints["resourceRules"].is_empty() {
            errs.required("spec.matchConstraints.resourceRules", "");
        }
    }
    let names = names_of(spec, &CONDITION_NAMES);
    conditions(format_args!("spec.matchConditions"), &spec["matchConditions"], names, errs);
    for (i, variable) in spec["variables"].items().iter().enumerate() {
        let at = format_args!("spec.variables[{i}]");
        let given = variable["name"].text();
        if given.trim().is_empty() {
            errs.required(format_args!("{at}.name"), "name is not specified");
        } else if !names::identifier(given).is_empty() || cel::is_word(given) {
            errs.invalid(format_args!("{at}.name"), given, "must be a valid CEL identifier");
        }
        let text = (&variable["expression"], UNSAID);
        expression(format_args!("{at}.expression"), text, names_of(spec, &NAMES), errs);
    }
}

/// The kind of the objects that a policy gets its parameters from.
fn parameters(of: &Value, errs: &mut FieldErrors) {
    let (at, text) = ("spec.paramKind.apiVersion", of["apiVersion"].text());
    let (group, version) = text.split_once('/').unwrap_or(("", text));
    let joined = |reasons: Vec<String>| Some(reasons.join(",")).filter(|text| !text.is_empty());
    if text.is_empty() {
        errs.required(at, "");
    } else if version.contains('/') {
        errs.invalid(at, text, format!("unexpected GroupVersion string: {text}"));
    } else {
        if let Some(why) = joined(names::dns_subdomain(group)).filter(|_| !group.is_empty()) {
            errs.invalid(at, group, why);
        }
        if version.is_empty() {
            errs.invalid(at, text, "version must be specified");
        } else if let Some(why) = joined(names::dns_label_1035(version)) {
            errs.invalid(at, version, why);
        }
    }
    let (at, kind) = ("spec.paramKind.kind", of["kind"].text());
    if kind.is_empty() {
        errs.required(at, "");
    } else if let Some(why) = joined(names::dns_label_1035(&kind.to_lowercase())) {
        let text = format!("may have mixed case, but should otherwise match: {why}");
        errs.invalid(at, kind, text);
    }
}

/// What a policy or a binding is for.
fn match_resources(at: At<'_>, of: &Value, errs: &mut FieldErrors) {
    let known = ["Equivalent", "Exact"];
    one_of_if_set(format_args!("{at}.matchPolicy"), &of["matchPolicy"], &known, errs);
    for key in ["namespaceSelector", "objectSelector"] {
        label_selector(format_args!("{at}.{key}"), &of[key], errs);
    }
    for key in ["resourceRules", "excludeResourceRules"] {
        for (i, rule) in of[key].items().iter().enumerate() {
            let at = format_args!("{at}.{key}[{i}]");
            let mut names = BTreeSet::new();
            for (i, item) in rule["resourceNames"].items().iter().enumerate() {
                let (at, text) = (format_args!("{at}.resourceNames[{i}]"), item.text());
                reasons(at, text, names::path_segment(text), errs);
                if !names.insert(text) {
                    errs.duplicate(at, text);
                }
            }
            with_operations(at, rule, errs);
        }
    }
}

/// What is said of an expression that is missing.
const UNSAID: &str = "expression is not specified";

/// An expression that may use these names, and what to say where there is none.
pub(crate) fn expression(
    at: At<'_>,
    (text, missing): (&Value, &str),
    names: &'static [&'static str],
    errs: &mut FieldErrors,
) {
    if text.text().trim().is_empty() {
        return errs.required(at, missing);
    }
    if let Err(error) = cel::read(text.text(), names).as_ref() {
        errs.invalid(at, text.clone(), format!("compilation failed: {error}"));
    }
}

/// MutatingAdmissionPolicyBinding.
pub fn mutating_binding(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    binding(&new["spec"], errs);
    changing(format_args!("spec.matchResources"), &new["spec"]["matchResources"], errs);
}

/// What both kinds of bindings have.
fn binding(spec: &Value, errs: &mut FieldErrors) {
    match spec["policyName"].text() {
        "" => errs.required("spec.policyName", ""),
        text => reasons(format_args!("spec.policyName"), text, names::dns_subdomain(text), errs),
    }
    let of = &spec["paramRef"];
    if !of.is_null() {
        let (at, named) = ("spec.paramRef", of["name"].text());
        let selects = !of["selector"].is_null();
        reasons(format_args!("{at}.name"), named, names::path_segment(named), errs);
        label_selector(format_args!("{at}.selector"), &of["selector"], errs);
        if !named.is_empty() && selects {
            for key in ["name", "selector"] {
                let text = "name and selector are mutually exclusive";
                errs.forbidden(format_args!("{at}.{key}"), text);
            }
        } else if named.is_empty() && !selects {
            errs.required(at, "one of name or selector must be specified");
        }
        let (at, known) = (format_args!("{at}.parameterNotFoundAction"), ["Deny", "Allow"]);
        one_of(at, &of["parameterNotFoundAction"], &known, errs);
    }
    match_resources(format_args!("spec.matchResources"), &spec["matchResources"], errs);
}

/// ValidatingAdmissionPolicyBinding.
pub fn validating_binding(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    binding(&new["spec"], errs);
    let at = "spec.validationActions";
    let all = &new["spec"]["validationActions"];
    let list = all.items();
    let mut before = BTreeSet::new();
    for (i, action) in list.iter().enumerate() {
        let at = format_args!("{at}[{i}]");
        one_of_if_set(at, action, &ACTIONS, errs);
        if !before.insert(action.text()) {
            errs.duplicate(at, action.clone());
        }
    }
    if before.contains("Deny") && before.contains("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                   response and headers serves no purpose)";
        errs.invalid(at, all.clone(), why);
    }
    if list.is_empty() {
        errs.required(at, "at least one validation action is required");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fields that a rule finds wrong in an object of this spec.
    fn wrong(rule: fn(&Value, Option<&Value>, &mut FieldErrors), spec: &Value) -> Vec<String> {
        let object =
            apimachinery::json!({"metadata": {"name": "p.example.com"}, "spec": (spec.clone())});
        let mut errs = FieldErrors::new();
        rule(&object, None, &mut errs);
        errs.iter().map(|e| e.field.trim_start_matches("spec.").to_owned()).collect()
    }

    #[test]
    fn a_policy_says_what_it_is_for_and_what_holds() {
        let rule = apimachinery::json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let good = apimachinery::json!({"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [(rule.clone())]},
            "variables": [{"name": "x", "expression": "object.spec"}],
            "validations": [{"expression": "variables.x != null", "messageExpression": "'no ' + object.kind"}],
            "auditAnnotations": [{"key": "k", "valueExpression": "'v'"}]});
        assert!(wrong(validating_policy, &good).is_empty());
        let bad = apimachinery::json!({"failurePolicy": "Fail", "paramKind": {"apiVersion": "a/b/c", "kind": "K_"},
            "matchConstraints": {"matchPolicy": "Like", "excludeResourceRules": [{"resourceNames": ["a", "a"],
                "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]},
            "matchConditions": [{"name": "c", "expression": "variables.x"}, {"name": "c", "expression": "true"}],
            "variables": [{"name": "in", "expression": "1"}],
            "validations": [{"expression": "true", "message": "a\nb", "messageExpression": "authorizer", "reason": "No"}],
            "auditAnnotations": [{"key": "a/b"}]});
        let wanted = [
            "paramKind.apiVersion",
            "paramKind.kind",
            "matchConstraints.matchPolicy",
            "matchConstraints.excludeResourceRules[0].resourceNames[1]",
            "matchConstraints.resourceRules",
            "matchConditions[0].expression",
            "matchConditions[1].name",
            "variables[0].name",
            "validations[0].messageExpression",
            "validations[0].message",
            "validations[0].reason",
            "auditAnnotations[0].key",
            "auditAnnotations[0].valueExpression",
        ];
        assert_eq!(wrong(validating_policy, &bad), wanted);
        let mut params = good.clone();
        params.set("validations", apimachinery::json!([{"expression": "params.a"}]));
        assert_eq!(wrong(validating_policy, &params), ["validations[0].expression"]);
        params.set("paramKind", apimachinery::json!({"apiVersion": "v1", "kind": "ConfigMap"}));
        assert!(wrong(validating_policy, &params).is_empty());
    }

    #[test]
    fn a_binding_names_a_policy_and_what_to_do() {
        let cases = [
            (apimachinery::json!({"policyName": "p", "validationActions": ["Deny"]}), vec![]),
            (
                apimachinery::json!({"validationActions": ["Deny", "Warn"]}),
                vec!["policyName", "validationActions"],
            ),
            (
                apimachinery::json!({"policyName": "p", "validationActions": ["Foo"]}),
                vec!["validationActions[0]"],
            ),
            (apimachinery::json!({"policyName": "p"}), vec!["validationActions"]),
            (
                apimachinery::json!({"policyName": "p", "validationActions": ["Deny"], "paramRef": {"name": "a", "selector": {}}}),
                vec!["paramRef.name", "paramRef.selector", "paramRef.parameterNotFoundAction"],
            ),
        ];
        for (spec, wanted) in cases {
            assert_eq!(wrong(validating_binding, &spec), wanted, "{spec}");
        }
    }
}
