//! Chooses the node's IP addresses, and notices when the host has moved to others.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use daemon::config::value::IpAddresses;
use serde::{Deserialize, Serialize};

use crate::address::{self, join_addresses};
use crate::data_dir::join_config::JoinConfig;
use crate::data_dir::{DataDir, write_if_changed};
use crate::settings::ClusterSection;

/// The interval between checks of the host's addresses. A change must be seen by two checks in a
/// row, because a DHCP client or network manager may replace addresses in several steps.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeAddresses {
    /// At most one address per IP family, in the order of the Service CIDRs.
    pub addresses: IpAddresses,
    /// Whether they were configured or chosen by a route, not for lack of anything better.
    pub is_deliberate: bool,
}

impl NodeAddresses {
    /// Records addresses that a route chose, so that the node keeps them for as long as the host has
    /// them. Daemons that start at different times must agree, even if the routes have changed.
    pub(crate) fn record(&self, cluster: &ClusterSection, data_dir: &DataDir) {
        // A host must start on a full disk.
        let file = data_dir.addresses_file();
        if !cluster.node_ip.is_empty() {
            let _usually_missing = std::fs::remove_file(file);
        } else if self.is_deliberate {
            let _best_effort = write_if_changed(&file, &self.addresses.to_string());
        }
    }
}

/// Chooses a node's addresses from its configuration and the host's routes.
#[derive(Debug, Clone)]
pub struct AddressDetector {
    cluster: ClusterSection,
    /// The addresses that the node had when it last ran.
    recorded: IpAddresses,
    /// The `host:port` of the API servers on other hosts. Empty on a cluster's first host.
    servers: Vec<String>,
    is_in_image: bool,
}

impl AddressDetector {
    /// Creates a detector for the host that uses `data_dir`.
    #[must_use]
    pub fn new(cluster: &ClusterSection, data_dir: &DataDir) -> Self {
        let recorded = std::fs::read_to_string(data_dir.addresses_file()).ok();
        let joined = JoinConfig::read(data_dir).ok().flatten();
        let urls = joined.iter().flat_map(|joined| &joined.servers);

        Self {
            cluster: cluster.clone(),
            recorded: recorded.and_then(|text| text.parse().ok()).unwrap_or_default(),
            servers: urls.map(|url| url.trim_start_matches("https://").to_owned()).collect(),
            is_in_image: data_dir.is_in_image(),
        }
    }

    /// Returns the addresses to start with, which may be none.
    ///
    /// # Errors
    /// If a configured address is not assigned to this host.
    pub fn initial(&self) -> anyhow::Result<NodeAddresses> {
        // An image will boot on a host with other addresses than this one.
        if self.is_in_image {
            let mut given = [&self.cluster.node_ip, &self.recorded].into_iter();
            let addresses = given.find(|given| !given.is_empty()).cloned().unwrap_or_default();
            return Ok(NodeAddresses { is_deliberate: !addresses.is_empty(), addresses });
        }

        let assigned = address::interface_addresses();
        for address in self.cluster.node_ip.iter() {
            ensure!(
                assigned.contains(address) || address::is_local_address(*address),
                "the node IP {address} is not assigned to this host, which has {}. Pass one of them \
                 as --node-ip, or pass --unset cluster.node_ip to detect it. For a public address \
                 behind NAT, use --tls-san or --advertise-address",
                join_addresses(&assigned)
            );
        }

        Ok(self.detect())
    }

