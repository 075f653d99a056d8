//! Devices that pods ask for by claims (dynamic resource allocation): what there is, what is taken, and by whom. Pure.
//!
//! A claim's devices are chosen with the node of its first pod and written to the claim before the pod is bound. Until that is read
//! back, [`Devices`] holds the claim as it will be, so that nobody else gets its devices.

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

use crate::framework::pod_info::Ask;
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::NodeState;

mod allocator;
mod binding;
mod capacity;
mod extended;

use allocator::allocate;
pub use binding::{Readiness, has_conditions};
use capacity::AllTaken;
pub use extended::Extended;

/// So many pods may share a claim.
const CONSUMERS_MAX: usize = 256;
/// So many alternatives a request may list.
const ALTERNATIVES_MAX: i64 = 8;
/// Expressions that are kept although nobody may need them any more.
const PROGRAMS_MAX: usize = 1000;
/// Keeps a claim from disappearing while its devices are allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// A device: its driver, pool and name.
pub(crate) type DeviceId = (String, String, String);

/// A claim of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wish {
    /// A claim by name; `own` if it was made for the pod.
    Claim {
        /// The claim's name.
        name: String,
        /// Whether the pod has to be its owner.
        own: bool,
    },
    /// Somebody has to make the claim first.
    Awaited,
}

/// The device claims of a pod; those that turned out not to be needed are left out.
#[must_use]
pub fn wishes(pod: &Pod) -> Vec<Wish> {
    let claims = pod.spec.iter().flat_map(|s| s.resource_claims.iter().flatten());
    let made = |name: &str| {
        let statuses = pod.status.iter().flat_map(|s| s.resource_claim_statuses.iter().flatten());
        statuses.into_iter().find(|status| status.name == name)
    };
    let wish = |claim: &k8s_openapi::api::core::v1::PodResourceClaim| {
        if let Some(name) = &claim.resource_claim_name {
            return Some(Wish::Claim { name: name.clone(), own: false });
        }
        match made(&claim.name) {
            None => Some(Wish::Awaited),
            Some(status) => {
                let name = status.resource_claim_name.clone()?;
                Some(Wish::Claim { name, own: true })
            }
        }
    };
    let extended = pod.status.iter().flat_map(|s| &s.extended_resource_claim_status);
    let extended = extended.map(|s| Wish::Claim { name: s.resource_claim_name.clone(), own: true });
    claims.filter_map(wish).chain(extended).collect()
}

/// Claims, classes and slices as last heard of, and what was decided since.
#[derive(Debug, Default)]
pub struct Devices {
    /// Those on their way with what was decided for them.
    claims: HashMap<Key, Arc<ResourceClaim>>,
    /// What the API server has of claims on their way.
    before: HashMap<Key, Arc<ResourceClaim>>,
    classes: BTreeMap<String, Arc<DeviceClass>>,
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// Slices of one node, by its name; under the empty name those of several.
    of_node: HashMap<String, BTreeSet<String>>,
    taken: AllTaken,
    programs: HashMap<String, Result<Program, cel::Error>>,
}

/// What a pod's claims demand of its node.
#[derive(Debug, Default)]
pub struct Wanted<'a> {
    /// Why it can run nowhere.
    pub blocked: Option<String>,
    /// Claims that have their devices.
    allocated: Vec<&'a Arc<ResourceClaim>>,
    /// Claims that need devices.
    open: Vec<&'a Arc<ResourceClaim>>,
}

/// What is to be written to a claim before its pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct Reservation {
    /// Which claim.
    pub claim: Key,
    /// Its uid.
    pub uid: String,
    /// Its version, as precondition of an allocation.
    pub version: String,
    /// Whether it is protected from disappearing already.
    pub protected: bool,
    /// Its devices, if they are chosen with this pod.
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

/// The devices that others can't have, or not as much of, because of a claim.
fn held(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let devices = allocation(claim).and_then(|a| a.devices.as_ref());
    let results = devices.into_iter().flat_map(|d| d.results.iter().flatten());
    // Administrators look on.
    results.filter(|device| device.admin_access != Some(true))
}

impl Devices {
    /// A claim is there, has changed, or is gone.
    pub fn claim_changed(&mut self, key: &Key, new: Option<&Arc<ResourceClaim>>) {
        if let Some(new) = new {
            let requests = allocator::requests(new).flat_map(allocator::alternatives);
            for alternative in requests {
                self.learn(alternative.selectors);
            }
            // What was decided is not written yet: the claim stays as it will be.
            if allocation(new).is_none() && self.before.contains_key(key) {
                self.before.insert(key.clone(), new.clone());
                return;
            }
        }
        self.before.remove(key);
        self.set(key, new.cloned());
    }

