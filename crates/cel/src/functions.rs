//! The functions: those of the language, and Kubernetes' libraries for strings, lists, quantities and versions.

use std::cmp::Ordering;
use std::sync::Arc;

use regex::Regex;
use semver::Version;

use crate::eval::{Steps, no_overload};
use crate::library::{self, authz};
use crate::{Error, Result, Val, fail};
use apimachinery::quantity::Quantity;

/// Names, whether they stand behind a value, and the fewest and most arguments.
const FUNCTIONS: &[(&str, bool, usize, usize)] = &[
    ("size", false, 1, 1),
    ("size", true, 0, 0),
    ("int", false, 1, 1),
    ("uint", false, 1, 1),
    ("double", false, 1, 1),
    ("string", false, 1, 1),
    ("bool", false, 1, 1),
    ("bytes", false, 1, 1),
    ("dyn", false, 1, 1),
    ("matches", false, 2, 2),
    ("matches", true, 1, 1),
    ("startsWith", true, 1, 1),
    ("endsWith", true, 1, 1),
    ("contains", true, 1, 1),
    ("lowerAscii", true, 0, 0),
    ("upperAscii", true, 0, 0),
    ("trim", true, 0, 0),
    ("charAt", true, 1, 1),
    ("indexOf", true, 1, 1),
    ("lastIndexOf", true, 1, 1),
    ("replace", true, 2, 3),
    ("split", true, 1, 2),
    ("substring", true, 1, 2),
    ("join", true, 0, 1),
    ("find", true, 1, 1),
    ("findAll", true, 1, 2),
    ("sum", true, 0, 0),
    ("min", true, 0, 0),
    ("max", true, 0, 0),
    ("isSorted", true, 0, 0),
    ("sort", true, 0, 0),
    ("reverse", true, 0, 0),
    ("distinct", true, 0, 0),
    ("flatten", true, 0, 1),
    ("slice", true, 2, 2),
    ("first", true, 0, 0),
    ("last", true, 0, 0),
    ("lists.range", false, 1, 1),
    ("optional.ofNonZeroValue", false, 1, 1),
    ("quantity", false, 1, 1),
    ("isQuantity", false, 1, 1),
    ("semver", false, 1, 2),
    ("isSemver", false, 1, 2),
    ("isLessThan", true, 1, 1),
    ("isGreaterThan", true, 1, 1),
    ("compareTo", true, 1, 1),
    ("sign", true, 0, 0),
    ("isInteger", true, 0, 0),
    ("asInteger", true, 0, 0),
    ("asApproximateFloat", true, 0, 0),
    ("add", true, 1, 1),
    ("sub", true, 1, 1),
    ("major", true, 0, 0),
    ("minor", true, 0, 0),
    ("patch", true, 0, 0),
    ("jsonpatch.escapeKey", false, 1, 1),
    ("optional.of", false, 1, 1),
    ("optional.none", false, 0, 0),
    ("orValue", true, 1, 1),
    ("or", true, 1, 1),
    ("hasValue", true, 0, 0),
    ("value", true, 0, 0),
];

/// What using a pattern costs, in characters.
const PATTERN_COST: usize = 500;
/// What asking who may do something costs: a few questions are enough for one expression.
const CHECK_COST: usize = 200_000;

/// Whether there is such a function for so many arguments.
pub(super) fn known(name: &str, member: bool, args: usize) -> bool {
    FUNCTIONS.iter().chain(library::FUNCTIONS).chain(authz::FUNCTIONS).any(
        |(known, on, least, most)| {
            *known == name && *on == member && (*least..=*most).contains(&args)
        },
    ) || (!member && args == 0 && library::is_format(name))
}

