//! HorizontalPodAutoscaler conversion between `autoscaling/v1` and `autoscaling/v2`.
//!
//! Fields that v1 lacks are kept in annotations, so a round trip through a v1 client loses nothing.
//!
//! Upstream: `pkg/apis/autoscaling/v1/conversion.go`.

use crate::defaults::kinds;
use crate::go_format::to_go_field_names;
use apimachinery::codec::json::parse;
use apimachinery::json;
use apimachinery::value::{Map, Value};

const METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Maps v1 field names to v2 paths. `~` is a placeholder for `target` or `current`.
type FieldMapping = &'static [(&'static str, &'static [&'static str])];

/// The field mapping of each metric source type.
const METRIC_SOURCES: [(&str, FieldMapping); 5] = [
    ("resource", &[("name", &["name"]), UTILIZATION, AVERAGE]),
    (
        "containerResource",
        &[("name", &["name"]), UTILIZATION, AVERAGE, ("container", &["container"])],
    ),
    ("pods", &[NAME, AVERAGE, ("selector", &["metric", "selector"])]),
    (
        "object",
        &[
            ("target", &["describedObject"]),
            NAME,
            ("~Value", &["~", "value"]),
            ("selector", &["metric", "selector"]),
            ("averageValue", &["~", "averageValue"]),
        ],
    ),
    (
        "external",
        &[NAME, ("metricSelector", &["metric", "selector"]), ("~Value", &["~", "value"]), AVERAGE],
    ),
];
const NAME: (&str, &[&str]) = ("metricName", &["metric", "name"]);
const UTILIZATION: (&str, &[&str]) = ("~AverageUtilization", &["~", "averageUtilization"]);
const AVERAGE: (&str, &[&str]) = ("~AverageValue", &["~", "averageValue"]);

/// The order in which upstream serializes the fields inside the annotations.
const ANNOTATION_FIELD_ORDER: [&str; 34] = [
    "type",
    "status",
    "lastTransitionTime",
    "reason",
    "message",
    "kind",
    "name",
    "apiVersion",
    "target",
    "metricName",
    "metricSelector",
    "targetValue",
    "targetAverageUtilization",
    "targetAverageValue",
    "currentValue",
    "currentAverageUtilization",
    "currentAverageValue",
    "selector",
    "averageValue",
    "container",
    "ScaleUp",
    "ScaleDown",
    "StabilizationWindowSeconds",
    "SelectPolicy",
    "Policies",
    "Type",
    "Value",
    "PeriodSeconds",
    "Tolerance",
    "object",
    "pods",
    "resource",
    "containerResource",
    "external",
];

/// Converts a v1 HorizontalPodAutoscaler to v2.
pub(crate) fn to_v2(hpa: &mut Value) {
    hpa.set("apiVersion", "autoscaling/v2");
    let mut take_annotation = |key: &str| {
        let text = hpa.remove_at(&["metadata", "annotations", key])?;
        parse(text.text().as_bytes()).ok()
    };

    let metrics = take_annotation(METRICS_ANNOTATION);
    let current = take_annotation(CURRENT_METRICS_ANNOTATION);
    let conditions = take_annotation(CONDITIONS_ANNOTATION);
    let behavior = take_annotation(BEHAVIOR_ANNOTATION);

    if hpa["metadata"]["annotations"].is_empty() {
        hpa.remove_at(&["metadata", "annotations"]);
    }

    let mut metrics = metrics.map(|list| metrics_to_v2(&list, "target")).unwrap_or_default();
    let target = hpa.remove_at(&["spec", "targetCPUUtilizationPercentage"]);
    if let Some(t) = target.as_ref().and_then(Value::as_int) {
        metrics.push(json!({"type": "Resource", "resource": {"name": "cpu",
            "target": {"type": "Utilization", "averageUtilization": t}}}));
    }

    hpa.set_at(&["spec", "metrics"], metrics);
    if let Some(behavior) = behavior {
        hpa.set_at(&["spec", "behavior"], to_json_field_names(&behavior));
    }

    let current_cpu = hpa.remove_at(&["status", "currentCPUUtilizationPercentage"]);
    if let Some(current) = current {
        hpa.set_at(&["status", "currentMetrics"], metrics_to_v2(&current, "current"));
    } else if let Some(utilization) = current_cpu.as_ref().and_then(Value::as_int) {
        let metric = json!([{"type": "Resource", "resource": {"name": "cpu",
            "current": {"averageValue": "0", "averageUtilization": utilization}}}]);
        hpa.set_at(&["status", "currentMetrics"], metric);
    }

    if let Some(conditions) = conditions {
        hpa.set_at(&["status", "conditions"], conditions);
    }

    kinds::default_hpa_v2(hpa);
    super::events::canonicalize_as(hpa, "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler");
}

