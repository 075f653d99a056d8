//! DaemonSets, StatefulSets and preemption with real containers.

use anyhow::{Context as _, ensure};
use client::Patch;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, host, is_ready, name, uid};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod, ReplicationController, Service};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use serde_json::{Value, json};

const IMAGE: &str = "ironclad/demo:0.1.0";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_runs_daemon_and_stateful_sets", || {
            host::block_on(runs_daemon_and_stateful_sets())
        }),
        ("root_node_preempts_for_a_higher_priority_pod", || {
            host::block_on(preempts_lower_priority_pod())
        }),
    ])
}

pub(crate) fn workload(name: &str, extra_spec: &Value) -> Value {
    let mut set = json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{"name": "c", "image": IMAGE, "env": [{"name": "GREETING", "value": "one"}]}],
                },
            },
        },
    });

    for (key, value) in extra_spec.as_object().into_iter().flatten() {
        set["spec"][key] = value.clone();
    }
    set
}

/// Returns a patch like the one from `kubectl set env`.
pub(crate) fn set_greeting(value: &str) -> Patch {
    Patch::Json(json!([{
        "op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": value,
    }]))
}

/// Waits until `app` has exactly `count` ready pods, none of which is in `old`.
pub(crate) async fn wait_for_replacements(
    watcher: &ClusterWatcher,
    app: &str,
    count: usize,
    old: &[Value],
) -> anyhow::Result<Vec<Value>> {
    watcher
        .wait_for(&format!("{count} new pods of {app}"), |watcher| {
            let pods = watcher.pods(app);
            let fresh = |p: &Value| is_ready(p) && old.iter().all(|o| uid(o) != uid(p));
            (pods.len() == count && pods.iter().all(fresh)).then_some(pods)
        })
        .await
}

async fn runs_daemon_and_stateful_sets() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<DaemonSet>(workload("agent", &Value::Null)).await?;
    watcher
        .create::<Service>(json!({
            "metadata": {"name": "db", "namespace": "default"},
            "spec": {"clusterIP": "None", "selector": {"app": "db"}, "ports": [{"port": 80}]},
        }))
        .await?;
    watcher
        .create::<StatefulSet>(workload("db", &json!({"replicas": 3, "serviceName": "db"})))
        .await?;

    watcher
        .create::<ReplicationController>(workload("old", &json!({"selector": {"app": "old"}})))
        .await?;
    // A ReplicationController replaces a deleted pod.
    let first = watcher.wait_for_ready_pods("old", 1).await?;
    watcher
        .client
        .delete::<Pod>("default", name(&first[0]), client::client::DeleteOptions::default())
        .await?;
    wait_for_replacements(&watcher, "old", 1, &first).await?;

    // StatefulSet pods start in ordinal order and have stable hostnames.
    let agents = watcher.wait_for_ready_pods("agent", 1).await?;
    let mut pods = watcher.wait_for_ready_pods("db", 3).await?;
    pods.sort_by_key(|p| name(p).to_owned());
    let created = |p: &Value| p["metadata"]["creationTimestamp"].as_str().map(str::to_owned);
    ensure!(pods.iter().map(name).eq(["db-0", "db-1", "db-2"]), "{pods:#?}");
    ensure!(pods.is_sorted_by_key(created), "one after the other: {pods:#?}");
    ensure!(pods.iter().all(|p| p["spec"]["hostname"] == p["metadata"]["name"]));

    // A template change recreates every pod and adds a ControllerRevision to each set.
    watcher.client.patch::<DaemonSet>("default", "agent", set_greeting("two")).await?;
    watcher.client.patch::<StatefulSet>("default", "db", set_greeting("two")).await?;
    wait_for_replacements(&watcher, "agent", 1, &agents).await?;
    let pods = wait_for_replacements(&watcher, "db", 3, &pods).await?;
    let everything = client::client::Scope::default();
    let (revisions, _) = watcher.client.list::<ControllerRevision>(&everything).await?;
    ensure!(revisions.len() == 4, "{revisions:#?}");

    // A broken template stalls at the first pod, and reverting it recovers without manual steps.
    let broken = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "none/such:1"}]);
    watcher.client.patch::<StatefulSet>("default", "db", Patch::Json(broken)).await?;
    watcher
        .wait_for("a broken pod", |watcher| {
            let pods = watcher.pods("db");
            pods.iter()
                .find(|p| p["spec"]["containers"][0]["image"] == "none/such:1" && !is_ready(p))
                .map(drop)
        })
        .await?;
    let ready_count = watcher.pods("db").iter().filter(|p| is_ready(p)).count();
    ensure!(ready_count == 2, "{ready_count} of 3 are left");
    let fixed = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": IMAGE}]);
    watcher.client.patch::<StatefulSet>("default", "db", Patch::Json(fixed)).await?;
    let after = watcher.wait_for_ready_pods("db", 3).await?;
    let kept = after.iter().filter(|p| pods.iter().any(|o| uid(o) == uid(p))).count();
    ensure!(kept == 2, "{kept} pods were never touched");

    // Scaling down removes the highest ordinals.
    watcher.merge_patch::<StatefulSet>("db", json!({"spec": {"replicas": 1}})).await?;
    let last = watcher.wait_for_ready_pods("db", 1).await?;
    ensure!(name(&last[0]) == "db-0");
    cluster.check_log(&[])
}

async fn preempts_lower_priority_pod() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let node = watcher.wait_for("the node", |watcher| watcher.list::<Node>().pop()).await?;
    let cpus: i64 = node["status"]["allocatable"]["cpu"].as_str().context("no CPU")?.parse()?;
    // Each pod requests 60% of the node's CPU, so only one fits.
    let cpu_request = format!("{}m", cpus * 600);
    let pod = |name: &str, extra_spec: Value| {
        let mut spec = json!({
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": IMAGE, "resources": {"requests": {"cpu": cpu_request}}}],
        });

        for (key, value) in extra_spec.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": name}}, "spec": spec})
    };
    watcher.create::<PriorityClass>(json!({"metadata": {"name": "high"}, "value": 1000})).await?;
    watcher.create::<Pod>(pod("low", Value::Null)).await?;
    watcher.wait_for_ready_pods("low", 1).await?;
    watcher.create::<Pod>(pod("waits", Value::Null)).await?;
    let why = |pod: &str| cluster.run_cli(&["why", pod, "--scheduling"]);
    let text = why("pod/waits")?;
    ensure!(text.contains("none of 1 node can run it"), "{text}");
    ensure!(text.contains("insufficient free cpu"), "{text}");

    // A higher-priority pod preempts the running one.
    watcher.create::<Pod>(pod("important", json!({"priorityClassName": "high"}))).await?;
    let important = watcher.wait_for_ready_pods("important", 1).await?;
    ensure!(important[0]["status"]["nominatedNodeName"].is_null(), "{:#}", important[0]);
    ensure!(watcher.pods("low").is_empty(), "the lower-priority pod was not preempted");
    let text = why("important")?;
    ensure!(text.contains("default/important runs on"), "{text}");

    // Deleting it frees capacity for the pending pod.
    watcher
        .client
        .delete::<Pod>("default", "important", client::client::DeleteOptions::default())
        .await?;
    watcher.wait_for_ready_pods("waits", 1).await?;
    cluster.check_log(&[])
}
