//! Disruption budgets: how many pods there should be, how many are well, and so how many may be evicted now.
//!
//! The API server takes an eviction off `disruptionsAllowed` and notes the pod in `disruptedPods`; this controller
//! counts anew when the pod is gone, or when it is still there after a while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Changed;
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Map, Value, json};

use crate::pod_control::{candidates, is_ready, picks, selector_query, share};

pub mod scale;
pub mod stale;

/// An evicted pod that is still there after this was not deleted after all.
const DELETION_MAX_S: i64 = 120;

/// A budget, its pods, and how many there should be.
#[derive(Debug)]
pub struct Seen {
    budget: Arc<PodDisruptionBudget>,
    pods: Vec<Arc<Pod>>,
    /// How many pods the owners of these pods want in all.
    wanted: i32,
    /// Why `wanted` is too little: the scale of an owner is not known.
    doubt: Option<String>,
    /// When to ask again, where only the API server knows of an owner.
    again: Option<Duration>,
}

/// How soon the first answer about an owner is there, and how long one holds.
const FIRST_ANSWER: Duration = Duration::from_secs(1);
const NEXT_ANSWER: Duration = Duration::from_secs(15);

/// The controller.
#[derive(Debug)]
pub struct Disruptions;

fn selected(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|s| s.selector.as_ref());
    picks(selector, pod)
}

/// The budgets that a pod has to do with, before and after a change.
fn of_pod(cache: &Cache, changed: &Changed<'_>) -> Vec<Key> {
    let (old, new) = (changed.old_as::<Pod>(), changed.new_as::<Pod>());
    let budgets = cache.find::<PodDisruptionBudget>("namespace", &changed.key.namespace);
    let concerned =
        budgets.iter().filter(|b| [old, new].into_iter().flatten().any(|p| selected(b, p)));
    concerned.map(|budget| Key::of(&budget.metadata)).collect()
}

/// All budgets of the namespace: a workload's scale may have changed.
fn of_namespace(cache: &Cache, changed: &Changed<'_>) -> Vec<Key> {
    if changed.old.map(|m| m.generation) == changed.new.map(|m| m.generation) {
        return Vec::new();
    }
    let budgets = cache.find::<PodDisruptionBudget>("namespace", &changed.key.namespace);
    budgets.iter().map(|budget| Key::of(&budget.metadata)).collect()
}

impl Controller for Disruptions {
    const NAME: &'static str = "disruption";
    type Seen = Seen;
    const WAKES: &'static [Wake] = &[
        Wake::own("PodDisruptionBudget"),
        Wake::keys("Pod", of_pod),
        Wake::keys("Deployment", of_namespace),
        Wake::keys("ReplicaSet", of_namespace),
        Wake::keys("StatefulSet", of_namespace),
        Wake::keys("ReplicationController", of_namespace),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let budget = cache.at::<PodDisruptionBudget>(key)?;
        let required =
            budget.spec.as_ref().and_then(|s| s.selector.as_ref()?.match_labels.as_ref());
        let mut pods = candidates(cache, &key.namespace, required.into_iter().flatten());
        pods.retain(|pod| selected(&budget, pod));
        let (mut scales, mut again): (BTreeMap<String, i32>, _) = (BTreeMap::new(), None);
        let absolute = |b: &PodDisruptionBudget| {
            let least = b.spec.as_ref().and_then(|s| s.min_available.as_ref());
            matches!(least, Some(IntOrString::Int(_)))
        };
        let mut doubt = None;
        for pod in pods.iter().filter(|_| !absolute(&budget)) {
            let mut owners = pod.metadata.owner_references.iter().flatten();
            let Some(owner) = owners.find(|o| o.controller == Some(true)) else { continue };
            let found = if is_cached(owner) {
                scale(cache, &key.namespace, owner)
            } else {
                let known = scale::of(owner, &key.namespace);
                let wait = if known.is_some() { NEXT_ANSWER } else { FIRST_ANSWER };
                again = Some(again.map_or(wait, |soonest: Duration| soonest.min(wait)));
                known.flatten().map(|count| (owner.uid.clone(), count))
            };
            if found.is_none() {
                let text = format!("the scale of {} {:?} is not known", owner.kind, owner.name);
                doubt = Some(text).max(doubt);
            }
            scales.extend(found);
        }
        Some(Seen {
            budget,
            pods,
            wanted: scales.into_values().fold(0, i32::saturating_add),
            doubt,
            again,
        })
    }

    fn reconcile(seen: &Seen, now: Timestamp) -> Plan {
        let budget = &*seen.budget;
        let Some(spec) = &budget.spec else { return Plan::new() };
        if budget.metadata.deletion_timestamp.is_some() {
            return Plan::new();
        }
        let there = i32::try_from(seen.pods.len()).unwrap_or(i32::MAX);
        let (expected, desired) = match (&spec.max_unavailable, &spec.min_available) {
            (Some(most), _) => {
                (seen.wanted, (seen.wanted - share(Some(most), seen.wanted, 0)).max(0))
            }
            (None, Some(IntOrString::Int(least))) => (there, *least),
            (None, Some(least)) => (seen.wanted, share(Some(least), seen.wanted, 0)),
            (None, None) => (0, 0),
        };
        let (disrupted, late, recheck) = disrupted(seen, now);
        let healthy = seen.pods.iter().filter(|pod| {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            pod.metadata.deletion_timestamp.is_none() && is_ready(pod) && !disrupted.contains(name)
        });
        let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
        let allowed =
            if expected > 0 && seen.doubt.is_none() { (healthy - desired).max(0) } else { 0 };
        let known = budget.status.iter().flat_map(|s| s.disrupted_pods.iter().flatten());
        // What is left out of a merge stays: those that go have to be named.
        let gone: Map<String, Value> = known
            .map(|(name, _)| name)
            .filter(|name| !disrupted.contains(name.as_str()))
            .map(|name| (name.clone(), Value::Null))
            .collect();
        let mut plan = Plan::new().each(puzzles(seen), |(severity, reason, text)| {
            Action::event(budget, severity, reason, text)
        });
        plan = plan.each(late, |pod| {
            let namespace = budget.metadata.namespace.as_deref().unwrap_or_default();
            let name = budget.metadata.name.as_deref().unwrap_or_default();
            let text =
                format!("Pod was expected by PDB {namespace}/{name} to be deleted but it wasn't");
            Action::event(pod, "Warning", "NotDeleted", text)
        });
        for wait in [recheck, seen.again].into_iter().flatten() {
            plan = plan.requeue_after(wait);
        }
        plan.status(
            budget,
            json!({
                "currentHealthy": healthy,
                "desiredHealthy": desired,
                "expectedPods": expected,
                "disruptionsAllowed": allowed,
                "disruptedPods": if gone.is_empty() { json!({}) } else { Value::Object(gone) },
                "observedGeneration": budget.metadata.generation,
                "conditions": conditions(seen, allowed > 0, now),
            }),
        )
    }
}

