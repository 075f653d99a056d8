//! Validation of CronJob schedules (five cron fields or a descriptor such as `@daily`) and time
//! zones.
//!
//! The error messages match `github.com/robfig/cron`.

use crate::validation::FieldPath;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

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

const DESCRIPTORS: [&str; 7] =
    ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];

/// A syntax error in a cron schedule.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScheduleError {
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

/// Validates a schedule.
pub(crate) fn validate_schedule(text: &str) -> Result<(), ScheduleError> {
    let mut text = text;
    if let Some((zone, rest)) = ["TZ=", "CRON_TZ="]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .and_then(|rest| rest.split_once(' '))
    {
        if !is_known_zone(zone) {
            return Err(ScheduleError::UnknownZone(zone.to_owned()));
        }
        text = rest.trim();
    }

    if text.starts_with('@') {
        return validate_descriptor(text);
    }

    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        return Err(ScheduleError::FieldCount(fields.into_iter().map(str::to_owned).collect()));
    }

    let mut fields_with_bounds = fields.iter().zip(FIELDS);
    fields_with_bounds.try_for_each(|(field, bounds)| {
        field
            .split(',')
            .filter(|part| !part.is_empty())
            .try_for_each(|part| validate_range(part, bounds))
    })
}

fn validate_descriptor(text: &str) -> Result<(), ScheduleError> {
    match text.strip_prefix("@every ") {
        Some(every) if apimachinery::time::parse_duration(every).is_some() => Ok(()),
        Some(every) => Err(ScheduleError::InvalidDuration(every.to_owned())),
        None if DESCRIPTORS.contains(&text) => Ok(()),
        None => Err(ScheduleError::UnknownDescriptor(text.to_owned())),
    }
}

fn validate_range(part: &str, bounds: FieldBounds) -> Result<(), ScheduleError> {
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
        Ok(())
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
fn is_known_zone(name: &str) -> bool {
    jiff::tz::db().is_definitively_empty() || jiff::tz::TimeZone::get(name).is_ok()
}

/// Validates an IANA time zone name.
pub(crate) fn validate_time_zone(path: FieldPath<'_>, zone: &Value, errs: &mut FieldErrors) {
    let Some(text) = zone.as_str() else { return };
    let is_valid_component = |is_valid_component: &str| {
        let is_allowed_char =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '+');
        (1..=14).contains(&is_valid_component.len())
            && is_valid_component.chars().all(is_allowed_char)
            && !matches!(is_valid_component, "." | "..")
            && !is_valid_component.starts_with('-')
    };

    let is_local = text.eq_ignore_ascii_case("local");
    if text.is_empty() {
        errs.invalid(path, "", "timeZone must be nil or non-empty string");
        return;
    }

    if is_local {
        let detail =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        errs.invalid(path, text, detail);
    }

    if !text.split('/').all(is_valid_component) || (text != "Local" && !is_known_zone(text)) {
        errs.invalid(path, text, format!("unknown time zone {text}"));
    }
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
                validate_schedule(text).err().map(|error| error.to_string()).unwrap_or_default(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn time_zone_must_be_explicit_iana_name() {
        for (name, error_count) in [("Europe/Berlin", 0), ("", 1), ("local", 2), ("a//b", 1)] {
            let mut errs = FieldErrors::new();
            validate_time_zone(format_args!("z"), &Value::from(name), &mut errs);
            assert_eq!(errs.len(), error_count, "{name}");
        }
    }
}
