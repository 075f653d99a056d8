//! Shared informers: a local, indexed cache of API objects, fed by one watch per kind.
//!
//! Build a `Cache` with `Cache::builder`, adding an `InformerSpec` for each kind, and call
//! `wait_for_sync` before reading. Use `changes` or `on_change` to react to updates.
//!
//! A broken watch resumes from the last revision seen. The informer relists instead, and reports
//! missing objects as deleted, if that revision has expired (410 Gone) or if the server has another
//! event history, because a restored store reuses revisions. Reads never wait for the server.
//! Reading a kind that was not registered is a programming error and panics.
//!
//! Upstream: `SharedInformer` and `Reflector` in `k8s.io/client-go/tools/cache`.
//!
//! ```no_run
//! use client::informer::owner_uids;
//! use client::{Cache, InformerSpec};
//! use k8s_openapi::api::core::v1::Pod;
//!
//! # async fn example(client: client::Client, ctx: daemon::Context, replica_set_uid: &str) {
//! let pods = InformerSpec::all().fields("spec.nodeName=node-1").index("owner", owner_uids);
//! let cache = Cache::builder(client).kind::<Pod>(pods).start(&ctx);
//! cache.on_change::<Pod>(|delta| println!("pod {} changed", delta.key));
//! cache.wait_for_sync().await;
//!
//! let web = cache.get::<Pod>("default", "web");
//! let replicas = cache.by_index::<Pod>("owner", replica_set_uid);
//! # }
//! ```

mod dynamic;
pub(crate) mod store;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use daemon::{Backoff, Context};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use wire::apiserver as pb;
use wire::apiserver::watch_event::Type;

use crate::client::{Client, Error, Key, Kind, Object, OpenWatch, Scope};
pub use dynamic::DynamicInformer;
pub use store::CachedObject;
use store::{IndexFn, Store, StoreChange, Version};

const INITIAL_WATCH_BACKOFF: Duration = Duration::from_millis(50);
const MAX_WATCH_BACKOFF: Duration = Duration::from_secs(10);

/// The growth of the backoff in `Retry::Probe`. The delay is then a twentieth of the outage so far.
const PROBE_BACKOFF_FACTOR: f64 = 1.05;

/// In an `InformerSpec::compact` informer, an unused object stays parsed for between one and two of
/// these intervals.
const EVICT_PARSED_INTERVAL: Duration = Duration::from_secs(5);

/// How often an informer that runs on a partial list checks whether it can get a complete one.
const COMPLETE_LIST_INTERVAL: Duration = Duration::from_secs(10);

/// Configures the informer for one kind: its selectors, projection and indexes.
pub struct InformerSpec<T> {
    scope: Scope,
    indexes: Vec<(&'static str, IndexFn)>,
    trim: fn(&mut T),
    compact: bool,
    /// `None` if a partial list is not allowed.
    required_in_partial_list: Option<Vec<Key>>,
}

impl<T: Object> InformerSpec<T> {
    /// Caches all objects of the kind.
    #[must_use]
    pub fn all() -> Self {
        Self {
            scope: Scope::default(),
            indexes: Vec::new(),
            trim: |_| {},
            compact: false,
            required_in_partial_list: None,
        }
    }

    /// Caches all objects of a kind that is numerous and rarely read. Idle objects are kept as JSON
    /// and parsed again on demand.
    #[must_use]
    pub fn compact() -> Self {
        Self { compact: true, ..Self::all() }
    }

    /// Restricts the informer to one namespace.
    #[must_use]
    pub fn namespace(mut self, namespace: &str) -> Self {
        namespace.clone_into(&mut self.scope.namespace);
        self
    }

    /// Restricts the informer with a label selector.
    #[must_use]
    pub fn labels(mut self, selector: &str) -> Self {
        selector.clone_into(&mut self.scope.labels);
        self
    }

    /// Restricts the informer with a field selector.
    #[must_use]
    pub fn fields(mut self, selector: &str) -> Self {
        selector.clone_into(&mut self.scope.fields);
        self
    }

    /// Treats objects that the server cannot decode as absent, instead of failing until they are
    /// repaired. Use this only if an absent object makes nothing be deleted or allowed.
    #[must_use]
    pub fn skip_undecodable(mut self) -> Self {
        self.scope.skip_undecodable = true;
        self
    }

