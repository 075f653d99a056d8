//! Parses the durations in flags.

use std::time::Duration;

use anyhow::Context as _;

/// Parses a Go-style duration such as `90s`, `1m30s` or `2h`, or days such as `7d`. A bare number
/// means seconds.
pub fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    if let Some(Ok(days)) = text.strip_suffix('d').map(str::parse::<u16>) {
        return Ok(Duration::from_secs(u64::from(days) * 24 * 3600));
    }

    apimachinery::time::parse_duration(text)
        .and_then(|duration| Duration::try_from(duration).ok())
        .with_context(|| format!("invalid duration {text:?}: use a form such as 90s, 1m30s or 2h"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed() {
        for (text, ms) in [("90s", 90_000), ("1m30s", 90_000), ("1.5h", 5_400_000), ("5", 5000)] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(ms), "{text}");
        }

        assert_eq!(parse_duration("250ms").unwrap(), Duration::from_millis(250));
        for bad in ["", "s", "5x", "1m3", "-5s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
