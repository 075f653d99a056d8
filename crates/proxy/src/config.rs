//! Settings of the service proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context as _, ensure};
use daemon::net::tls::TlsFiles;
use serde::{Deserialize, Serialize};

use crate::linux::routes::parse_cidr;
use crate::model::{Address, Cidr};
use crate::protected_ports::{DEFAULT_PORTS, Port};
use crate::proxier::{Mode, ipvs};

/// Settings of `ironclad-proxy`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Our certificate and the server's authority.
    pub tls: TlsFiles,
    /// The node this runs on.
    pub node_name: String,
    /// Range of the cluster's pods, of IPv4, of IPv6, or of both with a comma between; what pods send out of it gets the node's
    /// address.
    pub pod_cidr: String,
    /// Range of the Services' addresses, of the same families.
    pub service_cidr: String,
    /// Address this node speaks to Services and other nodes from, or one of each family; empty for the one the kernel chooses.
    pub node_ip: String,
    /// What sends clients of Services to pods: `nftables`, `ipvs`, or `userspace`, which copies and needs neither.
    pub mode: Mode,
    /// With `ipvs`, how pods are chosen: `rr`, `wrr`, `lc`, `wlc`, `fo`, `ovf`, `lblc`, `lblcr`, `dh`, `sh`, `mh`, `sed`, `nq` or
    /// `twos`.
    pub ipvs_scheduler: String,
    /// Set routes to the pods of other nodes; false where another network plugin does.
    pub pod_routes: bool,
    /// Lead host ports to their pods; false where another network plugin does.
    pub host_ports: bool,
    /// Enforce NetworkPolicies; false where another network plugin does.
    pub network_policies: bool,
    /// Ping the other nodes, and pass over the pods of one that stops answering where a Service has others.
    pub ping_nodes: bool,
    /// Address of the cluster's DNS, which this machine then has itself; empty where no DNS runs on the node.
    pub dns_address: String,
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
            node_name: String::new(),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            node_ip: String::new(),
            mode: Mode::default(),
            ipvs_scheduler: "rr".into(),
            pod_routes: true,
            host_ports: true,
            network_policies: true,
            ping_nodes: true,
            dns_address: String::new(),
            protected_ports: DEFAULT_PORTS.map(String::from).into(),
            protected_addresses: Vec::new(),
        }
    }
}

impl Config {
    /// The addresses in `node_ip`.
    pub(crate) fn node_ips(&self) -> anyhow::Result<Vec<IpAddr>> {
        addresses("node_ip", &self.node_ip)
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

    /// That of `dns_address`, if set.
    pub(crate) fn dns_address(&self) -> anyhow::Result<Option<IpAddr>> {
        Ok(addresses("dns_address", &self.dns_address)?.first().copied())
    }
}

/// The ranges of a cluster by family.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ranges {
    pub(crate) four: Option<Cidr>,
    pub(crate) six: Option<Cidr<Ipv6Addr>>,
}

impl Ranges {
    /// Reads one range, or one of each family with a comma between.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut ranges = Self::default();
        for range in text.split(',') {
            let (base, prefix) = parse_cidr(range)?;
            let before = match base {
                IpAddr::V4(base) => ranges.four.replace(Cidr { base, prefix }).is_some(),
                IpAddr::V6(base) => ranges.six.replace(Cidr { base, prefix }).is_some(),
            };
            ensure!(!before, "{text:?}: at most one range of each family");
        }
        Ok(ranges)
    }

    fn families(&self) -> (bool, bool) {
        (self.four.is_some(), self.six.is_some())
    }
}

/// The first address of a family.
pub(crate) fn first<A: Address>(addresses: &[IpAddr]) -> Option<A> {
    addresses.iter().find_map(|address| A::of(*address))
}

fn addresses(key: &str, text: &str) -> anyhow::Result<Vec<IpAddr>> {
    let each = text.split(',').filter(|_| !text.is_empty());
    let read = each.map(|text| text.trim().parse().with_context(|| format!("{text:?}")));
    let read: anyhow::Result<Vec<IpAddr>> = read.collect();
    read.with_context(|| format!("{key}: {text:?} is no address, nor one of each family"))
}

impl daemon::Config for Config {
    fn check(&mut self) -> anyhow::Result<()> {
        let pods = Ranges::parse(&self.pod_cidr).context("pod_cidr")?;
        let services = Ranges::parse(&self.service_cidr).context("service_cidr")?;
        let alike = pods.families() == services.families();
        ensure!(alike, "pod_cidr and service_cidr: both need ranges of the same families");
        self.node_ips()?;
        self.dns_address()?;
        self.protected_ports()?;
        self.protected_addresses()?;
        let (wanted, known) = (self.ipvs_scheduler.as_str(), ipvs::SCHEDULERS);
        ensure!(known.contains(&wanted), "ipvs_scheduler: {wanted:?} is none of {known:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::Config as _;

    #[test]
    fn what_no_kernel_knows_is_refused() {
        assert!(Config::default().check().is_ok());
        let mut config = Config { ipvs_scheduler: "fastest".into(), ..Config::default() };
        assert!(config.check().unwrap_err().to_string().contains("wlc"));
        let service_cidr = "10.96.0.0/16,fd00:96::/112".to_owned();
        let mut config = Config { service_cidr: service_cidr.clone(), ..Config::default() };
        assert!(config.check().unwrap_err().to_string().contains("same families"));
        let pod_cidr = "10.244.0.0/16,fd00:244::/56".to_owned();
        assert!(Config { pod_cidr, service_cidr, ..Config::default() }.check().is_ok());
        let (pod_cidr, service_cidr) = ("fd00:244::/56".to_owned(), "fd00:96::/112".to_owned());
        let mut config = Config { pod_cidr, service_cidr, ..Config::default() };
        assert!(config.check().is_ok());
        config.mode = Mode::Ipvs;
        assert!(config.check().is_ok());
        let mut config = Config { node_ip: "192.0.2.1,2001:db8::1".into(), ..Config::default() };
        assert!(config.check().is_ok());
        assert_eq!(first::<Ipv6Addr>(&config.node_ips().unwrap()), "2001:db8::1".parse().ok());
        config.node_ip = "192.0.2.1,".into();
        assert!(config.check().is_err());
        let mode = |mode: &str| serde_json::from_value::<Config>(serde_json::json!({"mode": mode}));
        assert_eq!(mode("userspace").unwrap().mode, Mode::Userspace);
        assert!(mode("iptables").unwrap_err().to_string().contains("nftables"));
    }
}
