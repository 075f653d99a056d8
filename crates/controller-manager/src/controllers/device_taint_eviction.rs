//! Device taint eviction (KEP-5055): evicts pods that use a DRA device with an untolerated
//! NoExecute taint.
//!
//! Upstream: `pkg/controller/devicetainteviction`.

use std::sync::Arc;
use std::time::Duration;

use client::informer::Delta;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use component_helpers::device_taints::rule_selects;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
    ResourceSlice,
};

use super::resource_claim::{index_by_resource_claim, is_reserved};
use crate::pod_control::{is_terminal, mark_disruption_target};
use crate::slim_pod::Pod;

/// A taint on an allocated device, with the tolerations of the allocation.
#[derive(Debug)]
struct AllocatedTaint {
    taint: DeviceTaint,
    tolerations: Vec<DeviceToleration>,
}

/// A pod and the taints of its devices.
#[derive(Debug)]
pub struct DeviceTaintState {
    pod: Arc<Pod>,
    taints: Vec<AllocatedTaint>,
}

/// Evicts pods because of device taints.
#[derive(Debug)]
pub struct DeviceTaintEvictionController;

/// Indexes ResourceSlices by `driver/pool`.
pub fn index_by_pool(slice: &ResourceSlice) -> Vec<String> {
    vec![format!("{}/{}", slice.spec.driver, slice.spec.pool.name)]
}

pub(super) fn allocation_results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let devices = claim.status.as_ref().and_then(|s| s.allocation.as_ref()?.devices.as_ref());
    devices.and_then(|d| d.results.as_deref()).unwrap_or_default()
}

pub(super) fn pods_using_claim(cache: &Cache, claim: &Key) -> Vec<Key> {
    let pods = cache.by_index::<Pod>("resource-claim", &claim.to_string());
    pods.iter().map(|pod| Key::from_meta(&pod.metadata)).collect()
}

/// Returns the pods that use devices of the changed slice's pool, if the slice has or had taints.
fn pods_using_pool(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let tainted = |slice: Option<&ResourceSlice>| {
        let devices = slice.into_iter().flat_map(|s| s.spec.devices.iter().flatten());
        devices.into_iter().any(|device| device.taints.as_ref().is_some_and(|t| !t.is_empty()))
    };

    let Some(slice) = changed.latest_as::<ResourceSlice>() else { return Vec::new() };
    if !tainted(changed.old_as()) && !tainted(changed.new_as()) {
        return Vec::new();
    }

    let mut claims = cache.list::<ResourceClaim>();
    claims.retain(|claim| {
        let in_pool = |r: &DeviceRequestAllocationResult| {
            r.driver == slice.spec.driver && r.pool == slice.spec.pool.name
        };
        allocation_results(claim).iter().any(in_pool)
    });

    claims
        .iter()
        .flat_map(|claim| pods_using_claim(cache, &Key::from_meta(&claim.metadata)))
        .collect()
}

