//! The indexed object store behind an informer. It has no locks and does no I/O.
//!
//! The store is type-erased: about seventy informers exist in total, and monomorphizing it for each
//! would account for a tenth of the binary.
//!
//! Upstream: `Indexer` in `k8s.io/client-go/tools/cache`.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use apimachinery::compressed_json::{CompressedJson, Compressor};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use prometheus_client::metrics::counter::Counter;
use slab::Slab;

use crate::client::{Key, Object};

/// Number of newly parsed objects (or 1/32 of the store, if larger) that triggers an early
/// eviction. This bounds bursts, because the allocator is slow to return memory.
const MAX_NEWLY_PARSED: usize = 256;

/// Number of objects that index queries may leave parsed between two evictions. It is higher,
/// because a controller rereads all pods of a workload for each change. A parsed pod takes 6 KiB.
const MAX_PARSED_BY_QUERIES: usize = 8192;

/// A cached object of any kind.
pub trait CachedObject: Any + Send + Sync {
    /// Returns its metadata, which has at least the namespace and the name.
    fn meta(&self) -> &ObjectMeta;
}

impl<T: Object> CachedObject for T {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }
}

type DecodeResult = serde_json::Result<Arc<dyn CachedObject>>;

/// Decodes an object from its JSON, its revision and its table cells.
pub(crate) type DecodeFn = Box<dyn Fn(&[u8], i64, &[String]) -> DecodeResult + Send + Sync>;

/// Returns the values under which an object is indexed.
pub(crate) type IndexFn = Box<dyn Fn(&dyn CachedObject) -> Vec<String> + Send + Sync>;

/// The position of an object in `Store::entries`. With it, a query compares no keys.
type Slot = usize;

struct Index {
    name: &'static str,
    index_fn: IndexFn,
    keys: BTreeMap<String, BTreeMap<Arc<Key>, Slot>>,
}

impl Index {
    /// Moves `key` from the index values of `old` to those of `new`.
    fn update(
        &mut self,
        key: &Arc<Key>,
        slot: Slot,
        old: Option<&dyn CachedObject>,
        new: Option<&dyn CachedObject>,
    ) {
        let [old, new] = [old, new].map(|object| object.map(&self.index_fn).unwrap_or_default());
        if old == new {
            return;
        }

        for value in old {
            let Some(keys) = self.keys.get_mut(&value) else { continue };
            keys.remove(key);
            if keys.is_empty() {
                self.keys.remove(&value);
            }
        }

        for value in new {
            self.keys.entry(value).or_default().insert(key.clone(), slot);
        }
    }
}

/// Identifies one state of an object. The revision alone does not, because a store that was restored
/// from a file copy assigns the same revisions to other writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Version {
    revision: i64,
    json_hash: u64,
}

impl Version {
    pub(crate) fn new(revision: i64, json: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(json);
        Self { revision, json_hash: hasher.finish() }
    }
}

/// One stored object. The parsed form is about forty times larger than the compressed JSON, so it
/// can be evicted if the JSON is kept.
struct StoreEntry {
    parsed: OnceLock<Arc<dyn CachedObject>>,
    compressed: Option<Box<CompressedJson>>,
    version: Version,
    /// Whether the object was read since the last `Store::evict_parsed`.
    recently_read: AtomicBool,
}

/// The change that a watch event made to one object.
pub(crate) struct StoreChange {
    pub(crate) key: Arc<Key>,
    pub(crate) old: Option<Arc<dyn CachedObject>>,
    pub(crate) new: Option<Arc<dyn CachedObject>>,
}

pub(crate) struct Store {
    /// Keys are shared with the indexes.
    slots: BTreeMap<Arc<Key>, Slot>,
    entries: Slab<StoreEntry>,
    decode: DecodeFn,
    pub(crate) decodes: Counter,
    compressor: Compressor,
    indexes: Vec<Index>,
    revision: i64,
    synced: bool,
    /// Whether a list has failed on an undecodable object since the last complete one.
    pub(crate) is_list_failing: bool,
    /// The objects whose latest version is known to be unreadable.
    undecodable: BTreeSet<Key>,
    /// Number of evictable objects parsed since the last `Store::evict_parsed`.
    newly_parsed: AtomicUsize,
    /// The keys seen since a relist began. All other objects are removed when it ends.
    relist: Option<BTreeSet<Arc<Key>>>,
}

