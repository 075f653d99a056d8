//! Services without the kernel's help: every front has a socket here, and what comes is copied to a pod.
//!
//! Which pod a client gets is decided by [`Open`], purely. [`room`] has the sockets of Services' own addresses, [`datagrams`] is
//! UDP. A pod sees the node as its client. Whoever is being served stays with his pod when others come or go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{
    self, AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt,
};
use parking_lot::Mutex;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use crate::linux::routes;
use crate::model::{Backend, Cidr, Front, Model, Protocol, Target};
use crate::proxier::nftables::Family;

mod netns;
mod udp;

use netns::Room;
pub(crate) use netns::remove;

/// Connections at a time, and UDP flows. More wait until others end, or are lost if they are datagrams.
const CONNECTIONS_MAX: usize = 16_384;
/// Files that the rest of the process may need.
const FILES_LEFT: u64 = 1024;
/// Listening sockets of one IP family may take one in so many of the files that the process can open.
const FILES_PER_LISTENER: u64 = 8;
/// What is read ahead of each side of a connection.
const BUFFER_BYTES: usize = 16 << 10;
/// Clients remembered for one front; more are served as well, but not remembered.
const CLIENTS_MAX: usize = 65_536;
/// How often a full memory is searched for what has run out.
const SWEEP: Duration = Duration::from_secs(1);
/// How many pods are tried for one client, and how long each.
const TRIES_MAX: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A silent side is asked after this time whether it is still there.
const SILENCE_S: u32 = 120;
/// Before accepting again when there are no files left.
const NO_FILES: Duration = Duration::from_millis(100);

/// The pods behind a socket, and who was sent where.
#[derive(Debug)]
struct Open<A> {
    backend: Backend<A>,
    turn: usize,
    /// Their pod, and until when they keep it.
    clients: BTreeMap<A, (Target<A>, Duration)>,
    swept: Duration,
}

impl<A> Default for Open<A> {
    fn default() -> Self {
        Self {
            backend: Backend::default(),
            turn: 0,
            clients: BTreeMap::new(),
            swept: Duration::ZERO,
        }
    }
}

impl<A: Family> Open<A> {
    /// The pods to try for a client, the best first; none if it may not ask.
    fn choose(&mut self, client: A, now: Duration) -> Vec<Target<A>> {
        let Backend { targets, sources, .. } = &self.backend;
        if !sources.is_empty() && !sources.iter().any(|range| range.contains(client)) {
            return Vec::new();
        }
        let mut order = targets.clone();
        if !order.is_empty() {
            self.turn = (self.turn + 1) % order.len();
            order.rotate_left(self.turn);
        }
        let kept = self.clients.get(&client).filter(|(_, until)| *until > now);
        if let Some(at) = kept.and_then(|(pod, _)| order.iter().position(|target| target == pod)) {
            order[..=at].rotate_right(1);
        }
        order
    }

    /// Notes who got which pod, where clients keep theirs.
    fn remember(&mut self, client: A, pod: Target<A>, now: Duration) {
        let Some(timeout_s) = self.backend.affinity_s else { return };
        if self.clients.len() >= CLIENTS_MAX && now >= self.swept + SWEEP {
            self.swept = now;
            self.clients.retain(|_, (_, until)| *until > now);
        }
        if self.clients.len() < CLIENTS_MAX || self.clients.contains_key(&client) {
            self.clients.insert(client, (pod, now + Duration::from_secs(timeout_s.into())));
        }
    }
}

/// What all sockets share.
struct Shared<A> {
    fronts: Mutex<BTreeMap<Front<A>, Open<A>>>,
    connections: Arc<Semaphore>,
    flows: Arc<Semaphore>,
    ctx: Context,
}

impl<A: Family> Shared<A> {
    fn choose(&self, front: &Front<A>, client: A) -> Vec<Target<A>> {
        let now = self.ctx.clock.monotonic();
        self.fronts.lock().get_mut(front).map(|o| o.choose(client, now)).unwrap_or_default()
    }

