//! Keeps [`ProtectedPorts`] up to date with the cluster and the host, and reports conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, EventType, Key, Recorder, ingress_ports};
use collect_btree::CollectBTree as _;
use daemon::{Clock, ServerUrls};
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

use crate::config::Config;
use crate::error::Result;
use crate::linux::routes::{RESYNC_INTERVAL, local_addresses};
use crate::model::port::Port;
use crate::model::{Address, ServiceModel};
use crate::protected_ports::{Conflicts, ProtectedPorts};

const HTTPS_PORT: u16 = 443;

/// How long the proxy's start waits for the API server's host name to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a lasting conflict is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Removes protected ports from what Services and pods ask for, and records Warning events.
pub(crate) struct PortProtector {
    node_name: String,
    /// The part of `current` that follows from the configuration alone.
    configured: ProtectedPorts,
    current: ProtectedPorts,
    port_numbers: BTreeSet<u16>,
    /// The EndpointSlice of the API servers that `current` was computed from.
    api_servers: Option<EndpointSlice>,
    /// The Ingress controller's ports that `current` was computed from.
    ingress_ports: BTreeSet<u16>,
    /// Likewise, its floating addresses.
    pool_addresses: BTreeSet<IpAddr>,
    /// The addresses of this host's interfaces, and when they were read.
    interfaces: BTreeSet<IpAddr>,
    interfaces_read_at: Option<Duration>,
    /// Services and pods that use a protected port number, on whatever address.
    watched: BTreeMap<Key, Option<Report>>,
    events: Recorder,
    clock: Clock,
}

/// The last event about an object.
struct Report {
    object: ObjectReference,
    ports: BTreeSet<Port>,
    has_ingress_port: bool,
    recorded_at: Duration,
}

impl Report {
    fn record(&mut self, events: &Recorder, now: Duration) {
        let ports: Vec<String> = self.ports.iter().map(Port::to_string).collect();
        let ports = ports.join(", ");
        let cause = if self.has_ingress_port {
            "the Ingress controller had it first"
        } else {
            "the cluster needs it there (see protected_ports in the proxy's configuration)"
        };
        let message = format!(
            "Port {ports} is not forwarded on host addresses, because {cause}. Use another port or \
             address."
        );

        events.record(self.object.clone(), EventType::Warning, "HostPortConflict", message);
        self.recorded_at = now;
    }
}

impl PortProtector {
    /// Returns a protector that must be refreshed before its first use.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub(crate) async fn new(
        config: &Config,
        events: Recorder,
        clock: Clock,
    ) -> anyhow::Result<Self> {
        let configured = ProtectedPorts {
            ports: config.protected_ports()?,
            hosts: config.protected_addresses.iter().copied().collect_set(),
            local: config.node_ip.iter().copied().collect_set(),
            listeners: resolve_all(&config.server).await,
            dns: config.dns_server(),
            ingress: BTreeSet::new(),
        };

        Ok(Self {
            node_name: config.node_name.clone(),
            configured,
            current: ProtectedPorts::default(),
            port_numbers: BTreeSet::new(),
            api_servers: None,
            ingress_ports: BTreeSet::new(),
            pool_addresses: BTreeSet::new(),
            interfaces: BTreeSet::new(),
            interfaces_read_at: None,
            watched: BTreeMap::new(),
            events,
            clock,
        })
    }

    /// Catches up with the cluster and the host, and repeats the events that are due.
    ///
    /// # Errors
    /// Fails if the host's addresses cannot be listed.
    pub(crate) fn refresh(&mut self, cache: &Cache, nodes_changed: bool) -> Result<Change> {
        let now = self.clock.monotonic();
        for report in self.watched.values_mut().flatten() {
            if now >= report.recorded_at + REPORT_INTERVAL {
                report.record(&self.events, now);
            }
        }

        let mut is_stale = nodes_changed || self.interfaces_read_at.is_none();
        if self.interfaces_read_at.is_none_or(|at| now >= at + RESYNC_INTERVAL) {
            let interfaces = interface_addresses()?;
            is_stale |= interfaces != self.interfaces;
            self.interfaces = interfaces;
            self.interfaces_read_at = Some(now);
        }

        let claimed = ingress_ports::claimed_ports(cache);
        is_stale |= claimed != self.ingress_ports;
        self.ingress_ports = claimed;

        let pool_addresses = ingress_verdict::reservation::pool_addresses(cache);
        is_stale |= pool_addresses != self.pool_addresses;
        self.pool_addresses = pool_addresses;

        let api_servers = cache.get::<EndpointSlice>("default", "kubernetes");
        if !is_stale && api_servers.as_deref() == self.api_servers.as_ref() {
            return Ok(Change::None);
        }
        self.api_servers = api_servers.as_deref().cloned();

        let mut protected = self.compute(&cache.list::<Node>());
        protected.ingress = ingress_ports::claimed_sockets(cache);

        // The configured hosts include the API's virtual IP, which serves Ingresses too.
        protected.hosts.extend(&self.pool_addresses);
        for &address in self.pool_addresses.iter().chain(&self.configured.hosts) {
            let sockets = self.ingress_ports.iter().map(|port| SocketAddr::new(address, *port));
            protected.ingress.extend(sockets);
        }

        let port_numbers = protected.port_numbers();
        let change = if port_numbers != self.port_numbers {
            Change::Ports
        } else if protected != self.current {
            Change::Addresses(self.watched.keys().cloned().collect())
        } else {
            Change::None
        };
        self.current = protected;
        self.port_numbers = port_numbers;
        Ok(change)
    }

    /// Returns the state as of the last refresh.
    pub(crate) fn current(&self) -> &ProtectedPorts {
        &self.current
    }

    /// Returns how soon [`Self::refresh`] must run again even if no object changes.
    pub(crate) fn refresh_interval(&self) -> Option<Duration> {
        (!self.watched.is_empty()).then_some(RESYNC_INTERVAL)
    }

    /// Returns the addresses of other hosts and of the API server. The IPVS and userspace modes
    /// must not attach these to this host, which would capture all their ports.
    pub(crate) fn remote_addresses<A: Address>(&self) -> impl Iterator<Item = A> {
        let listeners = self.current.listeners.iter().map(SocketAddr::ip);
        let addresses = self.current.hosts.iter().copied().chain(listeners);
        addresses.filter(|address| !self.current.local.contains(address)).filter_map(A::from_ip)
    }

    /// Removes the protected ports from the models of one object, and reports a new conflict.
    /// `object` is `None` if the object was deleted.
    pub(crate) fn filter(
        &mut self,
        key: &Key,
        object: Option<ObjectReference>,
        ipv4: &mut ServiceModel<Ipv4Addr>,
        ipv6: &mut ServiceModel<Ipv6Addr>,
    ) {
        let mut conflicts = Conflicts::default();
        self.current.filter(&self.port_numbers, ipv4, &mut conflicts);
        self.current.filter(&self.port_numbers, ipv6, &mut conflicts);

        let previous = self.watched.remove(key).flatten();
        let Some(object) = object.filter(|_| conflicts.depends_on_addresses) else { return };

        let Conflicts { rejected: ports, has_ingress_port, .. } = conflicts;
        let mut report = previous.filter(|old| old.object.uid == object.uid && old.ports == ports);
        if report.is_none() && !ports.is_empty() {
            let now = self.clock.monotonic();
            report
                .insert(Report { object, ports, has_ingress_port, recorded_at: now })
                .record(&self.events, now);
        }
        self.watched.insert(key.clone(), report);
    }

    /// Combines the configured ports and addresses with those of the nodes and API servers.
    fn compute(&self, nodes: &[Arc<Node>]) -> ProtectedPorts {
        let mut protected = self.configured.clone();
        protected.local.extend(&self.interfaces);

        for node in nodes {
            let Some(status) = &node.status else { continue };
            let addresses = status.addresses.iter().flatten();
            let addresses: Vec<IpAddr> =
                addresses.filter_map(|entry| entry.address.parse().ok()).collect();

            if let Some(port) = trusted_agent_port(node, &self.node_name) {
                protected.listeners.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, port)));
            }
            if node.metadata.name.as_ref() == Some(&self.node_name) {
                protected.local.extend(&addresses);
            }
            protected.hosts.extend(addresses);
        }

        // Control-plane hosts need not be nodes, and the API server may use any port.
        if let Some(slice) = &self.api_servers {
            let addresses =
                slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
            protected.hosts.extend(addresses.filter_map(|address| address.parse::<IpAddr>().ok()));

            let ports =
                slice.ports.iter().flatten().filter_map(|port| u16::try_from(port.port?).ok());
            protected.ports.extend(ports.map(Port::tcp));
        }

        protected.hosts.extend(&protected.local);
        protected
    }
}

