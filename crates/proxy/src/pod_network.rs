//! Ways to the pods of other nodes: a route to the range of each, straight to a node on the same link, else through a VXLAN
//! tunnel.
//!
//! What is in the kernel is compared with what the API server says, so a restart finds its routes, and routes that have gone with
//! a link come back soon after it. Of a tunnel's ends everything follows from a node's address and
//! range: nothing has to be told.
//!
//! What pods ask of a far node's own address takes the tunnel too, as its answers do. Those routes are in a table of their own, since
//! the tunnel's packets go to the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::{Cache, Client, Select};
use daemon::{Backoff, Context};
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Node;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{Handle, LinkUnspec, LinkVxlan, RouteMessageBuilder, RuleAddRequest};

use crate::linux::routes::{LOOK_PERIOD, Range, base, link, netlink, parse_cidr, switch, whole};
use crate::predicates::{follow, same_node};

/// By this number the kernel's routes are known as ours; nobody else's in /etc/iproute2/rt_protos.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(0x1C);
/// The tunnels' interface, its network and its port: Linux's own choice, as flannel's.
pub(crate) const TUNNEL: &str = "ironclad.vxlan";
const TUNNEL_NETWORK: u32 = 1;
const TUNNEL_PORT: u16 = 8472;
/// What the hardware addresses of tunnels' ends begin with, before the node's address: one that nobody has made.
const TUNNEL_MAC: [u8; 2] = [0x0E, 0x1C];
/// The routing table for packets with [`FROM_POD`], and the priority of the rule that says so.
const POD_TABLE: u32 = 8472;
/// Marks the packets of connections that pods begin to others than pods. Their answers to others go back as the questions came.
pub(crate) const FROM_POD: u32 = 0x20;
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MOST: Duration = Duration::from_secs(30);
/// Changes that come within this time are set together.
const GATHER: Duration = Duration::from_millis(20);

/// How packets get to a node's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// To the node's address, on a link that it shares with us.
    Link(IpAddr),
    /// Through a tunnel to it.
    Tunnel(IpAddr),
}

/// The ways from a node to all others' pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ways {
    /// The node's own ranges, once it has some.
    pub own: Vec<Range>,
    /// Each other range.
    pub others: BTreeMap<Range, Way>,
    /// The own addresses of nodes behind tunnels, each with the tunnel's end there.
    pub far: BTreeMap<IpAddr, IpAddr>,
}

impl Ways {
    /// What the node called `name`, whose own addresses are on `links`, needs to reach the pods of the others. Other links that
    /// it may have do not count: both ends have to choose the same way. Tunnels lead to addresses of the first link's family,
    /// whatever they carry.
    #[must_use]
    pub fn new(nodes: &[Arc<Node>], name: &str, links: &[Range]) -> Self {
        let mut ways = Self::default();
        for node in nodes {
            let ranges = ranges(node);
            if node.metadata.name.as_deref() == Some(name) {
                ways.own = ranges;
                continue;
            }
            let addresses = node.status.iter().flat_map(|s| s.addresses.iter().flatten());
            let inside = addresses.filter(|a| a.type_ == "InternalIP");
            let inside: Vec<IpAddr> = inside.filter_map(|a| a.address.parse().ok()).collect();
            let mut far = inside
                .iter()
                .filter(|a| links.first().is_none_or(|(own, _)| own.is_ipv4() == a.is_ipv4()));
            let far = far.next().map(|address| Way::Tunnel(*address));
            for range in ranges {
                let near = inside.iter().find(|address| {
                    address.is_ipv4() == range.0.is_ipv4()
                        && links
                            .iter()
                            .any(|(own, prefix)| base(**address, *prefix) == base(*own, *prefix))
                });
                let way = near.map(|address| Way::Link(*address)).or(far);
                if let Some(Way::Tunnel(_)) = way {
                    let address = inside.iter().find(|a| a.is_ipv4() == range.0.is_ipv4());
                    ways.far.extend(address.map(|address| (*address, range.0)));
                }
                ways.others.extend(way.map(|way| (range, way)));
            }
        }
        ways
    }

    /// The nodes on our link.
    pub(crate) fn neighbours(&self) -> Vec<IpAddr> {
        let near = self.others.values().filter_map(|way| match way {
            Way::Link(node) => Some(*node),
            Way::Tunnel(_) => None,
        });
        near.collect()
    }

