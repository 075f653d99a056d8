//! The eviction manager: measures node pressure and pods' local storage usage. `pod::eviction`
//! selects the pods to evict.
//!
//! Upstream: `pkg/kubelet/eviction`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, EventType, Recorder};
use daemon::Context;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::cm::allocatable::SIGNALS;
use crate::cm::allocatable::{NodeAllocatableConfig, PressureTracker, ThresholdMet};
use crate::events::node_event_ref;
use crate::host::cgroup;
use crate::host::disk_usage::{disk_usage, disk_usage_by_entry};
use crate::host::machine_info::MachineInfo;
use crate::images::gc::ImageGcManager;
use crate::metrics::KubeletMetrics;
use crate::pod::eviction::{
    EVICTED_REASON, Eviction, EvictionSignal, PodUsage, check_storage_limits, has_storage_limit,
    is_critical, select_victim,
};
use crate::pod::node_info::NodeInfo;
use crate::pod::{resources, runtime_config, uid};
use crate::retention::{RetainedData, SpaceNeed};
use crate::runtime::Runtime;
use crate::volumes::VolumeManager;

/// How often the eviction thresholds are checked.
const MONITORING_PERIOD: Duration = Duration::from_secs(10);

/// How long a check waits for the data of deleted objects to be deleted from one disk.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(2);

/// After this long, a deletion postpones evictions only while it gains space.
const FREE_SPACE_PATIENCE: Duration = Duration::from_secs(30);

/// The `eviction_signal` label of a pod that exceeded one of its own storage limits.
const STORAGE_LIMIT_SIGNAL: &str = "ephemeralpodfs.limit";

/// The pods to evict in one round, and the name of the signal that caused it.
struct Evictions {
    signal: &'static str,
    pods: Vec<Eviction>,
}

/// The pod workers, as the eviction manager and graceful node shutdown see them. Upstream:
/// `ActivePodsFunc` and `KillPodFunc`.
pub(crate) trait PodEvictor: Send + Sync {
    /// Returns the pods that have a worker, including static pods.
    fn pods(&self) -> Vec<Arc<Pod>>;

    /// Asks the pod's worker to terminate it. Returns `false` if the pod has no worker.
    fn evict(&self, eviction: Eviction) -> bool;

    /// Asks the pod's worker to stop its containers within `grace_seconds`, without failing the pod.
    /// They stay stopped until `resume_all`, or until the agent restarts.
    fn suspend(&self, uid: &str, grace_seconds: i64);

    /// Lets suspended pods run again.
    fn resume_all(&self);

    /// Returns whether a pod that was evicted or suspended has nothing left to stop.
    fn has_stopped(&self, uid: &str) -> bool;
}

/// Evicts pods that exceed their storage limits, and others when the node is under pressure.
pub(crate) struct EvictionManager {
    pub(crate) allocatable_config: NodeAllocatableConfig,
    /// The agent's data directory, whose file system is `nodefs`.
    pub(crate) data_dir: PathBuf,
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) cache: Cache,
    pub(crate) runtime: Runtime,
    pub(crate) volumes: VolumeManager,
    pub(crate) image_gc: Arc<ImageGcManager>,
    pub(crate) retained: Arc<RetainedData>,
    pub(crate) evictor: Arc<dyn PodEvictor>,
    /// Publishes the signals that are under pressure, for admission and the node conditions.
    pub(crate) pressure: watch::Sender<Vec<EvictionSignal>>,
    pub(crate) events: Recorder,
    pub(crate) ctx: Context,
}

impl EvictionManager {
    /// Checks for pods to evict every `MONITORING_PERIOD`. Never returns.
    pub(crate) async fn run(self) {
        let mut pressure = PressureTracker::default();
        let metrics: KubeletMetrics = self.ctx.metrics.get_or_register();
        for signal in SIGNALS.map(|(name, _)| name).into_iter().chain([STORAGE_LIMIT_SIGNAL]) {
            metrics.record_evictions(signal, 0);
        }

        // Until the pods are known, the images they need would look unused.
        self.cache.wait_for_sync().await;
        loop {
            let mut wait = MONITORING_PERIOD;
            let Evictions { signal, pods } = self.synchronize(&mut pressure).await;
            for eviction in pods {
                // Right after startup, a pod may not have a worker yet. Retry sooner in that case.
                if self.evictor.evict(eviction) {
                    metrics.record_evictions(signal, 1);
                } else {
                    wait = MONITORING_PERIOD / 10;
                }
            }

            tokio::time::sleep(daemon::jitter(wait)).await;
        }
    }

