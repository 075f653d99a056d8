//! The DRA allocator: a backtracking search for devices that satisfy claims on one node.
//!
//! The first complete solution wins, and subrequests are tried in order. Upstream:
//! `k8s.io/dynamic-resource-allocation/structured`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cel::Val;
use client::Key;
use client::scheduling_helpers::selector_matches;
use collect_btree::CollectBTree as _;
use component_helpers::device_taints::rule_selects;
use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, CapacityRequirements, Device, DeviceAllocationConfiguration,
    DeviceAllocationResult, DeviceAttribute, DeviceConstraint, DeviceRequest,
    DeviceRequestAllocationResult, DeviceSelector, DeviceTaint, DeviceToleration,
    OpaqueDeviceConfiguration, ResourceClaim, ResourceSlice,
};

use super::capacity::{
    ConsumedCapacity, SharedCounters, consumed_capacity, is_shared, share_id, to_api_quantities,
};
use super::{DeviceId, DraCache};

/// Maximum number of devices allocated to one claim. Upstream: `AllocationResultsMaxSize`.
pub(crate) const MAX_DEVICES_PER_CLAIM: usize = 32;

/// Maximum number of devices tried before the search gives up on a node.
const MAX_SEARCH_STEPS: usize = 100_000;

/// One way to satisfy a request: its `exactly` form, or one `firstAvailable` subrequest.
pub(crate) struct Alternative<'a> {
    /// `request`, or `request/subrequest`.
    pub(crate) name: String,
    pub(crate) class: &'a str,
    pub(crate) selectors: &'a [DeviceSelector],
    /// The number of devices, or `None` for allocation mode `All`.
    count: Option<usize>,
    admin_access: bool,
    tolerations: &'a [DeviceToleration],
    capacity: Option<&'a CapacityRequirements>,
}

fn device_count(mode: Option<&str>, count: Option<i64>) -> Option<usize> {
    (mode != Some("All")).then(|| usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX))
}

/// Returns the claim's device requests.
pub(crate) fn requests(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequest> {
    super::device_claim(claim).into_iter().flat_map(|devices| devices.requests.iter().flatten())
}

/// Returns the ways to satisfy a request, in order of preference.
pub(crate) fn alternatives(request: &DeviceRequest) -> impl Iterator<Item = Alternative<'_>> {
    let exactly = request.exactly.iter().map(|exact| Alternative {
        name: request.name.clone(),
        class: &exact.device_class_name,
        selectors: exact.selectors.as_deref().unwrap_or_default(),
        count: device_count(exact.allocation_mode.as_deref(), exact.count),
        admin_access: exact.admin_access == Some(true),
        tolerations: exact.tolerations.as_deref().unwrap_or_default(),
        capacity: exact.capacity.as_ref(),
    });

    let subrequests = request.first_available.iter().flatten().map(|sub| Alternative {
        name: format!("{}/{}", request.name, sub.name),
        class: &sub.device_class_name,
        selectors: sub.selectors.as_deref().unwrap_or_default(),
        count: device_count(sub.allocation_mode.as_deref(), sub.count),
        admin_access: false,
        tolerations: sub.tolerations.as_deref().unwrap_or_default(),
        capacity: sub.capacity.as_ref(),
    });
    exactly.chain(subrequests)
}

/// A device that is accessible from the node.
struct Candidate<'a> {
    id: DeviceId,
    device: &'a Device,
    slice: &'a ResourceSlice,
}

/// Why the search failed, as opposed to finding no suitable devices.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocationError {
    #[error("timed out trying to allocate devices")]
    TooManySteps,
    #[error("claim {claim}, request {request}: asks for all devices, but {problem}")]
    UnusablePool { claim: Key, request: String, problem: String },
    #[error("{selector}: CEL compile error: {message}")]
    SelectorCompile { selector: String, message: String },
    #[error("{selector} on device {device}: CEL runtime error: {message}")]
    SelectorRuntime { selector: String, device: Box<DeviceId>, message: String },
}

/// The devices that the search can choose from on one node.
struct NodeDevices<'a> {
    candidates: Vec<Candidate<'a>>,
    counters: SharedCounters,
    /// Describes the first incomplete or invalid pool.
    pool_problem: Option<String>,
}