    /// Follows the readable objects while the server cannot decode others, unless one of `required`
    /// is among those. Unlike with [`Self::skip_undecodable`], a cached object keeps its last
    /// readable version. Use this only if an absent object makes nothing be deleted or allowed.
    #[must_use]
    pub fn allow_partial_list(mut self, required: &[Key]) -> Self {
        self.required_in_partial_list = Some(required.to_vec());
        self
    }

    /// Asks the server to send only these dotted field paths of each object.
    #[must_use]
    pub fn project(mut self, paths: &[&str]) -> Self {
        self.scope.projection = paths.iter().map(ToString::to_string).collect();
        self
    }

    /// Like [`Self::project`], and asks for no event unless one of these fields changes. Use this if
    /// the objects are only read, because their `resourceVersion` falls behind.
    #[must_use]
    pub fn follow(mut self, paths: &[&str]) -> Self {
        self.scope.skip_unchanged = true;
        self.project(paths)
    }

    /// Applies `trim` to each object before caching it. Use this to drop data that a projection
    /// cannot address, such as fields inside lists.
    #[must_use]
    pub fn trim(mut self, trim: fn(&mut T)) -> Self {
        self.trim = trim;
        self
    }

    /// Adds an index. An object is indexed under each value that `index_fn` returns.
    #[must_use]
    pub fn index(mut self, name: &'static str, index_fn: fn(&T) -> Vec<String>) -> Self {
        let index_fn =
            move |object: &dyn CachedObject| (object as &dyn Any).downcast_ref().map(index_fn);
        self.indexes.push((name, Box::new(move |object| index_fn(object).unwrap_or_default())));
        self
    }

    pub(crate) fn into_store(self) -> Store {
        let decode = move |json: &[u8], revision: i64, _cells: &[String]| {
            let mut object = read_leniently(json, T::read)?;
            object.metadata_mut().resource_version = Some(revision.to_string());
            (self.trim)(&mut object);
            Ok(Arc::new(object) as Arc<dyn CachedObject>)
        };
        Store::new(self.indexes, Box::new(decode))
    }

    fn into_informer(mut self) -> Informer {
        let scope = std::mem::take(&mut self.scope);
        Informer {
            compact: self.compact,
            required_in_partial_list: self.required_in_partial_list.take(),
            ..Informer::new(T::KIND, Kind::of::<T>(), scope, self.into_store())
        }
    }
}

/// Decodes an object with `read`, if necessary without the conditions that its Rust type rejects.
///
/// # Errors
/// If anything else does not match the type.
pub fn read_leniently<T>(
    json: &[u8],
    read: fn(&[u8]) -> serde_json::Result<T>,
) -> serde_json::Result<T> {
    read(json).or_else(|_| read(&drop_conditions_without_time(json)?))
}

/// Removes conditions without a `lastTransitionTime`. The API accepts them on a Service, but the
/// Rust type requires the field.
fn drop_conditions_without_time(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut object: serde_json::Value = serde_json::from_slice(json)?;
    if let Some(conditions) =
        object.pointer_mut("/status/conditions").and_then(|conditions| conditions.as_array_mut())
    {
        conditions.retain(|condition| condition["lastTransitionTime"].is_string());
    }

    serde_json::to_vec(&object)
}

/// Downcasts a cached object to the type it was registered with.
fn downcast_object<T: Object>(object: Arc<dyn CachedObject>) -> Arc<T> {
    let any: Arc<dyn Any + Send + Sync> = object;
    any.downcast().unwrap_or_else(|_| panic!("{} is cached as another type", T::KIND))
}

/// Index function: the UID of the controller owner. Other owners matter only to the garbage
/// collector.
pub fn owner_uids<T: Object>(object: &T) -> Vec<String> {
    let owners = object.metadata().owner_references.iter().flatten();
    owners.filter(|owner| owner.controller == Some(true)).map(|owner| owner.uid.clone()).collect()
}

/// Index function: `namespace/name` of the Service that an EndpointSlice belongs to.
#[must_use]
pub fn service_key_index(slice: &EndpointSlice) -> Vec<String> {
    let labels = slice.metadata.labels.as_ref();
    let name = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
    let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
    name.map(|name| format!("{namespace}/{name}")).into_iter().collect()
}

/// Index function: the namespace of the object.
pub fn namespace_index<T: Object>(object: &T) -> Vec<String> {
    object.metadata().namespace.iter().cloned().collect()
}

/// An add, update or delete of one cached object. An update has both `old` and `new`.
pub struct Delta<'a> {
    /// The kind's name, such as `Pod`.
    pub kind: &'static str,
    /// The namespace and name of the object.
    pub key: &'a Key,
    /// The metadata before the change. `None` for an add.
    pub old: Option<&'a ObjectMeta>,
    /// The metadata after the change. `None` for a delete.
    pub new: Option<&'a ObjectMeta>,
    /// The object was missing from a relist, so its deletion was not observed. A restore may have
    /// undone its creation. Upstream: `DeletedFinalStateUnknown`.
    pub missing_from_relist: bool,
    /// The change is part of the informer's first list. Upstream: `isInInitialList`.
    pub in_initial_list: bool,
    objects: &'a StoreChange,
}

