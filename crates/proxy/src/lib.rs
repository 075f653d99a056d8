//! The Service proxy (kube-proxy) and the rest of a node's networking.
//!
//! `model` translates each Service and its EndpointSlices into frontends and endpoints, and tracks
//! changes to them. A `Proxier` programs these in nftables, IPVS or userspace mode, and then clears
//! stale conntrack entries.
//!
//! The crate also implements `hostPort`, routes to other nodes' pods and their encryption,
//! NetworkPolicy, `healthCheckNodePort`, layer 2 announcement of LoadBalancer IPs, node
//! reachability probing, and protection of the cluster's own host ports. It restores the rules,
//! routes, addresses and sysctls that other software removes, and lets pod traffic through the
//! host's firewall.
//!
//! Upstream: `pkg/proxy`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::informer::service_key_index;
use client::plan::object_reference;
use client::{Cache, Client, EventType, InformerSpec, Key, Recorder, ingress_ports};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Channel, Context, DaemonFuture, ListenAddress};
use ingress_verdict::reservation::is_address_reservation;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

mod config;
mod error;
mod failure_detector;
mod healthcheck;
mod host_settings;
pub mod linux;
mod load_balancer;
mod metrics;
pub mod model;
pub mod network_policy;
mod network_policy_controller;
pub mod pod_network;
mod port_claims;
mod port_protector;
mod port_publisher;
mod predicates;
mod protected_ports;
pub mod proxier;
mod proxy_health;
mod repairs;
pub mod virtual_ip;
pub mod wireguard;

use config::DualStackCidrs;
pub use config::{Config, IpvsScheduler};
pub use error::Error;
use host_settings::HostSettings;
use linux::routes;
use load_balancer::candidacy::{Candidacy, node_addresses};
use load_balancer::l2;
use metrics::{IpFamily, SyncMetrics};
use model::change_tracker::{FrontendMap, ModelChange};
use model::{Address, DnsServer, HealthCheck, LocalNode, ServiceModel, host_ports, service_limits};

pub use config::{PodNetworkBackend, ProxyMode};
use parking_lot::Mutex;
use port_protector::{Change, PortProtector};
use port_publisher::PortPublisher;
use proxier::nftables::NodeSets;
use proxier::nftables::firewall::{self, ClusterTraffic};
use proxier::nftables::monitor::NftablesMonitor;
use proxy_health::ProxyHealth;
use repairs::Repairs;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

/// Name of the index of EndpointSlices by Service.
const SERVICE_INDEX: &str = "service";

/// Prefix that distinguishes pod keys from Service keys. No object name contains a slash.
const POD_KEY_PREFIX: &str = "pod/";

/// The node's zone label.
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Backoff bounds for retrying a failed sync.
const RETRY_INITIAL: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The Node fields that the proxy caches.
const NODE_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.annotations",
    "metadata.deletionTimestamp",
    "metadata.labels",
    "spec.podCIDR",
    "spec.podCIDRs",
    "spec.taints",
    "status.addresses",
    "status.daemonEndpoints",
];

/// Resync interval while the proxier has pending work.
const PENDING_RESYNC_INTERVAL: Duration = Duration::from_secs(5);

/// Changes within this window are batched into one sync.
const BATCH_WINDOW: Duration = Duration::from_millis(5);

/// The `main` function of `ironclad-proxy`.
pub fn main() -> std::process::ExitCode {
    daemon::start("proxy", run)
}

/// Connects to the API server and runs the proxy.
///
/// # Errors
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls =
        config.tls.client()?.context("tls.ca: the API server's CA certificate is required")?;
    let channel = config.server.connect(Some(&tls)).context("server")?;
    start(&config, channel, ctx).await
}

/// Runs the proxy with an existing connection to the API server.
///
/// # Errors
/// Fails if packet forwarding cannot be set up.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> DaemonFuture<'_> {
    Box::pin(sync_loop(config, channel, ctx))
}

