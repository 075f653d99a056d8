//! The pod network between nodes. Each node's pod CIDR is routed directly if the node is on the
//! same link, and otherwise through VXLAN, like flannel's `DirectRouting`. Where the link drops
//! packets with pod addresses, `path_selector` switches to VXLAN as well.
//!
//! Routes are reconciled against the kernel, so they survive restarts and return after a link flap.
//! VXLAN endpoints are derived from each node's address and pod CIDR, and need no extra state.
//!
//! Pod traffic to a remote node's own address also uses the tunnel, as its replies do. Those routes
//! are in a separate table, because the encapsulated packets have the same destination.
//!
//! The `wireguard` module takes over the nodes whose traffic is encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Client, InformerSpec};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use futures::TryStreamExt as _;
use ipnet::{IpAdd as _, IpNet};
use k8s_openapi::api::core::v1::Node;
use nix::sys::socket::SockaddrStorage;
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{Handle, LinkVxlan, RouteMessageBuilder, RuleAddRequest};
use tokio::sync::watch;
use well_known::annotations::{ROTATE_WIREGUARD_KEY, WIREGUARD};
use well_known::wireguard::NodeState;

use crate::config::{Config, PodNetworkBackend};
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::network_state::{NetworkState, Route, list_interfaces, list_routes};
use crate::linux::routes::{
    RESYNC_INTERVAL, add_host_address, connect_rtnetlink, host_prefix_len, link_index, parse_cidr,
    set_link_up, write_sysctl,
};
use crate::model::VXLAN_PORT;
use crate::predicates::{notify_on_change, same_node};
use crate::repairs::Repairs;

mod connectivity;
mod inventory;
mod path_selector;
mod pod_links;

pub use connectivity::unreachable_nodes;
use inventory::Inventory;
use pod_links::PodLinks;

/// The routing protocol number that marks our routes. It is unassigned in
/// `/etc/iproute2/rt_protos`.
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(0x1C);

/// The same for the routes into WireGuard.
pub(crate) const WIREGUARD_ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(0x1D);

/// The VXLAN interface. Its VNI and UDP port are the same as flannel's.
pub(crate) const VXLAN_INTERFACE: &str = "ironclad.vxlan";
const VXLAN_RP_FILTER: &str = "net/ipv4/conf/ironclad.vxlan/rp_filter";
pub(crate) const VXLAN_VNI: u32 = 1;

/// A locally administered MAC prefix for VTEPs. The node's address follows it.
const VTEP_MAC_PREFIX: [u8; 2] = [0x0E, 0x1C];

/// The routing table for packets marked `FROM_POD_MARK`, and the priority of its rule.
const POD_TABLE: u32 = 8472;

/// Packet mark for connections that pods open to non-pod destinations. Pods' replies are unmarked
/// and take the path of the request.
pub(crate) const FROM_POD_MARK: u32 = 0x20;
const RETRY_INITIAL: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Changes within this window are batched into one sync.
const BATCH_WINDOW: Duration = Duration::from_millis(20);

/// The next hop to a node's pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// Directly to the node's address on a shared link.
    Direct(IpAddr),
    /// Through VXLAN to the node's address.
    Tunnel(IpAddr),
}

/// The nodes that must have no plaintext route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EncryptedNodes {
    /// Those with these names, during a switch-over.
    Only(BTreeSet<String>),
    All,
}

impl Default for EncryptedNodes {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

impl EncryptedNodes {
    fn contains(&self, name: &str) -> bool {
        match self {
            Self::Only(names) => names.contains(name),
            Self::All => true,
        }
    }
}

/// A node on a shared link, which both a direct route and a tunnel can reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OnLinkNode {
    /// Its address in the IP family of the pod CIDR.
    address: IpAddr,
    /// Its address in the IP family of the tunnel.
    tunnel_endpoint: IpAddr,
}

/// The routes from one node to all other nodes' pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodRoutes {
    /// This node's pod CIDRs, once assigned.
    pub local_cidrs: Vec<IpNet>,
    /// The next hop for each other pod CIDR.
    pub remote_cidrs: BTreeMap<IpNet, NextHop>,
    /// The addresses of tunneled nodes, each with its VTEP's IP.
    pub tunneled: BTreeMap<IpAddr, IpAddr>,
    /// The pod CIDRs on a shared link. The tunnel always reaches their VTEPs, so it can be tested.
    on_link: BTreeMap<IpNet, OnLinkNode>,
}

