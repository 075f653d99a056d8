//! A node cannot write to its disk, or has no API server, for a while: what runs goes on, the rest is made up for, and nothing is left.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::client::{Delete, Scope};
use integration_tests::load::{Load, fetch};
use integration_tests::processes::Apart;
use integration_tests::store_cluster::soon;
use integration_tests::{Cluster, Seen, container, host, name, ready, uid};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use serde_json::Value;

use super::{asked, deployment, held, leaves_nothing};

const AWAY_S: u64 = 5;

pub(super) async fn read_only() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let (before, seen) = (held(cluster.dir())?, cluster.seen().await?);
    seen.create::<Deployment>(deployment(3)).await?;
    let pods = seen.ready_pods("web", 3).await?;
    let (load, node) = (Load::start(&address(&pods[0])?), cluster.dir().join("node"));

    // A mount on top: the one below cannot be made read-only while files are open for writing.
    let on_node = |line: &str| host::output("sh", &["-ec", line, &node.display().to_string()]);
    on_node("mount --rbind $0 $0; mount -o remount,bind,ro $0")?;
    let told = async {
        kill(&pods[1])?;
        seen.client.delete::<Pod>("default", name(&pods[2]), Delete::default()).await?;
        soon("the pod in its place says why it does not start", async || {
            let (events, _) = seen.client.list::<Event>(&Scope::default()).await?;
            let says = |event: &Event| {
                let is_new = !pods
                    .iter()
                    .any(|pod| event.involved_object.name.as_deref() == Some(name(pod)));
                is_new
                    && event
                        .message
                        .as_ref()
                        .is_some_and(|text| text.to_lowercase().contains("read-only file system"))
            };
            ensure!(events.iter().any(says), "{events:?}");
            Ok(())
        })
        .await
    };
    let told = told.await;
    on_node("mount --make-rprivate $0; umount --lazy $0")?;
    told?;

    restarted(&seen, &pods[1]).await?;
    seen.ready_pods("web", 3).await?;
    println!("{} requests to the pod that was left alone, none failed", load.stop().await?);
    // Of some leftovers the agent is sure only after minutes, for which a night has time.
    if asked("AWAY_S", AWAY_S)? > AWAY_S {
        leaves_nothing(&seen, cluster.dir(), &before).await?;
    }
    drop(seen);
    cluster.purge()
}

/// For `AWAY_S` seconds.
pub(super) async fn api_server() -> anyhow::Result<()> {
    let mut apart = Apart::prepare()?;
    for daemon in ["store", "apiserver", "scheduler", "controller-manager", "node-agent"] {
        apart.start(daemon)?;
    }
    let seen = soon("the API server answers", async || apart.seen().await).await?;
    seen.until("the node is ready", |seen| seen.one::<Node>("", "n1").filter(ready)).await?;
    let dir = apart.kubeconfig()?;
    let before = held(&dir)?;
    seen.create::<Deployment>(deployment(2)).await?;
    let pods = seen.ready_pods("web", 2).await?;
    let load = Load::start(&address(&pods[0])?);

    apart.kill("apiserver")?;
    tokio::time::sleep(Duration::from_secs(asked("AWAY_S", AWAY_S)?)).await;
    kill(&pods[1])?;
    let killed = address(&pods[1])?;
    soon("a container has ended", async || fetch(&killed, "/").await.err().context("not yet"))
        .await?;
    soon("it is started again without anybody to ask", async || fetch(&killed, "/").await).await?;
    apart.start("apiserver")?;

    restarted(&seen, &pods[1]).await?;
    let uids = |pods: &[Value]| pods.iter().map(|pod| uid(pod).to_owned()).collect::<BTreeSet<_>>();
    ensure!(uids(&seen.ready_pods("web", 2).await?) == uids(&pods), "pods were replaced");
    println!("{} requests to the pod that was left alone, none failed", load.stop().await?);
    super::replace_pods(&seen.client, 1).await?;
    seen.rolled_out("web").await?;
    leaves_nothing(&seen, &dir, &before).await
}

fn address(pod: &Value) -> anyhow::Result<String> {
    Ok(format!("{}:8080", pod["status"]["podIP"].as_str().context("no address")?))
}

/// Kills what runs in a pod's container.
fn kill(pod: &Value) -> anyhow::Result<()> {
    let id = container(pod, "web")["containerID"].as_str().context("no container")?;
    let groups = host::cgroups(&[id.trim_start_matches("containerd://").to_owned()]);
    let group: &Path = groups.first().context("no cgroup")?;
    let pids = std::fs::read_to_string(group.join("cgroup.procs"))?;
    host::kill(&pids.lines().map(str::parse).collect::<Result<Vec<_>, _>>()?)
}

async fn restarted(seen: &Seen, pod: &Value) -> anyhow::Result<()> {
    seen.until("the pod whose container was killed is ready again", |seen| {
        let now = seen.one::<Pod>("default", name(pod))?;
        (ready(&now) && container(&now, "web")["restartCount"] != 0).then_some(())
    })
    .await
}
