//! The watch cache: every object as encoded bytes, plus each resource's recent change history.
//!
//! A single watch on the whole `/registry/` prefix fills it, so all resources share one revision
//! sequence. Readers wait until the cache reaches the revision that they need. A watcher has no
//! buffer, only a revision to resume from, and gets 410 Gone if it falls behind the history.
//!
//! Upstream: `k8s.io/apiserver/pkg/storage/cacher`.

pub(crate) mod entry;
mod history_id;
pub(crate) mod reflector;
pub(crate) mod undecodable;
pub(crate) mod watcher_index;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use apimachinery::compressed_json::Compressor;
use collect_btree::CollectBTree as _;
use compact_str::CompactString;
use parking_lot::{Mutex, RwLock};
use storage_format::keys;
use tokio::sync::watch;

use super::cacher::entry::{Entry, MIN_COMPRESSED_BYTES};
use super::cacher::undecodable::UndecodableKeys;
use super::cacher::watcher_index::{Wakeup, WatchScope, WatcherIndex, node_names};

/// Maximum number of changes kept per resource, for watches that start or resume at an earlier
/// revision.
const MAX_HISTORY_EVENTS: usize = 8192;

/// Maximum total size of the replaced object versions that the history retains.
const MAX_HISTORY_BYTES: usize = 64 << 20;

/// For a large resource, the limits grow to two versions of each object, up to these. A watcher that
/// falls behind the history must list all objects again, during which it would fall behind again.
const MAX_LARGE_HISTORY_EVENTS: usize = 65_536;
const MAX_LARGE_HISTORY_BYTES: usize = 256 << 20;

/// How long a new entry stays uncompressed for its watchers and for the next write.
const COMPRESSION_DELAY: Duration = Duration::from_secs(2);

/// Changes leave the history after one to two of these periods. That is longer than the interval of
/// bookmarks, so a watcher that reconnects can resume.
const HISTORY_EXPIRY_PERIOD: Duration = Duration::from_secs(180);

/// The newest changes never expire, up to this number and size, so that a client without bookmarks
/// can resume its watch of a quiet resource. Upstream: `defaultLowerBoundCapacity`.
const RETAINED_EVENTS: usize = 100;
const RETAINED_BYTES: usize = 256 << 10;

/// How long a read waits for the cache to catch up with the store.
const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Objects with their keys, in key order.
pub(crate) type KeyedEntries = Vec<(CompactString, Arc<Entry>)>;

/// Objects read from the watch cache at one instant.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) entries: KeyedEntries,
    /// The revision of the latest change to the resource.
    pub(crate) last_change: i64,
}

/// The first objects of a range of keys.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) entries: KeyedEntries,
    /// The revision that the objects reflect.
    pub(crate) revision: i64,
    /// The number of objects in the range after these.
    pub(crate) remaining: i64,
}

impl From<Snapshot> for Page {
    fn from(snapshot: Snapshot) -> Self {
        Self { entries: snapshot.entries, revision: snapshot.last_change, remaining: 0 }
    }
}

/// An entry of the node index: a node name, and the key of an object that references it.
type NodeIndexEntry = (CompactString, CompactString);

fn node_index_entries(key: &str, entry: &Entry) -> Vec<NodeIndexEntry> {
    node_names(&entry.json()).map(|node| (node.into(), key.into())).collect()
}

/// One change to one object.
#[derive(Debug)]
pub(crate) struct CacheEvent {
    /// The store's revision of the change.
    pub(crate) revision: i64,
    /// `namespace/name`, or `name`.
    pub(crate) key: CompactString,
    /// The object after the change. For a deletion, its last state with the deletion's revision.
    pub(crate) entry: Arc<Entry>,
    /// The object before the change, if it existed.
    pub(crate) before: Option<Arc<Entry>>,
    /// Whether the object was deleted.
    pub(crate) deleted: bool,
}

impl CacheEvent {
    fn replaced_bytes(&self) -> usize {
        self.before.as_ref().map_or(0, |before| before.json_bytes())
    }
}

/// The cached objects and change history of one resource. Upstream: `watchCache`.
#[derive(Debug)]
pub(crate) struct ResourceCache {
    state: RwLock<CacheState>,
    notifier: watch::Sender<i64>,
    idle_watchers: Mutex<WatcherIndex>,
    compressor: Mutex<Compressor>,
}

