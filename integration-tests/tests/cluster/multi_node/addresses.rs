//! Hosts with several addresses, and hosts whose address changes.

use anyhow::{Context as _, ensure};
use client::Client;
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use testkit::wait::eventually;

use super::{JoinedHost, NEAR, add_host, join_command};

/// The worker's address changes, and then the server's.
pub(super) async fn nodes_follow_address_changes() -> anyhow::Result<()> {
    let host = add_host(NEAR)?;
    let cluster = Cluster::with_node()?.with_args(&["--set", "health.listen=127.0.0.1:9100"]);
    cluster.up()?;
    let worker = JoinedHost::new("near", host, &join_command(&cluster)?)?;
    let admin = cluster.client()?;

    worker.host.run("ip", &["addr", "del", "10.78.0.2/24", "dev", "eth0"])?;
    worker.host.run("ip", &["addr", "add", "10.78.0.22/24", "dev", "eth0"])?;
    wait_for_node_ip(&admin, "near", "10.78.0.22").await?;

    // This request needs a serving certificate for the new address.
    let metrics_path = "/api/v1/nodes/near/proxy/metrics/resource";
    let kubeconfig = cluster.dir().join("admin.kubeconfig").display().to_string();
    let reach_worker =
        || host::output("kubectl", &["--kubeconfig", &kubeconfig, "get", "--raw", metrics_path]);
    eventually("the API server reaches the worker", async || reach_worker()).await?;

    host::output("ip", &["addr", "del", "10.78.0.1/24", "dev", NEAR.0])?;
    host::output("ip", &["addr", "add", "10.78.0.11/24", "dev", NEAR.0])?;
    wait_for_node_ip(&admin, "n1", "10.78.0.11").await?;
    eventually("the kubernetes Service has only the new address", async || {
        let slice = admin.get::<EndpointSlice>("default", "kubernetes").await?;
        let addresses: Vec<_> =
            slice.endpoints.into_iter().flatten().flat_map(|e| e.addresses).collect();
        ensure!(addresses == ["10.78.0.11"], "{addresses:?}");
        Ok(())
    })
    .await?;

    let metrics = host::output("curl", &["-sS", "http://127.0.0.1:9100/metrics"])?;
    ensure!(metrics.contains("ironclad_node_address_changes_total 1\n"), "{metrics}");

    // The worker still runs, and knows only the old address. A fresh join command brings it back.
    let command = join_command(&cluster)?;
    ensure!(command.contains("10.78.0.11"), "{command}");
    let join: Vec<&str> = command.split_whitespace().skip(1).chain(["--detach"]).collect();
    worker.ironclad(&join)?;
    eventually("the API server reaches the worker again", async || reach_worker()).await?;
    Ok(())
}

/// The default route leads to a NAT link, and the cluster is told to use the private one.
pub(super) async fn flags_configure_both_nodes() -> anyhow::Result<()> {
    let host = add_host(NEAR)?;
    host::add_uplink("10.0.2.15", "10.0.2.2")?;
    let cluster = Cluster::with_node()?
        .with_args(&["--node-ip", "10.78.0.1", "--cluster-domain", "corp.internal"])
        .with_args(&["--disable", "dns,ingress", "--node-label", "example.com/rack=7"]);
    cluster.up()?;

    let command = format!("{} --node-taint gpu=yes:NoSchedule", join_command(&cluster)?.trim());
    let worker = JoinedHost::new("near", host, &command)?;
    let admin = cluster.client()?;
    wait_for_node_ip(&admin, "n1", "10.78.0.1").await?;

    eventually("the first node has its labels", async || {
        let labels = admin.get::<Node>("", "n1").await?.metadata.labels.unwrap_or_default();
        ensure!(labels.get("example.com/rack").is_some_and(|rack| rack == "7"), "{labels:?}");
        ensure!(labels.contains_key("node-role.kubernetes.io/control-plane"), "{labels:?}");
        Ok(())
    })
    .await?;

    let taints = admin.get::<Node>("", "near").await?.spec.and_then(|spec| spec.taints);
    ensure!(taints.iter().flatten().any(|taint| taint.key == "gpu"), "{taints:?}");

    // The worker has learned the cluster's settings, so neither node runs a DNS server.
    let shown = worker.ironclad(&["config", "show", "cluster.cluster_domain"])?;
    ensure!(shown.contains("corp.internal"), "{shown}");
    let dns_service = admin.get::<Service>("kube-system", "kube-dns").await;
    ensure!(dns_service.is_err_and(|error| error.is_not_found()), "a DNS server is running");

    let certificate = std::fs::read_to_string(cluster.dir().join("pki/apiserver.crt"))?;
    ensure!(auth::pki::has_host(&certificate, "10.0.2.15"), "the other address is not covered");
    Ok(())
}

async fn wait_for_node_ip(admin: &Client, node: &str, ip: &str) -> anyhow::Result<()> {
    eventually(&format!("{node} has the address {ip}"), async || {
        let addresses = admin.get::<Node>("", node).await?.status.and_then(|s| s.addresses);
        let first = addresses.into_iter().flatten().find(|address| address.type_ == "InternalIP");
        ensure!(first.context("no address")?.address == ip, "another address");
        Ok(())
    })
    .await
}
