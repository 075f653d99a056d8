//! Validation of a CronJob's time zone. `component_helpers::cron` parses its schedule.

use crate::validation::FieldPath;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use component_helpers::cron::is_known_zone;

/// Validates an IANA time zone name.
pub(crate) fn validate_time_zone(path: FieldPath<'_>, zone: &Value, errs: &mut FieldErrors) {
    let Some(text) = zone.as_str() else { return };
    let is_valid_component = |is_valid_component: &str| {
        let is_allowed_char =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '+');
        (1..=14).contains(&is_valid_component.len())
            && is_valid_component.chars().all(is_allowed_char)
            && !matches!(is_valid_component, "." | "..")
            && !is_valid_component.starts_with('-')
    };

    let is_local = text.eq_ignore_ascii_case("local");
    if text.is_empty() {
        errs.invalid(path, "", "timeZone must be nil or non-empty string");
        return;
    }

    if is_local {
        let detail =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        errs.invalid(path, text, detail);
    }

    if !text.split('/').all(is_valid_component) || (text != "Local" && !is_known_zone(text)) {
        errs.invalid(path, text, format!("unknown time zone {text}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zone_must_be_explicit_iana_name() {
        for (name, error_count) in [("Europe/Berlin", 0), ("", 1), ("local", 2), ("a//b", 1)] {
            let mut errs = FieldErrors::new();
            validate_time_zone(format_args!("z"), &Value::from(name), &mut errs);
            assert_eq!(errs.len(), error_count, "{name}");
        }
    }
}
