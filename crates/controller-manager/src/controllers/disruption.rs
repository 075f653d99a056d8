//! The disruption controller: computes PodDisruptionBudget (PDB) status, including
//! `disruptionsAllowed`.
//!
//! On eviction, the API server decrements `disruptionsAllowed` and records the pod in
//! `disruptedPods`. This controller recounts when the pod is deleted or the deletion times out.
//!
//! Upstream: `pkg/controller/disruption`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Delta;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Map, Value, json};

use crate::pod_control::{
    candidate_pods, is_ready, scaled_int_or_percent, selector_query, selects_object,
};
use crate::selector_index;
use crate::slim_pod::Pod;

pub mod scale;
pub mod stale;

/// Seconds after which an eviction whose pod was not deleted is considered abandoned.
const DELETION_TIMEOUT_SECONDS: i64 = 120;

/// A PDB, the pods it selects, and their expected count.
#[derive(Debug)]
pub struct DisruptionState {
    pdb: Arc<PodDisruptionBudget>,
    pods: Vec<Arc<Pod>>,
    /// The sum of the desired replicas of the pods' controllers.
    expected_scale: i32,
    /// Set if a controller's scale is unknown, which makes `expected_scale` too low.
    scale_error: Option<String>,
    /// Requeue delay, if a controller's scale has to be polled from the API server.
    poll_after: Option<Duration>,
}

/// Requeue delay while waiting for the first scale lookup of a controller.
const INITIAL_SCALE_POLL: Duration = Duration::from_secs(1);

/// Requeue delay for refreshing a known scale.
const SCALE_REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// Reconciles PodDisruptionBudget status.
#[derive(Debug)]
pub struct DisruptionController;

fn selects_pod(pdb: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = pdb.spec.as_ref().and_then(|s| s.selector.as_ref());
    selects_object(selector, pod)
}

/// Returns the PDBs that select the old or new version of the pod.
fn pdbs_for_pod(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let pods = [changed.old_as::<Pod>(), changed.new_as()].into_iter().flatten();
    let matching = pods.flat_map(|pod| {
        let pdbs = selector_index::candidates::<PodDisruptionBudget>(cache, pod);
        pdbs.into_iter().filter(|pdb| selects_pod(pdb, pod))
    });

    matching.map(|pdb| Key::from_meta(&pdb.metadata)).collect()
}

/// Returns all PDBs in the namespace if a workload's generation, and so possibly its scale,
/// changed.
fn pdbs_for_workload(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    if changed.old.map(|m| m.generation) == changed.new.map(|m| m.generation) {
        return Vec::new();
    }
    let pdbs = cache.by_index::<PodDisruptionBudget>("namespace", &changed.key.namespace);
    pdbs.iter().map(|pdb| Key::from_meta(&pdb.metadata)).collect()
}

impl Controller for DisruptionController {
    const NAME: &'static str = "disruption";
    type State = DisruptionState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("PodDisruptionBudget"),
        Trigger::keys("Pod", pdbs_for_pod),
        Trigger::keys("Deployment", pdbs_for_workload),
        Trigger::keys("ReplicaSet", pdbs_for_workload),
        Trigger::keys("StatefulSet", pdbs_for_workload),
        Trigger::keys("ReplicationController", pdbs_for_workload),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<DisruptionState> {
        let pdb = cache.get_by_key::<PodDisruptionBudget>(key)?;
        let required = pdb.spec.as_ref().and_then(|s| s.selector.as_ref()?.match_labels.as_ref());
        let mut pods = candidate_pods(cache, &key.namespace, required.into_iter().flatten());
        pods.retain(|pod| selects_pod(&pdb, pod));

        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let mut poll_after = None;
        let has_absolute_min = |b: &PodDisruptionBudget| {
            let min_available = b.spec.as_ref().and_then(|s| s.min_available.as_ref());
            matches!(min_available, Some(IntOrString::Int(_)))
        };

        let mut scale_error = None;
        for pod in pods.iter().filter(|_| !has_absolute_min(&pdb)) {
            let mut owners = pod.metadata.owner_references.iter().flatten();
            let Some(owner) = owners.find(|o| o.controller == Some(true)) else { continue };
            let owner_scale = if is_cached(owner) {
                cached_scale(cache, &key.namespace, owner)
            } else {
                let polled = scale::lookup_scale(cache, owner, &key.namespace);
                let wait =
                    if polled.is_some() { SCALE_REFRESH_INTERVAL } else { INITIAL_SCALE_POLL };
                poll_after = Some(poll_after.map_or(wait, |soonest: Duration| soonest.min(wait)));
                polled.flatten().map(|count| OwnerScale { uid: owner.uid.clone(), replicas: count })
            };

            if owner_scale.is_none() {
                let message = format!("the scale of {} {:?} is not known", owner.kind, owner.name);
                scale_error = Some(message).max(scale_error);
            }

            scales.extend(owner_scale.map(|scale| (scale.uid, scale.replicas)));
        }

        Some(DisruptionState {
            pdb,
            pods,
            expected_scale: scales.into_values().fold(0, i32::saturating_add),
            scale_error,
            poll_after,
        })
    }

