//! The garbage collector: background, foreground and orphan deletion through owner references.
//!
//! Metadata watches on every resource feed a dependency graph keyed by UID, and
//! `DependencyGraph::decide` is pure. Because watches can lag, an owner missing from the graph is
//! confirmed with the API server before a dependent is deleted, and an owner's finalizer is removed
//! only after the watches have caught up.
//!
//! Upstream: `pkg/controller/garbagecollector`.

mod owners;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use client::client::{DeleteOptions, Scope};
use client::{Client, EventType, Key, Kind, Patch, Recorder};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use futures::StreamExt as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;

use super::resource_quota::DirtyQuotas;
use crate::partial_object::decode_metadata;
use owners::{GcError, OwnerResolver};

const ORPHAN_FINALIZER: &str = "orphan";
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

/// Discovery interval when no CRD changes.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// Delay of discovery after a CRD change. It repeats after `DISCOVERY_RECHECK`, in case the
/// resource was not served yet.
const DISCOVERY_DELAY: Duration = Duration::from_millis(100);
const DISCOVERY_RECHECK: Duration = Duration::from_secs(1);

/// The resource whose changes trigger discovery.
const CRD_RESOURCE: &str = "customresourcedefinitions";

/// Number of deleted UIDs to remember.
const MAX_DELETED_UIDS: usize = 20_000;

/// Maximum number of objects that the search for one ownership cycle visits.
const MAX_CYCLE_SEARCH_OBJECTS: usize = 100;

/// Maximum number of objects processed concurrently.
const MAX_CONCURRENT_ACTIONS: usize = 64;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// High-churn resources that never own anything.
const IGNORED_RESOURCES: [&str; 1] = ["events"];

/// How long collection waits for a resource that cannot be listed.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// How long finalizer removal waits for a lagging watch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The object metadata that the garbage collector needs.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct GcMetadata {
    deletion_timestamp: Option<String>,
    finalizers: Vec<String>,
    owner_references: Vec<OwnerRef>,
}

#[derive(Debug, Default, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct OwnerRef {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    block_owner_deletion: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PartialObject {
    metadata: GcMetadata,
}

/// An object in the dependency graph.
#[derive(Debug, Clone, PartialEq)]
struct GraphNode {
    kind: Arc<Kind>,
    key: Key,
    revision: i64,
    deleting: bool,
    finalizers: Vec<String>,
    owners: Vec<OwnerRef>,
}

impl GraphNode {
    fn from_object(kind: &Arc<Kind>, object: &pb::Object) -> Self {
        let PartialObject { mut metadata } =
            client::json::from_slice(&object.json).unwrap_or_default();
        metadata.owner_references.shrink_to_fit();

        Self {
            kind: kind.clone(),
            key: Key::new(object.namespace.clone(), object.name.clone()),
            revision: object.revision,
            deleting: metadata.deletion_timestamp.is_some(),
            finalizers: metadata.finalizers,
            owners: metadata.owner_references,
        }
    }

    fn waits_for(&self, finalizer: &str) -> bool {
        self.deleting && self.finalizers.iter().any(|f| f == finalizer)
    }
}

/// An action on one object.
#[derive(Debug, Clone, PartialEq)]
enum GcAction {
    /// Deletes the object with this propagation policy, after confirming that the `unconfirmed`
    /// owners are gone.
    Delete { node: GraphNode, uid: String, propagation: &'static str, unconfirmed: Vec<OwnerRef> },
    /// Removes a finalizer.
    RemoveFinalizer { kind: Arc<Kind>, key: Key, uid: String, finalizer: &'static str },
    /// Removes owner references, after confirming that the `unconfirmed` owners are gone.
    RemoveOwners {
        kind: Arc<Kind>,
        key: Key,
        uid: String,
        owners: Vec<String>,
        unconfirmed: Vec<OwnerRef>,
    },
    /// Clears `blockOwnerDeletion` on all owner references.
    Unblock { kind: Arc<Kind>, key: Key, uid: String },
}

/// The ownership graph of all objects, keyed by UID.
#[derive(Debug, Default)]
struct DependencyGraph {
    nodes: HashMap<String, GraphNode>,
    dependents: HashMap<String, BTreeSet<String>>,
    dirty: BTreeSet<String>,
    /// Objects with an owner whose kind is not in discovery yet.
    unknown_owner_kind: BTreeSet<String>,
    /// Hashed UIDs of objects whose deletion was observed.
    deleted_uids: HashSet<u64>,
    deletion_order: VecDeque<u64>,
}

fn hash(uid: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    uid.hash(&mut hasher);
    hasher.finish()
}

/// The owners of one object.
struct ClassifiedOwners<'a> {
    /// The owners that are in the graph.
    present: Vec<&'a OwnerRef>,
    missing: Vec<OwnerRef>,
}

impl DependencyGraph {
    /// Splits a node's owners into those that are in the graph and those that are not.
    fn classify_owners<'n>(&self, node: &'n GraphNode) -> ClassifiedOwners<'n> {
        let present = |owner: &&OwnerRef| {
            let owner_namespace =
                self.nodes.get(&owner.uid).map(|owner| owner.key.namespace.as_str());
            owner_namespace
                .is_some_and(|namespace| namespace.is_empty() || *namespace == node.key.namespace)
        };

