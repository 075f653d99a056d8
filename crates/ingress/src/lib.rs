//! The built-in Ingress controller: a reverse proxy for HTTP and HTTPS.
//!
//! `path` normalizes a request's path, and `routes` maps it to a backend. `proxy` forwards the
//! request, with rewritten `headers`, over connections from `pool`. `certificates` selects the TLS
//! certificate by SNI. Routes and certificates are swapped atomically, without affecting requests
//! in flight. `problems` records events on Ingresses that cannot be served. `port_claim` keeps
//! Services from taking the controller's ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::{Cache, Client, InformerSpec, Patch, Recorder};
use daemon::{Backoff, Channel, Context, DaemonFuture};
use http::Request;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;

mod certificates;
mod config;
mod default_class;
mod headers;
mod metrics;
pub mod path;
mod pool;
mod port_claim;
mod predicates;
mod problems;
mod proxy;
mod rate_limit;
mod replay_body;
pub mod routes;
mod workers;

use certificates::CertificateStore;
pub use config::Config;
use port_claim::PortClaim;
use problems::{Listener, ListenerProblems};
use proxy::{ClientConnection, IngressProxy};
use routes::{ClusterView, RoutingTable, is_owned_ingress};

const RETRY_INITIAL: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Retry delay after a failed status update.
const STATUS_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Changes within this window are batched into one update.
const BATCH_WINDOW: Duration = Duration::from_millis(10);

/// Connects to the API server and runs the controller.
///
/// # Errors
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls =
        config.tls.client()?.context("tls.ca: the API server's CA certificate is required")?;
    let channel = config.server.connect(Some(&tls)).context("server")?;
    start(&config, channel, ctx).await
}

/// Runs the controller until shutdown. It binds no port and watches only Ingresses and
/// IngressClasses until an Ingress belongs to it.
///
/// # Errors
/// Fails if an informer stops.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> DaemonFuture<'_> {
    Box::pin(async move {
        // Stop at once, even during a write, because another instance may have taken over.
        tokio::select! {
            biased;
            () = ctx.shutdown.cancelled() => Ok(()),
            result = run_controller(config, channel, ctx.clone()) => result,
        }
    })
}

