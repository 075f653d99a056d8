//! The Kubernetes IP and CIDR libraries: `cidr('10.0.0.0/8').containsIP('10.1.2.3')`.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Args, Implementation, Library, argument};
use crate::cost::CostModel::{ContainsCidr, ContainsIp, DoubleScan, Scan};
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type::{self, Bool, Int};
use crate::value::Val;
use crate::value::text::go_quote;

const CIDR_ERROR: &str = "network address parse error during conversion from string";

pub(super) fn register(library: &mut Library) {
    let text = [Type::String];
    library.global("ip", &text, Type::IP, |args| ip(args, 0).map(Val::Ip)).costs(Scan);
    library.global("isIP", &text, Bool, |args| Ok(ip(args, 0).is_ok().into())).costs(Scan);
    library.global("ip.isCanonical", &text, Bool, is_canonical).costs(DoubleScan);
    library.global("cidr", &text, Type::CIDR, |args| cidr(args, 0).map(Val::Cidr)).costs(Scan);
    library.global("isCIDR", &text, Bool, |args| Ok(cidr(args, 0).is_ok().into())).costs(Scan);

    let predicates: [(&str, Implementation); 5] = [
        ("isUnspecified", |args| Ok(ip(args, 0)?.is_unspecified().into())),
        ("isLoopback", |args| Ok(ip(args, 0)?.is_loopback().into())),
        ("isLinkLocalMulticast", |args| Ok(is_link_local_multicast(ip(args, 0)?).into())),
        ("isLinkLocalUnicast", |args| Ok(is_link_local_unicast(ip(args, 0)?).into())),
        ("isGlobalUnicast", |args| Ok(is_global_unicast(ip(args, 0)?).into())),
    ];
    for (name, predicate) in predicates {
        library.member(name, &[Type::IP], Bool, predicate);
    }
    library.member("family", &[Type::IP], Int, |args| {
        Ok(Val::Int(if ip(args, 0)?.is_ipv4() { 4 } else { 6 }))
    });

    library.member("ip", &[Type::CIDR], Type::IP, |args| Ok(Val::Ip(cidr(args, 0)?.addr())));
    library
        .member("masked", &[Type::CIDR], Type::CIDR, |args| Ok(Val::Cidr(cidr(args, 0)?.trunc())));
    library.member("prefixLength", &[Type::CIDR], Int, |args| {
        Ok(Val::Int(cidr(args, 0)?.prefix_len().into()))
    });

    for other in [Type::String, Type::IP] {
        library.member("containsIP", &[Type::CIDR, other], Bool, contains_ip).costs(ContainsIp);
    }
    for other in [Type::String, Type::CIDR] {
        library
            .member("containsCIDR", &[Type::CIDR, other], Bool, contains_cidr)
            .costs(ContainsCidr);
    }
}

/// Returns an argument that is an IP address or its text.
fn ip(args: &Args<'_>, index: usize) -> Result<IpAddr> {
    let Ok(text) = args.string(index) else { return argument!(args, index, Ip).copied() };

    if has_zone(text) {
        return fail(format!("IP address {} with zone value is not allowed", go_quote(text)));
    }

    let address = parse_address(text).or_else(|error| {
        let text = go_quote(text);
        fail(format!("IP Address {text} parse error during conversion from string: {error}"))
    })?;
    reject_ipv4_mapped(address, text)?;
    Ok(address)
}

/// Returns an argument that is a CIDR or its text.
fn cidr(args: &Args<'_>, index: usize) -> Result<IpNet> {
    let Ok(text) = args.string(index) else { return argument!(args, index, Cidr).copied() };

    // Upstream's message has the prefix twice.
    let cidr = parse_prefix(text).or_else(|error| {
        fail(format!("{CIDR_ERROR}: {CIDR_ERROR}: netip.ParsePrefix({}): {error}", go_quote(text)))
    })?;
    reject_ipv4_mapped(cidr.addr(), text)
        .or_else(|error| fail(format!("{CIDR_ERROR}: {error}")))?;
    Ok(cidr)
}

fn has_zone(text: &str) -> bool {
    text.split_once('%').is_some_and(|(address, zone)| {
        !zone.is_empty() && matches!(address.parse(), Ok(IpAddr::V6(_)))
    })
}

fn reject_ipv4_mapped(address: IpAddr, text: &str) -> Result<()> {
    if address.to_canonical() != address {
        return fail(format!("IPv4-mapped IPv6 address {} is not allowed", go_quote(text)));
    }
    Ok(())
}

/// Parses an address. The most common mistakes get the message of Go's `netip.ParseAddr`.
fn parse_address(text: &str) -> Result<IpAddr> {
    text.parse().or_else(|_| {
        let fields = || text.split('.');
        let is_number =
            |field: &str| !field.is_empty() && field.bytes().all(|b| b.is_ascii_digit());

        let reason = if !text.contains('.') || !fields().all(is_number) {
            "unable to parse IP"
        } else if fields().any(|field| field.len() > 1 && field.starts_with('0')) {
            "IPv4 field has octet with leading zero"
        } else if fields().any(|field| field.parse::<u8>().is_err()) {
            "IPv4 field has value >255"
        } else if fields().count() < 4 {
            "IPv4 address too short"
        } else {
            "IPv4 address too long"
        };
        fail(format!("ParseAddr({}): {reason}", go_quote(text)))
    })
}

fn parse_prefix(text: &str) -> Result<IpNet> {
    let Some((address, bits)) = text.rsplit_once('/') else { return fail("no '/'") };
    if has_zone(address) {
        return fail("IPv6 zones cannot be present in a prefix");
    }
    let address = parse_address(address)?;

    // A sign or a leading zero is not allowed.
    let Some(length) = bits.parse::<u32>().ok().filter(|length| length.to_string() == bits) else {
        return fail(format!("bad bits after slash: {}", go_quote(bits)));
    };
    IpNet::new(address, length.try_into().unwrap_or(u8::MAX))
        .or_else(|_| fail("prefix length out of range"))
}

fn is_canonical(args: &mut Args<'_>) -> Result<Val> {
    Ok(Val::Bool(ip(args, 0)?.to_string() == args.string(0)?))
}

fn is_link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => matches!(v4.octets(), [224, 0, 0, _]),
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// As in Go, private addresses count as global.
fn is_global_unicast(address: IpAddr) -> bool {
    !(address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || address == std::net::Ipv4Addr::BROADCAST
        || is_link_local_unicast(address))
}

fn contains_ip(args: &mut Args<'_>) -> Result<Val> {
    // Upstream does not report why the address is invalid.
    let address = ip(args, 1).or(Err(EvalError::NoSuchOverload))?;
    Ok(cidr(args, 0)?.contains(&address).into())
}

fn contains_cidr(args: &mut Args<'_>) -> Result<Val> {
    Ok(cidr(args, 0)?.contains(&cidr(args, 1)?).into())
}
