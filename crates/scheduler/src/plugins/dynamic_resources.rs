//! The DynamicResources plugin: Dynamic Resource Allocation (DRA) with structured parameters
//! (KEP-4381).
//!
//! A ResourceClaim is allocated when its first pod is assumed on a node, and the allocation is
//! written before the pod is bound. Until the informer delivers that write, `DynamicResources`
//! keeps the assumed claim, so that its devices are not allocated twice.
//!
//! Upstream: `pkg/scheduler/framework/plugins/dynamicresources`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cel::Program;
use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceRequestAllocationResult, DeviceSelector, ResourceClaim,
    ResourceClaimConsumerReference, ResourceClaimStatus, ResourceSlice,
};

use crate::framework::pod_info::PodInfo;
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::NodeInfo;

mod allocator;
mod binding;
mod capacity;
mod extended;

use allocator::allocate;
pub use binding::{BindingStatus, has_binding_conditions};
use capacity::AllocatedDevices;
pub use extended::ExtendedResources;

/// Maximum number of pods that can reserve one claim. Upstream: `ResourceClaimReservedForMaxSize`.
const RESERVED_FOR_MAX_SIZE: usize = 256;

/// Maximum number of subrequests in a `firstAvailable` list.
const FIRST_AVAILABLE_MAX_SIZE: i64 = 8;

/// Number of cached CEL programs above which unused ones are dropped.
const MAX_CACHED_PROGRAMS: usize = 1000;

/// The finalizer that prevents deletion of a claim while it is allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Identifies a device by driver, pool and name.
pub(crate) type DeviceId = (String, String, String);

/// A pod's reference to a ResourceClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodClaim {
    /// A claim whose name is known.
    Named {
        /// The claim's name.
        name: String,
        /// Whether the claim was generated for the pod, which must then be its controller.
        owned: bool,
    },
    /// The claim has not been generated from its template yet.
    NotCreated,
}

/// Returns the pod's ResourceClaims, omitting those that its status marks as not needed.
#[must_use]
pub fn pod_claims(pod: &Pod) -> Vec<PodClaim> {
    let claims = pod.spec.iter().flat_map(|s| s.resource_claims.iter().flatten());
    let claim_status = |name: &str| {
        let statuses = pod.status.iter().flat_map(|s| s.resource_claim_statuses.iter().flatten());
        statuses.into_iter().find(|status| status.name == name)
    };

    let pod_claim = |claim: &k8s_openapi::api::core::v1::PodResourceClaim| {
        if let Some(name) = &claim.resource_claim_name {
            return Some(PodClaim::Named { name: name.clone(), owned: false });
        }

        match claim_status(&claim.name) {
            None => Some(PodClaim::NotCreated),
            Some(status) => {
                let name = status.resource_claim_name.clone()?;
                Some(PodClaim::Named { name, owned: true })
            }
        }
    };

    let extended = pod.status.iter().flat_map(|s| &s.extended_resource_claim_status);
    let extended =
        extended.map(|s| PodClaim::Named { name: s.resource_claim_name.clone(), owned: true });
    claims.filter_map(pod_claim).chain(extended).collect()
}

/// The DynamicResources plugin's cache of ResourceClaims, DeviceClasses and ResourceSlices,
/// including assumed allocations.
#[derive(Debug, Default)]
pub struct DynamicResources {
    /// All claims. Assumed claims include the changes that are not yet written.
    claims: HashMap<Key, Arc<ResourceClaim>>,
    /// The API server's current version of each assumed claim.
    informer_claims: HashMap<Key, Arc<ResourceClaim>>,
    classes: BTreeMap<String, Arc<DeviceClass>>,
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// Slice names by node name. Slices that are not local to one node are under the empty name.
    slices_by_node: HashMap<String, BTreeSet<String>>,
    allocated_devices: AllocatedDevices,
    /// Compiled CEL device selectors, keyed by expression.
    programs: HashMap<String, Result<Program, cel::Error>>,
}

