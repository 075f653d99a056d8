//! Lists what the pod network has in the kernel. Comparing with the list from right after the last
//! sync shows what something else has removed or changed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use collect_btree::CollectBTree as _;
use futures::TryStreamExt as _;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourState};
use rtnetlink::packet_route::rule::RuleAttribute;
use rtnetlink::{Handle, IpVersion};

use super::{POD_TABLE, ROUTE_PROTOCOL, VXLAN_INTERFACE, VXLAN_RP_FILTER};
use crate::error::{Result, ResultExt as _};
use crate::linux::network_state::{NetworkState, Route};
use crate::linux::routes::read_sysctl;
use crate::repairs::{RepairKind, Repairs};

/// A kernel object of the pod network. Those that others depend on sort first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KernelObject {
    /// The VXLAN interface, if it is up.
    Tunnel {
        mac: Option<[u8; 6]>,
    },
    TunnelAddress(IpAddr),
    /// The value of `VXLAN_RP_FILTER`.
    RpFilter(String),
    /// A neighbor or FDB entry of a remote VTEP.
    Neighbor {
        family: u8,
        mac: Vec<u8>,
    },
    RoutingRule {
        family: u8,
    },
    Route(Route),
}

/// The kernel objects of the pod network at one time.
#[derive(Debug, Default)]
pub(super) struct Inventory(BTreeSet<KernelObject>);

impl Inventory {
    /// Takes the objects from `state`, and lists the tunnel's other objects if there is a tunnel.
    pub(super) async fn read(state: &NetworkState, handle: &Handle) -> Result<Self> {
        let routes = state.routes.iter().filter(|route| route.protocol == u8::from(ROUTE_PROTOCOL));
        let mut objects = routes.copied().map(KernelObject::Route).collect_set();
        let Some(tunnel) = state.interfaces.get(VXLAN_INTERFACE) else { return Ok(Self(objects)) };

        objects.extend(tunnel.is_up.then_some(KernelObject::Tunnel { mac: tunnel.mac }));
        objects.extend(read_sysctl(VXLAN_RP_FILTER).map(KernelObject::RpFilter));

        // The kernel manages the link-local address.
        let is_ours = |ip: &IpAddr| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let addresses = tunnel.addresses.iter().copied().filter(is_ours);
        objects.extend(addresses.map(KernelObject::TunnelAddress));

        objects.extend(list_neighbors(handle, tunnel.index).await?);
        objects.extend(list_routing_rules(handle).await);
        Ok(Self(objects))
    }

    /// Records one repair if `current` lacks any of these objects, and returns whether it does.
    pub(super) fn report_missing(&self, current: &Self, repairs: &Repairs) -> bool {
        let Some(first) = self.0.difference(&current.0).next() else { return false };
        match first {
            KernelObject::Tunnel { .. } => repairs.record(RepairKind::Link, VXLAN_INTERFACE),
            KernelObject::TunnelAddress(address) => repairs.record(RepairKind::Address, address),
            KernelObject::RpFilter(_) => repairs.record(RepairKind::Sysctl, VXLAN_RP_FILTER),
            KernelObject::Neighbor { .. } => repairs.record(RepairKind::Route, "VXLAN neighbors"),
            KernelObject::RoutingRule { .. } => repairs.record(RepairKind::Route, "routing rule"),
            KernelObject::Route(route) => repairs.record(RepairKind::Route, route.destination),
        }

        true
    }
}

/// Lists an interface's permanent neighbor and FDB entries.
async fn list_neighbors(handle: &Handle, index: u32) -> Result<Vec<KernelObject>> {
    let mut objects = Vec::new();
    for family in [AddressFamily::Unspec, AddressFamily::Bridge] {
        let mut entries = handle.neighbours().get().set_address_family(family).execute();
        while let Some(entry) = entries.try_next().await.context("cannot list neighbors")? {
            let is_permanent =
                u16::from(entry.header.state) & u16::from(NeighbourState::Permanent) != 0;
            if entry.header.ifindex != index || !is_permanent {
                continue;
            }

            let family = entry.header.family.into();
            objects.extend(entry.attributes.into_iter().find_map(|attribute| match attribute {
                NeighbourAttribute::LinkLayerAddress(mac) => {
                    Some(KernelObject::Neighbor { family, mac })
                }
                _ => None,
            }));
        }
    }

    Ok(objects)
}

/// Lists the routing rules for `POD_TABLE`. A kernel without policy routing has none.
async fn list_routing_rules(handle: &Handle) -> Vec<KernelObject> {
    let mut objects = Vec::new();
    for version in [IpVersion::V4, IpVersion::V6] {
        let mut rules = handle.rule().get(version).execute();
        while let Ok(Some(rule)) = rules.try_next().await {
            if rule.attributes.contains(&RuleAttribute::Table(POD_TABLE)) {
                objects.push(KernelObject::RoutingRule { family: rule.header.family.into() });
            }
        }
    }

    objects
}
