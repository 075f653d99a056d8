//! What a move writes into a PersistentVolume: its lock, the node affinity and the node label.
//!
//! The lock is a finalizer, so it also keeps a deleted volume until the move has noticed.

use client::local_volumes::{self, NODE_LABEL};
use k8s_openapi::api::core::v1::PersistentVolume;
use kinds::volume_move::{LOCK_PREFIX, is_lock, lock_holder};
use volume_inventory::Volume;

fn finalizers(volume: &Volume) -> impl Iterator<Item = &str> {
    volume.object.metadata.finalizers.iter().flatten().map(String::as_str)
}

/// Returns the UID of the VolumeMove that has locked a volume.
pub(super) fn holder(volume: &Volume) -> Option<&str> {
    finalizers(volume).find_map(lock_holder)
}

pub(super) fn is_held_by(volume: &Volume, uid: &str) -> bool {
    holder(volume) == Some(uid)
}

/// Returns the finalizers of a volume that is taken away from its move.
pub(crate) fn without_locks(volume: &Volume) -> Vec<&str> {
    finalizers(volume).filter(|finalizer| !is_lock(finalizer)).collect()
}

pub(super) fn lock(volume: &Volume, uid: &str) -> PersistentVolume {
    let mut object = volume.object.clone();
    if !is_held_by(volume, uid) {
        object.metadata.finalizers.get_or_insert_default().push(format!("{LOCK_PREFIX}{uid}"));
    }
    object
}

/// Also lets pods be scheduled to the authoritative copy again.
pub(super) fn unlock(volume: &Volume, uid: &str) -> PersistentVolume {
    let mut object = attract(volume, &volume.node);
    let finalizers = object.metadata.finalizers.get_or_insert_default();
    finalizers.retain(|finalizer| lock_holder(finalizer) != Some(uid));
    object
}

/// Has new pods scheduled to `node`.
pub(super) fn attract(volume: &Volume, node: &str) -> PersistentVolume {
    let mut object = volume.object.clone();
    let affinity = client::json::from_value(local_volumes::node_affinity(node));
    object.spec.get_or_insert_default().node_affinity =
        Some(affinity.expect("the node affinity literal is valid"));
    object
}

/// Makes the copy on `node` authoritative.
pub(super) fn assign(volume: &Volume, node: &str) -> PersistentVolume {
    let mut object = attract(volume, node);
    object.metadata.labels.get_or_insert_default().insert(NODE_LABEL.to_owned(), node.to_owned());
    object
}
