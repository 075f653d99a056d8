//! Settings of the service proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use daemon::config::value::{Cidrs, IpAddresses, optional};
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ServerUrls};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Deserializer, Serialize};
use well_known::wireguard::PodEncryption;

use crate::error::Error;
use crate::model::port::Port;
use crate::model::{Address, Cidr, DNS_PORT, Protocol, VXLAN_PORT, parse_ip_net};
use crate::protected_ports::DEFAULT_PORTS;

const DEFAULT_POD_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16);
const DEFAULT_SERVICE_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16);

/// Cilium's port, which leaves 51820 to a VPN of the host.
const DEFAULT_WIREGUARD_PORT: u16 = 51871;
const DEFAULT_WIREGUARD_KEY_LIFETIME_S: u64 = 7 * 24 * 3600;

/// The IPVS schedulers that Linux provides.
const IPVS_SCHEDULERS: [&str; 14] =
    ["rr", "wrr", "lc", "wlc", "fo", "ovf", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "twos"];

/// One of the IPVS schedulers that Linux provides, by the kernel's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct IpvsScheduler(&'static str);

impl IpvsScheduler {
    /// Returns the scheduler called `name`, such as `rr`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        IPVS_SCHEDULERS.into_iter().find(|known| *known == name).map(Self)
    }

    pub(crate) fn name(self) -> &'static str {
        self.0
    }
}

impl<'de> Deserialize<'de> for IpvsScheduler {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        Self::from_name(&name)
            .ok_or_else(|| serde::de::Error::unknown_variant(&name, &IPVS_SCHEDULERS))
    }
}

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
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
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
    pub pod_cidr: Cidrs,
    /// Service CIDR, with the same IP families as `pod_cidr`.
    pub service_cidr: Cidrs,
    /// Source address for traffic to Services and other nodes, or one per IP family. Empty lets the
    /// kernel choose.
    pub node_ip: IpAddresses,
    /// Proxy mode: `nftables`, `ipvs` or `userspace`. kube-proxy: `--proxy-mode`.
    pub mode: ProxyMode,
    /// IPVS scheduler: `rr`, `wrr`, `lc`, `wlc`, `fo`, `ovf`, `lblc`, `lblcr`, `dh`, `sh`, `mh`,
    /// `sed`, `nq` or `twos`. kube-proxy: `--ipvs-scheduler`.
    pub ipvs_scheduler: IpvsScheduler,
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
    /// Encryption of pod traffic between nodes: `none` or `wireguard`.
    pub pod_encryption: PodEncryption,
    /// UDP port of WireGuard. Nodes may differ in it.
    pub wireguard_port: u16,
    /// Public address and port that a NAT forwards to `wireguard_port`, such as a cloud server's.
    /// Defaults to `cluster.advertise_address`. A node that only connects out needs none.
    #[serde(with = "optional")]
    pub wireguard_endpoint: Option<SocketAddr>,
    /// MTU of the WireGuard interface, at least 1280. 0 uses that of the node's link minus 80.
    pub wireguard_mtu: u32,
    /// Age at which this node replaces its WireGuard key, at least 60 seconds.
    pub wireguard_key_lifetime_s: u64,
    /// Directory of the WireGuard key, and of the report that the node agent publishes.
    #[serde(with = "optional")]
    pub wireguard_dir: Option<PathBuf>,
    /// Forward `hostPort` traffic to pods. Disable if another network plugin does.
    pub host_ports: bool,
    /// Enforce NetworkPolicies. Disable if another network plugin does.
    pub network_policies: bool,
    /// Ping other nodes, and avoid endpoints on an unreachable node if a Service has others.
    /// `ironclad status` tests the pod network only if this is set.
    pub ping_nodes: bool,
    /// Directory in which the proxy saves which nodes reply to pings. Without it, a restart makes the
    /// proxy forget a dead node.
    #[serde(with = "optional")]
    pub state_dir: Option<PathBuf>,
    /// Cluster DNS address to assign to this host. Empty if no DNS server runs on the node.
    #[serde(serialize_with = "optional::serialize", deserialize_with = "first_address")]
    pub dns_address: Option<IpAddr>,
    /// Port on which the node's DNS server listens. Queries to port 53 of `dns_address` are
    /// redirected to it, which leaves port 53 free for a DNS server of the host.
    pub dns_port: u16,
    /// Serve NodePorts on the loopback address. kube-proxy: `--iptables-localhost-nodeports`.
    pub localhost_node_ports: bool,
    /// Add accept rules for pod traffic to host firewalls that drop by default, such as Docker's and
    /// ufw's.
    pub firewall_rules: bool,
    /// CIDRs outside the cluster that may connect to pod IPs and cluster IPs.
    pub trusted_networks: Vec<String>,
    /// Ports that no Service or `hostPort` may take on a host's address, like `"22/tcp"`. The ports
    /// that the API server and the node agents actually use are protected in addition.
    pub protected_ports: Vec<String>,
    /// Further hosts on which `protected_ports` apply, such as those of an external store. Nodes and
    /// API servers need not be listed.
    pub protected_addresses: Vec<IpAddr>,
}

