//! Parses CronJob schedules and computes their start times, for validation and the controller.
//!
//! The syntax, the times and the error messages match the standard parser of
//! `github.com/robfig/cron`.

use apimachinery::value::Value;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

/// A schedule that has no start time within this period has none at all.
const SEARCH_PERIOD: SignedDuration = SignedDuration::from_hours(5 * 366 * 24);

const MONTHS: &[&str] =
    &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The allowed values of one cron field.
#[derive(Clone, Copy)]
struct FieldBounds {
    min: i64,
    max: i64,
    /// Names for the values, starting at `min`.
    names: &'static [&'static str],
}

/// Minute, hour, day of month, month and day of week.
const FIELDS: [FieldBounds; 5] = [
    FieldBounds { min: 0, max: 59, names: &[] },
    FieldBounds { min: 0, max: 23, names: &[] },
    FieldBounds { min: 1, max: 31, names: &[] },
    FieldBounds { min: 1, max: 12, names: MONTHS },
    FieldBounds { min: 0, max: 6, names: DAYS },
];

/// A syntax error in a cron schedule.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum ScheduleError {
    #[error("provided bad location {0}: unknown time zone {0}")]
    UnknownZone(String),
    #[error("expected exactly 5 fields, found {}: [{}]", .0.len(), .0.join(" "))]
    FieldCount(Vec<String>),
    #[error("failed to parse duration @every {0}: time: invalid duration {quoted}", quoted = Value::from(.0.as_str()))]
    InvalidDuration(String),
    #[error("unrecognized descriptor: {0}")]
    UnknownDescriptor(String),
    #[error("too many hyphens: {0}")]
    TooManyHyphens(String),
    #[error("too many slashes: {0}")]
    TooManySlashes(String),
    #[error("beginning of range ({start}) below minimum ({min}): {range}")]
    BelowMinimum { start: i64, min: i64, range: String },
    #[error("end of range ({end}) above maximum ({max}): {range}")]
    AboveMaximum { end: i64, max: i64, range: String },
    #[error("beginning of range ({start}) beyond end of range ({end}): {range}")]
    Reversed { start: i64, end: i64, range: String },
    #[error("step of range should be a positive number: {0}")]
    ZeroStep(String),
    #[error("negative number ({number}) not allowed: {text}")]
    Negative { number: i64, text: String },
    #[error("failed to parse int from {0}: strconv.Atoi: parsing {quoted}: invalid syntax", quoted = Value::from(.0.as_str()))]
    NotANumber(String),
}

/// Five cron fields, or a descriptor such as `@daily` or `@every 5m`.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// The zone of a `TZ=` or `CRON_TZ=` prefix.
    zone: Option<TimeZone>,
    times: Times,
}

#[derive(Debug, Clone)]
enum Times {
    /// In the order of `FIELDS`.
    Fields([Field; 5]),
    /// A number of seconds since the last run.
    Every(i64),
}

/// The values that one field matches.
#[derive(Debug, Clone, Copy, Default)]
struct Field {
    /// One bit for each value.
    values: u64,
    /// Whether the field has a `*` or `?` without a step.
    is_wildcard: bool,
}

impl Field {
    fn matches(self, value: i8) -> bool {
        self.values & (1 << value) != 0
    }
}

impl Schedule {
    /// Parses the `schedule` of a CronJob.
    ///
    /// # Errors
    /// If the syntax, a value or the time zone is invalid.
    pub fn parse(text: &str) -> Result<Self, ScheduleError> {
        let prefixed = text.strip_prefix("TZ=").or(text.strip_prefix("CRON_TZ="));
        let Some((name, rest)) = prefixed.and_then(|rest| rest.split_once(' ')) else {
            return Ok(Self { zone: None, times: parse_times(text)? });
        };

        if !is_known_zone(name) {
            return Err(ScheduleError::UnknownZone(name.to_owned()));
        }
        Ok(Self { zone: TimeZone::get(name).ok(), times: parse_times(rest.trim())? })
    }

    /// Returns the interval of an `@every` schedule, in seconds.
    #[must_use]
    pub fn interval_seconds(&self) -> Option<i64> {
        match self.times {
            Times::Every(seconds) => Some(seconds),
            Times::Fields(_) => None,
        }
    }