#[derive(Debug, Default)]
struct CacheState {
    objects: BTreeMap<CompactString, Arc<Entry>>,
    /// The total size of `objects` as JSON.
    object_bytes: usize,
    /// The entries that have not been considered for compression yet.
    uncompressed: Vec<Weak<Entry>>,
    /// The `nodeName` index. It is built on first use, which for most resources is never.
    by_node: OnceLock<BTreeSet<NodeIndexEntry>>,
    history: VecDeque<Arc<CacheEvent>>,
    history_bytes: usize,
    /// Watches may start at or after this revision.
    oldest_revision: i64,
    /// The revision of this resource's latest change.
    last_change: i64,
}

impl CacheState {
    /// Stores or removes an object and appends the change to the history. Returns `None` for the
    /// deletion of an unknown key.
    fn apply(
        &mut self,
        revision: i64,
        key: &str,
        entry: Option<Arc<Entry>>,
    ) -> Option<Arc<CacheEvent>> {
        let change = match entry {
            Some(entry) => {
                self.object_bytes += entry.json_bytes();
                let before = self.objects.insert(key.into(), entry.clone());
                CacheEvent { revision, key: key.into(), entry, before, deleted: false }
            }
            None => {
                let before = self.objects.remove(key)?;
                let entry = before.with_revision(revision);
                CacheEvent { revision, key: key.into(), entry, before: Some(before), deleted: true }
            }
        };

        if let Some(by_node) = self.by_node.get_mut() {
            for old in change.before.iter().flat_map(|before| node_index_entries(key, before)) {
                by_node.remove(&old);
            }
            if !change.deleted {
                by_node.extend(node_index_entries(key, &change.entry));
            }
        }

        if change.entry.json_bytes() >= MIN_COMPRESSED_BYTES {
            self.uncompressed.push(Arc::downgrade(&change.entry));
        }

        self.object_bytes -= change.replaced_bytes();
        self.history_bytes += change.replaced_bytes();
        self.history.push_back(Arc::new(change));
        self.last_change = revision;

        let max_events =
            (2 * self.objects.len()).clamp(MAX_HISTORY_EVENTS, MAX_LARGE_HISTORY_EVENTS);
        let max_bytes = (2 * self.object_bytes).clamp(MAX_HISTORY_BYTES, MAX_LARGE_HISTORY_BYTES);
        self.trim_history(max_events, max_bytes, revision);
        self.history.back().cloned()
    }

    /// Drops the oldest changes until the history is within both limits, but none after `revision`.
    fn trim_history(&mut self, max_events: usize, max_bytes: usize, revision: i64) {
        while (self.history.len() > max_events || self.history_bytes > max_bytes)
            && let Some(oldest) = self.history.front().filter(|oldest| oldest.revision <= revision)
        {
            self.history_bytes -= oldest.replaced_bytes();
            self.oldest_revision = oldest.revision;
            self.history.pop_front();
        }
    }
}

/// The result of reading the change history.
#[derive(Debug)]
pub(crate) enum HistoryRead {
    /// The changes after the requested revision, oldest first. May be empty.
    Changes(Vec<Arc<CacheEvent>>),
    /// The requested revision is no longer in the history.
    Expired,
}

impl ResourceCache {
    fn new(oldest_revision: i64) -> Self {
        let state = CacheState { oldest_revision, ..CacheState::default() };
        Self {
            state: RwLock::new(state),
            notifier: watch::Sender::new(0),
            idle_watchers: Mutex::default(),
            compressor: Mutex::default(),
        }
    }

