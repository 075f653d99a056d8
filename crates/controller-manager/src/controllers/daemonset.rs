//! The DaemonSet controller: runs one pod on every eligible node and performs rolling updates.
//!
//! Each pod is tied to its node with node affinity, so that the scheduler binds it.
//!
//! Upstream: `pkg/controller/daemon`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::plan::controller_ref;
use client::scheduling_helpers::{matches_node_selector_and_affinity, tolerates};
use client::{Action, Cache, Controller, Error, EventType, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{
    self as core, Affinity, Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use parking_lot::Mutex;
use serde_json::json;

use crate::creation_limits::CreationBatch;
use crate::history::{
    self, REVISION_HASH_LABEL, SyncedRevisions, UpdateRevision, pod_revision_hash,
};
use crate::pod_control::{
    ClaimedObjects, RollingUpdateLimits, adoptable_pods, claim_objects, is_controlled, is_ready,
    metadata_from_template, phase, potential_adopters, scaled_int_or_percent,
    seconds_until_available, selects_object,
};
use crate::replacement_backoff::{self, Backoff};
use crate::slim_pod::Pod;

/// Maximum number of pods created, and of pods deleted, per reconcile.
const BURST_REPLICAS: usize = 250;

/// Tolerations (key, effect) that are added to every daemon pod.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

/// Whether a DaemonSet's pod may run on one node.
#[derive(Debug)]
struct NodeEligibility {
    node: String,
    /// The node should have a daemon pod.
    should_run: bool,
    /// An existing daemon pod may keep running on the node.
    should_continue_running: bool,
}

/// A DaemonSet and the node eligibility computed for it.
struct CachedEligibility {
    set: Arc<DaemonSet>,
    nodes: Arc<[NodeEligibility]>,
}

/// Cached node eligibility, keyed by DaemonSet UID. Pods change far more often than the template or
/// node labels and taints.
#[derive(Default)]
struct EligibilityCache(Mutex<BTreeMap<String, CachedEligibility>>);

/// Clears the eligibility cache. Call it when a node changes.
fn invalidate_node_eligibility(cache: &Cache) {
    cache.extension_or_default::<EligibilityCache>().0.lock().clear();
}

/// Returns the eligibility of every node, recomputing it only if a node or the spec has changed.
fn cached_node_eligibility(
    cache: &Cache,
    uid: &str,
    set: &Arc<DaemonSet>,
) -> Arc<[NodeEligibility]> {
    let eligibility = cache.extension_or_default::<EligibilityCache>();

    // Hold the lock while listing nodes, so that a concurrent node change discards the result.
    let mut cached = eligibility.0.lock();
    if let Some(entry) = cached.get(uid).filter(|entry| entry.set.spec == set.spec) {
        return entry.nodes.clone();
    }

    let nodes = compute_node_eligibility(set, &cache.list::<Node>());
    cached.insert(uid.to_owned(), CachedEligibility { set: set.clone(), nodes: nodes.clone() });
    nodes
}

/// A DaemonSet with its pods, ControllerRevisions and node eligibility.
#[derive(Debug)]
pub struct DaemonSetState {
    set: Arc<DaemonSet>,
    nodes: Arc<[NodeEligibility]>,
    /// Pods controlled by the DaemonSet, whether or not they match its selector.
    owned: Vec<Arc<Pod>>,
    /// Matching pods without a controller.
    orphans: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    /// Matching revisions without a controller, such as those orphaned by an earlier DaemonSet of
    /// the same name.
    orphaned_revisions: Vec<Arc<ControllerRevision>>,
    /// Names of the namespace's other revisions, for detecting hash collisions.
    other_revision_names: BTreeSet<String>,
    /// For each node on which its pods have failed.
    backoffs: BTreeMap<String, Backoff>,
}

/// Reconciles DaemonSets.
#[derive(Debug)]
pub struct DaemonSetController;

fn selector(set: &DaemonSet) -> Option<&LabelSelector> {
    Some(&set.spec.selector)
}

impl Controller for DaemonSetController {
    const NAME: &'static str = "daemonset";
    type State = DaemonSetState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("DaemonSet"),
        Trigger::keys("Pod", replacement_backoff::record_failure::<DaemonSet>),
        Trigger::owner_of("Pod"),
        Trigger::owner_of("ControllerRevision"),
        Trigger::keys("Pod", |cache, changed| {
            potential_adopters::<DaemonSet, Pod>(cache, changed, |set, pod| {
                selects_object(selector(set), pod)
            })
        }),
        Trigger::keys("Node", |cache, changed| {
            let old = changed.old_as::<Node>();
            let new = changed.new_as::<Node>();

            // Ignore heartbeats: only the spec and labels affect eligibility.
            let unchanged = old.zip(new).is_some_and(|(old, new)| {
                old.spec == new.spec && old.metadata.labels == new.metadata.labels
            });

            if unchanged {
                return Vec::new();
            }

            invalidate_node_eligibility(cache);
            cache.keys("DaemonSet")
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<DaemonSetState> {
        let backoffs = replacement_backoff::observe::<DaemonSet>(cache, key).by_node;
        let Some(set) = cache.get_by_key::<DaemonSet>(key) else {
            let eligibility = cache.extension_or_default::<EligibilityCache>();
            eligibility.0.lock().retain(|_, entry| Key::from_meta(&entry.set.metadata) != *key);
            return None;
        };

        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let revisions = cache.by_index::<ControllerRevision>("owner", uid);
        let owned_uids = revisions.iter().map(|r| r.metadata.uid.clone()).collect_set();
        let others = cache.by_index::<ControllerRevision>("namespace", &key.namespace);
        let others = others.iter().filter(|r| !owned_uids.contains(&r.metadata.uid));

        Some(DaemonSetState {
            nodes: cached_node_eligibility(cache, uid, &set),
            owned: cache.by_index::<Pod>("owner", uid),
            orphans: adoptable_pods(cache, &key.namespace, selector(&set)),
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
            backoffs,
        })
    }

    fn reconcile(state: &DaemonSetState, now: Timestamp) -> Plan {
        let set = &*state.set;
        let spec = &set.spec;
        let plan =
            claim_objects(Plan::new(), set, selector(set), &[], &state.orphaned_revisions).plan;

        if !plan.is_empty() {
            return plan;
        }

        let ClaimedObjects { plan, owned } =
            claim_objects(plan, set, selector(set), &state.owned, &state.orphans);

        // Wait until adoption completes, or duplicate pods would be created.
        if !plan.is_empty() {
            return plan;
        }

        let by_node = group_by_node(&owned);
        if set.metadata.deletion_timestamp.is_some() {
            return update_status(plan, state, &by_node, "", now);
        }

        let collisions = set.status.as_ref().and_then(|s| s.collision_count);
        let is_name_taken = |name: &str| state.other_revision_names.contains(name);
        let SyncedRevisions { mut plan, newest } = history::sync_revisions(
            plan,
            set,
            &spec.template,
            &state.revisions,
            collisions,
            is_name_taken,
        );

        let Some(newest) = newest else {
            let count = json!({"collisionCount": collisions.unwrap_or(0) + 1});
            return plan.status(set, count);
        };

        let relabelled = relabel_duplicate_revision_pods(&owned, &state.revisions, &newest);
        if !relabelled.is_empty() {
            return relabelled;
        }

        let sync = DaemonSetSync {
            set,
            hash: &newest.hash,
            by_node: &by_node,
            nodes: &state.nodes,
            backoffs: &state.backoffs,
            now,
        };
        let PodChanges { mut create, mut delete, requeue_after } = sync.plan_pod_changes();
        let strategy = spec.update_strategy.as_ref().and_then(|s| s.type_.as_deref());

        if strategy != Some("OnDelete") {
            sync.plan_rolling_update(&mut create, &mut delete);
        }

        // Delete first, because a ResourceQuota may reject new pods until these are gone.
        for pod in delete.into_iter().take(BURST_REPLICAS) {
            plan = plan.push_optional(terminal_pod_event(set, pod));

            plan = plan.push(Action::delete(pod).with_event(
                set,
                "SuccessfulDelete",
                "Deleted pod: {}",
            ));
        }

        let creations = create.into_iter().take(BURST_REPLICAS).map(|node| {
            Action::create(&sync.new_pod(node))
                .with_event(set, "SuccessfulCreate", "Created pod: {}")
                .with_failure_event("FailedCreate", "Error creating: {}")
        });
        plan.actions.extend(CreationBatch::default().fill(creations));

        if let Some(wait) = requeue_after {
            plan = plan.requeue_after(wait);
        }

        let live_hashes = owned
            .iter()
            .map(|pod| pod_revision_hash(pod))
            .chain([newest.hash.as_str()])
            .collect_set();
        plan = history::prune(plan, &state.revisions, &live_hashes, spec.revision_history_limit);
        update_status(plan, state, &by_node, &newest.hash, now)
    }

    fn on_error(state: &DaemonSetState, _: &Error, now: Timestamp) -> Plan {
        Self::reconcile(state, now).retain_status_updates()
    }
}

/// Returns the event that announces the deletion of a failed or succeeded daemon pod.
fn terminal_pod_event(set: &DaemonSet, pod: &Pod) -> Option<Action> {
    let (event_type, reason, outcome, verb) = match phase(pod) {
        "Failed" => (EventType::Warning, "FailedDaemonPod", "failed", "kill"),
        "Succeeded" => (EventType::Normal, "SucceededDaemonPod", "succeeded", "delete"),
        _ => return None,
    };

    let key = Key::from_meta(&pod.metadata);
    let node = target_node(pod).unwrap_or_default();
    let message = format!("Found {outcome} daemon pod {key} on node {node}, will try to {verb} it");
    Some(Action::event(set, event_type, reason, message))
}

/// Relabels pods of duplicates of the newest revision with its hash, so that they are not replaced.
fn relabel_duplicate_revision_pods(
    owned: &[Arc<Pod>],
    history: &[Arc<ControllerRevision>],
    newest: &UpdateRevision,
) -> Plan {
    let newest_revision = history.iter().find(|r| r.metadata.name.as_ref() == Some(&newest.name));
    let in_use: BTreeSet<&str> = owned.iter().map(|pod| pod_revision_hash(pod)).collect_set();
    let is_duplicate = |revision: &&Arc<ControllerRevision>| {
        history::hash(revision) != newest.hash
            && in_use.contains(history::hash(revision))
            && newest_revision.is_some_and(|n| history::template(n) == history::template(revision))
    };
    let hashes: Vec<_> = history.iter().filter(is_duplicate).map(|r| history::hash(r)).collect();

    Plan::new().push_each(
        owned.iter().filter(|pod| hashes.contains(&pod_revision_hash(pod))),
        |pod| {
            Action::merge(
                &**pod,
                json!({"metadata": {"labels": {REVISION_HASH_LABEL: newest.hash}}}),
            )
        },
    )
}

/// Daemon pods by target node, oldest first.
type PodsByNode<'a> = BTreeMap<&'a str, Vec<&'a Pod>>;

/// Returns the node that a pod is bound to, or that its affinity targets.
fn target_node(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    if let Some(name) = spec.node_name.as_deref().filter(|n| !n.is_empty()) {
        return Some(name);
    }

    let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms =
        &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|t| t.match_fields.iter().flatten());
    let names = fields.filter(|f| f.key == "metadata.name" && f.operator == "In");
    names.flat_map(|f| f.values.iter().flatten()).next().map(String::as_str)
}

fn group_by_node(owned: &[Arc<Pod>]) -> PodsByNode<'_> {
    let mut by_node = PodsByNode::new();
    for pod in owned {
        if let Some(node) = target_node(pod) {
            by_node.entry(node).or_default().push(pod);
        }
    }

    for pods in by_node.values_mut() {
        pods.sort_by_key(|p| {
            (p.metadata.creation_timestamp.as_ref().map(|t| t.0), p.metadata.name.as_deref())
        });
    }

    by_node
}

fn compute_node_eligibility(set: &DaemonSet, nodes: &[Arc<Node>]) -> Arc<[NodeEligibility]> {
    let spec = set.spec.template.spec.clone().unwrap_or_default();
    let pinned_node = spec.node_name.as_deref().filter(|n| !n.is_empty());
    let tolerations = daemon_tolerations(&spec);

    let eligibility = |node: &Arc<Node>| {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
        let has_untolerated_taint =
            |effect: &str| taints.iter().any(|t| t.effect == effect && !tolerates(&tolerations, t));
        let should_continue_running = pinned_node.is_none_or(|n| n == name)
            && matches_node_selector_and_affinity(&spec, node)
            && !has_untolerated_taint("NoExecute");

        NodeEligibility {
            node: name.to_owned(),
            should_run: should_continue_running && !has_untolerated_taint("NoSchedule"),
            should_continue_running,
        }
    };

    nodes.iter().map(eligibility).collect()
}

/// Returns the template's tolerations plus the default ones, which never expire.
fn daemon_tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let mut tolerations = spec.tolerations.clone().unwrap_or_default();
    let network = ("node.kubernetes.io/network-unavailable", "NoSchedule");
    let host_network_toleration = (spec.host_network == Some(true)).then_some(network);

    for (key, effect) in DEFAULT_TOLERATIONS.into_iter().chain(host_network_toleration) {
        let is_same = |t: &Toleration| {
            t.key.as_deref() == Some(key)
                && t.effect.as_deref() == Some(effect)
                && t.operator.as_deref() == Some("Exists")
        };
        tolerations.iter_mut().filter(|t| is_same(t)).for_each(|t| t.toleration_seconds = None);

        if !tolerations.iter().any(is_same) {
            tolerations.push(Toleration {
                key: Some(key.to_owned()),
                operator: Some("Exists".to_owned()),
                effect: Some(effect.to_owned()),
                ..Toleration::default()
            });
        }
    }

    tolerations
}

/// The daemon pods to create and delete.
struct PodChanges<'a> {
    /// The nodes that need a pod.
    create: Vec<&'a str>,
    delete: Vec<&'a Pod>,
    /// When a failed pod's backoff expires or a ready pod becomes available.
    requeue_after: Option<Duration>,
}

