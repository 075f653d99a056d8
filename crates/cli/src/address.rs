//! This machine's own addresses and name, as other machines and its pods see them.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use nix::net::if_::InterfaceFlags;

/// Addresses of documentation (RFC 5737, RFC 3849), which no network of its own has.
const ELSEWHERE: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// The addresses under which others reach this machine: one of each family of `ranges`, in their order, as far as it has them.
pub(crate) fn own(ranges: &str) -> Vec<IpAddr> {
    ranges.split(',').filter_map(|range| of_family(range.contains(':'))).collect()
}

/// The address from which this machine reaches others; without a way out, its first that is not loopback.
fn of_family(six: bool) -> Option<IpAddr> {
    let routed = towards(ELSEWHERE[usize::from(six)]).filter(|own| own.is_ipv6() == six);
    routed.or_else(|| interface(six))
}

/// The address from which this machine reaches `peer`, as the routing table says: connecting a datagram socket sends
/// nothing.
pub(crate) fn towards(peer: impl ToSocketAddrs) -> Option<IpAddr> {
    let from = |peer: SocketAddr| {
        let any = if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(peer).ok()?;
        let own = socket.local_addr().ok()?.ip();
        (!own.is_loopback() && !own.is_unspecified()).then_some(own)
    };
    peer.to_socket_addrs().ok()?.find_map(from)
}

/// Whether this machine has an address now.
pub(crate) fn is_own(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

fn interface(six: bool) -> Option<IpAddr> {
    let addresses = nix::ifaddrs::getifaddrs().ok()?;
    // What is on `lo` we have put there ourselves.
    let outer = addresses.filter(|a| !a.flags.contains(InterfaceFlags::IFF_LOOPBACK));
    let mut outer = outer.filter_map(|a| a.address);
    if six {
        let all = outer.filter_map(|a| a.as_sockaddr_in6().map(|a| a.ip()));
        return { all }.find(|ip: &Ipv6Addr| !ip.is_unicast_link_local()).map(Into::into);
    }
    let all = outer.by_ref().filter_map(|a| a.as_sockaddr_in().map(|a| a.ip()));
    { all }.find(|ip| !ip.is_loopback() && !ip.is_link_local()).map(Into::into)
}

/// A host as URLs have it: an address of IPv6 in brackets.
pub(crate) fn in_url(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// The machine's name in the form a node's name must have.
pub(crate) fn node_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let clean: String = name
        .trim()
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' })
        .collect();
    let clean = clean.trim_matches(['-', '.']).to_owned();
    if clean.is_empty() { "node".to_owned() } else { clean }
}
