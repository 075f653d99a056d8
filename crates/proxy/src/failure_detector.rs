//! A failure detector that finds unreachable nodes long before the control plane removes their
//! endpoints.
//!
//! It uses ICMP echo, which the kernel answers. A node whose daemons are down, or that has lost the
//! API server, therefore still counts as serving. A single-node cluster sends no pings.
//!
//! The node agent reads the result as a [`PeerReport`], and passes it on to the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use client::Cache;
use client::peer_report::{self, PeerReport};
use daemon::Context;
use k8s_openapi::api::core::v1::Node;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;
use tokio::sync::watch;

use crate::Config;
use crate::linux::ping::Ping;
use crate::pod_network::ping_address;
use crate::predicates::{notify_on_change, same_node};

/// Duration of a probe round, which is also the reply timeout.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// Consecutive missed pings after which a node is unreachable.
const MISSES_MAX: u8 = 4;

/// Rounds (8 seconds) without a reply after which a node is reported as lost. A shorter
/// interruption of the network must evict no pod.
const LOST_ROUNDS_MIN: u8 = 20;

const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after each report, because any process on the host can ask for one.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Rounds (90 seconds) within which a live control plane would have marked the node NotReady. If
/// its endpoints remain, only ICMP is blocked.
const UNREACHABLE_ROUNDS_MAX: u8 = 225;

/// Nodes probed per round. Larger clusters cost the same but detect failures more slowly.
const ROUND_NODES_MAX: usize = 32;

/// Starts the detector and returns a receiver for the names of unreachable nodes.
pub(crate) fn start(cache: &Cache, config: &Config, ctx: &Context) -> watch::Receiver<Vec<String>> {
    let (sender, receiver) = watch::channel(Vec::new());
    if config.ping_nodes {
        let (report, reports) = watch::channel(PeerReport::default());
        ctx.tasks.spawn_loop(
            "node failure detector",
            run(cache.clone(), config.node_name.clone(), sender, report),
        );
        ctx.tasks.spawn_loop("peer report", serve_report(reports));
    }

    receiver
}

/// Sends the latest report to each connection on [`peer_report::SOCKET`].
async fn serve_report(mut reports: watch::Receiver<PeerReport>) {
    // A host may run several clusters of one node, which have no use for the socket.
    let _has_peers = reports.changed().await;

    loop {
        let listener = match UnixListener::bind(peer_report::SOCKET) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "failed to listen for the node agent, will retry");
                tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
                continue;
            }
        };

        while let Ok((mut stream, _)) = listener.accept().await {
            let json = serde_json::to_vec(&*reports.borrow()).unwrap_or_default();
            let _is_sent = tokio::time::timeout(PROBE_INTERVAL, stream.write_all(&json)).await;
            drop(stream);
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Pings the other nodes in rounds, and publishes the names of the unreachable ones and the report.
async fn run(
    cache: Cache,
    local_name: String,
    sender: watch::Sender<Vec<String>>,
    report: watch::Sender<PeerReport>,
) {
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

        report.send_replace(misses.report(&nodes));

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

/// Returns the names of the other nodes, keyed by the address at which they are pinged.
fn other_nodes(cache: &Cache, local_name: &str) -> BTreeMap<IpAddr, String> {
    let local = cache.get::<Node>("", local_name);
    let address_and_name = |node: &Node| {
        let name = node.metadata.name.clone().filter(|name| name != local_name)?;
        Some((ping_address(local.as_deref(), node)?, name))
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

    fn report(&self, nodes: &BTreeMap<IpAddr, String>) -> PeerReport {
        let mut report = PeerReport::default();
        for (address, name) in nodes {
            match self.counts.get(address) {
                None => report.unknown.extend([name.clone()]),
                Some(LOST_ROUNDS_MIN..) => report.lost.extend([name.clone()]),
                Some(_) => {}
            }
        }
        report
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
    fn node_is_reported_as_lost_only_after_a_long_silence() {
        let nodes = BTreeMap::from([(node(1), "dies".into()), (node(2), "behind-nat".into())]);
        let mut misses = MissCounter::default();

        for round in 0..30 {
            misses.age(true);
            misses.record(node(1), round == 0);
            misses.record(node(2), false);

            let report = misses.report(&nodes);
            assert_eq!(report.lost.contains("dies"), round >= LOST_ROUNDS_MIN, "{round}");
            assert_eq!(Vec::from_iter(report.unknown), ["behind-nat"]);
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
