//! The `Proxier`, which programs Services using nftables, IPVS or a userspace proxy.

pub(crate) mod ipvs;
mod localhost;
pub mod nftables;
pub(crate) mod userspace;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use daemon::Context;
use nix::unistd::User;
use rtnetlink::Handle;

use crate::config::{Config, ProxyMode, first_of_family};
use crate::error::{Error, Result};
use crate::linux::{conntrack, routes};
use crate::model::change_tracker::{FrontendMap, ModelChange};
use crate::model::ruleset::Balancer;
use crate::model::{
    Cidr, DnsServer, Frontend, Protocol, ServiceModel, parse_family_cidr, ruleset, to_family_cidr,
};
use crate::repairs::Repairs;
use ipvs::IpvsProxier;
use localhost::LocalhostNodePorts;
use nftables::{ClusterCidrs, IpFamily, NodeSets};
use userspace::UserspaceProxy;

/// The user of `ironclad-ingress.service`. In one process, the controller runs as root.
const INGRESS_USER: &str = "ironclad-ingress";

/// Without it, conntrack calls a TCP segment outside the window invalid, and NAT skips it. Its
/// receiver then knows no such connection, and resets the real one. kube-proxy:
/// `--conntrack-tcp-be-liberal`.
const TCP_BE_LIBERAL: &str = "net/netfilter/nf_conntrack_tcp_be_liberal";

/// Programs Services for one IP family.
pub struct Proxier<A = Ipv4Addr> {
    data_plane: DataPlane<A>,
    /// `None` if the cluster does not use this IP family.
    networks: Option<ClusterCidrs<A>>,
    /// Whether the proxy runs the pod network.
    routes_pods: bool,
    /// The node addresses that the table has.
    nodes: NodeSets<A>,
    /// `None` if they are disabled, or if the userspace mode serves them on all addresses anyway.
    localhost_node_ports: Option<LocalhostNodePorts<A>>,
    /// The `route_localnet` sysctls of the pods with host ports.
    localnet_sysctls: BTreeSet<String>,
    /// Whether the last full sync could program nftables. Only the userspace mode runs without.
    has_nftables: bool,
    tcp_cleaner: conntrack::TcpCleaner<A>,
    handle: Handle,
    ctx: Context,
}

enum DataPlane<A> {
    Nftables,
    Userspace(UserspaceProxy<A>),
    Ipvs(IpvsProxier<A>),
}

/// Creates the proxiers of both IP families and cleans up after other modes.
///
/// # Errors
/// Fails if the kernel lacks a feature that the mode needs.
pub async fn start(config: &Config, ctx: &Context) -> Result<(Proxier, Proxier<Ipv6Addr>)> {
    let handle = routes::connect_rtnetlink(ctx)?;

    // Without `services`, IPVS state is ours only if the mode says so. kube-proxy uses the same
    // interface name.
    let was_ipvs_disabled = !config.services && config.mode == ProxyMode::Ipvs;
    if was_ipvs_disabled || (config.services && config.mode != ProxyMode::Ipvs) {
        ipvs::remove(&handle).await?;
    }

    userspace::remove(&handle).await.map_err(Error::Userspace)?;
    Ok((Proxier::new(config, handle.clone(), ctx).await?, Proxier::new(config, handle, ctx).await?))
}

impl<A: IpFamily> Proxier<A> {
    async fn new(config: &Config, handle: Handle, ctx: &Context) -> Result<Self> {
        let [pods, services] = [&config.pod_cidr, &config.service_cidr]
            .map(|cidrs| cidrs.iter().copied().find_map(to_family_cidr::<A>));
        let unused = Self {
            data_plane: DataPlane::Nftables,
            networks: None,
            routes_pods: config.pod_routes,
            nodes: NodeSets::default(),
            localhost_node_ports: None,
            localnet_sysctls: BTreeSet::new(),
            has_nftables: true,
            tcp_cleaner: conntrack::TcpCleaner::start(ctx),
            handle: handle.clone(),
            ctx: ctx.clone(),
        };
        let Some(services) = services else { return Ok(unused) };

        let source = first_of_family::<A>(&config.node_ip);
        if services.base.into().is_ipv6() {
            routes::enable_ipv6_forwarding()?;
        }

        // Host ports and masquerading use nftables in every mode.
        let mode = if config.services { config.mode } else { ProxyMode::Nftables };
        if !config.services {
            routes::remove_loopback_route(&handle, routes::to_ip_net(services)?).await?;
        } else if mode != ProxyMode::Userspace {
            let cidr = routes::to_ip_net(services)?;
            let source = source.map(A::into);
            routes::add_service_route(&handle, cidr, source).await?;
        }

        let data_plane = match mode {
            ProxyMode::Nftables => DataPlane::Nftables,
            ProxyMode::Ipvs => {
                DataPlane::Ipvs(IpvsProxier::new(config.ipvs_scheduler.name(), ctx).await?)
            }
            ProxyMode::Userspace => DataPlane::Userspace(
                UserspaceProxy::new(services, source, ctx).await.map_err(Error::Userspace)?,
            ),
        };

        let needs_listeners = config.localhost_node_ports && mode != ProxyMode::Userspace;
        let localhost_node_ports =
            needs_listeners.then(|| LocalhostNodePorts::new(ctx)).transpose()?;

        let dns = config.dns_server().and_then(DnsServer::from_socket);
        let networks = pods.map(|pods| ClusterCidrs {
            pods,
            services,
            proxies_services: config.services,
            dns,
            routes_pods: config.pod_routes,
            trusted: config
                .trusted_networks
                .iter()
                .filter_map(|cidr| parse_family_cidr(cidr))
                .collect(),
            node_ip: source,
            ingress_uid: User::from_name(INGRESS_USER).ok().flatten().map(|user| user.uid.as_raw()),
        });
        Ok(Self { data_plane, networks, localhost_node_ports, ..unused })
    }

