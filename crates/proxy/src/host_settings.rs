//! Restores the host settings that do not depend on any API object: IP forwarding, the addresses on
//! the loopback interface, and the route to the Service CIDR.

use std::net::IpAddr;

use daemon::Context;
use ipnet::IpNet;
use rtnetlink::Handle;

use crate::config::{Config, ProxyMode};
use crate::error::{Error, Result};
use crate::linux::network_state::NetworkState;
use crate::linux::routes::{self, DUMMY_INTERFACE, RESYNC_INTERVAL};
use crate::repairs::{RepairKind, Repairs};

const LOOPBACK: &str = "lo";
const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// The settings that this node needs.
#[derive(Debug)]
pub(crate) struct HostSettings {
    node_ips: Vec<IpAddr>,
    pod_cidrs: Vec<IpNet>,
    loopback_addresses: Vec<IpAddr>,
    /// The Service CIDRs that are routed to the loopback interface.
    service_routes: Vec<IpNet>,
}

impl HostSettings {
    pub(crate) fn new(config: &Config) -> Self {
        let networks = |cidrs: &[IpNet]| Vec::from_iter(cidrs.iter().map(IpNet::trunc));
        let node_ips = config.node_ip.to_vec();
        let pod_cidrs = networks(&config.pod_cidr);

        // A host without a network gets its node IP from the pod CIDR, on the loopback interface.
        let is_fallback = |ip: &IpAddr| pod_cidrs.iter().any(|cidr| cidr.contains(ip));
        let fallback_ips = node_ips.iter().copied().filter(is_fallback);
        let loopback_addresses = fallback_ips.chain(config.dns_address).collect();

        let has_routes = config.services && config.mode != ProxyMode::Userspace;
        let service_routes = if has_routes { networks(&config.service_cidr) } else { Vec::new() };

        Self { node_ips, pod_cidrs, loopback_addresses, service_routes }
    }

    /// Checks and restores the settings periodically until shutdown.
    ///
    /// # Errors
    /// Fails if rtnetlink cannot be opened.
    pub(crate) async fn run(self, repairs: Repairs, ctx: Context) -> anyhow::Result<()> {
        let handle = routes::connect_rtnetlink(&ctx)?;
        loop {
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(RESYNC_INTERVAL) => {}
            }

            if let Err(error) = self.restore(&handle, &repairs).await {
                tracing::warn!(%error, "failed to restore host network settings, will retry");
            }
        }
    }

    async fn restore(&self, handle: &Handle, repairs: &Repairs) -> Result<()> {
        let state = NetworkState::read(handle).await?;
        self.restore_loopback(&state, handle, repairs).await?;
        self.restore_forwarding(&state, repairs)
    }

    fn restore_forwarding(&self, state: &NetworkState, repairs: &Repairs) -> Result<()> {
        repairs.restore_sysctl("net/ipv4/ip_forward", "1")?;

        // Network managers also switch forwarding off for single interfaces.
        let is_cluster_address = |ip: &IpAddr| {
            self.node_ips.contains(ip) || self.pod_cidrs.iter().any(|cidr| cidr.contains(ip))
        };
        for (name, interface) in &state.interfaces {
            if name != LOOPBACK && interface.addresses.iter().any(is_cluster_address) {
                repairs.restore_sysctl(&format!("net/ipv4/conf/{name}/forwarding"), "1")?;
            }
        }

        if self.pod_cidrs.iter().any(|cidr| cidr.addr().is_ipv6()) {
            repairs.restore_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
            if routes::read_sysctl(IPV6_FORWARDING).as_deref() == Some("0") {
                routes::enable_ipv6_forwarding()?;
                repairs.record(RepairKind::Sysctl, IPV6_FORWARDING);
            }
        }

        Ok(())
    }

    async fn restore_loopback(
        &self,
        state: &NetworkState,
        handle: &Handle,
        repairs: &Repairs,
    ) -> Result<()> {
        let loopback = state
            .interfaces
            .get(LOOPBACK)
            .ok_or_else(|| Error::NoInterface(LOOPBACK.to_owned()))?;
        if !loopback.is_up {
            routes::set_link_up(handle, loopback.index).await?;
            repairs.record(RepairKind::Link, LOOPBACK);
        }

        // While the DNS address is missing, the IPVS proxier binds it like any other Service IP.
        let host_has = |ip: &IpAddr| {
            let mut interfaces = state.interfaces.iter();
            interfaces.any(|(name, interface)| {
                name != DUMMY_INTERFACE && interface.addresses.contains(ip)
            })
        };
        for address in self.loopback_addresses.iter().filter(|address| !host_has(address)) {
            routes::add_host_address(handle, loopback.index, *address).await?;
            repairs.record(RepairKind::Address, address);
        }

        let routed = state.destinations_via(loopback.index);
        for cidr in self.service_routes.iter().filter(|cidr| !routed.contains(cidr)) {
            let source = self.node_ips.iter().find(|ip| ip.is_ipv4() == cidr.addr().is_ipv4());

            // The kernel deletes the route along with its source address. Wait for that to return.
            if source.is_none_or(host_has) {
                routes::add_service_route(handle, *cidr, source.copied()).await?;
                repairs.record(RepairKind::Route, cidr);
            }
        }

        Ok(())
    }
}
