//! Reads and changes the keys and peers of a WireGuard interface: the kernel's through generic
//! netlink, and wireguard-go's through its socket. All calls block.
//!
//! See `include/uapi/linux/wireguard.h` and <https://www.wireguard.com/xplatform/>.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use collect_btree::CollectBTree as _;
use hex::FromHex;
use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use well_known::wireguard::SOCKET_DIR;

use super::keys::{PrivateKey, PublicKey};
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::netlink::{self, NETLINK_GENERIC};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// Allowed IPs per request. The length of a netlink attribute has 16 bits.
const ALLOWED_IPS_PER_UPDATE: usize = 512;

/// The configuration and counters of an interface.
#[derive(Clone, Default)]
pub(super) struct DeviceState {
    private_key: Option<PrivateKey>,
    port: u16,
    pub(super) peers: BTreeMap<PublicKey, PeerState>,
}

/// A peer of an interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PeerState {
    /// The source of its last authenticated packet, unless it was set since.
    pub(super) endpoint: Option<SocketAddr>,
    /// The addresses that it may send from, and that are sent to it.
    pub(super) allowed_ips: BTreeSet<IpNet>,
    pub(super) keepalive_s: u16,
    /// The Unix time of the last handshake, or 0.
    pub(super) handshake_s: i64,
    pub(super) received_bytes: u64,
}

/// The wanted configuration of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PeerConfig {
    /// `None` keeps the endpoint that the interface has.
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) allowed_ips: BTreeSet<IpNet>,
    pub(super) keepalive_s: u16,
}

/// One request that changes a peer.
#[derive(Debug, PartialEq, Eq)]
enum PeerUpdate {
    Remove,
    /// Creates or changes it. Adding an allowed IP takes it from any other peer, atomically.
    Set {
        endpoint: Option<SocketAddr>,
        keepalive_s: u16,
        added_ips: Vec<IpNet>,
    },
    ReplaceAllowedIps(Vec<IpNet>),
}

/// Returns the requests that turn `current` into `wanted`. Allowed IPs are replaced only to revoke
/// one, because that interrupts the peer's traffic for a moment.
fn peer_updates(
    current: &BTreeMap<PublicKey, PeerState>,
    wanted: &BTreeMap<PublicKey, PeerConfig>,
) -> Vec<(PublicKey, PeerUpdate)> {
    let all_wanted: BTreeSet<&IpNet> =
        wanted.values().flat_map(|peer| &peer.allowed_ips).collect_set();
    let mut updates = Vec::new();

    for (key, config) in wanted {
        let existing = current.get(key);
        let old_ips = existing.map(|peer| peer.allowed_ips.clone()).unwrap_or_default();
        let mut added_ips = Vec::from_iter(config.allowed_ips.difference(&old_ips).copied());

        if old_ips.iter().any(|ip| !all_wanted.contains(ip)) {
            let mut all = Vec::from_iter(config.allowed_ips.iter().copied());
            added_ips = all.split_off(all.len().min(ALLOWED_IPS_PER_UPDATE));
            updates.push((*key, PeerUpdate::ReplaceAllowedIps(all)));
        }

        let PeerConfig { endpoint, keepalive_s, .. } = *config;
        let set = |ips: &[IpNet]| {
            (*key, PeerUpdate::Set { endpoint, keepalive_s, added_ips: ips.to_vec() })
        };
        let is_changed =
            endpoint.is_some() || existing.is_none_or(|peer| peer.keepalive_s != keepalive_s);
        if is_changed && added_ips.is_empty() {
            updates.push(set(&[]));
        }
        updates.extend(added_ips.chunks(ALLOWED_IPS_PER_UPDATE).map(set));
    }

    let removed = current.keys().filter(|key| !wanted.contains_key(key));
    updates.extend(removed.map(|key| (*key, PeerUpdate::Remove)));
    updates
}

