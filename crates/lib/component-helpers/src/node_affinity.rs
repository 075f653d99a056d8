//! Validation of node affinities and node selectors, in API objects and in the scheduler's
//! configuration.
//!
//! Upstream: `k8s.io/component-helpers/scheduling/corev1/nodeaffinity`.

use apimachinery::error::{FieldErrors, FieldPath, add_invalid};
use apimachinery::names;
use apimachinery::value::Value;

/// The field with the required terms of a node or pod affinity.
pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// The field with the preferred terms of a node or pod affinity.
pub const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Validates a node affinity, from a pod or from the scheduler's `addedAffinity`.
pub fn validate_node_affinity(path: FieldPath<'_>, affinity: &Value, errs: &mut FieldErrors) {
    if affinity.has(REQUIRED) {
        validate_node_selector(format_args!("{path}.{REQUIRED}"), &affinity[REQUIRED], errs);
    }

    for (i, p) in affinity[PREFERRED].items().iter().enumerate() {
        let field_path = format_args!("{path}.{PREFERRED}[{i}]");
        validate_weight(field_path, p, errs);
        validate_node_selector_term(
            format_args!("{field_path}.preference"),
            &p["preference"],
            TermValues::Any,
            errs,
        );
    }
}

/// Validates a `NodeSelector`.
pub fn validate_node_selector(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let terms = v["nodeSelectorTerms"].items();
    if terms.is_empty() {
        let detail = "must have at least one node selector term";
        errs.required(format!("{field_path}.nodeSelectorTerms"), detail);
    }

    for (i, t) in terms.iter().enumerate() {
        validate_node_selector_term(
            format_args!("{field_path}.nodeSelectorTerms[{i}]"),
            t,
            TermValues::LabelValues,
            errs,
        );
    }
}

/// Validates the `weight` of a preferred node or pod affinity term.
pub fn validate_weight(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if !v["weight"].as_int().is_some_and(|n| (1..=100).contains(&n)) {
        errs.invalid(
            format!("{field_path}.weight"),
            v["weight"].clone(),
            "must be in the range 1-100",
        );
    }
}

/// What the values of a node selector term may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TermValues {
    /// Valid label values only.
    LabelValues,
    /// Any strings.
    Any,
}

/// Validates a node selector term.
fn validate_node_selector_term(
    field_path: FieldPath<'_>,
    term: &Value,
    allowed_values: TermValues,
    errs: &mut FieldErrors,
) {
    for (j, expr) in term["matchExpressions"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.matchExpressions[{j}]");
        let value_count = expr["values"].items().len();
        match expr["operator"].text() {
            "In" | "NotIn" if value_count == 0 => {
                errs.required(
                    format!("{field_path}.values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "Exists" | "DoesNotExist" if value_count > 0 => {
                let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errs.forbidden(format!("{field_path}.values"), detail);
            }
            "Gt" | "Lt" if value_count != 1 => {
                let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                errs.required(format!("{field_path}.values"), detail);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            op => {
                errs.invalid(format!("{field_path}.operator"), op, "not a valid selector operator")
            }
        }

        add_invalid(
            format_args!("{field_path}.key"),
            expr["key"].text(),
            names::validate_qualified_name(expr["key"].text()),
            errs,
        );

        for (k, value) in expr["values"]
            .items()
            .iter()
            .enumerate()
            .filter(|_| allowed_values == TermValues::LabelValues)
        {
            let messages = names::validate_label_value(value.text());
            add_invalid(format_args!("{field_path}.values[{k}]"), value.text(), messages, errs);
        }
    }

    for (j, expr) in term["matchFields"].items().iter().enumerate() {
        let field_path = format_args!("{field_path}.matchFields[{j}]");
        match expr["operator"].text() {
            "In" | "NotIn" if expr["values"].items().len() != 1 => errs.required(
                format!("{field_path}.values"),
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            ),
            "In" | "NotIn" => {}
            op => {
                errs.invalid(format!("{field_path}.operator"), op, "not a valid selector operator")
            }
        }

        if expr["key"].text() != "metadata.name" {
            errs.invalid(
                format!("{field_path}.key"),
                expr["key"].text(),
                "not a valid field selector key",
            );

            continue;
        }

        for (k, value) in expr["values"].items().iter().enumerate() {
            let messages = names::validate_dns_subdomain(value.text());
            add_invalid(format_args!("{field_path}.values[{k}]"), value.text(), messages, errs);
        }
    }
}
