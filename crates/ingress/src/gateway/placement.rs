//! Decides at which addresses a Gateway is served, and on which socket each of its listeners.
//!
//! A Gateway either shares the hosts' addresses with Ingresses, or has its own through a Service.
//! On the hosts' addresses, only ports 80 and 443 are served directly.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use client::Key;

use super::listeners::{Listener, Protocol};
use super::managed::{ACME_PORT, Exposure, ManagedGateway};
use super::resources::Gateway;
use super::service::{GatewayPort, GatewayService, Ports};
use super::status::{self, Check, Failure};
use crate::config::GatewayAddresses;
use crate::inputs::Inputs;
use crate::inputs::addresses::HostAddresses;
use crate::routing::ownership::{Claim, Holders};
use crate::routing::{PortProtocol, SocketId};
use crate::writes::Write;

/// Where a Gateway is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placement {
    /// On the hosts' addresses. Ports other than 80 and 443 get a Service that uses them too.
    Hosts,
    /// On the hosts' addresses, although a Service would get another one. It can have no other ports.
    HostsWebPortsOnly,
    /// At the address of its Service.
    OwnAddress,
}

impl Placement {
    fn of(gateway: &Gateway, mode: GatewayAddresses, hosts: &BTreeSet<IpAddr>) -> Self {
        if mode != GatewayAddresses::LoadBalancer {
            return Self::Hosts;
        }

        match requested_addresses(gateway).as_slice() {
            // DNS records already point at the hosts.
            [] if is_established_on(gateway, hosts) => Self::Hosts,
            [] => Self::OwnAddress,
            requested if requested.iter().all(|address| hosts.contains(address)) => {
                Self::HostsWebPortsOnly
            }
            _ => Self::OwnAddress,
        }
    }

    /// Returns the hosts' socket on which a listener is served directly, if there is one.
    fn shared_socket(self, listener: &Listener<'_>) -> Option<SocketId> {
        match (self, listener.spec.port, listener.protocol?.on_port()) {
            (Self::OwnAddress, ..) => None,
            (_, 80, PortProtocol::Http) => Some(SocketId::Http),
            (_, 443, PortProtocol::Tls) => Some(SocketId::Https),
            _ => None,
        }
    }
}

fn requested_addresses(gateway: &Gateway) -> Vec<IpAddr> {
    gateway.spec.addresses.iter().filter_map(|address| address.value.parse().ok()).collect()
}

/// Returns whether a Gateway is already served on the hosts' own ports.
fn is_established_on(gateway: &Gateway, hosts: &BTreeSet<IpAddr>) -> bool {
    let published = status::items(&gateway.status["addresses"]).iter();
    let mut published = published.filter_map(|address| address["value"].as_str()?.parse().ok());

    published.any(|address| hosts.contains(&address))
        && gateway.spec.listeners.iter().all(|listener| [80, 443].contains(&listener.port))
}

fn port_of(listener: &Listener<'_>) -> GatewayPort {
    GatewayPort { number: listener.spec.port, is_udp: listener.protocol == Some(Protocol::Udp) }
}

/// A host name on one of the hosts' ports. The table settles conflicts between namespaces, as it
/// does for Ingresses.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SharedHostname {
    socket: SocketId,
    hostname: String,
    namespace: Arc<str>,
}

/// Places Gateways one after another, and remembers what each has taken.
pub(super) struct Placer<'a> {
    inputs: &'a Inputs<'a>,
    hosts: &'a HostAddresses,
    shared_hostnames: BTreeSet<SharedHostname>,
    /// The sockets behind Services.
    sockets: BTreeSet<SocketId>,
    services: BTreeSet<Key>,
}

impl<'a> Placer<'a> {
    /// `hosts` are the addresses at which clients reach the hosts' ports.
    pub(super) fn new(inputs: &'a Inputs<'a>, hosts: &'a HostAddresses) -> Self {
        Self {
            inputs,
            hosts,
            shared_hostnames: BTreeSet::new(),
            sockets: BTreeSet::new(),
            services: BTreeSet::new(),
        }
    }

    /// Returns whether one of the placed Gateways uses this Service.
    pub(super) fn needs_service(&self, key: &Key) -> bool {
        self.services.contains(key)
    }

