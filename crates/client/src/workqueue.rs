//! A keyed work queue: a key waits at most once, is worked on by one worker at a time, and comes
//! back later when asked or, with doubling delays, after failures.
//!
//! Keys wait in lines that take turns ([`Line`]): a burst in one namespace, or of new objects, does not hold up the change
//! that somebody waits for.
//!
//! `add` from anywhere; a worker loops `next().await`, works, then calls `done` (and `retry` or
//! `forget` first). A key added while it is worked on comes again after `done`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Clock, jitter};
use parking_lot::Mutex;
use tokio::sync::Notify;

const RETRY_FIRST: Duration = Duration::from_millis(5);
const RETRY_MOST: Duration = Duration::from_secs(1000);
/// Doublings after which the delay cannot grow any more.
const DOUBLINGS_MAX: u32 = 18;

/// Where a key waits. Lines take turns, so that a thousand keys in one hold up nobody in another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Line {
    /// Somebody changed what he wants of an object that was there: he waits for it.
    asked: bool,
    /// A number for the namespace.
    place: u64,
}

impl Line {
    /// The line of a namespace, or that of changes of what is wanted there.
    #[must_use]
    pub fn of(namespace: &str, asked: bool) -> Self {
        let mut hasher = DefaultHasher::new();
        namespace.hash(&mut hasher);
        Self { asked, place: hasher.finish() }
    }
}

/// The queue without its clock: every call is told the time.
#[derive(Debug)]
pub struct Pending<K> {
    /// What is in each line; a key that has moved to another is passed over.
    lines: BTreeMap<Line, VecDeque<K>>,
    /// The lines that are not empty, the next one first.
    turns: VecDeque<Line>,
    waiting: BTreeMap<K, Line>,
    later: BTreeMap<K, Duration>,
    /// The same, by when they are due.
    agenda: BTreeSet<(Duration, K)>,
    /// Where a key goes that was added while it is worked on.
    running: BTreeMap<K, Option<Line>>,
    failures: BTreeMap<K, u32>,
}

impl<K> Default for Pending<K> {
    fn default() -> Self {
        Self {
            lines: BTreeMap::new(),
            turns: VecDeque::new(),
            waiting: BTreeMap::new(),
            later: BTreeMap::new(),
            agenda: BTreeSet::new(),
            running: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> Pending<K> {
    /// The key needs work now.
    pub fn add(&mut self, key: K) {
        self.add_to(Line::default(), key);
    }

    /// The key needs work now. One that is asked for goes to the line of those, wherever it waits.
    pub fn add_to(&mut self, line: Line, key: K) {
        if let Some(again) = self.running.get_mut(&key) {
            *again = Some(again.map_or(line, |known| known.max(line)));
            return;
        }
        match self.waiting.get_mut(&key) {
            Some(known) if known.asked || !line.asked => return,
            Some(known) => *known = line,
            None => drop(self.waiting.insert(key.clone(), line)),
        }
        let keys = self.lines.entry(line).or_default();
        if keys.is_empty() {
            self.turns.push_back(line);
        }
        keys.push_back(key);
    }

    /// The key needs work at `due`, or earlier when it was promised earlier.
    pub fn add_at(&mut self, key: K, due: Duration) {
        if self.later.get(&key).is_some_and(|promised| *promised <= due) {
            return;
        }
        if let Some(promised) = self.later.insert(key.clone(), due) {
            self.agenda.remove(&(promised, key.clone()));
        }
        self.agenda.insert((due, key));
    }

    /// The next key to work on at `now`.
    pub fn take(&mut self, now: Duration) -> Option<K> {
        while self.next_due().is_some_and(|due| due <= now)
            && let Some((_, key)) = self.agenda.pop_first()
        {
            self.later.remove(&key);
            self.add(key);
        }
        loop {
            let line = self.turns.pop_front()?;
            let keys = self.lines.get_mut(&line)?;
            let key = keys.pop_front()?;
            if keys.is_empty() {
                self.lines.remove(&line);
            } else {
                self.turns.push_back(line);
            }
            if self.waiting.get(&key) == Some(&line) {
                self.waiting.remove(&key);
                self.running.insert(key.clone(), None);
                return Some(key);
            }
        }
    }

    /// When the first delayed key is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        self.agenda.first().map(|(due, _)| *due)
    }

    /// The work on a key has ended.
    pub fn done(&mut self, key: &K) {
        if let Some(Some(line)) = self.running.remove(key) {
            self.add_to(line, key.clone());
        }
    }

    /// The work failed: how long to wait before the next attempt.
    pub fn failed(&mut self, key: &K) -> Duration {
        let failures = self.failures.entry(key.clone()).or_insert(0);
        let delay = RETRY_FIRST * 2_u32.pow((*failures).min(DOUBLINGS_MAX));
        *failures += 1;
        delay.min(RETRY_MOST)
    }

    /// The work succeeded: the next failure waits briefly again.
    pub fn forget(&mut self, key: &K) {
        self.failures.remove(key);
    }

    /// How many keys wait to be worked on now.
    #[must_use]
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether none waits to be worked on now.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// A shared queue. Clones share it.
#[derive(Clone, Debug)]
pub struct Queue<K> {
    pending: Arc<Mutex<Pending<K>>>,
    wake: Arc<Notify>,
    clock: Clock,
}

impl<K: Ord + Clone> Queue<K> {
    /// An empty queue.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self { pending: Arc::default(), wake: Arc::default(), clock }
    }

    /// The key needs work now.
    pub fn add(&self, key: K) {
        self.pending.lock().add(key);
        self.wake.notify_one();
    }

    /// The key needs work now, in its turn among those of `line`.
    pub fn add_to(&self, line: Line, key: K) {
        self.pending.lock().add_to(line, key);
        self.wake.notify_one();
    }

    /// The key needs work after `delay`.
    pub fn add_after(&self, key: K, delay: Duration) {
        let due = self.clock.monotonic() + delay;
        self.pending.lock().add_at(key, due);
        self.wake.notify_one();
    }

    /// The work failed: it comes again after a delay that doubles with each failure.
    pub fn retry(&self, key: &K) {
        let delay = jitter(self.pending.lock().failed(key));
        self.add_after(key.clone(), delay);
    }

    /// The work succeeded.
    pub fn forget(&self, key: &K) {
        self.pending.lock().forget(key);
    }

    /// The work on a key has ended; call it after every [`Queue::next`].
    pub fn done(&self, key: &K) {
        self.pending.lock().done(key);
        self.wake.notify_one();
    }

    /// How many keys wait.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pending.lock().len()
    }

    /// Whether no key waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pending.lock().is_empty()
    }

