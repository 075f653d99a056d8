//! Decides whether the rollout of a workload is complete.
//!
//! Upstream: `StatusViewer` in `k8s.io/kubectl/pkg/polymorphichelpers`.

use apimachinery::meta;
use apimachinery::value::Value;

/// Why a rollout will not complete by itself.
#[derive(Debug, thiserror::Error)]
pub enum RolloutStatusError {
    /// The workload replaces its pods only when they are deleted.
    #[error("rollout status is only available for RollingUpdate strategy type")]
    NotRollingUpdate,
    /// The Deployment with this name has made no progress for `progressDeadlineSeconds`.
    #[error("deployment {0:?} exceeded its progress deadline")]
    ProgressDeadlineExceeded(String),
}

/// The progress of a rollout.
#[derive(Debug)]
pub struct RolloutStatus {
    /// The line to print.
    pub line: String,
    /// The rollout is complete.
    pub done: bool,
}

impl RolloutStatus {
    fn waiting(line: String) -> Self {
        Self { line, done: false }
    }

    fn complete(line: String) -> Self {
        Self { line, done: true }
    }
}

/// Returns the status of a Deployment, DaemonSet or StatefulSet, in kubectl's words.
///
/// # Errors
///
/// Fails if waiting would not complete the rollout.
pub fn rollout_status(object: &Value) -> Result<RolloutStatus, RolloutStatusError> {
    if object.str_at(&["spec", "updateStrategy", "type"]) == Some("OnDelete") {
        return Err(RolloutStatusError::NotRollingUpdate);
    }

    let observed = status_count(object, "observedGeneration") >= meta::generation(object);
    let waiting = |detail: &str| Ok(RolloutStatus::waiting(format!("Waiting for {detail}")));

    match (meta::type_meta(object).1, observed) {
        ("DaemonSet", false) => waiting("daemon set spec update to be observed..."),
        ("DaemonSet", true) => Ok(daemon_set_status(object)),
        ("StatefulSet", false) => waiting("statefulset spec update to be observed..."),
        ("StatefulSet", true) => Ok(stateful_set_status(object)),
        (_, false) => waiting("deployment spec update to be observed..."),
        (_, true) => deployment_status(object),
    }
}

fn status_count(object: &Value, field: &str) -> i64 {
    object.int_at(&["status", field]).unwrap_or(0)
}

fn daemon_set_status(object: &Value) -> RolloutStatus {
    let name = meta::name(object);
    let count = |field| status_count(object, field);
    let desired = count("desiredNumberScheduled");
    let updated = count("updatedNumberScheduled");
    let available = count("numberAvailable");

    let detail = if updated < desired {
        format!("{updated} out of {desired} new pods have been updated...")
    } else if available < desired {
        format!("{available} of {desired} updated pods are available...")
    } else {
        return RolloutStatus::complete(format!("daemon set {name:?} successfully rolled out"));
    };
    RolloutStatus::waiting(format!("Waiting for daemon set {name:?} rollout to finish: {detail}"))
}

fn stateful_set_status(object: &Value) -> RolloutStatus {
    let desired = object.int_at(&["spec", "replicas"]).unwrap_or(1);
    let partition =
        object.int_at(&["spec", "updateStrategy", "rollingUpdate", "partition"]).unwrap_or(0);
    let ready = status_count(object, "readyReplicas");
    let updated = status_count(object, "updatedReplicas");
    let revision = object.str_at(&["status", "updateRevision"]).unwrap_or_default();
    let detail = format!("{updated} pods at revision {revision}...");

    if ready < desired {
        RolloutStatus::waiting(format!("Waiting for {} pods to be ready...", desired - ready))
    } else if updated < desired - partition {
        RolloutStatus::waiting(format!(
            "waiting for statefulset rolling update to complete {detail}"
        ))
    } else if partition > 0 {
        let line = "new pods have been updated...";
        RolloutStatus::complete(format!("partitioned roll out complete: {updated} {line}"))
    } else {
        RolloutStatus::complete(format!("statefulset rolling update complete {detail}"))
    }
}

fn deployment_status(object: &Value) -> Result<RolloutStatus, RolloutStatusError> {
    let name = meta::name(object);
    let count = |field| status_count(object, field);
    let desired = object.int_at(&["spec", "replicas"]).unwrap_or(1);
    let updated = count("updatedReplicas");
    let total = count("replicas");
    let available = count("availableReplicas");
    let failed = meta::condition(object, "Progressing")
        .is_some_and(|c| c.str_at(&["reason"]) == Some("ProgressDeadlineExceeded"));

    let detail = if failed {
        return Err(RolloutStatusError::ProgressDeadlineExceeded(name.to_owned()));
    } else if updated < desired {
        format!("{updated} out of {desired} new replicas have been updated...")
    } else if total > updated {
        format!("{} old replicas are pending termination...", total - updated)
    } else if available < updated {
        format!("{available} of {updated} updated replicas are available...")
    } else {
        return Ok(RolloutStatus::complete(format!("deployment {name:?} successfully rolled out")));
    };
    Ok(RolloutStatus::waiting(format!(
        "Waiting for deployment {name:?} rollout to finish: {detail}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> String {
        let object = apimachinery::codec::json::parse(text.as_bytes()).unwrap();
        match rollout_status(&object) {
            Ok(RolloutStatus { line, done }) => format!("{line} {done}"),
            Err(error) => format!("error: {error}"),
        }
    }

    #[test]
    fn deployment_rollout_status_matches_kubectl() {
        let with = |status: &str| {
            format!(
                r#"{{"kind":"Deployment","metadata":{{"name":"w","generation":2}},
                "spec":{{"replicas":3}},"status":{status}}}"#
            )
        };

        for (status, want) in [
            (
                r#"{"observedGeneration":1}"#,
                "Waiting for deployment spec update to be observed... false",
            ),
            (
                r#"{"observedGeneration":2,"updatedReplicas":1,"replicas":3}"#,
                "Waiting for deployment \"w\" rollout to finish: 1 out of 3 new replicas have been updated... false",
            ),
            (
                r#"{"observedGeneration":2,"updatedReplicas":3,"replicas":4}"#,
                "Waiting for deployment \"w\" rollout to finish: 1 old replicas are pending termination... false",
            ),
            (
                r#"{"observedGeneration":2,"updatedReplicas":3,"replicas":3,"availableReplicas":3}"#,
                "deployment \"w\" successfully rolled out true",
            ),
            (
                r#"{"observedGeneration":2,"conditions":[{"type":"Progressing","reason":"ProgressDeadlineExceeded"}]}"#,
                "error: deployment \"w\" exceeded its progress deadline",
            ),
        ] {
            assert_eq!(line(&with(status)), want);
        }
    }
}
