//! The node IPAM controller: allocates each node a pod CIDR per IP family from the cluster CIDRs.
//!
//! Upstream: `pkg/controller/nodeipam`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

/// Retry interval for a node that got no CIDR because none was free.
const EXHAUSTED_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The cluster CIDR of one IP family and the prefix length of node CIDRs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterCidr {
    cidr: IpNet,
    node_prefix: u8,
}

/// The CIDRs that `NodeIpamController` allocates from, one per IP family.
#[derive(Debug, Clone, Default)]
pub struct ClusterCidrs(pub Vec<ClusterCidr>);

impl ClusterCidrs {
    /// Accepts one CIDR, or one per IP family. The first is the primary family.
    ///
    /// # Errors
    ///
    /// Fails if there is no CIDR, a prefix length is unsupported, or a family is repeated.
    pub fn new(cidrs: &[IpNet]) -> anyhow::Result<Self> {
        let is_dual_stack = matches!(cidrs, [a, b] if a.addr().is_ipv4() != b.addr().is_ipv4());
        anyhow::ensure!(
            cidrs.len() == 1 || is_dual_stack,
            "expected one CIDR per IP family, such as 10.244.0.0/16 or 10.244.0.0/16,fd00:244::/56"
        );

        cidrs.iter().copied().map(ClusterCidr::new).collect::<Result<_, _>>().map(Self)
    }

    /// Returns each CIDR in the form `10.244.0.0/16`.
    pub(crate) fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(|cluster| cluster.cidr.to_string()).collect()
    }
}

impl ClusterCidr {
    /// Nodes get a /24 (IPv4) or /64 (IPv6), or one sixteenth of a smaller CIDR.
    fn new(cidr: IpNet) -> anyhow::Result<Self> {
        let prefix = cidr.prefix_len();
        let default_prefix = if cidr.addr().is_ipv4() { 24 } else { 64 };
        let min_prefix = default_prefix - 16; // Upstream also allows at most 2^16 node CIDRs.
        let fits = (min_prefix..=default_prefix).contains(&prefix);

        anyhow::ensure!(fits, "{cidr}: the prefix must be /{min_prefix} to /{default_prefix}");
        Ok(Self { cidr, node_prefix: u8::max(default_prefix, prefix + 4) })
    }

    fn node_cidr_count(self) -> usize {
        1 << (self.node_prefix - self.cidr.prefix_len())
    }

    fn node_cidrs(self) -> impl Iterator<Item = String> {
        let subnets = self.cidr.subnets(self.node_prefix).into_iter().flatten();
        subnets.map(|subnet| subnet.to_string())
    }
}

/// Maximum number of nodes that are allocated CIDRs in one reconcile.
const MAX_ALLOCATIONS_PER_SYNC: usize = 2048;

/// Indexes nodes by pod CIDR, or under the empty string if they have none.
pub fn index_by_pod_cidr(node: &Node) -> Vec<String> {
    let pod_cidrs = node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone());
    pod_cidrs.filter(|pod_cidrs| !pod_cidrs.is_empty()).unwrap_or_else(|| vec![String::new()])
}

/// The nodes that need CIDRs, and the CIDRs in use.
#[derive(Debug)]
pub struct NodeIpamState {
    cluster: Arc<ClusterCidrs>,
    waiting: Vec<Arc<Node>>,
    in_use: BTreeSet<String>,
    /// All node CIDRs are allocated.
    exhausted: bool,
}

/// Allocates pod CIDRs to all waiting nodes in one batch.
#[derive(Debug)]
pub struct NodeIpamController;

