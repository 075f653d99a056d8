//! How full volumes and disks are, as the kubelet's summary says it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Volume};
use serde_json::{Value, json};

use super::{Volumes, pvc};
use crate::pod::{namespace, uid};

/// A page comes without volumes rather than later than this.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The file system that `path` is on, as `FsStats` of this time.
pub(crate) fn file_system(path: &Path, time: &str) -> Option<Value> {
    let disk = nix::sys::statvfs::statvfs(path).ok()?;
    let [all, free, available] = [disk.blocks(), disk.blocks_free(), disk.blocks_available()]
        .map(|blocks| blocks.saturating_mul(disk.fragment_size()));
    Some(json!({
        "time": time, "capacityBytes": all, "availableBytes": available, "usedBytes": all.saturating_sub(free),
        "inodes": disk.files(), "inodesFree": disk.files_free(), "inodesUsed": disk.files().saturating_sub(disk.files_free()),
    }))
}

impl Volumes {
    /// The `VolumeStats` of these pods' volumes, or only of their claims, each with the uid of its pod.
    pub(crate) async fn usage(
        &self,
        pods: Vec<Arc<Pod>>,
        only_claims: bool,
    ) -> Vec<(String, Value)> {
        let (volumes, time) = (self.clone(), apimachinery::time::format(self.clock.now()));
        let measured = async {
            let turn = self.measuring.clone().lock_owned().await;
            let measure = move || {
                let (_turn, mut found) = (turn, Vec::new());
                for pod in &pods {
                    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
                    let wanted =
                        all.filter(|volume| !only_claims || pvc::named(pod, volume).is_some());
                    let stats = wanted.filter_map(|volume| volumes.measure(pod, volume, &time));
                    found.extend(stats.map(|stats| (uid(pod).to_owned(), stats)));
                }
                found
            };
            self.tasks.blocking(measure).await.unwrap_or_default()
        };
        tokio::time::timeout(TIMEOUT, measured).await.unwrap_or_default()
    }

    fn measure(&self, pod: &Pod, volume: &Volume, time: &str) -> Option<Value> {
        let path = self.path(pod, volume).filter(|path| path.is_dir())?;
        let (mut stats, disk) = (file_system(&path, time)?, path.metadata().ok()?.dev());
        stats["name"] = json!(volume.name);
        if let Some(name) = pvc::named(pod, volume) {
            stats["pvcRef"] = json!({"name": name, "namespace": namespace(pod)});
        } else if disk == self.root.metadata().ok()?.dev() {
            // It has no file system to itself.
            let size = crate::eviction::size(&path, disk);
            stats["usedBytes"] = json!(size.bytes);
            stats["inodesUsed"] = json!(size.inodes);
        }
        Some(stats)
    }

    /// Where a volume is that was made for a pod.
    fn path(&self, pod: &Pod, volume: &Volume) -> Option<PathBuf> {
        if pvc::named(pod, volume).is_some() {
            return Some(self.claimed.lock().get(uid(pod))?.get(&volume.name)?.path.clone());
        }
        let kinds = self.dir(uid(pod)).join("volumes").read_dir().ok()?.flatten();
        let dir = kinds.map(|kind| kind.path().join(&volume.name)).find(|dir| dir.exists())?;
        Some(if volume.csi.is_some() { dir.join("mount") } else { dir })
    }
}
