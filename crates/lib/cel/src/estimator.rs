//! Estimates the worst-case cost of an expression from the size limits of its input.
//!
//! The result must equal upstream's, or a CRD could install on only one of the two. So this module
//! keeps the cases in which upstream's estimate is not a true bound. The runtime limit covers them.
//!
//! Upstream: cel-go's `checker/cost.go` and `k8s.io/apiserver/pkg/cel/library/cost.go`.

mod calls;

use std::num::Saturating;

use crate::ast::{
    Access, Bind, BindKind, Call, Comprehension, ComprehensionKind, Expr, ExprKind, with_stack,
};
use crate::cost::{CostModel, LIST_CREATION_COST, MAP_CREATION_COST, OBJECT_CREATION_COST};
use crate::schema::DeclType;
use crate::type_system::Type;

/// The size of a value for which no limit is known.
const UNBOUNDED: u64 = u64::MAX;

/// The size limits of an expression's input.
#[derive(Clone, Copy, Debug)]
pub enum SizeLimits<'a> {
    /// The limits of `self` and `oldSelf` in a validation rule. As upstream, they also apply to
    /// type names, and to the fields and items of computed values.
    ValidationRule(&'a DeclType),
    /// The limits of the expression's only variable.
    Variable(&'a DeclType),
}

/// Returns the maximum cost of a type-checked expression.
pub(crate) fn estimate(expr: &Expr, limits: SizeLimits<'_>) -> u64 {
    Estimator { limits, locals: Vec::new() }.estimate(expr).cost.0
}

/// Where a value comes from.
#[derive(Clone, Copy, Debug, Default)]
enum Origin<'a> {
    /// A literal, or the result of a function.
    #[default]
    Computed,
    /// A part of the input with this declaration.
    Declared(&'a DeclType),
    /// A part of the input that has no declaration.
    Undeclared,
}

impl Origin<'_> {
    fn max_size(self) -> Option<u64> {
        match self {
            Self::Declared(declaration) => Some(declaration.max_size),
            _ => None,
        }
    }
}

/// The maximum sizes of the keys and values of a list or map that the expression builds.
#[derive(Clone, Copy, Debug)]
struct EntrySizes {
    /// `None` for a list.
    key: Option<u64>,
    value: u64,
}

impl EntrySizes {
    fn union(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        a.zip(b).map(|(a, b)| Self { key: a.key.max(b.key), value: a.value.max(b.value) })
    }
}

/// Upper bounds for a subexpression.
#[derive(Clone, Copy, Debug, Default)]
struct Estimate<'a> {
    cost: Saturating<u64>,
    /// The number of characters, items or entries of the result.
    size: Option<u64>,
    entries: Option<EntrySizes>,
    origin: Origin<'a>,
}

impl Estimate<'_> {
    fn with_cost(cost: Saturating<u64>) -> Self {
        Self { cost, ..Self::default() }
    }

    fn max_size(&self) -> u64 {
        self.size.unwrap_or(UNBOUNDED)
    }
}