/// Runs until it fails or is dropped.
async fn run_controller(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    ctx.sockets.set_drain_period(Duration::from_secs(config.drain_period_s.into()));
    let client = Client::new(channel, "ironclad-ingress").with_metrics(&ctx);
    let ingress_cache = Cache::builder(client.clone())
        .kind::<Ingress>(InformerSpec::all())
        .kind::<IngressClass>(InformerSpec::all())
        .start_with_fast_reconnect(&ctx);

    let mut changes = ingress_cache.changes();
    ingress_cache.wait_for_sync().await;

    ctx.tasks.spawn_loop("IngressClass", default_class::run(ingress_cache.clone(), client.clone()));
    let events = Recorder::start(client.clone(), "ironclad-ingress", "", &ctx);
    report_unknown_classes(ingress_cache.clone(), events.clone(), &ctx);

    let mut is_released = false;
    while owned_ingresses(&ingress_cache).is_empty() {
        ctx.health.started();

        // The last Ingress may have been deleted while the controller was not running.
        is_released = is_released || port_claim::release(&client).await.is_ok();
        tokio::select! {
            () = tokio::time::sleep(RETRY_MAX), if !is_released => {}
            changed = changes.changed() => changed?,
        }
    }

    // Like ports 80 and 443, this one was left to other Ingress controllers until now.
    daemon::net::health_endpoints::serve_metrics(
        "ingress.metrics_listen",
        config.metrics_listen,
        &ctx,
    );

    let cache = Cache::builder(client.clone())
        .kind::<Ingress>(predicates::indexed_ingresses())
        .kind::<IngressClass>(InformerSpec::all())
        .kind::<Service>(InformerSpec::all())
        .kind::<EndpointSlice>(InformerSpec::all())
        .kind::<Node>(InformerSpec::all().project(&["metadata.labels", "status.addresses"]))
        .kind::<Secret>(InformerSpec::all().skip_undecodable().trim(certificates::strip_secret))
        .start_with_fast_reconnect(&ctx);

    let (wake, mut changes) = watch::channel(());
    predicates::notify_on_change(&cache, &wake);
    cache.wait_for_sync().await;

    let certificates = CertificateStore::default();
    let proxy = IngressProxy::new(certificates.clone(), config.access_log, &ctx);
    update_routes(config, &cache, &proxy, &certificates);

    let listener_problems = report_owned_problems(config, &cache, &wake, events, &ctx);
    let workers = workers::start(&ctx)?;
    let mut public_ports = BTreeMap::new();
    for (address, listener) in [(config.http, Listener::Http), (config.https, Listener::Https)] {
        if !address.ip().is_loopback() {
            public_ports.insert(listener, address.port());
        }

        let tls =
            (listener == Listener::Https).then(|| certificates.server_config()).transpose()?;

        let listener_problems = listener_problems.clone();
        let wake = wake.clone();
        let on_bind = move |error: Option<&std::io::Error>| {
            let unbound = &mut listener_problems.lock().unbound;
            match error {
                Some(error) => unbound.insert(listener, listener.bind_problem(address, error)),
                None => unbound.remove(&listener),
            };
            wake.send_replace(());
        };

        // The socket of a previous instance must be opened before this one is ready.
        let bound = workers::bind(&workers, address, &ctx);
        let listening =
            listen(address, bound, tls, proxy.for_worker(), workers.clone(), on_bind, ctx.clone());
        ctx.tasks.spawn_critical(listener.name(), listening);
    }
    ctx.health.started();

    let claiming = claim_ports(
        public_ports,
        cache.clone(),
        client.clone(),
        listener_problems,
        wake,
        ctx.clock.clone(),
    );
    ctx.tasks.spawn_loop("port claim", claiming);

    let mut published = BTreeSet::new();
    loop {
        changes.mark_unchanged();
        update_routes(config, &cache, &proxy, &certificates);

        let failed = !update_status(config, &cache, &client, &mut published).await;
        tokio::select! {
            () = tokio::time::sleep(STATUS_RETRY_DELAY), if failed => {}
            changed = changes.changed() => {
                // The channel closes only during shutdown.
                if changed.is_err() {
                    return Ok(());
                }
                tokio::time::sleep(BATCH_WINDOW).await;
            }
        }
    }
}

/// Claims the listeners' ports for as long as there is an Ingress, and reports those that are taken.
async fn claim_ports(
    ports: BTreeMap<Listener, u16>,
    cache: Cache,
    client: Client,
    problems: Arc<Mutex<ListenerProblems>>,
    wake: watch::Sender<()>,
    clock: daemon::Clock,
) {
    let mut claim = PortClaim::new(ports.values().copied().collect(), client.clone(), clock);
    let mut changes = wake.subscribe();

    loop {
        changes.mark_unchanged();
        let result = match owned_ingresses(&cache).first() {
            Some(first) => claim.sync(&cache, first.metadata.creation_timestamp.as_ref()).await,
            None if client::ingress_ports::claimed_ports(&cache).is_empty() => Ok(BTreeSet::new()),
            None => port_claim::release(&client).await.map(|()| BTreeSet::new()),
        };
        let taken = match result {
            Ok(taken) => taken,
            Err(error) => {
                if error.is_unavailable() {
                    tracing::info!(%error, "failed to claim the Ingress ports, will retry");
                } else {
                    tracing::warn!(%error, "failed to claim the Ingress ports, will retry");
                }
                tokio::time::sleep(STATUS_RETRY_DELAY).await;
                continue;
            }
        };

        let taken = ports.iter().filter(|(_, port)| taken.contains(*port));
        let taken: BTreeMap<_, _> =
            taken.map(|(listener, port)| (*listener, listener.taken_problem(*port))).collect();
        let previous = std::mem::replace(&mut problems.lock().taken, taken.clone());
        if previous != taken {
            wake.send_replace(());
        }

        let _changed = tokio::time::timeout(port_claim::RECHECK_INTERVAL, changes.changed()).await;
        tokio::time::sleep(BATCH_WINDOW).await;
    }
}

