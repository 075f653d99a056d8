//! Evaluates comprehensions and variable bindings.

use std::collections::BTreeMap;

use super::{Evaluator, LogicalFold, go_type_name};
use crate::ast::{Bind, BindKind, Comprehension, ComprehensionKind, LogicalOp};
use crate::cost::LIST_CREATION_COST;
use crate::error::{EvalError, Result, fail};
use crate::meter::VALUE_BYTES;
use crate::value::{MapKey, MapKind, Val};

/// The values of a comprehension's first and second variable in each iteration.
type Iterations<'a> = Box<dyn Iterator<Item = [Val; 2]> + 'a>;

/// The result so far of a comprehension.
enum Accumulator {
    Logical(LogicalFold),
    Count(usize),
    List(Vec<Val>),
    Map(BTreeMap<MapKey, Val>),
}

impl Accumulator {
    fn new(kind: ComprehensionKind) -> Self {
        match kind {
            ComprehensionKind::All => Self::Logical(LogicalFold::new(LogicalOp::And)),
            ComprehensionKind::Exists => Self::Logical(LogicalFold::new(LogicalOp::Or)),
            ComprehensionKind::ExistsOne => Self::Count(0),
            ComprehensionKind::TransformList => Self::List(Vec::new()),
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => {
                Self::Map(BTreeMap::new())
            }
        }
    }

    fn finish(self) -> Result<Val> {
        match self {
            Self::Logical(fold) => fold.result.map(Val::Bool),
            Self::Count(count) => Ok(Val::Bool(count == 1)),
            Self::List(items) => Ok(Val::list(items)),
            Self::Map(entries) => Ok(Val::map_of_kind(entries, MapKind::Plain)),
        }
    }
}

impl Evaluator<'_> {
    pub(super) fn comprehension(&mut self, comprehension: &Comprehension) -> Result<Val> {
        let range = self.eval(&comprehension.range)?;
        let variable_count = comprehension.variables.len();
        let outer_scope = self.locals.len();
        let mut accumulator = Accumulator::new(comprehension.kind);

        for variables in iterations(&range, variable_count)? {
            self.meter.charge(comprehension.kind.condition_cost())?;
            if matches!(&accumulator, Accumulator::Logical(fold) if fold.is_decided()) {
                break;
            }

            self.locals.extend(variables[..variable_count].iter().cloned().map(Ok));
            let outcome = self.accumulate(comprehension, &variables[0], &mut accumulator);
            self.locals.truncate(outer_scope);
            outcome?;
        }

        self.meter.charge(comprehension.kind.result_cost())?;
        accumulator.finish()
    }

    /// Runs one iteration. `key` is the value of the first variable.
    fn accumulate(
        &mut self,
        Comprehension { kind, filter, body, .. }: &Comprehension,
        key: &Val,
        accumulator: &mut Accumulator,
    ) -> Result<()> {
        if let Some(filter) = filter
            && !self.eval_bool(filter)?
        {
            return Ok(());
        }

        let mut cost = kind.accumulation_cost();
        match accumulator {
            Accumulator::Logical(fold) => fold.add(self.eval_bool(body))?,
            Accumulator::Count(count) => {
                if !self.eval_bool(body)? {
                    return Ok(());
                }
                *count += 1;
            }
            Accumulator::List(items) => {
                items.push(self.eval(body)?);

                // cel-go appends a list of one item, which is free if it is constant.
                if body.as_literal().is_some() {
                    cost -= LIST_CREATION_COST;
                }
            }
            Accumulator::Map(entries) => match self.eval(body)? {
                value if *kind == ComprehensionKind::TransformMap => {
                    self.insert_new(entries, key, &value)?;
                }
                Val::Map(map) => {
                    map.iter().try_for_each(|(key, value)| self.insert_new(entries, key, value))?;
                }
                other => {
                    let call = format!("cel.@mapInsert(map, {})", other.type_name());
                    return Err(EvalError::NoSuchOverloadFor(call));
                }
            },
        }
        self.meter.charge(cost)
    }

    fn insert_new(
        &mut self,
        entries: &mut BTreeMap<MapKey, Val>,
        key: &Val,
        value: &Val,
    ) -> Result<()> {
        self.meter.charge_work(2 * VALUE_BYTES + key.scalar_bytes())?;
        match entries.insert(MapKey::new(key.clone())?, value.clone()) {
            Some(_) => fail(format!("insert failed: key {} already exists", key.describe())),
            None => Ok(()),
        }
    }

    pub(super) fn bind(&mut self, bind: &Bind) -> Result<Val> {
        let cost_before = self.meter.model_cost();
        let mut value = self.eval(&bind.value);

        // cel-go expands `x.optMap(v, e)` to `x.hasValue() ? optional.of(..) : optional.none()`,
        // which evaluates `x` a second time to bind its value.
        if bind.kind != BindKind::Value {
            let value_cost = self.meter.model_cost() - cost_before;
            self.meter.charge(2)?;

            value = match value? {
                Val::Optional(Some(inner)) => Ok(Val::clone(&inner)),
                none @ Val::Optional(None) => return Ok(none),
                other => {
                    let call = format!("hasValue({})", other.type_name());
                    return Err(EvalError::NoSuchOverloadFor(call));
                }
            };
            self.meter.charge(value_cost + u64::from(bind.kind == BindKind::OptMap))?;
        }

        self.locals.push(value);
        let result = self.eval(&bind.body);
        self.locals.pop();

        if bind.kind == BindKind::OptMap { Ok(Val::optional(Some(result?))) } else { result }
    }
}

fn iterations(range: &Val, variable_count: usize) -> Result<Iterations<'_>> {
    match (range, variable_count) {
        (Val::List(items), 1) => Ok(Box::new(items.iter().map(|item| [item.clone(), Val::Null]))),
        (Val::List(items), _) => {
            Ok(Box::new(items.iter().enumerate().map(|(i, item)| [i.into(), item.clone()])))
        }
        (Val::Map(map), _) => {
            Ok(Box::new(map.iter().map(|(key, value)| [key.clone(), value.clone()])))
        }
        (_, 1) => fail(format!("got '{}', expected iterable type", go_type_name(range))),
        _ => fail(format!("unsupported comprehension range type: {}", go_type_name(range))),
    }
}
