//! Objects with which a tenant could exhaust a host or take over its ports.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::Scope;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, resident_mib};
use k8s_openapi::api::core::v1::{ConfigMap, Event, Node, Pod, Service};
use serde_json::{Value, json};
use testkit::wait::eventually_within;

use crate::node::pods::pod;

const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How much the oversized pods may add to the memory of `ironclad up`.
const GROWTH_MIB_MAX: u64 = 64;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_oversized_pods_get_an_event_and_affect_nothing_else", || {
            host::block_on(oversized_pods())
        }),
        ("root_service_cannot_take_over_the_api_port", || host::block_on(api_port())),
    ])
}

/// Waits for a Warning event about the object called `name` whose message contains `text`.
async fn wait_for_warning(watcher: &ClusterWatcher, name: &str, text: &str) -> anyhow::Result<()> {
    let is_warning = |event: &Event| {
        event.involved_object.name.as_deref() == Some(name)
            && event.type_.as_deref() == Some("Warning")
    };

    eventually_within(EVENT_TIMEOUT, &format!("a warning about {name} says {text:?}"), async || {
        let events = watcher.client.list::<Event>(&Scope::default()).await?.0;
        let warnings: Vec<String> =
            events.into_iter().filter(is_warning).filter_map(|event| event.message).collect();
        ensure!(warnings.iter().any(|message| message.contains(text)), "{warnings:?}");
        Ok(())
    })
    .await
}

fn memory_mib(cluster: &Cluster) -> anyhow::Result<u64> {
    let pid = std::fs::read_to_string(cluster.dir().join("ironclad.pid"))?;
    resident_mib(pid.trim().parse()?)
}

async fn oversized_pods() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let metadata = json!({"name": "big", "namespace": "default"});
    watcher
        .create::<ConfigMap>(json!({"metadata": metadata, "data": {"k": "x".repeat(500_000)}}))
        .await?;
    let before_mib = memory_mib(&cluster)?;

    // Few enough variables that a regression fails this test and not the host that runs it.
    let variable =
        |n: u32| json!({"name": format!("V{n}"), "value": format!("$(V{0})$(V{0})", n - 1)});
    let env: Value = (1..=22).map(variable).collect();
    watcher
        .create::<Pod>(pod("doubling", json!({"containers": [{"name": "c", "env": env}]})))
        .await?;

    // A volume that projects the same large key a hundred times.
    let items: Value = (0..100).map(|n| json!({"key": "k", "path": format!("f{n}")})).collect();
    let spec = json!({
        "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "configMap": {"name": "big", "items": items}}],
    });
    watcher.create::<Pod>(pod("repeating", spec)).await?;

    wait_for_warning(&watcher, "doubling", "environment would exceed the limit").await?;
    wait_for_warning(&watcher, "repeating", "volumes would exceed the limit").await?;
    watcher
        .wait_for("both pods explain their state", |watcher| {
            let doubling = watcher.get::<Pod>("default", "doubling")?;
            let repeating = watcher.get::<Pod>("default", "repeating")?;
            let reason = &container_status(&doubling, "c")["state"]["waiting"]["reason"];
            (reason == "CreateContainerConfigError"
                && repeating["status"]["reason"] == "PodTooLarge")
                .then_some(())
        })
        .await?;
    let growth_mib = memory_mib(&cluster)?.saturating_sub(before_mib);
    ensure!(growth_mib < GROWTH_MIB_MAX, "memory grew by {growth_mib} MiB");

    // After a restart the cluster works, and the pod starts once its ConfigMap is small enough.
    cluster.kill()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.merge_patch::<ConfigMap>("big", json!({"data": {"k": "x"}})).await?;
    let pods = watcher.wait_for_ready_pods("repeating", 1).await?;
    ensure!(pods[0]["status"]["reason"].is_null(), "{}", pods[0]["status"]);
    Ok(())
}

async fn api_port() -> anyhow::Result<()> {
    const API_PORT: u16 = 7443;

    host::add_uplink("192.0.2.1", "192.0.2.254")?;
    let cluster = Cluster::with_node()?.with_port(API_PORT);
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let node = watcher.get::<Node>("", "n1").context("no node")?;
    let address = node["status"]["addresses"][0]["address"].as_str().context("no address")?;

    let ports = json!([{"port": API_PORT}]);
    for (name, spec) in [
        ("balancer", json!({"type": "LoadBalancer", "ports": ports})),
        ("external", json!({"externalIPs": [address], "ports": ports})),
    ] {
        let metadata = json!({"name": name, "namespace": "default"});
        watcher.create::<Service>(json!({"metadata": metadata, "spec": spec})).await?;
        wait_for_warning(&watcher, name, "Port 7443/TCP is not forwarded").await?;
    }

    // The Services have no endpoints, so their rules would reject this connection.
    tokio::net::TcpStream::connect((address, API_PORT))
        .await
        .context("connect to the API server")?;
    Ok(())
}
