//! The StatefulSet controller: manages pods with stable ordinals and their PVCs, with ordered or
//! parallel scaling and rolling updates.
//!
//! Upstream: `pkg/controller/statefulset`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use client::plan::controller_ref;
use client::{Action, Cache, Controller, Error, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{
    self as core, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use crate::creation_limits::{CreationBatch, PendingPodLimit, slow_start_pods};
use crate::history::{
    self, REVISION_HASH_LABEL, SyncedRevisions, UpdateRevision, pod_revision_hash,
};
use crate::pod_control::{
    ClaimedObjects, claim_objects, is_controlled, is_ready, is_terminal, metadata_from_template,
    potential_adopters, scaled_int_or_percent, seconds_until_available, selects_object,
};
use crate::replacement_backoff::{self, Backoff};
use crate::slim_pod::Pod;

const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// Delay between batches that contain only claims. Unlike pods, claims do not wake the controller.
const CLAIM_BATCH_INTERVAL: Duration = Duration::from_secs(5);

/// A StatefulSet with its pods, PVCs and ControllerRevisions.
#[derive(Debug)]
pub struct StatefulSetState {
    set: Arc<StatefulSet>,
    /// Pods controlled by the StatefulSet, whether or not they match its selector.
    owned: Vec<Arc<Pod>>,
    /// Matching pods without a controller whose names fit the StatefulSet.
    orphans: Vec<Arc<Pod>>,
    /// The PVCs that are named after one of its claim templates.
    claims: Vec<Arc<PersistentVolumeClaim>>,
    revisions: Vec<Arc<ControllerRevision>>,
    /// Matching revisions without a controller, such as those orphaned by an earlier StatefulSet of
    /// the same name.
    orphaned_revisions: Vec<Arc<ControllerRevision>>,
    /// Names of the namespace's other revisions, for detecting hash collisions.
    other_revision_names: BTreeSet<String>,
    /// Set if its pods have failed.
    backoff: Option<Backoff>,
}

/// Reconciles StatefulSets.
#[derive(Debug)]
pub struct StatefulSetController;

fn selector(set: &StatefulSet) -> Option<&LabelSelector> {
    Some(&set.spec.selector)
}

/// Parses a pod's ordinal from its name.
fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let name = pod.metadata.name.as_deref()?;
    let suffix = name.strip_prefix(set.metadata.name.as_deref()?)?.strip_prefix('-')?;
    suffix.parse().ok().filter(|n: &i32| n.to_string() == suffix)
}

/// Splits the name of a claim, `<template>-<set>-<ordinal>`, into the template and the ordinal.
fn parse_claim_name<'a>(
    set_name: &str,
    claim: &'a PersistentVolumeClaim,
) -> Option<(&'a str, i32)> {
    let (rest, ordinal) = claim.metadata.name.as_deref()?.rsplit_once('-')?;
    let template = rest.strip_suffix(set_name)?.strip_suffix('-')?;
    Some((template, ordinal.parse().ok()?))
}

