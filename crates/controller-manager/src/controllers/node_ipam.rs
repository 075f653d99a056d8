//! Ranges of pod addresses: each node gets a part of the cluster's, of each family.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

/// How long a node without a range waits until it is looked whether one has become free.
const FULL_WAIT: Duration = Duration::from_secs(60);

/// The cluster's pod range of one family and the size of a node's part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodRange {
    base: IpAddr,
    prefix: u8,
    node_prefix: u8,
}

static RANGES: OnceLock<Vec<PodRange>> = OnceLock::new();

/// Reads `10.244.0.0/16`, `fd00:244::/56`, or one of each family with a comma between; the first is that of pods' first
/// addresses.
///
/// # Errors
/// Says what the text should be.
pub fn parse(cidrs: &str) -> anyhow::Result<Vec<PodRange>> {
    let ranges: Vec<PodRange> = cidrs.split(',').map(PodRange::parse).collect::<Result<_, _>>()?;
    let alike = matches!(ranges[..], [a, b] if a.base.is_ipv4() == b.base.is_ipv4());
    anyhow::ensure!(ranges.len() <= 2 && !alike, "{cidrs:?}: at most one range of each family");
    Ok(ranges)
}

/// Makes these the ranges that [`NodeRanges`] deals out.
pub fn publish(ranges: Vec<PodRange>) {
    // A second call in one process is the restart of a daemon inside `up`, with the same ranges.
    let _ = RANGES.set(ranges);
}

/// Returns the cluster's pod CIDRs, one per IP family.
pub(crate) fn cluster_cidrs() -> Vec<String> {
    let ranges = RANGES.get().into_iter().flatten();
    ranges.map(|range| format!("{}/{}", range.base, range.prefix)).collect()
}

impl PodRange {
    /// Each node gets a /24 of IPv4 or a /64 of IPv6, or a sixteenth of a smaller range.
    fn parse(cidr: &str) -> anyhow::Result<Self> {
        let bad = || anyhow::anyhow!("{cidr:?} is no range like 10.244.0.0/16 or fd00:244::/56");
        let (base, prefix) = cidr.trim().split_once('/').ok_or_else(bad)?;
        let base: IpAddr = base.parse().map_err(|_| bad())?;
        let prefix: u8 = prefix.parse().map_err(|_| bad())?;
        let usual = if base.is_ipv4() { 24 } else { 64 };
        let least = usual - 16; // upstream makes no more parts of a range
        let fits = (least..=usual).contains(&prefix);
        anyhow::ensure!(fits, "{cidr:?}: the prefix must be /{least} to /{usual}");
        Ok(Self { base, prefix, node_prefix: usual.max(prefix + 4) })
    }

    fn count(self) -> usize {
        1 << (self.node_prefix - self.prefix)
    }

    fn parts(self) -> impl Iterator<Item = String> {
        let part = move |part: u32| match self.base {
            IpAddr::V4(base) => {
                let base = u32::from(base) & (u32::MAX << (32 - self.prefix));
                IpAddr::from(Ipv4Addr::from(base + (part << (32 - self.node_prefix))))
            }
            IpAddr::V6(base) => {
                let base = u128::from(base) & (u128::MAX << (128 - self.prefix));
                Ipv6Addr::from(base + (u128::from(part) << (128 - self.node_prefix))).into()
            }
        };
        (0..self.count() as u32).map(move |n| format!("{}/{}", part(n), self.node_prefix))
    }
}

/// How many nodes get their ranges by one decision.
const DEALT_MAX: usize = 2048;

/// Index function: the ranges of a node's pods, or empty while it has none.
pub fn range_of(node: &Node) -> Vec<String> {
    let ranges = node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone());
    ranges.filter(|ranges| !ranges.is_empty()).unwrap_or_else(|| vec![String::new()])
}

/// Nodes without ranges, and those that others have.
#[derive(Debug)]
pub struct SeenRanges {
    ranges: &'static [PodRange],
    waiting: Vec<Arc<Node>>,
    taken: BTreeSet<String>,
    /// Others have them all.
    full: bool,
}

/// Deals out pod ranges, to all nodes that wait at once.
#[derive(Debug)]
pub struct NodeRanges;

impl Controller for NodeRanges {
    const NAME: &'static str = "node-ipam";
    type Seen = SeenRanges;
    const WAKES: &'static [Wake] = &[Wake::own("Node")];
    // No range is dealt out twice.
    const KEYS_MAX: usize = 1;

