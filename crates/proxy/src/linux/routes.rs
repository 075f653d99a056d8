//! Routes, addresses and sysctls that make Services reachable from this host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::Context;
use futures::TryStreamExt as _;
use ipnet::IpNet;
use nix::net::if_::if_indextoname;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, CacheInfo};
use rtnetlink::packet_route::route::RouteAttribute;
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::error::{Error, Result, ResultExt as _};
use crate::model::{Address, Cidr, parse_ip_net};

/// The dummy interface that holds Service IPs in IPVS mode. It has kube-proxy's name, which other
/// tools know to ignore.
pub(crate) const DUMMY_INTERFACE: &str = "kube-ipvs0";

/// Interval at which routes, addresses, links and sysctls are checked and restored.
pub(crate) const RESYNC_INTERVAL: Duration = Duration::from_secs(5);

/// Parses a CIDR such as `10.96.0.0/16` or `fd00:96::/112` and clears its host bits.
///
/// # Errors
/// Fails if the text is malformed, or the prefix length is 0 or out of range.
pub fn parse_cidr(text: &str) -> Result<IpNet> {
    let cidr = parse_ip_net(text).ok_or_else(|| Error::InvalidCidr(text.to_owned()))?;
    if cidr.prefix_len() == 0 {
        return Err(Error::EmptyPrefix(cidr));
    }

    Ok(cidr.trunc())
}

/// Converts a CIDR to the form used for routes, without host bits.
pub(crate) fn to_ip_net<A: Address>(cidr: Cidr<A>) -> Result<IpNet> {
    Ok(IpNet::new(cidr.base.into(), cidr.prefix)?.trunc())
}

/// Returns the address at `offset` in the first of the comma-separated CIDRs.
///
/// # Errors
/// Fails if that CIDR is invalid.
pub fn address_at(cidrs: &str, offset: u8) -> Result<IpAddr> {
    Ok(match parse_cidr(cidrs.split(',').next().unwrap_or(cidrs))?.addr() {
        IpAddr::V4(base) => Ipv4Addr::from(u32::from(base) + u32::from(offset)).into(),
        IpAddr::V6(base) => Ipv6Addr::from(u128::from(base) + u128::from(offset)).into(),
    })
}

/// Opens an rtnetlink connection, which stays open until shutdown.
pub(crate) fn connect_rtnetlink(ctx: &Context) -> Result<Handle> {
    let (connection, handle, _) =
        rtnetlink::new_connection().context("cannot open route netlink")?;
    ctx.tasks.spawn(connection);
    Ok(handle)
}

/// The index of the interface called `name`.
pub(crate) async fn link_index(handle: &Handle, name: &str) -> Option<u32> {
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    // A missing interface is reported as an error.
    links.try_next().await.ok().flatten().map(|link| link.header.index)
}

async fn loopback_index(handle: &Handle) -> Result<u32> {
    link_index(handle, "lo").await.ok_or_else(|| Error::NoInterface("lo".to_owned()))
}

/// Returns this host's addresses, except IPVS Service IPs and IPv6 link-local addresses.
pub(crate) fn local_addresses<A: Address>() -> Result<BTreeSet<A>> {
    let interfaces = nix::ifaddrs::getifaddrs().context("cannot list addresses")?;
    let addresses = interfaces.filter(|interface| interface.interface_name != DUMMY_INTERFACE);
    let addresses =
        addresses.filter_map(|interface| Some(socket_address(&interface.address?)?.ip()));
    let addresses =
        addresses.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    Ok(addresses.filter_map(A::from_ip).collect_set())
}

/// Converts a socket address, if it is IPv4 or IPv6.
pub(crate) fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let ipv4 = address.as_sockaddr_in().map(|ipv4| SocketAddr::V4((*ipv4).into()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|ipv6| SocketAddr::V6((*ipv6).into())))
}

/// Enables IPv4 forwarding, because every node routes for its pods.
///
/// # Errors
/// Fails if the sysctl cannot be set.
pub fn enable_ipv4_forwarding() -> Result<()> {
    write_sysctl("net/ipv4/ip_forward", "1")
}

