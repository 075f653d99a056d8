//! Layer 2 announcement of LoadBalancer IPs by ARP or NDP, similar to MetalLB's L2 mode.
//!
//! One eligible node owns each IP. It announces the IP several times a second, and another node
//! takes over when the announcements stop. The election needs no API server, which may have run on
//! the failed host. `Claims` holds the election logic.
//!
//! Each announcement has the owner's [`Penalty`]. As with VRRP's priorities, a node that can serve
//! better ignores it, and so takes over. An equally good one does not.

mod arp;
mod ndp;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::Context;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;

use crate::error::{Result, ResultExt as _};
use crate::model::{Address, Cidr};

/// Interval between the owner's announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(400);

/// Time without an announcement after which another node takes over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(1200);

/// The same after the owner has announced that it keeps serving while its announcer restarts. This is
/// less than the time for which the kernel keeps the address.
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);

/// The penalty of that announcement.
const RESTARTING: Penalty = Penalty::MAX;

/// How long a new candidate listens before it claims an IP.
const INITIAL_LISTEN: Duration = Duration::from_millis(600);

/// Number of backoff slots. Candidates wait for different times, so that the others hear the first
/// one. The order differs per IP.
const BACKOFF_SLOTS: u64 = 8;
const BACKOFF_SLOT: Duration = Duration::from_millis(40);

/// Interval between rescans of the network interfaces.
const INTERFACE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// How long a lower penalty must last before it counts, so that a flapping node takes nothing over.
const RECOVERY_DELAY: Duration = Duration::from_secs(3);

/// The same for the owner, which thus keeps its IP when all nodes improve at about the same time. One
/// that returns from a partition still hears its successor first.
const OWNER_RECOVERY_DELAY: Duration = Duration::from_millis(600);

/// How badly a node would serve an IP. A healthy node has 0, which is also what 0.2.0 announces.
pub type Penalty = u8;

/// The IPs that a node is a candidate for.
pub(crate) type Candidates<A> = BTreeMap<A, Penalty>;

/// A node, as its messages describe it. The lesser one wins a conflict.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Speaker {
    penalty: Penalty,
    mac: Mac,
}

/// The hardware address of an interface.
type Mac = [u8; 6];

/// An ARP or NDP message about an IP. `Requester` is the address to which a reply is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NeighborMessage<Requester> {
    /// The sender owns the IP: a gratuitous ARP or an unsolicited Neighbor Advertisement.
    Announce,
    /// The sender releases the IP, or a new host probes whether it is free. In ARP both are the
    /// same packet, so the owner responds by announcing the IP again.
    Release,
    /// Address resolution. When received, it is an ARP request or Neighbor Solicitation. When sent,
    /// it is the reply to that requester.
    Request(Requester),
}

/// A received message and its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceivedMessage<A: NeighborProtocol> {
    address: A,
    from: Speaker,
    message: NeighborMessage<A::Requester>,
    /// The interface index, or 0 if unknown.
    interface: usize,
}

/// The address resolution protocol of an IP family.
pub(crate) trait NeighborProtocol: Address + Hash {
    /// The address of a requester.
    type Requester: Debug + Copy + PartialEq + Eq + Send + Sync;

    /// Opens a non-blocking raw socket.
    fn open() -> Result<std::net::UdpSocket>;

    /// Returns the subnet of an interface with this address and netmask.
    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>>;

    /// Joins (`join` is true) or leaves the multicast group for this IP's requests, if the protocol
    /// has one.
    fn set_membership(self, _socket: &UdpSocket, _link: &LinkAddr, _join: bool) {}

    /// Sends a message about this IP from `local`.
    fn send(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        local: Speaker,
        message: NeighborMessage<Self::Requester>,
    ) -> nix::Result<usize>;

    /// Reads the next packet. Returns `None` if it is irrelevant.
    fn recv(socket: &UdpSocket) -> nix::Result<Option<ReceivedMessage<Self>>>;
}

