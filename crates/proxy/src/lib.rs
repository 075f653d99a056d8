//! Service virtual addresses on one node.
//!
//! [`model`] turns a Service and its EndpointSlices into what this node has to do, [`fronts`] keeps that for all of them, and
//! [`ruleset`] makes rules of it and the changes between them, purely; [`nft`] writes each change into the kernel in one transaction, [`conntrack`] forgets flows to
//! pods that are gone. That is one [`mode`] of three: `relay` copies in place of it, and `ipvs` has the kernel's balancer choose pods.
//! [`routes`] sees to it that the kernel lets packets get that far. [`network`] keeps the ways to the pods of other nodes, `guard` what NetworkPolicies ask for: [`policy`] decides that, purely.
//! [`host_ports`] are served beside Services. `silence` finds the nodes whose pods are to be passed over.
//! `protected_ports` keeps both away from the host ports that the cluster needs.
//! `health` tells outer balancers whether there are pods here, `announce` the network where our own balancers' addresses are.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::informer::service_of;
use client::plan::reference;
use client::{Cache, Client, Key, Recorder, Select};
use daemon::{Backoff, Channel, Context, Running};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

mod config;
mod failure_detector;
mod healthcheck;
pub mod linux;
mod load_balancer;
pub mod model;
pub mod network_policy;
pub mod pod_network;
mod port_protector;
mod predicates;
mod protected_ports;
pub mod proxier;

pub use config::Config;
use config::Ranges;
use linux::routes;
use load_balancer::l2;
use model::change_tracker::Fronts;
use model::{Address, Model, Place, host_ports, service_limits};
use network_policy::controller;
use parking_lot::Mutex;
use port_protector::{Change, PortProtector};
pub use proxier::Mode;
use tokio::sync::watch;

/// The index of slices by their Service.
const SERVICE_OF: &str = "service";
/// Tells the keys of pods from those of Services: no name has it.
const POD: &str = "pod/";
/// The label by which a node says its zone.
const ZONE: &str = "topology.kubernetes.io/zone";
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(30);
/// The label of nodes that take no part in balancing.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// What is looked at in a node.
const NODE: [&str; 6] = [
    "metadata.name",
    "metadata.labels",
    "spec.podCIDR",
    "spec.podCIDRs",
    "status.addresses",
    "status.daemonEndpoints",
];
/// How often what has to wait is looked at.
const PENDING: Duration = Duration::from_secs(5);
/// Changes that come within this time after another are written together.
const GATHER: Duration = Duration::from_millis(5);

/// Runs the proxy over a socket to the API server.
///
/// # Errors
/// When the configuration cannot be used.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.tls.client()?.context("tls.ca: the API server's authority is needed")?;
    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    start(&config, channel, ctx).await
}

/// Runs the proxy over `channel`.
///
/// # Errors
/// When the kernel cannot be made to forward packets.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> Running<'_> {
    Box::pin(forward(config, channel, ctx))
}

