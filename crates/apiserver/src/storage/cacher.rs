//! The watch cache: every object in memory as bytes, and the recent changes of every resource.
//!
//! One watch on the store over the whole registry fills it, so there is one line of revisions. Readers
//! wait until the cache has reached the revision they need. A watcher holds no queue: it remembers a
//! revision and reads on from there, and one that falls behind the recent changes is told so.

pub(crate) mod entry;
pub(crate) mod reflector;
pub(crate) mod watcher_index;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use compact_str::CompactString;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::cacher::entry::Entry;
use super::cacher::watcher_index::{Alarm, Interest, Sleepers, node_names};
use super::keys;

/// Recent changes kept per resource, for watches that start or go on in the past.
const LOG_EVENTS_MAX: usize = 8192;
/// Fewer where the states that they replaced are more than this.
const LOG_BYTES_MAX: usize = 64 << 20;
/// How long a read waits for the cache to catch up with the store.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Objects with their keys, in key order.
pub(crate) type Found = Vec<(CompactString, Arc<Entry>)>;
/// The name of a node, and the key of an object that names it.
type Placed = (CompactString, CompactString);

fn placed(key: &str, entry: &Entry) -> impl Iterator<Item = Placed> {
    node_names(&entry.bytes).map(move |node| (CompactString::from(node), CompactString::from(key)))
}

/// A change of one object.
#[derive(Debug)]
pub(crate) struct Change {
    /// The store's revision of the change.
    pub(crate) revision: i64,
    /// `namespace/name`, or `name`.
    pub(crate) key: CompactString,
    /// The object after the change; for a deletion its last state under the deletion's revision.
    pub(crate) entry: Arc<Entry>,
    /// The object before the change, if it was there.
    pub(crate) before: Option<Arc<Entry>>,
    /// Whether the object is gone.
    pub(crate) deleted: bool,
}

impl Change {
    fn replaced_bytes(&self) -> usize {
        self.before.as_ref().map_or(0, |before| before.bytes.len())
    }
}

/// The objects and recent changes of one resource.
#[derive(Debug)]
pub(crate) struct Shelf {
    state: RwLock<State>,
    reached: watch::Sender<i64>,
    sleepers: Mutex<Sleepers>,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<CompactString, Arc<Entry>>,
    /// Made when it is first asked for, which for most resources is never.
    by_node: OnceLock<BTreeSet<Placed>>,
    log: VecDeque<Arc<Change>>,
    log_bytes: usize,
    /// Watches may start at or after this revision.
    log_since: i64,
    /// The revision of the last change of this resource.
    changed: i64,
}

impl State {
    /// Puts an object in its place, or takes it away.
    fn apply(
        &mut self,
        revision: i64,
        key: &str,
        entry: Option<Arc<Entry>>,
    ) -> Option<Arc<Change>> {
        let change = match entry {
            Some(entry) => {
                let before = self.objects.insert(key.into(), entry.clone());
                Change { revision, key: key.into(), entry, before, deleted: false }
            }
            None => {
                let before = self.objects.remove(key)?;
                let entry = before.at(revision);
                Change { revision, key: key.into(), entry, before: Some(before), deleted: true }
            }
        };
        if let Some(by_node) = self.by_node.get_mut() {
            for old in change.before.iter().flat_map(|before| placed(key, before)) {
                by_node.remove(&old);
            }
            if !change.deleted {
                by_node.extend(placed(key, &change.entry));
            }
        }
        self.log_bytes += change.replaced_bytes();
        self.log.push_back(Arc::new(change));
        self.changed = revision;
        while (self.log.len() > LOG_EVENTS_MAX || self.log_bytes > LOG_BYTES_MAX)
            && let Some(oldest) = self.log.pop_front()
        {
            self.log_bytes -= oldest.replaced_bytes();
            self.log_since = oldest.revision;
        }
        self.log.back().cloned()
    }
}

/// What a watcher reads next.
#[derive(Debug)]
pub(crate) enum Next {
    /// Changes after the revision asked for, oldest first; perhaps none yet.
    Changes(Vec<Arc<Change>>),
    /// The changes asked for are no longer kept.
    Gone,
}

