//! Moves the ports of a Service with `ironclad.io/host-ports` from its LoadBalancer IPs to the
//! addresses that the annotation names. `port_publisher` binds the sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::ServicePort;

use crate::model::port::Port;
use crate::model::{Address, Backend, Frontend, Protocol, ServiceModel};

/// What `*` stands for.
const ALL_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// The host addresses of each published port.
#[derive(Debug, Default)]
pub(crate) struct PortAddresses {
    pub(crate) by_port: BTreeMap<Port, BTreeSet<IpAddr>>,
    /// The node ports of the ports that are published on all addresses.
    open_node_ports: BTreeSet<Port>,
}

impl PortAddresses {
    /// Parses the entries of the annotation. Returns `None` if one is invalid or names no port,
    /// because it may have been meant to keep a port private.
    pub(crate) fn parse(entries: &[String], ports: &[ServicePort]) -> Option<Self> {
        let has_wildcard = entries.iter().any(|entry| entry == "*");
        let mut limited: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
        for entry in entries.iter().filter(|entry| *entry != "*") {
            let (name, address) = entry.split_once('=')?;
            limited.entry(name).or_default().insert(address.parse::<IpAddr>().ok()?.to_canonical());
        }

        let mut parsed = Self::default();
        for port in ports {
            let protocol = Protocol::parse(port.protocol.as_deref())?;
            let with_protocol =
                |number: i32| Some(Port { number: number.try_into().ok()?, protocol });

            let addresses = match limited.remove(port.name.as_deref().unwrap_or_default()) {
                Some(addresses) => addresses,
                None if has_wildcard => {
                    parsed.open_node_ports.extend(port.node_port.and_then(with_protocol));
                    ALL_ADDRESSES.into()
                }
                None => continue,
            };
            parsed.by_port.insert(with_protocol(port.port)?, addresses);
        }
        limited.is_empty().then_some(parsed)
    }

    fn is_on_all_addresses(&self, port: Port) -> bool {
        self.by_port.get(&port).is_some_and(|addresses| addresses.iter().eq(&ALL_ADDRESSES))
    }
}

/// The ports that the load balancer controller has given to a Service on the nodes, in one family.
pub(crate) struct GrantedPorts<'a, A> {
    model: &'a mut ServiceModel<A>,
    backends: BTreeMap<Port, Backend<A>>,
    node_addresses: BTreeSet<A>,
    cluster_ip: Option<A>,
}

impl<'a, A: Address> GrantedPorts<'a, A> {
    /// Takes the LoadBalancer frontends on `hosts` out of a Service's model. A port that is limited
    /// to some addresses keeps nothing but its cluster IP.
    pub(crate) fn take(
        model: &'a mut ServiceModel<A>,
        addresses: &PortAddresses,
        hosts: &BTreeSet<IpAddr>,
    ) -> Self {
        let frontends = std::mem::take(&mut model.frontends);
        let mut granted = Self {
            model,
            backends: BTreeMap::new(),
            node_addresses: BTreeSet::new(),
            cluster_ip: None,
        };

        for (frontend, backend) in frontends {
            let is_kept = match frontend {
                Frontend::Address(address, ..) if backend.is_cluster_ip() => {
                    granted.cluster_ip = Some(address);
                    true
                }
                Frontend::Address(address, protocol, number)
                    if backend.load_balancer && hosts.contains(&address.into()) =>
                {
                    granted.node_addresses.insert(address);
                    granted.backends.insert(Port { number, protocol }, backend);
                    continue;
                }
                Frontend::Address(_, protocol, number) => {
                    addresses.is_on_all_addresses(Port { number, protocol })
                }
                Frontend::NodePort(protocol, number) => {
                    addresses.open_node_ports.contains(&Port { number, protocol })
                }
            };

            if is_kept {
                granted.model.frontends.insert(frontend, backend);
            }
        }
        granted
    }

    /// Returns `None` unless the port is granted.
    pub(crate) fn target(&self, port: Port) -> Option<RelayTarget> {
        let ranges = self.backends.get(&port)?.source_ranges.iter();
        let ranges =
            ranges.filter_map(|range| ipnet::IpNet::new(range.base.into(), range.prefix).ok());
        Some(RelayTarget { cluster_ip: self.cluster_ip?.into(), source_ranges: ranges.collect() })
    }

    /// Adds the DNAT of a port that the proxy holds on `address`. Without endpoints, on loopback
    /// addresses, and in a family that the Service lacks, the socket gets the traffic.
    pub(crate) fn forward(&mut self, port: Port, address: IpAddr, local: &BTreeSet<IpAddr>) {
        let (Some(own), Some(backend)) = (A::from_ip(address), self.backends.get(&port)) else {
            return;
        };
        if address.is_loopback() || backend.endpoints.is_empty() {
            return;
        }

        let mut add = |frontend| {
            self.model.frontends.insert(frontend, Backend { host_port: true, ..backend.clone() });
        };
        if !address.is_unspecified() {
            add(Frontend::Address(own, port.protocol, port.number));
            return;
        }
        add(Frontend::NodePort(port.protocol, port.number));

        // Another Service's external IP would take precedence over a node port.
        for node in self.node_addresses.iter().filter(|node| local.contains(&(**node).into())) {
            add(Frontend::Address(*node, port.protocol, port.number));
        }
    }
}

/// Where the socket of a published port sends its traffic, and from which clients.
pub(crate) struct RelayTarget {
    pub(crate) cluster_ip: IpAddr,
    pub(crate) source_ranges: Vec<ipnet::IpNet>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_limits_named_ports_and_fails_closed() {
        let ports = [ServicePort {
            name: Some("db".into()),
            port: 5,
            node_port: Some(30005),
            ..Default::default()
        }];

        for (annotation, expected, has_node_port) in [
            ("*", "0.0.0.0 ::", true),
            ("*,db=127.0.0.1,db=::1", "127.0.0.1 ::1", false),
            ("*,db=localhost", "", false),
            ("*,bd=127.0.0.1", "", false),
            ("*,db", "", false),
        ] {
            let entries = Vec::from_iter(annotation.split(',').map(String::from));
            let parsed = PortAddresses::parse(&entries, &ports).unwrap_or_default();
            let addresses =
                Vec::from_iter(parsed.by_port.values().flatten().map(ToString::to_string));
            assert_eq!(addresses.join(" "), expected, "{annotation}");

            let mut model = ServiceModel::<Ipv4Addr>::default();
            model.frontends.insert(Frontend::NodePort(Protocol::Tcp, 30005), Backend::default());
            GrantedPorts::take(&mut model, &parsed, &BTreeSet::new());
            assert_eq!(!model.frontends.is_empty(), has_node_port, "{annotation}");
        }
    }
}
