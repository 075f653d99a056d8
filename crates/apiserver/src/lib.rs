//! The API server: the only component that writes cluster state. Upstream: kube-apiserver.
//!
//! The REST and gRPC front ends in `endpoints` both produce a `Request`. After `authentication` and
//! `authorization`, the `registry` executes the verb generically for every resource, with a few
//! per-resource strategies in `registry::resources`. `admission` may mutate or reject writes.
//! `storage` talks to the store through the etcd v3 API and keeps the watch cache. `controllers`
//! create and maintain the objects that every cluster needs.
//!
//! `run` serves on a socket. `open` builds the server without one, for a single-process cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use arc_swap::ArcSwap;
use auth::token::{TokenSigner, parse_static_tokens};
use daemon::{Channel, Context, DaemonFuture};
use tokio::sync::oneshot;
use tonic::body::Body;
use tower::ServiceExt as _;

mod admission;
mod authentication;
mod authorization;
mod config;
mod controllers;
mod egress;
mod endpoints;
#[doc(hidden)]
pub mod fuzzing;
mod metrics;
mod registry;
mod request;
mod storage;

pub use config::{Config, StoreConfig, TokenConfig};
pub use egress::node_client::LocalAgents;

use controllers::{bootstrap, crd, endpoint_reconciler, flow_schema_status, serving_names};
use egress::node_client;
use endpoints::{aggregator, grpc, rest};
use registry::{Api, resources};

/// A running API server that can be served on sockets and called in-process.
#[derive(Clone)]
pub struct Server {
    api: Arc<Api>,
    ctx: Context,
    routes: tonic::service::Routes,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Server")
    }
}

/// Runs the API server until shutdown.
///
/// # Errors
///
/// Fails if the configuration is invalid or the store is unreachable.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.store.tls.client()?;
    let store = daemon::net::channel::connect(&config.store.endpoints, tls.as_ref())?;
    let listener = daemon::net::server::bind(&config.listen, true).await?;
    ctx.tasks.spawn_blocking(daemon::net::tls::seed_rng);

    let server = open(&config, store, &LocalAgents::default(), &ctx).await?;
    ctx.health.started();
    server.serve(&config, listener).await
}

/// Connects to the store, fills the watch cache and creates the bootstrap objects. `local` holds
/// the node agents that run in this process.
///
/// # Errors
///
/// Fails if the configuration is invalid or the store is unreachable.
pub fn open<'a>(
    config: &'a Config,
    store: Channel,
    local: &'a LocalAgents,
    ctx: &'a Context,
) -> DaemonFuture<'a, Server> {
    Box::pin(build_server(config, store, local, ctx))
}

async fn build_server(
    config: &Config,
    store: Channel,
    local: &LocalAgents,
    ctx: &Context,
) -> anyhow::Result<Server> {
    ctx.health.set_not_ready("etcd");
    let catalog = Catalog::builtin();
    let catalog = if config.metrics_api { catalog.with_metrics() } else { catalog };
    let etcd = storage::etcd::Etcd::new(store.clone(), ctx);

    // Everything below reads from the watch cache, so fill it first.
    let mut prefixes: Vec<String> =
        catalog.all().iter().filter(|r| r.stored).map(|r| r.storage_prefix.to_string()).collect();
    prefixes.extend(["ironclad".into(), endpoint_reconciler::MASTER_LEASES_PREFIX.into()]);

    let cache = Arc::new(storage::cacher::WatchCache::new(prefixes));
    let (loaded, is_loaded) = oneshot::channel();
    let latest_revision = storage::cacher::reflector::ProgressRequester::new(etcd.clone());

    let reflector = storage::cacher::reflector::run_reflector(
        etcd.clone(),
        cache.clone(),
        latest_revision.clone(),
        loaded,
        ctx.clone(),
    );
    ctx.tasks.spawn_critical("watch cache", reflector);
    is_loaded.await.context("failed to initialize the watch cache")?;

    let key = std::fs::read_to_string(&config.tokens.key)
        .with_context(|| format!("tokens.key: read {:?}", config.tokens.key))?;
    let signer = Arc::new(TokenSigner::load(&key, &config.tokens.issuer)?);

    let tokens = match config.tokens.file.as_str() {
        "" => std::collections::BTreeMap::new(),
        file => parse_static_tokens(
            &std::fs::read_to_string(file)
                .with_context(|| format!("tokens.file: read {file:?}"))?,
        )?,
    };

    let authenticator = authentication::Authenticator {
        cache: cache.clone(),
        audiences: vec![config.tokens.issuer.clone()],
        signer,
        static_tokens: tokens,
        legacy_token_tracker: controllers::legacy_token_tracking::LegacyTokenTracker::default(),
        clock: ctx.clock.clone(),
    };

    let api = Arc::new(Api {
        catalog: ArcSwap::from_pointee(catalog),
        catalog_revision: tokio::sync::watch::Sender::new(0),
        authorizer: Arc::new(authorization::Authorizer::new(cache.clone())),
        authenticator,
        service_network: resources::service::ServiceNetwork::parse(
            &config.service_cidr,
            &config.node_ports,
        )?,
        nodes: node_client::NodeConnections::new(cache.clone(), config.node.client()?, local),
        latest_revision,
        cache,
        etcd,
        clock: ctx.clock.clone(),
        event_lease_cache: registry::commit::EventLeaseCache::default(),
        allocation_locks: registry::create::StripedLock::default(),
        object_locks: registry::create::StripedLock::default(),
        metrics: metrics::Metrics::new(&ctx.metrics),
        body_budget: rest::BodyBudget::default(),
        encoded_events: rest::EncodedEventCache::default(),
        discovery_cache: endpoints::discovery::cache::DiscoveryCache::default(),
        usage_samples: registry::resources::resource_metrics::SampleCache::default(),
        aggregator: aggregator::Aggregator::default(),
    });

    bootstrap::ensure_bootstrap_objects(&api, advertise_address(config)?, ctx)
        .await
        .context("failed to create the bootstrap objects")?;
    serving_names::start(&api, config, advertise_address(config)?.ip(), store, ctx)?;
    crd::start(&api, ctx);
    aggregator::start(&api, ctx, read_client_ca(config)?);

    if config.store.compaction_interval_s > 0 {
        let interval = Duration::from_secs(config.store.compaction_interval_s);
        ctx.tasks.spawn(storage::compact::run(api.etcd.clone(), interval, ctx.clone()));
    }

    flow_schema_status::start(&api, ctx);
    controllers::legacy_token_tracking::start(&api, ctx);
    ctx.health.set_ready("etcd");

    let routes = grpc_routes(&api, ctx).await;
    Ok(Server { api, ctx: ctx.clone(), routes })
}

