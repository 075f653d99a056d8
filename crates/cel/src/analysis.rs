//! Static analysis of CEL expressions: variable references and comprehension nesting.

use crate::Program;
use crate::ast::{ComprehensionKind, Expr, Member};

impl Program {
    /// Returns whether the expression references `variable`.
    #[must_use]
    pub fn references_variable(&self, variable: &str) -> bool {
        let mut is_referenced = false;
        visit(&self.0, &mut |expr| {
            is_referenced |= matches!(expr, Expr::Ident(name) if **name == *variable)
        });
        is_referenced
    }

    /// Returns whether the expression contains `variable.field`, `variable.?field` or
    /// `has(variable.field)`.
    #[must_use]
    pub fn selects_field(&self, variable: &str, field: &str) -> bool {
        let is_variable = |expr: &Expr| matches!(expr, Expr::Ident(name) if **name == *variable);

        let mut is_selected = false;
        visit(&self.0, &mut |expr| {
            is_selected |= match expr {
                Expr::Has { operand, name, .. } => is_variable(operand) && **name == *field,
                Expr::Member(operand, members) if is_variable(operand) => {
                    matches!(members.first(), Some(Member::Field { name, .. }) if **name == *field)
                }
                _ => false,
            }
        });
        is_selected
    }

    /// Returns the nesting depth of comprehensions. Comprehensions over literals do not count,
    /// because their size is fixed.
    #[must_use]
    pub fn comprehension_depth(&self) -> usize {
        nesting_depth(&self.0)
    }
}

/// Returns the direct subexpressions of `expr`.
fn children(expr: &Expr) -> Vec<&Expr> {
    match expr {
        Expr::Literal(_) | Expr::Ident(_) => Vec::new(),
        Expr::Member(operand, members) => {
            let member_exprs = members.iter().flat_map(|member| match member {
                Member::Field { .. } => Vec::new(),
                Member::Index { key, .. } => vec![key],
                Member::Call { args, .. } => args.iter().collect(),
                Member::Comprehension(comprehension) => {
                    comprehension.predicate.iter().chain(&comprehension.transform).collect()
                }
            });
            std::iter::once(&**operand).chain(member_exprs).collect()
        }
        Expr::Has { operand, .. } | Expr::Unary(_, operand) => vec![operand],
        Expr::Call { args, .. } | Expr::Logical(_, args) | Expr::List(args) => {
            args.iter().collect()
        }
        Expr::BinaryChain(first, rest) => {
            std::iter::once(&**first).chain(rest.iter().map(|(.., expr)| expr)).collect()
        }
        Expr::Conditional(choices, last) => choices.iter().flatten().chain([&**last]).collect(),
        Expr::Map(entries) => entries.iter().flat_map(|(key, value)| [key, value]).collect(),
        Expr::Bind { value, body, .. } => vec![value, body],
    }
}

/// Calls `visitor` on `expr` and all its subexpressions, parents first.
fn visit<'e>(expr: &'e Expr, visitor: &mut impl FnMut(&'e Expr)) {
    visitor(expr);
    children(expr).into_iter().for_each(|expr| visit(expr, visitor));
}

fn nesting_depth(expr: &Expr) -> usize {
    let child_depth = children(expr).into_iter().map(nesting_depth).max().unwrap_or(0);
    let Expr::Member(operand, members) = expr else { return child_depth };
    let is_literal = matches!(&**operand, Expr::List(_) | Expr::Map(_) | Expr::Literal(_));

    let nested = members.iter().filter_map(|member| match member {
        Member::Comprehension(nested)
            if !is_literal && !matches!(nested.kind, ComprehensionKind::OptMap(_)) =>
        {
            Some(
                1 + nested
                    .predicate
                    .iter()
                    .chain(&nested.transform)
                    .map(nesting_depth)
                    .max()
                    .unwrap_or(0),
            )
        }
        _ => None,
    });

    nested.max().unwrap_or(0).max(child_depth)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(text: &str) -> Program {
        Program::compile(text, &["self", "oldSelf"]).unwrap()
    }

    #[test]
    fn nested_comprehensions_are_counted() {
        for (text, expected) in [
            ("self.a == 1", 0),
            ("self.all(x, x > 1) && self.all(y, y > 2)", 1),
            ("self.all(x, x.all(y, y > 1))", 2),
            ("self.all(x, ['a', 'b'].exists(y, x == y))", 1),
        ] {
            assert_eq!(program(text).comprehension_depth(), expected, "{text}");
        }
    }
}
