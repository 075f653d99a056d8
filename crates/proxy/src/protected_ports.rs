//! Keeps Services and `hostPort`s away from the host ports that the cluster needs.
//!
//! A Service can name a host's address (`externalIPs`, or a load balancer on node addresses), and
//! the proxy of every node would then redirect traffic for that address. With the port of the API
//! server or of SSH, nobody could delete the Service again. Each proxy therefore drops such
//! frontends before any proxy mode sees them. kube-proxy has no equivalent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use collect_btree::CollectBTree as _;

use crate::model::port::Port;
use crate::model::{Address, DNS_PORT, Frontend, Protocol, ServiceModel};

/// Default of the `protected_ports` setting: SSH, the store's client and peer ports, the API
/// server, the node agent, the proxy's health check, the metrics of the controller manager and the
/// scheduler, and the pod network's VXLAN tunnel.
///
/// The API server's `HostPorts.Check` has the same list.
pub(crate) const DEFAULT_PORTS: [&str; 9] = [
    "22/tcp",
    "2379/tcp",
    "2380/tcp",
    "6443/tcp",
    "10250/tcp",
    "10256/tcp",
    "10257/tcp",
    "10259/tcp",
    "8472/udp",
];

/// The TCP ports of the daemons' health checks and metrics on 127.0.0.1. DNAT does not affect them,
/// but a published port could be bound while their daemon restarts.
const LOOPBACK_PORTS: [u16; 6] = [2381, 2382, 9153, 10248, 10249, 10254];

/// The ports and addresses that are protected, as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProtectedPorts {
    /// Ports that are protected on every address in `hosts`.
    pub(crate) ports: BTreeSet<Port>,
    /// Addresses of the cluster's hosts, including `local`.
    pub(crate) hosts: BTreeSet<IpAddr>,
    /// Addresses of this host.
    pub(crate) local: BTreeSet<IpAddr>,
    /// TCP ports that are protected on one host only, such as a node agent's non-default port.
    pub(crate) listeners: BTreeSet<SocketAddr>,
    /// Where the node-local DNS server listens. Port 53 of that address is protected too.
    pub(crate) dns: Option<SocketAddr>,
    /// The TCP ports that the Ingress controller has claimed, on the control-plane addresses.
    pub(crate) ingress: BTreeSet<SocketAddr>,
}

/// What [`ProtectedPorts::filter`] found in a model.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Conflicts {
    /// Ports that were removed from at least one address.
    pub(crate) rejected: BTreeSet<Port>,
    /// Whether the Ingress controller has one of the `rejected` ports.
    pub(crate) has_ingress_port: bool,
    /// Whether the model uses a protected port number, so that a new host address can matter.
    pub(crate) depends_on_addresses: bool,
}

impl ProtectedPorts {
    /// Returns every port number that is protected on some address.
    pub(crate) fn port_numbers(&self) -> BTreeSet<u16> {
        let listeners =
            self.listeners.iter().chain(&self.ingress).chain(&self.dns).map(SocketAddr::port);
        let redirected = self.dns.map(|_| DNS_PORT);
        self.ports.iter().map(|port| port.number).chain(listeners).chain(redirected).collect_set()
    }

    /// Removes the frontends and health checks that would take a protected port, and adds them to
    /// `conflicts`. `numbers` is the result of [`Self::port_numbers`]. Cluster IPs always stay,
    /// because the API server allocates them.
    pub(crate) fn filter<A: Address>(
        &self,
        numbers: &BTreeSet<u16>,
        model: &mut ServiceModel<A>,
        conflicts: &mut Conflicts,
    ) {
        let mut allows = |address: Option<IpAddr>, port: Port, is_host_port: bool| {
            if !numbers.contains(&port.number) {
                return true;
            }
            conflicts.depends_on_addresses = true;

            let is_protected = match address {
                None => self.protects_locally(port),
                // A `hostIP` can become an address of this host at any time.
                Some(address) if is_host_port => {
                    self.protects_locally(port) || self.protects(address, port)
                }
                Some(address) => self.protects(address, port),
            };
            let is_ingress_port = self.is_ingress_port(address, port);
            conflicts.has_ingress_port |= is_ingress_port;

            let is_rejected = is_protected || is_ingress_port;
            conflicts.rejected.extend(is_rejected.then_some(port));
            !is_rejected
        };

        model.frontends.retain(|frontend, backend| match *frontend {
            Frontend::Address(..) if backend.is_cluster_ip() => true,
            Frontend::Address(address, protocol, number) => {
                allows(Some(address.into()), Port { number, protocol }, backend.host_port)
            }
            Frontend::NodePort(protocol, number) => {
                allows(None, Port { number, protocol }, backend.host_port)
            }
        });
        model.health_checks.retain(|number, _| allows(None, Port::tcp(*number), false));
    }

