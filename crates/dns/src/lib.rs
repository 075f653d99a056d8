//! The cluster DNS server, a replacement for CoreDNS with its `kubernetes` plugin.
//!
//! `zone` holds the records of Services, endpoints and pods. `server` serves them over UDP and TCP
//! and forwards other names upstream. Informers update the zone one Service at a time.
//! `hosts` adds the names of nodes and the administrator's entries.
//! `saved_zone` keeps a copy on disk for restarts during an API server outage.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::informer::service_key_index;
use client::{Cache, Client, Executor, InformerSpec, Key, Recorder};
use daemon::{Backoff, Channel, Context, DaemonFuture};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::{Mutex, RwLock};

mod config;
mod hosts;
mod kube_dns_service;
mod metrics;
mod saved_zone;
pub mod server;
pub mod zone;

pub use config::Config;
use config::DNS_PORT;
pub use metrics::Metrics;
use server::{ResolversByDomain, ServerHandle};
use zone::{RecordOwner, Zone};

const SERVICE_INDEX: &str = "service";
const RETRY_INITIAL: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// How often `resolv.conf` is read. Polling also follows a symbolic link that is replaced.
const RESOLV_CONF_INTERVAL: Duration = Duration::from_secs(2);

/// How long a server that replaces a running one tries to reach the API server, before it serves the
/// saved zone.
const API_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The `main` function of `ironclad-dns`.
pub fn main() -> std::process::ExitCode {
    daemon::start("dns", run)
}

/// Connects to the API server and runs the DNS server.
///
/// # Errors
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls =
        config.tls.client()?.context("tls.ca: the API server's CA certificate is required")?;
    let channel = config.server.connect(Some(&tls)).context("server")?;
    start(&config, channel, ctx).await
}

/// Runs the DNS server until shutdown, with an existing connection to the API server.
///
/// # Errors
/// Fails if the listen address cannot be bound.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> DaemonFuture<'_> {
    Box::pin(run_server(config, channel, ctx))
}

/// Starts the tasks that serve `zone`, and returns the bound address.
async fn serve_zone(
    config: &Config,
    zone: Arc<RwLock<Zone>>,
    ctx: &Context,
) -> anyhow::Result<SocketAddr> {
    let metrics = Metrics::new(&ctx.metrics);
    let listen = config.listen;
    let resolvers = config.resolvers_by_domain()?;
    let server = server::start(listen, zone, resolvers.clone(), metrics.clone(), ctx).await?;

    let address = server.address;
    ctx.tasks
        .spawn_loop("resolv.conf", follow_resolv_conf(config.clone(), resolvers, server, metrics));
    Ok(address)
}

async fn run_server(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    // Without a saved zone, do not listen yet: an empty zone would deny that any name exists.
    let zone = Arc::new(RwLock::new(Zone::new(&config.domain)));
    daemon::net::health_endpoints::serve_metrics("dns.metrics_listen", config.metrics_listen, &ctx);
    daemon::metrics::track_certificates(&ctx.metrics, config.tls.certificates());

    let client = Client::new(channel, "kube-dns").with_metrics(&ctx);
    let mut early_address = None;
    if !can_wait_for_sync(&client, &ctx).await
        && let Some(saved) = saved_zone::load(config)
    {
        *zone.write() = saved;
        early_address = Some(serve_zone(config, zone.clone(), &ctx).await?);
        ctx.health.started();
    }

    // If even this one is unreadable, as while a KMS is down, the saved zone is the better one.
    let api_service = [Key::new("default", "kubernetes")];
    let cache = Cache::builder(client.clone())
        .kind::<Namespace>(InformerSpec::all().allow_partial_list(&[]).follow(&["metadata.name"]))
        .kind::<Service>(InformerSpec::all().allow_partial_list(&api_service))
        .kind::<EndpointSlice>(
            InformerSpec::all()
                .allow_partial_list(&api_service)
                .index(SERVICE_INDEX, service_key_index),
        )
        .kind(hosts::node_informer())
        .kind(hosts::config_map_informer())
        .start_with_fast_reconnect(&ctx);

    let mut changes = cache.changes();
    let dirty = track_changes(&cache);
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.wait_for_sync() => {}
    }

    changes.mark_unchanged();
    mark_all(&cache, &dirty);
    let current = RwLock::new(Zone::new(&config.domain));
    update_zone(&cache, &dirty, &current);
    *zone.write() = current.into_inner();

    if let Some(file) = config.zone_file.clone() {
        ctx.tasks.spawn(saved_zone::keep_saving(file, zone.clone(), ctx.clone()));
    }

    let address = match early_address {
        Some(address) => address,
        None => serve_zone(config, zone.clone(), &ctx).await?,
    };
    tracing::info!(%address, domain = config.domain, "serving DNS");
    ctx.health.started();

    if config.publish {
        let executor = Executor::new(client, Recorder::discard());
        ctx.tasks.spawn_critical(
            "DNS Service",
            reconcile_dns_service(
                cache.clone(),
                executor,
                SocketAddr::new(address.ip(), DNS_PORT),
                ctx.clone(),
            ),
        );
    }

    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = changes.changed() => {
                if changed.is_err() {
                    return Ok(()); // The cache stops only during shutdown.
                }
                update_zone(&cache, &dirty, &zone);
            }
        }
    }
}