/// Calls a function, of a value if there is one.
pub(super) fn call(name: &str, on: Option<&Val>, args: &[Val], steps: &mut Steps) -> Result<Val> {
    steps.read(cost(name, on, args))?;
    if let ("matches" | "find" | "findAll", Some(Val::Text(pattern))) =
        (name, args.get(usize::from(on.is_none())))
    {
        steps.compile(pattern)?;
    }
    let other = match on {
        None => library::free(name, args, steps),
        Some(on) => library::member(name, on, args),
    };
    if let Some(result) = other {
        return result;
    }
    match (on, args) {
        (None, [first]) if name == "size" => call(name, Some(first), &[], steps),
        (None, _) => free(name, args),
        (Some(Val::Text(text)), _) => of_text(name, text, args),
        (Some(Val::List(list)), [val]) if name == "indexOf" || name == "lastIndexOf" => {
            let found = steps.position(list, val, name == "lastIndexOf")?;
            Ok(found.map_or(Val::Int(-1), count))
        }
        (Some(Val::List(list)), []) if name == "distinct" => {
            let mut kept = Vec::new();
            for val in list.iter() {
                kept.extend(steps.position(&kept, val, false)?.is_none().then(|| val.clone()));
            }
            Ok(Val::List(kept.into()))
        }
        (Some(Val::List(list)), [] | [Val::Int(0..)]) if name == "flatten" => {
            let mut flat = Vec::new();
            flatten(list, args.first().and_then(Val::whole).unwrap_or(1), &mut flat, steps)?;
            Ok(Val::List(flat.into()))
        }
        (Some(Val::List(list)), _) => of_list(name, list, args),
        (Some(Val::Map(map)), []) if name == "size" => Ok(count(map.of.len())),
        (Some(Val::Bytes(bytes)), []) if name == "size" => Ok(count(bytes.len())),
        (Some(Val::Optional(val)), _) => of_optional(name, val.as_ref(), args),
        (Some(on @ (Val::Quantity(_) | Val::Version(_))), [other]) => match name {
            "isLessThan" => order(on, other).map(|order| Val::Bool(order == Ordering::Less)),
            "isGreaterThan" => order(on, other).map(|order| Val::Bool(order == Ordering::Greater)),
            "compareTo" => order(on, other).map(|order| Val::Int(order as i64)),
            _ => of_quantity(name, on, args),
        },
        (Some(Val::Version(version)), []) => {
            let part = match name {
                "major" => version.major,
                "minor" => version.minor,
                "patch" => version.patch,
                _ => return no_overload(),
            };
            i64::try_from(part).map(Val::Int).or_else(|_| fail("integer overflow"))
        }
        (Some(on), _) => of_quantity(name, on, args),
    }
}

/// How much a call reads, and writes at most.
fn cost(name: &str, on: Option<&Val>, args: &[Val]) -> usize {
    let size = |val: Option<&Val>| val.map_or(0, Val::size);
    let own = size(on);
    let made = match (name, on) {
        ("replace", _) => size(args.get(1)).saturating_mul(own + 1),
        ("join", Some(Val::List(list))) => {
            let by = size(args.first());
            list.iter().fold(0, |sum: usize, part| sum.saturating_add(part.size() + by))
        }
        // Each part is a value of its own.
        ("split", _) => own.saturating_mul(10),
        ("matches" | "find" | "findAll", _) => PATTERN_COST,
        ("check", _) => CHECK_COST,
        ("lists.range", _) => {
            let n = args.first().and_then(Val::whole).unwrap_or(0).max(0);
            usize::try_from(n * 10).unwrap_or(usize::MAX)
        }
        _ => 0,
    };
    args.iter().fold(own.saturating_add(made), |sum, arg| sum.saturating_add(arg.size()))
}

pub(super) fn count(n: usize) -> Val {
    Val::Int(i64::try_from(n).unwrap_or(i64::MAX))
}

fn order(a: &Val, b: &Val) -> Result<Ordering> {
    a.order(b).map_or_else(no_overload, Ok)
}

/// Values in the order of their keys, which stand first.
pub(super) fn sorted(mut keyed: Vec<(Val, Val)>) -> Result<Val> {
    // All of one type, and none that compares with nothing: the order must be total.
    for (key, _) in &keyed {
        if key.kind() != keyed[0].0.kind() || key.order(&keyed[0].0).is_none() {
            return no_overload();
        }
    }
    keyed.sort_by(|(a, _), (b, _)| a.order(b).unwrap_or(Ordering::Equal));
    Ok(Val::List(keyed.into_iter().map(|(_, val)| val).collect()))
}

