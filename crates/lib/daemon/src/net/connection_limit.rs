//! Limits the connections that the listeners of a process hold, and how long they may stay silent.
//!
//! Rejecting new connections at a limit would lock out legitimate clients too. Instead, a new
//! connection closes the oldest one of the source that has the most, so a flood displaces only
//! itself. Authenticated connections are closed last.
//!
//! All listeners share the limits, because they share the file descriptors of the process.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The bits of an IPv6 address that identify a source. One host usually controls a whole /64.
const IPV6_SOURCE_MASK: u128 = u128::MAX << 64;

/// Accepted connections may take one in so many of the files that the process can open. A proxied
/// connection needs a second one, and the store and the node agent need theirs.
const FILES_PER_CONNECTION: u64 = 4;

/// The silent connections of one source may be one in so many of all connections.
const CONNECTIONS_PER_SILENT_CONNECTION: usize = 4;

/// Authenticated connections cannot displace unauthenticated ones below one in this many.
const CONNECTIONS_PER_UNAUTHENTICATED_CONNECTION: usize = 4;

static PROCESS_LIMITER: OnceLock<Limiter> = OnceLock::new();

/// The limits on the connections that the listeners of a process accept.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConnectionLimits {
    /// Maximum number of connections to all listeners of a process. It is lowered to a quarter of
    /// the limit on open files. A further one closes the oldest of the source that has the most.
    pub max: usize,
    /// Maximum number of connections from one IPv4 address or IPv6 /64 that have sent no request.
    /// It is lowered to a quarter of `max`. A further one closes the oldest.
    pub max_silent_per_source: usize,
    /// Seconds, from 1 to 3600, after which a connection that has sent neither a request nor a
    /// client certificate is closed.
    pub first_request_timeout_s: u32,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { max: 32_768, max_silent_per_source: 1000, first_request_timeout_s: 30 }
    }
}

impl ConnectionLimits {
    /// Checks the ranges of the settings.
    ///
    /// # Errors
    /// If a value is out of range. The message names the key.
    pub fn validate(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.max >= 16, "max: must be at least 16");
        anyhow::ensure!(self.max_silent_per_source > 0, "max_silent_per_source: must not be 0");
        anyhow::ensure!(
            (1..=3600).contains(&self.first_request_timeout_s),
            "first_request_timeout_s: must be from 1 to 3600"
        );
        Ok(())
    }

    /// Applies the limits to this process. Has no effect once a connection has been accepted.
    pub fn install(&self) {
        PROCESS_LIMITER.get_or_init(|| Limiter { limits: self.clone(), ..Limiter::default() });
    }

    /// Returns `max`, lowered to the share of a limit of `open_files`.
    fn effective_max(&self, open_files: u64) -> usize {
        self.max.min(usize::try_from(open_files / FILES_PER_CONNECTION).unwrap_or(usize::MAX))
    }
}

/// The accepted connections of a process.
#[derive(Debug, Default)]
struct Limiter {
    limits: ConnectionLimits,
    all: Arc<ConnectionSet>,
    unauthenticated: Arc<ConnectionSet>,
    /// The connections that have sent no request.
    silent: Arc<ConnectionSet>,
    /// The number of connections that were closed to stay within `max`.
    evicted: Counter,
}

impl Limiter {
    /// Counts a new connection, and closes another one if that exceeds a limit. `max` is the
    /// effective limit on all connections.
    fn admit(
        &self,
        address: IpAddr,
        max: usize,
        listener_limit: Option<&UnauthenticatedLimit>,
    ) -> Arc<TrackedConnection> {
        let source = match address {
            IpAddr::V4(_) => address,
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & IPV6_SOURCE_MASK).into(),
        };

        let max_silent =
            self.limits.max_silent_per_source.min(max / CONNECTIONS_PER_SILENT_CONNECTION);
        if !self.silent.evict_from_source(source, max_silent) && self.all.len() >= max {
            // Every connection starts unauthenticated, so those must keep a share.
            let has_share =
                self.unauthenticated.len() >= max / CONNECTIONS_PER_UNAUTHENTICATED_CONNECTION;
            if !(has_share && self.unauthenticated.evict()) {
                self.all.evict();
            }

            let evicted = self.evicted.inc() + 1;
            if evicted.is_power_of_two() {
                tracing::warn!(
                    max,
                    evicted,
                    "closing connections to stay within the limit; unless this is a flood, raise \
                     connections.max and the limit on open files"
                );
            }
        }

        let close = CancellationToken::new();
        let mut slots = Slots {
            _open: Some(self.all.insert(source, &close)),
            unauthenticated: Some(self.unauthenticated.insert(source, &close)),
            silent: Some(self.silent.insert(source, &close)),
            listener: None,
        };

