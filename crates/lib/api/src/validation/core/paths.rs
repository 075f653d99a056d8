//! Validation of the file paths in a pod's spec.

use crate::validation::FieldPath;
use apimachinery::error::FieldErrors;

/// Validates a relative path without `..` components.
pub(crate) fn validate_descending_path(
    field_path: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) {
    if text.starts_with('/') {
        errs.invalid(field_path, text, "must be a relative path");
    }
    validate_no_backsteps(field_path, text, errs);
}

pub(crate) fn validate_no_backsteps(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    if text.split('/').any(|part| part == "..") {
        errs.invalid(field_path, text, "must not contain '..'");
    }
}
