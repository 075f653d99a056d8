//! Devices that have to be made ready for a node before the pod goes there, as those of a fabric are: whoever does that says so
//! in the claim's status. Pure. Specified by KEP-5007.

use client::Key;
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim,
};

use super::{Devices, Wish, allocation, held, status};
use crate::framework::pod_info::Ask;

/// How long it may take, as upstream's default has it.
const TIMEOUT_S: i64 = 600;

/// How far the devices of a pod are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The pod can be bound.
    Ready,
    /// Some are still made ready.
    Waits,
    /// Those of this claim can't be had, or it takes too long.
    Failed(Key),
}

impl Devices {
    /// Whether the devices that a pod was given are ready for it.
    #[must_use]
    pub fn readiness(&self, ask: &Ask, now: Timestamp) -> Readiness {
        let mut readiness = Readiness::Ready;
        for wish in &ask.devices {
            let Wish::Claim { name, .. } = wish else { continue };
            let key = Key::new(ask.key.namespace.as_str(), name.as_str());
            let Some(claim) = self.claims.get(&key) else { continue };
            for device in held(claim) {
                match state(claim, device, now) {
                    Some(true) => {}
                    None => readiness = Readiness::Waits,
                    Some(false) => return Readiness::Failed(key),
                }
            }
        }
        readiness
    }
}

/// Whether some of these devices have to be made ready.
#[must_use]
pub fn has_conditions(allocation: &AllocationResult) -> bool {
    let devices = allocation.devices.iter().flat_map(|d| d.results.iter().flatten());
    devices
        .into_iter()
        .any(|device| device.binding_conditions.as_ref().is_some_and(|c| !c.is_empty()))
}

/// Whether a device is ready, or never will be.
fn state(
    claim: &ResourceClaim,
    device: &DeviceRequestAllocationResult,
    now: Timestamp,
) -> Option<bool> {
    let wanted = device.binding_conditions.as_deref().unwrap_or_default();
    if wanted.is_empty() {
        return Some(true);
    }
    let told = status(claim).into_iter().flat_map(|status| status.devices.iter().flatten());
    let mut told = told.filter(|d| {
        (&d.driver, &d.pool, &d.device) == (&device.driver, &device.pool, &device.device)
            && d.share_id == device.share_id
    });
    let conditions = told.next().and_then(|d| d.conditions.as_deref()).unwrap_or_default();
    let holds = |name: &String| conditions.iter().any(|c| c.type_ == *name && c.status == "True");
    if device.binding_failure_conditions.iter().flatten().any(holds) {
        return Some(false);
    }
    if wanted.iter().all(holds) {
        return Some(true);
    }
    let since = allocation(claim).and_then(|a| a.allocation_timestamp.as_ref());
    let late = since.is_some_and(|since| now.as_second() - since.0.as_second() > TIMEOUT_S);
    late.then_some(false)
}
