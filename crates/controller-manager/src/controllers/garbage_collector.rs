//! The garbage collector: dependents go when their owners are gone, before them, or are let go.
//!
//! One graph of all objects by uid, kept by a watch of every kind's metadata; [`Graph::decide`] is pure. An owner that the
//! graph does not know may only not have been seen yet: nothing goes before the API server was asked. The same holds
//! for dependents: an owner that waits for them goes when all watches have caught up. Specified by
//! <https://kubernetes.io/docs/concepts/architecture/garbage-collection/>.

mod owners;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use client::client::{Delete, Scope};
use client::{Client, Key, Kind, Patch, Recorder};
use daemon::{Backoff, Context};
use futures::StreamExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wire::apiserver as pb;

use super::resource_quota::Dirty;
use owners::{Kinds, Unsettled};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";
/// How often the list of kinds is read again if no definition changes.
const KINDS_EVERY: Duration = Duration::from_secs(30);
/// How long after one did, and once more, in case the server was not done with it.
const KINDS_AFTER: Duration = Duration::from_millis(100);
const KINDS_AGAIN: Duration = Duration::from_secs(1);
/// Where kinds come from.
const DEFINITIONS: &str = "customresourcedefinitions";
/// How many of the objects that went are remembered.
const GONE_MAX: usize = 20_000;
/// Objects about which something is done at the same time.
const SETTLED_AT_ONCE: usize = 64;
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(30);
/// Kinds that come and go by the thousand and own nothing.
const IGNORED: [&str; 1] = ["events"];
/// How long all others wait for a kind that cannot be listed.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long they wait for a watch that is behind.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The metadata that matters here.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Meta {
    deletion_timestamp: Option<String>,
    finalizers: Vec<String>,
    owner_references: Vec<Owner>,
}

#[derive(Debug, Default, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Owner {
    api_version: String,
    kind: String,
    name: String,
    uid: String,
    block_owner_deletion: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Partial {
    metadata: Meta,
}

/// One object.
#[derive(Debug, Clone, PartialEq)]
struct Node {
    kind: Arc<Kind>,
    key: Key,
    revision: i64,
    deleting: bool,
    finalizers: Vec<String>,
    owners: Vec<Owner>,
}

