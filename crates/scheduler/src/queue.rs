//! The scheduling queue, ordered as by the PrioritySort plugin.
//!
//! An unschedulable pod waits for an event that is relevant to a plugin that rejected it
//! (upstream's queueing hints), and then for its backoff to expire.
//!
//! Upstream: `pkg/scheduler/backend/queue`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use client::Key;

use crate::framework::plugin_names::PluginSet;

/// An unschedulable pod is retried after this long even without an event, in case one was missed.
/// Upstream: `podMaxInUnschedulablePodsDuration`.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);

/// The exponential backoff between scheduling attempts. It doubles with each attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first attempt (`podInitialBackoffSeconds`).
    pub initial: Duration,
    /// The maximum delay (`podMaxBackoffSeconds`).
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { initial: Duration::from_secs(1), max: Duration::from_secs(10) }
    }
}

impl Backoff {
    fn delay_after(self, attempts: u32) -> Duration {
        let Some(doublings) = attempts.checked_sub(1) else { return Duration::ZERO };
        self.initial.saturating_mul(1 << doublings.min(20)).min(self.max)
    }
}

/// The PrioritySort plugin's order: higher priority first, then older.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    priority: std::cmp::Reverse<i32>,
    created_seconds: i64,
    key: Key,
}

/// One attempt to schedule a pod, for the metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attempt {
    /// How often the pod has been popped, including this time.
    pub number: u32,
    /// When the pod was popped this time.
    pub started: Duration,
    /// When the pod was popped for the first time.
    pub first_started: Duration,
}

/// The number of pods in each sub-queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingPods {
    /// The pods that are ready to be scheduled.
    pub active: usize,
    /// The pods that are backing off.
    pub backoff: usize,
    /// The pods that wait for an event.
    pub unschedulable: usize,
}

#[derive(Debug, Clone)]
struct QueuedPod {
    sort_key: SortKey,
    /// The number of failed attempts that the backoff is based on.
    attempts: u32,
    last_attempt: Attempt,
    /// The number of events that the queue had seen when the pod was last popped.
    events_before_pop: u64,
    state: QueueState,
    /// The namespace and name of the pod's group.
    group: Option<Key>,
}

/// The sub-queue that a pod is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    /// Ready to be scheduled.
    Active,
    /// Popped, and being scheduled or bound.
    InFlight,
    /// Backing off until this time.
    Backoff(Duration),
    /// Waiting for an event relevant to these plugins, or at most until this time.
    Unschedulable(PluginSet, Duration),
}

impl QueueState {
    fn due(self) -> Option<Duration> {
        match self {
            Self::Backoff(due_at) | Self::Unschedulable(_, due_at) => Some(due_at),
            Self::Active | Self::InFlight => None,
        }
    }
}

/// The queue of pending pods. Times are readings of the monotonic clock.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    pods: BTreeMap<Key, QueuedPod>,
    active: BTreeSet<SortKey>,
    due: BTreeSet<(Duration, Key)>,
    /// The unschedulable pods, keyed by the plugins that rejected them.
    unschedulable: BTreeMap<PluginSet, BTreeSet<Key>>,
    groups: BTreeMap<Key, BTreeSet<Key>>,
    /// The pods whose binding cycle has not ended. They are not popped, even after an update.
    binding: BTreeSet<Key>,
    event_count: u64,
    /// The number of the last event that affected each set of plugins.
    last_events: BTreeMap<PluginSet, u64>,
    backoff: Backoff,
}