impl PodRoutes {
    /// Computes the routes of node `name`, whose node IPs are on `links`. Its other links are
    /// ignored, because both ends must choose the same path. Tunnels always use the IP family of
    /// the first link.
    #[must_use]
    pub fn new(nodes: &[Arc<Node>], name: &str, links: &[IpNet]) -> Self {
        let mut routing = Self::default();
        for node in nodes {
            let cidrs = pod_cidrs(node);
            if node.metadata.name.as_deref() == Some(name) {
                routing.local_cidrs = cidrs;
                continue;
            }

            let internal_ips: Vec<IpAddr> = internal_ips(node).collect();
            let mut tunneled = internal_ips
                .iter()
                .filter(|a| links.first().is_none_or(|link| link.addr().is_ipv4() == a.is_ipv4()));
            let tunneled = tunneled.next().map(|address| NextHop::Tunnel(*address));

            for cidr in cidrs {
                let on_link = internal_ips.iter().find(|address| {
                    address.is_ipv4() == cidr.addr().is_ipv4()
                        && links.iter().any(|link| link.contains(*address))
                });

                if let (Some(&address), Some(NextHop::Tunnel(tunnel_endpoint))) =
                    (on_link, tunneled)
                {
                    routing.on_link.insert(cidr, OnLinkNode { address, tunnel_endpoint });
                }

                let next_hop = on_link.map(|address| NextHop::Direct(*address)).or(tunneled);
                if let Some(NextHop::Tunnel(_)) = next_hop {
                    let address =
                        internal_ips.iter().find(|a| a.is_ipv4() == cidr.addr().is_ipv4());
                    routing.tunneled.extend(address.map(|address| (*address, cidr.addr())));
                }

                routing.remote_cidrs.extend(next_hop.map(|next_hop| (cidr, next_hop)));
            }
        }

        routing
    }

    /// Applies the backend to the nodes on a shared link. `blocked` has the pod CIDRs whose direct
    /// route does not work.
    pub(crate) fn with_backend(
        mut self,
        backend: PodNetworkBackend,
        blocked: &BTreeSet<IpNet>,
    ) -> Self {
        if backend == PodNetworkBackend::HostGw {
            self.on_link.clear();
        }

        for (cidr, node) in &self.on_link {
            if backend == PodNetworkBackend::Vxlan || blocked.contains(cidr) {
                self.remote_cidrs.insert(*cidr, NextHop::Tunnel(node.tunnel_endpoint));
                self.tunneled.insert(node.address, cidr.addr());
            }
        }

        self
    }

    /// Returns the addresses of the nodes that are routed directly.
    pub(crate) fn on_link_nodes(&self) -> Vec<IpAddr> {
        let on_link = self.remote_cidrs.values().filter_map(|next_hop| match next_hop {
            NextHop::Direct(node) => Some(*node),
            NextHop::Tunnel(_) => None,
        });
        on_link.collect()
    }

    /// Returns whether the kernel lacks the route to any other node's pods.
    fn lacks_routes(&self, state: &NetworkState) -> bool {
        let owned = state.routes.iter().filter(|route| route.protocol == u8::from(ROUTE_PROTOCOL));
        let to_pods = owned.filter(|route| self.remote_cidrs.contains_key(&route.destination));
        to_pods.count() < self.remote_cidrs.len()
    }

    /// Returns the VTEP IP and node address of each tunnel.
    fn tunnels(&self) -> BTreeSet<(IpAddr, IpAddr)> {
        let tunnels = self.remote_cidrs.iter().filter_map(|(cidr, next_hop)| match next_hop {
            NextHop::Tunnel(node) => Some((cidr.addr(), *node)),
            NextHop::Direct(_) => None,
        });
        let on_link = self.on_link.iter().map(|(cidr, node)| (cidr.addr(), node.tunnel_endpoint));
        tunnels.chain(on_link).collect_set()
    }