impl Controller for DeviceTaintEvictionController {
    const NAME: &'static str = "device-taint-eviction";
    type State = DeviceTaintState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if("Pod", |changed| {
            changed.latest_as().is_some_and(|pod| !index_by_resource_claim(pod).is_empty())
        }),
        Trigger::keys("ResourceClaim", |cache, changed| pods_using_claim(cache, changed.key)),
        Trigger::keys("ResourceSlice", pods_using_pool),
        Trigger::keys("DeviceTaintRule", |cache, _| {
            let claims = cache.keys("ResourceClaim");
            claims.iter().flat_map(|claim| pods_using_claim(cache, claim)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<DeviceTaintState> {
        let pod = cache.get_by_key::<Pod>(key)?;
        let claim_keys = index_by_resource_claim(&pod);
        if claim_keys.is_empty() || is_terminal(&pod) || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }

        let claims = claim_keys.iter().filter_map(|claim| claim.split_once('/'));
        let claims = claims.filter_map(|(ns, name)| cache.get::<ResourceClaim>(ns, name));
        let rules = cache.list::<DeviceTaintRule>();
        let mut taints = Vec::new();

        for claim in claims.filter(|claim| is_reserved(claim, &pod)) {
            for result in allocation_results(&claim) {
                let slices = cache.by_index::<ResourceSlice>(
                    "pool",
                    &format!("{}/{}", result.driver, result.pool),
                );

                // Only the latest generation of a pool counts.
                let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
                let slices = slices.iter().filter(|s| Some(s.spec.pool.generation) == newest);
                let devices = slices.flat_map(|slice| slice.spec.devices.iter().flatten());
                let device = devices.filter(|device| device.name == result.device);
                let device_taints = device.flat_map(|device| device.taints.iter().flatten());
                let rules = rules.iter().filter(|rule| {
                    rule_selects(rule, &result.driver, &result.pool, &result.device)
                });
                let tolerations = result.tolerations.clone().unwrap_or_default();
                taints.extend(device_taints.chain(rules.map(|rule| &rule.spec.taint)).map(
                    |taint| AllocatedTaint {
                        taint: taint.clone(),
                        tolerations: tolerations.clone(),
                    },
                ));
            }
        }

        Some(DeviceTaintState { pod, taints })
    }

    fn reconcile(state: &DeviceTaintState, now: Timestamp) -> Plan {
        let delays = state.taints.iter().filter_map(|allocated| {
            seconds_until_eviction(&allocated.taint, &allocated.tolerations, now)
        });
        match delays.min() {
            None => Plan::new(),
            Some(remaining) if remaining > 0 => {
                Plan::new().requeue_after(Duration::from_secs(remaining.unsigned_abs()))
            }
            Some(_) => {
                let pod = &*state.pod;
                let reason = "DeletionByDeviceTaintManager";
                let message = "Device Taint manager: deleting due to NoExecute taint";
                let event_message = "Marking for deletion";

                Plan::new()
                    .push(Action::event(
                        pod,
                        EventType::Normal,
                        "DeviceTaintManagerEviction",
                        event_message,
                    ))
                    .push(mark_disruption_target(pod, reason, message, None, now))
                    .push(Action::delete(pod))
            }
        }
    }
}

/// Returns the seconds until the taint evicts the pod, or `None` if it never does.
pub(super) fn seconds_until_eviction(
    taint: &DeviceTaint,
    tolerations: &[DeviceToleration],
    now: Timestamp,
) -> Option<i64> {
    if taint.effect != "NoExecute" {
        return None;
    }

    let tolerated = tolerations.iter().filter(|toleration| {
        let matches_field = |value: &Option<String>, expected: &str| {
            value.as_deref().is_none_or(|value| value.is_empty() || value == expected)
        };
        let exists = toleration.operator.as_deref() == Some("Exists");
        let same_value = toleration.value.as_deref().unwrap_or_default()
            == taint.value.as_deref().unwrap_or_default();

        matches_field(&toleration.effect, &taint.effect)
            && matches_field(&toleration.key, &taint.key)
            && (exists || same_value)
    });

    let seconds: Vec<Option<i64>> = tolerated.map(|t| t.toleration_seconds).collect();
    if seconds.is_empty() {
        return Some(0);
    }

    let shortest = seconds.into_iter().flatten().min()?;
    let since = taint.time_added.as_ref().map_or(now, |t| t.0);
    Some((shortest - (now.as_second() - since.as_second())).max(0))
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;
    use serde_json::{Value, json};

    use super::*;

    fn plan(taints: Value, tolerations: Value, now: i64) -> Plan {
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"},
            "spec": {"nodeName": "n", "containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}});
        let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "spec": {}, "status": {
            "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}],
            "allocation": {"devices": {"results": [{"request": "r", "driver": "d", "pool": "n", "device": "gpu-0",
                "tolerations": tolerations}]}}}});

        let slice = |generation: i64, taints: &Value| -> ResourceSlice {
            client::json::from_value(
                json!({"metadata": {"name": format!("s{generation}")}, "spec": {"driver": "d",
                "pool": {"name": "n", "generation": generation, "resourceSliceCount": 1},
                "devices": [{"name": "gpu-0", "taints": taints}]}}),
            )
            .unwrap()
        };

        let old = json!([{"key": "old", "effect": "NoExecute"}]);
        let cache = Cache::fake()
            .with_objects::<Pod>(InformerSpec::all(), vec![client::json::from_value(pod).unwrap()])
            .with_objects::<ResourceClaim>(
                InformerSpec::all(),
                vec![client::json::from_value(claim).unwrap()],
            )
            .with_objects::<DeviceTaintRule>(InformerSpec::all(), Vec::new())
            .with_objects(
                InformerSpec::all().index("pool", index_by_pool),
                vec![slice(1, &old), slice(2, &taints)],
            );

        let state = DeviceTaintEvictionController::observe(&cache, &Key::new("ns", "p")).unwrap();
        DeviceTaintEvictionController::reconcile(&state, Timestamp::from_second(now).unwrap())
    }

    #[test]
    fn untolerated_device_taint_evicts_pod() {
        let taint =
            json!([{"key": "sick", "effect": "NoExecute", "timeAdded": "1970-01-01T00:00:00Z"}]);
        let lines = |plan: Plan| plan.actions.iter().map(ToString::to_string).collect::<Vec<_>>();
        let evicted =
            ["event p DeviceTaintManagerEviction", "patch pods/status ns/p", "delete pods ns/p"];

        assert_eq!(lines(plan(taint.clone(), json!([]), 10)), evicted);
        assert!(plan(json!([]), json!([]), 10).is_empty(), "only the newest slice counts");

        let forever = json!([{"operator": "Exists"}]);
        assert!(plan(taint.clone(), forever, 10).is_empty());

        let for_a_minute = json!([{"key": "sick", "operator": "Exists", "tolerationSeconds": 60}]);
        let waits = plan(taint.clone(), for_a_minute.clone(), 10);
        assert_eq!((waits.is_empty(), waits.requeue_after), (true, Some(Duration::from_secs(50))));
        assert_eq!(lines(plan(taint, for_a_minute, 60)), evicted);
    }
}
