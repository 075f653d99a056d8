//! Kubernetes' libraries beyond strings, lists and quantities: times, addresses, URLs, named formats, sets and formatted text.

pub mod authz;

use std::net::IpAddr;
use std::sync::Arc;

use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use crate::eval::{Steps, no_overload};
use crate::parser::Op;
use crate::{Error, Result, Val, fail};
use apimachinery::{names, time};

/// Names, whether they stand behind a value, and the fewest and most arguments.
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

/// Says what is wrong with a text.
type Check = fn(&str) -> Vec<String>;

/// What a text of each named format has to be; `format.dns1123Label()` names one as well.
const FORMATS: [(&str, Check); 12] = [
    ("dns1123Label", names::dns_label),
    ("dns1123Subdomain", names::dns_subdomain),
    ("dns1035Label", names::dns_label_1035),
    ("dns1123LabelPrefix", |text| names::dns_label(&completed(text))),
    ("dns1123SubdomainPrefix", |text| names::dns_subdomain(&completed(text))),
    ("dns1035LabelPrefix", |text| names::dns_label_1035(&completed(text))),
    ("qualifiedName", names::qualified),
    ("labelValue", names::label_value),
    ("uri", |text| fault(url(text).is_none(), "must be a URI")),
    ("uuid", |text| fault(!is_uuid(text), "does not match the UUID pattern")),
    ("date", |text| fault(time::parse(&format!("{text}T00:00:00Z")).is_none(), "invalid date")),
    ("datetime", |text| fault(time::parse(text).is_none(), "invalid datetime")),
];

/// The beginning of a name may end with a dash.
fn completed(prefix: &str) -> String {
    let front = prefix.strip_suffix('-').filter(|front| !front.is_empty());
    front.map_or_else(|| prefix.to_owned(), |front| format!("{front}a"))
}

fn fault(wrong: bool, text: &str) -> Vec<String> {
    wrong.then(|| text.to_owned()).into_iter().collect()
}

fn is_uuid(text: &str) -> bool {
    let dashes = [8, 13, 18, 23];
    text.len() == 36
        && text.bytes().enumerate().all(|(i, b)| match dashes.contains(&i) {
            true => b == b'-',
            false => b.is_ascii_hexdigit(),
        })
}

/// Whether `format.name()` names a format.
pub(super) fn is_format(name: &str) -> bool {
    let name = name.strip_prefix("format.");
    name.is_some_and(|name| FORMATS.iter().any(|(known, _)| *known == name))
}

fn format_of(name: &str) -> Option<Val> {
    FORMATS.iter().find(|(known, _)| *known == name).map(|(known, _)| Val::Format(known))
}

/// A URL in its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
}

/// A URL with a scheme, or a path from the root.
fn url(text: &str) -> Option<Url> {
    let valid = |host: &str| {
        !host.contains([' ', '{', '}', '|', '\\', '^', '`'])
            && !text.contains(|c: char| c.is_ascii_control())
    };
    let (front, query) = text.split_once('?').unwrap_or((text, ""));
    let (scheme, rest) = match front.split_once("://") {
        Some((scheme, rest)) => (scheme, rest),
        None if front.starts_with('/') => ("", front),
        None => return None,
    };
    let lettered =
        |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b));
    let (host, path) = match scheme {
        "" => ("", rest),
        _ => rest.split_at(rest.find('/').unwrap_or(rest.len())),
    };
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let [scheme, host, path, query] = [scheme, host, path, query].map(str::to_owned);
    (valid(&host) && lettered(&scheme)).then_some(Url { scheme, host, path, query })
}

impl Url {
    fn port(&self) -> (&str, &str) {
        match self.host.rsplit_once(':') {
            Some((name, port)) if !port.contains(']') => (name, port),
            _ => (&self.host, ""),
        }
    }
}

/// As Go writes durations: `1h30m`, `-1.5s`, `300ms`.
pub(super) fn duration(text: &str) -> Option<SignedDuration> {
    const UNITS: [(&str, f64); 8] = [
        ("ns", 1.0),
        ("us", 1e3),
        ("µs", 1e3),
        ("μs", 1e3),
        ("ms", 1e6),
        ("s", 1e9),
        ("m", 6e10),
        ("h", 3.6e12),
    ];
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(SignedDuration::ZERO);
    }
    let mut nanos = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..end].parse().ok()?;
        rest = &rest[end..];
        let end = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        nanos += number * UNITS.iter().find(|(unit, _)| *unit == &rest[..end])?.1;
        rest = &rest[end..];
    }
    #[allow(clippy::cast_possible_truncation)] // bounds are checked
    let nanos = (!text.is_empty() && nanos < 9.2e18).then_some(nanos as i64)?;
    Some(SignedDuration::from_nanos(if negative { -nanos } else { nanos }))
}