    /// Syncs the data plane. `change` is the difference to apply, or `None` for a full sync after
    /// startup or a failure.
    ///
    /// # Errors
    /// Fails if the kernel rejects an update.
    pub async fn sync(
        &mut self,
        change: Option<ModelChange<A>>,
        frontends: &FrontendMap<A>,
        nodes: &NodeSets<A>,
    ) -> Result<()> {
        let Some(networks) = self.networks.clone() else {
            if change.is_none() && self.routes_pods {
                // The kernel may lack this IP family.
                let rebuilt = self.ctx.tasks.spawn_blocking(nftables::rebuild_unused::<A>).await?;
                if let Err(error) = rebuilt {
                    tracing::info!(%error, family = A::FAMILY, "not checking pods' source addresses");
                }
            }
            return Ok(());
        };
        let (old, new) = match change {
            Some(ModelChange { old, new }) => (Some(old), new),
            None => (None, frontends.to_model()),
        };

        let ctx = self.ctx.clone();
        let old_nodes = std::mem::replace(&mut self.nodes, nodes.clone());
        let write_nftables =
            async |old: Option<ServiceModel<A>>, new: ServiceModel<A>, balancer: Balancer| {
                let old = old.map(|services| TableContents { services, nodes: old_nodes });
                let new = TableContents { services: new, nodes: nodes.clone() };
                let networks = networks.clone();
                ctx.tasks
                    .spawn_blocking(move || sync_nftables(old.as_ref(), &new, &networks, balancer))
                    .await?
            };

        let mut stale_frontends = conntrack::stale_udp_frontends(old.as_ref(), &new);
        let current = new.clone();
        let is_full_sync = old.is_none();
        let removed =
            old.as_ref().map(|old| conntrack::removed_tcp_endpoints(old, &new)).unwrap_or_default();
        let host_ports = new.clone().only_host_ports();

        if let Some(localhost) = &mut self.localhost_node_ports {
            localhost.sync(old.as_ref(), &new).await?;
        }

        match &mut self.data_plane {
            DataPlane::Nftables => write_nftables(old, new, Balancer::Nftables).await?,
            DataPlane::Ipvs(ipvs) => {
                ipvs.sync(
                    &frontends.to_model().without_host_ports(),
                    &nodes.all,
                    write_nftables(old, new, Balancer::External),
                )
                .await?;
            }
            DataPlane::Userspace(proxy) => {
                // Host ports and pod egress masquerading still need nftables rules.
                let old = old.map(|old| old.only_host_ports());
                stale_frontends = conntrack::stale_udp_frontends(old.as_ref(), &host_ports);

                let result = write_nftables(old, host_ports.clone(), Balancer::External).await;
                if is_full_sync {
                    self.has_nftables = result.is_ok();
                    stale_frontends.extend(networks.dns.map(|dns| dns.frontend(Protocol::Udp)));
                }

                if let Err(error) = result {
                    tracing::warn!(
                        %error,
                        "failed to program nftables; host ports and pod egress masquerading are \
                         unavailable"
                    );
                }

                let prefix = routes::host_prefix_len(A::ANY.into());
                let mut served = frontends.to_model().without_host_ports();

                // Listen on port 53 only if no rule redirects it, because the host may need it.
                if let Some(dns) = networks.dns.filter(|_| self.has_nftables) {
                    served.frontends.remove(&dns.frontend(Protocol::Udp));
                    served.frontends.remove(&dns.frontend(Protocol::Tcp));
                }

                // Userspace mode has no rules for single frontends. Limit the source ranges of those
                // that are internal-only, and of the cluster IPs that the perimeter does not know.
                for (frontend, backend) in &mut served.frontends {
                    let is_from_additional_cidr = networks.routes_pods
                        && backend.is_cluster_ip()
                        && matches!(frontend, Frontend::Address(ip, ..) if !networks.services.contains(*ip));

                    if (backend.internal_only || is_from_additional_cidr)
                        && backend.source_ranges.is_empty()
                    {
                        let nodes = nodes.all.iter().map(|base| Cidr { base: *base, prefix });
                        backend.source_ranges = nodes.chain([networks.pods]).collect();
                        if is_from_additional_cidr {
                            backend.source_ranges.extend(&networks.trusted);
                        }
                    }
                }

                proxy.sync(served, &nodes.all).await.map_err(Error::Userspace)?;
            }
        }

        // The sysctl exists once a rule has loaded the conntrack module.
        if is_full_sync && let Err(error) = routes::write_sysctl(TCP_BE_LIBERAL, "1") {
            tracing::warn!(%error, "a TCP segment outside the window may reset its connection");
        }

        // Clear conntrack entries only now, so that the next packet meets the new rules.
        let clear = move || {
            log_cleanup(conntrack::clear_stale_udp(&stale_frontends, &current));
            if is_full_sync {
                log_cleanup(conntrack::clear_untranslated_tcp(&current));
            }
        };
        ctx.tasks.spawn_blocking(clear).await?;
        self.tcp_cleaner.schedule(removed);

        let of_pods = host_ports.frontends.values().filter(|backend| backend.is_pod_host_port());
        for pod in of_pods.flat_map(|backend| &backend.endpoints) {
            // IPv6 has no `route_localnet` equivalent.
            let IpAddr::V4(pod) = pod.address.into() else { continue };
            match routes::enable_route_localnet(&self.handle, pod).await {
                Ok(sysctl) => drop(self.localnet_sysctls.insert(sysctl)),
                Err(error) => {
                    tracing::warn!(%error, %pod, "failed to enable host ports on the loopback address");
                }
            }
        }

        Ok(())
    }

