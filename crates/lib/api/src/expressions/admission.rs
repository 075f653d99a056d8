//! Validates the expressions of admission policies, and the match conditions of admission webhooks.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/cel`.

use cel::Type;
use cel::admission::{PolicyScope, Role};

use super::InvalidExpression;

/// Checks a new expression, and returns its result type.
pub(crate) fn validate(
    scope: &PolicyScope,
    role: Role,
    source: &str,
) -> Result<Type, InvalidExpression> {
    let checked = scope.env(role).check(source)?;
    let actual = checked.result_type().clone();

    let allowed = role.result_types();
    if !allowed.is_empty() && !allowed.contains(&actual) {
        let names = allowed.iter().map(Type::qualified_name).collect::<Vec<_>>().join(" ");
        let expected = if allowed.len() > 1 { format!("one of [{names}]") } else { names };
        let mismatch = format!("{expected} but got {}", actual.qualified_name());
        return Err(InvalidExpression::ResultType(mismatch));
    }

    checked.into_program()?;
    Ok(actual)
}
