//! Benchmarks the scheduling algorithm alone, with no API server or network.
//!
//! Usage: `bench_algorithm NODES PODS SAMPLES`. Builds `NODES` nodes in ten zones running `PODS`
//! pods of 500 Deployments, schedules `SAMPLES` pods of each workload type, and prints a Markdown
//! table of latencies.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a benchmark needs the real clock

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use scheduler::algorithm::{ScheduleResult, schedule_pod};
use scheduler::framework::slim_pod::Pod;
use scheduler::framework::snapshot::Snapshot;
use serde_json::{Value, json};

const DEPLOYMENTS: usize = 500;

fn node(i: usize) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": format!("node-{i}"), "labels": {
            "kubernetes.io/hostname": format!("node-{i}"), "topology.kubernetes.io/zone": format!("zone-{}", i % 10)
        }},
        "status": {"allocatable": {"cpu": "32", "memory": "256Gi", "pods": "110"}}
    });
    Arc::new(serde_json::from_value(node).unwrap())
}

fn pod(name: &str, app: usize, overrides: &Value) -> Pod {
    let app = format!("app-{app}");
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": app}, "ownerReferences": [
            {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": app, "uid": app, "controller": true}
        ]},
        "spec": {"containers": [{"name": "c", "image": "a:1",
            "resources": {"requests": {"cpu": "100m", "memory": "200Mi"}}}]}
    });

    for (key, value) in overrides.as_object().into_iter().flatten() {
        pod["spec"][key] = value.clone();
    }

    serde_json::from_value(pod).unwrap()
}

/// Schedules and assumes a pod, and returns the elapsed time.
fn time_scheduling(snapshot: &mut Snapshot, pod: &Pod, next_start: &mut usize) -> Duration {
    let started = Instant::now();
    let pod_info = snapshot.pod_info(pod);
    let attempt = schedule_pod(&pod_info, snapshot, *next_start);
    *next_start = attempt.next_start;

    if let ScheduleResult::Node(node) = attempt.result {
        snapshot.add_pod(&pod_info, &node);
    }

    started.elapsed()
}

fn main() {
    let mut args = std::env::args().skip(1).map(|a| a.parse::<usize>().unwrap());
    let nodes = args.next().unwrap_or(5000);
    let pods = args.next().unwrap_or(50_000);
    let samples = args.next().unwrap_or(2000);
    let mut snapshot = Snapshot::default();

    for i in 0..nodes {
        snapshot.upsert_node(node(i));
    }

    let mut next_start = 0;
    let app = json!({"matchLabels": {"app": "app-7"}});
    let anti = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": app, "topologyKey": "kubernetes.io/hostname"}]}});
    let preferred = json!({"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 10,
        "podAffinityTerm": {"labelSelector": app, "topologyKey": "topology.kubernetes.io/zone"}}]}});
    let spread = json!([{"maxSkew": 5, "topologyKey": "topology.kubernetes.io/zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": app}]);

    // Fill the cluster. A tenth of the Deployments have preferred pod affinity.
    for i in 0..pods {
        let overrides =
            if i % DEPLOYMENTS < 50 { json!({"affinity": preferred}) } else { json!({}) };
        time_scheduling(
            &mut snapshot,
            &pod(&format!("old-{i}"), i % DEPLOYMENTS, &overrides),
            &mut next_start,
        );
    }

    println!("| {nodes} nodes, {pods} pods: workload | p50 | p99 | max |");
    println!("|---|---:|---:|---:|");

    let workloads = [
        ("CPU and memory requests only", json!({})),
        ("required anti-affinity by hostname", json!({"affinity": anti})),
        ("DoNotSchedule spread by zone", json!({"topologySpreadConstraints": spread})),
        (
            "anti-affinity and spread",
            json!({"affinity": anti, "topologySpreadConstraints": spread}),
        ),
        ("preferred affinity by zone", json!({"affinity": preferred})),
        ("unschedulable", json!({"nodeSelector": {"none": "such"}})),
    ];

    for (workload, overrides) in workloads {
        let sample_pod = |i| pod(&format!("new-{workload}-{i}"), 7, &overrides);
        let mut latencies: Vec<Duration> = (0..samples)
            .map(|i| time_scheduling(&mut snapshot, &sample_pod(i), &mut next_start))
            .collect();

        // Remove the samples, so that each workload starts from the same cluster.
        for i in 0..samples {
            snapshot.remove_pod(&client::Key::new("default", format!("new-{workload}-{i}")));
        }

        latencies.sort_unstable();
        let percentile_ms =
            |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_secs_f64() * 1e3;

        println!(
            "| {workload} | {:.3} ms | {:.3} ms | {:.3} ms |",
            percentile_ms(50),
            percentile_ms(99),
            percentile_ms(100)
        );
    }
}