/// Reads an address, or the first of one per IP family.
fn first_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<IpAddr>, D::Error> {
    Ok(IpAddresses::deserialize(deserializer)?.first().copied())
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::loopback(10249),
            healthz_listen: ListenAddress::wildcard(10256),
            node_name: String::new(),
            pod_cidr: Cidrs::from_iter([DEFAULT_POD_CIDR.into()]),
            service_cidr: Cidrs::from_iter([DEFAULT_SERVICE_CIDR.into()]),
            node_ip: IpAddresses::default(),
            mode: ProxyMode::default(),
            ipvs_scheduler: IpvsScheduler("rr"),
            services: true,
            load_balancer: true,
            pod_routes: true,
            pod_network_backend: PodNetworkBackend::default(),
            pod_encryption: PodEncryption::default(),
            wireguard_port: DEFAULT_WIREGUARD_PORT,
            wireguard_endpoint: None,
            wireguard_mtu: 0,
            wireguard_key_lifetime_s: DEFAULT_WIREGUARD_KEY_LIFETIME_S,
            wireguard_dir: None,
            state_dir: None,
            host_ports: true,
            network_policies: true,
            ping_nodes: true,
            dns_address: None,
            dns_port: DNS_PORT,
            localhost_node_ports: true,
            firewall_rules: true,
            trusted_networks: Vec::new(),
            protected_ports: DEFAULT_PORTS.map(String::from).into(),
            protected_addresses: Vec::new(),
        }
    }
}

impl Config {
    /// Parses the `protected_ports` setting, and adds the port of WireGuard if that is on.
    pub(crate) fn protected_ports(&self) -> anyhow::Result<BTreeSet<Port>> {
        let wireguard = Port { number: self.wireguard_port, protocol: Protocol::Udp };
        let wireguard = (self.pod_encryption == PodEncryption::Wireguard).then_some(Ok(wireguard));
        let given = self.protected_ports.iter().map(|port| port.parse().context("protected_ports"));
        given.chain(wireguard).collect()
    }

    /// Returns where the node's DNS server listens, if it has one.
    pub(crate) fn dns_server(&self) -> Option<SocketAddr> {
        self.dns_address.map(|address| SocketAddr::new(address, self.dns_port))
    }
}

/// The CIDRs of a cluster, by IP family.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DualStackCidrs {
    pub(crate) ipv4: Option<Cidr>,
    pub(crate) ipv6: Option<Cidr<Ipv6Addr>>,
}

impl DualStackCidrs {
    /// Accepts one CIDR, or one per IP family, and clears their host bits.
    pub(crate) fn new(list: &[IpNet]) -> Result<Self, Error> {
        if list.is_empty() {
            return Err(Error::NoCidr);
        }

        let mut cidrs = Self::default();
        for cidr in list {
            let prefix = cidr.prefix_len();
            if prefix == 0 {
                return Err(Error::EmptyPrefix(*cidr));
            }

            let duplicate = match cidr.network() {
                IpAddr::V4(base) => cidrs.ipv4.replace(Cidr { base, prefix }).is_some(),
                IpAddr::V6(base) => cidrs.ipv6.replace(Cidr { base, prefix }).is_some(),
            };
            if duplicate {
                return Err(Error::SecondCidr(*cidr));
            }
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

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        let pods = DualStackCidrs::new(&self.pod_cidr).context("pod_cidr")?;
        let services = DualStackCidrs::new(&self.service_cidr).context("service_cidr")?;
        let same_families = pods.has_same_families(&services);
        ensure!(same_families, "pod_cidr and service_cidr must have CIDRs of the same families");
        ensure!(self.dns_port != 0, "dns_port: must be between 1 and 65535");
        ensure!(self.wireguard_port != 0, "wireguard_port: must be between 1 and 65535");
        ensure!(
            self.wireguard_port != VXLAN_PORT,
            "wireguard_port: {VXLAN_PORT} is the VXLAN port"
        );
        ensure!(
            matches!(self.wireguard_mtu, 0 | 1280..=65_000),
            "wireguard_mtu: must be 0, or between 1280 and 65000"
        );
        ensure!(
            self.wireguard_key_lifetime_s >= 60,
            "wireguard_key_lifetime_s: must be at least 60"
        );
        ensure!(
            self.pod_routes || self.pod_encryption == PodEncryption::None,
            "pod_encryption: needs pod_routes. Encrypt with your network plugin instead"
        );
        for network in &self.trusted_networks {
            ensure!(parse_ip_net(network).is_some(), "trusted_networks: {network:?} is not a CIDR");
        }
        self.protected_ports().map(drop)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")
    }
}

#[cfg(test)]
mod tests {
    use daemon::config::{Args, load};

    use super::*;

    fn load_settings(settings: &[(&str, &str)]) -> Result<Config, String> {
        let set = settings.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let loaded = load::<Config>("test", &Args { set, ..Args::default() });
        loaded.map(|config| config.daemon).map_err(|error| error.to_string())
    }

    #[test]
    fn config_validation_rejects_unsupported_settings() {
        for (key, value, expected) in [
            ("ipvs_scheduler", "fastest", "wlc"),
            ("mode", "iptables", "nftables"),
            ("pod_encryption", "ipsec", "wireguard"),
            ("wireguard_mtu", "576", "1280"),
            ("service_cidr", "10.96.0.0/16,fd00:96::/112", "same families"),
            ("pod_cidr", "", "expected a CIDR"),
            ("trusted_networks", "192.0.2.0/24,lan", "is not a CIDR"),
            ("node_ip", "192.0.2.1,n1", "invalid value for node_ip"),
            ("protected_addresses", "192.0.2.1,n1", "invalid IP address"),
        ] {
            let error = load_settings(&[(key, value)]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn config_accepts_both_ip_families() {
        load_settings(&[("pod_cidr", "fd00:244::/56"), ("service_cidr", "fd00:96::/112")]).unwrap();

        let config = load_settings(&[
            ("pod_cidr", "10.244.0.0/16,fd00:244::/56"),
            ("service_cidr", "10.96.0.0/16,fd00:96::/112"),
            ("node_ip", "192.0.2.1,2001:db8::1"),
        ]);
        let ipv6 = first_of_family::<Ipv6Addr>(&config.unwrap().node_ip);
        assert_eq!(ipv6, "2001:db8::1".parse().ok());
    }
}