/// This node's election state for one IP.
#[derive(Debug)]
struct Claim {
    local: Speaker,
    /// A lower penalty, and when it starts to count.
    recovery: Option<(Penalty, Duration)>,
    /// Whether this node owns the IP.
    is_owner: bool,
    /// When to announce next, unless another node does first.
    next_announcement: Duration,
    /// The MAC address of the last other announcer.
    last_owner: Option<Mac>,
}

impl Claim {
    fn set_penalty(&mut self, penalty: Penalty, now: Duration) {
        if penalty >= self.local.penalty {
            self.local.penalty = penalty;
            self.recovery = None;
        } else if self.recovery.is_none_or(|(pending, _)| pending != penalty) {
            let delay = if self.is_owner { OWNER_RECOVERY_DELAY } else { RECOVERY_DELAY };
            self.recovery = Some((penalty, now + delay));
        }
    }

    fn finish_recovery(&mut self, now: Duration) {
        if let Some((penalty, _)) = self.recovery.take_if(|(_, due)| *due <= now) {
            self.local.penalty = penalty;
        }
    }
}

/// The election state of all IPs that this node is a candidate for.
#[derive(Debug)]
struct Claims<A>(BTreeMap<A, Claim>);

/// Returns this node's backoff for an IP.
fn claim_backoff(address: impl Hash, local_mac: Mac) -> Duration {
    let mut hasher = DefaultHasher::new();
    (address, local_mac).hash(&mut hasher);
    BACKOFF_SLOT * u32::try_from(hasher.finish() % BACKOFF_SLOTS).unwrap_or(0)
}

impl<A: NeighborProtocol> Claims<A> {
    /// Sets the candidate IPs. Returns the owned IPs that are released.
    fn set_candidates(
        &mut self,
        candidates: &BTreeMap<A, Speaker>,
        now: Duration,
    ) -> Vec<(A, Speaker)> {
        let mut released = Vec::new();
        self.0.retain(|address, claim| {
            let keep = candidates.get(address).is_some_and(|local| local.mac == claim.local.mac);
            if !keep && claim.is_owner {
                released.push((*address, claim.local));
            }
            keep
        });

        for (address, local) in candidates {
            let new_claim = || Claim {
                local: *local,
                recovery: None,
                is_owner: false,
                next_announcement: now + INITIAL_LISTEN + claim_backoff(*address, local.mac),
                last_owner: None,
            };
            self.0.entry(*address).or_insert_with(new_claim).set_penalty(local.penalty, now);
        }

        released
    }

    /// Claims and returns the IPs that are due for an announcement.
    fn due(&mut self, now: Duration) -> Vec<(A, Speaker)> {
        self.0.values_mut().for_each(|claim| claim.finish_recovery(now));

        let due = self.0.iter_mut().filter(|(_, claim)| claim.next_announcement <= now);
        due.map(|(address, claim)| {
            if !claim.is_owner {
                tracing::info!(%address, penalty = claim.local.penalty, "announcing IP from this node");
            }
            (claim.is_owner, claim.next_announcement) = (true, now + ANNOUNCE_INTERVAL);
            (*address, claim.local)
        })
        .collect()
    }

    /// Returns the time of the next announcement.
    fn next_deadline(&self) -> Option<Duration> {
        self.0.values().map(|claim| claim.next_announcement).min()
    }

    /// Handles another node's announcement. The winner of a conflict announces again.
    fn on_announce(&mut self, address: A, from: Speaker, now: Duration) {
        let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.local.mac != from.mac)
        else {
            return;
        };

        if from.penalty == RESTARTING && !claim.is_owner && claim.last_owner == Some(from.mac) {
            claim.next_announcement =
                now + RESTART_TIMEOUT + claim_backoff(address, claim.local.mac);
            return;
        }

        if claim.is_owner && claim.local < from {
            claim.next_announcement = now;
            return;
        }

