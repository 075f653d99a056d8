//! Services on a real node: load balancing, session affinity, NodePorts, and rejection without
//! endpoints.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::load::fetch;
use integration_tests::{Cluster, ClusterWatcher, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use serde_json::{Value, json};
use testkit::wait::eventually_within;

const PODS: usize = 3;

/// Requests needed to hit every backend. The chance that one of three pods gets none is 3 in 10^7.
const REQUESTS: usize = 40;

/// Maximum time for nftables rules to catch up with a Service.
const RULES_MAX: Duration = Duration::from_secs(2);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_serves_services", || host::block_on(serves_services()))])
}

async fn create(watcher: &ClusterWatcher, name: &str, spec: Value) -> anyhow::Result<Value> {
    let metadata = json!({"name": name, "namespace": "default"});
    watcher.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;
    watcher.wait_for("the Service", |watcher| watcher.get::<Service>("default", name)).await
}

fn address(service: &Value) -> anyhow::Result<String> {
    Ok(format!("{}:80", service["spec"]["clusterIP"].as_str().context("no cluster IP")?))
}

/// Returns the pods that respond at `address`.
async fn responding_pods(address: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut pods = BTreeSet::new();
    for _ in 0..REQUESTS {
        let page = fetch(address, "/").await?;
        let line = page.lines().find(|line| line.starts_with("pod: "));
        pods.insert(line.context("the response names no pod")?.to_owned());
    }

    Ok(pods)
}

async fn serves_services() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": PODS,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{
                    "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                    "env": [{"name": "DRAIN_SECONDS", "value": "0"}],
                    "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
                }]},
            },
        },
    }))
    .await?;
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    let selector = json!({"app": "web"});
    let plain = create(&watcher, "plain", json!({"selector": selector, "ports": ports})).await?;
    let sticky = json!({"selector": selector, "ports": ports, "sessionAffinity": "ClientIP"});
    let sticky = create(&watcher, "sticky", sticky).await?;
    let node_port_service = json!({"type": "NodePort", "selector": selector, "ports": ports});
    let node_port_service = create(&watcher, "outside", node_port_service).await?;
    let empty = json!({"selector": {"app": "nobody"}, "ports": ports});
    let empty = create(&watcher, "empty", empty).await?;
    watcher.wait_for_ready_pods("web", PODS).await?;

    // A plain Service reaches every pod, and one with session affinity reaches just one.
    let plain = address(&plain)?;
    eventually_within(RULES_MAX, "all pods are in the rules", async || {
        let pods = responding_pods(&plain).await?;
        ensure!(pods.len() == PODS, "{pods:?}");
        Ok(())
    })
    .await?;
    let sticky = address(&sticky)?;
    eventually_within(RULES_MAX, "the Service responds", async || fetch(&sticky, "/").await)
        .await?;
    let chosen = responding_pods(&sticky).await?;
    ensure!(chosen.len() == 1, "one client, but {chosen:?}");

    // The NodePort responds on the node's address.
    let node = watcher.get::<Node>("", "n1").context("no node")?;
    let ip = node["status"]["addresses"][0]["address"].as_str().context("no address")?;
    let port = &node_port_service["spec"]["ports"][0]["nodePort"];
    eventually_within(RULES_MAX, "the node port responds", async || {
        fetch(&format!("{ip}:{port}"), "/").await
    })
    .await?;

    expect_refused(&address(&empty)?).await?;

    // Connections are also refused once the last pod is deleted.
    watcher.merge_patch::<Deployment>("web", json!({"spec": {"replicas": 0}})).await?;

    // Terminating pods still serve if there are no others.
    watcher.wait_for("no pod", |watcher| watcher.list::<Pod>().is_empty().then_some(())).await?;
    expect_refused(&plain).await?;
    cluster.check_log(&[])
}

/// A Service without endpoints refuses connections at once instead of timing out.
async fn expect_refused(address: &str) -> anyhow::Result<()> {
    eventually_within(RULES_MAX, "the connection is refused", async || {
        let connecting = tokio::net::TcpStream::connect(address);
        let Ok(result) = tokio::time::timeout(Duration::from_millis(500), connecting).await else {
            anyhow::bail!("{address}: a timeout in place of a refusal");
        };
        let error = result.err().context("the connection was accepted")?;
        ensure!(error.kind() == std::io::ErrorKind::ConnectionRefused, error);
        Ok(())
    })
    .await
}
