//! Follows this node's local PersistentVolumes: moves the data of a deleted one to the trash and
//! removes its finalizer, and wakes the pods that wait for one to be filled. It also protects the
//! volumes that no pod has used since an upgrade.

use std::sync::Arc;

use client::local_volumes::{self, FINALIZER, NODE_LABEL, POPULATE_ANNOTATION, annotation};
use client::undeleted_claims::FormerClaim;
use client::workqueue::Queue;
use client::{Cache, Client, InformerSpec, Key, Patch};
use daemon::Context;
use k8s_openapi::api::core::v1::PersistentVolume;
use local_storage::VolumeStore;
use serde_json::json;

use super::VolumeManager;
use super::error::VolumeError;
use super::local::{remove_create_annotation, undelete};

/// Reclaims the deleted volumes of the node until shutdown.
///
/// # Errors
/// Never. The `Result` is required by the task supervisor.
pub async fn run(manager: VolumeManager, ctx: Context) -> anyhow::Result<()> {
    let VolumeManager { client, node, drivers, local: Some(store), .. } = manager else {
        return Ok(());
    };
    let node_volumes =
        InformerSpec::<PersistentVolume>::all().labels(&format!("{NODE_LABEL}={node}"));
    let cache = Cache::builder(client.clone()).kind::<PersistentVolume>(node_volumes).start(&ctx);
    let queue = Queue::<Key>::new(ctx.clock.clone());
    let handler_queue = queue.clone();

    cache.on_change::<PersistentVolume>(move |change| {
        handler_queue.add(change.key.clone());

        // The volume has just been filled, or has moved here.
        let is_usable =
            |volume: &PersistentVolume| annotation(&volume.metadata, POPULATE_ANNOTATION).is_none();
        if change.new_as().is_some_and(is_usable) && !change.old_as().is_some_and(is_usable) {
            drivers.plugin_registered.notify_one();
        }
    });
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
            Some(volume) if needs_reclaim(&volume) => reclaim(&client, &store, &volume).await,
            Some(volume) => protect(&client, &store, &volume).await,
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

/// Keeps the host's users out of an existing volume, and makes sure that it is never created again.
/// Earlier releases did neither.
async fn protect(
    client: &Client,
    store: &Arc<VolumeStore>,
    pv: &PersistentVolume,
) -> Result<(), VolumeError> {
    let Some(volume) = local_volumes::describe(pv) else { return Ok(()) };
    if let Err(error) = store.restrict_root(&volume) {
        tracing::warn!(%error, "failed to restrict access to local volumes");
    }

    undelete(store, pv).await?;
    match store.run(move |store| store.verify(&volume)).await {
        Ok(()) => {
            // Backups must find the folder of a volume that no pod uses, but a restore may still replace it.
            if local_volumes::annotation(&pv.metadata, local_volumes::POPULATE_ANNOTATION).is_none()
            {
                super::local::link_folder(store, pv).await?;
            }
            Ok(remove_create_annotation(client, pv).await?)
        }
        // A pod that needs the volume creates it or reports this.
        Err(local_storage::Error::DataMissing { .. } | local_storage::Error::Incomplete) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a volume is deleted, no longer bound, and still has our finalizer.
fn needs_reclaim(volume: &PersistentVolume) -> bool {
    let bound = volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
    let has_finalizer = volume.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER);
    volume.metadata.deletion_timestamp.is_some() && has_finalizer && !bound
}

async fn reclaim(
    client: &Client,
    store: &Arc<VolumeStore>,
    pv: &PersistentVolume,
) -> Result<(), VolumeError> {
    let policy = pv.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    match local_volumes::describe(pv) {
        Some(volume) if policy == Some("Delete") => {
            let claim = FormerClaim::of(pv);
            store.run(move |store| store.delete(&volume, claim)).await?
        }
        Some(volume) => store.forget(&volume.id)?,
        None => {}
    }

    let remaining: Vec<&String> =
        pv.metadata.finalizers.iter().flatten().filter(|f| *f != FINALIZER).collect();
    let patch = json!({"metadata": {
        "finalizers": remaining, "uid": pv.metadata.uid, "resourceVersion": pv.metadata.resource_version,
    }});
    let name = pv.metadata.name.as_deref().unwrap_or_default();

    match client.patch::<PersistentVolume>("", name, Patch::Merge(patch)).await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_volume_is_not_reclaimed() {
        let volume = json!({
            "metadata": {"name": "pvc-1", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FINALIZER]},
            "status": {"phase": "Released"},
        });
        let mut volume: PersistentVolume = client::json::from_value(volume).unwrap();
        assert!(needs_reclaim(&volume));

        volume.status.as_mut().unwrap().phase = Some("Bound".into());
        assert!(!needs_reclaim(&volume));
    }
}
