//! Validation of HorizontalPodAutoscaler. The rules are those of v2, and v1 has none of its own.
//!
//! Upstream: `pkg/apis/autoscaling/validation`.

use super::{
    FieldPath, NON_NEGATIVE, add_invalid, validate_enum, validate_non_negative,
    validate_optional_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const MAX_STABILIZATION_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;

/// Each metric source type and the field that holds it.
const METRIC_SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

/// Validates a v1 or v2 HorizontalPodAutoscaler.
pub fn validate_hpa(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["minReplicas"].as_int().is_some_and(|n| n < 0) {
        errs.invalid("spec.minReplicas", spec["minReplicas"].clone(), NON_NEGATIVE);
    }

    let max = spec["maxReplicas"].as_int().unwrap_or(0);
    match max {
        0 => errs.required("spec.maxReplicas", "must be set and greater than 0"),
        ..0 => errs.invalid("spec.maxReplicas", max, "must be greater than or equal to 1"),
        _ => {}
    }

    if spec["minReplicas"].as_int().is_some_and(|n| max < n) {
        errs.invalid("spec.maxReplicas", max, "must be greater than or equal to `minReplicas`");
    }

    let target = &spec["scaleTargetRef"];
    validate_object_reference(format_args!("spec.scaleTargetRef"), target, errs);

    // As upstream, a stored object may keep its reference.
    let unchanged = |old: &Value| {
        ["apiVersion", "kind"].iter().all(|key| old["spec"]["scaleTargetRef"][*key] == target[*key])
    };

    if !old.is_some_and(unchanged) {
        let allow_core_group = target["kind"].text() == "ReplicationController";
        validate_api_version(
            format_args!("spec.scaleTargetRef.apiVersion"),
            target,
            allow_core_group,
            errs,
        );
    }

    // As upstream does, report the v1 field under its v2 path.
    let percent = &spec["targetCPUUtilizationPercentage"];
    validate_positive(
        format_args!("spec.metrics[0].resource.target.averageUtilization"),
        percent,
        errs,
    );

    for (i, metric_spec) in spec["metrics"].items().iter().enumerate() {
        validate_metric(format_args!("spec.metrics[{i}]"), metric_spec, errs);
    }

    let needs_no_pods = |metric: &Value| matches!(metric["type"].text(), "Object" | "External");
    let v1_metrics = apimachinery::meta::annotation(new, "autoscaling.alpha.kubernetes.io/metrics");
    let v1_metrics =
        apimachinery::codec::json::parse(v1_metrics.unwrap_or("[]").as_bytes()).unwrap_or_default();
    let mut metrics = spec["metrics"].items().iter().chain(v1_metrics.items());
    if spec["minReplicas"].as_int() == Some(0) && !metrics.any(needs_no_pods) {
        errs.forbidden(
            "spec.metrics",
            "must specify at least one Object or External metric to support scaling to zero \
             replicas",
        );
    }

    for direction in ["scaleUp", "scaleDown"] {
        if spec["behavior"].has(direction) {
            validate_scaling_rules(
                format_args!("spec.behavior.{direction}"),
                &spec["behavior"][direction],
                errs,
            );
        }
    }
}

/// Validates the replica counts in a HorizontalPodAutoscaler's status.
pub fn validate_hpa_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    for key in ["currentReplicas", "desiredReplicas"] {
        validate_non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }
}

/// Validates the `apiVersion` of an object reference. It must name a group unless
/// `allow_core_group` is set.
fn validate_api_version(
    field_path: FieldPath<'_>,
    v: &Value,
    allow_core_group: bool,
    errs: &mut FieldErrors,
) {
    let text = v["apiVersion"].text();
    if text.matches('/').count() > 1 {
        errs.invalid(field_path, text, format!("unexpected GroupVersion string: {text}"));
    } else if !allow_core_group && text.split_once('/').is_none_or(|(group, _)| group.is_empty()) {
        errs.invalid(field_path, text, "apiVersion must specify API group");
    }
}

fn validate_object_reference(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for key in ["kind", "name"] {
        match v[key].text() {
            "" => errs.required(format!("{field_path}.{key}"), ""),
            text => add_invalid(
                format_args!("{field_path}.{key}"),
                text,
                names::validate_path_segment(text),
                errs,
            ),
        }
    }
}