/// The inputs for deciding which daemon pods to create and delete.
struct DaemonSetSync<'a> {
    set: &'a DaemonSet,
    /// The hash of the current template.
    hash: &'a str,
    by_node: &'a PodsByNode<'a>,
    nodes: &'a [NodeEligibility],
    backoffs: &'a BTreeMap<String, Backoff>,
    now: Timestamp,
}

impl<'a> DaemonSetSync<'a> {
    /// Returns `maxSurge` and `maxUnavailable` as pod counts.
    fn rolling_update_limits(&self) -> RollingUpdateLimits {
        let desired = self.nodes.iter().filter(|eligibility| eligibility.should_run);
        let desired = i32::try_from(desired.count()).unwrap_or(i32::MAX);
        let rolling = self.set.spec.update_strategy.as_ref();
        let rolling = rolling.and_then(|s| s.rolling_update.as_ref());
        let surge = scaled_int_or_percent(rolling.and_then(|r| r.max_surge.as_ref()), desired, 0);
        let unavailable =
            scaled_int_or_percent(rolling.and_then(|r| r.max_unavailable.as_ref()), desired, 1);

        // A rollout cannot progress if both are zero.
        let max_unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
        RollingUpdateLimits { max_surge: surge, max_unavailable }
    }

    fn is_available(&self, pod: &Pod) -> bool {
        let min_ready_s = self.set.spec.min_ready_seconds.unwrap_or(0);
        seconds_until_available(pod, min_ready_s, self.now) == Some(0)
    }