/// Starts recording events on Ingresses whose class does not exist.
fn report_unknown_classes(cache: Cache, events: Recorder, ctx: &Context) {
    let changes = cache.changes();
    let find = move || problems::find_unknown_classes(&cache);
    ctx.tasks.spawn_loop(
        "IngressClass events",
        problems::report(find, changes, events, ctx.clock.clone()),
    );
}

/// Starts recording events on the Ingresses of this controller. Returns the map to which the
/// listeners add their problems.
fn report_owned_problems(
    config: &Config,
    cache: &Cache,
    changed: &watch::Sender<()>,
    events: Recorder,
    ctx: &Context,
) -> Arc<Mutex<ListenerProblems>> {
    let listener_problems = Arc::<Mutex<ListenerProblems>>::default();
    let listeners = listener_problems.clone();
    let external_names = config.external_names;
    let cache = cache.clone();

    let find = move || {
        let cluster =
            ClusterView { services: &cache.list(), slices: &cache.list(), external_names };
        let listeners = listeners.lock().clone();
        problems::find_in_owned(&owned_ingresses(&cache), &cluster, &cache, &listeners)
    };
    ctx.tasks.spawn_loop(
        "Ingress events",
        problems::report(find, changed.subscribe(), events, ctx.clock.clone()),
    );

    listener_problems
}

/// Returns the Ingresses that this controller serves, oldest first.
fn owned_ingresses(cache: &Cache) -> Vec<Arc<Ingress>> {
    let classes = cache.list::<IngressClass>();
    let mut owned = cache.list::<Ingress>();
    owned.retain(|ingress| is_owned_ingress(ingress, &classes));

    // Sort oldest first, so that a newer Ingress cannot take over existing hosts and paths.
    owned.sort_by_key(|ingress| ingress.metadata.creation_timestamp.clone());
    owned
}

fn update_routes(
    config: &Config,
    cache: &Cache,
    proxy: &IngressProxy,
    certificates: &CertificateStore,
) {
    let ingresses = owned_ingresses(cache);
    certificates.update(&ingresses, cache);

    let cluster = ClusterView {
        services: &cache.list(),
        slices: &cache.list(),
        external_names: config.external_names,
    };
    proxy.set_routes(RoutingTable::new(&ingresses, &cluster));
}

/// Serves one port on all workers. `bound` is the first attempt to bind it. Retries while another
/// process holds the port, and passes the error of each attempt to `on_bind`.
async fn listen(
    address: SocketAddr,
    mut bound: std::io::Result<Vec<TcpListener>>,
    tls: Option<Arc<rustls::ServerConfig>>,
    proxy: IngressProxy,
    workers: Vec<Handle>,
    on_bind: impl Fn(Option<&std::io::Error>),
    ctx: Context,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
    let listeners = loop {
        on_bind(bound.as_ref().err());
        match bound {
            Ok(listeners) => break listeners,
            Err(error) => {
                tracing::warn!(%address, %error, "failed to bind ingress port, will retry")
            }
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(backoff.delay()) => {}
        }
        bound = workers::bind(&workers, address, &ctx);
    };

    tracing::info!(%address, secure = tls.is_some(), "serving Ingresses");
    let proxies: Arc<[_]> =
        workers.iter().map(|worker| (worker.clone(), Arc::new(proxy.for_worker()))).collect();

    for (current, listener) in listeners.into_iter().enumerate() {
        let _runtime_guard = workers[current].enter();
        let proxies = proxies.clone();
        let tls = tls.clone();
        let worker_ctx = ctx.clone();

        ctx.tasks.spawn_critical("ingress worker", async move {
            let dispatch = |stream, peer| {
                // Each connection holds a reference to its worker's proxy, so the count measures
                // load.
                let chosen = workers::choose_worker(
                    current,
                    proxies.iter().map(|(_, proxy)| Arc::strong_count(proxy)),
                );

                let (worker, proxy) = &proxies[chosen];
                let _runtime_guard = worker.enter();
                match if chosen == current {
                    Ok(stream)
                } else {
                    workers::move_to_current_runtime(stream)
                } {
                    Ok(stream) => {
                        serve_connection(stream, peer, tls.clone(), proxy.clone(), &worker_ctx)
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to move a connection to its worker")
                    }
                }
            };

            daemon::net::server::accept_loop(listener, &worker_ctx, dispatch).await;
            Ok(())
        });
    }

    ctx.shutdown.cancelled().await;
    Ok(())
}

