//! Computes the start times of a CronJob in its time zone.

use component_helpers::cron;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::CronJobSpec;

/// Maximum number of missed start times to enumerate.
pub(super) const MAX_MISSED_SCHEDULES: usize = 100;

/// The name that stands for the time zone of the controller manager.
const LOCAL_ZONE: &str = "Local";

/// A parsed schedule with its time zone.
#[derive(Debug)]
pub(super) struct Schedule {
    cron: cron::Schedule,
    pub(super) zone: TimeZone,
}

/// The start times within an interval.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DueTimes {
    /// The most recent start time.
    pub(super) last: Option<Timestamp>,
    /// The number of start times, capped at `MAX_MISSED_SCHEDULES + 1`.
    pub(super) count: usize,
}

impl Schedule {
    /// Parses the schedule and time zone. `default_zone` applies if the CronJob has none. The error
    /// is an event reason and message.
    pub(super) fn parse(
        spec: &CronJobSpec,
        default_zone: Option<&str>,
    ) -> Result<Self, (&'static str, String)> {
        let zone = match spec.time_zone.as_deref().or(default_zone) {
            None => TimeZone::UTC,
            Some(LOCAL_ZONE) => TimeZone::try_system().unwrap_or(TimeZone::UTC),
            Some(name) => TimeZone::get(name)
                .map_err(|e| ("UnknownTimeZone", format!("invalid timeZone: {name:?}: {e}")))?,
        };

        let text = &spec.schedule;
        let cron = cron::Schedule::parse(text).map_err(|error| {
            ("UnparseableSchedule", format!("unparseable schedule: {text:?} : {error}"))
        })?;
        Ok(Self { cron, zone })
    }

    /// Returns the first start time after `time`.
    pub(super) fn next(&self, time: Timestamp) -> Option<Timestamp> {
        self.cron.next(time, &self.zone)
    }

    /// Returns the start times after `from`, up to and including `to`.
    pub(super) fn due_between(&self, from: Timestamp, to: Timestamp) -> DueTimes {
        let mut due = DueTimes::default();
        let mut cursor = from;
        while let Some(next) = self.next(cursor)
            && next <= to
        {
            due = DueTimes { last: Some(next), count: due.count + 1 };
            cursor = next;

            if due.count > MAX_MISSED_SCHEDULES {
                // Too many to enumerate: jump to the most recent one.
                due.last = due.last.max(self.most_recent(next, to));
                break;
            }
        }

        due
    }

    /// Returns the last start time at or before `to`. `earlier` is any earlier start time.
    fn most_recent(&self, earlier: Timestamp, to: Timestamp) -> Option<Timestamp> {
        let period = to.as_second() - earlier.as_second();
        let before_end = |seconds: i64| Timestamp::from_second(to.as_second() - seconds).ok();
        if let Some(interval) = self.cron.interval_seconds() {
            return before_end(period % interval);
        }

        // Search a window before `to` that doubles until it contains a start time.
        let next_due = |time: Timestamp| self.next(time).filter(|next| *next <= to);
        let windows =
            std::iter::successors(Some(60), |seconds| (*seconds < period).then(|| seconds * 2));
        let first = windows.filter_map(before_end).find_map(next_due);
        std::iter::successors(first, |time| next_due(*time)).last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(text: &str, zone: Option<&str>) -> Schedule {
        let schedule = text.to_owned();
        let time_zone = zone.map(str::to_owned);
        let spec = CronJobSpec { schedule, time_zone, ..CronJobSpec::default() };
        Schedule::parse(&spec, None).unwrap()
    }

    fn cursor(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn next_start_honours_time_zone() {
        let now = cursor("2026-03-28T12:00:00Z");
        for (text, zone, next) in [
            ("*/15 * * * *", None, "2026-03-28T12:15:00Z"),
            ("5/20 * * * *", None, "2026-03-28T12:05:00Z"),
            ("0 0 ? * *", None, "2026-03-29T00:00:00Z"),
            ("? * * * *", None, "2026-03-28T12:01:00Z"),
            ("@hourly", None, "2026-03-28T13:00:00Z"),
            ("@every 90s", None, "2026-03-28T12:01:30Z"),
            ("30 8 * * MON-FRI", None, "2026-03-30T08:30:00Z"),
            ("0 9 * * *", Some("America/New_York"), "2026-03-28T13:00:00Z"),
            // If both day of month and day of week are set, either may match.
            ("0 0 1 * 0", None, "2026-03-29T00:00:00Z"),
        ] {
            assert_eq!(schedule(text, zone).next(now), Some(cursor(next)), "{text}");
        }
    }

    #[test]
    fn missed_starts_are_counted_and_latest_is_found() {
        let hourly = schedule("0 * * * *", None);
        let due =
            hourly.due_between(cursor("2026-01-01T00:00:00Z"), cursor("2026-01-01T03:30:00Z"));
        assert_eq!(due, DueTimes { last: Some(cursor("2026-01-01T03:00:00Z")), count: 3 });

        let uneven = schedule("* 0-3 1 1 *", None);
        let due =
            uneven.due_between(cursor("2024-01-01T00:00:00Z"), cursor("2026-06-01T00:00:00Z"));
        assert_eq!(due.last, Some(cursor("2026-01-01T03:59:00Z")));

        let minutely = schedule("* * * * *", None);
        let due =
            minutely.due_between(cursor("2020-01-01T00:00:00Z"), cursor("2026-01-01T03:30:30Z"));
        assert_eq!(
            due,
            DueTimes {
                last: Some(cursor("2026-01-01T03:30:00Z")),
                count: MAX_MISSED_SCHEDULES + 1
            }
        );
    }

    #[test]
    fn invalid_schedule_or_zone_reports_reason() {
        let spec = |schedule: &str, zone: &str| CronJobSpec {
            schedule: schedule.into(),
            time_zone: Some(zone.into()),
            ..CronJobSpec::default()
        };

        assert_eq!(
            Schedule::parse(&spec("* * * * *", "Mars/Base"), None).unwrap_err().0,
            "UnknownTimeZone"
        );

        assert_eq!(
            Schedule::parse(&spec("61 * * * *", "UTC"), None).unwrap_err().0,
            "UnparseableSchedule"
        );
    }

    #[test]
    fn default_zone_applies_only_without_time_zone() {
        let zone = |time_zone: Option<&str>, default_zone| {
            let time_zone = time_zone.map(str::to_owned);
            let spec = CronJobSpec { schedule: "@daily".into(), time_zone, ..Default::default() };
            Schedule::parse(&spec, default_zone).unwrap().zone
        };

        assert_eq!(zone(None, None), TimeZone::UTC);
        assert_eq!(zone(None, Some("Asia/Tokyo")).iana_name(), Some("Asia/Tokyo"));
        assert_eq!(zone(Some("Europe/Oslo"), Some(LOCAL_ZONE)).iana_name(), Some("Europe/Oslo"));
        assert_eq!(zone(None, Some(LOCAL_ZONE)), TimeZone::try_system().unwrap_or(TimeZone::UTC));
    }
}
