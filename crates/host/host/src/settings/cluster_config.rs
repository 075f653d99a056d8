//! The `[cluster]` section: settings that concern several daemons, or the host as a whole.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::ensure;
use apimachinery::names::validate_dns_subdomain;
use daemon::config::value::{Cidrs, IpAddresses, optional};
use daemon::net::channel::ServerUrls;
use ipnet::{IpNet, Ipv4Net};
pub use kinds::cluster_config::{Component, Recovery};
use serde::{Deserialize, Serialize};
pub use well_known::wireguard::PodEncryption;

use crate::address::{self, API_PORT};
use crate::data_dir::DataDir;

/// The default manifests directory, inside the data directory.
const MANIFESTS_DIRECTORY: &str = "manifests";

/// The offsets in the Service CIDR of the `kubernetes` Service and of the cluster DNS.
const API_OFFSET: u8 = 1;
const DNS_OFFSET: u8 = 10;

/// The `[cluster]` section of `ironclad.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// What a control-plane host runs: `full`, `no-node` (the control plane) or `api-only` (the store and the API
    /// server). Flags: `--no-node`, `--api-only`.
    pub mode: Mode,
    /// Name of this node. Defaults to the hostname at the first start. Flag: `--node-name`.
    #[serde(with = "optional")]
    pub node_name: Option<String>,
    /// IP address of this node, or one per family, separated by a comma. Empty detects it and
    /// follows changes. Flag: `--node-ip`.
    pub node_ip: IpAddresses,
    /// IP address at which pods and other nodes reach this API server, such as a public address
    /// behind NAT. Defaults to the node's. Flag: `--advertise-address`.
    #[serde(with = "optional")]
    pub advertise_address: Option<IpAddr>,
    /// An unused IP address in the control-plane hosts' subnet. One of them holds it at a time, and
    /// serves the API on it. Flag: `--api-vip`.
    #[serde(with = "optional")]
    pub api_vip: Option<IpAddr>,
    /// DNS names and IP addresses for the API server's certificate, in addition to the hostname and
    /// the host's addresses. Flag: `--tls-san`.
    pub tls_san: Vec<String>,
    /// Address and port on which the API server listens. Flag: `--api-listen`.
    pub api_listen: SocketAddr,
    /// Pod CIDR: IPv4, IPv6, or both separated by a comma. Flag: `--pod-cidr`.
    pub pod_cidr: Cidrs,
    /// Service CIDR, of the same IP families. Flag: `--service-cidr`.
    pub service_cidr: Cidrs,
    /// Encryption of pod traffic between nodes: `none` or `wireguard`.
    /// Cluster-wide.
    pub pod_encryption: PodEncryption,
    /// DNS domain of Services and pods. Flag: `--cluster-domain`.
    /// Cluster-wide.
    pub cluster_domain: String,
    /// Address pools for LoadBalancer Services, such as `192.0.2.64/27` or `192.0.2.10-192.0.2.20`.
    /// Empty uses the node IPs. Flag: `--load-balancer-pools`.
    /// Cluster-wide.
    pub load_balancer_pools: Vec<String>,
    /// Built-in components to turn off: `ingress`, `dns`, `proxy`, `load-balancer`, `local-path`,
    /// `metrics-api` and `network-policy`. Flag: `--disable`.
    /// Cluster-wide.
    pub disable: Vec<Component>,
    /// How soon the pods of a failed node are replaced: `default` takes about six minutes, like
    /// Kubernetes. `fast` takes seconds for stateless pods, if the other nodes confirm the failure.
    /// Cluster-wide.
    pub recovery: Recovery,
    /// CIDRs outside the cluster that may connect to pod IPs and cluster IPs, such as `192.0.2.0/24`.
    /// Other clients reach only what is published.
    /// Cluster-wide.
    pub trusted_networks: Vec<String>,
    /// Comma-separated URLs of an external etcd, whose TLS files are in `apiserver.store.tls`. Empty
    /// uses the built-in store. Flag: `--store-endpoints`.
    pub store_endpoints: ServerUrls,
    /// Directory of manifests that are applied at startup and on change. A relative path is in
    /// the data directory.
    pub manifests_dir: PathBuf,
    /// Preflight checks whose failures are only warnings, such as `cidrs`. `ironclad doctor` prints
    /// their names.
    pub ignore_checks: Vec<String>,
}

