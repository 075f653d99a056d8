//! Rolls a Deployment back when its rollout misses the progress deadline, if an annotation asks for it.
//!
//! Kubernetes only reports the failure. This is Swarm's `failure_action: rollback` and Nomad's
//! `auto_revert`.

use std::sync::Arc;

use client::client::Object;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use serde_json::json;
use well_known::annotations::{AUTO_ROLLBACK, ROLLED_BACK, ROLLED_OUT};

use super::{available, find_new_replica_set, revision, without_hash_label};
use crate::slim_pod::Pod;

/// A Deployment that has opted in, and whose status describes its current template.
#[derive(Debug)]
pub struct RolloutState {
    deployment: Arc<Deployment>,
    sets: Vec<Arc<ReplicaSet>>,
    current: Arc<ReplicaSet>,
    /// What is wrong with a pod of `current`.
    pod_failure: Option<String>,
}

/// Rolls back failed rollouts.
#[derive(Debug)]
pub struct AutoRollbackController;

fn annotation<'a>(object: &'a impl Object, key: &str) -> Option<&'a str> {
    object.metadata().annotations.as_ref()?.get(key).map(String::as_str)
}

fn has_opted_in(deployment: &Deployment) -> bool {
    AUTO_ROLLBACK.is_enabled(&deployment.metadata)
}

/// Returns the name of a ReplicaSet as messages quote it.
fn quoted_name(set: &ReplicaSet) -> String {
    format!("{:?}", set.metadata.name.as_deref().unwrap_or_default())
}

/// Says why a pod is not ready. The pods are deleted by the rollback, so `why` cannot do that later.
fn describe_failure(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let mut containers =
        status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let from_container = containers.find_map(|container| {
        let state = container.state.as_ref()?;
        let exit_code = state
            .terminated
            .as_ref()
            .map(|terminated| terminated.exit_code)
            .filter(|code| *code != 0);
        let waiting = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_ref());

        let problem = waiting.map(|reason| format!("is in {reason}"));
        let problem = problem.or(exit_code.map(|code| format!("exited with code {code}")))?;
        Some(format!("container {} {problem}", container.name))
    });

    let mut failed =
        status.conditions.iter().flatten().filter(|condition| condition.status == "False");
    from_container.or_else(|| {
        Some(format!("a pod reports {}", failed.find_map(|condition| condition.reason.as_ref())?))
    })
}

impl Controller for AutoRollbackController {
    const NAME: &'static str = "deployment-auto-rollback";
    type State = RolloutState;
    const TRIGGERS: &'static [Trigger] =
        &[Trigger::own_if("Deployment", |changed| changed.new_as().is_some_and(has_opted_in))];

    fn observe(cache: &Cache, key: &Key) -> Option<RolloutState> {
        let deployment =
            cache.get_by_key::<Deployment>(key).filter(|deployment| has_opted_in(deployment))?;
        let is_observed =
            deployment.status.as_ref()?.observed_generation == deployment.metadata.generation;
        if !is_observed || deployment.spec.paused == Some(true) {
            return None;
        }

        let sets = cache.by_index::<ReplicaSet>("owner", deployment.metadata.uid.as_deref()?);
        let current = find_new_replica_set(&deployment, &sets)?.clone();
        let pods = cache.by_index::<Pod>("owner", current.metadata.uid.as_deref()?);
        let pod_failure = pods.iter().find_map(|pod| describe_failure(pod));

        Some(RolloutState { deployment, sets, current, pod_failure })
    }

    fn reconcile(state: &RolloutState, _: Timestamp) -> Plan {
        let RolloutState { deployment, current, .. } = state;
        let name = quoted_name(current);
        let names_current = |text: Option<&str>| text.is_some_and(|text| text.contains(&name));

        let mut conditions =
            deployment.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let progressing = conditions.find(|condition| {
            condition.type_.as_deref() == Some("Progressing")
                && names_current(condition.message.as_deref())
        });
        let last_rollback = annotation(&**deployment, ROLLED_BACK);

        match progressing.and_then(|condition| condition.reason.as_deref()) {
            Some("NewReplicaSetAvailable") => {
                let mark = json!({"metadata": {"annotations": {ROLLED_OUT: "true"}}});
                let forget = json!({"metadata": {"annotations": {ROLLED_BACK: null}}});
                let is_unmarked =
                    annotation(&**current, ROLLED_OUT).is_none() && available(current) > 0;
                let is_outdated = last_rollback.is_some() && !names_current(last_rollback);

                Plan::new()
                    .push_optional(is_unmarked.then(|| Action::merge(&**current, mark)))
                    .push_optional(is_outdated.then(|| Action::merge(&**deployment, forget)))
            }
            // If the target of a rollback fails too, the template is not the cause.
            Some("ProgressDeadlineExceeded") if !names_current(last_rollback) => roll_back(state),
            _ => Plan::new(),
        }
    }
}

/// Restores the last template whose rollout completed.
fn roll_back(state: &RolloutState) -> Plan {
    let RolloutState { deployment, sets, current, pod_failure } = state;

    // The annotation may have come with the failed template, so that no ReplicaSet is marked yet.
    let is_marked = |set: &ReplicaSet| annotation(set, ROLLED_OUT).is_some();
    let candidates = sets
        .iter()
        .filter(|set| !Arc::ptr_eq(set, current) && (is_marked(set) || available(set) > 0));
    let Some(target) = candidates.max_by_key(|set| (is_marked(set), revision(set))) else {
        return Plan::new();
    };

    let cause = pod_failure.as_ref().map(|failure| format!(": {failure}")).unwrap_or_default();
    let message = format!(
        "Revision {} missed its progress deadline{cause}. Rolled back to revision {} \
         (ReplicaSet {}).",
        revision(current),
        revision(target),
        quoted_name(target)
    );

    let mut template = json!(without_hash_label(target.spec.template.as_ref()));
    template["$patch"] = "replace".into();
    let patch = json!({
        "metadata": {"resourceVersion": deployment.metadata.resource_version, "annotations": {ROLLED_BACK: message}},
        "spec": {"template": template},
    });

    Plan::new().push(Action::strategic(&**deployment, patch)).push(Action::event(
        &**deployment,
        EventType::Warning,
        "RolledBack",
        message,
    ))
}
