//! The Deployment controller: creates a ReplicaSet per pod template and performs RollingUpdate and
//! Recreate rollouts.
//!
//! Upstream: `pkg/controller/deployment`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::plan::controller_ref;
use client::{Action, Cache, Controller, Error, EventType, Key, Patch, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};
use well_known::annotations;

use crate::pod_control::{
    POD_TEMPLATE_HASH_LABEL, RollingUpdateLimits, claim_objects, is_terminal, potential_adopters,
    selects_object, template_hash,
};
use crate::slim_pod::Pod;

pub mod auto_rollback;
mod rollback;
mod status;

/// Annotation with the revision number of a Deployment or ReplicaSet.
pub(crate) const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const DESIRED_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/max-replicas";

/// Annotation with the earlier revision numbers of a ReplicaSet.
const REVISION_HISTORY_ANNOTATION: &str = "deployment.kubernetes.io/revision-history";
const HISTORY_BYTES_MAX: usize = 2000;

/// Deployment annotations that are not copied to its ReplicaSets.
const ANNOTATIONS_TO_SKIP: [&str; 10] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION_ANNOTATION,
    REVISION_HISTORY_ANNOTATION,
    DESIRED_REPLICAS_ANNOTATION,
    MAX_REPLICAS_ANNOTATION,
    rollback::ROLLBACK_TO,
    annotations::CONFIG_HASHES,
    annotations::FINISHED_AT,
    annotations::ROLLED_BACK,
    annotations::ROLLED_OUT,
];

/// A Deployment with its ReplicaSets.
#[derive(Debug)]
pub struct DeploymentState {
    deployment: Arc<Deployment>,
    /// The ReplicaSets that it owns, oldest first.
    sets: Vec<Arc<ReplicaSet>>,
    /// Matching ReplicaSets without a controller.
    orphans: Vec<Arc<ReplicaSet>>,
    /// Whether pods of old ReplicaSets still run. The Recreate strategy waits for them.
    has_old_pods: bool,
    /// The name for the new ReplicaSet is already in use (a hash collision).
    collision: bool,
}

/// Reconciles Deployments.
#[derive(Debug)]
pub struct DeploymentController;