    fn observe(cache: &Cache, key: &Key) -> Option<SeenRanges> {
        let node = cache.at::<Node>(key)?;
        let ranges = RANGES.get()?.as_slice();
        if range_of(&node) != [""] {
            return None;
        }
        let dealt = cache.count::<Node>().saturating_sub(cache.count_at::<Node>("range", ""));
        if ranges.iter().any(|range| dealt >= range.count()) {
            // Thousands may wait: none of them looks at the others.
            let taken = BTreeSet::new();
            return Some(SeenRanges { ranges, waiting: vec![node], taken, full: true });
        }
        let mut waiting = cache.find::<Node>("range", "");
        waiting.truncate(DEALT_MAX);
        if !waiting.iter().any(|other| other.metadata.name == node.metadata.name) {
            waiting.push(node);
        }
        let taken = cache.values::<Node>("range").into_iter().collect();
        Some(SeenRanges { ranges, waiting, taken, full: false })
    }

    fn reconcile(seen: &SeenRanges, _: Timestamp) -> Plan {
        let free = |range: &PodRange| range.parts().filter(|part| !seen.taken.contains(part));
        let mut free: Vec<_> = seen.ranges.iter().map(free).collect();
        let mut plan = Plan::new();
        for node in &seen.waiting {
            let next = free.iter_mut().map(|free| free.next().filter(|_| !seen.full));
            let parts: Option<Vec<String>> = next.collect();
            let Some(parts) = parts else {
                let message = "No pod range is left for this node";
                return plan
                    .push(Action::event(&**node, "Warning", "CIDRNotAvailable", message))
                    .requeue_after(FULL_WAIT);
            };
            let change = json!({"spec": {"podCIDR": parts[0], "podCIDRs": parts}});
            plan = plan.push(Action::merge_if_unchanged(&**node, change));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(ranges: &str, nodes: usize, taken: &str) -> Vec<String> {
        let mut node = Node::default();
        node.metadata.name = Some("n".into());
        let ranges = parse(ranges).unwrap().leak();
        let waiting = std::iter::repeat_n(Arc::new(node), nodes).collect();
        let (taken, full) = (BTreeSet::from([taken.to_owned()]), taken.is_empty());
        let seen = SeenRanges { ranges, waiting, taken, full };
        let plan = NodeRanges::reconcile(&seen, Timestamp::UNIX_EPOCH);
        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn all_that_wait_get_ranges_until_none_is_left() {
        for ranges in ["10.244.0.0/22", "10.244.0.0/22,fd00:244::/48", "10.0.0.0/8,fd00::/64"] {
            let taken = if ranges.starts_with("10.244") { "10.244.0.0/26" } else { "fd00::/68" };
            let lines = plan(ranges, 17, taken);
            assert_eq!(lines.iter().filter(|l| l.starts_with("patch")).count(), 15, "{ranges}");
            assert_eq!(lines[15..], ["event n CIDRNotAvailable"]);
        }
        assert_eq!(plan("10.244.0.0/16", 1, ""), ["event n CIDRNotAvailable"]);
    }

    #[test]
    fn ranges_are_dealt_out_in_order() {
        for (range, wanted) in [
            ("10.244.0.0/16", ["10.244.0.0/24", "10.244.1.0/24"]),
            ("10.244.7.7/24", ["10.244.7.0/28", "10.244.7.16/28"]),
            ("fd00:244::/48", ["fd00:244::/64", "fd00:244:0:1::/64"]),
            ("fd00:244::9/62", ["fd00:244::/66", "fd00:244:0:0:4000::/66"]),
        ] {
            let parts: Vec<String> = parse(range).unwrap()[0].parts().take(2).collect();
            assert_eq!(parts, wanted);
        }
    }

    #[test]
    fn a_cluster_has_one_range_of_each_family() {
        let families = |text: &str| -> Vec<bool> {
            parse(text).unwrap().iter().map(|range| range.base.is_ipv6()).collect()
        };
        assert_eq!(families("fd00:244::/56, 10.244.0.0/16"), [true, false]);
        for (text, wanted) in [
            ("10.244.0.0/30", "/8 to /24"),
            ("fd00::/40", "/48 to /64"),
            ("10.244.0.0/16,10.245.0.0/16", "one range of each family"),
            ("10.244.0.0/16,", "no range like"),
            ("fd00::/48,10.0.0.0/8,fd01::/48", "one range of each family"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(wanted), "{text}");
        }
    }
}