impl Shelf {
    fn new(since: i64) -> Self {
        let state = State { log_since: since, ..State::default() };
        Self {
            state: RwLock::new(state),
            reached: watch::Sender::new(0),
            sleepers: Mutex::default(),
        }
    }

    /// One object by `namespace/name` or `name`.
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.state.read().objects.get(key).cloned()
    }

    /// All objects whose key begins with `prefix`, behind `after`, in key order.
    pub(crate) fn list(&self, prefix: &str, after: &str) -> Found {
        self.snapshot(prefix, after).0
    }

    /// The same, with the revision of the last change that it shows.
    pub(crate) fn snapshot(&self, prefix: &str, after: &str) -> (Found, i64) {
        let state = self.state.read();
        let from = if after.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let found = state
            .objects
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, entry)| (key.clone(), entry.clone()))
            .collect();
        (found, state.changed)
    }

    /// At `most` so many of them as they were at `revision` (or are, if that is yet to come), the revision that they show, and
    /// how many more there were. None if the changes since then are no longer kept.
    pub(crate) fn page(
        &self,
        prefix: &str,
        after: &str,
        revision: i64,
        most: usize,
    ) -> Option<(Found, i64, i64)> {
        let state = self.state.read();
        let present = revision >= state.changed;
        if !present && revision < state.log_since {
            return None;
        }
        let from = if after.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let mut unchanged = state
            .objects
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(_, entry)| present || entry.revision <= revision)
            .fuse();
        let mut found: Vec<_> = unchanged.by_ref().take(most).collect();
        // Any other is what the first later change of its key has replaced.
        for change in state.log.iter().rev().take_while(|change| change.revision > revision) {
            if let Some(before) = &change.before
                && before.revision <= revision
                && change.key.starts_with(prefix)
                && change.key.as_str() > after
            {
                found.push((&change.key, before));
            }
        }
        if !present {
            found.sort_by_key(|&(key, _)| key);
        }
        let more = unchanged.count() + found.len().saturating_sub(most);
        let found: Found =
            found.into_iter().take(most).map(|(key, entry)| (key.clone(), entry.clone())).collect();
        Some((found, revision.min(state.changed), i64::try_from(more).unwrap_or(i64::MAX)))
    }

    /// The objects of a scope (see [`Interest::Scope`]), with the revision of the last change that they show.
    pub(crate) fn within(&self, scope: &str) -> (Found, i64) {
        if scope.is_empty() || scope.ends_with('/') {
            return self.snapshot(scope, "");
        }
        let state = self.state.read();
        let found = state.objects.get(scope).map(|entry| (scope.into(), entry.clone()));
        (found.into_iter().collect(), state.changed)
    }

    /// The same, of those that have this `nodeName` anywhere: the caller has to see that it is the one in the spec.
    pub(crate) fn on_node(&self, node: &str, scope: &str) -> (Found, i64) {
        let state = self.state.read();
        let by_node = state.by_node.get_or_init(|| {
            state.objects.iter().flat_map(|(key, entry)| placed(key, entry)).collect()
        });
        let first: Placed = (node.into(), scope.into());
        let many = scope.is_empty() || scope.ends_with('/');
        let found: Found = by_node
            .range(first..)
            .take_while(|(name, key)| name.as_str() == node && key.starts_with(scope))
            .filter(|(_, key)| many || key.as_str() == scope)
            .filter_map(|(_, key)| Some((key.clone(), state.objects.get(key)?.clone())))
            .collect();
        (found, state.changed)
    }

    /// How many objects there are.
    pub(crate) fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    /// The revision of the last change.
    pub(crate) fn changed(&self) -> i64 {
        self.state.read().changed
    }

    /// At most `most` changes after `revision`, never splitting the changes of one revision.
    pub(crate) fn after(&self, revision: i64, most: usize) -> Next {
        let state = self.state.read();
        if revision < state.log_since {
            return Next::Gone;
        }
        if revision >= state.changed {
            return Next::Changes(Vec::new());
        }
        let start = state.log.partition_point(|change| change.revision <= revision);
        let mut end = (start + most).min(state.log.len());
        while end > start
            && end < state.log.len()
            && state.log[end].revision == state.log[end - 1].revision
        {
            end += 1;
        }
        Next::Changes(state.log.range(start..end).cloned().collect())
    }

    /// Sets an alarm for a watcher that has seen all up to `revision`; none if there is more to see already.
    pub(crate) fn sleep(&self, revision: i64, interest: &Interest) -> Option<Alarm> {
        let state = self.state.read();
        (state.changed <= revision).then(|| self.sleepers.lock().add(interest))
    }

    /// Tells of changes: the receiver's value is the revision of the last one.
    pub(crate) fn follow(&self) -> watch::Receiver<i64> {
        self.reached.subscribe()
    }

    /// Applies changes, given with their keys.
    ///
    /// All those of one revision have to come together: a watcher that saw only some of them would read on behind it.
    fn apply(&self, changes: &[(&str, &str, &Raw)]) {
        let entry = |raw: &Raw| raw.value.as_ref().map(|value| Entry::new(value, raw.revision));
        let entries: Vec<Option<Arc<Entry>>> = changes.iter().map(|(.., raw)| entry(raw)).collect();
        let mut state = self.state.write();
        let mut applied = Vec::with_capacity(changes.len());
        for ((_, key, raw), entry) in changes.iter().zip(entries) {
            applied.extend(state.apply(raw.revision, key, entry));
        }
        drop(state);
        let mut sleepers = self.sleepers.lock();
        applied.iter().for_each(|change| sleepers.wake(change));
    }

    /// Starts over: watches from before `revision` are gone.
    fn reset(&self, revision: i64, objects: BTreeMap<CompactString, Arc<Entry>>) {
        let mut state = self.state.write();
        *state = State { objects, log_since: revision, changed: revision, ..State::default() };
        *self.sleepers.lock() = Sleepers::default();
    }
}

