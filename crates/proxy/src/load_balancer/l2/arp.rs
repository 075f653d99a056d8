//! ARP for IPv4 LoadBalancer IPs (RFC 826, RFC 5227).

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};
use tokio::net::UdpSocket;

use super::{Mac, NeighborMessage, NeighborProtocol, ReceivedMessage, Speaker};
use crate::error::{Result, ResultExt as _};
use crate::model::Cidr;

const ARPOP_REQUEST: u8 = 1;
const ARPOP_REPLY: u8 = 2;
const BROADCAST_MAC: Mac = [0xFF; 6];
const ZERO_MAC: Mac = [0; 6];

/// The ARP EtherType, then the hardware and protocol types, their address lengths, and the high
/// byte of the opcode.
const ARP_HEADER: [u8; 9] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0];
const FRAME_BYTES: usize = 42;

/// A host's MAC and IP addresses.
type Host = (Mac, Ipv4Addr);

/// Builds the Ethernet frame for a message about `address`.
fn encode_frame(address: Ipv4Addr, local: Speaker, message: NeighborMessage<Host>) -> Vec<u8> {
    // Other receivers ignore the target's MAC address in a request.
    let penalty = [0, 0, 0, 0, 0, local.penalty];

    let (opcode, sender, target) = match message {
        // A gratuitous ARP announces the IP. A probe with an unspecified sender releases it.
        NeighborMessage::Announce => (ARPOP_REQUEST, address, (penalty, address)),
        NeighborMessage::Release => (ARPOP_REQUEST, Ipv4Addr::UNSPECIFIED, (ZERO_MAC, address)),
        NeighborMessage::Request(requester) => (ARPOP_REPLY, address, requester),
    };

    let destination_mac = if opcode == ARPOP_REPLY { target.0 } else { BROADCAST_MAC };
    let mut frame = [&destination_mac[..], &local.mac, &ARP_HEADER, &[opcode]].concat();
    for (mac, address) in [(local.mac, sender), target] {
        frame.extend(mac);
        frame.extend(address.octets());
    }

    frame
}

/// Parses an Ethernet frame. The sender's MAC and IP are at offsets 22 and 28, and the target's at
/// 32 and 38.
fn parse_frame(frame: &[u8], interface: usize) -> Option<ReceivedMessage<Ipv4Addr>> {
    let frame: &[u8; FRAME_BYTES] = frame.first_chunk()?;
    let mac = |offset: usize| -> Option<Mac> { frame.get(offset..offset + 6)?.try_into().ok() };
    let ip = |offset: usize| -> Option<[u8; 4]> { frame.get(offset..offset + 4)?.try_into().ok() };
    (frame[12..21] == ARP_HEADER).then_some(())?;

    let (from, sender): Host = (mac(22)?, ip(28)?.into());
    let (target_mac, address): Host = (mac(32)?, ip(38)?.into());
    let message = match frame[21] {
        _ if sender == address => NeighborMessage::Announce,
        ARPOP_REQUEST if sender.is_unspecified() && target_mac == ZERO_MAC => {
            NeighborMessage::Release
        }
        ARPOP_REQUEST => NeighborMessage::Request((from, sender)),
        _ => return None,
    };

    let penalty = match target_mac {
        [0, 0, 0, 0, 0, penalty] => penalty,
        _ => 0,
    };
    Some(ReceivedMessage { address, from: Speaker { penalty, mac: from }, message, interface })
}

impl NeighborProtocol for Ipv4Addr {
    type Requester = Host;

    fn open() -> Result<std::net::UdpSocket> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ARP));
        Ok(socket.context("cannot open a socket for ARP")?.into())
    }

    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>> {
        let base = address.as_sockaddr_in()?.ip();
        let mask = mask.as_sockaddr_in()?.ip();
        Some(Cidr { base, prefix: u8::try_from(mask.to_bits().leading_ones()).ok()? })
    }

    fn send(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        local: Speaker,
        message: NeighborMessage<Host>,
    ) -> nix::Result<usize> {
        sendto(
            socket.as_raw_fd(),
            &encode_frame(self, local, message),
            link,
            MsgFlags::MSG_DONTWAIT,
        )
    }

    fn recv(socket: &UdpSocket) -> nix::Result<Option<ReceivedMessage<Self>>> {
        let mut buffer = [0; FRAME_BYTES];
        let (length, from) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer)?;
        let interface = from.map_or(0, |from| from.ifindex());
        Ok(buffer.get(..length).and_then(|frame| parse_frame(frame, interface)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_messages_round_trip() {
        let address = Ipv4Addr::new(192, 0, 2, 7);
        let local = Speaker { penalty: 3, mac: [2, 0, 0, 0, 0, 1] };
        for (message, penalty) in [(NeighborMessage::Announce, 3), (NeighborMessage::Release, 0)] {
            let frame = encode_frame(address, local, message);
            assert_eq!(frame.len(), FRAME_BYTES);
            assert_eq!(
                parse_frame(&frame, 3),
                Some(ReceivedMessage {
                    address,
                    from: Speaker { penalty, ..local },
                    message,
                    interface: 3
                })
            );
        }

        let requester = ([2, 0, 0, 0, 0, 9], Ipv4Addr::new(192, 0, 2, 9));
        assert_eq!(
            encode_frame(address, local, NeighborMessage::Request(requester))[..6],
            requester.0
        );

        assert_eq!(parse_frame(&[0; FRAME_BYTES], 3), None);
        assert_eq!(parse_frame(&[0; 9], 3), None);
    }
}
