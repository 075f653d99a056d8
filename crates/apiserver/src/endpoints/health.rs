//! The health endpoints: `/healthz`, `/livez` and `/readyz`, their results at `/metrics/slis`, and
//! the status of the gRPC health service.
//!
//! Upstream: `k8s.io/apiserver/pkg/server/healthz`.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use daemon::Context;
use daemon::metrics::{CounterVec, GaugeVec};
use http::StatusCode;
use storage_format::encryption::KmsError;
use tokio::sync::{Mutex, watch};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::endpoints::message::{HttpResponse, full_response};
use crate::endpoints::query::Query;
use crate::storage::Storage;
use crate::storage::etcd::StoreError;

/// Time limit of a read from the store. kube-apiserver: `--etcd-healthcheck-timeout`.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the checks run without a request.
const MONITOR_INTERVAL: Duration = Duration::from_secs(5);

/// How often they run after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive failures after which the watches end. It rides out a leader election.
const STALE_THRESHOLD: u32 = 3;

/// The check that fails while a stored value is undecodable. It runs only if it is requested by
/// name, because all other objects are served.
const STORED_VALUES_CHECK: (&str, Check) = ("stored-values", Check::StoredValues);

/// How often the log is flushed. The `log` check fails after two intervals without a flush.
const LOG_FLUSH_INTERVAL: Duration = Duration::from_secs(60);

/// The gRPC services whose health is reported. The empty name is the server as a whole.
const GRPC_SERVICES: [&str; 2] = ["", "ironclad.api.v1.Objects"];

/// What a check tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The server handles requests.
    Ping,
    /// No thread is stuck writing to standard error, as happens if its reader has stalled.
    Log,
    /// The APIService controller has finished its first pass over the built-in groups.
    ApiServiceRegistration,
    /// A linearizable read succeeds, which needs the store's quorum.
    Store,
    /// The watch cache keeps up with the store. It passes while the store is down, as upstream.
    WatchCache,
    /// Every stored value can be decrypted and decoded.
    StoredValues,
    /// A step of the startup has finished. The server listens only after all of them.
    StartupStep,
    /// The last status of every KMS plugin was healthy.
    Kms,
    /// The process has not been told to shut down.
    Shutdown,
}

/// The checks of all three endpoints, by upstream's names.
const COMMON_CHECKS: &[(&str, Check)] = &[
    ("ping", Check::Ping),
    ("log", Check::Log),
    ("etcd", Check::Store),
    // The admission plugins are configured, and the watch cache has loaded all resources.
    ("poststarthook/start-apiserver-admission-initializer", Check::StartupStep),
    ("poststarthook/generic-apiserver-start-informers", Check::StartupStep),
    ("poststarthook/start-apiextensions-informers", Check::StartupStep),
    ("poststarthook/start-kube-aggregator-informers", Check::StartupStep),
    ("poststarthook/storage-readiness", Check::StartupStep),
    // The bootstrap objects exist, including the default ServiceCIDR. Cluster IPs need no repair,
    // because they are allocated in the transaction that writes their Service.
    ("poststarthook/start-system-namespaces-controller", Check::StartupStep),
    ("poststarthook/rbac/bootstrap-roles", Check::StartupStep),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Check::StartupStep),
    ("poststarthook/bootstrap-controller", Check::StartupStep),
    ("poststarthook/start-service-ip-repair-controllers", Check::StartupStep),
    // The stored CRDs are in the catalog, and their controller runs.
    ("poststarthook/crd-informer-synced", Check::StartupStep),
    ("poststarthook/start-apiextensions-controllers", Check::StartupStep),
    // One controller does the work of all of these.
    ("poststarthook/start-cluster-authentication-info-controller", Check::ApiServiceRegistration),
    ("poststarthook/apiservice-registration-controller", Check::ApiServiceRegistration),
    ("poststarthook/apiservice-status-local-available-controller", Check::ApiServiceRegistration),
    ("poststarthook/apiservice-status-remote-available-controller", Check::ApiServiceRegistration),
    ("poststarthook/apiservice-openapi-controller", Check::ApiServiceRegistration),
    ("poststarthook/kube-apiserver-autoregistration", Check::ApiServiceRegistration),
    ("autoregister-completion", Check::ApiServiceRegistration),
];