fn flatten(list: &[Val], depth: i128, flat: &mut Vec<Val>, steps: &mut Steps) -> Result<()> {
    steps.take(list.len())?;
    for val in list {
        match val {
            Val::List(inner) if depth > 0 => flatten(inner, depth - 1, flat, steps)?,
            _ => flat.push(val.clone()),
        }
    }
    Ok(())
}

fn pattern(text: &str) -> Result<std::rc::Rc<Regex>> {
    let pattern = crate::re2::compile(text);
    pattern.map_err(|error| Error(format!("error parsing regexp: {error}")))
}

fn number<T>(parsed: Option<T>, from: &Val, to: &str) -> Result<T> {
    parsed.ok_or_else(|| Error(format!("type conversion error from '{}' to '{to}'", from.kind())))
}

fn free(name: &str, args: &[Val]) -> Result<Val> {
    let [first, rest @ ..] = args else { return Ok(Val::Optional(None)) };
    #[allow(clippy::cast_possible_truncation)] // bounds are checked
    let whole = |n: &f64| Some(n.trunc()).filter(|n| n.abs() < 9.2e18).map(|n| n as i128);
    match (name, first) {
        ("dyn", _) => Ok(first.clone()),
        ("optional.of", _) => Ok(Val::Optional(Some(Arc::new(first.clone())))),
        ("optional.ofNonZeroValue", _) => {
            let is_zero = match first {
                Val::Text(_) | Val::Bytes(_) | Val::List(_) => first.size() == 0,
                Val::Map(map) => map.of.is_empty(),
                _ => matches!(first, Val::Null | Val::Bool(false)) || first.double() == Some(0.0),
            };
            Ok(Val::Optional((!is_zero).then(|| first.clone().into())))
        }
        ("lists.range", Val::Int(n)) => Ok(Val::List((0..*n).map(Val::Int).collect())),
        ("int" | "uint", _) => {
            let n = match first {
                Val::Double(n) => whole(n),
                Val::Text(text) => text.parse().ok(),
                _ => first.whole(),
            };
            if name == "int" {
                number(n.and_then(|n| i64::try_from(n).ok()), first, "int").map(Val::Int)
            } else {
                number(n.and_then(|n| u64::try_from(n).ok()), first, "uint").map(Val::Uint)
            }
        }
        ("double", Val::Text(text)) => number(text.parse().ok(), first, "double").map(Val::Double),
        ("double", _) => number(first.double(), first, "double").map(Val::Double),
        ("bool", Val::Bool(_)) | ("string", Val::Text(_)) | ("bytes", Val::Bytes(_)) => {
            Ok(first.clone())
        }
        ("bool", Val::Text(text)) => {
            let read = match &**text {
                "true" | "TRUE" | "True" | "t" | "T" | "1" => Some(true),
                "false" | "FALSE" | "False" | "f" | "F" | "0" => Some(false),
                _ => None,
            };
            number(read, first, "bool").map(Val::Bool)
        }
        ("jsonpatch.escapeKey", Val::Text(text)) => {
            Ok(Val::text(&text.replace('~', "~0").replace('/', "~1")))
        }
        ("bytes", Val::Text(text)) => Ok(Val::Bytes(text.as_bytes().into())),
        ("string", Val::Bytes(bytes)) => {
            number(std::str::from_utf8(bytes).ok(), first, "string").map(Val::text)
        }
        ("string", Val::Bool(b)) => Ok(Val::text(&b.to_string())),
        ("string", Val::Double(n)) => Ok(Val::text(&n.to_string())),
        ("string", Val::Quantity(q)) => Ok(Val::text(&q.to_string())),
        ("string", Val::Version(v)) => Ok(Val::text(&v.to_string())),
        ("string", _) => number(first.whole(), first, "string").map(|n| Val::text(&n.to_string())),
        ("matches", Val::Text(text)) => of_text("matches", text, rest),
        ("quantity", Val::Text(text)) => {
            Quantity::parse(text).map(Val::Quantity).map_err(|e| Error(e.to_owned()))
        }
        ("isQuantity", Val::Text(text)) => Ok(Val::Bool(Quantity::parse(text).is_ok())),
        ("semver" | "isSemver", Val::Text(text)) => {
            let normal = matches!(rest, [Val::Bool(true)]);
            let version = Version::parse(&if normal { normalized(text) } else { text.to_string() });
            if name == "isSemver" {
                return Ok(Val::Bool(version.is_ok()));
            }
            version.map(|v| Val::Version(Arc::new(v))).map_err(|e| Error(e.to_string()))
        }
        _ => no_overload(),
    }
}

