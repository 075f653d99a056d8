//! Finds the nodes that have fallen silent, long before the control plane takes their pods out of Services.
//!
//! Nodes are pinged, since their kernels answer that: a node whose daemons are dead or busy, or that has no API server, still
//! serves. [`Misses`] decides, purely. A node that is alone does nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use client::Cache;
use daemon::Context;
use k8s_openapi::api::core::v1::Node;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::sync::watch;

use crate::Config;
use crate::predicates::{follow, same_node};

/// How long an answer may take; then the next round begins.
const ROUND: Duration = Duration::from_millis(400);
/// A node that misses so many pings in a row is silent.
const MISSES_MAX: u8 = 4;
/// After so many rounds, a minute and a half, a control plane that is there has judged a silent node. If its pods are still in
/// Services, it is pings that do not get through.
const SILENT_ROUNDS_MAX: u8 = 225;
/// Nodes whose turn it is in one round. A larger cluster costs no more, and takes longer to notice.
const ROUND_NODES_MAX: usize = 32;
/// Packets of one node among which its answer is looked for.
const PACKETS_MAX: usize = 256;
/// Echo requests (RFC 792, RFC 4443). The kernel fills in the checksum of the second.
const ECHO: [u8; 8] = [8, 0, 0xF7, 0xFF, 0, 0, 0, 0];
const ECHO_SIX: [u8; 8] = [128, 0, 0, 0, 0, 0, 0, 0];

/// Tells the names of silent nodes, as a part of `ctx`.
pub(crate) fn start(cache: &Cache, config: &Config, ctx: &Context) -> watch::Receiver<Vec<String>> {
    let (tell, told) = watch::channel(Vec::new());
    if config.ping_nodes {
        ctx.tasks.endless("silent nodes", run(cache.clone(), config.node_name.clone(), tell));
    }
    told
}

async fn run(cache: Cache, own: String, tell: watch::Sender<Vec<String>>) {
    let (wake, mut moved) = watch::channel(());
    follow::<Node>(&cache, &wake, same_node);
    let (mut nodes, mut misses) = (others(&cache, &own), Misses::default());
    let mut heard = 0;
    loop {
        let has_moved = moved.borrow_and_update().has_changed();
        if has_moved {
            nodes = others(&cache, &own);
            misses.counts.retain(|address, _| nodes.contains_key(address));
        }
        let silent: Vec<String> = misses.silent().filter_map(|a| nodes.get(a).cloned()).collect();
        if *tell.borrow() != silent {
            tracing::info!(?silent, "the nodes that do not answer have changed");
            tell.send_replace(silent);
        }
        if nodes.is_empty() && moved.changed().await.is_ok() {
            moved.mark_changed();
            continue;
        }
        // Bookmarks move it once a minute, for as long as anything is written.
        let revision = cache.revision::<Node>();
        misses.age(std::mem::replace(&mut heard, revision) != revision);
        let asked: Vec<_> = misses.due(&nodes).into_iter().map(|node| (node, ping(node))).collect();
        tokio::time::sleep(ROUND).await;
        for (node, socket) in asked {
            match socket {
                Ok(socket) => misses.note(node, has_answered(node, &socket)),
                // A failure of ours says nothing of the node.
                Err(error) => tracing::debug!(%error, %node, "node not pinged"),
            }
        }
    }
}

/// The names of the other nodes, by their first addresses.
fn others(cache: &Cache, own: &str) -> BTreeMap<IpAddr, String> {
    let named = |node: &Node| {
        let name = node.metadata.name.clone().filter(|name| name != own)?;
        let addresses = node.status.as_ref()?.addresses.as_ref()?;
        let inside = addresses.iter().find(|address| address.type_ == "InternalIP")?;
        Some((inside.address.parse::<IpAddr>().ok()?, name))
    };
    cache.list::<Node>().iter().filter_map(|node| named(node)).collect()
}

/// Sends a ping from a socket that hears only this node, so that nobody else's packets crowd its answer out.
fn ping(node: IpAddr) -> std::io::Result<UdpSocket> {
    let (family, protocol, echo) = match node {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, ECHO),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, ECHO_SIX),
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = UdpSocket::from(socket_with(family, SocketType::RAW, flags, Some(protocol))?);
    socket.connect((node, 0))?;
    socket.send(&echo)?;
    Ok(socket)
}

/// Whether an answer waits. The socket also hears the node's own pings, which it sends even if ours never reach it.
fn has_answered(node: IpAddr, socket: &UdpSocket) -> bool {
    let mut packet = [0; 64];
    let next = |_| socket.recv(&mut packet).ok().map(|length| is_reply(node, &packet[..length]));
    (0..PACKETS_MAX).map_while(next).any(|reply| reply)
}