    /// Returns whether any pod traffic uses the tunnel.
    fn needs_tunnel(&self) -> bool {
        self.remote_cidrs.values().any(|next_hop| matches!(next_hop, NextHop::Tunnel(_)))
    }
}

/// Returns the address that the pods of a CIDR have as their gateway.
pub(crate) fn gateway_address(cidr: IpNet) -> IpAddr {
    match cidr.addr() {
        IpAddr::V4(base) => base.saturating_add(1_u32).into(),
        IpAddr::V6(base) => base.saturating_add(1_u128).into(),
    }
}

/// Returns a node's pod CIDRs.
pub(crate) fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let spec = node.spec.as_ref();
    let primary = spec.and_then(|spec| spec.pod_cidr.as_ref());
    let cidrs = spec.and_then(|spec| spec.pod_cidrs.as_ref()).filter(|cidrs| !cidrs.is_empty());
    let cidrs = cidrs
        .map_or_else(|| primary.into_iter().collect(), |cidrs| cidrs.iter().collect::<Vec<_>>());
    cidrs.into_iter().filter_map(|cidr| parse_cidr(cidr).ok()).collect()
}

/// Returns the addresses at which other nodes reach a node.
pub(crate) fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    well_known::node_addresses::cluster_addresses(node).filter_map(|address| address.parse().ok())
}

/// Returns what a node has published about its WireGuard interface.
#[must_use]
pub fn wireguard_state(node: &Node) -> Option<NodeState> {
    NodeState::parse(node.metadata.annotations.as_ref()?.get(WIREGUARD)?)
}

/// Drops the annotations of a cached node that the proxy does not read.
pub(crate) fn keep_wireguard_annotations(node: &mut Node) {
    if let Some(annotations) = &mut node.metadata.annotations {
        annotations
            .retain(|name, _| [WIREGUARD, ROTATE_WIREGUARD_KEY.name].contains(&name.as_str()));
    }
}

/// Returns the address at which the node `local` pings `peer`. If both have WireGuard, that is the
/// peer's tunnel address, which is unique and reachable even behind NAT.
pub(crate) fn ping_address(local: Option<&Node>, peer: &Node) -> Option<IpAddr> {
    if local.and_then(wireguard_state).and(wireguard_state(peer)).is_some() {
        return pod_cidrs(peer).first().map(IpNet::addr);
    }
    internal_ips(peer).next()
}

/// Derives a node's VTEP MAC address. An IPv6 address is XOR-folded to 32 bits, which distinguishes
/// addresses that differ in one word.
fn vtep_mac(node: IpAddr) -> [u8; 6] {
    let bits = match node {
        IpAddr::V4(node) => u32::from(node),
        IpAddr::V6(node) => {
            let parts = node.octets();
            parts.as_chunks().0.iter().fold(0, |folded, part| folded ^ u32::from_be_bytes(*part))
        }
    };

    let [a, b, c, d] = bits.to_be_bytes();
    [VTEP_MAC_PREFIX[0], VTEP_MAC_PREFIX[1], a, b, c, d]
}

