//! The userspace proxy mode: each frontend has a listening socket, and traffic is copied to an
//! endpoint.
//!
//! Endpoints are chosen round-robin, with optional session affinity. Sockets for Service IPs live
//! in a private network namespace. Pods see the node as the client. Established connections survive
//! endpoint changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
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
use crate::model::{Backend, Cidr, Frontend, Protocol, ServiceEndpoint, ServiceModel};
use crate::proxier::nftables::IpFamily;
use crate::repairs::Repairs;

mod netns;
pub(crate) mod relay;
mod udp;

use netns::ServiceNetns;
pub(crate) use netns::remove;

/// Maximum concurrent TCP connections, and separately UDP sessions. Further connections wait, and
/// further datagrams are dropped.
const CONNECTIONS_MAX: usize = 16_384;

/// File descriptors reserved for the rest of the process.
const RESERVED_FILES: u64 = 1024;

/// Listening sockets of one IP family may take one in so many of the files that the process can open.
const FILES_PER_LISTENER: u64 = 8;

/// Copy buffer size per direction, in bytes.
const BUFFER_BYTES: usize = 16 << 10;

/// Maximum session affinity entries per frontend. Further clients are served without affinity.
const CLIENTS_MAX: usize = 65_536;

/// Minimum interval between sweeps of a full affinity table.
const AFFINITY_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of endpoints tried per connection.
const CONNECT_ATTEMPTS_MAX: usize = 3;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle time before TCP keep-alive probes start, in seconds.
const KEEPALIVE_IDLE_S: u32 = 120;

/// Delay after a failed accept, typically for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The load balancing state of one frontend.
#[derive(Debug)]
struct FrontendBalancer<A> {
    backend: Backend<A>,
    next_index: usize,
    /// Session affinity: each client's endpoint and the entry's expiry time.
    clients: BTreeMap<A, (ServiceEndpoint<A>, Duration)>,
    last_sweep: Duration,
}

impl<A> Default for FrontendBalancer<A> {
    fn default() -> Self {
        Self {
            backend: Backend::default(),
            next_index: 0,
            clients: BTreeMap::new(),
            last_sweep: Duration::ZERO,
        }
    }
}

impl<A: IpFamily> FrontendBalancer<A> {
    /// Returns the endpoints to try, best first. Empty if the client is outside the source ranges.
    fn choose(&mut self, client: A, now: Duration) -> Vec<ServiceEndpoint<A>> {
        let Backend { endpoints, source_ranges: sources, .. } = &self.backend;
        if !sources.is_empty() && !sources.iter().any(|range| range.contains(client)) {
            return Vec::new();
        }

        let mut order = endpoints.clone();
        if !order.is_empty() {
            self.next_index = (self.next_index + 1) % order.len();
            order.rotate_left(self.next_index);
        }

        let sticky = self.clients.get(&client).filter(|(_, expires_at)| *expires_at > now);
        if let Some(index) =
            sticky.and_then(|(pod, _)| order.iter().position(|target| target == pod))
        {
            order[..=index].rotate_right(1);
        }

        order
    }

    /// Records a client's endpoint, if session affinity is enabled.
    fn record_affinity(&mut self, client: A, pod: ServiceEndpoint<A>, now: Duration) {
        let Some(timeout_s) = self.backend.affinity_s else { return };
        if self.clients.len() >= CLIENTS_MAX && now >= self.last_sweep + AFFINITY_SWEEP_INTERVAL {
            self.last_sweep = now;
            self.clients.retain(|_, (_, expires_at)| *expires_at > now);
        }

        if self.clients.len() < CLIENTS_MAX || self.clients.contains_key(&client) {
            self.clients.insert(client, (pod, now + Duration::from_secs(timeout_s.into())));
        }
    }
}

/// State shared by all listeners.
struct ProxyState<A> {
    frontends: Mutex<BTreeMap<Frontend<A>, FrontendBalancer<A>>>,
    connections: Arc<Semaphore>,
    udp_sessions: Arc<Semaphore>,
    ctx: Context,
}

impl<A: IpFamily> ProxyState<A> {
    fn choose(&self, frontend: &Frontend<A>, client: A) -> Vec<ServiceEndpoint<A>> {
        let now = self.ctx.clock.monotonic();
        self.frontends.lock().get_mut(frontend).map(|o| o.choose(client, now)).unwrap_or_default()
    }

    fn record_affinity(&self, frontend: &Frontend<A>, client: A, pod: &ServiceEndpoint<A>) {
        let now = self.ctx.clock.monotonic();
        if let Some(balancer) = self.frontends.lock().get_mut(frontend) {
            balancer.record_affinity(client, pod.clone(), now);
        }
    }

