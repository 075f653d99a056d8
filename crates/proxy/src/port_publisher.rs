//! Publishes the ports of Services with `ironclad.io/host-ports`, as Docker does.
//!
//! The proxy binds each port on the host, and adds its DNAT rules only while it holds the socket. It
//! thus never takes the traffic of another process, and a later process fails to bind. Like
//! `docker-proxy`, the socket relays what the rules do not match. This is the same in every mode.
//!
//! Other LoadBalancer Services hold no socket. They get their ports through `port_claims`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use client::plan::object_reference;
use client::{EventType, Key, Recorder};
use daemon::{Clock, Context};
use k8s_openapi::api::core::v1::Service;
use well_known::annotations::HOST_PORTS;

use crate::config::Config;
use crate::model::port::Port;
use crate::model::published_ports::{GrantedPorts, PortAddresses, RelayTarget};
use crate::model::{Protocol, ServiceModel, has_builtin_load_balancer};
use crate::port_claims::PortClaims;
use crate::protected_ports::ProtectedPorts;
use crate::proxier::userspace::relay::{Relay, RelayFactory, RelaySpec};

/// A port on all addresses takes two sockets.
const SOCKETS_PER_NAMESPACE_MAX: usize = 4096;
const SOCKETS_MAX: usize = 16_384;

/// How often a Service with a problem is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a problem lasts before its first event. A port that changes hands is briefly in use.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// How often a lasting problem is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Why a port is not published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum PublishError {
    #[error("any port, because {HOST_PORTS} has an entry that is neither * nor PORT_NAME=ADDRESS")]
    InvalidAnnotation,
    #[error("port {0}, because the cluster needs it there")]
    Protected(Port),
    #[error("port {0}, because another process listens on it")]
    InUse(Port),
    #[error("port {0}, because too many ports are published")]
    TooMany(Port),
    #[error("port {0}, because it cannot be bound: {1}")]
    Bind(Port, ErrorKind),
}

#[derive(Default)]
struct PublishedService {
    relays: BTreeMap<RelaySpec, Relay>,
    /// The first problem of the last attempt.
    error: Option<PublishError>,
    /// When `error` gets its next event, on the monotonic clock.
    report_at: Duration,
    /// Whether the last event was a warning.
    has_warned: bool,
}

/// Holds the sockets of the published ports of one node.
pub(crate) struct PortPublisher {
    node_name: String,
    services: BTreeMap<Key, PublishedService>,
    claims: PortClaims,
    factory: RelayFactory,
    retry_at: Duration,
    events: Recorder,
    clock: Clock,
}

impl PortPublisher {
    pub(crate) fn new(config: &Config, events: Recorder, ctx: &Context) -> anyhow::Result<Self> {
        Ok(Self {
            node_name: config.node_name.clone(),
            claims: PortClaims::load(config.state_dir.clone()),
            services: BTreeMap::new(),
            factory: RelayFactory::new(ctx)?,
            retry_at: Duration::ZERO,
            events,
            clock: ctx.clock.clone(),
        })
    }

    /// Ends a round of calls to [`Self::publish`]. The first round must have covered all Services.
    pub(crate) fn save_claims(&mut self) {
        self.claims.save();
    }

