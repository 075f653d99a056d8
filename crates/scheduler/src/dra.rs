//! The objects of Dynamic Resource Allocation (DRA), and the allocator that picks devices for
//! claims. The DynamicResources plugin builds on both.
//!
//! Upstream: `SharedDRAManager` and `k8s.io/dynamic-resource-allocation`.

pub(crate) mod allocator;
mod capacity;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cel::Program;
use client::Key;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClaim, DeviceClass, DeviceRequestAllocationResult, DeviceSelector,
    DeviceTaintRule, ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus,
    ResourceSlice,
};

use capacity::AllocatedDevices;

/// Number of cached CEL programs above which unused ones are dropped.
const MAX_CACHED_PROGRAMS: usize = 1000;

/// Identifies a device.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct DeviceId {
    driver: String,
    pool: String,
    name: String,
}

impl DeviceId {
    fn new(driver: &str, pool: &str, name: &str) -> Self {
        Self { driver: driver.to_owned(), pool: pool.to_owned(), name: name.to_owned() }
    }
}

impl std::fmt::Display for DeviceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.driver, self.pool, self.name)
    }
}

/// The scheduler's view of ResourceClaims, DeviceClasses and ResourceSlices, including
/// assumed allocations.
#[derive(Debug, Default)]
pub struct DraCache {
    /// All claims. Assumed claims include the changes that are not yet written.
    pub(crate) claims: HashMap<Key, Arc<ResourceClaim>>,
    /// The API server's current version of each assumed claim.
    pub(crate) informer_claims: HashMap<Key, Arc<ResourceClaim>>,
    pub(crate) classes: BTreeMap<String, Arc<DeviceClass>>,
    pub(crate) taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// Slice names by node name. Slices that are not local to one node are under the empty name.
    slices_by_node: HashMap<String, BTreeSet<String>>,
    allocated_devices: AllocatedDevices,
    /// Compiled CEL device selectors, keyed by expression.
    programs: HashMap<String, Result<Program, cel::CompileError>>,
}

impl DraCache {
    /// Records a ResourceClaim update, or its deletion if `new` is `None`.
    pub fn update_claim(&mut self, key: &Key, new: Option<&Arc<ResourceClaim>>) {
        if let Some(new) = new {
            let requests = allocator::requests(new).flat_map(allocator::alternatives);
            for alternative in requests {
                self.cache_selectors(alternative.selectors);
            }

            // The assumed allocation is not written yet, so keep the assumed claim.
            if allocation(new).is_none() && self.informer_claims.contains_key(key) {
                self.informer_claims.insert(key.clone(), new.clone());
                return;
            }
        }

        self.informer_claims.remove(key);
        self.set_claim(key, new.cloned());
    }

    /// Replaces or removes a claim, and updates the allocated devices to match.
    pub(crate) fn set_claim(&mut self, key: &Key, new: Option<Arc<ResourceClaim>>) {
        let old = match &new {
            Some(claim) => self.claims.insert(key.clone(), claim.clone()),
            None => self.claims.remove(key),
        };

        for device in old.iter().flat_map(|claim| consumed_devices(claim)) {
            self.allocated_devices.release(device);
        }
        for device in new.iter().flat_map(|claim| consumed_devices(claim)) {
            self.allocated_devices.add(device);
        }
    }

    /// Records a DeviceClass update, or its deletion if `new` is `None`.
    pub fn update_class(&mut self, name: &str, new: Option<&Arc<DeviceClass>>) {
        let Some(class) = new else {
            self.classes.remove(name);
            return;
        };

        self.cache_selectors(class_selectors(class));
        self.classes.insert(name.to_owned(), class.clone());
    }

    /// Records a ResourceSlice update, or its deletion if `new` is `None`.
    pub fn update_slice(&mut self, name: &str, new: Option<&Arc<ResourceSlice>>) {
        let node = |slice: &ResourceSlice| slice.spec.node_name.clone().unwrap_or_default();
        if let Some(old) = self.slices.remove(name)
            && let Some(names) = self.slices_by_node.get_mut(&node(&old))
        {
            names.remove(name);
            if names.is_empty() {
                self.slices_by_node.remove(&node(&old));
            }
        }

        if let Some(slice) = new {
            self.slices_by_node.entry(node(slice)).or_default().insert(name.to_owned());
            self.slices.insert(name.to_owned(), slice.clone());
        }
    }

    /// Compiles and caches the selectors' CEL expressions.
    fn cache_selectors(&mut self, selectors: &[DeviceSelector]) {
        if self.programs.len() > MAX_CACHED_PROGRAMS {
            // Drop all programs and recompile those that are still referenced.
            self.programs.clear();
            let claims: Vec<_> = self.claims.values().cloned().collect();
            let classes: Vec<_> = self.classes.values().cloned().collect();

            for request in claims.iter().flat_map(|claim| allocator::requests(claim)) {
                allocator::alternatives(request).for_each(|a| self.compile(a.selectors));
            }
            for class in &classes {
                self.compile(class_selectors(class));
            }
        }

        self.compile(selectors);
    }

    fn compile(&mut self, selectors: &[DeviceSelector]) {
        for selector in selectors.iter().filter_map(|s| s.cel.as_ref()) {
            if !self.programs.contains_key(&selector.expression) {
                let program = cel::device_selector::compile_stored(&selector.expression);
                self.programs.insert(selector.expression.clone(), program);
            }
        }
    }
}

pub(crate) fn class_selectors(class: &DeviceClass) -> &[DeviceSelector] {
    class.spec.as_ref().and_then(|spec| spec.selectors.as_deref()).unwrap_or_default()
}

pub(crate) fn device_claim(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

pub(crate) fn status(claim: &ResourceClaim) -> Option<&ResourceClaimStatus> {
    claim.status.as_ref()
}

pub(crate) fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    status(claim)?.allocation.as_ref()
}

pub(crate) fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    status(claim).and_then(|s| s.reserved_for.as_deref()).unwrap_or_default()
}

/// Returns the devices that a claim consumes, fully or in part.
pub(crate) fn consumed_devices(
    claim: &ResourceClaim,
) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let devices = allocation(claim).and_then(|a| a.devices.as_ref());
    let results = devices.into_iter().flat_map(|d| d.results.iter().flatten());
    // Admin access does not consume a device.
    results.filter(|device| device.admin_access != Some(true))
}
