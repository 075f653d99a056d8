//! What the full `ironclad` binary adds to a client command that runs on a host of the cluster.

use std::sync::Arc;

use daemon::Channel;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use host::data_dir::DataDir;

/// Reads this host's state. The defaults are those of the client binary, which cannot.
pub trait HostSupport {
    /// Returns the console's view of this host's backups and certificates.
    fn console_host(&self, _data_dir: DataDir) -> Option<Arc<dyn console::Host>> {
        None
    }

    /// Serves the images of this worker, which may not ask the API server for them.
    fn local_images<'a>(
        &self,
        _data_dir: &'a DataDir,
    ) -> LocalBoxFuture<'a, anyhow::Result<Channel>> {
        async { Err(crate::needs_full_binary("image")) }.boxed_local()
    }
}
