//! API timestamps (RFC 3339 in UTC, with seconds or microseconds) and human-readable ages.

use jiff::SignedDuration;
pub use jiff::Timestamp;
use jiff::fmt::temporal::DateTimePrinter;

const SECONDS: DateTimePrinter = DateTimePrinter::new().precision(Some(0));
const MICROSECONDS: DateTimePrinter = DateTimePrinter::new().precision(Some(6));

/// Formats a `metav1.Time`, such as `2024-01-02T03:04:05Z`.
pub fn format(t: Timestamp) -> String {
    SECONDS.timestamp_to_string(&t)
}

/// Formats a `metav1.MicroTime`, such as `2024-01-02T03:04:05.000006Z`.
pub fn format_micro(t: Timestamp) -> String {
    MICROSECONDS.timestamp_to_string(&t)
}

/// Parses an RFC 3339 timestamp with any offset and fraction.
pub fn parse(s: &str) -> Option<Timestamp> {
    // RFC 3339 is stricter than jiff's parser: it requires a full date, `T` and an offset.
    let b = s.as_bytes();
    if b.len() < 20 || b.get(10) != Some(&b'T') {
        return None;
    }
    s.parse().ok()
}

/// Parses a duration in Go syntax: `1h30m`, `-1.5s`, `300ms`.
///
/// Returns `None` if the syntax is invalid or the value exceeds about 292 years. Upstream:
/// `time.ParseDuration`.
pub fn parse_duration(text: &str) -> Option<SignedDuration> {
    const NANOS_PER_UNIT: [(&str, i128); 8] = [
        ("ns", 1),
        ("us", 1000),
        ("µs", 1000),
        ("μs", 1000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("m", 60_000_000_000),
        ("h", 3_600_000_000_000),
    ];

    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };

    match rest {
        "" => return None,
        "0" => return Some(SignedDuration::ZERO),
        _ => {}
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos: i128 = 0;
    while !rest.is_empty() {
        let (number, after_number) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let unit = after_number.split(is_numeric).next()?;
        rest = &after_number[unit.len()..];

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return None;
        }

        // Integer arithmetic keeps nanoseconds exact. Later decimal places cannot affect them.
        let fraction = &fraction[..fraction.len().min(18)];
        let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
        let (_, scale) = NANOS_PER_UNIT.iter().find(|(name, _)| *name == unit)?;
        nanos =
            nanos.checked_add(digits.checked_mul(*scale)? / 10_i128.pow(fraction.len() as u32))?;
    }

    let nanos = if negative { -nanos } else { nanos };
    Some(SignedDuration::from_nanos(nanos.try_into().ok()?))
}

/// Formats a duration as kubectl shows ages: `5s`, `3m2s`, `4h`, `2d3h`, `400d`, `3y10d`.
pub fn human_duration(seconds: i64) -> String {
    if seconds < -1 {
        return "<invalid>".to_owned();
    }

    let s = seconds.max(0);
    let m = s / 60;
    let h = s / 3600;
    let d = s / 86400;
    let two_units = |big: i64, unit: &str, small: i64, small_unit: &str| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{small_unit}") }
    };

    // Precision drops at 2 minutes, 10 minutes, 3 hours, 8 hours, 2 days, 8 days, 2 years and 8
    // years.
    match s {
        0..120 => format!("{s}s"),
        120..600 => two_units(m, "m", s % 60, "s"),
        600..10800 => format!("{m}m"),
        10800..28800 => two_units(h, "h", m % 60, "m"),
        28800..172_800 => format!("{h}h"),
        172_800..691_200 => two_units(d, "d", h % 24, "h"),
        691_200..63_072_000 => format!("{d}d"),
        63_072_000..252_288_000 => two_units(d / 365, "y", d % 365, "d"),
        _ => format!("{}y", d / 365),
    }
}

/// Formats the time since `then`, or `<unknown>` if it is missing or invalid.
pub fn age(then: Option<&str>, now: Timestamp) -> String {
    match then.and_then(parse) {
        Some(t) => human_duration(now.as_second() - t.as_second()),
        None => "<unknown>".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_follow_go_syntax() {
        for (text, millis) in [("0", 0), ("1h30m", 5_400_000), ("-1.5s", -1500), ("+300ms", 300)] {
            assert_eq!(parse_duration(text), Some(SignedDuration::from_millis(millis)), "{text}");
        }

        for invalid in ["", "-", "+", "5", "s", "1m3", "1d", "--1s", "1.2.3s", "9999999h"] {
            assert_eq!(parse_duration(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn timestamps_and_ages_format_like_kubectl() {
        let t = parse("2024-01-02T03:04:05.5+01:00").unwrap();
        assert_eq!(format(t), "2024-01-02T02:04:05Z");
        assert_eq!(format_micro(t), "2024-01-02T02:04:05.500000Z");

        for (s, want) in [
            (5, "5s"),
            (125, "2m5s"),
            (180, "3m"),
            (3600, "60m"),
            (4 * 3600, "4h"),
            (86400 * 3, "3d"),
        ] {
            assert_eq!(human_duration(s), want);
        }
    }
}
