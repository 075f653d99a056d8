//! The Common Expression Language (CEL), as used by CRD validation rules, admission policies and
//! DRA device selectors.
//!
//! Implements <https://github.com/google/cel-spec> with the options and libraries of Kubernetes
//! 1.36 (`k8s.io/apiserver/pkg/cel/environment`). Where the specification and cel-go differ, this
//! crate follows cel-go, so that an expression gets the same result and cost on both.
//!
//! ```
//! use cel::{Env, Type, Val};
//!
//! let env = Env::default().with_variable("replicas", Type::Int);
//! let program = env.compile("replicas >= 2").unwrap();
//! assert_eq!(program.evaluate(&[("replicas", Val::Int(3))]).result, Ok(Val::Bool(true)));
//! ```
//!
//! An expression passes through these modules:
//!
//! | Module | Step |
//! |---|---|
//! | `lexer`, `parser` | Build the syntax tree and recognize macros |
//! | `checker` | Infers types and selects overloads from `library` |
//! | `estimator` | Computes the worst-case cost from the size limits in a [`schema`] |
//! | `optimizer` | Folds constants |
//! | `eval` | Evaluates the tree, and charges the actual `cost` to a `meter` |
//!
//! [`admission`] and [`device_selector`] declare the variables of those kinds of expression.

pub mod admission;
mod ast;
mod checker;
mod cost;
mod declarations;
pub mod device_selector;
mod error;
pub mod escaping;
mod estimator;
mod eval;
mod lexer;
mod library;
mod meter;
mod optimizer;
mod parser;
mod program;
pub mod re2;
pub mod schema;
mod type_system;
mod value;

pub use error::{CompileError, EvalError};
pub use estimator::SizeLimits;
pub use eval::{Activation, Evaluation};
pub use meter::{BudgetExceeded, CostBudget, PER_CALL_COST_LIMIT};
pub use program::{CheckedExpression, Env, Program};
pub use type_system::{ObjectType, Type};
pub use value::authorizer::{AuthorizeFn, Authorizer, AuthzCheck, AuthzDecision};
pub use value::{ListValue, MapValue, Val};

#[cfg(test)]
mod tests;
