//! The API server: the only component that writes cluster state. Upstream: kube-apiserver.
//!
//! Every request passes through `endpoints::filters`, which apply `authentication` and
//! `authorization`. The REST and gRPC front ends in `endpoints` then produce a `Request`, and the
//! `registry` executes its verb generically for every resource, calling the hooks of the
//! resource's strategy. `admission` may mutate or reject writes. `storage` talks to the store
//! through the etcd v3 API and keeps the watch cache. `egress` calls node agents and webhooks.
//! `history` records who changed what. `image_registry` holds the images that users push.
//! `controllers` create and maintain the objects that every cluster needs.
//!
//! `run` serves on a socket. `open` builds the server without one, for a single-process cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use auth::token::{TokenSigner, parse_static_tokens};
use config_file::ConfigFileError;
use daemon::net::connection_limit::UnauthenticatedLimit;
use daemon::net::server::{ListenerOptions, Transport};
use daemon::{Channel, Context, DaemonFuture};
use hyper::body::Incoming;
use storage_format::encryption::{self, Encryption};
use tokio::sync::oneshot;
use tonic::body::Body;
use tower::ServiceExt as _;
use tunnel::server::Tunnels;

mod admission;
mod audit;
mod authentication;
mod authorization;
mod blocking;
mod config;
mod config_reload;
mod config_validation;
mod controllers;
mod conversion;
mod egress;
mod endpoints;
mod flow_control;
#[doc(hidden)]
pub mod fuzzing;
mod history;
mod host_reports;
mod image_registry;
mod ironclad_group;
mod metrics;
mod registry;
mod rejected_writes;
mod request;
mod storage;
mod virtual_ip;

pub use admission::plugins::node_restriction::node_may_set_label;
pub use config::{
    AdmissionConfig, AdvertiseAddress, AuditConfig, AuditLogConfig, AuditLogMode,
    AuditWebhookConfig, AuthenticationConfig, AuthorizationConfig, Config, FlowControlConfig,
    HistoryConfig, PortRange, RequestHeaderConfig, StoreConfig, TokenConfig, TokenReviewVersion,
    TokenWebhookConfig,
};
pub use egress::node_client::LocalAgents;

use admission::plugins::Plugins;
use audit::Auditor;
use authentication::Authenticator;
use authentication::external::ExternalAuthenticators;
use authentication::legacy_token::LegacyTokenTracker;
use authorization::Authorizer;
use controllers::{
    bootstrap, crd, endpoint_reconciler, flow_schema_status, legacy_token_tracking, serving_names,
};
use egress::node_client::NodeConnections;
use egress::node_dialer::NodeDialer;
use endpoints::aggregator::{self, Aggregator};
use endpoints::discovery::Discovery;
use endpoints::filters::{FilterChain, Handler};
use endpoints::grpc::authorization::CallAuthorizer;
use endpoints::grpc::{self, GrpcService};
use endpoints::health::HealthChecker;
use endpoints::rest::RestHandler;
use endpoints::streaming::StreamingHandler;
use flow_control::FlowController;
use history::History;
use image_registry::ImageRegistry;
use metrics::Metrics;
use registry::Registry;
use registry::resources::service::ServiceNetwork;
use storage::Storage;
use storage::cacher::WatchCache;
use storage::cacher::reflector::{
    OnUndecodable, ProgressRequester, retry_decryption, run_reflector,
};
use storage::etcd::Etcd;

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        ServiceNetwork::new(&self.service_cidr, self.node_ports)?;
        self.history.validate()?;
        Ok(self.admission.validate()?)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")?;
        self.node.check("node")?;
        self.store.tls.check("store.tls")?;

        if let Some(key) = &self.tokens.key {
            load_signer(key, &self.tokens.issuer)?;
        }
        load_static_tokens(&self.tokens)?;
        ExternalAuthenticators::check_files(self, &read_client_ca(self)?)?;
        Authorizer::check_files(&self.authorization)?;

        Plugins::load(&self.admission, &daemon::Clock::system())?;
        Encryption::check_files(&self.encryption)?;
        Auditor::check_files(&self.audit)
    }
}

/// A running API server that can be served on sockets and called in-process.
#[derive(Clone)]
pub struct Server {
    /// The filter chain with both front ends behind it.
    handler: Handler,
    /// The CA bundle of the front proxy, whose certificates the listener accepts too.
    front_proxy_ca: Option<String>,
    ctx: Context,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Server")
    }
}

/// The `main` function of `ironclad-apiserver`.
pub fn main() -> std::process::ExitCode {
    daemon::start("apiserver", run)
}

