//! Reclaims `local-path` PersistentVolumes: deletes the directory of a deleted volume, then removes
//! its finalizer. It also protects the volumes that no pod has used since an upgrade.

use std::io;
use std::path::{Path, PathBuf};

use client::workqueue::Queue;
use client::{Cache, Client, InformerSpec, Key, Patch};
use daemon::Context;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use super::error::VolumeError;
use super::local_path::{LocalPathVolume, PROVISIONER};

/// The finalizer that this controller removes.
const FINALIZER: &str = PROVISIONER;
/// The label that assigns a volume to a node.
const NODE_LABEL: &str = "ironclad.io/node";

/// Reclaims the deleted volumes of node `name` until shutdown. `data_dir` is the agent's.
///
/// # Errors
/// Never. The `Result` is required by the task supervisor.
pub async fn run(
    client: Client,
    name: String,
    data_dir: PathBuf,
    ctx: Context,
) -> anyhow::Result<()> {
    let node_volumes =
        InformerSpec::<PersistentVolume>::all().labels(&format!("{NODE_LABEL}={name}"));
    let cache = Cache::builder(client.clone()).kind::<PersistentVolume>(node_volumes).start(&ctx);
    let queue = Queue::<Key>::new(ctx.clock.clone());
    let handler_queue = queue.clone();

    cache.on_change::<PersistentVolume>(move |change| handler_queue.add(change.key.clone()));
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.wait_for_sync() => {}
    }

    cache.keys("PersistentVolume").into_iter().for_each(|key| queue.add(key));
    loop {
        let key = tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            key = queue.next() => key,
        };

        let result = match cache.get_by_key::<PersistentVolume>(&key) {
            Some(volume) if needs_reclaim(&volume) => {
                reclaim(&client, &volume, &data_dir, &ctx).await
            }
            Some(volume) => protect(&client, &volume, &data_dir).await,
            None => Ok(()),
        };

        match result {
            Ok(()) => queue.forget(&key),
            Err(error) => {
                tracing::info!(volume = key.name, %error, "failed to sync volume, retrying");
                queue.retry(&key);
            }
        }

        queue.done(&key);
    }
}

/// Keeps the host's users out of an existing volume, and makes sure that its directory is never
/// created again. Earlier releases did neither.
async fn protect(
    client: &Client,
    volume: &PersistentVolume,
    data_dir: &Path,
) -> Result<(), VolumeError> {
    let Some(volume) = LocalPathVolume::from_pv(volume, data_dir) else { return Ok(()) };
    if let Err(error) = volume.restrict_parent() {
        tracing::warn!(%error, "failed to restrict access to local-path volumes");
    }

    match volume.verify() {
        Ok(()) => Ok(volume.remove_annotation(client).await?),
        // A pod that needs the volume creates it or reports this.
        Err(VolumeError::DataMissing { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns whether a volume is deleted, no longer bound, and still has our finalizer.
fn needs_reclaim(volume: &PersistentVolume) -> bool {
    let bound = volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
    let has_finalizer = volume.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER);
    volume.metadata.deletion_timestamp.is_some() && has_finalizer && !bound
}

/// Returns the directory to delete, or `None` if the reclaim policy is not `Delete` or the
/// provisioner would not have created that path.
fn directory_to_delete(volume: &PersistentVolume) -> Option<PathBuf> {
    let spec = volume.spec.as_ref()?;
    if spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete") {
        return None;
    }

    let path = PathBuf::from(&spec.local.as_ref()?.path);
    let name = volume.metadata.name.as_deref()?;
    let is_provisioned = name.starts_with("pvc-")
        && path.is_absolute()
        && path.file_name().is_some_and(|last| last == name)
        && path.components().all(|part| !matches!(part, std::path::Component::ParentDir));
    is_provisioned.then_some(path)
}

async fn reclaim(
    client: &Client,
    volume: &PersistentVolume,
    data_dir: &Path,
    ctx: &Context,
) -> Result<(), VolumeError> {
    if let Some(path) = directory_to_delete(volume) {
        let removed = ctx.tasks.spawn_blocking(move || remove_volume_dir(&path)).await;
        removed.map_err(io::Error::other).flatten()?;
    }
    if let Some(volume) = LocalPathVolume::from_pv(volume, data_dir) {
        volume.remove_record()?;
    }

    let remaining: Vec<&String> =
        volume.metadata.finalizers.iter().flatten().filter(|f| *f != FINALIZER).collect();
    let patch = json!({"metadata": {
        "finalizers": remaining, "uid": volume.metadata.uid, "resourceVersion": volume.metadata.resource_version,
    }});
    let name = volume.metadata.name.as_deref().unwrap_or_default();

    match client.patch::<PersistentVolume>("", name, Patch::Merge(patch)).await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

fn remove_volume_dir(path: &Path) -> io::Result<()> {
    crate::host::mounts::unmount_below(path).map_err(io::Error::other)?;
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(path: &str, policy: &str) -> PersistentVolume {
        let volume = json!({
            "metadata": {"name": "pvc-1", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FINALIZER]},
            "spec": {"local": {"path": path}, "persistentVolumeReclaimPolicy": policy},
            "status": {"phase": "Released"},
        });
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn only_provisioned_directories_are_deleted() {
        assert_eq!(
            directory_to_delete(&volume("/base/pvc-1", "Delete")),
            Some("/base/pvc-1".into())
        );

        for path in ["/base", "/base/pvc-2", "/base/../pvc-1", "pvc-1", "/"] {
            assert_eq!(directory_to_delete(&volume(path, "Delete")), None, "{path}");
        }
        assert_eq!(directory_to_delete(&volume("/base/pvc-1", "Retain")), None);
    }

    #[test]
    fn bound_volume_is_not_reclaimed() {
        let mut volume = volume("/base/pvc-1", "Delete");
        assert!(needs_reclaim(&volume));
        volume.status.as_mut().unwrap().phase = Some("Bound".into());
        assert!(!needs_reclaim(&volume));
    }
}
