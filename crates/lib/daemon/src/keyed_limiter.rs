//! Limits concurrent work per key, such as a namespace, a user or a volume.
//!
//! A caller first waits for one of its key's slots, and only then for a shared one. One key thus
//! has no more places in the shared queue than it may run, and cannot starve the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::metrics::{CounterVec, MetricSet, Metrics};

/// The bounds of a [`KeyedLimiter`].
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// How many permits exist for all keys together.
    pub running: usize,
    /// How many permits one key may hold.
    pub running_per_key: usize,
    /// How many further callers of one key may wait.
    pub waiting_per_key: usize,
    /// How long a caller may wait.
    pub wait: Duration,
}

impl Limits {
    /// Stands for a count that something else bounds.
    pub const UNLIMITED: usize = Semaphore::MAX_PERMITS;

    /// Returns limits that reject nothing, for background work that exists once per API object.
    #[must_use]
    pub const fn queued(running: usize, running_per_key: usize) -> Self {
        Self { running, running_per_key, waiting_per_key: Self::UNLIMITED, wait: Duration::MAX }
    }
}

/// Why a caller got no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// See [`Limits::waiting_per_key`].
    #[error("too many requests are waiting")]
    QueueFull,
    /// See [`Limits::wait`].
    #[error("timed out waiting for other requests to finish")]
    TimedOut,
}

/// The keys that hold or await a permit.
type Keys = Arc<Mutex<HashMap<String, KeyState>>>;

#[derive(Debug)]
struct KeyState {
    slots: Arc<Semaphore>,
    /// The holders and the waiters.
    users: usize,
}

/// Hands out permits by key, in FIFO order.
#[derive(Debug)]
pub struct KeyedLimiter {
    limits: Limits,
    keys: Keys,
    shared_slots: Arc<Semaphore>,
    rejections: Counter,
}

/// Allows work for one key until it is dropped.
#[derive(Debug)]
pub struct Permit {
    // Fields drop in this order, so a key is forgotten only after its slot is free.
    _shared_slot: OwnedSemaphorePermit,
    _key_slot: OwnedSemaphorePermit,
    _user: KeyUser,
}

/// Counts one holder or waiter of a key, even if its future is cancelled.
#[derive(Debug)]
struct KeyUser {
    keys: Keys,
    key: String,
    slots: Arc<Semaphore>,
}

impl Drop for KeyUser {
    fn drop(&mut self) {
        let mut keys = self.keys.lock();
        match keys.get_mut(&self.key) {
            Some(state) if state.users > 1 => state.users -= 1,
            _ => drop(keys.remove(&self.key)),
        }
    }
}

#[derive(Clone)]
struct Rejections(CounterVec<1>);

impl MetricSet for Rejections {
    fn register(registry: &Metrics) -> Self {
        let rejections = CounterVec::default();
        let help = "Requests that a limit per tenant has rejected, by limiter";
        registry.register("ironclad_limiter_rejections", help, rejections.clone());
        Self(rejections)
    }
}

