//! Gives a volume to another node without copying it, after its node was lost.

use anyhow::ensure;
use client::local_volumes::{self, NODE_LABEL, POPULATE_ANNOTATION};
use operations::volumes::Volume;
use serde_json::{Value, json};
use well_known::annotations::POPULATE_FROM_DIRECTORY;

use crate::claims::actual_bytes;
use crate::cluster::{Cluster, node_error};
use crate::moves;
use crate::repository::VolumeBackup;

/// Makes the copy on `node` authoritative without copying anything, even if it has no data. Pods on
/// another node are deleted without waiting for it. What that node has is never deleted.
///
/// # Errors
/// If `node` cannot be reached.
pub async fn reassign(cluster: &Cluster, volume: &Volume, node: &str) -> anyhow::Result<()> {
    cluster.nodes().unseal(volume.request(node, "")).await.map_err(node_error)?;
    cluster.patch_unchanged(&volume.object, reassignment(volume, node)).await?;
    cluster.delete_stranded_pods(&volume.claim, node).await
}

/// Returns the patch that makes `node` authoritative, and takes the volume away from any move.
fn reassignment(volume: &Volume, node: &str) -> Value {
    let mut annotations = moves::legacy::without_annotations();
    annotations[POPULATE_ANNOTATION] = json!(null);
    json!({
        "metadata": {
            "labels": {NODE_LABEL: node},
            "annotations": annotations,
            "finalizers": moves::without_locks(volume),
        },
        "spec": {"nodeAffinity": local_volumes::node_affinity(node)},
    })
}

/// Gives up a volume's data, and has the controller restore `backup` on `target` in its place.
/// Pods on another node are deleted without waiting for it. What that node has is never deleted.
///
/// # Errors
/// If `target` has data of the volume.
pub async fn replace_with_backup(
    cluster: &Cluster,
    volume: &Volume,
    target: &str,
    backup: &VolumeBackup,
    backup_dir: Option<&std::path::Path>,
) -> anyhow::Result<()> {
    ensure!(
        !cluster.inspect(volume, target).await?.has_data,
        "node {target} has data of {} in its directory {}. Move that away first, or choose another node",
        volume.claim,
        volume.local.directory
    );

    let mut patch = reassignment(volume, target);
    let annotations = &mut patch["metadata"]["annotations"];
    annotations[local_volumes::CREATE_ANNOTATION] = json!(null);
    annotations[POPULATE_ANNOTATION] = backup.name().into();
    annotations[POPULATE_FROM_DIRECTORY] = json!(backup_dir);
    annotations[local_volumes::LAST_BACKUP_ANNOTATION] =
        apimachinery::time::format(backup.created_at).into();
    annotations[local_volumes::BACKUP_ERROR_ANNOTATION] = json!(null);

    // The volume may have been expanded after the backup that the cluster was restored from.
    if actual_bytes(&backup.claim) > Some(volume.local.capacity_bytes) {
        patch["spec"]["capacity"] =
            json!(backup.claim.status.as_ref().map(|status| &status.capacity));
    }
    cluster.patch_unchanged(&volume.object, patch).await?;

    cluster.delete_stranded_pods(&volume.claim, target).await
}