    /// Returns whether a Service must not have a socket with this port, on any address of this host.
    pub(crate) fn forbids_binding(&self, port: Port) -> bool {
        self.protects_locally(port)
            || LOOPBACK_PORTS.map(Port::tcp).contains(&port)
            || self.is_ingress_port(None, port)
            || self.dns.is_some_and(|dns| dns.port() == port.number)
    }

    /// Returns whether a Service may publish ports on an address here.
    pub(crate) fn is_own_address(&self, address: IpAddr) -> bool {
        let is_local =
            address.is_unspecified() || address.is_loopback() || self.local.contains(&address);
        is_local && self.dns.is_none_or(|dns| dns.ip() != address)
    }

    /// Returns whether the Ingress controller has `port` on `address`, or for `None` on this host.
    fn is_ingress_port(&self, address: Option<IpAddr>, port: Port) -> bool {
        let is_claimed = |ip: &IpAddr| self.ingress.contains(&SocketAddr::new(*ip, port.number));

        port.protocol == Protocol::Tcp
            && match address.filter(|address| !address.is_unspecified()) {
                Some(address) => is_claimed(&address.to_canonical()),
                None => self.local.iter().any(is_claimed),
            }
    }

    /// Returns whether `port` is protected on `address`.
    fn protects(&self, address: IpAddr, port: Port) -> bool {
        let address = address.to_canonical();
        let socket = SocketAddr::new(address, port.number);

        // A socket that is bound to the unspecified address listens on all addresses.
        let is_local =
            address.is_loopback() || address.is_unspecified() || self.local.contains(&address);

        (is_local && self.protects_locally(port))
            || (self.hosts.contains(&address) && self.ports.contains(&port))
            || (port.protocol == Protocol::Tcp && self.listeners.contains(&socket))
            || self.dns.is_some_and(|dns| {
                dns.ip() == address && [dns.port(), DNS_PORT].contains(&port.number)
            })
    }

    /// Returns whether `port` is protected on all addresses of this host.
    fn protects_locally(&self, port: Port) -> bool {
        let listens_on =
            |address: &IpAddr| self.listeners.contains(&SocketAddr::new(*address, port.number));

        self.ports.contains(&port)
            || (port.protocol == Protocol::Tcp && self.local.iter().any(listens_on))
    }
}

#[cfg(test)]
mod tests {
    use std::fmt;
    use std::str::FromStr;

    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::model::LocalNode;

    fn parse_all<T: FromStr<Err: fmt::Debug> + Ord>(texts: &[&str]) -> BTreeSet<T> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// This host is 10.0.0.1 and fd00::1. Another node is 10.0.0.2 and fd00::2.
    fn protected() -> ProtectedPorts {
        ProtectedPorts {
            ports: parse_all(&DEFAULT_PORTS),
            hosts: parse_all(&["10.0.0.1", "fd00::1", "10.0.0.2", "fd00::2"]),
            local: parse_all(&["10.0.0.1", "fd00::1"]),
            listeners: parse_all(&["10.0.0.1:11250", "192.0.2.50:443"]),
            dns: "10.96.0.10:10053".parse().ok(),
            ingress: parse_all(&["10.0.0.1:8088"]),
        }
    }

    /// Returns how many frontends were removed from `model`.
    fn removed<A: Address>(mut model: ServiceModel<A>) -> usize {
        let protected = protected();
        let before = model.frontends.len();
        let mut conflicts = Conflicts::default();

        protected.filter(&protected.port_numbers(), &mut model, &mut conflicts);

        assert_eq!(conflicts.rejected.is_empty(), model.frontends.len() == before);
        before - model.frontends.len()
    }

