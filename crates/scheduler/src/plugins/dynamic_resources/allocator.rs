//! Chooses devices for claims on a node: tries one after the other, and takes back what leads nowhere.
//!
//! As upstream's allocator: the first full solution wins, alternatives are tried in their order.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use cel::Val;
use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, CapacityRequirements, Device, DeviceAllocationConfiguration,
    DeviceAllocationResult, DeviceAttribute, DeviceConstraint, DeviceRequest,
    DeviceRequestAllocationResult, DeviceSelector, DeviceTaint, DeviceToleration,
    OpaqueDeviceConfiguration, ResourceClaim, ResourceSlice,
};

use super::capacity::{Amounts, Counters, is_shared, share, share_id, written};
use super::{DeviceId, Devices};

/// A claim may have so many devices.
pub(super) const DEVICES_MAX: usize = 32;
/// Devices that are tried before a node is given up.
const STEPS_MAX: usize = 100_000;

/// One way to fulfil a request.
pub(super) struct Alternative<'a> {
    /// `request`, or `request/alternative`.
    pub(super) name: String,
    pub(super) class: &'a str,
    pub(super) selectors: &'a [DeviceSelector],
    /// How many; `None`: all there are.
    count: Option<usize>,
    admin: bool,
    tolerations: &'a [DeviceToleration],
    capacity: Option<&'a CapacityRequirements>,
}

fn count(mode: Option<&str>, count: Option<i64>) -> Option<usize> {
    (mode != Some("All")).then(|| usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX))
}

/// What a claim asks for.
pub(super) fn requests(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequest> {
    claim.spec.devices.iter().flat_map(|devices| devices.requests.iter().flatten())
}

/// The ways to fulfil a request, the best first.
pub(super) fn alternatives(request: &DeviceRequest) -> impl Iterator<Item = Alternative<'_>> {
    let exactly = request.exactly.iter().map(|exact| Alternative {
        name: request.name.clone(),
        class: &exact.device_class_name,
        selectors: exact.selectors.as_deref().unwrap_or_default(),
        count: count(exact.allocation_mode.as_deref(), exact.count),
        admin: exact.admin_access == Some(true),
        tolerations: exact.tolerations.as_deref().unwrap_or_default(),
        capacity: exact.capacity.as_ref(),
    });
    let others = request.first_available.iter().flatten().map(|sub| Alternative {
        name: format!("{}/{}", request.name, sub.name),
        class: &sub.device_class_name,
        selectors: sub.selectors.as_deref().unwrap_or_default(),
        count: count(sub.allocation_mode.as_deref(), sub.count),
        admin: false,
        tolerations: sub.tolerations.as_deref().unwrap_or_default(),
        capacity: sub.capacity.as_ref(),
    });
    exactly.chain(others)
}

/// A device that the node can use.
struct Candidate<'a> {
    id: DeviceId,
    device: &'a Device,
    slice: &'a ResourceSlice,
}

/// A device chosen for a request of a claim.
struct Picked {
    claim: usize,
    candidate: usize,
    /// Numbers of the request and of its alternative.
    request: (usize, usize),
    /// How much of its capacity.
    share: Amounts,
}

struct Search<'a> {
    devices: &'a Devices,
    node: &'a str,
    claims: Vec<(Key, &'a ResourceClaim, Vec<Vec<Alternative<'a>>>)>,
    candidates: Vec<Candidate<'a>>,
    counters: Counters,
    /// Why nobody can have all devices of the node at present.
    unsettled: Option<String>,
    picked: Vec<Picked>,
    /// Whether a device is one that an alternative means.
    selected: HashMap<(usize, (usize, usize), usize), bool>,
    steps: usize,
}

/// Devices for each of these claims on a node; `None` if it does not have them.
///
/// # Errors
/// Says what is wrong with a claim, a class or a pool.
pub(super) fn allocate(
    devices: &Devices,
    claims: &[&Arc<ResourceClaim>],
    node: &Node,
) -> Result<Option<Vec<AllocationResult>>, String> {
    let (candidates, counters, unsettled) = candidates(devices, node);
    let claims = claims.iter().map(|claim| {
        let requests = requests(claim).map(|request| alternatives(request).collect()).collect();
        (Key::of(&claim.metadata), &***claim, requests)
    });
    let mut search = Search {
        devices,
        node: node.metadata.name.as_deref().unwrap_or_default(),
        claims: claims.collect(),
        candidates,
        counters,
        unsettled,
        picked: Vec::new(),
        selected: HashMap::new(),
        steps: 0,
    };
    if !search.request(0, 0)? {
        return Ok(None);
    }
    Ok(Some((0..search.claims.len()).map(|claim| search.result(claim)).collect()))
}

