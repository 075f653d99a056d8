//! Reports in each DeviceTaintRule how many pods it still has to evict, or would evict with the effect NoExecute.
//!
//! Upstream: `pkg/controller/devicetainteviction`.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::informer::Delta;
use client::{Action, Cache, Controller, Key, Patch, Plan, Trigger};
use component_helpers::device_taints::rule_selects;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde_json::json;

use super::device_taint_eviction::{allocation_results, pods_using_claim, seconds_until_eviction};

const EVICTION_IN_PROGRESS: &str = "EvictionInProgress";

/// A rule, and the pods that do not tolerate its taint for ever.
#[derive(Debug)]
pub struct DeviceTaintRuleState {
    rule: Arc<DeviceTaintRule>,
    affected_pods: BTreeSet<Key>,
}

/// Keeps the condition `EvictionInProgress`.
#[derive(Debug)]
pub struct DeviceTaintRuleController;

fn all_rules(cache: &Cache, _: &Delta<'_>) -> Vec<Key> {
    cache.keys("DeviceTaintRule")
}

impl Controller for DeviceTaintRuleController {
    const NAME: &'static str = "device-taint-rule";
    type State = DeviceTaintRuleState;

    // A claim changes when a pod begins or ends to use it.
    const TRIGGERS: &'static [Trigger] =
        &[Trigger::own("DeviceTaintRule"), Trigger::keys("ResourceClaim", all_rules)];

    fn observe(cache: &Cache, key: &Key) -> Option<DeviceTaintRuleState> {
        let rule = cache.get_by_key::<DeviceTaintRule>(key)?;
        let evicting = DeviceTaint { effect: "NoExecute".to_owned(), ..rule.spec.taint.clone() };

        let mut claims = cache.list::<ResourceClaim>();
        claims.retain(|claim| {
            allocation_results(claim).iter().any(|result| {
                let tolerations = result.tolerations.as_deref().unwrap_or_default();
                rule_selects(&rule, &result.driver, &result.pool, &result.device)
                    && seconds_until_eviction(&evicting, tolerations, Timestamp::UNIX_EPOCH)
                        .is_some()
            })
        });

        let pods = claims
            .iter()
            .flat_map(|claim| pods_using_claim(cache, &Key::from_meta(&claim.metadata)));
        Some(DeviceTaintRuleState { affected_pods: pods.collect(), rule })
    }

    fn reconcile(
        DeviceTaintRuleState { rule, affected_pods }: &DeviceTaintRuleState,
        now: Timestamp,
    ) -> Plan {
        let mut conditions =
            rule.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let old = conditions.find(|condition| condition.type_ == EVICTION_IN_PROGRESS);
        let has_evicted = old.is_some_and(|old| old.status == "True" || old.reason == "Completed");

        let count = affected_pods.len();
        let (status, reason, message) = match &*rule.spec.taint.effect {
            "NoExecute" if count > 0 => {
                ("True", "PodsPendingEviction", format!("Pods to be evicted: {count}."))
            }
            "NoExecute" if has_evicted => ("False", "Completed", String::new()),
            "NoExecute" => ("False", "NotStarted", String::new()),
            "None" => (
                "False",
                "NoEffect",
                format!("Pods that the effect NoExecute would evict: {count}."),
            ),
            _ => ("False", "EffectNoSchedule", String::new()),
        };

        let since =
            old.filter(|old| old.status == status).map(|old| old.last_transition_time.clone());
        let condition = Condition {
            type_: EVICTION_IN_PROGRESS.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: rule.metadata.generation,
            last_transition_time: since.unwrap_or(Time(now)),
        };
        if old == Some(&condition) {
            return Plan::new();
        }

        let patch =
            json!({"metadata": {"uid": rule.metadata.uid}, "status": {"conditions": [condition]}});
        Plan::new().push(Action::patch_status(&**rule, Patch::Strategic(patch)))
    }
}