async fn forward(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    let client = Client::new(channel, "kube-proxy");
    let events = Recorder::start(client.clone(), "kube-proxy", &config.node_name, &ctx);
    let mut protector = PortProtector::new(config, events.clone(), ctx.clock.clone()).await?;
    prepare(config, &client, &events, &ctx).await?;
    let (mut force, mut force_six) = proxier::start(config, &ctx).await?;
    let cache = follow(config, client, &ctx);
    let checks = healthcheck::Checks::start(&ctx);
    let (balancers, balancers_six) = (l2::start(&ctx), l2::start(&ctx));
    let mut changes = cache.changes();
    let dirty = note(&cache, config.host_ports);
    ctx.shutdown.run_until_cancelled(cache.synced()).await;
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let (mut fronts, mut fronts_six, mut last_zone) = (Fronts::default(), Fronts::default(), None);
    let (moved, mut has_moved) = watch::channel(());
    predicates::follow(&cache, &moved, predicates::same_node);
    let mut nodes = Nodes::new(&cache, config, &protector)?;
    let (mut silences, mut last_silent) =
        (failure_detector::start(&cache, config, &ctx), Vec::<String>::new());
    // Whether all fronts are served as they should be.
    let mut written = false;
    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        let zone = label(&cache, &config.node_name, ZONE);
        let silent = silences.borrow_and_update().clone();
        let mut keys = std::mem::take(&mut *dirty.lock());
        let nodes_changed = has_moved.borrow_and_update().has_changed();
        let protection = protector.refresh(&cache, nodes_changed)?;
        if let Change::Addresses(affected) = &protection {
            keys.extend(affected.iter().cloned());
        }
        if !written || protection == Change::Ports || zone != last_zone || silent != last_silent {
            keys.extend(cache.keys("Service"));
            if config.host_ports {
                keys.extend(cache.keys("Pod").iter().map(key_of_pod));
            }
        }
        last_zone.clone_from(&zone);
        last_silent.clone_from(&silent);
        let place = Place { node: &config.node_name, zone: zone.as_deref(), silent: &silent };
        let (four, six): (Vec<_>, Vec<_>) = keys
            .iter()
            .map(|key| asked(&cache, key, place).admit(key, &mut protector, &events))
            .unzip();
        let four = fronts.update(keys.iter().cloned().zip(four));
        let six = fronts_six.update(keys.into_iter().zip(six));
        checks.set(&fronts_six.checks().into_iter().chain(fronts.checks()).collect());
        let other_nodes = nodes_changed || protection != Change::None;
        if other_nodes {
            nodes = Nodes::new(&cache, config, &protector)?;
        }
        announce(&cache, &config.node_name, &fronts, &balancers);
        announce(&cache, &config.node_name, &fronts_six, &balancers_six);
        let (mut wait, rested) = (None, tokio::time::sleep(GATHER));
        let changed = four.0 != four.1 || six.0 != six.1 || other_nodes;
        if !written || changed || force.pending() || force_six.pending() {
            let both = async {
                force.set(written.then_some(four), &fronts, &nodes.four).await?;
                force_six.set(written.then_some(six), &fronts_six, &nodes.six).await?;
                force.set_neighbours(&nodes.near).await?;
                force_six.set_neighbours(&nodes.near).await
            };
            let result = both.await;
            written = result.is_ok();
            let pending = force.pending() || force_six.pending();
            wait = retry_after(result, &mut backoff, &ctx).or(pending.then_some(PENDING));
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(wait.unwrap_or(Duration::MAX)) => {}
            () = tokio::time::sleep(protector.refresh_interval().unwrap_or(Duration::MAX)), if written => {}
            Ok(()) = silences.changed() => {}
            // A closed channel means that the cache is gone, and we with it.
            _ = changes.changed(), if written => rested.await,
        }
    }
    Ok(())
}

/// Reports how writing went, and says when to try again if it failed.
fn retry_after(
    result: anyhow::Result<()>,
    backoff: &mut Backoff,
    ctx: &Context,
) -> Option<Duration> {
    let Err(error) = result else {
        ctx.health.started();
        backoff.reset();
        return None;
    };
    let error = format!("{error:#}");
    tracing::error!(error, "Services not served as they should be, trying again");
    Some(backoff.delay())
}

/// The addresses of the cluster's nodes and of its other hosts.
struct Nodes {
    four: BTreeSet<Ipv4Addr>,
    six: BTreeSet<Ipv6Addr>,
    /// Those towards which pods keep their own; none where the routes are another plugin's.
    near: Vec<IpAddr>,
}

impl Nodes {
    fn new(cache: &Cache, config: &Config, protector: &PortProtector) -> anyhow::Result<Self> {
        let own = if config.pod_routes { config.node_ips()? } else { Vec::new() };
        let ways =
            pod_network::Ways::new(&cache.list(), &config.node_name, &pod_network::links_of(&own)?);
        Ok(Self {
            four: addresses(cache).into_iter().chain(protector.remote_addresses()).collect(),
            six: addresses(cache).into_iter().chain(protector.remote_addresses()).collect(),
            near: ways.neighbours(),
        })
    }
}

/// Follows what the node has to serve.
fn follow(config: &Config, client: Client, ctx: &Context) -> Cache {
    let mut kinds = Cache::builder(client)
        .kind::<Service>(Select::many().labels("!service.kubernetes.io/service-proxy-name"))
        .kind::<EndpointSlice>(Select::many().index(SERVICE_OF, service_of))
        .kind::<Node>(Select::all().project(&NODE));
    if config.host_ports {
        let here = Select::all().fields(&format!("spec.nodeName={}", config.node_name));
        kinds = kinds.kind::<Pod>(here.project(&host_ports::POD));
    }
    kinds.start(ctx)
}

/// Services and pods whose fronts are to be looked at again; at most as many as there are.
type Dirty = Arc<Mutex<BTreeSet<Key>>>;

fn key_of_pod(pod: &Key) -> Key {
    Key::new(&pod.namespace, format!("{POD}{}", pod.name))
}

