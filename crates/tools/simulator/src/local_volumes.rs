//! Releases the deleted `local-path` volumes of simulated nodes, as a node agent does once it has
//! removed their directories.

use client::workqueue::Queue;
use client::{Cache, Client, InformerSpec, Key, Patch};
use daemon::Context;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;
use well_known::labels::VOLUME_NODE;

const FINALIZER: &str = "ironclad.io/local-path";

/// Removes the node agent's finalizer from the deleted volumes of simulated nodes. Never returns.
pub(crate) async fn run(client: &Client, is_simulated: impl Fn(&str) -> bool, ctx: &Context) {
    let volumes = InformerSpec::<PersistentVolume>::all().labels(VOLUME_NODE);
    let cache = Cache::builder(client.clone()).kind(volumes).start(ctx);
    let queue = Queue::<Key>::new(ctx.clock.clone());

    let sender = queue.clone();
    cache.on_change::<PersistentVolume>(move |change| sender.add(change.key.clone()));
    cache.wait_for_sync().await;
    cache.keys("PersistentVolume").into_iter().for_each(|key| queue.add(key));

    loop {
        let key = queue.next().await;
        let volume = cache.get_by_key::<PersistentVolume>(&key);

        if volume.is_some_and(|volume| awaited_node(&volume).is_some_and(&is_simulated)) {
            let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
            match client.patch::<PersistentVolume>("", &key.name, Patch::Strategic(patch)).await {
                Err(error) if !error.is_not_found() => queue.retry(&key),
                _ => queue.forget(&key),
            }
        }
        queue.done(&key);
    }
}

/// Returns the node that must release the volume, if the volume is being deleted.
fn awaited_node(volume: &PersistentVolume) -> Option<&str> {
    let metadata = &volume.metadata;
    let node = metadata.labels.as_ref()?.get(VOLUME_NODE)?;
    let has_finalizer = metadata.finalizers.iter().flatten().any(|name| name == FINALIZER);
    (has_finalizer && metadata.deletion_timestamp.is_some()).then_some(node)
}
