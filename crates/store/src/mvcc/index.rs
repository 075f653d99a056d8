//! The in-memory key index: each key's versions in revision order. Upstream: etcd's `treeIndex`.
//!
//! The versions between two tombstones form one generation of the key. Superseded and large values
//! can be evicted from memory and are then read from the backend by revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;
use wire::mvccpb::KeyValue;

use super::key_range::KeyRange;

/// Values of at least this many bytes are evictable. Smaller ones cost about as much as their index
/// entry.
pub const LARGE_BYTES: usize = 1 << 10;

/// Memory overhead of one version in bytes, excluding key and value.
pub const VERSION_BYTES: usize = size_of::<KeyVersion>();

/// Identifies one change within one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    /// The store's revision after the transaction.
    pub main: i64,
    /// The position of the change within the transaction.
    pub sub: u32,
}

/// One version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision that wrote it.
    pub revision: Revision,
    /// The revision that created this generation of the key.
    pub create_revision: i64,
    /// The version number within the generation, or 0 for a tombstone.
    pub version: i64,
    /// The attached lease ID, or 0.
    pub lease: i64,
    /// The value, or `None` if it is evicted.
    pub value: Option<Bytes>,
    /// The value's size in bytes, even when evicted.
    pub size: u32,
}

impl KeyVersion {
    /// Creates a tombstone, which ends a generation.
    #[must_use]
    pub fn tombstone(at: Revision) -> Self {
        Self {
            revision: at,
            create_revision: 0,
            version: 0,
            lease: 0,
            value: Some(Bytes::new()),
            size: 0,
        }
    }

    /// Returns whether the value may be evicted even while it is the latest.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.size as usize >= LARGE_BYTES
    }

    /// Evicts the value, unless it is empty.
    fn evict(&mut self) {
        if self.size > 0 {
            self.value = None;
        }
    }

    /// Returns whether this version marks a deletion.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// Returns the key-value with an empty value.
    #[must_use]
    pub fn without_value(&self, key: &Bytes) -> KeyValue {
        KeyValue {
            key: key.clone(),
            create_revision: self.create_revision,
            mod_revision: self.revision.main,
            version: self.version,
            value: Bytes::new(),
            lease: self.lease,
        }
    }
}

/// All versions of one key that are not compacted, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyHistory {
    /// Never empty in the index.
    pub versions: SmallVec<KeyVersion, 1>,
}

impl KeyHistory {
    /// The live version as of revision `main`.
    #[must_use]
    pub fn live_at(&self, main: i64) -> Option<&KeyVersion> {
        let last = self.versions.last()?;
        let version = if last.revision.main <= main {
            last
        } else {
            let after = self.versions.partition_point(|v| v.revision.main <= main);
            self.versions.get(after.checked_sub(1)?)?
        };
        (!version.is_tombstone()).then_some(version)
    }

    /// Returns the version preceding `at`, which may be a tombstone.
    #[must_use]
    pub fn before(&self, at: Revision) -> Option<&KeyVersion> {
        let position = self.versions.partition_point(|v| v.revision < at);
        self.versions.get(position.checked_sub(1)?)
    }

    /// Removes and returns the versions that are invisible at and after revision `main`. A
    /// tombstone at exactly `main` stays for watchers.
    pub fn compact(&mut self, main: i64) -> SmallVec<KeyVersion, 1> {
        let visible = self.versions.partition_point(|v| v.revision.main <= main);
        let Some(last) = visible.checked_sub(1) else { return SmallVec::new() };
        let is_deleted =
            self.versions[last].is_tombstone() && self.versions[last].revision.main < main;
        let keep_from = if is_deleted { visible } else { last };

        let removed: SmallVec<_, 1> = self.versions.drain(..keep_from).collect();
        if !removed.is_empty() {
            self.versions.shrink_to_fit();
        }

        removed
    }
}

/// Every key with its history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyIndex {
    keys: BTreeMap<Bytes, KeyHistory>,
}

impl KeyIndex {
    /// The history of one key.
    #[must_use]
    pub fn history(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.keys.get(key)
    }

    /// Returns the history of one key for modification.
    pub fn history_mut(&mut self, key: &[u8]) -> Option<&mut KeyHistory> {
        self.keys.get_mut(key)
    }

    /// Adds the latest version of a key. Returns `true` if the key is new to the index.
    pub fn push(&mut self, key: &Bytes, version: KeyVersion) -> bool {
        match self.keys.get_mut(key.as_ref()) {
            Some(history) => {
                history.versions.push(version);
                false
            }
            None => {
                let history = KeyHistory { versions: SmallVec::from([version]) };
                self.keys.insert(key.clone(), history);
                true
            }
        }
    }

    /// Returns the index's own copy of a key, or a fresh copy. A slice of a log entry would keep
    /// the entire entry in memory.
    #[must_use]
    pub fn intern_key(&self, key: &Bytes) -> Bytes {
        let interned = self.keys.get_key_value(key.as_ref());
        interned.map_or_else(|| Bytes::copy_from_slice(key), |(interned, _)| interned.clone())
    }

    /// Evicts the value that `at` superseded, and the value at `at` if it is large.
    pub fn evict(&mut self, key: &[u8], at: Revision) {
        let Some(history) = self.keys.get_mut(key) else { return };
        let position = history.versions.partition_point(|v| v.revision < at);
        if let Some(before) = position.checked_sub(1).and_then(|i| history.versions.get_mut(i)) {
            before.evict();
        }

        if let Some(version) =
            history.versions.get_mut(position).filter(|v| v.revision == at && v.is_large())
        {
            version.evict();
        }
    }

    /// Evicts all superseded and large values.
    pub fn evict_all(&mut self) {
        for history in self.keys.values_mut() {
            if let Some((last, old)) = history.versions.split_last_mut() {
                old.iter_mut().for_each(KeyVersion::evict);
                if last.is_large() {
                    last.evict();
                }
            }
        }
    }

    /// Compacts one key's history and removes the key if no version remains.
    pub fn compact(&mut self, key: &[u8], main: i64) -> SmallVec<KeyVersion, 1> {
        let Some(history) = self.keys.get_mut(key) else { return SmallVec::new() };
        let removed = history.compact(main);
        if history.versions.is_empty() {
            self.keys.remove(key);
        }

        removed
    }

    /// Iterates in key order over the keys in `key_range` that exist at revision `main`.
    pub fn live(
        &self,
        key_range: &KeyRange,
        main: i64,
    ) -> impl Iterator<Item = (&Bytes, &KeyVersion)> {
        let range = (!key_range.is_empty()).then(|| self.keys.range::<[u8], _>(key_range.bounds()));
        range
            .into_iter()
            .flatten()
            .filter_map(move |(key, history)| Some((key, history.live_at(main)?)))
    }

    /// Iterates over all keys and their histories in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &KeyHistory)> {
        self.keys.iter()
    }

    /// Returns the number of keys, including deleted ones that are not yet compacted.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}