        if let Some(limit) = listener_limit {
            if limit.connections.len() >= limit.max_connections.get() && limit.connections.evict() {
                limit.evicted.inc();
            }
            slots.listener = Some(limit.connections.insert(source, &close));
        }

        let first_request_timeout = Duration::from_secs(self.limits.first_request_timeout_s.into());
        Arc::new(TrackedConnection { close, first_request_timeout, slots: Mutex::new(slots) })
    }
}

/// A further limit on the connections of one listener whose clients have not authenticated yet.
#[derive(Debug)]
pub struct UnauthenticatedLimit {
    max_connections: NonZeroUsize,
    connections: Arc<ConnectionSet>,
    /// The number of unauthenticated connections.
    pub open: Gauge,
    /// The number of connections that were closed to stay within the limit.
    pub evicted: Counter,
}

impl UnauthenticatedLimit {
    /// Creates a limit of `max_connections` for all sources together.
    #[must_use]
    pub fn new(max_connections: NonZeroUsize) -> Self {
        let connections = Arc::<ConnectionSet>::default();
        let open = connections.count.clone();
        Self { max_connections, connections, open, evicted: Counter::default() }
    }
}

/// Connections, grouped by their source.
#[derive(Debug, Default)]
struct ConnectionSet {
    sources: Mutex<Sources>,
    count: Gauge,
}

/// The tokens that close the connections of one source, keyed by an ID that increases with time.
type SourceConnections = BTreeMap<u64, CancellationToken>;

#[derive(Debug, Default)]
struct Sources {
    by_address: HashMap<IpAddr, SourceConnections>,
    /// Each source's number of connections and its oldest one. The last entry is evicted first.
    ranking: BTreeSet<(usize, Reverse<u64>, IpAddr)>,
    next_id: u64,
}

impl Sources {
    /// Changes the connections of one source, and updates the ranking.
    fn update<T>(&mut self, source: IpAddr, change: impl FnOnce(&mut SourceConnections) -> T) -> T {
        let rank = |connections: &SourceConnections| {
            Some((connections.len(), Reverse(*connections.first_key_value()?.0), source))
        };

        let connections = self.by_address.entry(source).or_default();
        if let Some(old) = rank(connections) {
            self.ranking.remove(&old);
        }

        let result = change(connections);
        self.ranking.extend(rank(connections));
        if connections.is_empty() {
            self.by_address.remove(&source);
        }
        result
    }
}

impl ConnectionSet {
    fn len(&self) -> usize {
        usize::try_from(self.count.get()).unwrap_or(0)
    }

    fn insert(self: &Arc<Self>, source: IpAddr, close: &CancellationToken) -> Slot {
        let mut sources = self.sources.lock();
        let id = sources.next_id;
        sources.next_id += 1;
        sources.update(source, |connections| connections.insert(id, close.clone()));

        self.count.inc();
        Slot { set: self.clone(), source, id }
    }

    /// Closes the oldest connection among the sources that have the most. Returns `false` if the
    /// set is empty.
    fn evict(&self) -> bool {
        let largest = self.sources.lock().ranking.last().copied();
        largest.is_some_and(|(.., source)| self.evict_from_source(source, 1))
    }

    /// Closes the oldest connection of `source` if it has at least `count`. Returns whether it did.
    fn evict_from_source(&self, source: IpAddr, count: usize) -> bool {
        let victim = self.sources.lock().update(source, |connections| {
            if connections.len() >= count { connections.pop_first() } else { None }
        });
        let Some((_, close)) = victim else { return false };

        self.count.dec();
        close.cancel();
        true
    }
}

/// Keeps a connection in a [`ConnectionSet`] until it is dropped.
#[derive(Debug)]
struct Slot {
    set: Arc<ConnectionSet>,
    source: IpAddr,
    id: u64,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut sources = self.set.sources.lock();
        if sources.update(self.source, |connections| connections.remove(&self.id)).is_some() {
            self.set.count.dec();
        }
    }
}

/// The sets that a connection is still in.
#[derive(Debug, Default)]
struct Slots {
    _open: Option<Slot>,
    unauthenticated: Option<Slot>,
    silent: Option<Slot>,
    listener: Option<Slot>,
}

/// The handle with which a server reports the progress of a [`LimitedStream`].
#[derive(Debug)]
pub struct TrackedConnection {
    close: CancellationToken,
    first_request_timeout: Duration,
    slots: Mutex<Slots>,
}

impl TrackedConnection {
    /// Records that the client has sent a request.
    pub fn mark_request(&self) {
        self.slots.lock().silent = None;
    }

