//! Validation of PriorityClasses.
//!
//! Upstream: `pkg/apis/scheduling/validation`.

use crate::validation::validate_immutable;
use crate::validation::validate_optional_enum;
use apimachinery::error::FieldErrors;
use apimachinery::meta;
use apimachinery::value::Value;

/// The built-in system PriorityClasses and their values.
const SYSTEM_PRIORITY_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// Validates a PriorityClass.
pub fn validate_priority_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        if new["value"] != old["value"] {
            errs.forbidden("value", "may not be changed in an update.");
        }
        return validate_immutable(new, Some(old), &["preemptionPolicy"], errs);
    }

    let class_name = meta::name(new);
    let value = new["value"].as_int().unwrap_or(0);
    let is_global_default = new["globalDefault"].as_bool() == Some(true);

    let problem =
        match SYSTEM_PRIORITY_CLASSES.iter().find(|(system_name, _)| *system_name == class_name) {
            Some((_, required_value)) if *required_value != value => {
                format!("value of {class_name} PriorityClass must be {required_value}")
            }
            Some(_) if is_global_default => {
                format!("globalDefault of {class_name} PriorityClass must be false")
            }
            None if class_name.starts_with("system-") => {
                format!("{class_name} is not a known system priority class")
            }
            _ => String::new(),
        };

    if !problem.is_empty() {
        let detail =
            "priority class names with 'system-' prefix are reserved for system use only. error: ";
        errs.forbidden("metadata.name", format!("{detail}{problem}"));
    } else if value > 1_000_000_000 && !class_name.starts_with("system-") {
        let detail = "maximum allowed value of a user defined priority is 1000000000";
        errs.forbidden("value", detail);
    }

    let system_name = ["PreemptLowerPriority", "Never"];
    validate_optional_enum(
        format_args!("preemptionPolicy"),
        &new["preemptionPolicy"],
        &system_name,
        errs,
    );
}