    fn reconcile(state: &DisruptionState, now: Timestamp) -> Plan {
        let pdb = &*state.pdb;
        let Some(spec) = &pdb.spec else { return Plan::new() };
        if pdb.metadata.deletion_timestamp.is_some() {
            return Plan::new();
        }

        let pod_count = i32::try_from(state.pods.len()).unwrap_or(i32::MAX);
        let (expected, desired) = match (&spec.max_unavailable, &spec.min_available) {
            (Some(max_unavailable), _) => (
                state.expected_scale,
                (state.expected_scale
                    - scaled_int_or_percent(Some(max_unavailable), state.expected_scale, 0))
                .max(0),
            ),
            (None, Some(IntOrString::Int(min_available))) => (pod_count, *min_available),
            (None, Some(min_available)) => (
                state.expected_scale,
                scaled_int_or_percent(Some(min_available), state.expected_scale, 0),
            ),
            (None, None) => (0, 0),
        };

        let DisruptedPods { evicting: disrupted, timed_out, recheck } = disrupted_pods(state, now);
        let healthy = state.pods.iter().filter(|pod| {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            pod.metadata.deletion_timestamp.is_none() && is_ready(pod) && !disrupted.contains(name)
        });

        let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
        let allowed = if expected > 0 && state.scale_error.is_none() {
            (healthy - desired).max(0)
        } else {
            0
        };

        let recorded = pdb.status.iter().flat_map(|s| s.disrupted_pods.iter().flatten());

        // A merge patch removes map entries only if they are set to null.
        let removed_entries: Map<String, Value> = recorded
            .map(|(name, _)| name)
            .filter(|name| !disrupted.contains(name.as_str()))
            .map(|name| (name.clone(), Value::Null))
            .collect();

        let mut plan = Plan::new().push_optional(selection_event(state));

        plan = plan.push_each(timed_out, |pod| {
            let namespace = pdb.metadata.namespace.as_deref().unwrap_or_default();
            let name = pdb.metadata.name.as_deref().unwrap_or_default();
            let message =
                format!("Pod was expected by PDB {namespace}/{name} to be deleted but it wasn't");
            Action::event(pod, EventType::Warning, "NotDeleted", message)
        });

        for wait in [recheck, state.poll_after].into_iter().flatten() {
            plan = plan.requeue_after(wait);
        }

        plan.status(
            pdb,
            json!({
                "currentHealthy": healthy,
                "desiredHealthy": desired,
                "expectedPods": expected,
                "disruptionsAllowed": allowed,
                "disruptedPods": if removed_entries.is_empty() { json!({}) } else { Value::Object(removed_entries) },
                "observedGeneration": pdb.metadata.generation,
                "conditions": conditions(state, allowed > 0, now),
            }),
        )
    }
}

/// Returns an event if the PDB selects no pods, or unmanaged pods that it cannot count.
fn selection_event(state: &DisruptionState) -> Option<Action> {
    if state.pods.is_empty() {
        return Some(Action::event(
            &*state.pdb,
            EventType::Normal,
            "NoPods",
            "No matching pods found",
        ));
    }

    let spec = state.pdb.spec.as_ref()?;
    let needs_no_scale = spec.max_unavailable.is_none()
        && !matches!(spec.min_available, Some(IntOrString::String(_)));
    let has_controller = |pod: &Arc<Pod>| {
        pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
    };

    if needs_no_scale || state.pods.iter().all(has_controller) {
        return None;
    }

    let message = format!(
        "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, the status of \
         the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these pods \
         please set \".spec.minAvailable\" field of the PDB to an integer value.",
        selector_query(spec.selector.as_ref())
    );
    Some(Action::event(&*state.pdb, EventType::Warning, "UnmanagedPods", message))
}