fn on(node: &Node, name: Option<&str>, all: Option<bool>, selector: Option<&NodeSelector>) -> bool {
    match name {
        Some(name) if !name.is_empty() => node.metadata.name.as_deref() == Some(name),
        _ if all == Some(true) => true,
        _ => selector.is_some_and(|selector| selector_matches(selector, node)),
    }
}

/// The devices that a node can use, of pools that are complete, with what they share; and which pool is not.
fn candidates<'a>(
    devices: &'a Devices,
    node: &Node,
) -> (Vec<Candidate<'a>>, Counters, Option<String>) {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let names = [name, ""].into_iter().filter_map(|name| devices.of_node.get(name));
    let slices = names.flatten().filter_map(|name| devices.slices.get(name));
    let mut pools: BTreeMap<(&str, &str), Vec<&ResourceSlice>> = BTreeMap::new();
    for slice in slices {
        let pool =
            pools.entry((slice.spec.driver.as_str(), slice.spec.pool.name.as_str())).or_default();
        let newest = pool.first().map_or(i64::MIN, |other| other.spec.pool.generation);
        if slice.spec.pool.generation > newest {
            pool.clear();
        }
        if slice.spec.pool.generation >= newest {
            pool.push(slice);
        }
    }
    let (mut found, mut counters, mut unsettled) = (Vec::new(), Counters::default(), None);
    for ((driver, pool), slices) in pools {
        let wanted = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let all = || {
            slices
                .iter()
                .copied()
                .flat_map(|s| s.spec.devices.iter().flatten().map(move |d| (s, d)))
        };
        let mut names = BTreeSet::new();
        let state = if usize::try_from(wanted) != Ok(slices.len()) {
            "being updated"
        } else if !all().all(|(_, device)| names.insert(&device.name)) {
            "invalid"
        } else {
            ""
        };
        if !state.is_empty() {
            unsettled.get_or_insert(format!("resource pool {driver}/{pool} is currently {state}"));
            continue;
        }
        counters.add((driver, pool), &slices, &devices.taken);
        for (slice, device) in all() {
            let (spec, selector) = (&slice.spec, device.node_selector.as_ref());
            let here = if spec.per_device_node_selection == Some(true) {
                on(node, device.node_name.as_deref(), device.all_nodes, selector)
            } else {
                on(node, spec.node_name.as_deref(), spec.all_nodes, spec.node_selector.as_ref())
            };
            if here {
                let id = (driver.to_owned(), pool.to_owned(), device.name.clone());
                found.push(Candidate { id, device, slice });
            }
        }
    }
    (found, counters, unsettled)
}

