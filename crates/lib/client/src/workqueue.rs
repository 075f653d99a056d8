//! A rate-limited work queue. A key is queued at most once, is processed by one worker at a time,
//! and can be requeued after a delay or with exponential backoff.
//!
//! Keys wait in lanes that are served round-robin (see `Lane`), so a burst of new objects or a busy
//! namespace does not delay a user's change.
//!
//! A worker calls `next`, processes the key, calls `retry` or `forget`, and then `done`. A key that
//! is added while it is being processed is requeued by `done`.
//!
//! Upstream: `k8s.io/client-go/util/workqueue`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Clock, Context, jitter};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::metrics::QueueMetrics;

const BASE_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1000);

/// Caps the backoff exponent. `MAX_RETRY_DELAY` is reached by then.
const MAX_BACKOFF_EXPONENT: u32 = 18;

/// Identifies a FIFO lane of the queue. Lanes are served round-robin, so a backlog in one does not
/// delay the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane {
    cause: Cause,
    /// Hash of the namespace.
    namespace_hash: u64,
}

/// Why a key was queued, from the least to the most urgent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// The object existed when the controller started, and most likely needs nothing.
    InitialList,
    #[default]
    Change,
    /// The spec of an existing object changed, so a user is probably waiting for the result.
    SpecChange,
}

impl Lane {
    /// The lane for the objects of an informer's first list. After a restart, new work does not wait
    /// until all of them have been checked.
    pub const INITIAL_LIST: Self = Self { cause: Cause::InitialList, namespace_hash: 0 };

    /// Returns the lane for a namespace.
    #[must_use]
    pub fn new(namespace: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        namespace.hash(&mut hasher);
        Self { cause: Cause::Change, namespace_hash: hasher.finish() }
    }

    /// Returns the separate lane for spec changes in a namespace.
    #[must_use]
    pub fn for_spec_changes(namespace: &str) -> Self {
        Self { cause: Cause::SpecChange, ..Self::new(namespace) }
    }
}

/// A key that is ready to be processed.
#[derive(Debug)]
struct Queued {
    lane: Lane,
    since: Duration,
}

/// A key that is being processed.
#[derive(Debug)]
struct Processing {
    /// The lane to requeue the key in, if it was added in the meantime.
    requeue_lane: Option<Lane>,
    since: Duration,
}

/// The queue's state machine. It has no clock: callers pass the monotonic time.
#[derive(Debug)]
pub struct QueueState<K> {
    /// The keys in each lane. An entry is stale, and skipped, if its key has moved to another lane.
    lanes: BTreeMap<Lane, VecDeque<K>>,
    /// The non-empty lanes in round-robin order.
    active_lanes: VecDeque<Lane>,
    queued: BTreeMap<K, Queued>,
    delayed: BTreeMap<K, Duration>,
    /// The entries of `delayed`, ordered by due time.
    delayed_by_due: BTreeSet<(Duration, K)>,
    processing: BTreeMap<K, Processing>,
    failures: BTreeMap<K, u32>,
    /// The latest time that a caller passed. Only the metrics depend on it.
    now: Duration,
    metrics: Option<QueueMetrics>,
}

impl<K> Default for QueueState<K> {
    fn default() -> Self {
        Self {
            lanes: BTreeMap::new(),
            active_lanes: VecDeque::new(),
            queued: BTreeMap::new(),
            delayed: BTreeMap::new(),
            delayed_by_due: BTreeSet::new(),
            processing: BTreeMap::new(),
            failures: BTreeMap::new(),
            now: Duration::ZERO,
            metrics: None,
        }
    }
}

impl<K: Ord + Clone> QueueState<K> {
    /// Enqueues `key` in the default lane.
    pub fn add(&mut self, key: K) {
        self.add_to(Lane::default(), key);
    }

    /// Enqueues `key` in `lane`. A key that is already queued moves only if `lane` is more urgent.
    pub fn add_to(&mut self, lane: Lane, key: K) {
        if let Some(Processing { requeue_lane, .. }) = self.processing.get_mut(&key) {
            *requeue_lane = Some(requeue_lane.map_or(lane, |current| current.max(lane)));
            return;
        }

        match self.queued.get_mut(&key) {
            Some(current) if current.lane.cause >= lane.cause => return,
            Some(current) => current.lane = lane,
            None => {
                self.queued.insert(key.clone(), Queued { lane, since: self.now });
                if let Some(metrics) = &self.metrics {
                    metrics.adds.inc();
                    metrics.depth.inc();
                }
            }
        }

        let keys = self.lanes.entry(lane).or_default();
        if keys.is_empty() {
            self.active_lanes.push_back(lane);
        }

        keys.push_back(key);
    }

    /// Schedules `key` to be enqueued at `due`, unless it is already scheduled earlier.
    pub fn add_at(&mut self, key: K, due: Duration) {
        if self.delayed.get(&key).is_some_and(|scheduled| *scheduled <= due) {
            return;
        }
        if let Some(scheduled) = self.delayed.insert(key.clone(), due) {
            self.delayed_by_due.remove(&(scheduled, key.clone()));
        }

        self.delayed_by_due.insert((due, key));
    }