/// A claim that needs an allocation.
struct PendingClaim<'a> {
    key: Key,
    object: &'a ResourceClaim,
    /// The alternatives of each request.
    requests: Vec<Vec<Alternative<'a>>>,
}

/// Locates one alternative of one request among the pending claims. Upstream: `requestIndices`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct RequestIndex {
    claim: usize,
    request: usize,
    alternative: usize,
}

/// A device tentatively allocated to a request of a claim.
struct PickedDevice {
    request: RequestIndex,
    /// The index into the allocator's candidates.
    candidate: usize,
    /// The capacity consumed.
    share: ConsumedCapacity,
}

/// The state of one backtracking search.
struct Allocator<'a> {
    devices: &'a DraCache,
    node: &'a str,
    claims: Vec<PendingClaim<'a>>,
    candidates: Vec<Candidate<'a>>,
    counters: SharedCounters,
    /// Describes an incomplete or invalid pool, which makes allocation mode `All` an error.
    pool_problem: Option<String>,
    picked: Vec<PickedDevice>,
    /// Cached selector results, keyed by request and candidate index.
    selector_cache: HashMap<(RequestIndex, usize), bool>,
    steps: usize,
}

/// Allocates devices for all the claims on a node. Returns `None` if the node cannot satisfy them.
///
/// # Errors
///
/// Fails if a claim, class or pool is invalid, or the search exceeds `MAX_SEARCH_STEPS`.
pub(crate) fn allocate(
    devices: &DraCache,
    claims: &[&Arc<ResourceClaim>],
    node: &Node,
) -> Result<Option<Vec<AllocationResult>>, AllocationError> {
    let NodeDevices { candidates, counters, pool_problem } = gather_candidates(devices, node);
    let claims = claims.iter().map(|claim| {
        let requests = requests(claim).map(|request| alternatives(request).collect()).collect();
        PendingClaim { key: Key::from_meta(&claim.metadata), object: claim, requests }
    });

    let mut search = Allocator {
        devices,
        node: node.metadata.name.as_deref().unwrap_or_default(),
        claims: claims.collect(),
        candidates,
        counters,
        pool_problem,
        picked: Vec::new(),
        selector_cache: HashMap::new(),
        steps: 0,
    };

    if !search.allocate_request(0, 0)? {
        return Ok(None);
    }

    Ok(Some((0..search.claims.len()).map(|claim| search.build_result(claim)).collect()))
}

/// Evaluates the `nodeName`, `allNodes` and `nodeSelector` fields of a slice or device.
fn is_accessible_from(
    node: &Node,
    name: Option<&str>,
    all_nodes: Option<bool>,
    selector: Option<&NodeSelector>,
) -> bool {
    match name {
        Some(name) if !name.is_empty() => node.metadata.name.as_deref() == Some(name),
        _ if all_nodes == Some(true) => true,
        _ => selector.is_some_and(|selector| selector_matches(selector, node)),
    }
}

/// Returns the node's accessible devices from complete pools, their shared counters, and a
/// description of the first incomplete or invalid pool.
fn gather_candidates<'a>(devices: &'a DraCache, node: &Node) -> NodeDevices<'a> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let names = [name, ""].into_iter().filter_map(|name| devices.slices_by_node.get(name));
    let slices = names.flatten().filter_map(|name| devices.slices.get(name));

    // Group slices by pool, keeping only each pool's newest generation.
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

    let mut candidates = Vec::new();
    let mut counters = SharedCounters::default();
    let mut pool_problem = None;

    for ((driver, pool), slices) in pools {
        let slice_count = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let pool_devices = || {
            slices
                .iter()
                .copied()
                .flat_map(|s| s.spec.devices.iter().flatten().map(move |d| (s, d)))
        };

        let mut names = BTreeSet::new();
        let state = if usize::try_from(slice_count) != Ok(slices.len()) {
            "being updated"
        } else if !pool_devices().all(|(_, device)| names.insert(&device.name)) {
            "invalid"
        } else {
            ""
        };

        if !state.is_empty() {
            pool_problem
                .get_or_insert(format!("resource pool {driver}/{pool} is currently {state}"));
            continue;
        }

        counters.add_pool(driver, pool, &slices, &devices.allocated_devices);
        for (slice, device) in pool_devices() {
            let spec = &slice.spec;
            let selector = device.node_selector.as_ref();
            let accessible = if spec.per_device_node_selection == Some(true) {
                is_accessible_from(node, device.node_name.as_deref(), device.all_nodes, selector)
            } else {
                is_accessible_from(
                    node,
                    spec.node_name.as_deref(),
                    spec.all_nodes,
                    spec.node_selector.as_ref(),
                )
            };

            if accessible {
                let id = DeviceId::new(driver, pool, &device.name);
                candidates.push(Candidate { id, device, slice });
            }
        }
    }

    NodeDevices { candidates, counters, pool_problem }
}

