//! Layer 2 announcement of LoadBalancer IPs by ARP or NDP, similar to MetalLB's L2 mode.
//!
//! One eligible node owns each IP. It announces the IP several times a second, and another node
//! takes over when the announcements stop. The election needs no API server, which may have run on
//! the failed host. `Claims` holds the election logic.

mod arp;
mod ndp;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;

use crate::model::{Address, Cidr};

/// Interval between the owner's announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(400);

/// Time without an announcement after which another node takes over.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(1200);

/// How long a new candidate listens before it claims an IP.
const INITIAL_LISTEN: Duration = Duration::from_millis(600);

/// Number of backoff slots. Candidates wait for different times, so that the others hear the first
/// one. The order differs per IP.
const BACKOFF_SLOTS: u64 = 8;
const BACKOFF_SLOT: Duration = Duration::from_millis(40);

/// Interval between rescans of the network interfaces.
const INTERFACE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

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
    from: Mac,
    message: NeighborMessage<A::Requester>,
    /// The interface index, or 0 if unknown.
    interface: usize,
}

/// The address resolution protocol of an IP family.
pub(crate) trait NeighborProtocol: Address + Hash {
    /// The address of a requester.
    type Requester: Debug + Copy + PartialEq + Eq + Send + Sync;

    /// Opens a non-blocking raw socket.
    fn open() -> anyhow::Result<std::net::UdpSocket>;

    /// Returns the subnet of an interface with this address and netmask.
    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>>;

    /// Joins (`join` is true) or leaves the multicast group for this IP's requests, if the protocol
    /// has one.
    fn set_membership(self, _socket: &UdpSocket, _link: &LinkAddr, _join: bool) {}

    /// Sends a message about this IP from `local_mac`.
    fn send(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        own: Mac,
        word: NeighborMessage<Self::Requester>,
    ) -> nix::Result<usize>;

    /// Reads the next packet. Returns `None` if it is irrelevant.
    fn recv(socket: &UdpSocket) -> nix::Result<Option<ReceivedMessage<Self>>>;
}

/// This node's election state for one IP.
#[derive(Debug)]
struct Claim {
    local_mac: Mac,
    /// Whether this node owns the IP.
    is_owner: bool,
    /// When to announce next, unless another node does first.
    next_announcement: Duration,
    /// The MAC address of the last other announcer.
    last_owner: Option<Mac>,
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
    /// Sets the candidate IPs and their local MAC addresses. Returns the owned IPs that are
    /// released.
    fn set_candidates(&mut self, candidates: &BTreeMap<A, Mac>, now: Duration) -> Vec<(A, Mac)> {
        let mut released = Vec::new();
        self.0.retain(|address, claim| {
            let keep = candidates.get(address) == Some(&claim.local_mac);
            if !keep && claim.is_owner {
                released.push((*address, claim.local_mac));
            }
            keep
        });

        for (address, local_mac) in candidates {
            let first_announcement = now + INITIAL_LISTEN + claim_backoff(*address, *local_mac);
            let new_claim = || Claim {
                local_mac: *local_mac,
                is_owner: false,
                next_announcement: first_announcement,
                last_owner: None,
            };
            self.0.entry(*address).or_insert_with(new_claim);
        }

        released
    }

    /// Claims and returns the IPs that are due for an announcement.
    fn due(&mut self, now: Duration) -> Vec<A> {
        let due = self.0.iter_mut().filter(|(_, claim)| claim.next_announcement <= now);
        due.map(|(address, claim)| {
            if !claim.is_owner {
                tracing::info!(%address, "announcing IP from this node");
            }
            (claim.is_owner, claim.next_announcement) = (true, now + ANNOUNCE_INTERVAL);
            *address
        })
        .collect()
    }

    /// Returns the time of the next announcement.
    fn next_deadline(&self) -> Option<Duration> {
        self.0.values().map(|claim| claim.next_announcement).min()
    }

    /// Handles another node's announcement. In a conflict, the lower MAC address wins and announces
    /// again.
    fn on_announce(&mut self, address: A, from: Mac, now: Duration) {
        let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.local_mac != from) else {
            return;
        };

        if claim.is_owner && claim.local_mac < from {
            claim.next_announcement = now;
            return;
        }

        if claim.is_owner {
            tracing::info!(%address, "another node took over IP");
        }

        let takeover_time = now + TAKEOVER_TIMEOUT + claim_backoff(address, claim.local_mac);
        (claim.is_owner, claim.next_announcement, claim.last_owner) =
            (false, takeover_time, Some(from));
    }

    /// Handles the owner's release of an IP, so that takeover need not wait for the timeout.
    fn on_release(&mut self, address: A, from: Mac, now: Duration) {
        if let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.last_owner == Some(from))
        {
            claim.next_announcement = now + claim_backoff(address, claim.local_mac);
        }
    }

    /// Returns the IPs that this node owns, in order.
    fn owned(&self) -> impl Iterator<Item = A> {
        self.0.iter().filter(|(_, claim)| claim.is_owner).map(|(address, _)| *address)
    }

    /// Returns the local MAC address if this node owns the IP.
    fn owned_mac(&self, address: A) -> Option<Mac> {
        self.0.get(&address).filter(|claim| claim.is_owner).map(|claim| claim.local_mac)
    }
}

/// The local interface on whose subnet each IP lies.
type Links<A> = BTreeMap<A, (LinkAddr, Mac)>;

