//! The eviction manager: measures node pressure and pods' local storage usage. `pod::eviction`
//! selects the pods to evict.
//!
//! Upstream: `pkg/kubelet/eviction`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::cm::allocatable::{PressureTracker, ThresholdMet};
use crate::host::cgroup;
use crate::host::machine_info::MachineInfo;
use crate::images::gc::node_event_ref;
use crate::pod::eviction::{
    EvictionSignal, PodUsage, check_storage_limits, has_storage_limit, is_critical, select_victim,
};
use crate::pod::{resources, runtime_config, uid};
use crate::pod_workers::AgentState;

/// How often the eviction thresholds are checked.
pub(crate) const MONITORING_PERIOD: Duration = Duration::from_secs(10);

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// A decision to evict a pod.
pub(crate) struct Eviction {
    pub(crate) uid: String,
    pub(crate) reason: &'static str,
    /// The message for the pod's status and event.
    pub(crate) message: String,
    /// The grace period in seconds. `None` uses the pod's own.
    pub(crate) grace_seconds: Option<i64>,
    /// Whether this is a disruption, rather than caused by the pod itself.
    pub(crate) disrupted: bool,
}

/// Checks the thresholds and storage limits once, and returns the pods to evict.
pub(crate) async fn synchronize(
    agent: &AgentState,
    data_dir: &Path,
    pressure: &mut PressureTracker,
) -> Vec<Eviction> {
    let mut threshold_met = observe_signals(agent, data_dir, pressure).await;
    if let Some(met) = threshold_met {
        let message = format!("Attempting to reclaim {}", met.signal.resource());
        agent.events.record(
            node_event_ref(&agent.node.name),
            "Warning",
            "EvictionThresholdMet",
            message,
        );
    }

    if threshold_met.is_some_and(|met| met.signal.condition() == EvictionSignal::Disk.condition()) {
        // Reclaim unused images before evicting any pod, because they can be pulled again.
        match agent.image_gc.free_space(agent, i64::MAX).await {
            Ok(0) => {}
            Ok(_) => threshold_met = observe_signals(agent, data_dir, pressure).await,
            Err(error) => tracing::warn!(%error, "image garbage collection failed"),
        }
    }

    let active = |pod: &Arc<Pod>| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        pod.metadata.deletion_timestamp.is_none() && matches!(phase, Some("Running" | "Pending"))
    };

    let pods = agent.cache.list::<Pod>().into_iter().filter(active);
    let pods: Vec<Arc<Pod>> =
        pods.filter(|pod| threshold_met.is_some() || has_storage_limit(pod)).collect();

    if pods.is_empty() {
        return Vec::new();
    }

    let pods = measure_pods(agent, pods).await;
    let mut evictions: Vec<Eviction> = pods
        .iter()
        .filter(|(pod, _)| !is_critical(pod))
        .filter_map(|(pod, pod_usage)| {
            check_storage_limits(pod, pod_usage).map(|message| (pod, message))
        })
        .map(|(pod, message)| new_eviction(pod, message, Some(1), false))
        .collect();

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

        let grace_seconds = grace_seconds
            .into_iter()
            .chain(pod.spec.as_ref().map(runtime_config::termination_grace_seconds))
            .min();
        evictions.push(new_eviction(pod, message, grace_seconds, true));
    }

    evictions
}

fn new_eviction(
    pod: &Pod,
    message: String,
    grace_seconds: Option<i64>,
    disrupted: bool,
) -> Eviction {
    Eviction { uid: uid(pod).to_owned(), reason: "Evicted", message, grace_seconds, disrupted }
}

/// Observes all eviction signals, publishes the pressure conditions, and returns the first
/// threshold that is met.
async fn observe_signals(
    agent: &AgentState,
    data_dir: &Path,
    pressure: &mut PressureTracker,
) -> Option<ThresholdMet> {
    let dirs = [data_dir.to_owned(), agent.node.image_dir.clone()];
    let read = agent.ctx.tasks.spawn_blocking(move || dirs.map(|dir| MachineInfo::read(&dir)));
    let [mut machine, images] = read.await.ok()?;

    // With reserved memory, pods reach their cgroup's limit before the host runs out.
    let cgroup_available = cgroup::memory_available(&agent.node.cgroup_root);
    machine.available_bytes = machine.available_bytes.min(cgroup_available.unwrap_or(i64::MAX));

    let thresholds_met =
        pressure.observe(&agent.allocatable_config, &machine, &images, agent.ctx.clock.monotonic());
    let active = pressure.active_signals();

    agent.pressure.send_if_modified(|published| {
        *published != active && {
            *published = active;
            true
        }
    });

    thresholds_met.into_iter().next()
}