impl Search<'_> {
    /// Fulfils this request and all that come after it.
    fn request(&mut self, claim: usize, request: usize) -> Result<bool, String> {
        let Some((_, _, requests)) = self.claims.get(claim) else { return Ok(true) };
        let Some(alternatives) = requests.get(request) else { return self.request(claim + 1, 0) };
        for alternative in 0..alternatives.len() {
            let one = (request, alternative);
            let done = match self.alternative(claim, one).count {
                Some(count) => self.some(claim, one, count, 0)?,
                None => self.all(claim, one)?,
            };
            if done {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn alternative(
        &self,
        claim: usize,
        (request, alternative): (usize, usize),
    ) -> &Alternative<'_> {
        &self.claims[claim].2[request][alternative]
    }

    /// Picks `count` devices from number `from` on, and goes on with the next request.
    fn some(
        &mut self,
        claim: usize,
        one: (usize, usize),
        count: usize,
        from: usize,
    ) -> Result<bool, String> {
        if count == 0 {
            return self.request(claim, one.0 + 1);
        }
        let own = self.picked.iter().filter(|picked| picked.claim == claim).count();
        if own.saturating_add(count) > DEVICES_MAX {
            return Ok(false);
        }
        for candidate in from..self.candidates.len() {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err("timed out trying to allocate devices".to_owned());
            }
            if !self.means(claim, one, candidate)? {
                continue;
            }
            let Some(share) = self.usable(claim, one, candidate) else { continue };
            self.picked.push(Picked { claim, candidate, request: one, share });
            // One that is shared may have more for the same request.
            let next = candidate + usize::from(!is_shared(self.candidates[candidate].device));
            if self.some(claim, one, count - 1, next)? {
                return Ok(true);
            }
            self.picked.pop();
        }
        Ok(false)
    }

    /// Picks all devices that are meant, if every one can be had.
    fn all(&mut self, claim: usize, one: (usize, usize)) -> Result<bool, String> {
        let (key, name) = (&self.claims[claim].0, &self.alternative(claim, one).name);
        if let Some(why) = &self.unsettled {
            return Err(format!("claim {key}, request {name}: asks for all devices, but {why}"));
        }
        let before = self.picked.len();
        for candidate in 0..self.candidates.len() {
            if !self.means(claim, one, candidate)? {
                continue;
            }
            let own = self.picked.iter().filter(|picked| picked.claim == claim).count();
            let share = self.usable(claim, one, candidate).filter(|_| own < DEVICES_MAX);
            let Some(share) = share else {
                self.picked.truncate(before);
                return Ok(false);
            };
            self.picked.push(Picked { claim, candidate, request: one, share });
        }
        if self.picked.len() > before && self.request(claim, one.0 + 1)? {
            return Ok(true);
        }
        self.picked.truncate(before);
        Ok(false)
    }

    /// Whether the selectors of the class and of the request choose this device.
    fn means(
        &mut self,
        claim: usize,
        one: (usize, usize),
        candidate: usize,
    ) -> Result<bool, String> {
        if let Some(known) = self.selected.get(&(claim, one, candidate)) {
            return Ok(*known);
        }
        let alternative = self.alternative(claim, one);
        let class = self.devices.classes.get(alternative.class);
        let of_class = class.and_then(|c| c.spec.selectors.as_deref()).unwrap_or_default();
        let device = &self.candidates[candidate];
        let (mut means, mut values) = (true, None);
        for (who, selectors) in [
            (format!("class {}", alternative.class), of_class),
            (format!("claim {}", self.claims[claim].0), alternative.selectors),
        ] {
            for (i, selector) in selectors.iter().enumerate() {
                if !means {
                    break;
                }
                let expression = selector.cel.as_ref().map_or("", |cel| cel.expression.as_str());
                let Some(program) = self.devices.programs.get(expression) else { continue };
                let program = program
                    .as_ref()
                    .map_err(|e| format!("{who}: selector #{i}: CEL compile error: {e}"))?;
                let values = values.get_or_insert_with(|| described(device));
                let (driver, pool, name) = &device.id;
                let at = || format!("{who}: selector #{i} on device {driver}/{pool}/{name}");
                means = match program.run(&[("device", values.clone())]) {
                    Ok(Val::Bool(means)) => means,
                    Ok(_) => return Err(format!("{}: CEL runtime error: no bool", at())),
                    Err(error) => return Err(format!("{}: CEL runtime error: {error}", at())),
                };
            }
        }
        self.selected.insert((claim, one, candidate), means);
        Ok(means)
    }

    /// How much of a device a request gets, if it is free, its taints are tolerated, and it goes with those that were
    /// picked before.
    fn usable(&self, claim: usize, one: (usize, usize), candidate: usize) -> Option<Amounts> {
        let alternative = self.alternative(claim, one);
        let Candidate { id, device, .. } = &self.candidates[candidate];
        let share = share(device, alternative.capacity)?;
        let mut same = self.picked.iter().filter(|picked| picked.candidate == candidate);
        let free = if alternative.admin {
            same.all(|picked| picked.claim != claim)
        } else {
            let others = self.picked.iter().filter(|p| !self.alternative(p.claim, p.request).admin);
            let others = others.map(|picked| &self.candidates[picked.candidate]);
            let others = others.map(|other| (&other.id, other.device));
            self.devices.taken.leaves((id, device), &share, same.map(|picked| &picked.share))
                && (self.devices.taken.any(id) || self.counters.leave((id, device), others))
        };
        let tolerated = |taint: &DeviceTaint| {
            !matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                || alternative.tolerations.iter().any(|t| tolerates(t, taint))
        };
        let constraints = self.claims[claim].1.spec.devices.iter();
        let mut constraints = constraints.flat_map(|d| d.constraints.iter().flatten());
        let fits = free
            && device.taints.iter().flatten().all(tolerated)
            && constraints.all(|c| self.agrees(c, claim, one, candidate));
        fits.then_some(share)
    }

    /// Whether a device has the attribute that all devices of a constraint have to share, or to have each its own of.
    fn agrees(
        &self,
        constraint: &DeviceConstraint,
        claim: usize,
        one: (usize, usize),
        candidate: usize,
    ) -> bool {
        let concerns = |one: (usize, usize)| {
            let name = &self.alternative(claim, one).name;
            let request = name.split('/').next().unwrap_or_default();
            let names = constraint.requests.as_deref().unwrap_or_default();
            names.is_empty() || names.iter().any(|n| n == name || n == request)
        };
        if !concerns(one) {
            return true;
        }
        let distinct = constraint.distinct_attribute.as_ref();
        // A constraint of a kind that we don't know can't be fulfilled.
        let Some(name) = constraint.match_attribute.as_ref().or(distinct) else { return false };
        let Some(own) = attribute(&self.candidates[candidate], name) else { return false };
        let others = self.picked.iter().filter(|p| p.claim == claim && concerns(p.request));
        let mut others = others.map(|other| attribute(&self.candidates[other.candidate], name));
        if constraint.match_attribute.is_none() {
            return others.all(|other| other != Some(own));
        }
        others.next().is_none_or(|other| other == Some(own))
    }

    /// What is written to a claim.
    fn result(&self, claim: usize) -> AllocationResult {
        let own: Vec<&Picked> = self.picked.iter().filter(|p| p.claim == claim).collect();
        let uid = self.claims[claim].1.metadata.uid.as_deref().unwrap_or_default();
        let results = own.iter().enumerate().map(|(number, picked)| {
            let of = self.candidates[picked.candidate].device;
            let shared = is_shared(of);
            let alternative = self.alternative(claim, picked.request);
            let (driver, pool, device) = self.candidates[picked.candidate].id.clone();
            let tolerations = alternative.tolerations.to_vec();
            DeviceRequestAllocationResult {
                request: alternative.name.clone(),
                driver,
                pool,
                device,
                admin_access: alternative.admin.then_some(true),
                tolerations: Some(tolerations).filter(|list| !list.is_empty()),
                share_id: shared.then(|| share_id(uid, number)),
                consumed_capacity: shared.then(|| written(&picked.share)),
                binding_conditions: of.binding_conditions.clone(),
                binding_failure_conditions: of.binding_failure_conditions.clone(),
            }
        });
        let devices = DeviceAllocationResult {
            results: Some(results.collect()),
            config: Some(self.config(claim, &own)).filter(|list| !list.is_empty()),
        };
        let mut chosen = own.iter().map(|picked| &self.candidates[picked.candidate]);
        let bound = chosen.clone().any(|one| one.device.binds_to_node == Some(true));
        AllocationResult {
            devices: Some(devices),
            node_selector: if bound { Some(only(self.node)) } else { node_selector(&mut chosen) },
            ..AllocationResult::default()
        }
    }

    /// Settings for drivers: those of the classes that were chosen, then the claim's own.
    fn config(&self, claim: usize, own: &[&Picked]) -> Vec<DeviceAllocationConfiguration> {
        let requests: BTreeSet<(usize, usize)> = own.iter().map(|picked| picked.request).collect();
        let mut by_class: Vec<(&str, Vec<String>)> = Vec::new();
        for one in &requests {
            let alternative = self.alternative(claim, *one);
            match by_class.iter_mut().find(|(class, _)| *class == alternative.class) {
                Some((_, names)) => names.push(alternative.name.clone()),
                None => by_class.push((alternative.class, vec![alternative.name.clone()])),
            }
        }
        let spec = &self.claims[claim].1.spec.devices;
        let all = self.claims[claim].2.len();
        // None named are all of them.
        let entry =
            |source: &str, names: Vec<String>, opaque: &Option<OpaqueDeviceConfiguration>| {
                DeviceAllocationConfiguration {
                    source: source.to_owned(),
                    requests: Some(names).filter(|names| !names.is_empty() && names.len() != all),
                    opaque: opaque.clone(),
                }
            };
        let mut config = Vec::new();
        for (class, names) in by_class {
            let class = self.devices.classes.get(class).and_then(|c| c.spec.config.as_ref());
            for setting in class.into_iter().flatten() {
                config.push(entry("FromClass", names.clone(), &setting.opaque));
            }
        }
        for setting in spec.iter().flat_map(|spec| spec.config.iter().flatten()) {
            let names = setting.requests.clone().unwrap_or_default();
            let chosen = requests.iter().any(|one| {
                let name = &self.alternative(claim, *one).name;
                names.iter().any(|n| n == name || name.split('/').next() == Some(n.as_str()))
            });
            if names.is_empty() || chosen {
                config.push(entry("FromClaim", names, &setting.opaque));
            }
        }
        config
    }
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let is = |wanted: &Option<String>, found: &str| {
        wanted.as_deref().is_none_or(|wanted| wanted.is_empty() || wanted == found)
    };
    is(&toleration.effect, &taint.effect)
        && is(&toleration.key, &taint.key)
        && match toleration.operator.as_deref() {
            Some("Exists") => true,
            None | Some("" | "Equal") => {
                toleration.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default()
            }
            _ => false,
        }
}

