//! The `date`, `date-time` and `duration` formats.

use jiff::civil::{Date, Time};
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

use super::is_decimal;

/// The abbreviations, the prefix of the full name, and the length of each unit of time.
const DURATION_UNITS: [(&[&str], &str, SignedDuration); 8] = [
    (&["ns"], "nano", SignedDuration::from_nanos(1)),
    (&["us", "µs"], "micro", SignedDuration::from_micros(1)),
    (&["ms"], "milli", SignedDuration::from_millis(1)),
    (&["s"], "sec", SignedDuration::from_secs(1)),
    (&["m"], "min", SignedDuration::from_mins(1)),
    (&["h", "hr"], "hour", SignedDuration::from_hours(1)),
    (&["d"], "day", SignedDuration::from_hours(24)),
    (&["w", "wk"], "week", SignedDuration::from_hours(7 * 24)),
];

/// Parses a Go duration such as `1h30m`, or else adds up every integer that is followed by a unit,
/// as in `1 week and 2 days`. Upstream: `strfmt.ParseDuration`.
pub fn parse_duration(text: &str) -> Option<SignedDuration> {
    if let Some(duration) = crate::time::parse_duration(text) {
        return Some(duration);
    }

    let mut total_nanos = None;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (count, after_count) = split_while(&rest[start..], |c| c.is_ascii_digit());
        let (word, after_word) =
            split_while(after_count.trim_ascii_start(), |c| c.is_ascii_alphabetic() || c == 'µ');
        rest = after_word;
        if word.is_empty() {
            continue;
        }

        let count: i64 = count.parse().ok()?;
        let word = word.to_ascii_lowercase();
        for (abbreviations, prefix, unit) in DURATION_UNITS {
            if abbreviations.contains(&word.as_str()) || word.starts_with(prefix) {
                // Upstream overflows silently.
                let nanos = count.wrapping_mul(i64::try_from(unit.as_nanos()).ok()?);
                total_nanos = Some(nanos.wrapping_add(total_nanos.unwrap_or(0)));
            }
        }
    }

    total_nanos.map(SignedDuration::from_nanos)
}

/// Parses a date such as `2024-01-02` as midnight in UTC.
pub fn parse_date(text: &str) -> Option<Timestamp> {
    Some(to_timestamp(parse_civil_date(text)?, Time::midnight(), Offset::UTC))
}

/// Parses an RFC 3339 timestamp. A missing offset means UTC, and an empty string means the Unix
/// epoch. Upstream: `strfmt.ParseDateTime`.
pub fn parse_date_time(text: &str) -> Option<Timestamp> {
    if text.is_empty() {
        return Some(Timestamp::UNIX_EPOCH);
    }

    let (date, rest) = text.split_once('T')?;
    let (time, zone) = split_while(rest, |c| !matches!(c, 'Z' | '+' | '-'));
    let (clock, fraction) = time.split_once(['.', ',']).unwrap_or((time, "0"));
    if !is_decimal(fraction) {
        return None;
    }

    // The hour may have a single digit.
    let clock = parse_clock(&format!("{clock:0>8}")).filter(|_| clock.len() >= 7)?;
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    let time = clock.with().subsec_nanosecond(nanos).build().ok()?;
    Some(to_timestamp(parse_civil_date(date)?, time, parse_offset(zone)?))
}

pub(super) fn is_date(text: &str) -> bool {
    parse_civil_date(text).is_some()
}

/// Checks the `date-time` format. Unlike `parse_date_time`, it requires an offset, ignores case,
/// and allows any character before the fraction.
pub(super) fn is_date_time(text: &str) -> bool {
    let mut parts = text.split(['T', 't']);
    if !parts.next().is_some_and(is_date) {
        return false;
    }
    let Some((clock, rest)) = parts.next().and_then(|time| time.split_at_checked(8)) else {
        return false;
    };

    let fraction = rest.strip_suffix(['Z', 'z']).or_else(|| {
        let (fraction, offset) = rest.rsplit_once(['+', '-'])?;
        has_layout(offset, "00:00").then_some(fraction)
    });
    parse_clock(clock).is_some()
        && fraction.is_some_and(|fraction| {
            fraction.is_empty() || fraction.strip_prefix(|c| c != '\n').is_some_and(is_decimal)
        })
}

/// Saturates, because `Timestamp` ends about a day before the year 9999 does.
fn to_timestamp(date: Date, time: Time, offset: Offset) -> Timestamp {
    offset.to_timestamp(date.to_datetime(time)).unwrap_or(Timestamp::MAX)
}

fn parse_civil_date(text: &str) -> Option<Date> {
    text.parse().ok().filter(|_| has_layout(text, "0000-00-00"))
}

/// Parses `hh:mm:ss`, without leap seconds.
fn parse_clock(text: &str) -> Option<Time> {
    text.parse().ok().filter(|_| has_layout(text, "00:00:00") && !text.ends_with("60"))
}

fn parse_offset(text: &str) -> Option<Offset> {
    if matches!(text, "" | "Z") {
        return Some(Offset::UTC);
    }

    let digits = text.strip_prefix(['+', '-']).filter(|digits| has_layout(digits, "00:00"))?;
    let hours: i32 = digits[..2].parse().ok().filter(|hours| *hours <= 24)?;
    let minutes: i32 = digits[3..].parse().ok().filter(|minutes| *minutes <= 60)?;
    let offset = Offset::from_seconds(hours * 3600 + minutes * 60).ok()?;
    Some(if text.starts_with('-') { -offset } else { offset })
}

/// Returns whether `text` equals `layout`, in which `0` stands for any digit.
fn has_layout(text: &str, layout: &str) -> bool {
    text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(layout.bytes())
}

fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}
