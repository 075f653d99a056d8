//! Arithmetic, comparison and membership operators, and `size`.
//!
//! See <https://github.com/google/cel-spec/blob/master/doc/langdef.md#standard-definitions>.

use jiff::SignedDuration;

use super::{A, Args, B, Library, ORDERED_TYPES, argument};
use crate::cost::CostModel;
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type::{self, Bool, Bytes, Double, Duration, Int, Timestamp, Uint};
use crate::value::Val;

const NUMBER_TYPES: [Type; 3] = [Double, Int, Uint];

pub(super) fn register(library: &mut Library) {
    register_arithmetic(library);
    register_comparisons(library);

    library.global("!_", &[Bool], Bool, |args| Ok(Val::Bool(!*argument!(args, 0, Bool)?)));
    library.global("@in", &[A, Type::list(A)], Bool, is_in_list).costs(CostModel::ListMembership);
    library.global("@in", &[A, Type::map(A, B)], Bool, is_in_map);

    for params in [[Bytes], [Type::list(A)], [Type::map(A, B)], [Type::String]] {
        library.global("size", &params, Int, size);
        library.member("size", &params, Int, size);
    }
}

fn register_arithmetic(library: &mut Library) {
    library.global("_+_", &[Bytes, Bytes], Bytes, add).costs(CostModel::StringConcatenation);

    for ty in NUMBER_TYPES {
        let params = [ty.clone(), ty.clone()];
        library.global("_+_", &params, ty.clone(), add);
        library.global("_-_", &params, ty.clone(), subtract);
        library.global("_*_", &params, ty.clone(), multiply);
        library.global("_/_", &params, ty, divide);
    }

    library.global("_%_", &[Int, Int], Int, remainder);
    library.global("_%_", &[Uint, Uint], Uint, remainder);
    library.global("-_", &[Double], Double, negate);
    library.global("-_", &[Int], Int, negate);

    library.global("_+_", &[Duration, Duration], Duration, add);
    library.global("_+_", &[Duration, Timestamp], Timestamp, add);
    library.global("_+_", &[Timestamp, Duration], Timestamp, add);
    library.global("_-_", &[Duration, Duration], Duration, subtract);
    library.global("_-_", &[Timestamp, Duration], Timestamp, subtract);
    library.global("_-_", &[Timestamp, Timestamp], Duration, subtract);

    let lists = [Type::list(A), Type::list(A)];
    library.global("_+_", &lists, Type::list(A), concatenate).costs(CostModel::ListConcatenation);

    let strings = [Type::String, Type::String];
    library.global("_+_", &strings, Type::String, add).costs(CostModel::StringConcatenation);
}

fn register_comparisons(library: &mut Library) {
    library
        .global("_==_", &[A, A], Bool, |args| Ok(equals(args)?.into()))
        .costs(CostModel::Equality);
    library
        .global("_!=_", &[A, A], Bool, |args| Ok((!equals(args)?).into()))
        .costs(CostModel::Comparison);

    for left in ORDERED_TYPES {
        let is_text = matches!(left, Type::String | Bytes);
        let cost = if is_text { CostModel::Comparison } else { CostModel::Unit };

        // Numbers of different types can be ordered, although `==` requires the same type.
        let is_comparable = |right: &Type| {
            *right == left || (NUMBER_TYPES.contains(&left) && NUMBER_TYPES.contains(right))
        };

        for right in ORDERED_TYPES.into_iter().filter(is_comparable) {
            let pair = [left.clone(), right];
            library.global("_<_", &pair, Bool, |a| Ok(a.ordering()?.is_lt().into())).costs(cost);
            library.global("_<=_", &pair, Bool, |a| Ok(a.ordering()?.is_le().into())).costs(cost);
            library.global("_>_", &pair, Bool, |a| Ok(a.ordering()?.is_gt().into())).costs(cost);
            library.global("_>=_", &pair, Bool, |a| Ok(a.ordering()?.is_ge().into())).costs(cost);
        }
    }
}

fn equals(args: &mut Args<'_>) -> Result<bool> {
    args.values[0].equals(&args.values[1], args.meter)
}

fn is_in_list(args: &mut Args<'_>) -> Result<Val> {
    Ok(args.values[0].position_in(args.list(1)?.iter(), args.meter)?.is_some().into())
}

fn is_in_map(args: &mut Args<'_>) -> Result<Val> {
    Ok(argument!(args, 1, Map)?.contains_key(&args.values[0]).into())
}

