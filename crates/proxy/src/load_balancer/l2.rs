//! Tells the network where the balancers' addresses are: one node of those that could serve an address answers for it, by ARP or
//! by what IPv6 has in its place.
//!
//! Nobody is asked who: the one that answers says so several times a second, and where that stops another one begins. So it
//! works without the API server, which may have been on the machine that is lost. [`Claims`] decides, purely. When the process
//! dies the node falls silent, and so loses its addresses.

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

/// How often a node says that it has an address.
const AGAIN: Duration = Duration::from_millis(400);
/// After so long without a word another node takes it.
const SILENCE: Duration = Duration::from_millis(1200);
/// What a newcomer listens before it speaks.
const LISTEN: Duration = Duration::from_millis(600);
/// Nodes begin at different moments, so that the first is heard by the others; which one is first differs by address.
const STEPS: u64 = 8;
const STEP: Duration = Duration::from_millis(40);

/// How often interfaces are looked at, which come and go.
const REFRESH: Duration = Duration::from_secs(10);

/// The hardware address of an interface.
type Mac = [u8; 6];

/// What is said of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Word<Asker> {
    /// It is here.
    Here,
    /// It is here no more; or somebody new would like to have it.
    Free,
    /// Somebody asks where it is; as our own word, the answer to him.
    Asked(Asker),
}

/// What was heard of an address, and from where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Heard<A: Speech> {
    address: A,
    from: Mac,
    word: Word<A::Asker>,
    /// The interface; 0 where that is not known.
    interface: usize,
}

/// How the hosts of a network learn where an address of this family is.
pub(crate) trait Speech: Address + Hash {
    /// Who wants to know.
    type Asker: Debug + Copy + PartialEq + Eq + Send + Sync;

    /// A socket for it that does not block.
    fn open() -> anyhow::Result<std::net::UdpSocket>;

    /// The network on which an interface with this address and mask is.
    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>>;

    /// Begins to hear questions for the address, or ends to, where not all are heard anyway.
    fn listen(self, _socket: &UdpSocket, _link: &LinkAddr, _begin: bool) {}

    /// Says something of the address, which is ours at `own`.
    fn say(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        own: Mac,
        word: Word<Self::Asker>,
    ) -> nix::Result<usize>;

    /// Takes the next message; none if it is about something else.
    fn hear(socket: &UdpSocket) -> nix::Result<Option<Heard<Self>>>;
}

/// What a node thinks about one address.
#[derive(Debug)]
struct Claim {
    own: Mac,
    /// Whether we answer for it.
    ours: bool,
    /// When to speak next, if nobody else does.
    at: Duration,
    /// Who spoke last.
    heard: Option<Mac>,
}

/// The addresses that this node could serve.
#[derive(Debug)]
struct Claims<A>(BTreeMap<A, Claim>);

/// How long a node waits after the others.
fn delay(address: impl Hash, own: Mac) -> Duration {
    let mut hasher = DefaultHasher::new();
    (address, own).hash(&mut hasher);
    STEP * u32::try_from(hasher.finish() % STEPS).unwrap_or(0)
}

impl<A: Speech> Claims<A> {
    /// Takes part for exactly these addresses, on interfaces with these hardware addresses. Returns those that are given up.
    fn set(&mut self, wanted: &BTreeMap<A, Mac>, now: Duration) -> Vec<(A, Mac)> {
        let mut left = Vec::new();
        self.0.retain(|address, claim| {
            let stays = wanted.get(address) == Some(&claim.own);
            if !stays && claim.ours {
                left.push((*address, claim.own));
            }
            stays
        });
        for (address, own) in wanted {
            let at = now + LISTEN + delay(*address, *own);
            let new = || Claim { own: *own, ours: false, at, heard: None };
            self.0.entry(*address).or_insert_with(new);
        }
        left
    }

    /// The addresses to speak up for now. Who does so has them.
    fn due(&mut self, now: Duration) -> Vec<A> {
        let due = self.0.iter_mut().filter(|(_, claim)| claim.at <= now);
        due.map(|(address, claim)| {
            if !claim.ours {
                tracing::info!(%address, "this node answers for a balancer's address");
            }
            (claim.ours, claim.at) = (true, now + AGAIN);
            *address
        })
        .collect()
    }

    /// When there is something to say next.
    fn next(&self) -> Option<Duration> {
        self.0.values().map(|claim| claim.at).min()
    }

