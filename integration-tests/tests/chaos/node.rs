//! Repeatedly kills a node's processes during rollouts. Afterwards all pods run and no resources
//! have leaked. Nightly runs set `KILLS=500 REPLICAS=100`, or `CHURN_S=600` for seconds of rollouts
//! without kills.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use client::Patch;
use client::client::DeleteOptions;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use testkit::wait::eventually_within;

mod outages;

const KILLS: u64 = 30;

/// Maximum delay between kills. It varies so that kills hit different pod lifecycle phases.
const MAX_KILL_INTERVAL_MS: u64 = 900;

/// Interval between rollouts in the churn phase.
const CHURN_PERIOD_S: u64 = 20;
const REPLICAS: u64 = 4;

/// Timeout for node cleanup after all pods are deleted. Orphan collection takes minutes.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_survives_repeated_kills", || host::block_on(survives_repeated_kills())),
        ("root_node_outage_read_only_disk", || host::block_on(outages::survives_read_only_disk())),
        ("root_node_outage_api_server", || host::block_on(outages::survives_api_server_outage())),
    ])
}

/// Reads a number from an environment variable, or returns `default`.
fn env_or(name: &str, default: u64) -> anyhow::Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().context(text))
}

fn deployment(replicas: u64) -> Value {
    let image = "ironclad/demo:0.1.0";
    let policy = "IfNotPresent";
    let mounts = json!([{"name": "memory", "mountPath": "/memory"}]);

    json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"rollingUpdate": {"maxSurge": "5%", "maxUnavailable": "50%"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {
                "terminationGracePeriodSeconds": 1,
                "initContainers": [{
                    "name": "first", "image": image, "imagePullPolicy": policy, "volumeMounts": mounts,
                    "command": ["/demo", "write", "/memory/file", "there"],
                }],
                "containers": [{
                    "name": "web", "image": image, "imagePullPolicy": policy, "volumeMounts": mounts,
                    "env": [{"name": "ROUND", "value": "0"}],
                    "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
                }],
                "volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}],
            }},
        },
    })
}

/// Returns the substring that identifies this cluster's cgroup paths.
fn cgroup_marker(cluster: &Path) -> String {
    cluster.display().to_string().replace('/', "-")
}

/// Returns the PIDs of the cluster's containerd shims.
fn shim_processes(cluster: &Path) -> Vec<i32> {
    let dir = cluster.display().to_string();
    let is_shim = |pid: &i32| {
        let line = host::command_line(*pid);
        line.contains("containerd-shim") && line.contains(&dir)
    };
    host::processes().filter(is_shim).collect()
}

/// Returns the PIDs of the processes in the cluster's containers.
fn container_processes(cluster: &Path) -> Vec<i32> {
    let group = cgroup_marker(cluster);
    let is_in_container = |pid: &i32| {
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        groups.contains(&group) && !host::command_line(*pid).contains("containerd-shim")
    };
    host::processes().filter(is_in_container).collect()
}

/// Lists the host resources that the cluster's pods hold.
fn pod_resources(cluster: &Path) -> anyhow::Result<BTreeSet<String>> {
    let dir = cluster.display().to_string();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    let mut resources: BTreeSet<String> = mounts
        .filter(|mount_point| mount_point.contains(&dir))
        .map(|mount_point| format!("mount {mount_point}"))
        .collect();

    resources.extend(host::mounted_networks()?.into_iter().map(|name| format!("network {name}")));
    let links = host::output("ip", &["-o", "link"])?;
    let links = links.lines().filter_map(|line| line.split_whitespace().nth(1));
    resources.extend(links.map(|name| format!("interface {name}")));

    let group = cgroup_marker(cluster);
    let groups = host::cgroups(&["pod".to_owned()]).into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with("pod") && path.display().to_string().contains(&group)
    });
    resources.extend(groups.map(|path| format!("cgroup {}", path.display())));

    let allocated = cluster.join("node/containerd/cni/state/ironclad");
    let allocated = std::fs::read_dir(allocated).into_iter().flatten().flatten();
    let allocated = allocated.map(|entry| entry.file_name().to_string_lossy().into_owned());
    resources.extend(
        allocated.filter(|name| name.parse::<IpAddr>().is_ok()).map(|ip| format!("address {ip}")),
    );

    resources.extend(
        shim_processes(cluster)
            .into_iter()
            .chain(container_processes(cluster))
            .map(|pid| format!("process {pid} {}", host::command_line(pid))),
    );

    Ok(resources)
}

