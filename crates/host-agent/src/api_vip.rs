//! The virtual IP of the API (`--api-vip`), which one control-plane host holds at a time.
//!
//! A host is a candidate only while its own API server can read from the store, so a host that is
//! cut off from the quorum releases the address.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use client::Client;
use daemon::{Channel, Context};
use host::address;
use host::settings::ClusterSection;
use k8s_openapi::api::core::v1::Namespace;
use tokio::sync::watch;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of consecutive failed probes after which a host releases the address. It outlasts a
/// leader election in the store.
const FAILURE_THRESHOLD: u32 = 3;

/// Checks that the virtual IP is not this host's own address, and warns if it cannot hold it.
///
/// # Errors
/// If the virtual IP is one of this host's interface addresses.
pub fn check(cluster: &ClusterSection) -> anyhow::Result<()> {
    let Some(address) = cluster.api_vip else { return Ok(()) };
    ensure!(
        !address::interface_addresses().contains(&address),
        "the virtual IP {address} is an address of this host. Pass an unused address of the \
         hosts' subnet as --api-vip"
    );

    if !proxy::virtual_ip::is_on_link(address) {
        host::warning!(
            "the virtual IP {address} is on none of this host's subnets, so this host \
             cannot hold it."
        );
    }
    Ok(())
}

/// Makes this host a candidate for `address` whenever its own API server, behind `channel`, works.
/// A failure of the leader election stops `ctx`.
pub fn start(address: IpAddr, channel: Channel, ctx: &Context) {
    let (is_serving, eligible) = watch::channel(false);
    ctx.tasks.spawn_loop("API probe", probe(Client::new(channel, "ironclad"), is_serving));

    // Shutdown waits for a critical task, so the election can still remove the address.
    let election_ctx = ctx.clone();
    let election = async move { proxy::virtual_ip::run(address, eligible, &election_ctx).await };
    ctx.tasks.spawn_critical("virtual IP", election);
}

/// Reports whether the API server completes consistent reads.
async fn probe(client: Client, is_serving: watch::Sender<bool>) {
    // The host is not a candidate until a probe has succeeded.
    let mut failures = FAILURE_THRESHOLD;
    loop {
        let read = tokio::time::timeout(PROBE_TIMEOUT, client.get::<Namespace>("", "kube-system"));
        failures = if matches!(read.await, Ok(Ok(_))) { 0 } else { failures.saturating_add(1) };

        let eligible = failures < FAILURE_THRESHOLD;
        let has_changed =
            is_serving.send_if_modified(|current| std::mem::replace(current, eligible) != eligible);
        if has_changed {
            tracing::info!(eligible, "this host's candidacy for the virtual IP changed");
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
