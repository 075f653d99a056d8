//! Functions on lists. Upstream: the Kubernetes list library, and cel-go's `ext.Lists` (version 3)
//! and `ext.Sets`.

use std::cmp::Ordering;

use super::operators::add_scalars;
use super::{A, Args, Implementation, Library, ORDERED_TYPES, has_type};
use crate::cost::CostModel::{
    Distinct, Flatten, Range, Reverse, SetOperation, Slice, Sort, Traversal,
};
use crate::error::{EvalError, Result, fail};
use crate::meter::Meter;
use crate::type_system::Type::{self, Bool, Dyn, Int};
use crate::value::Val;

pub(super) fn register(library: &mut Library) {
    let list = Type::list;

    for item in ORDERED_TYPES {
        let items = || list(item.clone());
        library.member("isSorted", &[items()], Bool, is_sorted).costs(Traversal);
        library.member("min", &[items()], item.clone(), min).costs(Traversal);
        library.member("max", &[items()], item.clone(), max).costs(Traversal);
        library.member("sort", &[items()], items(), sort).costs(Sort);
        library.member("@sortByAssociatedKeys", &[list(A), items()], list(A), sort).costs(Sort);
    }

    let sums: [(Type, Implementation); 4] = [
        (Int, |args| sum(args, Val::Int(0))),
        (Type::Uint, |args| sum(args, Val::Uint(0))),
        (Type::Double, |args| sum(args, Val::Double(0.0))),
        (Type::Duration, |args| sum(args, Val::Duration(0))),
    ];
    for (item, sum) in sums {
        library.member("sum", &[list(item.clone())], item, sum).costs(Traversal);
    }

    library.member("indexOf", &[list(A), A], Int, index_of).costs(Traversal);
    library.member("lastIndexOf", &[list(A), A], Int, last_index_of).costs(Traversal);
    library.member("slice", &[list(A), Int, Int], list(A), slice).costs(Slice);
    library.member("flatten", &[list(list(A))], list(A), flatten).costs(Flatten);
    library.member("flatten", &[list(Dyn), Int], list(Dyn), flatten).costs(Flatten);
    library.member("reverse", &[list(A)], list(A), reverse).costs(Reverse);
    library.member("distinct", &[list(A)], list(A), distinct).costs(Distinct);
    library.global("lists.range", &[Int], list(Int), range).costs(Range);

    let sets = [list(A), list(A)];
    library.global("sets.contains", &sets, Bool, contains).costs(SetOperation(1));
    library.global("sets.intersects", &sets, Bool, intersects).costs(SetOperation(1));
    library.global("sets.equivalent", &sets, Bool, equivalent).costs(SetOperation(2));
}

/// Returns the receiver's items, or fails if one has a type without an order.
fn ordered_items<'a>(args: &Args<'a>) -> Result<&'a [Val]> {
    let items = args.list(0)?;
    let is_ordered = |item| ORDERED_TYPES.iter().any(|ty| has_type(item, ty));
    if items.iter().all(is_ordered) { Ok(items) } else { Err(EvalError::NoSuchOverload) }
}

fn is_sorted(args: &mut Args<'_>) -> Result<Val> {
    Ok(ordered_items(args)?.is_sorted_by(|a, b| a.compare(b) != Some(Ordering::Greater)).into())
}

fn min(args: &mut Args<'_>) -> Result<Val> {
    extreme(args, Ordering::Less)
}

fn max(args: &mut Args<'_>) -> Result<Val> {
    extreme(args, Ordering::Greater)
}

fn extreme(args: &Args<'_>, direction: Ordering) -> Result<Val> {
    let items = ordered_items(args)?.iter();
    match items.reduce(|best, item| if item.compare(best) == Some(direction) { item } else { best })
    {
        Some(best) => Ok(best.clone()),
        None => fail(format!("{} called on empty list", args.function)),
    }
}

fn sum(args: &Args<'_>, zero: Val) -> Result<Val> {
    args.list(0)?.iter().try_fold(zero, |total, item| add_scalars(&total, item))
}

