//! CEL library functions for timestamps, durations, IP addresses, CIDRs, URLs, named formats, sets
//! and `string.format`.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/library` and cel-go's `ext` package.

pub mod authz;

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use crate::ast::Op;
use crate::cost::CostBudget;
use crate::{Error, Result, Val, fail, no_overload};
use apimachinery::{names, time};

/// Function signatures as (name, is a member function, minimum arguments, maximum arguments).
pub(super) const FUNCTIONS: &[(&str, bool, usize, usize)] = &[
    ("duration", false, 1, 1),
    ("timestamp", false, 1, 1),
    ("type", false, 1, 1),
    ("getFullYear", true, 0, 1),
    ("getMonth", true, 0, 1),
    ("getDate", true, 0, 1),
    ("getDayOfMonth", true, 0, 1),
    ("getDayOfWeek", true, 0, 1),
    ("getDayOfYear", true, 0, 1),
    ("getHours", true, 0, 1),
    ("getMinutes", true, 0, 1),
    ("getSeconds", true, 0, 1),
    ("getMilliseconds", true, 0, 1),
    ("ip", false, 1, 1),
    ("isIP", false, 1, 1),
    ("ip.isCanonical", false, 1, 1),
    ("family", true, 0, 0),
    ("isUnspecified", true, 0, 0),
    ("isLoopback", true, 0, 0),
    ("isLinkLocalMulticast", true, 0, 0),
    ("isLinkLocalUnicast", true, 0, 0),
    ("isGlobalUnicast", true, 0, 0),
    ("cidr", false, 1, 1),
    ("isCIDR", false, 1, 1),
    ("containsIP", true, 1, 1),
    ("containsCIDR", true, 1, 1),
    ("ip", true, 0, 0),
    ("masked", true, 0, 0),
    ("prefixLength", true, 0, 0),
    ("url", false, 1, 1),
    ("isURL", false, 1, 1),
    ("getScheme", true, 0, 0),
    ("getHost", true, 0, 0),
    ("getHostname", true, 0, 0),
    ("getPort", true, 0, 0),
    ("getEscapedPath", true, 0, 0),
    ("getQuery", true, 0, 0),
    ("format.named", false, 1, 1),
    ("validate", true, 1, 1),
    ("format", true, 1, 1),
    ("sets.contains", false, 2, 2),
    ("sets.equivalent", false, 2, 2),
    ("sets.intersects", false, 2, 2),
];

/// Validates a string and returns the error messages.
type FormatValidator = fn(&str) -> Vec<String>;

/// The named formats and their validators. Each is also available as a function, such as
/// `format.dns1123Label()`.
const FORMATS: [(&str, FormatValidator); 12] = [
    ("dns1123Label", names::validate_dns_label),
    ("dns1123Subdomain", names::validate_dns_subdomain),
    ("dns1035Label", names::validate_dns1035_label),
    ("dns1123LabelPrefix", |text| names::validate_dns_label(&mask_trailing_dash(text))),
    ("dns1123SubdomainPrefix", |text| names::validate_dns_subdomain(&mask_trailing_dash(text))),
    ("dns1035LabelPrefix", |text| names::validate_dns1035_label(&mask_trailing_dash(text))),
    ("qualifiedName", names::validate_qualified_name),
    ("labelValue", names::validate_label_value),
    ("uri", |text| error_if(parse_url(text).is_none(), "must be a URI")),
    ("uuid", |text| error_if(!is_uuid(text), "does not match the UUID pattern")),
    ("date", |text| error_if(time::parse(&format!("{text}T00:00:00Z")).is_none(), "invalid date")),
    ("datetime", |text| error_if(time::parse(text).is_none(), "invalid datetime")),
];

/// Replaces a trailing dash, which is allowed in a `generateName` prefix, so that the prefix
/// validates as a name.
fn mask_trailing_dash(prefix: &str) -> String {
    let stem = prefix.strip_suffix('-').filter(|stem| !stem.is_empty());
    stem.map_or_else(|| prefix.to_owned(), |stem| format!("{stem}a"))
}

fn error_if(invalid: bool, message: &str) -> Vec<String> {
    invalid.then(|| message.to_owned()).into_iter().collect()
}

