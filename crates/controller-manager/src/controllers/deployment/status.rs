//! Computes Deployment status: replica counts and the Available, Progressing and ReplicaFailure
//! conditions.

use std::sync::Arc;

use client::plan::Op;
use client::{Action, Error, EventType, Plan};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::{
    DeploymentState, available, find_new_replica_set, requeue_after_seconds, resolve_fenceposts,
};
use crate::controllers::replicaset::REPLICA_FAILURE;

/// Condition reason for a failure to create the new ReplicaSet.
const REPLICA_SET_CREATE_ERROR: &str = "ReplicaSetCreateError";
const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";

/// Adds the status to the plan.
pub(super) fn plan(plan: Plan, state: &DeploymentState, now: Timestamp) -> Plan {
    let mut conditions = Conditions::new(&state.deployment, now);
    let counts = ReplicaCounts::new(state);
    set_available_condition(&mut conditions, state, counts.available);

    let creates_replica_set =
        plan.actions.iter().any(|action| matches!(action.op, Op::Create { .. }));
    let requeue_seconds =
        set_progressing_condition(&mut conditions, state, &counts, creates_replica_set);
    set_replica_failure_condition(&mut conditions, state);

    let plan = counts.write(plan, state, conditions);
    match requeue_seconds {
        Some(seconds) => requeue_after_seconds(plan, seconds),
        None => plan,
    }
}

/// Reports that the new ReplicaSet could not be created.
pub(super) fn report_create_failure(
    state: &DeploymentState,
    error: &Error,
    now: Timestamp,
) -> Plan {
    let deployment = &*state.deployment;
    let message = format!(
        "Failed to create new replica set {:?}: {error}",
        super::new_replica_set_name(deployment)
    );

    let mut conditions = Conditions::new(deployment, now);
    conditions.set(PROGRESSING, "False", REPLICA_SET_CREATE_ERROR, message.clone());

    let plan = Plan::new().push(Action::event(
        deployment,
        EventType::Warning,
        REPLICA_SET_CREATE_ERROR,
        message,
    ));
    ReplicaCounts::new(state).write(plan, state, conditions)
}

/// Replica counts summed over all ReplicaSets.
struct ReplicaCounts {
    total: i32,
    updated: i32,
    ready: i32,
    available: i32,
}

impl ReplicaCounts {
    fn new(state: &DeploymentState) -> Self {
        let sum = |count: fn(&ReplicaSet) -> i32| state.sets.iter().map(|set| count(set)).sum();
        let new = find_new_replica_set(&state.deployment, &state.sets);
        Self {
            total: sum(status_replicas),
            updated: new.map_or(0, |set| status_replicas(set)),
            ready: sum(ready),
            available: sum(available),
        }
    }

    fn write(&self, plan: Plan, state: &DeploymentState, conditions: Conditions) -> Plan {
        let null_if_zero = |n: i32| if n == 0 { Value::Null } else { json!(n) };
        let desired = super::total_replicas(&state.sets);
        plan.status(
            &*state.deployment,
            json!({
                "observedGeneration": state.deployment.metadata.generation,
                "replicas": null_if_zero(self.total),
                "updatedReplicas": null_if_zero(self.updated),
                "readyReplicas": null_if_zero(self.ready),
                "availableReplicas": null_if_zero(self.available),
                "unavailableReplicas": null_if_zero((desired - self.available).max(0)),
                "terminatingReplicas": state.sets.iter().map(|set| terminating(set)).sum::<i32>(),
                "conditions": conditions.items,
            }),
        )
    }
}

fn status_replicas(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |s| s.replicas)
}

fn terminating(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.terminating_replicas).unwrap_or(0)
}

fn ready(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.ready_replicas).unwrap_or(0)
}

/// Returns whether the rollout is complete: all replicas are updated and available.
pub(super) fn is_complete(
    deployment: &Deployment,
    new: &ReplicaSet,
    sets: &[Arc<ReplicaSet>],
) -> bool {
    let desired = deployment.spec.replicas.unwrap_or(1);
    let total: i32 = sets.iter().map(|set| status_replicas(set)).sum();
    let observed = |set: &ReplicaSet| {
        set.status.as_ref().and_then(|s| s.observed_generation) >= set.metadata.generation
    };

    status_replicas(new) == desired
        && total == desired
        && available(new) == desired
        && observed(new)
}

/// The Deployment's conditions under construction. Unknown condition types are preserved.
struct Conditions {
    items: Vec<DeploymentCondition>,
    now: Timestamp,
}

impl Conditions {
    fn new(deployment: &Deployment, now: Timestamp) -> Self {
        let existing = deployment.status.as_ref().and_then(|s| s.conditions.clone());
        // API timestamps have second precision.
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        Self { items: existing.unwrap_or_default(), now }
    }

    fn get(&self, kind: &str) -> Option<&DeploymentCondition> {
        self.items.iter().find(|c| c.type_.as_deref() == Some(kind))
    }

    fn reason(&self, kind: &str) -> &str {
        self.get(kind).and_then(|c| c.reason.as_deref()).unwrap_or_default()
    }

    /// Sets a condition, unless its status and reason are unchanged.
    fn set(&mut self, kind: &str, status: &str, reason: &str, message: String) {
        if self
            .get(kind)
            .is_none_or(|c| c.status.as_deref() != Some(status) || self.reason(kind) != reason)
        {
            self.refresh(kind, status, reason, message);
        }
    }