/// Returns whether the owner's kind has an informer. The group is checked because custom resources
/// can reuse kind names.
fn is_cached(owner: &OwnerReference) -> bool {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
    matches!(
        (group, owner.kind.as_str()),
        ("apps", "StatefulSet" | "ReplicaSet") | ("", "ReplicationController")
    )
}

/// The desired replicas of a pod's controller.
struct OwnerScale {
    uid: String,
    replicas: i32,
}

/// Returns the scale of the owner. A ReplicaSet resolves to its Deployment.
fn cached_scale(cache: &Cache, namespace: &str, owner: &OwnerReference) -> Option<OwnerScale> {
    if owner.kind == "StatefulSet" {
        let set = cache.get::<StatefulSet>(namespace, &owner.name)?;
        let replicas = set.spec.replicas.unwrap_or(1);
        return Some(OwnerScale { uid: owner.uid.clone(), replicas });
    }

    if owner.kind == "ReplicationController" {
        let rc = cache.get::<ReplicationController>(namespace, &owner.name)?;
        let replicas = rc.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1);
        return Some(OwnerScale { uid: owner.uid.clone(), replicas });
    }

    let set = cache.get::<ReplicaSet>(namespace, &owner.name)?;
    let parent = set.metadata.owner_references.iter().flatten().find(|o| o.kind == "Deployment");
    let deployment = parent.and_then(|o| cache.get::<Deployment>(namespace, &o.name));

    let replicas = match &deployment {
        Some(deployment) => deployment.spec.replicas,
        None => set.spec.replicas,
    };

    let uid = parent.map_or(&owner.uid, |o| &o.uid);
    Some(OwnerScale { uid: uid.clone(), replicas: replicas.unwrap_or(1) })
}

/// The pods that `status.disruptedPods` lists and that are not being deleted yet.
struct DisruptedPods<'a> {
    /// The names of the pods whose deletion is still expected.
    evicting: BTreeSet<&'a str>,
    /// The pods whose eviction timed out.
    timed_out: Vec<&'a Pod>,
    /// The time until the next timeout.
    recheck: Option<Duration>,
}

fn disrupted_pods(state: &DisruptionState, now: Timestamp) -> DisruptedPods<'_> {
    let mut names = BTreeSet::new();
    let mut timed_out = Vec::new();
    let mut recheck = None::<Duration>;
    let status = state.pdb.status.as_ref();
    let recorded = status.and_then(|s| s.disrupted_pods.as_ref());

    for pod in state.pods.iter().filter(|p| p.metadata.deletion_timestamp.is_none()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(evicted_at) = recorded.and_then(|recorded| recorded.get(name)) else { continue };
        let remaining = evicted_at.0.as_second() + DELETION_TIMEOUT_SECONDS - now.as_second();

        if remaining <= 0 {
            timed_out.push(&**pod);
            continue;
        }

        names.insert(name);
        let remaining = Duration::from_secs(remaining.unsigned_abs());
        recheck = Some(recheck.map_or(remaining, |soonest| soonest.min(remaining)));
    }

    DisruptedPods { evicting: names, timed_out, recheck }
}