fn is_uuid(text: &str) -> bool {
    let dash_positions = [8, 13, 18, 23];
    text.len() == 36
        && text.bytes().enumerate().all(|(i, b)| match dash_positions.contains(&i) {
            true => b == b'-',
            false => b.is_ascii_hexdigit(),
        })
}

/// Returns whether `name` is a format function, such as `format.uuid`.
pub(super) fn is_format(name: &str) -> bool {
    let name = name.strip_prefix("format.");
    name.is_some_and(|name| FORMATS.iter().any(|(format_name, _)| *format_name == name))
}

fn lookup_format(name: &str) -> Option<Val> {
    FORMATS
        .iter()
        .find(|(format_name, _)| *format_name == name)
        .map(|(format_name, _)| Val::Format(format_name))
}

/// A parsed URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
}

/// Parses an absolute URL or an absolute path.
fn parse_url(text: &str) -> Option<Url> {
    let is_valid_host = |host: &str| {
        !host.contains([' ', '{', '}', '|', '\\', '^', '`'])
            && !text.contains(|c: char| c.is_ascii_control())
    };

    let (before_query, query) = text.split_once('?').unwrap_or((text, ""));
    let (scheme, rest) = match before_query.split_once("://") {
        Some((scheme, rest)) => (scheme, rest),
        None if before_query.starts_with('/') => ("", before_query),
        None => return None,
    };

    let is_valid_scheme =
        |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b));
    let (host, path) = match scheme {
        "" => ("", rest),
        _ => rest.split_at(rest.find('/').unwrap_or(rest.len())),
    };

    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let [scheme, host, path, query] = [scheme, host, path, query].map(str::to_owned);
    (is_valid_host(&host) && is_valid_scheme(&scheme)).then_some(Url { scheme, host, path, query })
}

impl Url {
    /// Splits the authority into host name and port. The port is empty if absent.
    fn split_host_port(&self) -> (&str, &str) {
        match self.host.rsplit_once(':') {
            Some((name, port)) if !port.contains(']') => (name, port),
            _ => (&self.host, ""),
        }
    }
}

/// Parses a CIDR such as `10.0.0.0/8`. Unlike `IpNet`'s own parser, rejects leading zeros in the
/// address.
pub fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Calls a global function. Returns `None` if this library does not define it.
pub(super) fn call_global(
    name: &str,
    args: &[Val],
    budget: &mut CostBudget,
) -> Option<Result<Val>> {
    let [first, rest @ ..] = args else {
        return lookup_format(name.strip_prefix("format.")?).map(Ok);
    };

    let invalid_arg = |message: &str| fail(format!("{message}: {}", format_value(first)));
    Some(match (name, first, rest) {
        ("type", ..) => Ok(Val::Type(first.type_name())),
        ("duration", Val::Duration(_), _) | ("timestamp", Val::Timestamp(_), _) => {
            Ok(first.clone())
        }
        ("duration", Val::String(text), _) => apimachinery::time::parse_duration(text)
            .map_or_else(|| invalid_arg("invalid duration"), |d| Ok(Val::Duration(d))),
        ("timestamp", Val::String(text), _) => time::parse(text)
            .map_or_else(|| invalid_arg("invalid timestamp"), |t| Ok(Val::Timestamp(t))),
        ("timestamp", Val::Int(seconds), _) => match Timestamp::from_second(*seconds) {
            Ok(time) => Ok(Val::Timestamp(time)),
            Err(_) => invalid_arg("invalid timestamp"),
        },
        ("int", Val::Timestamp(time), _) => Ok(Val::Int(time.as_second())),
        ("string", Val::Duration(_) | Val::Timestamp(_) | Val::Ip(_) | Val::Cidr(_), _) => {
            Ok(Val::text(&format_value(first)))
        }
        ("ip", Val::String(text), _) => {
            text.parse().map_or_else(|_| invalid_arg("IP Address is invalid"), |ip| Ok(Val::Ip(ip)))
        }
        ("isIP", Val::String(text), _) => Ok(Val::Bool(text.parse::<IpAddr>().is_ok())),
        ("ip.isCanonical", Val::String(text), _) => match text.parse::<IpAddr>() {
            Ok(ip) => Ok(Val::Bool(ip.to_string() == **text)),
            Err(_) => invalid_arg("IP Address is invalid"),
        },
        ("cidr", Val::String(text), _) => parse_cidr(text)
            .map_or_else(|| invalid_arg("network address parse error"), |cidr| Ok(Val::Cidr(cidr))),
        ("isCIDR", Val::String(text), _) => Ok(Val::Bool(parse_cidr(text).is_some())),
        ("url", Val::String(text), _) => parse_url(text)
            .map_or_else(|| invalid_arg("URL parse error"), |url| Ok(Val::Url(Arc::new(url)))),
        ("isURL", Val::String(text), _) => Ok(Val::Bool(parse_url(text).is_some())),
        ("format.named", Val::String(text), _) => {
            Ok(Val::Optional(lookup_format(text).map(Arc::new)))
        }
        (_, Val::List(a), [Val::List(b)]) => call_sets_function(name, a, b, budget)?,
        _ => return None,
    })
}

