//! Lists the networks that this host uses, and chooses cluster CIDRs that avoid them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::anyhow;
use futures::TryStreamExt as _;
use ipnet::{IpNet, Ipv4Net};
use nix::sys::socket::SockaddrStorage;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};

/// The protocol number of the proxy's routes to other nodes.
const PROXY_ROUTE_PROTOCOL: u8 = 0x1C;

/// Routes with a shorter prefix act as a default route, like the two /1 routes of a VPN.
const MIN_PREFIX_LENGTH: u8 = 8;

/// The files that name the host's DNS servers. The second has those behind systemd-resolved.
const RESOLV_CONF_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The first two octets of the /16 CIDRs for pods, in order of preference.
const POD_CANDIDATES: [[u8; 2]; 6] =
    [[10, 244], [10, 245], [10, 42], [172, 28], [172, 30], [198, 18]];

/// The same for Services. The last of both are in 198.18.0.0/15 (RFC 2544), which is not routed.
const SERVICE_CANDIDATES: [[u8; 2]; 6] =
    [[10, 96], [10, 97], [10, 43], [172, 27], [172, 29], [198, 19]];

/// How a host uses a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NetworkKind {
    /// An interface has an address in it.
    Link,
    /// The host has a route to it.
    Route,
    /// It is the address of a gateway.
    Gateway,
    /// It is the address of a DNS server.
    Nameserver,
}

/// A network, or a single address, that this host uses.
#[derive(Debug, Clone)]
pub(crate) struct HostNetwork {
    pub(crate) cidr: IpNet,
    pub(crate) kind: NetworkKind,
    /// The interface or file that it comes from.
    pub(crate) source: String,
}

impl HostNetwork {
    pub(crate) fn overlaps(&self, cidr: IpNet) -> bool {
        self.cidr.contains(&cidr) || cidr.contains(&self.cidr)
    }

    /// Returns whether the cluster cannot use `cidr`. A wider route, such as 10.0.0.0/8 into a
    /// VPN, may have room for it, which only the operator knows.
    pub(crate) fn conflicts_with(&self, cidr: IpNet) -> bool {
        let is_wider_route =
            self.kind == NetworkKind::Route && self.cidr.prefix_len() < cidr.prefix_len();
        self.overlaps(cidr) && !is_wider_route
    }
}

impl fmt::Display for HostNetwork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cidr, kind, source } = self;
        match kind {
            NetworkKind::Link => write!(formatter, "the network {cidr} on {source}"),
            NetworkKind::Route => write!(formatter, "the route to {cidr} through {source}"),
            NetworkKind::Gateway => write!(formatter, "the gateway {} on {source}", cidr.addr()),
            NetworkKind::Nameserver => {
                write!(formatter, "the DNS server {} in {source}", cidr.addr())
            }
        }
    }
}

/// The CIDRs of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FreeCidrs {
    pub(crate) pod: IpNet,
    pub(crate) service: IpNet,
}

/// Chooses the default CIDRs: 10.244.0.0/16 and 10.96.0.0/16, unless this host uses them.
pub(crate) fn free_cidrs() -> FreeCidrs {
    // The preflight checks report it if the networks cannot be listed.
    choose_cidrs(&list().unwrap_or_default())
}

fn choose_cidrs(networks: &[HostNetwork]) -> FreeCidrs {
    let choose = |candidates: [[u8; 2]; 6]| {
        let cidrs = candidates.map(|[a, b]| Ipv4Net::new_assert(Ipv4Addr::new(a, b, 0, 0), 16));
        let is_free = |cidr: &IpNet| !networks.iter().any(|network| network.overlaps(*cidr));
        cidrs.into_iter().map(IpNet::V4).find(is_free).unwrap_or(IpNet::V4(cidrs[0]))
    };

    FreeCidrs { pod: choose(POD_CANDIDATES), service: choose(SERVICE_CANDIDATES) }
}

/// Lists this host's networks, without those that Ironclad and its pods add.
///
/// # Errors
/// Fails if the addresses or routes cannot be read.
pub(crate) fn list() -> anyhow::Result<Vec<HostNetwork>> {
    let mut networks = Vec::new();

    for interface in nix::ifaddrs::getifaddrs()? {
        let address = interface.address.as_ref().and_then(ip_address);
        let netmask = interface.netmask.as_ref().and_then(ip_address);
        let cidr = address.zip(netmask).and_then(|(ip, mask)| IpNet::with_netmask(ip, mask).ok());

        networks.extend(cidr.map(|cidr| HostNetwork {
            cidr: cidr.trunc(),
            kind: NetworkKind::Link,
            source: interface.interface_name,
        }));
    }

    networks.extend(with_rtnetlink(|| Ok(()), list_routes)?.iter().flat_map(route_networks));
    networks.retain(|network| !is_ours(network) && network.cidr.prefix_len() >= MIN_PREFIX_LENGTH);
    networks.extend(nameservers());
    Ok(networks)
}

