//! Hot restart (`--handover NAME`): a new process takes over the listening sockets of a running one,
//! as in HAProxy and Envoy.
//!
//! The instance that serves listens on the abstract Unix socket NAME, and sends an `Offer` with its
//! sockets to each trusted process that requests one. A new instance requests two:
//!
//! 1. When it starts, to get the sockets. The old instance keeps serving.
//! 2. When it is ready, to get the listener of NAME. It then tells the old instance to drain.
//!
//! NAME is never free in between, so no other user can take it. The kernel reports the process that
//! last called `listen` on it as the peer, which identifies the current instance without its help.

pub(crate) mod background;
mod protocol;

use std::io;
use std::time::Duration;

use nix::unistd::Pid;
use tokio::net::UnixListener;

use crate::context::Context;
use crate::systemd;
use protocol::HandoverError;

/// The pause after a failure to claim NAME or to accept a connection on it.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the ready process that serves `name`, even if it is frozen. Returns `None` if there is
/// none, or if it runs as neither this process's user nor root.
pub async fn current_instance(name: &str) -> Option<Pid> {
    let stream = protocol::connect(name).await.ok()?;
    protocol::trusted_peer(&stream)
}

/// Fetches the sockets of the instance that serves `name`, if any, and takes over once `ctx` is
/// ready. Shuts `ctx` down when a newer instance takes over in turn.
///
/// Call this before the daemon opens a socket. It also notifies systemd, in place of
/// [`systemd::run_notifier`].
pub async fn start(name: &str, ctx: &Context) {
    ctx.sockets.start_offering();
    let mut watchdog_timeout = systemd::watchdog_timeout();

    match protocol::request_offer(name).await {
        Ok((_connection, offer)) => {
            // systemd does not tell a reload command about the watchdog.
            watchdog_timeout = watchdog_timeout.or(offer.watchdog_timeout);
            ctx.sockets.inherit(offer.sockets);
        }
        Err(HandoverError::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {}
        Err(error) => {
            tracing::warn!(name, %error, "cannot get the sockets of the running instance")
        }
    }

    let instance = Instance { name: name.to_owned(), watchdog_timeout, ctx: ctx.clone() };
    ctx.tasks.spawn(async move {
        instance.run().await;
        instance.ctx.sockets.stop_offering();
    });
}

/// This process's part in the handovers of one name.
struct Instance {
    name: String,
    watchdog_timeout: Option<Duration>,
    ctx: Context,
}

impl Instance {
    async fn run(&self) {
        let ctx = &self.ctx;

        // Until then, systemd would take any notification as one about the old instance.
        if ctx.shutdown.run_until_cancelled(ctx.health.wait_until_ready()).await.is_none() {
            return;
        }

        // systemd must learn this before the old instance exits.
        if ctx.sockets.has_predecessor() {
            systemd::notify_main_process();
        }

        tokio::select! {
            biased;
            () = ctx.shutdown.cancelled() => systemd::notify_stopping(),
            () = systemd::feed_watchdog(self.watchdog_timeout) => {}
            () = self.serve_until_replaced() => {
                tracing::info!("a new instance has taken over, draining connections");
                ctx.sockets.mark_handed_over();
                ctx.shutdown.cancel();
            }
        }
    }

    async fn serve_until_replaced(&self) {
        let mut claimed = self.claim_name().await;
        self.ctx.sockets.mark_taken_over();
        systemd::notify_ready();

        if let Err(error) = &claimed {
            let name = &self.name;
            tracing::warn!(name, %error, "cannot claim the handover socket, a restart will drop connections");
        }
        let listener = loop {
            if let Ok(listener) = claimed {
                break listener;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            claimed = self.claim_name().await;
        };

        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let sockets = &self.ctx.sockets;
                    match protocol::offer(stream, &listener, sockets, self.watchdog_timeout).await {
                        Ok(()) => return,
                        Err(error) => tracing::debug!(%error, "the peer did not take over"),
                    }
                }
                // The likely cause is running out of file descriptors.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Takes NAME from the instance that serves it, or binds it if there is none.
    async fn claim_name(&self) -> Result<UnixListener, HandoverError> {
        let taken = protocol::take_over(&self.name).await;
        taken.or_else(|error| protocol::bind(&self.name).map_err(|_| error))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::sockets::BindMode;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn unique_name() -> String {
        format!("ironclad-test-{:x}", rand::random::<u64>())
    }

    async fn start_instance(name: &str) -> Context {
        let ctx = Context::new(CancellationToken::new());
        ctx.health.starting();
        start(name, &ctx).await;
        ctx
    }

    fn listen(ctx: &Context, address: SocketAddr) -> TcpListener {
        ctx.sockets.tcp(address, BindMode::Local).unwrap()
    }

    async fn make_current(name: &str, ctx: &Context) {
        ctx.health.started();
        let is_current = async {
            ctx.sockets.wait_for_takeover().await;
            while current_instance(name).await != Some(Pid::this()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, is_current).await.unwrap();
    }

    async fn wait_for_handover(ctx: &Context) {
        tokio::time::timeout(TIMEOUT, ctx.tasks.join()).await.unwrap().unwrap();
        assert!(ctx.sockets.is_handed_over() && ctx.shutdown.is_cancelled());
    }

    #[tokio::test]
    async fn ready_instance_takes_over_the_sockets_that_it_opens() {
        let name = unique_name();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let old = start_instance(&name).await;
        let kept = listen(&old, any_port).local_addr().unwrap();
        let dropped = listen(&old, any_port).local_addr().unwrap();

        assert_eq!(current_instance(&name).await, None);
        make_current(&name, &old).await;

        // An instance that fails before it is ready changes nothing.
        let failed = start_instance(&name).await;
        failed.shutdown.cancel();
        failed.tasks.join().await.unwrap();

        let new = start_instance(&name).await;
        let listener = listen(&new, kept);
        let client = TcpStream::connect(kept).unwrap();
        assert!(!old.shutdown.is_cancelled());

        make_current(&name, &new).await;
        wait_for_handover(&old).await;
        assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
        assert!(TcpStream::connect(dropped).is_err());

        let third = start_instance(&name).await;
        listen(&third, kept);
        make_current(&name, &third).await;
        wait_for_handover(&new).await;
    }

    #[tokio::test]
    async fn instance_that_never_accepts_is_still_current() {
        let name = unique_name();
        let _frozen = protocol::bind(&name).unwrap();
        assert_eq!(current_instance(&name).await, Some(Pid::this()));
    }
}
