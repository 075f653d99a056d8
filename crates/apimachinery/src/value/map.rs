//! The members of an object: few as a rule, sorted, one after the other in memory.

use compact_str::CompactString;

use super::Value;

/// Members of a map that are looked through one by one.
const SCANNED_MAX: usize = 16;

/// An object's members, sorted by key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Map<V = Value> {
    entries: Vec<(CompactString, V)>,
}

/// Whether `a` comes before `b` in the order of bytes. Most names differ in their first word.
pub(crate) fn before(a: &str, b: &str) -> bool {
    match (a.as_bytes().first_chunk::<8>(), b.as_bytes().first_chunk::<8>()) {
        (Some(x), Some(y)) if x != y => u64::from_be_bytes(*x) < u64::from_be_bytes(*y),
        _ => a < b,
    }
}

/// Whether two texts of one length are the same. Names of fields are short, so two words that may overlap hold most of
/// them: that takes less than a call for it.
pub(crate) fn alike(a: &[u8], b: &[u8]) -> bool {
    fn ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        a.first_chunk::<N>() == b.first_chunk::<N>() && a.last_chunk::<N>() == b.last_chunk::<N>()
    }
    match a.len() {
        0..4 => a.iter().eq(b),
        4..8 => ends::<4>(a, b),
        8..16 => ends::<8>(a, b),
        16..=32 => ends::<16>(a, b),
        _ => a == b,
    }
}

impl<V> Map<V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// An empty map with room for `n` members.
    pub fn with_capacity(n: usize) -> Self {
        Self { entries: Vec::with_capacity(n) }
    }

    /// A map of members that are sorted already, each once.
    pub(crate) fn from_sorted(entries: Vec<(CompactString, V)>) -> Self {
        debug_assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
        Self { entries }
    }

    /// Builds a map from members in any order; a later duplicate wins.
    pub fn from_unsorted(mut entries: Vec<(CompactString, V)>) -> Self {
        if !entries.is_sorted_by(|a, b| before(&a.0, &b.0)) {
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
        // Most differ in their first byte, which takes no call to see.
        let first = key.as_bytes().first();
        self.entries.binary_search_by(|(k, _)| {
            k.as_bytes().first().cmp(&first).then_with(|| k.as_str().cmp(key))
        })
    }

    /// Where `key` is. Few members are looked through: most keys differ in length already, which is cheaper to see than
    /// which of two comes first.
    fn position(&self, key: &str) -> Option<usize> {
        if self.entries.len() > SCANNED_MAX {
            return self.find(key).ok();
        }
        let key = key.as_bytes();
        self.entries.iter().position(|(k, _)| k.len() == key.len() && alike(k.as_bytes(), key))
    }

    /// The member named `key`.
    pub fn get(&self, key: &str) -> Option<&V> {
        self.position(key).map(|i| &self.entries[i].1)
    }

    /// The member named `key`, to change.
    pub fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        self.position(key).map(|i| &mut self.entries[i].1)
    }

    /// Whether there is a member named `key`.
    pub fn contains_key(&self, key: &str) -> bool {
        self.position(key).is_some()
    }

    /// Sets `key`, handing back what was there.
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

    /// Takes `key` out.
    pub fn remove(&mut self, key: &str) -> Option<V> {
        self.position(key).map(|i| self.entries.remove(i).1)
    }

    /// Gives each member that `changes` names, in key order, what `change` makes of it: of its key, what it is (`None` if it is not
    /// there) and what is wanted, the value it gets (`None` if it goes).
    ///
    /// # Errors
    /// The first of `change`. What is left of the map then is of no use.
    pub fn merge<T, E>(
        &mut self,
        changes: impl Iterator<Item = (CompactString, T)>,
        mut change: impl FnMut(&str, Option<V>, T) -> Result<Option<V>, E>,
    ) -> Result<(), E> {
        let mut olds = std::mem::take(&mut self.entries).into_iter().peekable();
        let mut out = Vec::with_capacity(olds.len() + changes.size_hint().0);
        for (key, wanted) in changes {
            while let Some(old) = olds.next_if(|(name, _)| *name < key) {
                out.push(old);
            }
            let old = olds.next_if(|(name, _)| *name == key).map(|(_, old)| old);
            out.extend(change(&key, old, wanted)?.map(|new| (key, new)));
        }
        out.extend(olds);
        self.entries = out;
        Ok(())
    }

    /// The member named `key`, made empty (`null`) first when it is absent.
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

    /// Members in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &V)> + ExactSizeIterator {
        self.entries.iter().map(|(k, v)| (k.as_str(), v))
    }

    /// Members in key order, values to change.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&str, &mut V)> {
        self.entries.iter_mut().map(|(k, v)| (k.as_str(), v))
    }

    /// Keys in order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|(k, _)| k.as_str())
    }

    /// Values in key order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, v)| v)
    }

    /// Keeps the members for which `keep` says yes.
    pub fn retain(&mut self, mut keep: impl FnMut(&str, &mut V) -> bool) {
        self.entries.retain_mut(|(k, v)| keep(k.as_str(), v));
    }

    /// How many members.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are none.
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
