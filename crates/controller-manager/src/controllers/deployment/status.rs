//! What a Deployment says of itself: counts, and the conditions Available, Progressing and ReplicaFailure.

use std::sync::Arc;

use client::plan::Op;
use client::{Action, Error, Plan};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, ReplicaSet};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::{Seen, available, look_again, margins, newest};
use crate::controllers::replicaset::FAILURE;

/// Why there is no new ReplicaSet.
const NOT_CREATED: &str = "ReplicaSetCreateError";
const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";

/// Adds the status to the plan.
pub(super) fn plan(plan: Plan, seen: &Seen, now: Timestamp) -> Plan {
    let mut conditions = Conditions::of(&seen.deployment, now);
    let counts = Counts::of(seen);
    available_condition(&mut conditions, seen, counts.available);
    let creates = plan.actions.iter().any(|action| matches!(action.op, Op::Create { .. }));
    let look_at = progressing(&mut conditions, seen, &counts, creates);
    failure(&mut conditions, seen);
    let plan = counts.write(plan, seen, conditions);
    match look_at {
        Some(seconds) => look_again(plan, seconds),
        None => plan,
    }
}

/// Says why the new ReplicaSet could not be made.
pub(super) fn not_created(seen: &Seen, why: &Error, now: Timestamp) -> Plan {
    let deployment = &*seen.deployment;
    let message =
        format!("Failed to create new replica set {:?}: {why}", super::set_name(deployment));
    let mut conditions = Conditions::of(deployment, now);
    conditions.set(PROGRESSING, "False", NOT_CREATED, message.clone());
    let plan = Plan::new().push(Action::event(deployment, "Warning", NOT_CREATED, message));
    Counts::of(seen).write(plan, seen, conditions)
}

/// The pods of all versions together.
struct Counts {
    total: i32,
    updated: i32,
    ready: i32,
    available: i32,
}

impl Counts {
    fn of(seen: &Seen) -> Self {
        let sum = |count: fn(&ReplicaSet) -> i32| seen.sets.iter().map(|set| count(set)).sum();
        let new = newest(&seen.deployment, &seen.sets);
        Self {
            total: sum(counted),
            updated: new.map_or(0, |set| counted(set)),
            ready: sum(ready),
            available: sum(available),
        }
    }

    fn write(&self, plan: Plan, seen: &Seen, conditions: Conditions) -> Plan {
        let some = |n: i32| if n == 0 { Value::Null } else { json!(n) };
        let wanted = super::total_replicas(&seen.sets);
        plan.status(
            &*seen.deployment,
            json!({
                "observedGeneration": seen.deployment.metadata.generation,
                "replicas": some(self.total),
                "updatedReplicas": some(self.updated),
                "readyReplicas": some(self.ready),
                "availableReplicas": some(self.available),
                "unavailableReplicas": some((wanted - self.available).max(0)),
                "terminatingReplicas": seen.sets.iter().map(|set| terminating(set)).sum::<i32>(),
                "conditions": conditions.all,
            }),
        )
    }
}

fn counted(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |s| s.replicas)
}

fn terminating(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.terminating_replicas).unwrap_or(0)
}

fn ready(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.ready_replicas).unwrap_or(0)
}

/// Whether only the present version runs, and all of it is available.
pub(super) fn is_complete(
    deployment: &Deployment,
    new: &ReplicaSet,
    sets: &[Arc<ReplicaSet>],
) -> bool {
    let wanted = deployment.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1);
    let total: i32 = sets.iter().map(|set| counted(set)).sum();
    let observed = |set: &ReplicaSet| {
        set.status.as_ref().and_then(|s| s.observed_generation) >= set.metadata.generation
    };
    counted(new) == wanted && total == wanted && available(new) == wanted && observed(new)
}

/// The conditions as they will be; those of others stay.
struct Conditions {
    all: Vec<DeploymentCondition>,
    now: Timestamp,
}

impl Conditions {
    fn of(deployment: &Deployment, now: Timestamp) -> Self {
        let all = deployment.status.as_ref().and_then(|s| s.conditions.clone());
        // The API keeps whole seconds.
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        Self { all: all.unwrap_or_default(), now }
    }

    fn get(&self, kind: &str) -> Option<&DeploymentCondition> {
        self.all.iter().find(|c| c.type_ == kind)
    }

    fn reason(&self, kind: &str) -> &str {
        self.get(kind).and_then(|c| c.reason.as_deref()).unwrap_or_default()
    }

    /// Sets one, unless status and reason are as before.
    fn set(&mut self, kind: &str, status: &str, reason: &str, message: String) {
        if self.get(kind).is_none_or(|c| c.status != status || self.reason(kind) != reason) {
            self.renew(kind, status, reason, message);
        }
    }