/// Runs the API server until shutdown.
///
/// # Errors
///
/// Fails if the configuration is invalid or the store rejects the bootstrap objects.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config.store.tls.client()?;
    let store = config.store.endpoints.connect(tls.as_ref()).context("store.endpoints")?;
    let listener = bind(&config).await?;
    ctx.tasks.spawn_blocking(daemon::net::tls::seed_rng);

    let server = open(&config, store, &LocalAgents::default(), &ctx).await?;
    ctx.health.started();
    server.serve(&config, listener).await
}

/// Binds the address on which the API server listens.
///
/// # Errors
/// If the address is in use, or is not one of this host.
pub async fn bind(config: &Config) -> anyhow::Result<tokio::net::TcpListener> {
    let listener = daemon::net::server::bind(config.listen, Transport::Tls).await?;

    if config.serves_virtual_ip
        && let Err(error) = virtual_ip::reset_connections_on_move(&listener)
    {
        tracing::warn!(%error, "idle connections will stay open when the virtual IP moves");
    }
    Ok(listener)
}

/// Connects to the store, fills the watch cache and creates the bootstrap objects. `local` holds
/// the node agents that run in this process. Waits while the store is unreachable.
///
/// # Errors
///
/// Fails if the configuration is invalid or the store rejects the bootstrap objects.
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
    let auditor = Auditor::start(&config.audit, ctx)?.map(Arc::new);
    let admission_plugins = Plugins::load(&config.admission, &ctx.clock)
        .map_err(|error| daemon::PermanentError(error.to_string()))?;

    // Everything below reads from the watch cache, so fill it first.
    let storage = Arc::new(open_storage(config, store.clone(), ctx).await?);
    let cache = &storage.cache;

    let authenticator = Arc::new(load_authenticator(config, cache.clone(), ctx)?);
    let authorizer = Authorizer::load(&config.authorization, cache.clone(), ctx);
    let authorizer = Arc::new(authorizer.map_err(ConfigFileError::into_permanent)?);
    let front_proxy_ca = authenticator.external.front_proxy_ca().map(str::to_owned);

    let advertised = config.advertised_address();
    let tunnels = Tunnels::new(endpoint_reconciler::server_id(advertised));
    let dialer = Arc::new(NodeDialer::new(cache.clone(), tunnels, advertised.ip()));
    let announcer = endpoint_reconciler::announce_to_nodes(dialer.clone(), advertised.port());
    ctx.tasks.spawn_loop("tunnel announcer", announcer);

    let nodes = NodeConnections::new(dialer.clone(), config.node.client()?.as_ref(), local)?;
    let nodes = Arc::new(nodes);
    let aggregator = Arc::new(Aggregator::new(dialer, ctx.clock.clone()));
    let metrics = Metrics::new(&ctx.metrics);
    for files in [&config.tls, &config.node, &config.store.tls] {
        daemon::metrics::track_certificates(&ctx.metrics, files.certificates());
    }

    let registry = Arc::new(Registry::new(
        storage.clone(),
        authorizer.clone(),
        authenticator.clone(),
        admission_plugins,
        nodes.clone(),
        registry::RegistryOptions {
            service_network: ServiceNetwork::new(&config.service_cidr, config.node_ports)?,
            event_ttl: Duration::from_secs(config.store.event_ttl_s.into()),
            history: Arc::new(History::start(storage.clone(), &config.history, ctx)),
        },
        ctx.clock.clone(),
    ));

    bootstrap::ensure_bootstrap_objects(&registry, advertised, ctx)
        .await
        .context("failed to create the bootstrap objects")?;
    controllers::former_crds::move_objects(&storage)
        .await
        .context("failed to migrate objects of 0.3.0")?;
    serving_names::start(&registry, config, advertised.ip(), store, ctx)?;
    crd::start(&registry, metrics.clone(), ctx);
    let has_registered =
        aggregator::controller::start(&registry, aggregator.clone(), ctx, read_client_ca(config)?);
    flow_schema_status::start(&registry, metrics.clone(), ctx);
    legacy_token_tracking::start(&registry, authenticator.clone(), ctx);

    ctx.tasks.spawn_loop("watch history expiry", storage.cache.clone().expire_history());
    let compression = storage.cache.clone().compress_entries(ctx.clone());
    ctx.tasks.spawn_loop("watch cache compression", compression);
    if config.store.compaction_interval_s > 0 {
        let interval = Duration::from_secs(config.store.compaction_interval_s);
        ctx.tasks.spawn(storage::compact::run(storage.etcd.clone(), interval, ctx.clone()));
    }
    ctx.health.set_ready("etcd");

    let flow_controller =
        Arc::new(FlowController::start(storage.clone(), &config.flow_control, ctx));

    // The REST front end.
    let signer = authenticator.signer.clone();
    let health = Arc::new(HealthChecker::new(storage.clone(), has_registered, ctx.clone()));
    let discovery = Discovery::discovered(
        storage.clone(),
        aggregator.clone(),
        signer,
        metrics.clone(),
        health.clone(),
        ctx.clone(),
    );
    let streaming =
        StreamingHandler { registry: registry.clone(), nodes: nodes.clone(), ctx: ctx.clone() };
    let rest = RestHandler::new(
        registry.clone(),
        aggregator.clone(),
        discovery,
        streaming,
        flow_controller.clone(),
        ctx.clone(),
    );

    let images =
        ImageRegistry::new(registry.clone(), nodes.clone(), authorizer.clone(), &ctx.metrics);
    let images = Arc::new(images);

    // The gRPC front end.
    let clock = ctx.clock.clone();
    let call_authorizer = CallAuthorizer::new(
        authorizer.clone(),
        storage.clone(),
        metrics.clone(),
        rejected_writes::RejectedWrites::start(registry.clone(), ctx),
        clock.clone(),
    );
    let service = GrpcService {
        registry,
        aggregator: aggregator.clone(),
        authorizer: Arc::new(call_authorizer),
        nodes,
        images: images.clone(),
        node_calls: Arc::new(
            daemon::KeyedLimiter::new(grpc::NODE_CALL_LIMITS)
                .with_metric("node_calls", &ctx.metrics),
        ),
        releases: config.releases_dir.clone().map(|dir| grpc::release_store(dir, ctx)),
        ctx: ctx.clone(),
    };
    let grpc = grpc::routes(service, health);

    let filters = FilterChain {
        authenticator,
        authorizer,
        storage,
        aggregator,
        auditor,
        flow_controller,
        is_flow_control_enabled: config.flow_control.enabled,
        metrics,
        tasks: ctx.tasks.clone(),
        clock,
    };
    Ok(Server {
        handler: endpoints::handler(filters, rest, images, grpc),
        front_proxy_ca,
        ctx: ctx.clone(),
    })
}