    /// Returns whether a frontend still has this endpoint.
    fn has_endpoint(&self, frontend: &Frontend<A>, pod: &ServiceEndpoint<A>) -> bool {
        self.frontends
            .lock()
            .get(frontend)
            .is_some_and(|balancer| balancer.backend.endpoints.contains(pod))
    }
}

/// The task that serves a frontend until it is removed or the proxy stops.
type ListenerTask = JoinHandle<Option<()>>;

/// The userspace proxy of one IP family.
pub(crate) struct UserspaceProxy<A> {
    shared: Arc<ProxyState<A>>,
    sockets: BTreeMap<Frontend<A>, ListenerTask>,
    /// Frontends whose socket could not be opened.
    failed: BTreeSet<Frontend<A>>,
    /// `None` if the proxy serves only addresses of this host.
    netns: Option<ServiceNetns<A>>,
}

impl<A: IpFamily> UserspaceProxy<A> {
    /// Creates the proxy and the network namespace for `services`. The host reaches it from
    /// `source`.
    pub(crate) async fn new(
        services: Cidr<A>,
        source: Option<A>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let netns = ServiceNetns::new(services, source, ctx).await?;
        Ok(Self { netns: Some(netns), ..Self::on_host(ctx)? })
    }

    /// Creates a proxy for addresses of this host only.
    pub(crate) fn on_host(ctx: &Context) -> anyhow::Result<Self> {
        let [connections, udp_sessions] = [connections_max()?; 2].map(Semaphore::new).map(Arc::new);
        let shared =
            ProxyState { frontends: Mutex::default(), connections, udp_sessions, ctx: ctx.clone() };

        Ok(Self {
            shared: Arc::new(shared),
            sockets: BTreeMap::new(),
            failed: BTreeSet::new(),
            netns: None,
        })
    }

    /// Restores the host's link and routes to the Service network namespace.
    pub(crate) async fn repair(&mut self, repairs: &Repairs) -> anyhow::Result<()> {
        match &mut self.netns {
            Some(netns) => netns.repair(repairs).await,
            None => Ok(()),
        }
    }

    /// Opens and closes listeners to match `model`. The addresses of other nodes in `nodes` are
    /// left to their own proxies.
    pub(crate) async fn sync(
        &mut self,
        model: ServiceModel<A>,
        nodes: &BTreeSet<A>,
    ) -> anyhow::Result<()> {
        let local_ips = routes::local_addresses::<A>()?;
        let wanted = frontends_to_serve(model, |address| {
            nodes.contains(&address) && !local_ips.contains(&address)
        });
        let (kept, removed): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.sockets)
            .into_iter()
            .partition(|(f, _)| wanted.contains_key(f));

        self.sockets = kept;
        for socket in removed.into_values() {
            socket.abort();
            // Wait only for the listener to close. Its connections continue.
            drop(socket.await);
        }

        let frontends: Vec<Frontend<A>> = wanted.keys().copied().collect();
        {
            let mut balancers = self.shared.frontends.lock();
            balancers.retain(|frontend, _| wanted.contains_key(frontend));
            for (frontend, backend) in wanted {
                balancers.entry(frontend).or_default().backend = backend;
            }
        }

        // Addresses that this host does not have are bound inside the Service network namespace.
        let non_local_address = |frontend: &Frontend<A>| match frontend {
            Frontend::Address(address, ..) if !local_ips.contains(address) => Some(*address),
            _ => None,
        };

        if let Some(netns) = &mut self.netns {
            netns
                .sync_addresses(frontends.iter().filter_map(non_local_address).collect_set())
                .await?;
        }

        let mut failed = BTreeSet::new();
        for frontend in frontends {
            if self.sockets.contains_key(&frontend) {
                continue;
            }

            match self.open_listener(frontend, non_local_address(&frontend).is_some()).await {
                Ok(socket) => drop(self.sockets.insert(frontend, socket)),
                Err(error) => {
                    if !self.failed.contains(&frontend) {
                        let error = format!("{error:#}");
                        tracing::warn!(
                            error,
                            ?frontend,
                            "failed to open a Service socket, will retry"
                        );
                    }

                    failed.insert(frontend);
                }
            }
        }

