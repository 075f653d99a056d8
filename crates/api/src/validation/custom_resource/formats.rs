//! Validation of the OpenAPI string `format` in CRD schemas.

use std::net::{Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use apimachinery::{names, time};
use cel::re2;

/// Returns whether `text` is valid for `format`.
///
/// Unknown formats accept anything, as do ISBN, credit card and RGB color. Host names, URIs and
/// email addresses are checked slightly more leniently than upstream.
pub(crate) fn matches_format(format: &str, text: &str) -> bool {
    let matches_regex = |regex: &str| re2::compile(regex).is_ok_and(|regex| regex.is_match(text));
    let uuid = |version: &str, variant: &str| {
        matches_regex(
            &format!("(?i)^H{{8}}-?H{{4}}-?{version}H{{3}}-?{variant}H{{3}}-?H{{12}}$")
                .replace('H', "[0-9a-f]"),
        )
    };

    match format.replace('-', "").as_str() {
        "datetime" => time::parse(&text.to_ascii_uppercase()).is_some(),
        "date" => time::parse(&format!("{text}T00:00:00Z")).is_some(),
        // One number with a unit anywhere in the string is enough.
        "duration" => matches_regex(
            r"(?i)^[-+]?0$|\d\.?\s*(([nuµm]?s|[mhdw]|hr|wk)([^a-z]|$)|nano|micro|milli|sec|min|hour|day|week)",
        ),
        "byte" => STANDARD.decode(text).is_ok(),
        "cidr" => cel::parse_cidr(text).is_some(),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "mac" => matches_regex(
            r"(?i)^([0-9a-f]{2}([:-][0-9a-f]{2}){5,19}|[0-9a-f]{4}(\.?[0-9a-f]{4}){2,9})$",
        ),
        "hostname" => text.len() <= 255 && text.split('.').all(is_host_label),
        "uri" => {
            matches_regex(r"(?i)^(\*$|/|[a-z][a-z0-9+.-]*:)") && !matches_regex(r"^[^/]+://[^/?]* ")
        }
        "email" => matches_regex(r"^\s*[^@\s]+@[^@\s]+\s*($|\()|<[^@]+@[^@\s]+>|\x22@[^@\s]+$"),
        "uuid" => uuid("H", "H"),
        "uuid3" => uuid("3", "H"),
        "uuid4" => uuid("4", "[89ab]"),
        "uuid5" => uuid("5", "[89ab]"),
        "bsonobjectid" => matches_regex("(?i)^[0-9a-f]{24}$"),
        "hexcolor" => matches_regex("(?i)^#?([0-9a-f]{3}){1,2}$"),
        "ssn" => matches_regex(r"^\d{3}[- ]?\d\d[- ]?\d{4}$"),
        "k8sshortname" => names::validate_dns_label(text).is_empty(),
        "k8slongname" => names::validate_dns_subdomain(text).is_empty(),
        _ => true,
    }
}

fn is_host_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.trim_matches('-') == label
        && label.chars().all(|c| c == '-' || c.is_ascii_alphanumeric() || !c.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_valid_and_reject_invalid_strings() {
        for (format, good, bad) in [
            ("date-time", "2020-01-01t00:00:00z", "2020-01-01T00:00:00"),
            ("duration", "1h30m", "5"),
            ("duration", "3 days", "1 foo"),
            ("mac", "00:11:22:33:44:55", "00:11"),
            ("hostname", "a-b.example", "a_b"),
            ("uri", "/a", "a"),
            ("uri", "http://a/b c", "http://a b"),
            ("email", "a@b", "a"),
            ("email", "A <a@b.c>", "a b@c"),
            ("uuid4", "01234567012341238123012345678901", "01234567-0123-3123-8123-012345678901"),
            ("bsonobjectid", "0123456789abcdef01234567", "01"),
            ("hexcolor", "#FFF", "#FFFF"),
            ("ssn", "111-11-1111", "111"),
            ("k8s-short-name", "a-b", "a.b"),
        ] {
            assert!(
                matches_format(format, good) && !matches_format(format, bad),
                "{format}: {good}, {bad}"
            );
        }
    }
}