    /// Checks the thresholds and storage limits once, and returns the pods to evict.
    async fn synchronize(&self, pressure: &mut PressureTracker) -> Evictions {
        let mut threshold_met = self.observe_signals(pressure).await;
        if let Some(met) = threshold_met {
            let message = format!("Attempting to reclaim {}", met.signal.resource());
            self.events.record(
                node_event_ref(&self.node.name),
                EventType::Warning,
                "EvictionThresholdMet",
                message,
            );
        }

        if threshold_met
            .is_some_and(|met| met.signal.condition() == EvictionSignal::Disk.condition())
        {
            // Reclaim unused images before evicting any pod, because they can be pulled again.
            match self.image_gc.free_space(i64::MAX).await {
                Ok(0) => {}
                Ok(_) => threshold_met = self.observe_signals(pressure).await,
                Err(error) => tracing::warn!(%error, "image garbage collection failed"),
            }
        }

        let is_active = |pod: &Arc<Pod>| {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            pod.metadata.deletion_timestamp.is_none()
                && matches!(phase, Some("Running" | "Pending"))
        };

        let pods = self.cache.list::<Pod>().into_iter().filter(is_active);
        let pods: Vec<Arc<Pod>> =
            pods.filter(|pod| threshold_met.is_some() || has_storage_limit(pod)).collect();

        let mut signal = STORAGE_LIMIT_SIGNAL;
        if pods.is_empty() {
            return Evictions { signal, pods: Vec::new() };
        }

        // Pods that exceed their own storage limits are evicted first.
        let pods = self.measure_pods(pods).await;
        let mut evictions: Vec<Eviction> = pods
            .iter()
            .filter(|(pod, _)| !is_critical(pod))
            .filter_map(|(pod, pod_usage)| {
                check_storage_limits(pod, pod_usage).map(|message| (pod, message))
            })
            .map(|(pod, message)| Eviction {
                uid: uid(pod).to_owned(),
                reason: EVICTED_REASON,
                message,
                grace_seconds: Some(1),
                disrupted: false,
            })
            .collect();

        // Otherwise evict one pod per round to relieve the pressure.
        if let Some(ThresholdMet { signal: threshold_met, available, threshold, grace_seconds }) =
            threshold_met.filter(|_| evictions.is_empty())
            && let Some((pod, message)) = select_victim(&pods, threshold_met, available, threshold)
        {
            tracing::warn!(
                resource = threshold_met.resource(),
                available,
                pod = uid(pod),
                "evicting pod under node pressure"
            );

            signal = SIGNALS
                .iter()
                .find(|(_, other)| *other == threshold_met)
                .map_or(signal, |(name, _)| name);
            let grace_seconds = grace_seconds
                .into_iter()
                .chain(pod.spec.as_ref().map(runtime_config::termination_grace_seconds))
                .min();
            evictions.push(Eviction {
                uid: uid(pod).to_owned(),
                reason: EVICTED_REASON,
                message,
                grace_seconds,
                disrupted: true,
            });
        }

        Evictions { signal, pods: evictions }
    }

    /// Observes all eviction signals, publishes the pressure conditions, and returns the first
    /// threshold that is met.
    async fn observe_signals(&self, pressure: &mut PressureTracker) -> Option<ThresholdMet> {
        use EvictionSignal::{Disk, ImageDisk, ImageInodes, Inodes};
        let mut host = self.observe_disk(&self.data_dir, Disk, Inodes).await?;
        let images = self.observe_disk(&self.node.image_dir, ImageDisk, ImageInodes).await?;

        // With reserved memory, pods reach their cgroup's limit before the host runs out.
        let cgroup_available = cgroup::memory_available(&self.node.cgroup_root);
        host.available_bytes = host.available_bytes.min(cgroup_available.unwrap_or(i64::MAX));

        let thresholds_met =
            pressure.observe(&self.allocatable_config, &host, &images, self.ctx.clock.monotonic());
        let active = pressure.active_signals();

        self.pressure.send_if_modified(|published| {
            *published != active && {
                *published = active;
                true
            }
        });

        thresholds_met.into_iter().next()
    }