    fn removed_from_service(port: Value, external_ip: &str, balancer_ip: &str) -> usize {
        let service = json!({
            "spec": {
                "clusterIPs": ["10.96.0.9", "fd00:96::9"],
                "ports": [port, {"port": 80}],
                "externalIPs": [external_ip],
            },
            "status": {"loadBalancer": {"ingress": [{"ip": balancer_ip}]}},
        });
        let services = [Arc::new(serde_json::from_value(service).unwrap())];

        removed(ServiceModel::<Ipv4Addr>::new(&services, &[], LocalNode::default()))
            + removed(ServiceModel::<Ipv6Addr>::new(&services, &[], LocalNode::default()))
    }

    #[test]
    fn service_loses_only_protected_ports_on_host_addresses() {
        for (address, port, protocol, expected) in [
            ("10.0.0.1", 6443, "TCP", 1),
            ("10.0.0.2", 2380, "TCP", 1),
            ("fd00::2", 22, "TCP", 1),
            ("::ffff:10.0.0.2", 22, "TCP", 1),
            ("10.0.0.2", 8472, "UDP", 1),
            ("fd00::1", 11250, "TCP", 1),
            ("192.0.2.50", 443, "TCP", 1),
            ("10.96.0.10", 53, "UDP", 1),
            ("10.96.0.10", 10053, "UDP", 1),
            ("10.0.0.1", 22, "UDP", 0),
            ("10.0.0.1", 443, "TCP", 0),
            ("10.0.0.1", 53, "UDP", 0),
            ("192.0.2.7", 22, "TCP", 0),
        ] {
            let port = json!({"port": port, "protocol": protocol});

            assert_eq!(
                removed_from_service(port.clone(), address, ""),
                expected,
                "{address} {port}"
            );
            assert_eq!(
                removed_from_service(port.clone(), "", address),
                expected,
                "{address} {port}"
            );
        }
    }

    #[test]
    fn node_port_is_protected_in_both_families() {
        assert_eq!(removed_from_service(json!({"port": 81, "nodePort": 10250}), "", ""), 2);
        assert_eq!(removed_from_service(json!({"port": 22, "nodePort": 30022}), "", ""), 0);
    }

    #[test]
    fn host_port_is_protected_on_any_host_ip() {
        for (host_ip, port, expected) in
            [("", 22, 1), ("192.0.2.7", 2379, 1), ("10.96.0.10", 53, 1), ("", 53, 0), ("", 443, 0)]
        {
            let ports = json!([{"containerPort": 80, "hostPort": port, "hostIP": host_ip}]);
            let pod = json!({
                "spec": {"containers": [{"name": "c", "ports": ports}]},
                "status": {"podIPs": [{"ip": "10.244.0.5"}]},
            });
            let model = crate::model::host_ports::pod_frontends::<Ipv4Addr>(
                &serde_json::from_value(pod).unwrap(),
            );

            assert_eq!(removed(model), expected, "{host_ip}:{port}");
        }
    }

    #[test]
    fn invalid_ports_are_rejected() {
        assert_eq!("2222".parse::<Port>().unwrap().to_string(), "2222/TCP");
        for text in ["", "0", "ssh", "70000/tcp", "22/icmp"] {
            assert!(text.parse::<Port>().is_err(), "{text}");
        }
    }

    #[test]
    fn ingress_port_is_protected_only_on_its_addresses() {
        let address =
            |last: u8, protocol| Frontend::Address(Ipv4Addr::new(10, 0, 0, last), protocol, 8088);

        for (frontend, host_port, expected) in [
            (address(1, Protocol::Tcp), false, 1),
            (address(1, Protocol::Udp), false, 0),
            (address(2, Protocol::Tcp), false, 0),
            (Frontend::NodePort(Protocol::Tcp, 8088), true, 1),
        ] {
            let mut model = ServiceModel::<Ipv4Addr>::default();
            let backend = crate::model::Backend {
                host_port,
                masquerade: crate::model::Masquerade::Always,
                ..Default::default()
            };
            model.frontends.insert(frontend, backend);
            assert_eq!(removed(model), expected, "{frontend:?}");
        }
    }
}
