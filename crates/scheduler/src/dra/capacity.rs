//! Accounting for consumable capacity (KEP-5075), where several claims
//! share one device, and partitionable devices (KEP-4815), which draw on shared counters.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use apimachinery::quantity::Quantity;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::resource::v1::{
    CapacityRequirements, Device, DeviceCapacity, DeviceRequestAllocationResult, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::DeviceId;

/// Quantities by capacity name.
pub(super) type ConsumedCapacity = BTreeMap<String, Quantity>;

/// The current allocations of one device.
#[derive(Debug, Default)]
pub(super) struct DeviceUsage {
    /// The number of exclusive allocations.
    exclusive: usize,
    /// The number of shared allocations.
    shares: usize,
    /// The total capacity that the shared allocations consume.
    consumed: ConsumedCapacity,
}

impl DeviceUsage {
    /// Returns the counter, shared or exclusive, that this allocation belongs to.
    fn allocation_count(&mut self, result: &DeviceRequestAllocationResult) -> &mut usize {
        if result.share_id.is_some() { &mut self.shares } else { &mut self.exclusive }
    }
}

/// The current allocations of all devices.
#[derive(Debug, Default)]
pub(super) struct AllocatedDevices(HashMap<DeviceId, DeviceUsage>);

impl AllocatedDevices {
    /// Records an allocation.
    pub(super) fn add(&mut self, result: &DeviceRequestAllocationResult) {
        let id = DeviceId::new(&result.driver, &result.pool, &result.device);
        let usage = self.0.entry(id).or_default();
        *usage.allocation_count(result) += 1;

        for (name, amount) in result.consumed_capacity.iter().flatten() {
            let sum = usage.consumed.entry(name.clone()).or_insert(Quantity::ZERO);
            *sum = sum.plus(parse_quantity(amount));
        }
    }

    /// Removes an allocation that `add` recorded.
    pub(super) fn release(&mut self, result: &DeviceRequestAllocationResult) {
        let id = DeviceId::new(&result.driver, &result.pool, &result.device);
        let Some(usage) = self.0.get_mut(&id) else { return };
        let allocation_count = usage.allocation_count(result);
        *allocation_count = allocation_count.saturating_sub(1);

        for (name, amount) in result.consumed_capacity.iter().flatten() {
            let sum = usage.consumed.entry(name.clone()).or_insert(Quantity::ZERO);
            *sum = sum.minus(parse_quantity(amount));
        }

        if usage.exclusive + usage.shares == 0 {
            self.0.remove(&id);
        }
    }

    /// Returns whether the device is at least partly allocated.
    pub(super) fn is_allocated(&self, id: &DeviceId) -> bool {
        self.0.contains_key(id)
    }

    /// Returns whether the device can provide `requested` in addition to its existing allocations
    /// and those `picked` in this search.
    pub(super) fn has_capacity<'a>(
        &self,
        id: &DeviceId,
        device: &Device,
        requested: &'a ConsumedCapacity,
        picked: impl Iterator<Item = &'a ConsumedCapacity>,
    ) -> bool {
        let usage = self.0.get(id);
        if !is_shared(device) {
            return usage.is_none() && picked.count() == 0;
        }
        if usage.is_some_and(|usage| usage.exclusive > 0) {
            return false;
        }

        let mut sum = usage.map(|usage| usage.consumed.clone()).unwrap_or_default();
        for (name, amount) in picked.chain([requested]).flatten() {
            let sum = sum.entry(name.clone()).or_insert(Quantity::ZERO);
            *sum = sum.plus(*amount);
        }

        let fits = |(name, capacity): (&String, &DeviceCapacity)| {
            sum.get(name).is_none_or(|sum| *sum <= parse_quantity(&capacity.value))
        };
        device.capacity.iter().flatten().all(fits)
    }
}

fn parse_quantity(text: &Text) -> Quantity {
    // The API server has already validated the quantity.
    Quantity::parse(&text.0).unwrap_or(Quantity::ZERO)
}

/// Converts consumed capacity to its API representation.
pub(super) fn to_api_quantities(share: &ConsumedCapacity) -> BTreeMap<String, Text> {
    share.iter().map(|(name, amount)| (name.clone(), Text(amount.to_string()))).collect_map()
}

/// Derives a share's UUID from the claim's UID and the share's index in the claim, which together
/// are unique.
pub(super) fn share_id(claim_uid: &str, number: usize) -> String {
    let half = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        (salt, claim_uid, number).hash(&mut hasher);
        hasher.finish()
    };

    // Set the version (8, custom) and variant bits of RFC 9562.
    let high = half(0) & !0xf000 | 0x8000;
    let low = half(1) & !(0b11 << 62) | 0b10 << 62;
    let a = high >> 32;
    let b = high >> 16 & 0xffff;
    let c = high & 0xffff;

    format!("{a:08x}-{b:04x}-{c:04x}-{:04x}-{:012x}", low >> 48, low & 0xffff_ffff_ffff)
}

