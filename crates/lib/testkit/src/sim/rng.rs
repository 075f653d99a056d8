//! A seeded random number generator. It is implemented here so that dependency upgrades never
//! change a seed's sequence.

use std::ops::Range;

/// A generator (splitmix64), cheap to clone and fork.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns an independent generator, so that its user does not affect this one's sequence.
    pub fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns a number in `range`, which must not be empty.
    pub fn in_range(&mut self, range: Range<u64>) -> u64 {
        range.start + self.next_u64() % (range.end - range.start)
    }

    /// Returns an index below `len`, which must not be zero.
    pub fn index(&mut self, len: usize) -> usize {
        let len = u64::try_from(len).unwrap_or(u64::MAX);
        usize::try_from(self.in_range(0..len)).unwrap_or(0)
    }

    /// Returns true with a probability of `percent` in 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.in_range(0..100) < percent
    }

    /// Returns a random item, or `None` if there are none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        if items.is_empty() { None } else { items.get(self.index(items.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_stable_for_a_seed() {
        let mut rng = Rng::new(7);
        assert_eq!(rng.next_u64(), 7_191_089_600_892_374_487);
        assert!((0..1000).map(|_| rng.in_range(3..5)).all(|n| n == 3 || n == 4));
        let hits = (0..1000).filter(|_| rng.chance(30)).count();
        assert!((250..350).contains(&hits), "{hits}");
    }
}
