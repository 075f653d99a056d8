//! Evaluates a type-checked expression and measures its cost.
//!
//! Upstream: `github.com/google/cel-go/interpreter`.

mod macros;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ast::{Access, Call, Element, Entry, Expr, ExprKind, LogicalOp, with_stack};
use crate::cost::{CostModel, LIST_CREATION_COST, MAP_CREATION_COST, OBJECT_CREATION_COST};
use crate::error::{EvalError, Result, fail};
use crate::library::{self, Args};
use crate::meter::Meter;
use crate::value::{MapKey, MapKind, Val};

/// Maximum nesting of a value that an expression builds. Comparing and dropping are recursive.
const MAX_VALUE_DEPTH: usize = 300;

/// The work of evaluating one node. Some nodes cost nothing in upstream's model.
const NODE_WORK_BYTES: usize = 8;

/// The work of compiling a regular expression that is not a literal.
const REGEX_COMPILATION_WORK_BYTES: usize = 64 << 10;

/// Supplies the values of an expression's variables.
pub trait Activation {
    /// Returns the value of a variable, or `None` if it has none.
    fn resolve(&self, name: &str) -> Option<Val>;

    /// Computes `variable.field` on demand. `None` selects the field from the whole variable.
    fn resolve_field(&self, _variable: &str, _field: &str) -> Option<Result<Val, EvalError>> {
        None
    }
}

impl<const N: usize> Activation for [(&str, Val); N] {
    fn resolve(&self, name: &str) -> Option<Val> {
        self.iter().find(|(variable, _)| *variable == name).map(|(_, value)| value.clone())
    }
}

/// The outcome of evaluating an expression once.
#[derive(Debug)]
pub struct Evaluation {
    /// The value of the expression.
    pub result: Result<Val, EvalError>,
    /// The cost, which callers deduct from their budget even if the evaluation failed.
    pub cost: u64,
}

pub(crate) fn evaluate(expr: &Expr, activation: &dyn Activation) -> Evaluation {
    let mut evaluator = Evaluator {
        activation,
        meter: Meter::default(),
        locals: Vec::new(),
        computed_patterns: BTreeSet::new(),
    };

    let result = evaluator.eval(expr);
    Evaluation { result, cost: evaluator.meter.total() }
}

struct Evaluator<'a> {
    activation: &'a dyn Activation,
    meter: Meter,
    /// The variables that macros have bound. An error matters only if the variable is used.
    locals: Vec<Result<Val>>,
    /// The regular expressions whose compilation has been charged.
    computed_patterns: BTreeSet<Arc<str>>,
}

