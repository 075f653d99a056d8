//! Two nodes of one subnet, on a network that forwards only the nodes' own addresses.

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, host};
use k8s_openapi::api::apps::v1::DaemonSet;
use serde_json::Value;
use testkit::wait::eventually;

use super::{JoinedHost, NEAR, add_host, join_command};
use crate::controllers::daemonset_statefulset::workload;

pub(super) async fn pods_fall_back_to_the_tunnel() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let near = JoinedHost::new("near", near, &join_command(&cluster)?)?;

    watcher.create::<DaemonSet>(workload("web", &Value::Null)).await?;
    let mut pods = watcher.wait_for_ready_pods("web", 2).await?;
    pods.sort_by_key(|pod| pod["spec"]["nodeName"] != "n1");
    let server = format!("{}:8080", pods[1]["status"]["podIP"].as_str().context("no pod IP")?);

    let works = async |uses_tunnel: bool| -> anyhow::Result<()> {
        let routes = [
            host::output("ip", &["route", "get", server.trim_end_matches(":8080")])?,
            near.host.run("ip", &["route", "show", "10.244.0.0/24"])?,
        ];
        ensure!(routes.iter().all(|route| route.contains("vxlan") == uses_tunnel), "{routes:?}");

        let client = integration_tests::name(&pods[0]);
        cluster.run_cli(&["exec", client, "--", "/demo", "get", &server, "/"]).map(drop)
    };
    let is_reported = async || -> anyhow::Result<()> {
        for status in [cluster.run_cli(&["status"])?, near.ironclad(&["status"])?] {
            ensure!(status.contains("reaches 1 other node"), "{status}");
        }
        Ok(())
    };
    eventually("pod traffic is routed directly", async || works(false).await).await?;
    eventually("both hosts are healthy", &is_reported).await?;

    // Drop pod addresses in both directions, and at first the tunnel too.
    let (port, network) = NEAR;
    let source_check = |device: &str, from: u8, to: u8| {
        format!(
            "table netdev cloud {{ chain check {{ type filter hook ingress device {device} \
             priority 0; ip saddr != {network}.{from} drop; ip daddr != {network}.{to} drop; }}; }}"
        )
    };
    let firewall = "table ip closed { chain input { type filter hook input priority 0; \
                    udp dport 8472 drop; }; }";
    host::output("nft", &[firewall])?;
    host::output("nft", &[&source_check(port, 2, 1)])?;
    near.host.run("nft", &[&source_check("eth0", 1, 2)])?;

    let status = near.ironclad(&["status"]).err().context("status reports no problem")?;
    ensure!(format!("{status:#}").contains("pod network"), "{status:#}");

    host::output("nft", &["delete table ip closed"])?;
    eventually("pod traffic is tunneled", async || works(true).await).await?;
    eventually("both hosts are healthy with the tunnel", &is_reported).await?;

    // A restart keeps the tunnel.
    near.kill()?;
    near.ironclad(&["join", "--detach"])?;
    works(true).await?;

    // The Host's status follows with the agent's next probe.
    eventually("both hosts are healthy after the restart", &is_reported).await
}
