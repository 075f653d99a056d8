//! Parses CronJob schedules and computes start times in the CronJob's time zone.

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};
use k8s_openapi::api::batch::v1::CronJobSpec;

/// Maximum number of missed start times to enumerate.
pub(super) const MAX_MISSED_SCHEDULES: usize = 100;

/// A parsed schedule with its time zone.
#[derive(Debug)]
pub(super) struct Schedule {
    kind: ScheduleKind,
    pub(super) zone: TimeZone,
}

#[derive(Debug)]
enum ScheduleKind {
    Cron(Box<Cron>),
    /// A fixed interval since the last run, such as `@every 5m`.
    Every(SignedDuration),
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
    /// Parses the schedule and time zone. The error is an event reason and message.
    pub(super) fn parse(spec: &CronJobSpec) -> Result<Self, (&'static str, String)> {
        let zone = match spec.time_zone.as_deref() {
            None => TimeZone::UTC,
            Some(name) => TimeZone::get(name)
                .map_err(|e| ("UnknownTimeZone", format!("invalid timeZone: {name:?}: {e}")))?,
        };

        let text = spec.schedule.trim();
        let parse_error =
            |e: String| ("UnparseableSchedule", format!("unparseable schedule: {text:?} : {e}"));

        if let Some(every) = text.strip_prefix("@every ") {
            let every: SignedDuration =
                every.trim().parse().map_err(|e: jiff::Error| parse_error(e.to_string()))?;
            let every = every.max(SignedDuration::from_secs(1));
            return Ok(Self { kind: ScheduleKind::Every(every), zone });
        }

        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);

        // The parser lacks `@midnight` and treats `*/1` as a restriction on the day.
        let fields = text.split_whitespace().map(|field| match field {
            "@midnight" => "@daily",
            "*/1" => "*",
            other => other,
        });

        let cron = parser.sloppy_ranges(true).build().parse(&fields.collect::<Vec<_>>().join(" "));
        let cron = cron.map_err(|e| parse_error(e.to_string()))?;
        Ok(Self { kind: ScheduleKind::Cron(Box::new(cron)), zone })
    }

    /// Returns the first start time after `time`.
    pub(super) fn next(&self, time: Timestamp) -> Option<Timestamp> {
        match &self.kind {
            ScheduleKind::Every(every) => time.checked_add(*every).ok(),
            ScheduleKind::Cron(cron) => {
                let zoned: Zoned = time.to_zoned(self.zone.clone());
                cron.find_next_occurrence(&zoned, false).ok().map(|next| next.timestamp())
            }
        }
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
        let to = to.as_second();
        match &self.kind {
            ScheduleKind::Every(every) => {
                Timestamp::from_second(to - (to - earlier.as_second()) % every.as_secs()).ok()
            }
            ScheduleKind::Cron(cron) => {
                let zoned = Timestamp::from_second(to).ok()?.to_zoned(self.zone.clone());
                cron.find_previous_occurrence(&zoned, true).ok().map(|last| last.timestamp())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(text: &str, zone: Option<&str>) -> Schedule {
        let schedule = text.to_owned();
        let time_zone = zone.map(str::to_owned);
        Schedule::parse(&CronJobSpec { schedule, time_zone, ..CronJobSpec::default() }).unwrap()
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
            Schedule::parse(&spec("* * * * *", "Mars/Base")).unwrap_err().0,
            "UnknownTimeZone"
        );

        assert_eq!(
            Schedule::parse(&spec("61 * * * *", "UTC")).unwrap_err().0,
            "UnparseableSchedule"
        );
    }
}
