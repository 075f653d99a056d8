//! The objects of one kind with their indexes: pure, no locks, no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::transport::{Key, Object};

/// A burst cools by itself after so many, or a part of all: memory that was once taken is not given back soon.
const FRESH_MAX: usize = 512;

/// Computes the values under which an object is found in an index.
pub(crate) type IndexBy<T> = fn(&T) -> Vec<String>;

struct Index<T> {
    name: &'static str,
    by: IndexBy<T>,
    keys: BTreeMap<String, BTreeSet<Arc<Key>>>,
}

impl<T> Index<T> {
    /// Files a key under the values of an object as it is now, in place of those that it had.
    fn change(&mut self, key: &Arc<Key>, old: Option<&T>, new: Option<&T>) {
        let [old, new] = [old, new].map(|object| object.map(self.by).unwrap_or_default());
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

/// One object. As its type it takes ten times the room of its text, so where the text is kept the type can be let go.
struct Held<T> {
    typed: OnceLock<Arc<T>>,
    json: Option<Box<[u8]>>,
    /// Whether somebody asked for it since the last [`Store::cool`].
    used: AtomicBool,
}

impl<T: Object> Held<T> {
    fn get(&self, trim: fn(&mut T)) -> Arc<T> {
        self.used.store(true, Ordering::Relaxed);
        let read = || {
            let json = self.json.as_deref().unwrap_or_default();
            let mut object = T::read(json).expect("the same text was read before");
            trim(&mut object);
            Arc::new(object)
        };
        self.typed.get_or_init(read).clone()
    }
}

/// What an event did to one object.
pub(crate) struct Applied<T> {
    pub(crate) key: Arc<Key>,
    pub(crate) old: Option<Arc<T>>,
    pub(crate) new: Option<Arc<T>>,
}

pub(crate) struct Store<T> {
    /// Each key is there once, for the objects and all indexes.
    objects: BTreeMap<Arc<Key>, Held<T>>,
    /// Takes out of an object what is not kept.
    trim: fn(&mut T),
    indexes: Vec<Index<T>>,
    revision: i64,
    synced: bool,
    /// Objects that came with their text since the last [`Store::cool`].
    fresh: usize,
    /// Keys seen since a relist began; the others are gone once it ends.
    relist: Option<BTreeSet<Arc<Key>>>,
}

impl<T: Object> Store<T> {
    pub(crate) fn new(indexes: &[(&'static str, IndexBy<T>)], trim: fn(&mut T)) -> Self {
        let indexes = indexes
            .iter()
            .map(|(name, by)| Index { name, by: *by, keys: BTreeMap::new() })
            .collect();
        Self {
            objects: BTreeMap::new(),
            trim,
            indexes,
            revision: 0,
            synced: false,
            fresh: 0,
            relist: None,
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn synced(&self) -> bool {
        self.synced
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<T>> {
        Some(self.objects.get(key)?.get(self.trim))
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.objects.values().map(|held| held.get(self.trim)).collect()
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.objects.keys().map(|key| Key::clone(key)).collect()
    }

    /// Keeps only the text of objects that nobody has asked for since the last time.
    pub(crate) fn cool(&mut self) {
        self.fresh = 0;
        for held in self.objects.values_mut() {
            if !std::mem::take(held.used.get_mut()) && held.json.is_some() {
                held.typed.take();
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.objects.len()
    }

    /// The objects found under `value`, in key order. `None` when there is no such index.
    pub(crate) fn find(&self, index: &str, value: &str) -> Option<Vec<Arc<T>>> {
        let index = self.indexes.iter().find(|i| i.name == index)?;
        let keys = index.keys.get(value).into_iter().flatten();
        Some(keys.filter_map(|key| self.get(key)).collect())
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
    pub(crate) fn end_relist(&mut self, revision: i64) -> Vec<Applied<T>> {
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
        mut object: T,
        json: Option<&[u8]>,
        revision: i64,
    ) -> Option<Applied<T>> {
        (self.trim)(&mut object);
        let key = Key::of(object.metadata());
        let (key, old) = match self.objects.get_key_value(&key) {
            Some((key, old)) => (key.clone(), Some(old.get(self.trim))),
            None => (Arc::new(key), None),
        };
        if let Some(seen) = &mut self.relist {
            // The items of a relist come in key order, not in the order of their revisions.
            seen.insert(key.clone());
        } else {
            self.progress(revision);
        }
        let version = &object.metadata().resource_version;
        if version.is_some()
            && old.as_ref().is_some_and(|old| old.metadata().resource_version == *version)
        {
            return None;
        }
        self.fresh += usize::from(json.is_some());
        if self.fresh > FRESH_MAX.max(self.len() / 32) {
            self.cool();
        }
        let new = Arc::new(object);
        self.indexes.iter_mut().for_each(|index| index.change(&key, old.as_deref(), Some(&new)));
        let (typed, json) = (new.clone().into(), json.map(Box::from));
        self.objects.insert(key.clone(), Held { typed, json, used: false.into() });
        Some(Applied { key, old, new: Some(new) })
    }

    /// Removes an object; `None` when we have none of that key.
    pub(crate) fn remove(&mut self, key: &Key, revision: i64) -> Option<Applied<T>> {
        if self.relist.is_none() {
            self.progress(revision);
        }
        let (key, old) = self.objects.remove_entry(key)?;
        let old = old.get(self.trim);
        self.indexes.iter_mut().for_each(|index| index.change(&key, Some(&old), None));
        Some(Applied { key, old: Some(old), new: None })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn pod(name: &str, node: &str, revision: i64) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": name, "namespace": "d", "resourceVersion": revision.to_string()},
            "spec": {"nodeName": node, "containers": []},
        }))
        .unwrap()
    }

    fn by_node(pod: &Pod) -> Vec<String> {
        pod.spec.iter().filter_map(|s| s.node_name.clone()).collect()
    }

    fn names(store: &Store<Pod>, node: &str) -> Vec<String> {
        let found = store.find("node", node).unwrap();
        found.iter().filter_map(|p| p.metadata.name.clone()).collect()
    }

    #[test]
    fn an_object_moves_between_index_values() {
        let mut store = Store::new(&[("node", by_node as IndexBy<Pod>)], |_| {});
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
        let mut store = Store::new(&[], |_| {});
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
        let trim = |pod: &mut Pod| pod.metadata.generation = Some(7);
        let mut store = Store::new(&[("node", by_node as IndexBy<Pod>)], trim);
        let json = serde_json::to_vec(&pod("a", "n1", 1)).unwrap();
        store.put(pod("a", "n1", 1), Some(&json), 1);
        let first = store.get(&Key::new("d", "a")).unwrap();
        store.cool();
        assert_eq!(Arc::strong_count(&first), 2, "it was asked for");
        store.cool();
        assert_eq!(Arc::strong_count(&first), 1);
        let moved = store.put(pod("a", "n2", 2), None, 2).unwrap();
        assert_eq!(moved.old, Some(first));
        store.cool();
        assert_eq!(store.values("node").unwrap(), ["n2"]);
        assert_eq!(names(&store, "n2"), ["a"], "without a text it stays");
    }
}
