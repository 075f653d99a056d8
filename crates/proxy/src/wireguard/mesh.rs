//! Decides how this node reaches each other node: directly, through a relay, or not at all. It does
//! no I/O.
//!
//! WireGuard accepts a pod address only from the one peer that it also sends that address to, so
//! both ends must choose the same path. They choose it from what both know: the time of their last
//! handshake, and the relays that each has published.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;

use super::device::{PeerConfig, PeerState};
use super::keys::PublicKey;
use super::members::{Member, Members};

/// Keeps the mappings of NATs open, which last 30 seconds or more, and causes handshakes.
const KEEPALIVE_S: u16 = 20;

/// How long a handshake proves a direct path. A session lasts at most 180 seconds, and the next
/// keepalive renews it.
const HANDSHAKE_VALIDITY: Duration = Duration::from_secs(210);

/// How long a node with a direct path may send nothing before it is pinged. Silence alone proves
/// nothing, because WireGuard sends no keepalives to a peer from which it receives them.
const PROBE_AFTER_SILENCE: Duration = Duration::from_secs(10);

/// How long after the first such ping the direct path has failed. WireGuard acknowledges any packet
/// within ten seconds, even if a firewall then drops it, and repeats a handshake after 15.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long each of a node's endpoints is tried. WireGuard repeats a handshake every five seconds.
const ENDPOINT_ATTEMPT: Duration = Duration::from_secs(6);

/// How long a node's change of key is awaited, and how soon that wait may begin again.
const KEY_CHANGE_WAIT: Duration = Duration::from_secs(15);
const KEY_CHANGE_COOLDOWN: Duration = Duration::from_secs(300);

/// Consecutive missed pings after which a relay is no longer used.
const RELAY_MISSES_MAX: u8 = 3;

/// Limit of each list of node names that is published.
const NAMES_MAX: usize = 8;

/// How long a node may be without a path before that is reported, as each is when it joins.
const REPORT_DELAY: Duration = Duration::from_secs(15);

/// The minimum MTU of IPv6.
pub(super) const MTU_MIN: u32 = 1280;

/// A point in time on both clocks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Now {
    pub(super) monotonic: Duration,
    pub(super) unix_s: i64,
}

/// What the interface must be like.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) peers: BTreeMap<PublicKey, PeerConfig>,
    /// The nodes whose traffic goes through the interface.
    pub(super) encrypted_nodes: BTreeSet<String>,
    /// Their pod CIDRs, each with its MTU.
    pub(super) pod_routes: BTreeMap<IpNet, u32>,
    /// Their own addresses, as far as these are proven, each with its MTU.
    pub(super) node_routes: BTreeMap<IpAddr, u32>,
    /// The relays that work.
    pub(super) relays: Vec<String>,
    pub(super) relayed_nodes: usize,
    pub(super) unreachable: Vec<String>,
    pub(super) without_key: Vec<String>,
    /// Whether there is a path to every node.
    pub(super) reaches_all: bool,
    /// Whether a node is about to use its next key.
    pub(super) awaits_key_change: bool,
}

/// What has been observed of one node. It outlasts the node's keys, and the interface.
#[derive(Debug, Default)]
struct History {
    /// The Unix time of the last handshake.
    handshake_s: i64,
    /// Until when that proves a direct path. It is monotonic, so a step of the clock does no harm.
    direct_until: Duration,
    /// When it last had a path, or was first seen.
    reached_at: Duration,
    /// The endpoint that the interface last had for it.
    endpoint: Option<SocketAddr>,
    /// The address from which its authenticated packets arrive.
    proven_address: Option<IpAddr>,
    /// The key of the peer that was last observed.
    key: Option<PublicKey>,
    /// The bytes that peer had received. `None` if the endpoint was set since.
    received_bytes: Option<u64>,
    /// The same counter regardless of the endpoint, and when it last changed.
    heard_bytes: u64,
    heard_at: Duration,
    /// When it was first pinged since then.
    probed_at: Option<Duration>,
    /// When the last wait for a change of its key began.
    key_change_awaited_at: Option<Duration>,
    published_endpoints: Vec<SocketAddr>,
    attempts: usize,
    next_attempt_at: Duration,
    missed_pings: u8,
    /// Whether a ping was missed since the last plan.
    has_missed_ping: bool,
}

