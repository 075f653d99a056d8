//! Tests each HPA metric source against a fake API server.

use client::InformerSpec;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;

use super::*;

const TOLERANCE: Tolerance = Tolerance { up: 0.1, down: 0.1 };

fn pods() -> Vec<Arc<Pod>> {
    let pod = |name: &str| -> Arc<Pod> {
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "status": status});
        Arc::new(client::json::from_value(pod).unwrap())
    };
    vec![pod("a"), pod("b")]
}

/// Evaluates `metric` for two ready pods, with APIServices for the groups in `services`.
async fn evaluate(
    api: &FakeApi,
    services: &[&str],
    metric: Value,
) -> Result<MetricResult, MetricError> {
    let services = services.iter().map(|group| {
        let spec = json!({"group": group, "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1});
        client::json::from_value(json!({"metadata": {"name": group}, "spec": spec})).unwrap()
    });

    let target = ScaleTarget {
        client: &Client::new(api.channel(), "test"),
        cache: &Cache::fake().with_objects::<APIService>(InformerSpec::all(), services.collect()),
        namespace: "ns",
        selector: "",
        pods: &pods(),
        spec_replicas: 2,
        status_replicas: 2,
        tolerance: TOLERANCE,
        now: Timestamp::UNIX_EPOCH,
        resource_for_kind: &|_, kind| {
            (kind == "Ingress").then(|| "ingresses.networking.k8s.io".to_owned())
        },
    };

    target.evaluate(&client::json::from_value(metric).unwrap()).await
}

fn pods_metric() -> Value {
    json!({"type": "Pods", "pods": {"metric": {"name": "requests"},
        "target": {"type": "AverageValue", "averageValue": "10"}}})
}

fn object_metric() -> Value {
    json!({"type": "Object", "object": {"metric": {"name": "hits"}, "target": {"type": "Value", "value": "100"},
        "describedObject": {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "main"}}})
}

fn external_metric(target: Value) -> Value {
    json!({"type": "External", "external": {"target": target,
        "metric": {"name": "queue", "selector": {"matchLabels": {"of": "work"}}}}})
}

#[tokio::test]
async fn missing_metrics_api_errors_match_upstream() {
    let api = FakeApi::new();
    let custom_api_error = "unable to fetch metrics from custom metrics API: no custom metrics API (custom.metrics.k8s.io) registered";
    let error = evaluate(&api, &[], pods_metric()).await.unwrap_err();
    assert_eq!(error.reason, "FailedGetPodsMetric");
    assert_eq!(error.message, format!("unable to get metric requests: {custom_api_error}"));
    assert_eq!(error.full_message, format!("failed to get pods metric value: {}", error.message));

    let error = evaluate(&api, &[], object_metric()).await.unwrap_err();
    assert_eq!(
        error.message,
        format!("unable to get metric hits: Ingress on ns main/{custom_api_error}")
    );

    let error =
        evaluate(&api, &[], external_metric(json!({"averageValue": "1"}))).await.unwrap_err();
    assert_eq!(
        error.message,
        "unable to get external metric ns/queue/&LabelSelector{MatchLabels:map[string]string{of: work,},\
         MatchExpressions:[]LabelSelectorRequirement{},}: unable to fetch metrics from external metrics API: \
         the server could not find the requested resource (get queue.external.metrics.k8s.io)"
    );

    assert!(error.full_message.starts_with(
        "failed to get queue external metric value: failed to get queue external metric: unable"
    ));
}

#[tokio::test]
async fn pods_object_and_external_metrics_propose_replicas() {
    let api = FakeApi::new();
    let value = |name: &str, value: &str| {
        json!({"metadata": {"name": name, "namespace": "ns", "labels": {"of": "work"}}, "describedObject": {"name": name},
            "timestamp": "1970-01-01T00:00:00Z", "value": value, "metricName": "m"})
    };
    api.put("custom.metrics.k8s.io", "pods", value("a", "30"));
    api.put("custom.metrics.k8s.io", "pods", value("b", "15500m"));
    api.put("custom.metrics.k8s.io", "ingresses.networking.k8s.io", value("main", "300"));
    api.put("external.metrics.k8s.io", "queue", value("one", "40"));
    api.put("external.metrics.k8s.io", "queue", value("two", "50"));

    let groups = ["custom.metrics.k8s.io", "external.metrics.k8s.io"];
    let result = evaluate(&api, &groups, pods_metric()).await.unwrap();
    assert_eq!((result.replicas, result.name.as_str()), (5, "pods metric requests"));
    assert_eq!(json!(result.status)["pods"]["current"]["averageValue"], "22750m");

    let result = evaluate(&api, &groups, object_metric()).await.unwrap();
    assert_eq!((result.replicas, result.name.as_str()), (6, "Ingress metric hits"));
    assert_eq!(json!(result.status)["object"]["current"]["value"], "300");

    let result =
        evaluate(&api, &groups, external_metric(json!({"averageValue": "30"}))).await.unwrap();
    assert_eq!(result.replicas, 3);
    assert_eq!(json!(result.status)["external"]["current"]["averageValue"], "45");

    let result = evaluate(&api, &groups, external_metric(json!({"value": "45"}))).await.unwrap();
    assert_eq!(result.replicas, 4);
}

#[test]
fn pod_sample_covers_one_or_all_containers() {
    let json = br#"{"timestamp":"2026-01-01T00:00:00Z","window":"0m10.5s","containers":[
        {"name":"a","usage":{"cpu":"1500000n","memory":"10Ki"}},{"name":"b","usage":{"cpu":"2m","memory":"5Ki"}}]}"#;
    let metrics = apimachinery::codec::json::parse(json).unwrap();
    // Each container's usage is rounded up to whole millicores.
    assert_eq!(pod_sample(&metrics, "cpu", None).unwrap().milli, 2 + 2);
    assert_eq!(pod_sample(&metrics, "memory", Some("b")).unwrap().milli, 5 * 1024 * 1000);
    assert_eq!(pod_sample(&metrics, "cpu", Some("c")), None);
}