impl Controller for StatefulSetController {
    const NAME: &'static str = "statefulset";
    type State = StatefulSetState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("StatefulSet"),
        Trigger::keys("Pod", replacement_backoff::record_failure::<StatefulSet>),
        Trigger::owner_of("Pod"),
        Trigger::owner_of("ControllerRevision"),
        Trigger::keys("Pod", |cache, changed| {
            potential_adopters::<StatefulSet, Pod>(cache, changed, |set, pod| {
                selects_object(selector(set), pod)
            })
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<StatefulSetState> {
        let backoff = replacement_backoff::observe::<StatefulSet>(cache, key).overall;
        let set = cache.get_by_key::<StatefulSet>(key)?;
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let revisions = cache.by_index::<ControllerRevision>("owner", uid);
        let owned_uids = revisions.iter().map(|r| r.metadata.uid.clone()).collect_set();
        let others = cache.by_index::<ControllerRevision>("namespace", &key.namespace);
        let others = others.iter().filter(|r| !owned_uids.contains(&r.metadata.uid));

        // Adopt terminal pods too, because they occupy names that the StatefulSet needs.
        let mut orphans = cache.by_index::<Pod>("orphans", &key.namespace);
        orphans.retain(|pod| {
            pod.metadata.deletion_timestamp.is_none()
                && selects_object(selector(&set), &**pod)
                && ordinal(&set, pod).is_some()
        });

        let templates = template_names(&set);
        let mut claims = Vec::new();
        if !templates.is_empty() {
            claims = cache.by_index::<PersistentVolumeClaim>("namespace", &key.namespace);
            claims.retain(|claim| {
                parse_claim_name(&key.name, claim).is_some_and(|(name, _)| templates.contains(name))
            });
        }

        Some(StatefulSetState {
            owned: cache.by_index::<Pod>("owner", uid),
            orphans,
            claims,
            orphaned_revisions: others
                .clone()
                .filter(|r| {
                    !is_controlled(&r.metadata) && selects_object(selector(&set), r.as_ref())
                })
                .cloned()
                .collect(),
            other_revision_names: others.filter_map(|r| r.metadata.name.clone()).collect_set(),
            revisions,
            set,
            backoff,
        })
    }

    fn reconcile(state: &StatefulSetState, now: Timestamp) -> Plan {
        let set = &*state.set;
        let spec = &set.spec;
        let plan =
            claim_objects(Plan::new(), set, selector(set), &[], &state.orphaned_revisions).plan;

        if !plan.is_empty() {
            return plan;
        }

        let ClaimedObjects { plan, owned } =
            claim_objects(plan, set, selector(set), &state.owned, &state.orphans);

        // Wait until adoption completes, or the pods would be created again.
        if !plan.is_empty() {
            return plan;
        }

        let status = set.status.clone().unwrap_or_default();
        let is_name_taken = |name: &str| state.other_revision_names.contains(name);
        let SyncedRevisions { plan, newest } = if set.metadata.deletion_timestamp.is_some() {
            let update = status.update_revision.clone().unwrap_or_default();
            let newest = Some(UpdateRevision { name: update, hash: String::new() });
            SyncedRevisions { plan, newest }
        } else {
            let collisions = status.collision_count;
            history::sync_revisions(
                plan,
                set,
                &spec.template,
                &state.revisions,
                collisions,
                is_name_taken,
            )
        };

        let Some(update) = newest else {
            let count = json!({"collisionCount": status.collision_count.unwrap_or(0) + 1});
            return plan.status(set, count);
        };

        // The previous revision stays current until all pods are updated.
        let current = status.current_revision.clone().filter(|name| !name.is_empty());
        let previous = current.and_then(|name| {
            let has_name = |r: &&Arc<ControllerRevision>| r.metadata.name.as_deref() == Some(&name);
            let revision = state.revisions.iter().find(has_name)?;
            Some((name.clone(), history::template(revision)?))
        });

        let (current, template) =
            previous.unwrap_or_else(|| (update.name.clone(), spec.template.clone()));
        let sync = StatefulSetSync {
            set,
            spec,
            pods: &owned,
            pods_by_ordinal: owned
                .iter()
                .filter_map(|pod| Some((ordinal(set, pod)?, &**pod)))
                .collect_map(),
            claims: &state.claims,
            claim_names: state
                .claims
                .iter()
                .filter_map(|c| c.metadata.name.as_deref())
                .collect_set(),
            current: Revision { name: &current, template: &template },
            update: Revision { name: &update.name, template: &spec.template },
            backoff: state.backoff.filter(|backoff| backoff.remaining(now).is_some()),
            now,
        };

        let names =
            owned.iter().map(|pod| pod_revision_hash(pod)).chain([current.as_str(), &update.name]);
        let prefix = format!("{}-", sync.name());
        let live_hashes = names.filter_map(|name| name.strip_prefix(&prefix)).collect_set();
        let mut plan =
            history::prune(plan, &state.revisions, &live_hashes, spec.revision_history_limit);

        if set.metadata.deletion_timestamp.is_none() {
            plan = sync.update_pods(plan);
        }

        sync.update_status(plan, &current, &update.name)
    }

    fn on_error(state: &StatefulSetState, _: &Error, now: Timestamp) -> Plan {
        Self::reconcile(state, now).retain_status_updates()
    }
}

/// Returns the volume claim templates with their names.
fn templates(set: &StatefulSet) -> impl Iterator<Item = (&str, &PersistentVolumeClaim)> {
    let templates = set.spec.volume_claim_templates.iter().flatten();
    templates.filter_map(|t| Some((t.metadata.name.as_deref()?, t)))
}

fn template_names(set: &StatefulSet) -> BTreeSet<&str> {
    templates(set).map(|(name, _)| name).collect_set()
}

/// A ControllerRevision from which pods are created.
#[derive(Clone, Copy)]
struct Revision<'a> {
    name: &'a str,
    template: &'a PodTemplateSpec,
}

/// The inputs of one StatefulSet reconcile.
struct StatefulSetSync<'a> {
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    pods: &'a [Arc<Pod>],
    pods_by_ordinal: BTreeMap<i32, &'a Pod>,
    claims: &'a [Arc<PersistentVolumeClaim>],
    claim_names: BTreeSet<&'a str>,
    current: Revision<'a>,
    update: Revision<'a>,
    /// Set while new pods must wait.
    backoff: Option<Backoff>,
    now: Timestamp,
}

