//! Which pods wait, in which order they are tried, and when again. Pure.
//!
//! A pod that fits nowhere waits until something changes that its refusers care for (upstream's queueing hints), and
//! then for its backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::Key;

use crate::plugins::Plugins;

/// A pod that fits nowhere is tried again at the latest after this, should an event have been missed.
const RETRY_ANYWAY: Duration = Duration::from_secs(300);

/// How long a pod waits at least before it is tried again: twice as long each time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The first time.
    pub first: Duration,
    /// The most.
    pub most: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), most: Duration::from_secs(10) }
    }
}

impl Backoff {
    fn after(self, tries: u32) -> Duration {
        let Some(doublings) = tries.checked_sub(1) else { return Duration::ZERO };
        self.first.saturating_mul(1 << doublings.min(20)).min(self.most)
    }
}

/// How a waiting pod ranks: higher priority first, then older.
type Rank = (std::cmp::Reverse<i32>, i64, Key);

#[derive(Debug, Clone)]
struct Waiting {
    rank: Rank,
    tries: u32,
    state: State,
    group: Option<Group>,
}

/// What a pod waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Its turn.
    Ready,
    /// The end of the round that it was taken for.
    Taken,
    /// A time.
    Backoff(Duration),
    /// A change that these care for; or a time.
    Refused(Plugins, Duration),
}

impl State {
    fn due(self) -> Option<Duration> {
        match self {
            Self::Backoff(at) | Self::Refused(_, at) => Some(at),
            Self::Ready | Self::Taken => None,
        }
    }
}

/// A group of pods that are placed together: its namespace and name.
pub type Group = (String, String);

/// The pods without a node.
#[derive(Debug, Default)]
pub struct Queue {
    pods: BTreeMap<Key, Waiting>,
    ready: BTreeSet<Rank>,
    due: BTreeSet<(Duration, Key)>,
    /// Those that were refused, by whom.
    refused: BTreeMap<Plugins, BTreeSet<Key>>,
    groups: BTreeMap<Group, BTreeSet<Key>>,
    /// Whom the changes since the last round began concern: a pod refused in it may have missed one.
    meanwhile: Plugins,
    backoff: Backoff,
}

impl Queue {
    /// Nothing waits.
    #[must_use]
    pub fn new(backoff: Backoff) -> Self {
        Self { backoff, ..Self::default() }
    }

    /// A pod waits (or has changed, which makes it worth another try).
    pub fn add(&mut self, key: &Key, priority: i32, created_s: i64, group: Option<Group>) {
        let rank = (std::cmp::Reverse(priority), created_s, key.clone());
        let tries = self.pods.get(key).map_or(0, |w| w.tries);
        self.remove(key);
        if let Some(group) = &group {
            self.groups.entry(group.clone()).or_default().insert(key.clone());
        }
        self.ready.insert(rank.clone());
        self.pods.insert(key.clone(), Waiting { rank, tries, state: State::Ready, group });
    }