    fn remember(&self, front: &Front<A>, client: A, pod: &Target<A>) {
        let now = self.ctx.clock.monotonic();
        if let Some(open) = self.fronts.lock().get_mut(front) {
            open.remember(client, pod.clone(), now);
        }
    }

    /// Whether this pod is still behind a front.
    fn has(&self, front: &Front<A>, pod: &Target<A>) -> bool {
        self.fronts.lock().get(front).is_some_and(|open| open.backend.targets.contains(pod))
    }
}

/// The task that serves a front, until it is gone or all ends.
type Socket = JoinHandle<Option<()>>;

/// All sockets of a node in one address family.
pub(crate) struct Relay<A> {
    shared: Arc<Shared<A>>,
    sockets: BTreeMap<Front<A>, Socket>,
    /// Fronts that should have one.
    closed: BTreeSet<Front<A>>,
    room: Room<A>,
    services: Cidr<A>,
}

impl<A: Family> Relay<A> {
    /// No sockets yet, but a place for those of `services`. This machine speaks to them from `source`.
    pub(crate) async fn new(
        services: Cidr<A>,
        source: Option<A>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let [connections, flows] = [connections_max()?; 2].map(Semaphore::new).map(Arc::new);
        let shared = Shared { fronts: Mutex::default(), connections, flows, ctx: ctx.clone() };
        let room = Room::new(services, source, ctx).await?;
        let (sockets, closed) = (BTreeMap::new(), BTreeSet::new());
        Ok(Self { shared: Arc::new(shared), sockets, closed, room, services })
    }