/// Converts a v2 HorizontalPodAutoscaler to v1, which has fields only for CPU utilization.
pub(crate) fn from_v2(hpa: &mut Value) {
    hpa.set("apiVersion", "autoscaling/v1");
    let mut take = |path: &[&str]| hpa.remove_at(path).filter(|found| !found.is_empty());
    let metrics = take(&["spec", "metrics"]);
    let behavior = take(&["spec", "behavior"]);
    let current = take(&["status", "currentMetrics"]);
    let conditions = take(&["status", "conditions"]);

    let cpu_utilization = |metric: &Value, prefix: &str| {
        let is_cpu =
            metric["type"].text() == "Resource" && metric["resource"]["name"].text() == "cpu";
        metric["resource"][prefix]["averageUtilization"].as_int().filter(|_| is_cpu)
    };

    let first_cpu_utilization = |list: &Option<Value>, prefix: &str| {
        list.as_ref()
            .and_then(|list| list.items().iter().find_map(|metric| cpu_utilization(metric, prefix)))
    };

    if let Some(t) = first_cpu_utilization(&metrics, "target") {
        hpa.set_at(&["spec", "targetCPUUtilizationPercentage"], t);
    }
    if let Some(utilization) = first_cpu_utilization(&current, "current") {
        hpa.set_at(&["status", "currentCPUUtilizationPercentage"], utilization);
    }

    let other_metrics =
        metrics.iter().flat_map(Value::items).filter(|m| cpu_utilization(m, "target").is_none());
    let other_metrics: Vec<Value> =
        other_metrics.map(|metric| metric_to_v1(metric, "target")).collect();
    let current =
        current.iter().flat_map(Value::items).map(|metric| metric_to_v1(metric, "current"));

    let behavior = behavior.map(|mut behavior| {
        for key in ["scaleUp", "scaleDown"] {
            let Some(rules) = behavior.get_mut(key) else { continue };
            for field in ["stabilizationWindowSeconds", "tolerance"] {
                rules.default_to(field, Value::Null);
            }
        }

        to_go_field_names(&behavior)
    });

    // Everything that v1 has no field for goes into the round-trip annotations.
    for (key, value) in [
        (METRICS_ANNOTATION, Some(Value::Array(other_metrics))),
        (CURRENT_METRICS_ANNOTATION, Some(Value::Array(current.collect()))),
        (CONDITIONS_ANNOTATION, conditions),
        (BEHAVIOR_ANNOTATION, behavior),
    ] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            let text = crate::go_format::format_json_in_order(&value, &ANNOTATION_FIELD_ORDER);
            hpa.set_at(&["metadata", "annotations", key], text);
        }
    }

    super::events::canonicalize_as(hpa, "io.k8s.api.autoscaling.v1.HorizontalPodAutoscaler");
}

/// Replaces the `~` placeholder in `field` with `prefix`, which is `target` or `current`.
fn expand_placeholder(field: &str, prefix: &str) -> String {
    field.replacen('~', prefix, 1)
}

/// Converts one v2 metric to the v1 annotation format.
fn metric_to_v1(metric: &Value, prefix: &str) -> Value {
    let mut out = json!({"type": metric["type"].clone()});
    for (source, fields) in METRIC_SOURCES.iter().filter(|(source, _)| metric.has(source)) {
        for (v1_field, v2_path) in *fields {
            let path: Vec<String> =
                v2_path.iter().map(|part| expand_placeholder(part, prefix)).collect();
            let path: Vec<&str> = path.iter().map(String::as_str).collect();

            if let Some(value) = metric[*source].at(&path).filter(|value| !value.is_null()) {
                out.set_at(&[source, &expand_placeholder(v1_field, prefix)], value.clone());
            }
        }
    }

    // The value of an Object metric is not optional in v1.
    if let Some(object) = out.get_mut("object") {
        object.default_to(&format!("{prefix}Value"), "0");
    }

    out
}