    /// Somebody else says that he has an address. Of two the lower one keeps it, and the other hears of that.
    fn heard(&mut self, address: A, from: Mac, now: Duration) {
        let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.own != from) else {
            return;
        };
        if claim.ours && claim.own < from {
            claim.at = now;
            return;
        }
        if claim.ours {
            tracing::info!(%address, "another node answers for a balancer's address");
        }
        let at = now + SILENCE + delay(address, claim.own);
        (claim.ours, claim.at, claim.heard) = (false, at, Some(from));
    }

    /// Who had an address gives it up: nobody has to wait until he is missed.
    fn left(&mut self, address: A, from: Mac, now: Duration) {
        if let Some(claim) = self.0.get_mut(&address).filter(|claim| claim.heard == Some(from)) {
            claim.at = now + delay(address, claim.own);
        }
    }

    /// Our hardware address, if we answer for this one.
    fn answer(&self, address: A) -> Option<Mac> {
        self.0.get(&address).filter(|claim| claim.ours).map(|claim| claim.own)
    }
}

/// Interfaces by the addresses that are on their networks.
type Links<A> = BTreeMap<A, (LinkAddr, Mac)>;

/// The interfaces on whose networks `addresses` are, and their hardware addresses.
fn links<A: Speech>(addresses: &BTreeSet<A>) -> anyhow::Result<Links<A>> {
    let (mut hardware, mut networks) = (BTreeMap::new(), Vec::new());
    for interface in getifaddrs().context("list interfaces")? {
        let Some(address) = interface.address else { continue };
        if let Some(link) = address.as_link_addr() {
            hardware.insert(interface.interface_name, *link);
        } else if let Some(network) = interface.netmask.and_then(|m| A::network(&address, &m)) {
            networks.push((interface.interface_name, network));
        }
    }
    let link = |address: &A| {
        let single = 8 * address.bytes().len();
        let on = |(_, network): &&(String, Cidr<A>)| {
            usize::from(network.prefix) < single && network.contains(*address)
        };
        let (name, _) = networks.iter().find(on)?;
        let link = *hardware.get(name)?;
        Some((*address, (link, link.addr()?)))
    };
    Ok(addresses.iter().filter_map(link).collect())
}

/// Takes part in answering for the addresses that are sent, as a part of `ctx`. Without any this costs nothing.
pub(crate) fn start<A: Speech>(ctx: &Context) -> watch::Sender<BTreeSet<A>> {
    let (tell, wanted) = watch::channel(BTreeSet::new());
    ctx.tasks.part("balancers' addresses", run::<A>(wanted, ctx.clone()));
    tell
}

async fn run<A: Speech>(
    mut wanted: watch::Receiver<BTreeSet<A>>,
    ctx: Context,
) -> anyhow::Result<()> {
    while wanted.borrow_and_update().is_empty() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = wanted.changed() => if changed.is_err() {
                return Ok(()); // who names them is gone, and we with it
            },
        }
    }
    // Tokio only waits for it, and has no type of its own for such a socket.
    let socket = UdpSocket::from_std(A::open()?)?;
    let (mut claims, mut links) = (Claims(BTreeMap::new()), Links::new());
    let mut refresh = tokio::time::interval(REFRESH);
    loop {
        let now = ctx.clock.monotonic();
        for address in claims.due(now) {
            say(&socket, &links, address, Word::Here);
        }
        let wait = claims.next().map_or(Duration::MAX, |at| at.saturating_sub(now));
        let names = tokio::select! {
            biased; // so that who leaves says so
            () = ctx.shutdown.cancelled() => BTreeSet::new(),
            changed = wanted.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                wanted.borrow_and_update().clone()
            }
            heard = receive(&socket) => {
                let heard = heard.context("listen to the network")?;
                hear(&mut claims, &links, &socket, heard, ctx.clock.monotonic());
                continue;
            }
            _ = refresh.tick() => wanted.borrow().clone(),
            () = tokio::time::sleep(wait) => continue,
        };
        let before = std::mem::replace(&mut links, self::links(&names)?);
        for (old, new, begin) in [(&before, &links, false), (&links, &before, true)] {
            for (address, (link, _)) in old.iter().filter(|(address, _)| !new.contains_key(address))
            {
                address.listen(&socket, link, begin);
            }
        }
        let macs = links.iter().map(|(address, (_, mac))| (*address, *mac)).collect();
        for (address, _) in claims.set(&macs, ctx.clock.monotonic()) {
            say(&socket, &before, address, Word::Free);
        }
        if ctx.shutdown.is_cancelled() {
            return Ok(());
        }
    }
}