/// Finds the interface and MAC address for each IP that is on a local subnet.
fn find_links<A: NeighborProtocol>(addresses: &BTreeSet<A>) -> anyhow::Result<Links<A>> {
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
    Ok(addresses.iter().filter_map(find_link).collect())
}

/// Returns whether an IP is on a local subnet.
pub(crate) fn is_on_link<A: NeighborProtocol>(address: A) -> bool {
    find_links(&[address].into()).is_ok_and(|links| !links.is_empty())
}

/// The handle of a running announcer.
pub(crate) struct Announcer<A> {
    /// Sets the IPs that this node is a candidate for. Dropping it stops the announcer.
    pub(crate) candidates: watch::Sender<BTreeSet<A>>,
    /// The IPs that this node owns.
    pub(crate) owned: watch::Receiver<BTreeSet<A>>,
}

/// Starts the announcer. It opens no socket until there are candidate IPs.
pub(crate) fn start<A: NeighborProtocol>(ctx: &Context) -> Announcer<A> {
    let (candidates, candidate_ips) = watch::channel(BTreeSet::new());
    let (owned_ips, owned) = watch::channel(BTreeSet::new());
    ctx.tasks.spawn_critical("IP announcer", run::<A>(candidate_ips, owned_ips, ctx.clone()));
    Announcer { candidates, owned }
}

/// Runs the election and answers address resolution requests until shutdown.
async fn run<A: NeighborProtocol>(
    mut candidate_ips: watch::Receiver<BTreeSet<A>>,
    owned_ips: watch::Sender<BTreeSet<A>>,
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
        for address in claims.due(now) {
            send_message(&socket, &links, address, NeighborMessage::Announce);
        }
        if !owned_ips.is_closed() && !claims.owned().eq(owned_ips.borrow().iter().copied()) {
            owned_ips.send_replace(claims.owned().collect());
        }

        let wait =
            claims.next_deadline().map_or(Duration::MAX, |deadline| deadline.saturating_sub(now));
        let candidates = tokio::select! {
            biased; // Check shutdown first, so that owned IPs are released.
            () = ctx.shutdown.cancelled() => BTreeSet::new(),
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
        let old_links = std::mem::replace(&mut links, self::find_links(&candidates)?);
        for (these, excluded, join) in [(&old_links, &links, false), (&links, &old_links, true)] {
            for (address, (link, _)) in
                these.iter().filter(|(address, _)| !excluded.contains_key(address))
            {
                address.set_membership(&socket, link, join);
            }
        }

        let macs = links.iter().map(|(address, (_, mac))| (*address, *mac)).collect();
        for (address, _) in claims.set_candidates(&macs, ctx.clock.monotonic()) {
            send_message(&socket, &old_links, address, NeighborMessage::Release);
        }
        if ctx.shutdown.is_cancelled() {
            return Ok(());
        }
    }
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

    match (message, claims.owned_mac(address).is_some()) {
        (NeighborMessage::Announce, _) => claims.on_announce(address, from, now),
        (NeighborMessage::Release, false) => claims.on_release(address, from, now),
        (NeighborMessage::Release, true) => {
            send_message(socket, links, address, NeighborMessage::Announce)
        }
        (NeighborMessage::Request(_), true) => send_message(socket, links, address, message),
        (NeighborMessage::Request(_), false) => {}
    }
}

/// Sends a message on the interface whose subnet contains `address`. Failures are only logged.
fn send_message<A: NeighborProtocol>(
    socket: &UdpSocket,
    links: &Links<A>,
    address: A,
    message: NeighborMessage<A::Requester>,
) {
    let Some((link, local_mac)) = links.get(&address) else { return };
    if let Err(error) = address.send(socket, link, *local_mac, message) {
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

    /// Simulates nodes on one network. Returns each announcement as (time in ms, node).
    fn simulate(nodes: &mut [(u8, Claims<Ipv4Addr>)], from_ms: u64, to_ms: u64) -> Vec<(u64, u8)> {
        let mut announcements = Vec::new();
        for ms in from_ms..to_ms {
            let now = Duration::from_millis(ms);
            for at in 0..nodes.len() {
                let speaker = nodes[at].0;
                for address in nodes[at].1.due(now) {
                    announcements.push((ms, speaker));
                    for (_, other) in nodes.iter_mut().filter(|(name, _)| *name != speaker) {
                        other.on_announce(address, mac(speaker), now);
                    }
                }
            }
        }

        announcements
    }

    fn node(name: u8, now_ms: u64) -> (u8, Claims<Ipv4Addr>) {
        let mut claims = Claims(BTreeMap::new());
        claims.set_candidates(&[(ADDRESS, mac(name))].into(), Duration::from_millis(now_ms));
        (name, claims)
    }

    fn owners(nodes: &[(u8, Claims<Ipv4Addr>)]) -> Vec<u8> {
        let is_owner = nodes.iter().filter(|(_, claims)| claims.owned_mac(ADDRESS).is_some());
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
                assert_eq!(claims.set_candidates(&BTreeMap::new(), now), [(ADDRESS, mac(first))]);
            } else {
                claims.on_release(ADDRESS, mac(first), now);
            }
        }

        let announcements = simulate(&mut nodes, 2000, 3000);
        assert!(announcements[0].0 <= 2000 + 320, "{announcements:?}");
    }
}
