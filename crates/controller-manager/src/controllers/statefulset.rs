//! StatefulSets: pods with a number, a name and volumes of their own, made and unmade one after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::plan::controlled_by;
use client::{Action, Cache, Controller, Error, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use crate::creation_limits::{CreationBatch, PendingPodLimit, slow_start_pods};
use crate::history::{self, HASH, Newest, hash_of};
use crate::pod_control::{
    adopters, available_in, claim, inherited, is_controlled, is_ended, is_ready, picks, share,
};

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// Delay between batches that contain only claims. Unlike pods, claims do not wake the controller.
const CLAIM_BATCH_INTERVAL: Duration = Duration::from_secs(5);

/// A StatefulSet with its pods, claims and history.
#[derive(Debug)]
pub struct Seen {
    set: Arc<StatefulSet>,
    /// Controlled by the set, selected or not.
    own: Vec<Arc<Pod>>,
    /// Selected, named like one of the set's, and controlled by nobody.
    orphans: Vec<Arc<Pod>>,
    /// The claims of its namespace that its templates select.
    claims: Vec<Arc<PersistentVolumeClaim>>,
    revisions: Vec<Arc<ControllerRevision>>,
    /// Selected revisions that nobody controls, as a namesake leaves them.
    strays: Vec<Arc<ControllerRevision>>,
    /// Names of revisions that belong to others.
    taken: BTreeSet<String>,
}

/// The controller.
#[derive(Debug)]
pub struct StatefulSets;

fn selector(set: &StatefulSet) -> Option<&LabelSelector> {
    set.spec.as_ref().map(|s| &s.selector)
}

/// The number of a pod of this set, by its name.
fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let name = pod.metadata.name.as_deref()?;
    let number = name.strip_prefix(set.metadata.name.as_deref()?)?.strip_prefix('-')?;
    number.parse().ok().filter(|n: &i32| n.to_string() == number)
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

impl Controller for StatefulSets {
    const NAME: &'static str = "statefulset";
    type Seen = Seen;
    const WAKES: &'static [Wake] = &[
        Wake::own("StatefulSet"),
        Wake::owner_of("Pod"),
        Wake::owner_of("ControllerRevision"),
        Wake::keys("Pod", |cache, changed| {
            adopters::<StatefulSet, Pod>(cache, changed, |set, pod| picks(selector(set), pod))
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let set = cache.at::<StatefulSet>(key)?;
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let revisions = cache.find::<ControllerRevision>("owner", uid);
        let own: BTreeSet<_> = revisions.iter().map(|r| r.metadata.uid.clone()).collect();
        let others = cache.find::<ControllerRevision>("namespace", &key.namespace);
        let others = others.iter().filter(|r| !own.contains(&r.metadata.uid));
        // Also those that have ended: they have names that are needed.
        let mut orphans = cache.find::<Pod>("orphans", &key.namespace);
        orphans.retain(|pod| {
            pod.metadata.deletion_timestamp.is_none()
                && picks(selector(&set), &**pod)
                && ordinal(&set, pod).is_some()
        });
        let templates = template_names(&set);
        let mut claims = Vec::new();
        if !templates.is_empty() {
            claims = cache.find::<PersistentVolumeClaim>("namespace", &key.namespace);
            claims.retain(|claim| {
                parse_claim_name(&key.name, claim).is_some_and(|(name, _)| templates.contains(name))
            });
        }
        Some(Seen {
            own: cache.find::<Pod>("owner", uid),
            orphans,
            claims,
            strays: others
                .clone()
                .filter(|r| !is_controlled(&r.metadata) && picks(selector(&set), r.as_ref()))
                .cloned()
                .collect(),
            taken: others.filter_map(|r| r.metadata.name.clone()).collect(),
            revisions,
            set,
        })
    }

    fn reconcile(seen: &Seen, now: Timestamp) -> Plan {
        let set = &*seen.set;
        let Some(spec) = &set.spec else { return Plan::new() };
        let (plan, _) = claim(Plan::new(), set, selector(set), &[], &seen.strays);
        if !plan.is_empty() {
            return plan;
        }
        let (plan, own) = claim(plan, set, selector(set), &seen.own, &seen.orphans);
        // Until they are its own, they would be made a second time.
        if !plan.is_empty() {
            return plan;
        }
        let status = set.status.clone().unwrap_or_default();
        let taken = |name: &str| seen.taken.contains(name);
        let (plan, newest) = if set.metadata.deletion_timestamp.is_some() {
            let update = status.update_revision.clone().unwrap_or_default();
            (plan, Some(Newest { name: update, hash: String::new() }))
        } else {
            let collisions = status.collision_count;
            history::sync(plan, set, &spec.template, &seen.revisions, collisions, taken)
        };
        let Some(update) = newest else {
            let count = json!({"collisionCount": status.collision_count.unwrap_or(0) + 1});
            return plan.status(set, count);
        };
        // The revision of before stays current until all pods have the new one.
        let current = status.current_revision.clone().filter(|name| !name.is_empty());
        let before = current.and_then(|name| {
            let named = |r: &&Arc<ControllerRevision>| r.metadata.name.as_deref() == Some(&name);
            let revision = seen.revisions.iter().find(named)?;
            Some((name.clone(), history::template(revision)?))
        });
        let (current, template) =
            before.unwrap_or_else(|| (update.name.clone(), spec.template.clone()));
        let turn = Turn {
            set,
            spec,
            pods: &own,
            pods_by_ordinal: own
                .iter()
                .filter_map(|pod| Some((ordinal(set, pod)?, &**pod)))
                .collect(),
            claims: &seen.claims,
            claim_names: seen.claims.iter().filter_map(|c| c.metadata.name.as_deref()).collect(),
            current: (&current, &template),
            update: (&update.name, &spec.template),
            now,
        };
        let names = own.iter().map(|pod| hash_of(pod)).chain([current.as_str(), &update.name]);
        let prefix = format!("{}-", turn.name());
        let live = names.filter_map(|name| name.strip_prefix(&prefix)).collect();
        let mut plan = history::prune(plan, &seen.revisions, &live, spec.revision_history_limit);
        if set.metadata.deletion_timestamp.is_none() {
            plan = turn.act(plan);
        }
        turn.status(plan, &current, &update.name)
    }

    fn refused(seen: &Seen, _: &Error, now: Timestamp) -> Plan {
        Self::reconcile(seen, now).statuses()
    }
}

/// The claim templates, by name.
fn templates(set: &StatefulSet) -> impl Iterator<Item = (&str, &PersistentVolumeClaim)> {
    let templates = set.spec.iter().flat_map(|s| s.volume_claim_templates.iter().flatten());
    templates.filter_map(|t| Some((t.metadata.name.as_deref()?, t)))
}

fn template_names(set: &StatefulSet) -> BTreeSet<&str> {
    templates(set).map(|(name, _)| name).collect()
}

/// One look at a set.
struct Turn<'a> {
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    pods: &'a [Arc<Pod>],
    pods_by_ordinal: BTreeMap<i32, &'a Pod>,
    claims: &'a [Arc<PersistentVolumeClaim>],
    claim_names: BTreeSet<&'a str>,
    /// Name and template of the revision of before …
    current: (&'a str, &'a PodTemplateSpec),
    /// … and of the one to come.
    update: (&'a str, &'a PodTemplateSpec),
    now: Timestamp,
}

impl<'a> Turn<'a> {
    fn name(&self) -> &str {
        self.set.metadata.name.as_deref().unwrap_or_default()
    }

    /// The numbers that pods should have.
    fn wanted(&self) -> std::ops::Range<i32> {
        let start = self.spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
        start..start.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    fn in_order(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    fn pod(&self, number: i32) -> Option<&'a Pod> {
        self.pods_by_ordinal.get(&number).copied()
    }

    /// Returns the pods with a wanted ordinal, in order. There can be billions of wanted ordinals.
    fn wanted_pods(&self) -> impl DoubleEndedIterator<Item = (i32, &'a Pod)> {
        let wanted = self.wanted();
        let pods = self.pods_by_ordinal.iter().map(|(ordinal, pod)| (*ordinal, *pod));
        pods.filter(move |(ordinal, _)| wanted.contains(ordinal))
    }

    /// Seconds until the pod counts as available; `None` if it is not ready.
    fn wait(&self, pod: &Pod) -> Option<i64> {
        if pod.metadata.deletion_timestamp.is_some() {
            return None;
        }
        available_in(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now)
    }

    fn available(&self, pod: &Pod) -> bool {
        self.wait(pod) == Some(0)
    }

    fn rolls(&self) -> bool {
        let strategy = self.spec.update_strategy.as_ref();
        strategy.and_then(|s| s.type_.as_deref()).unwrap_or("RollingUpdate") == "RollingUpdate"
    }

    /// The first number that is updated.
    fn first_updated(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let partition = rolling.and_then(|r| r.partition).unwrap_or(0);
        self.wanted().start.saturating_add(partition)
    }

    fn max_unavailable(&self) -> i32 {
        let strategy = self.spec.update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let most = rolling.and_then(|r| r.max_unavailable.as_ref());
        match most {
            // Unlike others, this share is rounded down.
            Some(IntOrString::String(_)) => {
                share(most, 100, 0).saturating_mul(self.spec.replicas.unwrap_or(1)) / 100
            }
            _ => share(most, 0, 1),
        }
        .max(1)
    }

    /// The revision from which a new pod of this number is made.
    fn revision(&self, number: i32) -> (&'a str, &'a PodTemplateSpec) {
        let old = self.rolls() && number < self.first_updated();
        if old { self.current } else { self.update }
    }

    /// What is to be done now: one thing if the set goes in order, else all that there is.
    fn act(&self, plan: Plan) -> Plan {
        let plan = self.keep_claims(plan);
        let (mut plan, go_on) = self.fill(plan);
        if !go_on {
            return plan;
        }
        let (next, go_on) = self.shrink(plan);
        plan = next;
        if go_on && self.rolls() { self.roll(plan) } else { plan }
    }

    fn delete(&self, plan: Plan, pod: &Pod) -> Plan {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let what = format!("delete Pod {name} in StatefulSet {}", self.name());
        plan.push(
            Action::delete(pod)
                .announce(self.set, "SuccessfulDelete", format!("{what} successful"))
                .or_warn("FailedDelete", format!("{what} failed error: {{}}")),
        )
    }

    /// Makes the pods that lack, and waits for those that are not well. Whether there is more to do.
    fn fill(&self, mut plan: Plan) -> (Plan, bool) {
        let missing = self.wanted().filter(|ordinal| self.pod(*ordinal).is_none());
        let mut missing: Vec<i32> = missing.take(slow_start_pods(self.pods.len())).collect();
        // An ordered set has at most one pod that it waits for.
        if !missing.is_empty() && !self.in_order() {
            let limit = PendingPodLimit::new(self.pods, self.spec);
            missing.truncate(limit.available());
            plan = plan.maybe(limit.warning(self.set));
        }

        let mut batch = CreationBatch::default();
        let ordinals: BTreeSet<i32> =
            self.wanted_pods().map(|(ordinal, _)| ordinal).chain(missing).collect();
        for number in ordinals {
            let Some(pod) = self.pod(number) else {
                plan = self.create(plan, number, &mut batch);
                if self.in_order() {
                    return (plan, false);
                }
                continue;
            };
            let leaving = pod.metadata.deletion_timestamp.is_some();
            if is_ended(pod) && !leaving {
                plan = self.delete(plan, pod);
                if self.in_order() {
                    return (plan, false);
                }
                continue;
            }
            let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_NAME));
            if !leaving && label != pod.metadata.name.as_ref() {
                plan = plan.push(Action::merge(
                    pod,
                    json!({"metadata": {"labels": {POD_NAME: pod.metadata.name}}}),
                ));
            }
            // A claim may have been refused, or deleted, before its pod could use it.
            if !leaving && pod.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Pending") {
                plan = self.create_claims(plan, number, &mut batch);
            }
            if !self.in_order() {
                continue;
            }
            match self.wait(pod) {
                Some(0) => {}
                Some(wait) => {
                    return (plan.requeue_after(Duration::from_secs(wait.unsigned_abs())), false);
                }
                None => {
                    // One of a revision that it should not have any more would block the way back: it goes.
                    // One of the revision that all had holds the roll up, as upstream.
                    let stale = self.rolls()
                        && hash_of(pod) != self.current.0
                        && !leaving
                        && number >= self.first_updated()
                        && hash_of(pod) != self.update.0;
                    return (if stale { self.delete(plan, pod) } else { plan }, false);
                }
            }
        }
        (plan, true)
    }

    /// Creates as many of a pod's missing claims as fit into `batch`.
    fn create_claims(&self, mut plan: Plan, number: i32, batch: &mut CreationBatch) -> Plan {
        let pod_name = format!("{}-{number}", self.name());
        for (template, claim) in templates(self.set) {
            let name = format!("{template}-{}-{number}", self.name());
            if self.claim_names.contains(name.as_str()) {
                continue;
            }
            if batch.is_full() {
                break;
            }
            let of = format!("Pod {pod_name} in StatefulSet {}", self.name());
            let refused = format!("create Claim {name} for {of} failed error: {{}}");
            plan = plan.push(
                batch.add(
                    Action::create(&self.claim(name, claim))
                        .announce(
                            self.set,
                            "SuccessfulCreate",
                            format!("create Claim {{}} {of} success"),
                        )
                        .or_warn("FailedCreate", refused),
                ),
            );
            if batch.is_full() {
                return plan.requeue_after(CLAIM_BATCH_INTERVAL);
            }
        }
        plan
    }

    /// Creates a pod after all of its claims, if they fit into `batch`.
    fn create(&self, plan: Plan, number: i32, batch: &mut CreationBatch) -> Plan {
        let plan = self.create_claims(plan, number, batch);
        if batch.is_full() {
            return plan;
        }

        let what = format!("create Pod {0}-{number} in StatefulSet {0}", self.name());
        plan.push(
            batch.add(
                Action::create(&self.make(number))
                    .announce(self.set, "SuccessfulCreate", format!("{what} successful"))
                    .or_warn("FailedCreate", format!("{what} failed error: {{}}")),
            ),
        )
    }

    fn claim(&self, name: String, template: &PersistentVolumeClaim) -> PersistentVolumeClaim {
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

    fn make(&self, number: i32) -> Pod {
        let (revision, template) = self.revision(number);
        let template = template.clone();
        let name = format!("{}-{number}", self.name());
        let mut metadata = inherited(template.metadata);
        metadata.name = Some(name.clone());
        metadata.generate_name = Some(format!("{}-", self.name()));
        metadata.namespace.clone_from(&self.set.metadata.namespace);
        metadata.owner_references = Some(vec![controlled_by(self.set)]);
        let labels = metadata.labels.get_or_insert_default();
        labels.insert(HASH.to_owned(), revision.to_owned());
        labels.insert(POD_NAME.to_owned(), name.clone());
        labels.insert(POD_INDEX.to_owned(), number.to_string());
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
        Pod { metadata, spec: Some(spec), status: None }
    }

    /// Takes away the pods that are too many, the highest number first. Whether there is more to do.
    fn shrink(&self, mut plan: Plan) -> (Plan, bool) {
        let wanted = self.wanted();
        let mut extra: Vec<(i32, &Pod)> = self
            .pods
            .iter()
            .filter_map(|pod| Some((ordinal(self.set, pod)?, &**pod)))
            .filter(|(number, _)| !wanted.contains(number))
            .collect();
        extra.sort_by_key(|(number, _)| std::cmp::Reverse(*number));
        let all = self.pods.iter().map(|p| &**p);
        // One that has ended never gets well: to wait for that would be for ever.
        let is_unwell = |pod: &Pod| !self.available(pod) && !is_ended(pod);
        let unwell = all.filter(|pod| is_unwell(pod));
        let first_unwell = unwell.min_by_key(|pod| ordinal(self.set, pod));
        let first_unwell = first_unwell.and_then(|pod| pod.metadata.uid.as_deref());
        for (_, pod) in extra {
            if pod.metadata.deletion_timestamp.is_some() {
                if self.in_order() {
                    return (plan, false);
                }
                continue;
            }
            let first = first_unwell == pod.metadata.uid.as_deref();
            if self.in_order() && is_unwell(pod) && !first {
                return (plan, false);
            }
            plan = self.delete(plan, pod);
            if self.in_order() {
                return (plan, false);
            }
        }
        (plan, true)
    }

    /// Deletes pods of the old revision, the highest number first, as many as may be missing at once.
    fn roll(&self, mut plan: Plan) -> Plan {
        let first_updated = self.first_updated();
        let all = || self.wanted_pods().map(|(_, pod)| pod);
        let missing = self.wanted().len() - all().count();
        let unwell = all().filter(|pod| !self.available(pod)).count() + missing;
        let mut left = usize::try_from(self.max_unavailable()).unwrap_or(1).saturating_sub(unwell);
        for (_, pod) in
            self.wanted_pods().rev().take_while(|(ordinal, _)| *ordinal >= first_updated)
        {
            if hash_of(pod) == self.update.0 || pod.metadata.deletion_timestamp.is_some() {
                continue;
            }
            // One that is not there anyway costs nothing.
            let free = !self.available(pod);
            if left == 0 && !free {
                break;
            }
            left = left.saturating_sub(usize::from(!free));
            plan = self.delete(plan, pod);
        }
        plan
    }

    /// Who owns a claim, by the set's retention policy; `condemned` is the pod that goes because the set shrinks.
    fn claim_owners(
        &self,
        claim: &PersistentVolumeClaim,
        condemned: Option<&Pod>,
    ) -> Vec<OwnerReference> {
        let policy = self.spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |policy: Option<&String>| policy.is_some_and(|p| p == "Delete");
        let when_deleted = deletes(policy.and_then(|p| p.when_deleted.as_ref()));
        let when_scaled = deletes(policy.and_then(|p| p.when_scaled.as_ref()));
        let ours = |owner: &OwnerReference| {
            owner.kind == "StatefulSet" && owner.name == self.name()
                || owner.kind == "Pod" && owner.name.starts_with(&format!("{}-", self.name()))
        };
        let others = claim.metadata.owner_references.iter().flatten();
        let mut owners: Vec<OwnerReference> = others.filter(|o| !ours(o)).cloned().collect();
        match condemned {
            _ if owners.iter().any(|owner| owner.controller == Some(true)) => {}
            Some(pod) if when_scaled => owners.push(controlled_by(pod)),
            _ if when_deleted => owners.push(controlled_by(self.set)),
            _ => {}
        }
        owners
    }

    /// Makes the owners of the claims what the retention policy asks for.
    fn keep_claims(&self, plan: Plan) -> Plan {
        let wanted = self.wanted();
        let templates = template_names(self.set);
        let changes = self.claims.iter().filter_map(|claim| {
            let (_, number) = parse_claim_name(self.name(), claim)
                .filter(|(name, _)| templates.contains(name))?;
            let condemned = if wanted.contains(&number) { None } else { self.pod(number) };
            if !wanted.contains(&number) && condemned.is_none() {
                return None;
            }
            let owners = self.claim_owners(claim, condemned);
            let uids = |owners: &[OwnerReference]| -> BTreeSet<String> {
                owners.iter().map(|o| o.uid.clone()).collect()
            };
            let present = claim.metadata.owner_references.clone().unwrap_or_default();
            (uids(&owners) != uids(&present)).then(|| {
                let owners = if owners.is_empty() { Value::Null } else { json!(owners) };
                Action::merge_if_unchanged(
                    &**claim,
                    json!({"metadata": {"ownerReferences": owners}}),
                )
            })
        });
        plan.each(changes.collect::<Vec<_>>(), |action| action)
    }

    fn status(&self, plan: Plan, current: &str, update: &str) -> Plan {
        let (mut replicas, mut ready, mut available) = (0, 0, 0);
        let (mut of_current, mut of_update) = (0, 0);
        let mut soonest: Option<i64> = None;
        // What is deleted now counts no more: its number is made anew from the revision to come.
        let going: BTreeSet<String> = plan.actions.iter().filter_map(deleted).collect();
        for pod in self.pods.iter().filter(|p| !is_ended(p)) {
            replicas += 1;
            ready += i32::from(is_ready(pod));
            available += i32::from(self.available(pod));
            if let Some(wait) = self.wait(pod).filter(|w| *w > 0) {
                soonest = Some(soonest.map_or(wait, |s| s.min(wait)));
            }
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            if pod.metadata.deletion_timestamp.is_none() && !going.contains(name) {
                of_current += i32::from(hash_of(pod) == current);
                of_update += i32::from(hash_of(pod) == update);
            }
        }
        let wanted = self.spec.replicas.unwrap_or(1);
        let complete = self.rolls() && [of_update, ready, replicas] == [wanted; 3];
        let (current, of_current) =
            if complete { (update, of_update) } else { (current, of_current) };
        let some = |n: i32| if n == 0 { Value::Null } else { json!(n) };
        let plan = plan.status(
            self.set,
            json!({
                "replicas": replicas,
                "readyReplicas": some(ready),
                "availableReplicas": available,
                "currentReplicas": some(of_current),
                "updatedReplicas": some(of_update),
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

/// The name of the object that an action deletes.
fn deleted(action: &Action) -> Option<String> {
    match &action.op {
        client::plan::Op::Delete { key, .. } => Some(key.name.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
