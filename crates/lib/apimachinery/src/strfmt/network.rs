//! Formats of host names and network addresses.

use std::net::IpAddr;
use std::sync::LazyLock;

use regex::Regex;

use super::{is_decimal, is_hex};

const MAX_HOSTNAME_BYTES: usize = 255;
const MAX_LABEL_BYTES: usize = 63;

/// Matches a single label, which may have a dash only in second place, or a name whose top-level
/// domain has two or more letters.
static HOSTNAME: LazyLock<Regex> = LazyLock::new(|| {
    let c = r"[0-9\pL\pS]";
    Regex::new(&format!(r"^(?:{c}-?{c}*|(?:{c}(?:-*{c})*\.)+\pL\pL+)$"))
        .expect("the host name pattern is valid")
});

pub(super) fn is_hostname(text: &str) -> bool {
    text.len() <= MAX_HOSTNAME_BYTES
        && text.split('.').all(|label| label.len() <= MAX_LABEL_BYTES)
        && HOSTNAME.is_match(text)
}

/// Also accepts an IPv6 address that ends in dotted notation, as upstream does.
pub(super) fn is_ipv4(text: &str) -> bool {
    text.contains('.') && parse_zero_padded_ip(text).is_some()
}

pub(super) fn is_cidr(text: &str) -> bool {
    let Some((address, prefix)) = text.split_once('/') else { return false };
    let Some(address) = parse_zero_padded_ip(address) else { return false };

    let max_bits = if address.is_ipv4() { 32 } else { 128 };
    is_decimal(prefix) && prefix.parse::<u8>().is_ok_and(|bits| bits <= max_bits)
}

/// Parses an IP address whose groups may have any number of leading zeros.
fn parse_zero_padded_ip(text: &str) -> Option<IpAddr> {
    let groups = text.split_inclusive(['.', ':']).map(|mut group| {
        while matches!(group.as_bytes(), [b'0', next, ..] if next.is_ascii_hexdigit()) {
            group = &group[1..];
        }
        group
    });
    groups.collect::<String>().parse().ok()
}

/// Checks for an EUI-48, EUI-64 or InfiniBand address, like Go's `net.ParseMAC`.
pub(super) fn is_mac(text: &str) -> bool {
    let digits = text.bytes().filter(u8::is_ascii_hexdigit).count();
    let is_grouped = |separator: char, width: usize| {
        text.split(separator).all(|group| group.len() == width && is_hex(group))
    };

    matches!(digits, 12 | 16 | 40)
        && (is_hex(text) || is_grouped(':', 2) || is_grouped('-', 2) || is_grouped('.', 4))
}
