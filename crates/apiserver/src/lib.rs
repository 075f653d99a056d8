//! The API server: the only writer of cluster state.
//!
//! A request comes in by REST ([`http`]) or gRPC ([`grpc`]); both make it a [`request::Request`]. [`layers`] say who
//! asks and whether they may; [`registry`] runs the verb, the same for every kind; [`admission`] may change or refuse
//! what is written; [`hooks`] are the few kinds that do more than be stored. [`storage`] is the store behind its etcd
//! API, with the watch cache in front. [`bootstrap`] creates what every cluster begins with.
//!
//! [`run`] serves on a socket; [`open`] is the same in parts, for a process that is the whole cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use arc_swap::ArcSwap;
use auth::token::{Signer, static_tokens};
use daemon::{Channel, Context, Running};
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

/// A running API server, to be served on sockets and called in memory.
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

/// Serves until shutdown.
///
/// # Errors
/// When the configuration cannot be used or the store cannot be reached.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.store.tls.client()?;
    let store = daemon::net::channel::connect(&config.store.endpoints, tls.as_ref())?;
    let listener = daemon::net::server::bind(&config.listen, true).await?;
    ctx.tasks.blocking(daemon::net::tls::prepare_random);
    let server = open(&config, store, &LocalAgents::default(), &ctx).await?;
    ctx.health.started();
    server.serve(&config, listener).await
}

/// Connects to the store, fills the cache and creates what is missing. `local` are agents in this process.
///
/// # Errors
/// When the configuration cannot be used or the store cannot be reached.
pub fn open<'a>(
    config: &'a Config,
    store: Channel,
    local: &'a LocalAgents,
    ctx: &'a Context,
) -> Running<'a, Server> {
    Box::pin(connect(config, store, local, ctx))
}

async fn connect(
    config: &Config,
    store: Channel,
    local: &LocalAgents,
    ctx: &Context,
) -> anyhow::Result<Server> {
    ctx.health.missing("etcd");
    let catalog = Catalog::builtin();
    let catalog = if config.metrics_api { catalog.with_metrics() } else { catalog };
    let etcd = storage::etcd::Etcd::new(store.clone(), ctx);
    let mut prefixes: Vec<String> =
        catalog.all().iter().filter(|r| r.stored).map(|r| r.storage_prefix.to_string()).collect();
    prefixes.extend(["ironclad".into(), endpoint_reconciler::SHELF.into()]);
    let cache = Arc::new(storage::cacher::Cache::new(prefixes));
    let (loaded, is_loaded) = oneshot::channel();
    let newest = storage::cacher::reflector::Newest::new(etcd.clone());
    let follow = storage::cacher::reflector::follow(
        etcd.clone(),
        cache.clone(),
        newest.clone(),
        loaded,
        ctx.clone(),
    );
    ctx.tasks.part("watch cache", follow);
    is_loaded.await.context("the watch cache was not filled")?;
    let key = std::fs::read_to_string(&config.tokens.key)
        .with_context(|| format!("tokens.key: read {:?}", config.tokens.key))?;
    let signer = Arc::new(Signer::load(&key, &config.tokens.issuer)?);
    let tokens = match config.tokens.file.as_str() {
        "" => std::collections::BTreeMap::new(),
        file => static_tokens(
            &std::fs::read_to_string(file)
                .with_context(|| format!("tokens.file: read {file:?}"))?,
        )?,
    };
    let authenticator = authentication::Authenticator {
        cache: cache.clone(),
        audiences: vec![config.tokens.issuer.clone()],
        signer,
        tokens,
        uses: controllers::legacy_token_tracking::Uses::default(),
        clock: ctx.clock.clone(),
    };
    let api = Arc::new(Api {
        catalog: ArcSwap::from_pointee(catalog),
        defined: tokio::sync::watch::Sender::new(0),
        authorizer: Arc::new(authorization::Authorizer::new(cache.clone())),
        authenticator,
        network: resources::service::Network::parse(&config.service_cidr, &config.node_ports)?,
        nodes: node_client::Nodes::new(cache.clone(), config.node.client()?, local),
        newest,
        cache,
        etcd,
        clock: ctx.clock.clone(),
        leases: registry::commit::Leases::default(),
        claim_turns: registry::create::Turns::default(),
        object_turns: registry::create::Turns::default(),
        metrics: metrics::Metrics::new(&ctx.metrics),
        bodies: rest::Bodies::default(),
        chunks: rest::Chunks::default(),
        documents: endpoints::discovery::cache::Documents::default(),
        readings: registry::resources::resource_metrics::Readings::default(),
        aggregate: aggregator::Aggregate::default(),
    });
    bootstrap::create(&api, advertised(config)?, ctx).await.context("create the first objects")?;
    serving_names::start(&api, config, advertised(config)?.ip(), store, ctx)?;
    crd::start(&api, ctx);
    aggregator::start(&api, ctx, client_authority(config)?);
    if config.store.compaction_interval_s > 0 {
        let every = Duration::from_secs(config.store.compaction_interval_s);
        ctx.tasks.job(storage::compact::run(api.etcd.clone(), every, ctx.clone()));
    }
    flow_schema_status::start(&api, ctx);
    controllers::legacy_token_tracking::start(&api, ctx);
    ctx.health.ready("etcd");
    let routes = routes(&api, ctx).await;
    Ok(Server { api, ctx: ctx.clone(), routes })
}

