//! The `[cluster]` section: settings that concern several daemons, or the host as a whole.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, ensure};
use apimachinery::names::validate_dns_subdomain;
use serde::{Deserialize, Serialize};

use crate::address::API_PORT;

/// The `[cluster]` section of `ironclad.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// What `up` runs: `full`, `no-node` (the control plane) or `api-only` (the store and the API
    /// server). Flags: `--no-node`, `--api-only`.
    pub mode: Mode,
    /// Name of this node. Defaults to the hostname at the first start. Flag: `--node-name`.
    pub node_name: String,
    /// IP address of this node, or one per family, separated by a comma. Empty detects it and
    /// follows changes. Flag: `--node-ip`.
    pub node_ip: String,
    /// IP address at which pods and other nodes reach this API server, such as a public address
    /// behind NAT. Defaults to the node's. Flag: `--advertise-address`.
    pub advertise_address: String,
    /// An unused IP address in the control-plane hosts' subnet. One of them holds it at a time, and
    /// serves the API on it. Flag: `--api-vip`.
    pub api_vip: String,
    /// DNS names and IP addresses for the API server's certificate, in addition to the hostname and
    /// the host's addresses. Flag: `--tls-san`.
    pub tls_san: Vec<String>,
    /// Address and port on which the API server listens. Flag: `--api-listen`.
    pub api_listen: SocketAddr,
    /// Pod CIDR: IPv4, IPv6, or both separated by a comma. Flag: `--pod-cidr`.
    pub pod_cidr: String,
    /// Service CIDR, of the same IP families. Flag: `--service-cidr`.
    pub service_cidr: String,
    /// DNS domain of Services and pods. Flag: `--cluster-domain`.
    pub cluster_domain: String,
    /// Address pools for LoadBalancer Services, such as `192.0.2.64/27` or `192.0.2.10-192.0.2.20`.
    /// Empty uses the node IPs. Flag: `--load-balancer-pools`.
    pub load_balancer_pools: Vec<String>,
    /// Built-in components to turn off: `ingress`, `dns`, `proxy`, `load-balancer`, `local-path`,
    /// `metrics-api` and `network-policy`. Flag: `--disable`.
    pub disable: Vec<Component>,
    /// Comma-separated URLs of an external etcd, whose TLS files are in `apiserver.store.tls`. Empty
    /// uses the built-in store. Flag: `--store-endpoints`.
    pub store_endpoints: String,
    /// Directory of manifests that are applied at startup and on change. Defaults to `manifests` in
    /// the data directory.
    pub manifests_dir: String,
    /// Preflight checks whose failures are only warnings, such as `cidrs`. `ironclad doctor` prints
    /// their names.
    pub ignore_checks: Vec<String>,
}

/// What `ironclad up` runs.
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

/// A built-in component that can be disabled, usually to install another implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", try_from = "String")]
pub enum Component {
    /// The Ingress controller.
    Ingress,
    /// The cluster DNS server.
    Dns,
    /// Service proxying. Pod routes and NetworkPolicies keep working without it.
    Proxy,
    /// Addresses for LoadBalancer Services.
    LoadBalancer,
    /// The `local-path` StorageClass.
    LocalPath,
    /// The `metrics.k8s.io` API.
    MetricsApi,
    /// NetworkPolicy enforcement.
    NetworkPolicy,
}

impl Component {
    /// All components.
    pub const ALL: [Self; 7] = [
        Self::Ingress,
        Self::Dns,
        Self::Proxy,
        Self::LoadBalancer,
        Self::LocalPath,
        Self::MetricsApi,
        Self::NetworkPolicy,
    ];

    /// Returns the name that `--disable` takes.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Dns => "dns",
            Self::Proxy => "proxy",
            Self::LoadBalancer => "load-balancer",
            Self::LocalPath => "local-path",
            Self::MetricsApi => "metrics-api",
            Self::NetworkPolicy => "network-policy",
        }
    }
}

impl TryFrom<String> for Component {
    type Error = anyhow::Error;

    fn try_from(name: String) -> anyhow::Result<Self> {
        Self::ALL.into_iter().find(|component| component.name() == name).with_context(|| {
            format!("{name:?} is not one of {}", Self::ALL.map(Self::name).join(", "))
        })
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        let proxy::Config { pod_cidr, service_cidr, .. } = proxy::Config::default();

        Self {
            mode: Mode::default(),
            node_name: String::new(),
            node_ip: String::new(),
            advertise_address: String::new(),
            api_vip: String::new(),
            tls_san: Vec::new(),
            api_listen: (Ipv4Addr::UNSPECIFIED, API_PORT).into(),
            pod_cidr,
            service_cidr,
            cluster_domain: dns::Config::default().domain,
            load_balancer_pools: Vec::new(),
            disable: Vec::new(),
            store_endpoints: String::new(),
            manifests_dir: String::new(),
            ignore_checks: Vec::new(),
        }
    }
}