fn size(args: &mut Args<'_>) -> Result<Val> {
    args.values[0].size().map(Val::from).ok_or(EvalError::NoSuchOverload)
}

/// Unwraps the result of a checked signed operation.
pub(super) fn signed(result: Option<i64>) -> Result<i64> {
    result.ok_or_else(|| EvalError::failed("integer overflow"))
}

/// Unwraps the result of a checked unsigned operation.
pub(super) fn unsigned(result: Option<u64>) -> Result<u64> {
    result.ok_or_else(|| EvalError::failed("unsigned integer overflow"))
}

fn concatenate(args: &mut Args<'_>) -> Result<Val> {
    args.list(0)?.concatenate(args.list(1)?, args.meter)
}

fn add(args: &mut Args<'_>) -> Result<Val> {
    add_scalars(&args.values[0], &args.values[1])
}

pub(super) fn add_scalars(left: &Val, right: &Val) -> Result<Val> {
    Ok(match (left, right) {
        (Val::Int(a), Val::Int(b)) => Val::Int(signed(a.checked_add(*b))?),
        (Val::Uint(a), Val::Uint(b)) => Val::Uint(unsigned(a.checked_add(*b))?),
        (Val::Double(a), Val::Double(b)) => Val::Double(a + b),
        (Val::String(a), Val::String(b)) => [&**a, &**b].concat().into(),
        (Val::Bytes(a), Val::Bytes(b)) => Val::Bytes([&**a, &**b].concat().into()),
        (Val::Duration(a), Val::Duration(b)) => Val::Duration(signed(a.checked_add(*b))?),
        (Val::Timestamp(time), Val::Duration(nanos))
        | (Val::Duration(nanos), Val::Timestamp(time)) => {
            Val::Timestamp(time.plus(SignedDuration::from_nanos(*nanos))?)
        }
        _ => return Err(EvalError::NoSuchOverload),
    })
}

fn subtract(args: &mut Args<'_>) -> Result<Val> {
    Ok(match args.values {
        [Val::Int(a), Val::Int(b)] => Val::Int(signed(a.checked_sub(*b))?),
        [Val::Uint(a), Val::Uint(b)] => Val::Uint(unsigned(a.checked_sub(*b))?),
        [Val::Double(a), Val::Double(b)] => Val::Double(a - b),
        [Val::Duration(a), Val::Duration(b)] => Val::Duration(signed(a.checked_sub(*b))?),
        [Val::Timestamp(time), Val::Duration(nanos)] => {
            Val::Timestamp(time.plus(-SignedDuration::from_nanos(*nanos))?)
        }
        [Val::Timestamp(a), Val::Timestamp(b)] => {
            Val::Duration(signed(a.utc.duration_since(b.utc).as_nanos().try_into().ok())?)
        }
        _ => return Err(EvalError::NoSuchOverload),
    })
}

fn multiply(args: &mut Args<'_>) -> Result<Val> {
    match args.values {
        [Val::Int(a), Val::Int(b)] => signed(a.checked_mul(*b)).map(Val::Int),
        [Val::Uint(a), Val::Uint(b)] => unsigned(a.checked_mul(*b)).map(Val::Uint),
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a * b)),
        _ => Err(EvalError::NoSuchOverload),
    }
}

fn divide(args: &mut Args<'_>) -> Result<Val> {
    match args.values {
        [_, Val::Int(0) | Val::Uint(0)] => fail("division by zero"),
        [Val::Int(a), Val::Int(b)] => signed(a.checked_div(*b)).map(Val::Int),
        [Val::Uint(a), Val::Uint(b)] => Ok(Val::Uint(a / b)),
        [Val::Double(a), Val::Double(b)] => Ok(Val::Double(a / b)),
        _ => Err(EvalError::NoSuchOverload),
    }
}

fn remainder(args: &mut Args<'_>) -> Result<Val> {
    match args.values {
        [_, Val::Int(0) | Val::Uint(0)] => fail("modulus by zero"),
        [Val::Int(a), Val::Int(b)] => signed(a.checked_rem(*b)).map(Val::Int),
        [Val::Uint(a), Val::Uint(b)] => Ok(Val::Uint(a % b)),
        _ => Err(EvalError::NoSuchOverload),
    }
}

fn negate(args: &mut Args<'_>) -> Result<Val> {
    match args.values {
        [Val::Double(n)] => Ok(Val::Double(-n)),
        _ => signed(args.int(0)?.checked_neg()).map(Val::Int),
    }
}