/// Reconciles the plaintext pod routes until shutdown. Publishes the pod CIDRs whose direct route
/// does not work in `blocked`.
///
/// # Errors
/// Fails if the kernel's routes cannot be listed.
pub(crate) async fn run(
    config: Config,
    client: Client,
    blocked: watch::Sender<BTreeSet<IpNet>>,
    mut encrypted: watch::Receiver<Option<EncryptedNodes>>,
    repairs: Repairs,
    ctx: Context,
) -> anyhow::Result<()> {
    let Config { node_name: name, node_ip: node_ips, pod_network_backend: backend, .. } = config;
    let fields = ["metadata.name", "spec.podCIDR", "spec.podCIDRs", "status.addresses"];
    let cache =
        Cache::builder(client).kind::<Node>(InformerSpec::all().follow(&fields)).start(&ctx);
    let (wake, mut changes) = watch::channel(());
    notify_on_change::<Node>(&cache, &wake, same_node);

    let handle = connect_rtnetlink(&ctx)?;
    let (applied_routes, routes_to_test) = watch::channel(PodRoutes::default());
    let mut blocked_cidrs = blocked.subscribe();
    if backend == PodNetworkBackend::Auto {
        // Keep the paths that the previous process chose.
        let state = NetworkState::read(&handle).await?;
        if let Some(tunnel) = state.interfaces.get(VXLAN_INTERFACE) {
            blocked.send_replace(state.destinations_via(tunnel.index));
        }
        ctx.tasks.spawn_loop("pod path selector", path_selector::run(routes_to_test, blocked));
    }

    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.wait_for_sync() => {}
    }
    let is_known = async { encrypted.wait_for(Option::is_some).await.map(drop) };
    ctx.shutdown.run_until_cancelled(is_known).await;

    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
    let mut applied: Option<PodRoutes> = None;
    let mut applied_inventory = Inventory::default();
    let mut pod_links = PodLinks::default();
    let mut needs_retry = false;
    let mut last_tunnel_error = None;

    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        let links = local_subnets(&node_ips)?;
        let excluded = encrypted.borrow_and_update().clone().unwrap_or(EncryptedNodes::All);
        let mut nodes = cache.list::<Node>();
        nodes.retain(|node| {
            node.metadata
                .name
                .as_ref()
                .is_some_and(|node_name| *node_name == name || !excluded.contains(node_name))
        });

        let routing = PodRoutes::new(&nodes, &name, &links)
            .with_backend(backend, &blocked_cidrs.borrow_and_update());
        let mut wait = None;

        // Without its node IP, the host can reach no other node. Its routes are restored when the
        // address returns.
        let missing_node_ip = links.len() < node_ips.len();
        let state = NetworkState::read(&handle).await?;
        pod_links.restore(&state, &routing.local_cidrs, &handle, &repairs).await;

        let inventory = Inventory::read(&state, &handle).await?;
        let needs_sync = || {
            needs_retry
                || applied.as_ref() != Some(&routing)
                || applied_inventory.report_missing(&inventory, &repairs)
                || routing.lacks_routes(&state)
        };

        if !missing_node_ip && needs_sync() {
            let result =
                apply_routes(&handle, &routing, applied.as_ref(), node_ips.first().copied()).await;
            needs_retry = !matches!(result, Ok(AppliedRoutes { tunnel_error: None }));
            match result {
                Ok(AppliedRoutes { tunnel_error }) => {
                    // A kernel without VXLAN fails in the same way at every resync.
                    match &tunnel_error {
                        None => {
                            tracing::info!(nodes = routing.remote_cidrs.len(), "synced pod routes")
                        }
                        Some(error) if tunnel_error != last_tunnel_error => tracing::warn!(
                            error,
                            "failed to set up VXLAN, will retry; pod traffic is only routed directly"
                        ),
                        Some(_) => {}
                    }
                    last_tunnel_error = tunnel_error;

                    applied_routes.send_replace(routing.clone());
                    applied = Some(routing);
                    applied_inventory =
                        Inventory::read(&NetworkState::read(&handle).await?, &handle).await?;
                    backoff.reset();
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to sync pod routes, will retry");
                    wait = Some(backoff.delay());
                }
            }
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(wait.unwrap_or(RESYNC_INTERVAL)) => {}
            Ok(()) = blocked_cidrs.changed() => {}
            Ok(()) = encrypted.changed() => {}
            changed = changes.changed() => {
                anyhow::ensure!(changed.is_ok(), "the node informer stopped");
                tokio::time::sleep(BATCH_WINDOW).await;
            }
        }
    }

    Ok(())
}

/// Returns each node IP with the prefix length of its subnet. Omits addresses that the host
/// currently lacks.
pub(crate) fn local_subnets(node_ips: &[IpAddr]) -> Result<Vec<IpNet>> {
    let ip = |address: Option<SockaddrStorage>| -> Option<IpAddr> {
        let address = address?;
        let ipv4 = address.as_sockaddr_in().map(|ipv4| ipv4.ip().into());
        ipv4.or_else(|| address.as_sockaddr_in6().map(|ipv6| ipv6.ip().into()))
    };

    let interfaces: Vec<_> = nix::ifaddrs::getifaddrs().context("cannot list addresses")?.collect();
    let link = |node_ips: &IpAddr| {
        let interface = interfaces.iter().find(|i| ip(i.address).as_ref() == Some(node_ips))?;
        IpNet::with_netmask(*node_ips, ip(interface.netmask)?).ok()
    };
    Ok(node_ips.iter().filter_map(link).collect())
}

