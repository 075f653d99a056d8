//! The status manager: writes pod statuses to the API server in batches, coalescing the updates of
//! each pod.
//!
//! Upstream: `pkg/kubelet/status`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::client::{Client, Key, Kind, status_patch};
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::{Notify, watch};

use crate::pod::{name, namespace, uid};

const MAX_BATCH_SIZE: usize = 100;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Tells the sender of a status patch that the API server rejected it. Clones share the flag.
#[derive(Clone, Default)]
pub(crate) struct RejectionFlag(Arc<AtomicBool>);

impl RejectionFlag {
    /// Returns whether a patch was rejected since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Ordering::SeqCst)
    }
}

struct PendingStatus {
    key: Key,
    patch: Value,
    rejected: RejectionFlag,
}

struct StatusQueue {
    /// The unsent patches, by pod UID.
    pending: Mutex<BTreeMap<String, PendingStatus>>,
    /// The UIDs of the pods in the batch being written.
    writing: watch::Sender<Vec<String>>,
    wake: Notify,
}

/// Queues pod status updates. Clones share the queue.
#[derive(Clone)]
pub(crate) struct StatusManager(Arc<StatusQueue>);

impl StatusManager {
    /// Starts the writer task.
    pub(crate) fn start(client: Client, ctx: &Context) -> Self {
        let pending = Mutex::default();
        let writing = watch::Sender::default();
        let wake = Notify::new();
        let manager = Self(Arc::new(StatusQueue { pending, writing, wake }));
        let queue = manager.0.clone();

        ctx.tasks.spawn_loop("status", async move { queue.run_writer(&client).await });
        manager
    }

    /// Queues a status patch, merging it with any unsent patch for the pod. `rejected` is set if
    /// the API server rejects the patch.
    pub(crate) fn enqueue(&self, pod: &Pod, patch: Value, rejected: RejectionFlag) {
        let mut pending = self.0.pending.lock();
        let key = Key::new(namespace(pod), name(pod));
        let combined = match pending.remove(uid(pod)) {
            Some(old) => PendingStatus { patch: merge_patches(old.patch, patch), ..old },
            None => PendingStatus { key, patch, rejected },
        };
        pending.insert(uid(pod).to_owned(), combined);
        drop(pending);
        self.0.wake.notify_one();
    }

    /// Waits until the queued status of pod `uid` has been sent, or a timeout expires.
    pub(crate) async fn flush(&self, uid: &str) {
        let mut writing = self.0.writing.subscribe();
        let done = async {
            loop {
                let is_queued = self.0.pending.lock().contains_key(uid);
                if !is_queued && !writing.borrow_and_update().iter().any(|u| u == uid) {
                    return;
                }
                if writing.changed().await.is_err() {
                    return;
                }
            }
        };

        if tokio::time::timeout(FLUSH_TIMEOUT, done).await.is_err() {
            tracing::warn!(pod = uid, "timed out flushing final pod status");
        }
    }
}

/// Merges two status patches. Top-level status fields of `later` replace those of `earlier`.
fn merge_patches(mut earlier: Value, later: Value) -> Value {
    let empty = Map::new();
    if let Some(status) = earlier["status"].as_object_mut() {
        let fields = later["status"].as_object().unwrap_or(&empty);
        status.extend(fields.iter().map(|(field, value)| (field.clone(), value.clone())));
    } else {
        earlier = json!({"status": later["status"]});
    }

    earlier
}

impl StatusQueue {
    async fn run_writer(&self, client: &Client) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        loop {
            let batch = self.take_batch();
            if batch.is_empty() {
                self.wake.notified().await;
                continue;
            }

            self.writing.send_replace(batch.iter().map(|(uid, _)| uid.clone()).collect());
            let kind = Kind::of::<Pod>();
            let items = batch.iter().map(|(uid, p)| {
                let patch = crate::pod::status::to_strategic_patch(p.patch.clone());
                wire::apiserver::StatusPatch {
                    strategic: true,
                    ..status_patch(&kind, &p.key, uid, "", &patch)
                }
            });

            match client.update_status(items.collect()).await {
                Ok(results) => {
                    backoff.reset();
                    for ((_, pending), result) in batch.iter().zip(results) {
                        if let Err(error) = result {
                            handle_rejection(pending, &error);
                        }
                    }

                    self.writing.send_replace(Vec::new());
                }
                Err(error) => {
                    tracing::warn!(%error, pods = batch.len(), "failed to update pod statuses, retrying");
                    self.requeue(batch);
                    self.writing.send_replace(Vec::new());
                    tokio::time::sleep(backoff.delay()).await;
                }
            }
        }
    }

    fn take_batch(&self) -> Vec<(String, PendingStatus)> {
        let mut pending = self.pending.lock();
        std::iter::from_fn(|| pending.pop_first()).take(MAX_BATCH_SIZE).collect()
    }

    /// Puts a failed batch back into the queue, underneath any newer patches.
    fn requeue(&self, batch: Vec<(String, PendingStatus)>) {
        let mut pending = self.pending.lock();
        for (uid, old) in batch {
            let combined = match pending.remove(&uid) {
                Some(newer) => {
                    PendingStatus { patch: merge_patches(old.patch, newer.patch), ..newer }
                }
                None => old,
            };
            pending.insert(uid, combined);
        }
    }
}

fn handle_rejection(pending: &PendingStatus, error: &client::Error) {
    if error.is_not_found() || error.is_conflict() {
        tracing::debug!(pod = %pending.key, %error, "skipping status update for deleted pod");
        return;
    }

    tracing::warn!(pod = %pending.key, %error, "pod status update was rejected");

    // The worker sends the full status again on its next sync.
    pending.rejected.0.store(true, Ordering::SeqCst);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_patch_prefers_later_fields() {
        let merged = merge_patches(
            json!({"status": {"phase": "Pending", "podIP": "10.0.0.1"}}),
            json!({"status": {"phase": "Running"}}),
        );
        assert_eq!(merged, json!({"status": {"phase": "Running", "podIP": "10.0.0.1"}}));
    }
}