impl Store {
    pub(crate) fn new(indexes: Vec<(&'static str, IndexFn)>, decode: DecodeFn) -> Self {
        let index = |(name, index_fn)| Index { name, index_fn, keys: BTreeMap::new() };
        Self {
            slots: BTreeMap::new(),
            entries: Slab::new(),
            decode,
            decodes: Counter::default(),
            compressor: Compressor::default(),
            indexes: indexes.into_iter().map(index).collect(),
            revision: 0,
            synced: false,
            is_list_failing: false,
            undecodable: BTreeSet::new(),
            newly_parsed: 0.into(),
            relist: None,
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn has_synced(&self) -> bool {
        self.synced
    }

    /// Decodes an object into the type of this store.
    pub(crate) fn decode(&self, json: &[u8], revision: i64, cells: &[String]) -> DecodeResult {
        self.decodes.inc();
        (self.decode)(json, revision, cells)
    }

    /// Returns whether an object is missing or stale, because the server or `decode` cannot read it.
    pub(crate) fn has_undecodable(&self) -> bool {
        self.is_list_failing || !self.undecodable.is_empty()
    }

    /// Returns one object. Once too many objects are parsed, results are no longer retained, so a
    /// full scan uses little memory.
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<dyn CachedObject>> {
        let entry = &self.entries[*self.slots.get(key)?];
        Some(if self.has_too_many_parsed() {
            self.peek(entry)
        } else {
            self.parse_and_retain(entry)
        })
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn CachedObject>> {
        self.slots.values().map(|slot| self.parse_and_retain(&self.entries[*slot])).collect()
    }

    /// Returns the object and keeps it parsed until it is evicted, unless too many are parsed.
    fn parse_and_retain(&self, entry: &StoreEntry) -> Arc<dyn CachedObject> {
        entry.recently_read.store(true, Ordering::Relaxed);
        if self.newly_parsed.load(Ordering::Relaxed) >= MAX_PARSED_BY_QUERIES {
            return self.peek(entry);
        }

        let parse = || {
            self.newly_parsed.fetch_add(1, Ordering::Relaxed);
            self.peek(entry)
        };
        entry.parsed.get_or_init(parse).clone()
    }

    /// Returns the object without retaining the parsed form.
    fn peek(&self, entry: &StoreEntry) -> Arc<dyn CachedObject> {
        entry.parsed.get().cloned().unwrap_or_else(|| {
            let compressed = entry.compressed.as_ref().expect("an evicted object keeps its JSON");
            self.decode(&compressed.decompress(), entry.version.revision, &[])
                .expect("the JSON was decoded successfully before")
        })
    }

    fn has_too_many_parsed(&self) -> bool {
        self.newly_parsed.load(Ordering::Relaxed) > MAX_NEWLY_PARSED.max(self.len() / 32)
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.slots.keys().map(|key| Key::clone(key)).collect()
    }

    /// Drops the parsed form of objects that have their JSON and were not read since the last call.
    pub(crate) fn evict_parsed(&mut self) {
        *self.newly_parsed.get_mut() = 0;
        for (_, entry) in &mut self.entries {
            if !std::mem::take(entry.recently_read.get_mut()) && entry.compressed.is_some() {
                entry.parsed.take();
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the objects indexed under `value` in key order, or `None` if there is no such index.
    pub(crate) fn find(&self, index: &str, value: &str) -> Option<Vec<Arc<dyn CachedObject>>> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        let slots = index.keys.get(value).into_iter().flat_map(BTreeMap::values);
        Some(slots.map(|slot| self.parse_and_retain(&self.entries[*slot])).collect())
    }

    /// Returns the number of objects indexed under `value`, or `None` if there is no such index.
    pub(crate) fn count(&self, index: &str, value: &str) -> Option<usize> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        Some(index.keys.get(value).map_or(0, BTreeMap::len))
    }

    /// Returns the values with `prefix` that have at least one object, or `None` if there is no such
    /// index.
    pub(crate) fn values(&self, index: &str, prefix: &str) -> Option<Vec<String>> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        let values = index.keys.range(prefix.to_owned()..).map(|(value, _)| value);
        Some(values.take_while(|value| value.starts_with(prefix)).cloned().collect())
    }

    /// Records that the next watch first sends all existing objects.
    pub(crate) fn begin_relist(&mut self) {
        self.relist = Some(BTreeSet::new());
    }

    /// Returns the revision from which a watch may continue, or 0 if it must list.
    pub(crate) fn resume_revision(&self) -> i64 {
        if self.synced && self.relist.is_none() { self.revision } else { 0 }
    }

    /// Ends a relist and removes the objects that it did not include.
    pub(crate) fn end_relist(&mut self, revision: i64) -> Vec<StoreChange> {
        // After a restore, the list can be older than the previous one.
        self.revision = revision;
        self.synced = true;

        let removed = self.unlisted_keys();
        if let Some(listed_keys) = self.relist.take() {
            self.undecodable.retain(|key| listed_keys.contains(key));
        }
        removed.into_iter().filter_map(|key| self.remove(&key, revision)).collect()
    }

    /// Returns the objects that the current relist has not included so far.
    pub(crate) fn unlisted_keys(&self) -> Vec<Arc<Key>> {
        let Some(listed_keys) = &self.relist else { return Vec::new() };
        self.slots.keys().filter(|key| !listed_keys.contains(*key)).cloned().collect()
    }

    /// Records that an object exists but cannot be decoded. Its last readable version stays.
    pub(crate) fn mark_undecodable(&mut self, key: Key) {
        if let Some(listed_keys) = &mut self.relist {
            listed_keys.insert(Arc::new(key.clone()));
        }
        self.undecodable.insert(key);
    }

    /// Records that all events up to `revision` have been seen.
    pub(crate) fn advance_revision(&mut self, revision: i64) {
        self.revision = revision.max(self.revision);
    }

    /// Adds or replaces an object. Returns `None` if its version is unchanged. Passing
    /// `json` makes the parsed form evictable.
    pub(crate) fn put(
        &mut self,
        new: Arc<dyn CachedObject>,
        json: Option<&[u8]>,
        version: Version,
    ) -> Option<StoreChange> {
        let key = Key::from_meta(new.meta());
        self.undecodable.remove(&key);
        let (key, slot) = match self.slots.get_key_value(&key) {
            Some((key, slot)) => (key.clone(), Some(*slot)),
            None => (Arc::new(key), None),
        };

        if let Some(listed_keys) = &mut self.relist {
            // Relist items arrive in key order, so their revisions say nothing about progress.
            listed_keys.insert(key.clone());
        } else {
            self.advance_revision(version.revision);
        }

        let old_entry = slot.map(|slot| &self.entries[slot]);
        if version.revision != 0 && old_entry.is_some_and(|old| old.version == version) {
            return None;
        }
        let old = old_entry.map(|old| self.peek(old));

        *self.newly_parsed.get_mut() += usize::from(json.is_some());
        if self.has_too_many_parsed() {
            self.evict_parsed();
        }

        let compressed = json.map(|json| Box::new(self.compressor.compress(json)));
        let entry = StoreEntry {
            parsed: new.clone().into(),
            compressed,
            version,
            recently_read: false.into(),
        };
        let slot = match slot {
            Some(slot) => {
                self.entries[slot] = entry;
                slot
            }
            None => *self.slots.entry(key.clone()).or_insert(self.entries.insert(entry)),
        };
        self.indexes
            .iter_mut()
            .for_each(|index| index.update(&key, slot, old.as_deref(), Some(&*new)));

        Some(StoreChange { key, old, new: Some(new) })
    }

    /// Removes an object. Returns `None` if it was not in the store.
    pub(crate) fn remove(&mut self, key: &Key, revision: i64) -> Option<StoreChange> {
        if self.relist.is_none() {
            self.advance_revision(revision);
        }

        self.undecodable.remove(key);
        let (key, slot) = self.slots.remove_entry(key)?;
        let old = self.entries.remove(slot);
        let old = self.peek(&old);
        self.indexes.iter_mut().for_each(|index| index.update(&key, slot, Some(&*old), None));
        Some(StoreChange { key, old: Some(old), new: None })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn pod(name: &str, node: &str, revision: i64) -> Arc<Pod> {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "d", "resourceVersion": revision.to_string()},
            "spec": {"nodeName": node, "containers": []},
        }))
        .unwrap()
    }

    fn at(revision: i64) -> Version {
        Version::new(revision, b"")
    }

    fn by_node(pod: &Pod) -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    }

