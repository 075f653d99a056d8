//! A Raft-replicated key-value store that implements the etcd v3 API.
//!
//! A write arrives at a gRPC service in `api` and is proposed to the `Server` as an `mvcc::Op`.
//! Raft replicates it and the WAL makes it durable. The apply loop then applies it to the MVCC
//! store, notifies watchers and responds. The backend and snapshots hold what memory and the WAL no
//! longer do. MVCC, watch, Raft, membership, apply and lease logic do no I/O.

pub mod api;
pub mod apply;
pub mod auth;
pub mod cmd;
pub mod compactor;
pub mod config;
pub mod entry;
pub mod error;
pub mod lessor;
pub mod member;
pub mod membership;
pub mod mvcc;
pub mod offline;
pub mod proposal;
pub mod raft;
pub mod server;
pub mod storage;
pub mod watch;

use anyhow::Context as _;
use daemon::net::server::Transport;
use daemon::net::server::{InvalidAuthority, ListenerOptions};

pub use config::Config;
pub use member::{Store, open};
pub use storage::data_dir::has_data;

/// Response header of `Maintenance.Status` that carries the Ironclad release. The `version` field
/// holds the etcd protocol version, which clients use to detect features.
pub const RELEASE_HEADER: &str = "ironclad-release";

/// Response header of `Maintenance.Status`: the disk of this member, which is one of several, is full.
pub const DISK_FULL_HEADER: &str = "ironclad-disk-full";

/// Request metadata of `KV.Range`: the size in bytes after which the response ends, with `more` set.
/// The etcd API itself limits a range only by key count.
pub const RANGE_BYTES_HEADER: &str = "ironclad-range-bytes";

/// Request metadata of `KV.Range`: the client does not read `count`, so the range ends with the page.
pub const SKIP_COUNT_HEADER: &str = "ironclad-skip-count";

/// Names the formats of the files that this release writes. A release with another name may be
/// unable to read them.
#[must_use]
pub fn data_format() -> String {
    format!("{}.{}", storage::wal::FORMAT, storage::snapshot::FORMAT_COMPRESSED)
}

/// Runs a store member until shutdown.
///
/// # Errors
/// Fails if the data directory is unusable, a listen address is in use, or disk I/O fails.
pub async fn run(config: Config, ctx: daemon::Context) -> anyhow::Result<()> {
    let store = open(&config, &ctx).await?;
    serve(&store, &config.client, &ctx).await?;
    ctx.health.started();
    ctx.shutdown.cancelled().await;
    ctx.tasks.join().await
}

/// Starts the client listener, which serves until shutdown.
///
/// # Errors
/// Fails if the address is in use or the TLS certificate is invalid.
pub fn serve<'a>(
    store: &'a Store,
    client: &'a config::Client,
    ctx: &'a daemon::Context,
) -> daemon::DaemonFuture<'a> {
    Box::pin(listen(store, client, ctx))
}

async fn listen(
    store: &Store,
    client: &config::Client,
    ctx: &daemon::Context,
) -> anyhow::Result<()> {
    let tls = match client.tls {
        config::TlsMode::Files => client.files.server()?.map(|tls| tls.config()).transpose()?,
        config::TlsMode::None => None,
    };

    let transport = if tls.is_some() { Transport::Tls } else { Transport::PlainText };
    let address = client.listen.as_ref().context("client.listen is empty. Set it to an address")?;
    let listener = daemon::net::server::bind(address, transport).await?;
    tracing::info!(address = %listener.local_addr()?, "serving clients");

    let server = store.server().clone();
    let metrics = ctx.metrics.clone();
    let service = api::http_endpoints::ClientService::new(store.routes(), server, metrics);

    let serving = daemon::net::server::serve_with(
        listener,
        tls,
        service,
        ListenerOptions { invalid_authority: InvalidAuthority::Repair, ..Default::default() },
        ctx.clone(),
    );
    ctx.tasks.spawn_critical("client", serving);

    Ok(())
}
