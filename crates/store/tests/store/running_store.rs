//! Runs a single-member store in the test's process.

use std::path::Path;
use std::sync::Arc;

use store::server::Server;
use store::{Config, Store};
use tokio_util::sync::CancellationToken;

/// An open store and the context of its background tasks.
pub(crate) struct RunningStore {
    pub(crate) store: Store,
    pub(crate) ctx: daemon::Context,
}

impl RunningStore {
    /// Opens the store in `dir` with the default settings.
    pub(crate) async fn start(dir: &Path) -> anyhow::Result<Self> {
        Self::start_with(dir, Config::default()).await
    }

    /// Opens the store in `dir`, which overrides `config.data_dir`.
    pub(crate) async fn start_with(dir: &Path, config: Config) -> anyhow::Result<Self> {
        let config = Config { data_dir: dir.to_owned(), ..config };
        let ctx = daemon::Context::new(CancellationToken::new());
        Ok(Self { store: store::open(&config, &ctx).await?, ctx })
    }

    pub(crate) fn server(&self) -> &Arc<Server> {
        self.store.server()
    }

    /// Shuts the store down cleanly and waits for its tasks.
    pub(crate) async fn stop(self) {
        self.ctx.shutdown.cancel();
        drop(self.store);
        self.ctx.tasks.join().await.unwrap();
    }
}