/// The result of a sync after which all pod traffic has a route.
struct AppliedRoutes {
    /// Why there is no tunnel to fall back to.
    tunnel_error: Option<String>,
}

/// Programs `routing` into the kernel. `previous` is the last programmed state, and `node_ip` is
/// the source address of tunnels.
async fn apply_routes(
    handle: &Handle,
    routing: &PodRoutes,
    previous: Option<&PodRoutes>,
    node_ip: Option<IpAddr>,
) -> Result<AppliedRoutes> {
    let tunnels = routing.tunnels();
    let mut interface = None;
    let mut tunnel_error = None;
    if let (false, false, Some(node_ip)) =
        (tunnels.is_empty(), routing.local_cidrs.is_empty(), node_ip)
    {
        match sync_tunnel(handle, routing, previous, node_ip).await {
            Ok(index) => interface = Some(index),
            Err(error) if routing.needs_tunnel() => return Err(error),
            // Direct routes also work on a kernel without VXLAN.
            Err(error) => tunnel_error = Some(error.to_string()),
        }
    }

    // Delete the routes to nodes that no longer exist, then add or replace the others.
    let vteps: BTreeSet<IpNet> =
        routing.on_link.keys().map(|cidr| cidr.addr().into()).collect_set();
    let is_desired = |to: IpNet| {
        routing.remote_cidrs.contains_key(&to)
            || routing.tunneled.contains_key(&to.addr())
            || vteps.contains(&to)
    };
    for route in list_routes(handle).await? {
        let is_owned = route.header.protocol == ROUTE_PROTOCOL;
        if is_owned && !Route::parse(&route).is_some_and(|route| is_desired(route.destination)) {
            handle.route().del(route).execute().await.context("cannot remove a node's route")?;
        }
    }

    for (cidr, next_hop) in &routing.remote_cidrs {
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(cidr.addr(), cidr.prefix_len())
            .map_err(Error::invalid_route)?
            .protocol(ROUTE_PROTOCOL);

        let route = match (next_hop, interface) {
            (NextHop::Direct(node), _) => route.gateway(*node).map_err(Error::invalid_route)?,
            (NextHop::Tunnel(_), Some(index)) => route
                .output_interface(index)
                .gateway(cidr.addr())
                .map_err(Error::invalid_route)?
                .onlink(),
            // The tunnel is created once this node has a pod CIDR, which triggers another sync.
            (NextHop::Tunnel(_), None) => continue,
        };

        let result = handle.route().add(route.build()).replace().execute().await;
        result.with_context(|| format!("route {cidr}"))?;
    }

    if tunnels.is_empty() {
        remove_tunnel(handle).await?;
    }

    if let Some(index) = interface
        && let Err(error) = route_to_nodes(handle, routing, index).await
    {
        // Not every kernel supports policy routing.
        tracing::warn!(
            %error,
            "failed to set up policy routing; pod traffic to tunneled nodes is masqueraded"
        );
    }

    Ok(AppliedRoutes { tunnel_error })
}

/// Sets up the VXLAN interface and the other nodes' VTEPs, and returns the interface's index.
async fn sync_tunnel(
    handle: &Handle,
    routing: &PodRoutes,
    previous: Option<&PodRoutes>,
    node_ip: IpAddr,
) -> Result<u32> {
    let index = ensure_vxlan(handle, &routing.local_cidrs, node_ip).await?;
    let tunnels = routing.tunnels();
    let old_tunnels = previous.map(PodRoutes::tunnels).unwrap_or_default();
    for (vtep_ip, node) in old_tunnels.difference(&tunnels) {
        remove_vtep(handle, index, *vtep_ip, *node).await;
    }

    // Add after deleting, because deleting one CIDR of a remaining node also removes its FDB entry.
    for (vtep_ip, node) in &tunnels {
        add_vtep(handle, index, *vtep_ip, *node).await?;
    }

    for vtep_ip in routing.on_link.keys().map(IpNet::addr) {
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(vtep_ip, host_prefix_len(vtep_ip))
            .map_err(Error::invalid_route)?;
        let route = route.protocol(ROUTE_PROTOCOL).output_interface(index);
        let result = handle.route().add(route.build()).replace().execute().await;
        result.with_context(|| format!("route {vtep_ip}"))?;
    }

    Ok(index)
}