impl Evaluator<'_> {
    /// Evaluates an expression. A path such as `a.b[c]` costs one unit, plus one for each step.
    fn eval(&mut self, expr: &Expr) -> Result<Val> {
        if is_charged_path(expr) {
            self.meter.charge(1)?;
        }
        self.eval_within_path(expr)
    }

    /// Evaluates an expression that is part of a longer path, so it does not pay for starting one.
    /// cel-go treats index keys and the branches of a conditional as such parts.
    fn eval_within_path(&mut self, expr: &Expr) -> Result<Val> {
        self.meter.charge_work(NODE_WORK_BYTES)?;

        match &expr.kind {
            ExprKind::Literal(value) => Ok(value.clone()),
            ExprKind::Local(position) => self.locals[*position].clone(),
            ExprKind::TypeName(name) => Ok(Val::Type(name.clone())),
            ExprKind::Ident(name) => match self.activation.resolve(name) {
                Some(value) => Ok(value),
                None => fail(format!("no such attribute(s): {name}")),
            },
            ExprKind::Select { operand, field, access } => {
                with_stack(|| self.select(operand, field, *access))
            }
            ExprKind::Index { operand, key, access } => with_stack(|| {
                let container = self.eval_within_path(operand)?;
                let key = self.eval_within_path(key)?;
                check_key_type(&key)?;
                self.access(&container, &key, *access)
            }),
            ExprKind::Logical(op, operands) => with_stack(|| self.logical(*op, operands)),
            ExprKind::Conditional(parts) => with_stack(|| {
                let [condition, if_true, if_false] = &**parts;
                let branch = if self.eval_bool(condition)? { if_true } else { if_false };
                self.eval_within_path(branch)
            }),
            ExprKind::Call(call) => build(|| self.call(call)),
            ExprKind::List(items) => build(|| self.list(items)),
            ExprKind::Map(entries) => build(|| self.map(entries, MapKind::Plain)),
            ExprKind::Object { type_name, fields } => {
                build(|| self.map(fields, MapKind::Object(type_name.clone())))
            }
            ExprKind::Comprehension(comprehension) => build(|| self.comprehension(comprehension)),
            ExprKind::Bind(bind) => build(|| self.bind(bind)),
        }
    }

    fn eval_bool(&mut self, expr: &Expr) -> Result<bool> {
        match self.eval(expr)? {
            Val::Bool(value) => Ok(value),
            _ => Err(EvalError::NoSuchOverload),
        }
    }

    fn logical(&mut self, op: LogicalOp, operands: &[Expr]) -> Result<Val> {
        let mut fold = LogicalFold::new(op);
        for operand in operands {
            if fold.is_decided() {
                break;
            }
            fold.add(self.eval_bool(operand))?;
        }
        fold.result.map(Val::Bool)
    }

    fn select(&mut self, operand: &Expr, field: &Arc<str>, access: Access) -> Result<Val> {
        if let ExprKind::Ident(variable) = &operand.kind
            && let Some(value) = self.activation.resolve_field(variable, field)
        {
            return self.access(&Val::map([(field, value?)]), &Val::String(field.clone()), access);
        }

        let container = self.eval_within_path(operand)?;
        self.access(&container, &Val::String(field.clone()), access)
    }

    /// Looks up a field, key or index.
    fn access(&mut self, container: &Val, key: &Val, access: Access) -> Result<Val> {
        let found = match (container, access) {
            // After one optional step, the rest of a path is optional too.
            (Val::Optional(None), Access::Presence) => return Ok(Val::Bool(false)),
            (Val::Optional(None), _) => return Ok(Val::Optional(None)),
            (Val::Optional(Some(inner)), Access::Presence) => {
                return self.access(inner, key, access);
            }
            (Val::Optional(Some(inner)), _) => return self.access(inner, key, Access::Optional),
            (Val::Map(map), _) => map.get(key),
            (Val::List(items), _) => list_index(key)?.and_then(|index| items.get(index)),
            _ => None,
        };

        self.meter.charge_work(key.scalar_bytes())?;
        self.meter.charge(u64::from(found.is_some() || access != Access::Optional))?;

        match (access, found, container) {
            (Access::Presence, ..) => Ok(Val::Bool(found.is_some())),
            (Access::Optional, ..) => Ok(Val::optional(found.cloned())),
            (_, Some(value), _) => Ok(value.clone()),
            (_, None, Val::List(_)) => fail(format!("index out of bounds: {}", key.describe())),
            (_, None, _) => fail(format!("no such key: {}", key.describe())),
        }
    }

    fn call(&mut self, call: &Call) -> Result<Val> {
        // These two evaluate their argument only if the receiver is empty.
        if let ("or" | "orValue", [receiver, fallback]) = (&*call.function, call.args.as_slice()) {
            return match self.eval(receiver)? {
                Val::Optional(None) => self.eval(fallback),
                Val::Optional(Some(value)) if call.function == "orValue" => Ok(Val::clone(&value)),
                other => Ok(other),
            };
        }

        let mut values = Vec::with_capacity(call.args.len());
        for arg in &call.args {
            values.push(self.eval(arg)?);
        }

        let overload = library::dispatch(&call.function, &call.overloads, &values)?;
        self.charge_input(call, overload.cost, &values)?;

        let mut args = Args { function: &call.function, values: &values, meter: &mut self.meter };
        let result = (overload.implementation)(&mut args);

        let cost = if call.is_free {
            0
        } else if call.overloads.len() == 1 || overload.cost.applies_to_dynamic_dispatch() {
            overload.cost.actual(&values, result.as_ref().ok())
        } else {
            1
        };
        self.meter.charge(cost)?;
        result
    }

    /// Charges the work of reading a call's arguments. Functions charge any further work.
    fn charge_input(&mut self, call: &Call, model: CostModel, values: &[Val]) -> Result<()> {
        let scalar_bytes: usize = values.iter().map(Val::scalar_bytes).sum();
        self.meter.charge_work(match model {
            CostModel::Traversal => values[0].extent().bytes,
            CostModel::Equality | CostModel::Comparison => scalar_bytes / 8,
            _ => scalar_bytes,
        })?;

        if let Some(pattern) = call.pattern_argument()
            && let Val::String(text) = &values[1]
        {
            if pattern.as_literal().is_none() && self.computed_patterns.insert(text.clone()) {
                self.meter.charge_work(REGEX_COMPILATION_WORK_BYTES)?;
            }

            // A search can take time in proportion to both lengths, so check before it starts.
            self.meter.charge_work(values[0].scalar_bytes().saturating_mul(text.len()) / 8)?;
        }
        Ok(())
    }

    fn list(&mut self, elements: &[Element]) -> Result<Val> {
        self.meter.charge(LIST_CREATION_COST)?;
        self.meter.charge_values(elements.len())?;

        let mut items = Vec::with_capacity(elements.len());
        for element in elements {
            items.extend(self.element(element, None)?);
        }
        Ok(Val::list(items))
    }

    fn map(&mut self, entries: &[Entry], kind: MapKind) -> Result<Val> {
        let is_object = matches!(kind, MapKind::Object(_));
        self.meter.charge(if is_object { OBJECT_CREATION_COST } else { MAP_CREATION_COST })?;
        self.meter.charge_values(2 * entries.len())?;

        let mut map = BTreeMap::new();
        for entry in entries {
            let key = MapKey::new(self.eval(&entry.key)?)?;
            self.meter.charge_work(key.value().scalar_bytes())?;

            match self.element(&entry.value, Some(key.value()))? {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(Val::map_of_kind(map, kind))
    }

    /// Evaluates a list item, or the value for `key`. Returns `None` if it is to be left out.
    fn element(&mut self, element: &Element, key: Option<&Val>) -> Result<Option<Val>> {
        match self.eval(&element.expr)? {
            value if !element.is_optional => Ok(Some(value)),
            Val::Optional(value) => Ok(value.as_deref().cloned()),
            value => {
                let entry = key.map(|key| format!("entry '{}'", key.describe()));
                fail(format!(
                    "cannot initialize optional {} from non-optional value {}",
                    entry.as_deref().unwrap_or("list element"),
                    value.describe()
                ))
            }
        }
    }
}

/// Runs an evaluation step that can nest values in a new one.
fn build(step: impl FnOnce() -> Result<Val>) -> Result<Val> {
    let value = with_stack(step)?;
    if value.extent().depth > MAX_VALUE_DEPTH {
        return fail(format!("value is nested more than {MAX_VALUE_DEPTH} levels deep"));
    }
    Ok(value)
}

/// Returns whether `expr` is a path that costs one unit to start.
fn is_charged_path(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Ident(_) | ExprKind::Local(_) => true,
        ExprKind::Select { access: Access::Presence, .. } => false,
        ExprKind::Select { operand, .. } | ExprKind::Index { operand, .. } => {
            !matches!(operand.kind, ExprKind::Conditional(_))
        }
        _ => false,
    }
}

