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

/// The minimum and maximum of each cron field, and the names of its values starting at the minimum.
const FIELDS: [(i64, i64, &[&str]); 5] =
    [(0, 59, &[]), (0, 23, &[]), (1, 31, &[]), (1, 12, MONTHS), (0, 6, DAYS)];
const DESCRIPTORS: [&str; 7] =
    ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];

/// Validates a schedule and returns the parser's error message.
pub(crate) fn validate_schedule(text: &str) -> Result<(), String> {
    let mut text = text;
    if let Some((zone, rest)) = ["TZ=", "CRON_TZ="]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .and_then(|rest| rest.split_once(' '))
    {
        if !is_known_zone(zone) {
            return Err(format!("provided bad location {zone}: unknown time zone {zone}"));
        }
        text = rest.trim();
    }

    if text.starts_with('@') {
        return validate_descriptor(text);
    }

    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        let shown = fields.join(" ");
        return Err(format!("expected exactly 5 fields, found {}: [{shown}]", fields.len()));
    }

    let mut all = fields.iter().zip(FIELDS);
    all.try_for_each(|(field, bounds)| {
        field
            .split(',')
            .filter(|part| !part.is_empty())
            .try_for_each(|part| validate_range(part, bounds))
    })
}

fn validate_descriptor(text: &str) -> Result<(), String> {
    match text.strip_prefix("@every ") {
        Some(every) if apimachinery::time::parse_duration(every).is_some() => Ok(()),
        Some(every) => Err(format!(
            "failed to parse duration {text}: time: invalid duration {}",
            Value::from(every)
        )),
        None if DESCRIPTORS.contains(&text) => Ok(()),
        None => Err(format!("unrecognized descriptor: {text}")),
    }
}

fn validate_range(part: &str, (min, max, names): (i64, i64, &[&str])) -> Result<(), String> {
    let (ends, step) = part.split_once('/').map_or((part, None), |(e, s)| (e, Some(s)));
    let (first, last) = ends.split_once('-').map_or((ends, None), |(f, l)| (f, Some(l)));
    let number = |text: &str| {
        let named = names.iter().position(|name| text.eq_ignore_ascii_case(name));
        match named.and_then(|i| i64::try_from(i).ok()) {
            Some(i) => Ok(min + i),
            None => parse_non_negative(text),
        }
    };

    let (start, mut end) = match (first, last) {
        ("*" | "?", _) => (min, max),
        (_, Some(last)) if last.contains('-') => {
            number(first)?;
            return Err(format!("too many hyphens: {part}"));
        }
        (_, last) => {
            let start = number(first)?;
            (start, last.map_or(Ok(start), number)?)
        }
    };

    let every = match step {
        Some(step) if step.contains('/') => return Err(format!("too many slashes: {part}")),
        Some(step) => parse_non_negative(step)?,
        None => 1,
    };

    if step.is_some() && last.is_none() {
        end = max;
    }

    if start < min {
        Err(format!("beginning of range ({start}) below minimum ({min}): {part}"))
    } else if end > max {
        Err(format!("end of range ({end}) above maximum ({max}): {part}"))
    } else if start > end {
        Err(format!("beginning of range ({start}) beyond end of range ({end}): {part}"))
    } else if every == 0 {
        Err(format!("step of range should be a positive number: {part}"))
    } else {
        Ok(())
    }
}

fn parse_non_negative(text: &str) -> Result<i64, String> {
    match text.parse::<i64>() {
        Ok(n) if n < 0 => Err(format!("negative number ({n}) not allowed: {text}")),
        Ok(n) => Ok(n),
        Err(_) => Err(format!(
            "failed to parse int from {text}: strconv.Atoi: parsing {}: invalid syntax",
            Value::from(text)
        )),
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
    let part = |part: &str| {
        let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '+');
        (1..=14).contains(&part.len())
            && part.chars().all(known)
            && !matches!(part, "." | "..")
            && !part.starts_with('-')
    };

    let local = text.eq_ignore_ascii_case("local");
    if text.is_empty() {
        errs.invalid(path, "", "timeZone must be nil or non-empty string");
        return;
    }

    if local {
        let detail =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        errs.invalid(path, text, detail);
    }

    if !text.split('/').all(part) || (text != "Local" && !is_known_zone(text)) {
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
            assert_eq!(validate_schedule(text).err().unwrap_or_default(), expected, "{text}");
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
