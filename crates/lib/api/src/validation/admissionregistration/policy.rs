//! Validation of ValidatingAdmissionPolicy, MutatingAdmissionPolicy and their bindings.
//!
//! Upstream: `pkg/apis/admissionregistration/validation`.

use std::collections::BTreeSet;

use super::expression::validate_expression;
use super::webhook::{validate_match_conditions, validate_rule_with_operations};
use crate::validation::{
    FieldPath, add_invalid, validate_label_selector, validate_optional_enum, validate_required_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use cel::admission::{PolicyScope, Role};

const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];

/// The operations that a mutating policy may match. DELETE has no object to mutate.
const MUTATING_OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const MAX_AUDIT_ANNOTATIONS: usize = 20;
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 << 10;

/// Returns whether an update keeps the spec. It is not validated again, so that a policy that was
/// migrated from Kubernetes can still be labeled and deleted.
fn has_stored_spec(new: &Value, old: Option<&Value>) -> bool {
    old.is_some_and(|old| old["spec"] == new["spec"])
}

/// Validates a MutatingAdmissionPolicy.
pub fn validate_mutating_policy(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if has_stored_spec(new, old) {
        return;
    }

    let spec = &new["spec"];
    let scope = validate_policy_spec(spec, errs);
    validate_mutating_operations(
        format_args!("spec.matchConstraints"),
        &spec["matchConstraints"],
        errs,
    );

    let mutations = spec["mutations"].items();
    if mutations.is_empty() {
        errs.required("spec.mutations", "mutations must contain at least one item");
    }

    for (i, mutation) in mutations.iter().enumerate() {
        let field_path = format_args!("spec.mutations[{i}]");
        let patch_type = mutation["patchType"].text();
        let (patch_field, forbidden_field) = match patch_type {
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
            "JSONPatch" => ("jsonPatch", "applyConfiguration"),
            _ => {
                let supported = ["ApplyConfiguration", "JSONPatch"];
                validate_required_enum(
                    format_args!("{field_path}.patchType"),
                    &mutation["patchType"],
                    &supported,
                    errs,
                );

                continue;
            }
        };

        if mutation[patch_field].is_null() {
            let detail = format!("must be specified when patchType is {patch_type}");
            errs.required(format_args!("{field_path}.{patch_field}"), detail);
        } else {
            let role =
                if patch_type == "JSONPatch" { Role::JsonPatch } else { Role::ApplyConfiguration };
            let source = mutation[patch_field]["expression"].text().trim();
            let field_path = format_args!("{field_path}.{patch_field}.expression");
            validate_expression(field_path, source, role, &scope, errs);
        }

        if !mutation[forbidden_field].is_null() {
            let detail = format!("must not be specified when patchType is {patch_type}");
            errs.invalid(
                format_args!("{field_path}.{forbidden_field}"),
                format!("{{{forbidden_field}}}"),
                detail,
            );
        }
    }

    let reinvocation = &spec["reinvocationPolicy"];
    validate_required_enum(
        format_args!("spec.reinvocationPolicy"),
        reinvocation,
        &["IfNeeded", "Never"],
        errs,
    );
}

fn validate_mutating_operations(
    field_path: FieldPath<'_>,
    resources: &Value,
    errs: &mut FieldErrors,
) {
    let rules = resources["resourceRules"].items().iter();
    for operation in rules.flat_map(|rule| rule["operations"].items()) {
        let field_path = format_args!("{field_path}.resourceRules.operations");
        validate_optional_enum(field_path, operation, &MUTATING_OPERATIONS, errs);
    }
}