        // The timeout keeps running. A fault that affects all nodes shows here before it is over.
        if claim.local.penalty < from.penalty {
            return;
        }

        if claim.is_owner {
            tracing::info!(%address, "another node took over IP");
        }

        let takeover_time = now + TAKEOVER_TIMEOUT + claim_backoff(address, claim.local.mac);
        (claim.is_owner, claim.next_announcement, claim.last_owner) =
            (false, takeover_time, Some(from.mac));
    }

    /// Handles the owner's release of an IP, so that takeover need not wait for the timeout.
    fn on_release(&mut self, address: A, from: Mac, now: Duration) {
        if let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.last_owner == Some(from))
        {
            claim.next_announcement = now + claim_backoff(address, claim.local.mac);
        }
    }

    /// Exempts the IPs that this node serves well from their release. Returns their last announcements.
    fn suspend(&mut self) -> Vec<(A, Speaker)> {
        let mut announcements = Vec::new();
        for (address, claim) in &mut self.0 {
            if claim.is_owner && claim.local.penalty == 0 {
                claim.is_owner = false;
                announcements.push((*address, Speaker { penalty: RESTARTING, ..claim.local }));
            }
        }
        announcements
    }

    /// Returns the IPs that this node owns, in order.
    fn owned(&self) -> impl Iterator<Item = A> {
        self.0.iter().filter(|(_, claim)| claim.is_owner).map(|(address, _)| *address)
    }

    /// Returns this node if it owns the IP.
    fn as_owner(&self, address: A) -> Option<Speaker> {
        self.0.get(&address).filter(|claim| claim.is_owner).map(|claim| claim.local)
    }
}

/// The local interface on whose subnet each IP lies.
type Links<A> = BTreeMap<A, (LinkAddr, Mac)>;

/// Finds the interface and MAC address for each IP that is on a local subnet.
fn find_links<A: NeighborProtocol>(addresses: &BTreeSet<A>) -> Result<Links<A>> {
    let mut link_addresses = BTreeMap::new();
    let mut networks = Vec::new();
    for interface in getifaddrs().context("cannot list interfaces")? {
        let Some(address) = interface.address else { continue };
        if let Some(find_link) = address.as_link_addr() {
            link_addresses.insert(interface.interface_name, *find_link);
        } else if let Some(network) = interface.netmask.and_then(|m| A::network(&address, &m)) {
            networks.push((interface.interface_name, network));
        }
    }

    let find_link = |address: &A| {
        let host_prefix_len = 8 * address.bytes().len();
        let contains_address = |(_, network): &&(String, Cidr<A>)| {
            usize::from(network.prefix) < host_prefix_len && network.contains(*address)
        };
        let (name, _) = networks.iter().find(contains_address)?;
        let find_link = *link_addresses.get(name)?;

        Some((*address, (find_link, find_link.addr()?)))
    };
    Ok(addresses.iter().filter_map(find_link).collect_map())
}

/// Returns whether an IP is on a local subnet.
pub(crate) fn is_on_link<A: NeighborProtocol>(address: A) -> bool {
    find_links(&[address].into()).is_ok_and(|links| !links.is_empty())
}

/// The handle of a running announcer.
pub(crate) struct Announcer<A> {
    /// Sets the IPs that this node is a candidate for. Dropping it stops the announcer.
    pub(crate) candidates: watch::Sender<Candidates<A>>,
    /// The IPs that this node owns.
    pub(crate) owned: watch::Receiver<BTreeSet<A>>,
}

/// Starts the announcer. It opens no socket until there are candidate IPs.
///
/// At shutdown, `keeps_serving` tells whether this node goes on serving its IPs. They then wait for the
/// next announcer, because moving an IP breaks its connections.
pub(crate) fn start<A: NeighborProtocol>(
    keeps_serving: impl Future<Output = bool> + Send + 'static,
    ctx: &Context,
) -> Announcer<A> {
    let (candidates, candidate_ips) = watch::channel(Candidates::new());
    let (owned_ips, owned) = watch::channel(BTreeSet::new());
    ctx.tasks.spawn_critical(
        "IP announcer",
        run::<A>(candidate_ips, owned_ips, keeps_serving, ctx.clone()),
    );
    Announcer { candidates, owned }
}