impl Controller for DeploymentController {
    const NAME: &'static str = "deployment";
    type State = DeploymentState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Deployment"),
        Trigger::owner_of("ReplicaSet"),
        Trigger::keys("ReplicaSet", |cache, changed| {
            potential_adopters::<Deployment, ReplicaSet>(cache, changed, |deployment, set| {
                selects_object(selector(deployment), set)
            })
        }),
        Trigger::keys("Pod", |cache, changed| {
            // Only pod termination matters, because the Recreate strategy waits for it.
            let Some(pod) =
                changed.old_as::<Pod>().filter(|_| changed.new_as().is_none_or(is_terminal))
            else {
                return Vec::new();
            };

            let owners = pod.metadata.owner_references.iter().flatten();
            let sets = owners.filter(|o| o.kind == "ReplicaSet");
            let sets =
                sets.filter_map(|o| cache.get::<ReplicaSet>(&changed.key.namespace, &o.name));

            sets.filter_map(|set| {
                let owner = set.metadata.owner_references.iter().flatten().next()?;
                Some(Key::new(changed.key.namespace.clone(), owner.name.clone()))
            })
            .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<DeploymentState> {
        let deployment = cache.get_by_key::<Deployment>(key)?;
        let uid = deployment.metadata.uid.clone().unwrap_or_default();
        let mut sets = cache.by_index::<ReplicaSet>("owner", &uid);
        sets.sort_by_key(|set| {
            (set.metadata.creation_timestamp.as_ref().map(|t| t.0), set.metadata.name.clone())
        });

        let new = find_new_replica_set(&deployment, &sets).map(|set| set.metadata.uid.clone());
        let has_old_pods =
            sets.iter().filter(|set| Some(&set.metadata.uid) != new.as_ref()).any(|set| {
                let pods =
                    cache.by_index::<Pod>("owner", set.metadata.uid.as_deref().unwrap_or_default());
                set.status.as_ref().is_some_and(|s| s.replicas > 0)
                    || pods.iter().any(|pod| !is_terminal(pod))
            });

        let name = new_replica_set_name(&deployment);
        let collision = new.is_none() && cache.get::<ReplicaSet>(&key.namespace, &name).is_some();
        let mut orphans = cache.by_index::<ReplicaSet>("orphans", &key.namespace);

        orphans.retain(|set| {
            set.metadata.deletion_timestamp.is_none()
                && selects_object(selector(&deployment), &**set)
        });

        Some(DeploymentState { deployment, sets, orphans, has_old_pods, collision })
    }

    fn reconcile(state: &DeploymentState, now: Timestamp) -> Plan {
        let deployment = &*state.deployment;
        let spec = &deployment.spec;
        if deployment.metadata.deletion_timestamp.is_some() {
            return status::plan(Plan::new(), state, now);
        }

        let claimed = claim_objects(
            Plan::new(),
            deployment,
            selector(deployment),
            &state.sets,
            &state.orphans,
        )
        .plan;

        if !claimed.is_empty() {
            // Finish adoption first: the rollout depends on the full list of owned ReplicaSets.
            return claimed;
        }

        if state.collision {
            let count = deployment.status.as_ref().and_then(|s| s.collision_count).unwrap_or(0);
            return Plan::new().status(deployment, json!({ "collisionCount": count + 1 }));
        }

        if spec.paused != Some(true)
            && let Some(rollback_plan) = rollback::plan(state)
        {
            return rollback_plan;
        }

        let mut plan = Plan::new();
        let spec_replicas = spec.replicas.unwrap_or(1);
        let is_scaling_event = |set: &Arc<ReplicaSet>| {
            replicas(set) > 0
                && annotation(set, DESIRED_REPLICAS_ANNOTATION)
                    .is_some_and(|desired| desired != spec_replicas)
        };

        plan = if spec.paused == Some(true) {
            let current = find_new_replica_set(&state.deployment, &state.sets);
            let new = current.or(state.sets.last());
            let old = state.sets.iter().filter(|set| new.is_none_or(|new| !Arc::ptr_eq(new, set)));

            let plan = cleanup_old_replica_sets(
                scale_proportionally(plan, state),
                &Vec::from_iter(old),
                spec,
            );

            if let Some(current) = current {
                sync_new_replica_set(plan, state, current)
            } else {
                plan
            }
        } else if state.sets.iter().any(is_scaling_event) {
            scale_proportionally(plan, state)
        } else {
            rollout(plan, state, spec)
        };

        status::plan(plan, state, now)
    }

    fn on_error(state: &DeploymentState, error: &Error, now: Timestamp) -> Plan {
        let is_missing_replica_set = find_new_replica_set(&state.deployment, &state.sets).is_none();
        if is_missing_replica_set {
            status::report_create_failure(state, error, now)
        } else {
            Plan::new()
        }
    }
}

fn selector(deployment: &Deployment) -> Option<&LabelSelector> {
    Some(&deployment.spec.selector)
}

pub(crate) fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

/// Returns the sum of the sets' `spec.replicas`, each of which can be `i32::MAX`.
fn total_replicas<'a>(sets: impl IntoIterator<Item = &'a Arc<ReplicaSet>>) -> i32 {
    sets.into_iter().map(|set| replicas(set)).fold(0, i32::saturating_add)
}

pub(crate) fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|s| s.available_replicas).unwrap_or(0)
}

fn annotation(set: &ReplicaSet, key: &str) -> Option<i32> {
    set.metadata.annotations.as_ref()?.get(key)?.parse().ok()
}

fn revision(set: &ReplicaSet) -> i64 {
    let annotations = set.metadata.annotations.as_ref();
    annotations.and_then(|a| a.get(REVISION_ANNOTATION)).and_then(|t| t.parse().ok()).unwrap_or(0)
}

/// Returns the template without the `pod-template-hash` label.
fn without_hash_label(template: Option<&PodTemplateSpec>) -> PodTemplateSpec {
    let mut template = template.cloned().unwrap_or_default();
    if let Some(labels) = template.metadata.as_mut().and_then(|m| m.labels.as_mut()) {
        labels.remove(POD_TEMPLATE_HASH_LABEL);
    }
    template
}

/// Normalizes a template for comparison: drops the hash label and writes resource quantities in one
/// notation, so that `1Ki` equals `1024`.
fn normalized_template(template: Option<&PodTemplateSpec>) -> PodTemplateSpec {
    let mut template = without_hash_label(template);
    let Some(spec) = &mut template.spec else { return template };
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());

    for resources in containers.filter_map(|c| c.resources.as_mut()).chain(&mut spec.resources) {
        for (_, amount) in resources.requests.iter_mut().chain(&mut resources.limits).flatten() {
            if let Ok(parsed) = apimachinery::quantity::Quantity::parse(&amount.0) {
                amount.0 = format!("{}m", parsed.milli_value());
            }
        }
    }

    template
}

