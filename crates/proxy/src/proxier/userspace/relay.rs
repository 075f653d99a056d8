//! Sockets on the host that relay to a cluster IP, which may be of the other IP family.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use daemon::Context;
use ipnet::IpNet;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::{FILES_PER_LISTENER, FrontendBalancer, ProxyState, bind, connections_max, serve};
use crate::model::{Backend, Frontend, Protocol, ServiceEndpoint, to_family_cidr};
use crate::proxier::nftables::IpFamily;

/// Relays get one in so many of the connections that the proxy of an IP family may have.
const CONNECTIONS_DIVISOR: usize = 2;

/// Where a relay listens, and where it connects to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RelaySpec {
    pub(crate) listen: SocketAddr,
    pub(crate) protocol: Protocol,
    /// The port there is that of `listen`.
    pub(crate) cluster_ip: IpAddr,
    /// The allowed clients. Empty allows all.
    pub(crate) source_ranges: Vec<IpNet>,
}

/// Dropping this closes the listening socket. TCP connections continue.
pub(crate) type Relay = AbortOnDropHandle<Option<()>>;

/// Opens relays that share one limit on connections.
pub(crate) struct RelayFactory {
    /// How many relays the limit on open files allows.
    pub(crate) relays_max: usize,
    connections: Arc<Semaphore>,
    udp_sessions: Arc<Semaphore>,
    ctx: Context,
}

impl RelayFactory {
    pub(crate) fn new(ctx: &Context) -> anyhow::Result<Self> {
        let (files_max, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        let connections_max = connections_max()?.div_ceil(CONNECTIONS_DIVISOR);

        Ok(Self {
            relays_max: usize::try_from(files_max / FILES_PER_LISTENER)?,
            connections: Arc::new(Semaphore::new(connections_max)),
            udp_sessions: Arc::new(Semaphore::new(connections_max)),
            ctx: ctx.clone(),
        })
    }

    /// Binds a TCP or UDP socket, and serves it.
    pub(crate) fn open(&self, spec: &RelaySpec) -> std::io::Result<Relay> {
        match spec.cluster_ip {
            IpAddr::V4(cluster_ip) => self.open_to(cluster_ip, spec),
            IpAddr::V6(cluster_ip) => self.open_to(cluster_ip, spec),
        }
    }

    fn open_to<A: IpFamily>(&self, address: A, spec: &RelaySpec) -> std::io::Result<Relay> {
        let socket = bind(spec.listen, spec.protocol)?;

        let port = spec.listen.port();
        let frontend = Frontend::NodePort(spec.protocol, port);
        let backend = Backend {
            endpoints: vec![ServiceEndpoint { address, port }],
            source_ranges: spec.source_ranges.iter().copied().filter_map(to_family_cidr).collect(),
            ..Backend::default()
        };

        let balancer = FrontendBalancer { backend, ..FrontendBalancer::default() };
        let state = ProxyState {
            frontends: Mutex::new([(frontend, balancer)].into()),
            connections: self.connections.clone(),
            udp_sessions: self.udp_sessions.clone(),
            ctx: self.ctx.clone(),
        };
        serve(Arc::new(state), frontend, spec.protocol, socket).map(AbortOnDropHandle::new)
    }
}