/// The checks that only `/readyz` has.
const READINESS_CHECKS: [(&str, Check); 3] = [
    ("etcd-readiness", Check::Store),
    ("informer-sync", Check::WatchCache),
    ("shutdown", Check::Shutdown),
];

/// Why a check fails.
#[derive(Debug, Clone, thiserror::Error)]
enum CheckError {
    #[error("error getting data from etcd: {0}")]
    Store(Arc<StoreError>),
    #[error("the watch cache is behind the store")]
    CacheBehind,
    #[error("{0}")]
    Undecodable(String),
    #[error(transparent)]
    Kms(#[from] KmsError),
    #[error("process is shutting down")]
    ShuttingDown,
    #[error("logging blocked")]
    LoggingBlocked,
    #[error("not finished")]
    NotFinished,
}

/// The result of one read from the store.
#[derive(Debug, Clone)]
struct StoreProbe {
    /// When the read finished, on the monotonic clock.
    finished_at: Duration,
    revision: Result<i64, Arc<StoreError>>,
}

/// The results of the checks as service level indicators (KEP-3466).
#[derive(Debug, Default)]
struct SliMetrics {
    registry: daemon::Metrics,
    last_results: GaugeVec<2>,
    results: CounterVec<3>,
}

impl SliMetrics {
    fn new() -> Self {
        let metrics = Self::default();

        let help = "Whether a health check passed when it was last requested";
        metrics.registry.register("kubernetes_healthcheck", help, metrics.last_results.clone());
        let help = "Number of health checks, by result";
        metrics.registry.register("kubernetes_healthchecks", help, metrics.results.clone());

        metrics
    }

    fn record(&self, endpoint: &str, name: &'static str, result: &Result<(), CheckError>) {
        let labels = [("name", name.into()), ("type", endpoint.to_owned().into())];
        self.last_results.get_or_create(&labels).set(result.is_ok().into());

        let [name, endpoint] = labels;
        let status = if result.is_ok() { "success" } else { "error" };
        self.results.get_or_create(&[name, ("status", status.into()), endpoint]).inc();
    }
}

/// Runs the health checks.
#[derive(Debug)]
pub(crate) struct HealthChecker {
    storage: Arc<Storage>,
    /// Locked during a read. Anonymous clients may call the endpoints, so concurrent requests share
    /// one read.
    last_probe: Mutex<Option<StoreProbe>>,
    /// Set by the APIService controller.
    has_registered: watch::Receiver<bool>,
    /// When the log was last flushed, on the monotonic clock.
    log_flushed_at: parking_lot::Mutex<Duration>,
    slis: SliMetrics,
    ctx: Context,
}

impl HealthChecker {
    pub(crate) fn new(
        storage: Arc<Storage>,
        has_registered: watch::Receiver<bool>,
        ctx: Context,
    ) -> Self {
        let log_flushed_at = ctx.clock.monotonic().into();
        Self {
            storage,
            last_probe: Mutex::default(),
            has_registered,
            log_flushed_at,
            slis: SliMetrics::new(),
            ctx,
        }
    }

    /// Renders `/metrics/slis`.
    pub(crate) fn sli_metrics(&self) -> String {
        self.slis.registry.render()
    }