impl Delta<'_> {
    /// Returns the object before the change, if there is one and it is a `T`.
    #[must_use]
    pub fn old_as<T: Object>(&self) -> Option<&T> {
        (self.objects.old.as_deref()? as &dyn Any).downcast_ref()
    }

    /// Returns the object after the change, if there is one and it is a `T`.
    #[must_use]
    pub fn new_as<T: Object>(&self) -> Option<&T> {
        (self.objects.new.as_deref()? as &dyn Any).downcast_ref()
    }

    /// Like `new_as`, but returns the `Arc` that the cache holds.
    #[must_use]
    pub fn new_shared<T: Object>(&self) -> Option<Arc<T>> {
        self.new_as::<T>().and(self.objects.new.clone()).map(downcast_object)
    }

    /// Returns the new object, or the old one for a delete, if it is a `T`.
    #[must_use]
    pub fn latest_as<T: Object>(&self) -> Option<&T> {
        self.new_as().or_else(|| self.old_as())
    }
}

/// A write that the cache is expected to observe. Similar to upstream's `ControllerExpectations`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expectation {
    /// The kind of the written object.
    pub kind: Kind,
    /// The namespace and name of the written object.
    pub key: Key,
    /// The UID of the object, or empty if unknown.
    pub uid: String,
    /// The revision of the write.
    pub revision: i64,
    /// The write was a delete, so the object must be absent or have a deletion timestamp.
    pub deleted: bool,
}

/// Why a watch ended early.
#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Request(#[from] Error),
    #[error("the server does not continue the event history of the last watch")]
    HistoryChanged,
    #[error("the server can decode all objects again")]
    Repaired,
}

/// Whether the list that started a watch has all objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listing {
    Complete,
    /// See [`InformerSpec::allow_partial_list`].
    Partial,
}

type EventHandler = Box<dyn Fn(&Delta<'_>) + Send + Sync>;
type WatchStartHandler = Box<dyn Fn() + Send + Sync>;

/// The watch, store and event handlers of one kind.
struct Informer {
    name: &'static str,
    kind: Kind,
    scope: Scope,
    compact: bool,
    /// `None` if a partial list is not allowed.
    required_in_partial_list: Option<Vec<Key>>,
    store: RwLock<Store>,
    /// The number of watch events so far, without bookmarks.
    received_objects: AtomicU64,
    handlers: RwLock<Vec<EventHandler>>,
    watch_start_handlers: RwLock<Vec<WatchStartHandler>>,
    /// Why the last watch failed, until another one starts.
    failure: watch::Sender<Option<Error>>,
}

#[derive(Default)]
struct Notifiers {
    /// Incremented when an informer completes a list.
    listed: watch::Sender<u64>,
    /// Incremented when an object changes.
    changes: watch::Sender<u64>,
    /// Incremented on every watch event, including bookmarks.
    progress: watch::Sender<u64>,
    /// Notified when the informer with `Retry::Probe` has opened a watch.
    server_reached: Notify,
}

/// How an informer retries after its watch has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// With exponential backoff, or as soon as the informer with `Probe` reaches the server.
    Backoff,
    /// Often, on behalf of the whole cache.
    Probe,
}

/// A set of informers, one per kind. Clones share the same state.
#[derive(Clone)]
pub struct Cache {
    informers: Arc<BTreeMap<&'static str, Arc<Informer>>>,
    notifiers: Arc<Notifiers>,
    /// At most one value per type. See `Cache::insert_extension`.
    extensions: Arc<RwLock<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>>,
    /// Within `Cache::read_synced`, the first kind that was read before its initial list.
    unsynced_read: Option<Arc<OnceLock<&'static str>>>,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.informers.keys()).finish()
    }
}

