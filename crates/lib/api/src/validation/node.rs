//! Validation of RuntimeClasses.
//!
//! Upstream: `pkg/apis/node/validation`.

use crate::validation::add_invalid;
use crate::validation::validate_immutable;
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use std::collections::BTreeSet;

/// Validates a RuntimeClass.
pub fn validate_runtime_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    match new["handler"].text() {
        "" => errs.required("handler", ""),
        text => add_invalid(format_args!("handler"), text, names::validate_dns_label(text), errs),
    }

    let overhead = apimachinery::json!({"limits": new["overhead"]["podFixed"].clone()});
    super::core::resources::validate_container_resources(format_args!("overhead"), &overhead, errs);

    let scheduling = &new["scheduling"];
    super::validate_labels(
        format_args!("scheduling.nodeSelector"),
        &scheduling["nodeSelector"],
        errs,
    );

    let tolerations = &scheduling["tolerations"];

    let field_path = format_args!("scheduling.tolerations");
    super::core::affinity::validate_tolerations(field_path, tolerations, errs);

    let mut seen = BTreeSet::new();
    for (i, t) in tolerations.items().iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|key| t[key].text())) {
            errs.duplicate(
                format!("scheduling.tolerations[{i}]"),
                crate::go_format::to_go_field_names(t),
            );
        }
    }

    validate_immutable(new, old, &["handler"], errs);
}
