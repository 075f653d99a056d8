//! A worker is partitioned for longer than its pods' tolerations, then recovers.

use anyhow::{Context as _, ensure};
use client::Patch;
use integration_tests::load::{LoadGenerator, expose, fetch};
use integration_tests::{Cluster, container_status, host, uid};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use testkit::wait::eventually;

use super::{JoinedHost, NEAR, add_host, join_command, wait_for_ready_nodes};
use crate::controllers::daemonset_statefulset::{wait_for_replacements, workload};

pub(super) async fn worker_recovers_from_partition() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let near = JoinedHost::new("near", near, &join_command(&cluster)?)?;
    wait_for_ready_nodes(&watcher, &["n1", "near"]).await?;
    let cordon = |unschedulable| {
        watcher.client.patch::<Node>(
            "",
            "n1",
            Patch::Merge(json!({"spec": {"unschedulable": unschedulable}})),
        )
    };
    let with_short_toleration = |name| {
        let mut set = workload(name, &Value::Null);
        let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1});
        set["spec"]["template"]["spec"]["tolerations"] = json!([toleration]);
        set
    };
    // Cordon the first node so that the Deployment and the StatefulSet land on the worker.
    cordon(true).await?;
    watcher.create::<Deployment>(with_short_toleration("web")).await?;
    watcher.create::<StatefulSet>(with_short_toleration("db")).await?;
    watcher.create::<DaemonSet>(workload("both", &Value::Null)).await?;
    let web = watcher.wait_for_ready_pods("web", 1).await?;
    let db = watcher.wait_for_ready_pods("db", 1).await?;
    cordon(false).await?;
    watcher.wait_for_ready_pods("both", 2).await?;
    expose(&watcher, "web").await?;
    let address = expose(&watcher, "both").await?;
    let overall_load = LoadGenerator::start(&address);

    // Partition the worker by dropping everything that it sends.
    near.host.run("nft", &["add table inet cut; add chain inet cut out { type filter hook postrouting priority 0; policy drop; }"])?;

    // Half of these first go to the unreachable pod and would time out long before the control
    // plane notices.
    let early = futures::future::try_join_all((0..20).map(|_| fetch(&address, "/")));
    early.await.context("a request just after the cut")?;
    watcher
        .wait_for("each Service has only endpoints on the reachable node", |watcher| {
            let slices = watcher.list::<EndpointSlice>();
            let endpoints =
                slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
            let serving = endpoints
                .filter(|e| e["conditions"]["serving"] == true)
                .filter_map(|e| e["nodeName"].as_str());

            serving.eq(["n1", "n1"]).then_some(())
        })
        .await?;
    // The StatefulSet pod is not replaced while it may still be running.
    ensure!(
        watcher.get::<Pod>("default", "db-0").iter().map(uid).eq([uid(&db[0])]),
        "a pod that may still run was replaced"
    );

    let all_succeed = async || {
        let many = futures::future::try_join_all((0..20).map(|_| fetch(&address, "/")));
        tokio::time::timeout(std::time::Duration::from_secs(1), many).await?
    };
    eventually("the proxy has applied the change", all_succeed).await?;
    // Heal the partition. The evicted pods are replaced, and the old `db-0` has stopped by then.
    let recovery_load = LoadGenerator::start(&address);
    near.host.run("nft", &["delete table inet cut"])?;
    wait_for_replacements(&watcher, "db", 1, &db).await?;
    let old_pids = host::container_processes(
        container_status(&db[0], "c")["containerID"].as_str().unwrap_or_default(),
    );
    ensure!(old_pids.unwrap_or_default().is_empty(), "db-0 runs twice");
    wait_for_replacements(&watcher, "web", 1, &web).await?;
    println!("{} requests since the loss was noticed, none failed", recovery_load.stop().await?);
    overall_load.report("a worker with one of two backends is cut off").await?;
    Ok(())
}
