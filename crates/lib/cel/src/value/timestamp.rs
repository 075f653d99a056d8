//! CEL timestamps, which cover the years 1 to 9999.

use std::fmt;

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

use crate::error::{Result, fail};

const UNIX_EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// A point in time. `jiff::Timestamp` is not used, because it lacks the last day of year 9999.
#[derive(Clone, Copy, Debug)]
pub struct Timestamp {
    pub(crate) utc: DateTime,
    /// The offset from UTC in the original text. It affects only `string()`.
    offset_minutes: i16,
}

impl Timestamp {
    pub(crate) fn from_unix(since_epoch: SignedDuration) -> Result<Self> {
        Self { utc: UNIX_EPOCH, offset_minutes: 0 }.plus(since_epoch)
    }

    /// Parses RFC 3339 text, such as `2024-01-02T03:04:05.6+01:00`.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let parsed = text.rfind(['Z', '+', '-']).and_then(|zone_start| {
            let (local, zone) = text.split_at(zone_start);
            Some(Self { utc: parse_local_time(local)?, offset_minutes: parse_offset(zone)? })
        });

        match parsed {
            Some(local) => local.plus(-local.offset()),
            None => fail("type conversion error from 'string' to 'google.protobuf.Timestamp'"),
        }
    }

    pub(crate) fn plus(self, duration: SignedDuration) -> Result<Self> {
        match self.utc.checked_add(duration) {
            Ok(utc) if utc.year() >= 1 => Ok(Self { utc, ..self }),
            _ => fail("timestamp overflow"),
        }
    }

    /// Returns the seconds since the Unix epoch, rounded down.
    pub(crate) fn unix_seconds(self) -> i64 {
        let since_epoch = self.utc.duration_since(UNIX_EPOCH);
        since_epoch.as_secs() - i64::from(since_epoch.subsec_nanos() < 0)
    }

    fn offset(self) -> SignedDuration {
        SignedDuration::from_mins(self.offset_minutes.into())
    }
}

/// Returns whether `text` equals `shape`, in which `0` stands for any digit.
fn has_shape(text: &str, shape: &str) -> bool {
    text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(shape.bytes())
}

/// Parses the part before the offset. jiff alone would also accept other ISO 8601 forms and leap
/// seconds, and would reject more than nine decimal places.
fn parse_local_time(text: &str) -> Option<DateTime> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let is_valid = has_shape(whole, "0000-00-00T00:00:00")
        && !whole.ends_with("60")
        && fraction.bytes().all(|byte| byte.is_ascii_digit());

    is_valid.then(|| format!("{whole}.{fraction:.9}").parse().ok())?
}

/// Parses `Z` or an offset such as `-08:00` into minutes.
fn parse_offset(zone: &str) -> Option<i16> {
    let sign = match zone {
        "Z" => return Some(0),
        _ if has_shape(zone, "+00:00") => 1,
        _ if has_shape(zone, "-00:00") => -1,
        _ => return None,
    };

    let hours: i16 = zone[1..3].parse().ok()?;
    let minutes: i16 = zone[4..].parse().ok()?;
    (hours <= 24 && minutes <= 60).then_some(sign * (hours * 60 + minutes))
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.utc.checked_add(self.offset()) {
            Ok(local) if self.offset_minutes != 0 => {
                let sign = if self.offset_minutes < 0 { '-' } else { '+' };
                let minutes = self.offset_minutes.abs();
                write!(f, "{local}{sign}{:02}:{:02}", minutes / 60, minutes % 60)
            }
            _ => write!(f, "{}Z", self.utc),
        }
    }
}
