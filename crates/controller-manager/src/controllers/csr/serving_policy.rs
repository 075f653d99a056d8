//! Decides which names and addresses a node may have in its serving certificate.
//!
//! One CA signs the certificates of nodes and API servers, and every pod trusts it. A node chooses
//! its own name and reports its own addresses, so neither proves ownership by itself.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use auth::cert_dir::API_HOSTS;
use auth::serving_names::{CONFIG_MAP_NAME, CONFIG_MAP_NAMESPACE};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use shell::command;

use super::Verdict;
use crate::controllers::service_lb::AddressPools;

/// The well-known NAT64 prefix 64:ff9b::/96 (RFC 6052), as 16-bit segments.
const NAT64_PREFIX: [u16; 6] = [0x64, 0xff9b, 0, 0, 0, 0];

/// Names other than `localhost` that `/etc/hosts` usually maps to a loopback address.
const LOOPBACK_ALIASES: [&str; 4] = ["localhost4", "localhost6", "ip6-localhost", "ip6-loopback"];

/// A subject alternative name in the form in which clients compare it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Host {
    Address(IpAddr),
    Name(String),
}

impl Host {
    /// Removes differences in case, trailing dots and the IPv6 spellings of IPv4 addresses.
    fn normalize(text: &str) -> Self {
        let text = text.trim_end_matches('.').to_ascii_lowercase();

        match text.parse() {
            Ok(IpAddr::V6(address)) if address.segments().starts_with(&NAT64_PREFIX) => {
                let [.., a, b, c, d] = address.octets();
                Self::Address(Ipv4Addr::new(a, b, c, d).into())
            }
            Ok(IpAddr::V6(address)) if !address.is_loopback() => {
                Self::Address(address.to_ipv4().map_or(address.into(), IpAddr::V4))
            }
            Ok(address) => Self::Address(address),
            Err(_) => Self::Name(text),
        }
    }

    fn matches(&self, text: &str) -> bool {
        Self::normalize(text) == *self
    }
}

/// Why a host must never be in a node's certificate.
#[derive(Debug, thiserror::Error)]
enum Violation {
    #[error("it is a wildcard or otherwise not a valid DNS name")]
    InvalidName,
    #[error("clients may read it as an IP address")]
    NumericName,
    #[error("it does not identify a single host")]
    NotUnicast,
    #[error(
        "it belongs to an API server. If that server no longer exists, remove it from the \
         ConfigMap {CONFIG_MAP_NAMESPACE}/{CONFIG_MAP_NAME}"
    )]
    ApiServer,
    #[error("cluster DNS may resolve it to a Service or pod")]
    ServiceName,
    #[error("it is in a Service CIDR")]
    ServiceAddress,
    #[error(
        "it belongs to node {0:?}. If that node no longer exists, run '{delete}'",
        delete = command!("kubectl delete node {}", .0)
    )]
    OtherNode(String),
}

/// The names and addresses that are in use in the cluster.
#[derive(Debug, Default)]
pub(super) struct ClusterHosts {
    pub(super) nodes: Vec<Node>,
    pub(super) services: Vec<Arc<Service>>,
    pub(super) namespaces: Vec<String>,
    /// Names and addresses of API servers, in addition to [`API_HOSTS`].
    pub(super) api_servers: Vec<String>,
    pub(super) service_cidrs: Vec<String>,
    pub(super) pod_cidrs: Vec<String>,
    pub(super) load_balancer_pools: AddressPools,
}

impl ClusterHosts {
    /// Decides a request by `node` for the `requested` hosts. `previous` lists the hosts of a
    /// serving certificate that the node has proved to hold.
    pub(super) fn decide(&self, node: &str, requested: &[String], previous: &[String]) -> Verdict {
        let mut verdict = Verdict::Approve;

        for text in requested {
            let host = Host::normalize(text);
            if let Some(violation) = self.violation(node, &host) {
                return Verdict::Deny(format!(
                    "node {node:?} cannot have a serving certificate for {text:?}: {violation}"
                ));
            }

            let is_renewal = previous.iter().any(|previous_host| host.matches(previous_host));
            if !self.is_reported_by(node, &host) || (self.is_contested(&host) && !is_renewal) {
                verdict = Verdict::Pending;
            }
        }

        verdict
    }

