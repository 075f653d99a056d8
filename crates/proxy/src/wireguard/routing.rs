//! The WireGuard interface, and the routes that lead into it.
//!
//! The kernel deletes an interface's routes with it. Blackhole routes of a lower priority then keep
//! the default route from taking the traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use collect_btree::CollectBTree as _;
use futures::TryStreamExt as _;
use ipnet::IpNet;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{Handle, LinkUnspec, LinkWireguard, RouteMessageBuilder, RuleAddRequest};
use well_known::wireguard::INTERFACE_PREFIX;

use crate::error::{Error, Result, ResultExt as _};
use crate::linux::network_state::{MAIN_TABLE, Route, list_interfaces, list_routes};
use crate::linux::routes::{read_sysctl, write_sysctl};
use crate::pod_network::{WIREGUARD_ROUTE_PROTOCOL, add_tunnel_addresses, gateway_address};
use crate::proxier::nftables::encryption::TO_NODE_MARK;

/// The routing table for pod traffic to the nodes' own addresses, and the priority of its rule. The
/// main table cannot have these routes, because WireGuard's packets have the same destinations.
const NODE_TABLE: u32 = 8471;

/// The kernel's default metric of IPv6 routes, which the plaintext routes have.
const IPV6_METRIC: u32 = 1024;
const BLACKHOLE_METRIC: u32 = 4096;

/// An existing interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    /// Whether the kernel implements it, and not wireguard-go.
    pub(super) is_kernel: bool,
    pub(super) is_up: bool,
    pub(super) mtu: u32,
}

impl Link {
    fn parse(message: &LinkMessage) -> Self {
        let is_up = message.header.flags.contains(LinkFlags::Up);
        let mut link = Self { index: message.header.index, is_kernel: false, is_up, mtu: 0 };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
                LinkAttribute::LinkInfo(infos) => {
                    link.is_kernel = infos.contains(&LinkInfo::Kind(InfoKind::Wireguard));
                }
                _ => {}
            }
        }
        link
    }

    pub(super) async fn find(handle: &Handle, name: &str) -> Option<Self> {
        // A missing interface is reported as an error.
        let mut links = handle.link().get().match_name(name.to_owned()).execute();
        links.try_next().await.ok().flatten().as_ref().map(Self::parse)
    }

    /// Creates the interface. Returns `None` if the kernel has no WireGuard.
    pub(super) async fn create(handle: &Handle, name: &str) -> Result<Option<Self>> {
        match handle.link().add(LinkWireguard::new(name).build()).execute().await {
            Err(error) if has_errno(&error, libc::EOPNOTSUPP) => return Ok(None),
            created => created.context("cannot create the interface")?,
        }
        Self::find(handle, name).await.ok_or_else(|| Error::NoInterface(name.to_owned())).map(Some)
    }

    pub(super) async fn bring_up(&self, handle: &Handle, mtu: u32) -> Result<()> {
        let message = LinkUnspec::new_with_index(self.index).mtu(mtu).up().build();
        handle.link().set(message).execute().await.context("cannot bring the interface up")
    }
}

/// Returns the MTU of the interface that has `address`.
pub(super) async fn mtu_at(handle: &Handle, address: IpAddr) -> Option<u32> {
    let interfaces = list_interfaces().ok()?;
    let (name, _) =
        interfaces.iter().find(|(_, interface)| interface.addresses.contains(&address))?;
    Link::find(handle, name).await.filter(|_| name != "lo").map(|link| link.mtu)
}

/// One of our routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OwnRoute {
    destination: IpNet,
    table: u32,
    /// `None` for a blackhole route.
    next_hop: Option<NextHop>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NextHop {
    interface: u32,
    mtu: u32,
}

impl OwnRoute {
    fn parse(message: &RouteMessage) -> Option<Self> {
        let Route { destination, table, interface, .. } = Route::parse(message)?;
        let mtu = message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Metrics(metrics) => metrics.iter().find_map(|metric| match metric {
                RouteMetric::Mtu(mtu) => Some(*mtu),
                _ => None,
            }),
            _ => None,
        });

        let interface = interface.filter(|_| message.header.kind != RouteType::BlackHole);
        let next_hop = interface.map(|interface| NextHop { interface, mtu: mtu.unwrap_or(0) });
        Some(Self { destination, table, next_hop })
    }

    /// Adds the route. It replaces a plaintext route to the same destination atomically.
    async fn add(self, handle: &Handle) -> Result<()> {
        let Self { destination, table, next_hop } = self;
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(destination.addr(), destination.prefix_len())
            .map_err(Error::invalid_route)?
            .protocol(WIREGUARD_ROUTE_PROTOCOL)
            .table_id(table);

        let route = match next_hop {
            None => route.kind(RouteType::BlackHole).priority(BLACKHOLE_METRIC).build(),
            Some(NextHop { interface, mtu }) => {
                let metric = if destination.addr().is_ipv4() { 0 } else { IPV6_METRIC };
                let mut route = route.output_interface(interface).priority(metric).build();
                route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
                route
            }
        };

        let result = handle.route().add(route).replace().execute().await;
        result.with_context(|| format!("cannot add the route to {destination}"))
    }
}

/// The routes that the host must have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Routes(BTreeSet<OwnRoute>);

impl Routes {
    /// Drops the traffic for pod addresses that have no more specific route.
    pub(super) fn new(cluster_cidrs: &[IpNet]) -> Self {
        let blackhole = |cidr: &IpNet| OwnRoute {
            destination: cidr.trunc(),
            table: MAIN_TABLE,
            next_hop: None,
        };
        Self(cluster_cidrs.iter().map(blackhole).collect_set())
    }