/// What the one who wrote a budget should know of the pods that it selects.
fn puzzles(seen: &Seen) -> Option<(&'static str, &'static str, String)> {
    if seen.pods.is_empty() {
        return Some(("Normal", "NoPods", "No matching pods found".to_owned()));
    }
    let spec = seen.budget.spec.as_ref()?;
    let counted = spec.max_unavailable.is_none()
        && !matches!(spec.min_available, Some(IntOrString::String(_)));
    let owned = |pod: &Arc<Pod>| {
        pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
    };
    if counted || seen.pods.iter().all(owned) {
        return None;
    }
    let text = format!(
        "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, the status of \
         the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these pods \
         please set \".spec.minAvailable\" field of the PDB to an integer value.",
        selector_query(spec.selector.as_ref())
    );
    Some(("Warning", "UnmanagedPods", text))
}

/// Whether an owner's kind is in the cache; operators have others of the same names.
fn is_cached(owner: &OwnerReference) -> bool {
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
    matches!(
        (group, owner.kind.as_str()),
        ("apps", "StatefulSet" | "ReplicaSet") | ("", "ReplicationController")
    )
}

/// Whose scale counts for the pods of such an owner, and that scale.
fn scale(cache: &Cache, namespace: &str, owner: &OwnerReference) -> Option<(String, i32)> {
    if owner.kind == "StatefulSet" {
        let set = cache.get::<StatefulSet>(namespace, &owner.name)?;
        let replicas = set.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1);
        return Some((owner.uid.clone(), replicas));
    }
    if owner.kind == "ReplicationController" {
        let rc = cache.get::<ReplicationController>(namespace, &owner.name)?;
        return Some((owner.uid.clone(), rc.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)));
    }
    let set = cache.get::<ReplicaSet>(namespace, &owner.name)?;
    let above = set.metadata.owner_references.iter().flatten().find(|o| o.kind == "Deployment");
    let deployment = above.and_then(|o| cache.get::<Deployment>(namespace, &o.name));
    let replicas = match &deployment {
        Some(deployment) => deployment.spec.as_ref().and_then(|s| s.replicas),
        None => set.spec.as_ref().and_then(|s| s.replicas),
    };
    let uid = above.map_or(&owner.uid, |o| &o.uid);
    Some((uid.clone(), replicas.unwrap_or(1)))
}

/// The pods whose eviction is under way, those whose eviction came to nothing, and when to look again.
fn disrupted(seen: &Seen, now: Timestamp) -> (BTreeSet<&str>, Vec<&Pod>, Option<Duration>) {
    let (mut names, mut late, mut recheck) = (BTreeSet::new(), Vec::new(), None::<Duration>);
    let status = seen.budget.status.as_ref();
    let noted = status.and_then(|s| s.disrupted_pods.as_ref());
    for pod in seen.pods.iter().filter(|p| p.metadata.deletion_timestamp.is_none()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(at) = noted.and_then(|noted| noted.get(name)) else { continue };
        let left = at.0.as_second() + DELETION_MAX_S - now.as_second();
        if left <= 0 {
            late.push(&**pod);
            continue;
        }
        names.insert(name);
        let left = Duration::from_secs(left.unsigned_abs());
        recheck = Some(recheck.map_or(left, |soonest| soonest.min(left)));
    }
    (names, late, recheck)
}

