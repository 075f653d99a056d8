//! Rolls 200 Deployments on simulated nodes while each control plane daemon is killed in turn. The
//! cluster must converge with no orphaned objects.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Client, Patch};
use futures::StreamExt as _;
use integration_tests::host::Trial;
use integration_tests::processes::DaemonProcesses;
use integration_tests::{ClusterWatcher, SimulatedNodes, host, is_ready, name};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use testkit::wait::eventually;

const DEPLOYMENTS: usize = 200;
const REPLICAS: usize = 2;
const NODES: usize = 20;

/// In start order. They are killed in reverse, so the store goes last.
const CONTROL_PLANE: [&str; 4] = ["store", "apiserver", "scheduler", "controller-manager"];

/// Delay between kills.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum concurrent writes.
const WRITES_MAX: usize = 16;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_rollouts_survive_control_plane_crashes", || {
        host::block_on(rollouts_converge())
    })])
}

fn deployment(nth: usize) -> Value {
    let app = format!("d{nth}");
    json!({
        "metadata": {"name": app, "namespace": "default"},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": {"app": app}},
            "template": {
                "metadata": {"labels": {"app": app}},
                "spec": {"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": "one"}]},
            },
        },
    })
}

/// Retries a write while the API server restarts.
async fn retry<T, F: Future<Output = Result<T, client::Error>>>(
    mut write: impl FnMut() -> F,
) -> anyhow::Result<()> {
    eventually("the API server accepts a write", async || match write().await {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    })
    .await
}

async fn create(client: &Client) -> anyhow::Result<()> {
    let creations = futures::stream::iter(0..DEPLOYMENTS).map(|nth| async move {
        let deployment: Deployment = serde_json::from_value(deployment(nth))?;
        retry(|| client.create(&deployment)).await
    });

    let creations: Vec<_> = creations.buffer_unordered(WRITES_MAX).collect().await;
    creations.into_iter().collect()
}

async fn roll(client: &Client) -> anyhow::Result<()> {
    let image = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "two"}]);
    let rolled = futures::stream::iter(0..DEPLOYMENTS).map(|nth| {
        let image = image.clone();
        async move {
            let name = format!("d{nth}");
            let patch = || Patch::Json(image.clone());
            retry(|| client.patch::<Deployment>("default", &name, patch())).await
        }
    });

    let rolled: Vec<_> = rolled.buffer_unordered(WRITES_MAX).collect().await;
    rolled.into_iter().collect()
}

/// Returns `Some` once every Deployment has finished rolling out `image`.
fn all_rolled_out(watcher: &ClusterWatcher, image: &str) -> Option<()> {
    let deployments = watcher.list::<Deployment>();
    let done = |d: &Value| {
        let status = &d["status"];
        status["observedGeneration"] == d["metadata"]["generation"]
            && ["replicas", "updatedReplicas", "availableReplicas"]
                .iter()
                .all(|field| status[*field] == REPLICAS)
            && d["spec"]["template"]["spec"]["containers"][0]["image"] == image
    };
    (deployments.len() == DEPLOYMENTS && deployments.iter().all(done)).then_some(())
}

async fn rollouts_converge() -> anyhow::Result<()> {
    let mut daemons = DaemonProcesses::prepare()?;
    for daemon in CONTROL_PLANE {
        daemons.start(daemon)?;
    }

    let watcher = daemons.watcher().await?;
    let dir = daemons.kubeconfig()?;
    let _fleet = SimulatedNodes::start(&dir, &["--count", &NODES.to_string()])?;
    watcher
        .wait_for("the nodes are there", |s| (s.list::<Node>().len() == NODES).then_some(()))
        .await?;

    // Kill each daemon while the Deployments are being created.
    let writer = daemons.client()?;
    let (created, killed) = tokio::join!(create(&writer), kill_each(&mut daemons));
    created.context("create")?;
    killed?;
    watcher.wait_for("all are rolled out", |s| all_rolled_out(s, "one")).await?;

    // Kill each daemon again while they are being updated.
    let (rolled, killed) = tokio::join!(roll(&writer), kill_each(&mut daemons));
    rolled.context("roll")?;
    killed?;
    watcher.wait_for("all are rolled again", |s| all_rolled_out(s, "two")).await?;
    watcher.wait_for("nothing is left over", |s| check_converged(s).is_ok().then_some(())).await?;

    check_converged(&watcher)
}

async fn kill_each(daemons: &mut DaemonProcesses) -> anyhow::Result<()> {
    for daemon in CONTROL_PLANE.into_iter().rev() {
        tokio::time::sleep(KILL_INTERVAL).await;
        daemons.kill(daemon)?;
        daemons.start(daemon)?;
    }

    Ok(())
}

/// Checks that the pod count is right and that each pod is ready, up to date, and has an existing
/// node and owner.
fn check_converged(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let sets: BTreeMap<String, Value> = watcher
        .list::<ReplicaSet>()
        .into_iter()
        .map(|set| (set["metadata"]["uid"].as_str().unwrap_or_default().to_owned(), set))
        .collect();

    let pods = watcher.list::<Pod>();
    let mut pods_per_app: BTreeMap<String, usize> = BTreeMap::new();
    for pod in &pods {
        let owner = pod["metadata"]["ownerReferences"][0]["uid"].as_str().unwrap_or_default();
        let set = sets.get(owner).with_context(|| format!("{} has no owner", name(pod)))?;
        ensure!(pod["spec"]["containers"][0]["image"] == "two", "{} is old", name(pod));
        ensure!(is_ready(pod), "{} is not ready", name(pod));

        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        ensure!(watcher.get::<Node>("", node).is_some(), "{} is on {node:?}", name(pod));
        *pods_per_app
            .entry(set["metadata"]["labels"]["app"].as_str().unwrap_or_default().to_owned())
            .or_default() += 1;
    }

    ensure!(pods_per_app.len() == DEPLOYMENTS, "pods of {} Deployments", pods_per_app.len());
    let wrong = pods_per_app.iter().find(|(_, count)| **count != REPLICAS);
    ensure!(wrong.is_none(), "{wrong:?}");
    ensure!(sets.len() == 2 * DEPLOYMENTS, "{} ReplicaSets", sets.len());

    let idle = sets.values().filter(|set| set["spec"]["replicas"] == 0).count();
    ensure!(idle == DEPLOYMENTS, "{idle} ReplicaSets are scaled down");
    Ok(())
}
