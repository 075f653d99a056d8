//! The objects of one kind with their indexes: pure, no locks, no I/O.
//!
//! Knows no kind: seventy are cached in all, and code for each would be a tenth of the program.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lz4_flex::block::{compress_with_dict, decompress_with_dict};

use crate::client::{Key, Object};

/// A burst cools by itself after so many, or a part of all: memory that was once taken is not given back soon.
const FRESH_MAX: usize = 256;
/// A text that its sample does not shrink to this part becomes a sample itself.
const SHRUNK_TO: usize = 3;
/// At most one of so many does.
const SAMPLE_EVERY: usize = 16;

/// An object of whatever kind.
pub(crate) trait Kept: Any + Send + Sync {
    fn meta(&self) -> &ObjectMeta;
}

impl<T: Object> Kept for T {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }
}

/// Makes an object of its JSON and its revision.
pub(crate) type Read = Box<dyn Fn(&[u8], i64) -> serde_json::Result<Arc<dyn Kept>> + Send + Sync>;
/// Computes the values under which an object is found in an index.
pub(crate) type IndexBy = Box<dyn Fn(&dyn Kept) -> Vec<String> + Send + Sync>;

struct Index {
    name: &'static str,
    by: IndexBy,
    keys: BTreeMap<String, BTreeSet<Arc<Key>>>,
}

impl Index {
    /// Files a key under the values of an object as it is now, in place of those that it had.
    fn change(&mut self, key: &Arc<Key>, old: Option<&dyn Kept>, new: Option<&dyn Kept>) {
        let [old, new] = [old, new].map(|object| object.map(&self.by).unwrap_or_default());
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
            self.keys.entry(value).or_default().insert(key.clone());
        }
    }
}

/// The JSON of an object, as what it has that a sample of its kind has not: pods of one template differ in little.
struct Text {
    packed: Box<[u8]>,
    sample: Arc<[u8]>,
    bytes: usize,
    revision: i64,
}

/// Packs texts against an earlier one.
#[derive(Default)]
struct Packer {
    sample: Arc<[u8]>,
    /// How many texts the sample has to serve yet.
    due: usize,
}

impl Packer {
    fn pack(&mut self, json: &[u8], revision: i64) -> Text {
        let packed: Box<[u8]> = compress_with_dict(json, &self.sample).as_slice().into();
        let sample = self.sample.clone();
        self.due = self.due.saturating_sub(1);
        if self.due == 0 && packed.len() * SHRUNK_TO > json.len() {
            (self.sample, self.due) = (json.into(), SAMPLE_EVERY);
        }
        Text { packed, sample, bytes: json.len(), revision }
    }
}

/// One object. As its type it takes forty times the room of its text, so where the text is kept the type can be let go.
struct Held {
    typed: OnceLock<Arc<dyn Kept>>,
    text: Option<Box<Text>>,
    /// Whether somebody asked for it since the last [`Store::cool`].
    used: AtomicBool,
}

/// What an event did to one object.
pub(crate) struct Applied {
    pub(crate) key: Arc<Key>,
    pub(crate) old: Option<Arc<dyn Kept>>,
    pub(crate) new: Option<Arc<dyn Kept>>,
}

pub(crate) struct Store {
    /// Each key is there once, for the objects and all indexes.
    objects: BTreeMap<Arc<Key>, Held>,
    pub(crate) read: Read,
    packer: Packer,
    indexes: Vec<Index>,
    revision: i64,
    synced: bool,
    /// Objects that were parsed since the last [`Store::cool`], and have their text.
    fresh: AtomicUsize,
    /// Keys seen since a relist began; the others are gone once it ends.
    relist: Option<BTreeSet<Arc<Key>>>,
}