/// Collects the informers of a `Cache`.
pub struct CacheBuilder {
    client: Client,
    informers: BTreeMap<&'static str, Arc<Informer>>,
}

impl CacheBuilder {
    /// Adds an informer, replacing any earlier one for the same kind.
    #[must_use]
    pub fn kind<T: Object>(mut self, spec: InformerSpec<T>) -> Self {
        self.informers.insert(T::KIND, Arc::new(spec.into_informer()));
        self
    }

    /// Starts the watches as supervised tasks.
    ///
    /// A handler registered afterwards may miss the first events, so list the cache after
    /// registering it, as `crate::controller` does.
    #[must_use]
    pub fn start(self, ctx: &Context) -> Cache {
        self.start_with(Retry::Backoff, ctx)
    }

    /// Like [`Self::start`], for a daemon that runs while the API server starts or restarts. One
    /// informer retries often, and the others follow as soon as it succeeds.
    #[must_use]
    pub fn start_with_fast_reconnect(self, ctx: &Context) -> Cache {
        self.start_with(Retry::Probe, ctx)
    }

    fn start_with(self, first_retry: Retry, ctx: &Context) -> Cache {
        let client = self.client.clone();
        let cache = self.build_without_watches();
        for (index, informer) in cache.informers.values().enumerate() {
            let retry = if index == 0 { first_retry } else { Retry::Backoff };
            informer.clone().start(client.clone(), cache.notifiers.clone(), retry, ctx);
        }

        cache
    }

    /// Builds the cache without starting watches. Simulations feed it with `Cache::apply_event`.
    #[must_use]
    pub fn build_without_watches(self) -> Cache {
        Cache { informers: Arc::new(self.informers), ..Cache::fake() }
    }
}

impl Cache {
    /// Returns a builder for a cache that watches through `client`.
    #[must_use]
    pub fn builder(client: Client) -> CacheBuilder {
        CacheBuilder { client, informers: BTreeMap::new() }
    }

    /// Creates an empty cache without watches, for testing `observe` functions. Add kinds with
    /// `Cache::with_objects`.
    #[must_use]
    pub fn fake() -> Self {
        Self {
            informers: Arc::default(),
            notifiers: Arc::default(),
            extensions: Arc::default(),
            unsynced_read: None,
        }
    }

    /// Adds a kind and its objects to a `Cache::fake`.
    #[must_use]
    pub fn with_objects<T: Object>(self, spec: InformerSpec<T>, objects: Vec<T>) -> Self {
        let trim = spec.trim;
        let mut informer = spec.into_informer();
        let store = informer.store.get_mut();
        store.begin_relist();

        for mut object in objects {
            trim(&mut object);
            store.put(Arc::new(object), None, Version::default());
        }

        store.end_relist(0);
        let mut informers = (*self.informers).clone();
        informers.insert(T::KIND, Arc::new(informer));
        Self { informers: Arc::new(informers), ..self }
    }

    /// Attaches `value` to the cache, replacing any earlier value of the same type.
    ///
    /// `Controller::observe` receives only the cache, so this is how a controller gets its settings
    /// and keeps state between reconciles. Corresponds to `http::Extensions`.
    pub fn insert_extension<T: Any + Send + Sync>(&self, value: Arc<T>) {
        self.extensions.write().insert(TypeId::of::<T>(), value);
    }