/// Returns the port of a node's agent, unless it is another worker's. That could report any address
/// and port, and so take any Service off its address. API servers reach it through its tunnel.
fn trusted_agent_port(node: &Node, local_name: &str) -> Option<u16> {
    if node.metadata.name.as_deref() != Some(local_name) && !is_control_plane(node) {
        return None;
    }

    let agent = node.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?;
    agent.port.try_into().ok()
}

/// Returns whether a node has the role's label, which it cannot give itself.
pub(crate) fn is_control_plane(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
}

/// How the protected ports changed in a refresh.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    None,
    /// The same port numbers are protected on other addresses. This affects only these objects.
    Addresses(Vec<Key>),
    /// Other port numbers are protected. This can affect every object.
    Ports,
}

fn interface_addresses() -> Result<BTreeSet<IpAddr>> {
    let ipv4 = local_addresses::<Ipv4Addr>()?.into_iter().map(IpAddr::from);
    let ipv6 = local_addresses::<Ipv6Addr>()?.into_iter().map(IpAddr::from);
    Ok(ipv4.chain(ipv6).collect_set())
}

/// Returns the socket addresses of all `servers`. API servers that join later are protected through
/// their EndpointSlice.
async fn resolve_all(servers: &ServerUrls) -> BTreeSet<SocketAddr> {
    let mut addresses = BTreeSet::new();
    for url in servers.urls() {
        addresses.extend(resolve(&url).await);
    }
    addresses
}

/// Returns the socket addresses of the API server at `url`, which may be a load balancer's.
async fn resolve(url: &str) -> BTreeSet<SocketAddr> {
    let uri = url.parse::<http::Uri>().unwrap_or_default();
    let Some(host) = uri.host() else { return BTreeSet::new() };
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(HTTPS_PORT));

    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address)).await {
        Ok(Ok(addresses)) => addresses.collect_set(),
        Ok(Err(_)) | Err(_) => {
            tracing::warn!(
                host,
                "failed to resolve the API server's name; its address is not protected"
            );
            BTreeSet::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn another_worker_cannot_reserve_a_port() {
        for (name, label, expected) in [
            ("local", "worker", Some(443)),
            ("other", CONTROL_PLANE_LABEL, Some(443)),
            ("other", "worker", None),
        ] {
            let node = json!({
                "metadata": {"name": name, "labels": {label: ""}},
                "status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": 443}}},
            });
            let node = client::json::from_value(node).unwrap();
            assert_eq!(trusted_agent_port(&node, "local"), expected, "{name} {label}");
        }
    }
}
