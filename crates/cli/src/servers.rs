//! The cluster's API servers as this machine knows them, so that it can turn to another when one is lost.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use client::{Cache, Client, Select};
use daemon::{Channel, Context};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::address;
use crate::join::API_PORT;
use crate::layout::Layout;

/// How long a command waits for one machine before it asks the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells the URLs of the API servers whenever they change, until shutdown.
pub(crate) async fn follow(
    channel: Channel,
    ctx: Context,
    mut tell: impl FnMut(Vec<String>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let only = Select::all().namespace("default").fields("metadata.name=kubernetes");
    let cache =
        Cache::builder(Client::new(channel, "ironclad")).kind::<EndpointSlice>(only).start(&ctx);
    let mut changes = cache.changes();
    loop {
        let slice = cache.get::<EndpointSlice>("default", "kubernetes");
        if let Some(urls) = slice.map(|slice| urls(&slice)).filter(|urls| !urls.is_empty()) {
            tell(urls)?;
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

/// The URLs in the slice of the Service `kubernetes`.
pub(crate) fn urls(slice: &EndpointSlice) -> Vec<String> {
    let port = slice.ports.iter().flatten().find_map(|port| port.port);
    let port = port.unwrap_or(i32::from(API_PORT));
    let addresses = slice.endpoints.iter().flatten().flat_map(|e| e.addresses.iter());
    addresses.map(|ip| format!("https://{}:{port}", address::in_url(ip))).collect()
}

/// Writes them down for commands. The cluster does not depend on it, and goes on if the disk is full.
pub(crate) fn remember(layout: &Layout, urls: &[String]) {
    if let Err(error) = auth::cert_dir::write_file(&layout.servers(), &urls.join("\n")) {
        tracing::info!(%error, "API servers not written down");
    }
}

/// What was written down; nothing before the first start.
pub(crate) fn known(layout: &Layout) -> Vec<String> {
    std::fs::read_to_string(layout.servers())
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Puts the first of `urls` that takes a connection in front. A channel finds that out only by a call that fails, and a command
/// does not call again.
pub(crate) fn reachable_first(urls: &mut [String]) {
    let answers = |url: &String| {
        let address = url.trim_start_matches("https://").parse::<SocketAddr>();
        // A name is left to the channel.
        address
            .map_or(true, |address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    };
    let first = urls.iter().position(answers).unwrap_or(0);
    urls.rotate_left(first);
}
