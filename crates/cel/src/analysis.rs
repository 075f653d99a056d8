//! What can be said of an expression without a value: which names it uses, and how it loops.

use crate::Program;
use crate::parser::{Expr, Kind, Member};

impl Program {
    /// Whether it speaks of a variable.
    #[must_use]
    pub fn names(&self, variable: &str) -> bool {
        let mut found = false;
        visit(&self.0, &mut |expr| {
            found |= matches!(expr, Expr::Name(name) if **name == *variable)
        });
        found
    }

    /// How deep loops over what variables hold are in each other. Lists that the expression itself writes do not count.
    #[must_use]
    pub fn loops(&self) -> usize {
        depth(&self.0)
    }
}

/// What stands directly below an expression.
fn below(expr: &Expr) -> Vec<&Expr> {
    match expr {
        Expr::Value(_) | Expr::Name(_) => Vec::new(),
        Expr::Member(of, members) => {
            let inner = members.iter().flat_map(|member| match member {
                Member::Field { .. } => Vec::new(),
                Member::Item { key, .. } => vec![key],
                Member::Call { args, .. } => args.iter().collect(),
                Member::Loop(each) => each.test.iter().chain(&each.item).collect(),
            });
            std::iter::once(&**of).chain(inner).collect()
        }
        Expr::Has { of, .. } | Expr::Unary(_, of) => vec![of],
        Expr::Call { args, .. } | Expr::Logic(_, args) | Expr::List(args) => args.iter().collect(),
        Expr::Chain(first, rest) => {
            std::iter::once(&**first).chain(rest.iter().map(|(.., expr)| expr)).collect()
        }
        Expr::Choice(choices, last) => choices.iter().flatten().chain([&**last]).collect(),
        Expr::Map(entries) => entries.iter().flat_map(|(key, value)| [key, value]).collect(),
        Expr::Bind { value, body, .. } => vec![value, body],
    }
}

fn visit<'e>(expr: &'e Expr, see: &mut impl FnMut(&'e Expr)) {
    see(expr);
    below(expr).into_iter().for_each(|expr| visit(expr, see));
}

fn depth(expr: &Expr) -> usize {
    let inner = below(expr).into_iter().map(depth).max().unwrap_or(0);
    let Expr::Member(of, members) = expr else { return inner };
    let written = matches!(&**of, Expr::List(_) | Expr::Map(_) | Expr::Value(_));
    let each = members.iter().filter_map(|member| match member {
        Member::Loop(each) if !written && !matches!(each.kind, Kind::Maybe(_)) => {
            Some(1 + each.test.iter().chain(&each.item).map(depth).max().unwrap_or(0))
        }
        _ => None,
    });
    each.max().unwrap_or(0).max(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(text: &str) -> Program {
        Program::compile(text, &["self", "oldSelf"]).unwrap()
    }

    #[test]
    fn loops_in_loops_are_counted() {
        for (text, wanted) in [
            ("self.a == 1", 0),
            ("self.all(x, x > 1) && self.all(y, y > 2)", 1),
            ("self.all(x, x.all(y, y > 1))", 2),
            ("self.all(x, ['a', 'b'].exists(y, x == y))", 1),
        ] {
            assert_eq!(program(text).loops(), wanted, "{text}");
        }
    }
}
