//! Type conversions, such as `int('1')` and `string(1.5)`, and `type` and `dyn`.

use apimachinery::time::parse_duration;
use jiff::SignedDuration;

use super::operators::{signed, unsigned};
use super::{A, Args, Library};
use crate::cost::CostModel;
use crate::error::{EvalError, Result};
use crate::type_system::Type::{self, Bool, Bytes, Double, Duration, Int, Uint};
use crate::value::Val;
use crate::value::timestamp::Timestamp;

pub(super) fn register(library: &mut Library) {
    library.global("dyn", &[A], Type::Dyn, identity);
    library.global("type", &[A], Type::Meta(A.into()), |args| {
        Ok(Val::Type(args.values[0].type_name().into()))
    });

    // Each type converts to itself.
    for ty in super::ORDERED_TYPES {
        library.global(&ty.to_string(), std::slice::from_ref(&ty), ty.clone(), identity);
    }

    for from in [Double, Duration, Type::String, Type::Timestamp, Uint] {
        library.global("int", &[from], Int, to_int);
    }
    for from in [Double, Int, Type::String] {
        library.global("uint", &[from], Uint, to_uint);
    }
    for from in [Int, Type::String, Uint] {
        library.global("double", &[from], Double, to_double);
    }
    for from in [Int, Type::String] {
        library.global("timestamp", &[from], Type::Timestamp, to_timestamp);
    }
    for from in [Bool, Double, Duration, Int, Type::Timestamp, Uint, Type::IP, Type::CIDR] {
        library.global("string", &[from], Type::String, to_string);
    }

    library.global("string", &[Bytes], Type::String, to_string).costs(CostModel::BytesToString);
    library.global("bytes", &[Type::String], Bytes, to_bytes).costs(CostModel::StringToBytes);
    library.global("bool", &[Type::String], Bool, to_bool);
    library.global("duration", &[Type::String], Duration, to_duration);
}

fn identity(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.values[0].clone())
}

fn to_int(args: &mut Args<'_>) -> Result<Val> {
    let value = &args.values[0];
    Ok(Val::Int(match value {
        Val::Uint(n) => signed((*n).try_into().ok())?,
        Val::Double(n) => signed((n.abs() < i64::MAX as f64).then_some(*n as i64))?,
        Val::Duration(nanos) => *nanos,
        Val::Timestamp(time) => time.unix_seconds(),
        _ => args.string(0)?.parse().or_else(|_| value.conversion_error("int"))?,
    }))
}

fn to_uint(args: &mut Args<'_>) -> Result<Val> {
    let value = &args.values[0];
    Ok(Val::Uint(match value {
        Val::Int(n) => unsigned((*n).try_into().ok())?,
        Val::Double(n) => unsigned((0.0..u64::MAX as f64).contains(n).then_some(*n as u64))?,
        Val::String(text) if text.starts_with('+') => value.conversion_error("uint")?,
        _ => args.string(0)?.parse().or_else(|_| value.conversion_error("uint"))?,
    }))
}

fn to_double(args: &mut Args<'_>) -> Result<Val> {
    let value = &args.values[0];
    let Val::String(text) = value else {
        return value.as_double().map(Val::Double).ok_or(EvalError::NoSuchOverload);
    };

    // `Infinity` is valid, but a number that overflows is not.
    match text.parse::<f64>() {
        Ok(n) if n.is_finite() || !text.contains(|c: char| c.is_ascii_digit()) => {
            Ok(Val::Double(n))
        }
        _ => value.conversion_error("double"),
    }
}

fn to_string(args: &mut Args<'_>) -> Result<Val> {
    args.values[0].to_text().map(Val::from)
}

fn to_bytes(args: &mut Args<'_>) -> Result<Val> {
    Ok(Val::Bytes(args.string(0)?.as_bytes().into()))
}

fn to_bool(args: &mut Args<'_>) -> Result<Val> {
    match args.string(0)? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(Val::Bool(true)),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(Val::Bool(false)),
        _ => args.values[0].conversion_error("bool"),
    }
}

fn to_duration(args: &mut Args<'_>) -> Result<Val> {
    match parse_duration(args.string(0)?) {
        Some(duration) => signed(duration.as_nanos().try_into().ok()).map(Val::Duration),
        None => args.values[0].conversion_error(Duration.runtime_name()),
    }
}

fn to_timestamp(args: &mut Args<'_>) -> Result<Val> {
    let time = match args.values[0] {
        Val::Int(seconds) => Timestamp::from_unix(SignedDuration::from_secs(seconds)),
        _ => Timestamp::parse(args.string(0)?),
    };
    time.map(Val::Timestamp)
}
