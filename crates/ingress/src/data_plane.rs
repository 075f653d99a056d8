//! The data plane: serves what a [`RoutingTable`] describes, and knows nothing of the API.
//!
//! `sockets` accepts a connection on one of the `workers`, and `connection` reads its PROXY header
//! and its ClientHello. A stream then goes through a `tunnel`. For HTTP, `proxy` routes each request,
//! applies its `filters`, and forwards it over a connection from `pool`. A new table affects no
//! request in flight. The limits and timeouts are in `profile`.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use daemon::Context;
use tokio::sync::Semaphore;

mod affinity;
pub(crate) mod authentication;
mod backend_stream;
mod buffering;
mod client_stream;
mod concurrency_limit;
mod connection;
mod dialer;
mod endpoint_health;
mod filters;
mod headers;
mod http2_connections;
mod metrics;
mod pool;
mod profile;
mod proxy;
pub(crate) mod proxy_protocol;
mod rate_limit;
mod request_body;
mod request_scanner;
mod response_body;
mod response_headers;
pub(crate) mod sockets;
mod spool;
mod stall_timer;
mod tls;
pub(crate) mod traffic;
mod tunnel;
mod upgrade;
mod variables;
mod workers;

use crate::config::Config;
use crate::routing::RoutingTable;
use concurrency_limit::ConcurrencyLimiter;
pub(crate) use dialer::dial;
use endpoint_health::EndpointHealth;
use metrics::Metrics;
use rate_limit::RateLimiter;

/// Maximum number of mirrored requests in flight.
const MIRRORED_REQUESTS_MAX: usize = 512;

/// Maximum number of UDP clients. Each takes a socket.
const UDP_SESSIONS_MAX: usize = 8192;

/// How often the metrics of deleted routes are dropped.
const METRICS_SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The state that all workers share.
pub(crate) struct DataPlane {
    table: ArcSwap<RoutingTable>,
    tls: tls::ServerConfigs,
    limits: RateLimiter,
    concurrency: ConcurrencyLimiter,
    buffers: buffering::Buffers,
    health: Arc<EndpointHealth>,
    metrics: Metrics,
    password_checks: daemon::KeyedLimiter,
    mirrored_requests: Arc<Semaphore>,
    udp_sessions: Arc<Semaphore>,
    access_log: bool,
    https_port: u16,
    ctx: Context,
}

impl DataPlane {
    /// Creates a data plane with an empty table.
    ///
    /// # Errors
    /// Fails if the process's TLS policy is unusable.
    pub(crate) fn start(config: &Config, ctx: &Context) -> anyhow::Result<Arc<Self>> {
        let plane = Arc::new(Self {
            table: ArcSwap::default(),
            tls: tls::ServerConfigs::new()?,
            limits: RateLimiter::default(),
            concurrency: ConcurrencyLimiter::default(),
            buffers: buffering::Buffers::new(profile::BUFFER_MEMORY, profile::BUFFER_DISK),
            health: Arc::default(),
            metrics: Metrics::new(&ctx.metrics),
            password_checks: daemon::KeyedLimiter::new(authentication::PASSWORD_CHECK_LIMITS)
                .with_metric("password_checks", &ctx.metrics),
            mirrored_requests: Arc::new(Semaphore::new(MIRRORED_REQUESTS_MAX)),
            udp_sessions: Arc::new(Semaphore::new(UDP_SESSIONS_MAX)),
            access_log: config.access_log,
            https_port: config.https.port(),
            ctx: ctx.clone(),
        });

        let traffic = plane.metrics.traffic.clone();
        let clock = ctx.clock.clone();
        ctx.tasks.spawn_loop("route traffic", async move {
            loop {
                traffic.sample(clock.now());
                tokio::time::sleep(traffic::SAMPLE_INTERVAL).await;
            }
        });

        let swept = plane.clone();
        ctx.tasks.spawn_loop("route metrics", async move {
            loop {
                tokio::time::sleep(METRICS_SWEEP_INTERVAL).await;
                swept.metrics.retain_routes(&swept.table.load());
            }
        });
        Ok(plane)
    }

    pub(crate) fn set_table(&self, table: RoutingTable) {
        self.table.store(Arc::new(table));
    }

    pub(crate) fn has_partial_table(&self) -> bool {
        self.table.load().is_partial
    }
}

/// The data plane as one thread sees it.
struct Worker {
    plane: Arc<DataPlane>,
    pool: pool::ConnectionPool,
}