    fn violation(&self, node: &str, host: &Host) -> Option<Violation> {
        let malformed_or_reserved = match host {
            Host::Address(address) => self.address_violation(*address),
            Host::Name(name) => self.name_violation(name),
        };
        if malformed_or_reserved.is_some() {
            return malformed_or_reserved;
        }

        let mut api_servers = self.api_servers.iter().map(String::as_str).chain(API_HOSTS);
        if api_servers.any(|reserved| host.matches(reserved)) {
            return Some(Violation::ApiServer);
        }

        let mut others = self.nodes.iter().filter(|other| name_of(other) != node);
        let owner = others.find(|other| {
            host.matches(name_of(other)) || addresses_of(other).any(|text| host.matches(text))
        });
        owner.map(|owner| Violation::OtherNode(name_of(owner).to_owned()))
    }

    fn address_violation(&self, address: IpAddr) -> Option<Violation> {
        if address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast()
            || address == Ipv4Addr::BROADCAST
        {
            return Some(Violation::NotUnicast);
        }

        // A Service keeps its cluster IP even if its ServiceCIDR was removed by force.
        let specs = self.services.iter().filter_map(|service| service.spec.as_ref());
        let mut cluster_ips = specs.flat_map(|spec| spec.cluster_ips.iter().flatten());
        let is_service = self.service_cidrs.iter().any(|cidr| cidr_contains(cidr, address))
            || cluster_ips.any(|text| Host::Address(address).matches(text));

        is_service.then_some(Violation::ServiceAddress)
    }

    fn name_violation(&self, name: &str) -> Option<Violation> {
        if !apimachinery::names::validate_dns_subdomain(name).is_empty() {
            return Some(Violation::InvalidName);
        }

        let labels: Vec<&str> = name.split('.').collect();
        let first = labels.first().copied().unwrap_or_default();
        let last = labels.last().copied().unwrap_or_default();

        // inet_aton(3) accepts forms such as 012.96.1 and 0xa600001.
        if last.starts_with("0x") || last.bytes().all(|byte| byte.is_ascii_digit()) {
            return Some(Violation::NumericName);
        }
        if first == "localhost" || last == "localhost" || LOOPBACK_ALIASES.contains(&first) {
            return Some(Violation::NotUnicast);
        }

        // Pods reach Services by short names through their DNS search path.
        let is_short_name = match labels.len() {
            1 => self.services.iter().any(|s| s.metadata.name.as_deref() == Some(name)),
            _ => self.namespaces.iter().any(|namespace| namespace == last),
        };
        let is_service = is_short_name
            || labels.contains(&"svc")
            || labels[1..].contains(&"pod")
            || name.ends_with(".cluster.local")
            || name.starts_with("kubernetes.default.");

        is_service.then_some(Violation::ServiceName)
    }

    /// Returns whether `host` is the name of the registered Node, or an address in its status.
    fn is_reported_by(&self, node: &str, host: &Host) -> bool {
        let Some(registered) = self.nodes.iter().find(|registered| name_of(registered) == node)
        else {
            return false;
        };

        match host {
            Host::Name(name) => name == node,
            Host::Address(_) => addresses_of(registered).any(|text| host.matches(text)),
        }
    }

    /// Returns whether `host` is an external address of a Service, or a pod's address.
    ///
    /// Services are often exposed on a node's real address, and any tenant can claim one in
    /// `externalIPs`. So such an address needs an administrator once, but is then renewed.
    fn is_contested(&self, host: &Host) -> bool {
        let Host::Address(address) = host else { return false };
        let mut external = self.services.iter().flat_map(|service| external_addresses(service));

        self.load_balancer_pools.contains(*address)
            || self.pod_cidrs.iter().any(|cidr| cidr_contains(cidr, *address))
            || external.any(|text| host.matches(text))
    }
}