/// Routes local pods' traffic to tunneled nodes through the VXLAN interface.
async fn route_to_nodes(handle: &Handle, routing: &PodRoutes, index: u32) -> Result<()> {
    const RP_FILTER_LOOSE: &str = "2";

    // Replies arrive here from addresses that the main table routes elsewhere.
    write_sysctl(VXLAN_RP_FILTER, RP_FILTER_LOOSE)?;
    for cidr in &routing.local_cidrs {
        // Match the source too, because encapsulated packets inherit the mark.
        let mut rule = pod_rule(handle).fw_mark(FROM_POD_MARK);
        rule.message_mut().attributes.push(RuleAttribute::FwMask(FROM_POD_MARK));

        let added = match cidr.addr() {
            IpAddr::V4(base) => rule.v4().source_prefix(base, cidr.prefix_len()).execute().await,
            IpAddr::V6(base) => rule.v6().source_prefix(base, cidr.prefix_len()).execute().await,
        };

        match added {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::EEXIST => {}
            other => other.context("cannot add a routing rule")?,
        }
    }

    for (node, vtep_ip) in &routing.tunneled {
        let route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(*node, host_prefix_len(*node))
            .map_err(Error::invalid_route)?;
        let route = route.protocol(ROUTE_PROTOCOL).table_id(POD_TABLE);
        let route =
            route.output_interface(index).gateway(*vtep_ip).map_err(Error::invalid_route)?.onlink();
        let result = handle.route().add(route.build()).replace().execute().await;
        result.with_context(|| format!("route {node}"))?;
    }

    Ok(())
}

/// Starts building the routing rule for `POD_TABLE`.
fn pod_rule(handle: &Handle) -> RuleAddRequest {
    handle.rule().add().priority(POD_TABLE).table_id(POD_TABLE).action(RuleAction::ToTable)
}

/// Creates the VXLAN interface if needed and returns its index.
async fn ensure_vxlan(handle: &Handle, local_cidrs: &[IpNet], node: IpAddr) -> Result<u32> {
    // An interface from before the node's address changed would send from the old address.
    let mut existing = list_interfaces()?.remove(VXLAN_INTERFACE);
    if existing.take_if(|interface| interface.mac != Some(vtep_mac(node))).is_some() {
        remove_tunnel(handle).await?;
    }

    let index = match existing {
        Some(interface) => interface.index,
        None => {
            let vxlan = LinkVxlan::new(VXLAN_INTERFACE, VXLAN_VNI)
                .dev(interface_of(handle, node).await?)
                .port(VXLAN_PORT)
                .learning(false)
                .address(vtep_mac(node).to_vec());

            let vxlan = match node {
                IpAddr::V4(node) => vxlan.local(node),
                IpAddr::V6(node) => vxlan.local6(node),
            };

            handle
                .link()
                .add(vxlan.build())
                .execute()
                .await
                .context("cannot create the VXLAN interface")?;

            link_index(handle, VXLAN_INTERFACE)
                .await
                .ok_or_else(|| Error::NoInterface(VXLAN_INTERFACE.to_owned()))?
        }
    };

    add_tunnel_addresses(handle, index, local_cidrs).await?;
    set_link_up(handle, index).await?;
    Ok(index)
}

/// Gives a tunnel the network address of each local pod CIDR, which no pod uses, so that replies to
/// this node are routable. It also gets the pods' gateway address, from which paths are tested even
/// if the node has no pods.
pub(crate) async fn add_tunnel_addresses(
    handle: &Handle,
    index: u32,
    local_cidrs: &[IpNet],
) -> Result<()> {
    for cidr in local_cidrs {
        // NetworkPolicies know the Ingress controller by the gateway address, so masquerading must
        // choose the other. IPv4 prefers the first address of an interface, and IPv6 the last.
        let mut addresses = [cidr.addr(), gateway_address(*cidr)];
        if cidr.addr().is_ipv6() {
            addresses.reverse();
        }
        for address in addresses {
            add_host_address(handle, index, address).await?;
        }
    }

    Ok(())
}