/// A change as the store reports it.
#[derive(Debug)]
pub(crate) struct Raw {
    pub(crate) revision: i64,
    pub(crate) key: bytes::Bytes,
    /// `None` for a deletion.
    pub(crate) value: Option<bytes::Bytes>,
}

/// All shelves, and how far they have come.
#[derive(Debug)]
pub(crate) struct Cache {
    shelves: RwLock<HashMap<String, Arc<Shelf>>>,
    /// The built-in prefixes that have two parts.
    known: Vec<String>,
    revision: watch::Sender<i64>,
    /// Told when some reader waits for a revision that the cache has not reached.
    pub(crate) lagging: tokio::sync::Notify,
}

impl Cache {
    /// An empty cache with a shelf for each of the built-in storage prefixes.
    pub(crate) fn new(prefixes: impl IntoIterator<Item = String>) -> Self {
        let mut known: Vec<String> = prefixes.into_iter().collect();
        let shelves = known.iter().map(|p| (p.clone(), Arc::new(Shelf::new(0)))).collect();
        known.retain(|prefix| prefix.contains('/'));
        Self {
            shelves: RwLock::new(shelves),
            known,
            revision: watch::Sender::new(0),
            lagging: tokio::sync::Notify::new(),
        }
    }

    /// The shelf of a storage prefix, such as `pods` or `example.com/widgets`.
    pub(crate) fn shelf(&self, prefix: &str) -> Arc<Shelf> {
        if let Some(shelf) = self.shelves.read().get(prefix) {
            return shelf.clone();
        }
        let since = *self.revision.borrow();
        let mut shelves = self.shelves.write();
        shelves.entry(prefix.to_owned()).or_insert_with(|| Arc::new(Shelf::new(since))).clone()
    }

    /// The revision that every shelf has reached.
    pub(crate) fn revision(&self) -> i64 {
        *self.revision.borrow()
    }

    /// Waits until the cache has reached `revision`; false if it did not in time.
    pub(crate) async fn wait(&self, revision: i64) -> bool {
        if self.revision() >= revision {
            return true;
        }
        self.lagging.notify_one();
        let mut reached = self.revision.subscribe();
        let wait = reached.wait_for(|at| *at >= revision);
        matches!(tokio::time::timeout(WAIT_MAX, wait).await, Ok(Ok(_)))
    }

