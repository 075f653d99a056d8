//! The cgroups of pods and of the QoS classes above them.
//!
//! Upstream: `podContainerManager` and `qosContainerManager` in `pkg/kubelet/cm`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::Cache;
use daemon::{Clock, Context};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::host::cgroup::{self, CgroupLimits};
use crate::metrics::KubeletMetrics;
use crate::pod::admission::{is_active, standard_requests};
use crate::pod::node_info::NodeInfo;
use crate::pod::resources::{self, QosClass, qos_class};
use crate::pod::uid;

/// How often the QoS cgroups are updated when no pod starts.
const QOS_UPDATE_PERIOD: Duration = Duration::from_secs(10);

/// How long the runtime may still complete an abandoned request to create a sandbox.
const LATE_SANDBOX_WINDOW: Duration = Duration::from_secs(200);

/// Creates, updates and removes the cgroups of pods and QoS classes.
pub(crate) struct PodCgroupManager {
    node: Arc<NodeInfo>,
    cache: Cache,
    clock: Clock,
    metrics: KubeletMetrics,
    /// The settings last written to the QoS cgroups, to avoid redundant writes.
    qos_cgroup_limits: Mutex<Option<[CgroupLimits; 3]>>,
    /// When each pod's cgroup was removed, by UID. The runtime may still be creating a sandbox that a
    /// killed agent requested.
    recently_removed: Mutex<HashMap<String, Duration>>,
}

impl PodCgroupManager {
    pub(crate) fn new(node: Arc<NodeInfo>, cache: Cache, ctx: &Context) -> Self {
        Self {
            node,
            cache,
            clock: ctx.clock.clone(),
            metrics: ctx.metrics.get_or_register(),
            qos_cgroup_limits: Mutex::default(),
            recently_removed: Mutex::default(),
        }
    }

    /// Updates the QoS cgroups periodically, so that terminated pods stop counting towards their CPU
    /// weights. Never returns.
    pub(crate) async fn run_qos_update_loop(self: Arc<Self>) {
        self.cache.wait_for_sync().await;
        loop {
            if let Err(error) = self.update_qos_cgroups() {
                tracing::debug!(%error, "failed to update QoS cgroup weights");
            }

            tokio::time::sleep(daemon::jitter(QOS_UPDATE_PERIOD)).await;
        }
    }

    /// Creates the pod cgroup or updates its limits.
    pub(crate) fn ensure_pod_cgroup(&self, pod: &Pod) -> std::io::Result<()> {
        let spec = pod.spec.clone().unwrap_or_default();
        let path = resources::pod_cgroup_path(&self.node.cgroup_root, &spec, uid(pod));
        let limits = resources::pod_limits(&spec);
        let positive = |value: i64| (value > 0).then_some(value);

        let limits = CgroupLimits {
            cpu_shares: positive(limits.cpu_shares),
            cpu_milli: positive(limits.cpu_quota_us * 1000 / limits.cpu_period_us.max(1)),
            memory_bytes: positive(limits.memory_bytes),
            pids: self.node.pod_pids_limit,
            ..self.memory_protection(pod)
        };
        self.update_qos_cgroups()?;

        // cgroup v2 accepts a limit below the current usage and then kills processes, so check
        // first.
        let available = limits
            .memory_bytes
            .and_then(|bytes| cgroup::memory_available_with_limit(&path, Some(bytes)));

        if available.is_some_and(i64::is_negative) {
            return Err(std::io::Error::other("the pod uses more memory than its new limit"));
        }

        let started = self.clock.monotonic();
        let result = cgroup::create_or_update(&path, &limits);
        self.metrics
            .record_cgroup_operation("update", self.clock.monotonic().saturating_sub(started));
        result
    }