/// Validates a ValidatingAdmissionPolicy.
pub fn validate_validating_policy(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if has_stored_spec(new, old) {
        return;
    }

    let spec = &new["spec"];
    let scope = validate_policy_spec(spec, errs);

    let rules = spec["validations"].items();
    let annotations = spec["auditAnnotations"].items();
    if rules.is_empty() && annotations.is_empty() {
        let detail = "validations or auditAnnotations must contain at least one item";
        errs.required("spec.validations", detail);
        errs.required("spec.auditAnnotations", detail);
    }

    for (i, rule) in rules.iter().enumerate() {
        let field_path = format_args!("spec.validations[{i}]");
        validate_expression(
            format_args!("{field_path}.expression"),
            rule["expression"].text(),
            Role::Validation,
            &scope,
            errs,
        );

        for key in ["messageExpression", "message"] {
            let field_path = format_args!("{field_path}.{key}");
            let detail = &rule[key];
            if detail.text().is_empty() {
                continue;
            }

            if detail.text().trim().is_empty() {
                errs.invalid(field_path, detail.clone(), "must be non-empty if specified");
            } else if key == "messageExpression" {
                validate_expression(field_path, detail.text(), Role::Message, &scope, errs);
            } else if detail.text().trim().contains(['\n', '\r']) {
                errs.invalid(field_path, detail.clone(), "must not contain line breaks");
            }
        }

        validate_optional_enum(
            format_args!("{field_path}.reason"),
            &rule["reason"],
            &REASONS,
            errs,
        );
    }

    if annotations.len() > MAX_AUDIT_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations");
        errs.invalid("spec.auditAnnotations", spec["auditAnnotations"].clone(), detail);
    }

    let mut keys = BTreeSet::new();
    for (i, annotation) in annotations.iter().enumerate() {
        let field_path = format_args!("spec.auditAnnotations[{i}]");
        let key = annotation["key"].text();
        let qualified_key = format!("{}/{key}", apimachinery::meta::name(new));

        add_invalid(
            format_args!("{field_path}.key"),
            &qualified_key,
            names::validate_qualified_name(&qualified_key),
            errs,
        );

        let field = format_args!("{field_path}.valueExpression");
        let value = &annotation["valueExpression"];
        if value.text().trim().len() > MAX_VALUE_EXPRESSION_BYTES {
            let detail = format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length");
            errs.required(field, detail);
        } else {
            validate_expression(field, value.text().trim(), Role::AuditAnnotation, &scope, errs);
        }

        if !keys.insert(key) {
            errs.duplicate(format_args!("{field_path}.key"), key);
        }
    }
}

/// Validates the status of a ValidatingAdmissionPolicy.
pub fn validate_validating_policy_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    let warnings = status["typeChecking"]["expressionWarnings"].items();
    for (i, warning) in warnings.iter().enumerate() {
        for key in ["warning", "fieldRef"] {
            if warning[key].text().trim().is_empty() {
                let field_path = format_args!("status.typeChecking.expressionWarnings[{i}]");
                errs.required(format_args!("{field_path}.{key}"), "");
            }
        }
    }

    crate::validation::meta::validate_conditions(
        format_args!("status.conditions"),
        &status["conditions"],
        errs,
    );
}

/// Validates the fields that both policy kinds share. Returns the scope with the policy's variables.
fn validate_policy_spec(spec: &Value, errs: &mut FieldErrors) -> PolicyScope {
    validate_required_enum(
        format_args!("spec.failurePolicy"),
        &spec["failurePolicy"],
        &["Fail", "Ignore"],
        errs,
    );

    if !spec["paramKind"].is_null() {
        validate_param_kind(&spec["paramKind"], errs);
    }

    let constraints = &spec["matchConstraints"];
    if constraints.is_null() {
        errs.required("spec.matchConstraints", "");
    } else {
        validate_match_resources(format_args!("spec.matchConstraints"), constraints, errs);
        if constraints["resourceRules"].is_empty() {
            errs.required("spec.matchConstraints.resourceRules", "");
        }
    }

    let mut scope = PolicyScope::new(spec);
    validate_match_conditions(
        format_args!("spec.matchConditions"),
        &spec["matchConditions"],
        &scope,
        errs,
    );

    for (i, variable) in spec["variables"].items().iter().enumerate() {
        let field_path = format_args!("spec.variables[{i}]");
        let variable_name = variable["name"].text();
        if variable_name.trim().is_empty() {
            errs.required(format_args!("{field_path}.name"), "name is not specified");
        } else if !names::validate_c_identifier(variable_name).is_empty()
            || cel::escaping::is_reserved_word(variable_name)
        {
            errs.invalid(
                format_args!("{field_path}.name"),
                variable_name,
                "must be a valid CEL identifier",
            );
        }

        let field_path = format_args!("{field_path}.expression");
        let source = variable["expression"].text();
        let ty = validate_expression(field_path, source, Role::Variable, &scope, errs);
        scope.declare_variable(variable_name, &ty.unwrap_or(cel::Type::Dyn));
    }

    scope
}