    fn is_terminating(pod: &Pod) -> bool {
        pod.metadata.deletion_timestamp.is_some()
    }

    /// Returns the changes that give every eligible node exactly one pod.
    fn plan_pod_changes(&self) -> PodChanges<'a> {
        let mut create = Vec::new();
        let mut delete = Vec::new();
        let mut wait = None::<Duration>;
        let surging = self.rolling_update_limits().max_surge > 0;
        let mut existing_nodes = BTreeSet::new();

        for eligibility in self.nodes {
            let name = eligibility.node.as_str();
            existing_nodes.insert(name);

            let pods = self.by_node.get(name).map(Vec::as_slice).unwrap_or_default();
            if !eligibility.should_continue_running {
                delete.extend(pods.iter().copied().filter(|p| !Self::is_terminating(p)));
                continue;
            }

            let backoff = self.backoffs.get(name).and_then(|backoff| backoff.remaining(self.now));
            if let Some(remaining) = backoff {
                wait = Some(wait.map_or(remaining, |w| w.min(remaining)));
            } else if eligibility.should_run && pods.is_empty() {
                create.push(name);
            }

            let mut running: Vec<&Pod> = Vec::new();
            for pod in pods.iter().copied().filter(|p| !Self::is_terminating(p)) {
                if !matches!(phase(pod), "Failed" | "Succeeded") {
                    running.push(pod);
                    continue;
                }

                // The pod stays until it can be replaced, because its status has the cause.
                if backoff.is_none() {
                    delete.push(pod);
                }
            }

            // Delete duplicates, keeping the oldest pod. A surge allows one old and one updated
            // pod.
            if surging {
                let (new, old): (Vec<&Pod>, Vec<&Pod>) =
                    running.iter().copied().partition(|p| pod_revision_hash(p) == self.hash);
                delete.extend(new.into_iter().skip(1));
                delete.extend(old.into_iter().skip(1));
            } else {
                delete.extend(running.into_iter().skip(1));
            }
        }