/// Implements `sets.contains`, `sets.equivalent` and `sets.intersects`. Returns `None` for any
/// other name.
fn call_sets_function(
    name: &str,
    a: &[Val],
    b: &[Val],
    budget: &mut CostBudget,
) -> Option<Result<Val>> {
    // Whether each of `values` is in `list` (if `expected`), or none of them is (if not).
    let mut all_membership_is =
        |list: &[Val], contains_all: &[Val], expected: bool| -> Result<bool> {
            for val in contains_all {
                if budget.position(list, val)?.is_some() != expected {
                    return Ok(false);
                }
            }

            Ok(true)
        };

    let result = match name {
        "sets.contains" => all_membership_is(a, b, true),
        "sets.equivalent" => all_membership_is(a, b, true)
            .and_then(|contains_all| Ok(contains_all && all_membership_is(b, a, true)?)),
        "sets.intersects" => all_membership_is(a, b, false).map(|is_disjoint| !is_disjoint),
        _ => return None,
    };
    Some(result.map(Val::Bool))
}

/// Calls a member function. Returns `None` if this library does not define it.
pub(super) fn call_member(name: &str, receiver: &Val, args: &[Val]) -> Option<Result<Val>> {
    Some(match (receiver, args) {
        (Val::Timestamp(time), _) => timestamp_component(name, *time, args),
        (Val::Duration(duration), []) => {
            let millis = duration.as_millis();
            let count = match name {
                "getHours" => millis / 3_600_000,
                "getMinutes" => millis / 60_000,
                "getSeconds" => millis / 1000,
                "getMilliseconds" => millis,
                _ => return None,
            };
            i64::try_from(count).map(Val::Int).or_else(|_| fail("integer overflow"))
        }
        (Val::Ip(ip), []) => call_ip_method(name, *ip)?,
        (Val::Cidr(cidr), _) => call_cidr_method(name, *cidr, args)?,
        (Val::Url(url), []) => Ok(Val::text(match name {
            "getScheme" => &url.scheme,
            "getHost" => &url.host,
            "getHostname" => url.split_host_port().0.trim_matches(['[', ']']),
            "getPort" => url.split_host_port().1,
            "getEscapedPath" => &url.path,
            "getQuery" => return Some(Ok(parse_query(&url.query))),
            _ => return None,
        })),
        (Val::Authorizer(authorizer), _) => authorizer.call(name, args),
        (Val::Decision(decision), []) => decision.call(name),
        (Val::Format(format), [Val::String(text)]) if name == "validate" => {
            let validate = FORMATS.iter().find(|(format_name, _)| format_name == format)?.1;
            let messages: Vec<Val> =
                validate(text).iter().map(|message| Val::text(message)).collect();
            let messages = (!messages.is_empty()).then(|| Arc::new(Val::List(messages.into())));
            Ok(Val::Optional(messages))
        }
        (Val::String(text), [Val::List(values)]) if name == "format" => format_string(text, values),
        _ => return None,
    })
}

/// Implements `getQuery`: maps each key to the list of its values.
fn parse_query(query: &str) -> Val {
    let mut params: Vec<(String, Vec<Val>)> = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match params.iter_mut().find(|(key_name, _)| key_name == key) {
            Some((_, values)) => values.push(Val::text(value)),
            None => params.push((key.to_owned(), vec![Val::text(value)])),
        }
    }

    Val::map(params.into_iter().map(|(key, values)| (key, Val::List(values.into()))))
}

