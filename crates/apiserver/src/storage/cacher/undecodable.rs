//! The stored values that cannot be decrypted or decoded.
//!
//! Their objects must not look deleted, because controllers would act on that. So a read that covers
//! one of them fails, and all other requests work.

use std::collections::BTreeMap;
use std::ops::Bound;

use collect_btree::CollectBTree as _;
use parking_lot::RwLock;
use rand::seq::IndexedRandom as _;
use storage_format::codec::{DecodeFailure, UndecodableValue};

use super::StoreEvent;

/// Maximum number of values that one report names or one retry reads.
const MAX_SAMPLE_VALUES: usize = 10;

/// One version of a key that cannot be read.
#[derive(Debug, Clone)]
pub(super) struct UndecodableVersion {
    pub(super) revision: i64,
    pub(super) error: UndecodableValue,
}

/// The keys whose current value cannot be read.
#[derive(Debug, Default)]
pub(crate) struct UndecodableKeys(RwLock<BTreeMap<String, UndecodableVersion>>);

impl UndecodableKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Fails if the value of the storage key `key` is undecodable.
    pub(crate) fn check_key(&self, key: &str) -> Result<(), UndecodableValue> {
        self.0.read().get(key).map_or(Ok(()), |version| Err(version.error.clone()))
    }

    /// Fails with the first undecodable value whose storage key starts with `prefix`.
    pub(crate) fn check_prefix(&self, prefix: &str) -> Result<(), UndecodableValue> {
        let keys = self.0.read();
        let first = keys.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next();
        let first = first.filter(|(key, _)| key.starts_with(prefix));
        first.map_or(Ok(()), |(_, version)| Err(version.error.clone()))
    }

    /// Like `check_prefix`, but only for the objects with this name in any namespace.
    pub(crate) fn check_name(&self, prefix: &str, name: &str) -> Result<(), UndecodableValue> {
        let keys = self.0.read();
        let matches = |key: &str| key.starts_with(prefix) && key.rsplit('/').next() == Some(name);
        let first = keys.iter().find(|(key, _)| matches(key));
        first.map_or(Ok(()), |(_, version)| Err(version.error.clone()))
    }

    /// Describes the first few values, or returns `None` if there are none.
    pub(crate) fn summary(&self) -> Option<String> {
        let keys = self.0.read();
        let examples =
            keys.values().take(MAX_SAMPLE_VALUES).map(|undecodable| undecodable.error.to_string());
        let examples = examples.collect::<Vec<_>>().join("; ");
        (!keys.is_empty()).then(|| format!("{examples} ({} in total)", keys.len()))
    }

    /// Returns a few random keys whose values another encryption configuration could read.
    pub(super) fn sample_encrypted(&self) -> Vec<String> {
        let keys = self.0.read();
        let errors = keys.values().map(|version| &version.error);
        let encrypted: Vec<_> =
            errors.filter(|error| matches!(error.cause, DecodeFailure::Encrypted(_))).collect();

        let pick = |_| encrypted.choose(&mut rand::rng()).map(|error| error.key.clone());
        (0..encrypted.len().min(MAX_SAMPLE_VALUES)).filter_map(pick).collect()
    }

    pub(super) fn insert(&self, version: UndecodableVersion) {
        self.0.write().insert(version.error.key.clone(), version);
    }

    #[cfg(test)]
    pub(crate) fn insert_damaged(&self, key: &str) {
        let cause = DecodeFailure::Damaged(String::new());
        let error = UndecodableValue { key: key.to_owned(), cause };
        self.insert(UndecodableVersion { revision: 1, error });
    }

    pub(super) fn replace(&self, versions: Vec<UndecodableVersion>) {
        *self.0.write() = versions
            .into_iter()
            .map(|undecodable| (undecodable.error.key.clone(), undecodable))
            .collect_map();
    }

    /// Forgets the keys that `changes` have overwritten or deleted.
    pub(super) fn remove_superseded(&self, changes: &[StoreEvent]) {
        if self.is_empty() {
            return;
        }

        let mut keys = self.0.write();
        for change in changes {
            let key = String::from_utf8_lossy(&change.key);
            if keys.get(&*key).is_some_and(|version| version.revision < change.revision) {
                keys.remove(&*key);
            }
        }
    }
}