/// The result of the DynamicResources PreFilter step: the state of a pod's claims.
#[derive(Debug, Default)]
pub struct ClaimState<'a> {
    /// The reason why the pod is unschedulable on every node, if any.
    pub unschedulable_reason: Option<String>,
    /// Claims that are already allocated.
    allocated: Vec<&'a Arc<ResourceClaim>>,
    /// Claims that still need an allocation.
    unallocated: Vec<&'a Arc<ResourceClaim>>,
}

/// The update to write to a ResourceClaim before its pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimReservation {
    /// The claim's namespace and name.
    pub claim: Key,
    /// The claim's UID.
    pub uid: String,
    /// The claim's `resourceVersion`, used as a precondition when writing an allocation.
    pub resource_version: String,
    /// Whether the claim already has the delete-protection finalizer.
    pub has_finalizer: bool,
    /// The allocation, if this pod is the one that triggers it.
    pub allocation: Option<AllocationResult>,
}

fn status(claim: &ResourceClaim) -> Option<&ResourceClaimStatus> {
    claim.status.as_ref()
}

fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    status(claim)?.allocation.as_ref()
}

fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    status(claim).and_then(|s| s.reserved_for.as_deref()).unwrap_or_default()
}

/// Returns the devices that a claim consumes, fully or in part.
fn consumed_devices(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let devices = allocation(claim).and_then(|a| a.devices.as_ref());
    let results = devices.into_iter().flat_map(|d| d.results.iter().flatten());
    // Admin access does not consume a device.
    results.filter(|device| device.admin_access != Some(true))
}

impl DynamicResources {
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
    fn set_claim(&mut self, key: &Key, new: Option<Arc<ResourceClaim>>) {
        let old = match &new {
            Some(claim) => self.claims.insert(key.clone(), claim.clone()),
            None => self.claims.remove(key),
        };

        for (claim, release) in [(old, true), (new, false)] {
            for device in claim.iter().flat_map(|claim| consumed_devices(claim)) {
                self.allocated_devices.update(device, release);
            }
        }
    }