/// Implements the timestamp accessors, such as `getHours`. The optional argument is a UTC offset or
/// a time zone name.
fn timestamp_component(name: &str, time: Timestamp, args: &[Val]) -> Result<Val> {
    let zone = match args {
        [Val::String(zone)] => {
            let offset = || {
                let (hours, minutes) = zone.trim_start_matches(['+', '-']).split_once(':')?;
                let seconds = hours.parse::<i32>().ok()? * 3600 + minutes.parse::<i32>().ok()? * 60;
                Offset::from_seconds(if zone.starts_with('-') { -seconds } else { seconds }).ok()
            };

            let named_zone = || TimeZone::get(zone).ok();
            let time_zone = offset().map(TimeZone::fixed).or_else(named_zone);
            time_zone.ok_or_else(|| Error(format!("unknown time zone {zone}")))?
        }
        _ => TimeZone::UTC,
    };

    let time = time.to_zoned(zone);
    Ok(Val::Int(i64::from(match name {
        "getFullYear" => time.year(),
        "getMonth" => i16::from(time.month()) - 1,
        "getDate" => time.day().into(),
        "getDayOfMonth" => i16::from(time.day()) - 1,
        "getDayOfWeek" => time.weekday().to_sunday_zero_offset().into(),
        "getDayOfYear" => time.day_of_year() - 1,
        "getHours" => time.hour().into(),
        "getMinutes" => time.minute().into(),
        "getSeconds" => time.second().into(),
        "getMilliseconds" => time.millisecond(),
        _ => return no_overload(),
    })))
}

fn call_ip_method(name: &str, ip: IpAddr) -> Option<Result<Val>> {
    let link_local_unicast = match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };

    // 224.0.0.0/24, or an IPv6 multicast address with link-local scope and any flags.
    let link_local_multicast = match ip {
        IpAddr::V4(v4) => v4.octets()[..3] == [224, 0, 0],
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    };

    let broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
    let is_non_global = ip.is_unspecified()
        || ip.is_loopback()
        || ip.is_multicast()
        || link_local_unicast
        || broadcast;

    Some(Ok(Val::Bool(match name {
        "family" => return Some(Ok(Val::Int(if ip.is_ipv4() { 4 } else { 6 }))),
        "isUnspecified" => ip.is_unspecified(),
        "isLoopback" => ip.is_loopback(),
        "isLinkLocalMulticast" => link_local_multicast,
        "isLinkLocalUnicast" => link_local_unicast,
        "isGlobalUnicast" => !is_non_global,
        _ => return None,
    })))
}

fn call_cidr_method(name: &str, cidr: IpNet, args: &[Val]) -> Option<Result<Val>> {
    Some(Ok(match (name, args) {
        ("ip", []) => Val::Ip(cidr.addr()),
        ("masked", []) => Val::Cidr(cidr.trunc()),
        ("prefixLength", []) => Val::Int(cidr.prefix_len().into()),
        ("containsIP", [Val::Ip(ip)]) => Val::Bool(cidr.contains(ip)),
        ("containsIP", [Val::String(text)]) => match text.parse::<IpAddr>() {
            Ok(ip) => Val::Bool(cidr.contains(&ip)),
            Err(_) => return Some(fail(format!("IP Address is invalid: {text}"))),
        },
        ("containsCIDR", [Val::Cidr(other)]) => Val::Bool(cidr.contains(other)),
        ("containsCIDR", [Val::String(text)]) => match parse_cidr(text) {
            Some(other) => Val::Bool(cidr.contains(&other)),
            None => return Some(fail(format!("network address parse error: {text}"))),
        },
        _ => return None,
    }))
}

