//! Neighbor Discovery (NDP) for IPv6 LoadBalancer IPs (RFC 4861).

use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrIn6, SockaddrStorage, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with, sockopt};
use tokio::net::UdpSocket;

use super::{NeighborMessage, NeighborProtocol, ReceivedMessage, Speaker};
use crate::error::{Result, ResultExt as _};
use crate::model::Cidr;

const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ND_NEIGHBOR_ADVERT: u8 = 136;

/// The Solicited flag of a Neighbor Advertisement.
const ND_NA_FLAG_SOLICITED: u8 = 0x40;
/// The Override flag of a Neighbor Advertisement: receivers replace their cached MAC address.
const ND_NA_FLAG_OVERRIDE: u8 = 0x20;

/// Header of the Target Link-Layer Address option: its type, and its length in units of 8 bytes.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
const ADVERTISEMENT_BYTES: usize = 32;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xFF02, 0, 0, 0, 0, 0, 0, 1);

/// The required hop limit. A lower one shows that a router forwarded the packet.
const HOP_LIMIT: u8 = 255;

/// Returns the solicited-node multicast address (RFC 4291, section 2.7.1).
fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., last_but_one, last] = address.segments();
    Ipv6Addr::new(0xFF02, 0, 0, 0, 0, 1, 0xFF00 | last_but_one, last)
}

/// Builds a Neighbor Advertisement. The kernel adds the checksum. The penalty is in the last
/// reserved byte, which other receivers ignore.
fn encode_advertisement(address: Ipv6Addr, local: Speaker, flags: u8) -> Vec<u8> {
    [
        &[ND_NEIGHBOR_ADVERT, 0, 0, 0, flags, 0, 0, local.penalty],
        &address.octets()[..],
        &TARGET_MAC_OPTION,
        &local.mac,
    ]
    .concat()
}

/// Parses a Neighbor Solicitation or Advertisement. An advertisement without the Override flag
/// releases the IP.
fn parse_message(message: &[u8], from: &SockaddrIn6) -> Option<ReceivedMessage<Ipv6Addr>> {
    let target: [u8; 16] = message.get(8..24)?.try_into().ok()?;
    let address = Ipv6Addr::from(target);
    let sender = from.ip();
    let interface = usize::try_from(from.scope_id()).ok()?;

    let (kind, from) = match message[0] {
        // An unspecified source means duplicate address detection.
        ND_NEIGHBOR_SOLICIT if sender.is_unspecified() => {
            (NeighborMessage::Release, Speaker::default())
        }
        ND_NEIGHBOR_SOLICIT => (NeighborMessage::Request(sender), Speaker::default()),
        // Only a link-local source proves that the sender is on this link.
        ND_NEIGHBOR_ADVERT if sender.is_unicast_link_local() => {
            let option = message.get(24..ADVERTISEMENT_BYTES)?;
            let has_override = message[4] & ND_NA_FLAG_OVERRIDE != 0;
            let kind =
                if has_override { NeighborMessage::Announce } else { NeighborMessage::Release };
            let mac = option.strip_prefix(&TARGET_MAC_OPTION)?.try_into().ok()?;
            (kind, Speaker { penalty: message[7], mac })
        }
        _ => return None,
    };

    Some(ReceivedMessage { address, from, message: kind, interface })
}

impl NeighborProtocol for Ipv6Addr {
    type Requester = Self;

    fn open() -> Result<std::net::UdpSocket> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let protocol = Some(ipproto::ICMPV6);
        let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, protocol)
            .context("cannot open a socket for Neighbour Discovery")?;
        sockopt::set_ipv6_multicast_hops(&socket, HOP_LIMIT.into())?;
        sockopt::set_ipv6_unicast_hops(&socket, Some(HOP_LIMIT))?;

        Ok(socket.into())
    }

    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>> {
        let base = address.as_sockaddr_in6()?.ip();
        let mask = mask.as_sockaddr_in6()?.ip();
        Some(Cidr { base, prefix: u8::try_from(mask.to_bits().leading_ones()).ok()? })
    }

    fn set_membership(self, socket: &UdpSocket, link: &LinkAddr, join: bool) {
        let set_option =
            if join { sockopt::set_ipv6_add_membership } else { sockopt::set_ipv6_drop_membership };

        let interface = u32::try_from(link.ifindex()).unwrap_or(0);
        if let Err(error) = set_option(socket, &solicited_node_group(self), interface) {
            // Two IPs can share a group, and interfaces can disappear.
            tracing::debug!(%error, address = %self, join, "failed to change solicited-node group membership");
        }
    }

    fn send(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        local: Speaker,
        message: NeighborMessage<Self>,
    ) -> nix::Result<usize> {
        let (flags, destination) = match message {
            NeighborMessage::Announce => (ND_NA_FLAG_OVERRIDE, ALL_NODES),
            NeighborMessage::Release => (0, ALL_NODES),
            NeighborMessage::Request(requester) => {
                (ND_NA_FLAG_SOLICITED | ND_NA_FLAG_OVERRIDE, requester)
            }
        };

        let interface = u32::try_from(link.ifindex()).unwrap_or(0);
        let destination = SockaddrIn6::from(SocketAddrV6::new(destination, 0, 0, interface));
        sendto(
            socket.as_raw_fd(),
            &encode_advertisement(self, local, flags),
            &destination,
            MsgFlags::MSG_DONTWAIT,
        )
    }

    fn recv(socket: &UdpSocket) -> nix::Result<Option<ReceivedMessage<Self>>> {
        let mut buffer = [0; ADVERTISEMENT_BYTES];
        let (length, from) = recvfrom::<SockaddrIn6>(socket.as_raw_fd(), &mut buffer)?;
        Ok(buffer.get(..length).zip(from).and_then(|(message, from)| parse_message(message, &from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ndp_messages_round_trip() {
        let address = "fd00:77::12:3456".parse().unwrap();
        let local = Speaker { penalty: 3, mac: [2, 0, 0, 0, 0, 1] };
        let from = |ip: &str| SockaddrIn6::from(SocketAddrV6::new(ip.parse().unwrap(), 0, 0, 3));
        let on_link = from("fe80::1");

        for (flags, kind) in
            [(ND_NA_FLAG_OVERRIDE, NeighborMessage::Announce), (0, NeighborMessage::Release)]
        {
            let received = ReceivedMessage { address, from: local, message: kind, interface: 3 };
            assert_eq!(
                parse_message(&encode_advertisement(address, local, flags), &on_link),
                Some(received)
            );
        }

        // An off-link sender cannot claim an IP.
        assert_eq!(
            parse_message(
                &encode_advertisement(address, local, ND_NA_FLAG_OVERRIDE),
                &from("2001:db8::1")
            ),
            None
        );

        let solicitation =
            [&[ND_NEIGHBOR_SOLICIT, 0, 0, 0, 0, 0, 0, 0], &address.octets()[..]].concat();
        let kind = |ip: &str| parse_message(&solicitation, &from(ip)).unwrap().message;
        assert_eq!(kind("2001:db8::9"), NeighborMessage::Request("2001:db8::9".parse().unwrap()));
        assert_eq!(kind("::"), NeighborMessage::Release);
        assert_eq!(parse_message(&[ND_NEIGHBOR_SOLICIT; 9], &on_link), None);
        assert_eq!(solicited_node_group(address).to_string(), "ff02::1:ff12:3456");
    }
}
