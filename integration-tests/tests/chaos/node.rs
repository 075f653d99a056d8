//! The programs of a node are killed again and again while its pods are replaced: in the end what should run runs, and nothing
//! is there that no pod owns. `KILLS=500 REPLICAS=100` is for a night, as is `CHURN_S=600`: seconds of replacing without kills.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use client::Patch;
use client::client::Delete;
use integration_tests::{Cluster, Seen, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use libtest_mimic::Trial;
use serde_json::{Value, json};

mod outages;

const KILLS: u64 = 30;
/// The longest time between two kills. It differs each time, so that each finds pods at another point of their lives.
const BETWEEN_MS: u64 = 900;
/// How often pods are replaced while nothing is killed.
const CHURN_PERIOD_S: u64 = 20;
const REPLICAS: u64 = 4;
/// How long the node may take to clean up after all pods are gone: it is sure of what is left behind only after minutes.
const CLEAN: Duration = Duration::from_secs(240);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_outlives_what_is_killed", || host::block_on(kills())),
        ("root_node_outage_of_writes_to_its_disk", || host::block_on(outages::read_only())),
        ("root_node_outage_of_its_api_server", || host::block_on(outages::api_server())),
    ])
}

/// A number that may be asked for in place of the usual one.
fn asked(name: &str, usual: u64) -> anyhow::Result<u64> {
    std::env::var(name).map_or(Ok(usual), |text| text.parse().context(text))
}

fn deployment(replicas: u64) -> Value {
    let (image, policy) = ("ironclad/demo:0.1.0", "IfNotPresent");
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

/// What the cgroups of the cluster in this directory have in their path.
fn group(cluster: &Path) -> String {
    cluster.display().to_string().replace('/', "-")
}

/// Processes of the cluster's pods: the shims that watch over containers, or the containers' own.
fn processes(cluster: &Path, shims: bool) -> Vec<i32> {
    let (dir, group) = (cluster.display().to_string(), group(cluster));
    let is = |pid: &i32| {
        let line = host::command_line(*pid);
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let shim = line.contains("containerd-shim");
        if shims { shim && line.contains(&dir) } else { !shim && groups.contains(&group) }
    };
    host::processes().filter(is).collect()
}

/// What there is on the machine for pods of the cluster.
fn held(cluster: &Path) -> anyhow::Result<BTreeSet<String>> {
    let dir = cluster.display().to_string();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    let mut held: BTreeSet<String> =
        mounts.filter(|at| at.contains(&dir)).map(|at| format!("mount {at}")).collect();
    held.extend(host::mounted_networks()?.into_iter().map(|name| format!("network {name}")));
    let links = host::output("ip", &["-o", "link"])?;
    let links = links.lines().filter_map(|line| line.split_whitespace().nth(1));
    held.extend(links.map(|name| format!("interface {name}")));
    let group = group(cluster);
    let groups = host::cgroups(&["pod".to_owned()]).into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with("pod") && path.display().to_string().contains(&group)
    });
    held.extend(groups.map(|path| format!("cgroup {}", path.display())));
    let given = cluster.join("node/containerd/cni/state/ironclad");
    let given = std::fs::read_dir(given).into_iter().flatten().flatten();
    let given = given.map(|entry| entry.file_name().to_string_lossy().into_owned());
    held.extend(
        given.filter(|name| name.parse::<IpAddr>().is_ok()).map(|ip| format!("address {ip}")),
    );
    held.extend(
        [true, false]
            .iter()
            .flat_map(|shims| processes(cluster, *shims))
            .map(|pid| format!("process {pid} {}", host::command_line(pid))),
    );
    Ok(held)
}

async fn replace_pods(client: &client::Client, n: u64) -> anyhow::Result<()> {
    let round = json!([{
        "op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": n.to_string(),
    }]);
    client.patch::<Deployment>("default", "web", "", Patch::Json(round)).await?;
    Ok(())
}

async fn kills() -> anyhow::Result<()> {
    let (kills, replicas) = (asked("KILLS", KILLS)?, asked("REPLICAS", REPLICAS)?);
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let before = held(cluster.dir())?;
    let mut seen = cluster.seen().await?;
    seen.create::<Deployment>(deployment(replicas)).await?;
    for n in 1..=kills {
        replace_pods(&seen.client, n).await?;
        tokio::time::sleep(Duration::from_millis(n * 317 % BETWEEN_MS)).await;
        let one_of = |pids: Vec<i32>| pids.get(n as usize % pids.len().max(1)).copied();
        let victim = match n % 4 {
            0 => {
                cluster.kill()?;
                cluster.up()?;
                seen = cluster.seen().await?;
                None
            }
            1 => {
                let file = cluster.dir().join("node/containerd/containerd.pid");
                std::fs::read_to_string(file).ok().and_then(|pid| pid.trim().parse().ok())
            }
            2 => one_of(processes(cluster.dir(), true)),
            _ => one_of(processes(cluster.dir(), false)),
        };
        // It may just have ended by itself.
        let _gone = victim.map(|pid| host::kill(&[pid]));
    }
    for n in 1..=asked("CHURN_S", 0)? / CHURN_PERIOD_S {
        tokio::time::sleep(Duration::from_secs(CHURN_PERIOD_S)).await;
        replace_pods(&seen.client, kills + n).await?;
    }
    // Each ten of them may take as long as one.
    for more in (0..=replicas / 10).rev() {
        match seen.rolled_out("web").await {
            Err(error) if more == 0 => return Err(error),
            Err(_) => {}
            Ok(_) => break,
        }
    }
    let left = leaves_nothing(&seen, cluster.dir(), &before).await;
    left.with_context(|| cluster.log().unwrap_or_default())
}

/// Removes the Deployment, and waits until the machine has no more than `before`.
async fn leaves_nothing(seen: &Seen, dir: &Path, before: &BTreeSet<String>) -> anyhow::Result<()> {
    seen.client.delete::<Deployment>("default", "web", Delete::default()).await?;
    seen.until("no pod is left", |seen| seen.all::<Pod>().is_empty().then_some(())).await?;
    let deadline = Instant::now() + CLEAN;
    loop {
        let now = held(dir)?;
        let left: Vec<&String> = now.difference(before).collect();
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let of_runtime = std::fs::read_to_string(dir.join("node/containerd/containerd.log"))?;
            let faults = of_runtime.lines().filter(|line| !line.contains("level=info"));
            let faults: Vec<&str> = faults.collect();
            bail!("left by no pod: {left:#?}\n{}", faults.join("\n"));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