    /// Takes over the whole registry as read at `revision`, by whole keys.
    pub(crate) fn load(&self, revision: i64, items: Vec<(Vec<u8>, Arc<Entry>)>) {
        let mut by_shelf: HashMap<String, BTreeMap<CompactString, Arc<Entry>>> = HashMap::new();
        for (key, entry) in items {
            if let Some((prefix, key)) = std::str::from_utf8(&key).ok().and_then(|k| self.place(k))
            {
                by_shelf.entry(prefix.to_owned()).or_default().insert(key.into(), entry);
            }
        }
        for prefix in by_shelf.keys() {
            self.shelf(prefix);
        }
        for (prefix, shelf) in self.shelves.read().iter() {
            shelf.reset(revision, by_shelf.remove(prefix).unwrap_or_default());
        }
        self.reached(revision);
        for shelf in self.shelves.read().values() {
            shelf.reached.send_replace(revision);
        }
    }

    /// Applies what the store reports, all of it up to and including `revision`.
    pub(crate) fn apply(&self, changes: &[Raw], revision: i64) {
        let placed = changes.iter().filter_map(|raw| {
            let (prefix, key) = self.place(std::str::from_utf8(&raw.key).ok()?)?;
            Some((prefix, key, raw))
        });
        let mut placed: Vec<(&str, &str, &Raw)> = placed.collect();
        // A shelf is locked once, and its watchers are woken once.
        placed.sort_by_key(|(prefix, ..)| *prefix);
        let mut touched: Vec<(Arc<Shelf>, i64)> = Vec::new();
        for of_shelf in placed.chunk_by(|a, b| a.0 == b.0) {
            let (prefix, _, last) = of_shelf[of_shelf.len() - 1];
            let shelf = self.shelf(prefix);
            shelf.apply(of_shelf);
            touched.push((shelf, last.revision));
        }
        // Only after the alarms: a watcher that still sleeps may make a bookmark of this revision.
        self.reached(revision);
        for (shelf, at) in touched {
            shelf.reached.send_replace(at);
        }
    }

    fn reached(&self, revision: i64) {
        self.revision.send_if_modified(|at| {
            let later = revision > *at;
            *at = (*at).max(revision);
            later
        });
    }