        let (present, missing): (Vec<&OwnerRef>, Vec<&OwnerRef>) =
            node.owners.iter().partition(present);
        ClassifiedOwners { present, missing: missing.into_iter().cloned().collect() }
    }

    /// Returns whether the owner is in another namespace than the object at `key`, which makes the
    /// reference invalid.
    fn is_in_other_namespace(&self, owner: &OwnerRef, key: &Key) -> bool {
        let owner_namespace = self.nodes.get(&owner.uid).map(|owner| owner.key.namespace.as_str());
        owner_namespace.is_some_and(|namespace| !namespace.is_empty() && namespace != key.namespace)
    }

    /// Returns the missing owners whose deletion was not observed.
    fn unconfirmed_owners(&self, missing: &[OwnerRef]) -> Vec<OwnerRef> {
        missing
            .iter()
            .filter(|owner| !self.deleted_uids.contains(&hash(&owner.uid)))
            .cloned()
            .collect()
    }

    fn upsert(&mut self, uid: &str, node: GraphNode) {
        // Most updates do not affect ownership.
        if let Some(old) = self.nodes.get_mut(uid) {
            old.revision = node.revision;
            if *old == node {
                return;
            }
        }

        self.unlink(uid);

        // A former owner may have been waiting for this reference to be removed.
        let former_owners = self.nodes.get(uid).map(|old| old.owners.clone()).unwrap_or_default();
        self.dirty.extend(former_owners.into_iter().map(|owner| owner.uid));

        for owner in &node.owners {
            self.dependents.entry(owner.uid.clone()).or_default().insert(uid.to_owned());
            self.dirty.insert(owner.uid.clone());
        }

        if node.waits_for(FOREGROUND_FINALIZER) {
            // Queue the dependents, which may get no event of their own.
            self.dirty.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        }

        if node.deleting || !node.owners.is_empty() {
            self.dirty.insert(uid.to_owned());
        }

        self.nodes.insert(uid.to_owned(), node);
    }

    /// Records the observed deletion of an object.
    fn remove(&mut self, uid: &str) {
        if self.forget(uid) {
            self.deleted_uids.insert(hash(uid));
            self.deletion_order.push_back(hash(uid));

            if self.deletion_order.len() > MAX_DELETED_UIDS
                && let Some(oldest) = self.deletion_order.pop_front()
            {
                self.deleted_uids.remove(&oldest);
            }
        }
    }

    /// Stops trusting the observed deletions, which a restore may have undone while a watch was
    /// down. Their dependents are then deleted only once the API server confirms the absence.
    fn forget_deletions(&mut self) {
        self.deleted_uids.clear();
        self.deletion_order.clear();
    }

    /// Drops an object from the graph without treating it as deleted. Returns whether it was
    /// present.
    fn forget(&mut self, uid: &str) -> bool {
        self.unlink(uid);
        let node = self.nodes.remove(uid);
        let was_present = node.is_some();
        self.dirty.extend(node.into_iter().flat_map(|node| node.owners).map(|o| o.uid));
        self.dirty.extend(self.dependents.get(uid).into_iter().flatten().cloned());

        was_present
    }

    /// Returns the UIDs of all objects of a kind.
    fn uids_of_kind(&self, kind: &Kind) -> Vec<String> {
        let matching = self.nodes.iter().filter(|(_, node)| *node.kind == *kind);
        matching.map(|(uid, _)| uid.clone()).collect()
    }

    /// Requeues objects whose owners' kinds were unknown.
    fn requeue_unknown_owner_kinds(&mut self) {
        self.dirty.append(&mut self.unknown_owner_kind);
    }

    /// Requeues objects with owners that are not in the graph. Such an owner may have been deleted
    /// between a lookup and the start of a watch, which produces no event.
    fn requeue_missing_owners(&mut self) {
        let is_missing = |owner: &OwnerRef| !self.nodes.contains_key(&owner.uid);
        let dangling = self.nodes.iter().filter(|(_, node)| node.owners.iter().any(is_missing));
        let dangling: Vec<String> = dangling.map(|(uid, _)| uid.clone()).collect();
        self.dirty.extend(dangling);
    }

    fn unlink(&mut self, uid: &str) {
        for owner in self.nodes.get(uid).map(|n| n.owners.clone()).unwrap_or_default() {
            if let Some(dependents) = self.dependents.get_mut(&owner.uid) {
                dependents.remove(uid);
                if dependents.is_empty() {
                    self.dependents.remove(&owner.uid);
                }
            }
        }
    }

    fn dependents_of(&self, uid: &str) -> impl Iterator<Item = (&String, &GraphNode)> {
        let uids = self.dependents.get(uid).into_iter().flatten();
        uids.filter_map(|uid| self.nodes.get_key_value(uid))
    }

    /// Returns the actions to take for one object.
    fn decide(&self, uid: &str) -> Vec<GcAction> {
        let Some(node) = self.nodes.get(uid) else { return Vec::new() };
        if node.waits_for(ORPHAN_FINALIZER) {
            return self.orphan_dependents(uid, node);
        }
        if node.waits_for(FOREGROUND_FINALIZER) {
            return self.finish_foreground_deletion(uid, node);
        }
        if node.deleting || node.owners.is_empty() {
            return Vec::new();
        }

        let ClassifiedOwners { present, missing } = self.classify_owners(node);
        let unconfirmed = self.unconfirmed_owners(&missing);
        // A solid owner exists and is not waiting for its dependents. One is enough to keep the
        // object.
        let (waiting, solid): (Vec<&OwnerRef>, Vec<&OwnerRef>) =
            present.into_iter().partition(|o| self.nodes[&o.uid].waits_for(FOREGROUND_FINALIZER));
        let kind = node.kind.clone();
        let key = node.key.clone();
        let uid = uid.to_owned();

        if !solid.is_empty() {
            let owners: Vec<String> =
                missing.iter().chain(waiting).map(|owner| owner.uid.clone()).collect();
            if owners.is_empty() {
                return Vec::new();
            }

            return vec![GcAction::RemoveOwners { kind, key, uid, owners, unconfirmed }];
        }

        let mut actions = Vec::new();
        let waits_for_dependents = !waiting.is_empty() && self.dependents_of(&uid).next().is_some();
        if waits_for_dependents
            && self.dependents_of(&uid).any(|(_, child)| child.waits_for(FOREGROUND_FINALIZER))
        {
            // Break a possible ownership cycle, in which each object would wait for the next.
            actions.push(GcAction::Unblock { kind, key, uid: uid.clone() });
        }

        // A propagation policy replaces the other policies' finalizers, so repeat the one that the
        // object already has.
        let has_finalizer = |finalizer| node.finalizers.iter().any(|f| f == finalizer);
        let propagation = match waits_for_dependents || has_finalizer(FOREGROUND_FINALIZER) {
            true => "Foreground",
            false if has_finalizer(ORPHAN_FINALIZER) => "Orphan",
            false => "Background",
        };
        actions.push(GcAction::Delete { node: node.clone(), uid, propagation, unconfirmed });

        actions
    }

    /// Orphan deletion: removes the owner from its dependents, then removes the finalizer.
    fn orphan_dependents(&self, uid: &str, node: &GraphNode) -> Vec<GcAction> {
        let mut actions: Vec<GcAction> = self
            .dependents_of(uid)
            .map(|(child, n)| GcAction::RemoveOwners {
                kind: n.kind.clone(),
                key: n.key.clone(),
                uid: child.clone(),
                owners: vec![uid.to_owned()],
                unconfirmed: Vec::new(),
            })
            .collect();

        if actions.is_empty() {
            actions.push(remove_finalizer(uid, node, ORPHAN_FINALIZER));
        }
        actions
    }

    /// Foreground deletion: removes the finalizer once no blocking dependents remain.
    fn finish_foreground_deletion(&self, uid: &str, node: &GraphNode) -> Vec<GcAction> {
        let blocking = self
            .dependents_of(uid)
            .any(|(_, child)| child.owners.iter().any(|o| o.uid == uid && o.block_owner_deletion));
        if !blocking {
            return vec![remove_finalizer(uid, node, FOREGROUND_FINALIZER)];
        }

        // The cycle was not broken before the deletion, for example because that write conflicted.
        if self.waits_for_itself(uid) {
            let GraphNode { kind, key, .. } = node.clone();
            return vec![GcAction::Unblock { kind, key, uid: uid.to_owned() }];
        }
        Vec::new()
    }

    /// Returns whether an object is in a cycle of foreground deletions that block each other.
    fn waits_for_itself(&self, uid: &str) -> bool {
        let mut visited = HashSet::new();
        let mut pending = vec![uid];

        while let Some(next) = pending.pop()
            && visited.len() < MAX_CYCLE_SEARCH_OBJECTS
        {
            let waiting = self.nodes.get(next).filter(|node| node.waits_for(FOREGROUND_FINALIZER));
            let owners = waiting.into_iter().flat_map(|node| &node.owners);

            for owner in owners.filter(|owner| owner.block_owner_deletion) {
                if owner.uid == uid {
                    return true;
                }
                if visited.insert(&owner.uid) {
                    pending.push(&owner.uid);
                }
            }
        }
        false
    }
}

