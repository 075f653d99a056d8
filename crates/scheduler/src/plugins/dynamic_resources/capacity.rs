//! Devices that several can have at once: those whose capacity is shared out, and those that are parts of one larger device and
//! take from the same counters. Pure.
//!
//! Specified by KEP-5075 (consumable capacity) and KEP-4815 (partitionable devices).

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::resource::v1::{
    CapacityRequirements, Device, DeviceCapacity, DeviceRequestAllocationResult, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::DeviceId;

/// Amounts by the name of a capacity.
pub(super) type Amounts = BTreeMap<String, Quantity>;

/// What claims have of a device.
#[derive(Debug, Default)]
pub(super) struct Taken {
    /// How many have all of it.
    whole: usize,
    /// How many have a share.
    shares: usize,
    /// What the shares amount to.
    amounts: Amounts,
}

/// What is taken of all devices.
#[derive(Debug, Default)]
pub(super) struct AllTaken(HashMap<DeviceId, Taken>);

impl AllTaken {
    /// Somebody has this, or (`back`) no longer.
    pub(super) fn shift(&mut self, result: &DeviceRequestAllocationResult, back: bool) {
        let id = (result.driver.clone(), result.pool.clone(), result.device.clone());
        let taken = self.0.entry(id.clone()).or_default();
        let shared = result.share_id.is_some();
        let holders = if shared { &mut taken.shares } else { &mut taken.whole };
        *holders = if back { holders.saturating_sub(1) } else { *holders + 1 };
        for (name, amount) in result.consumed_capacity.iter().flatten() {
            let sum = taken.amounts.entry(name.clone()).or_insert(Quantity::ZERO);
            let amount = read(amount);
            *sum = if back { sum.minus(amount) } else { sum.plus(amount) };
        }
        if taken.whole + taken.shares == 0 {
            self.0.remove(&id);
        }
    }

    /// Whether somebody has at least a part of a device.
    pub(super) fn any(&self, id: &DeviceId) -> bool {
        self.0.contains_key(id)
    }

    /// Whether this much more can be had of a device, beside what was `picked` of it.
    pub(super) fn leaves<'a>(
        &self,
        (id, device): (&DeviceId, &Device),
        wanted: &'a Amounts,
        picked: impl Iterator<Item = &'a Amounts>,
    ) -> bool {
        let taken = self.0.get(id);
        if !is_shared(device) {
            return taken.is_none() && picked.count() == 0;
        }
        if taken.is_some_and(|taken| taken.whole > 0) {
            return false;
        }
        let mut sum = taken.map(|taken| taken.amounts.clone()).unwrap_or_default();
        for (name, amount) in picked.chain([wanted]).flatten() {
            let sum = sum.entry(name.clone()).or_insert(Quantity::ZERO);
            *sum = sum.plus(*amount);
        }
        let fits = |(name, capacity): (&String, &DeviceCapacity)| {
            sum.get(name).is_none_or(|sum| *sum <= read(&capacity.value))
        };
        device.capacity.iter().flatten().all(fits)
    }
}

fn read(text: &Text) -> Quantity {
    // The API server checks them.
    Quantity::parse(&text.0).unwrap_or(Quantity::ZERO)
}

/// Amounts as a claim has them.
pub(super) fn written(share: &Amounts) -> BTreeMap<String, Text> {
    share.iter().map(|(name, amount)| (name.clone(), Text(amount.to_string()))).collect()
}

/// The id of a claim's share, as a UUID: no other claim has its uid, and it has no other share of this number.
pub(super) fn share_id(claim: &str, number: usize) -> String {
    let half = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        (salt, claim, number).hash(&mut hasher);
        hasher.finish()
    };
    // Version 8: made in a way of our own; and the variant of RFC 9562.
    let (high, low) = (half(0) & !0xf000 | 0x8000, half(1) & !(0b11 << 62) | 0b10 << 62);
    let (a, b, c) = (high >> 32, high >> 16 & 0xffff, high & 0xffff);
    format!("{a:08x}-{b:04x}-{c:04x}-{:04x}-{:012x}", low >> 48, low & 0xffff_ffff_ffff)
}