    /// Returns the object with the key `namespace/name` or `name`.
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.state.read().objects.get(key).cloned()
    }

    /// Returns the objects whose keys start with `prefix` and sort after `after`, in key order.
    pub(crate) fn list(&self, prefix: &str, after: &str) -> KeyedEntries {
        self.snapshot(prefix, after).entries
    }

    /// Like `list`, but also returns the revision of the latest change.
    pub(crate) fn snapshot(&self, prefix: &str, after: &str) -> Snapshot {
        let state = self.state.read();
        let lower_bound =
            if after.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let entries = state
            .objects
            .range::<str, _>((lower_bound, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, entry)| (key.clone(), entry.clone()))
            .collect();
        Snapshot { entries, last_change: state.last_change }
    }

    /// Returns up to `limit` objects as of `revision`.
    ///
    /// A future `revision` gives the current state. Returns `None` if the history no longer reaches
    /// back to `revision`.
    pub(crate) fn page(
        &self,
        prefix: &str,
        after: &str,
        revision: i64,
        limit: usize,
    ) -> Option<Page> {
        let state = self.state.read();
        let is_current = revision >= state.last_change;
        if !is_current && revision < state.oldest_revision {
            return None;
        }

        let lower_bound =
            if after.is_empty() { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let mut unchanged = state
            .objects
            .range::<str, _>((lower_bound, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .filter(|(_, entry)| is_current || entry.revision <= revision)
            .fuse();

        let mut entries: Vec<_> = unchanged.by_ref().take(limit).collect();

        // An object changed since `revision` is recovered from the first later change to its key.
        for change in state.history.iter().rev().take_while(|change| change.revision > revision) {
            if let Some(before) = &change.before
                && before.revision <= revision
                && change.key.starts_with(prefix)
                && change.key.as_str() > after
            {
                entries.push((&change.key, before));
            }
        }

        if !is_current {
            entries.sort_by_key(|&(key, _)| key);
        }

        let remaining = unchanged.count() + entries.len().saturating_sub(limit);
        let entries: KeyedEntries = entries
            .into_iter()
            .take(limit)
            .map(|(key, entry)| (key.clone(), entry.clone()))
            .collect();
        Some(Page {
            entries,
            revision: revision.min(state.last_change),
            remaining: i64::try_from(remaining).unwrap_or(i64::MAX),
        })
    }

    /// Returns the objects in a scope (see `WatchScope::Keys`) and the revision of the latest
    /// change.
    pub(crate) fn list_scope(&self, scope: &str) -> Snapshot {
        if scope.is_empty() || scope.ends_with('/') {
            return self.snapshot(scope, "");
        }

        let state = self.state.read();
        let entries = state.objects.get(scope).map(|entry| (scope.into(), entry.clone()));
        Snapshot { entries: entries.into_iter().collect(), last_change: state.last_change }
    }

    /// Like `list_scope`, restricted to objects with this `nodeName` in any field. The caller must
    /// check that it is `spec.nodeName`.
    pub(crate) fn list_by_node(&self, node: &str, scope: &str) -> Snapshot {
        let state = self.state.read();
        let by_node = state.by_node.get_or_init(|| {
            state
                .objects
                .iter()
                .flat_map(|(key, entry)| node_index_entries(key, entry))
                .collect_set()
        });
        let first: NodeIndexEntry = (node.into(), scope.into());
        let is_prefix = scope.is_empty() || scope.ends_with('/');

        let entries: KeyedEntries = by_node
            .range(first..)
            .take_while(|(name, key)| name.as_str() == node && key.starts_with(scope))
            .filter(|(_, key)| is_prefix || key.as_str() == scope)
            .filter_map(|(_, key)| Some((key.clone(), state.objects.get(key)?.clone())))
            .collect();
        Snapshot { entries, last_change: state.last_change }
    }

    /// Returns the number of objects.
    pub(crate) fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    /// Estimates the size in bytes of the first `limit` objects whose keys start with `prefix`. It
    /// stops counting at `enough_bytes`.
    pub(crate) fn measure(&self, prefix: &str, limit: usize, enough_bytes: usize) -> usize {
        let state = self.state.read();
        let objects = state.objects.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));

        let mut bytes = 0;
        for (_, entry) in objects.take_while(|(key, _)| key.starts_with(prefix)).take(limit) {
            bytes += entry.json_bytes();
            if bytes >= enough_bytes {
                break;
            }
        }

        bytes
    }

    /// Returns the revision of the latest change.
    pub(crate) fn last_change_revision(&self) -> i64 {
        self.state.read().last_change
    }

    /// Returns the oldest revision from which a watch can start.
    pub(crate) fn oldest_revision(&self) -> i64 {
        self.state.read().oldest_revision
    }

    /// Returns about `limit` changes after `revision`. The changes of one revision are never split.
    pub(crate) fn changes_after(&self, revision: i64, limit: usize) -> HistoryRead {
        let state = self.state.read();
        if revision < state.oldest_revision {
            return HistoryRead::Expired;
        }
        if revision >= state.last_change {
            return HistoryRead::Changes(Vec::new());
        }

        let start = state.history.partition_point(|change| change.revision <= revision);
        let mut end = (start + limit).min(state.history.len());
        while end > start
            && end < state.history.len()
            && state.history[end].revision == state.history[end - 1].revision
        {
            end += 1;
        }

        HistoryRead::Changes(state.history.range(start..end).cloned().collect())
    }

    /// Registers an idle watcher that is caught up to `revision`. Returns `None` if there are
    /// already newer changes.
    pub(crate) fn register_idle(&self, revision: i64, scope: &WatchScope) -> Option<Wakeup> {
        let state = self.state.read();
        (state.last_change <= revision).then(|| self.idle_watchers.lock().add(scope))
    }

    /// Subscribes to changes. The receiver holds the revision of the latest one.
    pub(crate) fn subscribe(&self) -> watch::Receiver<i64> {
        self.notifier.subscribe()
    }

    /// Applies changes, given as (storage prefix, key, change).
    ///
    /// All changes of one revision must be applied together. A watcher that saw only some of them
    /// would resume after that revision and miss the rest.
    fn apply(&self, changes: &[(&str, &str, &StoreEvent)]) {
        let entry = |store_event: &StoreEvent| {
            store_event.value.as_ref().map(|value| Entry::new(value, store_event.revision))
        };
        let entries: Vec<Option<Arc<Entry>>> =
            changes.iter().map(|(.., store_event)| entry(store_event)).collect();
        let mut state = self.state.write();
        let mut applied = Vec::with_capacity(changes.len());

        for ((_, key, store_event), entry) in changes.iter().zip(entries) {
            applied.extend(state.apply(store_event.revision, key, entry));
        }

        drop(state);
        let mut idle_watchers = self.idle_watchers.lock();
        applied.iter().for_each(|change| idle_watchers.wake(change));
    }

    /// Replaces the contents after a relist. Watches from before `revision` expire.
    fn reset(&self, revision: i64, objects: BTreeMap<CompactString, Arc<Entry>>) {
        let mut state = self.state.write();
        *state = CacheState {
            object_bytes: objects.values().map(|entry| entry.json_bytes()).sum(),
            objects,
            oldest_revision: revision,
            last_change: revision,
            ..CacheState::default()
        };

        *self.idle_watchers.lock() = WatcherIndex::default();
    }
}

