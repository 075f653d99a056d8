//! `Map`, the members of a JSON object: a sorted vector, since most objects are small.

use compact_str::CompactString;

use super::Value;

/// Maps up to this size use linear instead of binary search.
const LINEAR_SCAN_LIMIT: usize = 16;

/// An object's members, sorted by key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Map<V = Value> {
    entries: Vec<(CompactString, V)>,
}

/// Returns `a < b` in byte order, with a fast path for keys that differ in their first eight bytes.
pub(crate) fn key_less_than(a: &str, b: &str) -> bool {
    match (a.as_bytes().first_chunk::<8>(), b.as_bytes().first_chunk::<8>()) {
        (Some(x), Some(y)) if x != y => u64::from_be_bytes(*x) < u64::from_be_bytes(*y),
        _ => a < b,
    }
}

/// Compares two slices of equal length. Field names are short, so two possibly overlapping word
/// loads are cheaper than a `memcmp` call.
pub(crate) fn equal_same_len(a: &[u8], b: &[u8]) -> bool {
    fn ends_equal<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        a.first_chunk::<N>() == b.first_chunk::<N>() && a.last_chunk::<N>() == b.last_chunk::<N>()
    }

    match a.len() {
        0..4 => a.iter().eq(b),
        4..8 => ends_equal::<4>(a, b),
        8..16 => ends_equal::<8>(a, b),
        16..=32 => ends_equal::<16>(a, b),
        _ => a == b,
    }
}

impl<V> Map<V> {
    /// Creates an empty map.
    pub const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// Creates an empty map with capacity for `n` members.
    pub fn with_capacity(n: usize) -> Self {
        Self { entries: Vec::with_capacity(n) }
    }

    /// Creates a map from entries that are already sorted and unique.
    pub(crate) fn from_sorted(entries: Vec<(CompactString, V)>) -> Self {
        debug_assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
        Self { entries }
    }

    /// Builds a map from members in any order; a later duplicate wins.
    pub fn from_unsorted(mut entries: Vec<(CompactString, V)>) -> Self {
        if !entries.is_sorted_by(|a, b| key_less_than(&a.0, &b.0)) {
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            let mut out: Vec<(CompactString, V)> = Vec::with_capacity(entries.len());
            for entry in entries {
                match out.last_mut() {
                    Some(last) if last.0 == entry.0 => last.1 = entry.1,
                    _ => out.push(entry),
                }
            }

            entries = out;
        }

        Self { entries }
    }

    fn find(&self, key: &str) -> Result<usize, usize> {
        // Most keys differ in their first byte, which avoids a `memcmp` call.
        let first = key.as_bytes().first();
        self.entries.binary_search_by(|(k, _)| {
            k.as_bytes().first().cmp(&first).then_with(|| k.as_str().cmp(key))
        })
    }

    /// Returns the index of `key`. Small maps are scanned, because most keys differ in length,
    /// which is cheaper to test than order.
    fn position(&self, key: &str) -> Option<usize> {
        if self.entries.len() > LINEAR_SCAN_LIMIT {
            return self.find(key).ok();
        }

        let key = key.as_bytes();
        self.entries
            .iter()
            .position(|(k, _)| k.len() == key.len() && equal_same_len(k.as_bytes(), key))
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<&V> {
        self.position(key).map(|i| &self.entries[i].1)
    }

    /// Returns the value of `key` for modification.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        self.position(key).map(|i| &mut self.entries[i].1)
    }

    /// Returns whether `key` is present.
    pub fn contains_key(&self, key: &str) -> bool {
        self.position(key).is_some()
    }

    /// Sets `key` and returns its previous value.
    pub fn insert(&mut self, key: impl Into<CompactString>, value: impl Into<V>) -> Option<V> {
        let key = key.into();
        let value = value.into();
        match self.find(&key) {
            Ok(i) => Some(std::mem::replace(&mut self.entries[i].1, value)),
            Err(i) => {
                self.entries.insert(i, (key, value));
                None
            }
        }
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<V> {
        self.position(key).map(|i| self.entries.remove(i).1)
    }

    /// Applies `changes`, which must be in key order, in a single pass.
    ///
    /// `change` receives the key, the current value (`None` if absent) and the change. It returns
    /// the new value, or `None` to remove the key.
    ///
    /// # Errors
    ///
    /// Returns the first error from `change`. The map's contents are then unspecified.
    pub fn merge<T, E>(
        &mut self,
        changes: impl Iterator<Item = (CompactString, T)>,
        mut change: impl FnMut(&str, Option<V>, T) -> Result<Option<V>, E>,
    ) -> Result<(), E> {
        let mut existing = std::mem::take(&mut self.entries).into_iter().peekable();
        let mut out = Vec::with_capacity(existing.len() + changes.size_hint().0);
        for (key, patch) in changes {
            while let Some(old) = existing.next_if(|(name, _)| *name < key) {
                out.push(old);
            }
            let old = existing.next_if(|(name, _)| *name == key).map(|(_, old)| old);
            out.extend(change(&key, old, patch)?.map(|new| (key, new)));
        }

        out.extend(existing);
        self.entries = out;
        Ok(())
    }

    /// Returns the value of `key`, inserting the default (`null`) if it is absent.
    pub fn entry(&mut self, key: &str) -> &mut V
    where
        V: Default,
    {
        let i = match self.find(key) {
            Ok(i) => i,
            Err(i) => {
                self.entries.insert(i, (key.into(), V::default()));
                i
            }
        };
        &mut self.entries[i].1
    }

    /// Iterates over the members in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &V)> + ExactSizeIterator {
        self.entries.iter().map(|(k, v)| (k.as_str(), v))
    }

    /// Iterates over the members in key order, with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&str, &mut V)> {
        self.entries.iter_mut().map(|(k, v)| (k.as_str(), v))
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|(k, _)| k.as_str())
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, v)| v)
    }

    /// Keeps only the members for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &mut V) -> bool) {
        self.entries.retain_mut(|(k, v)| keep(k.as_str(), v));
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the map has no members.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl<V> IntoIterator for Map<V> {
    type Item = (CompactString, V);
    type IntoIter = std::vec::IntoIter<(CompactString, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.into_iter()
    }
}

impl<K: Into<CompactString>, T: Into<V>, V> FromIterator<(K, T)> for Map<V> {
    fn from_iter<I: IntoIterator<Item = (K, T)>>(iter: I) -> Self {
        Self::from_unsorted(iter.into_iter().map(|(k, v)| (k.into(), v.into())).collect())
    }
}
