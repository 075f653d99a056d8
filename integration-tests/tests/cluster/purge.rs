//! `ironclad down --purge` restores the host to its original state.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, uid};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use serde_json::{Value, json};
use testkit::wait::eventually_within;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_purge_leaves_nothing", || {
            host::block_on(purge_leaves_nothing(ClusterState::Running))
        }),
        ("root_node_purge_after_a_kill_leaves_nothing", || {
            host::block_on(purge_leaves_nothing(ClusterState::Killed))
        }),
    ])
}

const HOST_PORT: u16 = 18080;
const API_PORT: u16 = 16443;

async fn create_workloads(watcher: &ClusterWatcher) -> anyhow::Result<Vec<Value>> {
    let meta = |name: &str| json!({"name": name, "namespace": "default"});
    watcher.create::<ConfigMap>(json!({"metadata": meta("map"), "data": {"a": "b"}})).await?;
    watcher.create::<Service>(json!({
        "metadata": meta("web"),
        "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
    }))
    .await?;

    watcher.create::<Deployment>(json!({
        "metadata": meta("web"),
        "spec": {
            "replicas": 2, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {
                "containers": [{
                    "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                    "resources": {"requests": {"cpu": "10m", "memory": "8Mi"}},
                    "volumeMounts": [{"name": "map", "mountPath": "/map"}, {"name": "memory", "mountPath": "/memory"}],
                }],
                "volumes": [
                    {"name": "map", "configMap": {"name": "map"}},
                    {"name": "memory", "emptyDir": {"medium": "Memory"}},
                ],
            }},
        },
    }))
    .await?;

    // One of these host ports would hijack the API server's port.
    let port = |port: u16| json!({"containerPort": 8080, "hostPort": port});
    let container = json!({
        "name": "c", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
        "ports": [port(API_PORT), port(HOST_PORT)],
    });

    watcher
        .create::<Pod>(json!({"metadata": meta("port"), "spec": {"containers": [container]}}))
        .await?;

    let pods = watcher.wait_for_ready_pods("web", 2).await?;
    eventually_within(Duration::from_secs(30), "the host port responds", async || {
        Ok(TcpStream::connect(("127.0.0.1", HOST_PORT))?)
    })
    .await?;

    Ok(pods)
}

/// Returns the pods' network namespaces as they appear in the mount table.
fn networks(pods: &[Value]) -> anyhow::Result<BTreeSet<String>> {
    let mut networks = BTreeSet::new();
    for pod in pods {
        let id = container_status(pod, "web")["containerID"].as_str().context("no container")?;
        for pid in host::container_processes(id)? {
            let link = std::fs::read_link(format!("/proc/{pid}/ns/net"))?;
            networks.insert(link.to_string_lossy().into_owned());
        }
    }

    Ok(networks)
}

/// The state of the cluster when it is purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClusterState {
    Running,
    /// Its process and containerd were killed.
    Killed,
}

/// Purges a cluster that is in `state`, and checks that the host is as it was before.
async fn purge_leaves_nothing(state: ClusterState) -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?.with_port(API_PORT);
    let before = host::host_footprint(cluster.dir())?;
    cluster.up()?;

    let watcher = cluster.watcher().await?;
    let pods = create_workloads(&watcher).await?;
    let fresh_client = cluster.client()?;

    fresh_client
        .get::<Pod>("default", "port")
        .await
        .context("a pod has the port of the API server")?;

    let networks = networks(&pods)?;
    let uids: Vec<String> = pods.iter().map(|pod| uid(pod).to_owned()).collect();

    // Check that these exist while running, so that their absence afterwards proves something.
    ensure!(networks.is_subset(&host::mounted_networks()?), "{networks:?} are not mounted");
    ensure!(!host::cgroups(&uids).is_empty(), "no cgroups of {uids:?}");

    let during = host::host_footprint(cluster.dir())?;
    for kind in ["mount", "process", "interface", "address", "route", "rule", "file"] {
        let grown = during.difference(&before).any(|trace| trace.starts_with(kind));
        ensure!(grown, "a running cluster shows no {kind}");
    }

    drop(watcher);
    if state == ClusterState::Killed {
        cluster.kill()?;
        let pid = std::fs::read_to_string(cluster.dir().join("node/containerd/containerd.pid"))?;
        host::kill(&[pid.trim().parse()?])?;
    } else {
        cluster.check_log(&[])?;
    }

    // The purge must restore the original footprint exactly.
    cluster.purge()?;
    let after = host::host_footprint(cluster.dir())?;
    let leftovers: Vec<&String> = after.difference(&before).collect();
    ensure!(leftovers.is_empty(), "left behind: {leftovers:#?}");

    let removed: Vec<&String> = before.difference(&after).collect();
    ensure!(removed.is_empty(), "removed from the host: {removed:#?}");
    ensure!(!cluster.dir().exists(), "files are left");

    let groups = host::cgroups(&uids);
    ensure!(groups.is_empty(), "cgroups are left: {groups:?}");

    let mounted = host::mounted_networks()?;
    ensure!(networks.is_disjoint(&mounted), "network namespaces of pods are left");
    Ok(())
}
