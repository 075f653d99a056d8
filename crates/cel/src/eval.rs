//! The CEL interpreter: evaluates a syntax tree under a runtime cost limit.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::ast::{Comprehension, ComprehensionKind, Expr, Member, Op};
use crate::cost::{COST_LIMIT, CostBudget};
use crate::{Error, MapKey, MapValue, Result, Val, fail, functions, library, no_overload};

/// Maximum depth of the syntax tree, which is evaluated recursively.
const MAX_DEPTH: usize = 500;

struct Evaluator<'a> {
    /// The variables in scope, innermost last.
    bindings: Vec<(&'a str, Val)>,
    budget: CostBudget,
    depth: usize,
}

pub(super) fn evaluate(expr: &Expr, variables: &[(&str, Val)]) -> Result<Val> {
    Evaluator { bindings: variables.to_vec(), budget: CostBudget::new(COST_LIMIT), depth: 0 }
        .eval(expr)
}

/// Tests two values for equality without a cost limit.
pub(super) fn values_equal(a: &Val, b: &Val) -> bool {
    CostBudget::new(usize::MAX).equal(a, b) == Ok(true)
}

fn expect_bool(val: &Val) -> Result<bool> {
    match val {
        Val::Bool(b) => Ok(*b),
        _ => no_overload(),
    }
}

fn no_such_key<T>(key: impl std::fmt::Display) -> Result<T> {
    fail(format!("no such key: {key}"))
}

/// Looks up a key, applying the map's `default_to_empty` rule.
fn map_get(map: &MapValue, key: &MapKey) -> Option<Val> {
    let fallback = || map.default_to_empty.then(|| Val::Map(Arc::default()));
    map.entries.get(key).cloned().or_else(fallback)
}

/// Indexes a list or map. Returns `None` if the element is missing.
fn index_value(operand: &Val, key: &Val) -> Result<Option<Val>> {
    match operand {
        Val::Map(map) => Ok(map_get(map, &key.to_map_key()?)),
        Val::List(list) => match key.as_integer() {
            Some(n) => Ok(usize::try_from(n).ok().and_then(|n| list.get(n)).cloned()),
            None => no_overload(),
        },
        Val::Optional(Some(val)) => index_value(val, key),
        Val::Optional(None) => Ok(None),
        Val::Authorizer(authorizer) => match key {
            Val::String(name) => Ok(authorizer.select_field(name)),
            _ => no_overload(),
        },
        _ => no_overload(),
    }
}

impl<'a> Evaluator<'a> {
    fn eval(&mut self, expr: &'a Expr) -> Result<Val> {
        self.budget.charge(1)?;
        if self.depth == MAX_DEPTH {
            return fail(format!("expression recursion limit exceeded: {MAX_DEPTH}"));
        }

        self.depth += 1;
        let val = self.eval_node(expr);
        self.depth -= 1;
        val
    }

    /// Dispatches on the node type. Each arm is a separate call, to keep this recursive stack frame
    /// small.
    fn eval_node(&mut self, expr: &'a Expr) -> Result<Val> {
        match expr {
            Expr::Literal(val) => Ok((**val).clone()),
            Expr::Ident(name) => self.lookup_variable(name),
            Expr::Member(operand, members) => self.eval_members(operand, members),
            Expr::Has { operand, name, .. } => self.eval_has(operand, name),
            Expr::Call { name, args } => self.eval_call(name, None, args),
            Expr::Unary(op, operand) => {
                self.eval(operand).and_then(|operand| eval_unary(*op, &operand))
            }
            Expr::Logical(is_or, operands) => self.eval_logical(*is_or, operands),
            Expr::BinaryChain(first, rest) => self.eval_binary_chain(first, rest),
            Expr::Conditional(branches, else_branch) => {
                self.eval_conditional(branches, else_branch)
            }
            Expr::List(items) => self.eval_all(items).map(|items| Val::List(items.into())),
            Expr::Map(entries) => self.eval_map_literal(entries),
            Expr::Bind { name, value, body } => {
                let value = self.eval(value)?;
                self.eval_with_binding(name, value, body)
            }
        }
    }

    /// Evaluates `body` with `name` bound to `value`.
    fn eval_with_binding(&mut self, name: &'a str, value: Val, body: &'a Expr) -> Result<Val> {
        self.bindings.push((name, value));
        let result = self.eval(body);
        self.bindings.pop();
        result
    }

