//! The ValidatingAdmissionPolicy status controller: type-checks CEL expressions and reports
//! warnings in the status.
//!
//! Only built-in resources matched by rules without wildcards are checked.
//!
//! Upstream: `pkg/controller/validatingadmissionpolicystatus`.

use std::sync::{Arc, LazyLock};

use api::catalog::Catalog;
use api::resource::Resource;
use api::validation::admissionregistration::policy::VALIDATION_VARIABLES;
use cel::Type;
use client::{Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec,
};
use serde_json::json;

static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);

/// Writes `status.typeChecking` once per policy generation.
#[derive(Debug)]
pub struct ValidatingAdmissionPolicyStatusController;

impl Controller for ValidatingAdmissionPolicyStatusController {
    const NAME: &'static str = "validatingadmissionpolicy-status";
    type State = Arc<ValidatingAdmissionPolicy>;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("ValidatingAdmissionPolicy")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        cache.get_by_key::<ValidatingAdmissionPolicy>(key)
    }

    fn reconcile(policy: &Self::State, _: Timestamp) -> Plan {
        let observed = policy.status.as_ref().and_then(|s| s.observed_generation);
        if observed == policy.metadata.generation {
            return Plan::new();
        }

        let warnings = policy.spec.as_ref().map(type_check_policy).unwrap_or_default();
        let type_checking = match warnings.is_empty() {
            true => json!({}),
            false => json!({"expressionWarnings": warnings}),
        };

        let generation = policy.metadata.generation;
        let status = json!({"observedGeneration": generation, "typeChecking": type_checking});
        Plan::new().status(&**policy, status)
    }
}

fn type_check_policy(spec: &ValidatingAdmissionPolicySpec) -> Vec<ExpressionWarning> {
    let matched = matched_resources(spec);
    let mut warnings = Vec::new();
    for (index, rule) in spec.validations.iter().flatten().enumerate() {
        let message =
            rule.message_expression.as_ref().map(|expression| ("messageExpression", expression));
        for (field, expression) in [("expression", &rule.expression)].into_iter().chain(message) {
            let errors = matched.iter().filter_map(|resource| {
                let Resource { group, version, kind, .. } = resource;
                Some(format!(
                    "{group}/{version}, Kind={kind}: {}\n",
                    type_error(expression, resource)?
                ))
            });

            let errors: Vec<String> = errors.collect();
            if !errors.is_empty() {
                let field_ref = format!("spec.validations[{index}].{field}");
                warnings.push(ExpressionWarning { field_ref, warning: errors.join("\n") });
            }
        }
    }

    warnings
}

/// Type-checks an expression with `object` and `oldObject` of the given resource.
fn type_error(expression: &str, resource: &Resource) -> Option<cel::Error> {
    let parsed = cel::compile_cached(expression, &VALIDATION_VARIABLES);
    let object = || Type::Builtin(&resource.schema);
    let variable_types = [("object", object()), ("oldObject", object())];
    // The API server already rejects expressions that do not parse.
    parsed.as_ref().as_ref().ok()?.type_of(expression, &variable_types).err()
}

/// Returns the built-in resources that a policy matches, sorted by group, version and kind.
fn matched_resources(spec: &ValidatingAdmissionPolicySpec) -> Vec<&'static Resource> {
    let rules = spec.match_constraints.iter().flat_map(|c| c.resource_rules.iter().flatten());
    let mut matched = Vec::new();
    for rule in rules {
        let lists = [&rule.api_groups, &rule.api_versions, &rule.resources];
        let [groups, versions, resources] = lists.map(|list| list.as_deref().unwrap_or_default());
        for group in groups {
            for version in versions {
                let find = |plural: &String| Some(&**CATALOG.find(group, version, plural)?);
                matched.extend(resources.iter().filter_map(find));
            }
        }
    }

    matched.sort_by_key(|resource| (&resource.group, &resource.version, &resource.kind));
    matched.dedup_by_key(|resource| (&resource.group, &resource.version, &resource.kind));
    matched
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_generation_is_seen_once() {
        let plan = |observed: i64| {
            let policy = json!({"metadata": {"name": "p", "generation": 2}, "spec": {},
                "status": {"observedGeneration": observed}});
            let policy = Arc::new(serde_json::from_value(policy).unwrap());
            ValidatingAdmissionPolicyStatusController::reconcile(&policy, Timestamp::UNIX_EPOCH)
        };
        assert_eq!(plan(1).actions.len(), 1);
        assert!(plan(2).is_empty());
    }

    #[test]
    fn type_mismatches_produce_warnings() {
        let spec = json!({
            "matchConstraints": {"resourceRules": [
                {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments", "*/scale"]},
                {"apiGroups": ["*"], "apiVersions": ["v1"], "resources": ["pods"]},
            ]},
            "validations": [
                {"expression": "object.spec.replicas > 1"},
                {"expression": "object.spec.replicas > '1'", "messageExpression": "'got ' + object.spec.replicas"},
            ],
        });

        let warnings = type_check_policy(&serde_json::from_value(spec).unwrap());
        let actual: Vec<(&str, &str)> = warnings
            .iter()
            .map(|w| (w.field_ref.as_str(), w.warning.lines().next().unwrap()))
            .collect();

        let overload = "apps/v1, Kind=Deployment: ERROR: <input>:1:";
        assert_eq!(
            actual,
            [
                (
                    "spec.validations[1].expression",
                    &*format!(
                        "{overload}22: found no matching overload for '_>_' applied to '(int, string)'"
                    )
                ),
                (
                    "spec.validations[1].messageExpression",
                    &*format!(
                        "{overload}8: found no matching overload for '_+_' applied to '(string, int)'"
                    )
                ),
            ]
        );
    }
}
