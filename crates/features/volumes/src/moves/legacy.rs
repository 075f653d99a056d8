//! Ends the moves that 0.2.0 kept in annotations of PersistentVolumes. Delete this module once
//! no cluster upgrades from that release.
//!
//! A move that has not switched is cancelled. One that has switched is finished.

use anyhow::ensure;
use client::local_volumes::{self, ERROR_ANNOTATION, PROGRESS_ANNOTATION};
use operations::volumes::Volume;
use serde_json::{Value, json};

use super::backend::{Backend, NodeCall};
use super::lock;
use super::steps::{CopyState, READY_POLL_INTERVAL};
use crate::claims::{is_outside, is_ready_on};
use crate::cluster::Cluster;

/// Names the target, until the switch.
const MOVE_TO: &str = "ironclad.io/move-to";
const COPIED: &str = "ironclad.io/move-copied";
const CANCELLED: &str = "ironclad.io/move-cancelled";
/// Names the source, from the switch until its copy is deleted.
const MOVED_FROM: &str = "ironclad.io/moved-from";

/// What 0.2.0 passed to `Prepare`.
const OPERATION: &str = "move";

/// Returns the annotations of a merge patch that forgets the move.
pub(crate) fn without_annotations() -> Value {
    json!({
        MOVE_TO: null, COPIED: null, CANCELLED: null, MOVED_FROM: null,
        PROGRESS_ANNOTATION: null, ERROR_ANNOTATION: null,
    })
}

pub(super) fn is_moving(volume: &Volume) -> bool {
    volume.is_locked() && lock::holder(volume).is_none()
}

/// Does what can be done now to end the move.
pub(super) async fn end_move(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    let mut annotations = without_annotations();
    let mut finalizers = json!(lock::without_locks(volume));
    let mut object = volume.object.clone();

    if let Some(target) = volume.annotation(MOVE_TO) {
        // This conflicts with the switch of a controller of 0.2.0, and makes that cancel too.
        let cancel = json!({
            "metadata": {"annotations": {CANCELLED: "true"}},
            "spec": {"nodeAffinity": local_volumes::node_affinity(&volume.node)},
        });
        object = cluster.patch_unchanged(&object, cancel).await?;
        cluster.call(NodeCall::Unseal, &volume.local, &volume.node, OPERATION).await?;
        cluster.delete_stranded_pods(&volume.claim, &volume.node).await?;
        discard(cluster, volume, target).await?;
        tracing::warn!(claim = %volume.claim, target, "cancelled a volume move of 0.2.0");

        // A move back may have begun before the first move had cleaned up.
        if let Some(source) = volume.annotation(MOVED_FROM) {
            annotations[MOVED_FROM] = json!(source);
            finalizers = json!(object.metadata.finalizers);
        }
    } else if let Some(source) = volume.annotation(MOVED_FROM) {
        let pods = cluster.pods_using(&volume.claim).await?;
        for pod in pods.iter().filter(|pod| is_outside(pod, &volume.node)) {
            cluster.evict(pod).await?;
        }

        let is_ready = pods.iter().any(|pod| is_ready_on(pod, &volume.node));
        if !is_ready && !pods.is_empty() && !volume.is_deleted() {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
            return Ok(());
        }
        discard(cluster, volume, source).await?;
    }

    let patch = json!({"metadata": {"annotations": annotations, "finalizers": finalizers}});
    cluster.patch_unchanged(&object, patch).await.map(drop)
}

/// Deletes the spare copy on `node`, unless it may be the only one.
async fn discard(cluster: &Cluster, volume: &Volume, node: &str) -> anyhow::Result<()> {
    let spare = Backend::inspect(cluster, &volume.local, node).await?;
    if node == volume.node || spare == CopyState::NodeRemoved {
        return Ok(());
    }

    let is_safe = volume.is_deleted() || cluster.inspect(volume, &volume.node).await?.has_data;
    ensure!(is_safe, "the data is missing on node {}", volume.node);
    cluster.call(NodeCall::Discard, &volume.local, node, OPERATION).await
}
