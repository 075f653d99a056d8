//! What the routing table needs so that Services can be reached from this machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use futures::TryStreamExt as _;
use nix::net::if_::if_indextoname;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::route::RouteAttribute;
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::model::{Address, Cidr};
use crate::proxier::ipvs::HOLDER;

/// How long routes may be missing that went with a link or an address.
pub(crate) const LOOK_PERIOD: Duration = Duration::from_secs(5);

/// A range of addresses.
pub type Range = (IpAddr, u8);

/// Reads `10.96.0.0/16` or `fd00:96::/112`.
///
/// # Errors
/// Says what the text should be.
pub fn parse_cidr(text: &str) -> anyhow::Result<Range> {
    let bad = || anyhow::anyhow!("{text:?} is no range like 10.96.0.0/16 or fd00:96::/112");
    let (address, prefix) = text.trim().split_once('/').ok_or_else(bad)?;
    let (address, prefix): (IpAddr, u8) =
        (address.parse().map_err(|_| bad())?, prefix.parse().map_err(|_| bad())?);
    let most = if address.is_ipv4() { 32 } else { 128 };
    anyhow::ensure!((1..=most).contains(&prefix), "{text:?}: the prefix must be /1 to /{most}");
    Ok((base(address, prefix), prefix))
}

/// The first address of the range of this length that an address is in.
pub(crate) fn base(address: IpAddr, prefix: u8) -> IpAddr {
    let bits = |most: u8| u32::from(most.saturating_sub(prefix));
    match address {
        IpAddr::V4(a) => {
            Ipv4Addr::from(u32::from(a) & u32::MAX.checked_shl(bits(32)).unwrap_or(0)).into()
        }
        IpAddr::V6(a) => {
            Ipv6Addr::from(u128::from(a) & u128::MAX.checked_shl(bits(128)).unwrap_or(0)).into()
        }
    }
}

/// A range as routes have it.
pub(crate) fn range_of<A: Address>(range: Cidr<A>) -> Range {
    (base(range.base.into(), range.prefix), range.prefix)
}

/// The address at this place of the first of some ranges.
///
/// # Errors
/// When that is no range.
pub fn address_at(ranges: &str, offset: u8) -> anyhow::Result<IpAddr> {
    Ok(match parse_cidr(ranges.split(',').next().unwrap_or(ranges))?.0 {
        IpAddr::V4(base) => Ipv4Addr::from(u32::from(base) + u32::from(offset)).into(),
        IpAddr::V6(base) => Ipv6Addr::from(u128::from(base) + u128::from(offset)).into(),
    })
}

/// A connection to the kernel's routing, open until shutdown.
pub(crate) fn netlink(ctx: &Context) -> anyhow::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection().context("open route netlink")?;
    ctx.tasks.job(connection);
    Ok(handle)
}

/// The index of the interface called `name`.
pub(crate) async fn link(handle: &Handle, name: &str) -> Option<u32> {
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    // An interface that is not there is an error, and the same to us.
    links.try_next().await.ok().flatten().map(|link| link.header.index)
}

async fn loopback(handle: &Handle) -> anyhow::Result<u32> {
    link(handle, "lo").await.context("there is no lo")
}

/// The addresses of this machine, without those that it has for IPVS, and those that IPv6 gives each link.
pub(crate) fn own_addresses<A: Address>() -> anyhow::Result<BTreeSet<A>> {
    let interfaces = nix::ifaddrs::getifaddrs().context("list addresses")?;
    let own = interfaces.filter(|interface| interface.interface_name != HOLDER);
    let own = own.filter_map(|interface| Some(socket_address(&interface.address?)?.ip()));
    let own = own.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    Ok(own.filter_map(A::of).collect())
}

/// An address that the kernel has given, if it is one of IPv4 or IPv6.
pub(crate) fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let four = address.as_sockaddr_in().map(|four| SocketAddr::V4((*four).into()));
    four.or_else(|| address.as_sockaddr_in6().map(|six| SocketAddr::V6((*six).into())))
}

/// Lets packets through from one interface to another: every node is a router for its pods.
///
/// # Errors
/// When the kernel's switch cannot be set.
pub fn forward() -> anyhow::Result<()> {
    switch("net/ipv4/ip_forward", "1")
}

/// The same for IPv6. A router does not listen to others by itself: where this machine has its address or its way out from one,
/// it is told to go on.
pub(crate) fn forward_six() -> anyhow::Result<()> {
    const LISTENS: &str = "1";
    const THOUGH_ROUTER: &str = "2";
    let interfaces =
        std::fs::read_dir("/proc/sys/net/ipv6/conf").context("this kernel has no IPv6")?;
    for interface in interfaces {
        let name = interface.context("list interfaces")?.file_name();
        let name = format!("net/ipv6/conf/{}/accept_ra", name.to_string_lossy());
        // One that has gone meanwhile listens to nobody.
        let listens = std::fs::read_to_string(format!("/proc/sys/{name}")).unwrap_or_default();
        if listens.trim() == LISTENS {
            switch(&name, THOUGH_ROUTER)?;
        }
    }
    // Of interfaces that come later, thus pods': their ends here are usable at once, without asking who else has their address.
    switch("net/ipv6/conf/default/accept_dad", "0")?;
    switch("net/ipv6/conf/all/forwarding", "1")
}

