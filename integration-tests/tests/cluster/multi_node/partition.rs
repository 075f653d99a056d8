//! A worker loses its network for longer than its pods tolerate, and gets it back.

use anyhow::{Context as _, ensure};
use client::Patch;
use integration_tests::load::{Load, expose, fetch};
use integration_tests::store_cluster::soon;
use integration_tests::{Cluster, container, host, uid};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use super::{Joined, NEAR, invitation, plug, ready};
use crate::controllers::daemonset_statefulset::{renewed, set};

pub(super) async fn worker() -> anyhow::Result<()> {
    let near = plug(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let near = Joined::new("near", near, &invitation(&cluster)?)?;
    ready(&seen, &["n1", "near"]).await?;
    let cordon = |on| {
        seen.client.patch::<Node>(
            "",
            "n1",
            "",
            Patch::Merge(json!({"spec": {"unschedulable": on}})),
        )
    };
    let impatient = |name| {
        let mut set = set(name, &Value::Null);
        let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1});
        set["spec"]["template"]["spec"]["tolerations"] = json!([toleration]);
        set
    };
    cordon(true).await?;
    seen.create::<Deployment>(impatient("web")).await?;
    seen.create::<StatefulSet>(impatient("db")).await?;
    seen.create::<DaemonSet>(set("both", &Value::Null)).await?;
    let (web, db) = (seen.ready_pods("web", 1).await?, seen.ready_pods("db", 1).await?);
    cordon(false).await?;
    seen.ready_pods("both", 2).await?;
    expose(&seen, "web").await?;
    let address = expose(&seen, "both").await?;
    let throughout = Load::start(&address);

    near.machine.run("nft", &["add table inet cut; add chain inet cut out { type filter hook postrouting priority 0; policy drop; }"])?;
    // Half of them are sent to the lost pod at first, and would give up long before the control plane notices.
    let early = futures::future::try_join_all((0..20).map(|_| fetch(&address, "/")));
    early.await.context("a request just after the cut")?;
    seen.until("each Service leads to a pod elsewhere, and to no other", |seen| {
        let slices = seen.all::<EndpointSlice>();
        let all = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
        let serving = all
            .filter(|e| e["conditions"]["serving"] == true)
            .filter_map(|e| e["nodeName"].as_str());
        serving.eq(["n1", "n1"]).then_some(())
    })
    .await?;
    ensure!(
        seen.one::<Pod>("default", "db-0").iter().map(uid).eq([uid(&db[0])]),
        "a pod that may still run was replaced"
    );

    let all_answered = async || {
        let many = futures::future::try_join_all((0..20).map(|_| fetch(&address, "/")));
        tokio::time::timeout(std::time::Duration::from_secs(1), many).await?
    };
    soon("the proxy has heard of it too", all_answered).await?;
    let healing = Load::start(&address);
    near.machine.run("nft", &["delete table inet cut"])?;
    renewed(&seen, "db", 1, &db).await?;
    let old = host::container_processes(
        container(&db[0], "c")["containerID"].as_str().unwrap_or_default(),
    );
    ensure!(old.unwrap_or_default().is_empty(), "db-0 runs twice");
    renewed(&seen, "web", 1, &web).await?;
    println!("{} requests since the loss was noticed, none failed", healing.stop().await?);
    throughout.report("a worker with one of two backends is cut off").await?;
    Ok(())
}