        self.failed = failed;
        Ok(())
    }

    /// Returns whether any listener failed to open and needs a retry.
    pub(crate) fn has_failed_listeners(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Opens a listener, inside the namespace if its address does not belong to this host.
    async fn open_listener(
        &self,
        frontend: Frontend<A>,
        in_netns: bool,
    ) -> anyhow::Result<ListenerTask> {
        // The API server may run in this process, and needs files too.
        let (files_max, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let has_room = (self.sockets.len() as u64) < files_max / FILES_PER_LISTENER;
        anyhow::ensure!(has_room, "too many listening sockets; raise the limit on open files");

        let (address, protocol, port) = match frontend {
            Frontend::Address(address, protocol, port) => (address, protocol, port),
            Frontend::NodePort(protocol, port) => (A::ANY, protocol, port),
        };
        let bind = move || bind(SocketAddr::new(address.into(), port), protocol);
        let socket = match self.netns.as_ref().filter(|_| in_netns) {
            Some(netns) => netns.run(bind).await??,
            None => bind()?,
        };

        Ok(serve(self.shared.clone(), frontend, protocol, socket)?)
    }
}

/// Starts the task that serves a bound socket.
fn serve<A: IpFamily>(
    shared: Arc<ProxyState<A>>,
    frontend: Frontend<A>,
    protocol: Protocol,
    socket: OwnedFd,
) -> std::io::Result<ListenerTask> {
    let ctx = shared.ctx.clone();
    let shutdown = ctx.shutdown.clone();

    if protocol == Protocol::Udp {
        let serving = udp::serve(shared, frontend, UdpSocket::from_std(socket.into())?);
        return Ok(ctx.tasks.spawn(shutdown.run_until_cancelled_owned(serving)));
    }
    let serving = accept(shared, frontend, TcpListener::from_std(socket.into())?);
    Ok(ctx.tasks.spawn(shutdown.run_until_cancelled_owned(serving)))
}

/// Binds a single-family socket, so that the other family can use the same port. UDP sockets report
/// each datagram's destination address.
fn bind(address: SocketAddr, protocol: Protocol) -> nix::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let kind = if protocol == Protocol::Udp { SockType::Datagram } else { SockType::Stream };
    let fd = socket::socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;

    if address.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &true)?;
    }

    match kind {
        SockType::Stream => setsockopt(&fd, sockopt::ReuseAddr, &true)?,
        _ if address.is_ipv4() => setsockopt(&fd, sockopt::Ipv4PacketInfo, &true)?,
        _ => setsockopt(&fd, sockopt::Ipv6RecvPacketInfo, &true)?,
    }

    socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    if kind == SockType::Stream {
        socket::listen(&fd, Backlog::MAXCONN)?;
    }

    Ok(fd)
}

/// Selects the frontends that need a listener. Skips SCTP, other nodes' addresses, and frontends
/// that are their own endpoint, such as the cluster DNS.
fn frontends_to_serve<A: IpFamily>(
    model: ServiceModel<A>,
    is_other_node: impl Fn(A) -> bool,
) -> BTreeMap<Frontend<A>, Backend<A>> {
    let needed = |frontend: &Frontend<A>, backend: &Backend<A>| match *frontend {
        Frontend::Address(_, Protocol::Sctp, _) | Frontend::NodePort(Protocol::Sctp, _) => false,
        Frontend::Address(address, _, port) => {
            !is_other_node(address)
                && !backend.endpoints.contains(&ServiceEndpoint { address, port })
        }
        Frontend::NodePort(..) => true,
    };

    let frontends = model.frontends.into_iter();

    // Without a listener the kernel rejects connections, which is right for a Service without
    // endpoints.
    frontends
        .filter(|(frontend, backend)| !backend.endpoints.is_empty() && needed(frontend, backend))
        .collect_map()
}

/// Derives the connection limit from the open file limit. Each family needs two descriptors per
/// connection and one per UDP session.
fn connections_max() -> anyhow::Result<usize> {
    let (files_max, _) =
        getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the open file limit")?;
    let limit = usize::try_from(files_max.saturating_sub(RESERVED_FILES.min(files_max / 2)) / 6)
        .unwrap_or(usize::MAX);
    Ok(limit.clamp(1, CONNECTIONS_MAX))
}

