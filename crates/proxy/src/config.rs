//! Settings of the service proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, ensure};
use daemon::ListenAddress;
use daemon::net::tls::TlsFiles;
use serde::{Deserialize, Serialize};

use crate::linux::routes::parse_cidr;
use crate::model::{Address, Cidr, DNS_PORT};
use crate::protected_ports::{DEFAULT_PORTS, Port};

/// The IPVS schedulers that Linux provides.
const IPVS_SCHEDULERS: [&str; 14] =
    ["rr", "wrr", "lc", "wlc", "fo", "ovf", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "twos"];

/// The proxy mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProxyMode {
    /// DNAT with nftables rules.
    #[default]
    Nftables,
    /// This process copies the traffic.
    Userspace,
    /// The kernel's IPVS load balancer.
    Ipvs,
}

/// How pod traffic reaches the nodes on this node's link. Traffic to other nodes always uses VXLAN.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodNetworkBackend {
    /// Directly, unless the network drops such packets and VXLAN works.
    #[default]
    Auto,
    /// Always through VXLAN, like flannel's `vxlan` backend.
    Vxlan,
    /// Always directly, like flannel's `host-gw` backend.
    HostGw,
}

/// Settings of `ironclad-proxy`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Client certificate and the API server's CA.
    pub tls: TlsFiles,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. kube-proxy: `metricsBindAddress`.
    pub metrics_listen: ListenAddress,
    /// Address on which to serve `/healthz` and `/livez` to load balancers. Empty disables it.
    /// kube-proxy: `healthzBindAddress`.
    pub healthz_listen: ListenAddress,
    /// Name of this node. kube-proxy: `--hostname-override`.
    pub node_name: String,
    /// Pod CIDR of the cluster, or one per IP family, comma-separated. Pod traffic leaving it is
    /// masqueraded. kube-proxy: `--cluster-cidr`.
    pub pod_cidr: String,
    /// Service CIDR, with the same IP families as `pod_cidr`.
    pub service_cidr: String,
    /// Source address for traffic to Services and other nodes, or one per IP family. Empty lets the
    /// kernel choose.
    pub node_ip: String,
    /// Proxy mode: `nftables`, `ipvs` or `userspace`. kube-proxy: `--proxy-mode`.
    pub mode: ProxyMode,
    /// IPVS scheduler: `rr`, `wrr`, `lc`, `wlc`, `fo`, `ovf`, `lblc`, `lblcr`, `dh`, `sh`, `mh`,
    /// `sed`, `nq` or `twos`. kube-proxy: `--ipvs-scheduler`.
    pub ipvs_scheduler: String,
    /// Proxy Services. Disable if kube-proxy or a network plugin does.
    pub services: bool,
    /// Announce LoadBalancer addresses with ARP and NDP. Disable if another load balancer, such as
    /// MetalLB, does.
    pub load_balancer: bool,
    /// Program routes to the pods of other nodes. Disable if another network plugin does.
    pub pod_routes: bool,
    /// How pod traffic reaches nodes of the same subnet: `host-gw` routes it directly, `vxlan`
    /// tunnels it, and `auto` tunnels it only where the network drops it otherwise.
    pub pod_network_backend: PodNetworkBackend,
    /// Forward `hostPort` traffic to pods. Disable if another network plugin does.
    pub host_ports: bool,
    /// Enforce NetworkPolicies. Disable if another network plugin does.
    pub network_policies: bool,
    /// Ping other nodes, and avoid endpoints on an unreachable node if a Service has others.
    /// `ironclad status` tests the pod network only if this is set.
    pub ping_nodes: bool,
    /// Cluster DNS address to assign to this host. Empty if no DNS server runs on the node.
    pub dns_address: String,
    /// Port on which the node's DNS server listens. Queries to port 53 of `dns_address` are
    /// redirected to it, which leaves port 53 free for a DNS server of the host.
    pub dns_port: u16,
    /// Serve NodePorts on the loopback address. kube-proxy: `--iptables-localhost-nodeports`.
    pub localhost_node_ports: bool,
    /// Add accept rules for pod traffic to host firewalls that drop by default, such as Docker's and
    /// ufw's.
    pub firewall_rules: bool,
    /// Ports that no Service or `hostPort` may take on a host's address, like `"22/tcp"`. The ports
    /// that the API server and the node agents actually use are protected in addition.
    pub protected_ports: Vec<String>,
    /// Further hosts on which `protected_ports` apply, such as those of an external store. Nodes and
    /// API servers need not be listed.
    pub protected_addresses: Vec<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::loopback(10249),
            healthz_listen: ListenAddress::wildcard(10256),
            node_name: String::new(),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            node_ip: String::new(),
            mode: ProxyMode::default(),
            ipvs_scheduler: "rr".into(),
            services: true,
            load_balancer: true,
            pod_routes: true,
            pod_network_backend: PodNetworkBackend::default(),
            host_ports: true,
            network_policies: true,
            ping_nodes: true,
            dns_address: String::new(),
            dns_port: DNS_PORT,
            localhost_node_ports: true,
            firewall_rules: true,
            protected_ports: DEFAULT_PORTS.map(String::from).into(),
            protected_addresses: Vec::new(),
        }
    }
}

impl Config {
    /// The addresses in `node_ip`.
    pub(crate) fn node_ips(&self) -> anyhow::Result<Vec<IpAddr>> {
        parse_addresses("node_ip", &self.node_ip)
    }

