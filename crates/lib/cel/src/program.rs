//! The public interface for compiling and evaluating expressions.

use crate::ast::{Expr, ExprKind};
use crate::declarations::Declarations;
use crate::error::CompileError;
use crate::estimator::{self, SizeLimits};
use crate::eval::{self, Activation, Evaluation};
use crate::type_system::Type;
use crate::{checker, optimizer, parser};

/// The names that expressions may use. The default has the Kubernetes libraries and no variables.
#[derive(Clone, Debug, Default)]
pub struct Env(Declarations);

impl Env {
    /// Declares a variable, or changes its type. The name may contain dots.
    #[must_use]
    pub fn with_variable(mut self, name: &'static str, ty: Type) -> Self {
        self.0.variables.push((name, ty));
        self
    }

    /// Adds `Object`, `JSONPatch` and `jsonpatch.escapeKey`, which mutating policies have.
    #[must_use]
    pub fn with_patch_types(mut self) -> Self {
        self.0.has_patch_types = true;
        self
    }

    /// Adds `cel.bind`, which device selectors have.
    #[must_use]
    pub fn with_bind_macro(mut self) -> Self {
        self.0.has_bind_macro = true;
        self
    }

    /// Parses and type-checks an expression.
    ///
    /// # Errors
    ///
    /// Returns [`CompileError::Invalid`] for syntax and type errors.
    pub fn check(&self, source: &str) -> Result<CheckedExpression, CompileError> {
        let mut expr = self.parse(source)?;
        let diagnostics = checker::check(&mut expr, &self.0);

        if !diagnostics.is_empty() {
            return Err(CompileError::from_diagnostics(source, diagnostics));
        }
        Ok(CheckedExpression(expr))
    }

    /// Parses and type-checks an expression, and prepares it for evaluation.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::check`] and [`CheckedExpression::into_program`] do.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        self.check(source)?.into_program()
    }

    /// Compiles an expression of a stored object.
    ///
    /// An object that was migrated from Kubernetes may have an expression that this type checker
    /// rejects. It must keep working, so here a type error only fails the evaluations that it
    /// affects. For a valid expression, the result is that of [`Self::compile`].
    ///
    /// # Errors
    ///
    /// Fails on a syntax error.
    pub fn compile_stored(&self, source: &str) -> Result<Program, CompileError> {
        let mut expr = self.parse(source)?;

        let _type_errors = checker::check(&mut expr, &self.0);
        let _invalid_constant = optimizer::optimize(&mut expr);
        Ok(Program(expr))
    }

    fn parse(&self, source: &str) -> Result<Expr, CompileError> {
        parser::parse(source, &self.0)
            .map_err(|diagnostics| CompileError::from_diagnostics(source, diagnostics))
    }
}

/// An expression without type errors.
#[derive(Debug)]
pub struct CheckedExpression(Expr);

impl CheckedExpression {
    /// Returns the type of the expression's value.
    pub fn result_type(&self) -> &Type {
        &self.0.ty
    }

    /// Returns the worst-case cost of one evaluation. It saturates if a size has no limit.
    pub fn estimate_cost(&self, limits: SizeLimits<'_>) -> u64 {
        estimator::estimate(&self.0, limits)
    }

    /// Prepares the expression for evaluation.
    ///
    /// # Errors
    ///
    /// Returns [`CompileError::Instantiation`] for an invalid constant or regular expression.
    pub fn into_program(mut self) -> Result<Program, CompileError> {
        optimizer::optimize(&mut self.0).map_err(CompileError::Instantiation)?;
        Ok(Program(self.0))
    }
}

/// A compiled expression. Compile once, and evaluate many times.
#[derive(Debug)]
pub struct Program(Expr);

impl Program {
    /// Evaluates the expression, up to a cost of [`crate::PER_CALL_COST_LIMIT`].
    pub fn evaluate(&self, activation: &dyn Activation) -> Evaluation {
        eval::evaluate(&self.0, activation)
    }

    /// Returns the type of the expression's value.
    pub fn result_type(&self) -> &Type {
        &self.0.ty
    }

    /// Returns whether the expression uses `variable`.
    pub fn references_variable(&self, variable: &str) -> bool {
        self.0.descendants().any(|expr| expr.is_ident(variable))
    }

    /// Returns whether the expression contains `variable.name`, `variable.?name` or
    /// `has(variable.name)`.
    pub fn selects_field(&self, variable: &str, name: &str) -> bool {
        self.0.descendants().any(|expr| match &expr.kind {
            ExprKind::Select { operand, field, .. } => {
                operand.is_ident(variable) && **field == *name
            }
            _ => false,
        })
    }
}
