//! Shares the ConfigMaps and Secrets that pods reference, so that each version is in memory once.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use client::client::Object;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use parking_lot::Mutex;

/// A ConfigMap or a Secret.
pub(crate) trait Referenced: Object + PartialEq {
    /// Returns the total size of its keys and values.
    fn data_bytes(&self) -> usize;
}

impl Referenced for ConfigMap {
    fn data_bytes(&self) -> usize {
        let text = self.data.iter().flatten().map(|(key, value)| key.len() + value.len());
        let binary =
            self.binary_data.iter().flatten().map(|(key, value)| key.len() + value.0.len());
        text.chain(binary).sum()
    }
}

impl Referenced for Secret {
    fn data_bytes(&self) -> usize {
        self.data.iter().flatten().map(|(key, value)| key.len() + value.0.len()).sum()
    }
}

/// The latest copy of each object that some pod on this node still holds, by UID.
#[derive(Debug, Default)]
pub(crate) struct Interner<T>(Mutex<HashMap<String, Weak<T>>>);

impl<T: Referenced> Interner<T> {
    /// Returns the shared copy of `object`, without the metadata that pods do not use.
    pub(crate) fn intern(&self, mut object: T) -> Arc<T> {
        let metadata = object.metadata_mut();
        metadata.annotations = None;
        metadata.labels = None;
        metadata.managed_fields = None;
        metadata.finalizers = None;
        metadata.owner_references = None;
        let uid = metadata.uid.clone().unwrap_or_default();

        let mut objects = self.0.lock();
        let shared = objects.get(&uid).and_then(Weak::upgrade);

        // Compare the data too, because a restored store may reuse a `resourceVersion`.
        if let Some(shared) = shared.filter(|shared| **shared == object) {
            return shared;
        }

        let object = Arc::new(object);
        objects.retain(|_, object| object.strong_count() > 0);
        objects.insert(uid, Arc::downgrade(&object));
        object
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_share_one_copy_of_each_version() {
        let version = |version: &str| -> ConfigMap {
            let metadata = json!({"uid": "u", "resourceVersion": version});
            client::json::from_value(json!({"metadata": metadata})).unwrap()
        };
        let interner = Interner::default();

        let first = interner.intern(version("1"));

        assert!(Arc::ptr_eq(&first, &interner.intern(version("1"))));
        assert!(!Arc::ptr_eq(&first, &interner.intern(version("2"))));
    }

    #[test]
    fn reused_resource_version_does_not_hide_new_data() {
        let with_value = |value: &str| -> ConfigMap {
            let metadata = json!({"uid": "u", "resourceVersion": "7"});
            client::json::from_value(json!({"metadata": metadata, "data": {"key": value}})).unwrap()
        };
        let interner = Interner::default();

        let _held = interner.intern(with_value("before the restore"));

        assert_eq!(*interner.intern(with_value("after")), with_value("after"));
    }
}