/// Validates `spec.paramKind`.
fn validate_param_kind(param_kind: &Value, errs: &mut FieldErrors) {
    let field_path = "spec.paramKind.apiVersion";
    let message = param_kind["apiVersion"].text();
    let (group, version) = message.split_once('/').unwrap_or(("", message));
    let joined =
        |reasons: Vec<String>| Some(reasons.join(",")).filter(|message| !message.is_empty());

    if message.is_empty() {
        errs.required(field_path, "");
    } else if version.contains('/') {
        errs.invalid(field_path, message, format!("unexpected GroupVersion string: {message}"));
    } else {
        if let Some(detail) =
            joined(names::validate_dns_subdomain(group)).filter(|_| !group.is_empty())
        {
            errs.invalid(field_path, group, detail);
        }

        if version.is_empty() {
            errs.invalid(field_path, message, "version must be specified");
        } else if let Some(detail) = joined(names::validate_dns1035_label(version)) {
            errs.invalid(field_path, version, detail);
        }
    }

    let field_path = "spec.paramKind.kind";
    let kind = param_kind["kind"].text();
    if kind.is_empty() {
        errs.required(field_path, "");
    } else if let Some(detail) = joined(names::validate_dns1035_label(&kind.to_lowercase())) {
        let message = format!("may have mixed case, but should otherwise match: {detail}");
        errs.invalid(field_path, kind, message);
    }
}

/// Validates the `MatchResources` of a policy or binding.
fn validate_match_resources(field_path: FieldPath<'_>, resources: &Value, errs: &mut FieldErrors) {
    let supported = ["Equivalent", "Exact"];
    validate_optional_enum(
        format_args!("{field_path}.matchPolicy"),
        &resources["matchPolicy"],
        &supported,
        errs,
    );

    for key in ["namespaceSelector", "objectSelector"] {
        validate_label_selector(format_args!("{field_path}.{key}"), &resources[key], errs);
    }

    for key in ["resourceRules", "excludeResourceRules"] {
        for (i, rule) in resources[key].items().iter().enumerate() {
            let field_path = format_args!("{field_path}.{key}[{i}]");
            let mut names = BTreeSet::new();
            for (i, item) in rule["resourceNames"].items().iter().enumerate() {
                let field_path = format_args!("{field_path}.resourceNames[{i}]");
                let text = item.text();
                add_invalid(field_path, text, names::validate_path_segment(text), errs);

                if !names.insert(text) {
                    errs.duplicate(field_path, text);
                }
            }

            validate_rule_with_operations(field_path, rule, errs);
        }
    }
}

/// Validates a MutatingAdmissionPolicyBinding.
pub fn validate_mutating_binding(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_binding_spec(&new["spec"], errs);
    validate_mutating_operations(
        format_args!("spec.matchResources"),
        &new["spec"]["matchResources"],
        errs,
    );
}

/// Validates the fields that both binding kinds share.
fn validate_binding_spec(spec: &Value, errs: &mut FieldErrors) {
    match spec["policyName"].text() {
        "" => errs.required("spec.policyName", ""),
        detail => add_invalid(
            format_args!("spec.policyName"),
            detail,
            names::validate_dns_subdomain(detail),
            errs,
        ),
    }

    let param_ref = &spec["paramRef"];
    if !param_ref.is_null() {
        let field_path = "spec.paramRef";
        let param_name = param_ref["name"].text();
        let has_selector = !param_ref["selector"].is_null();

        add_invalid(
            format_args!("{field_path}.name"),
            param_name,
            names::validate_path_segment(param_name),
            errs,
        );

        validate_label_selector(
            format_args!("{field_path}.selector"),
            &param_ref["selector"],
            errs,
        );

        if !param_name.is_empty() && has_selector {
            for key in ["name", "selector"] {
                let detail = "name and selector are mutually exclusive";
                errs.forbidden(format_args!("{field_path}.{key}"), detail);
            }
        } else if param_name.is_empty() && !has_selector {
            errs.required(field_path, "one of name or selector must be specified");
        }

        let field_path = format_args!("{field_path}.parameterNotFoundAction");
        let supported = ["Deny", "Allow"];
        validate_required_enum(field_path, &param_ref["parameterNotFoundAction"], &supported, errs);
    }

    validate_match_resources(format_args!("spec.matchResources"), &spec["matchResources"], errs);
}