    /// Whether a pod waits, or has not been seen on the node that was found for it.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        self.pods.contains_key(key)
    }

    /// Whether a pod waits, and is not being placed or bound.
    #[must_use]
    pub fn is_idle(&self, key: &Key) -> bool {
        self.pods.get(key).is_some_and(|waiting| waiting.state != State::Taken)
    }

    /// A pod waits no more.
    pub fn remove(&mut self, key: &Key) {
        self.put(key, State::Taken);
        let Some(waiting) = self.pods.remove(key) else { return };
        if let Some(group) = waiting.group
            && let Some(members) = self.groups.get_mut(&group)
        {
            members.remove(key);
            if members.is_empty() {
                self.groups.remove(&group);
            }
        }
    }

    fn put(&mut self, key: &Key, state: State) {
        let Some(waiting) = self.pods.get_mut(key) else { return };
        if waiting.state == State::Ready {
            self.ready.remove(&waiting.rank);
        }
        if let Some(at) = waiting.state.due() {
            self.due.remove(&(at, key.clone()));
        }
        if let State::Refused(by, _) = waiting.state
            && let Some(keys) = self.refused.get_mut(&by)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.refused.remove(&by);
            }
        }
        if state == State::Ready {
            self.ready.insert(waiting.rank.clone());
        }
        if let Some(at) = state.due() {
            self.due.insert((at, key.clone()));
        }
        if let State::Refused(by, _) = state {
            self.refused.entry(by).or_default().insert(key.clone());
        }
        waiting.state = state;
    }

    /// Takes the pods whose turn it is, about `most`: all of a group come together.
    pub fn take(&mut self, now: Duration, most: usize) -> Vec<Key> {
        while let Some((at, key)) = self.due.first().cloned()
            && at <= now
        {
            self.put(&key, State::Ready);
        }
        self.meanwhile = Plugins::default();
        let mut taken = Vec::new();
        while taken.len() < most
            && let Some((_, _, key)) = self.ready.first().cloned()
        {
            let group = self.pods.get(&key).and_then(|w| w.group.as_ref());
            let members = group.and_then(|group| self.groups.get(group)).cloned();
            for key in members.unwrap_or_else(|| BTreeSet::from([key])) {
                self.put(&key, State::Taken);
                taken.push(key);
            }
        }
        taken
    }

    /// A pod was tried in vain at `now`, and these refused it.
    pub fn refuse(&mut self, key: &Key, now: Duration, by: Plugins) {
        if by.meets(self.meanwhile) {
            return self.fail(key, now);
        }
        if let Some(waiting) = self.pods.get_mut(key) {
            waiting.tries += 1;
        }
        self.put(key, State::Refused(by, now + RETRY_ANYWAY));
    }

    /// A pod has a place, and waits for what these care for: volumes, devices, the end of its victims. It has not failed, so no
    /// backoff keeps it once that has come.
    pub fn expect(&mut self, key: &Key, now: Duration, by: Plugins) {
        let Some(waiting) = self.pods.get_mut(key) else { return };
        waiting.tries = 0;
        let has_come = by.meets(self.meanwhile);
        self.put(key, if has_come { State::Ready } else { State::Refused(by, now + RETRY_ANYWAY) });
    }

    /// A pod had a node at `now` and could not be bound.
    pub fn fail(&mut self, key: &Key, now: Duration) {
        let Some(waiting) = self.pods.get_mut(key) else { return };
        waiting.tries += 1;
        let at = now + self.backoff.after(waiting.tries);
        self.put(key, State::Backoff(at));
    }

    /// Something changed that these care for: whom they refused is tried again, once its backoff since that is over.
    pub fn changed(&mut self, whom: Plugins) {
        self.meanwhile = self.meanwhile.and(whom);
        let met = self.refused.iter().filter(|(by, _)| by.meets(whom));
        for key in met.flat_map(|(_, keys)| keys).cloned().collect::<Vec<_>>() {
            let Some(waiting) = self.pods.get(&key) else { continue };
            let refused = waiting.state.due().unwrap_or_default().saturating_sub(RETRY_ANYWAY);
            self.put(&key, State::Backoff(refused + self.backoff.after(waiting.tries)));
        }
    }

    /// When the next pod is due; `None` when nothing waits for a time.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        if self.ready.is_empty() {
            self.due.first().map(|(at, _)| *at)
        } else {
            Some(Duration::ZERO)
        }
    }

    /// How many pods are tried at their turn, wait for a time, and wait for a change.
    #[must_use]
    pub fn lengths(&self) -> (usize, usize, usize) {
        let refused = self.refused.values().map(BTreeSet::len).sum();
        (self.ready.len(), self.due.len() - refused, refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plugins::Plugin;

    const S: Duration = Duration::from_secs(1);
    const FIT: Plugins = Plugins::of(&[Plugin::NodeResourcesFit]);

    fn key(name: &str) -> Key {
        Key::new("ns", name)
    }

    #[test]
    fn priority_goes_before_age() {
        let mut queue = Queue::default();
        queue.add(&key("old"), 0, 1, None);
        queue.add(&key("new"), 0, 2, None);
        queue.add(&key("high"), 100, 3, None);
        assert_eq!(queue.take(S, 2), [key("high"), key("old")]);
        assert_eq!(queue.take(S, 10), [key("new")]);
        assert!(queue.take(S, 10).is_empty());
    }

    #[test]
    fn a_refused_pod_waits_for_a_change_that_matters_and_its_backoff() {
        let mut queue = Queue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.take(S, 10);
        queue.refuse(&key("p"), S, FIT);
        assert!(queue.take(20 * S, 10).is_empty());
        queue.changed(Plugins::of(&[Plugin::TaintToleration]));
        assert!(queue.take(25 * S, 10).is_empty());
        queue.changed(FIT);
        assert_eq!(queue.take(25 * S, 10), [key("p")]);
        queue.refuse(&key("p"), 25 * S, FIT);
        queue.changed(FIT);
        assert!(queue.take(26 * S, 10).is_empty());
        assert_eq!(queue.next_due(), Some(27 * S));
    }

    #[test]
    fn a_pod_that_has_a_place_has_no_backoff() {
        let mut queue = Queue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.take(S, 10);
        queue.expect(&key("p"), S, FIT);
        assert!(queue.take(S, 10).is_empty());
        queue.changed(FIT);
        assert_eq!(queue.take(S, 10), [key("p")]);
    }

    #[test]
    fn a_change_while_a_pod_is_decided_on_is_not_missed() {
        let mut queue = Queue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.take(S, 10);
        queue.changed(FIT);
        queue.refuse(&key("p"), S, FIT);
        assert_eq!(queue.next_due(), Some(2 * S));
    }

    #[test]
    fn a_refused_pod_is_tried_again_some_day() {
        let mut queue = Queue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.take(S, 10);
        queue.refuse(&key("p"), S, FIT);
        assert_eq!(queue.take(301 * S, 10), [key("p")]);
    }

    #[test]
    fn a_group_is_taken_whole() {
        let mut queue = Queue::default();
        let group = Some(("ns".to_owned(), "g".to_owned()));
        queue.add(&key("a"), 0, 1, group.clone());
        queue.add(&key("b"), 0, 2, None);
        queue.add(&key("c"), 0, 3, group);
        assert_eq!(queue.take(S, 1), [key("a"), key("c")]);
        queue.remove(&key("a"));
        queue.remove(&key("c"));
        assert!(queue.groups.is_empty());
    }

    #[test]
    fn a_pod_that_is_gone_is_not_taken() {
        let mut queue = Queue::default();
        queue.add(&key("p"), 0, 1, None);
        queue.refuse(&key("p"), S, FIT);
        queue.remove(&key("p"));
        assert!(queue.take(1000 * S, 10).is_empty());
        assert_eq!(queue.next_due(), None);
    }
}