    /// Parses the `protected_ports` setting.
    pub(crate) fn protected_ports(&self) -> anyhow::Result<BTreeSet<Port>> {
        self.protected_ports.iter().map(|port| port.parse().context("protected_ports")).collect()
    }

    /// Parses the `protected_addresses` setting.
    pub(crate) fn protected_addresses(&self) -> anyhow::Result<BTreeSet<IpAddr>> {
        let parse = |text: &String| {
            text.parse()
                .with_context(|| format!("protected_addresses: {text:?} is not an IP address"))
        };
        self.protected_addresses.iter().map(parse).collect()
    }

    /// Parses the `dns_address` setting.
    pub(crate) fn dns_address(&self) -> anyhow::Result<Option<IpAddr>> {
        Ok(parse_addresses("dns_address", &self.dns_address)?.first().copied())
    }

    /// Returns where the node's DNS server listens, if it has one.
    pub(crate) fn dns_server(&self) -> anyhow::Result<Option<SocketAddr>> {
        Ok(self.dns_address()?.map(|address| SocketAddr::new(address, self.dns_port)))
    }
}

/// The CIDRs of a cluster, by IP family.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DualStackCidrs {
    pub(crate) ipv4: Option<Cidr>,
    pub(crate) ipv6: Option<Cidr<Ipv6Addr>>,
}

impl DualStackCidrs {
    /// Parses one CIDR, or one per IP family separated by a comma.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut cidrs = Self::default();
        for cidr in text.split(',') {
            let cidr = parse_cidr(cidr)?;
            let prefix = cidr.prefix_len();
            let duplicate = match cidr.addr() {
                IpAddr::V4(base) => cidrs.ipv4.replace(Cidr { base, prefix }).is_some(),
                IpAddr::V6(base) => cidrs.ipv6.replace(Cidr { base, prefix }).is_some(),
            };
            ensure!(!duplicate, "{text:?}: at most one CIDR per IP family is allowed");
        }

        Ok(cidrs)
    }

    /// Returns whether both have CIDRs of the same IP families.
    fn has_same_families(&self, other: &Self) -> bool {
        self.ipv4.is_some() == other.ipv4.is_some() && self.ipv6.is_some() == other.ipv6.is_some()
    }
}

/// Returns the first address of family `A`.
pub(crate) fn first_of_family<A: Address>(addresses: &[IpAddr]) -> Option<A> {
    addresses.iter().find_map(|address| A::from_ip(*address))
}

/// Parses comma-separated IP addresses. `setting` names the config key in errors.
fn parse_addresses(setting: &str, text: &str) -> anyhow::Result<Vec<IpAddr>> {
    let items = text.split(',').filter(|_| !text.is_empty());
    let parsed = items.map(|text| text.trim().parse().with_context(|| format!("{text:?}")));
    let parsed: anyhow::Result<Vec<IpAddr>> = parsed.collect();
    parsed
        .with_context(|| format!("{setting}: {text:?} must be an IP address, or one per IP family"))
}

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        let pods = DualStackCidrs::parse(&self.pod_cidr).context("pod_cidr")?;
        let services = DualStackCidrs::parse(&self.service_cidr).context("service_cidr")?;
        let same_families = pods.has_same_families(&services);
        ensure!(same_families, "pod_cidr and service_cidr must have CIDRs of the same families");
        self.node_ips()?;
        self.dns_address()?;
        ensure!(self.dns_port != 0, "dns_port: must be between 1 and 65535");
        self.protected_ports()?;
        self.protected_addresses()?;

        let scheduler = self.ipvs_scheduler.as_str();
        let supported = IPVS_SCHEDULERS;
        ensure!(
            supported.contains(&scheduler),
            "ipvs_scheduler: {scheduler:?} must be one of {supported:?}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::Config as _;

    #[test]
    fn config_validation_rejects_unsupported_settings() {
        assert!(Config::default().validate().is_ok());
        let mut config = Config { ipvs_scheduler: "fastest".into(), ..Config::default() };
        assert!(config.validate().unwrap_err().to_string().contains("wlc"));

        let service_cidr = "10.96.0.0/16,fd00:96::/112".to_owned();
        let mut config = Config { service_cidr: service_cidr.clone(), ..Config::default() };
        assert!(config.validate().unwrap_err().to_string().contains("same families"));

        let pod_cidr = "10.244.0.0/16,fd00:244::/56".to_owned();
        assert!(Config { pod_cidr, service_cidr, ..Config::default() }.validate().is_ok());

        let pod_cidr = "fd00:244::/56".to_owned();
        let service_cidr = "fd00:96::/112".to_owned();
        let mut config = Config { pod_cidr, service_cidr, ..Config::default() };
        assert!(config.validate().is_ok());
        config.mode = ProxyMode::Ipvs;
        assert!(config.validate().is_ok());

        let mut config = Config { node_ip: "192.0.2.1,2001:db8::1".into(), ..Config::default() };
        assert!(config.validate().is_ok());
        assert_eq!(
            first_of_family::<Ipv6Addr>(&config.node_ips().unwrap()),
            "2001:db8::1".parse().ok()
        );

        config.node_ip = "192.0.2.1,".into();
        assert!(config.validate().is_err());

        let mode = |mode: &str| serde_json::from_value::<Config>(serde_json::json!({"mode": mode}));
        assert_eq!(mode("userspace").unwrap().mode, ProxyMode::Userspace);
        assert!(mode("iptables").unwrap_err().to_string().contains("nftables"));
    }
}