/// Adds or subtracts timestamps and durations.
pub(super) fn time_arithmetic(op: Op, a: &Val, b: &Val) -> Result<Val> {
    let overflow = || Error("timestamp overflow".to_owned());
    match (a, op, b) {
        (Val::Timestamp(time), Op::Add, Val::Duration(delta))
        | (Val::Duration(delta), Op::Add, Val::Timestamp(time)) => {
            time.checked_add(*delta).map(Val::Timestamp).map_err(|_| overflow())
        }
        (Val::Timestamp(time), Op::Subtract, Val::Duration(delta)) => {
            time.checked_sub(*delta).map(Val::Timestamp).map_err(|_| overflow())
        }
        (Val::Timestamp(a), Op::Subtract, Val::Timestamp(b)) => {
            Ok(Val::Duration(a.duration_since(*b)))
        }
        (Val::Duration(a), Op::Add, Val::Duration(b)) => {
            a.checked_add(*b).map(Val::Duration).ok_or_else(overflow)
        }
        (Val::Duration(a), Op::Subtract, Val::Duration(b)) => {
            a.checked_sub(*b).map(Val::Duration).ok_or_else(overflow)
        }
        _ => no_overload(),
    }
}

/// Formats a value for `%s` and for error messages.
pub(super) fn format_value(val: &Val) -> String {
    let join = |parts: Vec<String>| parts.join(", ");
    match val {
        Val::Null => "null".to_owned(),
        Val::Bool(b) => b.to_string(),
        Val::Double(n) => n.to_string(),
        Val::String(text) => text.to_string(),
        Val::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Val::List(items) => format!("[{}]", join(items.iter().map(format_value).collect())),
        Val::Map(map) => {
            let entry =
                |(key, val): (&crate::MapKey, &Val)| format!("{key}: {}", format_value(val));
            format!("{{{}}}", join(map.entries.iter().map(entry).collect()))
        }
        Val::Quantity(quantity) => quantity.to_string(),
        Val::Version(version) => version.to_string(),
        Val::Duration(duration) => format!("{}s", duration.as_secs_f64()),
        Val::Timestamp(time) => time.to_string(),
        Val::Ip(ip) => ip.to_string(),
        Val::Cidr(cidr) => cidr.to_string(),
        Val::Type(name) | Val::Format(name) => (*name).to_owned(),
        Val::Authorizer(_) => val.type_name().to_owned(),
        Val::Decision(decision) => decision.allowed.to_string(),
        Val::Url(url) => format!("{}://{}{}", url.scheme, url.host, url.path),
        Val::Optional(Some(val)) => format_value(val),
        Val::Optional(None) => "none".to_owned(),
        Val::Int(_) | Val::Uint(_) => val.as_integer().unwrap_or_default().to_string(),
    }
}

/// Implements `string.format`, as in `'%s has %d'.format([a, 1])`.
fn format_string(template: &str, values: &[Val]) -> Result<Val> {
    let mut out = String::new();
    let mut rest = template;
    let mut values = values.iter();

    while let Some(index) = rest.find('%') {
        out.push_str(&rest[..index]);
        rest = &rest[index + 1..];

        // A clause is `%`, an optional precision such as `.2`, and a verb. The precision defaults
        // to 6 and is capped at 100.
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let precision = rest[..end].strip_prefix('.').and_then(|digits| digits.parse().ok());
        let precision = precision.unwrap_or(6_usize).min(100);
        let clause = rest[end..].chars().next();
        rest = &rest[end + clause.map_or(0, char::len_utf8)..];

        if clause == Some('%') {
            out.push('%');
            continue;
        }

        let val = values.next().ok_or_else(|| Error("index out of range".to_owned()))?;
        let integer = || val.as_integer().map_or_else(no_overload, Ok);
        let double = || val.as_double().map_or_else(no_overload, Ok);

        out.push_str(&match clause {
            Some('s') => format_value(val),
            Some('d') => integer()?.to_string(),
            Some('x') => format!("{:x}", integer()?),
            Some('X') => format!("{:X}", integer()?),
            Some('o') => format!("{:o}", integer()?),
            Some('b') => format!("{:b}", integer()?),
            Some('f') => format!("{:.precision$}", double()?),
            Some('e') => format!("{:.precision$e}", double()?),
            other => return fail(format!("unrecognized formatting clause {other:?}")),
        });

        if out.len() > crate::MAX_JSON_SIZE {
            return fail("the value is too large");
        }
    }

    out.push_str(rest);
    Ok(Val::text(&out))
}