/// Whether more than one can have a device.
pub(super) fn is_shared(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// What a request takes of a device's capacity; `None` if the device does not have it, or does not give it so.
pub(super) fn share(device: &Device, asked: Option<&CapacityRequirements>) -> Option<Amounts> {
    let asked = asked.and_then(|capacity| capacity.requests.as_ref());
    if asked.is_none() && !is_shared(device) {
        return Some(Amounts::new());
    }
    let has = |name: &String| device.capacity.as_ref().is_some_and(|all| all.contains_key(name));
    if !asked.into_iter().flatten().all(|(name, _)| has(name)) {
        return None;
    }
    let mut share = Amounts::new();
    for (name, capacity) in device.capacity.iter().flatten() {
        let amount = portion(capacity, asked.and_then(|asked| asked.get(name)).map(read))?;
        if amount > read(&capacity.value) {
            return None;
        }
        share.insert(name.clone(), amount);
    }
    Some(share)
}

/// As much of a capacity as is given to whom asks for so much.
fn portion(capacity: &DeviceCapacity, asked: Option<Quantity>) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(asked) = asked else {
        let usual = policy.and_then(|policy| policy.default.as_ref());
        return Some(read(usual.unwrap_or(&capacity.value)));
    };
    let Some(policy) = policy else { return Some(asked) };
    if let Some(values) = policy.valid_values.as_ref().filter(|values| !values.is_empty()) {
        return values.iter().map(read).filter(|value| *value >= asked).min();
    }
    let Some(range) = &policy.valid_range else { return Some(asked) };
    let mut amount = asked.max(read(&range.min));
    if let Some(step) = range.step.as_ref().map(read).filter(|step| step.milli_value() > 0) {
        let over = amount.minus(read(&range.min)).milli_value().unsigned_abs();
        let step = step.milli_value().unsigned_abs();
        let over = i64::try_from(over.div_ceil(step).saturating_mul(step)).unwrap_or(i64::MAX);
        amount = read(&range.min).plus(Quantity::of_milli(over));
    }
    let fits = range.max.as_ref().is_none_or(|max| amount <= read(max));
    fits.then_some(amount)
}

/// What is left of the counters of pools, by driver, pool, set and counter.
#[derive(Debug, Default)]
pub(super) struct Counters(HashMap<[String; 4], Quantity>);

/// What a device takes of the counters of its pool.
fn uses<'d>(
    (driver, pool): (&'d str, &'d str),
    device: &'d Device,
) -> impl Iterator<Item = ([String; 4], Quantity)> + 'd {
    device.consumes_counters.iter().flatten().flat_map(move |set| {
        set.counters.iter().map(move |(name, counter)| {
            let key = [driver, pool, &set.counter_set, name].map(str::to_owned);
            (key, read(&counter.value))
        })
    })
}

impl Counters {
    /// Reads the counters of a pool, less what devices take that somebody has.
    pub(super) fn add(&mut self, pool: (&str, &str), slices: &[&ResourceSlice], taken: &AllTaken) {
        for set in slices.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            for (name, counter) in &set.counters {
                let key = [pool.0, pool.1, &set.name, name].map(str::to_owned);
                self.0.insert(key, read(&counter.value));
            }
        }
        if self.0.is_empty() {
            return;
        }
        for device in slices.iter().flat_map(|slice| slice.spec.devices.iter().flatten()) {
            let id = (pool.0.to_owned(), pool.1.to_owned(), device.name.clone());
            if taken.any(&id) {
                for (key, amount) in uses(pool, device) {
                    self.0.entry(key).and_modify(|left| *left = left.minus(amount));
                }
            }
        }
    }

    /// Whether there is enough for a device beside those that were `picked`.
    pub(super) fn leave<'a>(
        &self,
        (id, device): (&'a DeviceId, &'a Device),
        picked: impl Iterator<Item = (&'a DeviceId, &'a Device)>,
    ) -> bool {
        if device.consumes_counters.iter().flatten().next().is_none() {
            return true;
        }
        let mut spent: HashMap<[String; 4], Quantity> = HashMap::new();
        let picked = picked.filter(|(other, _)| *other != id);
        for (id, device) in picked.chain([(id, device)]) {
            for (key, amount) in uses((&id.0, &id.1), device) {
                let sum = spent.entry(key).or_insert(Quantity::ZERO);
                *sum = sum.plus(amount);
            }
        }
        uses((&id.0, &id.1), device)
            .all(|(key, _)| self.0.get(&key).is_some_and(|left| spent[&key] <= *left))
    }
}