    /// Sets the exposure of a Gateway and the sockets of its listeners, and returns the writes for
    /// its Service.
    pub(super) fn place(
        &mut self,
        gateway: &mut ManagedGateway<'_>,
        holders: &mut Holders,
    ) -> Vec<Write> {
        if gateway.accepted.is_err() {
            return Vec::new();
        }

        let mode = self.inputs.settings.gateway_addresses;
        let placement = Placement::of(gateway.object, mode, &self.hosts.all);
        let service = GatewayService::find(gateway.object, self.inputs);

        let mut wanted_ports = self.share_host_ports(&mut gateway.listeners, placement);
        let acme_port = GatewayPort { number: ACME_PORT, is_udp: false };
        let uses_acme = gateway
            .listeners
            .iter()
            .any(|listener| listener.uses_acme && listener.accepted.is_ok());

        // A listener on that port answers the challenges itself.
        let needs_acme_port =
            uses_acme && placement == Placement::OwnAddress && !wanted_ports.contains(&acme_port);
        if needs_acme_port {
            wanted_ports.insert(acme_port);
        }

        let ports = self.take_sockets(wanted_ports, &service, gateway, holders);
        let socket_of = |port| ports.get(&port).copied().flatten();
        for listener in &mut gateway.listeners {
            if listener.accepted.is_ok() && listener.socket.is_none() {
                listener.socket = socket_of(port_of(listener));
            }
        }

        let requested = requested_addresses(gateway.object);
        let assigned = match placement {
            Placement::OwnAddress => service.addresses(),
            Placement::Hosts | Placement::HostsWebPortsOnly => {
                Ok(self.host_addresses(&requested, &ports))
            }
        };
        gateway.exposure = Exposure {
            addresses: assigned.clone(),
            service: if ports.is_empty() { Ok(()) } else { service.addresses().map(drop) },
            acme_socket: match placement {
                _ if needs_acme_port => socket_of(acme_port),
                Placement::Hosts | Placement::HostsWebPortsOnly if uses_acme => {
                    Some(SocketId::Http)
                }
                _ => None,
            },
        };

        // A Gateway that asks for another address must not be served on the hosts' public ones.
        if let Err(failure) = check_requested(&requested, &assigned.unwrap_or_default()) {
            gateway.exposure.addresses = Err(failure);
            gateway.listeners.iter_mut().for_each(|listener| listener.socket = None);
        }

        if ports.is_empty() {
            return Vec::new();
        }
        self.services.insert(service.key().clone());
        let address = if placement == Placement::OwnAddress { requested.first() } else { None };
        service.writes(&ports, address.copied(), self.inputs)
    }

    /// Puts the listeners that can share the hosts' ports there, and returns the ports of the others.
    fn share_host_ports(
        &mut self,
        listeners: &mut [Listener<'_>],
        placement: Placement,
    ) -> BTreeSet<GatewayPort> {
        let mut other_ports = BTreeSet::new();

        for listener in listeners.iter_mut().filter(|listener| listener.accepted.is_ok()) {
            if let Some(socket) = placement.shared_socket(listener) {
                self.share_hostname(listener, socket);
            } else if placement == Placement::HostsWebPortsOnly {
                let message =
                    "The hosts' addresses offer only HTTP on port 80 and TLS on port 443.";
                listener.reject(Failure::new("PortUnavailable", message));
            } else {
                other_ports.insert(port_of(listener));
            }
        }
        other_ports
    }

    fn share_hostname(&mut self, listener: &mut Listener<'_>, socket: SocketId) {
        let hostname = listener.spec.hostname.clone();
        let namespace = listener.origin.namespace.clone();

        if self.shared_hostnames.insert(SharedHostname { socket, hostname, namespace }) {
            listener.socket = Some(socket);
        } else {
            let message = "An older Gateway of this namespace on the hosts' addresses has this port \
                and host name. Use another host name, or an address pool.";
            listener.reject(Failure::new("HostnameConflict", message));
        }
    }

    /// Returns the `wanted` ports, each with its socket behind the Service if that is free.
    fn take_sockets(
        &mut self,
        wanted: BTreeSet<GatewayPort>,
        service: &GatewayService<'_>,
        gateway: &ManagedGateway<'_>,
        holders: &mut Holders,
    ) -> Ports {
        let mut ports = Ports::new();

        for port in wanted {
            // Node ports that are far apart can lead to the same socket.
            let socket = service.socket(port).filter(|socket| {
                !self.sockets.contains(socket)
                    && !holders.was_foreign(&Claim::socket(*socket), &gateway.key.namespace)
            });

            if let Some(socket) = socket {
                self.sockets.insert(socket);
                holders.request(&Claim::socket(socket), &gateway.origin);
            }
            ports.insert(port, socket);
        }
        ports
    }

    /// Returns the `requested` addresses that are the hosts', or all of those if none is requested.
    fn host_addresses(&self, requested: &[IpAddr], service_ports: &Ports) -> Vec<String> {
        if requested.is_empty() {
            // The ports of a Service are not on the floating address.
            let mut published = self.hosts.published();
            if !service_ports.is_empty() {
                published.retain(|address| self.hosts.working.contains(address));
            }
            return published.iter().map(IpAddr::to_string).collect();
        }
        let available = requested.iter().filter(|address| self.hosts.all.contains(address));
        available.map(IpAddr::to_string).collect()
    }
}

/// Fails unless a Gateway was `assigned` all addresses that it has `requested`.
fn check_requested(requested: &[IpAddr], assigned: &[String]) -> Check {
    let is_assigned = |address: IpAddr| assigned.iter().any(|text| text.parse() == Ok(address));
    let Some(address) = requested.iter().find(|address| !is_assigned(**address)) else {
        return Ok(());
    };

    let message =
        format!("{address} is neither a host's address, nor a free one of an address pool.");
    Err(Failure::new("AddressNotUsable", message))
}
