//! The DynamicResources plugin: Dynamic Resource Allocation (DRA) with structured parameters
//! (KEP-4381).
//!
//! A ResourceClaim is allocated when its first pod is assumed on a node, and the allocation is
//! written before the pod is bound. Until the informer delivers that write, the `DraCache`
//! keeps the assumed claim, so that its devices are not allocated twice.
//!
//! Upstream: `pkg/scheduler/framework/plugins/dynamicresources`.

use std::sync::Arc;

use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{
    AllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};

use crate::dra::allocator::{self, allocate};
use crate::dra::{DraCache, allocation, consumers};
use crate::framework::interface::{FilterPlugin, Rejection, ScorePlugin};
use crate::framework::plugin_names::Plugin;
use crate::framework::pod_claims::PodClaim;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::helper::{normalize, score_each_node};

mod binding;
mod extended;

pub use binding::{BindingStatus, binding_status, has_binding_conditions};
pub use extended::ExtendedClaim;
pub(crate) use extended::{build_extended_claim, provides_extended_resource};

/// Maximum number of pods that can reserve one claim. Upstream: `ResourceClaimReservedForMaxSize`.
const RESERVED_FOR_MAX_SIZE: usize = 256;

/// Maximum number of subrequests in a `firstAvailable` list.
const FIRST_AVAILABLE_MAX_SIZE: i64 = 8;

/// The finalizer that prevents deletion of a claim while it is allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Why a ResourceClaim makes its pod unschedulable on every node.
#[derive(Debug, thiserror::Error)]
pub enum ResourceClaimError {
    /// This pod's claim has not been generated from its template yet.
    #[error("pod \"{0}\": ResourceClaim not created yet")]
    NotCreated(Key),
    /// The claim does not exist.
    #[error("could not find ResourceClaim \"{0}\"")]
    NotFound(Key),
    /// The claim is terminating.
    #[error("resourceclaim {0:?} is being deleted")]
    Terminating(String),
    /// A generated claim belongs to another pod.
    #[error("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner {
        /// The claim.
        claim: Key,
        /// The pod being scheduled.
        pod: Key,
    },
    /// The claim is reserved for the maximum number of pods.
    #[error("resourceclaim in use")]
    InUse,
    /// A request names a DeviceClass that does not exist.
    #[error("request {request}: device class {class} does not exist")]
    ClassNotFound {
        /// The request's name.
        request: String,
        /// The class's name.
        class: String,
    },
}

/// The result of the DynamicResources PreFilter step: the state of a pod's claims.
#[derive(Debug, Default)]
pub struct ClaimState<'a> {
    /// The reason why the pod is unschedulable on every node, if any.
    pub error: Option<ResourceClaimError>,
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

impl<'a> ClaimState<'a> {
    /// Looks up and checks the pod's claims.
    #[must_use]
    pub fn assumed_claim(devices: &'a DraCache, pod: &PodInfo) -> Self {
        let mut state = Self::default();
        let result = pod
            .resource_claims
            .iter()
            .try_for_each(|claim| check_claim(devices, pod, claim, &mut state));

        Self { error: result.err(), ..state }
    }

    /// Returns whether the pod has no claims.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.unallocated.is_empty()
    }
}

/// Rejects nodes that cannot satisfy the pod's ResourceClaims, and prefers nodes that satisfy
/// earlier `firstAvailable` subrequests.
pub struct DynamicResources<'a> {
    pod: &'a PodInfo,
    devices: &'a DraCache,
    claims: ClaimState<'a>,
}

impl<'a> FilterPlugin<'a> for DynamicResources<'a> {
    fn pre_filter(pod: &'a PodInfo, snapshot: &'a Snapshot) -> Option<Self> {
        if pod.resource_claims.is_empty() && !pod.extended_resources.may_need_claim() {
            return None;
        }

        let devices = &snapshot.devices;
        Some(Self { pod, devices, claims: ClaimState::assumed_claim(devices, pod) })
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let plugin = Plugin::DynamicResources;
        if let Some(error) = &self.claims.error {
            return Err(Rejection::unresolvable(plugin, error.to_string()));
        }
        if self.claims.allocated.iter().any(|claim| !is_available_on_node(claim, &node.node)) {
            return Err(Rejection::unschedulable(
                plugin,
                "resourceclaim not available on the node",
            ));
        }

        let extended_claim = build_extended_claim(self.devices, self.pod, node)
            .map(|extended| Arc::new(extended.claim));
        let unallocated: Vec<_> =
            self.claims.unallocated.iter().copied().chain(&extended_claim).collect();
        if unallocated.is_empty() {
            return Ok(());
        }

        match allocate(self.devices, &unallocated, &node.node) {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(Rejection::unschedulable(plugin, "cannot allocate all claims")),
            Err(error) => Err(Rejection::unschedulable(plugin, error.to_string())),
        }
    }
}

impl ScorePlugin for DynamicResources<'_> {
    /// Prefers nodes that satisfy earlier `firstAvailable` subrequests.
    fn score(pod: &PodInfo, snapshot: &Snapshot, nodes: &[usize]) -> Vec<i64> {
        if pod.resource_claims.is_empty() {
            return Vec::new();
        }
        let claim_state = ClaimState::assumed_claim(&snapshot.devices, pod);
        normalize(score_each_node(snapshot, nodes, |node| {
            score_node(&snapshot.devices, &claim_state, &node.node)
        }))
    }
}