impl<'a> StatefulSetSync<'a> {
    fn name(&self) -> &str {
        self.set.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns the ordinals that should have pods.
    fn desired_ordinals(&self) -> std::ops::Range<i32> {
        let start = self.spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
        start..start.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    fn pod(&self, pod_ordinal: i32) -> Option<&'a Pod> {
        self.pods_by_ordinal.get(&pod_ordinal).copied()
    }

    /// Returns the pods with a desired ordinal, in order. Iterates over pods, because there can be
    /// billions of desired ordinals.
    fn desired_pods(&self) -> impl DoubleEndedIterator<Item = (i32, &'a Pod)> {
        let desired = self.desired_ordinals();
        let pods = self.pods_by_ordinal.iter().map(|(ordinal, pod)| (*ordinal, *pod));
        pods.filter(move |(ordinal, _)| desired.contains(ordinal))
    }

    /// Returns the seconds until the pod is available, or `None` if it is not ready.
    fn seconds_until_available(&self, pod: &Pod) -> Option<i64> {
        if pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        seconds_until_available(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        self.seconds_until_available(pod) == Some(0)
    }

    fn is_rolling_update(&self) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        strategy.and_then(|s| s.type_.as_deref()).unwrap_or("RollingUpdate") == "RollingUpdate"
    }

    /// Returns the lowest ordinal that a rolling update replaces.
    fn partition_ordinal(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let partition = rolling.and_then(|r| r.partition).unwrap_or(0);
        self.desired_ordinals().start.saturating_add(partition)
    }

    fn max_unavailable(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let limit = rolling.and_then(|r| r.max_unavailable.as_ref());

        match limit {
            // This percentage is rounded down.
            Some(IntOrString::String(_)) => {
                scaled_int_or_percent(limit, 100, 0).saturating_mul(self.spec.replicas.unwrap_or(1))
                    / 100
            }
            _ => scaled_int_or_percent(limit, 0, 1),
        }
        .max(1)
    }

    /// Returns the revision for a new pod with this ordinal.
    fn revision(&self, pod_ordinal: i32) -> Revision<'a> {
        let is_below_partition = self.is_rolling_update() && pod_ordinal < self.partition_ordinal();
        if is_below_partition { self.current } else { self.update }
    }

    /// Plans pod and PVC changes: one step with `OrderedReady`, all possible steps with `Parallel`.
    fn update_pods(&self, plan: Plan) -> Plan {
        let (ControlFlow::Continue(plan) | ControlFlow::Break(plan)) = self.run_steps(plan);
        plan
    }