/// Returns the oldest ReplicaSet whose template equals the Deployment's.
pub(crate) fn find_new_replica_set<'a>(
    deployment: &Deployment,
    sets: &'a [Arc<ReplicaSet>],
) -> Option<&'a Arc<ReplicaSet>> {
    let desired = normalized_template(Some(&deployment.spec.template));
    sets.iter().find(|set| normalized_template(set.spec.template.as_ref()) == desired)
}

fn new_replica_set_name(deployment: &Deployment) -> String {
    let name = deployment.metadata.name.as_deref().unwrap_or_default();
    let hash = hash(deployment);
    // Truncate, because names are limited to 253 characters.
    format!("{name:.0$}-{hash}", 252 - hash.len())
}

fn hash(deployment: &Deployment) -> String {
    let template = without_hash_label(Some(&deployment.spec.template));
    template_hash(&template, deployment.status.as_ref().and_then(|s| s.collision_count))
}

/// Returns `maxSurge` and `maxUnavailable` as pod counts.
pub(crate) fn resolve_fenceposts(spec: &DeploymentSpec) -> RollingUpdateLimits {
    let desired = spec.replicas.unwrap_or(1);
    let strategy = spec.strategy.as_ref();
    if strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate") {
        return RollingUpdateLimits::default();
    }

    let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
    let resolve = |value: Option<&IntOrString>, round_up: bool| match value {
        Some(IntOrString::Int(count)) => *count,
        Some(IntOrString::String(text)) => {
            let percent: i32 = text.trim_end_matches('%').parse().unwrap_or(0);
            let exact = i64::from(percent) * i64::from(desired);
            let rounded = if round_up { (exact + 99) / 100 } else { exact / 100 };
            i32::try_from(rounded).unwrap_or(i32::MAX)
        }
        None => 1,
    };

    let surge = resolve(rolling.and_then(|r| r.max_surge.as_ref()), true);
    let mut unavailable = resolve(rolling.and_then(|r| r.max_unavailable.as_ref()), false);
    if surge == 0 && unavailable == 0 {
        // A rollout cannot progress if both are zero.
        unavailable = 1;
    }

    RollingUpdateLimits { max_surge: surge, max_unavailable: unavailable.min(desired) }
}

/// Returns the patch and the event that scale a ReplicaSet to `count`, or `None` if it is up to
/// date.
fn scale_actions(state: &DeploymentState, set: &ReplicaSet, count: i32) -> Option<[Action; 2]> {
    let spec = &state.deployment.spec;
    let desired = spec.replicas.unwrap_or(1);
    let maximum = desired.saturating_add(resolve_fenceposts(spec).max_surge);
    let current = replicas(set);
    let annotations_current = annotation(set, DESIRED_REPLICAS_ANNOTATION) == Some(desired)
        && annotation(set, MAX_REPLICAS_ANNOTATION) == Some(maximum);

    if current == count && annotations_current {
        return None;
    }

    let patch = json!({
        "metadata": {"annotations": {DESIRED_REPLICAS_ANNOTATION: desired.to_string(), MAX_REPLICAS_ANNOTATION: maximum.to_string()}},
        "spec": {"replicas": count}
    });

    let direction = if count >= current { "up" } else { "down" };
    let name = set.metadata.name.as_deref().unwrap_or_default();
    let message = format!("Scaled {direction} replica set {name} from {current} to {count}");
    let event = Action::event(&*state.deployment, EventType::Normal, "ScalingReplicaSet", message);

    Some([Action::merge_if_unchanged(set, patch), event])
}

fn scale_replica_set(plan: Plan, state: &DeploymentState, set: &ReplicaSet, count: i32) -> Plan {
    let current = replicas(set);
    match scale_actions(state, set, count) {
        None => plan,
        Some([patch, event]) if current != count => plan.push(patch).push(event),
        Some([patch, _]) => plan.push(patch),
    }
}