/// Answers a question, or notes what others say.
fn hear<A: Speech>(
    claims: &mut Claims<A>,
    links: &Links<A>,
    socket: &UdpSocket,
    heard: Heard<A>,
    now: Duration,
) {
    let Heard { address, from, word, interface } = heard;
    let Some((link, _)) = links.get(&address) else { return };
    if ![0, link.ifindex()].contains(&interface) {
        return;
    }
    match (word, claims.answer(address).is_some()) {
        (Word::Here, _) => claims.heard(address, from, now),
        (Word::Free, false) => claims.left(address, from, now),
        (Word::Free, true) => say(socket, links, address, Word::Here),
        (Word::Asked(_), true) => say(socket, links, address, word),
        (Word::Asked(_), false) => {}
    }
}

fn say<A: Speech>(socket: &UdpSocket, links: &Links<A>, address: A, word: Word<A::Asker>) {
    let Some((link, own)) = links.get(&address) else { return };
    if let Err(error) = address.say(socket, link, *own, word) {
        // The next one is a moment away.
        tracing::debug!(%error, %address, ?word, "not said");
    }
}

/// The next message about an address.
async fn receive<A: Speech>(socket: &UdpSocket) -> std::io::Result<Heard<A>> {
    loop {
        match socket.async_io(Interest::READABLE, || Ok(A::hear(socket)?)).await {
            Ok(Some(heard)) => return Ok(heard),
            Ok(None) => {}
            // An interface that went down says so once.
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

    /// Nodes on one network, of which some may be lost.
    fn play(nodes: &mut [(u8, Claims<Ipv4Addr>)], from_ms: u64, to_ms: u64) -> Vec<(u64, u8)> {
        let mut said = Vec::new();
        for ms in from_ms..to_ms {
            let now = Duration::from_millis(ms);
            for at in 0..nodes.len() {
                let speaker = nodes[at].0;
                for address in nodes[at].1.due(now) {
                    said.push((ms, speaker));
                    for (_, other) in nodes.iter_mut().filter(|(name, _)| *name != speaker) {
                        other.heard(address, mac(speaker), now);
                    }
                }
            }
        }
        said
    }

    fn node(name: u8, now_ms: u64) -> (u8, Claims<Ipv4Addr>) {
        let mut claims = Claims(BTreeMap::new());
        claims.set(&[(ADDRESS, mac(name))].into(), Duration::from_millis(now_ms));
        (name, claims)
    }

    fn holders(nodes: &[(u8, Claims<Ipv4Addr>)]) -> Vec<u8> {
        let ours = nodes.iter().filter(|(_, claims)| claims.answer(ADDRESS).is_some());
        ours.map(|(name, _)| *name).collect()
    }

    #[test]
    fn one_node_has_an_address_and_another_takes_it_within_two_seconds() {
        let mut nodes: Vec<_> = (1..=5).map(|name| node(name, 0)).collect();
        play(&mut nodes, 0, 5000);
        let [first] = holders(&nodes)[..] else { panic!("{:?}", holders(&nodes)) };
        nodes.retain(|(name, _)| *name != first);
        let said = play(&mut nodes, 5000, 8000);
        assert!(said[0].0 < 7000, "{said:?}");
        let [second] = holders(&nodes)[..] else { panic!("{:?}", holders(&nodes)) };
        // Who comes back does not take it again.
        nodes.push(node(first, 8000));
        play(&mut nodes, 8000, 12_000);
        assert_eq!(holders(&nodes), [second]);
    }

    #[test]
    fn after_a_divided_network_one_keeps_it() {
        let (mut one, mut two) = ([node(1, 0)], [node(2, 0)]);
        play(&mut one, 0, 2000);
        play(&mut two, 0, 2000);
        let ([one], [two]) = (one, two);
        let mut both = [two, one];
        assert_eq!(holders(&both), [2, 1]);
        play(&mut both, 2000, 3000);
        assert_eq!(holders(&both), [1]);
    }

    #[test]
    fn who_leaves_is_followed_at_once() {
        let mut nodes = [node(1, 0), node(2, 0)];
        play(&mut nodes, 0, 2000);
        let [first] = holders(&nodes)[..] else { panic!("{:?}", holders(&nodes)) };
        let now = Duration::from_millis(2000);
        for (name, claims) in &mut nodes {
            if *name == first {
                assert_eq!(claims.set(&BTreeMap::new(), now), [(ADDRESS, mac(first))]);
            } else {
                claims.left(ADDRESS, mac(first), now);
            }
        }
        let said = play(&mut nodes, 2000, 3000);
        assert!(said[0].0 <= 2000 + 320, "{said:?}");
    }
}
