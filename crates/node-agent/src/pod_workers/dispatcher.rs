//! Dispatches pod updates from the API server and events from the runtime to the pod workers.
//!
//! Upstream: `syncLoop` in `pkg/kubelet`, and the PLEG.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Key};
use daemon::{Backoff, Context};
use futures::{FutureExt as _, StreamExt};
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::registry::PodUpdates;
use super::{PodWorker, WorkerDependencies};
use crate::pod::uid;
use crate::runtime::RuntimeEvent;
use crate::static_pods::MirroredPod;
use crate::static_pods::{self, is_mirror};

/// How often the runtime is relisted to find changes that produced no event.
const RELIST_PERIOD: Duration = Duration::from_secs(60);

/// Delay before the first relist after subscribing to events. It finds changes from before the
/// subscription.
const INITIAL_RELIST_DELAY: Duration = Duration::from_millis(500);

/// How long static pods wait for the initial cache sync, which provides their Service environment
/// variables.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Starts pod workers and routes updates to them.
pub(crate) struct PodDispatcher {
    cache: Cache,
    deps: Arc<WorkerDependencies>,
    /// Signals that the set of desired pods may have changed.
    changed: Arc<Notify>,
    /// When the last relist began, on the monotonic clock.
    last_relist: Mutex<Option<Duration>>,
}

impl PodDispatcher {
    /// Starts the dispatcher's tasks. Until the pod informer has synced, only static pods are acted
    /// on.
    pub(crate) fn start(cache: Cache, deps: WorkerDependencies, ctx: &Context) {
        let dispatcher = Arc::new(Self {
            cache,
            deps: Arc::new(deps),
            changed: Arc::default(),
            last_relist: Mutex::default(),
        });
        let this = dispatcher.clone();
        let changed = dispatcher.changed.clone();
        dispatcher.cache.on_change::<Pod>(move |_| changed.notify_one());

        let workers = dispatcher.deps.workers.clone();
        dispatcher.cache.on_watch_start::<Pod>(move || {
            workers.all().values().for_each(|updates| updates.record_watch_restart());
        });
        ctx.tasks.spawn_loop("pods", async move { this.run_pod_loop().await });

        if dispatcher.deps.static_pods.is_enabled() {
            let this = dispatcher.clone();
            ctx.tasks.spawn_loop("static pods", async move { this.run_static_pod_loop().await });
        }

        let this = dispatcher.clone();
        ctx.tasks.spawn_loop("plugin changes", async move { this.run_plugin_change_loop().await });
        ctx.tasks
            .spawn_loop("runtime events", async move { dispatcher.run_runtime_event_loop().await });
    }

    /// Dispatches the pods whenever they change. Pods from the API server are included once the
    /// cache has synced.
    async fn run_pod_loop(self: &Arc<Self>) {
        let mut synced =
            tokio::time::timeout(CACHE_SYNC_TIMEOUT, self.cache.wait_for_sync()).await.is_ok();
        self.relist().await;

        loop {
            self.dispatch_pods(if synced { self.cache.list() } else { Vec::new() });
            tokio::select! {
                () = self.changed.notified() => {}
                () = self.cache.wait_for_sync(), if !synced => {
                    synced = true;
                    self.relist().await;
                }
            }
        }
    }

    /// Sends each pod to its worker, and notifies the workers of pods that were deleted.
    fn dispatch_pods(self: &Arc<Self>, api_pods: Vec<Arc<Pod>>) {
        let (mirrors, mut pods): (Vec<_>, Vec<_>) =
            api_pods.into_iter().partition(|pod| is_mirror(pod));
        for MirroredPod { pod, mirror } in self.deps.static_pods.pods_with_mirrors(&mirrors) {
            // Wait for the previous static pod of this name, which may still hold its ports and
            // files.
            let key = Key::from_meta(&pod.metadata);
            if self.deps.workers.has_static_predecessor(&key, uid(&pod)) {
                continue;
            }

            self.get_or_start_worker(uid(&pod)).update_static_pod(key, mirror);
            pods.push(pod);
        }

        let pods: HashMap<String, Arc<Pod>> =
            pods.into_iter().map(|pod| (uid(&pod).to_owned(), pod)).collect();
        for (uid, updates) in self.deps.workers.all() {
            if !pods.contains_key(&uid) {
                updates.remove_pod();
            }
        }

        for (uid, pod) in pods {
            self.get_or_start_worker(&uid).update_pod(pod);
        }
    }

    /// Returns the updates of a pod's worker, starting the worker if needed.
    fn get_or_start_worker(self: &Arc<Self>, uid: &str) -> Arc<PodUpdates> {
        self.deps.workers.get_or_start(uid, |updates| {
            let worker = PodWorker::new(self.deps.clone(), uid.to_owned(), updates.clone());
            let dispatcher = self.clone();
            let uid = uid.to_owned();

            self.deps.ctx.tasks.spawn(async move {
                // Wait until the caller has delivered the first update.
                updates.wake.notified().await;
                worker.run().await;
                dispatcher.deps.workers.remove(&uid);
                dispatcher.changed.notify_one();

                // A plugin may have registered just after the worker's last cleanup attempt.
                let was_woken = updates.wake.notified().now_or_never().is_some();
                if was_woken && dispatcher.has_leftovers(&uid) {
                    dispatcher.deps.ctx.shutdown.run_until_cancelled(dispatcher.relist()).await;
                }
            });
        })
    }

