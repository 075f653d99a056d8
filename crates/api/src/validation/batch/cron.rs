//! Rules of schedules: five fields as cron has them, or a word, and the zone they are meant in.

use crate::validation::At;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

const MONTHS: &[&str] =
    &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// The least and greatest value of each field, and names for them from the least on.
const FIELDS: [(i64, i64, &[&str]); 5] =
    [(0, 59, &[]), (0, 23, &[]), (1, 31, &[]), (1, 12, MONTHS), (0, 6, DAYS)];
const WORDS: [&str; 7] =
    ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];

/// Whether a schedule can be read.
pub(crate) fn parse(text: &str) -> Result<(), String> {
    let mut text = text;
    if let Some((zone, rest)) = ["TZ=", "CRON_TZ="]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .and_then(|rest| rest.split_once(' '))
    {
        if !is_zone(zone) {
            return Err(format!("provided bad location {zone}: unknown time zone {zone}"));
        }
        text = rest.trim();
    }
    if text.starts_with('@') {
        return word(text);
    }
    let fields: Vec<&str> = text.split_whitespace().collect();
    if fields.len() != FIELDS.len() {
        let shown = fields.join(" ");
        return Err(format!("expected exactly 5 fields, found {}: [{shown}]", fields.len()));
    }
    let mut all = fields.iter().zip(FIELDS);
    all.try_for_each(|(field, bounds)| {
        field.split(',').filter(|part| !part.is_empty()).try_for_each(|part| range(part, bounds))
    })
}

fn word(text: &str) -> Result<(), String> {
    match text.strip_prefix("@every ") {
        Some(every) if duration(every) => Ok(()),
        Some(every) => Err(format!(
            "failed to parse duration {text}: time: invalid duration {}",
            Value::from(every)
        )),
        None if WORDS.contains(&text) => Ok(()),
        None => Err(format!("unrecognized descriptor: {text}")),
    }
}

/// Numbers with units, as `1h30m`.
fn duration(text: &str) -> bool {
    let mut rest = text.trim_start_matches(['+', '-']);
    if rest == "0" {
        return true;
    }
    let some = !rest.is_empty();
    while !rest.is_empty() {
        let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let units = ["ns", "us", "µs", "ms", "s", "m", "h"];
        // The longest that fits, as `m` begins `ms`.
        let found = units.iter().filter(|u| unit.starts_with(**u)).max_by_key(|u| u.len());
        let Some(found) = found.filter(|_| unit.len() < rest.len()) else { return false };
        rest = &unit[found.len()..];
    }
    some
}

fn range(part: &str, (least, most, names): (i64, i64, &[&str])) -> Result<(), String> {
    let (ends, step) = part.split_once('/').map_or((part, None), |(e, s)| (e, Some(s)));
    let (first, last) = ends.split_once('-').map_or((ends, None), |(f, l)| (f, Some(l)));
    let number = |text: &str| {
        let named = names.iter().position(|name| text.eq_ignore_ascii_case(name));
        match named.and_then(|i| i64::try_from(i).ok()) {
            Some(i) => Ok(least + i),
            None => integer(text),
        }
    };
    let (start, mut end) = match (first, last) {
        ("*" | "?", _) => (least, most),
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
        Some(step) => integer(step)?,
        None => 1,
    };
    if step.is_some() && last.is_none() {
        end = most;
    }
    if start < least {
        Err(format!("beginning of range ({start}) below minimum ({least}): {part}"))
    } else if end > most {
        Err(format!("end of range ({end}) above maximum ({most}): {part}"))
    } else if start > end {
        Err(format!("beginning of range ({start}) beyond end of range ({end}): {part}"))
    } else if every == 0 {
        Err(format!("step of range should be a positive number: {part}"))
    } else {
        Ok(())
    }
}

fn integer(text: &str) -> Result<i64, String> {
    match text.parse::<i64>() {
        Ok(n) if n < 0 => Err(format!("negative number ({n}) not allowed: {text}")),
        Ok(n) => Ok(n),
        Err(_) => Err(format!(
            "failed to parse int from {text}: strconv.Atoi: parsing {}: invalid syntax",
            Value::from(text)
        )),
    }
}

/// Whether the machine knows the zone. One that knows none takes all.
fn is_zone(name: &str) -> bool {
    jiff::tz::db().is_definitively_empty() || jiff::tz::TimeZone::get(name).is_ok()
}

/// A zone by its IANA name.
pub(crate) fn time_zone(at: At<'_>, zone: &Value, errs: &mut FieldErrors) {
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
        errs.invalid(at, "", "timeZone must be nil or non-empty string");
        return;
    }
    if local {
        let why =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        errs.invalid(at, text, why);
    }
    if !text.split('/').all(part) || (text != "Local" && !is_zone(text)) {
        errs.invalid(at, text, format!("unknown time zone {text}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_read_as_cron_reads_them() {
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
        for (text, wanted) in cases {
            assert_eq!(parse(text).err().unwrap_or_default(), wanted, "{text}");
        }
    }

    #[test]
    fn zones_have_names_of_their_own() {
        for (name, wrong) in [("Europe/Berlin", 0), ("", 1), ("local", 2), ("a//b", 1)] {
            let mut errs = FieldErrors::new();
            time_zone(format_args!("z"), &Value::from(name), &mut errs);
            assert_eq!(errs.len(), wrong, "{name}");
        }
    }
}
