//! A failure detector that finds unreachable nodes long before the control plane removes their
//! endpoints.
//!
//! It uses ICMP echo, which the kernel answers. A node whose daemons are down, or that has lost the
//! API server, therefore still counts as serving. A single-node cluster sends no pings.
//!
//! A firewall may drop pings, so only a node that has replied can count as unreachable. That
//! knowledge is saved, because a dead node cannot reply again after a restart of this one.
//!
//! The node agent reads the result as a [`PeerReport`], and passes it on to the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::Cache;
use client::peer_report::{self, PeerReport};
use collect_btree::CollectBTree as _;
use daemon::{Context, Disk as _, SystemDisk};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;
use well_known::wireguard::Phase;

use crate::Config;
use crate::linux::ping::Ping;
use crate::pod_network::{ping_address, wireguard_state};
use crate::predicates::{notify_on_change, same_node};

/// Duration of a probe round, which is also the reply timeout.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// Consecutive missed pings after which a node is unreachable.
const MISSES_MAX: u8 = 4;

/// Rounds (8 seconds) without a reply after which a node is reported as lost. A shorter
/// interruption of the network must evict no pod.
const LOST_ROUNDS_MIN: u8 = 20;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after each report, because any process on the host can ask for one.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Rounds (90 seconds) after which a silent node is also tried with TCP, in case only ICMP is
/// blocked.
const TCP_PROBE_ROUNDS_MIN: u8 = 225;

/// The node agent's default port, which a firewall is the most likely to allow.
const TCP_PROBE_PORT: u16 = 10250;

/// The file in `state_dir` that has the [`KnownPeers`].
const PEERS_FILE: &str = "peers.json";

/// Nodes probed per round. Larger clusters cost the same but detect failures more slowly.
const ROUND_NODES_MAX: usize = 32;

/// Starts the detector and returns a receiver for the names of unreachable nodes.
pub(crate) fn start(cache: &Cache, config: &Config, ctx: &Context) -> watch::Receiver<Vec<String>> {
    if !config.ping_nodes {
        return watch::channel(Vec::new()).1;
    }

    // The first sync must already avoid the nodes that were unreachable.
    let known = config.state_dir.as_deref().map(KnownPeers::read).unwrap_or_default();
    let misses = MissCounter::restore(&known);
    let peers = Peers::read(cache, &config.node_name);
    let outputs = Outputs {
        unreachable: watch::Sender::new(peers.unreachable(&misses)),
        report: watch::Sender::default(),
        known: watch::Sender::new(known),
    };

    let receiver = outputs.unreachable.subscribe();
    ctx.tasks.spawn_loop("peer report", serve_report(outputs.report.subscribe()));
    if let Some(dir) = config.state_dir.clone() {
        ctx.tasks
            .spawn_loop("known peers", save_peers(dir, outputs.known.subscribe(), ctx.clone()));
    }
    ctx.tasks.spawn_loop(
        "node failure detector",
        run(cache.clone(), config.node_name.clone(), misses, outputs),
    );
    receiver
}

/// Where the detector publishes its results.
struct Outputs {
    unreachable: watch::Sender<Vec<String>>,
    report: watch::Sender<PeerReport>,
    known: watch::Sender<KnownPeers>,
}