    /// Returns the first start time after `time`, in `zone` unless the schedule names its own. A
    /// local time that daylight saving time skips never starts, and one that it repeats starts twice.
    #[must_use]
    pub fn next(&self, time: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let fields = match &self.times {
            Times::Fields(fields) => fields,
            Times::Every(seconds) => {
                return Timestamp::from_second(time.as_second() + seconds).ok();
            }
        };

        let zone = self.zone.as_ref().unwrap_or(zone);
        let mut next = Timestamp::from_second((time.as_second().div_euclid(60) + 1) * 60).ok()?;
        while next.duration_since(time) < SEARCH_PERIOD {
            match minutes_to_skip(fields, zone.to_datetime(next)) {
                0 => return Some(next),
                minutes => next = next.checked_add(SignedDuration::from_mins(minutes)).ok()?,
            }
        }

        None
    }
}

/// Returns 0 if `time` matches, and otherwise a number of minutes in which no time does.
fn minutes_to_skip(fields: &[Field; 5], time: DateTime) -> i64 {
    let [minute, hour, day, month, weekday] = *fields;
    let is_day = day.matches(time.day());
    let is_weekday = weekday.matches(time.weekday().to_sunday_zero_offset());

    // If both the day of the month and the day of the week are restricted, either may match.
    let has_wildcard = day.is_wildcard || weekday.is_wildcard;
    let day_matches = if has_wildcard { is_day && is_weekday } else { is_day || is_weekday };

    let rest_of_hour = 60 - i64::from(time.minute());
    if !day_matches || !month.matches(time.month()) {
        // Stop short of midnight, because daylight saving time may shorten this day.
        rest_of_hour + 60 * (20 - i64::from(time.hour())).max(0)
    } else if !hour.matches(time.hour()) {
        rest_of_hour
    } else {
        i64::from(!minute.matches(time.minute()))
    }
}

fn parse_times(text: &str) -> Result<Times, ScheduleError> {
    if let Some(every) = text.strip_prefix("@every ") {
        let interval = apimachinery::time::parse_duration(every)
            .ok_or_else(|| ScheduleError::InvalidDuration(every.to_owned()))?;
        return Ok(Times::Every(interval.as_secs().max(1)));
    }

    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => {
            return Err(ScheduleError::UnknownDescriptor(text.to_owned()));
        }
        _ => text,
    };

    let lists: Vec<&str> = text.split_whitespace().collect();
    if lists.len() != FIELDS.len() {
        return Err(ScheduleError::FieldCount(lists.into_iter().map(str::to_owned).collect()));
    }

    let mut fields = [Field::default(); 5];
    for ((field, list), bounds) in fields.iter_mut().zip(lists).zip(FIELDS) {
        for part in list.split(',').filter(|part| !part.is_empty()) {
            let range = parse_range(part, bounds)?;
            field.values |= range.values;
            field.is_wildcard |= range.is_wildcard;
        }
    }

    Ok(Times::Fields(fields))
}

/// Parses one element of a list, such as `5`, `1-5` or `*/2`.
fn parse_range(part: &str, bounds: FieldBounds) -> Result<Field, ScheduleError> {
    let FieldBounds { min, max, names } = bounds;
    let (range, step) = part.split_once('/').map_or((part, None), |(e, s)| (e, Some(s)));
    let (first, last) = range.split_once('-').map_or((range, None), |(f, l)| (f, Some(l)));
    let parse_value = |text: &str| {
        let name_index = names.iter().position(|name| text.eq_ignore_ascii_case(name));
        match name_index.and_then(|i| i64::try_from(i).ok()) {
            Some(i) => Ok(min + i),
            None => parse_non_negative(text),
        }
    };

    let (start, mut end) = match (first, last) {
        ("*" | "?", _) => (min, max),
        (_, Some(last)) if last.contains('-') => {
            parse_value(first)?;
            return Err(ScheduleError::TooManyHyphens(part.to_owned()));
        }
        (_, last) => {
            let start = parse_value(first)?;
            (start, last.map_or(Ok(start), parse_value)?)
        }
    };

    let step_size = match step {
        Some(step) if step.contains('/') => {
            return Err(ScheduleError::TooManySlashes(part.to_owned()));
        }
        Some(step) => parse_non_negative(step)?,
        None => 1,
    };

    // `N/step` means from `N` to the maximum.
    if step.is_some() && last.is_none() {
        end = max;
    }

    if start < min {
        Err(ScheduleError::BelowMinimum { start, min, range: part.to_owned() })
    } else if end > max {
        Err(ScheduleError::AboveMaximum { end, max, range: part.to_owned() })
    } else if start > end {
        Err(ScheduleError::Reversed { start, end, range: part.to_owned() })
    } else if step_size == 0 {
        Err(ScheduleError::ZeroStep(part.to_owned()))
    } else {
        let values = (start..=end).step_by(usize::try_from(step_size).unwrap_or(usize::MAX));
        Ok(Field {
            values: values.fold(0, |bits, value| bits | (1 << value)),
            is_wildcard: matches!(first, "*" | "?") && step_size == 1,
        })
    }
}