fn validate_positive(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.as_int().is_some_and(|n| n < 1) {
        errs.invalid(field_path, v.clone(), "must be greater than 0");
    }
}

fn validate_metric(field_path: FieldPath<'_>, metric_spec: &Value, errs: &mut FieldErrors) {
    let kind = metric_spec["type"].text();
    let source_type: Vec<&str> = METRIC_SOURCES.iter().map(|(kind, _)| *kind).collect();
    if kind.is_empty() {
        errs.required(format!("{field_path}.type"), "must specify a metric source type");
    }

    // Upstream checks this twice and so reports it twice.
    for _ in (0..2).filter(|_| !source_type.contains(&kind)) {
        errs.not_supported(format!("{field_path}.type"), kind, &source_type);
    }

    let source_field = METRIC_SOURCES
        .iter()
        .find(|(source_type, _)| *source_type == kind)
        .map_or("", |(_, key)| *key);
    if !source_field.is_empty() && !metric_spec.has(source_field) {
        let text = "must populate information for the given metric source";
        errs.required(format!("{field_path}.{source_field}"), text);
    }

    // Upstream validates only the first source that is present, in this order.
    let order = ["object", "external", "pods", "resource", "containerResource"];
    let present: Vec<&str> = order.into_iter().filter(|key| metric_spec.has(key)).collect();
    if let Some(first) = present.first() {
        validate_metric_source(
            format_args!("{field_path}.{first}"),
            first,
            &metric_spec[*first],
            errs,
        );
    }

    for key in present.iter().filter(|key| present.len() != 1 && **key != source_field) {
        errs.forbidden(format!("{field_path}.{key}"), "must populate the given metric source only");
    }
}

fn validate_metric_source(
    field_path: FieldPath<'_>,
    kind: &str,
    source_spec: &Value,
    errs: &mut FieldErrors,
) {
    let metric_target = &source_spec["target"];
    let require = |key: &str, text: &str, errs: &mut FieldErrors| {
        if source_spec[key].text().is_empty() {
            errs.required(format!("{field_path}.{key}"), text);
        }
    };

    if matches!(kind, "resource" | "containerResource") {
        require("name", "must specify a resource name", errs);
    } else {
        match source_spec["metric"]["name"].text() {
            "" => errs.required(format!("{field_path}.metric.name"), "must specify a metric name"),
            n => add_invalid(
                format_args!("{field_path}.metric.name"),
                n,
                names::validate_path_segment(n),
                errs,
            ),
        }
    }

    if kind == "containerResource" {
        require("container", "must specify a container", errs);
        let resource = source_spec["name"].text();
        let container = source_spec["container"].text();

        if !resource.is_empty() {
            super::core::resources::validate_container_resource_name(
                format_args!("{field_path}.name"),
                resource,
                errs,
            );
        }

        if !container.is_empty() {
            let messages = names::validate_dns_label(container);
            add_invalid(format_args!("{field_path}.container"), container, messages, errs);
        }
    }

    if kind == "object" {
        let field = format_args!("{field_path}.describedObject.apiVersion");
        validate_api_version(field, &source_spec["describedObject"], true, errs);
        validate_object_reference(
            format_args!("{field_path}.describedObject"),
            &source_spec["describedObject"],
            errs,
        );
    }

    let field_path = format_args!("{field_path}.target");
    validate_metric_target(field_path, metric_target, errs);

    let has_value = metric_target.has("value");
    let has_average_value = metric_target.has("averageValue");
    let has_utilization = metric_target.has("averageUtilization");

    match kind {
        "pods" if !has_average_value => {
            let text = "must specify a positive target averageValue";
            errs.required(format!("{field_path}.averageValue"), text);
        }
        "object" if !has_value && !has_average_value => {
            let text = "must set either a target value or averageValue";
            errs.required(format!("{field_path}.averageValue"), text);
        }
        "external" if !has_value && !has_average_value => errs.required(
            format!("{field_path}.averageValue"),
            "must set either a target value for metric or a per-pod target",
        ),
        "external" if has_value && has_average_value => errs.forbidden(
            format!("{field_path}.value"),
            "may not set both a target value for metric and a per-pod target",
        ),
        "resource" | "containerResource" if !has_average_value && !has_utilization => errs
            .required(
                format!("{field_path}.averageUtilization"),
                "must set either a target raw value or a target utilization",
            ),
        "resource" | "containerResource" if has_average_value && has_utilization => errs.forbidden(
            format!("{field_path}.averageValue"),
            "may not set both a target raw value and a target utilization",
        ),
        _ => {}
    }
}

