//! The cluster's edge: Ingresses served over HTTP and TLS.
//!
//! [`routes`] says purely which pods a request is for, `forward` passes it on with the `headers` for a pod over the connections of `pods`,
//! `certificates` has what is shown for each host.
//! Routes and certificates are replaced as a whole when something changes; requests under way go on as they are.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::{Cache, Client, Patch, Select};
use daemon::{Backoff, Channel, Context, Running};
use http::Request;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::runtime::Handle;

mod certificates;
mod config;
mod headers;
mod metrics;
mod pool;
mod predicates;
mod proxy;
mod rate_limit;
mod replay_body;
pub mod routes;
mod workers;

use certificates::Certificates;
pub use config::Config;
use proxy::{Front, Visit};
use routes::{Routes, World, is_ours};

const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MOST: Duration = Duration::from_secs(30);
/// A status that could not be written is tried again after this.
const RETRY_STATUS: Duration = Duration::from_secs(5);
/// Changes that come within this time are taken together.
const GATHER: Duration = Duration::from_millis(10);

/// Runs the controller with a socket to the API server.
///
/// # Errors
/// When the configuration cannot be used.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.tls.client()?.context("tls.ca: the API server's authority is needed")?;
    let channel = daemon::net::channel::connect(&config.server, Some(&tls))?;
    start(&config, channel, ctx).await
}

/// Runs the controller with `channel` to the API server, until shutdown. As long as no Ingress is for us, it takes no port and
/// follows nothing else.
///
/// # Errors
/// When nothing is heard of the cluster any more.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> Running<'_> {
    Box::pin(route(config, channel, ctx))
}

async fn route(config: &Config, channel: Channel, ctx: Context) -> anyhow::Result<()> {
    let client = Client::new(channel, "ironclad-ingress");
    let asked = Cache::builder(client.clone())
        .kind::<Ingress>(Select::all())
        .kind::<IngressClass>(Select::all())
        .start(&ctx);
    let mut changes = asked.changes();
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = asked.synced() => {}
    }
    ctx.health.started();
    while ours(&asked).is_empty() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
    let cache = Cache::builder(client.clone())
        .kind::<Ingress>(predicates::ingresses())
        .kind::<IngressClass>(Select::all())
        .kind::<Service>(Select::all())
        .kind::<EndpointSlice>(Select::all())
        .kind::<Secret>(Select::all().trim(certificates::trim))
        .start(&ctx);
    let (wake, mut changes) = tokio::sync::watch::channel(());
    predicates::follow(&cache, &wake);
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.synced() => {}
    }
    let certificates = Certificates::default();
    let front = Front::new(certificates.clone(), config.access_log, &ctx);
    update(config, &cache, &front, &certificates);
    let cores = workers::start(&ctx)?;
    for (address, secure) in [(&config.http, false), (&config.https, true)] {
        let tls = secure.then(|| certificates.config());
        let listening = listen(address.parse()?, tls, front.apart(), cores.clone(), ctx.clone());
        ctx.tasks.part(if secure { "https" } else { "http" }, listening);
    }
    let mut published = BTreeSet::new();
    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        update(config, &cache, &front, &certificates);
        let failed = !publish(config, &cache, &client, &mut published).await;
        tokio::select! {
            () = tokio::time::sleep(RETRY_STATUS), if failed => {}
            () = ctx.shutdown.cancelled() => {}
            changed = changes.changed() => {
                changed?;
                tokio::time::sleep(GATHER).await;
            }
        }
    }
    Ok(())
}

fn ours(cache: &Cache) -> Vec<Arc<Ingress>> {
    let classes = cache.list::<IngressClass>();
    let mut ours = cache.list::<Ingress>();
    ours.retain(|ingress| is_ours(ingress, &classes));
    // The oldest first: a newcomer takes nothing away from it.
    ours.sort_by_key(|ingress| ingress.metadata.creation_timestamp.clone());
    ours
}

fn update(config: &Config, cache: &Cache, front: &Front, certificates: &Certificates) {
    let ingresses = ours(cache);
    certificates.set(&ingresses, cache);
    let world = World {
        services: &cache.list(),
        slices: &cache.list(),
        external_names: config.external_names,
    };
    front.set(Routes::new(&ingresses, &world));
}

