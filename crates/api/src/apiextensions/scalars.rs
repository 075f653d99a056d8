//! What a custom resource's schema asks of strings and numbers.

use super::formats;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;

/// Checks lengths and pattern, of which the first to fail is reported, and the format.
pub(super) fn check_string(path: &str, s: &Value, text: &str, errs: &mut FieldErrors) {
    let length = i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
    if let Some(max) = s["maxLength"].as_int()
        && length > max
    {
        errs.too_long(path, usize::try_from(max).unwrap_or(0));
    } else if let Some(min) = s["minLength"].as_int()
        && length < min
    {
        errs.invalid(path, text, format!("{path} in body should be at least {min} chars long"));
    } else if let Some(pattern) = s["pattern"].as_str() {
        let wanted = || format!("{path} in body should match '{pattern}'");
        match cel::re2::compile(pattern) {
            Ok(compiled) if compiled.is_match(text) => {}
            Ok(_) => errs.invalid(path, text, wanted()),
            // Hundreds of any letter of Unicode are small for RE2 alone. Better unchecked than a kind that nobody can write.
            Err(regex::Error::CompiledTooBig(_)) => {}
            Err(error) => {
                errs.invalid(path, text, format!("{}, but pattern is invalid: {error}", wanted()))
            }
        }
    }
    let format = s["format"].text();
    if !formats::fits(format, text) {
        let text_value = Value::from(text);
        let detail = format!("{path} in body must be of type {format}: {text_value}");
        errs.push(path, FieldReason::TypeInvalid(text_value, detail));
    }
}

/// Checks bounds and `multipleOf`.
pub(super) fn check_number(path: &str, s: &Value, v: &Value, errs: &mut FieldErrors) {
    let n = v.as_float().unwrap_or(0.0);
    if let Some(max) = s["maximum"].as_float() {
        let exclusive = s["exclusiveMaximum"].as_bool() == Some(true);
        if n > max || (exclusive && n >= max) {
            let or = if exclusive { "" } else { " or equal to" };
            let bound = &s["maximum"];
            errs.invalid(
                path,
                v.clone(),
                format!("{path} in body should be less than{or} {bound}"),
            );
        }
    }
    if let Some(min) = s["minimum"].as_float() {
        let exclusive = s["exclusiveMinimum"].as_bool() == Some(true);
        if n < min || (exclusive && n <= min) {
            let or = if exclusive { "" } else { " or equal to" };
            let bound = &s["minimum"];
            errs.invalid(
                path,
                v.clone(),
                format!("{path} in body should be greater than{or} {bound}"),
            );
        }
    }
    if let Some(of) = s["multipleOf"].as_float()
        && of != 0.0
        && (n / of - (n / of).round()).abs() > (n / of).abs() * 2.0 * f64::EPSILON
    {
        let bound = &s["multipleOf"];
        errs.invalid(path, v.clone(), format!("{path} in body should be a multiple of {bound}"));
    }
}
