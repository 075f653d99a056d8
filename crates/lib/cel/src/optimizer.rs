//! Folds constants as cel-go's `OptOptimize` does.
//!
//! The result is observable: a folded literal costs nothing at run time, and a constant that fails
//! to evaluate fails the compilation.

use crate::ast::{Call, Expr, ExprKind, with_stack};
use crate::cost::CostModel;
use crate::error::{EvalError, Result};
use crate::value::Val;
use crate::{eval, re2};

const CONVERSIONS: [&str; 10] =
    ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

/// Optimizes a type-checked expression. After an error, the tree can still be evaluated.
pub(crate) fn optimize(expr: &mut Expr) -> Result<()> {
    with_stack(|| expr.children_mut().into_iter().try_for_each(optimize))?;
    let has_constant_operands = expr.children().iter().all(|child| child.as_literal().is_some());

    let constant = match &mut expr.kind {
        ExprKind::TypeName(_) | ExprKind::List(_) | ExprKind::Map(_) if has_constant_operands => {
            eval::evaluate(expr, &[]).result.ok()
        }
        ExprKind::Call(call) if has_constant_operands && CONVERSIONS.contains(&&*call.function) => {
            Some(eval::evaluate(expr, &[]).result?)
        }
        ExprKind::Call(call) => optimize_call(call)?,
        ExprKind::Index { key, .. } => {
            return key.as_literal().map_or(Ok(()), eval::check_key_type);
        }
        _ => None,
    };

    if let Some(value) = constant {
        expr.kind = ExprKind::Literal(value);
    }
    Ok(())
}

/// Prepares a call that has a constant second argument. Returns its result if that is constant.
fn optimize_call(call: &mut Call) -> Result<Option<Val>> {
    if let Some(Val::String(pattern)) = call.pattern_argument().and_then(Expr::as_literal) {
        re2::compile(pattern).map_err(EvalError::failed)?;
    }

    if let [overload] = call.overloads.as_slice()
        && overload.cost == CostModel::ListMembership
        && let Some(Val::List(items)) = call.args[1].as_literal()
    {
        if items.is_empty() {
            return Ok(Some(Val::Bool(false)));
        }

        // Turn a list of primitives into a map, so that `in` is a lookup.
        let is_primitive = |item: &Val| {
            matches!(item, Val::Bool(_) | Val::String(_)) || item.as_double().is_some()
        };
        if items.iter().all(is_primitive)
            && let Ok(set) = Val::set_of(items)
        {
            call.args[1].kind = ExprKind::Literal(set);
            call.overloads = crate::library::overloads(&call.function).iter().collect();
            call.is_free = true;
        }
    }
    Ok(None)
}
