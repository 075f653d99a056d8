//! The registry of pod workers, and the updates that the dispatcher and evictions send to them.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use client::Key;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::eviction::PodEvictor;
use crate::pod::eviction::Eviction;
use crate::pod::sync::has_terminal_phase;
use crate::pod::{ContainerExit, RuntimePod, uid};
use crate::runtime::RuntimeEvent;

/// The latest updates for one pod worker. A newer update replaces an unread one. Upstream:
/// `podSyncStatus`.
#[derive(Default)]
pub(super) struct PodUpdates {
    /// The desired pod, or `None` once it has been removed.
    pod: Mutex<Option<Arc<Pod>>>,
    /// The mirror pod, for a static pod.
    mirror: Mutex<Option<Arc<Pod>>>,
    /// The namespace and name, for a static pod.
    static_key: OnceLock<Key>,
    /// The exits reported by runtime events, by container ID.
    exits: Mutex<HashMap<String, ContainerExit>>,
    /// The IDs of the containers with an OOM event.
    oom_killed: Mutex<HashSet<String>>,
    /// Cancelled when the pod is deleted.
    terminating: CancellationToken,
    /// The eviction that the worker has not yet handled.
    eviction: Mutex<Option<Eviction>>,
    evicted: Notify,
    /// The grace period in seconds, while a node shutdown keeps the pod stopped.
    pub(super) suspend_grace_seconds: Mutex<Option<i64>>,
    /// Whether the pod is suspended, and its containers and sandbox have stopped.
    pub(super) is_suspended: AtomicBool,
    /// Whether the pod watch has restarted since the pod last changed.
    watch_restarted: AtomicBool,
    /// Whether the API server may have lost statuses that the worker has sent.
    status_in_doubt: AtomicBool,
    /// Triggers a sync.
    pub(super) wake: Arc<Notify>,
}

impl PodUpdates {
    /// Returns the desired pod, or `None` if it has been removed.
    pub(super) fn desired_pod(&self) -> Option<Arc<Pod>> {
        self.pod.lock().clone()
    }

    /// Sets the desired pod, and wakes the worker if it changed.
    pub(super) fn update_pod(&self, pod: Arc<Pod>) {
        if pod.metadata.deletion_timestamp.is_some() {
            self.terminating.cancel();
        } else if self.terminating.is_cancelled() {
            // A restore has undone the deletion. Finish it, and a new worker starts the pod afresh.
            return self.remove_pod();
        }

        // Compare the contents, because a restored store may reuse a `resourceVersion`.
        let mut desired = self.pod.lock();
        if desired.as_ref().is_none_or(|old| !Arc::ptr_eq(old, &pod) && *old != pod) {
            if self.watch_restarted.swap(false, Ordering::SeqCst) {
                self.status_in_doubt.store(true, Ordering::SeqCst);
            }

            *desired = Some(pod);
            self.wake.notify_one();
        }
    }

    /// Records that the next version of the pod may come from a restored store, with an old status.
    pub(super) fn record_watch_restart(&self) {
        self.watch_restarted.store(true, Ordering::SeqCst);
    }

    /// Returns whether the API server may have lost a status since the last call.
    pub(super) fn take_status_in_doubt(&self) -> bool {
        self.status_in_doubt.swap(false, Ordering::SeqCst)
    }

    /// Tells the worker that its pod no longer exists.
    pub(super) fn remove_pod(&self) {
        if self.pod.lock().take().is_some() {
            self.terminating.cancel();
            self.wake.notify_one();
        }
    }

    /// Returns the mirror pod, if this is a static pod that has one.
    pub(super) fn mirror_pod(&self) -> Option<Arc<Pod>> {
        self.mirror.lock().clone()
    }

    /// Marks the pod as the static pod called `key`, and sets its mirror pod.
    pub(super) fn update_static_pod(&self, key: Key, mirror: Option<Arc<Pod>>) {
        self.static_key.get_or_init(|| key);

        let mut current = self.mirror.lock();
        let is_replaced = current.as_deref().map(uid) != mirror.as_deref().map(uid);
        *current = mirror;
        if is_replaced {
            self.wake.notify_one();
        }
    }

    /// Records a container exit or OOM event, and wakes the worker.
    pub(super) fn record_runtime_event(&self, event: RuntimeEvent) {
        match event {
            RuntimeEvent::Exit { container, exit_info } => {
                self.exits.lock().insert(container, exit_info);
            }
            RuntimeEvent::Oom { container } => {
                self.oom_killed.lock().insert(container);
            }
        }

        self.wake.notify_one();
    }

    /// Returns the exits that events have reported, by container ID.
    pub(super) fn exits(&self) -> HashMap<String, ContainerExit> {
        self.exits.lock().clone()
    }

    /// Forgets `exits`, and keeps any that arrived since.
    pub(super) fn acknowledge_exits(&self, exits: &HashMap<String, ContainerExit>) {
        self.exits.lock().retain(|id, _| !exits.contains_key(id));
    }

    pub(super) fn had_oom_event(&self, container_id: &str) -> bool {
        self.oom_killed.lock().contains(container_id)
    }

    pub(super) fn take_eviction(&self) -> Option<Eviction> {
        self.eviction.lock().take()
    }

    /// Waits until the pod is deleted or evicted, which aborts image pulls and hooks.
    pub(super) async fn interrupted(&self) {
        tokio::select! {
            () = self.terminating.cancelled() => {}
            () = self.evicted.notified() => {}
        }
    }
}