/// `v1.02` as `1.2.0`.
fn normalized(text: &str) -> String {
    let text = text.strip_prefix('v').unwrap_or(text);
    let end = text.find(['-', '+']).unwrap_or(text.len());
    let (numbers, rest) = text.split_at(end);
    let trimmed = |part: &str| match part.trim_start_matches('0') {
        "" if !part.is_empty() => "0".to_owned(),
        part => part.to_owned(),
    };
    let mut parts: Vec<String> = numbers.split('.').map(trimmed).collect();
    while parts.len() < 3 {
        parts.push("0".to_owned());
    }
    format!("{}{rest}", parts.join("."))
}

fn of_text(name: &str, text: &Arc<str>, args: &[Val]) -> Result<Val> {
    let chars = || text.chars().count();
    match (name, args) {
        ("size", []) => Ok(count(chars())),
        ("lowerAscii", []) => Ok(Val::text(&text.to_ascii_lowercase())),
        ("upperAscii", []) => Ok(Val::text(&text.to_ascii_uppercase())),
        ("trim", []) => Ok(Val::text(text.trim())),
        ("matches", [Val::Text(other)]) => Ok(Val::Bool(pattern(other)?.is_match(text))),
        ("find", [Val::Text(other)]) => {
            Ok(Val::text(pattern(other)?.find(text).map_or("", |found| found.as_str())))
        }
        ("findAll", [Val::Text(other), rest @ ..]) => {
            let most = match rest {
                [Val::Int(most)] => usize::try_from(*most).unwrap_or(usize::MAX),
                _ => usize::MAX,
            };
            let pattern = pattern(other)?;
            Ok(Val::List(
                pattern.find_iter(text).take(most).map(|f| Val::text(f.as_str())).collect(),
            ))
        }
        ("startsWith", [Val::Text(other)]) => Ok(Val::Bool(text.starts_with(&**other))),
        ("endsWith", [Val::Text(other)]) => Ok(Val::Bool(text.ends_with(&**other))),
        ("contains", [Val::Text(other)]) => Ok(Val::Bool(text.contains(&**other))),
        ("indexOf" | "lastIndexOf", [Val::Text(other)]) => {
            let found = if name == "indexOf" { text.find(&**other) } else { text.rfind(&**other) };
            Ok(found.map_or(Val::Int(-1), |at| count(text[..at].chars().count())))
        }
        ("replace", [Val::Text(from), Val::Text(to)]) => Ok(Val::text(&text.replace(&**from, to))),
        ("replace", [Val::Text(from), Val::Text(to), Val::Int(most)]) => {
            let most = usize::try_from(*most).unwrap_or(usize::MAX);
            Ok(Val::text(&text.replacen(&**from, to, most)))
        }
        ("split", [Val::Text(by)]) => Ok(Val::List(text.split(&**by).map(Val::text).collect())),
        ("split", [Val::Text(by), Val::Int(most)]) => {
            let most = usize::try_from(*most).unwrap_or(usize::MAX);
            Ok(Val::List(text.splitn(most, &**by).map(Val::text).collect()))
        }
        ("charAt", [Val::Int(at)]) => match usize::try_from(*at) {
            Ok(at) if at <= chars() => {
                Ok(Val::text(&text.chars().skip(at).take(1).collect::<String>()))
            }
            _ => fail(format!("index out of range: {at}")),
        },
        ("substring", [Val::Int(from), rest @ ..]) => {
            let to = match rest {
                [Val::Int(to)] => usize::try_from(*to).ok(),
                [] => Some(chars()),
                _ => return no_overload(),
            };
            match (usize::try_from(*from), to) {
                (Ok(from), Some(to)) if from <= to && to <= chars() => {
                    let part: String = text.chars().skip(from).take(to - from).collect();
                    Ok(Val::text(&part))
                }
                _ => fail(format!("invalid substring range. start: {from}")),
            }
        }
        _ => no_overload(),
    }
}

