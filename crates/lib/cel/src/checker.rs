//! The type checker. It resolves names, infers the type of each subexpression and selects the
//! overloads of each call.
//!
//! Upstream: `github.com/google/cel-go/checker`.

mod inference;
mod literals;

use std::sync::Arc;

use crate::ast::{
    Access, Bind, BindKind, Call, Comprehension, ComprehensionKind, Element, Entry, Expr, ExprKind,
    with_stack,
};
use crate::declarations::Declarations;
use crate::error::Diagnostic;
use crate::library::{self, A, B, Overload};
use crate::type_system::Type;
use crate::value::Val;
use inference::Inference;

/// Annotates `expr` and returns its type errors. The tree can be evaluated even if there are
/// errors: calls then select their overload from the actual arguments.
pub(crate) fn check(expr: &mut Expr, declarations: &Declarations) -> Vec<Diagnostic> {
    let mut checker = Checker {
        declarations,
        inference: Inference::default(),
        locals: Vec::new(),
        diagnostics: Vec::new(),
    };

    checker.check(expr);
    checker.finalize(expr);

    if checker.inference.is_exhausted() {
        return vec![Diagnostic::without_position("expression is too complex to type-check")];
    }
    if checker.diagnostics.is_empty() { literals::validate(expr) } else { checker.diagnostics }
}

/// A variable that a macro binds.
struct Local {
    name: Arc<str>,
    ty: Type,
}

struct Checker<'a> {
    declarations: &'a Declarations,
    inference: Inference,
    locals: Vec<Local>,
    diagnostics: Vec<Diagnostic>,
}