/// Accepts TCP connections on a frontend and proxies each in its own task.
async fn accept<A: IpFamily>(
    shared: Arc<ProxyState<A>>,
    frontend: Frontend<A>,
    listener: TcpListener,
) {
    loop {
        let client = match listener.accept().await {
            Ok((client, _)) => client,
            Err(error) => {
                tracing::warn!(%error, ?frontend, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let Ok(permit) = shared.connections.clone().acquire_owned().await else { return };
        let inner = shared.clone();
        let shutdown = shared.ctx.shutdown.clone();

        shared.ctx.tasks.spawn(async move {
            let copying = proxy_connection(&inner, frontend, client, permit);
            if let Some(Err(error)) = shutdown.run_until_cancelled(copying).await {
                tracing::debug!(%error, ?frontend, "connection ended early");
            }
        });
    }
}

/// Connects a client to an endpoint and copies data until both sides close.
async fn proxy_connection<A: IpFamily>(
    shared: &ProxyState<A>,
    frontend: Frontend<A>,
    mut client: TcpStream,
    _permit: OwnedSemaphorePermit,
) -> std::io::Result<()> {
    // Only a relay without source ranges has clients of the other family.
    let peer = A::from_ip(client.peer_addr()?.ip()).unwrap_or(A::ANY);
    for target in shared.choose(&frontend, peer).into_iter().take(CONNECT_ATTEMPTS_MAX) {
        let connecting = TcpStream::connect(SocketAddr::new(target.address.into(), target.port));
        let Ok(Ok(mut pod)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await else {
            tracing::debug!(?frontend, ?target, "failed to connect to endpoint");
            continue;
        };

        shared.record_affinity(&frontend, peer, &target);
        for side in [&client, &pod] {
            side.set_nodelay(true)?;
            setsockopt(side, sockopt::KeepAlive, &true)?;
            setsockopt(side, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
        }

        let copied =
            copy_bidirectional_with_sizes(&mut client, &mut pod, BUFFER_BYTES, BUFFER_BYTES).await;
        if copied.is_err() {
            // Reset both sides, so that neither mistakes the error for a clean close.
            client.set_zero_linger()?;
            pod.set_zero_linger()?;
        }

        return copied.map(drop);
    }

    // No endpoint was reachable, so reset the connection.
    client.set_zero_linger()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);

    fn pod(last: u8) -> ServiceEndpoint {
        ServiceEndpoint { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    fn open(pods: &[u8], affinity_s: Option<u32>) -> FrontendBalancer<Ipv4Addr> {
        let targets = pods.iter().copied().map(pod).collect();
        FrontendBalancer {
            backend: Backend { endpoints: targets, affinity_s, ..Backend::default() },
            ..FrontendBalancer::default()
        }
    }

    #[test]
    fn endpoints_are_chosen_round_robin() {
        let mut open = open(&[5, 6, 7], None);
        let mut first: Vec<_> = (0..6).map(|_| open.choose(CLIENT, Duration::ZERO)).collect();
        assert!(first.iter().all(|order| order.len() == 3));
        first.sort();
        first.dedup();
        assert_eq!(first.len(), 3);
    }

    #[test]
    fn affinity_ends_on_timeout_or_endpoint_removal() {
        let mut open = open(&[5, 6, 7], Some(60));
        let at = Duration::from_secs;
        open.record_affinity(CLIENT, pod(6), at(0));
        assert!((0..5).all(|_| open.choose(CLIENT, at(59))[0] == pod(6)));
        assert!((0..5).any(|_| open.choose(CLIENT, at(61))[0] != pod(6)));
        open.backend.endpoints = vec![pod(5)];
        assert_eq!(open.choose(CLIENT, at(1)), [pod(5)]);
    }

    #[test]
    fn clients_outside_source_ranges_get_no_endpoint() {
        let mut open = open(&[5], None);
        open.backend.source_ranges = vec![Cidr { base: Ipv4Addr::new(10, 1, 0, 0), prefix: 16 }];
        assert!(open.choose(CLIENT, Duration::ZERO).is_empty());
        assert!(!open.choose(Ipv4Addr::new(10, 1, 2, 3), Duration::ZERO).is_empty());
    }

    #[test]
    fn listeners_open_only_for_servable_frontends() {
        let [local_ips, node] = [Ipv4Addr::new(10, 96, 0, 9), Ipv4Addr::new(10, 0, 0, 2)];
        let to =
            |target: ServiceEndpoint| Backend { endpoints: vec![target], ..Backend::default() };

        let frontends = [
            (Frontend::Address(local_ips, Protocol::Tcp, 80), to(pod(5))),
            (Frontend::Address(local_ips, Protocol::Tcp, 81), Backend::default()),
            (Frontend::Address(local_ips, Protocol::Sctp, 82), to(pod(5))),
            (
                Frontend::Address(local_ips, Protocol::Udp, 53),
                to(ServiceEndpoint { address: local_ips, port: 53 }),
            ),
            (Frontend::Address(node, Protocol::Tcp, 80), to(pod(5))),
        ];

        let model = ServiceModel { frontends: frontends.into(), ..ServiceModel::default() };
        let served = frontends_to_serve(model, |address| address == node);
        assert_eq!(
            served.into_keys().collect::<Vec<_>>(),
            [Frontend::Address(local_ips, Protocol::Tcp, 80)]
        );
    }
}
