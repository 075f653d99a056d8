//! Validation of PodDisruptionBudgets.
//!
//! Upstream: `pkg/apis/policy/validation`.

use crate::validation::{
    validate_int_or_percent, validate_label_selector, validate_non_negative, validate_optional_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

/// Validates a PodDisruptionBudget.
pub fn validate_pdb(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec.has("minAvailable") && spec.has("maxUnavailable") {
        errs.invalid(
            "spec",
            crate::go_format::to_go_field_names(spec),
            "minAvailable and maxUnavailable cannot be both set",
        );
    }

    for key in ["minAvailable", "maxUnavailable"] {
        validate_int_or_percent(format_args!("spec.{key}"), &spec[key], errs);
        super::validate_max_100_percent(format_args!("spec.{key}"), &spec[key], errs);
    }

    validate_label_selector(format_args!("spec.selector"), &spec["selector"], errs);
    let supported = ["AlwaysAllow", "IfHealthyBudget"];
    validate_optional_enum(
        format_args!("spec.unhealthyPodEvictionPolicy"),
        &spec["unhealthyPodEvictionPolicy"],
        &supported,
        errs,
    );
}

/// Validates the status of a PodDisruptionBudget.
pub fn validate_pdb_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    super::meta::validate_conditions(
        format_args!("status.conditions"),
        &new["status"]["conditions"],
        errs,
    );

    for key in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        validate_non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }
}
