//! Neighbour Discovery: where an IPv6 address is (RFC 4861).

use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd as _;

use anyhow::Context as _;
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrIn6, SockaddrStorage, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with, sockopt};
use tokio::net::UdpSocket;

use super::{Heard, Mac, Speech, Word};
use crate::model::Cidr;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Of an advertisement: that it was asked for, and that it replaces what was known.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The option that says where the address is: its type, and its length in units of eight bytes.
const IS_AT: [u8; 2] = [2, 1];
const ADVERTISEMENT_BYTES: usize = 32;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xFF02, 0, 0, 0, 0, 0, 0, 1);
/// Less than this means that a router passed it on, which none may.
const HOPS: u8 = 255;

/// Where questions for an address go (RFC 4291, 2.7.1).
fn group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., last_but_one, last] = address.segments();
    Ipv6Addr::new(0xFF02, 0, 0, 0, 0, 1, 0xFF00 | last_but_one, last)
}

/// An advertisement; the kernel adds the checksum.
fn write(address: Ipv6Addr, own: Mac, flags: u8) -> Vec<u8> {
    [&[ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0], &address.octets()[..], &IS_AT, &own].concat()
}

fn read(message: &[u8], from: &SockaddrIn6) -> Option<Heard<Ipv6Addr>> {
    let target: [u8; 16] = message.get(8..24)?.try_into().ok()?;
    let (address, sender) = (Ipv6Addr::from(target), from.ip());
    let interface = usize::try_from(from.scope_id()).ok()?;
    let (word, from) = match message[0] {
        // Who has no address yet wants to know whether he may have this one.
        SOLICITATION if sender.is_unspecified() => (Word::Free, Mac::default()),
        SOLICITATION => (Word::Asked(sender), Mac::default()),
        // From an address of another kind it may have come from anywhere.
        ADVERTISEMENT if sender.is_unicast_link_local() => {
            let option = message.get(24..ADVERTISEMENT_BYTES)?;
            let replaces = message[4] & OVERRIDE != 0;
            let word = if replaces { Word::Here } else { Word::Free };
            (word, option.strip_prefix(&IS_AT)?.try_into().ok()?)
        }
        _ => return None,
    };
    Some(Heard { address, from, word, interface })
}

impl Speech for Ipv6Addr {
    type Asker = Self;

    fn open() -> anyhow::Result<std::net::UdpSocket> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let protocol = Some(ipproto::ICMPV6);
        let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, protocol)
            .context("open a socket for Neighbour Discovery")?;
        sockopt::set_ipv6_multicast_hops(&socket, HOPS.into())?;
        sockopt::set_ipv6_unicast_hops(&socket, Some(HOPS))?;
        Ok(socket.into())
    }

    fn network(address: &SockaddrStorage, mask: &SockaddrStorage) -> Option<Cidr<Self>> {
        let (base, mask) = (address.as_sockaddr_in6()?.ip(), mask.as_sockaddr_in6()?.ip());
        Some(Cidr { base, prefix: u8::try_from(mask.to_bits().leading_ones()).ok()? })
    }

    fn listen(self, socket: &UdpSocket, link: &LinkAddr, begin: bool) {
        let change = if begin {
            sockopt::set_ipv6_add_membership
        } else {
            sockopt::set_ipv6_drop_membership
        };
        let interface = u32::try_from(link.ifindex()).unwrap_or(0);
        if let Err(error) = change(socket, &group(self), interface) {
            // Two addresses can have the same group, and interfaces go away.
            tracing::debug!(%error, address = %self, begin, "group of an address");
        }
    }

    fn say(
        self,
        socket: &UdpSocket,
        link: &LinkAddr,
        own: Mac,
        word: Word<Self>,
    ) -> nix::Result<usize> {
        let (flags, to) = match word {
            Word::Here => (OVERRIDE, ALL_NODES),
            Word::Free => (0, ALL_NODES),
            Word::Asked(asker) => (SOLICITED | OVERRIDE, asker),
        };
        let interface = u32::try_from(link.ifindex()).unwrap_or(0);
        let to = SockaddrIn6::from(SocketAddrV6::new(to, 0, 0, interface));
        sendto(socket.as_raw_fd(), &write(self, own, flags), &to, MsgFlags::MSG_DONTWAIT)
    }

    fn hear(socket: &UdpSocket) -> nix::Result<Option<Heard<Self>>> {
        let mut buffer = [0; ADVERTISEMENT_BYTES];
        let (length, from) = recvfrom::<SockaddrIn6>(socket.as_raw_fd(), &mut buffer)?;
        Ok(buffer.get(..length).zip(from).and_then(|(message, from)| read(message, &from)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_they_are_written() {
        let (address, own) = ("fd00:77::12:3456".parse().unwrap(), [2, 0, 0, 0, 0, 1]);
        let from = |ip: &str| SockaddrIn6::from(SocketAddrV6::new(ip.parse().unwrap(), 0, 0, 3));
        let near = from("fe80::1");
        for (flags, word) in [(OVERRIDE, Word::Here), (0, Word::Free)] {
            let heard = Heard { address, from: own, word, interface: 3 };
            assert_eq!(read(&write(address, own, flags), &near), Some(heard));
        }
        // Somebody far away cannot take an address.
        assert_eq!(read(&write(address, own, OVERRIDE), &from("2001:db8::1")), None);
        let asks = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0], &address.octets()[..]].concat();
        let word = |ip: &str| read(&asks, &from(ip)).unwrap().word;
        assert_eq!(word("2001:db8::9"), Word::Asked("2001:db8::9".parse().unwrap()));
        assert_eq!(word("::"), Word::Free);
        assert_eq!(read(&[SOLICITATION; 9], &near), None);
        assert_eq!(group(address).to_string(), "ff02::1:ff12:3456");
    }
}