/// Notes which Services or pods each change is about.
fn note(cache: &Cache, host_ports: bool) -> Dirty {
    let dirty = Dirty::default();
    let services = dirty.clone();
    cache.on_change::<Service>(move |change| {
        services.lock().insert(change.key.clone());
    });
    let slices = dirty.clone();
    cache.on_change::<EndpointSlice>(move |change| {
        let both = [change.old_as::<EndpointSlice>(), change.new_as::<EndpointSlice>()];
        for path in both.into_iter().flatten().flat_map(service_of) {
            if let Some((namespace, name)) = path.split_once('/') {
                slices.lock().insert(Key::new(namespace, name));
            }
        }
    });
    if host_ports {
        let pods = dirty.clone();
        cache.on_change::<Pod>(move |change| {
            pods.lock().insert(key_of_pod(change.key));
        });
    }
    dirty
}

/// The frontends that one Service or pod asks for.
#[derive(Default)]
struct RequestedFrontends {
    /// `None` if the object was deleted.
    object: Option<ObjectReference>,
    ipv4: Model<Ipv4Addr>,
    ipv6: Model<Ipv6Addr>,
}

impl RequestedFrontends {
    /// Returns the frontends that may be served, and records events about the others.
    fn admit(
        mut self,
        key: &Key,
        protector: &mut PortProtector,
        events: &Recorder,
    ) -> (Model<Ipv4Addr>, Model<Ipv6Addr>) {
        if let Some(object) = &self.object
            && (self.ipv4.is_truncated || self.ipv6.is_truncated)
        {
            events.record(
                object.clone(),
                "Warning",
                "ServiceTooLarge",
                service_limits::EXCEEDED_MESSAGE,
            );
        }

        protector.filter(key, self.object, &mut self.ipv4, &mut self.ipv6);
        (self.ipv4, self.ipv6)
    }
}

/// What a Service or a pod asks of this node in both families; nothing once it is gone.
fn asked(cache: &Cache, key: &Key, place: Place<'_>) -> RequestedFrontends {
    if let Some(name) = key.name.strip_prefix(POD) {
        let Some(pod) = cache.get::<Pod>(&key.namespace, name) else { return Default::default() };
        return RequestedFrontends {
            object: Some(reference(&*pod)),
            ipv4: host_ports::asked(&pod),
            ipv6: host_ports::asked(&pod),
        };
    }
    let service = cache.at::<Service>(key);
    let slices =
        cache.find::<EndpointSlice>(SERVICE_OF, &format!("{}/{}", key.namespace, key.name));
    RequestedFrontends {
        object: service.as_deref().map(reference),
        ipv4: Model::new(service.as_slice(), &slices, place),
        ipv6: Model::new(service.as_slice(), &slices, place),
    }
}

/// Tells which balancers' addresses this node can answer for: none if it takes no part, and none that a node has itself.
fn announce<A: Address>(
    cache: &Cache,
    node: &str,
    fronts: &Fronts<A>,
    tell: &watch::Sender<BTreeSet<A>>,
) {
    let mut answered = fronts.balancers();
    if !answered.is_empty() {
        let nodes = addresses::<A>(cache);
        let takes_part = label(cache, node, EXCLUDED).is_none();
        answered.retain(|address| takes_part && !nodes.contains(address));
    }
    tell.send_if_modified(|last| std::mem::replace(last, answered.clone()) != answered);
}

/// What a node's label says.
fn label(cache: &Cache, node: &str, label: &str) -> Option<String> {
    cache.get::<Node>("", node)?.metadata.labels.as_ref()?.get(label).cloned()
}

/// The addresses of all nodes.
fn addresses<A: Address>(cache: &Cache) -> BTreeSet<A> {
    let nodes = cache.list::<Node>();
    let all = nodes.iter().flat_map(|node| &node.status).flat_map(|s| s.addresses.iter().flatten());
    all.filter_map(|address| address.address.parse().ok()).collect()
}

/// Makes this machine a node that packets pass, and starts what keeps it one.
async fn prepare(
    config: &Config,
    client: &Client,
    events: &Recorder,
    ctx: &Context,
) -> anyhow::Result<()> {
    routes::forward()?;
    if let Some(address) = config.dns_address()? {
        routes::own_address(address, ctx).await?;
    }
    if config.pod_routes {
        let (name, own) = (config.node_name.clone(), config.node_ips()?);
        let keeper = pod_network::run(client.clone(), name, own, ctx.clone());
        ctx.tasks.part("pod routes", keeper);
    }
    if config.network_policies {
        let pods = Ranges::parse(&config.pod_cidr)?;
        let place = controller::Place {
            node: config.node_name.clone(),
            pods,
            mode: config.mode,
            events: events.clone(),
        };
        let keeper = controller::run(client.clone(), place, ctx.clone());
        ctx.tasks.part("network policies", keeper);
    }
    Ok(())
}