    fn lookup_variable(&self, name: &str) -> Result<Val> {
        match self.bindings.iter().rev().find(|(bound, _)| *bound == name) {
            Some((_, val)) => Ok(val.clone()),
            None => fail(format!("no such attribute(s): {name}")),
        }
    }

    fn eval_all(&mut self, exprs: &'a [Expr]) -> Result<Vec<Val>> {
        exprs.iter().map(|expr| self.eval(expr)).collect()
    }

    fn eval_members(&mut self, operand: &'a Expr, members: &'a [Member]) -> Result<Val> {
        let mut operand = self.eval(operand)?;
        for member in members {
            self.budget.charge(1)?;
            operand = match member {
                Member::Field { name, optional, .. } => {
                    select(&operand, &Val::text(name), *optional)?
                }
                Member::Index { key, optional } => select(&operand, &self.eval(key)?, *optional)?,
                Member::Call { name, args, .. } => self.eval_call(name, Some(&operand), args)?,
                Member::Comprehension(
                    comprehension @ Comprehension {
                        kind: ComprehensionKind::OptMap(is_flat_map),
                        transform: Some(transform),
                        ..
                    },
                ) => match operand {
                    Val::Optional(Some(val)) => {
                        let mapped = self.eval_with_binding(
                            &comprehension.name,
                            Val::clone(&val),
                            transform,
                        )?;
                        if *is_flat_map { mapped } else { Val::Optional(Some(mapped.into())) }
                    }
                    Val::Optional(None) => operand,
                    _ => return no_overload(),
                },
                Member::Comprehension(comprehension) => {
                    self.eval_comprehension(&operand, comprehension)?
                }
            };
        }

        Ok(operand)
    }

    fn eval_has(&mut self, operand: &'a Expr, name: &str) -> Result<Val> {
        let operand = self.eval(operand)?;
        match if let Val::Optional(Some(operand)) = &operand { operand } else { &operand } {
            Val::Map(map) => Ok(Val::Bool(map.entries.contains_key(&MapKey::String(name.into())))),
            Val::Optional(None) => Ok(Val::Bool(false)),
            _ => no_overload(),
        }
    }

    fn eval_call(&mut self, name: &str, receiver: Option<&Val>, args: &'a [Expr]) -> Result<Val> {
        let args = self.eval_all(args)?;
        functions::call(name, receiver, &args, &mut self.budget)
    }

    fn eval_binary_chain(&mut self, first: &'a Expr, rest: &'a [(usize, Op, Expr)]) -> Result<Val> {
        let mut left = self.eval(first)?;
        for (_, op, right) in rest {
            let right = self.eval(right)?;
            left = eval_binary(*op, &left, &right, &mut self.budget)?;
        }

        Ok(left)
    }

    fn eval_conditional(
        &mut self,
        branches: &'a [[Expr; 2]],
        else_branch: &'a Expr,
    ) -> Result<Val> {
        for [condition, branch] in branches {
            if expect_bool(&self.eval(condition)?)? {
                return self.eval(branch);
            }
        }

        self.eval(else_branch)
    }

    fn eval_map_literal(&mut self, entries: &'a [(Expr, Expr)]) -> Result<Val> {
        let mut map = MapValue::default();
        for (key, val) in entries {
            let key = self.eval(key)?.to_map_key()?;
            let val = self.eval(val)?;
            if map.entries.insert(key.clone(), val).is_some() {
                return fail(format!("Failed with repeated key: {key}"));
            }
        }

        Ok(Val::Map(Arc::new(map)))
    }

    /// Evaluates `||` (`short_circuit` is `true`) or `&&`. An operand that decides the result
    /// absorbs errors from the others.
    fn eval_logical(&mut self, short_circuit: bool, operands: &'a [Expr]) -> Result<Val> {
        let mut result = Ok(Val::Bool(!short_circuit));
        for operand in operands {
            match self.eval(operand).and_then(|val| expect_bool(&val)) {
                Ok(value) if value == short_circuit => return Ok(Val::Bool(short_circuit)),
                Err(error) if result.is_ok() => result = Err(error),
                _ => {}
            }
        }

        result
    }

