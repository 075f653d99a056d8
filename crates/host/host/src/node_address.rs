//! Chooses the node's IP addresses, and notices when the host has moved to others.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::address::{self, join_addresses};
use crate::settings::ClusterConfig;

/// The interval between checks of the host's addresses. A change must be seen by two checks in a
/// row, because a DHCP client or network manager may replace addresses in several steps.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeAddresses {
    /// At most one address per IP family, in the order of the Service CIDRs.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether they were configured or chosen by a route, not for lack of anything better.
    is_deliberate: bool,
}

/// Chooses a node's addresses from its configuration and the host's routes.
#[derive(Debug, Clone)]
pub(crate) struct AddressDetector {
    cluster: ClusterConfig,
    /// The `host:port` of the API servers on other hosts. Empty on a cluster's first host.
    servers: Vec<String>,
}

impl AddressDetector {
    /// Creates a detector for a host that has joined the API servers at `server_urls`, if any.
    pub(crate) fn new(cluster: &ClusterConfig, server_urls: &[String]) -> Self {
        let authority = |url: &String| url.trim_start_matches("https://").to_owned();
        Self { cluster: cluster.clone(), servers: server_urls.iter().map(authority).collect() }
    }

    /// Returns the addresses to start with, which may be none.
    ///
    /// # Errors
    /// If a configured address is not assigned to this host.
    pub(crate) fn initial(&self) -> anyhow::Result<NodeAddresses> {
        let assigned = address::interface_addresses();
        for address in self.cluster.node_ips() {
            ensure!(
                assigned.contains(&address) || address::is_local_address(address),
                "the node IP {address} is not assigned to this host, which has {}. Pass one of them \
                 as --node-ip, or pass --unset cluster.node_ip to detect it. For a public address \
                 behind NAT, use --tls-san or --advertise-address",
                join_addresses(&assigned)
            );
        }

        Ok(self.detect())
    }

    /// Like [`Self::initial`], but fails if the host has no address.
    pub(crate) fn initial_for_worker(&self) -> anyhow::Result<NodeAddresses> {
        let detected = Some(self.initial()?).filter(|detected| !detected.addresses.is_empty());
        detected.with_context(|| format!("this host has no route to {}", self.servers.join(", ")))
    }

    fn detect(&self) -> NodeAddresses {
        let assigned = address::interface_addresses();
        let is_assigned = |address: &IpAddr| assigned.contains(address);

        // The candidates, best first.
        let mut deliberate = self.cluster.node_ips();
        deliberate.extend(Some(self.cluster.api_listen.ip()).filter(is_assigned));
        deliberate.extend(self.cluster.advertise_ip().filter(is_assigned));
        deliberate.extend(self.servers.iter().find_map(address::source_address_for));
        deliberate.extend(address::default_route_addresses());

        // The holder of the virtual IP reaches that address from the address itself.
        deliberate.retain(|address| Some(*address) != self.cluster.api_vip());

        // Pod interfaces, and the proxy in IPVS mode, give the host addresses of the cluster.
        let cidrs = self.cluster.pod_cidr.split(',').chain(self.cluster.service_cidr.split(','));
        let cidrs: Vec<_> = cidrs.flat_map(proxy::linux::routes::parse_cidr).collect();
        let others = assigned.iter().filter(|ip| !cidrs.iter().any(|cidr| cidr.contains(*ip)));

        let of_family = |cidr: &str| {
            let mut candidates = deliberate.iter().chain(others.clone());
            candidates.find(|address| address.is_ipv6() == cidr.contains(':')).copied()
        };
        let addresses: Vec<_> =
            self.cluster.service_cidr.split(',').filter_map(of_family).collect();

        let is_deliberate = addresses.first().is_some_and(|first| deliberate.contains(first));
        NodeAddresses { addresses, is_deliberate }
    }

    /// Returns once the node should move from its `current` addresses to others.
    pub(crate) async fn wait_for_change(&self, current: &NodeAddresses) {
        let family_count = self.cluster.service_cidr.split(',').count();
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
        NodeAddresses { addresses: parse(addresses), is_deliberate: true }
    }

    fn unrouted(addresses: &str) -> NodeAddresses {
        NodeAddresses { addresses: parse(addresses), is_deliberate: false }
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
