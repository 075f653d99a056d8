//! Decides which LoadBalancer IPs this node is a candidate for, and how good a one it is.

use std::collections::{BTreeMap, BTreeSet};

use client::Cache;
use collect_btree::CollectBTree as _;
use daemon::Context;
use ingress_verdict::{Report, Verdict};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use super::l2::{Candidates, Penalty};
use crate::model::{Address, LoadBalancerIp, LocalNode};

/// The label that excludes a node from load balancing.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Rates this node for each IP.
pub(crate) struct Candidacy {
    /// The verdict of this host's Ingress controller.
    pub(crate) reports: watch::Receiver<Option<Report>>,
    /// Is taken when the first Gateway has an IP.
    idle_sender: Option<watch::Sender<Option<Report>>>,
    ctx: Context,
}

impl Candidacy {
    pub(crate) fn new(ctx: &Context) -> Self {
        let (sender, reports) = watch::channel(None);
        Self { reports, idle_sender: Some(sender), ctx: ctx.clone() }
    }

    /// Returns those of `ips` that this node may announce. Skips node addresses, and everything if
    /// the node is excluded.
    pub(crate) fn rate<A: Address>(
        &mut self,
        mut ips: BTreeMap<A, LoadBalancerIp>,
        cache: &Cache,
        local: LocalNode<'_>,
    ) -> Candidates<A> {
        let own = cache.get::<Node>("", local.node);
        let labels = own.as_ref().and_then(|node| node.metadata.labels.as_ref());
        if ips.is_empty() || labels.is_some_and(|labels| labels.contains_key(EXCLUDE_LABEL)) {
            return Candidates::new();
        }

        let node_ips = node_addresses::<A>(cache);
        ips.retain(|address, _| !node_ips.contains(address));
        if ips.values().any(|ip| ip.is_gateway)
            && let Some(sender) = self.idle_sender.take()
        {
            self.ctx.tasks.spawn_loop("Ingress verdict", ingress_verdict::follow(sender));
        }

        let controller = self.reports.borrow().as_ref().map(|report| report.verdict);
        let is_isolated = 2 * local.unreachable.len() >= cache.keys("Node").len();
        ips.into_iter()
            .map(|(address, ip)| (address, verdict(ip, is_isolated, controller) as Penalty))
            .collect_map()
    }
}

/// Only the Services of an IP count, so one without pods affects no other.
fn verdict(ip: LoadBalancerIp, is_isolated: bool, controller: Option<Verdict>) -> Verdict {
    if ip.is_gateway {
        return controller.unwrap_or(Verdict::Unresponsive);
    }

    match (ip.has_reachable_endpoint, is_isolated) {
        (true, false) => Verdict::Serving,
        (true, true) => Verdict::Isolated,
        (false, false) => Verdict::MissingBackends,
        (false, true) => Verdict::CutOff,
    }
}

/// Returns the addresses of all nodes.
pub(crate) fn node_addresses<A: Address>(cache: &Cache) -> BTreeSet<A> {
    let nodes = cache.list::<Node>();
    let statuses = nodes.iter().flat_map(|node| &node.status);
    let addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|address| address.address.parse().ok()).collect_set()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_reaches_an_endpoint_wins_and_then_one_that_reaches_most_nodes() {
        let ip =
            |has_reachable_endpoint| LoadBalancerIp { has_reachable_endpoint, is_gateway: false };
        let best_first = [(true, false), (true, true), (false, false), (false, true)]
            .map(|(has_endpoint, is_isolated)| verdict(ip(has_endpoint), is_isolated, None));
        assert!(best_first.is_sorted_by(|better, worse| better < worse));
    }

    #[test]
    fn ip_of_a_gateway_follows_the_ingress_controller() {
        let ip = LoadBalancerIp { has_reachable_endpoint: true, is_gateway: true };
        assert_eq!(verdict(ip, false, Some(Verdict::CutOff)), Verdict::CutOff);
        assert_eq!(verdict(ip, false, None), Verdict::Unresponsive);
    }
}