impl History {
    fn observe(&mut self, key: PublicKey, peer: &PeerState, now: Now) {
        // Another peer's counter would pass for packets from the endpoint that this node has set.
        if self.key.replace(key) != Some(key) {
            self.received_bytes = None;
        }

        if peer.handshake_s != 0 && peer.handshake_s != self.handshake_s {
            let age = Duration::from_secs((now.unix_s - peer.handshake_s).try_into().unwrap_or(0));
            self.direct_until = now.monotonic + HANDSHAKE_VALIDITY.saturating_sub(age);
            self.handshake_s = peer.handshake_s;
        }

        // Both nodes notice the silence, and both return to the direct path at the next handshake.
        if peer.received_bytes != self.heard_bytes {
            self.heard_bytes = peer.received_bytes;
            self.heard_at = now.monotonic;
            self.probed_at = None;
        } else if self.probed_at.is_some_and(|at| now.monotonic >= at + PROBE_TIMEOUT) {
            self.direct_until = Duration::ZERO;
        }

        // Each packet moves the endpoint to its source. The allowed IPs show what was proven before
        // the proxy restarted.
        let address = peer.endpoint.map(|endpoint| endpoint.ip());
        let has_received = self.received_bytes.is_some_and(|bytes| peer.received_bytes > bytes);
        let was_proven = address.is_some_and(|ip| peer.allowed_ips.contains(&ip.into()));
        if has_received || was_proven {
            self.proven_address = address;
        } else if address != self.proven_address {
            self.proven_address = None;
        }

        self.received_bytes = Some(peer.received_bytes);
        self.endpoint = peer.endpoint.or(self.endpoint);
    }

    /// Returns whether to poll quickly for the node's next key. A node may announce one forever.
    fn awaits_key_change(&mut self, now: Now) -> bool {
        self.key_change_awaited_at.take_if(|since| now.monotonic >= *since + KEY_CHANGE_COOLDOWN);
        now.monotonic < *self.key_change_awaited_at.get_or_insert(now.monotonic) + KEY_CHANGE_WAIT
    }

    fn is_direct(&self, now: Now) -> bool {
        now.monotonic < self.direct_until
    }

    /// Returns the endpoint that the node must have. One that works is kept, because it may be a
    /// NAT's. Otherwise the `published` ones take turns.
    fn choose_endpoint(&mut self, published: Vec<SocketAddr>, now: Now) -> Option<SocketAddr> {
        let has_moved = self.published_endpoints != published;
        if has_moved {
            self.published_endpoints = published;
            self.attempts = 0;
        }

        let is_due = !self.is_direct(now) && now.monotonic >= self.next_attempt_at;
        if (has_moved || is_due) && !self.published_endpoints.is_empty() {
            let index = self.attempts % self.published_endpoints.len();
            self.endpoint = Some(self.published_endpoints[index]);
            self.attempts += 1;
            self.next_attempt_at = now.monotonic + ENDPOINT_ATTEMPT;
        }
        self.endpoint
    }
}

/// The paths to the other nodes.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    histories: BTreeMap<String, History>,
}

