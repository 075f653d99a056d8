//! Key ranges, which the etcd API expresses as `key` and `range_end`.

use std::ops::Bound;

use bytes::Bytes;

/// The keys that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRange {
    /// One key.
    Key(Bytes),
    /// All keys from this one onwards.
    From(Bytes),
    /// A half-open interval.
    Between(Bytes, Bytes),
}

impl KeyRange {
    /// Parses etcd's form: an empty `range_end` means one key, and a zero byte means all following
    /// keys.
    #[must_use]
    pub fn new(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::Key(key),
            [0] => Self::From(key),
            _ => Self::Between(key, range_end),
        }
    }

    /// Returns whether the range contains no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Between(from, to) if from >= to)
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(one) => one.as_ref() == key,
            Self::From(from) => from.as_ref() <= key,
            Self::Between(from, to) => from.as_ref() <= key && key < to.as_ref(),
        }
    }

    /// Returns bounds for `BTreeMap::range`. The range must not be empty.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        match self {
            Self::Key(key) => (Bound::Included(key), Bound::Included(key)),
            Self::From(from) => (Bound::Included(from), Bound::Unbounded),
            Self::Between(from, to) => (Bound::Included(from), Bound::Excluded(to)),
        }
    }
}
