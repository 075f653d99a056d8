//! The addresses at which clients reach the hosts' HTTP and HTTPS ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use collect_btree::CollectBTree as _;

use super::nodes::{NodeInfo, Nodes};
use crate::config::RoutingSettings;

#[derive(Debug, Default)]
pub(crate) struct HostAddresses {
    /// Those that move between hosts.
    pub(crate) floating: BTreeSet<IpAddr>,
    /// Those of the hosts whose controller works.
    pub(crate) working: BTreeSet<IpAddr>,
    /// Includes those of failed hosts, so that a failure does not change where a Gateway is served.
    pub(crate) all: BTreeSet<IpAddr>,
}

/// What the hosts' agents report, by host name.
#[derive(Clone, Copy)]
pub(crate) struct HostReports<'a> {
    pub(crate) failing_controller: &'a BTreeSet<String>,
    pub(crate) failing_api_server: &'a BTreeSet<String>,
}

impl HostAddresses {
    pub(crate) fn new(
        settings: &RoutingSettings,
        pool_addresses: &BTreeSet<IpAddr>,
        nodes: &Nodes,
        reports: HostReports<'_>,
    ) -> Self {
        if !settings.addresses.is_empty() {
            let all = settings.addresses.iter().copied().collect_set();
            return Self { floating: BTreeSet::new(), working: all.clone(), all };
        }

        let mut floating = pool_addresses.clone();
        if floating.is_empty() {
            floating.extend(settings.virtual_ip);
        }

        // An empty status would make external-dns delete the sites' records.
        let mut working = working_addresses(nodes, reports);
        if working.is_empty() {
            working.clone_from(&nodes.api_servers);
        }

        let ingress_nodes = nodes.by_name.values().filter(|node| node.is_ingress);
        let mut all = &nodes.api_servers | pool_addresses;
        all.extend(ingress_nodes.flat_map(|node| &node.internal_ips).chain(&settings.virtual_ip));
        Self { floating, working, all }
    }

    /// Returns the addresses for a status. The floating ones come first, as many tools read only one.
    pub(crate) fn published(&self) -> Vec<IpAddr> {
        self.floating.iter().chain(self.working.difference(&self.floating)).copied().collect()
    }
}

/// A control-plane host is known by the address that its API server advertises. If no node has that
/// address, it is a public one in front of a NAT, or that of a host without a node and a controller.
fn working_addresses(nodes: &Nodes, reports: HostReports<'_>) -> BTreeSet<IpAddr> {
    let advertised_by =
        |node: &NodeInfo| &node.addresses.iter().copied().collect_set() & &nodes.api_servers;
    let of_nodes = nodes.by_name.values().filter(|node| node.is_ingress).flat_map(advertised_by);
    let of_no_node = &nodes.api_servers - &of_nodes.collect_set();

    let mut working = BTreeSet::new();
    for (name, node) in &nodes.by_name {
        if !node.is_ingress || !node.is_ready || reports.failing_controller.contains(name) {
            continue;
        }

        let advertised = advertised_by(node);
        if node.is_selected_worker {
            working.extend(node.internal_ips.iter().chain(&advertised));
        } else if !advertised.is_empty() {
            working.extend(advertised);
        } else if !of_no_node.is_empty() {
            working.extend(&of_no_node);
        } else if reports.failing_api_server.contains(name) {
            // A host whose API server has left without such a report is down as a whole.
            working.extend(node.internal_ips.first());
        }
    }
    working
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    /// Returns the control-plane nodes `n1` and `n2`.
    fn nodes(api_servers: &[u8]) -> Nodes {
        let node = |number| NodeInfo {
            internal_ips: vec![ip(number)],
            is_ready: true,
            is_ingress: true,
            is_selected_worker: false,
            addresses: vec![ip(number)],
            pod_cidrs: Vec::new(),
        };
        Nodes {
            by_name: [1, 2].map(|number| (format!("n{number}"), node(number))).into(),
            local_name: "n1".to_owned(),
            api_servers: api_servers.iter().copied().map(ip).collect(),
        }
    }

    #[test]
    fn status_lists_the_floating_address_and_then_the_working_controllers() {
        let names = |text: &str| BTreeSet::from_iter(text.split_whitespace().map(String::from));
        let settings = RoutingSettings { virtual_ip: Some(ip(100)), ..RoutingSettings::default() };

        for (case, pool, api_servers, controller, api_server, expected) in [
            ("all is well", None, vec![1, 2], "", "", vec![100, 1, 2]),
            ("a pool", Some(200), vec![1, 2], "", "", vec![200, 1, 2]),
            ("a frozen controller", None, vec![1, 2], "n2", "", vec![100, 1]),
            ("a dead host", None, vec![1], "", "", vec![100, 1]),
            ("a stopped API server", None, vec![1], "", "n2", vec![100, 1, 2]),
            ("a host without a node", None, vec![1, 2, 3], "", "", vec![100, 1, 2]),
            ("NAT", None, vec![51, 52], "", "", vec![100, 51, 52]),
            ("no controller works", None, vec![1, 2], "n1 n2", "", vec![100, 1, 2]),
        ] {
            let reports = HostReports {
                failing_controller: &names(controller),
                failing_api_server: &names(api_server),
            };
            let pool = BTreeSet::from_iter(pool.map(ip));
            let addresses = HostAddresses::new(&settings, &pool, &nodes(&api_servers), reports);

            assert_eq!(
                addresses.published(),
                Vec::from_iter(expected.into_iter().map(ip)),
                "{case}"
            );
            assert!(addresses.all.contains(&ip(2)), "{case}");
        }
    }
}