impl SchedulingQueue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(backoff: Backoff) -> Self {
        Self { backoff, ..Self::default() }
    }

    /// Adds a pod to the active queue, or moves it there after an update.
    pub fn add(&mut self, key: &Key, priority: i32, created_seconds: i64, group: Option<Key>) {
        let sort_key =
            SortKey { priority: std::cmp::Reverse(priority), created_seconds, key: key.clone() };
        let attempts = self.pods.get(key).map_or(0, |w| w.attempts);
        let last_attempt = self.last_attempt(key);
        self.remove(key);

        if let Some(group) = &group {
            self.groups.entry(group.clone()).or_default().insert(key.clone());
        }

        self.active.insert(sort_key.clone());
        self.pods.insert(
            key.clone(),
            QueuedPod {
                sort_key,
                attempts,
                last_attempt,
                events_before_pop: self.event_count,
                state: QueueState::Active,
                group,
            },
        );
    }

    /// Returns whether the pod is queued or in flight. A pod stays until the informer shows it as
    /// bound.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.pods.contains_key(key)
    }

    /// Returns whether the pod is queued and not in flight.
    #[must_use]
    pub fn is_idle(&self, key: &Key) -> bool {
        self.pods.get(key).is_some_and(|queued| match queued.state {
            QueueState::InFlight => false,
            QueueState::Active => !self.binding.contains(key),
            QueueState::Backoff(_) | QueueState::Unschedulable(..) => true,
        })
    }

    /// Returns the attempt that began when the pod was last popped.
    #[must_use]
    pub fn last_attempt(&self, key: &Key) -> Attempt {
        self.pods.get(key).map(|queued| queued.last_attempt).unwrap_or_default()
    }

    /// Counts the pods that are not in flight.
    #[must_use]
    pub fn pending_pods(&self) -> PendingPods {
        let unschedulable = self.unschedulable.values().map(BTreeSet::len).sum();
        let backoff = self.due.len().saturating_sub(unschedulable);
        PendingPods { active: self.active.len(), backoff, unschedulable }
    }

    /// Removes a pod from the queue.
    pub fn remove(&mut self, key: &Key) {
        self.set_state(key, QueueState::InFlight);
        let Some(queued) = self.pods.remove(key) else { return };
        if let Some(group) = queued.group
            && let Some(members) = self.groups.get_mut(&group)
        {
            members.remove(key);
            if members.is_empty() {
                self.groups.remove(&group);
            }
        }
    }

    /// Moves a pod to another state and updates the indexes.
    fn set_state(&mut self, key: &Key, state: QueueState) {
        let Some(queued) = self.pods.get_mut(key) else { return };
        if queued.state == QueueState::Active {
            self.active.remove(&queued.sort_key);
        }
        if let Some(due_at) = queued.state.due() {
            self.due.remove(&(due_at, key.clone()));
        }

        if let QueueState::Unschedulable(plugins, _) = queued.state
            && let Some(keys) = self.unschedulable.get_mut(&plugins)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.unschedulable.remove(&plugins);
            }
        }

        if state == QueueState::Active {
            self.active.insert(queued.sort_key.clone());
        }
        if let Some(due_at) = state.due() {
            self.due.insert((due_at, key.clone()));
        }
        if let QueueState::Unschedulable(plugins, _) = state {
            self.unschedulable.entry(plugins).or_default().insert(key.clone());
        }

        queued.state = state;
    }

    /// Pops up to `max_pods` ready pods. A pod group is always popped whole, which may exceed the
    /// limit.
    pub fn pop_batch(&mut self, now: Duration, max_pods: usize) -> Vec<Key> {
        while let Some((due_at, key)) = self.due.first().cloned()
            && due_at <= now
        {
            self.set_state(&key, QueueState::Active);
        }

        let mut popped = Vec::new();
        let mut cursor = None;
        while popped.len() < max_pods
            && let Some(next) = self.next_ready(cursor.as_ref()).cloned()
        {
            let key = next.key.clone();
            cursor = Some(next);
            let group = self.pods.get(&key).and_then(|w| w.group.as_ref());
            let members = group.and_then(|group| self.groups.get(group)).cloned();
            for key in members.unwrap_or_else(|| BTreeSet::from([key])) {
                self.set_state(&key, QueueState::InFlight);
                self.start_attempt(&key, now);
                popped.push(key);
            }
        }

        popped
    }

    /// Returns the first active pod behind `after`, unless it or a member of its group is binding.
    fn next_ready(&self, after: Option<&SortKey>) -> Option<&SortKey> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.active.range::<SortKey, _>((start, Bound::Unbounded)).find(|candidate| {
            let group = self.pods.get(&candidate.key).and_then(|queued| queued.group.as_ref());
            let members = group.and_then(|group| self.groups.get(group));
            !self.binding.contains(&candidate.key)
                && members.is_none_or(|members| members.is_disjoint(&self.binding))
        })
    }

    /// Keeps popped pods from being popped again until [`Self::finish_binding`].
    pub fn start_binding<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>) {
        self.binding.extend(keys.into_iter().cloned());
    }

    /// Records that the binding cycles of these pods have ended.
    pub fn finish_binding(&mut self, keys: &[Key]) {
        for key in keys {
            self.binding.remove(key);
        }
    }

    /// Returns whether a pod was updated, or an event affected `plugins`, since it was popped.
    fn has_missed_event(&self, key: &Key, plugins: PluginSet) -> bool {
        let Some(queued) = self.pods.get(key) else { return false };
        let is_missed = |(affected, number): (&PluginSet, &u64)| {
            *number > queued.events_before_pop && plugins.intersects(*affected)
        };

        (queued.state == QueueState::Active && self.binding.contains(key))
            || self.last_events.iter().any(is_missed)
    }

    fn start_attempt(&mut self, key: &Key, now: Duration) {
        let Some(QueuedPod { last_attempt, events_before_pop, .. }) = self.pods.get_mut(key) else {
            return;
        };
        *events_before_pop = self.event_count;
        if last_attempt.number == 0 {
            last_attempt.first_started = now;
        }

        last_attempt.number = last_attempt.number.saturating_add(1);
        last_attempt.started = now;
    }

    /// Marks a pod as unschedulable after `plugins` rejected it at `now`.
    pub fn add_unschedulable(&mut self, key: &Key, now: Duration, plugins: PluginSet) {
        if self.has_missed_event(key, plugins) {
            return self.add_backoff(key, now);
        }
        if let Some(queued) = self.pods.get_mut(key) {
            queued.attempts += 1;
        }

        self.set_state(key, QueueState::Unschedulable(plugins, now + MAX_UNSCHEDULABLE_DURATION));
    }

    /// Parks a pod that has a node and is waiting for volumes, devices or its victims' termination.
    /// This is not a failure, so no backoff applies once an event for `plugins` arrives.
    pub fn wait_for_event(&mut self, key: &Key, now: Duration, plugins: PluginSet) {
        let Some(queued) = self.pods.get_mut(key) else { return };
        queued.attempts = 0;

        let event_arrived = self.has_missed_event(key, plugins);
        self.set_state(
            key,
            if event_arrived {
                QueueState::Active
            } else {
                QueueState::Unschedulable(plugins, now + MAX_UNSCHEDULABLE_DURATION)
            },
        );
    }

    /// Puts a pod into backoff after a failed attempt at `now`.
    pub fn add_backoff(&mut self, key: &Key, now: Duration) {
        let Some(queued) = self.pods.get_mut(key) else { return };
        queued.attempts += 1;
        let due_at = now + self.backoff.delay_after(queued.attempts);
        self.set_state(key, QueueState::Backoff(due_at));
    }

    /// Moves the pods that any of the `affected` plugins rejected into backoff, measured from the
    /// time of rejection. Upstream: `MoveAllToActiveOrBackoffQueue`.
    pub fn move_on_event(&mut self, affected: PluginSet) {
        self.event_count += 1;
        self.last_events.insert(affected, self.event_count);

        let matching =
            self.unschedulable.iter().filter(|(plugins, _)| plugins.intersects(affected));

        for key in matching.flat_map(|(_, keys)| keys).cloned().collect::<Vec<_>>() {
            let Some(queued) = self.pods.get(&key) else { continue };
            let rejected_at =
                queued.state.due().unwrap_or_default().saturating_sub(MAX_UNSCHEDULABLE_DURATION);

            self.set_state(
                &key,
                QueueState::Backoff(rejected_at + self.backoff.delay_after(queued.attempts)),
            );
        }
    }

    /// Returns when the next pod becomes ready: zero if one is ready now, `None` if no pod is
    /// waiting.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        if self.next_ready(None).is_none() {
            self.due.first().map(|(due_at, _)| *due_at)
        } else {
            Some(Duration::ZERO)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::plugin_names::Plugin;

    #[test]
    fn attempts_and_pending_pods_are_counted_across_updates() {
        let seconds = Duration::from_secs;
        let [a, b, c] = ["a", "b", "c"].map(|name| Key::new("default", name));
        let mut queue = SchedulingQueue::default();
        [&a, &b, &c].into_iter().for_each(|key| queue.add(key, 0, 0, None));

        queue.pop_batch(seconds(5), 2);
        queue.add_unschedulable(&a, seconds(5), PluginSet::from_slice(&[Plugin::VolumeBinding]));
        queue.add_backoff(&b, seconds(100));
        assert_eq!(queue.pending_pods(), PendingPods { active: 1, backoff: 1, unschedulable: 1 });

        queue.add(&a, 0, 0, None);
        queue.pop_batch(seconds(9), 2);
        let expected = Attempt { number: 2, started: seconds(9), first_started: seconds(5) };
        assert_eq!(queue.last_attempt(&a), expected);
    }

    const SECOND: Duration = Duration::from_secs(1);
    const FIT: PluginSet = PluginSet::from_slice(&[Plugin::NodeResourcesFit]);

    fn key(name: &str) -> Key {
        Key::new("ns", name)
    }

    #[test]
    fn pods_are_ordered_by_priority_then_age() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("old"), 0, 1, None);
        queue.add(&key("new"), 0, 2, None);
        queue.add(&key("high"), 100, 3, None);
        assert_eq!(queue.pop_batch(SECOND, 2), [key("high"), key("old")]);
        assert_eq!(queue.pop_batch(SECOND, 10), [key("new")]);
        assert!(queue.pop_batch(SECOND, 10).is_empty());
    }

    #[test]
    fn unschedulable_pod_waits_for_relevant_event_and_backoff() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.pop_batch(SECOND, 10);
        queue.add_unschedulable(&key("p"), SECOND, FIT);
        assert!(queue.pop_batch(20 * SECOND, 10).is_empty());
        queue.move_on_event(PluginSet::from_slice(&[Plugin::TaintToleration]));
        assert!(queue.pop_batch(25 * SECOND, 10).is_empty());
        queue.move_on_event(FIT);
        assert_eq!(queue.pop_batch(25 * SECOND, 10), [key("p")]);
        queue.add_unschedulable(&key("p"), 25 * SECOND, FIT);
        queue.move_on_event(FIT);
        assert!(queue.pop_batch(26 * SECOND, 10).is_empty());
        assert_eq!(queue.next_due(), Some(27 * SECOND));
    }

    #[test]
    fn assumed_pod_is_requeued_without_backoff() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.pop_batch(SECOND, 10);
        queue.wait_for_event(&key("p"), SECOND, FIT);
        assert!(queue.pop_batch(SECOND, 10).is_empty());
        queue.move_on_event(FIT);
        assert_eq!(queue.pop_batch(SECOND, 10), [key("p")]);
    }

    #[test]
    fn event_during_scheduling_cycle_is_not_missed() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.pop_batch(SECOND, 10);
        queue.move_on_event(FIT);
        queue.add_unschedulable(&key("p"), SECOND, FIT);
        assert_eq!(queue.next_due(), Some(2 * SECOND));
    }

    #[test]
    fn unschedulable_pod_is_retried_after_timeout() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.pop_batch(SECOND, 10);
        queue.add_unschedulable(&key("p"), SECOND, FIT);
        assert_eq!(queue.pop_batch(301 * SECOND, 10), [key("p")]);
    }

    #[test]
    fn pod_group_is_popped_together() {
        let mut queue = SchedulingQueue::default();
        let group = Some(key("g"));
        queue.add(&key("a"), 0, 1, group.clone());
        queue.add(&key("b"), 0, 2, None);
        queue.add(&key("c"), 0, 3, group);
        assert_eq!(queue.pop_batch(SECOND, 1), [key("a"), key("c")]);
        queue.remove(&key("a"));
        queue.remove(&key("c"));
        assert!(queue.groups.is_empty());
    }

    #[test]
    fn removed_pod_is_not_popped() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.add_unschedulable(&key("p"), SECOND, FIT);
        queue.remove(&key("p"));
        assert!(queue.pop_batch(1000 * SECOND, 10).is_empty());
        assert_eq!(queue.next_due(), None);
    }

    #[test]
    fn pod_and_its_group_are_not_popped_during_its_binding_cycle() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("a"), 0, 1, Some(key("g")));
        queue.add(&key("p"), 0, 2, None);
        let binding = queue.pop_batch(SECOND, 10);
        queue.start_binding(&binding);

        queue.add(&key("p"), 0, 2, None);
        queue.add(&key("b"), 0, 3, Some(key("g")));
        queue.add(&key("other"), 0, 4, None);
        assert_eq!(queue.pop_batch(SECOND, 10), [key("other")]);
        assert_eq!(queue.next_due(), None);

        queue.finish_binding(&binding);
        assert_eq!(queue.pop_batch(SECOND, 10), [key("p"), key("a"), key("b")]);
    }

    #[test]
    fn event_during_binding_cycle_is_not_missed_after_another_pop() {
        let mut queue = SchedulingQueue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.pop_batch(SECOND, 10);
        queue.move_on_event(FIT);
        queue.pop_batch(SECOND, 10);
        queue.wait_for_event(&key("p"), SECOND, FIT);
        assert_eq!(queue.pop_batch(SECOND, 10), [key("p")]);
    }
}