/// What a control-plane host runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// The control plane and a node.
    #[default]
    Full,
    /// Only the control plane.
    NoNode,
    /// Only the store and the API server.
    ApiOnly,
}

impl Default for ClusterSection {
    fn default() -> Self {
        let private_cidr = |second_octet| {
            let base = Ipv4Addr::new(10, second_octet, 0, 0);
            Cidrs::from_iter([Ipv4Net::new_assert(base, 16).into()])
        };

        Self {
            mode: Mode::default(),
            node_name: None,
            node_ip: IpAddresses::default(),
            advertise_address: None,
            api_vip: None,
            tls_san: Vec::new(),
            api_listen: (Ipv4Addr::UNSPECIFIED, API_PORT).into(),
            pod_cidr: private_cidr(244),
            service_cidr: private_cidr(96),
            pod_encryption: PodEncryption::default(),
            cluster_domain: "cluster.local".to_owned(),
            load_balancer_pools: Vec::new(),
            disable: Vec::new(),
            recovery: Recovery::default(),
            trusted_networks: Vec::new(),
            store_endpoints: ServerUrls::default(),
            manifests_dir: MANIFESTS_DIRECTORY.into(),
            ignore_checks: Vec::new(),
        }
    }
}

impl ClusterSection {
    /// Returns whether `component` is not listed in `disable`.
    #[must_use]
    pub fn is_enabled(&self, component: Component) -> bool {
        !self.disable.contains(&component)
    }

    /// Returns whether this host runs a node.
    #[must_use]
    pub fn has_node(&self) -> bool {
        self.mode == Mode::Full
    }

    /// Returns the cluster IP of the `kubernetes` Service.
    #[must_use]
    pub fn api_service_address(&self) -> IpAddr {
        self.service_address(API_OFFSET)
    }

    /// Returns the address at which pods query the cluster DNS.
    #[must_use]
    pub fn dns_address(&self) -> IpAddr {
        self.service_address(DNS_OFFSET)
    }

    fn service_address(&self, offset: u8) -> IpAddr {
        // A validated section has a Service CIDR.
        address::nth(self.service_cidr.first().copied().unwrap_or_default(), offset)
    }

    /// Returns the URL at which this host reaches its own API server.
    #[must_use]
    pub fn local_api_url(&self) -> String {
        let mut address = self.api_listen;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        format!("https://{address}")
    }

    /// Spells the cluster-wide values as the `ClusterConfig` does.
    pub(super) fn normalize(&mut self) {
        self.cluster_domain = self.cluster_domain.trim_end_matches('.').to_owned();
        for pool in &mut self.load_balancer_pools {
            pool.retain(|character| !character.is_whitespace());
        }
    }

    /// Checks and normalizes the values. Each message starts with the key.
    pub(super) fn validate(&mut self, data_dir: &DataDir) -> anyhow::Result<()> {
        self.manifests_dir = data_dir.resolve(&self.manifests_dir, MANIFESTS_DIRECTORY);
        self.normalize();
        check_dns_name("cluster_domain", &self.cluster_domain)?;
        if let Some(name) = &self.node_name {
            check_dns_name("node_name", name)?;
        }

        for name in &mut self.tls_san {
            name.make_ascii_lowercase();
            if name.parse::<IpAddr>().is_err() {
                check_dns_name("tls_san", name.strip_prefix("*.").unwrap_or(name))?;
            }
        }

        for (key, cidrs) in [("pod_cidr", &self.pod_cidr), ("service_cidr", &self.service_cidr)] {
            ensure!(
                !cidrs.is_empty() && cidrs.iter().all(|cidr| cidr.prefix_len() > 0),
                "{key}: \"{cidrs}\" is not a CIDR like 10.96.0.0/16 or fd00:96::/112"
            );
        }

        for network in &self.trusted_networks {
            ensure!(
                network.parse::<IpNet>().is_ok(),
                "trusted_networks: {network:?} is not a CIDR like 192.0.2.0/24 or 192.0.2.7/32"
            );
        }

        for address in self.node_ip.iter() {
            self.check_host_address("node_ip", *address)?;
        }
        if let Some(address) = self.advertise_address {
            self.check_host_address("advertise_address", address)?;
        }
        self.api_vip.map_or(Ok(()), |address| self.check_api_vip(address))
    }