impl Store {
    pub(crate) fn new(indexes: Vec<(&'static str, IndexBy)>, read: Read) -> Self {
        let index = |(name, by)| Index { name, by, keys: BTreeMap::new() };
        Self {
            objects: BTreeMap::new(),
            read,
            packer: Packer::default(),
            indexes: indexes.into_iter().map(index).collect(),
            revision: 0,
            synced: false,
            fresh: 0.into(),
            relist: None,
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn synced(&self) -> bool {
        self.synced
    }

    /// One object. Who goes through all of them one by one leaves only a few parsed behind.
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<dyn Kept>> {
        let held = self.objects.get(key)?;
        Some(if self.is_hot() { self.peek(held) } else { self.warm(held) })
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn Kept>> {
        self.objects.values().map(|held| self.warm(held)).collect()
    }

    /// The object, which stays parsed for a while.
    fn warm(&self, held: &Held) -> Arc<dyn Kept> {
        held.used.store(true, Ordering::Relaxed);
        let parse = || {
            self.fresh.fetch_add(1, Ordering::Relaxed);
            self.peek(held)
        };
        held.typed.get_or_init(parse).clone()
    }

    /// The object, which stays as it is.
    fn peek(&self, held: &Held) -> Arc<dyn Kept> {
        held.typed.get().cloned().unwrap_or_else(|| {
            let text = held.text.as_ref().expect("only what has a text is let go");
            let json = decompress_with_dict(&text.packed, text.bytes, &text.sample);
            (self.read)(&json.expect("we packed it"), text.revision).expect("it was read before")
        })
    }

    fn is_hot(&self) -> bool {
        self.fresh.load(Ordering::Relaxed) > FRESH_MAX.max(self.len() / 32)
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.objects.keys().map(|key| Key::clone(key)).collect()
    }

    /// Keeps only the text of objects that nobody has asked for since the last time.
    pub(crate) fn cool(&mut self) {
        *self.fresh.get_mut() = 0;
        for held in self.objects.values_mut() {
            if !std::mem::take(held.used.get_mut()) && held.text.is_some() {
                held.typed.take();
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.objects.len()
    }

    /// The objects found under `value`, in key order. `None` when there is no such index.
    pub(crate) fn find(&self, index: &str, value: &str) -> Option<Vec<Arc<dyn Kept>>> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        let keys = index.keys.get(value).into_iter().flatten();
        Some(keys.filter_map(|key| Some(self.warm(self.objects.get(key)?))).collect())
    }

    /// How many objects are found under `value`. `None` when there is no such index.
    pub(crate) fn count(&self, index: &str, value: &str) -> Option<usize> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        Some(index.keys.get(value).map_or(0, BTreeSet::len))
    }

    /// The values under which there are objects. `None` when there is no such index.
    pub(crate) fn values(&self, index: &str) -> Option<Vec<String>> {
        Some(self.indexes.iter().find(|i| i.name == index)?.keys.keys().cloned().collect())
    }

    /// A watch begins: the present state is sent first (`anew`), or only what changes.
    pub(crate) fn begin(&mut self, anew: bool) {
        self.relist = anew.then(BTreeSet::new);
    }

    /// The present state has been sent: what was not in it is gone.
    pub(crate) fn end_relist(&mut self, revision: i64) -> Vec<Applied> {
        self.revision = revision.max(self.revision);
        self.synced = true;
        let Some(seen) = self.relist.take() else { return Vec::new() };
        let gone: Vec<Arc<Key>> =
            self.objects.keys().filter(|key| !seen.contains(*key)).cloned().collect();
        gone.into_iter().filter_map(|key| self.remove(&key, revision)).collect()
    }

    /// Everything up to `revision` has been seen.
    pub(crate) fn progress(&mut self, revision: i64) {
        self.revision = revision.max(self.revision);
    }

    /// Adds or replaces an object; `None` when it is the one we have. With the `json` that it was read from it can be cooled.
    pub(crate) fn put(
        &mut self,
        new: Arc<dyn Kept>,
        json: Option<&[u8]>,
        revision: i64,
    ) -> Option<Applied> {
        let key = Key::of(new.meta());
        let (key, old) = match self.objects.get_key_value(&key) {
            Some((key, old)) => (key.clone(), Some(self.peek(old))),
            None => (Arc::new(key), None),
        };
        if let Some(seen) = &mut self.relist {
            // The items of a relist come in key order, not in the order of their revisions.
            seen.insert(key.clone());
        } else {
            self.progress(revision);
        }
        let version = &new.meta().resource_version;
        if version.is_some()
            && old.as_ref().is_some_and(|old| old.meta().resource_version == *version)
        {
            return None;
        }
        *self.fresh.get_mut() += usize::from(json.is_some());
        if self.is_hot() {
            self.cool();
        }
        self.indexes.iter_mut().for_each(|index| index.change(&key, old.as_deref(), Some(&*new)));
        let text = json.map(|json| Box::new(self.packer.pack(json, revision)));
        self.objects
            .insert(key.clone(), Held { typed: new.clone().into(), text, used: false.into() });
        Some(Applied { key, old, new: Some(new) })
    }

    /// Removes an object; `None` when we have none of that key.
    pub(crate) fn remove(&mut self, key: &Key, revision: i64) -> Option<Applied> {
        if self.relist.is_none() {
            self.progress(revision);
        }
        let (key, old) = self.objects.remove_entry(key)?;
        let old = self.peek(&old);
        self.indexes.iter_mut().for_each(|index| index.change(&key, Some(&*old), None));
        Some(Applied { key, old: Some(old), new: None })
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

    fn by_node(pod: &Pod) -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    }

    fn store() -> Store {
        crate::Select::many().index("node", by_node).store()
    }

    fn names(store: &Store, node: &str) -> Vec<String> {
        let found = store.find("node", node).unwrap();
        found.iter().filter_map(|p| p.meta().name.clone()).collect()
    }

    #[test]
    fn an_object_moves_between_index_values() {
        let mut store = store();
        store.put(pod("a", "n1", 1), None, 1);
        store.put(pod("b", "n1", 2), None, 2);
        assert_eq!(names(&store, "n1"), ["a", "b"]);
        store.put(pod("a", "n2", 3), None, 3);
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
    fn a_relist_drops_what_is_gone_and_passes_over_what_is_unchanged() {
        let mut store = store();
        store.begin(true);
        store.put(pod("a", "n", 1), None, 1);
        store.put(pod("b", "n", 2), None, 2);
        assert!(!store.synced());
        assert!(store.end_relist(5).is_empty());
        store.begin(true);
        assert!(store.put(pod("a", "n", 1), None, 1).is_none(), "unchanged");
        let gone = store.end_relist(9);
        assert_eq!(gone.len(), 1);
        assert_eq!(*gone[0].key, Key::new("d", "b"));
        assert_eq!((store.len(), store.revision()), (1, 9));
    }

    #[test]
    fn what_nobody_asks_for_is_let_go_and_comes_back_the_same() {
        let mut store = store();
        let json = serde_json::to_vec(&pod("a", "n1", 1)).unwrap();
        store.put(pod("a", "n1", 1), Some(&json), 1);
        let first = store.get(&Key::new("d", "a")).unwrap();
        store.cool();
        assert_eq!(Arc::strong_count(&first), 2, "it was asked for");
        store.cool();
        assert_eq!(Arc::strong_count(&first), 1);
        let moved = store.put(pod("a", "n2", 2), None, 2).unwrap();
        assert_eq!(moved.old.unwrap().meta(), first.meta());
        store.cool();
        assert_eq!(store.values("node").unwrap(), ["n2"]);
        assert_eq!(names(&store, "n2"), ["a"], "without a text it stays");
    }

    #[test]
    fn many_of_a_kind_take_little_room_even_after_a_look_at_each() {
        let (mut store, mut whole) = (store(), 0);
        for nth in 1..=2000 {
            let pod = pod(&format!("p-{nth}"), &"node".repeat(nth as usize / 500), nth);
            let json = serde_json::to_vec(&pod).unwrap();
            whole += json.len();
            store.put(pod, Some(&json), nth);
        }
        for key in store.keys() {
            assert_eq!(Key::of(store.get(&key).unwrap().meta()), key);
        }
        let held = || store.objects.values();
        assert!(held().filter(|held| held.typed.get().is_some()).count() <= FRESH_MAX + 2);
        assert!(
            held().flat_map(|held| &held.text).map(|t| t.packed.len()).sum::<usize>() < whole / 3
        );
    }
}
