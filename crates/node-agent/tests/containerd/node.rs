//! Tests node registration, pod CIDR assignment, readiness and the Lease, with a real embedded
//! containerd and an in-memory API server.
//!
//! Requires root, containerd, runc and the CNI plugins. The test is ignored if any is missing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Cache, Client, InformerSpec};
use daemon::Context;
use k8s_openapi::api::core::v1::Node;
use node_agent::cm::device_manager::DeviceManager;
use node_agent::host::mounts::unmount_below;
use node_agent::node_status::{NodeSettings, NodeStatusUpdater};
use node_agent::runtime::Runtime;
use node_agent::runtime::containerd::process::EmbeddedContainerd;
use node_agent::volumes::VolumeManager;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use tokio_util::sync::CancellationToken;

use crate::CNI_BIN;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn run_test() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("containerd");
    let containerd = EmbeddedContainerd::new(&dir, "containerd", Path::new(CNI_BIN));
    let ctx = Context::new(CancellationToken::new());
    let outcome = check_node_becomes_ready(&containerd, scratch.path(), &ctx).await;

    ctx.shutdown.cancel();
    let joined = tokio::time::timeout(TEST_TIMEOUT, ctx.tasks.join()).await;
    let stopped = containerd.purge().await;
    unmount_below(scratch.path())?;
    outcome?;
    stopped?;

    joined.context("tasks did not shut down")?
}

/// Returns the status and message of the node's condition of this type.
fn condition(node: &Value, condition_type: &str) -> (String, String) {
    let conditions = node["status"]["conditions"].as_array();
    let matching = conditions.into_iter().flatten().find(|c| c["type"] == condition_type);
    let text =
        |field: &str| matching.map_or("", |c| c[field].as_str().unwrap_or_default()).to_owned();
    (text("status"), text("message"))
}

async fn wait_for_node(
    api: &FakeApi,
    description: &str,
    predicate: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let get_node = |api: &FakeApi| api.get("", "nodes", "", "n1").unwrap_or_default();
    let waited =
        tokio::time::timeout(TEST_TIMEOUT, api.wait_for(|api| predicate(&get_node(api)))).await;
    ensure!(waited.is_ok(), "{description}: {}", get_node(api));
    Ok(get_node(api))
}

async fn check_node_becomes_ready(
    containerd: &EmbeddedContainerd,
    scratch: &Path,
    ctx: &Context,
) -> anyhow::Result<()> {
    let api = FakeApi::new();
    let runtime = Runtime::new(containerd.start().await?);
    let client = Client::new(api.channel(), "node-agent");
    let cache = Cache::builder(client.clone())
        .kind(InformerSpec::<Node>::all().fields("metadata.name=n1"))
        .start(ctx);
    let settings = NodeSettings {
        name: "n1".to_owned(),
        ips: vec!["192.0.2.1".to_owned()],
        lease_duration: std::time::Duration::from_secs(40),
        max_pods: 110,
        port: 10250,
        data_dir: scratch.to_owned(),
        ..NodeSettings::default()
    };

    let devices = Arc::new(DeviceManager::new(scratch.join("device-plugins")));
    let unused_channel = node_agent::runtime::unix_channel(&scratch.join("nobody"));
    let pods = scratch.join("pods");
    let drivers = Arc::default();
    let volumes = VolumeManager::new(pods, client.clone(), unused_channel, drivers, "n1", ctx);
    let updater = NodeStatusUpdater {
        settings,
        runtime,
        client,
        cache,
        devices,
        volumes,
        shutting_down: tokio::sync::watch::channel(false).1,
        pressure: tokio::sync::watch::channel(Vec::new()).1,
        tunnels: None,
        cni_dir: Some(containerd.cni_dir.clone()),
        cni_state_dir: containerd.cni_state_dir(),
        ctx: ctx.clone(),
    };
    ctx.tasks.spawn_critical("node", updater.run());
    // The node registers, but is not ready without a pod CIDR.
    let node = wait_for_node(&api, "registers", |node| !node["metadata"]["uid"].is_null()).await?;
    ensure!(condition(&node, "Ready").0 == "False", "{node}");
    ensure!(node["status"]["capacity"]["pods"] == "110", "{node}");

    // Assigning a pod CIDR makes it ready.
    let mut with_cidr = node;
    with_cidr["spec"] = json!({"podCIDR": "10.213.9.0/24", "podCIDRs": ["10.213.9.0/24"]});
    api.put("", "nodes", with_cidr);
    let node = wait_for_node(&api, "is Ready", |node| condition(node, "Ready").0 == "True").await?;
    let info = &node["status"]["nodeInfo"];
    let version = info["containerRuntimeVersion"].as_str().unwrap_or_default();
    ensure!(version.starts_with("containerd://"), "{info}");
    ensure!(node["spec"]["podCIDR"] == "10.213.9.0/24", "{node}");
    // The node owns and holds its Lease.
    let lease = || api.get("coordination.k8s.io", "leases", "kube-node-lease", "n1");
    wait_for_node(&api, "has a lease", |_| lease().is_some()).await?;
    let lease = lease().context("no lease")?;
    ensure!(lease["metadata"]["ownerReferences"][0]["uid"] == node["metadata"]["uid"], "{lease}");
    ensure!(lease["spec"]["holderIdentity"] == "n1", "{lease}");

    // In the steady state, nothing is written.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let before = api.revision();
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(api.revision() == before, "{} writes", api.revision() - before);
    Ok(())
}
