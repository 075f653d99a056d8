//! Binds and closes the sockets that the routing table needs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use collect_btree::CollectBTree as _;
use daemon::Context;
use daemon::sockets::{BindMode, ListenSockets};
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Handle;
use tokio_util::sync::DropGuard;

use super::pool::ConnectionPool;
use super::{DataPlane, Worker, connection, profile, tunnel, workers};
use crate::config::Config;
use crate::routing::SocketId;

/// A socket that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("Cannot listen on {address}: {error}.")]
pub(crate) struct BindError {
    address: SocketAddr,
    error: io::Error,
}

/// The listening sockets of a data plane. Dropping it closes them.
pub(crate) struct Sockets {
    http: SocketAddr,
    https: SocketAddr,
    node_ips: Vec<IpAddr>,
    workers: Arc<[(Handle, Arc<Worker>)]>,
    /// By the configured address.
    open: BTreeMap<(SocketId, SocketAddr), OpenSocket>,
    /// The sockets whose failure has been logged.
    failed: BTreeSet<SocketId>,
    ctx: Context,
}

struct OpenSocket {
    id: SocketId,
    address: SocketAddr,
    sockets: ListenSockets,
    _stop_accepting: DropGuard,
}

impl Drop for OpenSocket {
    fn drop(&mut self) {
        match self.id {
            SocketId::Udp(_) => self.sockets.close_udp(self.address),
            _ => self.sockets.close_tcp(self.address),
        }
    }
}

impl Sockets {
    /// Starts the workers.
    ///
    /// # Errors
    /// Fails if a thread cannot be created.
    pub(crate) fn new(config: &Config, plane: &Arc<DataPlane>) -> anyhow::Result<Self> {
        let ctx = &plane.ctx;
        let workers = workers::start(ctx)?.into_iter().map(|runtime| {
            let pool = ConnectionPool::new(plane.health.clone(), ctx);
            (runtime, Arc::new(Worker { plane: plane.clone(), pool }))
        });

        let node_ips = Some(config.node_ip.0.clone()).filter(|ips| !ips.is_empty());
        Ok(Self {
            http: config.http,
            https: config.https,
            node_ips: node_ips.unwrap_or_else(|| vec![config.http.ip()]),
            workers: workers.collect(),
            open: BTreeMap::new(),
            failed: BTreeSet::new(),
            ctx: ctx.clone(),
        })
    }

    /// Returns the runtime of each worker.
    pub(crate) fn runtimes(&self) -> Vec<Handle> {
        self.workers.iter().map(|(runtime, _)| runtime.clone()).collect()
    }

    /// Binds the `wanted` sockets, and returns those that failed. Closes the others, except for the
    /// hosts' HTTP and HTTPS ports. Open connections continue.
    pub(crate) fn sync(&mut self, wanted: &BTreeSet<SocketId>) -> BTreeMap<SocketId, BindError> {
        self.open.retain(|(id, _), _| id.is_shared() || wanted.contains(id));

        let mut errors = BTreeMap::new();
        for &id in wanted {
            for address in self.addresses(id) {
                if self.open.contains_key(&(id, address)) {
                    continue;
                }

                match self.bind(id, address) {
                    Ok(socket) => {
                        tracing::info!(address = %socket.address, socket = ?id, "serving routes");
                        self.open.insert((id, address), socket);
                    }
                    Err(error) => {
                        if !self.failed.contains(&id) {
                            tracing::warn!(%address, %error, "failed to bind ingress port, will retry");
                        }
                        errors.insert(id, BindError { address, error });
                    }
                }
            }
        }

        self.failed = errors.keys().copied().collect_set();
        errors
    }

    fn addresses(&self, id: SocketId) -> Vec<SocketAddr> {
        match id {
            SocketId::Http => vec![self.http],
            SocketId::Https => vec![self.https],
            SocketId::Tcp(port) | SocketId::Udp(port) => {
                self.node_ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect()
            }
        }
    }

    /// A wildcard address stands for both IP families, if the host has them.
    fn bind(&self, id: SocketId, address: SocketAddr) -> io::Result<OpenSocket> {
        if !address.ip().is_unspecified() {
            return self.serve(id, address);
        }

        let port = address.port();
        self.serve(id, (Ipv6Addr::UNSPECIFIED, port).into())
            .or_else(|_| self.serve(id, (Ipv4Addr::UNSPECIFIED, port).into()))
    }

    fn serve(&self, id: SocketId, address: SocketAddr) -> io::Result<OpenSocket> {
        let scope = self.ctx.shutdown.child_token();
        let ctx = self.ctx.scoped(scope.clone());

        if let SocketId::Udp(port) = id {
            let (runtime, worker) = &self.workers[usize::from(port) % self.workers.len()];
            let _runtime_guard = runtime.enter();
            let socket = UdpSocket::from_std(ctx.sockets.udp(address, BindMode::Local)?)?;
            ctx.tasks
                .spawn_loop("UDP listener", tunnel::forward_datagrams(socket, id, worker.clone()));
        } else {
            // All workers share one socket, so that an idle one accepts. `SO_REUSEPORT` could
            // silently share the port with another process.
            let listener = ctx.sockets.tcp(address, BindMode::Local)?;
            profile::enable_keep_alive(&listener)?;
            for (position, (runtime, _)) in self.workers.iter().enumerate() {
                let _runtime_guard = runtime.enter();
                let listener = TcpListener::from_std(listener.try_clone()?)?;
                let accepting = accept(listener, id, position, self.workers.clone(), ctx.clone());
                ctx.tasks.spawn_loop("ingress worker", accepting);
            }
        }

        Ok(OpenSocket { id, address, sockets: ctx.sockets, _stop_accepting: scope.drop_guard() })
    }
}

/// Accepts connections on the worker at `current`, and hands each to a worker with few others.
async fn accept(
    listener: TcpListener,
    id: SocketId,
    current: usize,
    workers: Arc<[(Handle, Arc<Worker>)]>,
    ctx: Context,
) {
    let dispatch = |stream, peer| {
        // Each connection holds a reference to its worker, so the count measures load.
        let loads = workers.iter().map(|(_, worker)| Arc::strong_count(worker));
        let chosen = workers::choose_worker(current, loads);

        let (runtime, worker) = &workers[chosen];
        let _runtime_guard = runtime.enter();
        match if chosen == current { Ok(stream) } else { workers::move_to_current_runtime(stream) }
        {
            Ok(stream) => connection::spawn(stream, peer, id, worker.clone()),
            Err(error) => tracing::warn!(%error, "failed to move a connection to its worker"),
        }
    };
    daemon::net::server::accept_loop(listener, &ctx, dispatch).await;
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn port_is_not_shared_with_other_processes() {
        // Listen with `SO_REUSEPORT`, as load balancers do for seamless restarts.
        let other = tokio::net::TcpSocket::new_v4().unwrap();
        other.set_reuseport(true).unwrap();
        other.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let other = other.listen(1).unwrap();

        let ctx = Context::new(CancellationToken::new());
        let config = Config { http: other.local_addr().unwrap(), ..Config::default() };
        let mut sockets = Sockets::new(&config, &DataPlane::start(&config, &ctx).unwrap()).unwrap();
        assert!(sockets.sync(&[SocketId::Http].into()).contains_key(&SocketId::Http));

        drop(other);
        assert!(sockets.sync(&[SocketId::Http].into()).is_empty());
        ctx.shutdown.cancel();
    }
}
