//! What a node changes on its host outside the data directory, and how that is undone.

use std::path::PathBuf;

use anyhow::Context as _;
use daemon::Context;
use host::data_dir::{DataDir, write_if_changed};
use host::layout::{CONTAINERD_SERVICE, Layout};
use host::settings::Settings;
use proxy::linux::routes;
use tokio_util::sync::CancellationToken;

use crate::plan::HostPlan;

/// Returns the file that records one change to the host.
fn record_file(data_dir: &DataDir, key: &str) -> PathBuf {
    data_dir.node_dir().join("network").join(key)
}

/// Records what the plan's node will change, for `down --purge` to undo.
pub(crate) fn record(plan: &HostPlan) -> anyhow::Result<()> {
    let Some(agent) = &plan.node_agent else { return Ok(()) };
    let cluster = &plan.settings.cluster;
    let runtime = agent.containerd_address.as_ref().map(|socket| socket.display().to_string());

    let dir = record_file(plan.data_dir(), "");
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let write = |key, value: String| write_if_changed(&dir.join(key), &value).map(drop);

    write("services", cluster.service_cidr.to_string())?;
    write("dns", cluster.dns_address().to_string())?;
    write("containerd", runtime.unwrap_or_default())?;
    if plan.host.detected.addresses.is_empty() {
        write("address", plan.host.addresses.to_string())?;
    }
    Ok(())
}

/// Gives the loopback interface the addresses on which the plan's daemons listen, and blocks
/// plaintext pod traffic if that must be encrypted.
pub(crate) async fn prepare_network(plan: &HostPlan, ctx: &Context) -> anyhow::Result<()> {
    let Some(proxy) = &plan.proxy else { return Ok(()) };
    let blocked = proxy::wireguard::block_plaintext(proxy, ctx).await;
    blocked.context("cannot block plaintext pod traffic")?;

    if plan.host.detected.addresses.is_empty() {
        for address in plan.host.addresses.iter() {
            routes::add_loopback_address(*address, ctx).await?;
            tracing::info!(%address, "this host has no IP address, assigned one from the pod CIDR");
        }
    }

    // Without the DNS server, its address is left for the Service of another one.
    let dns_address = plan.settings.cluster.dns_address();
    match plan.dns {
        Some(_) => routes::add_loopback_address(dns_address, ctx).await?,
        None => routes::remove_loopback_address(dns_address, ctx).await?,
    }
    Ok(())
}

/// Removes the proxy's rules, and the routes and addresses that [`record`] has noted.
async fn remove_network(data_dir: &DataDir) -> anyhow::Result<()> {
    let ctx = Context::new(CancellationToken::new());
    let read = |key: &str| std::fs::read_to_string(record_file(data_dir, key)).ok();
    proxy::proxier::cleanup(&ctx).await.context("cannot remove the proxy's rules")?;
    host_agent::firewalld::remove(data_dir).context("cannot remove the firewalld policies")?;

    let remove = async {
        proxy::pod_network::remove(&ctx).await?;
        proxy::wireguard::remove(&ctx).await?;
        if let Some(cidrs) = read("services") {
            routes::remove_service_routes(&cidrs, &ctx).await?;
        }

        for addresses in [read("address"), read("dns")].into_iter().flatten() {
            for address in addresses.split(',') {
                routes::remove_loopback_address(address.parse()?, &ctx).await?;
            }
        }
        anyhow::Ok(())
    };
    remove.await.context("cannot remove routes and addresses")
}

/// Reconstructs the node agent's configuration for commands that do not run it. An invalid
/// configuration file must not block a purge, so it gives the defaults.
#[must_use]
pub fn agent_config(data_dir: &DataDir) -> node_agent::Config {
    // The file is missing if the node never started.
    let socket = std::fs::read_to_string(record_file(data_dir, "containerd")).unwrap_or_default();
    let has_unit = Layout::of(data_dir).uses_systemd() && socket.is_empty();
    let given = Settings::load(data_dir).and_then(|settings| settings.daemon("node-agent"));

    node_agent::Config {
        data_dir: data_dir.node_dir(),
        containerd_address: (!socket.is_empty()).then(|| socket.into()),
        containerd_unit: has_unit.then(|| format!("{CONTAINERD_SERVICE}.service")),
        cgroup_root: data_dir.cgroup_root(),
        ..given.unwrap_or_default()
    }
}

/// Stops the containers of a stopped node and removes its nftables rules and routes, as a reboot
/// would. Returns `false` if no node ever ran from this directory.
///
/// # Errors
/// If the container runtime or the kernel rejects a request.
pub fn stop_containers(data_dir: &DataDir) -> anyhow::Result<bool> {
    if !data_dir.node_dir().join("pods").exists() {
        return Ok(false);
    }

    daemon::block_on(async {
        // Containers may need Services while they shut down.
        let stopped = node_agent::stop_containers(&agent_config(data_dir)).await;
        stopped.context("cannot stop the node's containers")?;
        remove_network(data_dir).await.map(|()| true)
    })
}

/// Removes what a stopped node left on the host: containers, mounts, nftables rules and routes.
pub(crate) fn release_host(data_dir: &DataDir) -> anyhow::Result<()> {
    // The rules may be another cluster's if no node ever ran from this directory.
    if !["network", "containerd", "pods"].iter().any(|name| data_dir.node_dir().join(name).exists())
    {
        return Ok(());
    }

    daemon::block_on(async {
        remove_network(data_dir).await?;
        let released = node_agent::release_host(&agent_config(data_dir)).await;
        released.context("cannot remove the node's pods")
    })
}
