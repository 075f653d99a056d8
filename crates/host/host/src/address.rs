//! Detects this host's IP addresses and node name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{SockaddrIn, SockaddrIn6, SockaddrStorage};

/// Documentation addresses (RFC 5737, RFC 3849), used to look up the default route.
const ROUTE_PROBE_ADDRESSES: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// Returns the source address of the default route of each IP family that has one.
pub(crate) fn default_route_addresses() -> Vec<IpAddr> {
    ROUTE_PROBE_ADDRESSES.into_iter().filter_map(source_address_for).collect()
}

/// Returns the source address of the route to `peer`. Connecting a UDP socket sends no packets.
pub fn source_address_for(peer: impl ToSocketAddrs) -> Option<IpAddr> {
    let source_for = |peer: SocketAddr| {
        let bind_address = if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(bind_address).ok()?;
        socket.connect(peer).ok()?;
        let local = socket.local_addr().ok()?.ip();
        (!local.is_loopback() && !local.is_unspecified()).then_some(local)
    };
    peer.to_socket_addrs().ok()?.find_map(source_for)
}

/// Returns whether this host can bind `address`.
pub(crate) fn is_local_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Returns whether an interface of this host, including the loopback interface, has `address`.
pub(crate) fn is_assigned(address: IpAddr) -> bool {
    let has_address = |own: SockaddrStorage| match address {
        IpAddr::V4(address) => own.as_sockaddr_in().map(SockaddrIn::ip) == Some(address),
        IpAddr::V6(address) => own.as_sockaddr_in6().map(SockaddrIn6::ip) == Some(address),
    };
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|e| e.address).any(has_address)
}

/// Returns the address at `offset` in `cidr`.
#[must_use]
pub fn nth(cidr: IpNet, offset: u8) -> IpAddr {
    match cidr.network() {
        IpAddr::V4(base) => Ipv4Addr::from(base.to_bits().saturating_add(offset.into())).into(),
        IpAddr::V6(base) => Ipv6Addr::from(base.to_bits().saturating_add(offset.into())).into(),
    }
}

/// Returns this host's addresses, except link-local ones and those of the loopback interface, to
/// which Ironclad adds addresses itself.
pub fn interface_addresses() -> Vec<IpAddr> {
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let entries = entries.filter(|entry| !entry.flags.contains(InterfaceFlags::IFF_LOOPBACK));

    let usable_ip = |address: SockaddrStorage| {
        let ipv4 = address.as_sockaddr_in().map(SockaddrIn::ip);
        let ipv4 = ipv4.filter(|ip| !ip.is_loopback() && !ip.is_link_local());
        let ipv6 = address.as_sockaddr_in6().map(SockaddrIn6::ip);
        let ipv6 = ipv6.filter(|ip| !ip.is_unicast_link_local());
        ipv4.map(IpAddr::from).or(ipv6.map(IpAddr::from))
    };

    let mut addresses = Vec::new();
    for address in entries.filter_map(|entry| usable_ip(entry.address?)) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Parses a server given as `host`, `host:port` or a URL.
///
/// # Errors
/// If the host or the port is invalid.
pub fn parse_server(text: &str) -> anyhow::Result<(String, u16)> {
    let authority = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') && authority.parse::<IpAddr>().is_err() => {
            (host, port.parse().ok())
        }
        _ => (authority, Some(API_PORT)),
    };

    let host = host.trim_start_matches('[').trim_end_matches(']');
    match port {
        Some(port) if !host.is_empty() && !host.contains('/') => Ok((host.to_owned(), port)),
        _ => anyhow::bail!("invalid --server {text:?}: expected HOST:PORT, such as 192.0.2.7:6443"),
    }
}

/// Formats a host for a URL, with brackets around an IPv6 address.
pub fn url_host(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// Returns the hostname, sanitized to a valid node name.
pub fn default_node_name() -> String {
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

#[cfg(test)]
mod tests {
    use super::parse_server;

    #[test]
    fn server_flag_accepts_host_port_and_url() {
        for text in ["https://a.example:6443", "a.example", "a.example:6443", "https://a.example/"]
        {
            assert_eq!(parse_server(text).unwrap(), ("a.example".to_owned(), 6443), "{text}");
        }

        for (text, port) in
            [("[2001:db8::1]:6444", 6444), ("2001:db8::1", 6443), ("https://[2001:db8::1]", 6443)]
        {
            assert_eq!(parse_server(text).unwrap(), ("2001:db8::1".to_owned(), port), "{text}");
        }

        for text in ["", ":1", "a:b", "http://a", "https://a/b"] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