/// Fails unless the value is a string, a number or a boolean, which are valid in `a[key]`.
pub(crate) fn check_key_type(key: &Val) -> Result<()> {
    match key {
        Val::String(_) | Val::Int(_) | Val::Uint(_) | Val::Double(_) | Val::Bool(_) => Ok(()),
        _ => fail(format!("invalid qualifier type: {}", go_type_name(key))),
    }
}

/// Returns the name of cel-go's type for a value, which some messages contain.
fn go_type_name(value: &Val) -> &str {
    match value {
        Val::Null => "types.Null",
        Val::Bool(_) => "types.Bool",
        Val::Int(_) => "types.Int",
        Val::Double(_) => "types.Double",
        Val::String(_) => "types.String",
        Val::Bytes(_) => "types.Bytes",
        Val::Optional(_) => "*types.Optional",
        other => other.type_name(),
    }
}

/// Converts a whole number of any type to a list index. Returns `None` if it is negative.
fn list_index(key: &Val) -> Result<Option<usize>> {
    match key.as_double() {
        Some(index) if index.fract() == 0.0 => Ok((index >= 0.0).then_some(index as usize)),
        Some(_) => fail(format!("unsupported index value {} in list", key.describe())),
        None => fail(format!("unsupported index type '{}' in list", key.type_name())),
    }
}

/// Combines the operands of `&&`, `||`, `all` or `exists`. An operand that decides the result takes
/// precedence over errors in the others, wherever they are.
struct LogicalFold {
    /// The operand value that decides the result.
    deciding: bool,
    result: Result<bool>,
}

impl LogicalFold {
    fn new(op: LogicalOp) -> Self {
        let deciding = op == LogicalOp::Or;
        Self { deciding, result: Ok(!deciding) }
    }

    fn is_decided(&self) -> bool {
        self.result == Ok(self.deciding)
    }

    /// Adds an operand. Fails only if it exceeded the cost limit.
    fn add(&mut self, operand: Result<bool>) -> Result<()> {
        if operand == Err(EvalError::CostLimitExceeded) {
            return Err(EvalError::CostLimitExceeded);
        }
        if self.result.is_ok() || operand == Ok(self.deciding) {
            self.result = operand;
        }
        Ok(())
    }
}