fn parse_non_negative(text: &str) -> Result<i64, ScheduleError> {
    match text.parse::<i64>() {
        Ok(n) if n < 0 => Err(ScheduleError::Negative { number: n, text: text.to_owned() }),
        Ok(n) => Ok(n),
        Err(_) => Err(ScheduleError::NotANumber(text.to_owned())),
    }
}

/// Returns whether the host's time zone database has the zone. Without a database, every name is
/// accepted.
#[must_use]
pub fn is_known_zone(name: &str) -> bool {
    jiff::tz::db().is_definitively_empty() || jiff::tz::TimeZone::get(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_errors_match_robfig_cron() {
        let cases = [
            ("*/5 * * * *", ""),
            ("0 9-17 * jan,FEB mon-fri", ""),
            ("@every 1h30m", ""),
            ("@daily", ""),
            ("@often", "unrecognized descriptor: @often"),
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("5-2 * * * *", "beginning of range (5) beyond end of range (2): 5-2"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            (
                "x * * * *",
                "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax",
            ),
        ];

        for (text, expected) in cases {
            assert_eq!(
                Schedule::parse(text).err().map(|error| error.to_string()).unwrap_or_default(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn start_times_match_robfig_cron() {
        // Berlin's clocks advance on Sunday, 2026-03-29, and go back on 2026-10-25.
        let berlin = TimeZone::get("Europe/Berlin").unwrap();
        let saturday = "2026-03-28T12:00:00Z";

        for (text, after, expected) in [
            ("? * * * *", saturday, "2026-03-28T12:01:00Z"),
            ("* ? * ? *", saturday, "2026-03-28T12:01:00Z"),
            ("0-59, * * * *", saturday, "2026-03-28T12:01:00Z"),
            ("*-5 * * * *", "2026-03-28T12:30:00Z", "2026-03-28T12:31:00Z"),
            ("+5/100 * * * *", saturday, "2026-03-28T12:05:00Z"),
            ("@every 1m0.5s", saturday, "2026-03-28T12:01:00Z"),
            ("@every -1h", saturday, "2026-03-28T12:00:01Z"),
            ("@weekly", saturday, "2026-03-28T23:00:00Z"),
            ("CRON_TZ=Asia/Kolkata 0 9 * * *", saturday, "2026-03-29T03:30:00Z"),
            // A wildcard lets the other day field decide, but a step or a full range does not.
            ("0 0 */1 * mon", saturday, "2026-03-29T22:00:00Z"),
            ("0 0 5,* * mon", saturday, "2026-03-29T22:00:00Z"),
            ("0 0 */2 * mon", saturday, "2026-03-28T23:00:00Z"),
            ("0 0 1 * 0-6", saturday, "2026-03-28T23:00:00Z"),
            ("30 2 * * *", saturday, "2026-03-30T00:30:00Z"),
            ("30 2 * * *", "2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"),
            ("0 0 29 2 *", saturday, "2028-02-28T23:00:00Z"),
            ("0 0 30 2 *", saturday, "never"),
            (", * * * *", saturday, "never"),
        ] {
            let next = Schedule::parse(text).unwrap().next(after.parse().unwrap(), &berlin);
            assert_eq!(next, expected.parse().ok(), "{text}");
        }
    }
}
