//! A set of completion indexes, stored as intervals.
//!
//! A few bytes such as `0-2000000000` can name billions of indexes, so nothing here takes time or
//! memory per index. Upstream: `orderedIntervals` in `pkg/controller/job`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Non-negative completion indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexSet {
    /// The last index of each interval, by its first. Intervals neither overlap nor touch.
    intervals: BTreeMap<i32, i32>,
}

impl IndexSet {
    /// Adds one index.
    pub(super) fn insert(&mut self, index: i32) {
        self.insert_range(index..=index);
    }

    /// Adds all indexes in `range`.
    pub(super) fn insert_range(&mut self, range: RangeInclusive<i32>) {
        if range.is_empty() {
            return;
        }

        // Absorb each interval that overlaps or touches the new one.
        let (mut first, mut last) = range.into_inner();
        while let Some((&start, &end)) = self.intervals.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            self.intervals.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        self.intervals.insert(first, last);
    }

    /// Returns whether `index` is in the set.
    pub(super) fn contains(&self, index: i32) -> bool {
        self.interval_end(index).is_some()
    }

    /// Returns the number of indexes.
    pub(super) fn len(&self) -> usize {
        self.intervals.iter().map(|(first, last)| last.abs_diff(*first) as usize + 1).sum()
    }

    /// Returns whether there is no index.
    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Returns the intervals in ascending order.
    pub(super) fn intervals(&self) -> impl Iterator<Item = RangeInclusive<i32>> {
        self.intervals.iter().map(|(first, last)| *first..=*last)
    }

    /// Returns the indexes that are in either set.
    pub(super) fn union(&self, other: &Self) -> Self {
        let mut union = self.clone();
        other.intervals().for_each(|interval| union.insert_range(interval));
        union
    }

    /// Returns the number of indexes that are in both sets.
    pub(super) fn intersection_len(&self, other: &Self) -> usize {
        self.len() + other.len() - self.union(other).len()
    }

    /// Returns the indexes below `end` that are not in the set, in ascending order.
    pub(super) fn missing_below(&self, end: i32) -> impl Iterator<Item = i32> {
        let first_missing_from =
            |index: i32| self.interval_end(index).map_or(Some(index), |last| last.checked_add(1));

        std::iter::successors(first_missing_from(0), move |index| {
            first_missing_from(index.checked_add(1)?)
        })
        .take_while(move |index| *index < end)
    }

    /// Returns the last index of the interval that contains `index`.
    fn interval_end(&self, index: i32) -> Option<i32> {
        let (_, last) = self.intervals.range(..=index).next_back()?;
        (index <= *last).then_some(*last)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn build(ranges: &[(i32, i32)]) -> (IndexSet, BTreeSet<i32>) {
        let mut set = IndexSet::default();
        let mut plain = BTreeSet::new();
        for (first, length) in ranges {
            set.insert_range(*first..=first + length);
            plain.extend(*first..=first + length);
        }

        (set, plain)
    }

    proptest! {
        #[test]
        fn index_set_agrees_with_a_plain_set(
            left in vec((0..40, -1..6), 0..8),
            right in vec((0..40, -1..6), 0..8),
        ) {
            let (set, plain) = build(&left);
            let (other, other_plain) = build(&right);

            prop_assert_eq!(set.len(), plain.len());
            prop_assert_eq!(set.intersection_len(&other), plain.intersection(&other_plain).count());
            prop_assert!((0..50).all(|index| set.contains(index) == plain.contains(&index)));
            prop_assert!(set.missing_below(42).eq((0..42).filter(|index| !plain.contains(index))));
        }
    }
}
