//! Auto-compaction: decides when and to which revision history is compacted. The caller supplies
//! the time.
//!
//! Upstream: etcd's `v3compactor`.

use std::collections::VecDeque;
use std::time::Duration;

/// The auto-compaction retention policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// Keeps all history until a client compacts.
    All,
    /// Keeps history for this duration (`periodic` mode).
    Time(Duration),
    /// Keeps this many revisions (`revision` mode).
    Revisions(i64),
}

/// Interval between compactions in revision mode, as in etcd.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum interval between compactions in periodic mode, as in etcd.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Number of revision samples taken per compaction interval.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// Samples the current revision over time to choose compaction targets.
#[derive(Debug)]
pub struct Compactor {
    retention: Retention,
    samples: VecDeque<(Duration, i64)>,
    last_compaction: Duration,
}

impl Compactor {
    /// Creates a compactor whose first interval starts at `now`.
    #[must_use]
    pub fn new(retention: Retention, now: Duration) -> Self {
        Self { retention, samples: VecDeque::new(), last_compaction: now }
    }

    /// Returns the interval at which to poll, or `None` if auto-compaction is off.
    #[must_use]
    pub fn period(&self) -> Option<Duration> {
        match self.retention {
            Retention::All => None,
            Retention::Revisions(_) => Some(REVISION_MODE_INTERVAL),
            Retention::Time(time) => Some(time.min(PERIODIC_INTERVAL_MAX) / SAMPLES_PER_INTERVAL),
        }
    }

    /// Records the current revision and returns the revision to compact to, if a compaction is due.
    pub fn poll(&mut self, now: Duration, revision: i64) -> Option<i64> {
        match self.retention {
            Retention::All => None,
            Retention::Revisions(count) => Some(revision - count).filter(|target| *target > 0),
            Retention::Time(time) => {
                self.samples.push_back((now, revision));
                let is_expired = |samples: &VecDeque<(Duration, i64)>, index: usize| {
                    samples.get(index).is_some_and(|(at, _)| now.saturating_sub(*at) >= time)
                };

                // Keep only the newest sample that is older than the retention. It is the
                // compaction target.
                while is_expired(&self.samples, 1) {
                    self.samples.pop_front();
                }

                let interval_elapsed =
                    now.saturating_sub(self.last_compaction) >= time.min(PERIODIC_INTERVAL_MAX);
                if !interval_elapsed || !is_expired(&self.samples, 0) {
                    return None;
                }

                self.last_compaction = now;
                self.samples.front().map(|(_, revision)| *revision)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_mode_retains_recent_history() {
        let minutes = |n: u64| Duration::from_secs(60 * n);
        let mut compactor = Compactor::new(Retention::Time(minutes(120)), minutes(0));
        assert_eq!(compactor.period(), Some(minutes(6)));

        let mut done = Vec::new();
        for n in 0..=50u64 {
            let revision = i64::try_from(100 + n).unwrap();
            done.extend(compactor.poll(minutes(6 * n), revision).map(|target| (6 * n, target)));
        }

        // Compaction first runs after two hours, then hourly, to the revision of two hours earlier.
        assert_eq!(done, [(120, 100), (180, 110), (240, 120), (300, 130)]);
    }

    #[test]
    fn revision_mode_retains_revision_count() {
        let mut compactor = Compactor::new(Retention::Revisions(100), Duration::ZERO);
        assert_eq!(compactor.poll(REVISION_MODE_INTERVAL, 100), None);
        assert_eq!(compactor.poll(REVISION_MODE_INTERVAL, 250), Some(150));

        assert_eq!(
            Compactor::new(Retention::All, Duration::ZERO).poll(REVISION_MODE_INTERVAL, 250),
            None
        );
    }
}
