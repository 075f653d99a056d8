//! The `fast` recovery profile, which a running cluster takes over from one control-plane host.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::Scope;
use client::peer_report::PeerReport;
use client::{Client, Patch};
use integration_tests::netns::NetnsHost;
use integration_tests::{Cluster, host};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use serde_json::json;
use testkit::wait::{eventually, eventually_within};

use super::{JoinedHost, join_command};
use crate::controllers::daemonset_statefulset::workload;

/// The workers, and the last octets of their addresses.
const WORKERS: [(&str, u8); 3] = [("victim", 2), ("second", 3), ("third", 4)];

/// How long each harmless fault lasts. The profile acts on a real one in half this time.
const FAULT_DURATION: Duration = Duration::from_secs(20);

/// The profile's target for the replacement of a stateless pod.
const REPLACEMENT_TIME: Duration = Duration::from_secs(20);

pub(super) async fn fast_profile_evicts_only_from_dead_nodes() -> anyhow::Result<()> {
    host::output("ip", &["link", "add", "switch", "up", "type", "bridge"])?;
    host::output("ip", &["addr", "add", "10.77.0.1/24", "dev", "switch"])?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let mut workers = Vec::new();
    for (name, last_octet) in WORKERS {
        let host = NetnsHost::new(name, &format!("10.77.0.{last_octet}/24"))?;
        connect(name)?;
        workers.push(JoinedHost::new(name, host, &join_command(&cluster)?)?);
    }
    let client = cluster.client()?;
    let original = create_pods_on_victim(&cluster).await?;

    cluster.run_cli(&["config", "set", "cluster.recovery=fast"])?;
    wait_until_all_peers_reply(&client).await.context("the workers follow the setting")?;

    let check_no_eviction = async |fault: &str| {
        wait_until_all_peers_reply(&client).await?;
        let (events, _) = client.list::<Event>(&Scope::default()).await?;
        let is_marked = events.iter().any(|event| event.reason.as_deref() == Some("NodeNotReady"));
        ensure!(!is_marked && running_pods(&client).await? == original, "{fault} caused harm");
        Ok(())
    };

    pause(&workers[0].dir.path().join("ironclad.pid")).await?;
    check_no_eviction("a busy node").await?;

    pause(&cluster.dir().join("ironclad.pid")).await?;
    check_no_eviction("a paused control plane").await?;

    // The workers still reach each other over the switch.
    let table = "add table ip cut; \
        add chain ip cut in { type filter hook input priority -10; }; \
        add rule ip cut in iifname switch drop";
    host::output("nft", &[table])?;
    tokio::time::sleep(FAULT_DURATION).await;
    host::output("nft", &["delete table ip cut"])?;
    check_no_eviction("a partitioned control plane").await?;

    host::output("ip", &["link", "set", "victim", "nomaster"])?;
    let cut_at = Instant::now();
    eventually_within(REPLACEMENT_TIME, "the stateless pod is replaced", async || {
        let pods = running_pods(&client).await?;
        ensure!(pods.iter().any(|(name, node)| name.starts_with("web-") && node != "victim"));
        Ok(())
    })
    .await?;
    println!("replaced {:.1} s after the node was lost", cut_at.elapsed().as_secs_f64());

    // Its container is in fact still running.
    let database = client.get::<Pod>("default", "db-0").await?;
    ensure!(database.metadata.deletion_timestamp.is_none(), "the StatefulSet's pod was evicted");

    connect("victim")?;
    super::wait_for_ready_nodes(&cluster.watcher().await?, &["victim"]).await
}

fn connect(port: &str) -> anyhow::Result<()> {
    host::output("ip", &["link", "set", port, "master", "switch"]).map(drop)
}

/// Stops the process of a host for `FAULT_DURATION`.
async fn pause(pid_file: &std::path::Path) -> anyhow::Result<()> {
    let pid = host::read_pid(pid_file)?.to_string();
    host::output("kill", &["-STOP", &pid])?;
    tokio::time::sleep(FAULT_DURATION).await;
    host::output("kill", &["-CONT", &pid]).map(drop)
}

/// Creates the Deployment `web` and the StatefulSet `db`, and returns their pods.
async fn create_pods_on_victim(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, String>> {
    let watcher = cluster.watcher().await?;
    let cordon_others = async |is_cordoned: bool| {
        for node in ["n1", "second", "third"] {
            let patch = Patch::Merge(json!({"spec": {"unschedulable": is_cordoned}}));
            watcher.client.patch::<Node>("", node, patch).await?;
        }
        anyhow::Ok(())
    };

    cordon_others(true).await?;
    watcher.create::<Deployment>(workload("web", &json!({}))).await?;
    watcher.create::<StatefulSet>(workload("db", &json!({"serviceName": "db"}))).await?;
    watcher.wait_for_ready_pods("web", 1).await?;
    watcher.wait_for_ready_pods("db", 1).await?;
    cordon_others(false).await?;

    running_pods(&watcher.client).await
}

/// Returns the node of each pod that is running and not being deleted, by the pod's name.
async fn running_pods(client: &Client) -> anyhow::Result<BTreeMap<String, String>> {
    let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
    let running = pods.into_iter().filter_map(|pod| {
        let is_running = pod.status?.phase? == "Running";
        let name = pod.metadata.name.filter(|_| pod.metadata.deletion_timestamp.is_none())?;
        is_running.then_some((name, pod.spec?.node_name?))
    });
    Ok(running.collect())
}

/// Waits until every node has sent a new heartbeat, which says that it reaches all others.
async fn wait_until_all_peers_reply(client: &Client) -> anyhow::Result<()> {
    let scope = Scope { namespace: "kube-node-lease".into(), ..Scope::default() };
    let since = jiff::Timestamp::now();

    eventually("all nodes reach each other", async || {
        let (leases, _) = client.list::<Lease>(&scope).await?;
        ensure!(leases.len() == WORKERS.len() + 1);

        for lease in leases {
            let report = PeerReport::from_lease(&lease);
            let renewed = lease.spec.and_then(|spec| spec.renew_time).context("never renewed")?;
            ensure!(renewed.0 > since && report == Some(PeerReport::default()), "{report:?}");
        }
        Ok(())
    })
    .await
}
