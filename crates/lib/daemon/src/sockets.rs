//! The listening sockets of a daemon that can restart without closing them.
//!
//! The daemon opens its sockets through [`ListenSockets`], which returns the socket of the previous
//! instance if there is one. `handover` passes the sockets between the processes.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketType, sockopt};
use tokio::sync::watch;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// Maximum number of sockets that fit into a handover. The next instance binds the others itself,
/// once this one has closed them.
const OFFERED_MAX: usize = 250;

/// How long requests in flight may take after an ordinary shutdown.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an idle connection stays open after a handover. It is short because the old instance no
/// longer follows changes to the cluster.
const IDLE_GRACE_MAX: Duration = Duration::from_secs(5);

/// Whether a socket's IP address must already belong to the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BindMode {
    /// It must.
    Local,
    /// It may be added later (`IP_FREEBIND`).
    FreeBind,
}

/// The time limits for open connections, counted from the start of the shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainLimits {
    /// How long an idle connection may still send a request. Closing it at once would fail a request
    /// that is on its way.
    pub idle_grace: Duration,
    /// When all connections are closed.
    pub timeout: Duration,
}

/// Opens a daemon's listening sockets, and tracks whether another instance has them. Clones share
/// all state.
#[derive(Debug, Clone, Default)]
pub struct ListenSockets(Arc<SharedState>);

#[derive(Debug, Default)]
struct SharedState {
    /// The sockets of the previous instance that the daemon has not opened yet.
    inherited: Mutex<Vec<OwnedFd>>,
    /// Duplicates of the open sockets, for the next instance. `None` without `--handover`.
    offered: Mutex<Option<Vec<OwnedFd>>>,
    has_predecessor: watch::Sender<bool>,
    is_handed_over: AtomicBool,
    drain_period: Mutex<Option<Duration>>,
}

