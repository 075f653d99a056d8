//! Updates the conditions of a Job's status.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobStatus;
use serde_json::{Value, json};

/// A mutable copy of a Job's conditions.
pub(super) struct JobConditions {
    pub(super) all: Vec<Value>,
    timestamp: String,
}

impl JobConditions {
    pub(super) fn new(status: &JobStatus, now: Timestamp) -> Self {
        let all = status.conditions.iter().flatten().map(|c| json!(c)).collect();
        Self { all, timestamp: now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string() }
    }

    /// Sets a condition. Returns `false` and keeps the old one if its status is unchanged.
    pub(super) fn set(&mut self, kind: &str, status: &str, reason: &str, message: &str) -> bool {
        let same = |c: &Value| c["type"] == kind && c["status"] == status;
        if self.all.iter().any(same) {
            return false;
        }

        self.all.retain(|c| c["type"] != kind);
        self.all.push(json!({
            "type": kind, "status": status, "reason": reason, "message": message,
            "lastProbeTime": self.timestamp, "lastTransitionTime": self.timestamp,
        }));

        true
    }
}