impl Controller for NodeIpamController {
    const NAME: &'static str = "node-ipam";
    type State = NodeIpamState;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("Node")];

    // Reconcile serially, so that no CIDR is allocated twice.
    const MAX_CONCURRENT_RECONCILES: usize = 1;

    fn observe(cache: &Cache, key: &Key) -> Option<NodeIpamState> {
        let node = cache.get_by_key::<Node>(key)?;
        let cluster = cache.extension::<ClusterCidrs>()?;
        if index_by_pod_cidr(&node) != [""] {
            return None;
        }

        let allocated =
            cache.count::<Node>().saturating_sub(cache.count_by_index::<Node>("pod-cidr", ""));
        if cluster.0.iter().any(|cluster_cidr| allocated >= cluster_cidr.node_cidr_count()) {
            // Thousands of nodes may be waiting, so avoid listing them for each one.
            let in_use = BTreeSet::new();
            return Some(NodeIpamState { cluster, waiting: vec![node], in_use, exhausted: true });
        }

        let mut waiting = cache.by_index::<Node>("pod-cidr", "");
        waiting.truncate(MAX_ALLOCATIONS_PER_SYNC);

        if !waiting.iter().any(|other| other.metadata.name == node.metadata.name) {
            waiting.push(node);
        }

        let in_use = cache.index_values::<Node>("pod-cidr").into_iter().collect_set();
        Some(NodeIpamState { cluster, waiting, in_use, exhausted: false })
    }

    fn reconcile(state: &NodeIpamState, _: Timestamp) -> Plan {
        let free = |cluster_cidr: &ClusterCidr| {
            cluster_cidr.node_cidrs().filter(|subnet| !state.in_use.contains(subnet))
        };
        let mut free: Vec<_> = state.cluster.0.iter().map(free).collect();
        let mut plan = Plan::new();

        for node in &state.waiting {
            let next = free.iter_mut().map(|free| free.next().filter(|_| !state.exhausted));
            let cidrs: Option<Vec<String>> = next.collect();
            let Some(cidrs) = cidrs else {
                let message = "No pod CIDR is available for this node";
                return plan
                    .push(Action::event(&**node, EventType::Warning, "CIDRNotAvailable", message))
                    .requeue_after(EXHAUSTED_RETRY_INTERVAL);
            };

            let patch = json!({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}});
            plan = plan.push(Action::merge_if_unchanged(&**node, patch));
        }

        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> anyhow::Result<Vec<ClusterCidr>> {
        Ok(ClusterCidrs::new(&text.parse::<daemon::config::value::Cidrs>()?)?.0)
    }

    fn plan(cluster: &str, nodes: usize, in_use: &str) -> Vec<String> {
        let mut node = Node::default();
        node.metadata.name = Some("n".into());

        let cluster = Arc::new(ClusterCidrs(parse(cluster).unwrap()));
        let waiting = std::iter::repeat_n(Arc::new(node), nodes).collect();
        let exhausted = in_use.is_empty();
        let in_use = BTreeSet::from([in_use.to_owned()]);
        let state = NodeIpamState { cluster, waiting, in_use, exhausted };
        let plan = NodeIpamController::reconcile(&state, Timestamp::UNIX_EPOCH);

        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn nodes_get_cidrs_until_exhaustion() {
        for cluster in ["10.244.0.0/22", "10.244.0.0/22,fd00:244::/48", "10.0.0.0/8,fd00::/64"] {
            let in_use = if cluster.starts_with("10.244") { "10.244.0.0/26" } else { "fd00::/68" };
            let lines = plan(cluster, 17, in_use);
            assert_eq!(lines.iter().filter(|l| l.starts_with("patch")).count(), 15, "{cluster}");
            assert_eq!(lines[15..], ["event n CIDRNotAvailable"]);
        }

        assert_eq!(plan("10.244.0.0/16", 1, ""), ["event n CIDRNotAvailable"]);
    }

    #[test]
    fn node_cidrs_are_allocated_in_order() {
        for (cluster_cidr, wanted) in [
            ("10.244.0.0/16", ["10.244.0.0/24", "10.244.1.0/24"]),
            ("10.244.7.7/24", ["10.244.7.0/28", "10.244.7.16/28"]),
            ("fd00:244::/48", ["fd00:244::/64", "fd00:244:0:1::/64"]),
            ("fd00:244::9/62", ["fd00:244::/66", "fd00:244:0:0:4000::/66"]),
        ] {
            let cidrs: Vec<String> = parse(cluster_cidr).unwrap()[0].node_cidrs().take(2).collect();
            assert_eq!(cidrs, wanted);
        }
    }

    #[test]
    fn cluster_cidrs_allow_one_per_family() {
        let families = |text: &str| -> Vec<bool> {
            parse(text)
                .unwrap()
                .iter()
                .map(|cluster_cidr| cluster_cidr.cidr.addr().is_ipv6())
                .collect()
        };
        assert_eq!(families("fd00:244::/56, 10.244.0.0/16"), [true, false]);

        for (text, wanted) in [
            ("10.244.0.0/30", "/8 to /24"),
            ("fd00::/40", "/48 to /64"),
            ("10.244.0.0/16,10.245.0.0/16", "one CIDR per IP family"),
            ("", "one CIDR per IP family"),
            ("fd00::/48,10.0.0.0/8,fd01::/48", "one CIDR per IP family"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(wanted), "{text}");
        }
    }
}