/// Runs the election and answers address resolution requests until shutdown.
async fn run<A: NeighborProtocol>(
    mut candidate_ips: watch::Receiver<Candidates<A>>,
    owned_ips: watch::Sender<BTreeSet<A>>,
    keeps_serving: impl Future<Output = bool>,
    ctx: Context,
) -> anyhow::Result<()> {
    while candidate_ips.borrow_and_update().is_empty() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = candidate_ips.changed() => if changed.is_err() {
                return Ok(()); // The sync loop has exited.
            },
        }
    }

    // Tokio has no raw socket type. `UdpSocket` is used only for readiness.
    let socket = UdpSocket::from_std(A::open()?)?;
    let mut claims = Claims(BTreeMap::new());
    let mut links = Links::new();
    let mut refresh = tokio::time::interval(INTERFACE_REFRESH_INTERVAL);

    loop {
        let now = ctx.clock.monotonic();
        for (address, local) in claims.due(now) {
            send_message(&socket, &links, address, local, NeighborMessage::Announce);
        }
        if !owned_ips.is_closed() && !claims.owned().eq(owned_ips.borrow().iter().copied()) {
            owned_ips.send_replace(claims.owned().collect_set());
        }

        let wait =
            claims.next_deadline().map_or(Duration::MAX, |deadline| deadline.saturating_sub(now));
        let candidates = tokio::select! {
            biased; // Check shutdown first, so that owned IPs are released.
            () = ctx.shutdown.cancelled() => break,
            changed = candidate_ips.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                candidate_ips.borrow_and_update().clone()
            }
            received = receive(&socket) => {
                let received = received.context("cannot receive ARP or NDP message")?;
                handle_message(&mut claims, &links, &socket, received, ctx.clock.monotonic());
                continue;
            }
            _ = refresh.tick() => candidate_ips.borrow().clone(),
            () = tokio::time::sleep(wait) => continue,
        };

        // Leave the multicast groups of removed IPs, and join those of new ones.
        let new_links = find_links(&candidates.keys().copied().collect_set())?;
        let old_links = std::mem::replace(&mut links, new_links);
        for (these, excluded, join) in [(&old_links, &links, false), (&links, &old_links, true)] {
            for (address, (link, _)) in
                these.iter().filter(|(address, _)| !excluded.contains_key(address))
            {
                address.set_membership(&socket, link, join);
            }
        }

        let speakers = links.iter().map(|(address, (_, mac))| {
            (*address, Speaker { penalty: candidates[address], mac: *mac })
        });
        for (address, local) in
            claims.set_candidates(&speakers.collect_map(), ctx.clock.monotonic())
        {
            send_message(&socket, &old_links, address, local, NeighborMessage::Release);
        }
    }

    if claims.owned().count() > 0 && keeps_serving.await {
        for (address, local) in claims.suspend() {
            send_message(&socket, &links, address, local, NeighborMessage::Announce);
        }
    }
    for (address, local) in claims.set_candidates(&BTreeMap::new(), ctx.clock.monotonic()) {
        send_message(&socket, &links, address, local, NeighborMessage::Release);
    }
    Ok(())
}