    /// Records that the client has authenticated.
    pub(crate) fn mark_authenticated(&self) {
        let mut slots = self.slots.lock();
        slots.silent = None;
        slots.unauthenticated = None;
        slots.listener = None;
    }

    /// Completes when the connection is evicted or its first request is overdue. The server must
    /// await this from the start, and then drop the stream.
    pub async fn closed(&self) {
        let eviction = tokio::time::timeout(self.first_request_timeout, self.close.cancelled());
        if eviction.await.is_err() && self.slots.lock().silent.is_none() {
            self.close.cancelled().await;
        }
    }
}

/// An accepted connection that counts against the limits until it is dropped. Reads and writes fail
/// once it is evicted, which also ends a WebSocket that has left the server's task.
#[derive(Debug)]
pub struct LimitedStream {
    stream: TcpStream,
    connection: Arc<TrackedConnection>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl LimitedStream {
    /// Counts a connection from `address`, and closes another one if that exceeds a limit.
    #[must_use]
    pub fn admit(
        stream: TcpStream,
        address: IpAddr,
        listener_limit: Option<&UnauthenticatedLimit>,
    ) -> Self {
        // Read the limit each time, because `prlimit` can change it while the process runs.
        let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let limiter = PROCESS_LIMITER.get_or_init(Limiter::default);
        let max = limiter.limits.effective_max(open_files);

        let connection = limiter.admit(address, max, listener_limit);
        let evicted = Box::pin(connection.close.clone().cancelled_owned());
        Self { stream, connection, evicted }
    }

    /// Returns the handle of this connection.
    #[must_use]
    pub fn connection(&self) -> Arc<TrackedConnection> {
        self.connection.clone()
    }

    /// Returns the socket, unless the connection is evicted. An eviction wakes the task of `cx`.
    fn socket(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        match self.evicted.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl Drop for LimitedStream {
    fn drop(&mut self) {
        // A request may hold the handle for longer.
        *self.connection.slots.lock() = Slots::default();
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().socket(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 16;

    fn connect(limiter: &Limiter, ip: &str) -> Arc<TrackedConnection> {
        limiter.admit(ip.parse().unwrap(), MAX, None)
    }

    fn count_closed(connections: &[Arc<TrackedConnection>]) -> usize {
        connections.iter().take_while(|connection| connection.close.is_cancelled()).count()
    }

    #[test]
    fn unauthenticated_flood_displaces_only_its_own_connections() {
        let limiter = Limiter::default();
        let limit = UnauthenticatedLimit::new(4.try_into().unwrap());
        let connect = |ip: &str| limiter.admit(ip.parse().unwrap(), 1000, Some(&limit));

        let slow_client = connect("192.0.2.1");
        let authenticated = connect("2001:db8::ffff");
        authenticated.mark_authenticated();
        let flood: Vec<_> = (0..10).map(|i| connect(&format!("2001:db8::{i}"))).collect();

        assert_eq!(count_closed(&flood), 7);
        assert!(!slow_client.close.is_cancelled() && !authenticated.close.is_cancelled());

        drop(flood);
        assert_eq!((limit.open.get(), limit.evicted.get()), (1, 7));
    }

    #[test]
    fn silent_connections_are_limited_per_source() {
        let limiter = Limiter::default();
        let other_source = connect(&limiter, "192.0.2.1");
        let in_use = connect(&limiter, "192.0.2.2");
        in_use.mark_request();

        let flood: Vec<_> = (0..100).map(|_| connect(&limiter, "192.0.2.2")).collect();

        assert_eq!(count_closed(&flood), 100 - MAX / CONNECTIONS_PER_SILENT_CONNECTION);
        assert!(!other_source.close.is_cancelled() && !in_use.close.is_cancelled());
    }

    #[test]
    fn authenticated_connections_yield_only_a_share_to_others() {
        let limiter = Limiter::default();
        let connect_as = |ip: &str, mark: fn(&TrackedConnection)| {
            let connection = connect(&limiter, ip);
            mark(&connection);
            connection
        };

        let tenant: Vec<_> = (0..MAX)
            .map(|_| connect_as("192.0.2.1", TrackedConnection::mark_authenticated))
            .collect();
        let flood: Vec<_> = (2..100)
            .map(|i| connect_as(&format!("192.0.2.{i}"), TrackedConnection::mark_request))
            .collect();

        let share = MAX / CONNECTIONS_PER_UNAUTHENTICATED_CONNECTION;
        assert_eq!((count_closed(&tenant), count_closed(&flood)), (share, flood.len() - share));
    }

    #[test]
    fn limit_leaves_most_descriptors_free() {
        let limits = ConnectionLimits::default();
        assert_eq!([1024, 1 << 20].map(|files| limits.effective_max(files)), [256, limits.max]);
    }
}
