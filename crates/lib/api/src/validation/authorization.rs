//! Validation of SubjectAccessReview and its variants.
//!
//! Upstream: `pkg/apis/authorization/validation`.

use crate::go_format::to_go_field_names;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;

const RESOURCE_ATTRIBUTES: &str = "spec.resourceAttributes";
const NON_RESOURCE_ATTRIBUTES: &str = "spec.nonResourceAttributes";

/// Validates a SelfSubjectAccessReview.
pub fn validate_self_subject_access_review(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_attributes(&new["spec"], errs);
    validate_empty_metadata(&new["metadata"], &[], "must be empty", errs);
}

/// Validates a SubjectAccessReview.
pub fn validate_subject_access_review(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_attributes(&new["spec"], errs);
    validate_user_or_groups(&new["spec"], errs);
    validate_empty_metadata(&new["metadata"], &[], "must be empty", errs);
}

/// Validates a LocalSubjectAccessReview.
pub fn validate_local_subject_access_review(
    new: &Value,
    _: Option<&Value>,
    errs: &mut FieldErrors,
) {
    let spec = &new["spec"];
    validate_attributes(spec, errs);
    validate_user_or_groups(spec, errs);

    validate_empty_metadata(
        &new["metadata"],
        &["namespace"],
        "must be empty except for namespace",
        errs,
    );

    let namespace = spec["resourceAttributes"]["namespace"].text();
    if spec.has("resourceAttributes") && namespace != apimachinery::meta::namespace(new) {
        errs.invalid(
            format!("{RESOURCE_ATTRIBUTES}.namespace"),
            namespace,
            "must match metadata.namespace",
        );
    }

    if let Some(path) = spec.get("nonResourceAttributes") {
        errs.invalid(
            NON_RESOURCE_ATTRIBUTES,
            to_go_field_names(path),
            "disallowed on this kind of request",
        );
    }
}

fn validate_user_or_groups(spec: &Value, errs: &mut FieldErrors) {
    if spec["user"].text().is_empty() && spec["groups"].is_empty() {
        errs.invalid("spec.user", "", "at least one of user or group must be specified");
    }
}

fn validate_attributes(spec: &Value, errs: &mut FieldErrors) {
    match (spec.get("resourceAttributes"), spec.get("nonResourceAttributes")) {
        (Some(_), Some(path)) => errs.invalid(
            NON_RESOURCE_ATTRIBUTES,
            to_go_field_names(path),
            "cannot be specified in combination with resourceAttributes",
        ),
        (None, None) => errs.invalid(
            RESOURCE_ATTRIBUTES,
            Value::Null,
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ),
        _ => {}
    }

    for field in ["fieldSelector", "labelSelector"] {
        let Some(selector) = spec["resourceAttributes"].get(field) else { continue };
        let field_path = format_args!("{RESOURCE_ATTRIBUTES}.{field}");
        let raw = selector["rawSelector"].text();
        let requirements = selector["requirements"].items();

        if raw.is_empty() && requirements.is_empty() {
            let detail =
                format!("when {field_path} is specified, requirements or rawSelector is required");
            errs.required(format!("{field_path}.requirements"), detail);
        }

        if !raw.is_empty() && !requirements.is_empty() {
            let detail = "may not specified at the same time as requirements";
            errs.invalid(format!("{field_path}.rawSelector"), raw, detail);
        }

        for (i, requirement) in requirements.iter().enumerate() {
            let field_path = format_args!("{field_path}.requirements[{i}]");
            if field == "fieldSelector" && requirement["key"].text().is_empty() {
                errs.required(format!("{field_path}.key"), "must be specified");
            }

            let values = format!("{field_path}.values");
            match (requirement["operator"].text(), requirement["values"].is_empty()) {
                ("In" | "NotIn", true) => {
                    errs.required(values, "must be specified when `operator` is 'In' or 'NotIn'");
                }
                ("Exists" | "DoesNotExist", false) => errs.forbidden(
                    values,
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                ),
                _ => {}
            }

            if field == "labelSelector" {
                super::validate_requirement_labels(field_path, requirement, errs);
            }
        }
    }
}

/// Requires a review's metadata to be empty, apart from `managedFields` and the `allowed` fields.
fn validate_empty_metadata(
    metadata: &Value,
    allowed: &[&str],
    detail: &str,
    errs: &mut FieldErrors,
) {
    if metadata.members().any(|(key, _)| key != "managedFields" && !allowed.contains(&key)) {
        let shown = super::meta::format_metadata(metadata);
        errs.push("metadata", FieldReason::InvalidAs(shown, detail.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_requires_subject_and_one_attribute_set() {
        let cases = [
            (apimachinery::json!({"spec": {}}), vec![RESOURCE_ATTRIBUTES, "spec.user"]),
            (
                apimachinery::json!({"spec": {"user": "u", "resourceAttributes": {}, "nonResourceAttributes": {}}}),
                vec![NON_RESOURCE_ATTRIBUTES],
            ),
            (
                apimachinery::json!({"spec": {"groups": ["g"], "resourceAttributes": {"fieldSelector":
                {"rawSelector": "a=b", "requirements": [{"key": "k", "operator": "In"}]}}}}),
                vec![
                    "spec.resourceAttributes.fieldSelector.rawSelector",
                    "spec.resourceAttributes.fieldSelector.requirements[0].values",
                ],
            ),
            (
                apimachinery::json!({"metadata": {"name": "x", "managedFields": []}, "spec": {"user": "u", "resourceAttributes": {}}}),
                vec!["metadata"],
            ),
        ];

        for (review, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_subject_access_review(&review, None, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{review}");
        }
    }
}