    /// Returns the Services whose frontends depend on the hosts' addresses.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Key> {
        self.services.keys().cloned()
    }

    /// Returns how soon [`Self::take_retries`] has something to return.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        let has_errors = self.services.values().any(|service| service.error.is_some());
        has_errors.then(|| self.retry_at.saturating_sub(self.clock.monotonic()))
    }

    /// Returns the Services that are due for another attempt.
    pub(crate) fn take_retries(&mut self) -> Vec<Key> {
        let now = self.clock.monotonic();
        if now < self.retry_at {
            return Vec::new();
        }

        self.retry_at = now + RETRY_INTERVAL;
        let failed = self.services.iter().filter(|(_, service)| service.error.is_some());
        failed.map(|(key, _)| key.clone()).collect()
    }

    /// Opens and closes the sockets of a Service, and makes its frontends match. `service` is `None`
    /// if it was deleted.
    pub(crate) fn publish(
        &mut self,
        key: &Key,
        service: Option<&Service>,
        ipv4: &mut ServiceModel<Ipv4Addr>,
        ipv6: &mut ServiceModel<Ipv6Addr>,
        host: &ProtectedPorts,
    ) {
        let mut state = self.services.remove(key).unwrap_or_default();
        self.claims.release(key);
        let Some(service) = service else { return };
        let Some(spec) = &service.spec else { return };

        let Some(entries) = HOST_PORTS.get(&service.metadata) else {
            if has_builtin_load_balancer(spec) {
                // The probe must not find the sockets from when the Service had the annotation.
                state.relays.clear();
                let occupied =
                    self.claims.claim(key, ipv4, host).or(self.claims.claim(key, ipv6, host));
                self.report(service, &mut state, occupied.map(PublishError::InUse));
                self.services.insert(key.clone(), state);
            }
            return;
        };

        let addresses = PortAddresses::parse(&entries, spec.ports.as_deref().unwrap_or_default());
        let mut first_error = addresses.is_none().then_some(PublishError::InvalidAnnotation);
        let addresses = addresses.unwrap_or_default();
        let mut ipv4 = GrantedPorts::take(ipv4, &addresses, &host.hosts);
        let mut ipv6 = GrantedPorts::take(ipv6, &addresses, &host.hosts);

        let has_source_ranges =
            spec.load_balancer_source_ranges.as_ref().is_some_and(|ranges| !ranges.is_empty());
        let mut previous = std::mem::take(&mut state.relays);
        let mut sockets_left = self.sockets_left(&key.namespace);

        let wanted = addresses
            .by_port
            .iter()
            .flat_map(|(port, addresses)| addresses.iter().map(move |address| (*port, *address)));
        for (port, address) in wanted.filter(|(_, address)| host.is_own_address(*address)) {
            // Source ranges cannot be checked for a client of the other family.
            let is_same_family =
                |target: &RelayTarget| target.cluster_ip.is_ipv4() == address.is_ipv4();
            let targets = ipv4.target(port).into_iter().chain(ipv6.target(port));
            let targets = targets.filter(|target| is_same_family(target) || !has_source_ranges);
            let Some(target) = targets.max_by_key(is_same_family) else { continue };

            if sockets_left == 0 {
                first_error.get_or_insert(PublishError::TooMany(port));
                break;
            }
            sockets_left -= 1;

            let relay_spec = relay_spec(port, address, target);
            match self.hold(&relay_spec, previous.remove(&relay_spec), host) {
                Ok(relay) => {
                    state.relays.extend(relay.map(|relay| (relay_spec, relay)));
                    ipv4.forward(port, address, &host.local);
                    ipv6.forward(port, address, &host.local);
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        self.report(service, &mut state, first_error);
        self.services.insert(key.clone(), state);
    }

    fn sockets_left(&self, namespace: &str) -> usize {
        let mut on_node = SOCKETS_MAX.min(self.factory.relays_max);
        let mut in_namespace = SOCKETS_PER_NAMESPACE_MAX.min(on_node / 2);

        for (key, service) in &self.services {
            on_node = on_node.saturating_sub(service.relays.len());
            if key.namespace == namespace {
                in_namespace = in_namespace.saturating_sub(service.relays.len());
            }
        }
        on_node.min(in_namespace)
    }

    /// Keeps or opens a socket. SCTP has none, and neither has IPv6 on a kernel without it.
    fn hold(
        &self,
        spec: &RelaySpec,
        existing: Option<Relay>,
        host: &ProtectedPorts,
    ) -> Result<Option<Relay>, PublishError> {
        let port = Port { number: spec.listen.port(), protocol: spec.protocol };
        if host.forbids_binding(port) {
            return Err(PublishError::Protected(port));
        }
        if existing.is_some() || port.protocol == Protocol::Sctp {
            return Ok(existing);
        }

        match self.factory.open(spec) {
            Ok(relay) => Ok(Some(relay)),
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => Ok(None),
            Err(error) if error.kind() == ErrorKind::AddrInUse => Err(PublishError::InUse(port)),
            Err(error) => Err(PublishError::Bind(port, error.kind())),
        }
    }

    /// Records an event about a lasting problem, and one when it is over.
    fn report(&self, service: &Service, state: &mut PublishedService, error: Option<PublishError>) {
        let now = self.clock.monotonic();
        if state.error != error {
            state.error = error;
            state.report_at = now + REPORT_DELAY;
        }

        let object = object_reference(service);
        let node = &self.node_name;
        match error {
            Some(error) if now >= state.report_at => {
                let message = format!("Node {node} does not publish {error}.");
                self.events.record(object, EventType::Warning, "HostPortUnavailable", message);
                state.report_at = now + REPORT_INTERVAL;
                state.has_warned = true;
            }
            None if state.has_warned => {
                let message = format!("Node {node} publishes the ports.");
                self.events.record(object, EventType::Normal, "HostPortsPublished", message);
                state.has_warned = false;
            }
            _ => {}
        }
    }
}

fn relay_spec(port: Port, address: IpAddr, target: RelayTarget) -> RelaySpec {
    RelaySpec {
        listen: SocketAddr::new(address, port.number),
        protocol: port.protocol,
        cluster_ip: target.cluster_ip,
        source_ranges: target.source_ranges,
    }
}