fn remove_finalizer(uid: &str, node: &GraphNode, finalizer: &'static str) -> GcAction {
    GcAction::RemoveFinalizer {
        kind: node.kind.clone(),
        key: node.key.clone(),
        uid: uid.to_owned(),
        finalizer,
    }
}

/// State shared by the garbage collector's tasks.
#[derive(Debug)]
struct GarbageCollector {
    client: Client,
    recorder: Recorder,
    graph: Mutex<DependencyGraph>,
    kinds: OwnerResolver,
    /// Signals that the graph may have dirty objects.
    work_available: Notify,
    /// Signals that discovery is out of date.
    discovery_stale: Notify,
    /// Namespaces whose quota usage must be recalculated after a deletion.
    dirty_quotas: Arc<DirtyQuotas>,
    /// A StorageVersionMigration has changed.
    migrations: Arc<Notify>,
}

/// The handle of one resource's watch.
#[derive(Debug)]
struct MonitorHandle {
    /// The revision up to which the graph reflects this resource, or 0 while no watch is synced.
    synced_revision: watch::Receiver<i64>,
    since: Instant,
    stop: CancellationToken,
}

/// Runs the garbage collector until `leading` is cancelled.
pub async fn run(
    client: Client,
    ctx: Context,
    dirty_quotas: Arc<DirtyQuotas>,
    migrations: Arc<Notify>,
    leading: CancellationToken,
) {
    let gc = Arc::new(GarbageCollector {
        recorder: Recorder::start(client.clone(), "garbage-collector-controller", "", &ctx),
        client,
        graph: Mutex::default(),
        kinds: OwnerResolver::default(),
        work_available: Notify::new(),
        discovery_stale: Notify::new(),
        dirty_quotas,
        migrations,
    });

    let mut monitors: BTreeMap<Kind, MonitorHandle> = BTreeMap::new();
    let mut next_discovery = Instant::now();
    let mut crds_changed = false;

    // Retry all failures on one timer, so that retries cannot crowd out other work.
    let mut failed = Vec::new();
    let mut next_retry = Instant::now();
    let [mut discovery_backoff, mut retry_backoff] =
        [(); 2].map(|()| Backoff::new(INITIAL_BACKOFF, DISCOVERY_RECHECK));

    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = tokio::time::sleep_until(next_discovery) => match gc.client.resources().await {
                Ok(kinds) => {
                    gc.kinds.set(&kinds);
                    let kinds = collectable(kinds).into_keys().collect_set();
                    sync_monitors(&gc, kinds, &mut monitors, &ctx, &leading);
                    gc.graph.lock().requeue_unknown_owner_kinds();
                    gc.work_available.notify_one();
                    let next = if std::mem::take(&mut crds_changed) { DISCOVERY_RECHECK } else { DISCOVERY_INTERVAL };
                    next_discovery = Instant::now() + next;
                }
                Err(error) => {
                    tracing::info!(%error, "API discovery failed, will retry");
                    next_discovery = Instant::now() + discovery_backoff.delay();
                }
            },
            () = gc.discovery_stale.notified() => {
                // Never postpone the refresh, or a stream of CRD changes would starve it.
                next_discovery = next_discovery.min(Instant::now() + DISCOVERY_DELAY);
                crds_changed = true;
            }
            () = tokio::time::sleep_until(next_retry), if !failed.is_empty() => {
                gc.graph.lock().dirty.extend(failed.drain(..));
                gc.work_available.notify_one();
            }
            () = gc.work_available.notified() => {
                let synced = |f: &MonitorHandle| *f.synced_revision.borrow() > 0 || f.since.elapsed() >= SYNC_TIMEOUT;
                if !monitors.values().all(synced) || monitors.is_empty() {
                    continue;
                }
                if failed.is_empty() {
                    next_retry = Instant::now() + retry_backoff.delay();
                }
                let round = leading.run_until_cancelled(collect(&gc, &monitors));
                failed.extend(round.await.into_iter().flatten());
                if failed.is_empty() {
                    retry_backoff.reset();
                }
            }
        }
    }
}

