//! Forwards what is not HTTP: TCP and TLS streams, and UDP datagrams.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use daemon::net::http_client::Duplex;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Worker;
use super::filters::admits_source;
use crate::routing::SocketId;
use crate::routing::backend::Backend;
use crate::routing::route::Route;

const DATAGRAM_BYTES_MAX: usize = 64 << 10;

/// As in conntrack, a client that was silent for this long may get another endpoint.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of clients of one UDP listener.
const LISTENER_SESSIONS_MAX: usize = 2048;

/// Picks the backend for a client, unless the route rejects it.
fn choose_backend(route: &Route, client: IpAddr) -> Option<&Backend> {
    let chosen = route.choose_backend()?;
    let mut filters = route.filters.iter().chain(&chosen.filters);
    filters.all(|filter| admits_source(filter, client)).then_some(&chosen.backend)
}

/// Connects a client to an endpoint of `route`, until both have closed. `received` is what has been
/// read from the client.
pub(super) async fn forward_stream(
    mut io: Box<dyn Duplex>,
    received: &[u8],
    client: IpAddr,
    route: &Route,
    worker: &Worker,
) -> anyhow::Result<()> {
    let backend = choose_backend(route, client).context("the route rejects the connection")?;
    let mut stream = worker.pool.open_stream(backend, route.timeouts.connect).await?;
    if worker.plane.access_log {
        tracing::info!(peer = %client, kind = route.origin.kind, route = &*route.origin.key, "connection");
    }

    stream.write_all(received).await?;
    tokio::io::copy_bidirectional(&mut io, &mut stream).await?;
    Ok(())
}

/// A UDP client's own socket to its endpoint.
struct Session {
    socket: UdpSocket,
    /// `None` for an external name.
    endpoint: Option<SocketAddr>,
    last_request: Mutex<Instant>,
    /// Set to end the session.
    closed: CancellationToken,
}

impl Session {
    /// Returns whether `route` could still choose this session's endpoint.
    fn is_current(&self, route: &Route) -> bool {
        route.backends.iter().filter(|weighted| weighted.weight > 0).any(|weighted| {
            match self.endpoint {
                Some(address) => weighted
                    .backend
                    .endpoints
                    .binary_search_by_key(&address, |endpoint| endpoint.address)
                    .is_ok(),
                None => weighted.backend.external.is_some(),
            }
        })
    }
}

type Sessions = Arc<Mutex<HashMap<SocketAddr, Arc<Session>>>>;

/// Serves a UDP listener. What cannot be forwarded is dropped.
pub(super) async fn forward_datagrams(listener: UdpSocket, id: SocketId, worker: Arc<Worker>) {
    let listener = Arc::new(listener);
    let sessions = Sessions::default();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

    loop {
        let Ok((length, client)) = listener.recv_from(&mut buffer).await else { continue };
        let route = worker.plane.table.load().ports.get(&id).and_then(|port| port.stream.clone());
        let Some(route) = route else { continue };

        let known =
            sessions.lock().get(&client).filter(|session| session.is_current(&route)).cloned();
        let session = match known {
            Some(session) => Ok(session),
            None => start_session(client, &listener, &route, &sessions, &worker).await,
        };

        let sent = async {
            let session = session?;
            *session.last_request.lock() = Instant::now();
            anyhow::Ok(session.socket.send(&buffer[..length]).await?)
        };
        if let Err(error) = sent.await {
            close_session(client, &sessions);
            tracing::debug!(%client, %error, "dropped a datagram");
        }
    }
}

fn close_session(client: SocketAddr, sessions: &Sessions) {
    if let Some(session) = sessions.lock().remove(&client) {
        session.closed.cancel();
    }
}

async fn start_session(
    client: SocketAddr,
    listener: &Arc<UdpSocket>,
    route: &Route,
    sessions: &Sessions,
    worker: &Worker,
) -> anyhow::Result<Arc<Session>> {
    let plane = &worker.plane;
    close_session(client, sessions);

    // DNS clients use a new port for each query, so the longest idle session makes room.
    let idlest = |all: &HashMap<SocketAddr, Arc<Session>>| {
        let is_full =
            all.len() >= LISTENER_SESSIONS_MAX || plane.udp_sessions.available_permits() == 0;
        is_full.then(|| {
            all.iter().min_by_key(|(_, session)| *session.last_request.lock()).map(|entry| *entry.0)
        })?
    };
    let evicted = idlest(&sessions.lock());
    evicted.into_iter().for_each(|client| close_session(client, sessions));
    let permit = plane.udp_sessions.clone().try_acquire_owned()?;

    let backend = choose_backend(route, client.ip()).context("the route rejects the client")?;
    let endpoints = worker.pool.endpoints(backend).await?;
    let endpoint = endpoints[rand::random_range(0..endpoints.len())];

    let any: IpAddr = if endpoint.address.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = match UdpSocket::bind((endpoint.source.unwrap_or(any), 0)).await {
        Ok(socket) => socket,
        Err(_) => UdpSocket::bind((any, 0)).await?,
    };
    socket.connect(endpoint.address).await?;

    let session = Arc::new(Session {
        socket,
        endpoint: backend.external.is_none().then_some(endpoint.address),
        last_request: Mutex::new(Instant::now()),
        closed: plane.ctx.shutdown.child_token(),
    });
    sessions.lock().insert(client, session.clone());

    let replies =
        forward_replies(session.clone(), client, Arc::downgrade(listener), sessions.clone());
    plane.ctx.tasks.spawn(session.closed.clone().run_until_cancelled_owned(async move {
        replies.await;
        drop(permit);
    }));
    Ok(session)
}

/// Sends an endpoint's datagrams to the client, until the session is idle or the endpoint is gone.
async fn forward_replies(
    session: Arc<Session>,
    client: SocketAddr,
    listener: std::sync::Weak<UdpSocket>,
    sessions: Sessions,
) {
    loop {
        // Idle sessions hold no buffer.
        let receive = session.socket.async_io(Interest::READABLE | Interest::ERROR, || {
            if let Some(error) = session.socket.take_error()? {
                return Err(error);
            }
            let mut datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
            session.socket.try_recv_buf(&mut datagram).map(|_| datagram)
        });

        match (tokio::time::timeout(SESSION_TIMEOUT, receive).await, listener.upgrade()) {
            (Ok(Ok(datagram)), Some(listener)) => drop(listener.send_to(&datagram, client).await),
            (Err(_idle), _) if session.last_request.lock().elapsed() < SESSION_TIMEOUT => {}
            _ => break,
        }
    }

    let mut sessions = sessions.lock();
    if sessions.get(&client).is_some_and(|current| Arc::ptr_eq(current, &session)) {
        sessions.remove(&client);
    }
}