        // PodGC deletes bound pods of deleted nodes. Unscheduled ones are deleted here.
        let on_deleted_nodes =
            self.by_node.iter().filter(|(name, _)| !existing_nodes.contains(**name));
        let is_unscheduled = |p: &&Pod| {
            !Self::is_terminating(p)
                && p.spec.as_ref().is_none_or(|s| s.node_name.as_deref().unwrap_or("").is_empty())
        };

        delete.extend(
            on_deleted_nodes.flat_map(|(_, pods)| pods.iter().copied()).filter(is_unscheduled),
        );

        // Requeue when the next ready pod becomes available.
        for pod in self.by_node.values().flatten().filter(|p| is_ready(p)) {
            let min_ready_s = self.set.spec.min_ready_seconds;
            let until_available =
                seconds_until_available(pod, min_ready_s.unwrap_or(0), self.now).unwrap_or(0);

            if until_available > 0 {
                let until_available = Duration::from_secs(until_available.unsigned_abs());
                wait = Some(wait.map_or(until_available, |w| w.min(until_available)));
            }
        }

        PodChanges { create, delete, requeue_after: wait }
    }

    /// Adds the creations and deletions for the next step of a rolling update.
    fn plan_rolling_update(&self, create: &mut Vec<&'a str>, delete: &mut Vec<&'a Pod>) {
        let RollingUpdateLimits { max_surge, max_unavailable } = self.rolling_update_limits();
        let mut surged = 0;
        let mut unavailable = 0;
        let mut unavailable_old = Vec::new();
        let mut available_old = Vec::new();

        for eligibility in self.nodes.iter().filter(|eligibility| eligibility.should_run) {
            let name = eligibility.node.as_str();
            let pods = self.by_node.get(name).map(Vec::as_slice).unwrap_or_default();
            let latest_pod = |updated: bool| {
                pods.iter().copied().rev().find(|p| {
                    // Count a failed new pod until it is deleted, or replacements would be created
                    // in a hot loop.
                    !Self::is_terminating(p)
                        && (updated || !matches!(phase(p), "Failed" | "Succeeded"))
                        && (pod_revision_hash(p) == self.hash) == updated
                })
            };

            // Classify the node by its latest old and updated pod.
            match (latest_pod(false), latest_pod(true)) {
                (Some(old), None) if !self.is_available(old) => {
                    unavailable += 1;
                    unavailable_old.push((name, old));
                }
                (Some(old), None) => available_old.push((name, old)),
                (None, updated) if max_surge == 0 => {
                    unavailable += i32::from(!updated.is_some_and(|pod| self.is_available(pod)));
                }
                (Some(old), Some(updated)) if max_surge > 0 => {
                    if !self.is_available(old) || self.is_available(updated) {
                        delete.push(old);
                    } else {
                        surged += 1;
                    }
                }
                (Some(_), Some(_)) => unavailable += 1,
                (None, _) => {}
            }
        }

        // Unavailable old pods are always replaced. Available ones count against the limit.
        let (budget, surging) = if max_surge > 0 {
            (max_surge - surged, true)
        } else {
            (max_unavailable - unavailable, false)
        };

        let allowed = available_old.into_iter().take(usize::try_from(budget).unwrap_or(0));
        for (name, old) in unavailable_old.into_iter().chain(allowed) {
            if surging {
                create.push(name);
            } else if !delete.iter().any(|p| p.metadata.uid == old.metadata.uid) {
                delete.push(old);
            }
        }
    }

    /// Builds a daemon pod for `node`.
    fn new_pod(&self, node: &str) -> core::Pod {
        let template = self.set.spec.template.clone();
        let mut metadata = metadata_from_template(template.metadata);
        let name = self.set.metadata.name.as_deref().unwrap_or_default();
        metadata.generate_name = Some(crate::pod_control::pod_name_prefix(name));
        metadata.namespace.clone_from(&self.set.metadata.namespace);
        metadata.owner_references = Some(vec![controller_ref(self.set)]);

        let labels = metadata.labels.get_or_insert_default();
        labels.insert(REVISION_HASH_LABEL.to_owned(), self.hash.to_owned());

        let annotations = self.set.metadata.annotations.as_ref();
        if let Some(generation) = annotations.and_then(|a| a.get(TEMPLATE_GENERATION_ANNOTATION)) {
            labels.insert("pod-template-generation".to_owned(), generation.clone());
        }

        let mut spec = template.spec.unwrap_or_default();
        spec.tolerations = Some(daemon_tolerations(&spec));

        pin_to_node(spec.affinity.get_or_insert_default(), node);

        core::Pod { metadata, spec: Some(spec), status: None }
    }
}

