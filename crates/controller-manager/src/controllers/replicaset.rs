//! The ReplicaSet and ReplicationController controllers: keep the desired number of pods running.
//!
//! Upstream: `pkg/controller/replicaset` and `pkg/controller/replication`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use client::client::Object;
use client::plan::controller_ref;
use client::{Action, Cache, Controller, Error, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition};
use k8s_openapi::api::core::v1::{
    self as core, PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use serde_json::{Value, json};

use crate::creation_limits::PendingPodLimit;
use crate::pod_control::{
    ClaimedObjects, adoptable_pods, claim_objects, is_active, is_ready, is_terminal,
    metadata_from_template, potential_adopters, rank_for_deletion, seconds_until_available,
    selects_object,
};
use crate::replacement_backoff::{self, Backoff};
use crate::slim_pod::Pod;

/// Maximum number of pods created per reconcile, about one second of work. Each reconcile rereads
/// all pods, so small batches are slow.
const CREATIONS_MAX: usize = 2500;

/// Maximum number of pods deleted per reconcile.
const BURST_PODS: usize = 500;

/// The condition that reports failures to create or delete pods.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// A ReplicaSet with its owned and adoptable pods.
#[derive(Debug)]
pub struct ReplicaSetState {
    set: Arc<ReplicaSet>,
    /// Pods controlled by the ReplicaSet, whether or not they match its selector.
    owned: Vec<Arc<Pod>>,
    /// Matching pods without a controller.
    orphans: Vec<Arc<Pod>>,
    /// Set if its pods have failed.
    backoff: Option<Backoff>,
}

/// Reconciles ReplicaSets.
#[derive(Debug)]
pub struct ReplicaSetController;

impl Controller for ReplicaSetController {
    const NAME: &'static str = "replicaset";
    type State = ReplicaSetState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ReplicaSet"),
        Trigger::keys("Pod", replacement_backoff::record_failure::<ReplicaSet>),
        Trigger::owner_of("Pod"),
        Trigger::keys("Pod", |cache, changed| {
            potential_adopters::<ReplicaSet, Pod>(cache, changed, |set, pod| {
                selects_object(selector(set), pod)
            })
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<ReplicaSetState> {
        let backoff = replacement_backoff::observe::<ReplicaSet>(cache, key).overall;
        let set = cache.get_by_key::<ReplicaSet>(key)?;
        let owned = cache.by_index::<Pod>("owner", set.metadata.uid.as_deref().unwrap_or_default());
        let orphans = adoptable_pods(cache, &key.namespace, selector(&set));
        Some(ReplicaSetState { set, owned, orphans, backoff })
    }

    fn reconcile(state: &ReplicaSetState, now: Timestamp) -> Plan {
        let plan = |desired: ReplicaSpec<'_>| {
            desired.manage_replicas(&*state.set, &state.owned, &state.orphans, now)
        };
        state.replica_spec().map(plan).unwrap_or_default()
    }

    fn on_error(state: &ReplicaSetState, error: &Error, now: Timestamp) -> Plan {
        let plan = |desired: ReplicaSpec<'_>| {
            desired.report_failure(&*state.set, &state.owned, error, now)
        };
        state.replica_spec().map(plan).unwrap_or_default()
    }
}

impl ReplicaSetState {
    fn replica_spec(&self) -> Option<ReplicaSpec<'_>> {
        let spec = &self.set.spec;
        let status = self.set.status.as_ref();
        Some(ReplicaSpec {
            replicas: spec.replicas.unwrap_or(1),
            selector: Cow::Borrowed(&spec.selector),
            template: spec.template.as_ref(),
            min_ready_s: spec.min_ready_seconds.unwrap_or(0),
            backoff: self.backoff,
            conditions: status.and_then(|s| s.conditions.clone()).unwrap_or_default(),
        })
    }
}

/// A ReplicationController with its owned and adoptable pods.
#[derive(Debug)]
pub struct ReplicationControllerState {
    controller: Arc<ReplicationController>,
    owned: Vec<Arc<Pod>>,
    orphans: Vec<Arc<Pod>>,
    /// Set if its pods have failed.
    backoff: Option<Backoff>,
}

/// Reconciles ReplicationControllers.
#[derive(Debug)]
pub struct ReplicationManager;