/// Starts a rollout by setting the `ROUND` environment variable to `n`.
async fn replace_pods(client: &client::Client, n: u64) -> anyhow::Result<()> {
    let round = json!([{
        "op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": n.to_string(),
    }]);
    client.patch::<Deployment>("default", "web", Patch::Json(round)).await?;
    Ok(())
}

async fn survives_repeated_kills() -> anyhow::Result<()> {
    let kills = env_or("KILLS", KILLS)?;
    let replicas = env_or("REPLICAS", REPLICAS)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let before = pod_resources(cluster.dir())?;
    let mut watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(deployment(replicas)).await?;

    for n in 1..=kills {
        replace_pods(&watcher.client, n).await?;
        tokio::time::sleep(Duration::from_millis(n * 317 % MAX_KILL_INTERVAL_MS)).await;

        let one_of = |pids: Vec<i32>| pids.get(n as usize % pids.len().max(1)).copied();
        // Rotate through the victims: the cluster process, containerd, a shim and a container.
        let victim = match n % 4 {
            0 => {
                cluster.kill()?;
                cluster.up()?;
                watcher = cluster.watcher().await?;
                None
            }
            1 => {
                let file = cluster.dir().join("node/containerd/containerd.pid");
                std::fs::read_to_string(file).ok().and_then(|pid| pid.trim().parse().ok())
            }
            2 => one_of(shim_processes(cluster.dir())),
            _ => one_of(container_processes(cluster.dir())),
        };

        // The process may have just exited.
        let _gone = victim.map(|pid| host::kill(&[pid]));
    }

    // Optionally keep rolling without kills.
    for n in 1..=env_or("CHURN_S", 0)? / CHURN_PERIOD_S {
        tokio::time::sleep(Duration::from_secs(CHURN_PERIOD_S)).await;
        replace_pods(&watcher.client, kills + n).await?;
    }

    // Allow one timeout per ten replicas.
    for retries_left in (0..=replicas / 10).rev() {
        match watcher.wait_for_rollout("web").await {
            Err(error) if retries_left == 0 => return Err(error),
            Err(_) => {}
            Ok(_) => break,
        }
    }

    let left = check_no_leaks(&watcher, cluster.dir(), &before).await;
    left.with_context(|| cluster.log().unwrap_or_default())
}

/// Deletes the Deployment and waits until the host has no resources beyond `before`.
async fn check_no_leaks(
    watcher: &ClusterWatcher,
    dir: &Path,
    before: &BTreeSet<String>,
) -> anyhow::Result<()> {
    watcher.client.delete::<Deployment>("default", "web", DeleteOptions::default()).await?;
    watcher
        .wait_for("no pod is left", |watcher| watcher.list::<Pod>().is_empty().then_some(()))
        .await?;

    let cleaned_up = eventually_within(CLEANUP_TIMEOUT, "no resource is leaked", async || {
        let current = pod_resources(dir)?;
        let left: Vec<&String> = current.difference(before).collect();
        ensure!(left.is_empty(), "{left:#?}");
        Ok(())
    });
    let Err(error) = cleaned_up.await else { return Ok(()) };

    let containerd_log = std::fs::read_to_string(dir.join("node/containerd/containerd.log"))?;
    let errors: Vec<&str> =
        containerd_log.lines().filter(|line| !line.contains("level=info")).collect();
    bail!("{error:#}\n{}", errors.join("\n"))
}