    /// Evaluates a comprehension macro, such as `all`, `exists`, `map` or `filter`, over a list or
    /// map.
    fn eval_comprehension(&mut self, range: &Val, comprehension: &'a Comprehension) -> Result<Val> {
        let (items, is_list): (Vec<(Val, Val)>, bool) = match range {
            Val::List(items) => {
                let indexed = items.iter().enumerate();
                (
                    indexed.map(|(n, val)| (functions::int_from_usize(n), val.clone())).collect(),
                    true,
                )
            }
            Val::Map(map) => {
                (map.entries.iter().map(|(key, val)| (key.to_val(), val.clone())).collect(), false)
            }
            _ => return no_overload(),
        };

        // (key, transformed value) pairs, or (sort key, item) pairs for `sortBy`.
        let mut results = Vec::new();
        let mut match_count = 0;
        let mut deferred_error = None;

        for (key, val) in items {
            let outer_len = self.bindings.len();

            // With one iteration variable, a list yields its values and a map its keys.
            let item = if is_list { &val } else { &key };
            match &comprehension.value_var {
                Some(value_var) => self
                    .bindings
                    .extend([(&*comprehension.name, key.clone()), (value_var, val.clone())]),
                None => self.bindings.push((&comprehension.name, item.clone())),
            }

            let condition = comprehension.predicate.as_ref().map_or(Ok(true), |condition| {
                self.eval(condition).and_then(|val| expect_bool(&val))
            });

            let transformed = match (&condition, &comprehension.transform) {
                (Ok(true), Some(item)) => self.eval(item),
                _ => Ok(item.clone()),
            };
            self.bindings.truncate(outer_len);

            match (comprehension.kind, condition) {
                (ComprehensionKind::All, Ok(false)) => return Ok(Val::Bool(false)),
                (ComprehensionKind::Exists, Ok(true)) => return Ok(Val::Bool(true)),
                // A later item may still decide the result, which absorbs this error.
                (ComprehensionKind::All | ComprehensionKind::Exists, Err(error)) => {
                    deferred_error = Some(error)
                }
                (_, Err(error)) => return Err(error),
                (ComprehensionKind::ExistsOne, Ok(true)) => match_count += 1,
                (
                    ComprehensionKind::TransformList
                    | ComprehensionKind::TransformMap
                    | ComprehensionKind::TransformMapEntry,
                    Ok(true),
                ) => results.push((key, transformed?)),
                (ComprehensionKind::SortBy, _) => results.push((transformed?, val)),
                _ => {}
            }
        }

        match (comprehension.kind, deferred_error) {
            (_, Some(error)) => Err(error),
            (ComprehensionKind::TransformList, None) => {
                Ok(Val::List(results.into_iter().map(|(_, val)| val).collect()))
            }
            (ComprehensionKind::SortBy, None) => functions::sort_by_keys(results),
            (ComprehensionKind::TransformMap, None) => {
                let entries = results.into_iter().map(|(key, val)| Ok((key.to_map_key()?, val)));
                build_map(entries.collect::<Result<Vec<_>>>()?)
            }
            (ComprehensionKind::TransformMapEntry, None) => {
                let mut entries = Vec::new();
                for (_, val) in results {
                    let Val::Map(map) = val else { return no_overload() };
                    entries.extend(map.entries.iter().map(|(key, val)| (key.clone(), val.clone())));
                }

                build_map(entries)
            }
            (ComprehensionKind::ExistsOne, None) => Ok(Val::Bool(match_count == 1)),
            (kind, None) => Ok(Val::Bool(kind == ComprehensionKind::All)),
        }
    }
}

/// Builds a map from entries. Fails on a duplicate key.
fn build_map(entries: Vec<(MapKey, Val)>) -> Result<Val> {
    let mut map = MapValue::default();
    for (key, val) in entries {
        if map.entries.insert(key.clone(), val).is_some() {
            return fail(format!("insert failed: key {key} already exists"));
        }
    }

    Ok(Val::Map(Arc::new(map)))
}

/// Selects a field or element. Optional selection, or selection on an optional, yields an optional.
fn select(operand: &Val, key: &Val, optional: bool) -> Result<Val> {
    let selected = index_value(operand, key)?;
    if optional || matches!(operand, Val::Optional(_)) {
        return Ok(Val::Optional(selected.map(Arc::new)));
    }

    match (selected, operand) {
        (Some(val), _) => Ok(val),
        (None, Val::List(_)) => match key.as_integer() {
            Some(n) => fail(format!("index out of bounds: {n}")),
            None => no_overload(),
        },
        (None, _) => no_such_key(key.to_map_key()?),
    }
}