impl Mesh {
    /// Returns the relays with a direct path. Their pings show within seconds that one has failed.
    pub(super) fn relays_to_ping<'a>(
        &'a self,
        members: &'a Members,
        now: Now,
    ) -> impl Iterator<Item = (&'a String, &'a Member)> {
        members.others.iter().filter(move |(name, member)| {
            let is_direct = self.histories.get(*name).is_some_and(|history| history.is_direct(now));
            member.is_relay && member.key.is_some() && is_direct
        })
    }

    pub(super) fn record_ping(&mut self, relay: &str, has_reply: bool) {
        if let Some(history) = self.histories.get_mut(relay) {
            history.has_missed_ping = !has_reply;
            history.missed_pings =
                if has_reply { 0 } else { history.missed_pings.saturating_add(1) };
        }
    }

    /// Returns the nodes with a direct path that must be pinged, to show whether it still works.
    pub(super) fn silent_nodes(&self, now: Now) -> Vec<String> {
        let silent = self.histories.iter().filter(|(_, history)| {
            history.is_direct(now) && now.monotonic >= history.heard_at + PROBE_AFTER_SILENCE
        });
        silent.map(|(name, _)| name.clone()).collect()
    }

    /// Notes that a ping was sent to one of the [`Self::silent_nodes`].
    pub(super) fn record_probe(&mut self, name: &str, now: Now) {
        if let Some(history) = self.histories.get_mut(name) {
            history.probed_at = history.probed_at.or(Some(now.monotonic));
        }
    }

    /// Takes note of the interface's peers.
    pub(super) fn observe(
        &mut self,
        members: &Members,
        peers: &BTreeMap<PublicKey, PeerState>,
        now: Now,
    ) {
        self.histories.retain(|name, _| members.others.contains_key(name));

        for (name, member) in &members.others {
            let was_relay =
                || members.local.as_ref().is_some_and(|local| local.relays().contains(name));
            let history = self.histories.entry(name.clone()).or_insert_with(|| History {
                reached_at: now.monotonic,
                published_endpoints: remote_endpoints(member, members),
                missed_pings: if was_relay() { 0 } else { RELAY_MISSES_MAX },
                ..History::default()
            });

            if let Some((key, peer)) =
                active_key(member, peers).and_then(|key| peers.get_key_value(&key))
            {
                history.observe(*key, peer, now);
            }
        }
    }

    /// Plans the interface after [`Self::observe`]. Until `is_enforced`, a node without a path is
    /// left to the plaintext routes.
    pub(super) fn plan(
        &mut self,
        members: &Members,
        peers: &BTreeMap<PublicKey, PeerState>,
        mtu: u32,
        is_enforced: bool,
        now: Now,
    ) -> Plan {
        let Some(local) = &members.local else { return Plan::default() };
        let relays = self.relays_to_ping(members, now).map(|(name, _)| name);
        let relays = relays.filter(|name| self.histories[*name].missed_pings < RELAY_MISSES_MAX);
        let relays = relays.take(NAMES_MAX).cloned().collect();
        let mut plan = Plan { relays, reaches_all: true, ..Plan::default() };

        // If two nodes claim an address, a relay gets it.
        let mut others = Vec::from_iter(&members.others);
        others.sort_by_key(|(_, member)| !member.is_relay);

        for (name, member) in others {
            let Some(history) = self.histories.get_mut(name) else { continue };
            let key = active_key(member, peers);
            let is_direct = key.is_some() && history.is_direct(now);
            let relay = common_relay(&plan.relays, local, member).filter(|_| !is_direct);
            let relay_key = relay.and_then(|relay| active_key(members.others.get(relay)?, peers));

            let has_path = key.is_some() && (is_direct || relay_key.is_some());
            plan.reaches_all &= has_path;
            if has_path {
                history.reached_at = now.monotonic;
            } else if now.monotonic >= history.reached_at + REPORT_DELAY {
                let list =
                    if key.is_some() { &mut plan.unreachable } else { &mut plan.without_key };
                list.extend((list.len() < NAMES_MAX).then(|| name.clone()));
            }
            let Some(key) = key else { continue };

            // After a change of this host's address, wireguard-go keeps sending from the old one
            // until the endpoint is set again.
            let is_silent = std::mem::take(&mut history.has_missed_ping);
            let current = peers.get(&key).and_then(|peer| peer.endpoint);
            let endpoint = history.choose_endpoint(remote_endpoints(member, members), now);
            let endpoint = endpoint.filter(|_| is_silent || endpoint != current);

            let peer = plan.peers.entry(key).or_default();
            peer.keepalive_s = KEEPALIVE_S;
            peer.endpoint = endpoint;
            if endpoint.is_some() {
                history.received_bytes = None;
            }

            // A peer without addresses can only complete the handshake that shows the key in use.
            if let Some(next_key) = member.next_key.filter(|next_key| *next_key != key) {
                plan.peers.entry(next_key).or_default();
                plan.awaits_key_change |= is_direct && history.awaits_key_change(now);
            }

            if has_path || is_enforced {
                let proven_address = history.proven_address.filter(|_| is_direct);
                let has_proof = |ip: &IpAddr| member.is_relay || proven_address == Some(*ip);
                let mut addresses = member.addresses.clone();
                addresses.retain(|ip| has_proof(ip) && !local.addresses.contains(ip));

                plan.add_routes(member, &addresses, relay_key.unwrap_or(key), mtu);
                plan.encrypted_nodes.insert(name.clone());
                plan.relayed_nodes += usize::from(relay_key.is_some());
            }
        }

        plan
    }
}

impl Plan {
    /// Exchanges the traffic of a node's pods and of `addresses` with the peer `via`.
    fn add_routes(&mut self, member: &Member, addresses: &[IpAddr], via: PublicKey, mtu: u32) {
        let mtu = member.state.as_ref().map_or(mtu, |state| state.mtu.max(MTU_MIN).min(mtu));
        let allowed_ips = &mut self.peers.entry(via).or_default().allowed_ips;

        for cidr in &member.cidrs {
            allowed_ips.insert(*cidr);
            self.pod_routes.insert(*cidr, mtu);
        }
        for address in addresses {
            if !self.node_routes.contains_key(address) {
                allowed_ips.insert((*address).into());
                self.node_routes.insert(*address, mtu);
            }
        }
    }
}

/// Returns the key that a node uses. A handshake shows a change sooner than its annotation does.
fn active_key(member: &Member, peers: &BTreeMap<PublicKey, PeerState>) -> Option<PublicKey> {
    let has_handshake = |key: &PublicKey| peers.get(key).is_some_and(|peer| peer.handshake_s != 0);
    member.key.map(|key| member.next_key.filter(has_handshake).unwrap_or(key))
}

/// Returns a node's endpoints, without the private addresses that this node has too.
fn remote_endpoints(member: &Member, members: &Members) -> Vec<SocketAddr> {
    let is_own = |ip| members.local.as_ref().is_some_and(|local| local.addresses.contains(&ip));
    member.endpoints.iter().copied().filter(|endpoint| !is_own(endpoint.ip())).collect()
}

/// Returns the first of the `working` relays that both nodes have published. They thus start to use
/// a relay on the same event, and both leave a failed one without the API server.
fn common_relay<'a>(working: &'a [String], local: &Member, other: &Member) -> Option<&'a String> {
    working.iter().find(|relay| local.relays().contains(relay) && other.relays().contains(relay))
}

#[cfg(test)]
mod tests;
