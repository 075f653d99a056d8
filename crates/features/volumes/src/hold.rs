//! Keeps new pods from a volume while a restore or a recovery decides which data it gets.

use client::local_volumes::{self, FROM_DATA_SOURCE, NODE_LABEL, POPULATE_ANNOTATION};
use serde_json::{Value, json};
use store_backup::recovery::volumes::{RECOVERY_HOLD, RecoveryOptions};
use volume_inventory::Volume;
use well_known::annotations::RECOVERY;

use crate::cluster::{VolumeClient, node_error};
use crate::error::Result;
use crate::moves;

/// Returns what holds a volume: the UID of a restore, or [`RECOVERY_HOLD`].
pub(crate) fn holder(volume: &Volume) -> Option<&str> {
    volume.annotation(POPULATE_ANNOTATION).filter(|value| *value != FROM_DATA_SOURCE)
}

/// Returns what the restore of the cluster has asked for, if a recovery is to decide about the volume.
pub(crate) fn recovery_options(volume: &Volume) -> Option<RecoveryOptions> {
    serde_json::from_str(volume.annotation(RECOVERY)?).ok()
}

pub(crate) fn is_held(volume: &Volume) -> bool {
    holder(volume).is_some()
}

/// Returns the patch that gives a volume to `node`, and takes it away from any move.
fn assignment(volume: &Volume, node: &str, holder: Option<&str>) -> Value {
    let annotations = json!({
        POPULATE_ANNOTATION: holder,
        local_volumes::PROGRESS_ANNOTATION: null,
        local_volumes::ERROR_ANNOTATION: null,
    });

    json!({
        "metadata": {
            "labels": {NODE_LABEL: node},
            "annotations": annotations,
            "finalizers": moves::without_locks(volume),
        },
        "spec": {"nodeAffinity": local_volumes::node_affinity(node)},
    })
}

/// Holds a volume on `node` for the restore `uid`, which is about to change its data. If that
/// restore does not finish, a recovery takes the volume over.
pub(crate) async fn take_for_switch(
    cluster: &VolumeClient,
    volume: &Volume,
    node: &str,
    uid: &str,
) -> Result<()> {
    let mut patch = assignment(volume, node, Some(uid));
    let annotations = &mut patch["metadata"]["annotations"];
    annotations[local_volumes::CREATE_ANNOTATION] = json!(null);
    annotations[RECOVERY] = volume.annotation(RECOVERY).unwrap_or("{}").into();
    cluster.patch_unchanged(&volume.object, patch).await.map(drop)
}

/// Holds a volume that has no data, so that no pod starts on an empty one meanwhile.
pub(crate) async fn take_while_empty(cluster: &VolumeClient, volume: &Volume) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {POPULATE_ANNOTATION: RECOVERY_HOLD}}});
    cluster.patch_unchanged(&volume.object, patch).await.map(drop)
}

/// Lets pods use what `node` has of a volume. Pods on another node are deleted without waiting for
/// it. What that node has is never deleted.
pub(crate) async fn release(cluster: &VolumeClient, volume: &Volume, node: &str) -> Result<()> {
    cluster.nodes().unseal(volume.request(node, "")).await.map_err(node_error)?;

    let mut object = volume.object.clone();
    if volume.node != node || volume.is_locked() {
        object = cluster.patch_unchanged(&object, assignment(volume, node, holder(volume))).await?;
    }
    cluster.delete_stranded_pods(&volume.claim, node).await?;

    let mut patch = assignment(volume, node, None);
    patch["metadata"]["annotations"][RECOVERY] = json!(null);
    cluster.patch_unchanged(&object, patch).await.map(drop)
}

/// Ends the hold on a volume whose data nothing has changed, without asking its node.
pub(crate) async fn cancel(cluster: &VolumeClient, volume: &Volume) -> Result<()> {
    let annotations =
        json!({POPULATE_ANNOTATION: null, RECOVERY: null, local_volumes::ERROR_ANNOTATION: null});
    cluster
        .patch_unchanged(&volume.object, json!({"metadata": {"annotations": annotations}}))
        .await
        .map(drop)
}