/// Runs the sync loop until shutdown. Corresponds to kube-proxy's `syncProxyRules` loop.
async fn sync_loop(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    // With Service proxying turned off, kube-proxy's ports belong to its replacement.
    let if_proxying = |address| if config.services { address } else { ListenAddress::NONE };
    proxy_health::serve_metrics(if_proxying(config.metrics_listen), config.mode, &ctx);
    daemon::metrics::track_certificates(&ctx.metrics, config.tls.certificates());

    let client = Client::new(channel, "kube-proxy").with_metrics(&ctx);
    let events = Recorder::start(client.clone(), "kube-proxy", &config.node_name, &ctx);
    let mut protector = PortProtector::new(config, events.clone(), ctx.clock.clone()).await?;
    let mut publisher = PortPublisher::new(config, events.clone(), &ctx)?;
    let repairs = Repairs::new(&ctx.metrics);
    let (blocked, mut blocked_cidrs) = watch::channel(BTreeSet::new());
    let (encrypted, mut encrypted_nodes) = watch::channel(None);
    let paths = PodPaths { blocked, encrypted };
    let table = set_up_node(config, &client, &events, &repairs, paths, &ctx).await?.services;

    let (proxier_v4, proxier_v6) = proxier::start(config, &ctx).await?;
    let host_settings = HostSettings::new(config).run(repairs.clone(), ctx.clone());
    ctx.tasks.spawn_critical("host settings", host_settings);

    let cache = start_informers(config, client, &ctx);
    let health_checks = healthcheck::HealthCheckServer::start(&ctx);
    let mut data_plane = DualStackDataPlane {
        ipv4: FamilyDataPlane::start(proxier_v4, &ctx),
        ipv6: FamilyDataPlane::start(proxier_v6, &ctx),
    };
    let mut changes = cache.changes();
    let dirty = track_changes(&cache, config.host_ports);
    let metrics = SyncMetrics::new(&cache, &ctx);
    let mut triggers = Vec::new();
    let health =
        ProxyHealth::serve(if_proxying(config.healthz_listen), &cache, &config.node_name, &ctx);

    ctx.shutdown.run_until_cancelled(cache.wait_for_sync()).await;

    // Masquerading would let pod traffic to nodes out as plaintext before WireGuard has its routes.
    let has_routes = async { encrypted_nodes.wait_for(Option::is_some).await.map(drop) };
    ctx.shutdown.run_until_cancelled(has_routes).await;
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);

    let mut last_zone = None;
    let (node_notifier, mut node_changes) = watch::channel(());

    predicates::notify_on_change(&cache, &node_notifier, |old, new| {
        predicates::same_node(old, new)
            && port_protector::is_control_plane(old) == port_protector::is_control_plane(new)
    });
    let mut last_blocked = BTreeSet::new();
    let mut nodes = NodeAddresses::new(&cache, config, &protector, &last_blocked)?;
    let mut reachability = failure_detector::start(&cache, config, &ctx);
    let mut last_unreachable = Vec::<String>::new();
    let mut candidacy = Candidacy::new(&ctx);
    let dns_server = config.dns_server();
    let mut repair_timer = tokio::time::interval(routes::RESYNC_INTERVAL);
    repair_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // Whether the last sync succeeded. If not, the next one is a full sync.
    let mut synced = false;
    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        if table.take_damage() {
            synced = false;
        }

        let zone = node_label(&cache, &config.node_name, ZONE_LABEL);
        let unreachable = reachability.borrow_and_update().clone();
        metrics.take_triggers(&mut triggers);
        let mut keys = std::mem::take(&mut *dirty.lock());
        let nodes_changed = node_changes.borrow_and_update().has_changed();
        let protection = protector.refresh(&cache, nodes_changed)?;

        if let Change::Addresses(affected) = &protection {
            keys.extend(affected.iter().cloned().chain(publisher.keys()));
        }
        keys.extend(publisher.take_retries());

        // These changes can affect any Service, so recompute all of them.
        if !synced
            || protection == Change::Ports
            || zone != last_zone
            || unreachable != last_unreachable
        {
            keys.extend(all_keys(&cache, config));
        }

        last_zone.clone_from(&zone);
        last_unreachable.clone_from(&unreachable);

        let local_node =
            LocalNode { node: &config.node_name, zone: zone.as_deref(), unreachable: &unreachable };
        // Recompute the frontends of each dirty Service or pod.
        let admitted = keys.into_iter().map(|key| {
            let requested =
                requested_frontends(&cache, &key, local_node, config).redirect_dns(dns_server);
            let frontends = requested.admit(&key, &mut protector, &mut publisher, &events);
            (key, frontends)
        });
        let change = data_plane.update(admitted);
        publisher.save_claims();
        health_checks.sync(&data_plane.health_checks());

        let blocked = blocked_cidrs.borrow_and_update().clone();
        let node_addresses_changed =
            nodes_changed || protection != Change::None || blocked != last_blocked;
        if node_addresses_changed {
            last_blocked = blocked;
            nodes = NodeAddresses::new(&cache, config, &protector, &last_blocked)?;
        }

        if config.load_balancer {
            data_plane.ipv4.publish_load_balancer_ips(&mut candidacy, &cache, local_node);
            data_plane.ipv6.publish_load_balancer_ips(&mut candidacy, &cache, local_node);
        }

        let mut resync_delay = None;
        let batch_delay = tokio::time::sleep(BATCH_WINDOW);
        let changed = !change.is_empty() || node_addresses_changed;

        // Program the data plane. Passing no change set requests a full sync.
        if !synced || changed || data_plane.has_pending_work() {
            health.sync_started();
            let result = data_plane.sync(synced.then_some(change), &nodes, &metrics).await;
            synced = result.is_ok();
            if synced && data_plane.has_nftables() {
                table.set_programmed();
            }

            let pending = data_plane.has_pending_work();
            resync_delay = retry_after(result, &mut backoff, &ctx)
                .or(pending.then_some(PENDING_RESYNC_INTERVAL));
        }

        if synced {
            health.sync_succeeded();
            metrics.record_programmed(&mut triggers);
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(resync_delay.unwrap_or(Duration::MAX)) => {}
            () = tokio::time::sleep(protector.refresh_interval().unwrap_or(Duration::MAX)), if synced => {}
            () = tokio::time::sleep(publisher.retry_delay().unwrap_or(Duration::MAX)), if synced => {}
            Ok(()) = reachability.changed() => {}
            Ok(()) = candidacy.reports.changed() => {}
            Ok(()) = blocked_cidrs.changed() => {}
            () = table.damaged() => {}
            _ = repair_timer.tick() => data_plane.repair(&repairs).await,
            // The channel closes only when the cache stops during shutdown.
            _ = changes.changed(), if synced => batch_delay.await,
        }
    }

    Ok(())
}