/// Serves one client connection on the current worker.
fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<rustls::ServerConfig>>,
    proxy: Arc<IngressProxy>,
    ctx: &Context,
) {
    let connection = Arc::new(ClientConnection::new(proxy, peer.ip(), tls.is_some()));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (mut head, body) = request.into_parts();
        let connection = connection.clone();
        let body = body.into();
        // Box the future, which is large and would otherwise be copied repeatedly.
        Box::pin(async move { Ok(connection.handle_request(&mut head, body).await) })
    });

    daemon::net::server::serve_connection(
        stream,
        peer,
        tls,
        &daemon::net::server::ListenerOptions::default(),
        |_| service,
        ctx,
    );
}

/// Writes `status.loadBalancer` of our Ingresses, and clears it on those that changed class.
/// `published` holds the UIDs that we wrote, because another controller may report the same
/// addresses. Returns whether all updates succeeded.
async fn update_status(
    config: &Config,
    cache: &Cache,
    client: &Client,
    published: &mut BTreeSet<String>,
) -> bool {
    let mut all_succeeded = true;
    // Without configured addresses, report those of the API servers, whose hosts run this
    // controller.
    let mut desired_ips: BTreeSet<String> =
        config.addresses.iter().map(ToString::to_string).collect();
    if desired_ips.is_empty()
        && let Some(servers) = cache.get::<EndpointSlice>("default", "kubernetes")
    {
        desired_ips
            .extend(servers.endpoints.iter().flatten().flat_map(|e| e.addresses.iter().cloned()));
    }

    let classes = cache.list::<IngressClass>();
    let previously_published = std::mem::take(published);
    for ingress in cache.list::<Ingress>() {
        let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let current_ips = status.iter().flat_map(|s| s.ingress.iter().flatten());
        let current_ips: BTreeSet<String> =
            current_ips.filter_map(|entry| entry.ip.clone()).collect();
        let uid = ingress.metadata.uid.clone().unwrap_or_default();
        let is_served = is_owned_ingress(&ingress, &classes);
        let was_published = previously_published.contains(&uid) && current_ips == desired_ips;

        if !is_served && !was_published {
            continue;
        }

        if is_served {
            published.insert(uid.clone());
            if current_ips == desired_ips {
                continue;
            }
        }

        let entries: Vec<_> =
            desired_ips.iter().filter(|_| is_served).map(|ip| json!({"ip": ip})).collect();
        let patch = json!({"status": {"loadBalancer": {"ingress": entries}}});
        let meta = &ingress.metadata;
        let namespace = meta.namespace.as_deref();
        let name = meta.name.as_deref();
        let namespace = namespace.unwrap_or_default();
        let name = name.unwrap_or_default();
        let result = client.patch_status::<Ingress>(namespace, name, Patch::Merge(patch)).await;

        if let Err(error) = result {
            published.insert(uid);
            tracing::info!(namespace, name, %error, "failed to update Ingress status, will retry");
            all_succeeded = false;
        }
    }

    all_succeeded
}
