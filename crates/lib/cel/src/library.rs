//! The operators and functions that expressions can call, one module per library.
//!
//! Each overload is declared once, with its signature, implementation and cost model. The checker,
//! the estimator and the evaluator all read that declaration.
//!
//! See <https://kubernetes.io/docs/reference/using-api/cel/#cel-options-language-features-and-libraries>.

mod authz;
mod conversions;
pub(crate) mod formatting;
mod lists;
mod named_formats;
mod network;
mod operators;
mod optionals;
mod quantity;
mod semver;
mod strings;
mod time;
mod urls;

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::cost::CostModel;
use crate::error::{EvalError, Result};
use crate::meter::Meter;
use crate::type_system::Type;
use crate::value::{ListValue, Val};

/// The first type parameter of a generic overload.
pub(crate) const A: Type = Type::Variable(0);

/// The second type parameter of a generic overload.
pub(crate) const B: Type = Type::Variable(1);

/// The types that `<` and the sorting functions accept.
const ORDERED_TYPES: [Type; 8] = [
    Type::Int,
    Type::Uint,
    Type::Double,
    Type::Bool,
    Type::Duration,
    Type::Timestamp,
    Type::String,
    Type::Bytes,
];

static LIBRARY: LazyLock<Library> = LazyLock::new(|| {
    let mut library = Library::default();
    operators::register(&mut library);
    conversions::register(&mut library);
    time::register(&mut library);
    optionals::register(&mut library);
    lists::register(&mut library);
    strings::register(&mut library);
    formatting::register(&mut library);
    urls::register(&mut library);
    network::register(&mut library);
    quantity::register(&mut library);
    semver::register(&mut library);
    named_formats::register(&mut library);
    authz::register(&mut library);
    library
});

type Implementation = fn(&mut Args<'_>) -> Result<Val>;

/// One signature of a function.
#[derive(Debug)]
pub(crate) struct Overload {
    /// Whether the first parameter is the receiver, as in `a.f(b)`.
    pub(crate) is_member: bool,
    pub(crate) params: Vec<Type>,
    pub(crate) result: Type,
    pub(crate) cost: CostModel,
    pub(crate) implementation: Implementation,
}

impl Overload {
    /// Replaces the default cost of one unit.
    fn costs(&mut self, model: CostModel) {
        self.cost = model;
    }

    fn accepts(&self, args: &[Val]) -> bool {
        self.params.len() == args.len()
            && args.iter().zip(&self.params).all(|(arg, param)| has_type(arg, param))
    }
}

/// Checks the type of an argument. As in cel-go, the first item stands for a whole list.
fn has_type(value: &Val, ty: &Type) -> bool {
    match (value, ty) {
        (_, Type::Dyn | Type::Variable(_)) => true,
        (Val::List(items), Type::List(item)) => {
            items.first().is_none_or(|first| has_type(first, item))
        }
        _ => value.type_name() == ty.runtime_name(),
    }
}

/// The overloads of all functions, by name.
#[derive(Default)]
struct Library(HashMap<String, Vec<Overload>>);

impl Library {
    /// Declares an operator, or a function that is called as `name(a, b)`.
    fn global(
        &mut self,
        name: &str,
        params: &[Type],
        result: Type,
        implementation: Implementation,
    ) -> &mut Overload {
        let overloads = self.0.entry(name.to_owned()).or_default();
        let position = overloads.len();
        let params = params.to_vec();
        overloads.push(Overload {
            is_member: false,
            params,
            result,
            cost: CostModel::Unit,
            implementation,
        });
        &mut overloads[position]
    }

    /// Declares a function that is called as `a.name(b)`.
    fn member(
        &mut self,
        name: &str,
        params: &[Type],
        result: Type,
        implementation: Implementation,
    ) -> &mut Overload {
        let overload = self.global(name, params, result, implementation);
        overload.is_member = true;
        overload
    }

    /// Declares `compareTo`, `isLessThan` and `isGreaterThan` for a library type.
    fn comparison_methods(&mut self, ty: Type) {
        let params = [ty.clone(), ty];
        self.member("compareTo", &params, Type::Int, |args| Ok(Val::Int(args.ordering()? as i64)));
        self.member("isLessThan", &params, Type::Bool, |args| Ok(args.ordering()?.is_lt().into()));
        self.member("isGreaterThan", &params, Type::Bool, |args| {
            Ok(args.ordering()?.is_gt().into())
        });
    }
}

/// Returns the overloads of a function. The result is empty if there is no such function.
pub(crate) fn overloads(function: &str) -> &'static [Overload] {
    LIBRARY.0.get(function).map_or(&[], Vec::as_slice)
}