/// Returns whether the device allows multiple allocations.
pub(super) fn is_shared(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// Returns the capacity that a request consumes, or `None` if the device lacks it or its request
/// policy forbids the amount.
pub(super) fn consumed_capacity(
    device: &Device,
    requested: Option<&CapacityRequirements>,
) -> Option<ConsumedCapacity> {
    let requested = requested.and_then(|capacity| capacity.requests.as_ref());
    if requested.is_none() && !is_shared(device) {
        return Some(ConsumedCapacity::new());
    }

    let has_capacity_name = |name: &String| {
        device.capacity.as_ref().is_some_and(|capacities| capacities.contains_key(name))
    };
    if !requested.into_iter().flatten().all(|(name, _)| has_capacity_name(name)) {
        return None;
    }

    let mut share = ConsumedCapacity::new();
    for (name, capacity) in device.capacity.iter().flatten() {
        let amount = apply_request_policy(
            capacity,
            requested.and_then(|requested| requested.get(name)).map(parse_quantity),
        )?;

        if amount > parse_quantity(&capacity.value) {
            return None;
        }
        share.insert(name.clone(), amount);
    }

    Some(share)
}

/// Applies the capacity's request policy: defaults a missing amount and rounds up to a valid one.
/// Returns `None` if there is no valid amount.
fn apply_request_policy(
    capacity: &DeviceCapacity,
    requested: Option<Quantity>,
) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        let default_amount = policy.and_then(|policy| policy.default.as_ref());
        return Some(parse_quantity(default_amount.unwrap_or(&capacity.value)));
    };

    let Some(policy) = policy else { return Some(requested) };
    if let Some(values) = policy.valid_values.as_ref().filter(|values| !values.is_empty()) {
        return values.iter().map(parse_quantity).filter(|value| *value >= requested).min();
    }

    let Some(range) = &policy.valid_range else { return Some(requested) };
    let mut amount = requested.max(parse_quantity(&range.min));
    if let Some(step) =
        range.step.as_ref().map(parse_quantity).filter(|step| step.milli_value() > 0)
    {
        let above_min = amount.minus(parse_quantity(&range.min)).milli_value().unsigned_abs();
        let step = step.milli_value().unsigned_abs();
        let above_min =
            i64::try_from(above_min.div_ceil(step).saturating_mul(step)).unwrap_or(i64::MAX);
        amount = parse_quantity(&range.min).plus(Quantity::from_milli(above_min));
    }

    let fits = range.max.as_ref().is_none_or(|max| amount <= parse_quantity(max));
    fits.then_some(amount)
}

/// Identifies a shared counter by driver, pool, counter set and counter name.
type CounterId = [String; 4];

/// The remaining value of each shared counter.
#[derive(Debug, Default)]
pub(super) struct SharedCounters(HashMap<CounterId, Quantity>);

/// Returns the shared counters that a device consumes.
fn consumed_counters<'d>(
    driver: &'d str,
    pool: &'d str,
    device: &'d Device,
) -> impl Iterator<Item = (CounterId, Quantity)> + 'd {
    device.consumes_counters.iter().flatten().flat_map(move |set| {
        set.counters.iter().map(move |(name, counter)| {
            let key = [driver, pool, &set.counter_set, name].map(str::to_owned);
            (key, parse_quantity(&counter.value))
        })
    })
}

impl SharedCounters {
    /// Adds a pool's counters, minus what its allocated devices consume.
    pub(super) fn add_pool(
        &mut self,
        driver: &str,
        pool: &str,
        slices: &[&ResourceSlice],
        usage: &AllocatedDevices,
    ) {
        for set in slices.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            for (name, counter) in &set.counters {
                let key = [driver, pool, &set.name, name].map(str::to_owned);
                self.0.insert(key, parse_quantity(&counter.value));
            }
        }

        if self.0.is_empty() {
            return;
        }

        for device in slices.iter().flat_map(|slice| slice.spec.devices.iter().flatten()) {
            let id = DeviceId::new(driver, pool, &device.name);
            if usage.is_allocated(&id) {
                for (key, amount) in consumed_counters(driver, pool, device) {
                    self.0.entry(key).and_modify(|remaining| *remaining = remaining.minus(amount));
                }
            }
        }
    }

    /// Returns whether the counters can cover this device in addition to those already `picked`.
    pub(super) fn can_consume<'a>(
        &self,
        id: &'a DeviceId,
        device: &'a Device,
        picked: impl Iterator<Item = (&'a DeviceId, &'a Device)>,
    ) -> bool {
        if device.consumes_counters.iter().flatten().next().is_none() {
            return true;
        }

        let mut spent: HashMap<CounterId, Quantity> = HashMap::new();
        let picked = picked.filter(|(other, _)| *other != id);
        for (id, device) in picked.chain([(id, device)]) {
            for (key, amount) in consumed_counters(&id.driver, &id.pool, device) {
                let sum = spent.entry(key).or_insert(Quantity::ZERO);
                *sum = sum.plus(amount);
            }
        }

        consumed_counters(&id.driver, &id.pool, device)
            .all(|(key, _)| self.0.get(&key).is_some_and(|remaining| spent[&key] <= *remaining))
    }
}