/// Replies to a request, or updates the election state.
fn handle_message<A: NeighborProtocol>(
    claims: &mut Claims<A>,
    links: &Links<A>,
    socket: &UdpSocket,
    received: ReceivedMessage<A>,
    now: Duration,
) {
    let ReceivedMessage { address, from, message, interface } = received;
    let Some((link, _)) = links.get(&address) else { return };
    if ![0, link.ifindex()].contains(&interface) {
        return;
    }

    match (message, claims.as_owner(address)) {
        (NeighborMessage::Announce, _) => claims.on_announce(address, from, now),
        (NeighborMessage::Release, None) => claims.on_release(address, from.mac, now),
        (NeighborMessage::Release, Some(local)) => {
            send_message(socket, links, address, local, NeighborMessage::Announce)
        }
        (NeighborMessage::Request(_), Some(local)) => {
            send_message(socket, links, address, local, message)
        }
        (NeighborMessage::Request(_), None) => {}
    }
}

/// Sends a message on the interface whose subnet contains `address`. Failures are only logged.
fn send_message<A: NeighborProtocol>(
    socket: &UdpSocket,
    links: &Links<A>,
    address: A,
    local: Speaker,
    message: NeighborMessage<A::Requester>,
) {
    let Some((link, _)) = links.get(&address) else { return };
    if let Err(error) = address.send(socket, link, local, message) {
        // The next announcement follows shortly.
        tracing::debug!(%error, %address, ?message, "failed to send announcement");
    }
}