/// Starts the reflector, and waits until it has filled the watch cache.
async fn open_storage(config: &Config, store: Channel, ctx: &Context) -> anyhow::Result<Storage> {
    let catalog = Catalog::builtin().with_packaged(ironclad_group::resources()?);
    let catalog = if config.metrics_api { catalog.with_metrics() } else { catalog };

    let mut prefixes: Vec<String> =
        catalog.all().iter().filter(|r| r.stored).map(|r| r.storage_prefix.to_string()).collect();
    prefixes.extend(["ironclad".into(), endpoint_reconciler::MASTER_LEASES_PREFIX.into()]);

    let encryption = Encryption::load(&config.encryption, &catalog, ctx.clock.clone()).await;
    let encryption =
        Arc::new(encryption.map_err(|error| daemon::PermanentError(format!("{error:#}")))?);
    encryption.start(ctx);
    let kms_ready = ctx.shutdown.run_until_cancelled(encryption.wait_for_kms()).await;
    kms_ready.context("stopped while waiting for the KMS plugin")?;

    let etcd = Etcd::new(store, encryption, ctx);
    if !config.store.skip_undecodable {
        storage::key_rotation::initialize_managed_keys(&etcd, ctx).await?;
    }

    let cache = Arc::new(WatchCache::new(prefixes));
    let progress_requester = ProgressRequester::new(etcd.clone());
    let (loaded_tx, loaded_rx) = oneshot::channel();

    let on_undecodable =
        if config.store.skip_undecodable { OnUndecodable::Skip } else { OnUndecodable::Fail };
    let reflector = run_reflector(
        etcd.clone(),
        cache.clone(),
        progress_requester.clone(),
        on_undecodable,
        loaded_tx,
        ctx.clone(),
    );
    ctx.tasks.spawn_critical("watch cache", reflector);
    loaded_rx.await.context("failed to initialize the watch cache")?;
    if etcd.encryption.source != encryption::protocol::KeySource::None {
        ctx.tasks.spawn_loop("decryption retry", retry_decryption(etcd.clone(), cache.clone()));
    }

    Ok(Storage::new(catalog, cache, etcd, progress_requester))
}

/// Reads the service account signing key and the static tokens.
fn load_authenticator(
    config: &Config,
    cache: Arc<WatchCache>,
    ctx: &Context,
) -> anyhow::Result<Authenticator> {
    let issuer = &config.tokens.issuer;
    let key =
        config.tokens.key.as_deref().context(
            "tokens.key is required: set it to the key that signs service account tokens",
        )?;
    let signer = Arc::new(load_signer(key, issuer)?);
    let static_tokens = load_static_tokens(&config.tokens)?;

    let external = ExternalAuthenticators::load(config, &read_client_ca(config)?, ctx)
        .map_err(|error| daemon::PermanentError(format!("{error:#}")))?;

    Ok(Authenticator {
        external,
        cache,
        signer,
        audiences: vec![issuer.clone()],
        static_tokens,
        legacy_token_tracker: LegacyTokenTracker::default(),
        clock: ctx.clock.clone(),
    })
}