/// Entries of one resource that are about to be compressed.
struct CompressionBatch {
    resource_cache: Arc<ResourceCache>,
    entries: Vec<Weak<Entry>>,
}

impl CompressionBatch {
    fn run(self) {
        let mut compressor = self.resource_cache.compressor.lock();

        for entry in self.entries.iter().filter_map(Weak::upgrade) {
            entry.compress(&mut compressor);
            entry.evict_protobuf();
        }
    }
}

/// A change as reported by the store.
#[derive(Debug)]
pub(crate) struct StoreEvent {
    pub(crate) revision: i64,
    pub(crate) key: bytes::Bytes,
    /// `None` for a deletion.
    pub(crate) value: Option<bytes::Bytes>,
}

/// The watch caches of all resources, and the revision that they have reached.
#[derive(Debug)]
pub(crate) struct WatchCache {
    resources: RwLock<HashMap<String, Arc<ResourceCache>>>,
    /// The built-in storage prefixes that have two segments, such as `services/specs`.
    two_segment_prefixes: Vec<String>,
    revision: watch::Sender<i64>,
    fill_id: AtomicU64,
    /// The revision of the list that filled the cache.
    fill_revision: AtomicI64,
    /// Whether this server wrote a history ID before that list.
    has_history_id: AtomicBool,
    /// Notified when a reader waits for a revision that the cache has not reached.
    pub(crate) lagging: tokio::sync::Notify,
    /// Notified when the reflector must list the store again.
    needs_refill: tokio::sync::Notify,
    is_stale: AtomicBool,
    /// The resource caches keep the last readable version of these objects, if they saw one.
    pub(crate) undecodable: UndecodableKeys,
}

impl WatchCache {
    /// Creates an empty cache for the built-in storage prefixes.
    pub(crate) fn new(prefixes: impl IntoIterator<Item = String>) -> Self {
        let mut two_segment_prefixes: Vec<String> = prefixes.into_iter().collect();
        let resources = two_segment_prefixes
            .iter()
            .map(|p| (p.clone(), Arc::new(ResourceCache::new(0))))
            .collect();
        two_segment_prefixes.retain(|prefix| prefix.contains('/'));

        Self {
            resources: RwLock::new(resources),
            two_segment_prefixes,
            revision: watch::Sender::new(0),
            fill_id: AtomicU64::new(rand::random()),
            fill_revision: AtomicI64::new(0),
            has_history_id: AtomicBool::new(false),
            lagging: tokio::sync::Notify::new(),
            needs_refill: tokio::sync::Notify::new(),
            is_stale: AtomicBool::new(false),
            undecodable: UndecodableKeys::default(),
        }
    }