impl ListenSockets {
    /// Returns a non-blocking TCP listener. Call this before the daemon reports that it is ready,
    /// because the inherited sockets that it has not opened are closed then.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn tcp(&self, address: SocketAddr, mode: BindMode) -> io::Result<TcpListener> {
        self.open(SocketType::STREAM, address, mode).map(TcpListener::from)
    }

    /// Like [`Self::tcp`], for UDP.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn udp(&self, address: SocketAddr, mode: BindMode) -> io::Result<UdpSocket> {
        self.open(SocketType::DGRAM, address, mode).map(UdpSocket::from)
    }

    /// Returns a listener on the first of `addresses` that can be bound.
    pub(crate) fn tcp_on_any(
        &self,
        addresses: &[SocketAddr],
    ) -> io::Result<tokio::net::TcpListener> {
        let mut result = Err(io::Error::from(io::ErrorKind::AddrNotAvailable));
        for address in addresses {
            result = result.or_else(|_| self.tcp(*address, BindMode::Local));
        }
        tokio::net::TcpListener::from_std(result?)
    }

    fn open(&self, kind: SocketType, address: SocketAddr, mode: BindMode) -> io::Result<OwnedFd> {
        let socket = match self.take_inherited(kind, address) {
            Some(socket) => socket,
            None => bind(kind, address, mode)?,
        };

        if let Some(offered) = self.0.offered.lock().as_mut()
            && offered.len() < OFFERED_MAX
        {
            offered.push(socket.try_clone()?);
        }
        Ok(socket)
    }

    fn take_inherited(&self, kind: SocketType, address: SocketAddr) -> Option<OwnedFd> {
        let mut inherited = self.0.inherited.lock();
        let index = inherited.iter().position(|socket| is_bound_to(socket, kind, address))?;
        Some(inherited.swap_remove(index))
    }

    /// Forgets a socket from [`Self::tcp`], so that its port is free once the daemon drops it.
    pub fn close_tcp(&self, address: SocketAddr) {
        self.close(SocketType::STREAM, address);
    }

    /// Like [`Self::close_tcp`], for UDP.
    pub fn close_udp(&self, address: SocketAddr) {
        self.close(SocketType::DGRAM, address);
    }

    fn close(&self, kind: SocketType, address: SocketAddr) {
        if let Some(offered) = self.0.offered.lock().as_mut() {
            offered.retain(|socket| !is_bound_to(socket, kind, address));
        }
    }

    /// Returns whether a previous instance still serves, because this one is not ready yet.
    #[must_use]
    pub fn has_predecessor(&self) -> bool {
        *self.0.has_predecessor.borrow()
    }

    /// Waits until no previous instance serves.
    pub(crate) async fn wait_for_takeover(&self) {
        let mut has_predecessor = self.0.has_predecessor.subscribe();
        // We hold the sender, so the channel stays open.
        let _taken_over = has_predecessor.wait_for(|has_predecessor| !has_predecessor).await;
    }

    /// Returns whether a newer instance has taken over. This one is then shutting down.
    #[must_use]
    pub fn is_handed_over(&self) -> bool {
        self.0.is_handed_over.load(Ordering::Acquire)
    }

    /// Sets how long open connections may last after a handover.
    pub fn set_drain_period(&self, period: Duration) {
        *self.0.drain_period.lock() = Some(period);
    }

    /// Returns the limits for the shutdown that has begun.
    #[must_use]
    pub fn drain_limits(&self) -> DrainLimits {
        if !self.is_handed_over() {
            return DrainLimits { idle_grace: Duration::ZERO, timeout: SHUTDOWN_DRAIN_TIMEOUT };
        }

        let timeout = self.0.drain_period.lock().unwrap_or(SHUTDOWN_DRAIN_TIMEOUT);
        DrainLimits { idle_grace: IDLE_GRACE_MAX.min(timeout / 2), timeout }
    }

    /// Keeps a duplicate of each socket that is opened from now on.
    pub(crate) fn start_offering(&self) {
        *self.0.offered.lock() = Some(Vec::new());
    }

    /// Closes all duplicates, so that a port is free once the daemon drops its socket.
    pub(crate) fn stop_offering(&self) {
        *self.0.offered.lock() = None;
        self.0.inherited.lock().clear();
    }

    /// Returns duplicates of the open sockets.
    pub(crate) fn offered(&self) -> io::Result<Vec<OwnedFd>> {
        self.0.offered.lock().iter().flatten().map(OwnedFd::try_clone).collect()
    }

    /// Stores the sockets of a previous instance that still serves.
    pub(crate) fn inherit(&self, sockets: Vec<OwnedFd>) {
        *self.0.inherited.lock() = sockets;
        self.0.has_predecessor.send_replace(true);
    }

    /// Records that this instance serves, and closes the inherited sockets that it does not use.
    pub(crate) fn mark_taken_over(&self) {
        self.0.inherited.lock().clear();
        self.0.has_predecessor.send_replace(false);
    }

    /// Records that a newer instance serves.
    pub(crate) fn mark_handed_over(&self) {
        self.0.is_handed_over.store(true, Ordering::Release);
    }
}

fn is_bound_to(socket: &OwnedFd, kind: SocketType, address: SocketAddr) -> bool {
    let local = rustix::net::getsockname(socket).and_then(SocketAddr::try_from);
    local == Ok(address) && sockopt::socket_type(socket) == Ok(kind)
}

#[cfg(not(target_os = "linux"))]
fn bind(_kind: SocketType, _address: SocketAddr, _mode: BindMode) -> io::Result<OwnedFd> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "daemons run only on Linux"))
}

#[cfg(target_os = "linux")]
fn bind(kind: SocketType, address: SocketAddr, mode: BindMode) -> io::Result<OwnedFd> {
    use rustix::net::SocketFlags;

    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, kind, flags, None)?;

    // Linux applies this IPv4 option to IPv6 sockets too.
    if mode == BindMode::FreeBind {
        sockopt::set_ip_freebind(&socket, true)?;
    }

    // `[::]` stands for both families, whatever the host's default is.
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }

    // With UDP, `SO_REUSEADDR` would share the port with another process.
    let is_tcp = kind == SocketType::STREAM;
    sockopt::set_socket_reuseaddr(&socket, is_tcp)?;
    rustix::net::bind(&socket, &address)?;

    if is_tcp {
        rustix::net::listen(&socket, BACKLOG)?;
    }
    Ok(socket)
}