/// Plans the next step of a rollout.
fn rollout(plan: Plan, state: &DeploymentState, spec: &DeploymentSpec) -> Plan {
    let deployment = &*state.deployment;
    let desired = spec.replicas.unwrap_or(1);
    let RollingUpdateLimits { max_surge: surge, max_unavailable: unavailable } =
        resolve_fenceposts(spec);
    let total = total_replicas(&state.sets);
    let recreate = spec.strategy.as_ref().and_then(|s| s.type_.as_deref()) == Some("Recreate");
    let Some(new) = find_new_replica_set(deployment, &state.sets) else {
        let old = state.sets.iter();
        let plan = if recreate {
            old.fold(plan, |plan, set| scale_replica_set(plan, state, set, 0))
        } else {
            plan
        };

        if recreate && (total > 0 || state.has_old_pods) {
            return plan;
        }

        let initial_replicas = (desired.saturating_add(surge) - total).clamp(0, desired);
        return create_replica_set(plan, state, spec, initial_replicas);
    };

    let plan = sync_new_replica_set(plan, state, new);
    let old: Vec<&Arc<ReplicaSet>> =
        state.sets.iter().filter(|set| set.metadata.uid != new.metadata.uid).collect();
    let complete = status::is_complete(deployment, new, &state.sets);
    let cleanup_if_complete =
        |plan| if complete { cleanup_old_replica_sets(plan, &old, spec) } else { plan };

    if recreate {
        let plan = old.iter().fold(plan, |plan, set| scale_replica_set(plan, state, set, 0));
        let waiting = old.iter().any(|set| replicas(set) > 0) || state.has_old_pods;
        return if waiting {
            plan
        } else {
            cleanup_if_complete(scale_replica_set(plan, state, new, desired))
        };
    }

    // Scale the new ReplicaSet up as far as `maxSurge` allows. Otherwise scale the old ones down.
    let surge_headroom = desired.saturating_add(surge) - total;
    let count = replicas(new).saturating_add(surge_headroom.max(0)).min(desired);
    if count != replicas(new) || replicas(new) > desired {
        return scale_replica_set(plan, state, new, count.min(desired));
    }

    let plan = scale_replica_set(plan, state, new, replicas(new));
    cleanup_if_complete(scale_down_old_replica_sets(
        plan,
        state,
        &old,
        new,
        desired - unavailable,
        total,
    ))
}

/// Scales old ReplicaSets down: unavailable pods first, then as many as `minimum` availability
/// allows.
fn scale_down_old_replica_sets(
    mut plan: Plan,
    state: &DeploymentState,
    old: &[&Arc<ReplicaSet>],
    new: &ReplicaSet,
    minimum: i32,
    total: i32,
) -> Plan {
    let new_unavailable = (replicas(new) - available(new)).max(0);
    let mut scale_down_budget = (total - minimum).saturating_sub(new_unavailable).max(0);
    let mut counts: Vec<i32> = old.iter().map(|set| replicas(set)).collect();

    for (set, count) in old.iter().zip(&mut counts) {
        let unhealthy = (*count - available(set)).clamp(0, scale_down_budget);
        *count -= unhealthy;
        scale_down_budget -= unhealthy;
    }

    let total_available: i32 = state.sets.iter().map(|set| available(set)).sum();
    let mut scale_down_budget = (total_available - minimum).clamp(0, scale_down_budget);
    for (set, count) in old.iter().zip(&mut counts) {
        let reduction = (*count).min(available(set)).min(scale_down_budget);
        *count -= reduction;
        scale_down_budget -= reduction;
    }

    for (set, count) in old.iter().zip(counts) {
        if count != replicas(set) {
            plan = scale_replica_set(plan, state, set, count);
        }
    }

    plan
}