/// Builds the router for the gRPC services.
async fn grpc_routes(api: &Arc<Api>, ctx: &Context) -> tonic::service::Routes {
    let service = grpc::GrpcService { api: api.clone(), ctx: ctx.clone() };
    let reflection = daemon::reflection_service(
        wire::DESCRIPTORS,
        &[
            "ironclad.api.v1.Images",
            "ironclad.api.v1.Node",
            "ironclad.api.v1.Objects",
            "ironclad.api.v1.Placement",
        ],
    );

    let (reporter, health) = tonic_health::server::health_reporter();
    let node = wire::apiserver::node_server::NodeServer::new(service.clone());
    let images = wire::apiserver::images_server::ImagesServer::new(service.clone());
    let objects = wire::apiserver::objects_server::ObjectsServer::new(service);
    reporter
        .set_serving::<wire::apiserver::objects_server::ObjectsServer<grpc::GrpcService>>()
        .await;

    let placement = grpc::explain::ExplainService::new(api.clone(), ctx.clone());
    let placement = wire::apiserver::placement_server::PlacementServer::new(placement);
    let routes = tonic::service::Routes::new(objects).add_service(node).add_service(images);
    routes.add_service(placement).add_service(reflection).add_service(health).prepare()
}

/// Reads the client CA bundle as PEM. Returns an empty string if none is configured.
fn read_client_ca(config: &Config) -> anyhow::Result<String> {
    match config.tls.ca.as_str() {
        "" => Ok(String::new()),
        file => std::fs::read_to_string(file).with_context(|| format!("tls.ca: read {file:?}")),
    }
}

/// Returns the address that is published for the `kubernetes` Service.
fn advertise_address(config: &Config) -> anyhow::Result<SocketAddr> {
    let listen: SocketAddr = config.listen.parse().context("listen")?;
    if config.advertise.is_empty() {
        return Ok(listen);
    }
    if let Ok(address) = config.advertise.parse::<SocketAddr>() {
        return Ok(address);
    }

    let ip = config.advertise.parse().context("advertise: not a valid IP address")?;
    Ok(SocketAddr::new(ip, listen.port()))
}

impl Server {
    /// Serves REST and gRPC on `listener` until shutdown.
    ///
    /// # Errors
    ///
    /// Fails if the TLS certificates are invalid or the listener fails.
    pub fn serve(self, config: &Config, listener: tokio::net::TcpListener) -> DaemonFuture<'_> {
        Box::pin(self.listen(config, listener))
    }

    async fn listen(
        self,
        config: &Config,
        listener: tokio::net::TcpListener,
    ) -> anyhow::Result<()> {
        let mut tls =
            config.tls.server()?.context("tls.cert: the API server needs a certificate")?;

        // Client certificates are optional, because a client may authenticate with a token.
        tls.client_required = false;
        let ctx = self.ctx.clone();
        let server = Arc::new(self);

        // Box the future: it is several kilobytes, and the connection task would otherwise copy it
        // on every move.
        let service = tower::service_fn(move |request: ::http::Request<hyper::body::Incoming>| {
            Box::pin(dispatch(server.clone(), request.map(Body::new)))
        });
        daemon::net::server::serve(listener, Some(tls.config()?), service, ctx).await
    }

    /// Returns an in-process gRPC channel that is authenticated as `user`.
    #[must_use]
    pub fn channel(&self, user: auth::User) -> Channel {
        daemon::net::channel::in_memory(self.routes.clone(), Arc::new(user))
    }
}

/// Dispatches a request: gRPC is authenticated and routed to the services, and everything else goes
/// to the REST handler.
async fn dispatch(
    server: Arc<Server>,
    request: ::http::Request<Body>,
) -> Result<::http::Response<Body>, std::convert::Infallible> {
    let Server { api, ctx, routes } = &*server;
    let is_grpc = request
        .headers()
        .get(::http::header::CONTENT_TYPE)
        .is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"));

    if !is_grpc {
        return rest::serve(api, ctx, request).await;
    }

    let (mut parts, body) = request.into_parts();
    match api.authenticator.authenticate(&parts) {
        Ok(user) => parts.extensions.insert(user),
        Err(error) => {
            return Ok(tonic::Status::unauthenticated(error.message()).into_http());
        }
    };

    routes.clone().oneshot(::http::Request::from_parts(parts, body)).await
}
