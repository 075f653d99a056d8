//! Validation of the CEL expressions in admission policies and webhook configurations.

use crate::validation::FieldPath;
use apimachinery::error::FieldErrors;
use cel::admission::{PolicyScope, Role};

/// Validates a CEL expression. Returns its result type if it is valid.
pub(super) fn validate_expression(
    field_path: FieldPath<'_>,
    source: &str,
    role: Role,
    scope: &PolicyScope,
    errs: &mut FieldErrors,
) -> Option<cel::Type> {
    if source.trim().is_empty() {
        let detail = match role {
            Role::Validation | Role::Variable => "expression is not specified",
            Role::AuditAnnotation => "valueExpression is not specified",
            _ => "",
        };
        errs.required(field_path, detail);
        return None;
    }

    let result = crate::expressions::admission::validate(scope, role, source);
    result.inspect_err(|error| error.report(field_path, source, errs)).ok()
}
