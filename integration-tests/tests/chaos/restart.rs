//! The whole cluster is killed during a rollout and resumes it after a restart.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, is_ready, uid};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use testkit::wait::eventually;

use crate::cluster::admin_certificate;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_resumes_rollout_after_a_kill", || host::block_on(resumes_rollout())),
        ("root_control_plane_renews_its_certificates", || host::block_on(renews_certificates())),
    ])
}

async fn renews_certificates() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let old = admin_certificate::make_due(&cluster)?;

    let renewed = async || {
        ensure!(cluster.log()?.contains("certificates are due"), "{}", cluster.log()?);
        ensure!(admin_certificate::read(&cluster)? != old);
        Ok(cluster.client()?.list::<Pod>(&client::client::Scope::default()).await?)
    };

    eventually("the renewed certificate is accepted", renewed).await.map(drop)
}

fn deployment(name: &str, replicas: u32) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"terminationGracePeriodSeconds": 2, "containers": [{
                    "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                    "env": [{"name": "GREETING", "value": "one"}, {"name": "DRAIN_SECONDS", "value": "1"}],
                    "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
                }]},
            },
        },
    })
}

/// Returns the container IDs of ready pods, keyed by pod UID.
fn running_containers(watcher: &ClusterWatcher) -> BTreeMap<String, String> {
    let pods = watcher.list::<Pod>();
    let ready = pods.iter().filter(|p| is_ready(p));
    ready
        .filter_map(|p| {
            Some((
                uid(p).to_owned(),
                container_status(p, "web")["containerID"].as_str()?.to_owned(),
            ))
        })
        .collect()
}

async fn resumes_rollout() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(deployment("still", 2)).await?;
    watcher.create::<Deployment>(deployment("web", 4)).await?;
    watcher.wait_for_ready_pods("still", 2).await?;
    watcher.wait_for_ready_pods("web", 4).await?;
    // Start a rollout and kill the cluster process partway through it.
    let env = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": "two"}]);
    watcher.client.patch::<Deployment>("default", "web", client::Patch::Json(env)).await?;
    watcher
        .wait_for("the first new pod is ready, and not all are", |watcher| {
            let updated =
                watcher.get::<Deployment>("default", "web")?["status"]["updatedReplicas"].as_u64();
            (1..4).contains(&updated?).then_some(())
        })
        .await?;
    let before = running_containers(&watcher);
    let unchanged_pods: Vec<Value> = watcher.pods("still");
    let processes = |pods: &[Value]| -> anyhow::Result<Vec<Vec<i32>>> {
        let id = |p: &Value| container_status(p, "web")["containerID"].as_str().map(str::to_owned);
        pods.iter().map(|p| host::container_processes(&id(p).context("no id")?)).collect()
    };
    let pids = processes(&unchanged_pods)?;
    drop(watcher);
    cluster.kill()?;
    ensure!(processes(&unchanged_pods)? == pids, "containers died with the cluster process");

    // After a restart, the rollout finishes and running containers are adopted.
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.wait_for_rollout("web").await?;
    watcher
        .wait_for("the old pods are gone", |watcher| {
            let pods = watcher.list::<Pod>();
            (pods.len() == 6 && pods.iter().all(is_ready)).then_some(())
        })
        .await?;
    let sets = watcher.list::<ReplicaSet>();
    ensure!(sets.len() == 3, "a resumed rollout must not create a ReplicaSet: {sets:#?}");
    for pod in watcher.list::<Pod>() {
        let status = container_status(&pod, "web");
        ensure!(status["restartCount"] == 0, "restarted: {pod:#}");
        if let Some(id) = before.get(uid(&pod)) {
            ensure!(status["containerID"] == *id.as_str(), "not the same container: {pod:#}");
        }
    }
    let kept = |p: &Value| before.contains_key(uid(p));
    ensure!(watcher.pods("still").iter().all(kept), "unchanged pods were replaced");
    ensure!(processes(&unchanged_pods)? == pids, "unchanged containers were restarted");

    // The kill can interrupt a sandbox creation.
    cluster.check_log(&["killing leaked shim"])
}
