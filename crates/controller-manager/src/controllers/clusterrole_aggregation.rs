//! ClusterRole aggregation: fills a role that has an `aggregationRule` with the rules of the roles
//! it selects.
//!
//! Upstream: `pkg/controller/clusterroleaggregation`.

use std::sync::Arc;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use serde_json::json;

use crate::pod_control::selector_matches;

/// Keeps the rules of aggregated ClusterRoles up to date.
#[derive(Debug)]
pub struct ClusterRoleAggregationController;

/// An aggregated ClusterRole and its desired rules.
#[derive(Debug)]
pub struct AggregationState {
    role: Arc<ClusterRole>,
    rules: Vec<PolicyRule>,
}

impl Controller for ClusterRoleAggregationController {
    const NAME: &'static str = "clusterrole-aggregation";
    type State = AggregationState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ClusterRole"),
        Trigger::keys("ClusterRole", |cache, _| {
            let roles = cache.list::<ClusterRole>();
            roles
                .iter()
                .filter(|r| r.aggregation_rule.is_some())
                .map(|r| Key::from_meta(&r.metadata))
                .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<AggregationState> {
        let role = cache.get_by_key::<ClusterRole>(key)?;
        let rules = aggregate_rules(&role, &cache.list::<ClusterRole>())?;
        Some(AggregationState { role, rules })
    }

    fn reconcile(state: &AggregationState, _: Timestamp) -> Plan {
        if state.role.rules.clone().unwrap_or_default() == state.rules {
            return Plan::new();
        }
        Plan::new().push(Action::merge(&*state.role, json!({"rules": state.rules})))
    }
}

/// Collects the distinct rules of the roles that `role` selects, ordered by selector and role name.
/// Returns `None` if `role` has no selectors.
fn aggregate_rules(role: &ClusterRole, roles: &[Arc<ClusterRole>]) -> Option<Vec<PolicyRule>> {
    let selectors = role.aggregation_rule.as_ref()?.cluster_role_selectors.as_deref()?;
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in selectors {
        for source in roles {
            let is_self = source.metadata.name == role.metadata.name;
            if is_self || !selector_matches(Some(selector), source.metadata.labels.as_ref()) {
                continue;
            }

            for rule in source.rules.iter().flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
    }

    Some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(value: serde_json::Value) -> Arc<ClusterRole> {
        Arc::new(client::json::from_value(value).unwrap())
    }

    #[test]
    fn aggregation_collects_selected_rules_and_converges() {
        let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
        let part = role(
            json!({"metadata": {"name": "part", "labels": {"to": "all"}}, "rules": [rule, rule]}),
        );
        let source = role(json!({"metadata": {"name": "other"}, "rules": [rule]}));

        let aggregate = |rules: serde_json::Value| {
            role(json!({"metadata": {"name": "whole", "labels": {"to": "all"}}, "rules": rules,
                "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "all"}}]}}))
        };

        let plan = |aggregate: Arc<ClusterRole>| {
            let rules =
                aggregate_rules(&aggregate, &[part.clone(), source.clone(), aggregate.clone()])
                    .unwrap();

            ClusterRoleAggregationController::reconcile(
                &AggregationState { role: aggregate, rules },
                Timestamp::UNIX_EPOCH,
            )
        };
        assert_eq!(plan(aggregate(json!([]))).actions.len(), 1);
        assert!(plan(aggregate(json!([rule]))).is_empty());
        assert!(aggregate_rules(&part, &[]).is_none());
    }
}
