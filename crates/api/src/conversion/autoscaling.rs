//! Autoscalers of v1 and v2. What v1 has no field for stands in its annotations, so that a client of v1 that reads and writes
//! loses nothing.

use crate::defaults::kinds;
use crate::validation::{internal, meta};
use apimachinery::codec::json::parse;
use apimachinery::json;
use apimachinery::value::{Map, Value};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Fields of v1 and where v2 has them. What follows `~` is that of a target or of what there is now.
type Fields = &'static [(&'static str, &'static [&'static str])];

/// The sources of metrics.
const SOURCES: [(&str, Fields); 5] = [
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

/// Members of what stands in annotations, in upstream's order.
const ORDER: [&str; 34] = [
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

/// An autoscaler of v1 as v2.
pub(crate) fn to_v2(v: &mut Value) {
    v.set("apiVersion", "autoscaling/v2");
    let mut noted = |key: &str| {
        let text = v.remove_at(&["metadata", "annotations", key])?;
        parse(text.text().as_bytes()).ok()
    };
    let (metrics, current) = (noted(METRICS), noted(CURRENT));
    let (conditions, behavior) = (noted(CONDITIONS), noted(BEHAVIOR));
    if v["metadata"]["annotations"].is_empty() {
        v.remove_at(&["metadata", "annotations"]);
    }
    let mut metrics = metrics.map(|list| later(&list, "target")).unwrap_or_default();
    let target = v.remove_at(&["spec", "targetCPUUtilizationPercentage"]);
    if let Some(t) = target.as_ref().and_then(Value::as_int) {
        metrics.push(json!({"type": "Resource", "resource": {"name": "cpu",
            "target": {"type": "Utilization", "averageUtilization": t}}}));
    }
    v.set_at(&["spec", "metrics"], metrics);
    if let Some(behavior) = behavior {
        v.set_at(&["spec", "behavior"], external(&behavior));
    }
    let now = v.remove_at(&["status", "currentCPUUtilizationPercentage"]);
    if let Some(current) = current {
        v.set_at(&["status", "currentMetrics"], later(&current, "current"));
    } else if let Some(c) = now.as_ref().and_then(Value::as_int) {
        let metric = json!([{"type": "Resource", "resource": {"name": "cpu",
            "current": {"averageValue": "0", "averageUtilization": c}}}]);
        v.set_at(&["status", "currentMetrics"], metric);
    }
    if let Some(conditions) = conditions {
        v.set_at(&["status", "conditions"], conditions);
    }
    kinds::autoscaler_v2(v);
    super::events::settle(v, "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler");
}

/// An autoscaler of v2 as v1, which has a field for the use of processors and none for other metrics.
pub(crate) fn from_v2(v: &mut Value) {
    v.set("apiVersion", "autoscaling/v1");
    let mut take = |path: &[&str]| v.remove_at(path).filter(|found| !found.is_empty());
    let (metrics, behavior) = (take(&["spec", "metrics"]), take(&["spec", "behavior"]));
    let current = take(&["status", "currentMetrics"]);
    let conditions = take(&["status", "conditions"]);
    let of_cpu = |metric: &Value, word: &str| {
        let cpu = metric["type"].text() == "Resource" && metric["resource"]["name"].text() == "cpu";
        metric["resource"][word]["averageUtilization"].as_int().filter(|_| cpu)
    };
    let first = |list: &Option<Value>, word: &str| {
        list.as_ref().and_then(|list| list.items().iter().find_map(|metric| of_cpu(metric, word)))
    };
    if let Some(t) = first(&metrics, "target") {
        v.set_at(&["spec", "targetCPUUtilizationPercentage"], t);
    }
    if let Some(c) = first(&current, "current") {
        v.set_at(&["status", "currentCPUUtilizationPercentage"], c);
    }
    let others = metrics.iter().flat_map(Value::items).filter(|m| of_cpu(m, "target").is_none());
    let others: Vec<Value> = others.map(|metric| earlier(metric, "target")).collect();
    let current = current.iter().flat_map(Value::items).map(|metric| earlier(metric, "current"));
    let behavior = behavior.map(|mut behavior| {
        for key in ["scaleUp", "scaleDown"] {
            let Some(rules) = behavior.get_mut(key) else { continue };
            for absent in ["stabilizationWindowSeconds", "tolerance"] {
                rules.default_to(absent, Value::Null);
            }
        }
        internal(&behavior)
    });
    for (key, value) in [
        (METRICS, Some(Value::Array(others))),
        (CURRENT, Some(Value::Array(current.collect()))),
        (CONDITIONS, conditions),
        (BEHAVIOR, behavior),
    ] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            let text = meta::shown_in(&value, &ORDER);
            v.set_at(&["metadata", "annotations", key], text);
        }
    }
    super::events::settle(v, "io.k8s.api.autoscaling.v1.HorizontalPodAutoscaler");
}