    fn set(&mut self, key: &Key, new: Option<Arc<ResourceClaim>>) {
        let old = match &new {
            Some(claim) => self.claims.insert(key.clone(), claim.clone()),
            None => self.claims.remove(key),
        };
        for (claim, back) in [(old, true), (new, false)] {
            for device in claim.iter().flat_map(|claim| held(claim)) {
                self.taken.shift(device, back);
            }
        }
    }

    /// A class is there, has changed, or is gone.
    pub fn class_changed(&mut self, name: &str, new: Option<&Arc<DeviceClass>>) {
        let Some(class) = new else {
            self.classes.remove(name);
            return;
        };
        self.learn(class.spec.selectors.as_deref().unwrap_or_default());
        self.classes.insert(name.to_owned(), class.clone());
    }

    /// A slice is there, has changed, or is gone.
    pub fn slice_changed(&mut self, name: &str, new: Option<&Arc<ResourceSlice>>) {
        let node = |slice: &ResourceSlice| slice.spec.node_name.clone().unwrap_or_default();
        if let Some(old) = self.slices.remove(name)
            && let Some(names) = self.of_node.get_mut(&node(&old))
        {
            names.remove(name);
            if names.is_empty() {
                self.of_node.remove(&node(&old));
            }
        }
        if let Some(slice) = new {
            self.of_node.entry(node(slice)).or_default().insert(name.to_owned());
            self.slices.insert(name.to_owned(), slice.clone());
        }
    }