/// An attribute by its full name; one without a domain has the driver's.
fn attribute<'a>(candidate: &Candidate<'a>, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = candidate.device.attributes.as_ref()?;
    let short = name.split_once('/').filter(|(domain, _)| *domain == candidate.id.0);
    attributes.get(name).or_else(|| attributes.get(short?.1))
}

/// Values by domain and name.
fn by_domain(driver: &str, all: impl Iterator<Item = (String, Val)>) -> Val {
    let mut domains: BTreeMap<String, Vec<(String, Val)>> = BTreeMap::new();
    for (name, val) in all {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name.as_str()));
        domains.entry(domain.to_owned()).or_default().push((name.to_owned(), val));
    }
    // Of a domain that a device does not know it has nothing.
    Val::map(domains.into_iter().map(|(domain, own)| (domain, Val::map(own, false))), true)
}

/// A device as selectors see it.
fn described(candidate: &Candidate<'_>) -> Val {
    let driver = &candidate.id.0;
    let attributes = candidate.device.attributes.iter().flatten();
    let attributes = attributes.map(|(name, attribute)| (name.clone(), value(attribute)));
    let capacity = candidate.device.capacity.iter().flatten().filter_map(|(name, capacity)| {
        Some((name.clone(), Val::Quantity(Quantity::parse(&capacity.value.0).ok()?)))
    });
    let parts = [
        ("driver".to_owned(), Val::text(driver)),
        ("attributes".to_owned(), by_domain(driver, attributes)),
        ("capacity".to_owned(), by_domain(driver, capacity)),
        ("allowMultipleAllocations".to_owned(), Val::Bool(is_shared(candidate.device))),
    ];
    Val::map(parts, false)
}