    /// Serves `/healthz`, `/livez`, `/readyz` and their individual checks. Returns `None` for other
    /// paths and for unknown checks.
    pub(crate) async fn serve(&self, path: &str, query: &Query) -> Option<HttpResponse> {
        let mut parts = path.trim_matches('/').splitn(2, '/');
        let endpoint = parts.next()?;
        let mut checks = match endpoint {
            "healthz" | "livez" => COMMON_CHECKS.to_vec(),
            "readyz" => [COMMON_CHECKS, &READINESS_CHECKS].concat(),
            _ => return None,
        };

        // A restart does not repair a plugin, so liveness ignores it, as upstream.
        if endpoint != "livez" && self.storage.etcd.encryption.current().transformers.has_kms() {
            checks.push(("kms-providers", Check::Kms));
        }

        let requested_at = self.ctx.clock.monotonic();
        if let Some(name) = parts.next() {
            checks.push(STORED_VALUES_CHECK);
            let (_, check) = checks.iter().find(|(known, _)| *known == name)?;
            return Some(match self.run(*check, requested_at).await {
                Ok(()) => text_response(StatusCode::OK, "ok".to_owned()),
                Err(error) => text_response(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    format!("internal server error: {error}\n"),
                ),
            });
        }

        let mut excluded: Vec<String> = query.all("exclude");
        let mut report = String::new();
        let mut has_failed = false;

        for (name, check) in checks {
            let passes = async {
                let result = self.run(check, requested_at).await;
                self.slis.record(endpoint, name, &result);
                result.is_ok()
            };
            let line = if excluded.iter().any(|other| other == name) {
                format!("[+]{name} excluded: ok\n")
            } else if passes.await {
                format!("[+]{name} ok\n")
            } else {
                // These endpoints are public. The path of a single check needs authorization, and
                // gives the reason.
                has_failed = true;
                format!("[-]{name} failed: reason withheld\n")
            };

            report.push_str(&line);
            excluded.retain(|other| other != name);
        }

        if !excluded.is_empty() {
            let names: Vec<String> = excluded.iter().map(|name| format!("{name:?}")).collect();
            let _infallible = writeln!(
                report,
                "warn: some health checks cannot be excluded: no matches for {}",
                names.join(",")
            );
        }

        Some(if has_failed {
            let body = format!("{report}{endpoint} check failed\n");
            text_response(StatusCode::INTERNAL_SERVER_ERROR, body)
        } else if query.get("verbose").is_some() {
            text_response(StatusCode::OK, format!("{report}{endpoint} check passed\n"))
        } else {
            text_response(StatusCode::OK, "ok".to_owned())
        })
    }

    /// Keeps the process's readiness and the gRPC health service current, and ends the watches while
    /// the store is lost. Never returns.
    pub(crate) async fn monitor(self: Arc<Self>, reporter: HealthReporter) {
        let health = &self.ctx.health;
        let report = async |status| {
            for service in GRPC_SERVICES {
                reporter.set_service_status(service, status).await;
            }
        };

        let follow_store = async {
            let mut was_working = true;
            let mut failures = 0;
            loop {
                let interval = if failures == 0 { MONITOR_INTERVAL } else { RETRY_INTERVAL };
                tokio::time::sleep(interval).await;

                let started = self.ctx.clock.monotonic();
                let result = self.run(Check::Store, started).await;
                let is_current = result.is_ok() && self.is_cache_advancing(started).await;

                failures = if is_current { 0 } else { STALE_THRESHOLD.min(failures + 1) };
                match failures {
                    0 => self.storage.cache.mark_current(),
                    STALE_THRESHOLD => self.storage.cache.mark_stale(),
                    _ => {}
                }

                if std::mem::replace(&mut was_working, result.is_ok()) == result.is_ok() {
                    continue;
                }

                if let Err(error) = result {
                    tracing::info!(%error, "the API server is not ready");
                    health.set_not_ready("etcd");
                    report(ServingStatus::NotServing).await;
                } else {
                    tracing::info!("the API server is ready again");
                    health.set_ready("etcd");
                    report(ServingStatus::Serving).await;
                }
            }
        };

        let mut flush_log = std::pin::pin!(self.flush_log_periodically());
        report(ServingStatus::Serving).await;
        tokio::select! {
            () = follow_store => {}
            () = &mut flush_log => {}
            () = health.wait_until_draining() => {}
        }

        report(ServingStatus::NotServing).await;
        flush_log.await
    }