/// The conditions to come; those of others stay.
fn conditions(seen: &Seen, allowed: bool, now: Timestamp) -> Vec<Value> {
    let budget = &*seen.budget;
    let (status, reason) = match (allowed, &seen.doubt) {
        (true, _) => ("True", "SufficientPods"),
        (false, None) => ("False", "InsufficientPods"),
        (false, Some(_)) => ("False", "SyncFailed"),
    };
    let conditions = budget.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let old = conditions.clone().find(|c| c.type_ == "DisruptionAllowed");
    let since = old.filter(|c| c.status == status).map(|c| json!(c.last_transition_time));
    let own = json!({
        "type": "DisruptionAllowed",
        "status": status,
        "reason": reason,
        "message": seen.doubt.as_deref().unwrap_or_default(),
        "observedGeneration": budget.metadata.generation,
        "lastTransitionTime":
            since.unwrap_or_else(|| json!(now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())),
    });
    let others = conditions.filter(|c| c.type_ != "DisruptionAllowed").map(|c| json!(c));
    std::iter::once(own).chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::plan::Op;

    fn pod(name: &str, ready: bool) -> Arc<Pod> {
        let ready = if ready { "True" } else { "False" };
        Arc::new(
            serde_json::from_value(json!({
                "metadata": {"name": name, "namespace": "ns", "labels": {"app": "web"}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}
            }))
            .unwrap(),
        )
    }

    fn budget(spec: Value, status: Value) -> Arc<PodDisruptionBudget> {
        let budget = json!({"metadata": {"name": "b", "namespace": "ns", "generation": 1}, "spec": spec, "status": status});
        Arc::new(serde_json::from_value(budget).unwrap())
    }

    /// Expected, desired, healthy and allowed.
    fn counts(plan: &Plan) -> [i64; 4] {
        let status = plan.actions.iter().find_map(|action| match &action.op {
            Op::Status { patch, .. } => Some(&patch["status"]),
            _ => None,
        });
        ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"]
            .map(|field| status.unwrap()[field].as_i64().unwrap())
    }

    fn plan(spec: Value, status: Value, pods: Vec<Arc<Pod>>, wanted: i32) -> Plan {
        let seen = Seen { budget: budget(spec, status), pods, wanted, doubt: None, again: None };
        Disruptions::reconcile(&seen, Timestamp::from_second(1000).unwrap())
    }

    #[test]
    fn what_may_go_is_what_is_well_beyond_what_is_needed() {
        let pods = || vec![pod("a", true), pod("b", true), pod("c", false)];
        for (spec, wanted, expected) in [
            (json!({"minAvailable": 1}), 3, [3, 1, 2, 1]),
            (json!({"minAvailable": "50%"}), 3, [3, 2, 2, 0]),
            (json!({"maxUnavailable": 2}), 3, [3, 1, 2, 1]),
            (json!({"maxUnavailable": "10%"}), 10, [10, 9, 2, 0]),
            (json!({}), 3, [0, 0, 2, 0]),
            // Nobody wants these pods: a share of nothing allows nothing.
            (json!({"maxUnavailable": 1}), 0, [0, 0, 2, 0]),
        ] {
            assert_eq!(
                counts(&plan(spec.clone(), json!(null), pods(), wanted)),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn who_selects_nothing_or_pods_that_nobody_keeps_hears_of_it() {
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
    fn a_pod_under_eviction_is_not_counted_until_that_came_to_nothing() {
        let at = |s: i64| Timestamp::from_second(s).unwrap().to_string();
        let status = |s: i64| {
            json!({"disruptedPods": {"a": at(s)}, "disruptionsAllowed": 0,
            "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0})
        };
        let spec = || json!({"minAvailable": 1});
        let pods = || vec![pod("a", true), pod("b", true)];
        let waiting = plan(spec(), status(990), pods(), 2);
        assert_eq!(counts(&waiting), [2, 1, 1, 0]);
        assert_eq!(waiting.requeue_after, Some(Duration::from_secs(110)));
        let late = plan(spec(), status(800), pods(), 2);
        assert_eq!(counts(&late), [2, 1, 2, 1]);
        assert_eq!(late.actions[0].to_string(), "event a NotDeleted");
    }

    #[test]
    fn the_conditions_of_others_stay() {
        let other = json!({"type": "Other", "status": "True", "reason": "R", "message": "m", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let budget = budget(json!({}), json!({"conditions": [other]}));
        let seen = Seen { budget, pods: Vec::new(), wanted: 0, doubt: None, again: None };
        assert_eq!(conditions(&seen, true, Timestamp::UNIX_EPOCH)[1..], [other]);
    }
}