/// Sets one of the kernel's switches.
pub(crate) fn switch(name: &str, value: &str) -> anyhow::Result<()> {
    let path = format!("/proc/sys/{name}");
    std::fs::write(&path, value).with_context(|| format!("write {value} to {path}"))
}

/// Routes a range of Services to this machine itself. Their addresses are replaced on the way out, but the kernel wants
/// a route before it lets a packet go, and a machine without an uplink has none.
///
/// # Errors
/// When the route cannot be set.
pub(crate) async fn services(
    handle: &Handle,
    (base, prefix): Range,
    source: Option<IpAddr>,
) -> anyhow::Result<()> {
    let index = loopback(handle).await?;
    let mut route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(base, prefix)?
        .output_interface(index);
    if let Some(source) = source {
        route = route.pref_source(source)?;
    }
    handle.route().add(route.build()).replace().execute().await.context("route the Services' range")
}

/// Sets a route of [`services`] again and again: the kernel drops it with the address that it is from.
///
/// # Errors
/// When the kernel cannot be asked at all.
pub(crate) async fn keep_services(
    range: Range,
    source: Option<IpAddr>,
    ctx: Context,
) -> anyhow::Result<()> {
    let handle = netlink(&ctx)?;
    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(LOOK_PERIOD) => {}
        }
        if let Err(error) = services(&handle, range, source).await {
            tracing::debug!(error = format!("{error:#}"), "no route for Services now");
        }
    }
}

/// Takes the routes to these ranges away again.
///
/// # Errors
/// When there is one and it cannot be removed.
pub async fn remove_services(ranges: &str, ctx: &Context) -> anyhow::Result<()> {
    let handle = netlink(ctx)?;
    for range in ranges.split(',') {
        let (base, prefix) = parse_cidr(range)?;
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(base, prefix)?.build();
        match handle.route().del(route).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ESRCH => {}
            other => other.context("remove the route of the Services' range")?,
        }
    }
    Ok(())
}

/// Lets the loopback address send to a pod and get its answers, as clients on this machine do at a host port. The switch goes
/// with the pod's interface.
///
/// # Errors
/// When there is no such interface.
pub(crate) async fn let_loopback_reach(handle: &Handle, pod: Ipv4Addr) -> anyhow::Result<()> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(pod, 32).build();
    let mut found = handle.route().get(route).execute();
    let route = found.try_next().await.context("look up the pod's route")?;
    let leaves = route.iter().flat_map(|route| &route.attributes).find_map(|a| match a {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    });
    let name = if_indextoname(leaves.context("the pod has no route")?)?;
    switch(&format!("net/ipv4/conf/{}/route_localnet", name.to_string_lossy()), "1")
}

/// The length of a range that has only this address.
pub(crate) fn whole(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Gives the loopback interface an address of the node, for a machine that has no other.
///
/// # Errors
/// When it cannot be set.
pub async fn own_address(address: IpAddr, ctx: &Context) -> anyhow::Result<()> {
    let handle = netlink(ctx)?;
    let index = loopback(&handle).await?;
    let request = handle.address().add(index, address, whole(address)).replace();
    request.execute().await.with_context(|| format!("add {address} to lo"))?;
    handle
        .link()
        .set(rtnetlink::LinkUnspec::new_with_index(index).up().build())
        .execute()
        .await
        .context("bring lo up")
}

/// Takes such an address away again.
///
/// # Errors
/// When it is there and cannot be removed.
pub async fn remove_own_address(address: IpAddr, ctx: &Context) -> anyhow::Result<()> {
    let handle = netlink(ctx)?;
    let index = loopback(&handle).await?;
    let mut found = handle.address().get().set_link_index_filter(index).execute();
    while let Some(message) = found.try_next().await.context("list addresses")? {
        let is = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Local(own) | AddressAttribute::Address(own) => *own == address,
            _ => false,
        };
        if message.attributes.iter().any(is) {
            handle.address().del(message).execute().await.context("remove the address")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_and_cut_to_their_base() {
        for (text, wanted) in [
            ("10.96.7.1/16", "10.96.0.0/16"),
            ("10.96.7.1/32", "10.96.7.1/32"),
            ("fd00:96::7/112", "fd00:96::/112"),
            ("fd00:96::7/64", "fd00:96::/64"),
        ] {
            let (base, prefix) = parse_cidr(text).unwrap();
            assert_eq!(format!("{base}/{prefix}"), wanted);
        }
        for text in ["10.96.0.0", "10.96.0.0/0", "10.96.0.0/33", "fd00::/129", "fd00::"] {
            assert!(parse_cidr(text).is_err(), "{text}");
        }
        assert_eq!(address_at("fd00:96::/112,10.96.0.0/16", 10).unwrap().to_string(), "fd00:96::a");
    }
}