/// Returns the new conditions, preserving those of other types.
fn conditions(state: &DisruptionState, allowed: bool, now: Timestamp) -> Vec<Condition> {
    let pdb = &*state.pdb;
    let (status, reason) = match (allowed, &state.scale_error) {
        (true, _) => ("True", "SufficientPods"),
        (false, None) => ("False", "InsufficientPods"),
        (false, Some(_)) => ("False", "SyncFailed"),
    };

    let conditions = pdb.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let old = conditions.clone().find(|c| c.type_ == "DisruptionAllowed");
    let since = old.filter(|c| c.status == status).map(|c| c.last_transition_time.clone());

    let disruption_allowed = Condition {
        type_: "DisruptionAllowed".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: state.scale_error.clone().unwrap_or_default(),
        observed_generation: pdb.metadata.generation,
        last_transition_time: since.unwrap_or(Time(now)),
    };

    let others = conditions.filter(|c| c.type_ != "DisruptionAllowed").cloned();
    std::iter::once(disruption_allowed).chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::plan::Op;

    fn pod(name: &str, ready: bool) -> Arc<Pod> {
        let ready = if ready { "True" } else { "False" };
        Arc::new(
            client::json::from_value(json!({
                "metadata": {"name": name, "namespace": "ns", "labels": {"app": "web"}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}
            }))
            .unwrap(),
        )
    }

    fn new_pdb(spec: Value, status: Value) -> Arc<PodDisruptionBudget> {
        let pdb = json!({"metadata": {"name": "b", "namespace": "ns", "generation": 1}, "spec": spec, "status": status});
        Arc::new(client::json::from_value(pdb).unwrap())
    }

    /// Returns the expected, desired, healthy and allowed counts.
    fn counts(plan: &Plan) -> [i64; 4] {
        let status = plan.actions.iter().find_map(|action| match &action.op {
            Op::Status { patch, .. } => Some(&patch["status"]),
            _ => None,
        });

        ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"]
            .map(|field| status.unwrap()[field].as_i64().unwrap())
    }

    fn plan(spec: Value, status: Value, pods: Vec<Arc<Pod>>, expected_scale: i32) -> Plan {
        let state = DisruptionState {
            pdb: new_pdb(spec, status),
            pods,
            expected_scale,
            scale_error: None,
            poll_after: None,
        };
        DisruptionController::reconcile(&state, Timestamp::from_second(1000).unwrap())
    }

    #[test]
    fn disruptions_allowed_is_healthy_minus_desired() {
        let pods = || vec![pod("a", true), pod("b", true), pod("c", false)];
        for (spec, expected_scale, expected) in [
            (json!({"minAvailable": 1}), 3, [3, 1, 2, 1]),
            (json!({"minAvailable": "50%"}), 3, [3, 2, 2, 0]),
            (json!({"maxUnavailable": 2}), 3, [3, 1, 2, 1]),
            (json!({"maxUnavailable": "10%"}), 10, [10, 9, 2, 0]),
            (json!({}), 3, [0, 0, 2, 0]),
            // Unmanaged pods have an expected count of zero, so no disruption is allowed.
            (json!({"maxUnavailable": 1}), 0, [0, 0, 2, 0]),
        ] {
            assert_eq!(
                counts(&plan(spec.clone(), json!(null), pods(), expected_scale)),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn no_pods_and_unmanaged_pods_emit_events() {
        let events = |spec: Value, pods: Vec<Arc<Pod>>| -> Vec<String> {
            let plan = plan(spec, json!(null), pods, 0);
            let events = plan.actions.iter().map(ToString::to_string);
            events.filter(|action| action.starts_with("event")).collect()
        };

        let none: [&str; 0] = [];
        assert_eq!(events(json!({"minAvailable": 1}), Vec::new()), ["event b NoPods"]);
        assert_eq!(events(json!({"minAvailable": 1}), vec![pod("a", true)]), none);

        for share in [json!({"minAvailable": "50%"}), json!({"maxUnavailable": 1})] {
            assert_eq!(events(share, vec![pod("a", true)]), ["event b UnmanagedPods"]);
        }
    }

    #[test]
    fn disrupted_pod_is_unhealthy_until_timeout() {
        let evicted_at = |s: i64| Timestamp::from_second(s).unwrap().to_string();
        let status = |s: i64| {
            json!({"disruptedPods": {"a": evicted_at(s)}, "disruptionsAllowed": 0,
            "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0})
        };

        let spec = || json!({"minAvailable": 1});
        let pods = || vec![pod("a", true), pod("b", true)];
        let waiting = plan(spec(), status(990), pods(), 2);
        assert_eq!(counts(&waiting), [2, 1, 1, 0]);
        assert_eq!(waiting.requeue_after, Some(Duration::from_secs(110)));

        let timed_out = plan(spec(), status(800), pods(), 2);
        assert_eq!(counts(&timed_out), [2, 1, 2, 1]);
        assert_eq!(timed_out.actions[0].to_string(), "event a NotDeleted");
    }

    #[test]
    fn other_conditions_are_preserved() {
        let other = json!({"type": "Other", "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let pdb = new_pdb(json!({}), json!({"conditions": [other]}));
        let state = DisruptionState {
            pdb,
            pods: Vec::new(),
            expected_scale: 0,
            scale_error: None,
            poll_after: None,
        };
        assert_eq!(json!(conditions(&state, true, Timestamp::UNIX_EPOCH)[1..]), json!([other]));
    }
}