impl Controller for ReplicationManager {
    const NAME: &'static str = "replicationcontroller";
    type State = ReplicationControllerState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("ReplicationController"),
        Trigger::keys("Pod", replacement_backoff::record_failure::<ReplicationController>),
        Trigger::owner_of("Pod"),
        Trigger::keys("Pod", |cache, changed| {
            potential_adopters::<ReplicationController, Pod>(cache, changed, |rc, pod| {
                selects_object(map_selector(rc).as_ref(), pod)
            })
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<ReplicationControllerState> {
        let backoff = replacement_backoff::observe::<ReplicationController>(cache, key).overall;
        let controller = cache.get_by_key::<ReplicationController>(key)?;
        let uid = controller.metadata.uid.as_deref().unwrap_or_default();
        let owned = cache.by_index::<Pod>("owner", uid);
        let orphans = adoptable_pods(cache, &key.namespace, map_selector(&controller).as_ref());
        Some(ReplicationControllerState { controller, owned, orphans, backoff })
    }

    fn reconcile(state: &ReplicationControllerState, now: Timestamp) -> Plan {
        let plan = |desired: ReplicaSpec<'_>| {
            desired.manage_replicas(&*state.controller, &state.owned, &state.orphans, now)
        };
        state.replica_spec().map(plan).unwrap_or_default()
    }

    fn on_error(state: &ReplicationControllerState, error: &Error, now: Timestamp) -> Plan {
        let plan = |desired: ReplicaSpec<'_>| {
            desired.report_failure(&*state.controller, &state.owned, error, now)
        };
        state.replica_spec().map(plan).unwrap_or_default()
    }
}

impl ReplicationControllerState {
    fn replica_spec(&self) -> Option<ReplicaSpec<'_>> {
        let spec = self.controller.spec.as_ref()?;
        let status = self.controller.status.as_ref();
        let conditions = status.into_iter().flat_map(|s| s.conditions.iter().flatten());

        Some(ReplicaSpec {
            replicas: spec.replicas.unwrap_or(1),
            selector: Cow::Owned(map_selector(&self.controller)?),
            template: spec.template.as_ref(),
            min_ready_s: spec.min_ready_seconds.unwrap_or(0),
            backoff: self.backoff,
            conditions: conditions.map(convert_condition).collect(),
        })
    }
}

/// Converts a ReplicationController's condition to the ReplicaSet type, which has the same fields.
fn convert_condition(condition: &ReplicationControllerCondition) -> ReplicaSetCondition {
    let ReplicationControllerCondition { last_transition_time, message, reason, status, type_ } =
        condition.clone();
    ReplicaSetCondition {
        last_transition_time,
        message,
        reason,
        status: Some(status),
        type_: Some(type_),
    }
}

/// Converts a ReplicationController's label map to a `LabelSelector`.
fn map_selector(rc: &ReplicationController) -> Option<LabelSelector> {
    let labels = rc.spec.as_ref()?.selector.clone()?;
    Some(LabelSelector { match_labels: Some(labels), match_expressions: None })
}

fn selector(set: &ReplicaSet) -> Option<&LabelSelector> {
    Some(&set.spec.selector)
}

/// The fields that ReplicaSets and ReplicationControllers have in common.
struct ReplicaSpec<'a> {
    replicas: i32,
    selector: Cow<'a, LabelSelector>,
    template: Option<&'a PodTemplateSpec>,
    min_ready_s: i32,
    backoff: Option<Backoff>,
    /// The current `status.conditions`.
    conditions: Vec<ReplicaSetCondition>,
}