    /// Returns the cache for a storage prefix such as `pods` or `example.com/widgets`, creating it
    /// if needed.
    pub(crate) fn resource(&self, prefix: &str) -> Arc<ResourceCache> {
        if let Some(resource_cache) = self.resources.read().get(prefix) {
            return resource_cache.clone();
        }

        // Any object or change since the fill would have created the cache.
        let oldest_revision = self.fill_revision.load(Ordering::SeqCst);
        let mut resources = self.resources.write();
        resources
            .entry(prefix.to_owned())
            .or_insert_with(|| Arc::new(ResourceCache::new(oldest_revision)))
            .clone()
    }

    /// Returns the revision that every resource's cache has reached.
    pub(crate) fn revision(&self) -> i64 {
        *self.revision.borrow()
    }

    /// Returns the change that `revision` made to a full storage key, if the history has it.
    pub(crate) fn change(&self, storage_key: &[u8], revision: i64) -> Option<Arc<CacheEvent>> {
        let (prefix, key) = self.split_key(str::from_utf8(storage_key).ok()?)?;
        let resource_cache = self.resource(prefix);
        let history = &resource_cache.state.read().history;

        let start = history.partition_point(|change| change.revision < revision);
        let mut changes = history.range(start..).take_while(|change| change.revision == revision);
        changes.find(|change| change.key == key).cloned()
    }

    /// Returns a random ID that changes whenever the cache is refilled.
    ///
    /// While it stays the same, a revision always means the same state. Otherwise the store may have
    /// been restored, and may have assigned the revision again.
    pub(crate) fn fill_id(&self) -> u64 {
        self.fill_id.load(Ordering::SeqCst)
    }

    /// Returns a function from a revision to its [history ID](history_id). Where that is unknown, it
    /// returns an ID that no other server or fill has.
    pub(crate) fn history_ids(self: &Arc<Self>) -> impl Fn(i64) -> u64 + Send + use<> {
        let cache = self.clone();
        let records = self.resource(history_id::RECORDS_PREFIX);

        move |revision| {
            let is_known = cache.has_history_id.load(Ordering::SeqCst);
            let id = history_id::at(&records, revision).filter(|_| is_known);
            id.unwrap_or_else(|| cache.fill_id())
        }
    }