/// Reports the result of a sync and returns the retry delay if it failed.
fn retry_after(
    result: Result<(), Error>,
    backoff: &mut Backoff,
    ctx: &Context,
) -> Option<Duration> {
    let Err(error) = result else {
        ctx.health.started();
        backoff.reset();
        return None;
    };

    tracing::error!(%error, "failed to sync proxy rules, will retry");
    Some(backoff.delay())
}

/// The addresses of the cluster's nodes and of its other hosts.
struct NodeAddresses {
    ipv4: NodeSets<Ipv4Addr>,
    ipv6: NodeSets<Ipv6Addr>,
}

impl NodeAddresses {
    fn new(
        cache: &Cache,
        config: &Config,
        protector: &PortProtector,
        blocked: &BTreeSet<IpNet>,
    ) -> Result<Self, Error> {
        let node_ips = if config.pod_routes { config.node_ip.to_vec() } else { Vec::new() };
        let pod_routes = pod_network::PodRoutes::new(
            &cache.list(),
            &config.node_name,
            &pod_network::local_subnets(&node_ips)?,
        )
        .with_backend(config.pod_network_backend, blocked);

        let on_link = pod_routes.on_link_nodes();
        Ok(Self {
            ipv4: node_sets(cache, protector, &on_link),
            ipv6: node_sets(cache, protector, &on_link),
        })
    }
}

fn node_sets<A: Address>(
    cache: &Cache,
    protector: &PortProtector,
    on_link: &[IpAddr],
) -> NodeSets<A> {
    NodeSets {
        all: node_addresses(cache).into_iter().chain(protector.remote_addresses()).collect_set(),
        on_link: on_link.iter().copied().filter_map(A::from_ip).collect_set(),
    }
}