    /// Updates the QoS cgroups. Burstable pods get CPU shares for the sum of their requests, and
    /// BestEffort pods the minimum. With memory QoS, memory protection is set on the parent cgroups
    /// too.
    ///
    /// # Errors
    /// If the kernel rejects a setting.
    fn update_qos_cgroups(&self) -> std::io::Result<()> {
        if !self.cache.is_synced() {
            return Ok(());
        }

        // Sum the requests of active pods. `memory_requests` is indexed by whether the pod is
        // Guaranteed.
        let mut cpu_milli = 0_i64;
        let mut memory_requests = [0_i64; 2];
        for pod in self.cache.list::<Pod>().iter().filter(|pod| is_active(pod)) {
            let class = pod.spec.as_ref().map_or(QosClass::BestEffort, qos_class);
            let [cpu, bytes, _] = standard_requests(pod);
            memory_requests[usize::from(class == QosClass::Guaranteed)] += bytes;
            cpu_milli += if class == QosClass::Burstable { cpu } else { 0 };
        }

        let root = &self.node.cgroup_root;

        // Write zero if protection is off, because the cgroup keeps the values from an earlier
        // configuration.
        let protection_factor = i64::from(self.node.memory_qos.protect_requests);
        let [memory_low, memory_min] = memory_requests.map(|bytes| Some(bytes * protection_factor));
        let class =
            |shares: i64| CgroupLimits { cpu_shares: Some(shares), ..CgroupLimits::default() };
        let root_limits = CgroupLimits { memory_min, memory_low, ..CgroupLimits::default() };
        let burstable = CgroupLimits { memory_low, ..class(resources::cpu_shares(cpu_milli)) };
        let qos_limits = [root_limits, burstable, class(resources::cpu_shares(0))];

        // The holder of the lock may be waiting for systemd.
        let wait_for_lock = || cgroup::systemd::block_in_place(|| self.qos_cgroup_limits.lock());
        let mut last_written = self.qos_cgroup_limits.try_lock().unwrap_or_else(wait_for_lock);

        if *last_written != Some(qos_limits) {
            for (path, limits) in cgroup::qos_class_paths(root).iter().zip(&qos_limits) {
                cgroup::create_or_update(path, limits)?;
            }
            *last_written = Some(qos_limits);
        }

        Ok(())
    }

    /// Kills the processes in the cgroup of a pod that has left the node, and removes the cgroup.
    pub(crate) async fn remove_pod_cgroup(&self, uid: &str) -> std::io::Result<()> {
        let started = self.clock.monotonic();
        self.kill_and_remove(uid).await?;

        let now = self.clock.monotonic();
        self.metrics.record_cgroup_operation("destroy", now.saturating_sub(started));
        self.recently_removed.lock().insert(uid.to_owned(), now);
        Ok(())
    }

    /// Removes the cgroups of recently removed pods again, in case a late sandbox recreated them.
    pub(crate) async fn remove_late_cgroups(&self, has_worker: impl Fn(&str) -> bool) {
        let now = self.clock.monotonic();
        let uids: Vec<String> = {
            let mut removed = self.recently_removed.lock();
            removed.retain(|_, time| now.saturating_sub(*time) < LATE_SANDBOX_WINDOW);
            removed.keys().filter(|uid| !has_worker(uid)).cloned().collect()
        };

        for uid in uids {
            if let Err(error) = self.kill_and_remove(&uid).await {
                tracing::warn!(pod = uid, %error, "failed to remove pod cgroup");
            }
        }
    }

    /// Kills the processes in a pod's cgroups and removes them.
    async fn kill_and_remove(&self, uid: &str) -> std::io::Result<()> {
        for path in cgroup::pod_cgroup_paths(&self.node.cgroup_root, uid) {
            cgroup::kill_and_remove(&path).await?;
        }
        Ok(())
    }

    /// Returns the memory protection settings for a pod's cgroup.
    fn memory_protection(&self, pod: &Pod) -> CgroupLimits {
        let bytes = self.node.memory_qos.protect_requests.then(|| standard_requests(pod)[1]);
        match pod.spec.as_ref().map(qos_class) {
            Some(QosClass::Guaranteed) => {
                CgroupLimits { memory_min: bytes, ..CgroupLimits::default() }
            }
            _ => CgroupLimits { memory_low: bytes, ..CgroupLimits::default() },
        }
    }
}