    fn detect(&self) -> NodeAddresses {
        let assigned = address::interface_addresses();
        let is_assigned = |address: &IpAddr| assigned.contains(address);

        // The candidates, best first.
        let mut deliberate = self.cluster.node_ip.to_vec();
        deliberate.extend(Some(self.cluster.api_listen.ip()).filter(is_assigned));
        deliberate.extend(self.cluster.advertise_address.filter(is_assigned));
        deliberate.extend(self.recorded.iter().filter(|ip| address::is_assigned(**ip)));
        deliberate.extend(self.servers.iter().find_map(address::source_address_for));
        deliberate.extend(address::default_route_addresses());

        // The holder of the virtual IP reaches that address from the address itself.
        deliberate.retain(|address| Some(*address) != self.cluster.api_vip);

        // Pod interfaces, and the proxy in IPVS mode, give the host addresses of the cluster.
        let cidrs = [&self.cluster.pod_cidr[..], &self.cluster.service_cidr[..]].concat();
        let others = assigned.iter().filter(|ip| !cidrs.iter().any(|cidr| cidr.contains(*ip)));

        let of_family = |cidr: &ipnet::IpNet| {
            let mut candidates = deliberate.iter().chain(others.clone());
            candidates.find(|address| address.is_ipv6() == cidr.addr().is_ipv6()).copied()
        };
        let addresses: IpAddresses =
            self.cluster.service_cidr.iter().filter_map(of_family).collect();

        let is_deliberate = addresses.first().is_some_and(|first| deliberate.contains(first));
        NodeAddresses { addresses, is_deliberate }
    }

    /// Returns once the node should move from its `current` addresses to others.
    pub async fn wait_for_change(&self, current: &NodeAddresses) {
        let family_count = self.cluster.service_cidr.len();
        let mut previous = None;

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;

            let assigned = address::interface_addresses();
            let is_lost = current.addresses.iter().any(|address| !assigned.contains(address));
            if !is_lost && current.is_deliberate && current.addresses.len() == family_count {
                previous = None;
                continue;
            }

            // Detection may resolve the name of an API server.
            let detector = self.clone();
            let Ok(detected) = tokio::task::spawn_blocking(move || detector.detect()).await else {
                continue;
            };

            let candidate = Some(detected).filter(|new| should_move(current, new, &assigned));
            if let Some(new) = candidate.as_ref().filter(|_| candidate == previous) {
                tracing::info!(
                    old = join_addresses(&current.addresses),
                    new = join_addresses(&new.addresses),
                    "node address changed"
                );
                return;
            }
            previous = candidate;
        }
    }
}

/// Decides whether a node should move to `new` addresses. `assigned` are all of the host's.
///
/// A node keeps a working address when only the default route changes, as it does with a VPN, and
/// waits while the host has no replacement for a lost one.
fn should_move(current: &NodeAddresses, new: &NodeAddresses, assigned: &[IpAddr]) -> bool {
    if new.addresses == current.addresses || new.addresses.len() < current.addresses.len() {
        return false;
    }

    let is_lost = current.addresses.iter().any(|address| !assigned.contains(address));
    let gains_family = new.addresses.len() > current.addresses.len();
    is_lost || (new.is_deliberate && (gains_family || !current.is_deliberate))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(addresses: &str) -> Vec<IpAddr> {
        addresses.split_whitespace().map(|text| text.parse().unwrap()).collect()
    }

    fn routed(addresses: &str) -> NodeAddresses {
        NodeAddresses { addresses: parse(addresses).into_iter().collect(), is_deliberate: true }
    }

    fn unrouted(addresses: &str) -> NodeAddresses {
        NodeAddresses { addresses: parse(addresses).into_iter().collect(), is_deliberate: false }
    }

    #[test]
    fn node_moves_only_if_its_address_is_lost_or_was_a_last_resort() {
        let cases = [
            ("new lease", routed("10.0.0.1"), routed("10.0.0.2"), "10.0.0.2", true),
            ("link down", routed("10.0.0.1"), unrouted(""), "", false),
            ("VPN up", routed("10.0.0.1"), routed("10.8.0.1"), "10.0.0.1 10.8.0.1", false),
            ("first link", unrouted(""), routed("10.0.0.1"), "10.0.0.1", true),
            ("bridge up", unrouted(""), unrouted("172.17.0.1"), "172.17.0.1", false),
            ("link back", unrouted("172.17.0.1"), routed("10.0.0.1"), "10.0.0.1 172.17.0.1", true),
            ("IPv6 up", routed("10.0.0.1"), routed("10.0.0.1 fd00::1"), "10.0.0.1 fd00::1", true),
            ("IPv6 down", routed("10.0.0.1 fd00::1"), routed("10.0.0.1"), "10.0.0.1", false),
        ];

        for (name, current, new, assigned, expected) in cases {
            assert_eq!(should_move(&current, &new, &parse(assigned)), expected, "{name}");
        }
    }
}
