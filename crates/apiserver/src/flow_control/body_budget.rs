//! Accounts the memory of request bodies, per priority level and per owner of a flow.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// An owner may hold this many bytes for each free one, so alone it gets two thirds of a level.
const OWNER_BYTES_PER_FREE_BYTE: usize = 2;

/// The start of each body is free, so that a Lease renewal never fails for memory. It costs less
/// than the state of the request itself.
const FREE_BYTES: usize = 4 << 10;

/// The body memory of one priority level.
#[derive(Debug, Default)]
pub(super) struct BodyBudget(Mutex<Usage>);

#[derive(Debug, Default)]
struct Usage {
    limit_bytes: usize,
    used_bytes: usize,
    by_owner: HashMap<u64, usize>,
}

impl BodyBudget {
    pub(super) fn set_limit(&self, bytes: usize) {
        self.0.lock().limit_bytes = bytes;
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.0.lock().used_bytes
    }
}

/// One body's share of a budget, which is returned on drop.
#[derive(Debug)]
pub(super) struct BodyReservation {
    budget: Arc<BodyBudget>,
    owner: u64,
    body_bytes: usize,
}

impl BodyReservation {
    pub(super) fn new(budget: Arc<BodyBudget>, owner: u64) -> Self {
        Self { budget, owner, body_bytes: 0 }
    }

    /// Adds `bytes` to the body. Returns `false` if the level or the owner has too much.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let charge = (self.body_bytes + bytes).saturating_sub(FREE_BYTES) - self.charged_bytes();

        if charge > 0 {
            let mut usage = self.budget.0.lock();
            let free = usage.limit_bytes.saturating_sub(usage.used_bytes + charge);
            let held = usage.by_owner.get(&self.owner).unwrap_or(&0) + charge;
            if held > free * OWNER_BYTES_PER_FREE_BYTE {
                return false;
            }

            usage.used_bytes += charge;
            usage.by_owner.insert(self.owner, held);
        }

        self.body_bytes += bytes;
        true
    }

    fn charged_bytes(&self) -> usize {
        self.body_bytes.saturating_sub(FREE_BYTES)
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        let charged = self.charged_bytes();
        if charged == 0 {
            return;
        }

        let mut usage = self.budget.0.lock();
        usage.used_bytes -= charged;
        let remaining = usage.by_owner.remove(&self.owner).unwrap_or(0).saturating_sub(charged);
        if remaining > 0 {
            usage.by_owner.insert(self.owner, remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owner_cannot_exhaust_a_level() {
        let budget = Arc::new(BodyBudget::default());
        budget.set_limit(30 << 20);
        let reserve = |owner, bytes| {
            let mut reservation = BodyReservation::new(budget.clone(), owner);
            reservation.try_grow(bytes).then_some(reservation)
        };

        let held: Vec<_> = std::iter::from_fn(|| reserve(1, (1 << 20) + FREE_BYTES)).collect();
        assert_eq!(held.len(), 20);
        assert!(reserve(1, FREE_BYTES).is_some());
        assert!(reserve(2, 3 << 20).is_some());

        drop(held);
        assert_eq!(budget.used_bytes(), 0);
        assert!(budget.0.lock().by_owner.is_empty());
    }
}