    /// Reads the expressions of selectors, once each.
    fn learn(&mut self, selectors: &[DeviceSelector]) {
        if self.programs.len() > PROGRAMS_MAX {
            // Forgotten are those that are asked for no more, or read again when they are.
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

    /// What this pod's claims demand.
    #[must_use]
    pub fn wanted(&self, ask: &Ask) -> Wanted<'_> {
        let mut wanted = Wanted::default();
        for wish in &ask.devices {
            if let Err(why) = self.want(ask, wish, &mut wanted) {
                wanted.blocked = Some(why);
                break;
            }
        }
        wanted
    }

    fn want<'a>(&'a self, ask: &Ask, wish: &Wish, wanted: &mut Wanted<'a>) -> Result<(), String> {
        let pod = &ask.key;
        let Wish::Claim { name, own } = wish else {
            return Err(format!("pod \"{pod}\": ResourceClaim not created yet"));
        };
        let key = Key::new(pod.namespace.as_str(), name.as_str());
        let claim = self.claims.get(&key);
        let claim = claim.ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        let owners = claim.metadata.owner_references.iter().flatten();
        if *own && !owners.into_iter().any(|o| o.controller == Some(true) && o.uid == ask.uid) {
            return Err(format!(
                "ResourceClaim {key} was not created for pod {pod} (pod is not owner)"
            ));
        }
        if allocation(claim).is_some() {
            let consumers = consumers(claim);
            let reserved = consumers.iter().any(|c| c.uid == ask.uid);
            if !reserved && consumers.len() >= CONSUMERS_MAX {
                return Err("resourceclaim in use".to_owned());
            }
            wanted.allocated.push(claim);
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
        wanted.open.push(claim);
        Ok(())
    }

    /// Why a pod with these demands cannot have its devices on a node.
    #[must_use]
    pub fn refusal(&self, ask: &Ask, wanted: &Wanted<'_>, state: &NodeState) -> Option<String> {
        let node = &state.node;
        if wanted.allocated.iter().any(|claim| !available(claim, node)) {
            return Some("resourceclaim not available on the node".to_owned());
        }
        let imagined = self.imagine(ask, state).map(|(claim, _)| Arc::new(claim));
        let open: Vec<_> = wanted.open.iter().copied().chain(&imagined).collect();
        if open.is_empty() {
            return None;
        }
        match allocate(self, &open, node) {
            Ok(Some(_)) => None,
            Ok(None) => Some("cannot allocate all claims".to_owned()),
            Err(why) => Some(why),
        }
    }

    /// The higher, the earlier in their `firstAvailable` lists the devices are that claims would get on a node.
    #[must_use]
    pub fn preference(&self, wanted: &Wanted<'_>, node: &Node) -> i64 {
        let listed = |claim| allocator::requests(claim).filter(|r| r.first_available.is_some());
        if wanted.open.iter().all(|claim| listed(claim).next().is_none()) {
            return 0;
        }
        let Ok(Some(allocations)) = allocate(self, &wanted.open, node) else { return 0 };
        let mut sum = 0;
        for (claim, allocation) in wanted.open.iter().zip(allocations) {
            let given = allocation.devices.and_then(|d| d.results).unwrap_or_default();
            let ways = listed(claim).flat_map(|r| allocator::alternatives(r).zip(0..));
            let taken =
                ways.filter(|(way, _)| given.iter().any(|device| device.request == way.name));
            sum += taken.map(|(_, nth)| ALTERNATIVES_MAX - nth).sum::<i64>();
        }
        sum
    }

    /// Chooses devices on a node for a pod that was placed there; they are taken from now on.
    pub fn take(&mut self, ask: &Ask, node: &Node) {
        let wanted = self.wanted(ask);
        let open: Vec<Arc<ResourceClaim>> = wanted.open.iter().map(|c| (*c).clone()).collect();
        let allocated: Vec<_> = wanted.allocated.iter().map(|c| ((*c).clone(), None)).collect();
        let chosen = allocate(self, &wanted.open, node).ok().flatten().unwrap_or_default();
        let chosen = open.into_iter().zip(chosen.into_iter().map(Some));
        for (claim, allocation) in chosen.chain(allocated) {
            let key = Key::of(&claim.metadata);
            let mut new = ResourceClaim::clone(&claim);
            let status = new.status.get_or_insert_default();
            let consumers = status.reserved_for.get_or_insert_default();
            if consumers.iter().any(|c| c.uid == ask.uid) {
                continue;
            }
            consumers.push(ResourceClaimConsumerReference {
                api_group: None,
                resource: "pods".to_owned(),
                name: ask.key.name.clone(),
                uid: ask.uid.clone(),
            });
            if let Some(allocation) = allocation {
                status.allocation = Some(allocation);
            }
            self.before.entry(key.clone()).or_insert(claim);
            self.set(&key, Some(Arc::new(new)));
        }
    }

    /// What is to be written before this pod can be bound.
    #[must_use]
    pub fn reservations(&self, ask: &Ask) -> Vec<Reservation> {
        let wanted = ask.devices.iter().filter_map(|wish| match wish {
            Wish::Claim { name, .. } => Some(Key::new(ask.key.namespace.as_str(), name.as_str())),
            Wish::Awaited => None,
        });
        let written = |key: &Key| {
            let before = self.before.get(key)?;
            let reserved = consumers(before).iter().any(|c| c.uid == ask.uid);
            (!reserved).then_some(before)
        };
        let reservation = |key: Key| {
            let (before, after) = (written(&key)?, self.claims.get(&key)?);
            // The devices are written with the first of the pods that were given the claim.
            let first = allocation(before).is_none()
                && consumers(after).get(consumers(before).len()).is_some_and(|c| c.uid == ask.uid);
            let finalizers = before.metadata.finalizers.iter().flatten();
            Some(Reservation {
                uid: before.metadata.uid.clone().unwrap_or_default(),
                version: before.metadata.resource_version.clone().unwrap_or_default(),
                protected: finalizers.into_iter().any(|f| f == FINALIZER),
                allocation: allocation(after).filter(|_| first).cloned(),
                claim: key,
            })
        };
        wanted.filter_map(reservation).collect()
    }

    /// A pod does not get what was decided for it.
    pub fn give_back(&mut self, ask: &Ask) {
        for reservation in self.reservations(ask) {
            if let Some(before) = self.before.remove(&reservation.claim) {
                self.set(&reservation.claim, Some(before));
            }
        }
    }

    /// A claim whose devices keep a pod that fits nowhere from another node, and that nobody else uses.
    #[must_use]
    pub fn idle<'n>(
        &self,
        wanted: &Wanted<'_>,
        ask: &Ask,
        mut nodes: impl Iterator<Item = &'n Node>,
    ) -> Option<Key> {
        let idle = |claim: &&&Arc<ResourceClaim>| {
            consumers(claim).iter().all(|consumer| consumer.uid == ask.uid)
        };
        let idle: Vec<_> = wanted.allocated.iter().filter(idle).collect();
        let kept = |node: &Node| idle.iter().find(|claim| !available(claim, node)).copied();
        nodes.find_map(kept).map(|claim| Key::of(&claim.metadata))
    }
}

impl Wanted<'_> {
    /// Whether the pod wants no devices.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.open.is_empty()
    }
}

/// Whether an allocated claim can be used on a node.
fn available(claim: &ResourceClaim, node: &Node) -> bool {
    let selector = allocation(claim).and_then(|a| a.node_selector.as_ref());
    selector.is_none_or(|selector| selector_matches(selector, node))
}

#[cfg(test)]
mod tests;