    /// Sets one anew: something has happened, even if it is called as before.
    fn renew(&mut self, kind: &str, status: &str, reason: &str, message: String) {
        let same = self.get(kind).filter(|c| c.status == status);
        let since = same.and_then(|c| c.last_transition_time.clone()).unwrap_or(Time(self.now));
        self.remove(kind);
        self.all.push(DeploymentCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(since),
            last_update_time: Some(Time(self.now)),
        });
    }

    fn remove(&mut self, kind: &str) {
        self.all.retain(|c| c.type_ != kind);
    }
}

fn available_condition(conditions: &mut Conditions, seen: &Seen, up: i32) {
    let spec = seen.deployment.spec.clone().unwrap_or_default();
    let (status, reason, has) = if up >= spec.replicas.unwrap_or(1) - margins(&spec).1 {
        ("True", "MinimumReplicasAvailable", "has")
    } else {
        ("False", "MinimumReplicasUnavailable", "does not have")
    };
    conditions.set(AVAILABLE, status, reason, format!("Deployment {has} minimum availability."));
}

/// A ReplicaSet's failure to make pods is the Deployment's too, the newest version's first.
fn failure(conditions: &mut Conditions, seen: &Seen) {
    let new = newest(&seen.deployment, &seen.sets);
    let mut all = new
        .into_iter()
        .chain(&seen.sets)
        .flat_map(|set| set.status.iter().flat_map(|s| s.conditions.iter().flatten()));
    match all.find(|c| c.type_ == FAILURE) {
        Some(c) => {
            let (reason, message) = (c.reason.as_deref(), c.message.clone());
            let reason = reason.unwrap_or_default();
            conditions.set(FAILURE, &c.status, reason, message.unwrap_or_default());
        }
        None => conditions.remove(FAILURE),
    }
}

/// Sets the Progressing condition; in how many seconds its deadline is to be looked at.
fn progressing(
    conditions: &mut Conditions,
    seen: &Seen,
    counts: &Counts,
    creates: bool,
) -> Option<i64> {
    let deployment = &*seen.deployment;
    let spec = deployment.spec.as_ref()?;
    let Some(deadline_s) = spec.progress_deadline_seconds.filter(|s| *s != i32::MAX) else {
        conditions.remove(PROGRESSING);
        return None;
    };
    let exceeded = "ProgressDeadlineExceeded";
    if spec.paused == Some(true) {
        if conditions.reason(PROGRESSING) != exceeded {
            let message = "Deployment is paused".to_owned();
            conditions.set(PROGRESSING, "Unknown", "DeploymentPaused", message);
        }
        return None;
    }
    if conditions.reason(PROGRESSING) == "DeploymentPaused" {
        let message = "Deployment is resumed".to_owned();
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", message);
    }
    let new = newest(deployment, &seen.sets);
    if new.is_none() && creates {
        let message = format!("Created new replica set {:?}", super::set_name(deployment));
        conditions.set(PROGRESSING, "True", "NewReplicaSetCreated", message);
        return None;
    }
    // Recreate has no new set while it waits for old pods, and that may take too long as well.
    let (kind, meta) =
        new.map_or(("Deployment", &deployment.metadata), |set| ("ReplicaSet", &set.metadata));
    let name = meta.name.as_deref().unwrap_or_default();
    if new.is_some() && conditions.get(PROGRESSING).is_none() {
        let message = format!("Found new replica set {name:?}");
        conditions.set(PROGRESSING, "True", "FoundNewReplicaSet", message);
    }
    let there = "NewReplicaSetAvailable";
    if counts.total == counts.updated && conditions.reason(PROGRESSING) == there {
        // Nothing is rolled: that pods are added or lost is no progress.
        return None;
    }
    if new.is_some_and(|set| is_complete(deployment, set, &seen.sets)) {
        let message = format!("ReplicaSet {name:?} has successfully progressed.");
        conditions.set(PROGRESSING, "True", there, message);
        return None;
    }
    // A rollout may begin with no progress at all, such as when its first pod is refused.
    if progressed(seen, counts) || conditions.reason(PROGRESSING) == there {
        let message = format!("{kind} {name:?} is progressing.");
        conditions.renew(PROGRESSING, "True", "ReplicaSetUpdated", message);
        return Some(i64::from(deadline_s) + 1);
    }
    let last = conditions.get(PROGRESSING)?;
    if last.reason.as_deref() == Some(exceeded) {
        return None;
    }
    let since = last.last_update_time.as_ref().map_or(conditions.now, |t| t.0);
    let left = i64::from(deadline_s) - (conditions.now.as_second() - since.as_second());
    if left >= 0 {
        return Some(left + 1);
    }
    let message = format!("{kind} {name:?} has timed out progressing.");
    conditions.set(PROGRESSING, "False", exceeded, message);
    None
}

/// Whether the counts have come nearer to the goal since the status was written.
fn progressed(seen: &Seen, counts: &Counts) -> bool {
    let status = seen.deployment.status.clone().unwrap_or_default();
    let before = status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0);
    counts.updated > status.updated_replicas.unwrap_or(0)
        || counts.total - counts.updated < before
        || counts.ready > status.ready_replicas.unwrap_or(0)
        || counts.available > status.available_replicas.unwrap_or(0)
}