impl ClusterConfig {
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

    /// Returns the addresses in `node_ip`.
    #[must_use]
    pub fn node_ips(&self) -> Vec<IpAddr> {
        self.node_ip.split(',').filter_map(|text| text.trim().parse().ok()).collect()
    }

    /// Returns `advertise_address`, if it is set.
    #[must_use]
    pub fn advertise_ip(&self) -> Option<IpAddr> {
        self.advertise_address.parse().ok()
    }

    /// Returns `api_vip`, if it is set.
    #[must_use]
    pub fn api_vip(&self) -> Option<IpAddr> {
        self.api_vip.parse().ok()
    }

    /// Checks the values. Each message starts with the key.
    pub(super) fn validate(&mut self) -> anyhow::Result<()> {
        self.cluster_domain = self.cluster_domain.trim_end_matches('.').to_owned();
        check_dns_name("cluster_domain", &self.cluster_domain)?;
        if !self.node_name.is_empty() {
            check_dns_name("node_name", &self.node_name)?;
        }

        for name in &mut self.tls_san {
            name.make_ascii_lowercase();
            if name.parse::<IpAddr>().is_err() {
                check_dns_name("tls_san", name.strip_prefix("*.").unwrap_or(name))?;
            }
        }

        for (key, cidrs) in [("pod_cidr", &self.pod_cidr), ("service_cidr", &self.service_cidr)] {
            for cidr in cidrs.split(',') {
                proxy::linux::routes::parse_cidr(cidr).context(key)?;
            }
        }

        for text in self.node_ip.split(',').filter(|_| !self.node_ip.is_empty()) {
            self.check_host_address("node_ip", text.trim())?;
        }
        if !self.advertise_address.is_empty() {
            self.check_host_address("advertise_address", &self.advertise_address)?;
        }
        if !self.api_vip.is_empty() {
            self.check_api_vip()?;
        }

        Ok(())
    }

    fn check_api_vip(&self) -> anyhow::Result<()> {
        self.check_host_address("api_vip", &self.api_vip)?;
        let address: IpAddr = self.api_vip.parse()?;

        ensure!(
            self.api_listen.ip().is_unspecified(),
            "api_vip: the API server must listen on all addresses, but api_listen is {}",
            self.api_listen
        );
        ensure!(
            self.advertise_ip() != Some(address) && !self.node_ips().contains(&address),
            "api_vip: {address} moves between hosts, so it cannot be node_ip or advertise_address"
        );

        let networks = self.pod_cidr.split(',').chain(self.service_cidr.split(','));
        for network in networks.chain(self.load_balancer_pools.iter().map(String::as_str)) {
            ensure!(
                !range_contains(network, address),
                "api_vip: {address} is in {network}, from which the cluster allocates addresses"
            );
        }
        Ok(())
    }

    /// Checks that other hosts could reach `text`, and that the cluster has its IP family.
    fn check_host_address(&self, key: &str, text: &str) -> anyhow::Result<()> {
        let address: IpAddr =
            text.parse().ok().with_context(|| format!("{key}: {text:?} is not an IP address"))?;
        ensure!(
            !address.is_unspecified() && !address.is_loopback() && !address.is_multicast(),
            "{key}: pods and other hosts cannot reach {address}"
        );

        let mut cidrs = self.service_cidr.split(',');
        ensure!(
            cidrs.any(|cidr| cidr.contains(':') == address.is_ipv6()),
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
        _ => proxy::linux::routes::parse_cidr(range).is_ok_and(|cidr| cidr.contains(&address)),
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
            ("vip.example.com", Some("not an IP address")),
            ("fd00::1", Some("not of an IP family")),
            ("192.0.2.1", Some("cannot be node_ip")),
            ("192.0.2.15", Some("is in 192.0.2.10-192.0.2.20")),
            ("10.96.0.7", Some("is in 10.96.0.0/16")),
        ] {
            let mut cluster = ClusterConfig {
                api_vip: api_vip.into(),
                node_ip: "192.0.2.1".into(),
                load_balancer_pools: vec!["192.0.2.10-192.0.2.20".into()],
                ..ClusterConfig::default()
            };

            match (cluster.validate(), error) {
                (Ok(()), None) => {}
                (Err(actual), Some(expected)) if actual.to_string().contains(expected) => {}
                (result, _) => panic!("{api_vip}: {result:?}"),
            }
        }
    }
}