/// Finds the worker of a pod or container.
#[derive(Default)]
pub(crate) struct WorkerRegistry {
    /// The updates of each worker, by pod UID.
    workers: Mutex<HashMap<String, Arc<PodUpdates>>>,
    /// The pod UID of each container and sandbox, by ID.
    pod_by_container: Mutex<HashMap<String, String>>,
}

impl WorkerRegistry {
    pub(super) fn get(&self, uid: &str) -> Option<Arc<PodUpdates>> {
        self.workers.lock().get(uid).cloned()
    }

    /// Returns the updates of a pod's worker. If there is no worker, calls `start_worker`.
    pub(super) fn get_or_start(
        &self,
        uid: &str,
        start_worker: impl FnOnce(Arc<PodUpdates>),
    ) -> Arc<PodUpdates> {
        let mut workers = self.workers.lock();
        if let Some(updates) = workers.get(uid) {
            return updates.clone();
        }

        let updates = Arc::new(PodUpdates::default());
        workers.insert(uid.to_owned(), updates.clone());
        start_worker(updates.clone());
        updates
    }

    /// Removes a worker that has exited.
    pub(super) fn remove(&self, uid: &str) {
        self.workers.lock().remove(uid);
    }

    /// Returns the updates of all workers, by pod UID.
    pub(super) fn all(&self) -> HashMap<String, Arc<PodUpdates>> {
        self.workers.lock().clone()
    }

    /// Wakes the workers whose pod UID matches.
    pub(super) fn wake_where(&self, matches: impl Fn(&str) -> bool) {
        for (uid, updates) in self.workers.lock().iter() {
            if matches(uid) {
                updates.wake.notify_one();
            }
        }
    }

    /// Returns whether an earlier static pod with the same namespace and name still has a worker.
    pub(super) fn has_static_predecessor(&self, key: &Key, uid: &str) -> bool {
        self.workers.lock().iter().any(|(other_uid, other)| {
            other.static_key.get() == Some(key)
                && (other_uid != uid || other.terminating.is_cancelled())
        })
    }

    /// Returns the UID of the pod that a container or sandbox belongs to.
    pub(super) fn pod_of_container(&self, id: &str) -> Option<String> {
        self.pod_by_container.lock().get(id).cloned()
    }

    /// Records the containers and sandboxes of a pod.
    pub(super) fn index_containers(&self, uid: &str, runtime_pod: &RuntimePod) {
        let mut index = self.pod_by_container.lock();
        for id in container_ids(runtime_pod) {
            if !index.contains_key(id) {
                index.insert(id.clone(), uid.to_owned());
            }
        }
    }

    /// Replaces the recorded containers and sandboxes with those of a full relist.
    pub(super) fn reindex_containers<'a>(
        &self,
        pods: impl IntoIterator<Item = (&'a String, &'a RuntimePod)>,
    ) {
        let mut index = HashMap::new();
        for (uid, pod) in pods {
            index.extend(container_ids(pod).map(|id| (id.clone(), uid.clone())));
        }

        *self.pod_by_container.lock() = index;
    }

    /// Forgets the containers and sandboxes of a pod.
    pub(super) fn unindex_containers(&self, uid: &str) {
        self.pod_by_container.lock().retain(|_, owner| owner != uid);
    }
}

impl PodEvictor for WorkerRegistry {
    fn pods(&self) -> Vec<Arc<Pod>> {
        self.workers.lock().values().filter_map(|updates| updates.desired_pod()).collect()
    }

    fn evict(&self, eviction: Eviction) -> bool {
        let Some(updates) = self.get(&eviction.uid) else { return false };

        *updates.eviction.lock() = Some(eviction);
        updates.evicted.notify_one();
        updates.wake.notify_one();
        true
    }

    fn suspend(&self, uid: &str, grace_seconds: i64) {
        let Some(updates) = self.get(uid) else { return };

        *updates.suspend_grace_seconds.lock() = Some(grace_seconds);
        updates.evicted.notify_one();
        updates.wake.notify_one();
    }

    fn resume_all(&self) {
        for updates in self.workers.lock().values() {
            *updates.suspend_grace_seconds.lock() = None;
            updates.wake.notify_one();
        }
    }

    fn has_stopped(&self, uid: &str) -> bool {
        let Some(updates) = self.get(uid) else { return true };
        updates.is_suspended.load(Ordering::SeqCst)
            || updates.desired_pod().is_none_or(|pod| has_terminal_phase(&pod))
    }
}

fn container_ids(pod: &RuntimePod) -> impl Iterator<Item = &String> {
    let containers = pod.containers.iter().map(|container| &container.id);
    containers.chain(pod.sandboxes.iter().map(|sandbox| &sandbox.id))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(phase: &str, deleted_at: Option<&str>) -> Arc<Pod> {
        let metadata = json!({"resourceVersion": "7", "deletionTimestamp": deleted_at});
        client::json::from_value(json!({"metadata": metadata, "status": {"phase": phase}})).unwrap()
    }

    #[test]
    fn restored_pod_with_the_same_resource_version_is_delivered_and_its_status_resent() {
        let updates = PodUpdates::default();
        updates.update_pod(pod("Running", None));
        assert!(!updates.take_status_in_doubt());

        updates.record_watch_restart();
        updates.update_pod(pod("Pending", None));

        assert_eq!(updates.desired_pod(), Some(pod("Pending", None)));
        assert!(updates.take_status_in_doubt());
    }

    #[test]
    fn worker_finishes_a_deletion_that_a_restore_has_undone() {
        let updates = PodUpdates::default();
        updates.update_pod(pod("Running", Some("2026-01-01T00:00:00Z")));

        updates.update_pod(pod("Running", None));

        assert_eq!(updates.desired_pod(), None);
    }
}
