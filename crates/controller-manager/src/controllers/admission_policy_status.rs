//! ValidatingAdmissionPolicies: says in the status which of their expressions can never hold for what they are for, and which
//! generation has been looked at. Only rules without wildcards tell what that is, and custom resources are not looked into.

use std::sync::{Arc, LazyLock};

use api::catalog::{Catalog, Resource};
use api::validation::admissionregistration::policy::NAMES;
use cel::Type;
use client::{Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec,
};
use serde_json::json;

static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);

/// The controller.
#[derive(Debug)]
pub struct PolicyStatus;

impl Controller for PolicyStatus {
    const NAME: &'static str = "validatingadmissionpolicy-status";
    type Seen = Arc<ValidatingAdmissionPolicy>;
    const WAKES: &'static [Wake] = &[Wake::own("ValidatingAdmissionPolicy")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen> {
        cache.at::<ValidatingAdmissionPolicy>(key)
    }

    fn reconcile(policy: &Self::Seen, _: Timestamp) -> Plan {
        let observed = policy.status.as_ref().and_then(|s| s.observed_generation);
        if observed == policy.metadata.generation {
            return Plan::new();
        }
        let warnings = policy.spec.as_ref().map(warnings).unwrap_or_default();
        let checked = match warnings.is_empty() {
            true => json!({}),
            false => json!({"expressionWarnings": warnings}),
        };
        let generation = policy.metadata.generation;
        let status = json!({"observedGeneration": generation, "typeChecking": checked});
        Plan::new().status(&**policy, status)
    }
}

fn warnings(spec: &ValidatingAdmissionPolicySpec) -> Vec<ExpressionWarning> {
    let rows = rows(spec);
    let mut found = Vec::new();
    for (at, rule) in spec.validations.iter().flatten().enumerate() {
        let message = rule.message_expression.as_ref().map(|text| ("messageExpression", text));
        for (field, text) in [("expression", &rule.expression)].into_iter().chain(message) {
            let all = rows.iter().filter_map(|row| {
                let Resource { group, version, kind, .. } = row;
                Some(format!("{group}/{version}, Kind={kind}: {}\n", fault(text, row)?))
            });
            let all: Vec<String> = all.collect();
            if !all.is_empty() {
                let field_ref = format!("spec.validations[{at}].{field}");
                found.push(ExpressionWarning { field_ref, warning: all.join("\n") });
            }
        }
    }
    found
}

/// What is wrong with an expression where `object` is of this resource.
fn fault(text: &str, row: &Resource) -> Option<cel::Error> {
    let read = cel::read(text, &NAMES);
    let object = || Type::Built(&row.schema);
    let known = [("object", object()), ("oldObject", object())];
    // What cannot be read was refused when it was written.
    read.as_ref().as_ref().ok()?.type_of(text, &known).err()
}

/// The built-in resources that a policy names, in the order of their kinds.
fn rows(spec: &ValidatingAdmissionPolicySpec) -> Vec<&'static Resource> {
    let rules = spec.match_constraints.iter().flat_map(|c| c.resource_rules.iter().flatten());
    let mut rows = Vec::new();
    for rule in rules {
        let lists = [&rule.api_groups, &rule.api_versions, &rule.resources];
        let [groups, versions, resources] = lists.map(|list| list.as_deref().unwrap_or_default());
        for group in groups {
            for version in versions {
                let of = |plural: &String| Some(&**CATALOG.find(group, version, plural)?);
                rows.extend(resources.iter().filter_map(of));
            }
        }
    }
    rows.sort_by_key(|row| (&row.group, &row.version, &row.kind));
    rows.dedup_by_key(|row| (&row.group, &row.version, &row.kind));
    rows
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
            PolicyStatus::reconcile(&policy, Timestamp::UNIX_EPOCH)
        };
        assert_eq!(plan(1).actions.len(), 1);
        assert!(plan(2).is_empty());
    }

    #[test]
    fn confused_types_are_told() {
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
        let found = warnings(&serde_json::from_value(spec).unwrap());
        let told: Vec<(&str, &str)> = found
            .iter()
            .map(|w| (w.field_ref.as_str(), w.warning.lines().next().unwrap()))
            .collect();
        let overload = "apps/v1, Kind=Deployment: ERROR: <input>:1:";
        assert_eq!(
            told,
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