/// Starts the informers for Services, EndpointSlices, Nodes and, with host ports, local pods.
fn start_informers(config: &Config, client: Client, ctx: &Context) -> Cache {
    // These objects and all Nodes determine the protected ports.
    let required = [
        Key::new("default", "kubernetes"),
        Key::new(ingress_ports::NAMESPACE, ingress_ports::NAME),
    ];
    let mut builder = Cache::builder(client)
        .kind::<Service>(
            InformerSpec::compact()
                .allow_partial_list(&required)
                .labels("!service.kubernetes.io/service-proxy-name"),
        )
        .kind::<EndpointSlice>(
            InformerSpec::compact()
                .allow_partial_list(&required)
                .labels("!service.kubernetes.io/headless")
                .index(SERVICE_INDEX, service_key_index),
        )
        .kind::<Node>(
            InformerSpec::all().project(&NODE_FIELDS).trim(pod_network::keep_wireguard_annotations),
        );

    if config.host_ports {
        let local_pods = InformerSpec::all().fields(&format!("spec.nodeName={}", config.node_name));
        builder =
            builder.kind::<Pod>(local_pods.skip_undecodable().project(&host_ports::POD_FIELDS));
    }
    builder.start(ctx)
}

/// Keys of the Services and pods whose frontends must be recomputed.
type DirtyKeys = Arc<Mutex<BTreeSet<Key>>>;

/// Returns the key under which a pod's host ports are tracked next to Services.
fn pod_key(pod: &Key) -> Key {
    Key::new(&pod.namespace, format!("{POD_KEY_PREFIX}{}", pod.name))
}

/// Returns the keys of all Services, and of all pods if host ports are enabled.
fn all_keys(cache: &Cache, config: &Config) -> Vec<Key> {
    let mut keys = Vec::from_iter(cache.keys("Service"));
    if config.host_ports {
        keys.extend(cache.keys("Pod").iter().map(pod_key));
    }
    keys
}

/// The frontends of one IP family, and the components that serve them.
struct FamilyDataPlane<A> {
    frontends: FrontendMap<A>,
    proxier: proxier::Proxier<A>,
    /// Passes LoadBalancer IPs to the layer 2 announcer.
    announcer: watch::Sender<l2::Candidates<A>>,
}

impl<A: Address + l2::NeighborProtocol> FamilyDataPlane<A> {
    fn start(proxier: proxier::Proxier<A>, ctx: &Context) -> Self {
        Self {
            frontends: FrontendMap::default(),
            proxier,
            announcer: l2::start(async { false }, ctx).candidates,
        }
    }

    fn publish_load_balancer_ips(
        &self,
        candidacy: &mut Candidacy,
        cache: &Cache,
        node: LocalNode<'_>,
    ) {
        let candidates = candidacy.rate(self.frontends.load_balancer_ips(), cache, node);
        if *self.announcer.borrow() != candidates {
            self.announcer.send_replace(candidates);
        }
    }
}

/// The frontends that changed in both IP families.
struct DualStackChange {
    ipv4: ModelChange<Ipv4Addr>,
    ipv6: ModelChange<Ipv6Addr>,
}

impl DualStackChange {
    fn is_empty(&self) -> bool {
        self.ipv4.is_empty() && self.ipv6.is_empty()
    }
}

/// The data planes of both IP families.
struct DualStackDataPlane {
    ipv4: FamilyDataPlane<Ipv4Addr>,
    ipv6: FamilyDataPlane<Ipv6Addr>,
}

impl DualStackDataPlane {
    /// Replaces the frontends of these Services and pods, without programming them yet.
    fn update(
        &mut self,
        admitted: impl Iterator<Item = (Key, AdmittedFrontends)>,
    ) -> DualStackChange {
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = admitted
            .map(|(key, frontends)| ((key.clone(), frontends.ipv4), (key, frontends.ipv6)))
            .unzip();
        DualStackChange {
            ipv4: self.ipv4.frontends.update(ipv4),
            ipv6: self.ipv6.frontends.update(ipv6),
        }
    }