fn load_signer(key: &Path, issuer: &str) -> anyhow::Result<TokenSigner> {
    let pem = read_file("tokens.key", key)?;
    TokenSigner::load(&pem, issuer).with_context(|| format!("tokens.key: {}", key.display()))
}

fn load_static_tokens(config: &TokenConfig) -> anyhow::Result<BTreeMap<String, auth::User>> {
    let Some(file) = &config.file else { return Ok(BTreeMap::new()) };
    let text = read_file("tokens.file", file)?;
    parse_static_tokens(&text).with_context(|| format!("tokens.file: {}", file.display()))
}

/// Reads the client CA bundle as PEM. Returns an empty string if none is configured.
fn read_client_ca(config: &Config) -> anyhow::Result<String> {
    config.tls.ca.as_deref().map_or(Ok(String::new()), |file| read_file("tls.ca", file))
}

fn read_file(setting: &str, path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("{setting}: read {}", path.display()))
}

/// Creates the limit on unauthenticated connections, and registers its metrics.
fn unauthenticated_limit(
    config: &Config,
    metrics: &daemon::Metrics,
) -> Option<Arc<UnauthenticatedLimit>> {
    let max_connections = config.flow_control.max_unauthenticated_connections.try_into().ok()?;
    let limit = UnauthenticatedLimit::new(max_connections);

    let help = "Number of connections that have not authenticated";
    metrics.register("apiserver_unauthenticated_connections", help, limit.open.clone());
    let help = "Number of unauthenticated connections that were closed to stay within the limit";
    metrics.register("apiserver_unauthenticated_connections_closed", help, limit.evicted.clone());

    Some(Arc::new(limit))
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
        if let Some(ca) = &self.front_proxy_ca {
            tls.client_ca = Some(format!("{}\n{ca}", tls.client_ca.unwrap_or_default()));
        }

        let service =
            self.handler.map_request(|request: http::Request<Incoming>| request.map(Body::new));
        let options = ListenerOptions {
            unauthenticated_limit: unauthenticated_limit(config, &self.ctx.metrics),
            ..ListenerOptions::default()
        };
        daemon::net::server::serve_with(listener, Some(tls.config()?), service, options, self.ctx)
            .await
    }

    /// Returns an in-process gRPC channel that is authenticated as `user`. Its calls pass through
    /// the same filters as those from the network.
    #[must_use]
    pub fn channel(&self, user: auth::User) -> Channel {
        daemon::net::channel::in_memory(self.handler.clone(), Arc::new(user))
    }
}

#[cfg(test)]
mod tests {
    use daemon::Config as _;
    use daemon::config::{Args, load};

    use super::*;

    #[test]
    fn offline_config_reads_the_same_keys_as_the_server() {
        use daemon::config::entry::known_keys;
        use storage_format::config::OfflineConfig;

        let server_keys = known_keys::<Config>(None);
        for key in known_keys::<OfflineConfig>(None) {
            assert!(server_keys.contains(&key), "{key}");
        }

        let set = [("store.skip_undecodable", "true"), ("store.event_ttl_s", "60")];
        let set = set.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let config = load::<OfflineConfig>("test", &Args { set, ..Args::default() }).unwrap();
        assert!(config.daemon.store.skip_undecodable);
    }

    #[test]
    fn check_rejects_each_invalid_file_and_skips_unset_paths() {
        let dir = tempfile::tempdir().unwrap();
        let invalid = dir.path().join("invalid");
        std::fs::write(&invalid, "kind: Nonsense").unwrap();

        let check = |key: &str, path: &Path| {
            let set = vec![(key.to_owned(), path.display().to_string())];
            let mut config = load::<Config>("test", &Args { set, ..Args::default() }).unwrap();
            config.daemon.audit.enabled = true;
            config.daemon.check_files()
        };

        // The API server creates this one.
        check("encryption.key_file", &dir.path().join("keys.yaml")).unwrap();

        for key in [
            "admission.config_file",
            "audit.policy_file",
            "audit.webhook.config_file",
            "authentication.config_file",
            "authentication.request_header.client_ca_file",
            "authentication.token_webhook.config_file",
            "authorization.config_file",
            "encryption.key_file",
            "encryption.provider_config",
            "store.tls.ca",
            "tokens.file",
            "tokens.key",
        ] {
            let error = format!("{:#}", check(key, &invalid).unwrap_err());
            assert!(error.contains(key), "{key}: {error}");
        }
    }
}