    /// Runs the steps in order. A step returns `Break` if the later ones must wait for it.
    fn run_steps(&self, plan: Plan) -> ControlFlow<Plan, Plan> {
        let plan = self.sync_claim_owners(plan);
        let plan = self.ensure_replicas(plan)?;
        let plan = self.scale_down(plan)?;

        ControlFlow::Continue(if self.is_rolling_update() {
            self.rolling_update(plan)
        } else {
            plan
        })
    }

    fn delete_pod(&self, plan: Plan, pod: &Pod) -> Plan {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let operation = format!("delete Pod {name} in StatefulSet {}", self.name());
        plan.push(
            Action::delete(pod)
                .with_event(self.set, "SuccessfulDelete", format!("{operation} successful"))
                .with_failure_event("FailedDelete", format!("{operation} failed error: {{}}")),
        )
    }

    /// Creates missing pods and replaces terminal ones. Returns `Break` if later steps must wait.
    fn ensure_replicas(&self, mut plan: Plan) -> ControlFlow<Plan, Plan> {
        let missing = self.desired_ordinals().filter(|ordinal| self.pod(*ordinal).is_none());
        let mut missing: Vec<i32> = missing.take(slow_start_pods(self.pods.len())).collect();

        // An ordered set has at most one pod that it waits for.
        if !missing.is_empty() && !self.is_ordered() {
            let limit = PendingPodLimit::new(self.pods, self.spec);
            missing.truncate(limit.available());
            plan = plan.push_optional(limit.warning(self.set));
        }

        // A failed pod stays until it can be replaced, because its status has the cause.
        if let Some(backoff) = self.backoff
            && (!missing.is_empty() || self.desired_pods().any(|(_, pod)| is_terminal(pod)))
        {
            return ControlFlow::Break(backoff.retry_later(plan, self.set, self.now));
        }

        let mut batch = CreationBatch::default();
        let ordinals: BTreeSet<i32> =
            self.desired_pods().map(|(ordinal, _)| ordinal).chain(missing).collect_set();
        for pod_ordinal in ordinals {
            let Some(pod) = self.pod(pod_ordinal) else {
                plan = self.create_pod(plan, pod_ordinal, &mut batch);
                if self.is_ordered() {
                    return ControlFlow::Break(plan);
                }
                continue;
            };

            let terminating = pod.metadata.deletion_timestamp.is_some();
            if is_terminal(pod) && !terminating {
                plan = self.delete_pod(plan, pod);
                if self.is_ordered() {
                    return ControlFlow::Break(plan);
                }
                continue;
            }

            let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_NAME_LABEL));
            if !terminating && label != pod.metadata.name.as_ref() {
                plan = plan.push(Action::merge(
                    pod,
                    json!({"metadata": {"labels": {POD_NAME_LABEL: pod.metadata.name}}}),
                ));
            }

            // Recreate PVCs that were rejected or deleted before the pod could use them.
            if !terminating
                && pod.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Pending")
            {
                plan = self.create_claims(plan, pod_ordinal, &mut batch);
            }

            if !self.is_ordered() {
                continue;
            }

