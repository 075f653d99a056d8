//! OpenAPI validation of strings and numbers in custom resources.
//!
//! Upstream: `k8s.io/kube-openapi/pkg/validation/validate`.

use std::cmp::Ordering;

use crate::apiextensions::schema::{enforced_format, type_name};
use apimachinery::codec::format_go_value;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::strfmt;
use apimachinery::value::Value;

/// The largest integer that every JSON parser represents exactly, 2^53 - 1.
const MAX_JSON_INTEGER: f64 = 9_007_199_254_740_991.0;

/// The relative rounding error up to which a float counts as an integer.
const INTEGER_TOLERANCE: f64 = 1e-9;

/// Validates length, pattern and format. Only the first length or pattern error is reported.
pub(super) fn validate_string(path: &str, schema: &Value, text: &str, errs: &mut FieldErrors) {
    let length = i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
    if let Some(max) = schema["maxLength"].as_int()
        && length > max
    {
        errs.too_long(path, usize::try_from(max).unwrap_or(0));
    } else if let Some(min) = schema["minLength"].as_int()
        && length < min
    {
        errs.invalid(path, text, format!("{path} in body should be at least {min} chars long"));
    } else if let Some(pattern) = schema["pattern"].as_str() {
        let message = || format!("{path} in body should match '{pattern}'");
        match cel::re2::compile(pattern) {
            Ok(compiled) if compiled.is_match(text) => {}
            Ok(_) => errs.invalid(path, text, message()),
            Err(error) => {
                errs.invalid(path, text, format!("{}, but pattern is invalid: {error}", message()))
            }
        }
    }

    if let Some(format) = enforced_format(schema)
        && strfmt::validate(format, text) == Some(false)
    {
        let detail = format!("{path} in body must be of type {format}: {text:?}");
        errs.push(path, FieldReason::TypeInvalid(text.into(), detail));
    }
}

/// Returns whether a float is acceptable where the schema asks for an integer.
pub(super) fn is_integral(number: f64) -> bool {
    let nearest = number.round();
    number.abs() <= MAX_JSON_INTEGER
        && (number - nearest).abs() <= INTEGER_TOLERANCE * nearest.abs()
}

/// Validates the range of the number's format, `multipleOf`, `minimum` and `maximum`.
pub(super) fn validate_number(path: &str, schema: &Value, value: &Value, errs: &mut FieldErrors) {
    check_range(path, schema, "Checked", value, errs);

    // A constraint must fit the format too. If it does, an integer is compared with the
    // constraint's integer part.
    let constraint = |keyword: &str, label: &str, errs: &mut FieldErrors| {
        let number = schema[keyword].as_float()?;
        let is_in_range = check_range(path, schema, label, &Value::Float(number), errs);
        Some(match value {
            Value::Int(_) if is_in_range => Value::Int(number as i64),
            _ => Value::Float(number),
        })
    };

    if let Some(factor) = constraint("multipleOf", "MultipleOf", errs) {
        validate_multiple(path, value, factor, errs);
    }

    for (keyword, label, exclusive_keyword, expected) in [
        ("minimum", "Minimum boundary", "exclusiveMinimum", Ordering::Greater),
        ("maximum", "Maximum boundary", "exclusiveMaximum", Ordering::Less),
    ] {
        let Some(bound) = constraint(keyword, label, errs) else { continue };
        let is_exclusive = schema[exclusive_keyword].as_bool() == Some(true);
        let order = match (value, &bound) {
            (Value::Int(value), Value::Int(bound)) => value.partial_cmp(bound),
            _ => value.as_float().partial_cmp(&bound.as_float()),
        };
        if order == Some(expected) || (order == Some(Ordering::Equal) && !is_exclusive) {
            continue;
        }

        let relation = if expected.is_gt() { "greater" } else { "less" };
        let or_equal = if is_exclusive { "" } else { " or equal to" };
        let bound = format_go_value(&bound);
        let detail = format!("{path} in body should be {relation} than{or_equal} {bound}");
        errs.invalid(path, value.clone(), detail);
    }
}

/// Returns whether a number fits the schema's type and format, and reports an error if not.
fn check_range(
    path: &str,
    schema: &Value,
    label: &str,
    number: &Value,
    errs: &mut FieldErrors,
) -> bool {
    let integer = match number {
        Value::Float(float) => float.to_string().parse::<i64>().ok(),
        other => other.as_int(),
    };

    let type_name = type_name(schema);
    let format = enforced_format(schema);
    let fits = match (type_name, format) {
        ("integer", Some("int32")) => integer.is_some_and(|n| i32::try_from(n).is_ok()),
        ("integer", _) => integer.is_some(),
        ("number", Some("float")) => number.as_float().is_some_and(|n| (n as f32).is_finite()),
        _ => true,
    };

    if !fits {
        let format = format.map_or("(default format)".into(), |name| format!("with format {name}"));
        errs.invalid(
            "",
            "",
            format!("{label} value must be of type {type_name} {format} in {path}"),
        );
    }
    fits
}

fn validate_multiple(path: &str, value: &Value, factor: Value, errs: &mut FieldErrors) {
    let factor_text = format_go_value(&factor);
    let Some(divisor) = factor.as_float().filter(|divisor| *divisor > 0.0) else {
        let detail =
            format!("factor MultipleOf declared for {path} must be positive: {factor_text}");
        return errs.invalid(path, factor, detail);
    };

    let is_multiple = match (value, factor) {
        (Value::Int(value), Value::Int(factor)) => value % factor == 0,
        _ => value.as_float().is_some_and(|number| is_integral(number / divisor)),
    };
    if !is_multiple {
        let detail = format!("{path} in body should be a multiple of {factor_text}");
        errs.invalid(path, value.clone(), detail);
    }
}