impl Node {
    fn read(kind: &Arc<Kind>, object: &pb::Object) -> Self {
        let Partial { mut metadata } = serde_json::from_slice(&object.json).unwrap_or_default();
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

/// What is to be done about an object.
#[derive(Debug, Clone, PartialEq)]
enum Step {
    /// Delete it, with this propagation policy, if it is true that the owners are gone.
    Delete { node: Node, uid: String, propagation: &'static str, gone: Vec<Owner> },
    /// Take a finalizer off.
    Unfinalize { kind: Arc<Kind>, key: Key, uid: String, finalizer: &'static str },
    /// Take owners off, if it is true that those in `gone` are.
    Disown { kind: Arc<Kind>, key: Key, uid: String, owners: Vec<String>, gone: Vec<Owner> },
    /// Its owners need not wait for it.
    Unblock { kind: Arc<Kind>, key: Key, uid: String },
}

/// All objects and who owns whom.
#[derive(Debug, Default)]
struct Graph {
    nodes: HashMap<String, Node>,
    dependents: HashMap<String, BTreeSet<String>>,
    dirty: BTreeSet<String>,
    /// Those with an owner of a kind that nobody knows yet.
    strays: BTreeSet<String>,
    /// Those that were seen to go, by a hash of their uid.
    gone: HashSet<u64>,
    gone_order: VecDeque<u64>,
}

fn hash(uid: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    uid.hash(&mut hasher);
    hasher.finish()
}

impl Graph {
    /// Owners of an object that are not in sight; those that were seen to go need not be asked for.
    fn missing<'n>(&self, node: &'n Node) -> (Vec<&'n Owner>, Vec<Owner>) {
        let there = |owner: &&Owner| {
            let found = self.nodes.get(&owner.uid).map(|owner| owner.key.namespace.as_str());
            found.is_some_and(|namespace| namespace.is_empty() || *namespace == node.key.namespace)
        };
        let (there, missing): (Vec<&Owner>, Vec<&Owner>) = node.owners.iter().partition(there);
        (there, missing.into_iter().cloned().collect())
    }

    /// Whether an owner is in a namespace from which it cannot own the object at `key`.
    fn is_elsewhere(&self, owner: &Owner, key: &Key) -> bool {
        let found = self.nodes.get(&owner.uid).map(|owner| owner.key.namespace.as_str());
        found.is_some_and(|namespace| !namespace.is_empty() && namespace != key.namespace)
    }

    /// Those that nobody has seen go.
    fn unsure(&self, missing: &[Owner]) -> Vec<Owner> {
        missing.iter().filter(|owner| !self.gone.contains(&hash(&owner.uid))).cloned().collect()
    }

    fn put(&mut self, uid: &str, node: Node) {
        // Most changes of an object are none to us.
        if let Some(old) = self.nodes.get_mut(uid) {
            old.revision = node.revision;
            if *old == node {
                return;
            }
        }
        self.unlink(uid);
        // An owner that it no longer has may have waited for just that.
        let before = self.nodes.get(uid).map(|old| old.owners.clone()).unwrap_or_default();
        self.dirty.extend(before.into_iter().map(|owner| owner.uid));
        for owner in &node.owners {
            self.dependents.entry(owner.uid.clone()).or_default().insert(uid.to_owned());
            self.dirty.insert(owner.uid.clone());
        }
        if node.waits_for(FOREGROUND) {
            // Nothing else may ever happen to them.
            self.dirty.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        }
        if node.deleting || !node.owners.is_empty() {
            self.dirty.insert(uid.to_owned());
        }
        self.nodes.insert(uid.to_owned(), node);
    }

    /// An object was seen to go.
    fn remove(&mut self, uid: &str) {
        if self.forget(uid) {
            self.gone.insert(hash(uid));
            self.gone_order.push_back(hash(uid));
            if self.gone_order.len() > GONE_MAX
                && let Some(oldest) = self.gone_order.pop_front()
            {
                self.gone.remove(&oldest);
            }
        }
    }

    /// An object is out of sight, which says nothing about whether it is there. Whether it was known.
    fn forget(&mut self, uid: &str) -> bool {
        self.unlink(uid);
        let node = self.nodes.remove(uid);
        let known = node.is_some();
        self.dirty.extend(node.into_iter().flat_map(|node| node.owners).map(|o| o.uid));
        self.dirty.extend(self.dependents.get(uid).into_iter().flatten().cloned());
        known
    }

    /// The objects of a kind.
    fn of_kind(&self, kind: &Kind) -> Vec<String> {
        let found = self.nodes.iter().filter(|(_, node)| *node.kind == *kind);
        found.map(|(uid, _)| uid.clone()).collect()
    }

    /// Looks again at those whose owners' kinds were unknown.
    fn place(&mut self) {
        self.dirty.append(&mut self.strays);
    }

    /// Looks again at those with owners that are not in sight. They were there when the API server was asked, and may have
    /// gone before a new watch began, so that nothing was heard of it.
    fn doubt(&mut self) {
        let unseen = |owner: &Owner| !self.nodes.contains_key(&owner.uid);
        let lost = self.nodes.iter().filter(|(_, node)| node.owners.iter().any(unseen));
        let lost: Vec<String> = lost.map(|(uid, _)| uid.clone()).collect();
        self.dirty.extend(lost);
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

    fn children(&self, uid: &str) -> impl Iterator<Item = (&String, &Node)> {
        let uids = self.dependents.get(uid).into_iter().flatten();
        uids.filter_map(|uid| self.nodes.get_key_value(uid))
    }

    /// What to do about one object.
    fn decide(&self, uid: &str) -> Vec<Step> {
        let Some(node) = self.nodes.get(uid) else { return Vec::new() };
        if node.waits_for(ORPHAN) {
            return self.let_go(uid, node);
        }
        if node.waits_for(FOREGROUND) {
            return self.before(uid, node);
        }
        if node.deleting || node.owners.is_empty() {
            return Vec::new();
        }
        let (there, missing) = self.missing(node);
        let gone = self.unsure(&missing);
        let (leaving, staying): (Vec<&Owner>, Vec<&Owner>) =
            there.into_iter().partition(|o| self.nodes[&o.uid].waits_for(FOREGROUND));
        let (kind, key, uid) = (node.kind.clone(), node.key.clone(), uid.to_owned());
        if !staying.is_empty() {
            let owners: Vec<String> =
                missing.iter().chain(leaving).map(|owner| owner.uid.clone()).collect();
            if owners.is_empty() {
                return Vec::new();
            }
            return vec![Step::Disown { kind, key, uid, owners, gone }];
        }
        let mut steps = Vec::new();
        let waits = !leaving.is_empty() && self.children(&uid).next().is_some();
        if waits && self.children(&uid).any(|(_, child)| child.waits_for(FOREGROUND)) {
            // Perhaps a circle, in which each would wait for the next.
            steps.push(Step::Unblock { kind, key, uid: uid.clone() });
        }
        // A policy takes the finalizers of the others off, so the object's own choice is repeated.
        let has = |finalizer| node.finalizers.iter().any(|f| f == finalizer);
        let propagation = match waits || has(FOREGROUND) {
            true => "Foreground",
            false if has(ORPHAN) => "Orphan",
            false => "Background",
        };
        steps.push(Step::Delete { node: node.clone(), uid, propagation, gone });
        steps
    }

    /// The dependents lose this owner, then it goes.
    fn let_go(&self, uid: &str, node: &Node) -> Vec<Step> {
        let mut steps: Vec<Step> = self
            .children(uid)
            .map(|(child, n)| Step::Disown {
                kind: n.kind.clone(),
                key: n.key.clone(),
                uid: child.clone(),
                owners: vec![uid.to_owned()],
                gone: Vec::new(),
            })
            .collect();
        if steps.is_empty() {
            steps.push(without(uid, node, ORPHAN));
        }
        steps
    }

    /// The dependents that block it go first, then it goes.
    fn before(&self, uid: &str, node: &Node) -> Vec<Step> {
        let blocking = self
            .children(uid)
            .any(|(_, child)| child.owners.iter().any(|o| o.uid == uid && o.block_owner_deletion));
        if blocking { Vec::new() } else { vec![without(uid, node, FOREGROUND)] }
    }
}

fn without(uid: &str, node: &Node, finalizer: &'static str) -> Step {
    Step::Unfinalize {
        kind: node.kind.clone(),
        key: node.key.clone(),
        uid: uid.to_owned(),
        finalizer,
    }
}

/// What the collector's tasks share.
#[derive(Debug)]
struct Shared {
    client: Client,
    recorder: Recorder,
    graph: Mutex<Graph>,
    kinds: Kinds,
    /// There is something to collect, perhaps.
    woken: Notify,
    /// The list of kinds is old.
    outdated: Notify,
    /// Where something goes, quotas are counted again.
    counted: Arc<Dirty>,
    /// A StorageVersionMigration has changed.
    migrations: Arc<Notify>,
}

/// A kind that is watched.
#[derive(Debug)]
struct Followed {
    /// The revision up to which the graph has the kind; 0 while no watch runs that has brought all of it.
    reached: watch::Receiver<i64>,
    since: Instant,
    end: CancellationToken,
}

/// Collects until `leading` ends.
pub async fn run(
    client: Client,
    ctx: Context,
    counted: Arc<Dirty>,
    migrations: Arc<Notify>,
    leading: CancellationToken,
) {
    let shared = Arc::new(Shared {
        recorder: Recorder::start(client.clone(), "garbage-collector-controller", "", &ctx),
        client,
        graph: Mutex::default(),
        kinds: Kinds::default(),
        woken: Notify::new(),
        outdated: Notify::new(),
        counted,
        migrations,
    });
    let mut followed: BTreeMap<Kind, Followed> = BTreeMap::new();
    let (mut refresh, mut changed) = (Instant::now(), false);
    // Tried again together: with a retry of its own for each there would soon be nothing else.
    let (mut failed, mut retry) = (Vec::new(), Instant::now());
    let [mut unread, mut unsettled] = [(); 2].map(|()| Backoff::new(RETRY_FIRST, KINDS_AGAIN));
    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = tokio::time::sleep_until(refresh) => match shared.client.resources().await {
                Ok(kinds) => {
                    shared.kinds.set(&kinds);
                    let kinds = collectable(kinds).into_keys().collect();
                    follow(&shared, kinds, &mut followed, &ctx, &leading);
                    shared.graph.lock().place();
                    shared.woken.notify_one();
                    let next = if std::mem::take(&mut changed) { KINDS_AGAIN } else { KINDS_EVERY };
                    refresh = Instant::now() + next;
                }
                Err(error) => {
                    tracing::info!(%error, "kinds could not be read, trying again");
                    refresh = Instant::now() + unread.delay();
                }
            },
            () = shared.outdated.notified() => {
                // Never later than before, or a steady stream of changes would put it off for good.
                refresh = refresh.min(Instant::now() + KINDS_AFTER);
                changed = true;
            }
            () = tokio::time::sleep_until(retry), if !failed.is_empty() => {
                shared.graph.lock().dirty.extend(failed.drain(..));
                shared.woken.notify_one();
            }
            () = shared.woken.notified() => {
                let synced = |f: &Followed| *f.reached.borrow() > 0 || f.since.elapsed() >= SYNC_TIMEOUT;
                if !followed.values().all(synced) || followed.is_empty() {
                    continue;
                }
                if failed.is_empty() {
                    retry = Instant::now() + unsettled.delay();
                }
                let round = leading.run_until_cancelled(collect(&shared, &followed));
                failed.extend(round.await.into_iter().flatten());
                if failed.is_empty() {
                    unsettled.reset();
                }
            }
        }
    }
}

/// Watches the kinds there are, and no others.
fn follow(
    shared: &Arc<Shared>,
    kinds: BTreeSet<Kind>,
    followed: &mut BTreeMap<Kind, Followed>,
    ctx: &Context,
    leading: &CancellationToken,
) {
    followed.retain(|kind, old| {
        if !kinds.contains(kind) {
            old.end.cancel();
            // Not served is not gone: their dependents stay until the server says that they have no owner.
            let mut graph = shared.graph.lock();
            for uid in graph.of_kind(kind) {
                graph.forget(&uid);
            }
        }
        kinds.contains(kind)
    });
    for kind in kinds {
        followed.entry(kind).or_insert_with_key(|kind| {
            let ((told, reached), end) = (watch::channel(0), leading.child_token());
            let follower =
                Follower { shared: shared.clone(), kind: Arc::new(kind.clone()), reached: told };
            ctx.tasks.job(follower.run(end.clone()));
            Followed { reached, since: Instant::now(), end }
        });
    }
}

/// The kinds whose objects can be collected, each in one version, and when they last changed if that was asked.
fn collectable(kinds: Vec<pb::ResourceKind>) -> BTreeMap<Kind, i64> {
    let mut seen = BTreeSet::new();
    kinds
        .into_iter()
        .filter(|k| ["delete", "list", "watch"].iter().all(|v| k.verbs.iter().any(|w| w == v)))
        .filter_map(|k| Some((k.resource?, k.changed)))
        .filter(|(r, _)| !IGNORED.contains(&r.resource.as_str()))
        .filter(|(r, _)| seen.insert((r.group.clone(), r.resource.clone())))
        .map(|(r, at)| (Kind { group: r.group, version: r.version, resource: r.resource }, at))
        .collect()
}

/// Takes what has changed and does what follows; those with which it failed.
async fn collect(shared: &Shared, followed: &BTreeMap<Kind, Followed>) -> Vec<String> {
    let steps: Vec<(String, Vec<Step>)> = {
        let mut graph = shared.graph.lock();
        let dirty = std::mem::take(&mut graph.dirty);
        dirty.into_iter().map(|uid| (graph.decide(&uid), uid)).map(|(s, uid)| (uid, s)).collect()
    };
    let steps = steps.into_iter().filter(|(_, steps)| !steps.is_empty());
    let (mut owners, others): (Vec<_>, Vec<_>) =
        steps.partition(|(_, steps)| matches!(steps[..], [Step::Unfinalize { .. }]));
    let mut failed = settle_all(shared, others).await;
    if owners.is_empty() {
        return failed;
    }
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up(shared, followed)).await;
    // With whom it is otherwise now, the next round deals.
    owners.retain(|(uid, steps)| shared.graph.lock().decide(uid) == *steps);
    if caught_up != Ok(Some(())) {
        // A dependent that is missed is deleted later. That is soon enough, but not for one that was to stay.
        let orphans = |(_, steps): &mut (String, Vec<Step>)| {
            matches!(steps[..], [Step::Unfinalize { finalizer: ORPHAN, .. }])
        };
        failed.extend(owners.extract_if(.., orphans).map(|(uid, _)| uid));
    }
    failed.extend(settle_all(shared, owners).await);
    failed
}

/// Waits until the graph has everything that was written before this call; `None` where that cannot be known.
async fn catch_up(shared: &Shared, followed: &BTreeMap<Kind, Followed>) -> Option<()> {
    let kinds = shared.client.last_changes().await;
    let kinds =
        kinds.inspect_err(|error| tracing::info!(%error, "kinds could not be read")).ok()?;
    let mut is_known = true;
    for (kind, changed) in collectable(kinds) {
        let mut reached = 0;
        if let Some(mut watch) = followed.get(&kind).map(|it| it.reached.clone()) {
            reached = watch.wait_for(|at| *at == 0 || *at >= changed).await.map_or(0, |at| *at);
        }
        is_known &= reached >= changed;
    }
    is_known.then_some(())
}

/// Does what follows for each object; those with which it failed.
async fn settle_all(shared: &Shared, steps: Vec<(String, Vec<Step>)>) -> Vec<String> {
    let settled = futures::stream::iter(steps).map(|(uid, steps)| settle(shared, uid, steps));
    settled.buffer_unordered(SETTLED_AT_ONCE).filter_map(std::future::ready).collect().await
}

/// Does what follows for one object; its uid if that failed.
async fn settle(shared: &Shared, uid: String, steps: Vec<Step>) -> Option<String> {
    let mut failed = false;
    for step in steps {
        tracing::debug!(?step, "collecting");
        match act(shared, &step).await {
            Err(Unsettled::Refused(error)) if !error.is_not_found() => {
                tracing::info!(?step, %error, "could not collect, trying again");
                failed = true;
            }
            Err(Unsettled::UnknownKind) => {
                shared.graph.lock().strays.insert(uid.clone());
            }
            Ok(()) | Err(Unsettled::Refused(_)) => {}
        }
    }
    failed.then_some(uid)
}

async fn act(shared: &Shared, step: &Step) -> Result<(), Unsettled> {
    let client = &shared.client;
    if let Step::Delete { node: Node { kind, key, .. }, uid, gone, .. }
    | Step::Disown { kind, key, uid, gone, .. } = step
    {
        for owner in gone {
            if shared.graph.lock().is_elsewhere(owner, key) {
                let about = shared.kinds.reference(kind, key, uid);
                let (Owner { api_version, kind, name, uid, .. }, namespace) =
                    (owner, &key.namespace);
                let text = format!(
                    "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] does not exist in namespace {namespace:?}"
                );
                shared.recorder.record(about, "Warning", "OwnerRefInvalidNamespace", text);
            }
            if shared.kinds.is_there(client, owner, &key.namespace).await? {
                // The graph hears of it in its time.
                return Ok(());
            }
        }
    }
    match step {
        Step::Delete {
            node: Node { kind, key, revision, owners, .. }, uid, propagation, ..
        } => {
            let delete = |revision: i64| {
                let (uid, resource_version) = (uid.clone(), revision.to_string());
                client.delete_raw(
                    kind,
                    key,
                    Delete { uid, resource_version, propagation, grace_period_s: None },
                )
            };
            match delete(*revision).await {
                // It may have got another owner since.
                Err(error) if error.is_conflict() => {
                    let now =
                        Node::read(kind, &client.get_raw(kind, &key.namespace, &key.name).await?);
                    if now.owners == *owners {
                        delete(now.revision).await?;
                    }
                }
                done => drop(done?),
            }
        }
        Step::Unfinalize { kind, key, uid, finalizer } => {
            edit(client, kind, key, uid, "finalizers", |all| all.retain(|f| f != finalizer))
                .await?;
        }
        Step::Disown { kind, key, uid, owners, .. } => {
            edit(client, kind, key, uid, "ownerReferences", |all| {
                all.retain(|owner| !owners.iter().any(|uid| owner["uid"] == *uid));
            })
            .await?;
        }
        Step::Unblock { kind, key, uid } => {
            let unblock = |owner: &mut Value| owner["blockOwnerDeletion"] = json!(false);
            edit(client, kind, key, uid, "ownerReferences", |all| all.iter_mut().for_each(unblock))
                .await?;
        }
    }
    Ok(())
}

/// Changes a list in the metadata of an object, unless somebody else changes the object meanwhile.
async fn edit(
    client: &Client,
    kind: &Kind,
    key: &Key,
    uid: &str,
    list: &str,
    change: impl FnOnce(&mut Vec<Value>),
) -> Result<(), client::Error> {
    let object = client.get_raw(kind, &key.namespace, &key.name).await?;
    let mut value: Value = serde_json::from_slice(&object.json).unwrap_or_default();
    let mut items = match value["metadata"][list].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    };
    change(&mut items);
    let version = &value["metadata"]["resourceVersion"];
    let metadata = json!({"uid": uid, "resourceVersion": version, list: items});
    client.patch_raw(kind, key, "", Patch::Merge(json!({ "metadata": metadata }))).await.map(drop)
}