    fn tunnels(&self) -> BTreeSet<(IpAddr, IpAddr)> {
        let ends = self.others.iter().filter_map(|(range, way)| match way {
            Way::Tunnel(node) => Some((range.0, *node)),
            Way::Link(_) => None,
        });
        ends.collect()
    }
}

/// The ranges of a node's pods.
pub(crate) fn ranges(node: &Node) -> Vec<Range> {
    let spec = node.spec.as_ref();
    let one = spec.and_then(|spec| spec.pod_cidr.as_ref());
    let all = spec.and_then(|spec| spec.pod_cidrs.as_ref()).filter(|all| !all.is_empty());
    let all = all.map_or_else(|| one.into_iter().collect(), |all| all.iter().collect::<Vec<_>>());
    all.into_iter().filter_map(|range| parse_cidr(range).ok()).collect()
}

/// The hardware address of a node's end of the tunnels. Of an address of IPv6 the parts are folded into one, which tells apart
/// all that differ in one part.
fn tunnel_mac(node: IpAddr) -> [u8; 6] {
    let bits = match node {
        IpAddr::V4(node) => u32::from(node),
        IpAddr::V6(node) => {
            let parts = node.octets();
            parts.as_chunks().0.iter().fold(0, |all, part| all ^ u32::from_be_bytes(*part))
        }
    };
    let [a, b, c, d] = bits.to_be_bytes();
    [TUNNEL_MAC[0], TUNNEL_MAC[1], a, b, c, d]
}

/// Keeps the routes of the node called `name`, whose addresses are `own`, until shutdown.
///
/// # Errors
/// When the kernel's routes cannot be asked for at all.
pub async fn run(
    client: Client,
    name: String,
    own: Vec<IpAddr>,
    ctx: Context,
) -> anyhow::Result<()> {
    let parts = ["metadata.name", "spec.podCIDR", "spec.podCIDRs", "status.addresses"];
    let cache = Cache::builder(client).kind::<Node>(Select::all().project(&parts)).start(&ctx);
    let (wake, mut changes) = tokio::sync::watch::channel(());
    follow::<Node>(&cache, &wake, same_node);
    let handle = netlink(&ctx)?;
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.synced() => {}
    }
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let mut set: Option<Ways> = None;
    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        let links = links_of(&own)?;
        let ways = Ways::new(&cache.list(), &name, &links);
        let mut wait = None;
        // A machine without its address reaches nobody, and has lost its routes when it has it again.
        let away = links.len() < own.len();
        let routes = ours(&handle).await?;
        let to_pods =
            routes.iter().filter_map(destination).filter(|to| ways.others.contains_key(to));
        let lost = to_pods.count() < ways.others.len();
        if !away && (set.as_ref() != Some(&ways) || lost) {
            match apply(&handle, &ways, set.as_ref(), own.first().copied()).await {
                Ok(()) => {
                    tracing::info!(nodes = ways.others.len(), "routes to other nodes' pods set");
                    set = Some(ways);
                    backoff.reset();
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(error, "routes to other nodes' pods not set, trying again");
                    wait = Some(backoff.delay());
                }
            }
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(wait.unwrap_or(LOOK_PERIOD)) => {}
            changed = changes.changed() => {
                changed.context("nodes are not watched any more")?;
                tokio::time::sleep(GATHER).await;
            }
        }
    }
    Ok(())
}

/// This machine's own addresses, each with the length of its link's range. One that the machine does not have now is left out.
pub(crate) fn links_of(own: &[IpAddr]) -> anyhow::Result<Vec<Range>> {
    let ip = |address: Option<SockaddrStorage>| -> Option<IpAddr> {
        let address = address?;
        let four = address.as_sockaddr_in().map(|four| four.ip().into());
        four.or_else(|| address.as_sockaddr_in6().map(|six| six.ip().into()))
    };
    let interfaces: Vec<_> = nix::ifaddrs::getifaddrs().context("list addresses")?.collect();
    let link = |own: &IpAddr| {
        let found = interfaces.iter().find(|i| ip(i.address).as_ref() == Some(own))?;
        let prefix = match ip(found.netmask)? {
            IpAddr::V4(mask) => u32::from(mask).leading_ones(),
            IpAddr::V6(mask) => u128::from(mask).leading_ones(),
        };
        Some((*own, u8::try_from(prefix).ok()?))
    };
    Ok(own.iter().filter_map(link).collect())
}