    /// The storage prefix and the object's own key within a whole key of the store.
    fn place<'k>(&self, key: &'k str) -> Option<(&'k str, &'k str)> {
        let rest = key.strip_prefix(keys::ROOT)?;
        let first = rest.find('/')?;
        let second = rest[first + 1..].find('/').map(|at| first + 1 + at);
        if let Some(second) = second {
            let two = &rest[..second];
            // Custom resources lie under their group, which has a dot, and their plural.
            if self.known.iter().any(|k| k == two) || rest[..first].contains('.') {
                return Some((two, &rest[second + 1..]));
            }
        }
        Some((&rest[..first], &rest[first + 1..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(revision: i64, key: &str, value: Option<&str>) -> Raw {
        let value = value.map(|v| bytes::Bytes::copy_from_slice(v.as_bytes()));
        Raw { revision, key: bytes::Bytes::copy_from_slice(key.as_bytes()), value }
    }

    fn cache() -> Cache {
        Cache::new(["pods".to_owned(), "services/specs".to_owned()])
    }

    #[test]
    fn changes_are_read_from_any_revision_still_kept() {
        let cache = cache();
        cache.load(5, Vec::new());
        cache.apply(&[raw(6, "/registry/pods/ns/a", Some(r#"{"metadata":{}}"#))], 6);
        cache.apply(&[raw(8, "/registry/pods/ns/a", None)], 8);
        let shelf = cache.shelf("pods");
        let Next::Changes(all) = shelf.after(5, 10) else { panic!("gone") };
        assert_eq!(
            all.iter().map(|c| (c.revision, c.deleted)).collect::<Vec<_>>(),
            [(6, false), (8, true)]
        );
        assert!(std::str::from_utf8(&all[1].entry.bytes).unwrap().contains("\"8\""));
        assert!(matches!(shelf.after(4, 10), Next::Gone));
        assert_eq!(cache.revision(), 8);
    }

    #[test]
    fn the_changes_of_one_revision_are_never_split() {
        let cache = cache();
        cache.load(1, Vec::new());
        let same: Vec<Raw> = (0..3)
            .map(|i| raw(2, &format!("/registry/pods/ns/{i}"), Some(r#"{"metadata":{}}"#)))
            .collect();
        cache.apply(&same, 2);
        let Next::Changes(first) = cache.shelf("pods").after(1, 1) else { panic!("gone") };
        assert_eq!(first.len(), 3);
    }

    #[test]
    fn keys_are_placed_by_the_longest_known_prefix() {
        let cache = cache();
        assert_eq!(cache.place("/registry/pods/ns/a"), Some(("pods", "ns/a")));
        assert_eq!(cache.place("/registry/services/specs/ns/a"), Some(("services/specs", "ns/a")));
        assert_eq!(cache.place("/registry/ex.com/widgets/ns/a"), Some(("ex.com/widgets", "ns/a")));
        assert_eq!(cache.place("/elsewhere/pods/a"), None);
    }

    #[test]
    fn a_change_wakes_only_those_whom_it_may_concern() {
        let cache = cache();
        let shelf = cache.shelf("pods");
        let scopes = ["", "ns/", "ns/b", "n/", "ns/c"].map(|scope| Interest::Scope(scope.into()));
        let nodes = ["n1", "n"].map(|node| Interest::Node(node.into()));
        let mut alarms: Vec<_> =
            scopes.iter().chain(&nodes).flat_map(|i| shelf.sleep(0, i)).collect();
        let bound = r#"{"metadata":{},"spec":{"nodeName":"n1"}}"#;
        let put = |at, key, pod| raw(at, &format!("/registry/pods/{key}"), Some(pod));
        cache.apply(&[put(1, "x/a", "{}"), put(2, "ns/a", "{}"), put(3, "ns/b", bound)], 3);
        let rung: Vec<_> = alarms.iter_mut().map(|alarm| alarm.try_recv().unwrap_or(0)).collect();
        assert_eq!(rung, [1, 2, 3, 0, 0, 3, 0]);
        assert!(shelf.sleep(2, &nodes[1]).is_none());
        cache.load(9, Vec::new());
        assert_eq!(alarms[6].try_recv(), Err(tokio::sync::oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn of_large_objects_fewer_changes_are_kept() {
        let cache = cache();
        let large = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(LOG_BYTES_MAX / 64));
        (1..=100).for_each(|at| cache.apply(&[raw(at, "/registry/pods/ns/a", Some(&large))], at));
        assert!(matches!(cache.shelf("pods").after(30, 1), Next::Gone));
        assert!(matches!(cache.shelf("pods").after(40, 1), Next::Changes(_)));
    }

    #[test]
    fn a_page_shows_objects_as_they_were_at_its_revision() {
        let cache = cache();
        cache.load(1, Vec::new());
        let steps = "+n/a +n/b +n/c +n/d +o/a -n/a +n/c +n/c +n/bb +n/a -o/a -n/d";
        for (at, step) in (2_i64..).zip(steps.split(' ')) {
            let value = step.starts_with('+').then_some(r#"{"metadata":{}}"#);
            cache.apply(&[raw(at, &format!("/registry/pods/{}", &step[1..]), value)], at);
        }
        let shelf = cache.shelf("pods");
        for (after, revision, most, wanted) in [
            ("", 6, 9, ("n/a@2 n/b@3 n/c@4 n/d@5", 6, 0)),
            ("", 6, 1, ("n/a@2", 6, 3)),
            ("n/a", 6, 2, ("n/b@3 n/c@4", 6, 1)),
            ("", 8, 9, ("n/b@3 n/c@8 n/d@5", 8, 0)),
            ("", i64::MAX, 3, ("n/a@11 n/b@3 n/bb@10", 13, 1)),
        ] {
            let (found, at, more) = shelf.page("n/", after, revision, most).unwrap();
            let found: Vec<_> =
                found.iter().map(|(key, e)| format!("{key}@{}", e.revision)).collect();
            assert_eq!((found.join(" ").as_str(), at, more), wanted);
        }
        assert!(shelf.page("n/", "", 0, 9).is_none());
    }
}