    /// Reads the host's state with the file system of `dir`. If that is below a threshold, it first
    /// deletes the data of deleted objects, which must never cause pressure.
    async fn observe_disk(
        &self,
        dir: &Path,
        bytes: EvictionSignal,
        inodes: EvictionSignal,
    ) -> Option<MachineInfo> {
        let read = || {
            let dir = dir.to_owned();
            self.ctx.tasks.spawn_blocking(move || MachineInfo::read(&dir))
        };
        let host = read().await.ok()?;
        if !self.allocatable_config.is_disk_low(&host, bytes, inodes) {
            return Some(host);
        }

        let config = self.allocatable_config.clone();
        let is_low = move |disk: &MachineInfo| config.is_disk_low(disk, bytes, inodes);
        let freeing = self.retained.free_space(dir.to_owned(), SpaceNeed::Eviction, is_low);
        let is_deleting = tokio::time::timeout(FREE_SPACE_TIMEOUT, freeing).await.is_err();

        // The other signals cannot wait for a large volume. One without a capacity is ignored.
        let mut now = read().await.ok()?;
        let is_early = self.retained.freeing_time() < FREE_SPACE_PATIENCE;
        if is_deleting && (is_early || now.disk_free_bytes > host.disk_free_bytes) {
            now.disk_bytes = 0;
        }
        if is_deleting && (is_early || now.inodes_free > host.inodes_free) {
            now.inodes = 0;
        }
        Some(now)
    }

    /// Measures the resource usage of each pod.
    async fn measure_pods(&self, pods: Vec<Arc<Pod>>) -> Vec<(Pod, PodUsage)> {
        let container_stats = self.runtime.container_stats().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to get container stats");
            Vec::new()
        });

        let mut results = Vec::new();
        for pod in pods {
            let mut pod_usage = PodUsage::default();
            for stats in container_stats.iter().filter(|stats| stats.uid == uid(&pod)) {
                let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
                pod_usage.memory.insert(stats.container.clone(), bytes(stats.working_set_bytes));
                pod_usage.disk.insert(stats.container.clone(), bytes(stats.disk_bytes));
                pod_usage.inodes = pod_usage.inodes.saturating_add(bytes(stats.inodes));
            }

            let pod_spec = pod.spec.clone().unwrap_or_default();
            let cgroup_path =
                resources::pod_cgroup_path(&self.node.cgroup_root, &pod_spec, uid(&pod));
            let processes = cgroup::processes(&cgroup_path).unwrap_or_default().len();
            pod_usage.pids = i64::try_from(processes).unwrap_or(i64::MAX);

            let logs = PathBuf::from(runtime_config::pod_log_dir(&self.node.log_dir, &pod));
            let pod_dir = self.volumes.pod_dir(uid(&pod));
            let measuring = self.ctx.tasks.spawn_blocking(move || {
                add_file_usage(&mut pod_usage, &logs, &pod_dir);
                pod_usage
            });

            let pod_usage = measuring.await.unwrap_or_default();
            results.push(((*pod).clone(), pod_usage));
        }

        results
    }
}

/// Adds the files outside the writable layers that a pod's containers can fill: logs, termination
/// messages, `/etc/hosts` (CVE-2020-8557) and emptyDir volumes.
fn add_file_usage(usage: &mut PodUsage, log_dir: &Path, pod_dir: &Path) {
    let device = std::fs::metadata(pod_dir).map_or(0, |metadata| metadata.dev());
    let hosts = ("/etc/hosts".to_owned(), disk_usage(&pod_dir.join("etc-hosts"), device));
    let logs = disk_usage_by_entry(log_dir);
    let messages = disk_usage_by_entry(&pod_dir.join("containers"));

    for (name, size) in logs.into_iter().chain(messages).chain([hosts]) {
        *usage.disk.entry(name).or_default() += size.bytes;
        usage.inodes += size.inodes;
    }

    for (name, size) in disk_usage_by_entry(&pod_dir.join("volumes/kubernetes.io~empty-dir")) {
        usage.volumes.insert(name, size.bytes);
        usage.inodes += size.inodes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_and_termination_message_count_as_ephemeral_storage() {
        let resources = serde_json::json!({"limits": {"ephemeral-storage": "1Mi"}});
        let pod =
            serde_json::json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let pod: Pod = client::json::from_value(pod).unwrap();

        for (file, is_counted) in [("etc-hosts", true), ("containers/c/0", true), ("other", false)]
        {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(dir.path().join("containers/c")).unwrap();
            std::fs::write(dir.path().join(file), vec![1; 2 << 20]).unwrap();

            let mut usage = PodUsage::default();
            add_file_usage(&mut usage, &dir.path().join("logs"), dir.path());
            assert_eq!(check_storage_limits(&pod, &usage).is_some(), is_counted, "{file}");
        }
    }
}
