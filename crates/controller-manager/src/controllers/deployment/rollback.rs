//! Legacy Deployment rollback through the `deprecated.deployment.rollback.to` annotation. Revision
//! 0 means the previous revision.

use client::{Action, EventType, Plan};
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::json;

use super::{DeploymentState, revision, without_hash_label};

pub(super) const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";

/// Returns the revision that the annotation requests.
fn requested_revision(deployment: &Deployment) -> Option<i64> {
    deployment.metadata.annotations.as_ref()?.get(ROLLBACK_TO)?.parse().ok()
}

/// Restores the requested revision's template and removes the annotation. Returns `None` if no
/// rollback is requested.
pub(super) fn plan(state: &DeploymentState) -> Option<Plan> {
    let deployment = &*state.deployment;
    let requested = requested_revision(deployment)?;
    let name = deployment.metadata.name.as_deref().unwrap_or_default();

    let mut patch = json!({"metadata": {
        "resourceVersion": deployment.metadata.resource_version,
        "annotations": {ROLLBACK_TO: null},
    }});

    let mut revisions: Vec<i64> = state.sets.iter().map(|set| revision(set)).collect();
    revisions.sort_unstable();

    let target_revision =
        if requested == 0 { revisions.iter().rev().nth(1).copied() } else { Some(requested) };
    let set = state.sets.iter().find(|set| Some(revision(set)) == target_revision);

    let (event_type, reason, message) = match (target_revision, set) {
        (None, _) => {
            let message = "Unable to find last revision.".to_owned();
            (EventType::Warning, "DeploymentRollbackRevisionNotFound", message)
        }
        (_, None) => {
            let message = "Unable to find the revision to rollback to.".to_owned();
            (EventType::Warning, "DeploymentRollbackRevisionNotFound", message)
        }
        (Some(target_revision), Some(set)) => {
            let template = without_hash_label(set.spec.template.as_ref());
            if template == without_hash_label(Some(&deployment.spec.template)) {
                let message = format!(
                    "The rollback revision contains the same template as current deployment {name:?}"
                );
                (EventType::Warning, "DeploymentRollbackTemplateUnchanged", message)
            } else {
                patch["spec"]["template"] = json!(template);
                patch["spec"]["template"]["$patch"] = json!("replace");
                let message =
                    format!("Rolled back deployment {name:?} to revision {target_revision}");
                (EventType::Normal, "DeploymentRollback", message)
            }
        }
    };

    Some(
        Plan::new()
            .push(Action::strategic(deployment, patch))
            .push(Action::event(deployment, event_type, reason, message)),
    )
}