    /// Returns whether a pod still has volumes or ResourceClaims, which only a plugin can release.
    fn has_leftovers(&self, uid: &str) -> bool {
        self.deps.volumes.pod_dir(uid).exists() || self.deps.dra.pod_uids().contains(uid)
    }

    /// Polls the static pod manifests and keeps their mirror pods up to date.
    async fn run_static_pod_loop(&self) {
        loop {
            if self.deps.static_pods.reload() {
                self.changed.notify_one();
            }

            let node = self.cache.get::<Node>("", &self.deps.node.name);
            let api_pods = self.cache.list::<Pod>();
            self.deps
                .static_pods
                .sync_mirror_pods(&self.deps.client, &api_pods, node.as_deref())
                .await;

            tokio::time::sleep(static_pods::FILE_CHECK_PERIOD).await;
        }
    }

    /// Wakes the affected workers when device health changes, and all workers when a plugin
    /// registers.
    async fn run_plugin_change_loop(self: &Arc<Self>) {
        let WorkerDependencies { allocation, volumes, workers, .. } = &*self.deps;
        loop {
            tokio::select! {
                () = allocation.wait_for_device_health_change() => {
                    let affected = allocation.pods_with_exclusive_resources();
                    workers.wake_where(|uid| affected.contains(uid));
                }
                () = volumes.wait_for_plugin() => {
                    workers.wake_where(|_| true);

                    // An orphaned pod whose cleanup failed for lack of the plugin has no worker.
                    self.relist().await;
                }
            }
        }
    }

    /// Forwards runtime events to the workers and relists periodically, resubscribing after errors.
    async fn run_runtime_event_loop(self: &Arc<Self>) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let mut events = self.deps.runtime.events();
            let mut relist_delay = INITIAL_RELIST_DELAY;

            // Keep one timer across events, or a busy node would never relist.
            let mut relist = Box::pin(tokio::time::sleep(relist_delay));
            loop {
                let event = tokio::select! {
                    event = events.next() => event,
                    () = &mut relist => {
                        relist.set(tokio::time::sleep(RELIST_PERIOD));
                        // After the first relist, wake every worker, because events from before the
                        // subscription are lost.
                        if std::mem::replace(&mut relist_delay, RELIST_PERIOD) == INITIAL_RELIST_DELAY {
                            self.deps.workers.wake_where(|_| true);
                        }
                        self.relist().await;
                        continue;
                    }
                };

                match event {
                    Some(Ok(event)) => {
                        backoff.reset();
                        self.dispatch_runtime_event(event).await;
                    }
                    Some(Err(error)) => {
                        tracing::warn!(%error, "runtime event stream failed");
                        break;
                    }
                    None => break,
                }
            }

            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Delivers a container exit or OOM event to the worker of its pod.
    async fn dispatch_runtime_event(self: &Arc<Self>, event: RuntimeEvent) {
        let (RuntimeEvent::Exit { container, .. } | RuntimeEvent::Oom { container }) = &event;
        let mut pod_uid = self.deps.workers.pod_of_container(container);
        if pod_uid.is_none() {
            // The container exited before its worker had observed it.
            self.relist().await;
            pod_uid = self.deps.workers.pod_of_container(container);
        }

        if let Some(updates) = pod_uid.and_then(|uid| self.deps.workers.get(&uid)) {
            updates.record_runtime_event(event);
        }
    }

    /// Lists the runtime to rebuild the container-to-pod map, and starts workers to clean up
    /// orphaned pods.
    async fn relist(self: &Arc<Self>) {
        let clock = &self.deps.ctx.clock;
        let started = clock.monotonic();
        let interval =
            self.last_relist.lock().replace(started).map(|last| started.saturating_sub(last));
        let pods = self.deps.runtime.pods().await;
        self.deps.metrics.record_relist(clock.monotonic().saturating_sub(started), interval);

        let pods = match pods {
            Ok(pods) => pods,
            Err(error) => {
                tracing::warn!(%error, "failed to list pods in the runtime");
                return;
            }
        };

        self.deps.workers.reindex_containers(&pods);
        if !self.cache.is_synced() {
            return;
        }

        // An interrupted teardown may have left only files and cgroups.
        let mut uids = self.deps.volumes.pod_uids();
        uids.extend(pods.into_keys());
        uids.extend(self.deps.dra.pod_uids());
        uids.extend(self.deps.allocation.pods_with_exclusive_resources());

        for uid in &uids {
            let has_worker = self.deps.workers.get(uid).is_some();
            let is_desired = self.deps.static_pods.may_contain(uid)
                || self.cache.list::<Pod>().iter().any(|p| crate::pod::uid(p) == uid);

            if !has_worker && !is_desired {
                tracing::info!(pod = uid, "cleaning up orphaned pod");
                self.get_or_start_worker(uid).wake.notify_one();
            }
        }

        self.deps.cgroups.remove_late_cgroups(|uid| self.deps.workers.get(uid).is_some()).await;
    }
}
