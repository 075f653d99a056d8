//! Decides when each namespace is scanned. It does no I/O, and its times are monotonic.
//!
//! The empty name stands for the cluster. Its scan also reports which results for namespaces still hold, so an
//! idle namespace is not scanned at all.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

/// The pause between two scans of a namespace, without and with findings.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const ALERT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a confirmed result counts. The next scan of the cluster ends sooner, unless it fails.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(20);

/// The pause is also this many times as long as the scan, which bounds what a tenant can cost.
const PAUSE_FACTOR: u32 = 4;

/// Without findings, a large namespace that keeps changing pauses this many times as long, up to the interval.
const HEALTHY_PAUSE_FACTOR: u32 = 400;
const MAX_HEALTHY_INTERVAL: Duration = Duration::from_secs(30);

/// The list is not current while a scan is later than this.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// What the schedule needs to know of a scan that has ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScanOutcome {
    /// The API server's ID of the result.
    pub(crate) result_id: u64,
    pub(crate) has_findings: bool,
    pub(crate) duration: Duration,
}

/// A scope whose scan is not running.
#[derive(Debug)]
struct Waiting {
    result_id: u64,
    /// The end of the pause after the last scan.
    earliest: Duration,
    due: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// `None` while the scan runs.
    scopes: BTreeMap<String, Option<Waiting>>,
    /// The waiting namespaces, by the time at which they are due.
    queue: BTreeSet<(Duration, String)>,
}

impl Schedule {
    /// Sets what is scanned. A new scope is due at once.
    pub(crate) fn set_scopes(&mut self, scopes: &BTreeSet<String>, now: Duration) {
        self.scopes.retain(|name, _| scopes.contains(name));
        self.queue.retain(|(_, name)| scopes.contains(name));
        for name in scopes {
            if !self.scopes.contains_key(name) {
                self.wait(name, Waiting { result_id: 0, earliest: now, due: now });
            }
        }
    }

    fn wait(&mut self, name: &str, waiting: Waiting) {
        let due = waiting.due;
        if let Some(Some(earlier)) = self.scopes.insert(name.to_owned(), Some(waiting)) {
            self.queue.remove(&(earlier.due, name.to_owned()));
        }
        if !name.is_empty() {
            self.queue.insert((due, name.to_owned()));
        }
    }

    /// Returns whether the scan of the cluster is due, and then counts it as running.
    pub(crate) fn start_cluster_scan(&mut self, now: Duration) -> bool {
        let cluster = self.scopes.get_mut("");
        cluster.and_then(|scope| scope.take_if(|waiting| waiting.due <= now)).is_some()
    }

    /// Returns the namespace that is most overdue, and counts its scan as running.
    pub(crate) fn start_namespace_scan(&mut self, now: Duration) -> Option<String> {
        self.queue.first().filter(|(due, _)| *due <= now)?;
        let (_, name) = self.queue.pop_first()?;
        self.scopes.insert(name.clone(), None);
        Some(name)
    }

    pub(crate) fn finish(&mut self, name: &str, outcome: ScanOutcome, now: Duration) {
        let interval = match (outcome.has_findings, name) {
            (true, _) => ALERT_INTERVAL,
            (false, "") => IDLE_INTERVAL,
            _ => {
                (outcome.duration * HEALTHY_PAUSE_FACTOR).clamp(IDLE_INTERVAL, MAX_HEALTHY_INTERVAL)
            }
        };
        let factor = if name.is_empty() { 1 } else { PAUSE_FACTOR };
        let due = now + interval.max(outcome.duration * factor);
        if self.scopes.contains_key(name) {
            self.wait(name, Waiting { result_id: outcome.result_id, earliest: due, due });
        }
    }

    /// Postpones the namespaces whose results are `unchanged`, and returns them. The others are due again.
    pub(crate) fn confirm(&mut self, unchanged: &HashSet<u64>, now: Duration) -> Vec<String> {
        let mut confirmed = Vec::new();
        self.queue.clear();

        for (name, waiting) in self.scopes.iter_mut().filter(|(name, _)| !name.is_empty()) {
            let Some(waiting) = waiting else { continue };
            if unchanged.contains(&waiting.result_id) {
                waiting.due = waiting.earliest.max(now + CONFIRMATION_PERIOD);
                confirmed.push(name.clone());
            } else {
                waiting.due = waiting.due.min(waiting.earliest.max(now));
            }
            self.queue.insert((waiting.due, name.clone()));
        }
        confirmed
    }

    /// Returns whether no scan is much later than it should be.
    pub(crate) fn is_on_time(&self, now: Duration) -> bool {
        self.queue.first().is_none_or(|(due, _)| now.saturating_sub(*due) <= MAX_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a namespace is scanned in 100. `check` says whether its result holds at a
    /// scan of the cluster, or `None` if that fails.
    fn scan_times(check: impl Fn(u64) -> Option<bool>) -> Vec<u64> {
        let mut schedule = Schedule::default();
        schedule.set_scopes(&[String::new(), "shop".to_owned()].into(), Duration::ZERO);

        let mut times = Vec::new();
        for second in 0..100 {
            let now = Duration::from_secs(second);
            if schedule.start_cluster_scan(now) {
                schedule.finish("", ScanOutcome::default(), now);
                if let Some(holds) = check(second) {
                    schedule.confirm(&HashSet::from_iter(holds.then_some(7)), now);
                }
            }
            if let Some(name) = schedule.start_namespace_scan(now) {
                schedule.finish(&name, ScanOutcome { result_id: 7, ..ScanOutcome::default() }, now);
                times.push(second);
            }
        }
        times
    }

    #[test]
    fn namespace_is_scanned_again_only_after_a_change_or_without_a_confirmation() {
        assert_eq!(scan_times(|_| Some(true)), [0]);
        assert_eq!(scan_times(|second| Some(second != 50)), [0, 50]);
        assert_eq!(scan_times(|second| (second < 70).then_some(true)), [0, 80, 90]);
    }
}
