//! ARP: where an IPv4 address is (RFC 826, RFC 5227).

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;

use anyhow::Context as _;
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrStorage, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};
use tokio::net::UdpSocket;

use super::{Heard, Mac, Speech, Word};
use crate::model::Cidr;

const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const EVERYBODY: Mac = [0xFF; 6];
const NOBODY: Mac = [0; 6];
/// Ethernet's type of ARP; then Ethernet and IPv4, with the lengths of their addresses.
const ARP: [u8; 9] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0];
const FRAME_BYTES: usize = 42;

/// A host, by both its addresses.
type Host = (Mac, Ipv4Addr);

/// What says `word` of `address`, which is ours at `own`.
fn write(address: Ipv4Addr, own: Mac, word: Word<Host>) -> Vec<u8> {
    let (kind, sender, to) = match word {
        // Who asks for his own address says where it is; who asks in nobody's name, that it is free.
        Word::Here => (REQUEST, address, (NOBODY, address)),
        Word::Free => (REQUEST, Ipv4Addr::UNSPECIFIED, (NOBODY, address)),
        Word::Asked(asker) => (REPLY, address, asker),
    };
    let receiver = if kind == REPLY { to.0 } else { EVERYBODY };
    let mut frame = [&receiver[..], &own, &ARP, &[kind]].concat();
    for (mac, address) in [(own, sender), to] {
        frame.extend(mac);
        frame.extend(address.octets());
    }
    frame
}

fn read(frame: &[u8], interface: usize) -> Option<Heard<Ipv4Addr>> {
    let frame: &[u8; FRAME_BYTES] = frame.first_chunk()?;
    let mac = |at: usize| -> Option<Mac> { frame.get(at..at + 6)?.try_into().ok() };
    let ip = |at: usize| -> Option<[u8; 4]> { frame.get(at..at + 4)?.try_into().ok() };
    (frame[12..21] == ARP).then_some(())?;
    let (from, sender): Host = (mac(22)?, ip(28)?.into());
    let (asked, address): Host = (mac(32)?, ip(38)?.into());
    let word = match frame[21] {
        _ if sender == address => Word::Here,
        REQUEST if sender.is_unspecified() && asked == NOBODY => Word::Free,
        REQUEST => Word::Asked((from, sender)),
        _ => return None,
    };
    Some(Heard { address, from, word, interface })
}

impl Speech for Ipv4Addr {
    type Asker = Host;

    fn open() -> anyhow::Result<std::net::UdpSocket> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ARP));
        Ok(socket.context("open a socket for ARP")?.into())
    }

    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>> {
        let (base, mask) = (address.as_sockaddr_in()?.ip(), mask.as_sockaddr_in()?.ip());
        Some(Cidr { base, prefix: u8::try_from(mask.to_bits().leading_ones()).ok()? })
    }

    fn say(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        own: Mac,
        word: Word<Host>,
    ) -> nix::Result<usize> {
        sendto(socket.as_raw_fd(), &write(self, own, word), link, MsgFlags::MSG_DONTWAIT)
    }

    fn hear(socket: &UdpSocket) -> nix::Result<Option<Heard<Self>>> {
        let mut buffer = [0; FRAME_BYTES];
        let (length, from) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer)?;
        let interface = from.map_or(0, |from| from.ifindex());
        Ok(buffer.get(..length).and_then(|frame| read(frame, interface)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_they_are_written() {
        let (address, own) = (Ipv4Addr::new(192, 0, 2, 7), [2, 0, 0, 0, 0, 1]);
        for word in [Word::Here, Word::Free] {
            let frame = write(address, own, word);
            assert_eq!(frame.len(), FRAME_BYTES);
            assert_eq!(read(&frame, 3), Some(Heard { address, from: own, word, interface: 3 }));
        }
        let asker = ([2, 0, 0, 0, 0, 9], Ipv4Addr::new(192, 0, 2, 9));
        assert_eq!(write(address, own, Word::Asked(asker))[..6], asker.0);
        assert_eq!(read(&[0; FRAME_BYTES], 3), None);
        assert_eq!(read(&[0; 9], 3), None);
    }
}