/// Starts and stops monitors to match `kinds`.
fn sync_monitors(
    gc: &Arc<GarbageCollector>,
    kinds: BTreeSet<Kind>,
    monitors: &mut BTreeMap<Kind, MonitorHandle>,
    ctx: &Context,
    leading: &CancellationToken,
) {
    monitors.retain(|kind, old| {
        if !kinds.contains(kind) {
            old.stop.cancel();

            // An unserved resource is not deleted: keep dependents until the API server confirms
            // that the owner is gone.
            let mut graph = gc.graph.lock();
            for uid in graph.uids_of_kind(kind) {
                graph.forget(&uid);
            }
        }

        kinds.contains(kind)
    });

    for kind in kinds {
        monitors.entry(kind).or_insert_with_key(|kind| {
            let (sender, synced_revision) = watch::channel(0);
            let stop = leading.child_token();
            let monitor = ResourceMonitor {
                gc: gc.clone(),
                kind: Arc::new(kind.clone()),
                synced_revision: sender,
            };
            ctx.tasks.spawn(monitor.run(stop.clone()));

            MonitorHandle { synced_revision, since: Instant::now(), stop }
        });
    }
}

/// Returns one version of each collectable resource, with the revision of its last change if that
/// was requested.
fn collectable(kinds: Vec<pb::ResourceKind>) -> BTreeMap<Kind, i64> {
    let mut seen_resources = BTreeSet::new();
    kinds
        .into_iter()
        .filter(|k| ["delete", "list", "watch"].iter().all(|v| k.verbs.iter().any(|w| w == v)))
        .filter_map(|k| Some((k.resource?, k.changed)))
        .filter(|(r, _)| !IGNORED_RESOURCES.contains(&r.resource.as_str()))
        .filter(|(r, _)| seen_resources.insert((r.group.clone(), r.resource.clone())))
        .map(|(r, revision)| {
            (Kind { group: r.group, version: r.version, resource: r.resource }, revision)
        })
        .collect_map()
}

