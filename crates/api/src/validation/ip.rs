//! Addresses and ranges of them, read as strictly as upstream does.

use super::At;
use std::net::IpAddr;

use apimachinery::error::FieldErrors;

const IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INTERFACE: &str =
    "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
const CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// An address; what is wrong with it is reported.
pub(super) fn ip(at: At<'_>, text: &str, errs: &mut FieldErrors) -> Option<IpAddr> {
    let why = match (text.parse::<IpAddr>(), without_zeros(text)) {
        (Ok(ip), _) if !is_mapped(ip) => return Some(ip),
        (Ok(_), _) => "must not be an IPv4-mapped IPv6 address",
        (Err(_), Some(_)) => "must not have leading 0s",
        (Err(_), None) => IP,
    };
    errs.invalid(at, text, why);
    None
}

/// An address and the bits behind it.
fn parts(text: &str) -> Option<(IpAddr, u32)> {
    let (ip, bits) = text.split_once('/')?;
    let known = bits.bytes().all(|b| b.is_ascii_digit()) && !bits.is_empty();
    let size = bits.parse::<u32>().ok().filter(|_| known)?;
    let ip = without_zeros(ip)?;
    (size <= if ip.is_ipv4() { 32 } else { 128 }).then_some((ip, size))
}

/// A range of addresses: the first of them and how many bits they share.
pub(super) fn cidr(at: At<'_>, text: &str, errs: &mut FieldErrors) -> Option<(IpAddr, u32)> {
    let Some((ip, size)) = parts(text) else {
        errs.invalid(at, text, CIDR);
        return None;
    };
    let (address, bits) = text.split_once('/').unwrap_or_default();
    let why = if address.parse::<IpAddr>().is_err() || bits != size.to_string() {
        "must not have leading 0s in IP or prefix length"
    } else if is_mapped(ip) {
        "must not have an IPv4-mapped IPv6 address"
    } else if first(ip, size) != ip {
        "must not have bits set beyond the prefix length"
    } else {
        return Some((ip, size));
    };
    errs.invalid(at, text, why);
    None
}

/// An address with the size of its subnet, written in the one way.
pub(super) fn interface(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    let Some((ip, size)) = parts(text) else {
        return errs.invalid(at, text, INTERFACE);
    };
    let (one, size) = match ip {
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => {
            (ip.to_canonical(), size.saturating_sub(96))
        }
        _ => (ip, size),
    };
    canonical(at, text, format!("{one}/{size}"), errs);
}

/// Newer fields ask for the one way in which a value is written.
pub(super) fn canonical(at: At<'_>, text: &str, one: String, errs: &mut FieldErrors) {
    if text != one {
        errs.invalid(at, text, format!("must be in canonical form ({one:?})"));
    }
}

/// Whether all of the inner range lies in the outer one, which is larger.
pub(super) fn strictly_within(inner: (IpAddr, u32), outer: (IpAddr, u32)) -> bool {
    inner.0.is_ipv4() == outer.0.is_ipv4()
        && inner.1 > outer.1
        && first(inner.0, outer.1) == first(outer.0, outer.1)
}

/// Addresses that are never those of an endpoint.
pub(super) fn of_endpoint(at: At<'_>, ip: IpAddr, errs: &mut FieldErrors) {
    let text = ip.to_string();
    let (link_local, multicast) = match ip {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] == 0xff02),
    };
    let unspecified = format!("may not be unspecified ({text})");
    for (is, why) in [
        (ip.is_unspecified(), unspecified.as_str()),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)"),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        (multicast, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
    ] {
        if is {
            errs.invalid(at, text.as_str(), why);
        }
    }
}

fn is_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some())
}

/// What an address means to those who take no notice of zeros before its numbers.
pub(super) fn without_zeros(text: &str) -> Option<IpAddr> {
    let parts = text.split('.').map(|part| {
        let digits = part.trim_start_matches('0');
        if digits.is_empty() && !part.is_empty() { "0" } else { digits }
    });
    text.parse().ok().or_else(|| parts.collect::<Vec<_>>().join(".").parse().ok())
}

/// The first address of the range that has so many bits in common with this one.
fn first(ip: IpAddr, bits: u32) -> IpAddr {
    match ip {
        IpAddr::V4(v4) => IpAddr::from(
            (v4.to_bits() & u32::MAX.checked_shl(32 - bits).unwrap_or(0)).to_be_bytes(),
        ),
        IpAddr::V6(v6) => IpAddr::from(
            (v6.to_bits() & u128::MAX.checked_shl(128 - bits).unwrap_or(0)).to_be_bytes(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(check: impl Fn(&mut FieldErrors)) -> String {
        let mut errs = FieldErrors::new();
        check(&mut errs);
        errs.iter().map(|e| e.message()).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn an_address_means_the_same_to_all() {
        for (text, wanted) in [
            ("10.0.0.1", ""),
            ("FE80::1", ""),
            ("10.0.0.01", "must not have leading 0s"),
            ("::ffff:1.2.3.4", "must not be an IPv4-mapped IPv6 address"),
            ("10.0.0", IP),
            ("", IP),
        ] {
            let found = reason(|errs| {
                ip(format_args!("a"), text, errs);
            });
            assert!(found.contains(wanted), "{text}: {found}");
            assert_eq!(found.is_empty(), wanted.is_empty(), "{text}: {found}");
        }
    }

    #[test]
    fn a_range_begins_with_its_first_address() {
        for (text, wanted) in [
            ("10.0.0.0/8", ""),
            ("0.0.0.0/0", ""),
            ("2001:db8::/64", ""),
            ("10.0.0.1/8", "must not have bits set beyond the prefix length"),
            ("10.0.0.0/08", "must not have leading 0s in IP or prefix length"),
            ("010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            ("10.0.0.0/33", CIDR),
            ("10.0.0.0", CIDR),
        ] {
            let found = reason(|errs| {
                cidr(format_args!("a"), text, errs);
            });
            assert!(found.contains(wanted), "{text}: {found}");
            assert_eq!(found.is_empty(), wanted.is_empty(), "{text}: {found}");
        }
        let range = |text| cidr(format_args!(""), text, &mut FieldErrors::new()).expect("a range");
        assert!(strictly_within(range("10.1.0.0/16"), range("10.0.0.0/8")));
        assert!(!strictly_within(range("10.0.0.0/8"), range("10.0.0.0/8")));
        assert!(!strictly_within(range("11.0.0.0/16"), range("10.0.0.0/8")));
    }
}
