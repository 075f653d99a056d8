//! What one client's requests cost. Unlike throughput, these counts do not depend on the machine.

use std::process::Command;

use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use serde_json::{Value, json};
use wire::apiserver::ListChangesRequest;
use wire::apiserver::history_client::HistoryClient;

/// Enough that the API server's background work adds less than half to each count.
const REQUESTS: u64 = 50;

/// The objects are so large that the rest of a message does not count.
const OBJECT_BYTES: usize = 12 << 10;

/// The work for each request, rounded. All but the decodes is the store's.
#[derive(Debug, PartialEq, Eq)]
struct Cost {
    calls: u64,
    fsyncs: u64,
    objects_received: u64,
    objects_sent: u64,
    /// How many stored objects the API server parses.
    decodes: u64,
}

/// The object comes back once, for the watch cache.
const CREATE: Cost = Cost { calls: 1, fsyncs: 1, objects_received: 1, objects_sent: 1, decodes: 0 };
const UPDATE: Cost = Cost { decodes: 1, ..CREATE };
const DELETE: Cost = Cost { objects_received: 0, objects_sent: 0, ..UPDATE };

/// A consistent read asks only for the store's revision, on the watch that is already open.
const READ: Cost = Cost { calls: 0, fsyncs: 0, objects_received: 0, objects_sent: 0, decodes: 0 };

/// Returns the metrics of the store and the API server, once the history has recorded all writes.
async fn settled_metrics(servers: &ApiServers) -> String {
    let url = format!("https://{}", servers.address(0));
    let channel = integration_tests::channel(&url, &servers.pki(), "admin").unwrap();
    let request = ListChangesRequest { limit: 1, ..ListChangesRequest::default() };
    HistoryClient::new(channel).list_changes(request).await.unwrap();

    let url = format!("http://{}/metrics", servers.store_address());
    let output = Command::new("curl").args(["--silent", "--fail", &url]).output().unwrap();
    let rest = servers.rest(0).await.unwrap();
    let response = rest.open(Method::GET, "/metrics", "").await.unwrap();
    let own = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8([&output.stdout[..], &own].concat()).unwrap()
}

/// Adds up the series of a counter.
fn total(metrics: &str, name: &str) -> u64 {
    let series = metrics.lines().filter(|line| line.starts_with(name));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Sends a request for each object. `NAME` stands for its name, in the path and in the body.
async fn measure(servers: &ApiServers, method: &Method, path: &str, body: &Value) -> Cost {
    let rest = servers.rest(0).await.unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };

    let before = settled_metrics(servers).await;
    for index in 0..REQUESTS {
        let name = format!("object-{index}");
        let path = format!("/api/v1/namespaces/default/{}", path.replace("NAME", &name));
        let (code, reply) =
            rest.request(method.clone(), &path, body.replace("NAME", &name)).await.unwrap();
        assert!(code < 300, "{method} {path}: {reply}");
    }
    let after = settled_metrics(servers).await;

    let per_request = |name: &str, unit: usize| {
        let divisor = REQUESTS * unit as u64;
        (total(&after, name) - total(&before, name) + divisor / 2) / divisor
    };
    Cost {
        calls: per_request("grpc_server_started_total", 1),
        fsyncs: per_request("etcd_disk_wal_fsync_duration_seconds_count", 1),
        objects_received: per_request(
            "etcd_network_client_grpc_received_bytes_total",
            OBJECT_BYTES,
        ),
        objects_sent: per_request("etcd_network_client_grpc_sent_bytes_total", OBJECT_BYTES),
        decodes: per_request("apiserver_storage_decodes_total", 1),
    }
}

#[tokio::test]
async fn each_request_costs_at_most_one_store_call_fsync_and_decode() {
    let servers = ApiServers::start(1).await.unwrap();
    let account = r#"{"metadata": {"name": "default"}}"#;
    let rest = servers.rest(0).await.unwrap();
    rest.request(Method::POST, "/api/v1/namespaces/default/serviceaccounts", account)
        .await
        .unwrap();

    let metadata = json!({"name": "NAME", "annotations": {"padding": "x".repeat(OBJECT_BYTES)}});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let label = json!({"metadata": {"labels": {"patched": "yes"}}});
    let binding = json!({"metadata": {"name": "NAME"}, "target": {"name": "n1"}});

    let mut differences = Vec::new();
    for (method, path, body, expected) in [
        (Method::POST, "configmaps", json!({"metadata": metadata}), CREATE),
        (Method::GET, "configmaps/NAME", Value::Null, READ),
        (Method::GET, "configmaps?limit=1", Value::Null, READ),
        (Method::PATCH, "configmaps/NAME", label.clone(), UPDATE),
        (Method::DELETE, "configmaps/NAME", Value::Null, DELETE),
        (Method::POST, "pods", pod, CREATE),
        (Method::POST, "pods/NAME/binding", binding, UPDATE),
        (Method::PATCH, "pods/NAME/status", json!({"status": {"phase": "Running"}}), UPDATE),
        (Method::PATCH, "pods/NAME", label, UPDATE),
    ] {
        let cost = measure(&servers, &method, path, &body).await;
        if cost != expected {
            differences.push(format!("{method} {path}: {cost:?}, expected {expected:?}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
