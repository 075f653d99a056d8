//! What a host is at the moment: its role, name and addresses. Together with its settings, these
//! facts decide the configuration of each of its daemons.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::ensure;
use daemon::config::value::{IpAddresses, optional};
use serde::{Deserialize, Serialize};

use crate::address;
use crate::data_dir::join_config::JoinConfig;
use crate::data_dir::{DataDir, write_if_changed};
use crate::node_address::{AddressDetector, NodeAddresses};
use crate::settings::{ClusterSection, Settings};

/// What a host does in its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// It has the CA's key, and runs an API server.
    #[default]
    ControlPlane,
    /// It runs only a node.
    Worker,
}

/// The observed state of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostFacts {
    /// What the host does in its cluster.
    pub role: Role,
    /// Whether it runs a node.
    pub has_node: bool,
    /// The name of that node, which is also in the API server's certificate.
    pub node_name: String,
    /// The addresses that the host has. There may be none.
    pub detected: NodeAddresses,
    /// The addresses that the daemons use. A node on a host that has none gets the first address of
    /// each pod CIDR, on `lo`. Pods reach it as their gateway.
    pub addresses: IpAddresses,
    /// The address at which other control-plane hosts reach this one. `None` if they cannot.
    #[serde(with = "optional")]
    pub member_address: Option<IpAddr>,
    /// The store's members as `NAME=URL,…` when this host joined them. `None` on a cluster's first
    /// host, and once a reset or restore has made this host the only member.
    #[serde(with = "optional")]
    pub initial_cluster: Option<String>,
}

impl HostFacts {
    /// Observes the host. Writes nothing.
    ///
    /// # Errors
    /// If a configured address is not assigned to this host, or a worker has no address.
    pub fn observe(settings: &Settings) -> anyhow::Result<Self> {
        let Settings { cluster, data_dir, .. } = settings;
        let joined = JoinConfig::read(data_dir)?;
        let is_worker = joined.as_ref().is_some_and(JoinConfig::is_worker);

        let detected = AddressDetector::new(cluster, data_dir).initial()?;
        ensure!(
            !is_worker || !detected.addresses.is_empty() || data_dir.is_in_image(),
            "this host has no route to {}",
            joined.map(|joined| joined.servers.join(", ")).unwrap_or_default()
        );

        let role = if is_worker { Role::Worker } else { Role::ControlPlane };
        let initial_cluster = joined.and_then(|joined| joined.initial_cluster);
        Ok(Self {
            initial_cluster: initial_cluster.filter(|members| !members.is_empty()),
            ..Self::new(cluster, role, detected)
        })
    }

    /// Returns the facts of a host with this `role` and these addresses, which has joined no store.
    #[must_use]
    pub fn new(cluster: &ClusterSection, role: Role, detected: NodeAddresses) -> Self {
        let has_node = role == Role::Worker || cluster.has_node();
        let is_joinable = role == Role::ControlPlane && !cluster.api_listen.ip().is_loopback();

        let mut addresses = detected.addresses.clone();
        if addresses.is_empty() && has_node {
            addresses = cluster.pod_cidr.iter().map(|cidr| address::nth(*cidr, 1)).collect();
        }

        Self {
            role,
            has_node,
            node_name: cluster.node_name.clone().unwrap_or_else(address::default_node_name),
            member_address: detected.addresses.first().copied().filter(|_| is_joinable),
            detected,
            addresses,
            initial_cluster: None,
        }
    }

    /// Records the node's name and addresses, so that the next start keeps them.
    ///
    /// # Errors
    /// If the name cannot be written.
    pub fn record(&self, settings: &Settings) -> anyhow::Result<()> {
        if self.has_node && self.role == Role::ControlPlane {
            write_if_changed(&settings.data_dir.node_name_file(), &self.node_name)?;
        }

        self.detected.record(&settings.cluster, &settings.data_dir);
        Ok(())
    }

    /// Returns the address on which a daemon listens for all of the host's addresses.
    #[must_use]
    pub fn wildcard(&self, port: u16) -> SocketAddr {
        // The IPv6 wildcard accepts both families.
        match self.addresses.iter().any(IpAddr::is_ipv6) {
            true => (Ipv6Addr::UNSPECIFIED, port).into(),
            false => (Ipv4Addr::UNSPECIFIED, port).into(),
        }
    }

    /// Returns the address at which other hosts reach this host's API server.
    #[must_use]
    pub fn external_api_address(&self, cluster: &ClusterSection) -> SocketAddr {
        let address = cluster.advertise_address.or(self.addresses.first().copied());
        SocketAddr::new(address.unwrap_or(cluster.api_listen.ip()), cluster.api_listen.port())
    }
}

/// Returns whether the host that uses `data_dir` has joined its cluster as a worker.
///
/// # Errors
/// If `member.json` is damaged.
pub fn is_worker(data_dir: &DataDir) -> anyhow::Result<bool> {
    Ok(JoinConfig::read(data_dir)?.is_some_and(|joined| joined.is_worker()))
}
