//! Validation of the CEL expressions in API objects, and the environment of CRD validation rules.
//!
//! Validation compiles new expressions strictly. Stored expressions are compiled with
//! [`cel::Env::compile_stored`], so that those migrated from Kubernetes keep working.

pub(crate) mod admission;
pub(crate) mod device_selector;
pub(crate) mod validation_rules;

use apimachinery::error::{FieldErrors, FieldReason};
use cel::{CompileError, Val};

/// Maximum size of the result of a `messageExpression`.
const MAX_MESSAGE_BYTES: usize = 5 << 10;

/// Why validation rejects an expression of a policy, a webhook or a device selector.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidExpression {
    #[error(transparent)]
    Compile(#[from] CompileError),
    /// Holds the expected and the actual type, in upstream's words.
    #[error("must evaluate to {0}")]
    ResultType(String),
    #[error("too complex, exceeds cost limit")]
    TooExpensive,
}

impl InvalidExpression {
    /// Adds the error for the expression `source` at `field`.
    pub(crate) fn report(
        &self,
        field: impl std::fmt::Display,
        source: &str,
        errs: &mut FieldErrors,
    ) {
        let detail = self.to_string();
        let reason = match self {
            Self::Compile(CompileError::Instantiation(_)) => FieldReason::Internal(detail),
            Self::TooExpensive => FieldReason::Forbidden(detail),
            _ => FieldReason::Invalid(source.into(), detail),
        };
        errs.push(field, reason);
    }
}

/// Returns the result of a `messageExpression` if it is usable: one line that is neither blank nor
/// longer than 5 KiB. Otherwise the static message applies.
pub fn usable_message(result: &Val) -> Option<String> {
    let Val::String(text) = result else { return None };
    let message = text.trim();

    let is_usable = (1..=MAX_MESSAGE_BYTES).contains(&message.len()) && !message.contains('\n');
    is_usable.then(|| message.to_owned())
}
