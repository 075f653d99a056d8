//! ICMP echo over raw sockets. The kernel answers it, so it tests the network and not a daemon.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use std::{io, process};

use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

/// Maximum number of packets searched for a reply.
const PACKETS_MAX: usize = 256;

/// Maximum number of sockets that `ping_all` has open.
const CONCURRENT_PINGS_MAX: usize = 128;

/// `ping_all` looks for replies this many times, at this interval.
const POLLS_MAX: u32 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An echo request to send.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ping {
    pub(crate) target: IpAddr,
    /// The source address. `None` lets the kernel choose.
    pub(crate) source: Option<IpAddr>,
    /// The interface that the request and its reply must use.
    pub(crate) interface: Option<&'static str>,
}

/// A request that awaits its reply.
pub(crate) struct SentPing {
    target: IpAddr,
    /// Connected to the target, so that other traffic cannot crowd out the reply.
    socket: UdpSocket,
}

impl Ping {
    /// Sends the request. Requests with the same `id` share a conntrack entry, and so its NAT.
    pub(crate) fn send(self, id: u16) -> io::Result<SentPing> {
        let Self { target, source, interface } = self;
        let (family, protocol) = match target {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
        };

        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = UdpSocket::from(socket_with(family, SocketType::RAW, flags, Some(protocol))?);
        if let Some(interface) = interface {
            setsockopt(&socket, sockopt::BindToDevice, &std::ffi::OsString::from(interface))?;
        }
        if let Some(source) = source {
            rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
        }

        socket.connect((target, 0))?;
        socket.send(&echo_request(target, id))?;
        Ok(SentPing { target, socket })
    }
}

impl SentPing {
    /// Returns whether an echo reply is queued. The socket also receives the target's own echo
    /// requests, which do not count.
    pub(crate) fn has_reply(&self) -> bool {
        let mut packet = [0; 64];
        let read_packet = |_| {
            let length = self.socket.recv(&mut packet).ok()?;
            Some(is_reply(self.target, &packet[..length]))
        };
        (0..PACKETS_MAX).map_while(read_packet).any(|reply| reply)
    }
}

/// Sends the requests, and returns for each whether it got a reply within a second.
pub(crate) async fn ping_all(pings: &[Ping]) -> Vec<io::Result<bool>> {
    static CALLS: AtomicU16 = AtomicU16::new(0);
    let id = CALLS.fetch_add(1, Ordering::Relaxed).wrapping_add(process::id() as u16);
    let mut results = Vec::new();

    for chunk in pings.chunks(CONCURRENT_PINGS_MAX) {
        let mut pending = Vec::new();
        for ping in chunk {
            let index = results.len();
            results.push(ping.send(id).map(|sent| pending.push((index, sent))).map(|()| true));
        }

        for _ in 0..POLLS_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
            pending.retain(|(_, sent)| !sent.has_reply());
            if pending.is_empty() {
                break;
            }
        }

        for (index, _) in pending {
            results[index] = Ok(false);
        }
    }

    results
}

/// Encodes an echo request (RFC 792 and 4443). The kernel fills in the checksum of ICMPv6.
fn echo_request(target: IpAddr, id: u16) -> Vec<u8> {
    const ICMP_ECHO: u16 = 8 << 8;
    const ICMP6_ECHO_REQUEST: u16 = 128 << 8;

    // The sequence number is the complement of the ID, so the two add nothing to the checksum.
    let words = match target {
        IpAddr::V4(_) => [ICMP_ECHO, !ICMP_ECHO, id, !id],
        IpAddr::V6(_) => [ICMP6_ECHO_REQUEST, 0, id, !id],
    };
    words.into_iter().flat_map(u16::to_be_bytes).collect()
}

fn is_reply(node: IpAddr, packet: &[u8]) -> bool {
    const ICMP_ECHOREPLY: u8 = 0;
    const ICMP6_ECHO_REPLY: u8 = 129;

    let Some(first) = packet.first() else { return false };
    match node {
        // IPv4 raw sockets include the IP header, whose length is in 32-bit words.
        IpAddr::V4(_) => packet.get(usize::from(first & 0xF) * 4) == Some(&ICMP_ECHOREPLY),
        IpAddr::V6(_) => *first == ICMP6_ECHO_REPLY,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn echo_request_is_not_a_reply() {
        let ipv4 = IpAddr::from(Ipv4Addr::LOCALHOST);
        let with_header = |icmp: &[u8]| [&[0x45; 20][..], icmp].concat();
        assert!(is_reply(ipv4, &with_header(&[0; 8])));
        assert!(!is_reply(ipv4, &with_header(&echo_request(ipv4, 1))));

        let ipv6 = IpAddr::from(Ipv6Addr::LOCALHOST);
        assert!(is_reply(ipv6, &[129, 0]));
        assert!(!is_reply(ipv6, &echo_request(ipv6, 1)));
    }
}