impl ReplicaSpec<'_> {
    fn manage_replicas<T: Object>(
        &self,
        owner: &T,
        owned: &[Arc<Pod>],
        orphans: &[Arc<Pod>],
        now: Timestamp,
    ) -> Plan {
        let ClaimedObjects { mut plan, owned } =
            claim_objects(Plan::new(), owner, Some(&self.selector), owned, orphans);
        let active: Vec<&Pod> = owned.iter().map(|p| &**p).filter(|p| is_active(p)).collect();
        let desired = usize::try_from(self.replicas).unwrap_or(0);

        if owner.metadata().deletion_timestamp.is_none() {
            let current = active.len() + orphans.len();
            let mut missing = desired.saturating_sub(current).min(CREATIONS_MAX);
            if missing > 0
                && let Some(backoff) = self.backoff
                && backoff.remaining(now).is_some()
            {
                missing = 0;
                plan = backoff.retry_later(plan, owner, now);
            }
            if missing > 0 {
                let limit = PendingPodLimit::new(&owned, &self.template);
                missing = missing.min(limit.available());
                plan = plan.push_optional(limit.warning(owner));
            }

            if missing > 0 {
                let create = Action::create(&self.new_pod(owner))
                    .with_event(owner, "SuccessfulCreate", "Created pod: {}")
                    .with_failure_event("FailedCreate", "Error creating: {}");
                plan.actions.extend(std::iter::repeat_n(create, missing));
            }

            let mut ranked = active;
            let surplus = current.saturating_sub(desired).min(BURST_PODS);
            if surplus > 0 {
                rank_for_deletion(&mut ranked);
            }

            plan = plan.push_each(ranked.into_iter().take(surplus), |pod| {
                Action::delete(pod).with_event(owner, "SuccessfulDelete", "Deleted pod: {}")
            });
        }

        self.update_status(plan, owner, &owned, self.next_conditions(None, now), now)
    }

    /// Sets the ReplicaFailure condition after a failed creation or deletion.
    fn report_failure<T: Object>(
        &self,
        owner: &T,
        owned: &[Arc<Pod>],
        error: &Error,
        now: Timestamp,
    ) -> Plan {
        let owned = claim_objects(Plan::new(), owner, Some(&self.selector), owned, &[]).owned;
        let active = owned.iter().filter(|pod| is_active(pod)).count();
        let reason = match active.cmp(&usize::try_from(self.replicas).unwrap_or(0)) {
            Ordering::Less => "FailedCreate",
            Ordering::Greater => "FailedDelete",
            // The failed action was neither a creation nor a deletion.
            Ordering::Equal => return Plan::new(),
        };

        let conditions = self.next_conditions(Some((reason, error)), now);
        self.update_status(Plan::new(), owner, &owned, conditions, now)
    }

    /// Returns the new conditions. Other types are preserved, and an existing failure keeps its
    /// message.
    fn next_conditions(
        &self,
        failure: Option<(&str, &Error)>,
        now: Timestamp,
    ) -> Vec<ReplicaSetCondition> {
        let mut conditions = self.conditions.clone();
        let position = conditions.iter().position(|c| c.type_.as_deref() == Some(REPLICA_FAILURE));
        match (failure, position) {
            (Some((reason, error)), None) => conditions.push(ReplicaSetCondition {
                type_: Some(REPLICA_FAILURE.to_owned()),
                status: Some("True".to_owned()),
                reason: Some(reason.to_owned()),
                message: Some(error.to_string()),
                last_transition_time: Some(Time(now)),
            }),
            (None, Some(index)) => drop(conditions.remove(index)),
            _ => {}
        }

        conditions
    }

    fn update_status<T: Object>(
        &self,
        plan: Plan,
        owner: &T,
        owned: &[Arc<Pod>],
        conditions: Vec<ReplicaSetCondition>,
        now: Timestamp,
    ) -> Plan {
        let active: Vec<&Pod> = owned.iter().map(|p| &**p).filter(|p| is_active(p)).collect();
        let is_terminating =
            |pod: &&Arc<Pod>| pod.metadata.deletion_timestamp.is_some() && !is_terminal(pod);
        let terminating = owned.iter().filter(is_terminating).count();
        let metadata = self.template.and_then(|t| t.metadata.as_ref());
        let labels = metadata.and_then(|m| m.labels.clone()).unwrap_or_default();

        let fully_labeled = active.iter().filter(|pod| {
            let owned = pod.metadata.labels.as_ref();
            labels.iter().all(|(k, v)| owned.and_then(|o| o.get(k)) == Some(v))
        });

        let ready = active.iter().filter(|pod| is_ready(pod)).count();
        let waits: Vec<i64> = active
            .iter()
            .filter_map(|pod| seconds_until_available(pod, self.min_ready_s, now))
            .collect();

        let available = waits.iter().filter(|wait| **wait == 0).count();

        // The API server omits zero values of optional fields.
        let null_if_zero = |n: usize| if n == 0 { Value::Null } else { json!(n) };
        let mut status = json!({
            "replicas": active.len(),
            "fullyLabeledReplicas": null_if_zero(fully_labeled.count()),
            "readyReplicas": null_if_zero(ready),
            "availableReplicas": null_if_zero(available),
            "observedGeneration": owner.metadata().generation,
            "conditions": conditions,
        });

        // ReplicationControllers have no such field.
        if T::KIND == "ReplicaSet" {
            status["terminatingReplicas"] = json!(terminating);
        }

        let plan = plan.status(owner, status);
        match waits.into_iter().filter(|wait| *wait > 0).min() {
            Some(wait) => plan.requeue_after(Duration::from_secs(wait.unsigned_abs())),
            None => plan,
        }
    }

    /// Builds a pod from the template.
    fn new_pod<T: Object>(&self, owner: &T) -> core::Pod {
        let template = self.template.cloned().unwrap_or_default();
        let mut metadata = metadata_from_template(template.metadata);
        let name = owner.metadata().name.as_deref().unwrap_or_default();
        metadata.generate_name = Some(crate::pod_control::pod_name_prefix(name));
        metadata.namespace.clone_from(&owner.metadata().namespace);
        metadata.owner_references = Some(vec![controller_ref(owner)]);

        core::Pod { metadata, spec: template.spec, status: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(replicas: i32) -> ReplicaSet {
        client::json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns", "uid": "u"},
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": {"app": "web"}},
                "template": {"metadata": {"labels": {"app": "web"}}}
            }
        }))
        .unwrap()
    }

    fn pod(name: &str, phase: &str) -> Arc<Pod> {
        Arc::new(
            client::json::from_value(json!({
                "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": "web"}},
                "status": {"phase": phase}
            }))
            .unwrap(),
        )
    }

    fn plan(replicas: i32, owned: Vec<Arc<Pod>>) -> Vec<String> {
        let state = ReplicaSetState {
            set: Arc::new(set(replicas)),
            owned,
            orphans: Vec::new(),
            backoff: None,
        };
        let plan = ReplicaSetController::reconcile(&state, Timestamp::UNIX_EPOCH);
        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn failed_pod_is_replaced() {
        assert_eq!(
            plan(2, vec![pod("a", "Running"), pod("b", "Failed")]),
            ["create pods ns/web-*", "status replicasets.apps ns/web"]
        );
    }

    #[test]
    fn unselected_pod_is_released_and_replaced() {
        let mut unlabeled = (*pod("a", "Running")).clone();
        unlabeled.metadata.labels = None;
        let actions = plan(1, vec![Arc::new(unlabeled)]);
        assert_eq!(actions[..2], ["patch pods ns/a", "create pods ns/web-*"]);
    }

    #[test]
    fn a_plan_has_a_bounded_number_of_creations_and_the_status() {
        assert_eq!(plan(1000, Vec::new()).len(), 1000 + 1);
        assert_eq!(plan(i32::MAX, Vec::new()).len(), CREATIONS_MAX + 1);
    }

    #[test]
    fn scale_down_deletes_pending_pod_first() {
        let actions = plan(1, vec![pod("a", "Running"), pod("b", "Pending")]);
        assert_eq!(actions[0], "delete pods ns/b");
    }

    #[test]
    fn replica_failure_condition_is_set_and_cleared() {
        let error = Error::Api {
            code: 403,
            reason: "Forbidden".into(),
            message: "exceeded quota".into(),
            retry_after: None,
        };

        let fail = |set: &ReplicaSet, owned: Vec<Arc<Pod>>| {
            let state = ReplicaSetState {
                set: Arc::new(set.clone()),
                owned,
                orphans: Vec::new(),
                backoff: None,
            };
            ReplicaSetController::on_error(&state, &error, Timestamp::UNIX_EPOCH)
        };

        let status = |plan: &Plan| match &plan.actions.last().unwrap().op {
            client::plan::Op::Status { patch, .. } => patch["status"].clone(),
            other => panic!("{other:?}"),
        };

        let mut set = set(2);
        let one = || vec![pod("a", "Running")];
        let reported = status(&fail(&set, one()));
        let condition = &reported["conditions"][0];
        assert_eq!(condition["reason"], "FailedCreate");

        assert_eq!(
            (&condition["message"], &reported["replicas"]),
            (&json!("exceeded quota"), &json!(1))
        );

        set.status = client::json::from_value(reported).unwrap();
        assert!(fail(&set, one()).is_empty(), "the condition should be written only once");
        assert!(fail(&set, vec![pod("a", "Running"), pod("b", "Running")]).is_empty());

        let owned = vec![pod("a", "Running"), pod("b", "Running")];
        let state =
            ReplicaSetState { set: Arc::new(set), owned, orphans: Vec::new(), backoff: None };
        let recovered = ReplicaSetController::reconcile(&state, Timestamp::UNIX_EPOCH);
        assert_eq!(status(&recovered)["conditions"], json!([]));
    }

    #[test]
    fn replication_controller_creates_missing_pods() {
        let rc = json!({
            "metadata": {"name": "web", "namespace": "ns", "uid": "u"},
            "spec": {"replicas": 2, "selector": {"app": "web"}, "template": {"metadata": {"labels": {"app": "web"}}}}
        });

        let controller = Arc::new(client::json::from_value(rc).unwrap());
        let owned = vec![pod("a", "Running")];
        let state =
            ReplicationControllerState { controller, owned, orphans: Vec::new(), backoff: None };
        let plan = ReplicationManager::reconcile(&state, Timestamp::UNIX_EPOCH);
        let actions: Vec<String> = plan.actions.iter().map(ToString::to_string).collect();
        assert_eq!(actions, ["create pods ns/web-*", "status replicationcontrollers ns/web"]);
    }

    #[test]
    fn replica_set_stops_creating_pods_while_too_many_are_pending() {
        let pods = |phase| (0..10_000).map(|n| pod(&format!("p{n}"), phase)).collect();

        assert_eq!(
            plan(i32::MAX, pods("Pending")),
            ["event web TooManyPendingPods", "status replicasets.apps ns/web"]
        );
        assert_eq!(plan(i32::MAX, pods("Running")).len(), CREATIONS_MAX + 1);
    }
}