fn eval_unary(op: char, operand: &Val) -> Result<Val> {
    match (op, operand) {
        ('!', _) => expect_bool(operand).map(|value| Val::Bool(!value)),
        (_, Val::Int(n)) => n.checked_neg().map(Val::Int).ok_or_else(overflow),
        (_, Val::Double(n)) => Ok(Val::Double(-n)),
        _ => no_overload(),
    }
}

fn overflow() -> Error {
    Error("integer overflow".to_owned())
}

fn eval_binary(op: Op, a: &Val, b: &Val, budget: &mut CostBudget) -> Result<Val> {
    let has_ordering = |accepted: &[Ordering]| match a.compare(b) {
        Some(order) => Ok(Val::Bool(accepted.contains(&order))),
        // Every ordering comparison with NaN is false.
        None if a.as_double().is_some() && b.as_double().is_some() => Ok(Val::Bool(false)),
        None => no_overload(),
    };

    match op {
        Op::Equal => return budget.equal(a, b).map(Val::Bool),
        Op::NotEqual => return budget.equal(a, b).map(|equal| Val::Bool(!equal)),
        Op::In => {
            return match b {
                Val::List(list) => Ok(Val::Bool(budget.position(list, a)?.is_some())),
                Val::Map(map) => {
                    Ok(Val::Bool(a.to_map_key().is_ok_and(|key| map.entries.contains_key(&key))))
                }
                _ => no_overload(),
            };
        }
        _ => budget.charge_size(a.size().saturating_add(b.size()))?,
    }

    match op {
        Op::Less => has_ordering(&[Ordering::Less]),
        Op::LessOrEqual => has_ordering(&[Ordering::Less, Ordering::Equal]),
        Op::Greater => has_ordering(&[Ordering::Greater]),
        Op::GreaterOrEqual => has_ordering(&[Ordering::Greater, Ordering::Equal]),
        _ => eval_arithmetic(op, a, b),
    }
}

/// Integer arithmetic in `i128`. The caller checks that the result fits the operand type.
fn integer_arithmetic(op: Op, a: i128, b: i128) -> Result<i128> {
    Ok(match op {
        Op::Add => a + b,
        Op::Subtract => a - b,
        Op::Multiply => a.saturating_mul(b),
        Op::Divide if b == 0 => return fail("division by zero"),
        Op::Divide => a / b,
        _ if b == 0 => return fail("modulus by zero"),
        // `i64::MIN % -1` overflows in hardware, because the remainder is computed by division.
        _ if b == -1 && a == i64::MIN.into() => return Err(overflow()),
        _ => a % b,
    })
}

fn eval_arithmetic(op: Op, a: &Val, b: &Val) -> Result<Val> {
    match (a, b) {
        (Val::Int(a), Val::Int(b)) => {
            let result = integer_arithmetic(op, (*a).into(), (*b).into())?;
            result.try_into().map(Val::Int).map_err(|_| overflow())
        }
        (Val::Uint(a), Val::Uint(b)) => {
            let result = integer_arithmetic(op, (*a).into(), (*b).into())?;
            let result = result.try_into().map(Val::Uint);
            result.map_err(|_| Error("unsigned integer overflow".to_owned()))
        }
        (Val::Double(a), Val::Double(b)) => Ok(Val::Double(match op {
            Op::Add => a + b,
            Op::Subtract => a - b,
            Op::Multiply => a * b,
            Op::Divide => a / b,
            _ => return no_overload(),
        })),
        (Val::String(a), Val::String(b)) if op == Op::Add => Ok(Val::text(&format!("{a}{b}"))),
        (Val::Bytes(a), Val::Bytes(b)) if op == Op::Add => {
            Ok(Val::Bytes(a.iter().chain(b.iter()).copied().collect()))
        }
        (Val::List(a), Val::List(b)) if op == Op::Add => {
            Ok(Val::List(a.iter().chain(b.iter()).cloned().collect()))
        }
        _ => library::time_arithmetic(op, a, b),
    }
}