/// The implementation behind an interface.
#[derive(Debug, Clone)]
pub(super) enum Device {
    Kernel { family_id: u16, index: u32 },
    Userspace { socket: PathBuf },
}

impl Device {
    pub(super) fn kernel(index: u32) -> Result<Self> {
        Ok(Self::Kernel { family_id: netlink::resolve_generic_family("wireguard")?, index })
    }

    pub(super) fn userspace(interface: &str) -> Self {
        Self::Userspace { socket: Path::new(SOCKET_DIR).join(format!("{interface}.sock")) }
    }

    pub(super) fn read(&self) -> Result<DeviceState> {
        match self {
            Self::Kernel { family_id, index } => {
                let attributes = vec![WireguardAttribute::IfIndex(*index)];
                request(*family_id, WireguardCmd::GetDevice, attributes).map(parse_attributes)
            }
            Self::Userspace { socket } => {
                let lines = exchange(socket, "get=1\n")?;
                parse_lines(&lines).ok_or(Error::WireguardGoResponse)
            }
        }
    }

    /// Changes what differs from `state`. A peer that is rejected does not hold up the others.
    pub(super) fn configure(
        &self,
        state: &DeviceState,
        key: PrivateKey,
        port: u16,
        peers: &BTreeMap<PublicKey, PeerConfig>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        if state.private_key != Some(key) {
            let line = format!("private_key={}\n", hex::encode(key.0));
            outcome = self.set(WireguardAttribute::PrivateKey(key.0), &line);
        }
        if state.port != port {
            outcome = outcome.and(self.set_port(port));
        }

        for (key, update) in peer_updates(&state.peers, peers) {
            let attribute = WireguardAttribute::Peers(vec![peer_attributes(key, &update)]);
            let result = self.set(attribute, &peer_lines(key, &update));
            outcome = outcome.and(result.with_context(|| format!("peer {}", key.to_base64())));
        }
        outcome
    }

    fn set_port(&self, port: u16) -> Result<()> {
        // wireguard-go may bind the port later, and would then only log the failure.
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
            .with_context(|| format!("cannot use UDP port {port}; set proxy.wireguard_port"))?;
        self.set(WireguardAttribute::ListenPort(port), &format!("listen_port={port}\n"))
    }

    /// Sends one change, which is given in the formats of both implementations.
    fn set(&self, attribute: WireguardAttribute, lines: &str) -> Result<()> {
        match self {
            Self::Kernel { family_id, index } => {
                let attributes = vec![WireguardAttribute::IfIndex(*index), attribute];
                request(*family_id, WireguardCmd::SetDevice, attributes).map(drop)
            }
            Self::Userspace { socket } => exchange(socket, &format!("set=1\n{lines}")).map(drop),
        }
    }
}

/// Sends a request to the kernel, and returns the attributes of all responses.
fn request(
    family_id: u16,
    cmd: WireguardCmd,
    attributes: Vec<WireguardAttribute>,
) -> Result<Vec<WireguardAttribute>> {
    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(family_id);

    let flags = if cmd == WireguardCmd::GetDevice { NLM_F_DUMP } else { NLM_F_ACK };
    let select = |response: GenlMessage<WireguardMessage>| Some(response.payload.attributes);
    Ok(netlink::query(NETLINK_GENERIC, message, flags, select)?.concat())
}

fn parse_attributes(attributes: Vec<WireguardAttribute>) -> DeviceState {
    let mut state = DeviceState::default();
    for attribute in attributes {
        match attribute {
            WireguardAttribute::PrivateKey(key) => state.private_key = Some(PrivateKey(key)),
            WireguardAttribute::ListenPort(port) => state.port = port,
            WireguardAttribute::Peers(peers) => {
                peers.iter().for_each(|peer| add_peer(&mut state, peer));
            }
            _ => {}
        }
    }
    state
}