/// Enables IPv6 forwarding. That normally disables router advertisements, so interfaces that accept
/// them are set to keep doing so.
pub(crate) fn enable_ipv6_forwarding() -> Result<()> {
    const ACCEPT_RA: &str = "1";
    const ACCEPT_RA_WHILE_FORWARDING: &str = "2";

    let interfaces =
        std::fs::read_dir("/proc/sys/net/ipv6/conf").context("this kernel has no IPv6")?;
    for interface in interfaces {
        let name = interface.context("cannot list interfaces")?.file_name();
        let name = format!("net/ipv6/conf/{}/accept_ra", name.to_string_lossy());

        // The interface may have disappeared.
        if read_sysctl(&name).as_deref() == Some(ACCEPT_RA) {
            write_sysctl(&name, ACCEPT_RA_WHILE_FORWARDING)?;
        }
    }

    // Disable duplicate address detection for future interfaces, so that pods' veths work
    // immediately.
    write_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
    write_sysctl("net/ipv6/conf/all/forwarding", "1")
}

/// Reads a sysctl, or returns `None` if it does not exist.
pub(crate) fn read_sysctl(name: &str) -> Option<String> {
    std::fs::read_to_string(format!("/proc/sys/{name}")).ok().map(|value| value.trim().to_owned())
}

/// Writes a sysctl.
pub(crate) fn write_sysctl(name: &str, value: &str) -> Result<()> {
    let path = format!("/proc/sys/{name}");
    std::fs::write(&path, value).with_context(|| format!("cannot write {value} to {path}"))
}

/// Routes the Service CIDR to the loopback interface. The kernel needs a route before it applies
/// DNAT, and a host without a default route has none.
///
/// # Errors
/// Fails if the route cannot be added.
pub(crate) async fn add_service_route(
    handle: &Handle,
    cidr: IpNet,
    source: Option<IpAddr>,
) -> Result<()> {
    let index = loopback_index(handle).await?;
    let mut route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(cidr.addr(), cidr.prefix_len())
        .map_err(Error::invalid_route)?
        .output_interface(index);

    if let Some(source) = source {
        route = route.pref_source(source).map_err(Error::invalid_route)?;
    }

    handle.route().add(route.build()).replace().execute().await.context("route the Service CIDR")
}

/// Removes the route that `add_service_route` added, and leaves other routes to `cidr` alone.
pub(crate) async fn remove_loopback_route(handle: &Handle, cidr: IpNet) -> Result<()> {
    let route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(cidr.addr(), cidr.prefix_len())
        .map_err(Error::invalid_route)?
        .output_interface(loopback_index(handle).await?);

    match handle.route().del(route.build()).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ESRCH => Ok(()),
        other => other.context("cannot remove the Service CIDR route"),
    }
}

/// Removes the routes to the comma-separated Service CIDRs.
///
/// # Errors
/// Fails if an existing route cannot be removed.
pub async fn remove_service_routes(cidrs: &str, ctx: &Context) -> Result<()> {
    let handle = connect_rtnetlink(ctx)?;
    for cidr in cidrs.split(',') {
        let cidr = parse_cidr(cidr)?;
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(cidr.addr(), cidr.prefix_len())
            .map_err(Error::invalid_route)?
            .build();
        match handle.route().del(route).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ESRCH => {}
            other => other.context("cannot remove the Service CIDR route")?,
        }
    }

    Ok(())
}

/// Enables `route_localnet` on a pod's interface, so that its host ports work on 127.0.0.1. The
/// setting disappears with the interface. Returns the name of the sysctl.
///
/// # Errors
/// Fails if the pod has no route.
pub(crate) async fn enable_route_localnet(handle: &Handle, pod: Ipv4Addr) -> Result<String> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(pod, 32).build();
    let mut routes = handle.route().get(route).execute();
    let route = routes.try_next().await.context("cannot look up the pod's route")?;

    let output_index = route.iter().flat_map(|route| &route.attributes).find_map(|a| match a {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });

    let name = if_indextoname(output_index.ok_or(Error::NoRouteToPod)?)?;
    let sysctl = format!("net/ipv4/conf/{}/route_localnet", name.to_string_lossy());
    write_sysctl(&sysctl, "1")?;
    Ok(sysctl)
}