    fn store() -> Store {
        crate::InformerSpec::compact().index("node", by_node).into_store()
    }

    fn names(store: &Store, node: &str) -> Vec<String> {
        let found = store.find("node", node).unwrap();
        found.iter().filter_map(|p| p.meta().name.clone()).collect()
    }

    #[test]
    fn update_moves_object_between_index_values() {
        let mut store = store();
        store.put(pod("a", "n1", 1), None, at(1));
        store.put(pod("b", "n1", 2), None, at(2));
        assert_eq!(names(&store, "n1"), ["a", "b"]);
        store.put(pod("a", "n2", 3), None, at(3));

        assert_eq!(
            (names(&store, "n1"), names(&store, "n2")),
            (vec!["b".into()], vec!["a".into()])
        );

        store.remove(&Key::new("d", "b"), 4);
        assert!(names(&store, "n1").is_empty());
        assert_eq!(store.revision(), 4);
        assert!(store.find("other", "x").is_none());
    }

    #[test]
    fn relist_removes_missing_and_skips_unchanged_objects() {
        let mut store = store();
        store.begin_relist();
        store.put(pod("a", "n", 1), None, at(1));
        store.put(pod("b", "n", 2), None, at(2));
        assert!(!store.has_synced());
        assert!(store.end_relist(5).is_empty());
        store.begin_relist();
        assert!(store.put(pod("a", "n", 1), None, at(1)).is_none(), "unchanged");

        let removed = store.end_relist(9);
        assert_eq!(removed.len(), 1);
        assert_eq!(*removed[0].key, Key::new("d", "b"));
        assert_eq!((store.len(), store.revision()), (1, 9));
    }

