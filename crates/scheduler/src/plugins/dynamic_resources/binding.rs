//! DynamicResources plugin: device binding conditions (KEP-5007).
//!
//! Some devices, such as fabric-attached ones, must be prepared before the pod is bound. An
//! external controller reports progress in the claim's status.

use client::Key;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim,
};

use crate::dra::{DraCache, allocation, consumed_devices, status};
use crate::framework::pod_claims::PodClaim;
use crate::framework::pod_info::PodInfo;

/// How long to wait for binding conditions, in seconds. Matches upstream's default.
const BINDING_TIMEOUT_SECONDS: i64 = 600;

/// The state of the binding conditions of a pod's devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BindingStatus {
    /// The pod can be bound.
    Ready,
    /// Some binding conditions are not yet true.
    Pending,
    /// A device of this claim reported a failure condition or timed out.
    Failed(Key),
}

/// Checks the binding conditions of all devices allocated to the pod.
#[must_use]
pub fn binding_status(devices: &DraCache, pod_info: &PodInfo, now: Timestamp) -> BindingStatus {
    let mut overall = BindingStatus::Ready;
    for pod_claim in &pod_info.resource_claims {
        let PodClaim::Named { name, .. } = pod_claim else { continue };
        let key = Key::new(pod_info.key.namespace.as_str(), name.as_str());
        let Some(claim) = devices.claims.get(&key) else { continue };

        for device in consumed_devices(claim) {
            match device_binding_state(claim, device, now) {
                DeviceState::Ready => {}
                DeviceState::Pending => overall = BindingStatus::Pending,
                DeviceState::Failed => return BindingStatus::Failed(key),
            }
        }
    }

    overall
}

/// Returns whether any allocated device has binding conditions.
#[must_use]
pub fn has_binding_conditions(allocation: &AllocationResult) -> bool {
    let devices = allocation.devices.iter().flat_map(|d| d.results.iter().flatten());
    devices
        .into_iter()
        .any(|device| device.binding_conditions.as_ref().is_some_and(|c| !c.is_empty()))
}

/// The state of the binding conditions of one device.
enum DeviceState {
    Ready,
    Pending,
    Failed,
}

/// Evaluates the binding conditions of one device. A timeout counts as a failure.
fn device_binding_state(
    claim: &ResourceClaim,
    device: &DeviceRequestAllocationResult,
    now: Timestamp,
) -> DeviceState {
    let required = device.binding_conditions.as_deref().unwrap_or_default();
    if required.is_empty() {
        return DeviceState::Ready;
    }

    let statuses = status(claim).into_iter().flat_map(|status| status.devices.iter().flatten());
    let mut statuses = statuses.filter(|d| {
        (&d.driver, &d.pool, &d.device) == (&device.driver, &device.pool, &device.device)
            && d.share_id == device.share_id
    });

    let conditions = statuses.next().and_then(|d| d.conditions.as_deref()).unwrap_or_default();
    let is_true = |name: &String| conditions.iter().any(|c| c.type_ == *name && c.status == "True");
    if device.binding_failure_conditions.iter().flatten().any(is_true) {
        return DeviceState::Failed;
    }
    if required.iter().all(is_true) {
        return DeviceState::Ready;
    }

    let since = allocation(claim).and_then(|a| a.allocation_timestamp.as_ref());
    let timed_out =
        since.is_some_and(|since| now.as_second() - since.0.as_second() > BINDING_TIMEOUT_SECONDS);
    if timed_out { DeviceState::Failed } else { DeviceState::Pending }
}