/// Brings the kernel to `ways`; `before` is what was set last.
async fn apply(
    handle: &Handle,
    ways: &Ways,
    before: Option<&Ways>,
    address: Option<IpAddr>,
) -> anyhow::Result<()> {
    let tunnels = ways.tunnels();
    let mut interface = None;
    if let (false, false, Some(address)) = (tunnels.is_empty(), ways.own.is_empty(), address) {
        let index = tunnel(handle, &ways.own, address).await?;
        let gone = before.map(Ways::tunnels).unwrap_or_default();
        for (end, node) in gone.difference(&tunnels) {
            forget(handle, index, *end, *node).await;
        }
        // After that, since a node that is still there may have been forgotten with one of its ranges.
        for (end, node) in &tunnels {
            introduce(handle, index, *end, *node).await?;
        }
        interface = Some(index);
    }
    let wanted = |to: Range| ways.others.contains_key(&to) || ways.far.contains_key(&to.0);
    for route in ours(handle).await? {
        if !destination(&route).is_some_and(wanted) {
            handle.route().del(route).execute().await.context("remove a node's route")?;
        }
    }
    for ((base, prefix), way) in &ways.others {
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(*base, *prefix)?
            .protocol(PROTOCOL);
        let route = match (way, interface) {
            (Way::Link(node), _) => route.gateway(*node)?,
            (Way::Tunnel(_), Some(index)) => route.output_interface(index).gateway(*base)?.onlink(),
            // Set when this node has a range: that changes the ways.
            (Way::Tunnel(_), None) => continue,
        };
        let set = handle.route().add(route.build()).replace().execute().await;
        set.with_context(|| format!("route {base}/{prefix}"))?;
    }
    if tunnels.is_empty() {
        remove_tunnel(handle).await?;
    }
    if let Some(index) = interface
        && let Err(error) = route_to_nodes(handle, ways, index).await
    {
        // Not every kernel has more than one table.
        tracing::warn!(error = format!("{error:#}"), "pods are masqueraded towards far nodes");
    }
    Ok(())
}

/// Sends what our pods ask of far nodes through the tunnels' interface.
async fn route_to_nodes(handle: &Handle, ways: &Ways, index: u32) -> anyhow::Result<()> {
    const LOOSE: &str = "2";
    // The answers come in here from addresses that the main table has elsewhere.
    switch(&format!("net/ipv4/conf/{TUNNEL}/rp_filter"), LOOSE)?;
    for (base, prefix) in &ways.own {
        // By the source as well: the tunnel's own packets inherit the mark.
        let mut rule = pod_rule(handle).fw_mark(FROM_POD);
        rule.message_mut().attributes.push(RuleAttribute::FwMask(FROM_POD));
        let added = match *base {
            IpAddr::V4(base) => rule.v4().source_prefix(base, *prefix).execute().await,
            IpAddr::V6(base) => rule.v6().source_prefix(base, *prefix).execute().await,
        };
        match added {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::EEXIST => {}
            other => other.context("add a routing rule")?,
        }
    }
    for (node, end) in &ways.far {
        let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(*node, whole(*node))?;
        let route = route.protocol(PROTOCOL).table_id(POD_TABLE);
        let route = route.output_interface(index).gateway(*end)?.onlink();
        let set = handle.route().add(route.build()).replace().execute().await;
        set.with_context(|| format!("route {node}"))?;
    }
    Ok(())
}

/// What our routing rules have in common.
fn pod_rule(handle: &Handle) -> RuleAddRequest {
    handle.rule().add().priority(POD_TABLE).table_id(POD_TABLE).action(RuleAction::ToTable)
}

/// All routes that we have set.
async fn ours(handle: &Handle) -> anyhow::Result<Vec<RouteMessage>> {
    let (four, six) =
        (RouteMessageBuilder::<Ipv4Addr>::new(), RouteMessageBuilder::<Ipv6Addr>::new());
    let mut found = Vec::new();
    for all in [four.build(), six.build()] {
        let family = all.header.address_family;
        let mut routes = handle.route().get(all).execute();
        while let Some(route) = routes.try_next().await.context("list routes")? {
            // A kernel without IPv6 lists all others in its place.
            if route.header.protocol == PROTOCOL && route.header.address_family == family {
                found.push(route);
            }
        }
    }
    Ok(found)
}

