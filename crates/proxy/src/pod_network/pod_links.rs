//! Restores the host's side of the local pods' veth pairs: link state, gateway address and route.
//!
//! The CNI plugin configures these once and keeps no record of which interface leads to which pod.
//! The proxy therefore remembers what it has seen on each interface. The plugin tears a pod down by
//! deleting the interface, so anything missing from an existing one was removed by something else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::error::{Error, Result, ResultExt as _};
use crate::linux::network_state::{Interface, NetworkState};
use crate::linux::routes::{add_host_address, set_link_up};
use crate::repairs::{RepairKind, Repairs};

/// The name prefix of the interfaces that the `ptp` plugin creates.
const VETH_PREFIX: &str = "veth";

/// The configuration of one pod's interface.
#[derive(Debug, Default)]
struct PodLink {
    gateways: BTreeSet<IpAddr>,
    routes: BTreeSet<IpNet>,
}

impl PodLink {
    /// Returns the part of an interface's configuration that is inside this node's pod CIDRs.
    fn observe(interface: &Interface, state: &NetworkState, local_cidrs: &[IpNet]) -> Self {
        let is_local = |ip: &IpAddr| local_cidrs.iter().any(|cidr| cidr.contains(ip));
        let gateways = interface.addresses.iter().copied().filter(is_local).collect_set();

        let mut routes = state.destinations_via(interface.index);
        routes.retain(|to| is_local(&to.addr()) && !gateways.contains(&to.addr()));
        Self { gateways, routes }
    }

    /// Adds what `current` lacks.
    async fn restore(
        &self,
        current: &Self,
        name: &str,
        interface: &Interface,
        handle: &Handle,
        repairs: &Repairs,
    ) -> Result<()> {
        if !interface.is_up && !self.routes.is_empty() {
            set_link_up(handle, interface.index).await?;
            repairs.record(RepairKind::Link, name);
        }

        for gateway in self.gateways.difference(&current.gateways) {
            add_host_address(handle, interface.index, *gateway).await?;
            repairs.record(RepairKind::Address, format_args!("{gateway} dev {name}"));
        }

        for pod in self.routes.difference(&current.routes) {
            let route = RouteMessageBuilder::<IpAddr>::new()
                .destination_prefix(pod.addr(), pod.prefix_len())
                .map_err(Error::invalid_route)?
                .output_interface(interface.index)
                .scope(RouteScope::Link);

            // This fails instead of replacing the route if another pod has the address by now.
            handle.route().add(route.build()).execute().await.context("cannot add the route")?;
            repairs.record(RepairKind::Route, format_args!("{pod} dev {name}"));
        }

        Ok(())
    }
}

/// What has been seen on the pods' interfaces, by interface index.
#[derive(Debug, Default)]
pub(super) struct PodLinks(BTreeMap<u32, PodLink>);

impl PodLinks {
    /// Restores what the known interfaces have lost, and learns about new ones.
    pub(super) async fn restore(
        &mut self,
        state: &NetworkState,
        local_cidrs: &[IpNet],
        handle: &Handle,
        repairs: &Repairs,
    ) {
        let mut previous = std::mem::take(&mut self.0);
        let veths = state.interfaces.iter().filter(|(name, _)| name.starts_with(VETH_PREFIX));

        for (name, interface) in veths {
            let current = PodLink::observe(interface, state, local_cidrs);
            let mut known = previous.remove(&interface.index).unwrap_or_default();
            if let Err(error) = known.restore(&current, name, interface, handle, repairs).await {
                // Usually the pod was deleted after the state was read.
                tracing::debug!(%error, interface = name, "failed to restore a pod's interface");
            }

            known.gateways.extend(current.gateways);
            known.routes.extend(current.routes);
            self.0.insert(interface.index, known);
        }
    }
}