fn total_cost(parts: &[Estimate<'_>]) -> Saturating<u64> {
    parts.iter().fold(Saturating(0), |total, part| total + part.cost)
}

fn largest_size(parts: &[Estimate<'_>]) -> u64 {
    parts.iter().map(Estimate::max_size).max().unwrap_or(0)
}

/// Returns 1 for the types whose values all have the same size.
fn fixed_size(ty: &Type) -> Option<u64> {
    match ty {
        Type::Bool | Type::Int | Type::Uint | Type::Double | Type::Duration | Type::Timestamp => {
            Some(1)
        }
        Type::Optional(inner) => fixed_size(inner),
        _ => None,
    }
}

struct Estimator<'a> {
    limits: SizeLimits<'a>,
    locals: Vec<Estimate<'a>>,
}

impl<'a> Estimator<'a> {
    fn estimate(&mut self, expr: &Expr) -> Estimate<'a> {
        let estimate = with_stack(|| self.estimate_kind(expr));
        let size = estimate.size.or(estimate.origin.max_size()).or(fixed_size(&expr.ty));
        Estimate { size, ..estimate }
    }

    fn estimate_all<'e>(&mut self, exprs: impl IntoIterator<Item = &'e Expr>) -> Vec<Estimate<'a>> {
        exprs.into_iter().map(|expr| self.estimate(expr)).collect()
    }

    fn estimate_kind(&mut self, expr: &Expr) -> Estimate<'a> {
        let lookup = Estimate::with_cost(Saturating(1));
        match &expr.kind {
            ExprKind::Literal(value) => {
                Estimate { size: Some(value.size().unwrap_or(1) as u64), ..Estimate::default() }
            }
            ExprKind::Ident(_) => {
                let (SizeLimits::ValidationRule(root) | SizeLimits::Variable(root)) = self.limits;
                Estimate { origin: Origin::Declared(root), ..lookup }
            }
            ExprKind::TypeName(_) => {
                Estimate { origin: self.part_of(Origin::Computed, |_| None), ..lookup }
            }
            ExprKind::Local(position) => {
                let local = self.locals[*position];
                let size = local.origin.max_size().or(fixed_size(&expr.ty)).or(local.size);
                Estimate { cost: lookup.cost, size, ..local }
            }
            ExprKind::Select { operand, field, access } => self.select(operand, field, *access),
            ExprKind::Index { operand, key, access } => self.index(operand, key, *access),
            ExprKind::Call(call) => self.call(call),
            ExprKind::Logical(_, operands) => {
                Estimate::with_cost(total_cost(&self.estimate_all(operands)))
            }
            ExprKind::Conditional(parts) => {
                let [condition, if_true, if_false] = parts.each_ref().map(|p| self.estimate(p));
                Estimate {
                    size: Some(largest_size(&[if_true, if_false])),
                    entries: EntrySizes::union(if_true.entries, if_false.entries),
                    ..Estimate::with_cost(condition.cost + if_true.cost.max(if_false.cost))
                }
            }
            ExprKind::List(_) => {
                let items = self.estimate_all(expr.children());
                Estimate {
                    size: Some(items.len() as u64),
                    entries: Some(EntrySizes { key: None, value: largest_size(&items) }),
                    ..Estimate::with_cost(total_cost(&items) + Saturating(LIST_CREATION_COST))
                }
            }
            ExprKind::Map(entries) => {
                let keys = self.estimate_all(entries.iter().map(|entry| &entry.key));
                let values = self.estimate_all(entries.iter().map(|entry| &entry.value.expr));
                let cost = total_cost(&keys) + total_cost(&values) + Saturating(MAP_CREATION_COST);
                let sizes =
                    EntrySizes { key: Some(largest_size(&keys)), value: largest_size(&values) };
                Estimate {
                    size: Some(keys.len() as u64),
                    entries: Some(sizes),
                    ..Estimate::with_cost(cost)
                }
            }
            ExprKind::Object { .. } => {
                let fields = self.estimate_all(expr.children());
                Estimate::with_cost(total_cost(&fields) + Saturating(OBJECT_CREATION_COST))
            }
            ExprKind::Comprehension(comprehension) => self.comprehension(comprehension),
            ExprKind::Bind(bind) => self.bind(bind),
        }
    }

    /// Returns the origin of a field, key or item of a value.
    fn part_of(
        &self,
        whole: Origin<'a>,
        select: impl FnOnce(&'a DeclType) -> Option<&'a DeclType>,
    ) -> Origin<'a> {
        match (whole, self.limits) {
            (Origin::Declared(whole), _) => {
                select(whole).map_or(Origin::Undeclared, Origin::Declared)
            }
            (Origin::Computed, SizeLimits::ValidationRule(root)) => Origin::Declared(root),
            _ => Origin::Undeclared,
        }
    }

    fn select(&mut self, operand: &Expr, field: &str, access: Access) -> Estimate<'a> {
        let Estimate { cost, origin, .. } = self.estimate(operand);
        match access {
            Access::Presence => Estimate::with_cost(cost),
            Access::Optional => Estimate::with_cost(cost + Saturating(1)),
            Access::Required => {
                // Among map entries, only device attributes keep their limit in dot notation.
                let origin = self.part_of(origin, |whole| {
                    whole.field(field).or(whole.element().filter(|value| value.ty == Type::Any))
                });
                let is_static = matches!(operand.ty, Type::Map(..) | Type::Object(_));
                Estimate { origin, ..Estimate::with_cost(cost + Saturating(is_static.into())) }
            }
        }
    }

    fn index(&mut self, operand: &Expr, key: &Expr, access: Access) -> Estimate<'a> {
        let container = self.estimate(operand);
        let result = Estimate::with_cost(container.cost + self.estimate(key).cost + Saturating(1));
        if access == Access::Optional || matches!(operand.ty, Type::Optional(_)) {
            return result;
        }

        let size = container.entries.map(|entries| entries.value);
        Estimate { size, origin: self.part_of(container.origin, DeclType::element), ..result }
    }

    fn call(&mut self, call: &Call) -> Estimate<'a> {
        let args = self.estimate_all(&call.args);
        if let ("dyn", [inner]) = (call.function.as_str(), args.as_slice()) {
            return Estimate {
                cost: inner.cost + Saturating(1),
                origin: Origin::Computed,
                ..*inner
            };
        }

        let mut worst = Estimate::default();
        for overload in &call.overloads {
            let site = calls::CallSite { overload, exprs: &call.args, args: &args };
            worst.cost = worst.cost.max(Saturating(site.cost()));
            worst.size = worst.size.max(site.result_size());

            if overload.cost == CostModel::ListConcatenation {
                worst.entries = EntrySizes::union(args[0].entries, args[1].entries);
            }
        }

        Estimate { cost: worst.cost + total_cost(&args), ..worst }
    }

    fn comprehension(&mut self, comprehension: &Comprehension) -> Estimate<'a> {
        let kind = comprehension.kind;
        let range = self.estimate(&comprehension.range);

        let outer_scope = self.locals.len();
        self.locals.extend(self.iteration_variables(comprehension, range));
        let filter = total_cost(&self.estimate_all(&comprehension.filter));
        let body = self.estimate(&comprehension.body);
        self.locals.truncate(outer_scope);

        let overhead = Saturating(kind.condition_cost() + kind.accumulation_cost());
        let iterations = Saturating(range.max_size()) * (filter + body.cost + overhead);
        let cost = range.cost + iterations + Saturating(kind.result_cost());

        match kind {
            ComprehensionKind::TransformList => Estimate {
                size: Some(range.max_size()),
                entries: Some(EntrySizes { key: None, value: body.max_size() }),
                ..Estimate::with_cost(cost + Saturating(LIST_CREATION_COST))
            },
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => Estimate {
                size: Some(range.max_size()),
                ..Estimate::with_cost(cost + Saturating(MAP_CREATION_COST))
            },
            _ => Estimate::with_cost(cost),
        }
    }

    fn iteration_variables(
        &self,
        comprehension: &Comprehension,
        range: Estimate<'a>,
    ) -> Vec<Estimate<'a>> {
        let key = Estimate {
            size: range.entries.map(|entries| entries.key.unwrap_or(1)),
            origin: self.part_of(range.origin, DeclType::key),
            ..Estimate::default()
        };
        let value = Estimate {
            size: range.entries.map(|entries| entries.value),
            origin: self.part_of(range.origin, DeclType::element),
            ..Estimate::default()
        };

        let is_list = match range.entries {
            Some(entries) => entries.key.is_none(),
            None => matches!(comprehension.range.ty, Type::List(_)),
        };
        match comprehension.variables.len() {
            1 if is_list => vec![value],
            1 => vec![key],
            _ => vec![key, value],
        }
    }

    fn bind(&mut self, bind: &Bind) -> Estimate<'a> {
        let value = self.estimate(&bind.value);
        self.locals.push(if bind.kind == BindKind::Value { value } else { Estimate::default() });
        let body = self.estimate(&bind.body);
        self.locals.pop();

        // cel-go binds a variable with a loop over an empty list. For an optional, it evaluates the
        // value twice and adds calls of `hasValue`, `value` and `optional.of`.
        let cost = value.cost + body.cost + Saturating(LIST_CREATION_COST);
        match bind.kind {
            BindKind::Value => Estimate { cost, origin: Origin::Computed, ..body },
            BindKind::OptMap => Estimate::with_cost(cost + value.cost + Saturating(3)),
            BindKind::OptFlatMap => Estimate::with_cost(cost + value.cost + Saturating(2)),
        }
    }
}