/// Selects the overload for the actual arguments. `expected` are those that the checker selected.
pub(crate) fn dispatch(
    function: &str,
    expected: &[&'static Overload],
    args: &[Val],
) -> Result<&'static Overload> {
    if let Some(overload) = expected.iter().find(|overload| overload.accepts(args)) {
        return Ok(overload);
    }

    let all = overloads(function);
    if let Some(overload) = all.iter().find(|overload| overload.accepts(args)) {
        return Ok(overload);
    }

    // `flatten` also accepts a dynamic list whose first item is not a list.
    if let ("flatten", [Val::List(_)], [overload, ..]) = (function, args, all) {
        return Ok(overload);
    }
    Err(dispatch_error(function, args))
}

/// Words a failed dispatch as cel-go does, which gives less detail for built-in operations.
fn dispatch_error(function: &str, args: &[Val]) -> EvalError {
    if matches!(function, "@in" | "!_" | "contains" | "startsWith" | "endsWith") {
        return EvalError::NoSuchOverload;
    }

    if let ("sort" | "@sortByAssociatedKeys", [Val::List(_), ..]) = (function, args) {
        return EvalError::failed("list elements must be comparable");
    }

    if (function.ends_with('_') || matches!(function, "size" | "matches" | "sort"))
        && let Some(first) = args.first()
    {
        let is_supported = matches!(first, Val::String(_) | Val::Duration(_) | Val::Timestamp(_))
            || overloads(function).iter().any(|overload| has_type(first, &overload.params[0]));
        return match is_supported {
            true => EvalError::NoSuchOverload,
            false => EvalError::NoSuchOverloadFor(function.to_owned()),
        };
    }

    let types: Vec<&str> = args.iter().map(Val::type_name).collect();
    EvalError::NoSuchOverloadFor(format!("{function}({})", types.join(", ")))
}

/// The arguments of a call, starting with the receiver. They match the overload's parameters.
pub(crate) struct Args<'a> {
    pub(crate) function: &'a str,
    pub(crate) values: &'a [Val],
    /// An implementation charges work here before it does more than read its scalar arguments.
    pub(crate) meter: &'a mut Meter,
}

/// Returns the contents of the argument at an index, or fails if it is not the given `Val` variant.
macro_rules! argument {
    ($args:expr, $index:expr, $variant:ident) => {
        match $args.values.get($index) {
            Some($crate::value::Val::$variant(contents)) => Ok(contents),
            _ => Err($crate::error::EvalError::NoSuchOverload),
        }
    };
}
use argument;

impl<'a> Args<'a> {
    fn string(&self, index: usize) -> Result<&'a str> {
        Ok(argument!(self, index, String)?)
    }

    fn int(&self, index: usize) -> Result<i64> {
        argument!(self, index, Int).copied()
    }

    fn list(&self, index: usize) -> Result<&'a ListValue> {
        Ok(argument!(self, index, List)?)
    }

    /// Returns an optional maximum count. A negative or missing argument means no limit.
    fn limit(&self, index: usize) -> usize {
        self.int(index).ok().and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
    }

    /// Compares the first argument with the second.
    fn ordering(&self) -> Result<std::cmp::Ordering> {
        let ordering = self.values[0].compare(&self.values[1]);
        ordering.ok_or_else(|| EvalError::failed("NaN values cannot be ordered"))
    }

    /// Builds a list, and charges for each item as it is added.
    fn collect_list(&mut self, items: impl IntoIterator<Item = Val>) -> Result<Val> {
        let charged = items.into_iter().map(|item| self.meter.charge_values(1).map(|()| item));
        charged.collect::<Result<Vec<Val>>>().map(Val::list)
    }
}