/// Returns the index of the interface that has `address`.
async fn interface_of(handle: &Handle, address: IpAddr) -> Result<u32> {
    let request = handle.address().get().set_address_filter(address);
    let message = request.execute().try_next().await.context("cannot look up our address")?;
    let message = message.ok_or(Error::AddressNotLocal(address))?;
    Ok(message.header.index)
}

/// Adds the neighbor and FDB entries for a remote VTEP.
async fn add_vtep(handle: &Handle, index: u32, vtep_ip: IpAddr, node: IpAddr) -> Result<()> {
    let mac = vtep_mac(node);
    let neighbour = handle.neighbours().add(index, vtep_ip).link_layer_address(&mac);
    neighbour
        .replace()
        .execute()
        .await
        .with_context(|| format!("cannot add a neighbor entry for {vtep_ip}"))?;

    let fdb_entry = handle.neighbours().add_bridge(index, &mac).destination(node);
    let fdb_entry = fdb_entry.flags(NeighbourFlags::Own).replace();
    fdb_entry
        .execute()
        .await
        .with_context(|| format!("cannot add an FDB entry for {vtep_ip} at {node}"))
}

/// Removes a remote VTEP's entries. Missing entries are ignored.
async fn remove_vtep(handle: &Handle, index: u32, vtep_ip: IpAddr, node: IpAddr) {
    let mac = vtep_mac(node);
    let mut neighbour = handle.neighbours().add(index, vtep_ip).link_layer_address(&mac);
    let mut fdb_entry = handle.neighbours().add_bridge(index, &mac).destination(node);
    fdb_entry = fdb_entry.flags(NeighbourFlags::Own);

    for message in [neighbour.message_mut().clone(), fdb_entry.message_mut().clone()] {
        if let Err(error) = handle.neighbours().del(message).execute().await {
            tracing::debug!(%error, %vtep_ip, "failed to remove a VTEP entry");
        }
    }
}

/// Removes the routing rules for `POD_TABLE` and the VXLAN interface.
async fn remove_tunnel(handle: &Handle) -> Result<()> {
    let mut ipv4 = pod_rule(handle).v4();
    let mut ipv6 = pod_rule(handle).v6();
    for rule in [ipv4.message_mut().clone(), ipv6.message_mut().clone()] {
        // Each call deletes one matching rule.
        while handle.rule().del(rule.clone()).execute().await.is_ok() {}
    }

    match link_index(handle, VXLAN_INTERFACE).await {
        Some(index) => {
            handle.link().del(index).execute().await.context("cannot remove the VXLAN interface")
        }
        None => Ok(()),
    }
}

