//! The string formats of OpenAPI schemas, such as `date-time`, `hostname` and `uuid`.
//!
//! Several formats differ from their RFCs. They follow upstream, so that both accept the same
//! objects. Upstream: `k8s.io/kube-openapi/pkg/validation/strfmt`.

mod checksum;
mod email;
mod network;
mod time;

pub use time::{parse_date, parse_date_time, parse_duration};

use crate::names;
use crate::url::Url;

/// Returns whether `text` is valid for `format`, or `None` if the format is unknown.
///
/// Dashes in the name of the format are ignored: `date-time` is the same as `datetime`.
pub fn validate(format: &str, text: &str) -> Option<bool> {
    Some(match format.replace('-', "").as_str() {
        "bsonobjectid" => text.len() == 24 && is_hex(text),
        "byte" => is_base64(text),
        "cidr" => network::is_cidr(text),
        "creditcard" => checksum::is_credit_card(text),
        "date" => time::is_date(text),
        "datetime" => time::is_date_time(text),
        "duration" => parse_duration(text).is_some(),
        "email" => email::is_address(text),
        "hexcolor" => is_hex_color(text),
        "hostname" => network::is_hostname(text),
        "ipv4" => network::is_ipv4(text),
        "ipv6" => text.parse::<std::net::Ipv6Addr>().is_ok(),
        "isbn" => checksum::is_isbn10(text) || checksum::is_isbn13(text),
        "isbn10" => checksum::is_isbn10(text),
        "isbn13" => checksum::is_isbn13(text),
        "k8slongname" => names::validate_dns_subdomain(text).is_empty(),
        "k8sshortname" => names::validate_dns_label(text).is_empty(),
        "mac" => network::is_mac(text),
        "password" => true,
        "rgbcolor" => is_rgb_color(text),
        "ssn" => is_ssn(text),
        "uri" => Url::parse_request_uri(text).is_ok(),
        "uuid" => uuid_groups(text).is_some(),
        "uuid3" => uuid_groups(text).is_some_and(|groups| groups[2].starts_with('3')),
        "uuid4" => is_rfc4122_uuid(text, '4'),
        "uuid5" => is_rfc4122_uuid(text, '5'),
        _ => return None,
    })
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_decimal(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Checks for padded, non-empty base64. Unlike a decoder, this ignores unused trailing bits.
fn is_base64(text: &str) -> bool {
    let data = text.trim_end_matches('=');
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && text.len() - data.len() <= 2
        && data.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'))
}

fn is_hex_color(text: &str) -> bool {
    let digits = text.strip_prefix('#').unwrap_or(text);
    matches!(digits.len(), 3 | 6) && is_hex(digits)
}

fn is_rgb_color(text: &str) -> bool {
    let is_channel = |text: &str| text.parse::<u8>().is_ok_and(|level| level.to_string() == text);
    text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')')).is_some_and(|channels| {
        channels.split(',').count() == 3 && channels.split(',').map(str::trim_ascii).all(is_channel)
    })
}

fn is_ssn(text: &str) -> bool {
    let mut groups = text.split(['-', ' ']);
    groups.clone().map(str::len).eq([3, 2, 4]) && groups.all(is_decimal)
}

/// Splits a UUID into its five groups. Each dash is optional.
fn uuid_groups(text: &str) -> Option<[&str; 5]> {
    let mut groups = [""; 5];
    let mut rest = text;
    for (index, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        if index > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        (groups[index], rest) = rest.split_at_checked(length)?;
    }

    (rest.is_empty() && groups.into_iter().all(is_hex)).then_some(groups)
}

fn is_rfc4122_uuid(text: &str, version: char) -> bool {
    uuid_groups(text).is_some_and(|groups| {
        groups[2].starts_with(version) && groups[3].starts_with(['8', '9', 'a', 'b', 'A', 'B'])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_valid_and_reject_invalid_strings() {
        for (format, valid, invalid) in [
            ("bsonobjectid", "0123456789abcdef01234567", "01"),
            ("byte", "YR==", ""),
            ("cidr", "010.0.0.1/08", "10.0.0.0/33"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("date", "9999-12-31", "2023-02-29"),
            ("date-time", "2020-01-01t00:00:00.5z", "2020-01-01T00:00:00"),
            ("datetime", "2020-01-01T23:59:59+99:00", "2020-01-01T23:59:60Z"),
            ("duration", "1h30m", "5"),
            ("duration", "3 days", "1 foo"),
            ("email", "a@b", "a..b@c"),
            ("email", "A (x) \"B\" <a@[10.0.0.1]>", "a b@c"),
            ("email", "team: a@b;", "team: a@b, c@d;"),
            ("hexcolor", "#FFF", "#FFFF"),
            ("hostname", "a-b.example", "a.b"),
            ("hostname", "a-bc", "ab-c"),
            ("hostname", "bücher.example", "10.0.0.1"),
            ("ipv4", "010.0.0.1", "::1"),
            ("ipv6", "::ffff:10.0.0.1", "fe80::1%eth0"),
            ("isbn", "0-306-40615-2", "0-306-40615-3"),
            ("isbn13", "978 0306406157", "0306406152"),
            ("k8s-short-name", "a-b", "a.b"),
            ("mac", "0011.2233.4455", "00:11:22-33:44:55"),
            ("rgbcolor", "rgb(0, 10 ,255)", "rgb(0,01,2)"),
            ("ssn", "111-11 1111", "111111111"),
            ("uri", "http://a/b c", "a"),
            ("uuid4", "01234567012341238123012345678901", "01234567-0123-3123-8123-012345678901"),
        ] {
            assert_eq!(validate(format, valid), Some(true), "{format}: {valid}");
            assert_eq!(validate(format, invalid), Some(false), "{format}: {invalid}");
        }

        assert_eq!(validate("colour", "red"), None);
    }

    #[test]
    fn durations_and_times_are_parsed() {
        assert_eq!(parse_duration("1 week, 2Hours").unwrap().as_hours(), 170);
        assert_eq!(parse_date("1970-01-02").unwrap().as_second(), 86_400);

        for (text, millis) in
            [("", 0), ("1970-01-01T0:00:01", 1000), ("1970-01-01T01:00:00,25+01:00", 250)]
        {
            assert_eq!(parse_date_time(text).unwrap().as_millisecond(), millis, "{text}");
        }
        assert_eq!(parse_date_time("1970-01-01t00:00:00z"), None);
    }
}