impl Allocator<'_> {
    /// Tries to satisfy this request and all later ones.
    fn allocate_request(&mut self, claim: usize, request: usize) -> Result<bool, AllocationError> {
        let Some(PendingClaim { requests, .. }) = self.claims.get(claim) else { return Ok(true) };
        let Some(alternatives) = requests.get(request) else {
            return self.allocate_request(claim + 1, 0);
        };

        for alternative in 0..alternatives.len() {
            let index = RequestIndex { claim, request, alternative };
            let satisfied = match self.alternative(index).count {
                Some(count) => self.allocate_count(index, count, 0)?,
                None => self.allocate_all(index)?,
            };

            if satisfied {
                return Ok(true);
            }
        }

        Ok(false)
    }

    fn alternative(&self, index: RequestIndex) -> &Alternative<'_> {
        &self.claims[index.claim].requests[index.request][index.alternative]
    }

    /// Returns the devices picked so far for a claim.
    fn picked_for(&self, claim: usize) -> impl Iterator<Item = &PickedDevice> {
        self.picked.iter().filter(move |picked| picked.request.claim == claim)
    }

    /// Picks `count` devices starting at index `from`, then continues with the next request.
    fn allocate_count(
        &mut self,
        index: RequestIndex,
        count: usize,
        from: usize,
    ) -> Result<bool, AllocationError> {
        if count == 0 {
            return self.allocate_request(index.claim, index.request + 1);
        }

        let allocated = self.picked_for(index.claim).count();
        if allocated.saturating_add(count) > MAX_DEVICES_PER_CLAIM {
            return Ok(false);
        }

        for candidate in from..self.candidates.len() {
            self.steps += 1;
            if self.steps > MAX_SEARCH_STEPS {
                return Err(AllocationError::TooManySteps);
            }
            if !self.matches_selectors(index, candidate)? {
                continue;
            }

            let Some(share) = self.try_consume(index, candidate) else { continue };
            self.picked.push(PickedDevice { candidate, request: index, share });

            // A shareable device may be picked again for the same request.
            let next = candidate + usize::from(!is_shared(self.candidates[candidate].device));
            if self.allocate_count(index, count - 1, next)? {
                return Ok(true);
            }

            self.picked.pop();
        }

        Ok(false)
    }

    /// Allocation mode `All`: picks every matching device, and fails if any of them is unavailable.
    fn allocate_all(&mut self, index: RequestIndex) -> Result<bool, AllocationError> {
        if let Some(problem) = &self.pool_problem {
            return Err(AllocationError::UnusablePool {
                claim: self.claims[index.claim].key.clone(),
                request: self.alternative(index).name.clone(),
                problem: problem.clone(),
            });
        }

        let rollback_len = self.picked.len();
        for candidate in 0..self.candidates.len() {
            if !self.matches_selectors(index, candidate)? {
                continue;
            }

            let allocated = self.picked_for(index.claim).count();
            let share =
                self.try_consume(index, candidate).filter(|_| allocated < MAX_DEVICES_PER_CLAIM);
            let Some(share) = share else {
                self.picked.truncate(rollback_len);
                return Ok(false);
            };

            self.picked.push(PickedDevice { candidate, request: index, share });
        }

        if self.picked.len() > rollback_len
            && self.allocate_request(index.claim, index.request + 1)?
        {
            return Ok(true);
        }

        self.picked.truncate(rollback_len);
        Ok(false)
    }

    /// Returns whether the device matches the CEL selectors of both the class and the request.
    fn matches_selectors(
        &mut self,
        index: RequestIndex,
        candidate: usize,
    ) -> Result<bool, AllocationError> {
        if let Some(cached) = self.selector_cache.get(&(index, candidate)) {
            return Ok(*cached);
        }

        let alternative = self.alternative(index);
        let class = self.devices.classes.get(alternative.class);
        let class_selectors = class.map(|class| super::class_selectors(class)).unwrap_or_default();
        let device = &self.candidates[candidate];
        let mut matched = true;
        let mut values = None;

        for (source, selectors) in [
            (format!("class {}", alternative.class), class_selectors),
            (format!("claim {}", self.claims[index.claim].key), alternative.selectors),
        ] {
            for (i, selector) in selectors.iter().enumerate() {
                if !matched {
                    break;
                }

                let expression = selector.cel.as_ref().map_or("", |cel| cel.expression.as_str());
                let Some(program) = self.devices.programs.get(expression) else { continue };
                let selector = || format!("{source}: selector #{i}");
                let program =
                    program.as_ref().map_err(|error| AllocationError::SelectorCompile {
                        selector: selector(),
                        message: error.to_string(),
                    })?;
                let runtime_error = |message: String| AllocationError::SelectorRuntime {
                    selector: selector(),
                    device: Box::new(device.id.clone()),
                    message,
                };

                let values = values.get_or_insert_with(|| cel_device(device));
                matched = match program.evaluate(&[("device", values.clone())]).result {
                    Ok(Val::Bool(matched)) => matched,
                    Ok(_) => return Err(runtime_error("result is not a bool".to_owned())),
                    Err(error) => return Err(runtime_error(error.to_string())),
                };
            }
        }

        self.selector_cache.insert((index, candidate), matched);
        Ok(matched)
    }

    /// Returns the capacity that the request would consume, or `None` if the device is unavailable,
    /// has an untolerated taint, or violates a constraint.
    fn try_consume(&self, index: RequestIndex, candidate: usize) -> Option<ConsumedCapacity> {
        let alternative = self.alternative(index);
        let Candidate { id, device, .. } = &self.candidates[candidate];
        let share = consumed_capacity(device, alternative.capacity)?;
        let mut same_device = self.picked.iter().filter(|picked| picked.candidate == candidate);

        // Admin access ignores other claims. Otherwise the device needs free capacity and shared
        // counters.
        let free = if alternative.admin_access {
            same_device.all(|picked| picked.request.claim != index.claim)
        } else {
            let others = self.picked.iter().filter(|p| !self.alternative(p.request).admin_access);
            let others = others.map(|picked| &self.candidates[picked.candidate]);
            let others = others.map(|other| (&other.id, other.device));

            self.devices.allocated_devices.has_capacity(
                id,
                device,
                &share,
                same_device.map(|picked| &picked.share),
            ) && (self.devices.allocated_devices.is_allocated(id)
                || self.counters.can_consume(id, device, others))
        };

        let tolerated = |taint: &DeviceTaint| {
            !matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
                || alternative.tolerations.iter().any(|t| tolerates(t, taint))
        };

        let constraints = super::device_claim(self.claims[index.claim].object).into_iter();
        let mut constraints = constraints.flat_map(|d| d.constraints.iter().flatten());
        let rules = self.devices.taint_rules.values();
        let rules = rules.filter(|rule| rule_selects(rule, &id.driver, &id.pool, &id.name));
        let fits = free
            && device
                .taints
                .iter()
                .flatten()
                .chain(rules.map(|rule| &rule.spec.taint))
                .all(tolerated)
            && constraints.all(|c| self.satisfies_constraint(c, index, candidate));

        fits.then_some(share)
    }

    /// Checks a `matchAttribute` or `distinctAttribute` constraint against the devices picked so
    /// far.
    fn satisfies_constraint(
        &self,
        constraint: &DeviceConstraint,
        index: RequestIndex,
        candidate: usize,
    ) -> bool {
        let applies_to = |index: RequestIndex| {
            let name = &self.alternative(index).name;
            let request = name.split('/').next().unwrap_or_default();
            let names = constraint.requests.as_deref().unwrap_or_default();
            names.is_empty() || names.iter().any(|n| n == name || n == request)
        };

        if !applies_to(index) {
            return true;
        }

        let distinct = constraint.distinct_attribute.as_ref();

        // A constraint of an unknown type cannot be satisfied.
        let Some(name) = constraint.match_attribute.as_ref().or(distinct) else { return false };
        let Some(value) = lookup_attribute(&self.candidates[candidate], name) else { return false };
        let others = self.picked_for(index.claim).filter(|p| applies_to(p.request));
        let mut others =
            others.map(|other| lookup_attribute(&self.candidates[other.candidate], name));

        if constraint.match_attribute.is_none() {
            return others.all(|other| other != Some(value));
        }

        others.next().is_none_or(|other| other == Some(value))
    }

    /// Builds the claim's `status.allocation`.
    fn build_result(&self, claim: usize) -> AllocationResult {
        let picks: Vec<&PickedDevice> = self.picked_for(claim).collect();
        let uid = self.claims[claim].object.metadata.uid.as_deref().unwrap_or_default();
        let results = picks.iter().enumerate().map(|(number, picked)| {
            let picked_device = self.candidates[picked.candidate].device;
            let shared = is_shared(picked_device);
            let alternative = self.alternative(picked.request);
            let DeviceId { driver, pool, name: device } =
                self.candidates[picked.candidate].id.clone();
            let tolerations = alternative.tolerations.to_vec();

            DeviceRequestAllocationResult {
                request: alternative.name.clone(),
                driver,
                pool,
                device,
                admin_access: alternative.admin_access.then_some(true),
                tolerations: Some(tolerations).filter(|list| !list.is_empty()),
                share_id: shared.then(|| share_id(uid, number)),
                consumed_capacity: shared.then(|| to_api_quantities(&picked.share)),
                skip_node_operations: None,
                binding_conditions: picked_device.binding_conditions.clone(),
                binding_failure_conditions: picked_device.binding_failure_conditions.clone(),
            }
        });

        let devices = DeviceAllocationResult {
            results: Some(results.collect()),
            config: Some(self.collect_config(claim, &picks)).filter(|list| !list.is_empty()),
        };

        let mut chosen = picks.iter().map(|picked| &self.candidates[picked.candidate]);
        let binds_to_node =
            chosen.clone().any(|candidate| candidate.device.binds_to_node == Some(true));

        AllocationResult {
            devices: Some(devices),
            node_selector: if binds_to_node {
                Some(single_node_selector(self.node))
            } else {
                node_selector(&mut chosen)
            },
            ..AllocationResult::default()
        }
    }

    /// Collects the driver configuration: first from the selected classes, then from the claim.
    fn collect_config(
        &self,
        claim: usize,
        picks: &[&PickedDevice],
    ) -> Vec<DeviceAllocationConfiguration> {
        let requests: BTreeSet<RequestIndex> =
            picks.iter().map(|picked| picked.request).collect_set();
        let mut by_class: Vec<(&str, Vec<String>)> = Vec::new();

        for index in &requests {
            let alternative = self.alternative(*index);
            match by_class.iter_mut().find(|(class, _)| *class == alternative.class) {
                Some((_, names)) => names.push(alternative.name.clone()),
                None => by_class.push((alternative.class, vec![alternative.name.clone()])),
            }
        }

        let spec = super::device_claim(self.claims[claim].object);
        let request_count = self.claims[claim].requests.len();

        // An empty request list means all requests.
        let entry =
            |source: &str, names: Vec<String>, opaque: &Option<OpaqueDeviceConfiguration>| {
                DeviceAllocationConfiguration {
                    source: source.to_owned(),
                    requests: Some(names)
                        .filter(|names| !names.is_empty() && names.len() != request_count),
                    opaque: opaque.clone(),
                }
            };

        let mut config = Vec::new();
        for (class, names) in by_class {
            let class =
                self.devices.classes.get(class).and_then(|c| c.spec.as_ref()?.config.as_ref());
            for setting in class.into_iter().flatten() {
                config.push(entry("FromClass", names.clone(), &setting.opaque));
            }
        }

        for setting in spec.iter().flat_map(|spec| spec.config.iter().flatten()) {
            let names = setting.requests.clone().unwrap_or_default();
            let chosen = requests.iter().any(|index| {
                let name = &self.alternative(*index).name;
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
    let field_matches = |expected: &Option<String>, actual: &str| {
        expected.as_deref().is_none_or(|expected| expected.is_empty() || expected == actual)
    };

    field_matches(&toleration.effect, &taint.effect)
        && field_matches(&toleration.key, &taint.key)
        && match toleration.operator.as_deref() {
            Some("Exists") => true,
            None | Some("" | "Equal") => {
                toleration.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default()
            }
            _ => false,
        }
}

/// Looks up an attribute by its fully qualified name. Attributes without a domain belong to the
/// driver's domain.
fn lookup_attribute<'a>(candidate: &Candidate<'a>, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = candidate.device.attributes.as_ref()?;
    let unqualified = name.split_once('/').filter(|(domain, _)| *domain == candidate.id.driver);
    attributes.get(name).or_else(|| attributes.get(unqualified?.1))
}

/// Builds a CEL map of values by domain and then by name.
fn cel_map_by_domain(driver: &str, entries: impl Iterator<Item = (String, Val)>) -> Val {
    let mut domains: BTreeMap<String, Vec<(String, Val)>> = BTreeMap::new();
    for (name, val) in entries {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name.as_str()));
        domains.entry(domain.to_owned()).or_default().push((name.to_owned(), val));
    }

    // An unknown domain evaluates to an empty map.
    Val::map_with_empty_default(
        domains.into_iter().map(|(domain, values)| (domain, Val::map(values))),
    )
}