/// Processes all dirty objects. Returns the UIDs that failed.
async fn collect(gc: &GarbageCollector, monitors: &BTreeMap<Kind, MonitorHandle>) -> Vec<String> {
    let actions: Vec<(String, Vec<GcAction>)> = {
        let mut graph = gc.graph.lock();
        let dirty = std::mem::take(&mut graph.dirty);
        dirty.into_iter().map(|uid| (graph.decide(&uid), uid)).map(|(s, uid)| (uid, s)).collect()
    };

    // Remove finalizers last, once the watches have caught up, so that no dependent is missed.
    let actions = actions.into_iter().filter(|(_, actions)| !actions.is_empty());
    let (mut finalizing, others): (Vec<_>, Vec<_>) =
        actions.partition(|(_, actions)| matches!(actions[..], [GcAction::RemoveFinalizer { .. }]));
    let mut failed = process_items(gc, others).await;

    if finalizing.is_empty() {
        return failed;
    }

    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up(gc, monitors)).await;

    // Leave objects whose decision has changed to the next round.
    finalizing.retain(|(uid, actions)| gc.graph.lock().decide(uid) == *actions);
    if caught_up != Ok(Some(())) {
        // A missed dependent is deleted later. That is acceptable for foreground deletion, but not
        // for orphaning.
        let orphans = |(_, actions): &mut (String, Vec<GcAction>)| {
            matches!(actions[..], [GcAction::RemoveFinalizer { finalizer: ORPHAN_FINALIZER, .. }])
        };
        failed.extend(finalizing.extract_if(.., orphans).map(|(uid, _)| uid));
    }

    failed.extend(process_items(gc, finalizing).await);
    failed
}

/// Waits until the graph reflects all writes before this call. Returns `None` if that cannot be
/// established.
async fn catch_up(gc: &GarbageCollector, monitors: &BTreeMap<Kind, MonitorHandle>) -> Option<()> {
    let kinds = gc.client.last_changes().await;
    let kinds = kinds.inspect_err(|error| tracing::info!(%error, "API discovery failed")).ok()?;
    let mut is_current = true;

    for (kind, changed) in collectable(kinds) {
        let mut synced_revision = 0;
        if let Some(mut watch) = monitors.get(&kind).map(|monitor| monitor.synced_revision.clone())
        {
            synced_revision = watch
                .wait_for(|revision| *revision == 0 || *revision >= changed)
                .await
                .map_or(0, |revision| *revision);
        }

        is_current &= synced_revision >= changed;
    }

    is_current.then_some(())
}

/// Executes the actions of many objects concurrently. Returns the UIDs that failed.
async fn process_items(
    gc: &GarbageCollector,
    actions: Vec<(String, Vec<GcAction>)>,
) -> Vec<String> {
    let results =
        futures::stream::iter(actions).map(|(uid, actions)| process_item(gc, uid, actions));
    results.buffer_unordered(MAX_CONCURRENT_ACTIONS).filter_map(std::future::ready).collect().await
}

/// Executes the actions of one object. Returns its UID on failure.
async fn process_item(
    gc: &GarbageCollector,
    uid: String,
    actions: Vec<GcAction>,
) -> Option<String> {
    let mut failed = false;
    for action in actions {
        tracing::debug!(?action, "executing garbage collection action");
        match execute_action(gc, &action).await {
            Err(GcError::Api(error)) if !error.is_not_found() => {
                tracing::info!(?action, %error, "garbage collection action failed, will retry");
                failed = true;
            }
            Err(GcError::UnknownKind) => {
                gc.graph.lock().unknown_owner_kind.insert(uid.clone());
            }
            Ok(()) | Err(GcError::Api(_)) => {}
        }
    }

    failed.then_some(uid)
}

