//! The functions of optional values. Upstream: `cel.OptionalTypes`.

use super::{A, Args, Library, argument};
use crate::error::{EvalError, Result, fail};
use crate::type_system::Type;
use crate::value::Val;

pub(super) fn register(library: &mut Library) {
    let optional = || Type::optional(A);

    library.global("optional.none", &[], optional(), |_| Ok(Val::Optional(None)));
    library.global("optional.of", &[A], optional(), |args| wrap(args.values.first()));
    library.global("optional.ofNonZeroValue", &[A], optional(), |args| {
        wrap(args.values.first().filter(|value| !is_zero(value)))
    });

    library.member("hasValue", &[optional()], Type::Bool, |args| {
        Ok(argument!(args, 0, Optional)?.is_some().into())
    });
    library.member("value", &[optional()], A, |args| match argument!(args, 0, Optional)? {
        Some(value) => Ok(Val::clone(value)),
        None => fail("optional.none() dereference"),
    });

    // The evaluator implements these two, because they do not always evaluate their argument.
    library.member("or", &[optional(), optional()], optional(), |_| Err(EvalError::NoSuchOverload));
    library.member("orValue", &[optional(), A], A, |_| Err(EvalError::NoSuchOverload));

    library.member("first", &[Type::list(A)], optional(), |args| wrap(args.list(0)?.first()));
    library.member("last", &[Type::list(A)], optional(), |args| wrap(args.list(0)?.last()));
    library.global("optional.unwrap", &[Type::list(optional())], Type::list(A), present_values);
    library.member("unwrapOpt", &[Type::list(optional())], Type::list(A), present_values);
}

fn wrap(value: Option<&Val>) -> Result<Val> {
    Ok(Val::optional(value.cloned()))
}

fn is_zero(value: &Val) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Duration(0) => true,
        Val::Timestamp(time) => time.utc == jiff::civil::datetime(1, 1, 1, 0, 0, 0, 0),
        _ => value.as_double() == Some(0.0) || value.size() == Some(0),
    }
}

fn present_values(args: &mut Args<'_>) -> Result<Val> {
    let optionals = args.list(0)?;
    args.meter.charge_values(optionals.len())?;

    let mut values = Vec::new();
    for item in optionals.iter() {
        match item {
            Val::Optional(value) => values.extend(value.as_deref().cloned()),
            _ => return fail(format!("value {} is not optional", item.describe())),
        }
    }
    Ok(Val::list(values))
}
