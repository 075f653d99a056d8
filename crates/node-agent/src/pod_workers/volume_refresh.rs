//! Keeps the volumes of running pods up to date.
//!
//! The node has one watch for each ConfigMap and Secret that pods mount, since it may see no others. A watch brings no content:
//! the workers that it wakes read that.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::client::{Key, Kind, Scope};
use daemon::Backoff;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use tokio_util::sync::DropGuard;
use wire::apiserver::watch_event::Type;

use super::{Inbox, RESYNC, RETRY_FIRST, Shared, Worker};
use crate::pod::limits::REFERENCED_OBJECTS_MAX;
use crate::pod::{RuntimePod, namespace};
use crate::volumes;

/// How often is asked for what no watch tells of, or what could not be read.
pub(super) const POLL: Duration = Duration::from_secs(10);

/// The watches of a node, by object.
pub(crate) type Watches = HashMap<(Kind, Key), Watch>;

/// The watch of one object, which ends when this is dropped.
pub(crate) struct Watch {
    /// The pods that mount it, by uid.
    pods: HashMap<String, Arc<Inbox>>,
    _end: DropGuard,
}

impl Shared {
    fn start_watch(self: &Arc<Self>, object: (Kind, Key)) -> Watch {
        let (shared, end) = (self.clone(), self.ctx.shutdown.child_token());
        self.ctx.tasks.job(end.clone().run_until_cancelled_owned(async move {
            let mut backoff = Backoff::new(RETRY_FIRST, POLL);
            while !shared.ctx.shutdown.is_cancelled() {
                let end = shared.watch(&object, &mut backoff).await;
                tracing::debug!(?object, ?end, "watch ended");
                tokio::time::sleep(backoff.delay()).await;
            }
        }));
        Watch { pods: HashMap::new(), _end: end.drop_guard() }
    }

    async fn watch(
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
            // Anything may have happened before the watch began.
            if event.initial_done || event.r#type() != Type::Bookmark {
                let watches = self.watches.lock();
                for inbox in watches.get(object).into_iter().flat_map(|watch| watch.pods.values()) {
                    inbox.stale.store(true, Ordering::SeqCst);
                    inbox.wake.notify_one();
                }
            }
        }
        Ok(())
    }
}

impl Worker {
    /// Hears from now on of changes to what the pod mounts.
    pub(super) fn watch_sources(&self, pod: &Pod) {
        let (config_maps, secrets) = volumes::mounted(pod);
        let mut watches = self.shared.watches.lock();
        for (kind, names) in
            [(Kind::of::<ConfigMap>(), config_maps), (Kind::of::<Secret>(), secrets)]
        {
            // A pod that references more does not start.
            for name in names.into_iter().take(REFERENCED_OBJECTS_MAX) {
                let watch = watches.entry((kind.clone(), Key::new(namespace(pod), name.as_str())));
                let watch =
                    watch.or_insert_with_key(|object| self.shared.start_watch(object.clone()));
                watch.pods.insert(self.uid.clone(), self.inbox.clone());
            }
        }
    }

    /// Hears of them no more.
    pub(super) fn forget_sources(&self) {
        self.shared.watches.lock().retain(|_, watch| {
            watch.pods.remove(&self.uid);
            !watch.pods.is_empty()
        });
    }

    /// When the volumes want a look though nobody says so, if sooner than the pod gets one anyway.
    pub(super) fn next_refresh(&self, pod: &Pod) -> Option<Duration> {
        let due = volumes::is_polled(pod) || self.inbox.stale.load(Ordering::SeqCst);
        (due && !self.freed).then_some(POLL)
    }

    /// Brings the volumes up to date where something has changed, and now and then for their tokens.
    pub(super) async fn refresh(&mut self, pod: &Arc<Pod>, seen: &RuntimePod) {
        let now = self.shared.ctx.clock.monotonic();
        let period = if volumes::is_polled(pod) { POLL } else { RESYNC / 2 };
        let stale = self.inbox.stale.swap(false, Ordering::SeqCst);
        let fresh = !stale && self.refreshed.is_some_and(|at| now.saturating_sub(at) < period);
        if fresh || !volumes::changes(pod) {
            return;
        }
        self.refreshed = Some(now);
        let ips = seen.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        if let Err(error) = self.starter.volumes(pod, ips).await {
            tracing::warn!(pod = self.uid, %error, "volumes not refreshed");
            self.inbox.stale.store(true, Ordering::SeqCst);
        }
    }
}