/// Handles a change of `spec.replicas`. During a rollout, scales the active ReplicaSets
/// proportionally.
fn scale_proportionally(plan: Plan, state: &DeploymentState) -> Plan {
    let spec = &state.deployment.spec;
    let desired = spec.replicas.unwrap_or(1);
    let new = find_new_replica_set(&state.deployment, &state.sets);
    let mut running: Vec<&Arc<ReplicaSet>> =
        state.sets.iter().filter(|set| replicas(set) > 0).collect();

    if let [] | [_] = running.as_slice() {
        let target = running.first().copied().or(new).or(state.sets.last());
        return target.map_or(plan.clone(), |set| scale_replica_set(plan, state, set, desired));
    }

    let saturated = |set: &Arc<ReplicaSet>| {
        [Some(replicas(set)), Some(available(set)), annotation(set, DESIRED_REPLICAS_ANNOTATION)]
            == [Some(desired); 3]
    };

    if let Some(new) = new.filter(|new| saturated(new)) {
        // The rollout is complete, but other ReplicaSets may have been adopted since.
        let old = running.iter().filter(|set| set.metadata.uid != new.metadata.uid);
        return old.fold(plan, |plan, set| scale_replica_set(plan, state, set, 0));
    }

    if spec.strategy.as_ref().and_then(|s| s.type_.as_deref()) == Some("Recreate") {
        // The old ReplicaSets are about to be scaled to zero, so only update their annotations.
        return running
            .iter()
            .fold(plan, |plan, set| scale_replica_set(plan, state, set, replicas(set)));
    }

    let allowed =
        if desired > 0 { desired.saturating_add(resolve_fenceposts(spec).max_surge) } else { 0 };
    let delta = allowed - total_replicas(running.iter().copied());

    // The largest ReplicaSet absorbs the rounding remainder. On a tie, the newer grows and the
    // older shrinks.
    if delta > 0 {
        running.reverse();
    }

    running.sort_by_key(|set| std::cmp::Reverse(replicas(set)));
    let status_replicas = state.deployment.status.as_ref().and_then(|s| s.replicas);
    let mut distributed: i32 = 0;
    let mut counts: Vec<i32> = Vec::with_capacity(running.len());

    for set in &running {
        // The ReplicaSet's share is its fraction of the previous maximum, applied to the new one
        // and rounded.
        let maximum = annotation(set, MAX_REPLICAS_ANNOTATION)
            .filter(|m| *m > 0)
            .or(status_replicas)
            .unwrap_or(0)
            .max(1);

        let exact = i64::from(replicas(set)) * i64::from(allowed);
        let share = (2 * exact + i64::from(maximum)) / (2 * i64::from(maximum));
        let share = i32::try_from(share).unwrap_or(i32::MAX) - replicas(set);
        let remaining = delta.saturating_sub(distributed);

        let share = match delta.cmp(&0) {
            Ordering::Greater => share.min(remaining),
            Ordering::Less => share.max(remaining),
            Ordering::Equal => 0,
        };
        distributed = distributed.saturating_add(share);
        counts.push(replicas(set) + share);
    }

    if let Some(first) = counts.first_mut() {
        *first = first.saturating_add(delta.saturating_sub(distributed)).max(0);
    }

    running
        .iter()
        .zip(counts)
        .fold(plan, |plan, (set, count)| scale_replica_set(plan, state, set, count))
}

fn next_revision(state: &DeploymentState, except: Option<&ReplicaSet>) -> i64 {
    let others =
        state.sets.iter().filter(|set| except.is_none_or(|e| e.metadata.uid != set.metadata.uid));
    others.map(|set| revision(set)).max().unwrap_or(0) + 1
}

/// Creates the ReplicaSet for the current template.
fn create_replica_set(
    plan: Plan,
    state: &DeploymentState,
    spec: &DeploymentSpec,
    count: i32,
) -> Plan {
    let deployment = &*state.deployment;
    let hash = hash(deployment);
    let revision_number = next_revision(state, None).to_string();
    let mut template = spec.template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();

    labels.insert(POD_TEMPLATE_HASH_LABEL.into(), hash.clone());
    let labels = labels.clone();
    let mut selector: LabelSelector = spec.selector.clone();
    selector.match_labels.get_or_insert_default().insert(POD_TEMPLATE_HASH_LABEL.into(), hash);

    let mut annotations = annotations_to_copy(deployment);
    let desired = spec.replicas.unwrap_or(1);
    annotations.insert(REVISION_ANNOTATION.into(), revision_number.clone());
    annotations.insert(DESIRED_REPLICAS_ANNOTATION.into(), desired.to_string());

    annotations.insert(
        MAX_REPLICAS_ANNOTATION.into(),
        (desired.saturating_add(resolve_fenceposts(spec).max_surge)).to_string(),
    );

    let mut set = ReplicaSet::default();
    let name = new_replica_set_name(deployment);
    set.metadata.name = Some(name.clone());
    set.metadata.namespace.clone_from(&deployment.metadata.namespace);
    set.metadata.labels = Some(labels);
    set.metadata.annotations = Some(annotations);
    set.metadata.owner_references = Some(vec![controller_ref(deployment)]);

    let set_spec = &mut set.spec;
    set_spec.replicas = Some(count);
    set_spec.min_ready_seconds = spec.min_ready_seconds;
    set_spec.selector = selector;
    set_spec.template = Some(template);

    let message = format!("Scaled up replica set {name} from 0 to {count}");
    let plan = plan.push(Action::create(&set));
    let plan = if count > 0 {
        plan.push(Action::event(deployment, EventType::Normal, "ScalingReplicaSet", message))
    } else {
        plan
    };
    set_deployment_revision(plan, deployment, &revision_number)
}