/// Returns whether a previous instance answers queries, and current records are about to arrive. The
/// saved zone can be a few seconds behind that instance.
async fn can_wait_for_sync(client: &Client, ctx: &Context) -> bool {
    ctx.sockets.has_predecessor()
        && matches!(tokio::time::timeout(API_PROBE_TIMEOUT, client.resources()).await, Ok(Ok(_)))
}

/// Gives the server new upstream resolvers whenever `resolv.conf` names other ones than `current`.
async fn follow_resolv_conf(
    config: Config,
    mut current: ResolversByDomain,
    server: ServerHandle,
    metrics: Metrics,
) {
    let mut is_failing = false;
    loop {
        tokio::time::sleep(RESOLV_CONF_INTERVAL).await;

        let result = config.resolvers_by_domain();
        let was_failing = std::mem::replace(&mut is_failing, result.is_err());
        match result {
            Ok(resolvers) if resolvers != current => {
                let upstreams = resolvers.get("").into_iter().flatten().map(ToString::to_string);
                let upstreams = Vec::from_iter(upstreams).join(",");
                tracing::info!(upstreams, "resolv.conf changed, switching upstream resolvers");

                metrics.record_upstream_reload();
                server.set_resolvers(resolvers.clone());
                current = resolvers;
            }
            Err(error) if !was_failing => {
                let error = format!("{error:#}");
                tracing::warn!(error, "failed to read resolv.conf, keeping the upstream resolvers");
            }
            Ok(_) | Err(_) => {}
        }
    }
}

/// Applies the `kube-dns` Service at startup, and again whenever it is deleted.
async fn reconcile_dns_service(
    cache: Cache,
    executor: Executor,
    address: SocketAddr,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut changes = cache.changes();
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
    let mut is_initial_apply = true;

    loop {
        let mut retry_delay = None;
        changes.mark_unchanged();

        if is_initial_apply
            || cache.get::<Service>(kube_dns_service::NAMESPACE, kube_dns_service::NAME).is_none()
        {
            let outcome = executor.run(kube_dns_service::plan(address)).await;
            if let Some(error) = outcome.error {
                tracing::info!(%error, "failed to apply the kube-dns Service, will retry");
                retry_delay = Some(backoff.delay());
            } else {
                cache.wait_for_expectations(&outcome.expectations).await;
                is_initial_apply = false;
                backoff.reset();
            }
        }

        let changed = async {
            match retry_delay {
                Some(retry_delay) => tokio::time::sleep(retry_delay).await,
                // The channel closes only when the cache stops during shutdown.
                None => drop(changes.changed().await),
            }
        };

        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = changed => {}
        }
    }
}

/// The Services and namespaces whose records must be rebuilt.
type DirtyOwners = Arc<Mutex<BTreeSet<RecordOwner>>>;

/// Registers event handlers that mark changed Services and namespaces as dirty.
fn track_changes(cache: &Cache) -> DirtyOwners {
    let dirty = DirtyOwners::default();
    let services = dirty.clone();
    cache.on_change::<Service>(move |change| {
        services.lock().insert((change.key.namespace.to_string(), change.key.name.to_string()));
    });

    let namespaces = dirty.clone();
    cache.on_change::<Namespace>(move |change| {
        namespaces.lock().insert((change.key.name.to_string(), String::new()));
    });

    let nodes = dirty.clone();
    cache.on_change::<Node>(move |change| {
        nodes.lock().insert((String::new(), change.key.name.to_string()));
    });

    let entries = dirty.clone();
    cache.on_change::<ConfigMap>(move |_| {
        entries.lock().insert((String::new(), hosts::CUSTOM_SOURCE.to_owned()));
    });

    let slices = dirty.clone();
    cache.on_change::<EndpointSlice>(move |change| {
        let old_and_new = [change.old_as::<EndpointSlice>(), change.new_as::<EndpointSlice>()];
        for service_key in old_and_new.into_iter().flatten().flat_map(service_key_index) {
            if let Some((namespace, name)) = service_key.split_once('/') {
                slices.lock().insert((namespace.to_owned(), name.to_owned()));
            }
        }
    });

    dirty
}

/// Marks everything dirty, to cover objects that arrived before the handlers were registered.
fn mark_all(cache: &Cache, dirty: &DirtyOwners) {
    let mut dirty = dirty.lock();
    for key in cache.keys("Service") {
        dirty.insert((key.namespace.to_string(), key.name.to_string()));
    }
    dirty.insert((String::new(), hosts::CUSTOM_SOURCE.to_owned()));
    for key in cache.keys("Node") {
        dirty.insert((String::new(), key.name.to_string()));
    }
    for key in cache.keys("Namespace") {
        dirty.insert((key.name.to_string(), String::new()));
    }
}

/// Rebuilds the records of the dirty Services and namespaces.
fn update_zone(cache: &Cache, dirty: &DirtyOwners, zone: &RwLock<Zone>) {
    let owners = std::mem::take(&mut *dirty.lock());
    for (namespace, name) in owners {
        if namespace.is_empty() {
            let hosts = hosts::from_source(cache, &name, zone.read().domain());
            zone.write().set_hosts(&name, hosts);
            continue;
        }
        if name.is_empty() {
            let exists = cache.get::<Namespace>("", &namespace).is_some();
            zone.write().set_namespace(&namespace, exists);
            continue;
        }

        let service = cache.get::<Service>(&namespace, &name);
        let slices = cache.by_index::<EndpointSlice>(SERVICE_INDEX, &format!("{namespace}/{name}"));
        let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
        zone.write().set_service(&namespace, &name, service.as_deref(), &slices);
    }
}
