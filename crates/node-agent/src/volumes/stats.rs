//! Volume and file system usage for the Summary API (`VolumeStats` and `FsStats`).

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Volume};
use serde_json::{Value, json};

use super::{VolumeManager, pvc};
use crate::pod::{namespace, uid};

/// After this long, stats are served without volumes.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the `FsStats` of the file system that contains `path`.
pub(crate) fn fs_stats(path: &Path, time: &str) -> Option<Value> {
    let disk = nix::sys::statvfs::statvfs(path).ok()?;
    let [capacity, free, available] = [disk.blocks(), disk.blocks_free(), disk.blocks_available()]
        .map(|blocks| blocks.saturating_mul(disk.fragment_size()));

    Some(json!({
        "time": time,
        "capacityBytes": capacity,
        "availableBytes": available,
        "usedBytes": capacity.saturating_sub(free),
        "inodes": disk.files(),
        "inodesFree": disk.files_free(),
        "inodesUsed": disk.files().saturating_sub(disk.files_free()),
    }))
}

/// The volumes to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeFilter {
    All,
    /// Only volumes backed by a PVC.
    Claims,
}

impl VolumeManager {
    /// Returns the `VolumeStats` of the pods' volumes, each with its pod's UID.
    pub(crate) async fn collect_volume_stats(
        &self,
        pods: Vec<Arc<Pod>>,
        filter: VolumeFilter,
    ) -> Vec<(String, Value)> {
        let manager = self.clone();
        let time = apimachinery::time::format(self.clock.now());
        let measured = async {
            let guard = self.stats_lock.clone().lock_owned().await;
            let measure = move || {
                let _guard = guard;
                let mut results = Vec::new();
                for pod in &pods {
                    let pod_volumes =
                        pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
                    let selected = pod_volumes.filter(|volume| {
                        filter == VolumeFilter::All || pvc::claim_name(pod, volume).is_some()
                    });
                    let stats =
                        selected.filter_map(|volume| manager.measure_volume(pod, volume, &time));
                    results.extend(stats.map(|stats| (uid(pod).to_owned(), stats)));
                }

                results
            };

            self.tasks.spawn_blocking(measure).await.unwrap_or_default()
        };

        tokio::time::timeout(STATS_TIMEOUT, measured).await.unwrap_or_default()
    }

    fn measure_volume(&self, pod: &Pod, volume: &Volume, time: &str) -> Option<Value> {
        let path = self.volume_path(pod, volume).filter(|path| path.is_dir())?;
        let mut stats = fs_stats(&path, time)?;
        let device = path.metadata().ok()?.dev();
        stats["name"] = json!(volume.name);

        if let Some(name) = pvc::claim_name(pod, volume) {
            stats["pvcRef"] = json!({"name": name, "namespace": namespace(pod)});
        } else if device == self.root.metadata().ok()?.dev() {
            // The volume shares the node's file system, so measure the directory.
            let size = crate::host::disk_usage::disk_usage(&path, device);
            stats["usedBytes"] = json!(size.bytes);
            stats["inodesUsed"] = json!(size.inodes);
        }

        Some(stats)
    }

    /// Returns the host path of a volume that has been set up.
    fn volume_path(&self, pod: &Pod, volume: &Volume) -> Option<PathBuf> {
        if pvc::claim_name(pod, volume).is_some() {
            return Some(self.mounted.lock().get(uid(pod))?.get(&volume.name)?.path.clone());
        }

        let plugin_dirs = self.pod_dir(uid(pod)).join("volumes").read_dir().ok()?.flatten();
        let dir = plugin_dirs
            .map(|plugin_dir| plugin_dir.path().join(&volume.name))
            .find(|dir| dir.exists())?;
        Some(if volume.csi.is_some() { dir.join("mount") } else { dir })
    }
}
