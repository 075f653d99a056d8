//! Collects into a [`BTreeMap`] or a [`BTreeSet`] by inserting.
//!
//! [`Iterator::collect`] sorts the items first, and so compiles a stable sort of several kilobytes
//! for each call. It still suits a large collection that is kept, because it fills the tree's nodes.

use std::collections::{BTreeMap, BTreeSet};

/// Replaces `collect()` where the result is a [`BTreeMap`] or a [`BTreeSet`].
pub trait CollectBTree: IntoIterator + Sized {
    /// Collects pairs into a map. Of two pairs with the same key, the later value stays.
    fn collect_map<K: Ord, V>(self) -> BTreeMap<K, V>
    where
        Self: IntoIterator<Item = (K, V)>,
    {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }

    /// Collects the items into a set.
    fn collect_set(self) -> BTreeSet<Self::Item>
    where
        Self::Item: Ord,
    {
        let mut set = BTreeSet::new();
        set.extend(self);
        set
    }
}

impl<I: IntoIterator> CollectBTree for I {}