    /// Sets a condition and always refreshes `lastUpdateTime`.
    fn refresh(&mut self, kind: &str, status: &str, reason: &str, message: String) {
        let unchanged = self.get(kind).filter(|c| c.status.as_deref() == Some(status));
        let since =
            unchanged.and_then(|c| c.last_transition_time.clone()).unwrap_or(Time(self.now));
        self.remove(kind);

        self.items.push(DeploymentCondition {
            type_: Some(kind.to_owned()),
            status: Some(status.to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(since),
            last_update_time: Some(Time(self.now)),
        });
    }

    fn remove(&mut self, kind: &str) {
        self.items.retain(|c| c.type_.as_deref() != Some(kind));
    }
}

fn set_available_condition(
    conditions: &mut Conditions,
    state: &DeploymentState,
    available_replicas: i32,
) {
    let spec = &state.deployment.spec;
    let (status, reason, verb) = if available_replicas
        >= spec.replicas.unwrap_or(1) - resolve_fenceposts(spec).max_unavailable
    {
        ("True", "MinimumReplicasAvailable", "has")
    } else {
        ("False", "MinimumReplicasUnavailable", "does not have")
    };
    conditions.set(AVAILABLE, status, reason, format!("Deployment {verb} minimum availability."));
}

/// Copies the ReplicaFailure condition from a ReplicaSet, preferring the new one.
fn set_replica_failure_condition(conditions: &mut Conditions, state: &DeploymentState) {
    let new = find_new_replica_set(&state.deployment, &state.sets);
    let mut set_conditions = new
        .into_iter()
        .chain(&state.sets)
        .flat_map(|set| set.status.iter().flat_map(|s| s.conditions.iter().flatten()));

    match set_conditions.find(|c| c.type_.as_deref() == Some(REPLICA_FAILURE)) {
        Some(c) => {
            let reason = c.reason.as_deref();
            let message = c.message.clone();
            let reason = reason.unwrap_or_default();
            conditions.set(
                REPLICA_FAILURE,
                c.status.as_deref().unwrap_or_default(),
                reason,
                message.unwrap_or_default(),
            );
        }
        None => conditions.remove(REPLICA_FAILURE),
    }
}

/// Sets the Progressing condition. Returns the seconds until the progress deadline should be
/// checked.
fn set_progressing_condition(
    conditions: &mut Conditions,
    state: &DeploymentState,
    counts: &ReplicaCounts,
    creates_replica_set: bool,
) -> Option<i64> {
    let deployment = &*state.deployment;
    let spec = &deployment.spec;
    let Some(deadline_s) = spec.progress_deadline_seconds.filter(|s| *s != i32::MAX) else {
        conditions.remove(PROGRESSING);
        return None;
    };

    let exceeded_reason = "ProgressDeadlineExceeded";
    if spec.paused == Some(true) {
        if conditions.reason(PROGRESSING) != exceeded_reason {
            let message = "Deployment is paused".to_owned();
            conditions.set(PROGRESSING, "Unknown", "DeploymentPaused", message);
        }
        return None;
    }

    if conditions.reason(PROGRESSING) == "DeploymentPaused" {
        let message = "Deployment is resumed".to_owned();
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", message);
    }

    let new = find_new_replica_set(deployment, &state.sets);
    if new.is_none() && creates_replica_set {
        let message =
            format!("Created new replica set {:?}", super::new_replica_set_name(deployment));
        conditions.set(PROGRESSING, "True", "NewReplicaSetCreated", message);
        return None;
    }

    // The deadline also applies while Recreate waits for old pods and has no new ReplicaSet yet.
    let (kind, meta) =
        new.map_or(("Deployment", &deployment.metadata), |set| ("ReplicaSet", &set.metadata));
    let name = meta.name.as_deref().unwrap_or_default();

    if new.is_some() && conditions.get(PROGRESSING).is_none() {
        let message = format!("Found new replica set {name:?}");
        conditions.set(PROGRESSING, "True", "FoundNewReplicaSet", message);
    }

    let complete_reason = "NewReplicaSetAvailable";
    if counts.total == counts.updated && conditions.reason(PROGRESSING) == complete_reason {
        // No rollout is in progress. Scaling and pod failures do not count as progress.
        return None;
    }

    if new.is_some_and(|set| is_complete(deployment, set, &state.sets)) {
        let message = format!("ReplicaSet {name:?} has successfully progressed.");
        conditions.set(PROGRESSING, "True", complete_reason, message);
        return None;
    }

    // A rollout can start without any progress, for example if its first pod is rejected.
    if has_progressed(state, counts) || conditions.reason(PROGRESSING) == complete_reason {
        let message = format!("{kind} {name:?} is progressing.");
        conditions.refresh(PROGRESSING, "True", "ReplicaSetUpdated", message);
        return Some(i64::from(deadline_s) + 1);
    }

    let last = conditions.get(PROGRESSING)?;
    if last.reason.as_deref() == Some(exceeded_reason) {
        return None;
    }

    let since = last.last_update_time.as_ref().map_or(conditions.now, |t| t.0);
    let remaining = i64::from(deadline_s) - (conditions.now.as_second() - since.as_second());
    if remaining >= 0 {
        return Some(remaining + 1);
    }

    let message = format!("{kind} {name:?} has timed out progressing.");
    conditions.set(PROGRESSING, "False", exceeded_reason, message);
    None
}

/// Returns whether the rollout has advanced since the last status update.
fn has_progressed(state: &DeploymentState, counts: &ReplicaCounts) -> bool {
    let status = state.deployment.status.clone().unwrap_or_default();
    let old_replicas = status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0);
    counts.updated > status.updated_replicas.unwrap_or(0)
        || counts.total - counts.updated < old_replicas
        || counts.ready > status.ready_replicas.unwrap_or(0)
        || counts.available > status.available_replicas.unwrap_or(0)
}