fn destination(route: &RouteMessage) -> Option<Range> {
    let base = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(base)) => Some(IpAddr::V4(*base)),
        RouteAttribute::Destination(RouteAddress::Inet6(base)) => Some(IpAddr::V6(*base)),
        _ => None,
    });
    base.map(|base| (base, route.header.destination_prefix_length))
}

/// The interface of our end of the tunnels, made where it is missing. Its addresses are the first of `own`, the ranges of our
/// pods, which no pod gets, so that answers to this node find their way.
async fn tunnel(handle: &Handle, own: &[Range], node: IpAddr) -> anyhow::Result<u32> {
    let index = match link(handle, TUNNEL).await {
        Some(index) => index,
        None => {
            let vxlan = LinkVxlan::new(TUNNEL, TUNNEL_NETWORK)
                .dev(interface_of(handle, node).await?)
                .port(TUNNEL_PORT)
                .learning(false)
                .address(tunnel_mac(node).to_vec());
            let vxlan = match node {
                IpAddr::V4(node) => vxlan.local(node),
                IpAddr::V6(node) => vxlan.local6(node),
            };
            handle
                .link()
                .add(vxlan.build())
                .execute()
                .await
                .context("make the tunnels' interface")?;
            link(handle, TUNNEL).await.context("the tunnels' interface is gone")?
        }
    };
    for (own, _) in own {
        let mut address = handle.address().add(index, *own, whole(*own)).replace();
        // Nobody else has it, so nobody is asked.
        address.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        address.execute().await.with_context(|| format!("give {own} to the tunnels' interface"))?;
    }
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.context("bring the tunnels' interface up")?;
    Ok(index)
}

async fn interface_of(handle: &Handle, address: IpAddr) -> anyhow::Result<u32> {
    let wanted = handle.address().get().set_address_filter(address);
    let found = wanted.execute().try_next().await.context("look up our address")?;
    let found = found.with_context(|| format!("no interface has {address}"))?;
    Ok(found.header.index)
}

/// Tells the kernel who is at the other end of a tunnel, and where.
async fn introduce(handle: &Handle, index: u32, end: IpAddr, node: IpAddr) -> anyhow::Result<()> {
    let mac = tunnel_mac(node);
    let neighbour = handle.neighbours().add(index, end).link_layer_address(&mac);
    neighbour.replace().execute().await.with_context(|| format!("introduce {end}"))?;
    let place = handle.neighbours().add_bridge(index, &mac).destination(node);
    let place = place.flags(NeighbourFlags::Own).replace();
    place.execute().await.with_context(|| format!("place {end} at {node}"))
}

/// The opposite of [`introduce`]. What is not there any more is as good as gone.
async fn forget(handle: &Handle, index: u32, end: IpAddr, node: IpAddr) {
    let mac = tunnel_mac(node);
    let mut neighbour = handle.neighbours().add(index, end).link_layer_address(&mac);
    let mut place = handle.neighbours().add_bridge(index, &mac).destination(node);
    place = place.flags(NeighbourFlags::Own);
    for message in [neighbour.message_mut().clone(), place.message_mut().clone()] {
        if let Err(error) = handle.neighbours().del(message).execute().await {
            tracing::debug!(%error, %end, "tunnel's end not forgotten");
        }
    }
}

async fn remove_tunnel(handle: &Handle) -> anyhow::Result<()> {
    let (mut four, mut six) = (pod_rule(handle).v4(), pod_rule(handle).v6());
    for rule in [four.message_mut().clone(), six.message_mut().clone()] {
        // Until there is no more of them.
        while handle.rule().del(rule.clone()).execute().await.is_ok() {}
    }
    match link(handle, TUNNEL).await {
        Some(index) => {
            handle.link().del(index).execute().await.context("remove the tunnels' interface")
        }
        None => Ok(()),
    }
}

