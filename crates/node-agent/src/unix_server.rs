//! Serves gRPC on a Unix socket, as the kubelet's plugins expect.

use daemon::net::authority_fixup::AuthorityFixup;
use daemon::{Context, DaemonFuture};
use futures::TryStreamExt as _;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;

/// Listens on a new socket at `path`, in place of that of an earlier process.
pub(crate) fn bind(path: &std::path::Path) -> std::io::Result<UnixListener> {
    if path.exists() {
        std::fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

/// Serves `routes` until shutdown. It accepts the socket's path as the authority, which Go's clients
/// send.
pub(crate) fn serve(
    listener: UnixListener,
    routes: Routes,
    ctx: &Context,
) -> DaemonFuture<'static> {
    let incoming = UnixListenerStream::new(listener).map_ok(AuthorityFixup::new);
    let stop = ctx.shutdown.clone().cancelled_owned();
    let server = Server::builder().add_routes(routes);
    Box::pin(async move { Ok(server.serve_with_incoming_shutdown(incoming, stop).await?) })
}
