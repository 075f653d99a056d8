//! A failure detector that finds unreachable nodes long before the control plane removes their
//! endpoints.
//!
//! It uses ICMP echo, which the kernel answers. A node whose daemons are down, or that has lost the
//! API server, therefore still counts as serving. A single-node cluster sends no pings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use client::Cache;
use daemon::Context;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use crate::Config;
use crate::linux::ping::Ping;
use crate::predicates::{notify_on_change, same_node};

/// Duration of a probe round, which is also the reply timeout.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// Consecutive missed pings after which a node is unreachable.
const MISSES_MAX: u8 = 4;

/// Rounds (90 seconds) within which a live control plane would have marked the node NotReady. If
/// its endpoints remain, only ICMP is blocked.
const UNREACHABLE_ROUNDS_MAX: u8 = 225;

/// Nodes probed per round. Larger clusters cost the same but detect failures more slowly.
const ROUND_NODES_MAX: usize = 32;

/// Starts the detector and returns a receiver for the names of unreachable nodes.
pub(crate) fn start(cache: &Cache, config: &Config, ctx: &Context) -> watch::Receiver<Vec<String>> {
    let (sender, receiver) = watch::channel(Vec::new());
    if config.ping_nodes {
        ctx.tasks.spawn_loop(
            "node failure detector",
            run(cache.clone(), config.node_name.clone(), sender),
        );
    }

    receiver
}

/// Pings the other nodes in rounds and publishes the names of the unreachable ones.
async fn run(cache: Cache, local_name: String, sender: watch::Sender<Vec<String>>) {
    let (wake, mut node_changes) = watch::channel(());
    notify_on_change::<Node>(&cache, &wake, same_node);

    let mut nodes = other_nodes(&cache, &local_name);
    let mut misses = MissCounter::default();
    let mut last_revision = 0;

    loop {
        let nodes_changed = node_changes.borrow_and_update().has_changed();
        if nodes_changed {
            nodes = other_nodes(&cache, &local_name);
            misses.counts.retain(|address, _| nodes.contains_key(address));
        }

        let unreachable: Vec<String> =
            misses.unreachable().filter_map(|a| nodes.get(a).cloned()).collect();
        if *sender.borrow() != unreachable {
            tracing::info!(?unreachable, "the set of unreachable nodes changed");
            sender.send_replace(unreachable);
        }

        if nodes.is_empty() && node_changes.changed().await.is_ok() {
            node_changes.mark_changed();
            continue;
        }

        // A changed revision shows that the control plane is alive. Bookmarks advance it every
        // minute.
        let revision = cache.revision::<Node>();
        misses.age(std::mem::replace(&mut last_revision, revision) != revision);

        let ping = |target| Ping { target, source: None, interface: None }.send(0);
        let probes: Vec<_> =
            misses.due(&nodes).into_iter().map(|node| (node, ping(node))).collect();
        tokio::time::sleep(PROBE_INTERVAL).await;

        for (node, sent) in probes {
            match sent {
                Ok(sent) => misses.record(node, sent.has_reply()),
                // A local failure says nothing about the node.
                Err(error) => tracing::debug!(%error, %node, "failed to ping node"),
            }
        }
    }
}

/// Returns the names of the other nodes, keyed by their first `InternalIP`.
fn other_nodes(cache: &Cache, local_name: &str) -> BTreeMap<IpAddr, String> {
    let address_and_name = |node: &Node| {
        let name = node.metadata.name.clone().filter(|name| name != local_name)?;
        let addresses = node.status.as_ref()?.addresses.as_ref()?;
        let internal_ip = addresses.iter().find(|address| address.type_ == "InternalIP")?;
        Some((internal_ip.address.parse::<IpAddr>().ok()?, name))
    };
    cache.list::<Node>().iter().filter_map(|node| address_and_name(node)).collect()
}

/// Consecutive missed pings per node.
#[derive(Default)]
struct MissCounter {
    /// Tracks only nodes that have replied at least once, because a firewall may drop all pings.
    /// From `MISSES_MAX` on, the value counts rounds.
    counts: BTreeMap<IpAddr, u8>,
    /// The index of the node at which the last round started.
    cursor: usize,
}

impl MissCounter {
    /// Returns the nodes to ping: the next ones in rotation, plus those with recent misses.
    fn due(&mut self, nodes: &BTreeMap<IpAddr, String>) -> BTreeSet<IpAddr> {
        self.cursor = (self.cursor + ROUND_NODES_MAX) % nodes.len().max(1);
        let rotation = nodes.keys().cycle().skip(self.cursor).take(ROUND_NODES_MAX);
        let suspected = self.counts.iter().filter(|(_, count)| (1..MISSES_MAX).contains(*count));
        rotation.chain(suspected.map(|(node, _)| node)).copied().collect()
    }

    /// Records the outcome of one ping. A reply resets the node's count.
    fn record(&mut self, node: IpAddr, replied: bool) {
        if replied {
            self.counts.insert(node, 0);
        } else if let Some(count) = self.counts.get_mut(&node).filter(|count| **count < MISSES_MAX)
        {
            *count += 1;
        }
    }

    /// Starts a round. If the control plane is alive, forgets nodes that have been unreachable for
    /// too long.
    fn age(&mut self, control_plane_alive: bool) {
        self.counts.retain(|_, count| {
            *count = count.saturating_add(u8::from(*count >= MISSES_MAX));
            *count < UNREACHABLE_ROUNDS_MAX || !control_plane_alive
        });
    }

    fn unreachable(&self) -> impl Iterator<Item = &IpAddr> {
        self.counts.iter().filter(|(_, count)| **count >= MISSES_MAX).map(|(node, _)| node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[test]
    fn node_is_unreachable_after_consecutive_misses() {
        for (responses, unreachable) in
            [("X...", 0), ("X....", 1), ("X....X", 0), ("X..X..", 0), (".....", 0)]
        {
            let mut misses = MissCounter::default();
            responses.chars().for_each(|response| misses.record(node(1), response == 'X'));
            assert_eq!(misses.unreachable().count(), unreachable, "{responses}");
        }
    }

    #[test]
    fn blocked_icmp_excludes_node_only_temporarily() {
        let mut misses = MissCounter::default();
        for round in 0..1000 {
            misses.age(true);
            misses.record(node(1), round == 0);
            assert_eq!(
                misses.unreachable().count(),
                usize::from((4..225).contains(&round)),
                "{round}"
            );
        }
    }

    #[test]
    fn node_stays_unreachable_without_control_plane() {
        let mut misses = MissCounter::default();
        for round in 0..1000 {
            misses.age(false);
            misses.record(node(1), round == 0);
        }

        assert_eq!(misses.unreachable().count(), 1);
    }

    #[test]
    fn probes_rotate_and_always_include_suspects() {
        let nodes: BTreeMap<_, _> = (0..100).map(|last| (node(last), String::new())).collect();
        let mut misses = MissCounter::default();
        let mut all = BTreeSet::<IpAddr>::new();
        misses.record(node(1), true);
        misses.record(node(1), false);

        for _ in 0..4 {
            let due = misses.due(&nodes);
            assert!(due.contains(&node(1)) && due.len() <= ROUND_NODES_MAX + 1);
            all.extend(due);
        }

        assert_eq!(all.len(), nodes.len());
    }
}