/// Removes all routes and the tunnels.
///
/// # Errors
/// When the kernel refuses.
pub async fn remove(ctx: &Context) -> anyhow::Result<()> {
    let handle = netlink(ctx)?;
    apply(&handle, &Ways::default(), None, None).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(name: &str, ranges: &[&str], addresses: &[&str]) -> Arc<Node> {
        let address = |ip: &&str| json!({"type": "InternalIP", "address": ip});
        let mut addresses: Vec<_> = addresses.iter().map(address).collect();
        addresses.push(json!({"type": "Hostname", "address": name}));
        let node = json!({
            "metadata": {"name": name},
            "spec": {"podCIDR": ranges.first(), "podCIDRs": ranges},
            "status": {"addresses": addresses},
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn link(text: &str) -> Range {
        let (own, prefix) = text.split_once('/').unwrap();
        (own.parse().unwrap(), prefix.parse().unwrap())
    }

    /// The ways as text: a range, how, and to whom.
    fn ways(nodes: &[Arc<Node>], links: &[&str]) -> Vec<String> {
        let links: Vec<Range> = links.iter().map(|text| link(text)).collect();
        let ways = Ways::new(nodes, "a", &links);
        let line = |((base, prefix), way): (&Range, &Way)| match way {
            Way::Link(node) => format!("{base}/{prefix} by {node}"),
            Way::Tunnel(node) => format!("{base}/{prefix} tunnel {node}"),
        };
        ways.others.iter().map(line).collect()
    }

    #[test]
    fn near_nodes_are_reached_directly_and_others_through_tunnels() {
        let nodes = [
            node("a", &["10.244.0.0/24"], &["192.0.2.1"]),
            node("b", &["10.244.1.0/24"], &["192.0.2.9"]),
            node("c", &["10.244.2.0/24"], &["198.51.100.1"]),
            node("new", &[], &["192.0.2.3"]),
            node("lost", &["10.244.4.0/24"], &["nowhere"]),
        ];
        let both = ["10.244.1.0/24 by 192.0.2.9", "10.244.2.0/24 tunnel 198.51.100.1"];
        assert_eq!(ways(&nodes, &["192.0.2.1/24"]), both);
        assert_eq!(Ways::new(&nodes, "a", &[]).own, [link("10.244.0.0/24")]);
        let near = Ways::new(&nodes, "a", &[link("192.0.2.1/24")]).neighbours();
        assert_eq!(near, [IpAddr::from([192, 0, 2, 9])]);
        let far = Ways::new(&nodes, "a", &[link("192.0.2.1/24")]).far;
        assert_eq!(format!("{far:?}"), "{198.51.100.1: 10.244.2.0}");
        // Without a link in common nobody is near.
        let far = ["10.244.1.0/24 tunnel 192.0.2.9", "10.244.2.0/24 tunnel 198.51.100.1"];
        assert_eq!(ways(&nodes, &["192.0.2.1/32"]), far);
    }

    #[test]
    fn each_family_has_its_ways() {
        let pods = ["10.244.1.0/24", "fd00:244:0:1::/64"];
        let nodes = [
            node("both", &pods, &["192.0.2.9", "2001:db8::9"]),
            node("four", &["10.244.2.0/24", "fd00:244:0:2::/64"], &["192.0.2.8"]),
        ];
        // Where the machines speak IPv4 only, it carries the pods' IPv6.
        let wanted = [
            "10.244.1.0/24 by 192.0.2.9",
            "10.244.2.0/24 by 192.0.2.8",
            "fd00:244:0:1::/64 by 2001:db8::9",
            "fd00:244:0:2::/64 tunnel 192.0.2.8",
        ];
        assert_eq!(ways(&nodes, &["192.0.2.1/24", "2001:db8::1/64"]), wanted);
        // A cluster without IPv4.
        let nodes = [node("six", &["fd00:244:0:1::/64"], &["2001:db8:1::9"])];
        let wanted = ["fd00:244:0:1::/64 tunnel 2001:db8:1::9"];
        assert_eq!(ways(&nodes, &["2001:db8::1/64"]), wanted);
    }

    #[test]
    fn ends_of_tunnels_have_addresses_of_their_own() {
        let mac = |node: &str| tunnel_mac(node.parse().unwrap());
        assert_eq!(mac("192.0.2.7"), [0x0E, 0x1C, 192, 0, 2, 7]);
        assert_ne!(mac("2001:db8::1"), mac("2001:db8::2"));
        assert_ne!(mac("2001:db8:1::1"), mac("2001:db8:2::1"));
    }
}