/// Validates a ValidatingAdmissionPolicyBinding.
pub fn validate_validating_binding(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_binding_spec(&new["spec"], errs);
    let field_path = "spec.validationActions";
    let actions_value = &new["spec"]["validationActions"];
    let actions = actions_value.items();
    let mut seen = BTreeSet::new();

    for (i, action) in actions.iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        validate_optional_enum(field_path, action, &ACTIONS, errs);
        if !seen.insert(action.text()) {
            errs.duplicate(field_path, action.clone());
        }
    }

    if seen.contains("Deny") && seen.contains("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                   response and headers serves no purpose)";
        errs.invalid(field_path, actions_value.clone(), detail);
    }

    if actions.is_empty() {
        errs.required(field_path, "at least one validation action is required");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the paths of the errors that a validator reports for this spec.
    fn error_fields(
        rule: fn(&Value, Option<&Value>, &mut FieldErrors),
        spec: &Value,
    ) -> Vec<String> {
        let object =
            apimachinery::json!({"metadata": {"name": "p.example.com"}, "spec": (spec.clone())});
        let mut errs = FieldErrors::new();
        rule(&object, None, &mut errs);
        errs.iter().map(|e| e.field.trim_start_matches("spec.").to_owned()).collect()
    }

    #[test]
    fn validating_policy_reports_invalid_fields() {
        let rule = apimachinery::json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let good = apimachinery::json!({"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [(rule.clone())]},
            "variables": [{"name": "x", "expression": "object.spec"}],
            "validations": [{"expression": "variables.x != null", "messageExpression": "'no ' + object.kind"}],
            "auditAnnotations": [{"key": "k", "valueExpression": "'v'"}]});
        assert!(error_fields(validate_validating_policy, &good).is_empty());

        let bad = apimachinery::json!({"failurePolicy": "Fail", "paramKind": {"apiVersion": "a/b/c", "kind": "K_"},
            "matchConstraints": {"matchPolicy": "Like", "excludeResourceRules": [{"resourceNames": ["a", "a"],
                "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]},
            "matchConditions": [{"name": "c", "expression": "variables.x"}, {"name": "c", "expression": "true"}],
            "variables": [{"name": "in", "expression": "1"}],
            "validations": [{"expression": "true", "message": "a\nb", "messageExpression": "authorizer", "reason": "No"}],
            "auditAnnotations": [{"key": "a/b"}]});

        let expected = [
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

        assert_eq!(error_fields(validate_validating_policy, &bad), expected);
        let mut params = good.clone();
        params.set("validations", apimachinery::json!([{"expression": "params.a == 1"}]));

        assert_eq!(
            error_fields(validate_validating_policy, &params),
            ["validations[0].expression"]
        );

        params.set("paramKind", apimachinery::json!({"apiVersion": "v1", "kind": "ConfigMap"}));
        assert!(error_fields(validate_validating_policy, &params).is_empty());
    }

    #[test]
    fn policy_expressions_are_type_checked_unless_already_stored() {
        for (expression, expected) in [
            ("request.userinfo.username == 'a'", "undefined field 'userinfo'"),
            ("namespaceObject.metadata.labels.a == 1", "applied to '(string, int)'"),
            ("variables.count == 'a'", "applied to '(int, string)'"),
            ("variables.other", "undefined field 'other'"),
            ("object.spec.paused", "must evaluate to bool but got dyn"),
            ("authorizer.group('').check('get').allowed()", "no matching overload for 'check'"),
        ] {
            let policy = apimachinery::json!({"spec": {
                "variables": [{"name": "count", "expression": "1"}],
                "validations": [{"expression": expression}],
            }});

            let mut errs = FieldErrors::new();
            validate_validating_policy(&policy, Some(&policy), &mut errs);
            assert!(errs.is_empty());

            validate_validating_policy(&policy, None, &mut errs);
            assert!(errs.summary().unwrap().contains(expected), "{expression}: {errs:?}");
        }
    }

    #[test]
    fn binding_requires_policy_name_and_actions() {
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

        for (spec, expected) in cases {
            assert_eq!(error_fields(validate_validating_binding, &spec), expected, "{spec}");
        }
    }
}