/// Returns the prefix length of a single address: 32 or 128.
pub(crate) fn host_prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Adds an address to the loopback interface and brings it up.
///
/// # Errors
/// Fails if the kernel rejects the change.
pub async fn add_loopback_address(address: IpAddr, ctx: &Context) -> Result<()> {
    let handle = connect_rtnetlink(ctx)?;
    let index = loopback_index(&handle).await?;
    add_host_address(&handle, index, address).await?;
    set_link_up(&handle, index).await
}

/// Adds a single address, without a subnet, to an interface.
pub(crate) async fn add_host_address(handle: &Handle, index: u32, address: IpAddr) -> Result<()> {
    let mut request = handle.address().add(index, address, host_prefix_len(address)).replace();
    // The proxy's addresses are unique on their links, so skip duplicate address detection.
    request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    request.execute().await.with_context(|| format!("cannot add the address {address}"))
}

/// Adds an address to the loopback interface, or renews it. The kernel removes it after
/// `lifetime_seconds`.
pub(crate) async fn lease_loopback_address(
    handle: &Handle,
    address: IpAddr,
    lifetime_seconds: u32,
) -> Result<()> {
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_preferred = lifetime_seconds;
    lifetimes.ifa_valid = lifetime_seconds;

    let index = loopback_index(handle).await?;
    let mut request = handle.address().add(index, address, host_prefix_len(address)).replace();
    request.message_mut().header.flags |= AddressHeaderFlags::Nodad;
    request.message_mut().attributes.push(AddressAttribute::CacheInfo(lifetimes));
    request.execute().await.with_context(|| format!("cannot add the address {address}"))
}

/// Brings an interface up.
pub(crate) async fn set_link_up(handle: &Handle, index: u32) -> Result<()> {
    let up = rtnetlink::LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.context("cannot bring the interface up")
}

/// Removes an address from the loopback interface.
///
/// # Errors
/// Fails if it exists and cannot be removed.
pub async fn remove_loopback_address(address: IpAddr, ctx: &Context) -> Result<()> {
    delete_loopback_address(&connect_rtnetlink(ctx)?, address).await
}

/// Like `remove_loopback_address`, on an open connection.
pub(crate) async fn delete_loopback_address(handle: &Handle, address: IpAddr) -> Result<()> {
    let index = loopback_index(handle).await?;
    let mut addresses = handle.address().get().set_link_index_filter(index).execute();

    while let Some(message) = addresses.try_next().await.context("cannot list addresses")? {
        let matches_address = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Local(assigned) | AddressAttribute::Address(assigned) => {
                *assigned == address
            }
            _ => false,
        };

        if message.attributes.iter().any(matches_address) {
            handle.address().del(message).execute().await.context("cannot remove the address")?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_cidr_validates_and_clears_host_bits() {
        for (text, wanted) in [
            ("10.96.7.1/16", "10.96.0.0/16"),
            ("10.96.7.1/32", "10.96.7.1/32"),
            ("fd00:96::7/112", "fd00:96::/112"),
            ("fd00:96::7/64", "fd00:96::/64"),
        ] {
            assert_eq!(parse_cidr(text).unwrap().to_string(), wanted);
        }

        for text in
            ["10.96.0.0", "010.96.0.0/16", "10.96.0.0/0", "10.96.0.0/33", "fd00::/129", "fd00::"]
        {
            assert!(parse_cidr(text).is_err(), "{text}");
        }
        assert_eq!(address_at("fd00:96::/112,10.96.0.0/16", 10).unwrap().to_string(), "fd00:96::a");
    }
}
