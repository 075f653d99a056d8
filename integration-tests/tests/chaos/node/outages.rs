//! Temporary outages of a node's disk or API server: running pods keep working, pending work
//! catches up, and nothing leaks.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use integration_tests::load::{LoadGenerator, fetch};
use integration_tests::processes::DaemonProcesses;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, is_ready, name, uid};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use serde_json::Value;
use testkit::wait::eventually;

use super::{check_no_leaks, deployment, env_or, pod_resources};

/// Default length of an outage in seconds. The `AWAY_S` environment variable overrides it.
const DEFAULT_OUTAGE_SECONDS: u64 = 5;

pub(super) async fn survives_read_only_disk() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let before = pod_resources(cluster.dir())?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(deployment(3)).await?;
    let pods = watcher.wait_for_ready_pods("web", 3).await?;
    let load = LoadGenerator::start(&address(&pods[0])?);
    let node = cluster.dir().join("node");

    // Bind-mount on top, because the underlying mount has files open for writing and cannot be made
    // read-only.
    let on_node = |line: &str| host::output("sh", &["-ec", line, &node.display().to_string()]);
    on_node("mount --rbind $0 $0; mount -o remount,bind,ro $0")?;
    let reported = async {
        kill_container(&pods[1])?;
        watcher.client.delete::<Pod>("default", name(&pods[2]), DeleteOptions::default()).await?;
        eventually("the replacement pod reports why it cannot start", async || {
            let (events, _) = watcher.client.list::<Event>(&Scope::default()).await?;
            let reports_read_only = |event: &Event| {
                let is_new = !pods
                    .iter()
                    .any(|pod| event.involved_object.name.as_deref() == Some(name(pod)));

                is_new
                    && event
                        .message
                        .as_ref()
                        .is_some_and(|text| text.to_lowercase().contains("read-only file system"))
            };
            ensure!(events.iter().any(reports_read_only), "{events:?}");

            Ok(())
        })
        .await
    };
    let reported = reported.await;
    on_node("mount --make-rprivate $0; umount --lazy $0")?;
    reported?;

    // With the disk writable again, the node catches up.
    wait_for_restart(&watcher, &pods[1]).await?;
    watcher.wait_for_ready_pods("web", 3).await?;
    println!("{} requests to the pod that was left alone, none failed", load.stop().await?);

    // Some orphans are only collected after minutes, so check for leaks only in long runs.
    if env_or("AWAY_S", DEFAULT_OUTAGE_SECONDS)? > DEFAULT_OUTAGE_SECONDS {
        check_no_leaks(&watcher, cluster.dir(), &before).await?;
    }
    drop(watcher);
    cluster.purge()
}

/// Stops the API server for a while and checks that the node keeps running and restarting
/// containers.
pub(super) async fn survives_api_server_outage() -> anyhow::Result<()> {
    let mut daemons = DaemonProcesses::prepare()?;
    for daemon in ["store", "apiserver", "scheduler", "controller-manager", "node-agent"] {
        daemons.start(daemon)?;
    }
    let watcher = eventually("the API server responds", async || daemons.watcher().await).await?;
    watcher
        .wait_for("the node is ready", |watcher| watcher.get::<Node>("", "n1").filter(is_ready))
        .await?;
    let dir = daemons.kubeconfig()?;
    let before = pod_resources(&dir)?;
    watcher.create::<Deployment>(deployment(2)).await?;
    let pods = watcher.wait_for_ready_pods("web", 2).await?;
    let load = LoadGenerator::start(&address(&pods[0])?);

    // The node restarts a killed container while the API server is down.
    daemons.kill("apiserver")?;
    tokio::time::sleep(Duration::from_secs(env_or("AWAY_S", DEFAULT_OUTAGE_SECONDS)?)).await;
    kill_container(&pods[1])?;
    let killed = address(&pods[1])?;
    eventually("the container has exited", async || {
        fetch(&killed, "/").await.err().context("not yet")
    })
    .await?;
    eventually("the container restarts without an API server", async || fetch(&killed, "/").await)
        .await?;
    daemons.start("apiserver")?;

    // Once the API server is back, the status catches up and no pod has been replaced.
    wait_for_restart(&watcher, &pods[1]).await?;
    let uids = |pods: &[Value]| pods.iter().map(|pod| uid(pod).to_owned()).collect::<BTreeSet<_>>();
    ensure!(
        uids(&watcher.wait_for_ready_pods("web", 2).await?) == uids(&pods),
        "pods were replaced"
    );
    println!("{} requests to the pod that was left alone, none failed", load.stop().await?);
    super::replace_pods(&watcher.client, 1).await?;
    watcher.wait_for_rollout("web").await?;
    check_no_leaks(&watcher, &dir, &before).await
}

fn address(pod: &Value) -> anyhow::Result<String> {
    Ok(format!("{}:8080", pod["status"]["podIP"].as_str().context("no address")?))
}

/// Kills the processes of a pod's container.
fn kill_container(pod: &Value) -> anyhow::Result<()> {
    let id = container_status(pod, "web")["containerID"].as_str().context("no container")?;
    let groups = host::cgroups(&[id.trim_start_matches("containerd://").to_owned()]);
    let group: &Path = groups.first().context("no cgroup")?;
    let pids = std::fs::read_to_string(group.join("cgroup.procs"))?;
    host::kill(&pids.lines().map(str::parse).collect::<Result<Vec<_>, _>>()?)
}

async fn wait_for_restart(watcher: &ClusterWatcher, pod: &Value) -> anyhow::Result<()> {
    watcher
        .wait_for("the pod whose container was killed is ready again", |watcher| {
            let current = watcher.get::<Pod>("default", name(pod))?;
            (is_ready(&current) && container_status(&current, "web")["restartCount"] != 0)
                .then_some(())
        })
        .await
}