    /// Returns whether the cache has lost contact with the store or its quorum.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::SeqCst)
    }

    /// Ends all watches, so that their clients move to another server. Upstream:
    /// `terminateAllWatchers`.
    pub(crate) fn mark_stale(&self) {
        if !self.is_stale.swap(true, Ordering::SeqCst) {
            tracing::warn!("the watch cache cannot follow the store, ending all watches");
        }
        for resource_cache in self.resource_caches() {
            *resource_cache.idle_watchers.lock() = WatcherIndex::default();
        }
    }

    /// Records that the cache follows the store.
    pub(crate) fn mark_current(&self) {
        if self.is_stale() {
            self.is_stale.store(false, Ordering::SeqCst);
        }
    }

    /// Waits until the cache reaches `revision`. Returns `false` on timeout.
    pub(crate) async fn wait_for_revision(&self, revision: i64) -> bool {
        if self.revision() >= revision {
            return true;
        }

        self.lagging.notify_one();
        let mut receiver = self.revision.subscribe();
        let wait = receiver.wait_for(|current| *current >= revision);
        matches!(tokio::time::timeout(FRESHNESS_TIMEOUT, wait).await, Ok(Ok(_)))
    }

    /// Replaces the contents with a full list at `revision`. `items` have full storage keys. All
    /// watches expire, and the revision goes backwards if the store was restored.
    pub(crate) fn replace(&self, revision: i64, items: Vec<(Vec<u8>, Arc<Entry>)>) {
        let mut by_prefix: HashMap<String, BTreeMap<CompactString, Arc<Entry>>> = HashMap::new();
        for (key, entry) in items {
            if let Some((prefix, key)) =
                std::str::from_utf8(&key).ok().and_then(|k| self.split_key(k))
            {
                by_prefix.entry(prefix.to_owned()).or_default().insert(key.into(), entry);
            }
        }

        // Change the ID before and after, so that watches that start in between also expire.
        self.fill_id.store(rand::random(), Ordering::SeqCst);
        self.fill_revision.store(revision, Ordering::SeqCst);
        for prefix in by_prefix.keys() {
            self.resource(prefix);
        }
        for (prefix, resource_cache) in self.resources.read().iter() {
            resource_cache.reset(revision, by_prefix.remove(prefix).unwrap_or_default());
        }

        self.revision.send_replace(revision);
        self.fill_id.store(rand::random(), Ordering::SeqCst);
        for resource_cache in self.resources.read().values() {
            resource_cache.notifier.send_replace(revision);
        }
    }

    /// Applies the store's changes up to and including `revision`.
    pub(crate) fn apply(&self, changes: &[StoreEvent], revision: i64) {
        let routed = changes.iter().filter_map(|store_event| {
            let (prefix, key) = self.split_key(std::str::from_utf8(&store_event.key).ok()?)?;
            Some((prefix, key, store_event))
        });

        let mut routed: Vec<(&str, &str, &StoreEvent)> = routed.collect();

        // Group by resource, so that each cache is locked once and its watchers are woken once.
        routed.sort_by_key(|(prefix, ..)| *prefix);
        let mut touched: Vec<(Arc<ResourceCache>, i64)> = Vec::new();
        for group in routed.chunk_by(|a, b| a.0 == b.0) {
            let (prefix, _, last) = group[group.len() - 1];
            let resource_cache = self.resource(prefix);
            resource_cache.apply(group);
            touched.push((resource_cache, last.revision));
        }

        self.undecodable.remove_superseded(changes);

        // Advance the revision only after waking watchers, because an idle watcher may send a
        // bookmark for it.
        self.advance_revision(revision);
        for (resource_cache, last_revision) in touched {
            resource_cache.notifier.send_replace(last_revision);
        }
    }

    /// Compresses entries shortly after they were written. Never returns.
    pub(crate) async fn compress_entries(self: Arc<Self>, ctx: daemon::Context) {
        let mut revision = self.revision.subscribe();

        loop {
            revision.mark_unchanged();
            let batches = self.take_uncompressed();
            tokio::time::sleep(COMPRESSION_DELAY).await;

            if !batches.is_empty() {
                let compress = || batches.into_iter().for_each(CompressionBatch::run);
                if let Err(error) = ctx.tasks.spawn_blocking(compress).await {
                    tracing::warn!(%error, "failed to compress the watch cache");
                }
            }

            let _sender_is_ours = revision.changed().await;
        }
    }

    fn take_uncompressed(&self) -> Vec<CompressionBatch> {
        let batches = self.resource_caches().into_iter().map(|resource_cache| {
            let entries = std::mem::take(&mut resource_cache.state.write().uncompressed);
            CompressionBatch { resource_cache, entries }
        });
        batches.filter(|batch| !batch.entries.is_empty()).collect()
    }

    fn resource_caches(&self) -> Vec<Arc<ResourceCache>> {
        self.resources.read().values().cloned().collect()
    }

    /// Periodically drops the old changes and the cached encodings of every resource. Never returns.
    pub(crate) async fn expire_history(self: Arc<Self>) {
        loop {
            let fill_id = self.fill_id();
            let revision = self.revision();
            tokio::time::sleep(HISTORY_EXPIRY_PERIOD).await;

            // After a restore, the same revision may be a recent one.
            if self.fill_id() == fill_id {
                self.expire_up_to(revision);
            }
        }
    }

    fn expire_up_to(&self, revision: i64) {
        for resource_cache in self.resource_caches() {
            let mut state = resource_cache.state.write();
            state.trim_history(RETAINED_EVENTS, RETAINED_BYTES, revision);
            state.history.shrink_to_fit();
            state.objects.values().for_each(|entry| entry.evict_protobuf());
        }
    }

    fn advance_revision(&self, revision: i64) {
        self.revision.send_if_modified(|current| {
            let advanced = revision > *current;
            *current = (*current).max(revision);
            advanced
        });
    }

    /// Splits a full storage key into its resource prefix and the object's key.
    fn split_key<'k>(&self, key: &'k str) -> Option<(&'k str, &'k str)> {
        let rest = key.strip_prefix(keys::ROOT)?;
        let first_slash = rest.find('/')?;
        let second_slash = rest[first_slash + 1..].find('/').map(|offset| first_slash + 1 + offset);

        if let Some(second_slash) = second_slash {
            let two_segment_prefix = &rest[..second_slash];

            // Custom resources are stored under `<group>/<plural>`, and a group always contains a
            // dot.
            if self.two_segment_prefixes.iter().any(|k| k == two_segment_prefix)
                || rest[..first_slash].contains('.')
            {
                return Some((two_segment_prefix, &rest[second_slash + 1..]));
            }
        }

        Some((&rest[..first_slash], &rest[first_slash + 1..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_event(revision: i64, key: &str, value: Option<&str>) -> StoreEvent {
        let value = value.map(|v| bytes::Bytes::copy_from_slice(v.as_bytes()));
        StoreEvent { revision, key: bytes::Bytes::copy_from_slice(key.as_bytes()), value }
    }

    fn cache() -> WatchCache {
        WatchCache::new(["pods".to_owned(), "services/specs".to_owned()])
    }

    #[test]
    fn history_is_readable_from_any_retained_revision() {
        let cache = cache();
        cache.replace(5, Vec::new());
        cache.apply(&[store_event(6, "/registry/pods/ns/a", Some(r#"{"metadata":{}}"#))], 6);
        cache.apply(&[store_event(8, "/registry/pods/ns/a", None)], 8);

        let resource_cache = cache.resource("pods");
        let HistoryRead::Changes(all) = resource_cache.changes_after(5, 10) else {
            panic!("history expired unexpectedly")
        };

        assert_eq!(
            all.iter().map(|c| (c.revision, c.deleted)).collect::<Vec<_>>(),
            [(6, false), (8, true)]
        );

        assert!(std::str::from_utf8(&all[1].entry.json()).unwrap().contains("\"8\""));
        assert!(matches!(resource_cache.changes_after(4, 10), HistoryRead::Expired));
        assert_eq!(cache.revision(), 8);
    }

    #[test]
    fn the_changes_of_one_revision_are_never_split() {
        let cache = cache();
        cache.replace(1, Vec::new());

        let same: Vec<StoreEvent> = (0..3)
            .map(|i| store_event(2, &format!("/registry/pods/ns/{i}"), Some(r#"{"metadata":{}}"#)))
            .collect();
        cache.apply(&same, 2);

        let HistoryRead::Changes(first) = cache.resource("pods").changes_after(1, 1) else {
            panic!("history expired unexpectedly")
        };

        assert_eq!(first.len(), 3);
    }

    #[test]
    fn keys_split_at_longest_known_prefix() {
        let cache = cache();
        assert_eq!(cache.split_key("/registry/pods/ns/a"), Some(("pods", "ns/a")));
        assert_eq!(
            cache.split_key("/registry/services/specs/ns/a"),
            Some(("services/specs", "ns/a"))
        );

        assert_eq!(
            cache.split_key("/registry/ex.com/widgets/ns/a"),
            Some(("ex.com/widgets", "ns/a"))
        );

        assert_eq!(cache.split_key("/elsewhere/pods/a"), None);
    }

    #[test]
    fn change_wakes_only_matching_watchers() {
        let cache = cache();
        let resource_cache = cache.resource("pods");
        let scopes = ["", "ns/", "ns/b", "n/", "ns/c"].map(|scope| WatchScope::Keys(scope.into()));
        let nodes = ["n1", "n"].map(|node| WatchScope::Node(node.into()));
        let mut wakeups: Vec<_> =
            scopes.iter().chain(&nodes).flat_map(|i| resource_cache.register_idle(0, i)).collect();
        let bound = r#"{"metadata":{},"spec":{"nodeName":"n1"}}"#;
        let put = |at, key, pod| store_event(at, &format!("/registry/pods/{key}"), Some(pod));

        cache.apply(&[put(1, "x/a", "{}"), put(2, "ns/a", "{}"), put(3, "ns/b", bound)], 3);
        let woken_at: Vec<_> =
            wakeups.iter_mut().map(|wakeup| wakeup.try_recv().unwrap_or(0)).collect();
        assert_eq!(woken_at, [1, 2, 3, 0, 0, 3, 0]);
        assert!(resource_cache.register_idle(2, &nodes[1]).is_none());
        cache.replace(9, Vec::new());
        assert_eq!(wakeups[6].try_recv(), Err(tokio::sync::oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn history_is_bounded_by_bytes() {
        let cache = cache();
        let large = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(MAX_HISTORY_BYTES / 64));
        (1..=100).for_each(|at| {
            cache.apply(&[store_event(at, "/registry/pods/ns/a", Some(&large))], at)
        });
        assert!(matches!(cache.resource("pods").changes_after(30, 1), HistoryRead::Expired));
        assert!(matches!(cache.resource("pods").changes_after(40, 1), HistoryRead::Changes(_)));
    }

    #[test]
    fn old_changes_expire_except_for_a_small_tail() {
        for (object_bytes, expired_up_to, oldest_revision) in
            [(10, 50, 50), (10, 300, 200), (100_000, 300, 298)]
        {
            let cache = cache();
            let object = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(object_bytes));
            for at in 1..=300 {
                cache.apply(&[store_event(at, "/registry/pods/ns/a", Some(&object))], at);
            }

            cache.expire_up_to(expired_up_to);
            let pods = cache.resource("pods");
            assert!(matches!(pods.changes_after(oldest_revision - 1, 1), HistoryRead::Expired));
            assert!(matches!(pods.changes_after(oldest_revision, 1), HistoryRead::Changes(_)));
        }
    }

    #[tokio::test]
    async fn entries_are_compressed_after_a_delay_and_read_the_same() {
        let cache = Arc::new(cache());
        let ctx = daemon::Context::new(tokio_util::sync::CancellationToken::new());
        ctx.tasks.spawn_loop("compression", cache.clone().compress_entries(ctx.clone()));

        for revision in 1..=2 {
            let pod = format!(r#"{{"metadata":{{}},"nodeName":"n1","x":"{}"}}"#, "x".repeat(2000));
            cache.apply(&[store_event(revision, "/registry/pods/ns/a", Some(&pod))], revision);
            let entry = cache.resource("pods").get("ns/a").unwrap();
            let json = entry.json();

            assert!(!entry.is_compressed());
            let compressed = async {
                while !entry.is_compressed() {
                    tokio::time::sleep(COMPRESSION_DELAY / 10).await;
                }
            };
            tokio::time::timeout(COMPRESSION_DELAY * 20, compressed).await.unwrap();

            assert_eq!((entry.json_bytes(), entry.json()), (json.len(), json));
            assert_eq!(cache.resource("pods").list_by_node("n1", "").entries.len(), 1);
        }
    }

    #[test]
    fn history_grows_with_the_number_of_objects() {
        let cache = cache();
        for at in 1..=40_000 {
            let key = format!("/registry/pods/ns/{}", at % 5000);
            cache.apply(&[store_event(at, &key, Some("{}"))], at);
        }

        assert_eq!(cache.resource("pods").oldest_revision(), 30_000);
    }

    #[test]
    fn page_reflects_requested_revision() {
        let cache = cache();
        cache.replace(1, Vec::new());

        let steps = "+n/a +n/b +n/c +n/d +o/a -n/a +n/c +n/c +n/bb +n/a -o/a -n/d";
        for (at, step) in (2_i64..).zip(steps.split(' ')) {
            let value = step.starts_with('+').then_some(r#"{"metadata":{}}"#);
            cache.apply(&[store_event(at, &format!("/registry/pods/{}", &step[1..]), value)], at);
        }

        let resource_cache = cache.resource("pods");
        for (after, revision, limit, expected) in [
            ("", 6, 9, ("n/a@2 n/b@3 n/c@4 n/d@5", 6, 0)),
            ("", 6, 1, ("n/a@2", 6, 3)),
            ("n/a", 6, 2, ("n/b@3 n/c@4", 6, 1)),
            ("", 8, 9, ("n/b@3 n/c@8 n/d@5", 8, 0)),
            ("", i64::MAX, 3, ("n/a@11 n/b@3 n/bb@10", 13, 1)),
        ] {
            let Page { entries, revision: at, remaining } =
                resource_cache.page("n/", after, revision, limit).unwrap();
            let entries: Vec<_> =
                entries.iter().map(|(key, e)| format!("{key}@{}", e.revision)).collect();
            assert_eq!((entries.join(" ").as_str(), at, remaining), expected);
        }

        assert!(resource_cache.page("n/", "", 0, 9).is_none());
    }
}