/// Serves one port, on each core by itself. Another program may have it, and may let go of it.
async fn listen(
    address: SocketAddr,
    tls: Option<Arc<rustls::ServerConfig>>,
    front: Front,
    cores: Vec<Handle>,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let listeners = loop {
        // What is public is said in the clear on purpose.
        match workers::bind(&cores, address) {
            Ok(listeners) => break listeners,
            Err(error) => tracing::warn!(%address, %error, "Ingresses are not served here yet"),
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(backoff.delay()) => {}
        }
    };
    tracing::info!(%address, secure = tls.is_some(), "Ingresses are served");
    let fronts: Arc<[_]> =
        cores.iter().map(|core| (core.clone(), Arc::new(front.apart()))).collect();
    for (here, listener) in listeners.into_iter().enumerate() {
        let _there = cores[here].enter();
        let (fronts, tls, own) = (fronts.clone(), tls.clone(), ctx.clone());
        ctx.tasks.part("Ingresses of one core", async move {
            let take = |stream, peer| {
                // Each client's connection holds the front of its core.
                let chosen =
                    workers::choose(here, fronts.iter().map(|(_, front)| Arc::strong_count(front)));
                let (core, front) = &fronts[chosen];
                let _there = core.enter();
                match if chosen == here { Ok(stream) } else { workers::bring(stream) } {
                    Ok(stream) => visit(stream, peer, tls.clone(), front.clone(), &own),
                    Err(error) => tracing::warn!(%error, "a connection was not moved to its core"),
                }
            };
            daemon::net::server::accept(listener, &own, take).await;
            Ok(())
        });
    }
    ctx.shutdown.cancelled().await;
    Ok(())
}

/// Serves one client's connection, on the current core.
fn visit(
    stream: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<rustls::ServerConfig>>,
    front: Arc<Front>,
    ctx: &Context,
) {
    let visit = Arc::new(Visit::new(front, peer.ip(), tls.is_some()));
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (mut head, body) = request.into_parts();
        let (visit, body) = (visit.clone(), body.into());
        // Boxed, or the connection would hand all of it on by copying.
        Box::pin(async move { Ok(visit.answer(&mut head, body).await) })
    });
    daemon::net::server::serve_one(
        stream,
        peer,
        tls,
        daemon::net::server::InvalidAuthority::Reject,
        |_| service,
        ctx,
    );
}

/// Writes into each Ingress where it is served, and takes that back from one whose class is no longer ours. `published` has the uids
/// of those that we have written to: another controller may show the same addresses. Says whether all was written.
async fn publish(
    config: &Config,
    cache: &Cache,
    client: &Client,
    published: &mut BTreeSet<String>,
) -> bool {
    let mut complete = true;
    let mut wanted: BTreeSet<String> = config.addresses.iter().cloned().collect();
    if wanted.is_empty()
        && let Some(servers) = cache.get::<EndpointSlice>("default", "kubernetes")
    {
        wanted.extend(servers.endpoints.iter().flatten().flat_map(|e| e.addresses.iter().cloned()));
    }
    let (classes, before) = (cache.list::<IngressClass>(), std::mem::take(published));
    for ingress in cache.list::<Ingress>() {
        let status = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let shown = status.iter().flat_map(|s| s.ingress.iter().flatten());
        let shown: BTreeSet<String> = shown.filter_map(|point| point.ip.clone()).collect();
        let uid = ingress.metadata.uid.clone().unwrap_or_default();
        let served = is_ours(&ingress, &classes);
        let left = before.contains(&uid) && shown == wanted;
        if !served && !left {
            continue;
        }
        if served {
            published.insert(uid.clone());
            if shown == wanted {
                continue;
            }
        }
        let points: Vec<_> = wanted.iter().filter(|_| served).map(|ip| json!({"ip": ip})).collect();
        let change = json!({"status": {"loadBalancer": {"ingress": points}}});
        let meta = &ingress.metadata;
        let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
        let (namespace, name) = (namespace.unwrap_or_default(), name.unwrap_or_default());
        let written =
            client.patch::<Ingress>(namespace, name, "status", Patch::Merge(change)).await;
        if let Err(error) = written {
            published.insert(uid);
            tracing::info!(namespace, name, %error, "status not written, trying again");
            complete = false;
        }
    }
    complete
}
