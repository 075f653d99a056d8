//! Unlocks the volumes that no VolumeMove will unlock: the move has failed while it took its locks,
//! a user has removed its finalizer, or 0.2.0 has started it.

use std::collections::BTreeMap;
use std::time::Duration;

use client::Cache;
use client::operation::{Next, Operation};
use collect_btree::CollectBTree as _;
use kinds::volume_move::MovePhase;
use volume_inventory::Volume;

use super::backend::{Backend, NodeCall};
use super::lock;
use crate::claims::is_outside;
use crate::cluster::{VolumeClient, cached_volumes};
use crate::error::{Error, Result};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The operation that checks the lock of each PersistentVolume.
pub(crate) struct AbandonedLocks {
    pub(crate) cluster: VolumeClient,
    /// Has the local volumes.
    pub(crate) cache: Cache,
}

impl Operation for AbandonedLocks {
    const NAME: &'static str = "volume lock";

    type Id = String;
    type Revision = ();
    /// The volume, if its lock is abandoned.
    type Observed = Option<Volume>;
    type Step = ();
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, ()> {
        let locked = cached_volumes(&self.cache).into_iter().filter(Volume::is_locked);
        locked.map(|volume| (volume.name().to_owned(), ())).collect_map()
    }

    async fn observe(&self, name: &String) -> Result<Option<Volume>> {
        find(&self.cluster, name).await
    }

    fn next_step(abandoned: &Option<Volume>) -> Next<()> {
        if abandoned.is_some() { Next::Step(()) } else { Next::Wait(CHECK_INTERVAL) }
    }

    async fn perform(&self, abandoned: &Option<Volume>, (): ()) -> Result<()> {
        match abandoned {
            Some(volume) => release(&self.cluster, volume).await,
            None => Ok(()),
        }
    }
}

/// Returns the volume `name` if its lock is abandoned.
pub(super) async fn find(backend: &impl Backend, name: &str) -> Result<Option<Volume>> {
    let Some(volume) = backend.read_volume(name).await? else { return Ok(None) };
    let Some(uid) = lock::holder(&volume) else { return Ok(None) };

    let moves = backend.list_moves(&volume.claim.namespace).await?;
    let is_held = moves.iter().any(|object| {
        object.metadata.uid.as_deref() == Some(uid) && object.status.phase != MovePhase::Finished
    });
    Ok((!is_held).then_some(volume))
}

/// Takes one step toward letting pods use the authoritative copy. It deletes no data.
pub(super) async fn release(backend: &impl Backend, volume: &Volume) -> Result<()> {
    let Some(uid) = lock::holder(volume) else { return Ok(()) };

    // No further pod may be scheduled to the target while those that wait there are deleted. This
    // write also fails if the volume has changed since it was read.
    let redirected = lock::attract(volume, &volume.node);
    backend.write_volume(&redirected).await?;
    if redirected != volume.object {
        return Ok(());
    }

    backend.call(NodeCall::Unseal, &volume.local, &volume.node, uid).await?;
    let pods = backend.pods(&volume.claim).await?;
    for pod in pods.iter().filter(|pod| is_outside(pod, &volume.node)) {
        backend.force_delete(pod).await?;
    }

    tracing::info!(claim = %volume.claim, "unlocking a volume whose move has not cleaned up");
    backend.write_volume(&lock::unlock(volume, uid)).await
}
