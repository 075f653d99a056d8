//! Detects this host's IP addresses and node name.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use nix::net::if_::InterfaceFlags;

/// Documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
const ROUTE_PROBE_ADDRESSES: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// Returns this host's address for each IP family in the comma-separated `cidrs`, in that order.
/// Families without an address are skipped.
pub(crate) fn host_addresses(cidrs: &str) -> Vec<IpAddr> {
    cidrs.split(',').filter_map(|cidr| default_address(cidr.contains(':'))).collect()
}

/// Returns the source address of the default route, or else the first non-loopback address. `ipv6`
/// selects the IP family.
fn default_address(ipv6: bool) -> Option<IpAddr> {
    let routed = source_address_for(ROUTE_PROBE_ADDRESSES[usize::from(ipv6)])
        .filter(|local| local.is_ipv6() == ipv6);
    routed.or_else(|| first_interface_address(ipv6))
}

/// Returns the source address of the route to `peer`. Connecting a UDP socket sends no packets.
pub(crate) fn source_address_for(peer: impl ToSocketAddrs) -> Option<IpAddr> {
    let source_for = |peer: SocketAddr| {
        let bind_address = if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(bind_address).ok()?;
        socket.connect(peer).ok()?;
        let local = socket.local_addr().ok()?.ip();
        (!local.is_loopback() && !local.is_unspecified()).then_some(local)
    };
    peer.to_socket_addrs().ok()?.find_map(source_for)
}

/// Returns whether `address` is currently assigned to this host.
pub(crate) fn is_local_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

fn first_interface_address(ipv6: bool) -> Option<IpAddr> {
    let addresses = nix::ifaddrs::getifaddrs().ok()?;

    // Skip the loopback interface, to which Ironclad adds addresses itself.
    let external = addresses.filter(|a| !a.flags.contains(InterfaceFlags::IFF_LOOPBACK));
    let mut external = external.filter_map(|a| a.address);
    if ipv6 {
        let ips = external.filter_map(|a| a.as_sockaddr_in6().map(|a| a.ip()));
        return { ips }.find(|ip: &Ipv6Addr| !ip.is_unicast_link_local()).map(Into::into);
    }

    let ips = external.by_ref().filter_map(|a| a.as_sockaddr_in().map(|a| a.ip()));
    { ips }.find(|ip| !ip.is_loopback() && !ip.is_link_local()).map(Into::into)
}

/// Formats a host for a URL, with brackets around an IPv6 address.
pub(crate) fn url_host(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// Returns the hostname, sanitized to a valid node name.
pub(crate) fn default_node_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let sanitized: String = name
        .trim()
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' })
        .collect();

    let sanitized = sanitized.trim_matches(['-', '.']).to_owned();
    if sanitized.is_empty() { "node".to_owned() } else { sanitized }
}

/// The default port of the API server.
pub(crate) const API_PORT: u16 = 6443;

/// Formats addresses as a comma-separated list.
pub(crate) fn join_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