/// Adds a peer, or more of its allowed IPs: the kernel splits a long list over several messages.
fn add_peer(state: &mut DeviceState, attributes: &[WireguardPeerAttribute]) {
    let key = attributes.iter().find_map(|attribute| match attribute {
        WireguardPeerAttribute::PublicKey(key) => Some(PublicKey(*key)),
        _ => None,
    });
    let Some(key) = key else { return };

    let peer = state.peers.entry(key).or_default();
    for attribute in attributes {
        match attribute {
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_s = *seconds,
            WireguardPeerAttribute::LastHandshake(time) => peer.handshake_s = time.seconds,
            WireguardPeerAttribute::RxBytes(bytes) => peer.received_bytes = *bytes,
            WireguardPeerAttribute::AllowedIps(ips) => {
                peer.allowed_ips.extend(ips.iter().filter_map(parse_allowed_ip));
            }
            _ => {}
        }
    }
}

fn parse_allowed_ip(attributes: &WireguardAllowedIp) -> Option<IpNet> {
    let mut address = None;
    let mut prefix_len = None;
    for attribute in attributes.iter() {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(ip) => address = Some(*ip),
            WireguardAllowedIpAttr::Cidr(length) => prefix_len = Some(*length),
            _ => {}
        }
    }
    IpNet::new(address?, prefix_len?).ok()
}

fn peer_attributes(key: PublicKey, update: &PeerUpdate) -> WireguardPeer {
    let allowed_ip = |cidr: &IpNet| {
        let family = match cidr {
            IpNet::V4(_) => WireguardAddressFamily::Ipv4,
            IpNet::V6(_) => WireguardAddressFamily::Ipv6,
        };
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(family),
            WireguardAllowedIpAttr::IpAddr(cidr.addr()),
            WireguardAllowedIpAttr::Cidr(cidr.prefix_len()),
        ])
    };
    let allowed_ips =
        |ips: &[IpNet]| WireguardPeerAttribute::AllowedIps(ips.iter().map(allowed_ip).collect());

    let mut attributes = vec![WireguardPeerAttribute::PublicKey(key.0)];
    match update {
        PeerUpdate::Remove => {
            attributes.push(WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe));
        }
        PeerUpdate::Set { endpoint, keepalive_s, added_ips } => {
            attributes.extend(endpoint.map(WireguardPeerAttribute::Endpoint));
            attributes.push(WireguardPeerAttribute::PersistentKeepalive(*keepalive_s));
            attributes.push(allowed_ips(added_ips));
        }
        PeerUpdate::ReplaceAllowedIps(ips) => {
            attributes.push(WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
            attributes.push(allowed_ips(ips));
        }
    }
    WireguardPeer(attributes)
}

/// Sends a request to wireguard-go, and returns the `KEY=VALUE` lines of its response.
fn exchange(socket: &Path, request: &str) -> Result<Vec<String>> {
    let mut stream = UnixStream::connect(socket)
        .with_context(|| format!("cannot connect to wireguard-go at {}", socket.display()))?;
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    stream.write_all(format!("{request}\n").as_bytes()).context("cannot write to wireguard-go")?;

    let mut lines = Vec::new();
    for line in BufReader::new(stream).lines() {
        let line = line.context("wireguard-go does not respond")?;
        if let Some(errno) = line.strip_prefix("errno=") {
            if errno != "0" {
                return Err(Error::WireguardGoRejected(errno.to_owned()));
            }
            return Ok(lines);
        }
        lines.push(line);
    }
    Err(Error::WireguardGoClosed)
}

