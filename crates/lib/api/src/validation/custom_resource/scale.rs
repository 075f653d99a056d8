//! Validates the fields of a custom resource that back its `scale` subresource.
//!
//! Upstream: `ValidateScaleSpec` and `ValidateScaleStatus` in
//! `k8s.io/apiextensions-apiserver/pkg/registry/customresource`.

use super::ValueAndOld;
use crate::go_format::dynamic_type_name;
use crate::resource::ScalePaths;
use apimachinery::codec::format_go_value;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

/// Checks that changed replica counts are non-negative int32 values, and that a changed label
/// selector is a string.
pub(super) fn validate_scale_fields(
    paths: &ScalePaths,
    (object, old): ValueAndOld<'_>,
    errs: &mut FieldErrors,
) {
    let changed_value = |path: &str| {
        let names: Vec<&str> = path.strip_prefix('.')?.split('.').collect();
        object.at(&names).filter(|value| old.and_then(|old| old.at(&names)) != Some(value))
    };

    for path in [&paths.spec_replicas, &paths.status_replicas] {
        match changed_value(path) {
            Some(&Value::Int(count)) if count < 0 => {
                errs.invalid(path, count, "should be a non-negative integer");
            }
            Some(&Value::Int(count)) if count > i64::from(i32::MAX) => {
                errs.invalid(path, count, format!("should be less than or equal to {}", i32::MAX));
            }
            None | Some(Value::Int(_)) => {}
            Some(other) => errs.invalid(path, 0_i64, accessor_error(path, other, "int64")),
        }
    }

    let path = &paths.selector;
    if let Some(selector) = changed_value(path).filter(|selector| selector.as_str().is_none()) {
        errs.invalid(path, "", accessor_error(path, selector, "string"));
    }
}

fn accessor_error(path: &str, value: &Value, expected_type: &str) -> String {
    let text = format_go_value(value);
    let actual_type = dynamic_type_name(value);
    format!("{path} accessor error: {text} is of the type {actual_type}, expected {expected_type}")
}
