//! Replicated key-value store that speaks etcd v3.
//!
//! A request comes in through [`etcd`], becomes an operation ([`mvcc::Op`]) and is asked of the [`engine`]. It is
//! replicated by [`node`] and made durable by [`log`] (both in [`replica`]), [`applied`] to the state ([`mvcc`]), told to
//! watchers ([`watch`]) and answered; [`threads`] do it. [`state`] and [`snapshot`] keep what memory and log do not.
//! `mvcc`, `watch`, `node`, `members`, `applied` and `lessor` are pure, and `replica` is but for its log.

pub mod api;
pub mod apply;
pub mod auth;
pub mod cmd;
pub mod compactor;
pub mod config;
pub mod lessor;
pub mod membership;
pub mod metrics;
pub mod mvcc;
pub mod raft;
pub mod server;
pub mod storage;
pub mod watch;

use daemon::net::server::InvalidAuthority;

pub use config::Config;
pub use server::bootstrap::{Store, open};
pub use storage::data_dir::has_data;

/// The header in which the answer to `Status` has the release of Ironclad. Its field `version` is that of the protocol, by which
/// clients choose features.
pub const RELEASE_HEADER: &str = "ironclad-release";

/// Request metadata of `KV.Range`: the size in bytes after which the response ends, with `more` set.
/// The etcd API itself limits a range only by key count.
pub const RANGE_BYTES_HEADER: &str = "ironclad-range-bytes";

/// Runs a member until shutdown.
///
/// # Errors
/// When its data cannot be used, its address is taken, or the disk fails.
pub async fn run(config: Config, ctx: daemon::Context) -> anyhow::Result<()> {
    let store = open(&config, &ctx).await?;
    serve(&store, &config.client, &ctx).await?;
    ctx.health.started();
    ctx.shutdown.cancelled().await;
    ctx.tasks.join().await
}

/// Serves clients on a socket, until shutdown.
///
/// # Errors
/// When the address is taken or the certificate of no use.
pub fn serve<'a>(
    store: &'a Store,
    client: &'a config::Client,
    ctx: &'a daemon::Context,
) -> daemon::Running<'a> {
    Box::pin(listen(store, client, ctx))
}

async fn listen(
    store: &Store,
    client: &config::Client,
    ctx: &daemon::Context,
) -> anyhow::Result<()> {
    let tls = match client.tls.as_str() {
        "files" => client.files.server()?.map(|tls| tls.config()).transpose()?,
        _ => None,
    };
    let listener = daemon::net::server::bind(&client.listen, tls.is_some()).await?;
    tracing::info!(address = %listener.local_addr()?, "serving clients");
    metrics::register(&ctx.metrics, store.engine());
    let (engine, metrics) = (store.engine().clone(), ctx.metrics.clone());
    let service = api::http_endpoints::Front::new(store.routes(), engine, metrics);
    let serving = daemon::net::server::serve_with(
        listener,
        tls,
        service,
        InvalidAuthority::Repair,
        ctx.clone(),
    );
    ctx.tasks.part("client", serving);
    Ok(())
}