/// Follows one kind.
struct Follower {
    shared: Arc<Shared>,
    kind: Arc<Kind>,
    reached: watch::Sender<i64>,
}

impl Follower {
    async fn run(self, end: CancellationToken) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        loop {
            tokio::select! {
                () = end.cancelled() => return,
                done = self.session(&mut backoff) => if let Err(error) = done {
                    tracing::debug!(kind = %self.kind, %error, "watch ended, trying again");
                },
            }
            self.reached.send_replace(0);
            tokio::select! {
                () = end.cancelled() => return,
                () = tokio::time::sleep(backoff.delay()) => {}
            }
        }
    }

    /// One watch from the present state on.
    async fn session(&self, backoff: &mut Backoff) -> Result<(), client::Error> {
        let projection =
            ["deletionTimestamp", "finalizers", "ownerReferences"].map(|f| format!("metadata.{f}"));
        let scope = Scope { projection: projection.into(), ..Scope::default() };
        let mut events = self.shared.client.watch_raw(&self.kind, &scope, 0).await?;
        let mut seen = Some(BTreeSet::new());
        while let Some(event) = events.next().await {
            let Ok(event) = event else { return Ok(()) };
            backoff.reset();
            let revision = event.object.as_ref().map_or(0, |object| object.revision);
            if event.initial_done {
                if let Some(seen) = seen.take() {
                    // What a new watch does not show any more went while nobody watched.
                    let mut graph = self.shared.graph.lock();
                    let known = graph.of_kind(&self.kind);
                    known
                        .iter()
                        .filter(|uid| !seen.contains(*uid))
                        .for_each(|uid| graph.remove(uid));
                    graph.doubt();
                }
                self.reached.send_replace(revision);
                self.shared.woken.notify_one();
                continue;
            }
            let kind = event.r#type();
            let Some(object) = event.object.filter(|o| !o.uid.is_empty()) else {
                self.reached.send_replace(revision);
                continue;
            };
            let mut graph = self.shared.graph.lock();
            if kind == pb::watch_event::Type::Deleted {
                graph.remove(&object.uid);
                self.shared.counted.mark(&object.namespace);
            } else {
                if let Some(seen) = &mut seen {
                    seen.insert(object.uid.clone());
                }
                graph.put(&object.uid, Node::read(&self.kind, &object));
            }
            if !graph.dirty.is_empty() {
                self.shared.woken.notify_one();
            }
            drop(graph);
            if seen.is_none() {
                self.reached.send_replace(revision);
            }
            if self.kind.resource == DEFINITIONS {
                self.shared.outdated.notify_one();
            } else if self.kind.group == super::storage_version_migrator::GROUP {
                self.shared.migrations.notify_one();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, owners: &[(&str, bool)], finalizer: Option<&str>) -> Node {
        Node {
            kind: Arc::new(Kind::of::<k8s_openapi::api::core::v1::Pod>()),
            key: Key::new("ns", name),
            revision: 1,
            deleting: finalizer.is_some(),
            finalizers: finalizer.into_iter().map(str::to_owned).collect(),
            owners: owners
                .iter()
                .map(|(uid, block)| Owner {
                    uid: (*uid).into(),
                    block_owner_deletion: *block,
                    ..Owner::default()
                })
                .collect(),
        }
    }

    fn steps(graph: &Graph, uid: &str) -> Vec<String> {
        let name = |step: &Step| match step {
            Step::Delete { node: Node { key, .. }, propagation, gone, .. } if gone.is_empty() => {
                format!("delete {} {propagation}", key.name)
            }
            Step::Delete { node: Node { key, .. }, gone, .. } => {
                format!("ask for {}, delete {}", gone[0].uid, key.name)
            }
            Step::Unfinalize { key, .. } => format!("unfinalize {}", key.name),
            Step::Disown { key, owners, .. } => format!("disown {} {}", key.name, owners.join(",")),
            Step::Unblock { key, .. } => format!("unblock {}", key.name),
        };
        graph.decide(uid).iter().map(name).collect()
    }

    #[test]
    fn a_dependent_goes_with_its_last_owner() {
        let mut graph = Graph::default();
        graph.put("owner", node("owner", &[], None));
        graph.put("child", node("child", &[("owner", true)], None));
        assert!(steps(&graph, "child").is_empty());
        graph.remove("owner");
        assert!(graph.dirty.contains("child"));
        assert_eq!(steps(&graph, "child"), ["delete child Background"]);
    }

    #[test]
    fn a_dependent_with_another_owner_only_forgets_the_one_that_is_gone() {
        let mut graph = Graph::default();
        graph.put("b", node("b", &[], None));
        graph.put("child", node("child", &[("a", false), ("b", false)], None));
        assert_eq!(steps(&graph, "child"), ["disown child a"]);
    }

    #[test]
    fn an_owner_that_was_never_seen_is_asked_for() {
        let mut graph = Graph::default();
        graph.put("child", node("child", &[("owner", true)], None));
        assert_eq!(steps(&graph, "child"), ["ask for owner, delete child"]);
        // One of another namespace is none.
        let mut elsewhere = node("owner", &[], None);
        elsewhere.key = Key::new("other", "owner");
        graph.put("owner", elsewhere);
        let child = graph.nodes["child"].clone();
        assert!(graph.is_elsewhere(&child.owners[0], &child.key));
        assert_eq!(steps(&graph, "child"), ["ask for owner, delete child"]);
        let mut cluster = node("owner", &[], None);
        cluster.key = Key::new("", "owner");
        graph.put("owner", cluster);
        assert!(!graph.is_elsewhere(&child.owners[0], &child.key));
        assert!(steps(&graph, "child").is_empty());
    }

    #[test]
    fn an_owner_out_of_sight_is_asked_for() {
        let mut graph = Graph::default();
        graph.put("owner", node("owner", &[], None));
        graph.put("child", node("child", &[("owner", true)], None));
        graph.dirty.clear();
        let kind = graph.nodes["owner"].kind.clone();
        assert_eq!(graph.of_kind(&kind).len(), 2);
        assert!(graph.forget("owner") && graph.dirty.contains("child"));
        assert_eq!(steps(&graph, "child"), ["ask for owner, delete child"]);
    }

    #[test]
    fn an_owner_that_went_unseen_is_asked_for_again() {
        let mut graph = Graph::default();
        graph.put("child", node("child", &[("owner", true)], None));
        graph.put("other", node("other", &[], None));
        graph.dirty.clear();
        graph.doubt();
        assert_eq!(graph.dirty, BTreeSet::from(["child".to_owned()]));
    }

    #[test]
    fn in_the_foreground_the_owner_waits_for_those_who_block_it() {
        let mut graph = Graph::default();
        graph.put("owner", node("owner", &[], Some(FOREGROUND)));
        graph.put("child", node("child", &[("owner", true)], None));
        assert!(steps(&graph, "owner").is_empty());
        assert_eq!(steps(&graph, "child"), ["delete child Background"]);
        graph.remove("child");
        assert_eq!(steps(&graph, "owner"), ["unfinalize owner"]);
    }

    #[test]
    fn dependents_are_looked_at_when_their_owner_begins_to_wait() {
        let mut graph = Graph::default();
        graph.put("owner", node("owner", &[], None));
        graph.put("child", node("child", &[("owner", true)], None));
        graph.dirty.clear();
        graph.put("owner", node("owner", &[], Some(FOREGROUND)));
        assert!(graph.dirty.contains("child"));
    }

    #[test]
    fn a_circle_does_not_wait_for_itself() {
        let mut graph = Graph::default();
        graph.put("a", node("a", &[("c", true)], Some(FOREGROUND)));
        graph.put("b", node("b", &[("a", true)], None));
        graph.put("c", node("c", &[("b", true)], None));
        assert_eq!(steps(&graph, "b"), ["delete b Foreground"]);
        graph.put("b", node("b", &[("a", true)], Some(FOREGROUND)));
        assert_eq!(steps(&graph, "c"), ["unblock c", "delete c Foreground"]);
        graph.put("c", node("c", &[("b", false)], Some(FOREGROUND)));
        assert_eq!(steps(&graph, "b"), ["unfinalize b"]);
        graph.remove("b");
        assert_eq!(steps(&graph, "a"), ["unfinalize a"]);
    }

    #[test]
    fn orphans_are_let_go_first() {
        let mut graph = Graph::default();
        graph.put("owner", node("owner", &[], Some(ORPHAN)));
        graph.put("child", node("child", &[("owner", true)], None));
        assert_eq!(steps(&graph, "owner"), ["disown child owner"]);
        graph.dirty.clear();
        graph.put("child", node("child", &[], None));
        // Nothing else may ever happen to the owner.
        assert!(graph.dirty.contains("owner"));
        assert_eq!(steps(&graph, "owner"), ["unfinalize owner"]);
    }

    proptest::proptest! {
        /// Whoever owns whom, in circles too: just those go whose owners have all gone.
        #[test]
        fn what_has_an_owner_stays(owners in proptest::array::uniform6(0..64_u8), deleted in 0..64_u8) {
            let names = ["a", "b", "c", "d", "e", "f"];
            let named = |set: u8| (0..6).filter(move |at| set >> at & 1 == 1).map(move |at| names[at]);
            let mut graph = Graph::default();
            for (name, set) in names.iter().zip(owners) {
                graph.put(name, node(name, &Vec::from_iter(named(set).map(|o| (o, true))), None));
            }
            graph.dirty.clear();
            named(deleted).for_each(|name| graph.remove(name));
            while let Some(uid) = graph.dirty.pop_first() {
                match graph.decide(&uid).pop() {
                    Some(Step::Delete { .. }) => graph.remove(&uid),
                    Some(Step::Disown { owners, .. }) => {
                        let mut node = graph.nodes[&uid].clone();
                        node.owners.retain(|owner| !owners.contains(&owner.uid));
                        graph.put(&uid, node);
                    }
                    _ => {}
                }
                assert!(graph.decide(&uid).is_empty(), "one round is enough");
            }
            assert!(names.iter().all(|name| graph.decide(name).is_empty()));
            let follow = |gone: u8, at: usize| gone | u8::from(owners[at] != 0 && owners[at] & !gone == 0) << at;
            let gone = (0..6).cycle().take(36).fold(deleted, follow);
            assert_eq!(BTreeSet::from_iter(graph.nodes.keys().map(String::as_str)), BTreeSet::from_iter(named(!gone)));
        }
    }
}
