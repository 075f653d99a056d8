//! Metrics of all sources, from an API server in memory.

use client::Select;
use testkit::fake_api::FakeApi;

use super::*;

const TENTH: Tolerance = Tolerance { up: 0.1, down: 0.1 };

fn pods() -> Vec<Arc<Pod>> {
    let pod = |name: &str| -> Arc<Pod> {
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "status": status});
        Arc::new(serde_json::from_value(pod).unwrap())
    };
    vec![pod("a"), pod("b")]
}

/// Two ready pods; what a metric asks for, its name and its status.
async fn ask(api: &FakeApi, services: &[&str], metric: Value) -> Result<Said, Failed> {
    let services = services.iter().map(|group| {
        let spec = json!({"group": group, "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1});
        serde_json::from_value(json!({"metadata": {"name": group}, "spec": spec})).unwrap()
    });
    let target = Target {
        client: &Client::new(api.channel(), "test"),
        cache: &Cache::fixed().with::<APIService>(Select::all(), services.collect()),
        namespace: "ns",
        selector: "",
        pods: &pods(),
        wanted: 2,
        running: 2,
        tolerance: TENTH,
        now: Timestamp::UNIX_EPOCH,
        path_of: &|_, kind| (kind == "Ingress").then(|| "ingresses.networking.k8s.io".to_owned()),
    };
    target.ask(&serde_json::from_value(metric).unwrap()).await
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
async fn without_a_metrics_api_the_messages_are_upstreams() {
    let api = FakeApi::new();
    let custom = "unable to fetch metrics from custom metrics API: no custom metrics API (custom.metrics.k8s.io) registered";
    let failed = ask(&api, &[], pods_metric()).await.unwrap_err();
    assert_eq!(failed.reason, "FailedGetPodsMetric");
    assert_eq!(failed.message, format!("unable to get metric requests: {custom}"));
    assert_eq!(failed.whole, format!("failed to get pods metric value: {}", failed.message));
    let failed = ask(&api, &[], object_metric()).await.unwrap_err();
    assert_eq!(failed.message, format!("unable to get metric hits: Ingress on ns main/{custom}"));
    let failed = ask(&api, &[], external_metric(json!({"averageValue": "1"}))).await.unwrap_err();
    assert_eq!(
        failed.message,
        "unable to get external metric ns/queue/&LabelSelector{MatchLabels:map[string]string{of: work,},\
         MatchExpressions:[]LabelSelectorRequirement{},}: unable to fetch metrics from external metrics API: \
         the server could not find the requested resource (get queue.external.metrics.k8s.io)"
    );
    assert!(failed.whole.starts_with(
        "failed to get queue external metric value: failed to get queue external metric: unable"
    ));
}

#[tokio::test]
async fn metrics_of_pods_objects_and_others_are_weighed() {
    let api = FakeApi::new();
    let value = |name: &str, value: &str| {
        json!({"metadata": {"name": name, "namespace": "ns", "labels": {"of": "work"}}, "describedObject": {"name": name},
            "timestamp": "1970-01-01T00:00:00Z", "value": value, "metricName": "m"})
    };
    api.put("custom.metrics.k8s.io", "pods/*/requests", value("a", "30"));
    api.put("custom.metrics.k8s.io", "pods/*/requests", value("b", "15500m"));
    api.put("custom.metrics.k8s.io", "ingresses.networking.k8s.io/main/hits", value("main", "300"));
    api.put("external.metrics.k8s.io", "queue", value("one", "40"));
    api.put("external.metrics.k8s.io", "queue", value("two", "50"));
    let all = ["custom.metrics.k8s.io", "external.metrics.k8s.io"];
    let said = ask(&api, &all, pods_metric()).await.unwrap();
    assert_eq!((said.asked, said.name.as_str()), (5, "pods metric requests"));
    assert_eq!(said.status["pods"]["current"]["averageValue"], "22750m");
    let said = ask(&api, &all, object_metric()).await.unwrap();
    assert_eq!((said.asked, said.name.as_str()), (6, "Ingress metric hits"));
    assert_eq!(said.status["object"]["current"]["value"], "300");
    let said = ask(&api, &all, external_metric(json!({"averageValue": "30"}))).await.unwrap();
    assert_eq!(said.asked, 3);
    assert_eq!(said.status["external"]["current"]["averageValue"], "45");
    let said = ask(&api, &all, external_metric(json!({"value": "45"}))).await.unwrap();
    assert_eq!(said.asked, 4);
}

#[test]
fn metrics_are_read_of_one_container_or_of_all() {
    let json = br#"{"timestamp":"2026-01-01T00:00:00Z","window":"0m10.5s","containers":[
        {"name":"a","usage":{"cpu":"1500000n","memory":"10Ki"}},{"name":"b","usage":{"cpu":"2m","memory":"5Ki"}}]}"#;
    let metrics = apimachinery::codec::json::parse(json).unwrap();
    assert_eq!(sample(&metrics, "cpu", None).unwrap().milli, 2 + 2);
    assert_eq!(sample(&metrics, "memory", Some("b")).unwrap().milli, 5 * 1024 * 1000);
    assert_eq!(sample(&metrics, "cpu", Some("c")), None);
}
