//! The Kubernetes quantity library: `quantity('1Gi').isGreaterThan(quantity('500Mi'))`.

use std::sync::Arc;

use super::{Args, Library, argument};
use crate::cost::CostModel::Scan;
use crate::error::{Result, fail};
use crate::type_system::Type::{self, Bool, Double, Int};
use crate::value::Val;
use crate::value::quantity::Quantity;

pub(super) fn register(library: &mut Library) {
    let text = [Type::String];
    library.global("quantity", &text, Type::QUANTITY, parse).costs(Scan);
    library.global("isQuantity", &text, Bool, |args| Ok(parse(args).is_ok().into())).costs(Scan);
    library.comparison_methods(Type::QUANTITY);

    // Upstream documents `sign` as a member function, but declares it as a global one.
    let receiver = [Type::QUANTITY];
    library.global("sign", &receiver, Int, |args| Ok(Val::Int(quantity(args, 0)?.sign())));
    library.member("asInteger", &receiver, Int, as_integer);
    library.member("isInteger", &receiver, Bool, |args| Ok(as_integer(args).is_ok().into()));
    library.member("asApproximateFloat", &receiver, Double, |args| {
        Ok(Val::Double(quantity(args, 0)?.as_approximate_float()))
    });

    for params in [[Type::QUANTITY, Type::QUANTITY], [Type::QUANTITY, Int]] {
        library.member("add", &params, Type::QUANTITY, |args| plus(args, &*quantity(args, 1)?));
        library.member("sub", &params, Type::QUANTITY, |args| {
            plus(args, &quantity(args, 1)?.negated())
        });
    }
}

fn parse(args: &mut Args<'_>) -> Result<Val> {
    Ok(Val::Quantity(Quantity::parse(args.string(0)?)?.into()))
}

/// Returns an argument that is a quantity or an integer.
fn quantity(args: &Args<'_>, index: usize) -> Result<Arc<Quantity>> {
    match args.int(index) {
        Ok(n) => Ok(Arc::new(n.into())),
        Err(_) => argument!(args, index, Quantity).cloned(),
    }
}

fn as_integer(args: &mut Args<'_>) -> Result<Val> {
    match quantity(args, 0)?.as_integer() {
        Some(n) => Ok(Val::Int(n)),
        None => fail("cannot convert value to integer"),
    }
}

fn plus(args: &Args<'_>, other: &Quantity) -> Result<Val> {
    Ok(Val::Quantity(quantity(args, 0)?.plus(other).into()))
}