    /// Waits for the next key. Dropping the future loses no key.
    pub async fn next(&self) -> K {
        loop {
            let now = self.clock.monotonic();
            let (key, due, more) = {
                let mut pending = self.pending.lock();
                let key = pending.take(now);
                (key, pending.next_due(), !pending.is_empty())
            };
            if let Some(key) = key {
                if more {
                    self.wake.notify_one(); // another worker may take the next one
                }
                return key;
            }
            match due {
                Some(due) => tokio::select! {
                    () = self.wake.notified() => {}
                    () = tokio::time::sleep(due.saturating_sub(now)) => {}
                },
                None => self.wake.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn a_key_waits_once_and_is_not_worked_on_twice_at_a_time() {
        let mut q = Pending::default();
        q.add("a");
        q.add("a");
        assert_eq!(q.take(S), Some("a"));
        q.add("a");
        assert_eq!(q.take(S), None, "still running");
        q.done(&"a");
        assert_eq!(q.take(S), Some("a"));
        q.done(&"a");
        assert_eq!(q.take(S), None);
    }

    #[test]
    fn the_earliest_promise_counts() {
        let mut q = Pending::default();
        q.add_at("a", 5 * S);
        q.add_at("a", 3 * S);
        q.add_at("a", 9 * S);
        assert_eq!((q.take(2 * S), q.next_due()), (None, Some(3 * S)));
        assert_eq!(q.take(3 * S), Some("a"));
        assert_eq!(q.next_due(), None);
    }

    #[test]
    fn failures_wait_longer_until_forgotten() {
        let mut q = Pending::<&str>::default();
        let waits: Vec<u128> = (0..4).map(|_| q.failed(&"a").as_millis()).collect();
        assert_eq!(waits, [5, 10, 20, 40]);
        q.forget(&"a");
        assert_eq!(q.failed(&"a").as_millis(), 5);
        for _ in 0..40 {
            q.failed(&"a");
        }
        assert_eq!(q.failed(&"a"), RETRY_MOST);
    }

    #[test]
    fn a_burst_holds_up_neither_a_change_nor_another_namespace() {
        let mut q = Pending::default();
        (0..1000).for_each(|n| q.add_to(Line::of("busy", false), n));
        q.add_to(Line::of("quiet", false), 2000);
        q.add_to(Line::of("busy", true), 3000);
        let first: Vec<i32> = (0..4).filter_map(|_| q.take(S)).collect();
        assert_eq!(first, [0, 2000, 3000, 1]);
        assert_eq!(q.len(), 998);
    }

    #[test]
    fn a_key_that_is_asked_for_leaves_its_line_and_is_taken_once() {
        let mut q = Pending::default();
        (0..9).for_each(|n| q.add_to(Line::of("n", false), n));
        q.add_to(Line::of("n", true), 7);
        q.add_to(Line::of("n", false), 7);
        let all: Vec<i32> = (0..20).filter_map(|_| q.take(S)).collect();
        assert_eq!(all, [0, 7, 1, 2, 3, 4, 5, 6, 8]);
        q.add_to(Line::of("n", false), 7);
        q.add_to(Line::of("n", true), 7);
        q.add_to(Line::of("n", false), 6);
        q.done(&6);
        q.done(&7);
        assert_eq!((q.take(S), q.take(S), q.take(S)), (Some(6), Some(7), None));
    }
}