            match self.seconds_until_available(pod) {
                Some(0) => {}
                Some(wait) => {
                    let wait = Duration::from_secs(wait.unsigned_abs());
                    return ControlFlow::Break(plan.requeue_after(wait));
                }
                None => {
                    // Delete an unready pod of an abandoned revision, which would block a rollback.
                    // An unready pod of the current revision blocks the rollout, as it does
                    // upstream.
                    let stale = self.is_rolling_update()
                        && pod_revision_hash(pod) != self.current.name
                        && !terminating
                        && pod_ordinal >= self.partition_ordinal()
                        && pod_revision_hash(pod) != self.update.name;
                    let plan = if stale { self.delete_pod(plan, pod) } else { plan };
                    return ControlFlow::Break(plan);
                }
            }
        }

        ControlFlow::Continue(plan)
    }

    /// Creates as many of a pod's missing claims as fit into `batch`.
    fn create_claims(&self, mut plan: Plan, pod_ordinal: i32, batch: &mut CreationBatch) -> Plan {
        let pod_name = format!("{}-{pod_ordinal}", self.name());
        for (template, claim) in templates(self.set) {
            let name = format!("{template}-{}-{pod_ordinal}", self.name());
            if self.claim_names.contains(name.as_str()) {
                continue;
            }
            if batch.is_full() {
                break;
            }

            let subject = format!("Pod {pod_name} in StatefulSet {}", self.name());
            let failure = format!("create Claim {name} for {subject} failed error: {{}}");
            plan = plan.push(
                batch.add(
                    Action::create(&self.new_claim(name, claim))
                        .with_event(
                            self.set,
                            "SuccessfulCreate",
                            format!("create Claim {{}} {subject} success"),
                        )
                        .with_failure_event("FailedCreate", failure),
                ),
            );

            if batch.is_full() {
                return plan.requeue_after(CLAIM_BATCH_INTERVAL);
            }
        }

        plan
    }

    /// Creates a pod after all of its claims, if they fit into `batch`.
    fn create_pod(&self, plan: Plan, pod_ordinal: i32, batch: &mut CreationBatch) -> Plan {
        let plan = self.create_claims(plan, pod_ordinal, batch);
        if batch.is_full() {
            return plan;
        }

        let operation = format!("create Pod {0}-{pod_ordinal} in StatefulSet {0}", self.name());
        plan.push(
            batch.add(
                Action::create(&self.new_pod(pod_ordinal))
                    .with_event(self.set, "SuccessfulCreate", format!("{operation} successful"))
                    .with_failure_event("FailedCreate", format!("{operation} failed error: {{}}")),
            ),
        )
    }

    fn new_claim(&self, name: String, template: &PersistentVolumeClaim) -> PersistentVolumeClaim {
        let mut claim = template.clone();
        claim.metadata.name = Some(name);
        claim.metadata.namespace.clone_from(&self.set.metadata.namespace);

        let labels = claim.metadata.labels.get_or_insert_default();
        let selected = self.spec.selector.match_labels.clone().unwrap_or_default();
        labels.extend(selected);
        claim.metadata.owner_references = Some(self.claim_owners(&claim, None));
        claim.status = None;

        claim
    }

    fn new_pod(&self, pod_ordinal: i32) -> core::Pod {
        let Revision { name: revision, template } = self.revision(pod_ordinal);
        let template = template.clone();
        let name = format!("{}-{pod_ordinal}", self.name());
        let mut metadata = metadata_from_template(template.metadata);
        metadata.name = Some(name.clone());
        metadata.generate_name = Some(format!("{}-", self.name()));
        metadata.namespace.clone_from(&self.set.metadata.namespace);
        metadata.owner_references = Some(vec![controller_ref(self.set)]);

        let labels = metadata.labels.get_or_insert_default();
        labels.insert(REVISION_HASH_LABEL.to_owned(), revision.to_owned());
        labels.insert(POD_NAME_LABEL.to_owned(), name.clone());
        labels.insert(POD_INDEX_LABEL.to_owned(), pod_ordinal.to_string());

        let mut spec = template.spec.unwrap_or_default();
        spec.hostname = Some(name.clone());
        spec.subdomain.clone_from(&self.spec.service_name);

        let mut volumes = spec.volumes.take().unwrap_or_default();
        let replaced = template_names(self.set);
        volumes.retain(|v| !replaced.contains(v.name.as_str()));

        for (template, _) in templates(self.set) {
            let source = PersistentVolumeClaimVolumeSource {
                claim_name: format!("{template}-{name}"),
                read_only: None,
            };

            volumes.push(Volume {
                name: template.to_owned(),
                persistent_volume_claim: Some(source),
                ..Volume::default()
            });
        }

        spec.volumes = Some(volumes).filter(|v| !v.is_empty());
        core::Pod { metadata, spec: Some(spec), status: None }
    }

    /// Deletes surplus pods, highest ordinal first. Returns `Break` if later steps must wait.
    fn scale_down(&self, mut plan: Plan) -> ControlFlow<Plan, Plan> {
        let desired = self.desired_ordinals();
        let mut condemned: Vec<(i32, &Pod)> = self
            .pods
            .iter()
            .filter_map(|pod| Some((ordinal(self.set, pod)?, &**pod)))
            .filter(|(pod_ordinal, _)| !desired.contains(pod_ordinal))
            .collect();
        condemned.sort_by_key(|(pod_ordinal, _)| std::cmp::Reverse(*pod_ordinal));

        let replicas = self.pods.iter().map(|p| &**p);

        // Do not wait for terminal pods, which never become available.
        let is_unhealthy = |pod: &Pod| !self.is_available(pod) && !is_terminal(pod);
        let unhealthy = replicas.filter(|pod| is_unhealthy(pod));
        let first_unhealthy = unhealthy.min_by_key(|pod| ordinal(self.set, pod));
        let first_unhealthy = first_unhealthy.and_then(|pod| pod.metadata.uid.as_deref());

        for (_, pod) in condemned {
            if pod.metadata.deletion_timestamp.is_some() {
                if self.is_ordered() {
                    return ControlFlow::Break(plan);
                }
                continue;
            }

            let is_first_unhealthy = first_unhealthy == pod.metadata.uid.as_deref();
            if self.is_ordered() && is_unhealthy(pod) && !is_first_unhealthy {
                return ControlFlow::Break(plan);
            }

            plan = self.delete_pod(plan, pod);
            if self.is_ordered() {
                return ControlFlow::Break(plan);
            }
        }

        ControlFlow::Continue(plan)
    }

    /// Deletes outdated pods, highest ordinal first, within `maxUnavailable`.
    fn rolling_update(&self, mut plan: Plan) -> Plan {
        let first_updated = self.partition_ordinal();
        let replicas = || self.desired_pods().map(|(_, pod)| pod);
        let missing = self.desired_ordinals().len() - replicas().count();
        let unhealthy = replicas().filter(|pod| !self.is_available(pod)).count() + missing;
        let mut budget =
            usize::try_from(self.max_unavailable()).unwrap_or(1).saturating_sub(unhealthy);

        for (_, pod) in
            self.desired_pods().rev().take_while(|(ordinal, _)| *ordinal >= first_updated)
        {
            if pod_revision_hash(pod) == self.update.name
                || pod.metadata.deletion_timestamp.is_some()
            {
                continue;
            }

            // Deleting a pod that is already unavailable does not use up `maxUnavailable`.
            let already_unavailable = !self.is_available(pod);
            if budget == 0 && !already_unavailable {
                break;
            }

            budget = budget.saturating_sub(usize::from(!already_unavailable));
            plan = self.delete_pod(plan, pod);
        }

        plan
    }

    /// Returns a PVC's owners under the retention policy. `condemned` is its pod if a scale-down
    /// removes it.
    fn claim_owners(
        &self,
        claim: &PersistentVolumeClaim,
        condemned: Option<&Pod>,
    ) -> Vec<OwnerReference> {
        let policy = self.spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |policy: Option<&String>| policy.is_some_and(|p| p == "Delete");
        let when_deleted = deletes(policy.and_then(|p| p.when_deleted.as_ref()));
        let when_scaled = deletes(policy.and_then(|p| p.when_scaled.as_ref()));

        let is_managed_owner = |owner: &OwnerReference| {
            owner.kind == "StatefulSet" && owner.name == self.name()
                || owner.kind == "Pod" && owner.name.starts_with(&format!("{}-", self.name()))
        };

        let others = claim.metadata.owner_references.iter().flatten();
        let mut owners: Vec<OwnerReference> =
            others.filter(|o| !is_managed_owner(o)).cloned().collect();
        match condemned {
            _ if owners.iter().any(|owner| owner.controller == Some(true)) => {}
            Some(pod) if when_scaled => owners.push(controller_ref(pod)),
            _ if when_deleted => owners.push(controller_ref(self.set)),
            _ => {}
        }

        owners
    }

    /// Updates PVC owner references to match the retention policy.
    fn sync_claim_owners(&self, plan: Plan) -> Plan {
        let desired = self.desired_ordinals();
        let templates = template_names(self.set);
        let changes = self.claims.iter().filter_map(|claim| {
            let (_, pod_ordinal) = parse_claim_name(self.name(), claim)
                .filter(|(name, _)| templates.contains(name))?;
            let condemned =
                if desired.contains(&pod_ordinal) { None } else { self.pod(pod_ordinal) };

            if !desired.contains(&pod_ordinal) && condemned.is_none() {
                return None;
            }

            let owners = self.claim_owners(claim, condemned);
            let identities = |owners: &[OwnerReference]| -> BTreeSet<_> {
                owners.iter().map(|o| (o.uid.clone(), o.controller)).collect_set()
            };
            let existing = claim.metadata.owner_references.clone().unwrap_or_default();

            (identities(&owners) != identities(&existing)).then(|| {
                let owners = if owners.is_empty() { Value::Null } else { json!(owners) };
                Action::merge_if_unchanged(
                    &**claim,
                    json!({"metadata": {"ownerReferences": owners}}),
                )
            })
        });

        plan.push_each(changes.collect::<Vec<_>>(), |action| action)
    }

    fn update_status(&self, plan: Plan, current: &str, update: &str) -> Plan {
        let mut replicas = 0;
        let mut ready = 0;
        let mut available = 0;
        let mut current_replicas = 0;
        let mut updated_replicas = 0;
        let mut soonest: Option<i64> = None;

        // Pods that this plan deletes count towards neither revision.
        let being_deleted: BTreeSet<String> =
            plan.actions.iter().filter_map(deleted_name).collect_set();
        for pod in self.pods.iter().filter(|p| !is_terminal(p)) {
            replicas += 1;
            ready += i32::from(is_ready(pod));
            available += i32::from(self.is_available(pod));

            if let Some(wait) = self.seconds_until_available(pod).filter(|w| *w > 0) {
                soonest = Some(soonest.map_or(wait, |s| s.min(wait)));
            }

            let name = pod.metadata.name.as_deref().unwrap_or_default();
            if pod.metadata.deletion_timestamp.is_none() && !being_deleted.contains(name) {
                current_replicas += i32::from(pod_revision_hash(pod) == current);
                updated_replicas += i32::from(pod_revision_hash(pod) == update);
            }
        }

        let desired = self.spec.replicas.unwrap_or(1);
        let complete =
            self.is_rolling_update() && [updated_replicas, ready, replicas] == [desired; 3];
        let (current, current_replicas) =
            if complete { (update, updated_replicas) } else { (current, current_replicas) };
        let null_if_zero = |n: i32| if n == 0 { Value::Null } else { json!(n) };

        let plan = plan.status(
            self.set,
            json!({
                "replicas": replicas,
                "readyReplicas": null_if_zero(ready),
                "availableReplicas": available,
                "currentReplicas": null_if_zero(current_replicas),
                "updatedReplicas": null_if_zero(updated_replicas),
                "collisionCount": self.set.status.as_ref().and_then(|s| s.collision_count).unwrap_or(0),
                "currentRevision": current,
                "updateRevision": update,
                "observedGeneration": self.set.metadata.generation,
            }),
        );

        match soonest {
            Some(wait) => plan.requeue_after(Duration::from_secs(wait.unsigned_abs())),
            None => plan,
        }
    }
}

/// Returns the name of the object that an action deletes.
fn deleted_name(action: &Action) -> Option<String> {
    match &action.op {
        client::plan::Op::Delete { key, .. } => Some(key.name.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