fn validate_metric_target(
    field_path: FieldPath<'_>,
    metric_target: &Value,
    errs: &mut FieldErrors,
) {
    let kind = metric_target["type"].text();
    if kind.is_empty() {
        errs.required(format!("{field_path}.type"), "must specify a metric target type");
    }

    if !matches!(kind, "Utilization" | "Value" | "AverageValue") {
        let text = "must be either Utilization, Value, or AverageValue";
        errs.invalid(format!("{field_path}.type"), kind, text);
    }

    for key in ["value", "averageValue"] {
        if Quantity::parse(metric_target[key].text())
            .is_ok_and(|q| metric_target.has(key) && q <= Quantity::ZERO)
        {
            errs.invalid(
                format!("{field_path}.{key}"),
                metric_target[key].clone(),
                "must be positive",
            );
        }
    }

    validate_positive(
        format_args!("{field_path}.averageUtilization"),
        &metric_target["averageUtilization"],
        errs,
    );
}

fn validate_scaling_rules(field_path: FieldPath<'_>, rules: &Value, errs: &mut FieldErrors) {
    let window_path = format!("{field_path}.stabilizationWindowSeconds");
    match rules["stabilizationWindowSeconds"].as_int() {
        Some(n) if n < 0 => errs.invalid(window_path, n, "must be greater than or equal to zero"),
        Some(n) if n > MAX_STABILIZATION_WINDOW_SECONDS => {
            errs.invalid(
                window_path,
                n,
                format!("must be less than or equal to {MAX_STABILIZATION_WINDOW_SECONDS}"),
            );
        }
        _ => {}
    }

    let select_policies = ["Disabled", "Max", "Min"];
    validate_optional_enum(
        format_args!("{field_path}.selectPolicy"),
        &rules["selectPolicy"],
        &select_policies,
        errs,
    );

    let policies = rules["policies"].items();
    if policies.is_empty() {
        errs.required(format!("{field_path}.policies"), "must specify at least one Policy");
    }

    for (i, policy) in policies.iter().enumerate() {
        let field_path = format_args!("{field_path}.policies[{i}]");
        validate_enum(
            format_args!("{field_path}.type"),
            &policy["type"],
            &["Percent", "Pods"],
            errs,
        );

        for key in ["value", "periodSeconds"] {
            let n = policy[key].as_int().unwrap_or(0);
            if n <= 0 {
                errs.invalid(format!("{field_path}.{key}"), n, "must be greater than zero");
            } else if key == "periodSeconds" && n > MAX_PERIOD_SECONDS {
                let text = format!("must be less than or equal to {MAX_PERIOD_SECONDS}");
                errs.invalid(format!("{field_path}.{key}"), n, text);
            }
        }
    }

    if Quantity::parse(rules["tolerance"].text()).is_ok_and(Quantity::is_negative) {
        errs.invalid(format!("{field_path}.tolerance"), rules["tolerance"].clone(), NON_NEGATIVE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_requires_one_source_and_target() {
        let cases = [
            (
                apimachinery::json!({"type": "Resource", "resource": {"name": "cpu",
                    "target": {"type": "Utilization", "averageUtilization": 50}}}),
                vec![],
            ),
            (apimachinery::json!({}), vec!["m.type", "m.type", "m.type"]),
            (
                apimachinery::json!({"type": "Pods", "pods": {"metric": {"name": "q"}, "target": {"type": "Foo"}}}),
                vec!["m.pods.target.type", "m.pods.target.averageValue"],
            ),
            (
                apimachinery::json!({"type": "Object", "resource": {"name": "cpu",
                    "target": {"type": "Value", "averageValue": "-1"}}}),
                vec!["m.object", "m.resource.target.averageValue"],
            ),
        ];

        for (metric_spec, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_metric(format_args!("m"), &metric_spec, &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{metric_spec}");
        }
    }
}
