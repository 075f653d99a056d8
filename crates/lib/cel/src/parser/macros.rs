//! Recognizes the calls that are macros, such as `has(a.b)` and `list.all(x, x > 0)`.

use std::sync::Arc;

use super::Parsed;
use crate::ast::{Access, Bind, BindKind, Call, Comprehension, ComprehensionKind, Expr, ExprKind};
use crate::declarations::Declarations;
use crate::error::Diagnostic;

/// cel-go reserves this name for the accumulator of a comprehension.
const ACCUMULATOR_NAME: &str = "__result__";

/// Returns the expansion of `call` if it is a macro, or else the call itself.
pub(super) fn expand(call: Call, offset: usize, declarations: &Declarations) -> Parsed {
    use ComprehensionKind::{
        All, Exists, ExistsOne, TransformList, TransformMap, TransformMapEntry,
    };

    let arity = call.args.len() - usize::from(call.is_member);
    let is_bind_namespace =
        declarations.has_bind_macro && call.args.first().is_some_and(|arg| arg.is_ident("cel"));

    let mut site = MacroCall { name: &call.function, args: call.args.into_iter(), offset };
    let kind = match (site.name, call.is_member, arity) {
        ("has", false, 1) => site.presence_test(),
        ("all", true, 2 | 3) => site.comprehension(All, arity - 1),
        ("exists", true, 2 | 3) => site.comprehension(Exists, arity - 1),
        ("exists_one", true, 2 | 3) | ("existsOne", true, 3) => {
            site.comprehension(ExistsOne, arity - 1)
        }
        ("map", true, 2 | 3) | ("filter", true, 2) => site.comprehension(TransformList, 1),
        ("transformList", true, 3 | 4) => site.comprehension(TransformList, 2),
        ("transformMap", true, 3 | 4) => site.comprehension(TransformMap, 2),
        ("transformMapEntry", true, 3 | 4) => site.comprehension(TransformMapEntry, 2),
        ("sortBy", true, 2) => site.sort_by(),
        ("optMap", true, 2) => site.bind(BindKind::OptMap),
        ("optFlatMap", true, 2) => site.bind(BindKind::OptFlatMap),
        ("bind", true, 3) if is_bind_namespace => site.bind(BindKind::Value),
        _ => return Ok(Call { args: site.args.collect(), ..call }.at(offset)),
    };
    Ok(Expr::new(offset, kind?))
}

/// A call of a macro. Each expansion consumes the arguments in order, starting with the receiver.
struct MacroCall<'a> {
    name: &'a str,
    args: std::vec::IntoIter<Expr>,
    offset: usize,
}

impl MacroCall<'_> {
    fn argument(&mut self) -> Parsed {
        self.args.next().ok_or_else(|| Diagnostic::at(self.offset, "missing macro argument"))
    }

    /// Consumes an argument that names a new variable, which must differ from the `earlier` ones.
    fn variable(&mut self, earlier: &[Arc<str>]) -> Parsed<Arc<str>> {
        let argument = self.argument()?;
        let problem = match (argument.kind, self.name) {
            (ExprKind::Ident(name), _) if earlier.contains(&name) => {
                format!("duplicate variable name: {name}")
            }
            (ExprKind::Ident(name), _) if &*name == ACCUMULATOR_NAME => {
                "iteration variable overwrites accumulator variable".to_owned()
            }
            (ExprKind::Ident(name), _) => return Ok(name),
            (_, "map" | "filter" | "sortBy") => "argument is not an identifier".to_owned(),
            (_, "bind") => "cel.bind() variable names must be simple identifiers".to_owned(),
            (_, "optMap" | "optFlatMap") => {
                format!("{}() variable name must be a simple identifier", self.name)
            }
            _ => "argument must be a simple name".to_owned(),
        };
        Err(Diagnostic::at(argument.offset, problem))
    }

    fn reference_to(&self, variable: &Arc<str>) -> Expr {
        Expr::new(self.offset, ExprKind::Ident(variable.clone()))
    }

    fn presence_test(&mut self) -> Parsed<ExprKind> {
        let argument = self.argument()?;
        match argument.kind {
            ExprKind::Select { operand, field, access: Access::Required } => {
                Ok(ExprKind::Select { operand, field, access: Access::Presence })
            }
            _ => Err(Diagnostic::at(argument.offset, "invalid argument to has() macro")),
        }
    }

    fn comprehension(
        &mut self,
        kind: ComprehensionKind,
        variable_count: usize,
    ) -> Parsed<ExprKind> {
        let range = self.argument()?;
        self.comprehension_over(range, kind, variable_count)
    }

    fn comprehension_over(
        &mut self,
        range: Expr,
        kind: ComprehensionKind,
        variable_count: usize,
    ) -> Parsed<ExprKind> {
        let mut variables = Vec::new();
        for _ in 0..variable_count {
            variables.push(self.variable(&variables)?);
        }

        // `filter(x, p)` means `map(x, p, x)`.
        let has_filter = self.args.len() == 2 || self.name == "filter";
        let filter = if has_filter { self.args.next() } else { None };
        let body = self.args.next().unwrap_or_else(|| self.reference_to(&variables[0]));
        Ok(ExprKind::Comprehension(Comprehension { kind, range, variables, filter, body }.into()))
    }

    /// Expands `list.sortBy(x, key)` into a call that sorts the list by `list.map(x, key)`.
    fn sort_by(&mut self) -> Parsed<ExprKind> {
        let value = self.argument()?;
        if matches!(value.kind, ExprKind::Literal(_) | ExprKind::Map(_) | ExprKind::Object { .. }) {
            let message = "sortBy can only be applied to a list, identifier, comprehension, call \
                           or select expression";
            return Err(Diagnostic::at(value.offset, message));
        }

        let variable = Arc::from("@unsorted");
        let range = self.reference_to(&variable);
        let keys = self.comprehension_over(range, ComprehensionKind::TransformList, 1)?;

        let args = vec![self.reference_to(&variable), Expr::new(self.offset, keys)];
        let body = Call::member("@sortByAssociatedKeys", args).at(self.offset);
        Ok(ExprKind::Bind(Bind { kind: BindKind::Value, variable, value, body }.into()))
    }

    fn bind(&mut self, kind: BindKind) -> Parsed<ExprKind> {
        let receiver = self.argument()?;
        let variable = self.variable(&[])?;
        let value = if kind == BindKind::Value { self.argument()? } else { receiver };
        Ok(ExprKind::Bind(Bind { kind, variable, value, body: self.argument()? }.into()))
    }
}