    /// Returns whether the watch cache is current, or is at least catching up.
    async fn is_cache_advancing(&self, requested_at: Duration) -> bool {
        let before = self.storage.cache.revision();
        self.run(Check::WatchCache, requested_at).await.is_ok()
            || self.storage.cache.revision() != before
    }

    /// A flush needs the lock of standard error, so it waits for as long as a write is blocked.
    async fn flush_log_periodically(&self) {
        loop {
            tokio::time::sleep(LOG_FLUSH_INTERVAL).await;

            let flush = || std::io::Write::flush(&mut std::io::stderr());
            let _returned = self.ctx.tasks.spawn_blocking(flush).await;
            *self.log_flushed_at.lock() = self.ctx.clock.monotonic();
        }
    }

    /// Runs one check for a request that arrived at the monotonic time `requested_at`.
    async fn run(&self, check: Check, requested_at: Duration) -> Result<(), CheckError> {
        match check {
            Check::Ping | Check::StartupStep => Ok(()),
            Check::Log => {
                let is_recent = requested_at < *self.log_flushed_at.lock() + 2 * LOG_FLUSH_INTERVAL;
                if is_recent { Ok(()) } else { Err(CheckError::LoggingBlocked) }
            }
            Check::ApiServiceRegistration => {
                // The first pass is short, so a request that arrives during it waits.
                let remaining =
                    (requested_at + STORE_TIMEOUT).saturating_sub(self.ctx.clock.monotonic());
                let mut has_registered = self.has_registered.clone();
                match tokio::time::timeout(remaining, has_registered.wait_for(|done| *done)).await {
                    Ok(Ok(_)) => Ok(()),
                    _ => Err(CheckError::NotFinished),
                }
            }
            Check::Store => {
                self.store_revision(requested_at).await.map(drop).map_err(CheckError::Store)
            }
            Check::WatchCache => {
                let Ok(revision) = self.store_revision(requested_at).await else { return Ok(()) };
                let is_current = self.storage.cache.wait_for_revision(revision).await;
                if is_current { Ok(()) } else { Err(CheckError::CacheBehind) }
            }
            Check::StoredValues => {
                let summary = self.storage.cache.undecodable.summary();
                summary.map_or(Ok(()), |summary| Err(CheckError::Undecodable(summary)))
            }
            Check::Kms => Ok(self.storage.etcd.encryption.current().transformers.kms_health()?),
            Check::Shutdown => {
                let is_stopping = self.ctx.health.is_draining() || self.ctx.shutdown.is_cancelled();
                if is_stopping { Err(CheckError::ShuttingDown) } else { Ok(()) }
            }
        }
    }

    /// Reads the store's revision, unless another read has finished since `requested_at`.
    async fn store_revision(&self, requested_at: Duration) -> Result<i64, Arc<StoreError>> {
        let mut last_probe = self.last_probe.lock().await;
        if let Some(probe) = last_probe.as_ref().filter(|probe| probe.finished_at > requested_at) {
            return probe.revision.clone();
        }

        let read = tokio::time::timeout(STORE_TIMEOUT, self.storage.etcd.revision()).await;
        let revision = read.unwrap_or(Err(StoreError::Timeout)).map_err(Arc::new);

        let finished_at = self.ctx.clock.monotonic();
        *last_probe = Some(StoreProbe { finished_at, revision: revision.clone() });
        revision
    }
}

fn text_response(code: StatusCode, body: String) -> HttpResponse {
    let mut response = full_response(code, "text/plain; charset=utf-8", body);
    let no_sniff = http::HeaderValue::from_static("nosniff");
    response.headers_mut().insert(http::header::X_CONTENT_TYPE_OPTIONS, no_sniff);
    response
}