impl Checker<'_> {
    fn check(&mut self, expr: &mut Expr) -> Type {
        let ty = with_stack(|| self.resolve_name(expr).unwrap_or_else(|| self.infer(expr)));
        expr.ty = self.inference.resolve(&ty);
        expr.ty.clone()
    }

    /// Removes inference variables from the types in the tree.
    fn finalize(&mut self, expr: &mut Expr) {
        expr.ty = self.inference.finalize(&expr.ty);
        with_stack(|| expr.children_mut().into_iter().for_each(|child| self.finalize(child)));
    }

    /// Resolves `expr` if it is the name, possibly with dots, of a variable or a type.
    fn resolve_name(&mut self, expr: &mut Expr) -> Option<Type> {
        let name = expr.qualified_name()?;

        if let Some(position) = self.locals.iter().rposition(|local| *local.name == name) {
            expr.kind = ExprKind::Local(position);
            return Some(self.locals[position].ty.clone());
        }
        if let Some(ty) = self.declarations.variable(&name) {
            expr.kind = ExprKind::Ident(name.into());
            return Some(ty.clone());
        }

        let ty = self.declarations.named_type(&name)?;
        expr.kind = ExprKind::TypeName(name.into());
        Some(Type::Meta(ty.into()))
    }

    fn infer(&mut self, expr: &mut Expr) -> Type {
        let offset = expr.offset;
        match &mut expr.kind {
            ExprKind::Literal(value) => {
                self.declarations.named_type(value.type_name()).unwrap_or(Type::Dyn)
            }
            ExprKind::Ident(name) => self.undeclared(offset, name),
            ExprKind::Local(_) | ExprKind::TypeName(_) => expr.ty.clone(),
            ExprKind::Select { operand, field, access } => {
                self.check_select(offset, operand, field, *access)
            }
            ExprKind::Index { operand, key, access } => {
                self.check_index(offset, operand, key, *access)
            }
            ExprKind::Call(call) => self.check_call(offset, call),
            ExprKind::Logical(_, operands) => {
                operands.iter_mut().for_each(|operand| self.check_bool(operand));
                Type::Bool
            }
            ExprKind::Conditional(parts) => {
                let types = parts.each_mut().map(|part| self.check(part));
                self.conditional_type(offset, &types)
            }
            ExprKind::List(items) => {
                let types = items.iter_mut().map(|item| self.check_element(item)).collect();
                Type::list(self.common_type(types))
            }
            ExprKind::Map(entries) => {
                let keys = entries.iter_mut().map(|e| self.check(&mut e.key)).collect();
                let values = entries.iter_mut().map(|e| self.check_element(&mut e.value)).collect();
                Type::map(self.common_type(keys), self.common_type(values))
            }
            ExprKind::Object { type_name, fields } => self.check_object(offset, type_name, fields),
            ExprKind::Comprehension(comprehension) => {
                self.check_comprehension(offset, comprehension)
            }
            ExprKind::Bind(bind) => self.check_bind(offset, bind),
        }
    }

    fn check_bool(&mut self, expr: &mut Expr) {
        let ty = self.check(expr);
        if !self.inference.matches(&ty, &Type::Bool) {
            self.diagnostics.push(type_mismatch(expr.offset, &Type::Bool, &ty));
        }
    }

    fn check_select(
        &mut self,
        offset: usize,
        operand: &mut Expr,
        field: &str,
        access: Access,
    ) -> Type {
        let operand_type = self.check(operand);
        let container = match &operand_type {
            Type::Optional(inner) => inner,
            other => other,
        };

        let field_type = self.field_type(offset, container, field);
        match access {
            Access::Presence => Type::Bool,
            Access::Required if !matches!(operand_type, Type::Optional(_)) => field_type,
            _ => Type::optional(field_type),
        }
    }

    fn field_type(&mut self, offset: usize, container: &Type, field: &str) -> Type {
        match container {
            Type::Map(_, value) => Type::clone(value),
            Type::Object(object) => object
                .field(field)
                .unwrap_or_else(|| self.error(offset, format!("undefined field '{field}'"))),
            Type::Dyn | Type::Any | Type::Error | Type::Variable(_) => {
                self.inference.matches(&Type::Dyn, container);
                Type::Dyn
            }
            Type::Opaque(name) if name.starts_with("kubernetes.") => {
                self.error(offset, format!("unexpected failed resolution of '{name}'"))
            }
            _ => {
                self.error(offset, format!("type '{container}' does not support field selection"));
                Type::Dyn
            }
        }
    }

    fn check_index(
        &mut self,
        offset: usize,
        operand: &mut Expr,
        key: &mut Expr,
        access: Access,
    ) -> Type {
        let args = [self.check(operand), self.check(key)];
        let is_optional = access == Access::Optional || matches!(args[0], Type::Optional(_));
        let container = match &args[0] {
            Type::Optional(inner) => inner,
            other => other,
        };

        let item = match container {
            Type::List(item) => {
                self.inference.matches(&args[1], &Type::Int).then(|| Type::clone(item))
            }
            Type::Map(key, value) => {
                self.inference.matches(&args[1], key).then(|| Type::clone(value))
            }
            // Several overloads match, so not even the optional wrapper is known.
            Type::Dyn | Type::Any | Type::Error | Type::Variable(_) => return Type::Dyn,
            _ => None,
        };

        match item {
            Some(item) if is_optional => Type::optional(item),
            Some(item) => item,
            None => {
                let function = if access == Access::Optional { "_[?_]" } else { "_[_]" };
                self.no_overload(offset, function, None, &args)
            }
        }
    }

    fn check_call(&mut self, offset: usize, call: &mut Call) -> Type {
        // `sets.contains(a, b)` is parsed as a member call on `sets`.
        if call.is_member
            && let Some(namespace) = call.args[0].qualified_name()
        {
            let qualified_name = format!("{namespace}.{}", call.function);
            if !self.overloads(&qualified_name).is_empty() {
                call.function = qualified_name;
                call.is_member = false;
                call.args.remove(0);
            }
        }

        let args: Vec<Type> = call.args.iter_mut().map(|arg| self.check(arg)).collect();
        let candidates = self.overloads(&call.function);
        if candidates.is_empty() {
            return self.undeclared(offset, &call.function);
        }

        // Dynamic arguments can match several overloads, whose result types may differ.
        let mut result = None;
        for overload in candidates.iter().filter(|overload| overload.is_member == call.is_member) {
            if let Some(ty) = self.inference.apply(&overload.params, &overload.result, &args) {
                call.overloads.push(overload);
                let is_unanimous = result.as_ref().is_none_or(|earlier| *earlier == ty);
                result = Some(if is_unanimous { ty } else { Type::Dyn });
            }
        }

        result.unwrap_or_else(|| {
            let (receiver, args) = args.split_at(usize::from(call.is_member));
            self.no_overload(offset, &call.function, receiver.first(), args)
        })
    }

    fn overloads(&self, function: &str) -> &'static [Overload] {
        if function.starts_with("jsonpatch.") && !self.declarations.has_patch_types {
            return &[];
        }
        library::overloads(function)
    }

    fn conditional_type(&mut self, offset: usize, parts: &[Type; 3]) -> Type {
        let result = self.inference.apply(&[Type::Bool, A, A], &A, parts);
        result.unwrap_or_else(|| self.no_overload(offset, "_?_:_", None, parts))
    }

    /// Returns the type that an element contributes to its list, map or object.
    fn check_element(&mut self, element: &mut Element) -> Type {
        match self.check(&mut element.expr) {
            ty if !element.is_optional || ty.is_dynamic() => ty,
            Type::Optional(inner) => Type::clone(&inner),
            ty => {
                let expected = Type::optional(ty.clone());
                self.diagnostics.push(type_mismatch(element.expr.offset, &expected, &ty));
                ty
            }
        }
    }

    fn common_type(&mut self, types: Vec<Type>) -> Type {
        let common = types.into_iter().reduce(|a, b| self.inference.join(a, b));
        common.unwrap_or_else(|| self.inference.new_variable())
    }

    fn check_object(&mut self, offset: usize, type_name: &str, fields: &mut [Entry]) -> Type {
        let object = match self.declarations.named_type(type_name) {
            Some(object @ Type::Object(_)) => object,
            Some(_) => return self.error(offset, format!("'{type_name}' is not a message type")),
            None => return self.undeclared(offset, type_name),
        };

        for Entry { key, value } in fields {
            let name = key.as_literal().map(Val::describe).unwrap_or_default();
            let provided = self.check_element(value);
            let expected = self.field_type(key.offset, &object, &name);

            if !self.inference.matches(&expected, &provided) {
                let message = format!(
                    "expected type of field '{name}' is '{expected}' but provided type is '{provided}'"
                );
                self.error(key.offset, message);
            }
        }
        object
    }

    fn check_comprehension(&mut self, offset: usize, comprehension: &mut Comprehension) -> Type {
        let Comprehension { kind, range, variables, filter, body } = comprehension;
        let variable_types = self.check_range(range, variables.len());
        let key_type = variable_types[0].clone();

        let outer_scope = self.locals.len();
        let locals = variables.iter().cloned().zip(variable_types);
        self.locals.extend(locals.map(|(name, ty)| Local { name, ty }));

        let predicate = filter.as_mut().map(|filter| self.check(filter));

        // Errors name the operators of cel-go's expansion of each macro.
        let result = match kind {
            ComprehensionKind::All | ComprehensionKind::Exists => {
                self.check_bool(body);
                Type::Bool
            }
            ComprehensionKind::ExistsOne => {
                let predicate = self.check(body);
                self.conditional_type(offset, &[predicate, Type::Int, Type::Int]);
                Type::Bool
            }
            ComprehensionKind::TransformList => Type::list(self.check(body)),
            ComprehensionKind::TransformMap => Type::map(key_type, self.check(body)),
            ComprehensionKind::TransformMapEntry => {
                let args = [Type::map(Type::Dyn, Type::Dyn), self.check(body)];
                let result = self.inference.apply(&[Type::map(A, B)], &Type::map(A, B), &args[1..]);
                result.unwrap_or_else(|| self.no_overload(offset, "cel.@mapInsert", None, &args))
            }
        };

        if let Some(predicate) = predicate {
            self.conditional_type(offset, &[predicate, result.clone(), result.clone()]);
        }

        self.locals.truncate(outer_scope);
        result
    }

    /// Returns the types of the first and the second variable of a comprehension over `range`.
    fn check_range(&mut self, range: &mut Expr, variable_count: usize) -> [Type; 2] {
        match &self.check(range) {
            Type::List(item) if variable_count == 1 => [Type::clone(item), Type::Dyn],
            Type::List(item) => [Type::Int, Type::clone(item)],
            Type::Map(key, value) => [Type::clone(key), Type::clone(value)],
            unknown @ (Type::Dyn | Type::Error | Type::Variable(_)) => {
                self.inference.matches(&Type::Dyn, unknown);
                [Type::Dyn, Type::Dyn]
            }
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be \
                     list, map, or dynamic)"
                );
                [self.error(range.offset, message), Type::Error]
            }
        }
    }

    fn check_bind(&mut self, offset: usize, bind: &mut Bind) -> Type {
        let mut ty = self.check(&mut bind.value);
        if bind.kind != BindKind::Value {
            let inner = self.inference.apply(&[Type::optional(A)], &A, std::slice::from_ref(&ty));
            ty = inner.unwrap_or_else(|| {
                self.no_overload(offset, "hasValue", Some(&ty), &[]);
                self.no_overload(offset, "value", Some(&ty), &[])
            });
        }

        self.locals.push(Local { name: bind.variable.clone(), ty });
        let body = self.check(&mut bind.body);
        self.locals.pop();

        match bind.kind {
            BindKind::Value => body,
            BindKind::OptMap => Type::optional(body),
            BindKind::OptFlatMap => {
                let none = Type::optional(self.inference.new_variable());
                self.conditional_type(offset, &[Type::Bool, body, none])
            }
        }
    }

    /// Records an error, and returns the type of an invalid expression.
    fn error(&mut self, offset: usize, message: String) -> Type {
        self.diagnostics.push(Diagnostic::at(offset, message));
        Type::Error
    }

    fn undeclared(&mut self, offset: usize, name: &str) -> Type {
        self.error(offset, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn no_overload(
        &mut self,
        offset: usize,
        function: &str,
        receiver: Option<&Type>,
        args: &[Type],
    ) -> Type {
        let mut name_of = |ty: &Type| self.inference.finalize(ty).to_string();
        let receiver = receiver.map(|ty| name_of(ty) + ".").unwrap_or_default();
        let args = args.iter().map(name_of).collect::<Vec<_>>().join(", ");

        let message =
            format!("found no matching overload for '{function}' applied to '{receiver}({args})'");
        self.error(offset, message)
    }
}

fn type_mismatch(offset: usize, expected: &Type, actual: &Type) -> Diagnostic {
    Diagnostic::at(offset, format!("expected type '{expected}' but found '{actual}'"))
}
