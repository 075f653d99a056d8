//! A simulated network that drops, duplicates, delays and reorders messages, and can be
//! partitioned.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Rng;

/// The fault rates of a network.
#[derive(Debug, Clone, Copy)]
pub struct NetworkFaults {
    /// Percentage of messages that are dropped.
    pub loss_percent: u64,
    /// Percentage of messages that are duplicated.
    pub duplicate_percent: u64,
    /// Maximum delay. Each message gets a random delay, so messages are reordered.
    pub delay_max: Duration,
}

impl NetworkFaults {
    /// No loss or duplication, and short delays.
    pub const NONE: Self =
        Self { loss_percent: 0, duplicate_percent: 0, delay_max: Duration::from_millis(5) };
}

/// The links between members.
#[derive(Debug)]
pub struct Network {
    rng: Rng,
    /// The current fault rates.
    pub faults: NetworkFaults,
    blocked: BTreeSet<(u64, u64)>,
}

impl Network {
    /// Creates a network without faults.
    #[must_use]
    pub fn new(rng: Rng) -> Self {
        Self { rng, faults: NetworkFaults::NONE, blocked: BTreeSet::new() }
    }

    /// Blocks messages in one direction.
    pub fn block(&mut self, from: u64, to: u64) {
        self.blocked.insert((from, to));
    }

    /// Partitions `isolated` from the other `members` in both directions.
    pub fn partition(&mut self, isolated: &[u64], members: &[u64]) {
        for member in isolated {
            for other in members.iter().filter(|other| !isolated.contains(other)) {
                self.block(*member, *other);
                self.block(*other, *member);
            }
        }
    }

    /// Removes all partitions and faults.
    pub fn heal(&mut self) {
        self.blocked.clear();
        self.faults = NetworkFaults::NONE;
    }

    /// Returns whether a link is open. Check it on delivery too, since a partition drops messages
    /// in flight.
    #[must_use]
    pub fn is_open(&self, from: u64, to: u64) -> bool {
        !self.blocked.contains(&(from, to))
    }

    /// Returns the delivery delay of each copy of a message, or nothing if it is dropped.
    pub fn send(&mut self, from: u64, to: u64) -> Vec<Duration> {
        if !self.is_open(from, to) || self.rng.chance(self.faults.loss_percent) {
            return Vec::new();
        }

        let copies = if self.rng.chance(self.faults.duplicate_percent) { 2 } else { 1 };
        let max_micros = u64::try_from(self.faults.delay_max.as_micros()).unwrap_or(u64::MAX);
        let mut delay = || Duration::from_micros(self.rng.in_range(100..max_micros.max(101)));
        (0..copies).map(|_| delay()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_blocks_only_cross_partition_messages() {
        let mut network = Network::new(Rng::new(1));
        network.partition(&[1, 2], &[1, 2, 3]);
        assert_eq!(network.send(1, 2).len(), 1);
        assert!(network.send(1, 3).is_empty() && network.send(3, 2).is_empty());
        network.heal();
        assert_eq!(network.send(1, 3).len(), 1);
    }

    #[test]
    fn faults_drop_and_duplicate_messages() {
        let mut network = Network::new(Rng::new(1));
        network.faults =
            NetworkFaults { loss_percent: 30, duplicate_percent: 20, ..NetworkFaults::NONE };

        let counts: Vec<usize> = (0..1000).map(|_| network.send(1, 2).len()).collect();
        let count = |n| counts.iter().filter(|c| **c == n).count();
        assert!((200..400).contains(&count(0)) && (80..220).contains(&count(2)));
    }
}