/// `10.0.0.0/8`, and how long an address is.
fn cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let length = length.parse().ok().filter(|n| *n <= if address.is_ipv4() { 32 } else { 128 })?;
    Some((address, length))
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()) << 96,
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

fn masked((address, length): (IpAddr, u8)) -> IpAddr {
    let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
    let bits = bits(address) & mask;
    match address {
        IpAddr::V4(_) => IpAddr::V4(u32::try_from(bits >> 96).unwrap_or_default().into()),
        IpAddr::V6(_) => IpAddr::V6(bits.into()),
    }
}

fn within(net: (IpAddr, u8), address: IpAddr) -> bool {
    net.0.is_ipv4() == address.is_ipv4() && masked((address, net.1)) == masked(net)
}

/// Calls one that stands alone; `None` for what is not in here.
pub(super) fn free(name: &str, args: &[Val], steps: &mut Steps) -> Option<Result<Val>> {
    let [first, rest @ ..] = args else { return format_of(name.strip_prefix("format.")?).map(Ok) };
    let wrong = |what: &str| fail(format!("{what}: {}", shown(first)));
    Some(match (name, first, rest) {
        ("type", ..) => Ok(Val::Type(first.kind())),
        ("duration", Val::Duration(_), _) | ("timestamp", Val::Time(_), _) => Ok(first.clone()),
        ("duration", Val::Text(text), _) => {
            duration(text).map_or_else(|| wrong("invalid duration"), |d| Ok(Val::Duration(d)))
        }
        ("timestamp", Val::Text(text), _) => {
            time::parse(text).map_or_else(|| wrong("invalid timestamp"), |t| Ok(Val::Time(t)))
        }
        ("timestamp", Val::Int(seconds), _) => match Timestamp::from_second(*seconds) {
            Ok(time) => Ok(Val::Time(time)),
            Err(_) => wrong("invalid timestamp"),
        },
        ("int", Val::Time(time), _) => Ok(Val::Int(time.as_second())),
        ("string", Val::Duration(_) | Val::Time(_) | Val::Ip(_) | Val::Net(..), _) => {
            Ok(Val::text(&shown(first)))
        }
        ("ip", Val::Text(text), _) => {
            text.parse().map_or_else(|_| wrong("IP Address is invalid"), |ip| Ok(Val::Ip(ip)))
        }
        ("isIP", Val::Text(text), _) => Ok(Val::Bool(text.parse::<IpAddr>().is_ok())),
        ("ip.isCanonical", Val::Text(text), _) => match text.parse::<IpAddr>() {
            Ok(ip) => Ok(Val::Bool(ip.to_string() == **text)),
            Err(_) => wrong("IP Address is invalid"),
        },
        ("cidr", Val::Text(text), _) => cidr(text)
            .map_or_else(|| wrong("network address parse error"), |(ip, n)| Ok(Val::Net(ip, n))),
        ("isCIDR", Val::Text(text), _) => Ok(Val::Bool(cidr(text).is_some())),
        ("url", Val::Text(text), _) => {
            url(text).map_or_else(|| wrong("URL parse error"), |url| Ok(Val::Url(Arc::new(url))))
        }
        ("isURL", Val::Text(text), _) => Ok(Val::Bool(url(text).is_some())),
        ("format.named", Val::Text(text), _) => Ok(Val::Optional(format_of(text).map(Arc::new))),
        (_, Val::List(a), [Val::List(b)]) => sets(name, a, b, steps)?,
        _ => return None,
    })
}

fn sets(name: &str, a: &[Val], b: &[Val], steps: &mut Steps) -> Option<Result<Val>> {
    let mut has = |list: &[Val], all: &[Val], wanted: bool| -> Result<bool> {
        for val in all {
            if steps.position(list, val, false)?.is_some() != wanted {
                return Ok(false);
            }
        }
        Ok(true)
    };
    let result = match name {
        "sets.contains" => has(a, b, true),
        "sets.equivalent" => has(a, b, true).and_then(|all| Ok(all && has(b, a, true)?)),
        "sets.intersects" => has(a, b, false).map(|none| !none),
        _ => return None,
    };
    Some(result.map(Val::Bool))
}