/// Sorts the receiver by the keys in the argument, or by its own items if there is none.
fn sort(args: &mut Args<'_>) -> Result<Val> {
    let items = args.list(0)?;
    let keys = args.list(1).unwrap_or(items);
    args.meter.charge_work(args.values[args.values.len() - 1].extent().bytes)?;

    if keys.windows(2).any(|pair| pair[0].type_name() != pair[1].type_name()) {
        return fail("list elements must have the same type");
    }

    // Sorting needs a total order, so NaN goes last.
    let is_nan = |key: &Val| key.as_double().is_some_and(f64::is_nan);
    let mut pairs: Vec<(&Val, &Val)> = keys.iter().zip(items.iter()).collect();
    pairs.sort_by(|(a, _), (b, _)| a.compare(b).unwrap_or_else(|| is_nan(a).cmp(&is_nan(b))));
    args.collect_list(pairs.into_iter().map(|(_, item)| item.clone()))
}

fn index_of(args: &mut Args<'_>) -> Result<Val> {
    let position = args.values[1].position_in(args.list(0)?.iter(), args.meter)?;
    Ok(position.map_or(Val::Int(-1), Val::from))
}

fn last_index_of(args: &mut Args<'_>) -> Result<Val> {
    let items = args.list(0)?;
    let from_end = args.values[1].position_in(items.iter().rev(), args.meter)?;
    Ok(from_end.map_or(Val::Int(-1), |from_end| Val::from(items.len() - 1 - from_end)))
}

fn slice(args: &mut Args<'_>) -> Result<Val> {
    let items = args.list(0)?;
    let start = args.int(1)?;
    let end = args.int(2)?;

    let problem = if start < 0 || end < 0 {
        "negative indexes not supported".to_owned()
    } else if start > end {
        "start index must be less than or equal to end index".to_owned()
    } else if let Some(part) = items.get(start as usize..end as usize) {
        return args.collect_list(part.iter().cloned());
    } else {
        format!("list is length {}", items.len())
    };
    fail(format!("cannot slice({start}, {end}), {problem}"))
}

fn flatten(args: &mut Args<'_>) -> Result<Val> {
    let depth = args.int(1).unwrap_or(1);
    if depth < 0 {
        return fail("level must be non-negative");
    }

    let mut flat = Vec::new();
    flatten_into(&mut flat, args.list(0)?, depth, args.meter)?;
    Ok(Val::list(flat))
}

fn flatten_into(flat: &mut Vec<Val>, items: &[Val], depth: i64, meter: &mut Meter) -> Result<()> {
    meter.charge_values(items.len())?;
    for item in items {
        match item {
            Val::List(nested) if depth > 0 => flatten_into(flat, nested, depth - 1, meter)?,
            _ => flat.push(item.clone()),
        }
    }
    Ok(())
}

fn reverse(args: &mut Args<'_>) -> Result<Val> {
    args.collect_list(args.list(0)?.iter().rev().cloned())
}

fn distinct(args: &mut Args<'_>) -> Result<Val> {
    let mut unique = Vec::new();
    for item in args.list(0)?.iter() {
        if item.position_in(&unique, args.meter)?.is_none() {
            unique.push(item.clone());
        }
    }
    Ok(Val::list(unique))
}

fn range(args: &mut Args<'_>) -> Result<Val> {
    let end = args.int(0)?;
    args.meter.charge_values(end.try_into().unwrap_or(0))?;
    Ok(Val::list((0..end).map(Val::Int)))
}

/// Counts the `items` that are in `set`.
fn count_members(items: &[Val], set: &[Val], meter: &mut Meter) -> Result<usize> {
    meter.charge_values(items.len())?;
    items.iter().map(|item| Ok(usize::from(item.position_in(set, meter)?.is_some()))).sum()
}

fn is_subset(items: &[Val], set: &[Val], meter: &mut Meter) -> Result<bool> {
    Ok(count_members(items, set, meter)? == items.len())
}

fn contains(args: &mut Args<'_>) -> Result<Val> {
    is_subset(args.list(1)?, args.list(0)?, args.meter).map(Val::Bool)
}

fn intersects(args: &mut Args<'_>) -> Result<Val> {
    Ok(Val::Bool(count_members(args.list(0)?, args.list(1)?, args.meter)? > 0))
}

fn equivalent(args: &mut Args<'_>) -> Result<Val> {
    let left = args.list(0)?;
    let right = args.list(1)?;
    Ok(Val::Bool(is_subset(left, right, args.meter)? && is_subset(right, left, args.meter)?))
}
