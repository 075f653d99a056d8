//! Coverage counters that show which scenarios a simulation exercised.

/// How often each scenario occurred.
#[derive(Debug, Default, Clone, Copy)]
pub struct Coverage {
    pub crashes: u64,
    pub partitions: u64,
    pub leaders: u64,
    pub writes: u64,
    /// Lease revocations.
    pub expired: u64,
    /// Watches canceled by a compaction.
    pub compacted: u64,
    pub events: u64,
    pub snapshots: u64,
    /// Applied membership changes.
    pub members: u64,
    /// Joint configurations entered.
    pub joint: u64,
    pub removed: u64,
    /// Times that a leader applied its own removal.
    pub leavers: u64,
}

impl Coverage {
    fn counters(&mut self) -> [&mut u64; 12] {
        [
            &mut self.crashes,
            &mut self.partitions,
            &mut self.leaders,
            &mut self.writes,
            &mut self.expired,
            &mut self.compacted,
            &mut self.events,
            &mut self.snapshots,
            &mut self.members,
            &mut self.joint,
            &mut self.removed,
            &mut self.leavers,
        ]
    }

    pub fn add(&mut self, other: &Self) {
        let mut other = *other;
        for (sum, count) in self.counters().into_iter().zip(other.counters()) {
            *sum += *count;
        }
    }

    /// Returns the lowest counter.
    pub fn min_count(mut self) -> u64 {
        self.counters().into_iter().map(|count| *count).min().unwrap_or(0)
    }
}

/// How often each event of the lifecycle scenario occurred.
#[derive(Debug, Default, Clone, Copy)]
pub struct LifecycleCoverage {
    pub clean_stops: u64,
    pub kills: u64,
    /// Starts that a kill or a power loss interrupted.
    pub interrupted_starts: u64,
    /// Those of them before the member had ever run.
    pub interrupted_first_starts: u64,
    /// Starts of a joining member that has no snapshot yet.
    pub joins: u64,
    /// Starts at which no reachable peer knew the joining member.
    pub join_retries: u64,
    /// Starts that succeeded although files were damaged.
    pub damage_repaired: u64,
    /// Starts that reported data loss.
    pub damage_rejected: u64,
    pub replacements: u64,
}

impl LifecycleCoverage {
    fn counters(&mut self) -> [&mut u64; 9] {
        [
            &mut self.clean_stops,
            &mut self.kills,
            &mut self.interrupted_starts,
            &mut self.interrupted_first_starts,
            &mut self.joins,
            &mut self.join_retries,
            &mut self.damage_repaired,
            &mut self.damage_rejected,
            &mut self.replacements,
        ]
    }

    pub fn add(&mut self, mut other: Self) {
        for (sum, count) in self.counters().into_iter().zip(other.counters()) {
            *sum += *count;
        }
    }

    /// Returns the lowest counter.
    pub fn min_count(mut self) -> u64 {
        self.counters().into_iter().map(|count| *count).min().unwrap_or(0)
    }
}