/// Builds the `device` variable for CEL selectors.
fn cel_device(candidate: &Candidate<'_>) -> Val {
    let driver = &candidate.id.driver;
    let attributes = candidate.device.attributes.iter().flatten();
    let attributes = attributes.map(|(name, attribute)| (name.clone(), cel_attribute(attribute)));
    let capacity = candidate.device.capacity.iter().flatten().filter_map(|(name, capacity)| {
        Some((name.clone(), Val::parse_quantity(&capacity.value.0)?))
    });

    let parts = [
        ("driver".to_owned(), Val::text(driver)),
        ("attributes".to_owned(), cel_map_by_domain(driver, attributes)),
        ("capacity".to_owned(), cel_map_by_domain(driver, capacity)),
        ("allowMultipleAllocations".to_owned(), Val::Bool(is_shared(candidate.device))),
    ];
    Val::map(parts)
}

fn cel_attribute(attribute: &DeviceAttribute) -> Val {
    let list = |values: Vec<Val>| Val::list(values);
    let version = |text: &String| Val::parse_version(text).unwrap_or(Val::Null);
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

fn single_node_selector(node: &str) -> NodeSelector {
    let requirement = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };

    let term = NodeSelectorTerm { match_fields: Some(vec![requirement]), match_expressions: None };
    NodeSelector { node_selector_terms: vec![term] }
}

/// Returns a selector for the nodes that can access all these devices, or `None` if every node can.
fn node_selector<'a>(candidates: impl Iterator<Item = &'a Candidate<'a>>) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    for candidate in candidates {
        let spec = &candidate.slice.spec;
        let device = candidate.device;
        let (name, selector) = if spec.per_device_node_selection == Some(true) {
            (&device.node_name, &device.node_selector)
        } else {
            (&spec.node_name, &spec.node_selector)
        };

        if let Some(name) = name.as_ref().filter(|name| !name.is_empty()) {
            return Some(single_node_selector(name));
        }

        // API validation allows only one term.
        for source_term in selector.iter().flat_map(|s| &s.node_selector_terms) {
            for (from, to) in [
                (&source_term.match_fields, &mut term.match_fields),
                (&source_term.match_expressions, &mut term.match_expressions),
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

    let restricted = term.match_fields.is_some() || term.match_expressions.is_some();
    restricted.then(|| NodeSelector { node_selector_terms: vec![term] })
}
