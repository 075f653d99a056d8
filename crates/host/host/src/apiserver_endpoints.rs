//! Tracks the URLs of the cluster's API servers, so that this host can fail over between them.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use client::{Cache, Client, InformerSpec};
use daemon::{Channel, Context};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::address;
use crate::address::API_PORT;
use crate::data_dir::join_config::JoinConfig;
use crate::data_dir::{DataDir, publish, write_if_changed};

/// Connect timeout for each API server that a command probes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls `on_change` with the API server URLs whenever they change, until shutdown.
///
/// # Errors
/// If `on_change` fails, or the informer stops.
pub async fn watch_urls(
    channel: Channel,
    ctx: Context,
    mut on_change: impl FnMut(Vec<String>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let selection = InformerSpec::all().namespace("default").fields("metadata.name=kubernetes");
    let cache = Cache::builder(Client::new(channel, "ironclad"))
        .kind::<EndpointSlice>(selection)
        .start(&ctx);
    let mut changes = cache.changes();

    loop {
        let slice = cache.get::<EndpointSlice>("default", "kubernetes");
        if let Some(urls) =
            slice.map(|slice| urls_from_slice(&slice)).filter(|urls| !urls.is_empty())
        {
            on_change(urls)?;
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

/// Returns the URLs in the EndpointSlice of the `kubernetes` Service.
pub fn urls_from_slice(slice: &EndpointSlice) -> Vec<String> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port);
    let port = port.unwrap_or(i32::from(API_PORT));
    let addresses = slice.endpoints.iter().flatten().flat_map(|e| e.addresses.iter());
    addresses.map(|ip| format!("https://{}:{port}", address::url_host(ip))).collect()
}

/// Saves the URLs of a control-plane host's cluster. A failure is only logged, because the cluster
/// does not depend on the file.
pub fn save_urls(data_dir: &DataDir, urls: &[String]) {
    if let Err(error) = write_if_changed(&data_dir.servers_file(), &urls.join("\n")) {
        tracing::info!(%error, "failed to save the list of API servers");
    }
}

/// Returns the file from which this host's daemons learn about the API servers on other hosts.
#[must_use]
pub fn failover_file(data_dir: &DataDir) -> PathBuf {
    data_dir.plan_dir().join("apiserver-urls")
}

/// Writes the [`failover_file`]. A control-plane host leaves out `own_url`, which it advertises.
///
/// # Errors
/// If `member.json` is damaged.
pub fn publish_failover_urls(data_dir: &DataDir, own_url: &str) -> anyhow::Result<()> {
    let mut urls = saved_urls(data_dir);
    match JoinConfig::read(data_dir)?.filter(JoinConfig::is_worker) {
        Some(worker) => urls = worker.preferred_servers(),
        None if urls.len() == 1 => urls.clear(),
        None => urls.retain(|url| url != own_url),
    }

    publish(&failover_file(data_dir), &urls.join("\n"));
    Ok(())
}

/// Returns the saved URLs. The list is empty before the first start.
pub fn saved_urls(data_dir: &DataDir) -> Vec<String> {
    std::fs::read_to_string(data_dir.servers_file())
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Rotates `urls` so that the first reachable one leads. A channel fails over only after a failed
/// call, and CLI commands do not retry.
pub fn reachable_first(urls: &mut [String]) {
    let is_reachable = |url: &String| {
        let address = url.trim_start_matches("https://").parse::<SocketAddr>();
        // Host names are not probed.
        address
            .map_or(true, |address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    };

    let first_reachable = urls.iter().position(is_reachable).unwrap_or(0);
    urls.rotate_left(first_reachable);
}