/// Converts metrics from the v1 annotation format to v2.
fn metrics_to_v2(list: &Value, prefix: &str) -> Vec<Value> {
    let convert_metric = |metric: &Value| {
        let mut out = json!({"type": metric["type"].clone()});
        for (source, fields) in METRIC_SOURCES.iter().filter(|(source, _)| metric.has(source)) {
            for (v1_field, v2_path) in *fields {
                if let Some(value) = metric[*source].get(&expand_placeholder(v1_field, prefix)) {
                    let path: Vec<String> =
                        v2_path.iter().map(|part| expand_placeholder(part, prefix)).collect();
                    let mut full_path = vec![*source];
                    full_path.extend(path.iter().map(String::as_str));
                    out.set_at(&full_path, value.clone());
                }
            }

            if let Some(target) = out.at_mut(&["object", "target"])
                && target.has("averageValue")
                && target["value"].text() == "0"
            {
                target.remove("value");
            }

            // v1 has no target type, so infer it from the field that is set.
            let target = &out[*source]["target"];
            let target_types = [
                ("averageUtilization", "Utilization"),
                ("averageValue", "AverageValue"),
                ("value", "Value"),
            ];

            if let Some((_, kind)) = target_types.iter().find(|(key, _)| target.has(key)) {
                out.set_at(&[source, "target", "type"], *kind);
            }
        }

        out
    };

    list.items().iter().map(convert_metric).collect()
}

/// Converts Go field names to JSON field names. The inverse of `to_go_field_names`.
fn to_json_field_names(v: &Value) -> Value {
    match v.parsed() {
        Value::Array(items) => Value::Array(items.iter().map(to_json_field_names).collect()),
        Value::Object(map) => {
            let mut out = Map::with_capacity(map.len());
            for (key, value) in map.iter().filter(|(_, value)| !value.is_null()) {
                let (first, rest) = key.split_at(key.chars().next().map_or(0, char::len_utf8));
                out.insert(format!("{}{rest}", first.to_lowercase()), to_json_field_names(value));
            }

            Value::Object(out)
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hpa_round_trip_through_v1_is_lossless() {
        let resource = |name: &str, target: Value| json!({"type": "Resource", "resource": {"name": name, "target": target}});
        let target_ref = json!({"kind": "K", "name": "n"});
        let metric = json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}});

        let metrics = json!([
            resource("memory", json!({"type": "AverageValue", "averageValue": "1Gi"})),
            json!({"type": "Object", "object": {"describedObject": target_ref, "metric": metric.clone(), "target": {"type": "Value", "value": "1"}}}),
            json!({"type": "External", "external": {"metric": metric, "target": {"type": "AverageValue", "averageValue": "1"}}}),
            resource("cpu", json!({"type": "Utilization", "averageUtilization": 50}))
        ]);

        let rules = json!({"selectPolicy": "Max", "stabilizationWindowSeconds": 1, "policies": [{"type": "Pods", "value": 1, "periodSeconds": 10}]});
        let mut v = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
            "spec": {"maxReplicas": 3, "scaleTargetRef": target_ref, "metrics": metrics, "behavior": {"scaleUp": rules.clone(), "scaleDown": rules}},
            "status": {"conditions": [{"type": "AbleToScale", "status": "True"}]}});
        kinds::default_hpa_v2(&mut v);

        crate::conversion::events::canonicalize_as(
            &mut v,
            "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler",
        );

        let before = v.clone();
        from_v2(&mut v);
        assert_eq!(v["spec"]["targetCPUUtilizationPercentage"].as_int(), Some(50));
        assert!(v["metadata"]["annotations"][METRICS_ANNOTATION].text().starts_with(
            r#"[{"type":"Resource","resource":{"name":"memory","targetAverageValue":"1Gi"}},{"type":"Object","object":{"target":"#
        ));
        to_v2(&mut v);
        assert_eq!(v, before);
    }
}
