//! Limits on the objects that a controller builds from a template.
//!
//! `replicas` can be two billion and a template can be a megabyte. [`CreationBatch`] bounds the
//! memory of one reconcile. [`PendingPodLimit`] stops a workload from adding pods without end when
//! the cluster cannot run them.

use std::sync::Arc;

use client::client::Object;
use client::plan::Op;
use client::{Action, EventType};
use serde::Serialize;
use serde_json::Value;

use crate::pod_control::{is_active, phase};
use crate::slim_pod::Pod;

/// Estimated memory for the objects that one reconcile creates.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Memory that `serde_json` takes for a value.
const VALUE_BYTES: usize = 32;
/// Memory that `serde_json` takes for the first B-tree node of an object.
const OBJECT_BYTES: usize = 640;

/// Number of pods in the first slow-start batch.
const SLOW_START_PODS_MIN: usize = 16;
/// Number of pods in the largest slow-start batch.
const SLOW_START_PODS_MAX: usize = 500;

/// Maximum number of pending pods of one workload.
const PENDING_PODS_MAX: usize = 10_000;
/// Maximum total size, as JSON, of the pending pods of one workload.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// Returns how many pods a workload that has `existing` pods may create in one reconcile.
///
/// The batch doubles as long as creations succeed, so a workload whose pods are all rejected costs
/// little. Upstream: `slowStartBatch`.
pub(crate) fn slow_start_pods(existing: usize) -> usize {
    existing.clamp(SLOW_START_PODS_MIN, SLOW_START_PODS_MAX)
}

/// Returns the size of `value` as JSON.
pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Tracks the memory of the creations in one plan.
///
/// A controller stops adding creations when the batch is full. The objects that it did create wake
/// it for the next batch.
#[derive(Debug, Default)]
pub(crate) struct CreationBatch {
    bytes: usize,
}

impl CreationBatch {
    /// Returns whether further creations have to wait. An empty batch takes an object of any size.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX
    }

    /// Counts `action` toward the batch and returns it.
    pub(crate) fn add(&mut self, action: Action) -> Action {
        if let Op::Create { body, .. } = &action.op {
            self.bytes += memory_bytes(body);
        }
        action
    }

    /// Takes from `actions` until the batch is full. The remaining actions are never built.
    pub(crate) fn fill(mut self, mut actions: impl Iterator<Item = Action>) -> Vec<Action> {
        let mut taken = Vec::new();
        while !self.is_full()
            && let Some(action) = actions.next()
        {
            taken.push(self.add(action));
        }

        taken
    }
}

fn memory_bytes(value: &Value) -> usize {
    let content_bytes = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(memory_bytes).sum(),
        Value::Object(fields) => {
            let fields =
                fields.iter().map(|(key, value)| VALUE_BYTES + key.len() + memory_bytes(value));
            OBJECT_BYTES + fields.sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    VALUE_BYTES + content_bytes
}

/// How many more pods a workload may create before some of its pending pods have to start.
#[derive(Debug)]
pub(crate) struct PendingPodLimit {
    limit: usize,
    pending: usize,
}

impl PendingPodLimit {
    /// Returns the limit for a workload that owns `pods` and creates new ones from `template`.
    pub(crate) fn new(pods: &[Arc<Pod>], template: &impl Serialize) -> Self {
        let by_size = PENDING_BYTES_MAX / json_bytes(template).max(1);
        let is_pending = |pod: &&Arc<Pod>| is_active(pod) && phase(pod) == "Pending";

        Self {
            limit: by_size.clamp(SLOW_START_PODS_MIN, PENDING_PODS_MAX),
            pending: pods.iter().filter(is_pending).count(),
        }
    }

    /// Returns how many pods may be created now.
    pub(crate) fn available(&self) -> usize {
        self.limit.saturating_sub(self.pending)
    }

    /// Returns an event for `owner` if it may not create any pod.
    pub(crate) fn warning<T: Object>(&self, owner: &T) -> Option<Action> {
        (self.available() == 0).then(|| {
            let message = format!(
                "The limit of {} pending pods is reached. More pods are created when these start.",
                self.limit
            );
            Action::event(owner, EventType::Warning, "TooManyPendingPods", message)
        })
    }
}
