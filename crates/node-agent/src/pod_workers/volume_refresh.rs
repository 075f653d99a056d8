//! Refreshes the volumes of running pods.
//!
//! The node has one watch per mounted ConfigMap and Secret, because it is not authorized to watch
//! others. The watches carry no data; the workers that they wake fetch the objects.
//!
//! Upstream: `pkg/kubelet/util/manager/watch_based_manager.go`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::client::{Key, Kind, Scope};
use daemon::Backoff;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use tokio_util::sync::DropGuard;
use wire::apiserver::watch_event::Type;

use super::{AgentState, INITIAL_BACKOFF, PodWorker, RESYNC_PERIOD, WorkerInbox};
use crate::pod::limits::REFERENCED_OBJECTS_MAX;
use crate::pod::{RuntimePod, namespace};
use crate::volumes;

/// How often to refresh volumes that have no watch, or whose refresh failed.
pub(super) const VOLUME_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The node's watches, by object.
pub(crate) type ObjectWatches = HashMap<(Kind, Key), ObjectWatch>;

/// The watch of one object. Dropping it stops the watch.
pub(crate) struct ObjectWatch {
    /// The inboxes of the pods that mount the object, by pod UID.
    pods: HashMap<String, Arc<WorkerInbox>>,
    _cancel_on_drop: DropGuard,
}

impl AgentState {
    fn start_watch(self: &Arc<Self>, object: (Kind, Key)) -> ObjectWatch {
        let agent = self.clone();
        let result = self.ctx.shutdown.child_token();
        self.ctx.tasks.spawn(result.clone().run_until_cancelled_owned(async move {
            let mut backoff = Backoff::new(INITIAL_BACKOFF, VOLUME_POLL_INTERVAL);
            while !agent.ctx.shutdown.is_cancelled() {
                let result = agent.watch_object(&object, &mut backoff).await;
                tracing::debug!(?object, ?result, "watch ended");
                tokio::time::sleep(backoff.delay()).await;
            }
        }));

        ObjectWatch { pods: HashMap::new(), _cancel_on_drop: result.drop_guard() }
    }

    async fn watch_object(
        &self,
        object: &(Kind, Key),
        backoff: &mut Backoff,
    ) -> Result<(), client::Error> {
        let (kind, key) = object;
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
                for inbox in watches.get(object).into_iter().flat_map(|watch| watch.pods.values()) {
                    inbox.volumes_stale.store(true, Ordering::SeqCst);
                    inbox.wake.notify_one();
                }
            }
        }

        Ok(())
    }
}

impl PodWorker {
    /// Subscribes to changes of the ConfigMaps and Secrets that the pod mounts.
    pub(super) fn watch_volume_sources(&self, pod: &Pod) {
        let (config_maps, secrets) = volumes::volume_references(pod);
        let mut watches = self.agent.watches.lock();
        for (kind, names) in
            [(Kind::of::<ConfigMap>(), config_maps), (Kind::of::<Secret>(), secrets)]
        {
            // A pod with more references than this never starts.
            for name in names.into_iter().take(REFERENCED_OBJECTS_MAX) {
                let watch = watches.entry((kind.clone(), Key::new(namespace(pod), name.as_str())));
                let watch =
                    watch.or_insert_with_key(|object| self.agent.start_watch(object.clone()));
                watch.pods.insert(self.uid.clone(), self.inbox.clone());
            }
        }
    }

    /// Unsubscribes the pod, stopping the watches that no other pod needs.
    pub(super) fn unwatch_volume_sources(&self) {
        self.agent.watches.lock().retain(|_, watch| {
            watch.pods.remove(&self.uid);
            !watch.pods.is_empty()
        });
    }

    /// Returns the delay until the volumes must be polled, if that is sooner than the regular
    /// resync.
    pub(super) fn next_refresh(&self, pod: &Pod) -> Option<Duration> {
        let due = volumes::needs_polling(pod) || self.inbox.volumes_stale.load(Ordering::SeqCst);
        (due && !self.volumes_released).then_some(VOLUME_POLL_INTERVAL)
    }

    /// Refreshes the volumes if their sources changed, and periodically to renew tokens.
    pub(super) async fn refresh_volumes(&mut self, pod: &Arc<Pod>, runtime_pod: &RuntimePod) {
        let now = self.agent.ctx.clock.monotonic();
        let period =
            if volumes::needs_polling(pod) { VOLUME_POLL_INTERVAL } else { RESYNC_PERIOD / 2 };
        let stale = self.inbox.volumes_stale.swap(false, Ordering::SeqCst);

        let fresh = !stale
            && self
                .volumes_refreshed_at
                .is_some_and(|refreshed_at| now.saturating_sub(refreshed_at) < period);

        if fresh || !volumes::needs_refresh(pod) {
            return;
        }

        self.volumes_refreshed_at = Some(now);
        let ips = runtime_pod.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        if let Err(error) = self.starter.prepare_volumes(pod, ips).await {
            tracing::warn!(pod = self.uid, %error, "failed to refresh pod volumes");
            self.inbox.volumes_stale.store(true, Ordering::SeqCst);
        }
    }
}