    fn check_api_vip(&self, address: IpAddr) -> anyhow::Result<()> {
        self.check_host_address("api_vip", address)?;
        ensure!(
            self.api_listen.ip().is_unspecified(),
            "api_vip: the API server must listen on all addresses, but api_listen is {}",
            self.api_listen
        );
        ensure!(
            self.advertise_address != Some(address) && !self.node_ip.contains(&address),
            "api_vip: {address} moves between hosts, so it cannot be node_ip or advertise_address"
        );

        let cidrs = self.pod_cidr.iter().chain(self.service_cidr.iter()).map(IpNet::to_string);
        for network in cidrs.chain(self.load_balancer_pools.iter().cloned()) {
            ensure!(
                !range_contains(&network, address),
                "api_vip: {address} is in {network}, from which the cluster allocates addresses"
            );
        }
        Ok(())
    }

    /// Returns whether `address` is in one of the load balancer pools.
    #[must_use]
    pub fn is_pool_address(&self, address: IpAddr) -> bool {
        self.load_balancer_pools.iter().any(|pool| range_contains(pool, address))
    }

    /// Checks that other hosts could reach `address`, and that the cluster has its IP family.
    fn check_host_address(&self, key: &str, address: IpAddr) -> anyhow::Result<()> {
        ensure!(
            !address.is_unspecified() && !address.is_loopback() && !address.is_multicast(),
            "{key}: pods and other hosts cannot reach {address}"
        );
        ensure!(
            self.service_cidr.iter().any(|cidr| cidr.addr().is_ipv6() == address.is_ipv6()),
            "{key}: {address} is not of an IP family of the Service CIDR {}",
            self.service_cidr
        );
        Ok(())
    }
}

/// Returns whether a CIDR, a range `FIRST-LAST` or a single address contains `address`.
fn range_contains(range: &str, address: IpAddr) -> bool {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.trim().parse::<IpAddr>(), last.trim().parse()) {
        (Ok(first), Ok(last)) => (first..=last).contains(&address),
        _ => range.trim().parse::<IpNet>().is_ok_and(|cidr| cidr.contains(&address)),
    }
}

fn check_dns_name(key: &str, name: &str) -> anyhow::Result<()> {
    ensure!(
        validate_dns_subdomain(name).is_empty(),
        "{key}: {name:?} is not a DNS name. Use lowercase letters, digits, '-' and '.'"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_vip_must_be_an_address_that_nothing_else_uses() {
        for (api_vip, error) in [
            ("192.0.2.100", None),
            ("fd00::1", Some("not of an IP family")),
            ("192.0.2.1", Some("cannot be node_ip")),
            ("192.0.2.15", Some("is in 192.0.2.10-192.0.2.20")),
            ("10.96.0.7", Some("is in 10.96.0.0/16")),
        ] {
            let mut cluster = ClusterSection {
                api_vip: api_vip.parse().ok(),
                node_ip: "192.0.2.1".parse().unwrap(),
                load_balancer_pools: vec!["192.0.2.10-192.0.2.20".into()],
                ..ClusterSection::default()
            };

            match (cluster.validate(&DataDir::new(None)), error) {
                (Ok(()), None) => {}
                (Err(actual), Some(expected)) if actual.to_string().contains(expected) => {}
                (result, _) => panic!("{api_vip}: {result:?}"),
            }
        }
    }
}
