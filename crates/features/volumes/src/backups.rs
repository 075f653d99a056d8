//! Takes, checks and expires recovery points.
//!
//! - `points` takes each requested `RecoveryPoint`, and `cluster_points` each `ClusterRecoveryPoint`.
//!   `capture` gets the snapshots of one moment from all nodes.
//! - `monitor` lists the target. It updates the `views`, reports the `health`, and requests what is due.
//! - `maintenance` checks the repositories, and applies `retention`.

mod capture;
mod cluster_points;
pub(crate) mod health;
mod host_paths;
pub(crate) mod leftovers;
mod maintenance;
mod monitor;
mod points;
pub(crate) mod retention;
mod views;

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{Cache, Recorder, operation};
use daemon::keyed_limiter::Limits;
use daemon::{Clock, Context, ExpiryClock, KeyedLimiter};
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;

use crate::cluster::VolumeClient;
use crate::config::Config;
use crate::error::Result;
use crate::targets::Targets;

/// A tenant with slow backups delays only its own. One permit per namespace also keeps a prune
/// from running beside a backup.
const LIMITS: Limits = Limits::queued(3, 1);

/// The metric with the time of each claim's last verified backup.
pub(crate) type BackupTimes = Family<[(&'static str, String); 2], Gauge>;

/// What the operations of this module share.
pub(crate) struct Backups {
    cluster: VolumeClient,
    config: Config,
    targets: Arc<Targets>,
    /// Has the objects of `ironclad.io`.
    requests: Cache,
    clock: Clock,
    expiry: ExpiryClock,
    limiter: KeyedLimiter,
    /// Held for a pause on several nodes. A node has one pause at a time, so two would wait for each other.
    pausing: tokio::sync::Mutex<()>,
    /// The namespaces in which the monitor has found something to check or to expire.
    needing_maintenance: Mutex<BTreeSet<String>>,
    /// Wakes the monitor.
    target_changed: Notify,
}

impl Backups {
    pub(crate) fn new(
        cluster: &VolumeClient,
        config: &Config,
        targets: &Arc<Targets>,
        requests: &Cache,
        clock: &Clock,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster: cluster.clone(),
            config: config.clone(),
            targets: targets.clone(),
            requests: requests.clone(),
            clock: clock.clone(),
            expiry: ExpiryClock::new(clock.clone()),
            limiter: KeyedLimiter::new(LIMITS),
            pausing: tokio::sync::Mutex::default(),
            needing_maintenance: Mutex::default(),
            target_changed: Notify::new(),
        })
    }

    /// Runs until it is dropped. `core` has the namespaces, the claims and the local volumes, and `nodes` the CSINodes.
    pub(crate) async fn run(
        self: Arc<Self>,
        core: &Cache,
        nodes: &Cache,
        events: &Recorder,
        times: &BackupTimes,
        ctx: &Context,
    ) {
        let points = points::Points { backups: self.clone(), events: events.clone() };
        let caches = [&self.requests];

        tokio::join!(
            operation::run(Arc::new(points), &caches, ctx),
            operation::run(Arc::new(cluster_points::ClusterPoints(self.clone())), &caches, ctx),
            operation::run(Arc::new(maintenance::Maintenance(self.clone())), &caches, ctx),
            monitor::run(&self, core, nodes, times),
        );
    }

    fn cluster_id(&self) -> Result<String> {
        Ok(store_backup::writer::Identity::read(&self.config.data_dir)?.cluster_id)
    }

    fn verify_budget_bytes(&self) -> u64 {
        u64::from(self.config.backup.verify_mib) << 20
    }
}