/// The name of a field for `word`: `target` or `current`.
fn named(field: &str, word: &str) -> String {
    field.replacen('~', word, 1)
}

/// A metric of v2 as one of v1.
fn earlier(metric: &Value, word: &str) -> Value {
    let mut out = json!({"type": metric["type"].clone()});
    for (source, fields) in SOURCES.iter().filter(|(source, _)| metric.has(source)) {
        for (old, new) in *fields {
            let path: Vec<String> = new.iter().map(|part| named(part, word)).collect();
            let path: Vec<&str> = path.iter().map(String::as_str).collect();
            if let Some(value) = metric[*source].at(&path).filter(|value| !value.is_null()) {
                out.set_at(&[source, &named(old, word)], value.clone());
            }
        }
    }
    out
}

/// Metrics of v1 as those of v2.
fn later(list: &Value, word: &str) -> Vec<Value> {
    let one = |metric: &Value| {
        let mut out = json!({"type": metric["type"].clone()});
        for (source, fields) in SOURCES.iter().filter(|(source, _)| metric.has(source)) {
            for (old, new) in *fields {
                if let Some(value) = metric[*source].get(&named(old, word)) {
                    let path: Vec<String> = new.iter().map(|part| named(part, word)).collect();
                    let mut whole = vec![*source];
                    whole.extend(path.iter().map(String::as_str));
                    out.set_at(&whole, value.clone());
                }
            }
            let target = &out[*source]["target"];
            let known = [
                ("averageUtilization", "Utilization"),
                ("averageValue", "AverageValue"),
                ("value", "Value"),
            ];
            if let Some((_, kind)) = known.iter().find(|(key, _)| target.has(key)) {
                out.set_at(&[source, "target", "type"], *kind);
            }
        }
        out
    };
    list.items().iter().map(one).collect()
}

/// The opposite of `internal`: names of fields as clients write them.
fn external(v: &Value) -> Value {
    match v.opened() {
        Value::Array(items) => Value::Array(items.iter().map(external).collect()),
        Value::Object(map) => {
            let mut out = Map::with_capacity(map.len());
            for (key, value) in map.iter().filter(|(_, value)| !value.is_null()) {
                let (first, rest) = key.split_at(key.chars().next().map_or(0, char::len_utf8));
                out.insert(format!("{}{rest}", first.to_lowercase()), external(value));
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
    fn a_client_of_v1_loses_nothing() {
        let resource = |name: &str, target: Value| json!({"type": "Resource", "resource": {"name": name, "target": target}});
        let (of, metric) = (
            json!({"kind": "K", "name": "n"}),
            json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}}),
        );
        let metrics = json!([
            resource("memory", json!({"type": "AverageValue", "averageValue": "1Gi"})),
            json!({"type": "Object", "object": {"describedObject": of, "metric": metric.clone(), "target": {"type": "Value", "value": "1"}}}),
            json!({"type": "External", "external": {"metric": metric, "target": {"type": "AverageValue", "averageValue": "1"}}}),
            resource("cpu", json!({"type": "Utilization", "averageUtilization": 50}))
        ]);
        let rules = json!({"selectPolicy": "Max", "stabilizationWindowSeconds": 1, "policies": [{"type": "Pods", "value": 1, "periodSeconds": 10}]});
        let mut v = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"},
            "spec": {"maxReplicas": 3, "scaleTargetRef": of, "metrics": metrics, "behavior": {"scaleUp": rules.clone(), "scaleDown": rules}},
            "status": {"conditions": [{"type": "AbleToScale", "status": "True"}]}});
        kinds::autoscaler_v2(&mut v);
        crate::conversion::events::settle(
            &mut v,
            "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler",
        );
        let before = v.clone();
        from_v2(&mut v);
        assert_eq!(v["spec"]["targetCPUUtilizationPercentage"].as_int(), Some(50));
        assert!(v["metadata"]["annotations"][METRICS].text().starts_with(
            r#"[{"type":"Resource","resource":{"name":"memory","targetAverageValue":"1Gi"}},{"type":"Object","object":{"target":"#
        ));
        to_v2(&mut v);
        assert_eq!(v, before);
    }
}