/// The gRPC services.
async fn routes(api: &Arc<Api>, ctx: &Context) -> tonic::service::Routes {
    let service = grpc::Service { api: api.clone(), ctx: ctx.clone() };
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
    reporter.set_serving::<wire::apiserver::objects_server::ObjectsServer<grpc::Service>>().await;
    let placement = grpc::explain::Service::new(api.clone(), ctx.clone());
    let placement = wire::apiserver::placement_server::PlacementServer::new(placement);
    let routes = tonic::service::Routes::new(objects).add_service(node).add_service(images);
    routes.add_service(placement).add_service(reflection).add_service(health).prepare()
}

/// Whose certificates identify clients, as text; empty for none.
fn client_authority(config: &Config) -> anyhow::Result<String> {
    match config.tls.ca.as_str() {
        "" => Ok(String::new()),
        file => std::fs::read_to_string(file).with_context(|| format!("tls.ca: read {file:?}")),
    }
}

/// The address under which pods reach this server.
fn advertised(config: &Config) -> anyhow::Result<SocketAddr> {
    let listen: SocketAddr = config.listen.parse().context("listen")?;
    if config.advertise.is_empty() {
        return Ok(listen);
    }
    if let Ok(address) = config.advertise.parse::<SocketAddr>() {
        return Ok(address);
    }
    let ip = config.advertise.parse().context("advertise: no IP address")?;
    Ok(SocketAddr::new(ip, listen.port()))
}

impl Server {
    /// Serves REST and gRPC on `listener` until shutdown.
    ///
    /// # Errors
    /// When the certificates cannot be used or the listener breaks.
    pub fn serve(self, config: &Config, listener: tokio::net::TcpListener) -> Running<'_> {
        Box::pin(self.listen(config, listener))
    }

    async fn listen(
        self,
        config: &Config,
        listener: tokio::net::TcpListener,
    ) -> anyhow::Result<()> {
        let mut tls =
            config.tls.server()?.context("tls.cert: the API server needs a certificate")?;
        // A client may identify itself by a token instead.
        tls.client_required = false;
        let (ctx, server) = (self.ctx.clone(), Arc::new(self));
        // All that a request may need makes kilobytes, which the connection would hand on by copying.
        let service = tower::service_fn(move |request: ::http::Request<hyper::body::Incoming>| {
            Box::pin(front(server.clone(), request.map(Body::new)))
        });
        daemon::net::server::serve(listener, Some(tls.config()?), service, ctx).await
    }

    /// A channel to the gRPC API in memory, for a component that is `user`.
    #[must_use]
    pub fn channel(&self, user: auth::User) -> Channel {
        daemon::net::channel::in_memory(self.routes.clone(), Arc::new(user))
    }
}

/// Both doors: what is gRPC goes to the services, with its user; everything else is REST.
async fn front(
    server: Arc<Server>,
    request: ::http::Request<Body>,
) -> Result<::http::Response<Body>, std::convert::Infallible> {
    let Server { api, ctx, routes } = &*server;
    let grpc = request
        .headers()
        .get(::http::header::CONTENT_TYPE)
        .is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"));
    if !grpc {
        return rest::serve(api, ctx, request).await;
    }
    let (mut parts, body) = request.into_parts();
    match api.authenticator.user(&parts) {
        Ok(user) => parts.extensions.insert(user),
        Err(error) => {
            return Ok(tonic::Status::unauthenticated(error.message()).into_http());
        }
    };
    routes.clone().oneshot(::http::Request::from_parts(parts, body)).await
}