fn annotations_to_copy(deployment: &Deployment) -> BTreeMap<String, String> {
    let mut annotations = deployment.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !ANNOTATIONS_TO_SKIP.contains(&key.as_str()));
    annotations
}

/// Sets the Deployment's revision annotation through the status subresource, which does not bump
/// the generation.
fn set_deployment_revision(plan: Plan, deployment: &Deployment, revision_number: &str) -> Plan {
    let annotations = deployment.metadata.annotations.as_ref();
    if annotations.and_then(|a| a.get(REVISION_ANNOTATION)).is_some_and(|n| n == revision_number) {
        return plan;
    }

    let patch = json!({"metadata": {"annotations": {REVISION_ANNOTATION: revision_number}}});
    plan.push(Action::patch_status(deployment, Patch::Merge(patch)))
}

/// Gives the new ReplicaSet the highest revision, also after a rollback, and syncs its annotations
/// and `minReadySeconds`.
fn sync_new_replica_set(plan: Plan, state: &DeploymentState, new: &ReplicaSet) -> Plan {
    let next = next_revision(state, Some(new));
    let current_revision = revision(new);
    let revision_number = current_revision.max(next).to_string();
    let mut patch = serde_json::Map::new();
    let mut annotations: Value = json!(annotations_to_copy(&state.deployment));
    let existing = new.metadata.annotations.clone().unwrap_or_default();

    if current_revision < next {
        annotations[REVISION_ANNOTATION] = json!(revision_number);
        if let Some(history) = append_revision_history(&existing, current_revision) {
            annotations[REVISION_HISTORY_ANNOTATION] = json!(history);
        }
    }

    let differs = annotations.as_object().is_some_and(|desired| {
        desired.iter().any(|(k, v)| existing.get(k).map(String::as_str) != v.as_str())
    });

    if differs {
        patch.insert("metadata".into(), json!({ "annotations": annotations }));
    }

    let desired = state.deployment.spec.min_ready_seconds;
    if new.spec.min_ready_seconds.unwrap_or(0) != desired.unwrap_or(0) {
        patch.insert("spec".into(), json!({ "minReadySeconds": desired.unwrap_or(0) }));
    }

    let plan = if patch.is_empty() { plan } else { plan.push(Action::merge(new, patch.into())) };
    set_deployment_revision(plan, &state.deployment, &revision_number)
}

/// Returns the revision history with the outgoing revision appended, dropping the oldest entries to
/// fit.
fn append_revision_history(
    existing: &BTreeMap<String, String>,
    current_revision: i64,
) -> Option<String> {
    existing.get(REVISION_ANNOTATION)?;
    let current_revision = current_revision.to_string();
    let history = existing
        .get(REVISION_HISTORY_ANNOTATION)
        .map(String::as_str)
        .filter(|history| !history.is_empty());

    let Some(mut history) = history else { return Some(current_revision) };
    while history.len() + 1 + current_revision.len() > HISTORY_BYTES_MAX {
        history = history.split_once(',')?.1;
    }

    Some(format!("{history},{current_revision}"))
}

/// Deletes empty old ReplicaSets beyond `revisionHistoryLimit`.
fn cleanup_old_replica_sets(plan: Plan, old: &[&Arc<ReplicaSet>], spec: &DeploymentSpec) -> Plan {
    let keep = usize::try_from(spec.revision_history_limit.unwrap_or(10)).unwrap_or(0);
    let mut empty: Vec<&ReplicaSet> = old
        .iter()
        .map(|set| &***set)
        .filter(|set| {
            let remaining = set.status.as_ref().map_or(0, |s| s.replicas);
            replicas(set) == 0 && remaining == 0 && set.metadata.deletion_timestamp.is_none()
        })
        .collect();
    empty.sort_by_key(|set| revision(set));

    let excess = empty.len().saturating_sub(keep);
    plan.push_each(empty.into_iter().take(excess), Action::delete)
}

/// Requeues after `seconds`, and at least one second.
pub(crate) fn requeue_after_seconds(plan: Plan, seconds: i64) -> Plan {
    plan.requeue_after(Duration::from_secs(seconds.max(1).unsigned_abs()))
}

#[cfg(test)]
mod tests;