    /// Returns the next key that is ready at `now` and marks it as being processed.
    pub fn take(&mut self, now: Duration) -> Option<K> {
        self.now = now;
        while self.next_due().is_some_and(|due| due <= now)
            && let Some((_, key)) = self.delayed_by_due.pop_first()
        {
            self.delayed.remove(&key);
            self.add(key);
        }

        loop {
            let lane = self.active_lanes.pop_front()?;
            let keys = self.lanes.get_mut(&lane)?;
            let key = keys.pop_front()?;

            if keys.is_empty() {
                self.lanes.remove(&lane);
            } else {
                self.active_lanes.push_back(lane);
            }

            if self.queued.get(&key).is_some_and(|queued| queued.lane == lane) {
                let queued = self.queued.remove(&key)?;
                if let Some(metrics) = &self.metrics {
                    metrics.depth.dec();
                    metrics.queue_duration.observe(now.saturating_sub(queued.since).as_secs_f64());
                }

                self.processing.insert(key.clone(), Processing { requeue_lane: None, since: now });
                return Some(key);
            }
        }
    }

    /// Returns when the earliest delayed key is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        self.delayed_by_due.first().map(|(due, _)| *due)
    }

    /// Marks `key` as processed, and requeues it if it was added in the meantime.
    pub fn done(&mut self, key: &K) {
        let Some(Processing { requeue_lane, since }) = self.processing.remove(key) else { return };
        if let Some(metrics) = &self.metrics {
            metrics.work_duration.observe(self.now.saturating_sub(since).as_secs_f64());
        }

        if let Some(lane) = requeue_lane {
            self.add_to(lane, key.clone());
        }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_backoff(&mut self, key: &K) -> Duration {
        if let Some(metrics) = &self.metrics {
            metrics.retries.inc();
        }

        let failures = self.failures.entry(key.clone()).or_insert(0);
        let delay = BASE_RETRY_DELAY * 2_u32.pow((*failures).min(MAX_BACKOFF_EXPONENT));
        *failures += 1;
        delay.min(MAX_RETRY_DELAY)
    }

    /// Resets the backoff of `key`.
    pub fn forget(&mut self, key: &K) {
        self.failures.remove(key);
    }

    /// Returns the number of keys that are ready to be processed.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queued.len()
    }

    /// Returns whether no key is ready to be processed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }
}

/// A work queue that can be shared between tasks. Clones refer to the same queue.
#[derive(Clone, Debug)]
pub struct Queue<K> {
    state: Arc<Mutex<QueueState<K>>>,
    notify: Arc<Notify>,
    clock: Clock,
}