    /// Serves what `model` asks for and nothing else. `nodes` are addresses of nodes, at which each serves for itself.
    pub(crate) async fn set(&mut self, model: Model<A>, nodes: &BTreeSet<A>) -> anyhow::Result<()> {
        let own = routes::own_addresses::<A>()?;
        let wanted = served(model, |address| nodes.contains(&address) && !own.contains(&address));
        let (stay, gone): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.sockets)
            .into_iter()
            .partition(|(f, _)| wanted.contains_key(f));
        self.sockets = stay;
        for socket in gone.into_values() {
            socket.abort();
            // Its end is all that is wanted of it; the connections that came by it go on.
            drop(socket.await);
        }
        let fronts: Vec<Front<A>> = wanted.keys().copied().collect();
        {
            let mut open = self.shared.fronts.lock();
            open.retain(|front, _| wanted.contains_key(front));
            for (front, backend) in wanted {
                open.entry(front).or_default().backend = backend;
            }
        }
        let outside = |front: &Front<A>| match front {
            Front::Address(address, ..) if !own.contains(address) => Some(*address),
            _ => None,
        };
        let foreign = fronts.iter().filter_map(outside);
        self.room.hold(foreign.filter(|a| !self.services.contains(*a)).collect()).await?;
        let mut closed = BTreeSet::new();
        for front in fronts {
            if self.sockets.contains_key(&front) {
                continue;
            }
            match self.open(front, outside(&front).is_some()).await {
                Ok(socket) => drop(self.sockets.insert(front, socket)),
                Err(error) => {
                    if !self.closed.contains(&front) {
                        let error = format!("{error:#}");
                        tracing::warn!(error, ?front, "no socket for a Service, trying again");
                    }
                    closed.insert(front);
                }
            }
        }
        self.closed = closed;
        Ok(())
    }

    /// Whether there are fronts whose port somebody else has.
    pub(crate) fn pending(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Opens a socket, in the room if its address is none of this machine's.
    async fn open(&self, front: Front<A>, in_room: bool) -> anyhow::Result<Socket> {
        // The API server may run in this process, and needs files too.
        let (files_max, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let has_room = (self.sockets.len() as u64) < files_max / FILES_PER_LISTENER;
        anyhow::ensure!(has_room, "too many listening sockets; raise the limit on open files");

        let (address, protocol, port) = match front {
            Front::Address(address, protocol, port) => (address, protocol, port),
            Front::NodePort(protocol, port) => (A::ANY, protocol, port),
        };
        let (shared, ctx) = (self.shared.clone(), &self.shared.ctx);
        let shutdown = ctx.shutdown.clone();
        let bind = move || bind(SocketAddr::new(address.into(), port), protocol);
        let socket = if in_room { self.room.run(bind).await? } else { bind() }?;
        if protocol == Protocol::Udp {
            let serving = udp::serve(shared, front, UdpSocket::from_std(socket.into())?);
            return Ok(ctx.tasks.job(shutdown.run_until_cancelled_owned(serving)));
        }
        let serving = accept(shared, front, TcpListener::from_std(socket.into())?);
        Ok(ctx.tasks.job(shutdown.run_until_cancelled_owned(serving)))
    }
}

/// A socket for one family alone: the other has its own at the same port. One of UDP tells to which address each datagram came.
fn bind(at: SocketAddr, protocol: Protocol) -> nix::Result<OwnedFd> {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let kind = if protocol == Protocol::Udp { SockType::Datagram } else { SockType::Stream };
    let new = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
    if at.is_ipv6() {
        setsockopt(&new, sockopt::Ipv6V6Only, &true)?;
    }
    match kind {
        SockType::Stream => setsockopt(&new, sockopt::ReuseAddr, &true)?,
        _ if at.is_ipv4() => setsockopt(&new, sockopt::Ipv4PacketInfo, &true)?,
        _ => setsockopt(&new, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    socket::bind(new.as_raw_fd(), &SockaddrStorage::from(at))?;
    if kind == SockType::Stream {
        socket::listen(&new, Backlog::MAXCONN)?;
    }
    Ok(new)
}

/// The fronts that need a socket, and whose it is: not SCTP, which cannot be copied, nor what others serve at their own
/// addresses, nor what leads to itself, as the cluster's DNS does on every node.
fn served<A: Family>(
    model: Model<A>,
    others: impl Fn(A) -> bool,
) -> BTreeMap<Front<A>, Backend<A>> {
    let needed = |front: &Front<A>, backend: &Backend<A>| match *front {
        Front::Address(_, Protocol::Sctp, _) | Front::NodePort(Protocol::Sctp, _) => false,
        Front::Address(address, _, port) => {
            !others(address) && !backend.targets.contains(&Target { address, port })
        }
        Front::NodePort(..) => true,
    };
    let fronts = model.fronts.into_iter();
    // Without a socket the kernel refuses, which is what clients of a Service without pods are to see.
    fronts
        .filter(|(front, backend)| !backend.targets.is_empty() && needed(front, backend))
        .collect()
}

/// As many connections as there may be files for, two for each, and as many flows with one, in both families.
fn connections_max() -> anyhow::Result<usize> {
    let (most, _) = getrlimit(Resource::RLIMIT_NOFILE).context("ask how many files may be open")?;
    let room =
        usize::try_from(most.saturating_sub(FILES_LEFT.min(most / 2)) / 6).unwrap_or(usize::MAX);
    Ok(room.clamp(1, CONNECTIONS_MAX))
}

async fn accept<A: Family>(shared: Arc<Shared<A>>, front: Front<A>, listener: TcpListener) {
    loop {
        let client = match listener.accept().await {
            Ok((client, _)) => client,
            Err(error) => {
                tracing::warn!(%error, ?front, "connection not accepted");
                tokio::time::sleep(NO_FILES).await;
                continue;
            }
        };
        let Ok(place) = shared.connections.clone().acquire_owned().await else { return };
        let (inner, shutdown) = (shared.clone(), shared.ctx.shutdown.clone());
        shared.ctx.tasks.job(async move {
            let copying = copy(&inner, front, client, place);
            if let Some(Err(error)) = shutdown.run_until_cancelled(copying).await {
                tracing::debug!(%error, ?front, "connection ended early");
            }
        });
    }
}

/// Finds a pod for a connection and stays until both sides have said all.
async fn copy<A: Family>(
    shared: &Shared<A>,
    front: Front<A>,
    mut client: TcpStream,
    _place: OwnedSemaphorePermit,
) -> std::io::Result<()> {
    let Some(peer) = A::of(client.peer_addr()?.ip()) else { return Ok(()) };
    for target in shared.choose(&front, peer).into_iter().take(TRIES_MAX) {
        let connecting = TcpStream::connect(SocketAddr::new(target.address.into(), target.port));
        let Ok(Ok(mut pod)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await else {
            tracing::debug!(?front, ?target, "pod does not take connections");
            continue;
        };
        shared.remember(&front, peer, &target);
        for side in [&client, &pod] {
            side.set_nodelay(true)?;
            setsockopt(side, sockopt::KeepAlive, &true)?;
            setsockopt(side, sockopt::TcpKeepIdle, &SILENCE_S)?;
        }
        let copied =
            copy_bidirectional_with_sizes(&mut client, &mut pod, BUFFER_BYTES, BUFFER_BYTES).await;
        if copied.is_err() {
            // Neither side may take this for the end of what the other had to say.
            client.set_zero_linger()?;
            pod.set_zero_linger()?;
        }
        return copied.map(drop);
    }
    // The client is to know that this is no answer.
    client.set_zero_linger()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);

    fn pod(last: u8) -> Target {
        Target { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    fn open(pods: &[u8], affinity_s: Option<u32>) -> Open<Ipv4Addr> {
        let targets = pods.iter().copied().map(pod).collect();
        Open { backend: Backend { targets, affinity_s, ..Backend::default() }, ..Open::default() }
    }

    #[test]
    fn pods_take_turns_and_the_others_are_tried_next() {
        let mut open = open(&[5, 6, 7], None);
        let mut first: Vec<_> = (0..6).map(|_| open.choose(CLIENT, Duration::ZERO)).collect();
        assert!(first.iter().all(|order| order.len() == 3));
        first.sort();
        first.dedup();
        assert_eq!(first.len(), 3);
    }

    #[test]
    fn a_client_keeps_its_pod_until_it_was_silent_too_long_or_the_pod_is_gone() {
        let mut open = open(&[5, 6, 7], Some(60));
        let at = Duration::from_secs;
        open.remember(CLIENT, pod(6), at(0));
        assert!((0..5).all(|_| open.choose(CLIENT, at(59))[0] == pod(6)));
        assert!((0..5).any(|_| open.choose(CLIENT, at(61))[0] != pod(6)));
        open.backend.targets = vec![pod(5)];
        assert_eq!(open.choose(CLIENT, at(1)), [pod(5)]);
    }

    #[test]
    fn strangers_are_not_heard() {
        let mut open = open(&[5], None);
        open.backend.sources = vec![Cidr { base: Ipv4Addr::new(10, 1, 0, 0), prefix: 16 }];
        assert!(open.choose(CLIENT, Duration::ZERO).is_empty());
        assert!(!open.choose(Ipv4Addr::new(10, 1, 2, 3), Duration::ZERO).is_empty());
    }

    #[test]
    fn a_socket_is_for_what_is_ours_to_serve() {
        let [own, node] = [Ipv4Addr::new(10, 96, 0, 9), Ipv4Addr::new(10, 0, 0, 2)];
        let to = |target: Target| Backend { targets: vec![target], ..Backend::default() };
        let fronts = [
            (Front::Address(own, Protocol::Tcp, 80), to(pod(5))),
            (Front::Address(own, Protocol::Tcp, 81), Backend::default()),
            (Front::Address(own, Protocol::Sctp, 82), to(pod(5))),
            (Front::Address(own, Protocol::Udp, 53), to(Target { address: own, port: 53 })),
            (Front::Address(node, Protocol::Tcp, 80), to(pod(5))),
        ];
        let model = Model { fronts: fronts.into(), ..Model::default() };
        let served = served(model, |address| address == node);
        assert_eq!(
            served.into_keys().collect::<Vec<_>>(),
            [Front::Address(own, Protocol::Tcp, 80)]
        );
    }
}