    pub(super) fn add_pods(&mut self, destination: IpNet, interface: u32, mtu: u32) {
        let next_hop = Some(NextHop { interface, mtu });
        self.0.insert(OwnRoute { destination, table: MAIN_TABLE, next_hop });
    }

    pub(super) fn add_node(&mut self, address: IpAddr, interface: u32, mtu: u32) {
        let next_hop = Some(NextHop { interface, mtu });
        self.0.insert(OwnRoute { destination: address.into(), table: NODE_TABLE, next_hop });
    }

    /// Drops pod traffic to a node's address while that has no route into the interface.
    pub(super) fn guard_node(&mut self, address: IpAddr) {
        self.0.insert(OwnRoute { destination: address.into(), table: NODE_TABLE, next_hop: None });
    }

    /// Adds the routes, and keeps all others.
    pub(super) async fn add_all(&self, handle: &Handle) -> Result<()> {
        for route in &self.0 {
            route.add(handle).await?;
        }
        Ok(())
    }

    /// Adds the missing routes and deletes our other ones. Returns a destination that was missing.
    /// A route that is rejected does not hold up the others.
    pub(super) async fn sync(&self, handle: &Handle) -> Result<Option<IpNet>> {
        let existing = list_own_routes(handle).await?;
        let present: BTreeSet<OwnRoute> = existing.iter().filter_map(OwnRoute::parse).collect_set();

        let mut outcome = Ok(None);
        for route in self.0.difference(&present) {
            outcome = outcome.and(route.add(handle).await.map(|()| Some(route.destination)));
        }

        // A route that differs only in its next hop has just been replaced.
        let identity =
            |route: &OwnRoute| (route.destination, route.table, route.next_hop.is_some());
        let wanted = self.0.iter().map(identity).collect_set();
        for message in existing {
            if !OwnRoute::parse(&message).is_some_and(|route| wanted.contains(&identity(&route))) {
                match handle.route().del(message).execute().await {
                    Err(error) if has_errno(&error, libc::ESRCH) => {}
                    deleted => deleted.context("cannot remove a route")?,
                }
            }
        }
        outcome
    }
}

async fn list_own_routes(handle: &Handle) -> Result<Vec<RouteMessage>> {
    let mut routes = list_routes(handle).await?;
    routes.retain(|route| route.header.protocol == WIREGUARD_ROUTE_PROTOCOL);
    Ok(routes)
}

/// Gives the interface this node's tunnel addresses, and no others of the pod network.
pub(super) async fn sync_addresses(
    handle: &Handle,
    name: &str,
    index: u32,
    local_cidrs: &[IpNet],
) -> Result<()> {
    const RP_FILTER_LOOSE: &str = "2";

    // Packets arrive here from node addresses, which the main table routes elsewhere.
    let rp_filter = format!("net/ipv4/conf/{name}/rp_filter");
    if read_sysctl(&rp_filter).as_deref() != Some(RP_FILTER_LOOSE) {
        write_sysctl(&rp_filter, RP_FILTER_LOOSE)?;
    }

    let wanted = local_cidrs.iter().flat_map(|cidr| [cidr.addr(), gateway_address(*cidr)]);
    let mut present = list_interfaces()?.remove(name).unwrap_or_default().addresses;
    present.retain(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    if present == wanted.collect_set() {
        return Ok(());
    }

    // Their order matters, so start over.
    let addresses = handle.address().get().set_link_index_filter(index).execute();
    for message in addresses.try_collect::<Vec<_>>().await.context("cannot list addresses")? {
        handle.address().del(message).execute().await.context("cannot remove an address")?;
    }
    add_tunnel_addresses(handle, index, local_cidrs).await
}

/// Adds the rules that look up marked packets in `NODE_TABLE`.
pub(super) async fn add_rules(handle: &Handle, cluster_cidrs: &[IpNet]) -> Result<()> {
    for cidr in cluster_cidrs {
        let mut rule = node_rule(handle).fw_mark(TO_NODE_MARK);
        rule.message_mut().attributes.push(RuleAttribute::FwMask(TO_NODE_MARK));

        let added = match cidr {
            IpNet::V4(_) => rule.v4().execute().await,
            IpNet::V6(_) => rule.v6().execute().await,
        };
        match added {
            Err(error) if has_errno(&error, libc::EEXIST) => {}
            other => other.context("cannot add a routing rule")?,
        }
    }
    Ok(())
}

fn node_rule(handle: &Handle) -> RuleAddRequest {
    handle.rule().add().priority(NODE_TABLE).table_id(NODE_TABLE).action(RuleAction::ToTable)
}

/// Returns whether encryption has left anything on this host. The routes are added first and
/// removed last.
pub(super) async fn has_leftovers(handle: &Handle) -> Result<bool> {
    Ok(!list_own_routes(handle).await?.is_empty())
}

/// Removes the rules, the interface and the routes. wireguard-go exits with its interface.
pub(super) async fn remove(handle: &Handle) -> Result<()> {
    let mut ipv4 = node_rule(handle).v4();
    let mut ipv6 = node_rule(handle).v6();
    for rule in [ipv4.message_mut().clone(), ipv6.message_mut().clone()] {
        // Each call deletes one matching rule.
        while handle.rule().del(rule.clone()).execute().await.is_ok() {}
    }

    for (name, interface) in list_interfaces()? {
        if name.starts_with(INTERFACE_PREFIX) {
            let deleted = handle.link().del(interface.index).execute().await;
            deleted.with_context(|| format!("cannot remove the interface {name}"))?;
        }
    }
    Routes::default().sync(handle).await.map(drop)
}

fn has_errno(error: &rtnetlink::Error, errno: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(error) if error.raw_code() == -errno)
}
