//! Prometheus metrics of the store, under etcd's names so that existing dashboards and alerts work.
//!
//! Gauges are computed at scrape time and add no cost to requests.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use daemon::metrics::{Metrics, track_certificates, track_filesystem};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::config::Config;
use crate::server::Server;

/// Metrics that are updated as events happen.
#[derive(Debug)]
pub struct ServerMetrics {
    /// Leader changes seen by this member.
    pub leader_changes: Counter,
    /// Proposals awaiting a result on this member.
    pub pending: Gauge,
    /// Proposals that failed without being applied.
    pub failed: Counter,
    /// WAL sync latency in seconds.
    pub wal_sync_seconds: Histogram,
    /// Backend commit latency in seconds.
    pub backend_commit_seconds: Histogram,
}

impl Default for ServerMetrics {
    fn default() -> Self {
        // Buckets from 1 ms to 8 s, as in etcd.
        let new_histogram = || Histogram::new(exponential_buckets(0.001, 2.0, 14));
        Self {
            leader_changes: Counter::default(),
            pending: Gauge::default(),
            failed: Counter::default(),
            wal_sync_seconds: new_histogram(),
            backend_commit_seconds: new_histogram(),
        }
    }
}

/// A guard that counts a proposal as pending until it is dropped.
#[derive(Debug)]
pub struct PendingProposal<'a>(&'a ServerMetrics);

impl ServerMetrics {
    /// Counts a pending proposal for the lifetime of the returned guard.
    #[must_use]
    pub fn track_pending(&self) -> PendingProposal<'_> {
        self.pending.inc();
        PendingProposal(self)
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.0.pending.dec();
    }
}

/// A gauge that is computed at scrape time.
struct ScrapeGauge {
    /// The registry may outlive the member, and must not keep its files open.
    server: Weak<Server>,
    compute: fn(&Server) -> i64,
}

impl fmt::Debug for ScrapeGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScrapeGauge")
    }
}

impl EncodeMetric for ScrapeGauge {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Some(server) = self.server.upgrade() else { return Ok(()) };
        encoder.encode_gauge(&(self.compute)(&server))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Registers a member's metrics.
pub fn register(registry: &Metrics, server: &Arc<Server>, config: &Config) {
    track_filesystem(registry, &config.data_dir);
    for files in [&config.client.files, &config.peer.files] {
        track_certificates(registry, files.certificates());
    }

    let gauge =
        |compute: fn(&Server) -> i64| ScrapeGauge { server: Arc::downgrade(server), compute };
    let has_leader = gauge(|s| i64::from(s.leader.load(Ordering::Relaxed) != 0));
    registry.register("etcd_server_has_leader", "Whether the cluster has a leader", has_leader);

    let is_leader = gauge(|s| i64::from(s.leader.load(Ordering::Relaxed) == s.identity.member));
    registry.register("etcd_server_is_leader", "Whether this member is the leader", is_leader);

    let is_learner = gauge(|s| {
        i64::from(s.members.borrow().get(s.identity.member).is_some_and(|m| m.is_learner))
    });
    registry.register("etcd_server_is_learner", "Whether this member is a learner", is_learner);

    let help = "Index of the last committed entry";
    let committed = gauge(|s| saturating_i64(s.committed.load(Ordering::Relaxed)));
    registry.register("etcd_server_proposals_committed_total", help, committed);

    let help = "Index of the last applied entry";
    let applied = gauge(|s| saturating_i64(s.applied.read().entry_id.index));
    registry.register("etcd_server_proposals_applied_total", help, applied);

    let help = "Storage quota in bytes";
    let quota = gauge(|s| saturating_i64(s.quota_bytes));
    registry.register("etcd_server_quota_backend_bytes", help, quota);

    let help = "Size of the backend on disk in bytes, or the size in use if larger";
    let total = gauge(|s| saturating_i64(s.backend.size_on_disk().max(bytes_in_use(s))));
    registry.register("etcd_mvcc_db_total_size_in_bytes", help, total);

    let help = "Size in bytes of keys and values at all retained revisions";
    let used = gauge(|s| saturating_i64(bytes_in_use(s)));
    registry.register("etcd_mvcc_db_total_size_in_use_in_bytes", help, used);

    let help = "Number of keys in the index";
    let keys = gauge(|s| i64::try_from(s.applied.read().mvcc.index().len()).unwrap_or(i64::MAX));
    registry.register("etcd_debugging_mvcc_keys_total", help, keys);

    let revision = gauge(|s| s.applied.read().mvcc.revision());
    registry.register(
        "etcd_debugging_mvcc_current_revision",
        "Current revision of the store",
        revision,
    );

    let help = "Revision of the last compaction, or -1 if there was none";
    let compacted = gauge(|s| s.applied.read().mvcc.compacted());
    registry.register("etcd_debugging_mvcc_compact_revision", help, compacted);

    let watchers = gauge(|s| i64::try_from(s.watchers.lock().len()).unwrap_or(i64::MAX));
    let help = "Number of synced watchers";
    registry.register("etcd_debugging_mvcc_watcher_total", help, watchers);
    register_counters(registry, &server.metrics);
}

fn register_counters(registry: &Metrics, metrics: &ServerMetrics) {
    let help = "Number of leader changes seen";
    registry.register("etcd_server_leader_changes_seen", help, metrics.leader_changes.clone());

    let help = "Number of pending proposals";
    registry.register("etcd_server_proposals_pending", help, metrics.pending.clone());

    let help = "Number of proposals that failed without being applied";
    registry.register("etcd_server_proposals_failed", help, metrics.failed.clone());

    let help = "Latency of WAL syncs in seconds";
    registry.register(
        "etcd_disk_wal_fsync_duration_seconds",
        help,
        metrics.wal_sync_seconds.clone(),
    );

    let help = "Latency of backend commits in seconds";
    registry.register(
        "etcd_disk_backend_commit_duration_seconds",
        help,
        metrics.backend_commit_seconds.clone(),
    );
}

fn bytes_in_use(server: &Server) -> u64 {
    server.applied.read().mvcc.bytes() as u64
}

fn saturating_i64(n: u64) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}