    #[test]
    fn idle_object_is_evicted_and_reparsed() {
        let mut store = store();
        let json = serde_json::to_vec(&pod("a", "n1", 1)).unwrap();
        store.put(pod("a", "n1", 1), Some(&json), at(1));

        let first = store.get(&Key::new("d", "a")).unwrap();
        store.evict_parsed();
        assert_eq!(Arc::strong_count(&first), 2, "a recently read object should stay parsed");
        store.evict_parsed();
        assert_eq!(Arc::strong_count(&first), 1);

        let moved = store.put(pod("a", "n2", 2), None, at(2)).unwrap();
        assert_eq!(moved.old.unwrap().meta(), first.meta());
        store.evict_parsed();
        assert_eq!(store.values("node", "").unwrap(), ["n2"]);
        assert_eq!(names(&store, "n2"), ["a"], "an object without JSON must not be evicted");
    }

    #[test]
    fn full_scan_keeps_few_objects_parsed() {
        let mut store = store();
        let mut total_bytes = 0;
        for i in 1..=2000 {
            let pod = pod(&format!("p-{i}"), &"node".repeat(i as usize / 500), i);
            let json = serde_json::to_vec(&pod).unwrap();
            total_bytes += json.len();
            store.put(pod, Some(&json), at(i));
        }

        for key in store.keys() {
            assert_eq!(Key::from_meta(store.get(&key).unwrap().meta()), key);
        }

        let entries = || store.entries.iter().map(|(_, entry)| entry);
        assert!(
            entries().filter(|entries| entries.parsed.get().is_some()).count()
                <= MAX_NEWLY_PARSED + 2
        );

        let compressed = entries().flat_map(|entry| &entry.compressed);
        assert!(compressed.map(|json| json.compressed_bytes()).sum::<usize>() < total_bytes / 3);
    }

    #[test]
    fn relist_after_a_restore_replaces_newer_and_same_revision_objects() {
        let mut store = store();
        store.put(pod("a", "n1", 7), None, Version::new(7, b"n1"));
        store.put(pod("b", "n1", 9), None, at(9));
        store.end_relist(9);
        assert_eq!(store.resume_revision(), 9);

        store.begin_relist();
        assert!(store.put(pod("a", "n2", 7), None, Version::new(7, b"n2")).is_some());
        assert_eq!(store.resume_revision(), 0, "an interrupted relist must start again");
        assert!(store.put(pod("b", "n2", 3), None, at(3)).is_some());
        store.end_relist(8);

        assert_eq!(names(&store, "n2"), ["a", "b"]);
        assert_eq!(store.resume_revision(), 8);
    }

    #[test]
    fn index_queries_keep_a_bounded_number_of_objects_parsed() {
        let mut store = store();
        let count = MAX_PARSED_BY_QUERIES + 100;
        for number in 0..count {
            let pod = pod(&format!("p-{number}"), "n1", 1);
            let json = serde_json::to_vec(&pod).unwrap();
            store.put(pod, Some(&json), at(1));
        }
        store.evict_parsed();

        assert_eq!(names(&store, "n1").len(), count);

        let parsed = store.entries.iter().filter(|(_, entry)| entry.parsed.get().is_some());
        assert_eq!(parsed.count(), MAX_PARSED_BY_QUERIES);
    }
}
