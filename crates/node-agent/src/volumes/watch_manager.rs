//! Watches the ConfigMaps and Secrets that pods mount, and marks their volumes as stale.
//!
//! The node has one watch per object, because it is not authorized to watch others. The watches
//! carry no data; the workers that they wake fetch the objects.
//!
//! Upstream: `pkg/kubelet/util/manager/watch_based_manager.go`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::client::{Client, Key, Kind, Scope};
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::DropGuard;
use wire::apiserver::watch_event::Type;

use super::{ObjectReferences, volume_references};
use crate::pod::limits::REFERENCED_OBJECTS_MAX;
use crate::pod::{namespace, uid};

const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Set when the sources of a pod's volumes may have changed. Clones share the flag.
#[derive(Clone)]
pub(crate) struct StaleFlag {
    is_set: Arc<AtomicBool>,
    wake: Arc<Notify>,
}

impl StaleFlag {
    /// Creates an unset flag. `wake` is notified when a watch sets it.
    pub(crate) fn new(wake: Arc<Notify>) -> Self {
        Self { is_set: Arc::default(), wake }
    }

    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Clears the flag and returns whether it was set.
    pub(crate) fn take(&self) -> bool {
        self.is_set.swap(false, Ordering::SeqCst)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WatchedObject {
    kind: Kind,
    key: Key,
}

/// The watch of one object. Dropping it stops the watch.
struct ObjectWatch {
    /// The flags of the pods that mount the object, by pod UID.
    pods: HashMap<String, StaleFlag>,
    _cancel_on_drop: DropGuard,
}

/// Shares one watch per object among the pods that mount it.
pub(crate) struct WatchManager {
    client: Client,
    ctx: Context,
    watches: Mutex<HashMap<WatchedObject, ObjectWatch>>,
}

impl WatchManager {
    pub(crate) fn new(client: Client, ctx: Context) -> Self {
        Self { client, ctx, watches: Mutex::default() }
    }

    /// Sets `stale` whenever a ConfigMap or Secret that the pod mounts changes.
    pub(crate) fn register_pod(self: &Arc<Self>, pod: &Pod, stale: &StaleFlag) {
        let ObjectReferences { config_maps, secrets } = volume_references(pod);
        let mut watches = self.watches.lock();

        for (kind, names) in
            [(Kind::of::<ConfigMap>(), config_maps), (Kind::of::<Secret>(), secrets)]
        {
            // A pod with more references than this never starts.
            for name in names.into_iter().take(REFERENCED_OBJECTS_MAX) {
                let key = Key::new(namespace(pod), name.as_str());
                let watch = watches
                    .entry(WatchedObject { kind: kind.clone(), key })
                    .or_insert_with_key(|object| self.start_watch(object.clone()));
                watch.pods.insert(uid(pod).to_owned(), stale.clone());
            }
        }
    }

    /// Unregisters a pod, stopping the watches that no other pod needs.
    pub(crate) fn unregister_pod(&self, uid: &str) {
        self.watches.lock().retain(|_, watch| {
            watch.pods.remove(uid);
            !watch.pods.is_empty()
        });
    }

    fn start_watch(self: &Arc<Self>, object: WatchedObject) -> ObjectWatch {
        let manager = self.clone();
        let stop = self.ctx.shutdown.child_token();

        self.ctx.tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
            while !manager.ctx.shutdown.is_cancelled() {
                let result = manager.watch_object(&object, &mut backoff).await;
                tracing::debug!(?object, ?result, "watch ended");
                tokio::time::sleep(backoff.delay()).await;
            }
        }));

        ObjectWatch { pods: HashMap::new(), _cancel_on_drop: stop.drop_guard() }
    }

    async fn watch_object(
        &self,
        object: &WatchedObject,
        backoff: &mut Backoff,
    ) -> Result<(), client::Error> {
        let WatchedObject { kind, key } = object;
        let scope = Scope {
            namespace: key.namespace.to_string(),
            fields: format!("metadata.name={}", key.name),
            projection: vec!["metadata.resourceVersion".to_owned()],
            ..Scope::default()
        };

        let mut events = self.client.watch_raw(kind, &scope, 0).await?;
        while let Some(event) = events.message().await? {
            backoff.reset();

            // Also wake after the initial list, because the object may have changed before the
            // watch began.
            if event.initial_done || event.r#type() != Type::Bookmark {
                let watches = self.watches.lock();
                for stale in watches.get(object).into_iter().flat_map(|watch| watch.pods.values()) {
                    stale.set();
                    stale.wake.notify_one();
                }
            }
        }

        Ok(())
    }
}
