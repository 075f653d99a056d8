//! Evicts pods from devices with taints that they do not put up with.

use std::sync::Arc;
use std::time::Duration;

use client::informer::Changed;
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceToleration, ResourceClaim, ResourceSlice,
};

use super::resource_claim::{is_reserved, used_by};
use crate::pod_control::{disrupted, is_ended};

/// A pod, and the taints of the devices that it has, each with what the pod puts up with there.
#[derive(Debug)]
pub struct Seen {
    pod: Arc<Pod>,
    taints: Vec<(DeviceTaint, Vec<DeviceToleration>)>,
}

/// Evicts by the taints of devices.
#[derive(Debug)]
pub struct DeviceEviction;

/// Index of slices: the pool, as `driver/pool`.
pub fn pool_of(slice: &ResourceSlice) -> Vec<String> {
    vec![format!("{}/{}", slice.spec.driver, slice.spec.pool.name)]
}

fn results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let devices = claim.status.as_ref().and_then(|s| s.allocation.as_ref()?.devices.as_ref());
    devices.and_then(|d| d.results.as_deref()).unwrap_or_default()
}

fn users(cache: &Cache, claim: &Key) -> Vec<Key> {
    let pods = cache.find::<Pod>("resource-claim", &claim.to_string());
    pods.iter().map(|pod| Key::of(&pod.metadata)).collect()
}

/// The pods with devices of a pool whose taints have changed.
fn users_of_pool(cache: &Cache, changed: &Changed<'_>) -> Vec<Key> {
    let tainted = |slice: Option<&ResourceSlice>| {
        let devices = slice.into_iter().flat_map(|s| s.spec.devices.iter().flatten());
        devices.into_iter().any(|device| device.taints.as_ref().is_some_and(|t| !t.is_empty()))
    };
    let Some(slice) = changed.any_as::<ResourceSlice>() else { return Vec::new() };
    if !tainted(changed.old_as()) && !tainted(changed.new_as()) {
        return Vec::new();
    }
    let mut claims = cache.list::<ResourceClaim>();
    claims.retain(|claim| {
        let of = |r: &DeviceRequestAllocationResult| {
            r.driver == slice.spec.driver && r.pool == slice.spec.pool.name
        };
        results(claim).iter().any(of)
    });
    claims.iter().flat_map(|claim| users(cache, &Key::of(&claim.metadata))).collect()
}

impl Controller for DeviceEviction {
    const NAME: &'static str = "device-taint-eviction";
    type Seen = Seen;
    const WAKES: &'static [Wake] = &[
        Wake::own_if("Pod", |changed| changed.any_as().is_some_and(|pod| !used_by(pod).is_empty())),
        Wake::keys("ResourceClaim", |cache, changed| users(cache, changed.key)),
        Wake::keys("ResourceSlice", users_of_pool),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let pod = cache.at::<Pod>(key)?;
        let used = used_by(&pod);
        if used.is_empty() || is_ended(&pod) || pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        let claims = used.iter().filter_map(|claim| claim.split_once('/'));
        let claims = claims.filter_map(|(ns, name)| cache.get::<ResourceClaim>(ns, name));
        let mut taints = Vec::new();
        for claim in claims.filter(|claim| is_reserved(claim, &pod)) {
            for result in results(&claim) {
                let slices = cache
                    .find::<ResourceSlice>("pool", &format!("{}/{}", result.driver, result.pool));
                // Only the newest form of a pool counts.
                let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
                let slices = slices.iter().filter(|s| Some(s.spec.pool.generation) == newest);
                let devices = slices.flat_map(|slice| slice.spec.devices.iter().flatten());
                let device = devices.filter(|device| device.name == result.device);
                let found = device.flat_map(|device| device.taints.iter().flatten());
                let tolerations = result.tolerations.clone().unwrap_or_default();
                taints.extend(found.map(|taint| (taint.clone(), tolerations.clone())));
            }
        }
        Some(Seen { pod, taints })
    }

    fn reconcile(seen: &Seen, now: Timestamp) -> Plan {
        let stays = seen.taints.iter().filter_map(|(taint, all)| stay_s(taint, all, now));
        match stays.min() {
            None => Plan::new(),
            Some(left) if left > 0 => {
                Plan::new().requeue_after(Duration::from_secs(left.unsigned_abs()))
            }
            Some(_) => {
                let pod = &*seen.pod;
                let reason = "DeletionByDeviceTaintManager";
                let message = "Device Taint manager: deleting due to NoExecute taint";
                let marking = "Marking for deletion";
                Plan::new()
                    .push(Action::event(pod, "Normal", "DeviceTaintManagerEviction", marking))
                    .push(disrupted(pod, reason, message, None, now))
                    .push(Action::delete(pod))
            }
        }
    }
}

/// Seconds for which a pod may keep a device; `None` for ever.
fn stay_s(taint: &DeviceTaint, tolerations: &[DeviceToleration], now: Timestamp) -> Option<i64> {
    if taint.effect != "NoExecute" {
        return None;
    }
    let tolerated = tolerations.iter().filter(|toleration| {
        let has = |value: &Option<String>, wanted: &str| {
            value.as_deref().is_none_or(|value| value.is_empty() || value == wanted)
        };
        let exists = toleration.operator.as_deref() == Some("Exists");
        let same = toleration.value.as_deref().unwrap_or_default()
            == taint.value.as_deref().unwrap_or_default();
        has(&toleration.effect, &taint.effect)
            && has(&toleration.key, &taint.key)
            && (exists || same)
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
    use client::Select;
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
            serde_json::from_value(
                json!({"metadata": {"name": format!("s{generation}")}, "spec": {"driver": "d",
                "pool": {"name": "n", "generation": generation, "resourceSliceCount": 1},
                "devices": [{"name": "gpu-0", "taints": taints}]}}),
            )
            .unwrap()
        };
        let old = json!([{"key": "old", "effect": "NoExecute"}]);
        let cache = Cache::fixed()
            .with::<Pod>(Select::all(), vec![serde_json::from_value(pod).unwrap()])
            .with::<ResourceClaim>(Select::all(), vec![serde_json::from_value(claim).unwrap()])
            .with(Select::all().index("pool", pool_of), vec![slice(1, &old), slice(2, &taints)]);
        let seen = DeviceEviction::observe(&cache, &Key::new("ns", "p")).unwrap();
        DeviceEviction::reconcile(&seen, Timestamp::from_second(now).unwrap())
    }

    #[test]
    fn a_pod_leaves_a_device_that_it_must_not_keep() {
        let sick =
            json!([{"key": "sick", "effect": "NoExecute", "timeAdded": "1970-01-01T00:00:00Z"}]);
        let lines = |plan: Plan| plan.actions.iter().map(ToString::to_string).collect::<Vec<_>>();
        let evicted =
            ["event p DeviceTaintManagerEviction", "patch pods/status ns/p", "delete pods ns/p"];
        assert_eq!(lines(plan(sick.clone(), json!([]), 10)), evicted);
        assert!(plan(json!([]), json!([]), 10).is_empty(), "only the newest slice counts");
        let for_ever = json!([{"operator": "Exists"}]);
        assert!(plan(sick.clone(), for_ever, 10).is_empty());
        let a_while = json!([{"key": "sick", "operator": "Exists", "tolerationSeconds": 60}]);
        let waits = plan(sick.clone(), a_while.clone(), 10);
        assert_eq!((waits.is_empty(), waits.requeue_after), (true, Some(Duration::from_secs(50))));
        assert_eq!(lines(plan(sick, a_while, 60)), evicted);
    }
}