/// Calls one that stands behind a value; `None` for what is not in here.
pub(super) fn member(name: &str, on: &Val, args: &[Val]) -> Option<Result<Val>> {
    Some(match (on, args) {
        (Val::Time(time), _) => part_of_time(name, *time, args),
        (Val::Duration(duration), []) => {
            let millis = duration.as_millis();
            let parts = match name {
                "getHours" => millis / 3_600_000,
                "getMinutes" => millis / 60_000,
                "getSeconds" => millis / 1000,
                "getMilliseconds" => millis,
                _ => return None,
            };
            i64::try_from(parts).map(Val::Int).or_else(|_| fail("integer overflow"))
        }
        (Val::Ip(ip), []) => of_ip(name, *ip)?,
        (Val::Net(ip, length), _) => of_net(name, (*ip, *length), args)?,
        (Val::Url(url), []) => Ok(Val::text(match name {
            "getScheme" => &url.scheme,
            "getHost" => &url.host,
            "getHostname" => url.port().0.trim_matches(['[', ']']),
            "getPort" => url.port().1,
            "getEscapedPath" => &url.path,
            "getQuery" => return Some(Ok(queries(&url.query))),
            _ => return None,
        })),
        (Val::Authorizer(authorizer), _) => authorizer.call(name, args),
        (Val::Decision(allowed, reason), []) => authz::said(*allowed, reason, name),
        (Val::Format(format), [Val::Text(text)]) if name == "validate" => {
            let check = FORMATS.iter().find(|(known, _)| known == format)?.1;
            let faults: Vec<Val> = check(text).iter().map(|fault| Val::text(fault)).collect();
            let faults = (!faults.is_empty()).then(|| Arc::new(Val::List(faults.into())));
            Ok(Val::Optional(faults))
        }
        (Val::Text(text), [Val::List(values)]) if name == "format" => formatted(text, values),
        _ => return None,
    })
}

fn queries(query: &str) -> Val {
    let mut all: Vec<(String, Vec<Val>)> = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match all.iter_mut().find(|(known, _)| known == key) {
            Some((_, values)) => values.push(Val::text(value)),
            None => all.push((key.to_owned(), vec![Val::text(value)])),
        }
    }
    Val::map(all.into_iter().map(|(key, values)| (key, Val::List(values.into()))), false)
}