fn parse_lines(lines: &[String]) -> Option<DeviceState> {
    let mut state = DeviceState::default();
    let mut peers = Vec::<(PublicKey, PeerState)>::new();

    for (name, value) in lines.iter().filter_map(|line| line.split_once('=')) {
        match (name, peers.last_mut()) {
            ("private_key", _) => {
                state.private_key = Some(PrivateKey(FromHex::from_hex(value).ok()?))
            }
            ("listen_port", _) => state.port = value.parse().ok()?,
            ("public_key", _) => {
                peers.push((PublicKey(FromHex::from_hex(value).ok()?), PeerState::default()))
            }
            ("endpoint", Some((_, peer))) => peer.endpoint = value.parse().ok(),
            ("allowed_ip", Some((_, peer))) => {
                peer.allowed_ips.extend([value.parse::<IpNet>().ok()?])
            }
            ("last_handshake_time_sec", Some((_, peer))) => {
                peer.handshake_s = value.parse().ok()?
            }
            ("rx_bytes", Some((_, peer))) => peer.received_bytes = value.parse().ok()?,
            ("persistent_keepalive_interval", Some((_, peer))) => {
                peer.keepalive_s = value.parse().ok()?;
            }
            _ => {}
        }
    }

    state.peers.extend(peers);
    Some(state)
}

fn peer_lines(key: PublicKey, update: &PeerUpdate) -> String {
    let mut lines = format!("public_key={}\n", hex::encode(key.0));
    let ips = match update {
        PeerUpdate::Remove => return lines + "remove=true\n",
        PeerUpdate::Set { endpoint, keepalive_s, added_ips } => {
            lines.extend(endpoint.map(|endpoint| format!("endpoint={endpoint}\n")));
            let _infallible = writeln!(lines, "persistent_keepalive_interval={keepalive_s}");
            added_ips
        }
        PeerUpdate::ReplaceAllowedIps(ips) => {
            lines += "replace_allowed_ips=true\n";
            ips
        }
    };

    lines.extend(ips.iter().map(|ip| format!("allowed_ip={ip}\n")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(index: u16) -> IpNet {
        let [high, low] = index.to_be_bytes();
        IpNet::new([10, high, low, 0].into(), 24).unwrap()
    }

    /// Returns the updates between two lists of peers, each given by its key and its CIDRs.
    fn updates(current: &[(u8, &[u16])], wanted: &[(u8, &[u16])]) -> Vec<(u8, PeerUpdate)> {
        let ips = |indexes: &[u16]| indexes.iter().copied().map(cidr).collect();
        let current = current.iter().map(|(key, indexes)| {
            (PublicKey([*key; 32]), PeerState { allowed_ips: ips(indexes), ..Default::default() })
        });
        let wanted = wanted.iter().map(|(key, indexes)| {
            (PublicKey([*key; 32]), PeerConfig { allowed_ips: ips(indexes), ..Default::default() })
        });

        let updates = peer_updates(&current.collect(), &wanted.collect());
        updates.into_iter().map(|(key, update)| (key.0[0], update)).collect()
    }

    #[test]
    fn allowed_ips_are_replaced_only_to_revoke_one() {
        let add = |index| PeerUpdate::Set {
            endpoint: None,
            keepalive_s: 0,
            added_ips: vec![cidr(index)],
        };
        let relayed: [(u8, &[u16]); 2] = [(1, &[1, 2]), (2, &[])];

        assert_eq!(updates(&relayed, &relayed), []);
        assert_eq!(updates(&relayed, &[(1, &[1]), (2, &[2])]), [(2, add(2))]);
        assert_eq!(
            updates(&relayed, &[(1, &[1])]),
            [(1, PeerUpdate::ReplaceAllowedIps(vec![cidr(1)])), (2, PeerUpdate::Remove)]
        );
    }

    #[test]
    fn long_lists_of_allowed_ips_are_split() {
        let many = Vec::from_iter(1..=1100);
        let lengths = updates(&[(1, &[0, 1100])], &[(1, &many)]).into_iter();
        let lengths = lengths.map(|(_, update)| match update {
            PeerUpdate::Set { added_ips: ips, .. } | PeerUpdate::ReplaceAllowedIps(ips) => {
                ips.len()
            }
            PeerUpdate::Remove => 0,
        });
        assert_eq!(Vec::from_iter(lengths), [512, 512, 76]);
    }
}