fn name_of(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

fn addresses_of(node: &Node) -> impl Iterator<Item = &str> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.map(|address| address.address.as_str())
}

fn external_addresses(service: &Service) -> Vec<&String> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let mut addresses: Vec<&String> = spec.external_ips.iter().flatten().collect();
    addresses.extend(&spec.load_balancer_ip);

    // The built-in load balancer publishes pool addresses or the nodes' own.
    if spec.load_balancer_class.is_some() {
        let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let ingress = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
        addresses.extend(ingress.filter_map(|ingress| ingress.ip.as_ref()));
    }

    addresses
}

fn cidr_contains(cidr: &str, address: IpAddr) -> bool {
    cidr.parse::<IpNet>().is_ok_and(|cidr| cidr.contains(&address))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn node(name: &str, address: &str) -> Node {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        from_value(json!({"metadata": {"name": name}, "status": {"addresses": addresses}})).unwrap()
    }

    fn cluster_with(requester: Node) -> ClusterHosts {
        let service = json!({"metadata": {"name": "web"}, "spec": {"externalIPs": ["192.0.2.7"]}});

        ClusterHosts {
            nodes: vec![node("other", "10.0.0.2"), requester],
            services: vec![Arc::new(from_value(service).unwrap())],
            namespaces: vec!["default".into(), "shop".into()],
            api_servers: vec!["10.0.0.9".into(), "fd00::9".into(), "API.example.com".into()],
            service_cidrs: vec!["10.96.0.0/16".into(), "fd00:96::/112".into()],
            pod_cidrs: vec!["10.244.0.0/16".into()],
            load_balancer_pools: AddressPools::parse(&["192.0.2.64/27".into()]).unwrap(),
        }
    }

    #[test]
    fn reserved_hosts_are_denied_in_every_spelling() {
        let hosts = "kubernetes KUBERNETES.DEFAULT.SVC kubernetes.default. *.default.SVC * *.com \
            api.example.com. localhost LOCALHOST. a.localhost localhost.localdomain ip6-localhost \
            web web.shop db-0.db.shop hook.system.svc.example 10-244-0-5.shop.pod.cluster.local \
            10.96.0.1 10.96.0.1. 10.96.7.7 ::ffff:10.96.0.1 ::10.96.0.1 64:ff9b::a60:1 fd00:96::1 \
            012.96.0.1 174063617 0xa600001 [::1] 127.0.0.2 ::1 ::ffff:127.0.0.1 0.0.0.0 :: \
            10.0.0.9 FD00:0::9 other OTHER. 10.0.0.2 ::ffff:10.0.0.2";

        for host in hosts.split_whitespace() {
            // The attacker uses the host as both its node name and its address.
            let name = if host == "other" { "attacker" } else { host };
            let verdict =
                cluster_with(node(name, host)).decide(name, &[host.into()], &[host.into()]);

            assert!(matches!(verdict, Verdict::Deny(_)), "{host}: {verdict:?}");
        }
    }

    #[test]
    fn own_name_and_reported_address_are_approved() {
        let cluster = cluster_with(node("n1.example.com", "10.0.0.1"));
        let decide = |host: &str| cluster.decide("n1.example.com", &[host.into()], &[]);

        assert_eq!(decide("n1.example.com"), Verdict::Approve);
        assert_eq!(decide("10.0.0.1"), Verdict::Approve);
        assert_eq!(decide("10.0.0.3"), Verdict::Pending);
        assert_eq!(decide("bank.example.com"), Verdict::Pending);
        assert_eq!(cluster.decide("unregistered", &["unregistered".into()], &[]), Verdict::Pending);
    }

    #[test]
    fn external_service_and_pod_addresses_are_only_renewed() {
        for address in ["192.0.2.7", "192.0.2.70", "10.244.3.4"] {
            let cluster = cluster_with(node("n1", address));
            let hosts = [address.to_owned()];

            assert_eq!(cluster.decide("n1", &hosts, &[]), Verdict::Pending, "{address}");
            assert_eq!(cluster.decide("n1", &hosts, &hosts), Verdict::Approve, "{address}");
        }
    }
}