/// Adds one claim to `claim_state`, or returns the reason why it makes the pod unschedulable.
fn check_claim<'a>(
    devices: &'a DraCache,
    pod_info: &PodInfo,
    pod_claim: &PodClaim,
    claim_state: &mut ClaimState<'a>,
) -> Result<(), ResourceClaimError> {
    let pod = &pod_info.key;
    let PodClaim::Named { name, owned } = pod_claim else {
        return Err(ResourceClaimError::NotCreated(pod.clone()));
    };

    let key = Key::new(pod.namespace.as_str(), name.as_str());
    let claim = devices.claims.get(&key);
    let claim = claim.ok_or_else(|| ResourceClaimError::NotFound(key.clone()))?;

    if claim.metadata.deletion_timestamp.is_some() {
        return Err(ResourceClaimError::Terminating(name.clone()));
    }

    let owners = claim.metadata.owner_references.iter().flatten();
    if *owned && !owners.into_iter().any(|o| o.controller == Some(true) && o.uid == pod_info.uid) {
        return Err(ResourceClaimError::NotOwner { claim: key, pod: pod.clone() });
    }

    if allocation(claim).is_some() {
        let consumers = consumers(claim);
        let reserved = consumers.iter().any(|c| c.uid == pod_info.uid);
        if !reserved && consumers.len() >= RESERVED_FOR_MAX_SIZE {
            return Err(ResourceClaimError::InUse);
        }

        claim_state.allocated.push(claim);
        return Ok(());
    }

    for request in allocator::requests(claim) {
        for alternative in allocator::alternatives(request) {
            if !devices.classes.contains_key(alternative.class) {
                return Err(ResourceClaimError::ClassNotFound {
                    request: alternative.name,
                    class: alternative.class.to_owned(),
                });
            }
        }
    }

    claim_state.unallocated.push(claim);
    Ok(())
}

/// Scores a node higher the earlier in their `firstAvailable` lists it satisfies the requests.
fn score_node(devices: &DraCache, claim_state: &ClaimState<'_>, node: &Node) -> i64 {
    let prioritized = |claim| allocator::requests(claim).filter(|r| r.first_available.is_some());
    if claim_state.unallocated.iter().all(|claim| prioritized(claim).next().is_none()) {
        return 0;
    }

    let Ok(Some(allocations)) = allocate(devices, &claim_state.unallocated, node) else {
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
pub fn reserve(devices: &mut DraCache, pod_info: &PodInfo, node: &Node) {
    let claim_state = ClaimState::assumed_claim(devices, pod_info);
    let unallocated: Vec<Arc<ResourceClaim>> =
        claim_state.unallocated.iter().map(|c| (*c).clone()).collect();
    let allocated: Vec<_> = claim_state.allocated.iter().map(|c| ((*c).clone(), None)).collect();
    let allocations =
        allocate(devices, &claim_state.unallocated, node).ok().flatten().unwrap_or_default();
    let allocations = unallocated.into_iter().zip(allocations.into_iter().map(Some));

    for (claim, allocation) in allocations.chain(allocated) {
        let key = Key::from_meta(&claim.metadata);
        let mut assumed_claim = ResourceClaim::clone(&claim);
        let status = assumed_claim.status.get_or_insert_default();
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

        devices.informer_claims.entry(key.clone()).or_insert(claim);
        devices.set_claim(&key, Some(Arc::new(assumed_claim)));
    }
}

/// Returns the claim updates that must be written before the pod is bound.
#[must_use]
pub fn reservations(devices: &DraCache, pod_info: &PodInfo) -> Vec<ClaimReservation> {
    let keys = pod_info.resource_claims.iter().filter_map(|pod_claim| match pod_claim {
        PodClaim::Named { name, .. } => {
            Some(Key::new(pod_info.key.namespace.as_str(), name.as_str()))
        }
        PodClaim::NotCreated => None,
    });

    let pending_base = |key: &Key| {
        let persisted = devices.informer_claims.get(key)?;
        let reserved = consumers(persisted).iter().any(|c| c.uid == pod_info.uid);
        (!reserved).then_some(persisted)
    };

    let reservation = |key: Key| {
        let persisted = pending_base(&key)?;
        let assumed = devices.claims.get(&key)?;

        // When several pods share a claim, the first one writes the allocation.
        let writes_allocation = allocation(persisted).is_none()
            && consumers(assumed)
                .get(consumers(persisted).len())
                .is_some_and(|c| c.uid == pod_info.uid);

        let finalizers = persisted.metadata.finalizers.iter().flatten();
        Some(ClaimReservation {
            uid: persisted.metadata.uid.clone().unwrap_or_default(),
            resource_version: persisted.metadata.resource_version.clone().unwrap_or_default(),
            has_finalizer: finalizers.into_iter().any(|f| f == FINALIZER),
            allocation: allocation(assumed).filter(|_| writes_allocation).cloned(),
            claim: key,
        })
    };

    keys.filter_map(reservation).collect()
}

/// The DynamicResources Unreserve step: reverts the pod's assumed claims.
pub fn unreserve(devices: &mut DraCache, pod_info: &PodInfo) {
    for reservation in reservations(devices, pod_info) {
        if let Some(persisted) = devices.informer_claims.remove(&reservation.claim) {
            devices.set_claim(&reservation.claim, Some(persisted));
        }
    }
}

/// The DynamicResources PostFilter step: finds a claim to deallocate for an unschedulable pod.
///
/// The claim must be unavailable on one of `nodes` and reserved for no other pod.
#[must_use]
pub fn claim_to_deallocate<'n>(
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

/// Returns whether an allocated claim is usable on the node.
fn is_available_on_node(claim: &ResourceClaim, node: &Node) -> bool {
    let selector = allocation(claim).and_then(|a| a.node_selector.as_ref());
    selector.is_none_or(|selector| selector_matches(selector, node))
}

#[cfg(test)]
mod tests;
