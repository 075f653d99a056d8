//! Looks whether the node runs short, or a pod keeps more on disk than it may; `pod::evict` decides who must go.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::cm::allocatable::{Lack, Pressure};
use crate::host::cgroup;
use crate::host::machine_info::Machine;
use crate::images::gc::of_node;
use crate::pod::eviction::{Short, Used, excess, is_critical, is_limited, victim};
use crate::pod::{resources, runtime_config, uid};
use crate::pod_workers::Shared;

/// How often is looked.
pub(crate) const PERIOD: Duration = Duration::from_secs(10);
/// Bytes of a block, as `stat` counts them.
const BLOCK_BYTES: u64 = 512;

/// A pod that must go.
pub(crate) struct Eviction {
    pub(crate) uid: String,
    pub(crate) reason: &'static str,
    /// What is said about it.
    pub(crate) text: String,
    /// How many seconds it gets to end; none for what it asks for.
    pub(crate) grace_s: Option<i64>,
    /// It goes for the sake of others.
    pub(crate) disrupted: bool,
}

/// Who must go now, if anybody.
pub(crate) async fn look(
    shared: &Shared,
    data_dir: &Path,
    pressure: &mut Pressure,
) -> Vec<Eviction> {
    let mut short = lack(shared, data_dir, pressure).await;
    if let Some(lack) = short {
        let text = format!("Attempting to reclaim {}", lack.short.resource());
        shared.events.record(of_node(&shared.node.name), "Warning", "EvictionThresholdMet", text);
    }
    if short.is_some_and(|lack| lack.short.condition() == Short::Disk.condition()) {
        // Images can be had again: they go before any pod does.
        match shared.images.free(shared, i64::MAX).await {
            Ok(0) => {}
            Ok(_) => short = lack(shared, data_dir, pressure).await,
            Err(error) => tracing::warn!(%error, "images of no use are not looked for"),
        }
    }
    let active = |pod: &Arc<Pod>| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        pod.metadata.deletion_timestamp.is_none() && matches!(phase, Some("Running" | "Pending"))
    };
    let pods = shared.cache.list::<Pod>().into_iter().filter(active);
    let pods: Vec<Arc<Pod>> = pods.filter(|pod| short.is_some() || is_limited(pod)).collect();
    if pods.is_empty() {
        return Vec::new();
    }
    let pods = used(shared, pods).await;
    let mut found: Vec<Eviction> = pods
        .iter()
        .filter(|(pod, _)| !is_critical(pod))
        .filter_map(|(pod, used)| excess(pod, used).map(|text| (pod, text)))
        .map(|(pod, text)| evicted(pod, text, Some(1), false))
        .collect();
    if let Some(Lack { short, available, least, grace_s }) = short.filter(|_| found.is_empty())
        && let Some((pod, text)) = victim(&pods, short, available, least)
    {
        tracing::warn!(resource = short.resource(), available, pod = uid(pod), "a pod is evicted");
        let grace_s =
            grace_s.into_iter().chain(pod.spec.as_ref().map(runtime_config::grace_s)).min();
        found.push(evicted(pod, text, grace_s, true));
    }
    found
}

fn evicted(pod: &Pod, text: String, grace_s: Option<i64>, disrupted: bool) -> Eviction {
    Eviction { uid: uid(pod).to_owned(), reason: "Evicted", text, grace_s, disrupted }
}

/// What the machine runs short of first; all of it becomes known.
async fn lack(shared: &Shared, data_dir: &Path, pressure: &mut Pressure) -> Option<Lack> {
    let dirs = [data_dir.to_owned(), shared.node.image_dir.clone()];
    let read = shared.ctx.tasks.blocking(move || dirs.map(|dir| Machine::read(&dir)));
    let [mut machine, images] = read.await.ok()?;
    // Where memory is reserved, pods come to their own limit first.
    let left = cgroup::memory_left(&shared.node.cgroup_root);
    machine.available_bytes = machine.available_bytes.min(left.unwrap_or(i64::MAX));
    let lacks = pressure.observe(&shared.reserve, &machine, &images, shared.ctx.clock.monotonic());
    let lasting = pressure.lasting();
    shared.short.send_if_modified(|short| {
        *short != lasting && {
            *short = lasting;
            true
        }
    });
    lacks.into_iter().next()
}

/// What each pod uses.
async fn used(shared: &Shared, pods: Vec<Arc<Pod>>) -> Vec<(Pod, Used)> {
    let usage = shared.runtime.usage().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "the runtime does not say what containers use");
        Vec::new()
    });
    let mut found = Vec::new();
    for pod in pods {
        let mut used = Used::default();
        for of in usage.iter().filter(|of| of.uid == uid(&pod)) {
            let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
            used.memory.insert(of.container.clone(), bytes(of.working_set_bytes));
            used.disk.insert(of.container.clone(), bytes(of.disk_bytes));
            used.inodes = used.inodes.saturating_add(bytes(of.inodes));
        }
        let spec_of = pod.spec.clone().unwrap_or_default();
        let group = resources::cgroup(&shared.node.cgroup_root, &spec_of, uid(&pod));
        let processes = cgroup::processes(&group).unwrap_or_default().len();
        used.pids = i64::try_from(processes).unwrap_or(i64::MAX);
        let logs = PathBuf::from(runtime_config::log_dir(&shared.node.log_dir, &pod));
        let volumes = shared.volumes.dir(uid(&pod)).join("volumes/kubernetes.io~empty-dir");
        let sizes = shared.ctx.tasks.blocking(move || (sizes(&logs), sizes(&volumes))).await;
        let (logs, volumes) = sizes.unwrap_or_default();
        for (container, size) in logs {
            *used.disk.entry(container).or_default() += size.bytes;
            used.inodes += size.inodes;
        }
        used.inodes += volumes.values().map(|size| size.inodes).sum::<i64>();
        used.volumes = volumes.into_iter().map(|(name, size)| (name, size.bytes)).collect();
        found.push(((*pod).clone(), used));
    }
    found
}

/// What files take on a disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) bytes: i64,
    pub(crate) inodes: i64,
}

/// The size of each directory in `dir`, by name.
fn sizes(dir: &Path) -> BTreeMap<String, Size> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let disk = fs::metadata(dir).map_or(0, |found| found.dev());
    let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    entries.map(|entry| (name(&entry), size(&entry.path(), disk))).collect()
}

/// What a tree takes on a disk. What goes away meanwhile does not count, nor what is mounted there, such as memory.
pub(crate) fn size(path: &Path, disk: u64) -> Size {
    let Some(found) = fs::symlink_metadata(path).ok().filter(|found| found.dev() == disk) else {
        return Size::default();
    };
    let bytes = i64::try_from(found.blocks() * BLOCK_BYTES).unwrap_or(i64::MAX);
    let mut whole = Size { bytes, inodes: 1 };
    if found.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let part = size(&entry.path(), disk);
            whole.bytes = whole.bytes.saturating_add(part.bytes);
            whole.inodes += part.inodes;
        }
    }
    whole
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
        let sizes = sizes(dir.path());
        assert!(sizes["a"].bytes >= 100_000 && sizes["c"].bytes < 100_000, "{sizes:?}");
        assert_eq!((sizes["a"].inodes, sizes["c"].inodes), (3, 1));
    }
}