/// Waits for the next relevant ARP or NDP message.
async fn receive<A: NeighborProtocol>(socket: &UdpSocket) -> std::io::Result<ReceivedMessage<A>> {
    loop {
        match socket.async_io(Interest::READABLE, || Ok(A::recv(socket)?)).await {
            Ok(Some(received)) => return Ok(received),
            Ok(None) => {}
            // The socket reports once that an interface went down.
            Err(error) if error.raw_os_error() == Some(Errno::ENETDOWN as i32) => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

    fn mac(last: u8) -> Mac {
        [2, 0, 0, 0, 0, last]
    }

    fn speaker(name: u8, penalty: Penalty) -> Speaker {
        Speaker { penalty, mac: mac(name) }
    }

    /// Simulates nodes on one network. Returns each announcement as (time in ms, node).
    fn simulate(nodes: &mut [(u8, Claims<Ipv4Addr>)], from_ms: u64, to_ms: u64) -> Vec<(u64, u8)> {
        let mut announcements = Vec::new();
        for ms in from_ms..to_ms {
            let now = Duration::from_millis(ms);
            for at in 0..nodes.len() {
                let speaker = nodes[at].0;
                for (address, from) in nodes[at].1.due(now) {
                    announcements.push((ms, speaker));
                    for (_, other) in nodes.iter_mut().filter(|(name, _)| *name != speaker) {
                        other.on_announce(address, from, now);
                    }
                }
            }
        }

        announcements
    }

    fn node(name: u8, now_ms: u64) -> (u8, Claims<Ipv4Addr>) {
        let mut claims = Claims(BTreeMap::new());
        claims.set_candidates(&[(ADDRESS, speaker(name, 0))].into(), Duration::from_millis(now_ms));
        (name, claims)
    }

    fn owners(nodes: &[(u8, Claims<Ipv4Addr>)]) -> Vec<u8> {
        let is_owner = nodes.iter().filter(|(_, claims)| claims.as_owner(ADDRESS).is_some());
        is_owner.map(|(name, _)| *name).collect()
    }

    #[test]
    fn ip_has_one_owner_and_fails_over_within_two_seconds() {
        let mut nodes: Vec<_> = (1..=5).map(|name| node(name, 0)).collect();
        simulate(&mut nodes, 0, 5000);

        let [first] = owners(&nodes)[..] else { panic!("{:?}", owners(&nodes)) };
        nodes.retain(|(name, _)| *name != first);

        let announcements = simulate(&mut nodes, 5000, 8000);
        assert!(announcements[0].0 < 7000, "{announcements:?}");

        let [second] = owners(&nodes)[..] else { panic!("{:?}", owners(&nodes)) };

        // A returning node does not preempt the new owner.
        nodes.push(node(first, 8000));
        simulate(&mut nodes, 8000, 12_000);
        assert_eq!(owners(&nodes), [second]);
    }

    #[test]
    fn ip_moves_only_to_a_node_that_is_better_for_long_enough() {
        // Node 2 owns the IP. Each step has the penalties of nodes 1 and 2, and lasts for some ms.
        let cases = [
            ("the owner fails", vec![([0, 4], 1600)], vec![2, 1]),
            ("it recovers", vec![([0, 4], 2000), ([0, 0], 9000)], vec![2, 1]),
            ("the owner sees a common fault first", vec![([0, 2], 700), ([2, 2], 9000)], vec![2]),
            ("and its end last", vec![([2, 2], 3000), ([0, 2], 2500), ([0, 0], 9000)], vec![2]),
            ("no node is well", vec![([4, 7], 9000)], vec![2, 1]),
            ("the other is worse", vec![([7, 4], 9000)], vec![2]),
            ("the other flaps", [([7, 1], 500), ([0, 1], 1900)].repeat(5), vec![2]),
        ];

        for (case, steps, expected) in cases {
            let mut nodes = [node(1, 1000), node(2, 0)];
            let mut now_ms = 3000;
            let mut announcements = simulate(&mut nodes, 0, now_ms);

            for (penalties, length_ms) in steps {
                for ((name, claims), penalty) in nodes.iter_mut().zip(penalties) {
                    let candidates = [(ADDRESS, speaker(*name, penalty))].into();
                    claims.set_candidates(&candidates, Duration::from_millis(now_ms));
                }
                announcements.extend(simulate(&mut nodes, now_ms, now_ms + length_ms));
                now_ms += length_ms;
            }

            let mut history = Vec::from_iter(announcements.iter().map(|(_, name)| *name));
            history.dedup();
            assert_eq!(history, expected, "{case}");
            assert_eq!(owners(&nodes).len(), 1, "{case}");
        }
    }

    #[test]
    fn ip_waits_a_limited_time_for_an_owner_that_restarts() {
        for (back_at_ms, expected) in [(9000, 2), (12_000, 1)] {
            let mut nodes = [node(1, 1000), node(2, 0)];
            simulate(&mut nodes, 0, 3000);

            let now = Duration::from_millis(3000);
            for (address, from) in nodes[1].1.suspend() {
                nodes[0].1.on_announce(address, from, now);
            }
            assert_eq!(nodes[1].1.set_candidates(&BTreeMap::new(), now), []);
            simulate(&mut nodes, 3000, back_at_ms);

            nodes[1] = node(2, back_at_ms);
            simulate(&mut nodes, back_at_ms, 20_000);
            assert_eq!(owners(&nodes), [expected]);
        }
    }

    #[test]
    fn healed_partition_leaves_one_owner() {
        let mut one = [node(1, 0)];
        let mut two = [node(2, 0)];
        simulate(&mut one, 0, 2000);
        simulate(&mut two, 0, 2000);

        let [one] = one;
        let [two] = two;
        let mut both = [two, one];
        assert_eq!(owners(&both), [2, 1]);
        simulate(&mut both, 2000, 3000);
        assert_eq!(owners(&both), [1]);
    }

    #[test]
    fn released_ip_is_taken_over_immediately() {
        let mut nodes = [node(1, 0), node(2, 0)];
        simulate(&mut nodes, 0, 2000);

        let [first] = owners(&nodes)[..] else { panic!("{:?}", owners(&nodes)) };
        let now = Duration::from_millis(2000);
        for (name, claims) in &mut nodes {
            if *name == first {
                assert_eq!(
                    claims.set_candidates(&BTreeMap::new(), now),
                    [(ADDRESS, speaker(first, 0))]
                );
            } else {
                claims.on_release(ADDRESS, mac(first), now);
            }
        }

        let announcements = simulate(&mut nodes, 2000, 3000);
        assert!(announcements[0].0 <= 2000 + 320, "{announcements:?}");
    }
}