fn is_reply(node: IpAddr, packet: &[u8]) -> bool {
    const REPLY: u8 = 0;
    const REPLY_SIX: u8 = 129;
    let Some(first) = packet.first() else { return false };
    match node {
        // Only here the IP header comes with it, and says its length in words.
        IpAddr::V4(_) => packet.get(usize::from(first & 0xF) * 4) == Some(&REPLY),
        IpAddr::V6(_) => *first == REPLY_SIX,
    }
}

/// Who has missed how many pings in a row.
#[derive(Default)]
struct Misses {
    /// Only of nodes that have answered once: behind a firewall that drops pings, silence means nothing. From [`MISSES_MAX`]
    /// on they count rounds.
    counts: BTreeMap<IpAddr, u8>,
    /// The place among all nodes at which the last round began.
    turn: usize,
}

impl Misses {
    /// Whom to ping now: those whose turn it is, and those in doubt.
    fn due(&mut self, nodes: &BTreeMap<IpAddr, String>) -> BTreeSet<IpAddr> {
        self.turn = (self.turn + ROUND_NODES_MAX) % nodes.len().max(1);
        let next = nodes.keys().cycle().skip(self.turn).take(ROUND_NODES_MAX);
        let doubted = self.counts.iter().filter(|(_, count)| (1..MISSES_MAX).contains(*count));
        next.chain(doubted.map(|(node, _)| node)).copied().collect()
    }

    fn note(&mut self, node: IpAddr, answered: bool) {
        if answered {
            self.counts.insert(node, 0);
        } else if let Some(count) = self.counts.get_mut(&node).filter(|count| **count < MISSES_MAX)
        {
            *count += 1;
        }
    }

    /// Begins a round. Who has been silent for long is as one that has never answered, once there is news of the control plane.
    fn age(&mut self, is_judged: bool) {
        self.counts.retain(|_, count| {
            *count = count.saturating_add(u8::from(*count >= MISSES_MAX));
            *count < SILENT_ROUNDS_MAX || !is_judged
        });
    }

    fn silent(&self) -> impl Iterator<Item = &IpAddr> {
        self.counts.iter().filter(|(_, count)| **count >= MISSES_MAX).map(|(node, _)| node)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    fn node(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[test]
    fn a_node_is_silent_when_it_has_stopped_answering() {
        for (answers, silent) in
            [("X...", 0), ("X....", 1), ("X....X", 0), ("X..X..", 0), (".....", 0)]
        {
            let mut misses = Misses::default();
            answers.chars().for_each(|answer| misses.note(node(1), answer == 'X'));
            assert_eq!(misses.silent().count(), silent, "{answers}");
        }
    }

    #[test]
    fn a_ping_of_the_other_node_is_no_answer() {
        let four = |icmp: [u8; 8]| [&[0x45; 20][..], &icmp[..]].concat();
        assert!(is_reply(node(1), &four([0; 8])));
        assert!(!is_reply(node(1), &four(ECHO)));
        assert!(is_reply(Ipv6Addr::LOCALHOST.into(), &[129, 0]));
        assert!(!is_reply(Ipv6Addr::LOCALHOST.into(), &ECHO_SIX));
    }

    #[test]
    fn a_firewall_that_begins_to_drop_pings_does_not_take_pods_away_for_good() {
        let mut misses = Misses::default();
        for round in 0..1000 {
            misses.age(true);
            misses.note(node(1), round == 0);
            assert_eq!(misses.silent().count(), usize::from((4..225).contains(&round)), "{round}");
        }
    }

    #[test]
    fn without_a_control_plane_a_silent_node_stays_so() {
        let mut misses = Misses::default();
        for round in 0..1000 {
            misses.age(false);
            misses.note(node(1), round == 0);
        }
        assert_eq!(misses.silent().count(), 1);
    }

    #[test]
    fn many_nodes_take_turns_but_for_those_in_doubt() {
        let nodes: BTreeMap<_, _> = (0..100).map(|last| (node(last), String::new())).collect();
        let (mut misses, mut all) = (Misses::default(), BTreeSet::<IpAddr>::new());
        misses.note(node(1), true);
        misses.note(node(1), false);
        for _ in 0..4 {
            let due = misses.due(&nodes);
            assert!(due.contains(&node(1)) && due.len() <= ROUND_NODES_MAX + 1);
            all.extend(due);
        }
        assert_eq!(all.len(), nodes.len());
    }
}