    /// Restores what the proxy mode has outside nftables, if something else changed it. This can
    /// leave pending work for `sync`.
    ///
    /// # Errors
    /// Fails if the kernel rejects an update.
    pub(crate) async fn repair(&mut self, repairs: &Repairs) -> Result<()> {
        self.localnet_sysctls.retain(|name| routes::read_sysctl(name).is_some());
        for name in &self.localnet_sysctls {
            repairs.restore_sysctl(name, "1")?;
        }

        match &mut self.data_plane {
            DataPlane::Nftables => {}
            DataPlane::Userspace(proxy) => proxy.repair(repairs).await.map_err(Error::Userspace)?,
            DataPlane::Ipvs(ipvs) => ipvs.repair(repairs, &self.ctx).await?,
        }
        repairs.restore_sysctl(TCP_BE_LIBERAL, "1")
    }

    /// Returns whether the proxier has an nftables table.
    pub(crate) fn has_nftables(&self) -> bool {
        self.has_nftables
    }

    /// Returns whether `sync` must be repeated periodically, because endpoints are draining or a
    /// port could not be bound.
    #[must_use]
    pub fn has_pending_work(&self) -> bool {
        let localhost = self.localhost_node_ports.as_ref();
        if localhost.is_some_and(LocalhostNodePorts::has_failed_listeners) {
            return true;
        }

        match &self.data_plane {
            DataPlane::Nftables => false,
            DataPlane::Userspace(proxy) => proxy.has_failed_listeners(),
            DataPlane::Ipvs(ipvs) => ipvs.has_pending_work(),
        }
    }
}

/// Removes the state of every proxy mode from this host.
///
/// # Errors
/// Fails if the kernel rejects an update.
pub async fn cleanup(ctx: &Context) -> Result<()> {
    let handle = routes::connect_rtnetlink(ctx)?;
    ipvs::remove(&handle).await?;
    userspace::remove(&handle).await.map_err(Error::Userspace)?;
    nftables::cleanup()
}

/// What the nftables table is built from.
struct TableContents<A> {
    services: ServiceModel<A>,
    nodes: NodeSets<A>,
}

/// Applies the difference between `old` and `new` to nftables, or rebuilds the table if `old` is
/// unknown.
fn sync_nftables<A: IpFamily>(
    old: Option<&TableContents<A>>,
    new: &TableContents<A>,
    networks: &ClusterCidrs<A>,
    balancer: Balancer,
) -> Result<()> {
    let rules = ruleset::build_ruleset(&new.services, balancer);
    let Some(old) = old else { return nftables::rebuild(&rules, networks, &new.nodes) };

    if old.nodes != new.nodes {
        nftables::update_node_sets(&old.nodes, &new.nodes)?;
    }
    nftables::apply(&ruleset::diff(&ruleset::build_ruleset(&old.services, balancer), &rules))
}

/// Logs the outcome of deleting stale conntrack entries.
fn log_cleanup(deleted: Result<usize>) {
    match deleted {
        Ok(0) => {}
        Ok(entries) => tracing::debug!(entries, "deleted stale conntrack entries"),
        // The rules are in place, and the entries expire once their clients pause.
        Err(error) => {
            tracing::warn!(%error, "failed to delete stale conntrack entries")
        }
    }
}