    /// Returns the health checks by node port. IPv4 wins if both families use a port.
    fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        self.ipv6
            .frontends
            .health_checks()
            .into_iter()
            .chain(self.ipv4.frontends.health_checks())
            .collect_map()
    }

    fn has_pending_work(&self) -> bool {
        self.ipv4.proxier.has_pending_work() || self.ipv6.proxier.has_pending_work()
    }

    fn has_nftables(&self) -> bool {
        self.ipv4.proxier.has_nftables() && self.ipv6.proxier.has_nftables()
    }

    /// Restores what the proxy mode has outside nftables.
    async fn repair(&mut self, repairs: &Repairs) {
        let ipv4 = self.ipv4.proxier.repair(repairs).await;
        let ipv6 = self.ipv6.proxier.repair(repairs).await;
        if let Err(error) = ipv4.and(ipv6) {
            let error = format!("{error:#}");
            tracing::warn!(error, "failed to restore the proxy mode's host state, will retry");
        }
    }

    /// Programs `change`, or all frontends if it is `None`.
    async fn sync(
        &mut self,
        change: Option<DualStackChange>,
        nodes: &NodeAddresses,
        metrics: &SyncMetrics,
    ) -> Result<(), Error> {
        let (change_v4, change_v6) = change.map(|change| (change.ipv4, change.ipv6)).unzip();
        let ipv4 = self.ipv4.proxier.sync(change_v4, &self.ipv4.frontends, &nodes.ipv4);
        metrics.observe_sync(IpFamily::V4, ipv4).await?;
        let ipv6 = self.ipv6.proxier.sync(change_v6, &self.ipv6.frontends, &nodes.ipv6);
        metrics.observe_sync(IpFamily::V6, ipv6).await
    }
}

/// Registers event handlers that mark changed Services and pods as dirty.
fn track_changes(cache: &Cache, host_ports: bool) -> DirtyKeys {
    let dirty = DirtyKeys::default();
    let services = dirty.clone();
    cache.on_change::<Service>(move |change| {
        services.lock().insert(change.key.clone());
    });

    let slices = dirty.clone();
    cache.on_change::<EndpointSlice>(move |change| {
        let old_and_new = [change.old_as::<EndpointSlice>(), change.new_as::<EndpointSlice>()];
        for service_key in old_and_new.into_iter().flatten().flat_map(service_key_index) {
            if let Some((namespace, name)) = service_key.split_once('/') {
                slices.lock().insert(Key::new(namespace, name));
            }
        }
    });

    if host_ports {
        let pods = dirty.clone();
        cache.on_change::<Pod>(move |change| {
            pods.lock().insert(pod_key(change.key));
        });
    }

    dirty
}

/// The frontends that one Service or pod asks for.
#[derive(Default)]
struct RequestedFrontends {
    /// `None` if the object was deleted.
    object: Option<ObjectReference>,
    /// The object, if it is a Service.
    service: Option<Arc<Service>>,
    ipv4: ServiceModel<Ipv4Addr>,
    ipv6: ServiceModel<Ipv6Addr>,
}

/// The frontends of one Service or pod that the proxy serves.
struct AdmittedFrontends {
    ipv4: ServiceModel<Ipv4Addr>,
    ipv6: ServiceModel<Ipv6Addr>,
}

impl RequestedFrontends {
    /// Points the endpoint of the cluster DNS at the port on which the node's server listens.
    fn redirect_dns(mut self, server: Option<SocketAddr>) -> Self {
        if let Some(server) = server.and_then(DnsServer::from_socket) {
            server.redirect_endpoints(&mut self.ipv4);
        }
        if let Some(server) = server.and_then(DnsServer::from_socket) {
            server.redirect_endpoints(&mut self.ipv6);
        }

        self
    }

    /// Returns the frontends that may be served, and records events about the others.
    fn admit(
        mut self,
        key: &Key,
        protector: &mut PortProtector,
        publisher: &mut PortPublisher,
        events: &Recorder,
    ) -> AdmittedFrontends {
        if let Some(object) = &self.object
            && (self.ipv4.is_truncated || self.ipv6.is_truncated)
        {
            events.record(
                object.clone(),
                EventType::Warning,
                "ServiceTooLarge",
                service_limits::EXCEEDED_MESSAGE,
            );
        }

        let service = self.service.as_deref();
        publisher.publish(key, service, &mut self.ipv4, &mut self.ipv6, protector.current());
        protector.filter(key, self.object, &mut self.ipv4, &mut self.ipv6);
        AdmittedFrontends { ipv4: self.ipv4, ipv6: self.ipv6 }
    }
}