async fn execute_action(gc: &GarbageCollector, action: &GcAction) -> Result<(), GcError> {
    let client = &gc.client;
    // Confirm with the API server that the missing owners are really gone.
    if let GcAction::Delete { node: GraphNode { kind, key, .. }, uid, unconfirmed, .. }
    | GcAction::RemoveOwners { kind, key, uid, unconfirmed, .. } = action
        && any_owner_exists(gc, kind, key, uid, unconfirmed).await?
    {
        // The watch will deliver the owner.
        return Ok(());
    }

    /// Asks the API server whether any of an object's `owners` exists. Records an event for an owner in
    /// another namespace.
    async fn any_owner_exists(
        gc: &GarbageCollector,
        kind: &Arc<Kind>,
        key: &Key,
        uid: &str,
        owners: &[OwnerRef],
    ) -> Result<bool, GcError> {
        for owner in owners {
            if gc.graph.lock().is_in_other_namespace(owner, key) {
                let reference = gc.kinds.reference(kind, key, uid);
                let OwnerRef { api_version, kind, name, uid, .. } = owner;
                let namespace = &key.namespace;
                let message = format!(
                    "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
                 does not exist in namespace {namespace:?}"
                );
                gc.recorder.record(
                    reference,
                    EventType::Warning,
                    "OwnerRefInvalidNamespace",
                    message,
                );
            }

            if gc.kinds.owner_exists(&gc.client, owner, &key.namespace).await? {
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// Deletes an object, unless its owners have changed since `node` was observed.
    async fn delete_dependent(
        client: &Client,
        node: &GraphNode,
        uid: &str,
        propagation: &'static str,
    ) -> Result<(), GcError> {
        let GraphNode { kind, key, revision, owners, .. } = node;
        let delete = |revision: i64| {
            let uid = uid.to_owned();
            let resource_version = revision.to_string();
            client.delete_raw(
                kind,
                key,
                DeleteOptions { uid, resource_version, propagation, grace_period_seconds: None },
            )
        };

        match delete(*revision).await {
            // The object may have gained an owner, so retry only if its owners are unchanged.
            Err(error) if error.is_conflict() => {
                let current = GraphNode::from_object(
                    kind,
                    &client.get_raw(kind, &key.namespace, &key.name).await?,
                );

                if current.owners == *owners {
                    delete(current.revision).await?;
                }
            }
            result => drop(result?),
        }

        Ok(())
    }

    match action {
        GcAction::Delete { node, uid, propagation, .. } => {
            delete_dependent(client, node, uid, propagation).await?;
        }
        GcAction::RemoveFinalizer { kind, key, uid, finalizer } => {
            patch_metadata(client, kind, key, uid, |meta| {
                let mut finalizers = meta.finalizers.unwrap_or_default();
                finalizers.retain(|f| f != finalizer);
                json!({"finalizers": finalizers})
            })
            .await?;
        }
        GcAction::RemoveOwners { kind, key, uid, owners, .. } => {
            patch_metadata(client, kind, key, uid, |meta| {
                let mut references = meta.owner_references.unwrap_or_default();
                references.retain(|owner| !owners.contains(&owner.uid));
                json!({"ownerReferences": references})
            })
            .await?;
        }
        GcAction::Unblock { kind, key, uid } => {
            patch_metadata(client, kind, key, uid, |meta| {
                let mut references = meta.owner_references.unwrap_or_default();
                for owner in &mut references {
                    owner.block_owner_deletion = Some(false);
                }
                json!({"ownerReferences": references})
            })
            .await?;
        }
    }

    Ok(())
}

/// Reads an object's metadata and writes the fields that `change` returns, with UID and resource
/// version preconditions.
async fn patch_metadata(
    client: &Client,
    kind: &Kind,
    key: &Key,
    uid: &str,
    change: impl FnOnce(ObjectMeta) -> Value,
) -> Result<(), client::Error> {
    let object = client.get_raw(kind, &key.namespace, &key.name).await?;
    let current = decode_metadata(&object.json)?;
    let version = current.resource_version.clone();

    let mut metadata = change(current);
    metadata["uid"] = json!(uid);
    metadata["resourceVersion"] = json!(version);
    client.patch_raw(kind, key, Patch::Merge(json!({ "metadata": metadata }))).await.map(drop)
}

/// Watches one resource and feeds the graph.
struct ResourceMonitor {
    gc: Arc<GarbageCollector>,
    kind: Arc<Kind>,
    synced_revision: watch::Sender<i64>,
}

impl ResourceMonitor {
    async fn run(self, stop: CancellationToken) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                result = self.watch_once(&mut backoff) => if let Err(error) = result {
                    tracing::debug!(kind = %self.kind, %error, "watch failed, will retry");
                },
            }

            self.synced_revision.send_replace(0);
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(backoff.delay()) => {}
            }
        }
    }

    /// Runs one watch, starting with the current state.
    async fn watch_once(&self, backoff: &mut Backoff) -> Result<(), client::Error> {
        let projection =
            ["deletionTimestamp", "finalizers", "ownerReferences"].map(|f| format!("metadata.{f}"));
        let scope = Scope { projection: projection.into(), ..Scope::default() };
        let mut events = self.gc.client.watch_raw(&self.kind, &scope, 0).await?;
        let mut initial_uids = Some(BTreeSet::new());
        self.gc.graph.lock().forget_deletions();

        while let Some(event) = events.next().await {
            let Ok(event) = event else { return Ok(()) };
            backoff.reset();

            let revision = event.object.as_ref().map_or(0, |object| object.revision);
            if event.initial_done {
                if let Some(initial_uids) = initial_uids.take() {
                    // Objects missing from the initial list were deleted while no watch was
                    // running.
                    let mut graph = self.gc.graph.lock();
                    let graph_uids = graph.uids_of_kind(&self.kind);
                    graph_uids
                        .iter()
                        .filter(|uid| !initial_uids.contains(*uid))
                        .for_each(|uid| graph.remove(uid));

                    graph.requeue_missing_owners();
                }

                self.synced_revision.send_replace(revision);
                self.gc.work_available.notify_one();
                continue;
            }

            let event_type = event.r#type();
            let Some(object) = event.object.filter(|o| !o.uid.is_empty()) else {
                self.synced_revision.send_replace(revision);
                continue;
            };

            let mut graph = self.gc.graph.lock();
            if event_type == pb::watch_event::Type::Deleted {
                graph.remove(&object.uid);
                self.gc.dirty_quotas.mark(&object.namespace);
            } else {
                if let Some(initial_uids) = &mut initial_uids {
                    initial_uids.insert(object.uid.clone());
                }
                graph.upsert(&object.uid, GraphNode::from_object(&self.kind, &object));
            }

            if !graph.dirty.is_empty() {
                self.gc.work_available.notify_one();
            }

            drop(graph);
            if initial_uids.is_none() {
                self.synced_revision.send_replace(revision);
            }

            if self.kind.resource == CRD_RESOURCE {
                self.gc.discovery_stale.notify_one();
            } else if self.kind.group == super::storage_version_migrator::GROUP {
                self.gc.migrations.notify_one();
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, owners: &[(&str, bool)], finalizer: Option<&str>) -> GraphNode {
        GraphNode {
            kind: Arc::new(Kind::of::<k8s_openapi::api::core::v1::Pod>()),
            key: Key::new("ns", name),
            revision: 1,
            deleting: finalizer.is_some(),
            finalizers: finalizer.into_iter().map(str::to_owned).collect(),
            owners: owners
                .iter()
                .map(|(uid, block)| OwnerRef {
                    uid: (*uid).into(),
                    block_owner_deletion: *block,
                    ..OwnerRef::default()
                })
                .collect(),
        }
    }

    fn actions(graph: &DependencyGraph, uid: &str) -> Vec<String> {
        let name = |action: &GcAction| match action {
            GcAction::Delete {
                node: GraphNode { key, .. },
                propagation,
                unconfirmed: unconfirmed_owners,
                ..
            } if unconfirmed_owners.is_empty() => {
                format!("delete {} {propagation}", key.name)
            }
            GcAction::Delete {
                node: GraphNode { key, .. },
                unconfirmed: unconfirmed_owners,
                ..
            } => {
                format!("ask for {}, delete {}", unconfirmed_owners[0].uid, key.name)
            }
            GcAction::RemoveFinalizer { key, .. } => format!("unfinalize {}", key.name),
            GcAction::RemoveOwners { key, owners, .. } => {
                format!("disown {} {}", key.name, owners.join(","))
            }
            GcAction::Unblock { key, .. } => format!("unblock {}", key.name),
        };

        graph.decide(uid).iter().map(name).collect()
    }

    #[test]
    fn dependent_is_deleted_with_last_owner() {
        let mut graph = DependencyGraph::default();
        graph.upsert("owner", node("owner", &[], None));
        graph.upsert("child", node("child", &[("owner", true)], None));
        assert!(actions(&graph, "child").is_empty());
        graph.remove("owner");
        assert!(graph.dirty.contains("child"));
        assert_eq!(actions(&graph, "child"), ["delete child Background"]);
    }

    #[test]
    fn dependent_with_live_owner_drops_dangling_reference() {
        let mut graph = DependencyGraph::default();
        graph.upsert("b", node("b", &[], None));
        graph.upsert("child", node("child", &[("a", false), ("b", false)], None));
        assert_eq!(actions(&graph, "child"), ["disown child a"]);
    }

    #[test]
    fn unobserved_owner_is_confirmed_first() {
        let mut graph = DependencyGraph::default();
        graph.upsert("child", node("child", &[("owner", true)], None));
        assert_eq!(actions(&graph, "child"), ["ask for owner, delete child"]);

        // An owner in another namespace does not count.
        let mut elsewhere = node("owner", &[], None);
        elsewhere.key = Key::new("other", "owner");
        graph.upsert("owner", elsewhere);

        let child = graph.nodes["child"].clone();
        assert!(graph.is_in_other_namespace(&child.owners[0], &child.key));
        assert_eq!(actions(&graph, "child"), ["ask for owner, delete child"]);

        let mut cluster = node("owner", &[], None);
        cluster.key = Key::new("", "owner");
        graph.upsert("owner", cluster);
        assert!(!graph.is_in_other_namespace(&child.owners[0], &child.key));
        assert!(actions(&graph, "child").is_empty());
    }

    #[test]
    fn owner_of_unserved_kind_is_confirmed_first() {
        let mut graph = DependencyGraph::default();
        graph.upsert("owner", node("owner", &[], None));
        graph.upsert("child", node("child", &[("owner", true)], None));
        graph.dirty.clear();

        let kind = graph.nodes["owner"].kind.clone();
        assert_eq!(graph.uids_of_kind(&kind).len(), 2);
        assert!(graph.forget("owner") && graph.dirty.contains("child"));
        assert_eq!(actions(&graph, "child"), ["ask for owner, delete child"]);
    }

    #[test]
    fn missing_owner_is_rechecked_after_resync() {
        let mut graph = DependencyGraph::default();
        graph.upsert("child", node("child", &[("owner", true)], None));
        graph.upsert("other", node("other", &[], None));
        graph.dirty.clear();
        graph.requeue_missing_owners();
        assert_eq!(graph.dirty, BTreeSet::from(["child".to_owned()]));
    }

    #[test]
    fn foreground_deletion_waits_for_blocking_dependents() {
        let mut graph = DependencyGraph::default();
        graph.upsert("owner", node("owner", &[], Some(FOREGROUND_FINALIZER)));
        graph.upsert("child", node("child", &[("owner", true)], None));
        assert!(actions(&graph, "owner").is_empty());
        assert_eq!(actions(&graph, "child"), ["delete child Background"]);
        graph.remove("child");
        assert_eq!(actions(&graph, "owner"), ["unfinalize owner"]);
    }

    #[test]
    fn foreground_deletion_queues_dependents() {
        let mut graph = DependencyGraph::default();
        graph.upsert("owner", node("owner", &[], None));
        graph.upsert("child", node("child", &[("owner", true)], None));
        graph.dirty.clear();
        graph.upsert("owner", node("owner", &[], Some(FOREGROUND_FINALIZER)));
        assert!(graph.dirty.contains("child"));
    }

    #[test]
    fn ownership_cycle_does_not_deadlock() {
        let mut graph = DependencyGraph::default();
        graph.upsert("a", node("a", &[("c", true)], Some(FOREGROUND_FINALIZER)));
        graph.upsert("b", node("b", &[("a", true)], None));
        graph.upsert("c", node("c", &[("b", true)], None));
        assert_eq!(actions(&graph, "b"), ["delete b Foreground"]);
        graph.upsert("b", node("b", &[("a", true)], Some(FOREGROUND_FINALIZER)));
        assert_eq!(actions(&graph, "c"), ["unblock c", "delete c Foreground"]);
        graph.upsert("c", node("c", &[("b", false)], Some(FOREGROUND_FINALIZER)));
        assert_eq!(actions(&graph, "b"), ["unfinalize b"]);
        graph.remove("b");
        assert_eq!(actions(&graph, "a"), ["unfinalize a"]);
    }

    #[test]
    fn cycle_is_broken_after_all_of_its_objects_were_deleted() {
        let deleting = |name, owner| node(name, &[(owner, true)], Some(FOREGROUND_FINALIZER));
        let mut graph = DependencyGraph::default();
        graph.upsert("a", deleting("a", "c"));
        graph.upsert("b", deleting("b", "a"));
        assert!(actions(&graph, "a").is_empty(), "a chain is no cycle");

        graph.upsert("c", deleting("c", "b"));
        graph.upsert("child", deleting("child", "c"));
        graph.upsert("grandchild", deleting("grandchild", "child"));
        assert_eq!(actions(&graph, "c"), ["unblock c"]);
        assert!(actions(&graph, "child").is_empty(), "it is not part of the cycle");

        graph.upsert("c", node("c", &[("b", false)], Some(FOREGROUND_FINALIZER)));
        assert_eq!(actions(&graph, "b"), ["unfinalize b"]);
    }

    #[test]
    fn dependents_are_orphaned_before_finalizer_removal() {
        let mut graph = DependencyGraph::default();
        graph.upsert("owner", node("owner", &[], Some(ORPHAN_FINALIZER)));
        graph.upsert("child", node("child", &[("owner", true)], None));
        assert_eq!(actions(&graph, "owner"), ["disown child owner"]);
        graph.dirty.clear();
        graph.upsert("child", node("child", &[], None));

        // The owner may get no event of its own.
        assert!(graph.dirty.contains("owner"));
        assert_eq!(actions(&graph, "owner"), ["unfinalize owner"]);
    }

    proptest::proptest! {
        /// For any ownership graph, cycles included, exactly the objects whose owners are all gone
        /// are deleted.
        #[test]
        fn only_objects_without_owners_are_collected(owners in proptest::array::uniform6(0..64_u8), deleted in 0..64_u8) {
            let names = ["a", "b", "c", "d", "e", "f"];
            let named = |set: u8| (0..6).filter(move |revision| set >> revision & 1 == 1).map(move |revision| names[revision]);
            let mut graph = DependencyGraph::default();
            for (name, set) in names.iter().zip(owners) {
                graph.upsert(name, node(name, &Vec::from_iter(named(set).map(|o| (o, true))), None));
            }
            graph.dirty.clear();
            named(deleted).for_each(|name| graph.remove(name));
            while let Some(uid) = graph.dirty.pop_first() {
                match graph.decide(&uid).pop() {
                    Some(GcAction::Delete { .. }) => graph.remove(&uid),
                    Some(GcAction::RemoveOwners { owners, .. }) => {
                        let mut node = graph.nodes[&uid].clone();
                        node.owners.retain(|owner| !owners.contains(&owner.uid));
                        graph.upsert(&uid, node);
                    }
                    _ => {}
                }
                assert!(graph.decide(&uid).is_empty(), "one round should be enough");
            }
            assert!(names.iter().all(|name| graph.decide(name).is_empty()));
            let follow = |unconfirmed_owners: u8, revision: usize| unconfirmed_owners | u8::from(owners[revision] != 0 && owners[revision] & !unconfirmed_owners == 0) << revision;
            let unconfirmed_owners = (0..6).cycle().take(36).fold(deleted, follow);
            assert_eq!(BTreeSet::from_iter(graph.nodes.keys().map(String::as_str)), BTreeSet::from_iter(named(!unconfirmed_owners)));
        }
    }
}
