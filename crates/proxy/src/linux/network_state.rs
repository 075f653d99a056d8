//! A snapshot of the host's interfaces, addresses and routes, against which the proxy checks what it
//! has configured.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use collect_btree::CollectBTree as _;
use futures::TryStreamExt as _;
use ipnet::IpNet;
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::routes::socket_address;
use crate::error::{Result, ResultExt as _};

/// The ID of the main routing table.
pub(crate) const MAIN_TABLE: u32 = 254;

/// A network interface.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interface {
    pub(crate) index: u32,
    /// Whether it is administratively up, with or without a carrier.
    pub(crate) is_up: bool,
    pub(crate) mac: Option<[u8; 6]>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

/// A route other than a default route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) destination: IpNet,
    pub(crate) table: u32,
    /// The index of the output interface.
    pub(crate) interface: Option<u32>,
    pub(crate) gateway: Option<IpAddr>,
    /// The routing protocol number, which tells who added the route.
    pub(crate) protocol: u8,
}

impl Route {
    /// Parses a route. Returns `None` for a default route.
    pub(crate) fn parse(message: &RouteMessage) -> Option<Self> {
        let ip = |address: &RouteAddress| match address {
            RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
            RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
            _ => None,
        };

        let mut base = None;
        let mut table = u32::from(message.header.table);
        let mut interface = None;
        let mut gateway = None;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => base = ip(address),
                RouteAttribute::Table(id) => table = *id,
                RouteAttribute::Oif(index) => interface = Some(*index),
                RouteAttribute::Gateway(address) => gateway = ip(address),
                _ => {}
            }
        }

        let destination = IpNet::new(base?, message.header.destination_prefix_length).ok()?;
        let protocol = message.header.protocol.into();
        Some(Self { destination, table, interface, gateway, protocol })
    }
}

/// The host's interfaces by name, and the routes of all tables.
#[derive(Debug, Default)]
pub(crate) struct NetworkState {
    pub(crate) interfaces: BTreeMap<String, Interface>,
    pub(crate) routes: Vec<Route>,
}

impl NetworkState {
    /// Reads the state from the kernel.
    ///
    /// # Errors
    /// Fails if the kernel cannot list interfaces or routes.
    pub(crate) async fn read(handle: &Handle) -> Result<Self> {
        let routes = list_routes(handle).await?.iter().filter_map(Route::parse).collect();
        Ok(Self { interfaces: list_interfaces()?, routes })
    }

    /// Returns the destinations that the main table routes through an interface.
    pub(crate) fn destinations_via(&self, index: u32) -> BTreeSet<IpNet> {
        let routes = self.routes.iter();
        let routes =
            routes.filter(|route| route.table == MAIN_TABLE && route.interface == Some(index));
        routes.map(|route| route.destination).collect_set()
    }
}

/// Lists the interfaces by name.
pub(crate) fn list_interfaces() -> Result<BTreeMap<String, Interface>> {
    let mut interfaces = BTreeMap::<String, Interface>::new();
    for entry in nix::ifaddrs::getifaddrs().context("cannot list addresses")? {
        let interface = interfaces.entry(entry.interface_name).or_default();
        interface.is_up = entry.flags.contains(InterfaceFlags::IFF_UP);

        let Some(address) = entry.address else { continue };
        interface.addresses.extend(socket_address(&address).map(|address| address.ip()));
        if let Some(link) = address.as_link_addr() {
            interface.index = u32::try_from(link.ifindex()).unwrap_or(0);
            interface.mac = link.addr();
        }
    }

    // An interface without a MAC address, such as WireGuard's, has no entry with its index.
    for (name, interface) in interfaces.iter_mut().filter(|(_, interface)| interface.index == 0) {
        interface.index = if_nametoindex(name.as_str()).unwrap_or(0);
    }

    Ok(interfaces)
}

/// Lists the IPv4 and IPv6 routes of all tables.
pub(crate) async fn list_routes(handle: &Handle) -> Result<Vec<RouteMessage>> {
    let ipv4 = RouteMessageBuilder::<Ipv4Addr>::new();
    let ipv6 = RouteMessageBuilder::<Ipv6Addr>::new();
    let mut listed = Vec::new();

    for request in [ipv4.build(), ipv6.build()] {
        let family = request.header.address_family;
        let mut routes = handle.route().get(request).execute();
        while let Some(route) = routes.try_next().await.context("cannot list routes")? {
            // A kernel without IPv6 returns the other families instead.
            if route.header.address_family == family {
                listed.push(route);
            }
        }
    }

    Ok(listed)
}