fn part_of_time(name: &str, time: Timestamp, args: &[Val]) -> Result<Val> {
    let zone = match args {
        [Val::Text(zone)] => {
            let offset = || {
                let (hours, minutes) = zone.trim_start_matches(['+', '-']).split_once(':')?;
                let seconds = hours.parse::<i32>().ok()? * 3600 + minutes.parse::<i32>().ok()? * 60;
                Offset::from_seconds(if zone.starts_with('-') { -seconds } else { seconds }).ok()
            };
            let named = || TimeZone::get(zone).ok();
            let found = offset().map(TimeZone::fixed).or_else(named);
            found.ok_or_else(|| Error(format!("unknown time zone {zone}")))?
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

fn of_ip(name: &str, ip: IpAddr) -> Option<Result<Val>> {
    let near = match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let near_group = match ip {
        IpAddr::V4(v4) => v4.octets()[..3] == [224, 0, 0],
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    };
    let broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
    let local = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || near || broadcast;
    Some(Ok(Val::Bool(match name {
        "family" => return Some(Ok(Val::Int(if ip.is_ipv4() { 4 } else { 6 }))),
        "isUnspecified" => ip.is_unspecified(),
        "isLoopback" => ip.is_loopback(),
        "isLinkLocalMulticast" => near_group,
        "isLinkLocalUnicast" => near,
        "isGlobalUnicast" => !local,
        _ => return None,
    })))
}

fn of_net(name: &str, net: (IpAddr, u8), args: &[Val]) -> Option<Result<Val>> {
    Some(Ok(match (name, args) {
        ("ip", []) => Val::Ip(net.0),
        ("masked", []) => Val::Net(masked(net), net.1),
        ("prefixLength", []) => Val::Int(net.1.into()),
        ("containsIP", [Val::Ip(ip)]) => Val::Bool(within(net, *ip)),
        ("containsIP", [Val::Text(text)]) => match text.parse() {
            Ok(ip) => Val::Bool(within(net, ip)),
            Err(_) => return Some(fail(format!("IP Address is invalid: {text}"))),
        },
        ("containsCIDR", [Val::Net(ip, n)]) => Val::Bool(*n >= net.1 && within(net, *ip)),
        ("containsCIDR", [Val::Text(text)]) => match cidr(text) {
            Some((ip, n)) => Val::Bool(n >= net.1 && within(net, ip)),
            None => return Some(fail(format!("network address parse error: {text}"))),
        },
        _ => return None,
    }))
}

/// Sums and differences of times.
pub(super) fn arithmetic(op: Op, a: &Val, b: &Val) -> Result<Val> {
    let overflow = || Error("timestamp overflow".to_owned());
    match (a, op, b) {
        (Val::Time(time), Op::Plus, Val::Duration(by))
        | (Val::Duration(by), Op::Plus, Val::Time(time)) => {
            time.checked_add(*by).map(Val::Time).map_err(|_| overflow())
        }
        (Val::Time(time), Op::Minus, Val::Duration(by)) => {
            time.checked_sub(*by).map(Val::Time).map_err(|_| overflow())
        }
        (Val::Time(a), Op::Minus, Val::Time(b)) => Ok(Val::Duration(a.duration_since(*b))),
        (Val::Duration(a), Op::Plus, Val::Duration(b)) => {
            a.checked_add(*b).map(Val::Duration).ok_or_else(overflow)
        }
        (Val::Duration(a), Op::Minus, Val::Duration(b)) => {
            a.checked_sub(*b).map(Val::Duration).ok_or_else(overflow)
        }
        _ => no_overload(),
    }
}

/// A value as text, as `%s` and messages show it.
pub(super) fn shown(val: &Val) -> String {
    let list = |all: Vec<String>| all.join(", ");
    match val {
        Val::Null => "null".to_owned(),
        Val::Bool(b) => b.to_string(),
        Val::Double(n) => n.to_string(),
        Val::Text(text) => text.to_string(),
        Val::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Val::List(items) => format!("[{}]", list(items.iter().map(shown).collect())),
        Val::Map(map) => {
            let entry = |(key, val): (&crate::Key, &Val)| format!("{key}: {}", shown(val));
            format!("{{{}}}", list(map.of.iter().map(entry).collect()))
        }
        Val::Quantity(quantity) => quantity.to_string(),
        Val::Version(version) => version.to_string(),
        Val::Duration(duration) => format!("{}s", duration.as_secs_f64()),
        Val::Time(time) => time.to_string(),
        Val::Ip(ip) => ip.to_string(),
        Val::Net(ip, length) => format!("{ip}/{length}"),
        Val::Type(name) | Val::Format(name) => (*name).to_owned(),
        Val::Authorizer(_) => val.kind().to_owned(),
        Val::Decision(allowed, _) => allowed.to_string(),
        Val::Url(url) => format!("{}://{}{}", url.scheme, url.host, url.path),
        Val::Optional(Some(val)) => shown(val),
        Val::Optional(None) => "none".to_owned(),
        Val::Int(_) | Val::Uint(_) => val.whole().unwrap_or_default().to_string(),
    }
}

/// `'%s has %d'.format([a, 1])`.
fn formatted(text: &str, values: &[Val]) -> Result<Val> {
    let (mut out, mut rest, mut values) = (String::new(), text, values.iter());
    while let Some(at) = rest.find('%') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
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
        let whole = || val.whole().map_or_else(no_overload, Ok);
        let double = || val.double().map_or_else(no_overload, Ok);
        out.push_str(&match clause {
            Some('s') => shown(val),
            Some('d') => whole()?.to_string(),
            Some('x') => format!("{:x}", whole()?),
            Some('X') => format!("{:X}", whole()?),
            Some('o') => format!("{:o}", whole()?),
            Some('b') => format!("{:b}", whole()?),
            Some('f') => format!("{:.precision$}", double()?),
            Some('e') => format!("{:.precision$e}", double()?),
            other => return fail(format!("unrecognized formatting clause {other:?}")),
        });
        if out.len() > crate::VALUE_SIZE_MAX {
            return fail("the value is too large");
        }
    }
    out.push_str(rest);
    Ok(Val::text(&out))
}