/// Saves each change of `known`, so that a slow disk delays no ping.
async fn save_peers(dir: PathBuf, mut known: watch::Receiver<KnownPeers>, ctx: Context) {
    while known.changed().await.is_ok() {
        let peers = known.borrow_and_update().clone();
        let dir = dir.clone();
        if let Ok(Err(error)) = ctx.tasks.spawn_blocking(move || peers.write(&dir)).await {
            tracing::warn!(%error, "failed to save which nodes reply to pings, will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
            known.mark_changed();
        }
    }
    std::future::pending().await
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
                tokio::time::sleep(RETRY_INTERVAL).await;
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
async fn run(cache: Cache, local_name: String, mut misses: MissCounter, outputs: Outputs) {
    let (wake, mut node_changes) = watch::channel(());
    notify_on_change::<Node>(&cache, &wake, same_node);
    node_changes.mark_changed();
    let mut peers = Peers::default();

    loop {
        let nodes_changed = node_changes.borrow_and_update().has_changed();
        if nodes_changed {
            peers = Peers::read(&cache, &local_name);
            misses.counts.retain(|address, _| peers.names.contains_key(address));
        }

        let unreachable = peers.unreachable(&misses);
        if *outputs.unreachable.borrow() != unreachable {
            tracing::info!(?unreachable, "the set of unreachable nodes changed");
            outputs.unreachable.send_replace(unreachable);
        }
        let known = misses.known_peers();
        if *outputs.known.borrow() != known {
            outputs.known.send_replace(known);
        }

        if peers.names.is_empty() && node_changes.changed().await.is_ok() {
            node_changes.mark_changed();
            continue;
        }

        outputs.report.send_replace(misses.report(&peers.names));
        probe_round(&mut misses, &peers.names).await;
    }
}

/// Probes the nodes that are due, and records the results.
async fn probe_round(misses: &mut MissCounter, nodes: &NamesByAddress) {
    misses.age();
    let due = misses.due(nodes);

    let ping = |target| Ping { target, source: None, interface: None }.send(0);
    let pings = Vec::from_iter(due.iter().map(|&node| (node, ping(node))));
    let silent = Vec::from_iter(due.into_iter().filter(|node| misses.needs_tcp_probe(*node)));
    let connections = join_all(silent.iter().copied().map(responds_to_tcp));
    let (responses, ()) = tokio::join!(connections, tokio::time::sleep(PROBE_INTERVAL));

    // Pings say nothing about such a node until it replies to one again.
    for (node, has_responded) in silent.iter().zip(responses) {
        if has_responded {
            misses.counts.remove(node);
        }
    }

    for (node, sent) in pings {
        match sent {
            Ok(sent) => misses.record(node, sent.has_reply()),
            Err(error) if is_missing_path(&error) => misses.record(node, false),
            // A local failure says nothing about the node.
            Err(error) => tracing::debug!(%error, %node, "failed to ping node"),
        }
    }
}

/// Returns whether the kernel of `node` accepts or refuses a connection.
async fn responds_to_tcp(node: IpAddr) -> bool {
    match tokio::time::timeout(PROBE_INTERVAL, TcpStream::connect((node, TCP_PROBE_PORT))).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

/// Returns whether a packet was not sent because WireGuard has no peer or no endpoint for it.
fn is_missing_path(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOKEY | libc::EDESTADDRREQ | libc::EHOSTUNREACH))
}

/// Node names by the address at which they are pinged. A worker may report another node's address,
/// and a replaced host's Node keeps that of its successor.
type NamesByAddress = BTreeMap<IpAddr, Vec<String>>;

fn group_by_address(nodes: impl IntoIterator<Item = (IpAddr, String)>) -> NamesByAddress {
    let mut names = NamesByAddress::new();
    for (address, name) in nodes {
        names.entry(address).or_default().push(name);
    }
    names
}

/// The other nodes.
#[derive(Default)]
struct Peers {
    names: NamesByAddress,
    /// Those to which pod traffic is dropped, because WireGuard has no handshake with them.
    without_handshake: Vec<String>,
}

impl Peers {
    fn read(cache: &Cache, local_name: &str) -> Self {
        let local = cache.get::<Node>("", local_name);
        let address_and_name = |node: &Node| {
            let name = node.metadata.name.clone().filter(|name| name != local_name)?;
            Some((ping_address(local.as_deref(), node)?, name))
        };

        let wireguard = local.as_deref().and_then(wireguard_state);
        let enforced = wireguard.filter(|state| state.phase == Phase::Enforced);
        let nodes = cache.list::<Node>();
        Self {
            names: group_by_address(nodes.iter().filter_map(|node| address_and_name(node))),
            without_handshake: enforced.map(|state| state.unreachable).unwrap_or_default(),
        }
    }

    /// Returns the names of the nodes to avoid. Pings decide for those that have ever replied.
    fn unreachable(&self, misses: &MissCounter) -> Vec<String> {
        let mut unreachable = Vec::new();
        for (address, names) in &self.names {
            let is_unreachable = |name: &&String| match misses.counts.get(address) {
                Some(count) => *count >= MISSES_MAX,
                None => self.without_handshake.contains(*name),
            };
            unreachable.extend(names.iter().filter(is_unreachable).cloned());
        }
        unreachable
    }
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

/// The addresses of the nodes that have replied to a ping, by their last known state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct KnownPeers {
    reachable: BTreeSet<IpAddr>,
    unreachable: BTreeSet<IpAddr>,
}

impl KnownPeers {
    /// A missing or damaged file counts as empty.
    fn read(dir: &Path) -> Self {
        let json = std::fs::read(dir.join(PEERS_FILE)).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        SystemDisk.create_dir(dir)?;
        SystemDisk.replace(&dir.join(PEERS_FILE), &serde_json::to_vec(self)?)
    }
}

impl MissCounter {
    /// The silence of an unreachable node is measured again, because it may have replied meanwhile.
    fn restore(known: &KnownPeers) -> Self {
        let reachable = known.reachable.iter().map(|node| (*node, 0));
        let unreachable = known.unreachable.iter().map(|node| (*node, MISSES_MAX));
        Self { counts: reachable.chain(unreachable).collect_map(), cursor: 0 }
    }

    fn known_peers(&self) -> KnownPeers {
        let (unreachable, reachable) =
            self.counts.keys().copied().partition(|node| self.counts[node] >= MISSES_MAX);
        KnownPeers { reachable, unreachable }
    }

    /// Returns the nodes to ping: the next ones in rotation, plus those with recent misses.
    fn due(&mut self, nodes: &NamesByAddress) -> BTreeSet<IpAddr> {
        self.cursor = (self.cursor + ROUND_NODES_MAX) % nodes.len().max(1);
        let rotation = nodes.keys().cycle().skip(self.cursor).take(ROUND_NODES_MAX);
        let suspected = self.counts.iter().filter(|(_, count)| (1..MISSES_MAX).contains(*count));
        rotation.chain(suspected.map(|(node, _)| node)).copied().collect_set()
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

    /// Starts a round.
    fn age(&mut self) {
        for count in self.counts.values_mut().filter(|count| **count >= MISSES_MAX) {
            *count = count.saturating_add(1);
        }
    }

    fn needs_tcp_probe(&self, node: IpAddr) -> bool {
        self.counts.get(&node).is_some_and(|count| *count >= TCP_PROBE_ROUNDS_MIN)
    }

    fn report(&self, nodes: &NamesByAddress) -> PeerReport {
        let mut report = PeerReport::default();
        for (address, names) in nodes {
            match self.counts.get(address) {
                None => report.unknown.extend(names.iter().cloned()),
                Some(LOST_ROUNDS_MIN..) => report.lost.extend(names.iter().cloned()),
                Some(_) => {}
            }
        }
        report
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
            assert_eq!(misses.known_peers().unreachable.len(), unreachable, "{responses}");
        }
    }

    #[test]
    fn silent_node_stays_unreachable_and_is_tried_with_tcp() {
        let mut misses = MissCounter::default();
        for round in 0..1000 {
            misses.age();
            misses.record(node(1), round == 0);
            assert_eq!(misses.known_peers().unreachable.contains(&node(1)), round >= 4, "{round}");
            assert_eq!(misses.needs_tcp_probe(node(1)), round >= 225, "{round}");
        }
    }

    #[tokio::test]
    async fn node_that_responds_to_tcp_is_no_longer_avoided() {
        let local = IpAddr::from([127, 0, 0, 1]);
        let mut misses = MissCounter { counts: [(local, TCP_PROBE_ROUNDS_MIN)].into(), cursor: 0 };
        assert!(responds_to_tcp(local).await);

        probe_round(&mut misses, &group_by_address([(local, "n2".to_owned())])).await;
        assert!(misses.known_peers().unreachable.is_empty());
    }

    #[test]
    fn node_that_never_replied_is_avoided_only_without_a_handshake() {
        let names = [(1, "blocked"), (2, "recovered"), (3, "drops-pings")];
        let peers = Peers {
            names: group_by_address(names.map(|(last, name)| (node(last), name.to_owned()))),
            without_handshake: vec!["blocked".to_owned(), "recovered".to_owned()],
        };
        let mut misses = MissCounter::default();
        misses.record(node(2), true);
        assert_eq!(peers.unreachable(&misses), ["blocked"]);
    }

    #[test]
    fn node_is_reported_as_lost_only_after_a_long_silence() {
        let nodes = group_by_address([(node(1), "dies".into()), (node(2), "behind-nat".into())]);
        let mut misses = MissCounter::default();

        for round in 0..30 {
            misses.age();
            misses.record(node(1), round == 0);
            misses.record(node(2), false);

            let report = misses.report(&nodes);
            assert_eq!(report.lost.contains("dies"), round >= LOST_ROUNDS_MIN, "{round}");
            assert_eq!(Vec::from_iter(report.unknown), ["behind-nat"]);
        }
    }

    #[test]
    fn dead_nodes_are_avoided_and_reported_after_a_restart() {
        let names = [(1, "died-before"), (2, "died-meanwhile"), (3, "drops-pings")];
        let names = group_by_address(names.map(|(last, name)| (node(last), name.to_owned())));
        let peers = Peers { names, without_handshake: Vec::new() };
        let mut misses = MissCounter::default();
        for round in 0..5 {
            misses.record(node(1), round == 0);
            misses.record(node(2), true);
            misses.record(node(3), false);
        }

        let dir = tempfile::tempdir().unwrap();
        let state_dir = dir.path().join("proxy");
        misses.known_peers().write(&state_dir).unwrap();
        let mut misses = MissCounter::restore(&KnownPeers::read(&state_dir));
        assert_eq!(peers.unreachable(&misses), ["died-before"]);
        assert!(misses.report(&peers.names).lost.is_empty());

        for _ in 0..LOST_ROUNDS_MIN {
            misses.age();
            peers.names.keys().for_each(|node| misses.record(*node, false));
        }
        assert_eq!(peers.unreachable(&misses), ["died-before", "died-meanwhile"]);
        assert_eq!(
            Vec::from_iter(misses.report(&peers.names).lost),
            ["died-before", "died-meanwhile"]
        );
    }

    #[test]
    fn worker_that_reports_a_dead_nodes_address_does_not_hide_it() {
        let names = group_by_address(["dead", "liar"].map(|name| (node(1), name.to_owned())));
        let peers = Peers { names, without_handshake: Vec::new() };
        let misses = MissCounter { counts: [(node(1), LOST_ROUNDS_MIN)].into(), cursor: 0 };

        assert_eq!(peers.unreachable(&misses), ["dead", "liar"]);
        assert!(misses.report(&peers.names).lost.contains("dead"));
    }

    #[test]
    fn probes_rotate_and_always_include_suspects() {
        let nodes = group_by_address((0..100).map(|last| (node(last), String::new())));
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