    /// Returns the attached value of type `T`, if there is one.
    #[must_use]
    pub fn extension<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.extensions.read().get(&TypeId::of::<T>())?.clone().downcast().ok()
    }

    /// Returns the attached value of type `T`, first attaching the default if there is none.
    #[must_use]
    pub fn extension_or_default<T: Any + Send + Sync + Default>(&self) -> Arc<T> {
        self.extension().unwrap_or_else(|| {
            let mut extensions = self.extensions.write();
            let value = extensions.entry(TypeId::of::<T>()).or_insert_with(|| Arc::<T>::default());
            value.clone().downcast().expect("extensions are keyed by their type")
        })
    }

    /// Applies `event` as if it had arrived on the watch of `kind`.
    pub fn apply_event(&self, kind: &str, event: pb::WatchEvent) {
        self.informer(kind).apply(event, Listing::Complete, &self.notifiers);
    }

    /// Returns the object with this namespace and name.
    #[must_use]
    pub fn get<T: Object>(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        self.get_by_key(&Key::new(namespace, name))
    }

    /// Returns the object with this key.
    #[must_use]
    pub fn get_by_key<T: Object>(&self, key: &Key) -> Option<Arc<T>> {
        self.informer(T::KIND).store.read().get(key).map(downcast_object)
    }

    /// Returns all objects of a kind, in key order.
    #[must_use]
    pub fn list<T: Object>(&self) -> Vec<Arc<T>> {
        self.informer(T::KIND).store.read().all().into_iter().map(downcast_object).collect()
    }

    /// Returns the number of cached objects of a kind.
    #[must_use]
    pub fn count<T: Object>(&self) -> usize {
        self.informer(T::KIND).store.read().len()
    }

    /// Returns the objects indexed under `value`, in key order.
    ///
    /// # Panics
    /// If the informer has no such index.
    #[must_use]
    pub fn by_index<T: Object>(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        let objects = self.informer(T::KIND).store.read().find(index, value);
        let objects =
            objects.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND));
        objects.into_iter().map(downcast_object).collect()
    }

    /// Returns the number of objects indexed under `value`, without parsing them.
    ///
    /// # Panics
    /// If the informer has no such index.
    #[must_use]
    pub fn count_by_index<T: Object>(&self, index: &str, value: &str) -> usize {
        let count = self.informer(T::KIND).store.read().count(index, value);
        count.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND))
    }

    /// Returns the values that have at least one object in an index, sorted.
    ///
    /// # Panics
    /// If the informer has no such index.
    #[must_use]
    pub fn index_values<T: Object>(&self, index: &str) -> Vec<String> {
        self.index_values_with_prefix::<T>(index, "")
    }

    /// Like `index_values`, but returns only the values that start with `prefix`.
    ///
    /// # Panics
    /// If the informer has no such index.
    #[must_use]
    pub fn index_values_with_prefix<T: Object>(&self, index: &str, prefix: &str) -> Vec<String> {
        let values = self.informer(T::KIND).store.read().values(index, prefix);
        values.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND))
    }

    /// Returns the last revision that the informer for `T` has observed.
    #[must_use]
    pub fn revision<T: Object>(&self) -> i64 {
        self.informer(T::KIND).store.read().revision()
    }

    /// Returns whether the cache has an informer for `kind`.
    #[must_use]
    pub fn has_kind(&self, kind: &str) -> bool {
        self.informers.contains_key(kind)
    }

    /// Returns the keys of all cached objects of `kind`.
    #[must_use]
    pub fn keys(&self, kind: &str) -> Vec<Key> {
        self.informer(kind).store.read().keys()
    }

    /// Returns whether every informer has completed its initial list.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.informers.values().all(|informer| informer.store.read().has_synced())
    }

    /// Returns whether the informer for `T` is incomplete or stale, because the server or this client
    /// cannot decode one of the objects. [`Self::changes`] is notified when this starts and ends.
    #[must_use]
    pub fn has_undecodable<T: Object>(&self) -> bool {
        self.informer(T::KIND).store.read().has_undecodable()
    }

    /// Waits until every informer has completed its initial list.
    pub async fn wait_for_sync(&self) {
        wait_until(&self.notifiers.listed, || self.is_synced()).await;
    }

    /// Waits until the informers for `kinds` have completed their initial list.
    pub async fn wait_for_kinds(&self, kinds: &[&str]) {
        let has_synced = |kind: &&str| self.informer(kind).store.read().has_synced();
        wait_until(&self.notifiers.listed, || kinds.iter().all(has_synced)).await;
    }

    /// Returns the result of `read` once every kind that it reads has completed its initial list.
    /// Earlier results are discarded. A kind that cannot be listed thus delays only its readers.
    pub async fn read_synced<T>(&self, read: impl Fn(&Self) -> T) -> T {
        loop {
            let unsynced_read = Arc::new(OnceLock::new());
            let result = read(&Self { unsynced_read: Some(unsynced_read.clone()), ..self.clone() });
            let Some(&kind) = unsynced_read.get() else { return result };
            self.wait_for_kinds(&[kind]).await;
        }
    }

    /// Waits until the cache has observed all `expected` writes. Kinds without an informer are
    /// skipped.
    pub async fn wait_for_expectations(&self, expected: &[Expectation]) {
        // Start with the last write: once it has arrived, most others have too.
        for expectation in expected.iter().rev() {
            if let Some(informer) =
                self.informers.values().find(|informer| informer.kind == expectation.kind)
            {
                wait_until(&self.notifiers.progress, || informer.has_observed(expectation)).await;
            }
        }
    }

    /// Returns a number that changes while an informer that lacks one of the `expected` writes
    /// receives other objects.
    pub(crate) fn progress_towards(&self, expected: &[Expectation]) -> u64 {
        let lagging = self.informers.values().filter(|informer| {
            expected
                .iter()
                .rev()
                .any(|write| write.kind == informer.kind && !informer.has_observed(write))
        });
        lagging.map(|informer| informer.received_objects.load(Ordering::Relaxed)).sum()
    }

    /// Waits until the informers for `kinds` reflect every write made before this call. A filtered
    /// informer may have to wait for its next bookmark.
    ///
    /// # Errors
    /// If the server's latest revisions cannot be fetched.
    pub async fn catch_up(&self, client: &Client, kinds: &[&str]) -> Result<(), Error> {
        self.wait_for_kinds(kinds).await;
        let last_changes = client.last_changes().await?;
        for informer in kinds.iter().map(|kind| self.informer(kind)) {
            let resource = informer.kind.key("", "").and_then(|key| key.resource);
            let changed = last_changes
                .iter()
                .find(|entry| entry.resource == resource)
                .map_or(0, |entry| entry.changed);

            wait_until(&self.notifiers.progress, || informer.store.read().revision() >= changed)
                .await;
        }

        Ok(())
    }

    /// Returns a receiver that is notified whenever an object changes. The counter value has no
    /// meaning.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.notifiers.changes.subscribe()
    }

    /// Registers an event handler for a kind. It runs on the watch task and must not block.
    pub fn on_change<T: Object>(&self, handler: impl Fn(&Delta<'_>) + Send + Sync + 'static) {
        self.informer(T::KIND).handlers.write().push(Box::new(handler));
    }

    /// Like `on_change`, but takes the kind by name.
    pub fn on_change_by_kind(
        &self,
        kind: &str,
        handler: impl Fn(&Delta<'_>) + Send + Sync + 'static,
    ) {
        self.informer(kind).handlers.write().push(Box::new(handler));
    }

    /// Calls `handler` whenever the watch of a kind starts or restarts. No events were delivered
    /// while it was down.
    pub fn on_watch_start<T: Object>(&self, handler: impl Fn() + Send + Sync + 'static) {
        self.informer(T::KIND).watch_start_handlers.write().push(Box::new(handler));
    }

    fn informer(&self, kind: &str) -> &Arc<Informer> {
        let informer = self.informers.get(kind);
        let informer = informer.unwrap_or_else(|| panic!("kind {kind} is not in this cache"));

        if let Some(unsynced_read) = &self.unsynced_read
            && !informer.store.read().has_synced()
        {
            unsynced_read.get_or_init(|| informer.name);
        }
        informer
    }
}

/// Waits until `done` returns true, checking it whenever `counter` changes.
async fn wait_until(counter: &watch::Sender<u64>, done: impl Fn() -> bool) {
    let mut counter = counter.subscribe();
    while !done() && counter.changed().await.is_ok() {}
}

impl Informer {
    fn new(name: &'static str, kind: Kind, scope: Scope, store: Store) -> Self {
        Self {
            name,
            kind,
            scope,
            compact: false,
            required_in_partial_list: None,
            store: RwLock::new(store),
            received_objects: AtomicU64::new(0),
            handlers: RwLock::default(),
            watch_start_handlers: RwLock::default(),
            failure: watch::Sender::default(),
        }
    }

    fn has_observed(&self, expectation: &Expectation) -> bool {
        let store = self.store.read();
        if store.revision() < expectation.revision {
            return false;
        }

        !expectation.deleted
            || store.get(&expectation.key).is_none_or(|object| {
                let meta = object.meta();
                meta.deletion_timestamp.is_some()
                    || (!expectation.uid.is_empty() && meta.uid.as_ref() != Some(&expectation.uid))
            })
    }

    fn start(
        self: Arc<Self>,
        client: Client,
        notifiers: Arc<Notifiers>,
        retry: Retry,
        ctx: &Context,
    ) {
        self.store.write().decodes = crate::metrics::informer_decodes(&ctx.metrics, self.name);

        let shutdown = ctx.shutdown.clone();
        ctx.tasks.spawn_critical(self.name, async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.run_reflector(&client, &notifiers, retry) => {}
                () = self.evict_parsed_loop(), if self.compact => {}
            }

            // Handlers hold clones of the cache, so drop them to break the reference cycle.
            self.handlers.write().clear();
            self.watch_start_handlers.write().clear();
            Ok(())
        });
    }

    /// Periodically drops the parsed form of idle objects.
    async fn evict_parsed_loop(&self) {
        loop {
            tokio::time::sleep(EVICT_PARSED_INTERVAL).await;
            self.store.write().evict_parsed();
        }
    }

    /// Watches forever. Resumes from the last revision if it can, and relists otherwise.
    async fn run_reflector(&self, client: &Client, notifiers: &Notifiers, retry: Retry) {
        let mut backoff = Backoff::new(INITIAL_WATCH_BACKOFF, MAX_WATCH_BACKOFF);
        if retry == Retry::Probe {
            backoff = backoff.with_factor(PROBE_BACKOFF_FACTOR);
        }
        let mut history_id = None;
        let mut logged_failure = None;

        loop {
            // Subscribe first, because the server may come back while this attempt fails.
            let server_reached = notifiers.server_reached.notified();
            let from_revision = self.store.read().resume_revision();
            let result = self
                .watch(client, notifiers, retry, from_revision, &mut history_id, &mut backoff)
                .await;

            match result {
                Err(reason @ (WatchError::HistoryChanged | WatchError::Repaired)) => {
                    tracing::info!(kind = self.name, %reason, "relisting");
                    self.store.write().begin_relist();
                    continue;
                }
                Err(WatchError::Request(error)) if from_revision != 0 && error.is_expired() => {
                    tracing::info!(kind = self.name, from_revision, "watch expired, relisting");
                    self.store.write().begin_relist();
                    continue;
                }
                Err(WatchError::Request(error)) => {
                    let failure = Some((from_revision, error.to_string()));
                    if retry == Retry::Backoff || failure != logged_failure {
                        tracing::info!(kind = self.name, from_revision, %error, "watch failed");
                    }
                    logged_failure = failure;
                    self.failure.send_replace(Some(error));
                }
                Ok(()) => tracing::debug!(kind = self.name, from_revision, "watch ended"),
            }

            let delay = backoff.delay();
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = server_reached, if retry == Retry::Backoff => backoff.reset(),
            }
        }
    }

    /// Runs one watch until it ends. A `from_revision` of 0 starts with a full list. `history_id`
    /// follows the history ID of the last event.
    async fn watch(
        &self,
        client: &Client,
        notifiers: &Notifiers,
        retry: Retry,
        from_revision: i64,
        history_id: &mut Option<String>,
        backoff: &mut Backoff,
    ) -> Result<(), WatchError> {
        let (mut watch, listing) = self.open_watch(client, notifiers, from_revision).await?;
        if retry == Retry::Probe {
            notifiers.server_reached.notify_waiters();
        }

        if from_revision == 0 {
            *history_id = watch.history_id;
            self.store.write().begin_relist();
        } else if watch.history_id != *history_id {
            return Err(WatchError::HistoryChanged);
        }

        self.failure.send_if_modified(|failure| failure.take().is_some());
        self.watch_start_handlers.read().iter().for_each(|handler| handler());

        let mut repaired = std::pin::pin!(self.wait_until_listable(client));
        loop {
            let event = tokio::select! {
                event = watch.events.message() => event.map_err(Error::from)?,
                () = &mut repaired, if listing == Listing::Partial => return Err(WatchError::Repaired),
            };
            let Some(event) = event else { return Ok(()) };

            if event.initial_done && listing == Listing::Partial {
                self.keep_undecodable(client).await?;
            }

            backoff.reset();
            if event.history_id != 0 {
                *history_id = Some(event.history_id.to_string());
            }
            self.apply(event, listing, notifiers);
        }
    }

    /// Opens a watch, and falls back to a partial list if that is allowed.
    async fn open_watch(
        &self,
        client: &Client,
        notifiers: &Notifiers,
        from_revision: i64,
    ) -> Result<(OpenWatch, Listing), Error> {
        let resumes_partial_list = from_revision != 0 && self.store.read().is_list_failing;
        let error = match client.open_watch(&self.kind, &self.scope, from_revision).await {
            Ok(watch) if resumes_partial_list => return Ok((watch, Listing::Partial)),
            Ok(watch) => return Ok((watch, Listing::Complete)),
            Err(error) if error.is_storage_read_error() => error,
            Err(error) => return Err(error),
        };

        self.store.write().is_list_failing = true;
        notifiers.changes.send_modify(|n| *n += 1);

        let Some(required) = &self.required_in_partial_list else { return Err(error) };
        for key in required {
            self.check_decodable(client, key).await?;
        }

        tracing::warn!(kind = self.name, %error, "listing only the readable objects");
        let scope = Scope { skip_undecodable: true, ..self.scope.clone() };
        Ok((client.open_watch(&self.kind, &scope, from_revision).await?, Listing::Partial))
    }

    /// Succeeds if the object is readable or does not exist. It needs no permission but `watch`.
    async fn check_decodable(&self, client: &Client, key: &Key) -> Result<(), Error> {
        let fields = format!("metadata.name={}", key.name);
        let scope = Scope { namespace: key.namespace.clone(), fields, ..Scope::default() };
        client.open_watch(&self.kind, &scope, 0).await.map(drop)
    }

    /// Keeps the cached objects that a partial list has left out although they exist.
    async fn keep_undecodable(&self, client: &Client) -> Result<(), Error> {
        let unlisted = self.store.read().unlisted_keys();
        for key in unlisted {
            match self.check_decodable(client, &key).await {
                Err(error) if error.is_storage_read_error() => {
                    self.store.write().mark_undecodable(Key::clone(&key));
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn wait_until_listable(&self, client: &Client) {
        loop {
            tokio::time::sleep(COMPLETE_LIST_INTERVAL).await;
            if client.open_watch(&self.kind, &self.scope, 0).await.is_ok() {
                return;
            }
        }
    }

    fn apply(&self, event: pb::WatchEvent, listing: Listing, notifiers: &Notifiers) {
        let had_undecodable = self.store.read().has_undecodable();
        let kind = event.r#type();
        let object = event.object.unwrap_or_default();
        let revision = object.revision;
        let mut changes = Vec::new();
        self.received_objects.fetch_add(u64::from(kind != Type::Bookmark), Ordering::Relaxed);

        match kind {
            Type::Bookmark => self.store.write().advance_revision(revision),
            Type::Deleted => {
                let key = Key::new(object.namespace.clone(), object.name.clone());
                changes.extend(self.store.write().remove(&key, revision));
            }
            Type::Added | Type::Modified => {
                let decoded = self.store.read().decode(&object.json, revision, &object.cells);
                let json = self.compact.then_some(&*object.json);
                let version = Version::new(revision, &object.json);
                match decoded {
                    Ok(parsed) => changes.extend(self.store.write().put(parsed, json, version)),
                    Err(error) => {
                        tracing::warn!(kind = self.name, object.name, %error, "skipping object that failed to decode");
                        self.store
                            .write()
                            .mark_undecodable(Key::new(object.namespace, object.name));
                    }
                }
            }
        }

        if event.initial_done {
            let mut store = self.store.write();
            store.is_list_failing = listing == Listing::Partial;
            changes.extend(store.end_relist(revision));
        }
        for change in &changes {
            self.notify_handlers(change, event.initial_done);
        }
        if event.initial_done {
            notifiers.listed.send_modify(|n| *n += 1);
        }

        notifiers.progress.send_modify(|n| *n += 1);
        let has_undecodable = self.store.read().has_undecodable();
        if !changes.is_empty() || event.initial_done || has_undecodable != had_undecodable {
            notifiers.changes.send_modify(|n| *n += 1);
        }
    }

    fn notify_handlers(&self, applied: &StoreChange, ends_relist: bool) {
        let change = Delta {
            kind: self.name,
            key: &applied.key,
            old: applied.old.as_ref().map(|o| o.meta()),
            new: applied.new.as_ref().map(|o| o.meta()),
            missing_from_relist: ends_relist && applied.new.is_none(),
            in_initial_list: !self.store.read().has_synced(),
            objects: applied,
        };

        for handler in self.handlers.read().iter() {
            handler(&change);
        }
    }
}
