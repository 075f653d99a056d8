//! The accessors of timestamps and durations, such as `getHours`. The default time zone is UTC.

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{Args, Implementation, Library, argument};
use crate::error::{Result, fail};
use crate::type_system::Type;
use crate::value::Val;
use crate::value::text::go_quote;
use crate::value::timestamp::Timestamp;

pub(super) fn register(library: &mut Library) {
    // `getDate` counts from 1. Months and the other day numbers count from 0.
    let accessors: [(&str, Implementation); 10] = [
        ("getFullYear", |args| int(local_time(args)?.year())),
        ("getMonth", |args| int(local_time(args)?.month() - 1)),
        ("getDate", |args| int(local_time(args)?.day())),
        ("getDayOfMonth", |args| int(local_time(args)?.day() - 1)),
        ("getDayOfYear", |args| int(local_time(args)?.day_of_year() - 1)),
        ("getDayOfWeek", |args| int(local_time(args)?.weekday().to_sunday_zero_offset())),
        ("getHours", |args| int(local_time(args)?.hour())),
        ("getMinutes", |args| int(local_time(args)?.minute())),
        ("getSeconds", |args| int(local_time(args)?.second())),
        ("getMilliseconds", |args| int(local_time(args)?.millisecond())),
    ];
    for (name, accessor) in accessors {
        library.member(name, &[Type::Timestamp], Type::Int, accessor);
        library.member(name, &[Type::Timestamp, Type::String], Type::Int, accessor);
    }

    // Each returns the whole duration in its unit, not one component of it.
    let totals: [(&str, Implementation); 4] = [
        ("getHours", |args| int(milliseconds(args)? / 3_600_000)),
        ("getMinutes", |args| int(milliseconds(args)? / 60_000)),
        ("getSeconds", |args| int(milliseconds(args)? / 1000)),
        ("getMilliseconds", |args| int(milliseconds(args)?)),
    ];
    for (name, total) in totals {
        library.member(name, &[Type::Duration], Type::Int, total);
    }
}

fn int(n: impl Into<i64>) -> Result<Val> {
    Ok(Val::Int(n.into()))
}

fn milliseconds(args: &Args<'_>) -> Result<i64> {
    Ok(argument!(args, 0, Duration)? / 1_000_000)
}

fn local_time(args: &Args<'_>) -> Result<DateTime> {
    let time = argument!(args, 0, Timestamp)?;
    let offset = zone_offset(args.string(1).unwrap_or("UTC"), *time)?;
    time.utc.checked_add(offset).or_else(|_| fail("timestamp overflow"))
}

/// Returns the offset from UTC at `time`. `zone` is an IANA name, or an offset such as `-08:00`.
fn zone_offset(zone: &str, time: Timestamp) -> Result<SignedDuration> {
    if let Some((hours, minutes)) = zone.split_once(':') {
        let number = |text: &str| match text.parse::<i32>() {
            Ok(number) => Ok(i64::from(number)),
            Err(_) => fail(format!("strconv.Atoi: parsing {}: invalid syntax", go_quote(text))),
        };
        let sign = if zone.starts_with('-') { -1 } else { 1 };
        return Ok(SignedDuration::from_mins(number(hours)? * 60 + sign * number(minutes)?));
    }

    if matches!(zone, "" | "UTC" | "Local") {
        return Ok(SignedDuration::ZERO);
    }

    // jiff ignores the case of a name, but Go does not.
    let Some(rules) = TimeZone::get(zone).ok().filter(|rules| rules.iana_name() == Some(zone))
    else {
        return fail(format!("unknown time zone {zone}"));
    };
    let instant = jiff::Timestamp::from_second(time.unix_seconds()).unwrap_or(jiff::Timestamp::MAX);
    Ok(SignedDuration::from_secs(rules.to_offset(instant).seconds().into()))
}