/// Restricts every required node affinity term to one node. Upstream:
/// `ReplaceDaemonSetPodNodeNameNodeAffinity`.
fn pin_to_node(affinity: &mut Affinity, node: &str) {
    let node_affinity = affinity.node_affinity.get_or_insert_default();
    let required =
        node_affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();
    if required.node_selector_terms.is_empty() {
        required.node_selector_terms.push(NodeSelectorTerm::default());
    }

    let by_name = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    for term in &mut required.node_selector_terms {
        term.match_fields = Some(vec![by_name.clone()]);
    }
}

fn update_status(
    plan: Plan,
    state: &DaemonSetState,
    by_node: &PodsByNode<'_>,
    hash: &str,
    now: Timestamp,
) -> Plan {
    let set = &*state.set;
    let spec = &set.spec;
    let mut desired = 0;
    let mut current = 0;
    let mut misscheduled = 0;
    let mut ready = 0;
    let mut available = 0;
    let mut updated = 0;

    for eligibility in state.nodes.iter() {
        let pods = by_node.get(eligibility.node.as_str());
        if !eligibility.should_run {
            misscheduled += i32::from(pods.is_some());
            continue;
        }

        desired += 1;
        let Some(first) = pods.and_then(|pods| pods.first()) else { continue };
        current += 1;

        let min_ready_s = spec.min_ready_seconds.unwrap_or(0);

        // The oldest pod represents the node, so a surge pod counts only after it has replaced it.
        ready += i32::from(is_ready(first));
        available += i32::from(seconds_until_available(first, min_ready_s, now) == Some(0));
        updated += i32::from(!hash.is_empty() && pod_revision_hash(first) == hash);
    }

    let null_if_zero = |n: i32| if n == 0 { serde_json::Value::Null } else { json!(n) };
    plan.status(
        set,
        json!({
            "desiredNumberScheduled": desired,
            "currentNumberScheduled": current,
            "numberMisscheduled": misscheduled,
            "numberReady": ready,
            "numberAvailable": null_if_zero(available),
            "numberUnavailable": null_if_zero(desired - available),
            "updatedNumberScheduled": null_if_zero(updated),
            "observedGeneration": set.metadata.generation,
        }),
    )
}

#[cfg(test)]
mod tests;