fn value(attribute: &DeviceAttribute) -> Val {
    let list = |vals: Vec<Val>| Val::List(vals.into());
    let version = |text: &String| Val::version(text).unwrap_or(Val::Null);
    if let Some(int) = attribute.int {
        Val::Int(int)
    } else if let Some(bool) = attribute.bool {
        Val::Bool(bool)
    } else if let Some(text) = &attribute.string {
        Val::text(text)
    } else if let Some(text) = &attribute.version {
        version(text)
    } else if let Some(ints) = &attribute.ints {
        list(ints.iter().map(|n| Val::Int(*n)).collect())
    } else if let Some(bools) = &attribute.bools {
        list(bools.iter().map(|b| Val::Bool(*b)).collect())
    } else if let Some(texts) = &attribute.strings {
        list(texts.iter().map(|text| Val::text(text)).collect())
    } else {
        list(attribute.versions.iter().flatten().map(version).collect())
    }
}

fn only(node: &str) -> NodeSelector {
    let only = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_fields: Some(vec![only]), match_expressions: None };
    NodeSelector { node_selector_terms: vec![term] }
}

/// Where these devices can be used together; `None`: everywhere.
fn node_selector<'a>(candidates: impl Iterator<Item = &'a Candidate<'a>>) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    for candidate in candidates {
        let (spec, device) = (&candidate.slice.spec, candidate.device);
        let (name, selector) = if spec.per_device_node_selection == Some(true) {
            (&device.node_name, &device.node_selector)
        } else {
            (&spec.node_name, &spec.node_selector)
        };
        if let Some(name) = name.as_ref().filter(|name| !name.is_empty()) {
            return Some(only(name));
        }
        // There is one term, by validation.
        for own in selector.iter().flat_map(|s| &s.node_selector_terms) {
            for (from, to) in [
                (&own.match_fields, &mut term.match_fields),
                (&own.match_expressions, &mut term.match_expressions),
            ] {
                for requirement in from.iter().flatten() {
                    let to = to.get_or_insert_default();
                    if !to.contains(requirement) {
                        to.push(requirement.clone());
                    }
                }
            }
        }
    }
    let some = term.match_fields.is_some() || term.match_expressions.is_some();
    some.then(|| NodeSelector { node_selector_terms: vec![term] })
}
