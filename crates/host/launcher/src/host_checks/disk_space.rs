//! Tells when a file system is nearly full, or is filling up steadily.

use std::collections::VecDeque;
use std::time::Duration;

use apimachinery::time::human_duration;

/// The node agent evicts pods when less than this is available, by default.
const EVICTION_PERCENT: u64 = 10;
const NEARLY_FULL_PERCENT: u64 = 12;

/// It does so too below 5% of the inodes.
const FEW_INODES_PERCENT: u64 = 7;

/// A trend needs this many samples, each with less space than the one before.
const SAMPLES: usize = 7;

/// A runaway log is seen within minutes, and a growing database within hours.
const TRENDS: [Trend; 2] = [
    Trend { step: Duration::from_secs(15), horizon: Duration::from_secs(30 * 60) },
    Trend { step: Duration::from_secs(3600), horizon: Duration::from_secs(48 * 3600) },
];

struct Trend {
    /// The shortest time between two samples.
    step: Duration,
    /// How far ahead it looks.
    horizon: Duration,
}

#[derive(Clone, Copy)]
pub(super) struct Usage {
    /// On the monotonic clock.
    pub(super) time: Duration,
    pub(super) available_bytes: u64,
    pub(super) total_bytes: u64,
    /// `None` if the file system has no fixed number of inodes.
    pub(super) free_inodes_percent: Option<u64>,
}

/// The samples of one file system for each of [`TRENDS`], newest first.
#[derive(Default)]
pub(super) struct DiskHistory([VecDeque<Usage>; 2]);

impl DiskHistory {
    /// Adds a sample, and describes the shortage if there is one.
    pub(super) fn observe(&mut self, usage: Usage) -> Option<String> {
        let reserve = usage.total_bytes / 100 * EVICTION_PERCENT;
        let mut forecast = None;

        for (trend, samples) in TRENDS.iter().zip(&mut self.0) {
            if samples.front().is_none_or(|last| usage.time >= last.time + trend.step) {
                samples.push_front(usage);
                samples.truncate(SAMPLES);
            }
            let seconds = usage
                .available_bytes
                .saturating_sub(reserve)
                .checked_div(steady_bytes_per_second(samples));
            forecast = forecast.or(seconds.filter(|seconds| *seconds < trend.horizon.as_secs()));
        }

        if let Some(percent) = usage.free_inodes_percent.filter(|free| *free < FEW_INODES_PERCENT) {
            return Some(format!("has too many files, with {percent}% of its inodes free"));
        }

        let percent = usage.available_bytes.checked_div(usage.total_bytes / 100)?;
        if percent < NEARLY_FULL_PERCENT {
            return Some(format!("is nearly full, with {percent}% free"));
        }
        let time = human_duration(forecast?.try_into().ok()?);
        Some(format!("has {percent}% free, and at this rate will be too full for pods in {time}"))
    }
}

/// Returns the lowest rate of all steps, so that one large download makes no trend.
fn steady_bytes_per_second(samples: &VecDeque<Usage>) -> u64 {
    let rates = samples.iter().zip(samples.iter().skip(1)).map(|(new, old)| {
        old.available_bytes.saturating_sub(new.available_bytes)
            / new.time.saturating_sub(old.time).as_secs().max(1)
    });
    if samples.len() < SAMPLES { 0 } else { rates.min().unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_reported_when_nearly_full_or_filling_steadily() {
        for (step_seconds, free_percent, expected) in [
            (20, &[50][..], ""),
            (20, &[11], "is nearly full"),
            (20, &[46, 45, 44, 43, 42, 41, 40], "in 10m"),
            (20, &[80, 80, 60, 40, 20, 20, 20], ""),
            (3600, &[46, 45, 44, 43, 42, 41, 40], "in 30h"),
            (3600, &[96, 95, 94, 93, 92, 91, 90], ""),
        ] {
            let mut history = DiskHistory::default();
            let mut result = String::new();
            for (percent, step) in free_percent.iter().zip(0..) {
                let usage = Usage {
                    free_inodes_percent: None,
                    time: Duration::from_secs(step * step_seconds),
                    available_bytes: percent << 30,
                    total_bytes: 100 << 30,
                };
                result = history.observe(usage).unwrap_or_default();
            }
            assert!(
                result.contains(expected) && result.is_empty() == expected.is_empty(),
                "{free_percent:?}: {result}"
            );
        }
    }
}
