//! Strict validation of IP addresses and CIDRs (KEP-4858).

use super::FieldPath;
use std::net::IpAddr;

use apimachinery::error::FieldErrors;
use ipnet::IpNet;

const INVALID_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INVALID_INTERFACE_ADDRESS: &str =
    "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
const INVALID_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

/// Validates an IP address and returns it if it is valid.
pub(super) fn validate_ip(
    path: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) -> Option<IpAddr> {
    let message = match (text.parse::<IpAddr>(), parse_ip_sloppy(text)) {
        (Ok(ip), _) if !is_ipv4_mapped(ip) => return Some(ip),
        (Ok(_), _) => "must not be an IPv4-mapped IPv6 address",
        (Err(_), Some(_)) => "must not have leading 0s",
        (Err(_), None) => INVALID_IP,
    };
    errs.invalid(path, text, message);

    None
}

/// Parses `address/prefix` leniently.
fn parse_cidr_sloppy(text: &str) -> Option<IpNet> {
    let (ip, bits) = text.split_once('/')?;
    let all_digits = bits.bytes().all(|b| b.is_ascii_digit());
    let prefix_len = bits.parse().ok().filter(|_| all_digits)?;
    IpNet::new(parse_ip_sloppy(ip)?, prefix_len).ok()
}

/// Validates a CIDR and returns it if it is valid.
pub(super) fn validate_cidr(
    path: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) -> Option<IpNet> {
    let Some(cidr) = parse_cidr_sloppy(text) else {
        errs.invalid(path, text, INVALID_CIDR);
        return None;
    };

    let (address, bits) = text.split_once('/').unwrap_or_default();
    let message = if address.parse::<IpAddr>().is_err() || bits != cidr.prefix_len().to_string() {
        "must not have leading 0s in IP or prefix length"
    } else if is_ipv4_mapped(cidr.addr()) {
        "must not have an IPv4-mapped IPv6 address"
    } else if cidr.network() != cidr.addr() {
        "must not have bits set beyond the prefix length"
    } else {
        return Some(cidr);
    };
    errs.invalid(path, text, message);

    None
}

/// Validates an interface address, which is an IP with a prefix length in canonical form.
pub(super) fn validate_interface_address(path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    let Some(cidr) = parse_cidr_sloppy(text) else {
        return errs.invalid(path, text, INVALID_INTERFACE_ADDRESS);
    };

    let ip = cidr.addr();
    let prefix_len = cidr.prefix_len();
    let (canonical_form, prefix_len) = match ip {
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => {
            (ip.to_canonical(), prefix_len.saturating_sub(96))
        }
        _ => (ip, prefix_len),
    };
    validate_canonical(path, text, format!("{canonical_form}/{prefix_len}"), errs);
}

/// Requires `text` to equal its canonical form, as newer API fields do.
pub(super) fn validate_canonical(
    path: FieldPath<'_>,
    text: &str,
    canonical_form: String,
    errs: &mut FieldErrors,
) {
    if text != canonical_form {
        errs.invalid(path, text, format!("must be in canonical form ({canonical_form:?})"));
    }
}

/// Returns whether `inner` is a strict subset of `outer`.
pub(super) fn is_strict_subset(inner: IpNet, outer: IpNet) -> bool {
    inner.prefix_len() > outer.prefix_len() && outer.contains(&inner)
}

/// Rejects addresses that cannot be endpoints: unspecified, loopback and link-local.
pub(super) fn validate_endpoint_ip(path: FieldPath<'_>, ip: IpAddr, errs: &mut FieldErrors) {
    let text = ip.to_string();
    let (link_local, multicast) = match ip {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] == 0xff02),
    };

    let unspecified = format!("may not be unspecified ({text})");
    for (failed, message) in [
        (ip.is_unspecified(), unspecified.as_str()),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)"),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        (multicast, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
    ] {
        if failed {
            errs.invalid(path, text.as_str(), message);
        }
    }
}

fn is_ipv4_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some())
}

/// Parses an IP address, ignoring leading zeros as Go's legacy parser did.
pub(super) fn parse_ip_sloppy(text: &str) -> Option<IpAddr> {
    let parts = text.split('.').map(|part| {
        let digits = part.trim_start_matches('0');
        if digits.is_empty() && !part.is_empty() { "0" } else { digits }
    });
    text.parse().ok().or_else(|| parts.collect::<Vec<_>>().join(".").parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_text(check: impl Fn(&mut FieldErrors)) -> String {
        let mut errs = FieldErrors::new();
        check(&mut errs);
        errs.iter().map(|e| e.message()).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn ambiguous_ips_are_rejected() {
        for (text, expected) in [
            ("10.0.0.1", ""),
            ("FE80::1", ""),
            ("10.0.0.01", "must not have leading 0s"),
            ("::ffff:1.2.3.4", "must not be an IPv4-mapped IPv6 address"),
            ("10.0.0", INVALID_IP),
            ("", INVALID_IP),
        ] {
            let actual = error_text(|errs| {
                validate_ip(format_args!("a"), text, errs);
            });
            assert!(actual.contains(expected), "{text}: {actual}");
            assert_eq!(actual.is_empty(), expected.is_empty(), "{text}: {actual}");
        }
    }

    #[test]
    fn cidr_validation_is_strict() {
        for (text, expected) in [
            ("10.0.0.0/8", ""),
            ("0.0.0.0/0", ""),
            ("2001:db8::/64", ""),
            ("10.0.0.1/8", "must not have bits set beyond the prefix length"),
            ("10.0.0.0/08", "must not have leading 0s in IP or prefix length"),
            ("010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            ("10.0.0.0/33", INVALID_CIDR),
            ("10.0.0.0", INVALID_CIDR),
        ] {
            let actual = error_text(|errs| {
                validate_cidr(format_args!("a"), text, errs);
            });
            assert!(actual.contains(expected), "{text}: {actual}");
            assert_eq!(actual.is_empty(), expected.is_empty(), "{text}: {actual}");
        }

        let parse = |text| {
            validate_cidr(format_args!(""), text, &mut FieldErrors::new()).expect("valid CIDR")
        };
        assert!(is_strict_subset(parse("10.1.0.0/16"), parse("10.0.0.0/8")));
        assert!(!is_strict_subset(parse("10.0.0.0/8"), parse("10.0.0.0/8")));
        assert!(!is_strict_subset(parse("11.0.0.0/16"), parse("10.0.0.0/8")));
    }
}