/// Removes all pod routes and the VXLAN interface.
///
/// # Errors
/// Fails if the kernel rejects an update.
pub async fn remove(ctx: &Context) -> Result<()> {
    let handle = connect_rtnetlink(ctx)?;
    apply_routes(&handle, &PodRoutes::default(), None, None).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(name: &str, cidrs: &[&str], addresses: &[&str]) -> Arc<Node> {
        let address = |ip: &&str| json!({"type": "InternalIP", "address": ip});
        let mut addresses: Vec<_> = addresses.iter().map(address).collect();
        addresses.push(json!({"type": "Hostname", "address": name}));

        let node = json!({
            "metadata": {"name": name},
            "spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs},
            "status": {"addresses": addresses},
        });
        Arc::new(client::json::from_value(node).unwrap())
    }

    fn link(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    /// Formats the routes of node `a`.
    fn describe_routes(nodes: &[Arc<Node>], links: &[&str]) -> Vec<String> {
        let links: Vec<IpNet> = links.iter().map(|text| link(text)).collect();
        let routing = PodRoutes::new(nodes, "a", &links);
        let line = |(cidr, next_hop): (&IpNet, &NextHop)| match next_hop {
            NextHop::Direct(node) => format!("{cidr} by {node}"),
            NextHop::Tunnel(node) => format!("{cidr} tunnel {node}"),
        };
        routing.remote_cidrs.iter().map(line).collect()
    }

    #[test]
    fn on_link_nodes_are_direct_and_others_use_vxlan() {
        let nodes = [
            node("a", &["10.244.0.0/24"], &["192.0.2.1"]),
            node("b", &["10.244.1.0/24"], &["192.0.2.9"]),
            node("c", &["10.244.2.0/24"], &["198.51.100.1"]),
            node("new", &[], &["192.0.2.3"]),
            node("lost", &["10.244.4.0/24"], &["nowhere"]),
        ];

        let both = ["10.244.1.0/24 by 192.0.2.9", "10.244.2.0/24 tunnel 198.51.100.1"];
        assert_eq!(describe_routes(&nodes, &["192.0.2.1/24"]), both);
        assert_eq!(PodRoutes::new(&nodes, "a", &[]).local_cidrs, [link("10.244.0.0/24")]);

        let on_link = PodRoutes::new(&nodes, "a", &[link("192.0.2.1/24")]).on_link_nodes();
        assert_eq!(on_link, [IpAddr::from([192, 0, 2, 9])]);

        let tunneled = PodRoutes::new(&nodes, "a", &[link("192.0.2.1/24")]).tunneled;
        assert_eq!(format!("{tunneled:?}"), "{198.51.100.1: 10.244.2.0}");

        // Without a shared link, every node is tunneled.
        let tunneled = ["10.244.1.0/24 tunnel 192.0.2.9", "10.244.2.0/24 tunnel 198.51.100.1"];
        assert_eq!(describe_routes(&nodes, &["192.0.2.1/32"]), tunneled);
    }

    #[test]
    fn backend_decides_the_path_to_on_link_nodes() {
        let nodes = [node("b", &["10.244.1.0/24"], &["192.0.2.9"])];
        let cidr = link("10.244.1.0/24");

        for (backend, blocked, is_tunneled) in [
            (PodNetworkBackend::Auto, None, false),
            (PodNetworkBackend::Auto, Some(cidr), true),
            (PodNetworkBackend::Vxlan, None, true),
            (PodNetworkBackend::HostGw, Some(cidr), false),
        ] {
            let routing = PodRoutes::new(&nodes, "a", &[link("192.0.2.1/24")])
                .with_backend(backend, &BTreeSet::from_iter(blocked));

            assert_eq!(routing.needs_tunnel(), is_tunneled, "{backend:?} {blocked:?}");
            assert_eq!(routing.on_link_nodes().is_empty(), is_tunneled);
            assert_eq!(routing.tunnels().is_empty(), backend == PodNetworkBackend::HostGw);
        }
    }

    #[test]
    fn routes_are_computed_per_ip_family() {
        let pods = ["10.244.1.0/24", "fd00:244:0:1::/64"];
        let nodes = [
            node("both", &pods, &["192.0.2.9", "2001:db8::9"]),
            node("four", &["10.244.2.0/24", "fd00:244:0:2::/64"], &["192.0.2.8"]),
        ];

        // IPv6 pod traffic is tunneled over IPv4 to a node that has no IPv6 address.
        let wanted = [
            "10.244.1.0/24 by 192.0.2.9",
            "10.244.2.0/24 by 192.0.2.8",
            "fd00:244:0:1::/64 by 2001:db8::9",
            "fd00:244:0:2::/64 tunnel 192.0.2.8",
        ];
        assert_eq!(describe_routes(&nodes, &["192.0.2.1/24", "2001:db8::1/64"]), wanted);

        // A cluster without IPv4.
        let nodes = [node("six", &["fd00:244:0:1::/64"], &["2001:db8:1::9"])];
        let wanted = ["fd00:244:0:1::/64 tunnel 2001:db8:1::9"];
        assert_eq!(describe_routes(&nodes, &["2001:db8::1/64"]), wanted);
    }

    #[test]
    fn vtep_macs_are_distinct() {
        let mac = |node: &str| vtep_mac(node.parse().unwrap());
        assert_eq!(mac("192.0.2.7"), [0x0E, 0x1C, 192, 0, 2, 7]);
        assert_ne!(mac("2001:db8::1"), mac("2001:db8::2"));
        assert_ne!(mac("2001:db8:1::1"), mac("2001:db8:2::1"));
    }
}