/// Computes the frontends of a Service or pod in both IP families. They are empty if it was
/// deleted, or if it is a Service and another proxy serves those.
fn requested_frontends(
    cache: &Cache,
    key: &Key,
    local_node: LocalNode<'_>,
    config: &Config,
) -> RequestedFrontends {
    if let Some(name) = key.name.strip_prefix(POD_KEY_PREFIX) {
        let Some(pod) = cache.get::<Pod>(&key.namespace, name) else { return Default::default() };
        return RequestedFrontends {
            object: Some(object_reference(&*pod)),
            service: None,
            ipv4: host_ports::pod_frontends(&pod),
            ipv6: host_ports::pod_frontends(&pod),
        };
    }

    let service = cache.get_by_key::<Service>(key);
    let service = service.filter(|service| config.services && !is_address_reservation(service));
    let slices =
        cache.by_index::<EndpointSlice>(SERVICE_INDEX, &format!("{}/{}", key.namespace, key.name));

    RequestedFrontends {
        object: service.as_deref().map(object_reference),
        ipv4: ServiceModel::new(service.as_slice(), &slices, local_node),
        ipv6: ServiceModel::new(service.as_slice(), &slices, local_node),
        service,
    }
}

/// Returns the value of a node's label.
fn node_label(cache: &Cache, node: &str, label: &str) -> Option<String> {
    cache.get::<Node>("", node)?.metadata.labels.as_ref()?.get(label).cloned()
}

/// Where the pod network's controllers publish the paths that they have chosen.
struct PodPaths {
    /// The pod CIDRs whose direct route does not work.
    blocked: watch::Sender<BTreeSet<IpNet>>,
    /// `None` until it is known.
    encrypted: watch::Sender<Option<pod_network::EncryptedNodes>>,
}

/// Enables IP forwarding, and starts the nftables monitor and the firewall, pod route, WireGuard
/// and NetworkPolicy controllers.
async fn set_up_node(
    config: &Config,
    client: &Client,
    events: &Recorder,
    repairs: &Repairs,
    paths: PodPaths,
    ctx: &Context,
) -> anyhow::Result<NftablesMonitor> {
    routes::enable_ipv4_forwarding()?;
    if let Some(address) = config.dns_address {
        routes::add_loopback_address(address, ctx).await?;
    }

    let pod_cidrs = DualStackCidrs::new(&config.pod_cidr)?;
    let monitor = NftablesMonitor::start(pod_cidrs, repairs.clone(), ctx);
    let traffic = ClusterTraffic::new(config)?;
    let firewall = firewall::run(traffic, monitor.firewall.clone(), repairs.clone(), ctx.clone());
    ctx.tasks.spawn_loop("firewall", firewall);

    if config.pod_routes {
        let controller = pod_network::run(
            config.clone(),
            client.clone(),
            paths.blocked,
            paths.encrypted.subscribe(),
            repairs.clone(),
            ctx.clone(),
        );
        ctx.tasks.spawn_critical("pod routes", controller);

        let controller = wireguard::run(
            config.clone(),
            client.clone(),
            monitor.encryption.clone(),
            paths.encrypted,
            repairs.clone(),
            ctx.clone(),
        );
        ctx.tasks.spawn_critical("WireGuard", controller);
    }

    if config.network_policies {
        let local_node = network_policy_controller::PolicyNode {
            node: config.node_name.clone(),
            pod_cidrs,
            mode: config.mode,
            dns_port: config.dns_port,
            events: events.clone(),
            table: monitor.policies.clone(),
        };

        let controller = network_policy_controller::run(client.clone(), local_node, ctx.clone());
        ctx.tasks.spawn_critical("network policies", controller);
    } else {
        // The rules of an earlier run would keep dropping the traffic of new pods.
        let remove = move || network_policy_controller::remove_rules(pod_cidrs);
        if let Err(error) = ctx.tasks.spawn_blocking(remove).await? {
            tracing::warn!(%error, "failed to remove NetworkPolicy rules");
        }
    }

    Ok(monitor)
}