/// Measures the resource usage of each pod.
async fn measure_pods(agent: &AgentState, pods: Vec<Arc<Pod>>) -> Vec<(Pod, PodUsage)> {
    let usage = agent.runtime.container_stats().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to get container stats");
        Vec::new()
    });

    let mut results = Vec::new();
    for pod in pods {
        let mut pod_usage = PodUsage::default();
        for stats in usage.iter().filter(|stats| stats.uid == uid(&pod)) {
            let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
            pod_usage.memory.insert(stats.container.clone(), bytes(stats.working_set_bytes));
            pod_usage.disk.insert(stats.container.clone(), bytes(stats.disk_bytes));
            pod_usage.inodes = pod_usage.inodes.saturating_add(bytes(stats.inodes));
        }

        let pod_spec = pod.spec.clone().unwrap_or_default();
        let cgroup_path = resources::pod_cgroup_path(&agent.node.cgroup_root, &pod_spec, uid(&pod));
        let processes = cgroup::processes(&cgroup_path).unwrap_or_default().len();
        pod_usage.pids = i64::try_from(processes).unwrap_or(i64::MAX);

        let logs = PathBuf::from(runtime_config::pod_log_dir(&agent.node.log_dir, &pod));
        let volumes = agent.volumes.pod_dir(uid(&pod)).join("volumes/kubernetes.io~empty-dir");
        let sizes = agent
            .ctx
            .tasks
            .spawn_blocking(move || (disk_usage_by_entry(&logs), disk_usage_by_entry(&volumes)))
            .await;

        let (logs, volumes) = sizes.unwrap_or_default();
        for (container, size) in logs {
            *pod_usage.disk.entry(container).or_default() += size.bytes;
            pod_usage.inodes += size.inodes;
        }

        pod_usage.inodes += volumes.values().map(|size| size.inodes).sum::<i64>();
        pod_usage.volumes = volumes.into_iter().map(|(name, size)| (name, size.bytes)).collect();
        results.push(((*pod).clone(), pod_usage));
    }

    results
}

/// The disk usage of a directory tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: i64,
    pub(crate) inodes: i64,
}

/// Returns the disk usage of each entry in `dir`, by name.
fn disk_usage_by_entry(dir: &Path) -> BTreeMap<String, DiskUsage> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let device = fs::metadata(dir).map_or(0, |metadata| metadata.dev());
    let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    entries.map(|entry| (name(&entry), disk_usage(&entry.path(), device))).collect()
}

/// Returns the disk usage of a tree on one device. Files deleted during the walk and other mounts,
/// such as tmpfs, are skipped.
pub(crate) fn disk_usage(path: &Path, device: u64) -> DiskUsage {
    let Some(metadata) =
        fs::symlink_metadata(path).ok().filter(|metadata| metadata.dev() == device)
    else {
        return DiskUsage::default();
    };

    let bytes = i64::try_from(metadata.blocks() * BLOCK_BYTES).unwrap_or(i64::MAX);
    let mut total = DiskUsage { bytes, inodes: 1 };
    if metadata.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let child = disk_usage(&entry.path(), device);
            total.bytes = total.bytes.saturating_add(child.bytes);
            total.inodes += child.inodes;
        }
    }

    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("a/b/file"), vec![1; 100_000]).unwrap();
        fs::create_dir(dir.path().join("c")).unwrap();

        let sizes = disk_usage_by_entry(dir.path());
        assert!(sizes["a"].bytes >= 100_000 && sizes["c"].bytes < 100_000, "{sizes:?}");
        assert_eq!((sizes["a"].inodes, sizes["c"].inodes), (3, 1));
    }
}
