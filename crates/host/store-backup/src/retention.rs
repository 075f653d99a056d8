//! Decides which scheduled backups to keep. The rules are those of `restic forget`.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use host::settings::BackupConfig;
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Returns those of `times` to keep: the last few, and the last of each hour, day, week and month.
/// Only periods that have a backup count, so an outage expires nothing. Periods are in UTC.
#[must_use]
pub fn kept(times: &BTreeSet<Timestamp>, config: &BackupConfig) -> BTreeSet<Timestamp> {
    type Period = fn(Timestamp) -> i64;
    let rules: [(u32, Period); 4] = [
        (config.keep_hourly, |time| time.as_second() / 3600),
        (config.keep_daily, day),
        // The first day of Unix time was a Thursday, and weeks start on Monday.
        (config.keep_weekly, |time| (day(time) + 3) / 7),
        (config.keep_monthly, month),
    ];

    let mut kept = times.iter().rev().take(config.keep).copied().collect_set();
    for (count, period) in rules {
        let mut last_of_each = Vec::from_iter(times.iter().rev().copied());
        last_of_each.dedup_by_key(|time| period(*time));
        kept.extend(last_of_each.into_iter().take(count as usize));
    }
    kept
}

fn day(time: Timestamp) -> i64 {
    time.as_second() / 86_400
}

fn month(time: Timestamp) -> i64 {
    let date = TimeZone::UTC.to_datetime(time);
    i64::from(date.year()) * 12 + i64::from(date.month())
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn hourly_backups_reach_back_days_weeks_and_months() {
        let monday: Timestamp = "2027-08-16T09:00:00Z".parse().unwrap();
        let mut times = BTreeSet::new();
        for hours in (0..200 * 24).rev() {
            times.insert(monday - SignedDuration::from_hours(hours));
            times = kept(&times, &BackupConfig::default());
        }

        for day in ["08-12", "08-01", "03-31"] {
            assert!(times.contains(&format!("2027-{day}T23:00:00Z").parse().unwrap()), "{day}");
        }
        assert_eq!(times.len(), 24 + 5 + 2 + 5);
    }
}