    /// Records a DeviceClass update, or its deletion if `new` is `None`.
    pub fn update_class(&mut self, name: &str, new: Option<&Arc<DeviceClass>>) {
        let Some(class) = new else {
            self.classes.remove(name);
            return;
        };

        self.cache_selectors(class.spec.selectors.as_deref().unwrap_or_default());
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
                self.compile(class.spec.selectors.as_deref().unwrap_or_default());
            }
        }

        self.compile(selectors);
    }

    fn compile(&mut self, selectors: &[DeviceSelector]) {
        for selector in selectors.iter().filter_map(|s| s.cel.as_ref()) {
            if !self.programs.contains_key(&selector.expression) {
                let program = Program::compile(&selector.expression, &["device"]);
                self.programs.insert(selector.expression.clone(), program);
            }
        }
    }

    /// The DynamicResources PreFilter step: looks up and checks the pod's claims.
    #[must_use]
    pub fn pre_filter(&self, pod_info: &PodInfo) -> ClaimState<'_> {
        let mut claim_state = ClaimState::default();
        for pod_claim in &pod_info.resource_claims {
            if let Err(reason) = self.check_claim(pod_info, pod_claim, &mut claim_state) {
                claim_state.unschedulable_reason = Some(reason);
                break;
            }
        }

        claim_state
    }

    /// Adds one claim to `claim_state`, or returns the reason why it makes the pod unschedulable.
    fn check_claim<'a>(
        &'a self,
        pod_info: &PodInfo,
        pod_claim: &PodClaim,
        claim_state: &mut ClaimState<'a>,
    ) -> Result<(), String> {
        let pod = &pod_info.key;
        let PodClaim::Named { name, owned } = pod_claim else {
            return Err(format!("pod \"{pod}\": ResourceClaim not created yet"));
        };

        let key = Key::new(pod.namespace.as_str(), name.as_str());
        let claim = self.claims.get(&key);
        let claim = claim.ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;

        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }

        let owners = claim.metadata.owner_references.iter().flatten();
        if *owned
            && !owners.into_iter().any(|o| o.controller == Some(true) && o.uid == pod_info.uid)
        {
            return Err(format!(
                "ResourceClaim {key} was not created for pod {pod} (pod is not owner)"
            ));
        }

        if allocation(claim).is_some() {
            let consumers = consumers(claim);
            let reserved = consumers.iter().any(|c| c.uid == pod_info.uid);
            if !reserved && consumers.len() >= RESERVED_FOR_MAX_SIZE {
                return Err("resourceclaim in use".to_owned());
            }

            claim_state.allocated.push(claim);
            return Ok(());
        }

        for request in allocator::requests(claim) {
            for alternative in allocator::alternatives(request) {
                if !self.classes.contains_key(alternative.class) {
                    return Err(format!(
                        "request {}: device class {} does not exist",
                        alternative.name, alternative.class
                    ));
                }
            }
        }

        claim_state.unallocated.push(claim);
        Ok(())
    }

    /// The DynamicResources Filter step: returns why the pod's claims cannot be satisfied on the
    /// node, or `None` if they can.
    #[must_use]
    pub fn filter(
        &self,
        pod_info: &PodInfo,
        claim_state: &ClaimState<'_>,
        state: &NodeInfo,
    ) -> Option<String> {
        let node = &state.node;
        if claim_state.allocated.iter().any(|claim| !is_available_on_node(claim, node)) {
            return Some("resourceclaim not available on the node".to_owned());
        }

        let extended_claim =
            self.build_extended_claim(pod_info, state).map(|(claim, _)| Arc::new(claim));
        let unallocated: Vec<_> =
            claim_state.unallocated.iter().copied().chain(&extended_claim).collect();

        if unallocated.is_empty() {
            return None;
        }

        match allocate(self, &unallocated, node) {
            Ok(Some(_)) => None,
            Ok(None) => Some("cannot allocate all claims".to_owned()),
            Err(reason) => Some(reason),
        }
    }

    /// The DynamicResources Score step: scores higher the earlier in their `firstAvailable` lists
    /// the node satisfies the requests.
    #[must_use]
    pub fn score(&self, claim_state: &ClaimState<'_>, node: &Node) -> i64 {
        let prioritized =
            |claim| allocator::requests(claim).filter(|r| r.first_available.is_some());
        if claim_state.unallocated.iter().all(|claim| prioritized(claim).next().is_none()) {
            return 0;
        }

        let Ok(Some(allocations)) = allocate(self, &claim_state.unallocated, node) else {
            return 0;
        };

        let mut sum = 0;
        for (claim, allocation) in claim_state.unallocated.iter().zip(allocations) {
            let results = allocation.devices.and_then(|d| d.results).unwrap_or_default();
            let subrequests = prioritized(claim).flat_map(|r| allocator::alternatives(r).zip(0..));
            let selected = subrequests.filter(|(subrequest, _)| {
                results.iter().any(|device| device.request == subrequest.name)
            });
            sum += selected.map(|(_, index)| FIRST_AVAILABLE_MAX_SIZE - index).sum::<i64>();
        }

        sum
    }

    /// The DynamicResources Reserve step: allocates the pod's claims on the node and assumes the
    /// result.
    pub fn reserve(&mut self, pod_info: &PodInfo, node: &Node) {
        let claim_state = self.pre_filter(pod_info);
        let unallocated: Vec<Arc<ResourceClaim>> =
            claim_state.unallocated.iter().map(|c| (*c).clone()).collect();
        let allocated: Vec<_> =
            claim_state.allocated.iter().map(|c| ((*c).clone(), None)).collect();
        let chosen =
            allocate(self, &claim_state.unallocated, node).ok().flatten().unwrap_or_default();
        let chosen = unallocated.into_iter().zip(chosen.into_iter().map(Some));

        for (claim, allocation) in chosen.chain(allocated) {
            let key = Key::from_meta(&claim.metadata);
            let mut new = ResourceClaim::clone(&claim);
            let status = new.status.get_or_insert_default();
            let consumers = status.reserved_for.get_or_insert_default();

            if consumers.iter().any(|c| c.uid == pod_info.uid) {
                continue;
            }

            consumers.push(ResourceClaimConsumerReference {
                api_group: None,
                resource: "pods".to_owned(),
                name: pod_info.key.name.clone(),
                uid: pod_info.uid.clone(),
            });

            if let Some(allocation) = allocation {
                status.allocation = Some(allocation);
            }

            self.informer_claims.entry(key.clone()).or_insert(claim);
            self.set_claim(&key, Some(Arc::new(new)));
        }
    }

    /// Returns the claim updates that must be written before the pod is bound.
    #[must_use]
    pub fn reservations(&self, pod_info: &PodInfo) -> Vec<ClaimReservation> {
        let keys = pod_info.resource_claims.iter().filter_map(|pod_claim| match pod_claim {
            PodClaim::Named { name, .. } => {
                Some(Key::new(pod_info.key.namespace.as_str(), name.as_str()))
            }
            PodClaim::NotCreated => None,
        });

        let pending_base = |key: &Key| {
            let before = self.informer_claims.get(key)?;
            let reserved = consumers(before).iter().any(|c| c.uid == pod_info.uid);
            (!reserved).then_some(before)
        };

        let reservation = |key: Key| {
            let before = pending_base(&key)?;
            let after = self.claims.get(&key)?;

            // When several pods share a claim, the first one writes the allocation.
            let first = allocation(before).is_none()
                && consumers(after)
                    .get(consumers(before).len())
                    .is_some_and(|c| c.uid == pod_info.uid);

            let finalizers = before.metadata.finalizers.iter().flatten();
            Some(ClaimReservation {
                uid: before.metadata.uid.clone().unwrap_or_default(),
                resource_version: before.metadata.resource_version.clone().unwrap_or_default(),
                has_finalizer: finalizers.into_iter().any(|f| f == FINALIZER),
                allocation: allocation(after).filter(|_| first).cloned(),
                claim: key,
            })
        };

        keys.filter_map(reservation).collect()
    }

    /// The DynamicResources Unreserve step: reverts the pod's assumed claims.
    pub fn unreserve(&mut self, pod_info: &PodInfo) {
        for reservation in self.reservations(pod_info) {
            if let Some(before) = self.informer_claims.remove(&reservation.claim) {
                self.set_claim(&reservation.claim, Some(before));
            }
        }
    }

    /// The DynamicResources PostFilter step: finds a claim to deallocate for an unschedulable pod.
    ///
    /// The claim must be unavailable on one of `nodes` and reserved for no other pod.
    #[must_use]
    pub fn claim_to_deallocate<'n>(
        &self,
        claim_state: &ClaimState<'_>,
        pod_info: &PodInfo,
        mut nodes: impl Iterator<Item = &'n Node>,
    ) -> Option<Key> {
        let unshared = |claim: &&&Arc<ResourceClaim>| {
            consumers(claim).iter().all(|consumer| consumer.uid == pod_info.uid)
        };
        let unshared: Vec<_> = claim_state.allocated.iter().filter(unshared).collect();
        let blocking =
            |node: &Node| unshared.iter().find(|claim| !is_available_on_node(claim, node)).copied();

        nodes.find_map(blocking).map(|claim| Key::from_meta(&claim.metadata))
    }
}

impl ClaimState<'_> {
    /// Returns whether the pod has no claims.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.unallocated.is_empty()
    }
}

/// Returns whether an allocated claim is usable on the node.
fn is_available_on_node(claim: &ResourceClaim, node: &Node) -> bool {
    let selector = allocation(claim).and_then(|a| a.node_selector.as_ref());
    selector.is_none_or(|selector| selector_matches(selector, node))
}

#[cfg(test)]
mod tests;
