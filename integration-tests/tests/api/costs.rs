//! What requests, new pods and an idle cluster cost. Unlike throughput, these counts do not depend on the machine.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::{Cluster, SimulatedNodes};
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};
use testkit::wait::{eventually, eventually_within};
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::objects_client::ObjectsClient;
use wire::apiserver::{self as pb, ListChangesRequest};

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

/// The API server's work for each request that varies a little, with its background work.
#[derive(Debug)]
struct Effort {
    allocations: u64,
    /// How often the bytes of an object are read from the watch cache, to be scanned or sent.
    objects_read: u64,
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

    let rest = servers.rest(0).await.unwrap();
    let response = rest.open(Method::GET, "/metrics", "").await.unwrap();
    let own = response.into_body().collect().await.unwrap().to_bytes();
    scrape(&servers.store_address()) + std::str::from_utf8(&own).unwrap()
}

fn scrape(address: &str) -> String {
    let url = format!("http://{address}/metrics");
    let output = Command::new("curl").args(["--silent", "--fail", &url]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Adds up the series of a counter that have all `labels`, such as `kind="Pod"`.
fn total(metrics: &str, name: &str, labels: &[&str]) -> u64 {
    let series = metrics
        .lines()
        .filter(|line| line.starts_with(name) && labels.iter().all(|label| line.contains(label)));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Sends a request for each object. `NAME` stands for its name, in the path and in the body.
async fn measure(
    servers: &mut ApiServers,
    method: &Method,
    path: &str,
    body: &Value,
) -> (Cost, Effort) {
    let rest = servers.rest(0).await.unwrap();
    let body = if body.is_null() { String::new() } else { body.to_string() };

    let before = settled_metrics(servers).await;
    let allocations_before = servers.allocations(0).unwrap();
    for index in 0..REQUESTS {
        let name = format!("object-{index}");
        let path = format!("/api/v1/namespaces/default/{}", path.replace("NAME", &name));
        let (code, reply) =
            rest.request(method.clone(), &path, body.replace("NAME", &name)).await.unwrap();
        assert!(code < 300, "{method} {path}: {reply}");
    }
    let allocations = (servers.allocations(0).unwrap() - allocations_before) / REQUESTS;
    let after = settled_metrics(servers).await;

    let per_request = |name: &str, unit: usize| {
        let divisor = REQUESTS * unit as u64;
        (total(&after, name, &[]) - total(&before, name, &[]) + divisor / 2) / divisor
    };
    let cost = Cost {
        calls: per_request("grpc_server_started_total", 1),
        fsyncs: per_request("etcd_disk_wal_fsync_duration_seconds_count", 1),
        objects_received: per_request(
            "etcd_network_client_grpc_received_bytes_total",
            OBJECT_BYTES,
        ),
        objects_sent: per_request("etcd_network_client_grpc_sent_bytes_total", OBJECT_BYTES),
        decodes: per_request("apiserver_storage_decodes_total", 1),
    };
    let objects_read = per_request("apiserver_storage_read_bytes_total", OBJECT_BYTES);
    (cost, Effort { allocations, objects_read })
}

#[tokio::test]
async fn each_request_costs_at_most_one_store_call_fsync_and_decode() {
    let mut servers = ApiServers::prepare(1).unwrap();
    servers.server_binary = "examples/count_allocations";
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();

    let account = r#"{"metadata": {"name": "default"}}"#;
    let rest = servers.rest(0).await.unwrap();
    rest.request(Method::POST, "/api/v1/namespaces/default/serviceaccounts", account)
        .await
        .unwrap();

    let metadata = json!({"name": "NAME", "annotations": {"padding": "x".repeat(OBJECT_BYTES)}});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let label = json!({"metadata": {"labels": {"patched": "yes"}}});
    let binding = json!({"metadata": {"name": "NAME"}, "target": {"name": "n1"}});
    let status = json!({"status": {"phase": "Running"}});

    // The limits of allocations are a quarter above the counts.
    let up_to = |allocations, objects_read| Effort { allocations, objects_read };
    let mut differences = Vec::new();
    for (method, path, body, expected, limit) in [
        (Method::POST, "configmaps", json!({"metadata": metadata}), CREATE, up_to(400, 1)),
        (Method::GET, "configmaps/NAME", Value::Null, READ, up_to(110, 1)),
        (Method::GET, "configmaps?limit=1", Value::Null, READ, up_to(150, 1)),
        (Method::PATCH, "configmaps/NAME", label.clone(), UPDATE, up_to(440, 5)),
        (Method::DELETE, "configmaps/NAME", Value::Null, DELETE, up_to(270, 3)),
        (Method::POST, "pods", pod, CREATE, up_to(550, 2)),
        (Method::POST, "pods/NAME/binding", binding, UPDATE, up_to(480, 6)),
        (Method::PATCH, "pods/NAME/status", status, UPDATE, up_to(390, 4)),
        (Method::PATCH, "pods/NAME", label, UPDATE, up_to(520, 6)),
    ] {
        let (cost, effort) = measure(&mut servers, &method, path, &body).await;
        if cost != expected {
            differences.push(format!("{method} {path}: {cost:?}, expected {expected:?}"));
        }
        if effort.allocations > limit.allocations || effort.objects_read > limit.objects_read {
            differences.push(format!("{method} {path}: {effort:?}, at most {limit:?}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[tokio::test]
async fn watch_sends_nothing_for_an_unchanged_projection() -> anyhow::Result<()> {
    const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

    let servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    let (_, created) =
        rest.request(Method::POST, CONFIG_MAPS, r#"{"metadata":{"name":"a"}}"#).await?;
    for patch in [r#"{"binaryData":{"skipped":""}}"#, r#"{"data":{"sent":""}}"#] {
        ensure!(rest.request(Method::PATCH, &format!("{CONFIG_MAPS}/a"), patch).await?.0 == 200);
    }

    let resource =
        pb::Resource { group: String::new(), version: "v1".into(), resource: "configmaps".into() };
    let request = pb::WatchRequest {
        key: Some(pb::Key {
            resource: Some(resource),
            namespace: "default".into(),
            name: String::new(),
        }),
        revision: created["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?,
        projection: Some(pb::Projection { fields: vec!["data".into()], ..Default::default() }),
        skip_unchanged: true,
        ..Default::default()
    };
    let channel = integration_tests::channel(
        &format!("https://{}", servers.address(0)),
        &servers.pki(),
        "admin",
    )?;
    let mut watch = ObjectsClient::new(channel).watch(request).await?.into_inner();

    while let Some(event) = watch.message().await? {
        if event.r#type() == pb::watch_event::Type::Modified {
            let first: Value = serde_json::from_slice(&event.object.unwrap_or_default().json)?;
            ensure!(first["data"] == json!({"sent": ""}), "{first}");
            return Ok(());
        }
    }
    anyhow::bail!("the watch ended")
}

#[tokio::test]
async fn pods_are_decoded_once_for_each_write_and_not_read_while_idle() -> anyhow::Result<()> {
    const PODS: u64 = 100;
    /// The scheduler and the controller manager each see the creation, the binding and the status.
    /// The scheduler decodes a pod again if it has compressed it meanwhile.
    const MAX_DECODES_PER_POD: u64 = 8;

    let address = format!("127.0.0.1:{}", integration_tests::ports::reserve()?);
    let cluster = Cluster::new()?.with_args(&["--set", &format!("health.listen={address}")]);
    cluster.up()?;
    let client = cluster.client()?;
    let _simulator = SimulatedNodes::start(cluster.dir(), &["--count", "2"])?;

    let labels = json!({"app": "web"});
    let metadata = json!({"labels": labels, "annotations": {"padding": "x".repeat(OBJECT_BYTES)}});
    let template =
        json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment: Deployment = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"replicas": PODS, "selector": {"matchLabels": labels}, "template": template},
    }))?;

    eventually("the nodes are ready", async || {
        ensure!(cluster.run_cli(&["get", "nodes"])?.matches(" Ready").count() == 2);
        Ok(())
    })
    .await?;
    client.create(&deployment).await?;
    cluster.run_cli(&["rollout", "status", "deployment/web"])?;

    let decodes = total(&scrape(&address), "informer_decodes_total", &[r#"kind="Pod""#]);
    ensure!((PODS..=PODS * MAX_DECODES_PER_POD).contains(&decodes), "{decodes} decodes");

    // Only the scan of the cluster lists APIServices, and a namespace was due as often.
    let scans = |metrics: &str| {
        total(metrics, "apiserver_request_total", &[r#"resource="apiservices""#, r#"verb="LIST""#])
    };
    let bytes_read = |metrics: &str| total(metrics, "apiserver_storage_read_bytes_total", &[]);
    eventually_within(Duration::from_secs(120), "two scans read no pod", async || {
        let before = scrape(&address);
        let after = eventually_within(Duration::from_secs(60), "two scans have run", async || {
            let metrics = scrape(&address);
            ensure!(scans(&metrics) >= scans(&before) + 2);
            Ok(metrics)
        })
        .await?;

        let bytes = bytes_read(&after) - bytes_read(&before);
        ensure!(bytes < PODS * OBJECT_BYTES as u64 / 2, "{bytes} bytes were read");
        Ok(())
    })
    .await
}