impl KeyedLimiter {
    /// Creates a limiter without a metric.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            keys: Keys::default(),
            shared_slots: Arc::new(Semaphore::new(limits.running)),
            rejections: Counter::default(),
        }
    }

    /// Counts rejections in `ironclad_limiter_rejections_total{limiter="NAME"}`.
    #[must_use]
    pub fn with_metric(self, name: &'static str, metrics: &Metrics) -> Self {
        let Rejections(family) = metrics.get_or_register();
        let rejections = family.get_or_create(&[("limiter", name.into())]).clone();
        Self { rejections, ..self }
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// If the key's queue is full, or the wait is too long.
    pub async fn acquire(&self, key: &str) -> Result<Permit, LimitError> {
        let (user, users) = self.enter(key);

        let result = if users > self.limits.running_per_key + self.limits.waiting_per_key {
            Err(LimitError::QueueFull)
        } else {
            // An exhausted task budget must not pass for a wait.
            let waiting = tokio::task::unconstrained(self.wait_for_slots(user));
            tokio::time::timeout(self.limits.wait, waiting).await.map_err(|_| LimitError::TimedOut)
        };

        if result.is_err() {
            self.rejections.inc();
        }
        result
    }

    /// Registers a caller, and returns how many the key now has.
    fn enter(&self, key: &str) -> (KeyUser, usize) {
        let mut keys = self.keys.lock();
        let state = keys.entry(key.to_owned()).or_insert_with(|| KeyState {
            slots: Arc::new(Semaphore::new(self.limits.running_per_key)),
            users: 0,
        });
        state.users += 1;

        let slots = state.slots.clone();
        (KeyUser { keys: self.keys.clone(), key: key.to_owned(), slots }, state.users)
    }

    async fn wait_for_slots(&self, user: KeyUser) -> Permit {
        const OPEN: &str = "the semaphores are never closed";
        let key_slot = user.slots.clone().acquire_owned().await.expect(OPEN);
        let shared_slot = self.shared_slots.clone().acquire_owned().await.expect(OPEN);
        Permit { _shared_slot: shared_slot, _key_slot: key_slot, _user: user }
    }
}

/// An async mutex per key. Upstream: `k8s.io/utils/keymutex`.
#[derive(Debug)]
pub struct KeyedMutex(KeyedLimiter);

impl Default for KeyedMutex {
    fn default() -> Self {
        Self(KeyedLimiter::new(Limits::queued(Limits::UNLIMITED, 1)))
    }
}

impl KeyedMutex {
    /// Locks `key`.
    pub async fn lock(&self, key: &str) -> Permit {
        self.0.wait_for_slots(self.0.enter(key).0).await
    }

    /// Returns whether a task holds the lock of `key`, or waits for it.
    #[must_use]
    pub fn is_locked(&self, key: &str) -> bool {
        self.0.keys.lock().contains_key(key)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, poll};

    use super::*;

    #[tokio::test]
    async fn only_the_same_key_waits_and_no_key_is_left() {
        let locks = KeyedMutex::default();
        let held = locks.lock("a").await;

        assert!(locks.lock("a").now_or_never().is_none());
        assert!(locks.lock("b").now_or_never().is_some());
        assert!(locks.is_locked("a") && !locks.is_locked("b"));

        drop(held);
        assert!(locks.0.keys.lock().is_empty());
    }

    #[tokio::test]
    async fn busy_key_does_not_starve_another() {
        let limiter = KeyedLimiter::new(Limits::queued(1, 1));
        let held = limiter.acquire("busy").await;

        let mut again = pin!(limiter.acquire("busy"));
        let mut other = pin!(limiter.acquire("other"));
        assert!(poll!(&mut again).is_pending() && poll!(&mut other).is_pending());

        drop(held);
        assert!(poll!(&mut again).is_pending());
        assert!(poll!(&mut other).is_ready());
    }

    #[tokio::test]
    async fn full_queue_and_long_wait_are_rejected_and_counted() {
        let metrics = Metrics::default();
        let wait = Duration::from_millis(10);
        let limits = Limits { running: 2, running_per_key: 1, waiting_per_key: 1, wait };
        let limiter = KeyedLimiter::new(limits).with_metric("test", &metrics);

        let _held = limiter.acquire("a").await.unwrap();
        let mut waiting = pin!(limiter.acquire("a"));
        assert!(poll!(&mut waiting).is_pending());

        assert_eq!(limiter.acquire("a").await.unwrap_err(), LimitError::QueueFull);
        assert!(limiter.acquire("b").await.is_ok());
        assert_eq!(waiting.await.unwrap_err(), LimitError::TimedOut);
        assert!(metrics.render().contains(r#"limiter_rejections_total{limiter="test"} 2"#));
    }
}