fn of_list(name: &str, list: &[Val], args: &[Val]) -> Result<Val> {
    let best = |wanted: Ordering| {
        let mut items = list.iter();
        let first = items.next().cloned();
        let first = first.ok_or_else(|| Error(format!("{name} called on empty list")))?;
        items.try_fold(first, |best, val| {
            Ok(if order(val, &best)? == wanted { val.clone() } else { best })
        })
    };
    match (name, args) {
        ("size", []) => Ok(count(list.len())),
        ("first", []) => Ok(Val::Optional(list.first().cloned().map(Arc::new))),
        ("last", []) => Ok(Val::Optional(list.last().cloned().map(Arc::new))),
        ("sort", []) => sorted(list.iter().map(|val| (val.clone(), val.clone())).collect()),
        ("reverse", []) => Ok(Val::List(list.iter().rev().cloned().collect())),
        ("slice", [Val::Int(from), Val::Int(to)]) => {
            let ends = usize::try_from(*from).ok().zip(usize::try_from(*to).ok());
            match ends.and_then(|(from, to)| list.get(from..to)) {
                Some(part) => Ok(Val::List(part.iter().cloned().collect())),
                None => fail(format!("cannot slice({from}, {to}), list is length {}", list.len())),
            }
        }
        ("min", []) => best(Ordering::Less),
        ("max", []) => best(Ordering::Greater),
        ("sum", []) => match list.first() {
            Some(Val::Double(_)) => {
                let sum: Option<f64> = list.iter().map(Val::double).sum();
                sum.map_or_else(no_overload, |sum| Ok(Val::Double(sum)))
            }
            _ => {
                let sum: Option<i128> = list.iter().map(Val::whole).sum();
                let sum = sum.map_or_else(no_overload, Ok)?;
                i64::try_from(sum).map(Val::Int).or_else(|_| fail("integer overflow"))
            }
        },
        ("isSorted", []) => {
            for pair in list.windows(2) {
                if order(&pair[0], &pair[1])? == Ordering::Greater {
                    return Ok(Val::Bool(false));
                }
            }
            Ok(Val::Bool(true))
        }
        ("join", _) => {
            let by = match args {
                [Val::Text(by)] => &**by,
                [] => "",
                _ => return no_overload(),
            };
            let text = |val: &Val| match val {
                Val::Text(text) => Ok(text.to_string()),
                _ => no_overload(),
            };
            let parts = list.iter().map(text).collect::<Result<Vec<_>>>()?;
            Ok(Val::text(&parts.join(by)))
        }
        _ => no_overload(),
    }
}

fn of_optional(name: &str, val: Option<&Arc<Val>>, args: &[Val]) -> Result<Val> {
    match (name, val, args) {
        ("hasValue", _, []) => Ok(Val::Bool(val.is_some())),
        ("value", Some(val), []) | ("orValue", Some(val), [_]) => Ok(Val::clone(val)),
        ("value", None, []) => fail("optional.none() dereference"),
        ("orValue" | "or", None, [other]) => Ok(other.clone()),
        ("or", Some(val), [_]) => Ok(Val::Optional(Some(val.clone()))),
        _ => no_overload(),
    }
}

fn of_quantity(name: &str, on: &Val, args: &[Val]) -> Result<Val> {
    let Val::Quantity(own) = on else { return no_overload() };
    match (name, args) {
        ("sign", []) => Ok(Val::Int(match (own.is_zero(), own.is_negative()) {
            (true, _) => 0,
            (false, negative) => {
                if negative {
                    -1
                } else {
                    1
                }
            }
        })),
        ("isInteger", []) => Ok(Val::Bool(own.is_whole())),
        ("asInteger", []) if own.is_whole() => Ok(Val::Int(own.value())),
        ("asInteger", []) => fail("cannot convert value to integer"),
        ("asApproximateFloat", []) => Ok(Val::Double(own.as_f64())),
        ("add" | "sub", [other]) => {
            let other = match other {
                Val::Quantity(other) => *other,
                Val::Int(n) => Quantity::parse(&n.to_string()).map_err(|e| Error(e.to_owned()))?,
                _ => return no_overload(),
            };
            let result = if name == "add" { own.plus(other) } else { own.minus(other) };
            Ok(Val::Quantity(result))
        }
        _ => no_overload(),
    }
}