impl<K: Ord + Clone> Queue<K> {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self { state: Arc::default(), notify: Arc::default(), clock }
    }

    /// Creates an empty queue that is shown as `name` in the daemon's `workqueue_*` metrics.
    #[must_use]
    pub fn named(name: &'static str, ctx: &Context) -> Self {
        let queue = Self::new(ctx.clock.clone());
        queue.state.lock().metrics = Some(QueueMetrics::new(&ctx.metrics, name));
        queue
    }

    /// Removes this queue's keys from `workqueue_depth`. Call this when its workers stop.
    pub fn stop_metrics(&self) {
        let mut state = self.state.lock();
        if let Some(metrics) = state.metrics.take() {
            metrics.depth.dec_by(i64::try_from(state.len()).unwrap_or(0));
        }
    }

    /// Locks the state and tells it the time.
    fn state_now(&self) -> MutexGuard<'_, QueueState<K>> {
        let mut state = self.state.lock();
        state.now = self.clock.monotonic();
        state
    }

    /// Enqueues `key` in the default lane.
    pub fn add(&self, key: K) {
        self.state_now().add(key);
        self.notify.notify_one();
    }

    /// Enqueues `key` in `lane`.
    pub fn add_to(&self, lane: Lane, key: K) {
        self.state_now().add_to(lane, key);
        self.notify.notify_one();
    }

    /// Enqueues `key` after `delay`.
    pub fn add_after(&self, key: K, delay: Duration) {
        let due = self.clock.monotonic() + delay;
        self.state.lock().add_at(key, due);
        self.notify.notify_one();
    }

    /// Requeues `key` with exponential backoff. Upstream: `AddRateLimited`.
    pub fn retry(&self, key: &K) {
        let delay = jitter(self.state.lock().next_backoff(key));
        self.add_after(key.clone(), delay);
    }

    /// Resets the backoff of `key` after a success.
    pub fn forget(&self, key: &K) {
        self.state.lock().forget(key);
    }

    /// Marks `key` as processed. Must be called once for every key that `next` returns.
    pub fn done(&self, key: &K) {
        self.state_now().done(key);
        self.notify.notify_one();
    }

    /// Returns the number of keys that are ready to be processed.
    #[must_use]
    pub fn len(&self) -> usize {
        self.state.lock().len()
    }

    /// Returns whether no key is ready to be processed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state.lock().is_empty()
    }

    /// Waits for the next key. This method is cancel safe.
    pub async fn next(&self) -> K {
        loop {
            let now = self.clock.monotonic();
            let (key, due, has_more) = {
                let mut state = self.state.lock();
                let key = state.take(now);
                (key, state.next_due(), !state.is_empty())
            };

            if let Some(key) = key {
                if has_more {
                    self.notify.notify_one(); // Another worker may take the next key.
                }
                return key;
            }

            match due {
                Some(due) => tokio::select! {
                    () = self.notify.notified() => {}
                    () = tokio::time::sleep(due.saturating_sub(now)) => {}
                },
                None => self.notify.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn key_is_deduplicated_and_never_processed_concurrently() {
        let mut queue = QueueState::default();
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.take(SECOND), Some("a"));
        queue.add("a");
        assert_eq!(queue.take(SECOND), None, "still running");
        queue.done(&"a");
        assert_eq!(queue.take(SECOND), Some("a"));
        queue.done(&"a");
        assert_eq!(queue.take(SECOND), None);
    }

    #[test]
    fn metrics_show_depth_waiting_time_and_work_time() {
        let registry = daemon::Metrics::default();
        let metrics = Some(QueueMetrics::new(&registry, "test"));
        let mut queue = QueueState { metrics, now: SECOND, ..QueueState::default() };

        ["a", "a", "b"].into_iter().for_each(|key| queue.add(key));
        assert_eq!(queue.take(3 * SECOND), Some("a"));
        queue.now = 8 * SECOND;
        queue.next_backoff(&"a");
        queue.done(&"a");

        let text = registry.render();
        for (family, value) in [
            ("adds_total", "2"),
            ("depth", "1"),
            ("retries_total", "1"),
            ("queue_duration_seconds_sum", "2.0"),
            ("work_duration_seconds_sum", "5.0"),
        ] {
            let sample = format!("workqueue_{family}{{name=\"test\"}} {value}\n");
            assert!(text.contains(&sample), "{sample} is not in {text}");
        }
    }

    #[test]
    fn delayed_key_uses_earliest_due_time() {
        let mut queue = QueueState::default();
        queue.add_at("a", 5 * SECOND);
        queue.add_at("a", 3 * SECOND);
        queue.add_at("a", 9 * SECOND);
        assert_eq!((queue.take(2 * SECOND), queue.next_due()), (None, Some(3 * SECOND)));
        assert_eq!(queue.take(3 * SECOND), Some("a"));
        assert_eq!(queue.next_due(), None);
    }

    #[test]
    fn backoff_doubles_until_forget() {
        let mut queue = QueueState::<&str>::default();
        let waits: Vec<u128> = (0..4).map(|_| queue.next_backoff(&"a").as_millis()).collect();
        assert_eq!(waits, [5, 10, 20, 40]);
        queue.forget(&"a");
        assert_eq!(queue.next_backoff(&"a").as_millis(), 5);

        for _ in 0..40 {
            queue.next_backoff(&"a");
        }

        assert_eq!(queue.next_backoff(&"a"), MAX_RETRY_DELAY);
    }

    #[test]
    fn burst_does_not_delay_other_lanes() {
        let mut queue = QueueState::default();
        (0..1000).for_each(|n| queue.add_to(Lane::new("busy"), n));
        queue.add_to(Lane::new("quiet"), 2000);
        queue.add_to(Lane::for_spec_changes("busy"), 3000);

        let first: Vec<i32> = (0..4).filter_map(|_| queue.take(SECOND)).collect();
        assert_eq!(first, [0, 2000, 3000, 1]);
        assert_eq!(queue.len(), 998);
    }

    #[test]
    fn changes_do_not_wait_for_the_initial_list() {
        let mut queue = QueueState::default();
        (0..1000).for_each(|n| queue.add_to(Lane::INITIAL_LIST, n));
        queue.add_to(Lane::new("n"), 900);
        queue.add_to(Lane::new("n"), 2000);

        let first: Vec<i32> = (0..4).filter_map(|_| queue.take(SECOND)).collect();
        assert_eq!(first, [0, 900, 1, 2000]);
    }

    #[test]
    fn spec_change_moves_key_to_priority_lane_once() {
        let mut queue = QueueState::default();
        (0..9).for_each(|n| queue.add_to(Lane::new("n"), n));
        queue.add_to(Lane::for_spec_changes("n"), 7);
        queue.add_to(Lane::new("n"), 7);

        let all: Vec<i32> = (0..20).filter_map(|_| queue.take(SECOND)).collect();
        assert_eq!(all, [0, 7, 1, 2, 3, 4, 5, 6, 8]);
        queue.add_to(Lane::new("n"), 7);
        queue.add_to(Lane::for_spec_changes("n"), 7);
        queue.add_to(Lane::new("n"), 6);
        queue.done(&6);
        queue.done(&7);

        assert_eq!(
            (queue.take(SECOND), queue.take(SECOND), queue.take(SECOND)),
            (Some(6), Some(7), None)
        );
    }
}
