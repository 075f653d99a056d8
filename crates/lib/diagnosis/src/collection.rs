//! The objects of one kind in one namespace, with indexes that are built on first use.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::rc::Rc;

use k8s_openapi::api::core::v1::Event;

use crate::object::{Labels, Object, has_labels};

/// The objects for each key, by name.
type Index<K> = HashMap<K, Vec<Rc<Object>>>;

#[derive(Debug, Default)]
pub(crate) struct Collection {
    pub(crate) by_name: BTreeMap<String, Rc<Object>>,
    /// By the UID of each owner or, for Events, of the involved object.
    by_parent: OnceCell<Index<String>>,
    /// By the key and the value of each label.
    by_label: OnceCell<Index<(String, String)>>,
}

impl Collection {
    /// Returns the objects that `parent` owns or, for Events, those that are about it.
    pub(crate) fn children(&self, parent: &Object) -> Vec<Rc<Object>> {
        let parents = |object: &Object| {
            let owners = object.metadata.owner_references.iter().map(|owner| owner.uid.clone());
            let is_event = object.reference.is::<Event>();
            owners.chain(is_event.then(|| object.field(&["involvedObject", "uid"]))).collect()
        };

        let index = self.by_parent.get_or_init(|| self.index(parents));
        index.get(&parent.metadata.uid).cloned().unwrap_or_default()
    }

    /// Returns the objects that have all of the `required` labels.
    pub(crate) fn labelled(&self, required: &Labels) -> Vec<Rc<Object>> {
        let labels = |object: &Object| object.metadata.labels.clone().into_iter().collect();
        let index = self.by_label.get_or_init(|| self.index(labels));

        let candidates = required.clone().into_iter().map(|label| index.get(&label));
        let Some(fewest) = candidates.min_by_key(|objects| objects.map_or(0, Vec::len)) else {
            return self.by_name.values().cloned().collect();
        };

        let fewest = fewest.into_iter().flatten();
        fewest.filter(|object| has_labels(&object.metadata.labels, required)).cloned().collect()
    }

    fn index<K: Eq + Hash>(&self, keys: impl Fn(&Object) -> Vec<K>) -> Index<K> {
        let mut index = Index::new();
        for object in self.by_name.values() {
            for key in keys(object) {
                index.entry(key).or_default().push(object.clone());
            }
        }
        index
    }
}