/// Returns whether the proxy or the CNI plugins created a network. They may be left from a
/// stopped cluster.
fn is_ours(network: &HostNetwork) -> bool {
    let interface = network.source.as_str();
    let is_single_address = network.cidr.prefix_len() == network.cidr.max_prefix_len();

    ["lo", "kube-ipvs0"].contains(&interface)
        || interface.starts_with("ironclad.")
        || (interface.starts_with("veth") && is_single_address)
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

/// Runs `prepare` and then `work` on a new thread, so that the caller may be in a Tokio runtime
/// and `prepare` may change the network namespace.
pub(crate) fn with_rtnetlink<T: Send>(
    prepare: impl FnOnce() -> anyhow::Result<()> + Send,
    work: impl AsyncFnOnce(rtnetlink::Handle) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let run = || {
        prepare()?;
        daemon::block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection()?;
            tokio::select! {
                result = work(handle) => result,
                () = connection => Err(anyhow!("the netlink connection closed")),
            }
        })
    };

    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lists the routes of both IP families in all tables.
async fn list_routes(handle: rtnetlink::Handle) -> anyhow::Result<Vec<RouteMessage>> {
    let request = RouteMessageBuilder::<IpAddr>::new().build();
    Ok(handle.route().get(request).execute().try_collect().await?)
}

/// Returns the destination and the gateway of a unicast route that the proxy did not add.
fn route_networks(route: &RouteMessage) -> Vec<HostNetwork> {
    if route.header.kind != RouteType::Unicast
        || u8::from(route.header.protocol) == PROXY_ROUTE_PROTOCOL
    {
        return Vec::new();
    }

    let interface = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) => nix::net::if_::if_indextoname(*index).ok(),
        _ => None,
    });
    let source =
        interface.map_or("several paths".into(), |name| name.to_string_lossy().into_owned());

    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    };
    let network = |attribute: &RouteAttribute| {
        let (cidr, kind) = match attribute {
            RouteAttribute::Destination(address) => {
                let prefix_length = route.header.destination_prefix_length;
                (IpNet::new(ip(address)?, prefix_length).ok()?, NetworkKind::Route)
            }
            RouteAttribute::Gateway(address) => (ip(address)?.into(), NetworkKind::Gateway),
            _ => return None,
        };
        Some(HostNetwork { cidr, kind, source: source.clone() })
    };

    route.attributes.iter().filter_map(network).collect()
}

/// Returns the host's DNS servers, except those on the host itself, such as the cluster's own.
fn nameservers() -> Vec<HostNetwork> {
    let mut servers = Vec::new();

    for file in RESOLV_CONF_FILES {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let addresses = text.lines().filter_map(|line| line.strip_prefix("nameserver"));
        let addresses = addresses.filter_map(|address| address.trim().parse::<IpAddr>().ok());

        for address in addresses.filter(|ip| !crate::address::is_local_address(*ip)) {
            let kind = NetworkKind::Nameserver;
            servers.push(HostNetwork { cidr: address.into(), kind, source: file.to_owned() });
        }
    }

    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_cidrs_avoid_host_networks() {
        for (used, expected) in [
            (&["192.168.1.0/24", "fd00::/64"][..], "10.244.0.0/16 10.96.0.0/16"),
            (&["10.96.3.0/24"], "10.244.0.0/16 10.97.0.0/16"),
            (&["10.244.0.1/32", "10.96.0.0/12"], "10.245.0.0/16 10.43.0.0/16"),
            (&["10.0.0.0/8", "172.17.0.0/16"], "172.28.0.0/16 172.27.0.0/16"),
            (&["10.0.0.0/8", "172.16.0.0/12"], "198.18.0.0/16 198.19.0.0/16"),
        ] {
            let network = |cidr: &&str| HostNetwork {
                cidr: cidr.parse().unwrap(),
                kind: NetworkKind::Route,
                source: "eth0".into(),
            };

            let chosen = choose_cidrs(&used.iter().map(network).collect::<Vec<_>>());
            assert_eq!(format!("{} {}", chosen.pod, chosen.service), expected, "{used:?}");
        }
    }
}
