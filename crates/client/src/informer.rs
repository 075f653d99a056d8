//! What the API server has, kept here: one watch per kind, objects parsed once, found by indexes.
//!
//! ```ignore
//! let cache = Cache::builder(client)
//!     .kind(Select::<Pod>::all().fields("spec.nodeName=n1").index("owner", cache::owner_uids))
//!     .kind(Select::<ReplicaSet>::all())
//!     .start(&ctx);
//! cache.synced().await;                       // every kind has been read once
//! let pod = cache.get::<Pod>("default", "web");      // Option<Arc<Pod>>
//! let mine = cache.find::<Pod>("owner", uid);        // by index, in key order
//! let mut changes = cache.changes();                 // tokio watch: something changed
//! cache.on_change::<Pod>(|change| …);                // or: told of each change, synchronously
//! ```
//!
//! A broken watch resumes after the last revision seen; a revision the server no longer has (410)
//! makes it start over, and what has gone meanwhile is reported as deleted. Reads never wait.
//! Asking for a kind that was not selected is a mistake of ours and panics.

pub(crate) mod store;

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Backoff, Context};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::RwLock;
use tokio::sync::watch;
use wire::apiserver as pb;
use wire::apiserver::watch_event::Type;

use crate::client::{Client, Error, Key, Kind, Object, Scope};
use store::{Applied, IndexBy, Kept, Store};

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MOST: Duration = Duration::from_secs(10);
/// An object of a [`Select::many`] that nobody asks for stays parsed for this long, or up to twice.
const COOL_AFTER: Duration = Duration::from_secs(5);

/// Which objects of a kind a cache keeps, and how they are found.
pub struct Select<T> {
    scope: Scope,
    indexes: Vec<(&'static str, IndexBy)>,
    trim: fn(&mut T),
    many: bool,
}

impl<T: Object> Select<T> {
    /// All objects of the kind.
    #[must_use]
    pub fn all() -> Self {
        Self { scope: Scope::default(), indexes: Vec::new(), trim: |_| {}, many: false }
    }

    /// The same where there may be very many, most of them left alone: these are kept as text, and parsed again when asked for.
    #[must_use]
    pub fn many() -> Self {
        Self { many: true, ..Self::all() }
    }

    /// Only those of one namespace.
    #[must_use]
    pub fn namespace(mut self, namespace: &str) -> Self {
        namespace.clone_into(&mut self.scope.namespace);
        self
    }

    /// Only those that a label selector picks.
    #[must_use]
    pub fn labels(mut self, selector: &str) -> Self {
        selector.clone_into(&mut self.scope.labels);
        self
    }

    /// Only those that a field selector picks.
    #[must_use]
    pub fn fields(mut self, selector: &str) -> Self {
        selector.clone_into(&mut self.scope.fields);
        self
    }

    /// Only these dotted paths of each object.
    #[must_use]
    pub fn project(mut self, paths: &[&str]) -> Self {
        self.scope.projection = paths.iter().map(ToString::to_string).collect();
        self
    }

    /// What `trim` takes out of an object is not kept: where a projection does not reach, as into lists.
    #[must_use]
    pub fn trim(mut self, trim: fn(&mut T)) -> Self {
        self.trim = trim;
        self
    }

    /// Objects are found under each value that `by` gives.
    #[must_use]
    pub fn index(mut self, name: &'static str, by: fn(&T) -> Vec<String>) -> Self {
        let by = move |object: &dyn Kept| (object as &dyn Any).downcast_ref().map(by);
        self.indexes.push((name, Box::new(move |object| by(object).unwrap_or_default())));
        self
    }

    pub(crate) fn store(self) -> Store {
        let read = move |json: &[u8], revision: i64| {
            let mut object = T::read(json).or_else(|_| T::read(&mended(json)?))?;
            object.metadata_mut().resource_version = Some(revision.to_string());
            (self.trim)(&mut object);
            Ok(Arc::new(object) as Arc<dyn Kept>)
        };
        Store::new(self.indexes, Box::new(read))
    }

    fn slot(mut self) -> Slot {
        Slot {
            name: T::KIND,
            kind: Kind::of::<T>(),
            scope: std::mem::take(&mut self.scope),
            many: self.many,
            store: RwLock::new(self.store()),
            listeners: RwLock::default(),
            begun: RwLock::default(),
        }
    }
}

/// The API takes conditions of a Service that have no time; their type does not.
fn mended(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut object: serde_json::Value = serde_json::from_slice(json)?;
    if let Some(all) = object.pointer_mut("/status/conditions").and_then(|all| all.as_array_mut()) {
        all.retain(|condition| condition["lastTransitionTime"].is_string());
    }
    serde_json::to_vec(&object)
}

/// An object as the type that it was selected as.
fn typed<T: Object>(object: Arc<dyn Kept>) -> Arc<T> {
    let any: Arc<dyn Any + Send + Sync> = object;
    any.downcast().unwrap_or_else(|_| panic!("{} is cached as another type", T::KIND))
}

/// Index function: the uid of the owner that controls an object. Other owners only keep it from the garbage collector.
pub fn owner_uids<T: Object>(object: &T) -> Vec<String> {
    let owners = object.metadata().owner_references.iter().flatten();
    owners.filter(|owner| owner.controller == Some(true)).map(|owner| owner.uid.clone()).collect()
}

/// Index function: namespace and name, with a slash between, of the Service whose endpoints a slice has.
#[must_use]
pub fn service_of(slice: &EndpointSlice) -> Vec<String> {
    let labels = slice.metadata.labels.as_ref();
    let name = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
    let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
    name.map(|name| format!("{namespace}/{name}")).into_iter().collect()
}

/// Index function: the namespace.
pub fn namespace_of<T: Object>(object: &T) -> Vec<String> {
    object.metadata().namespace.iter().cloned().collect()
}

/// A change to one object. Both sides are there for a modification.
pub struct Changed<'a> {
    /// The kind's name, such as `Pod`.
    pub kind: &'static str,
    /// Which object.
    pub key: &'a Key,
    /// Metadata before.
    pub old: Option<&'a ObjectMeta>,
    /// Metadata after.
    pub new: Option<&'a ObjectMeta>,
    objects: &'a Applied,
}

impl Changed<'_> {
    /// The object before, when it is a `T`.
    #[must_use]
    pub fn old_as<T: Object>(&self) -> Option<&T> {
        (self.objects.old.as_deref()? as &dyn Any).downcast_ref()
    }

    /// The object after, when it is a `T`.
    #[must_use]
    pub fn new_as<T: Object>(&self) -> Option<&T> {
        (self.objects.new.as_deref()? as &dyn Any).downcast_ref()
    }

    /// The object after as the cache holds it, when it is a `T`.
    #[must_use]
    pub fn new_shared<T: Object>(&self) -> Option<Arc<T>> {
        self.new_as::<T>().and(self.objects.new.clone()).map(typed)
    }

    /// The newest there is of the object, when it is a `T`.
    #[must_use]
    pub fn any_as<T: Object>(&self) -> Option<&T> {
        self.new_as().or_else(|| self.old_as())
    }
}

/// What a plan's action left behind that the cache has not seen yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expect {
    /// The kind written.
    pub kind: Kind,
    /// The object written.
    pub key: Key,
    /// The uid it has, where known.
    pub uid: String,
    /// The revision the write made.
    pub revision: i64,
    /// It was deleted: wait until it is gone or marked for deletion.
    pub deleted: bool,
}

type Listener = Box<dyn Fn(&Changed<'_>) + Send + Sync>;
type Begun = Box<dyn Fn() + Send + Sync>;

/// The cached objects of one kind.
struct Slot {
    name: &'static str,
    kind: Kind,
    scope: Scope,
    many: bool,
    store: RwLock<Store>,
    listeners: RwLock<Vec<Listener>>,
    begun: RwLock<Vec<Begun>>,
}

#[derive(Default)]
struct Shared {
    /// Counts how often a kind was read as a whole.
    listed: watch::Sender<u64>,
    /// Counts changes of objects.
    changes: watch::Sender<u64>,
    /// Counts every event, bookmarks too.
    progress: watch::Sender<u64>,
}

/// Cached objects of several kinds. Clones share them.
#[derive(Clone)]
pub struct Cache {
    slots: Arc<BTreeMap<&'static str, Arc<Slot>>>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.slots.keys()).finish()
    }
}

/// Collects the kinds of a cache.
pub struct CacheBuilder {
    client: Client,
    slots: BTreeMap<&'static str, Arc<Slot>>,
}

impl CacheBuilder {
    /// Adds a kind, in place of what was selected of it before.
    #[must_use]
    pub fn kind<T: Object>(mut self, select: Select<T>) -> Self {
        self.slots.insert(T::KIND, Arc::new(select.slot()));
        self
    }

    /// Starts the watches as parts of the daemon. A listener registered afterwards may miss the
    /// first events: look at what is there once it is registered, as [`crate::controller`] does.
    #[must_use]
    pub fn start(self, ctx: &Context) -> Cache {
        let (client, cache) = (self.client.clone(), self.fixed());
        for slot in cache.slots.values() {
            slot.clone().start(client.clone(), cache.shared.clone(), ctx);
        }
        cache
    }

    /// Without watches: for simulations, which tell it by [`Cache::hear`].
    #[must_use]
    pub fn fixed(self) -> Cache {
        Cache { slots: Arc::new(self.slots), ..Cache::fixed() }
    }
}

impl Cache {
    /// A cache to be filled through `client`.
    #[must_use]
    pub fn builder(client: Client) -> CacheBuilder {
        CacheBuilder { client, slots: BTreeMap::new() }
    }

    /// A cache without watches that holds `objects` of one kind: for tests of `observe`
    /// functions. Add more kinds with [`Cache::with`].
    #[must_use]
    pub fn fixed() -> Self {
        Self { slots: Arc::default(), shared: Arc::default() }
    }

    /// Adds a kind with these objects to a [`Cache::fixed`].
    #[must_use]
    pub fn with<T: Object>(self, select: Select<T>, objects: Vec<T>) -> Self {
        let trim = select.trim;
        let mut slot = select.slot();
        let store = slot.store.get_mut();
        store.begin(true);
        for mut object in objects {
            trim(&mut object);
            store.put(Arc::new(object), None, 0);
        }
        store.end_relist(0);
        let mut slots = (*self.slots).clone();
        slots.insert(T::KIND, Arc::new(slot));
        Self { slots: Arc::new(slots), shared: self.shared }
    }

    /// Takes an event as if the watch of the kind of this name had brought it.
    pub fn hear(&self, kind: &str, event: pb::WatchEvent) {
        self.slot(kind).apply(event, &self.shared);
    }

    /// One object.
    #[must_use]
    pub fn get<T: Object>(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        self.at(&Key::new(namespace, name))
    }

    /// One object by its key.
    #[must_use]
    pub fn at<T: Object>(&self, key: &Key) -> Option<Arc<T>> {
        self.slot(T::KIND).store.read().get(key).map(typed)
    }

    /// All objects of a kind, in key order.
    #[must_use]
    pub fn list<T: Object>(&self) -> Vec<Arc<T>> {
        self.slot(T::KIND).store.read().all().into_iter().map(typed).collect()
    }

    /// How many objects of a kind there are.
    #[must_use]
    pub fn count<T: Object>(&self) -> usize {
        self.slot(T::KIND).store.read().len()
    }

    /// The objects found under `value` in an index, in key order.
    ///
    /// # Panics
    /// When the kind was selected without this index.
    #[must_use]
    pub fn find<T: Object>(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        let found = self.slot(T::KIND).store.read().find(index, value);
        let found =
            found.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND));
        found.into_iter().map(typed).collect()
    }

    /// How many there are under `value` in an index, without a look at them.
    ///
    /// # Panics
    /// When the kind was selected without this index.
    #[must_use]
    pub fn count_at<T: Object>(&self, index: &str, value: &str) -> usize {
        let count = self.slot(T::KIND).store.read().count(index, value);
        count.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND))
    }

    /// The values of an index under which there are objects, in order.
    ///
    /// # Panics
    /// When the kind was selected without this index.
    #[must_use]
    pub fn values<T: Object>(&self, index: &str) -> Vec<String> {
        let values = self.slot(T::KIND).store.read().values(index);
        values.unwrap_or_else(|| panic!("{} has no index {index:?} in this cache", T::KIND))
    }

    /// The revision up to which a kind has been seen.
    #[must_use]
    pub fn revision<T: Object>(&self) -> i64 {
        self.slot(T::KIND).store.read().revision()
    }

    /// Whether a kind of this name is in the cache.
    #[must_use]
    pub fn has(&self, kind: &str) -> bool {
        self.slots.contains_key(kind)
    }

    /// The keys of all objects of the kind of this name.
    #[must_use]
    pub fn keys(&self, kind: &str) -> Vec<Key> {
        self.slot(kind).store.read().keys()
    }

    /// Whether every kind has been read once.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.slots.values().all(|slot| slot.store.read().synced())
    }

    /// Waits until every kind has been read once.
    pub async fn synced(&self) {
        until(&self.shared.listed, || self.is_synced()).await;
    }

    /// Waits until the cache has seen all of `expected`. Kinds that are not here are passed over.
    pub async fn reached(&self, expected: &[Expect]) {
        // The last one first: with it most others have come.
        for expect in expected.iter().rev() {
            if let Some(slot) = self.slots.values().find(|slot| slot.kind == expect.kind) {
                until(&self.shared.progress, || slot.reached(expect)).await;
            }
        }
    }

    /// Waits until the kinds of these names show everything that was written before this call. Where only some objects of a
    /// kind are selected that may take until the watch's next bookmark.
    ///
    /// # Errors
    /// When the server does not say how far it is.
    pub async fn catch_up(&self, client: &Client, kinds: &[&str]) -> Result<(), Error> {
        let served = client.last_changes().await?;
        for slot in kinds.iter().map(|kind| self.slot(kind)) {
            let resource = slot.kind.key("", "").and_then(|key| key.resource);
            let changed =
                served.iter().find(|it| it.resource == resource).map_or(0, |it| it.changed);
            until(&self.shared.progress, || slot.store.read().revision() >= changed).await;
        }
        Ok(())
    }

    /// Told (as a counter) whenever objects have changed. Look at the cache, not at the number.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Calls `listener` for each change of a kind, from the task that watches; it must not block.
    pub fn on_change<T: Object>(&self, listener: impl Fn(&Changed<'_>) + Send + Sync + 'static) {
        self.slot(T::KIND).listeners.write().push(Box::new(listener));
    }

    /// As [`Cache::on_change`], for the kind of this name.
    pub fn on_change_of(
        &self,
        kind: &str,
        listener: impl Fn(&Changed<'_>) + Send + Sync + 'static,
    ) {
        self.slot(kind).listeners.write().push(Box::new(listener));
    }

    /// Calls `listener` each time that the watch of a kind begins, also after it broke off: until then nothing was heard.
    pub fn on_begin<T: Object>(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.slot(T::KIND).begun.write().push(Box::new(listener));
    }

    fn slot(&self, kind: &str) -> &Arc<Slot> {
        self.slots.get(kind).unwrap_or_else(|| panic!("kind {kind} is not in this cache"))
    }
}

/// Waits until it is `done`, which is asked whenever `counter` changes.
async fn until(counter: &watch::Sender<u64>, done: impl Fn() -> bool) {
    let mut counter = counter.subscribe();
    while !done() && counter.changed().await.is_ok() {}
}

impl Slot {
    fn reached(&self, expect: &Expect) -> bool {
        let store = self.store.read();
        if store.revision() < expect.revision {
            return false;
        }
        !expect.deleted
            || store.get(&expect.key).is_none_or(|object| {
                let meta = object.meta();
                meta.deletion_timestamp.is_some()
                    || (!expect.uid.is_empty() && meta.uid.as_ref() != Some(&expect.uid))
            })
    }

    fn start(self: Arc<Self>, client: Client, shared: Arc<Shared>, ctx: &Context) {
        let shutdown = ctx.shutdown.clone();
        ctx.tasks.part(self.name, async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.follow(&client, &shared) => {}
                () = self.cool(), if self.many => {}
            }
            // Listeners hold clones of the cache that holds us.
            self.listeners.write().clear();
            self.begun.write().clear();
            Ok(())
        });
    }

    async fn cool(&self) {
        loop {
            tokio::time::sleep(COOL_AFTER).await;
            self.store.write().cool();
        }
    }

    /// Watches for ever: resumes where it broke off, starts over when it cannot.
    async fn follow(&self, client: &Client, shared: &Shared) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        loop {
            let from = Some(self.store.read()).filter(|s| s.synced()).map_or(0, |s| s.revision());
            let end = self.watch(client, shared, from, &mut backoff).await;
            let wait = backoff.delay();
            match end {
                Err(error) if error.is_expired() => {
                    tracing::info!(kind = self.name, from, "watch expired, starting over");
                    let end = self.watch(client, shared, 0, &mut backoff).await;
                    tracing::debug!(kind = self.name, ?end, "watch ended");
                }
                Err(error) => {
                    tracing::info!(kind = self.name, from, %error, "watch broke");
                }
                Ok(()) => tracing::debug!(kind = self.name, from, "watch ended"),
            }
            tokio::time::sleep(wait).await;
        }
    }

    async fn watch(
        &self,
        client: &Client,
        shared: &Shared,
        from: i64,
        backoff: &mut Backoff,
    ) -> Result<(), Error> {
        let mut stream = client.watch_raw(&self.kind, &self.scope, from).await?;
        self.store.write().begin(from == 0);
        self.begun.read().iter().for_each(|listener| listener());
        while let Some(event) = stream.message().await? {
            backoff.reset();
            self.apply(event, shared);
        }
        Ok(())
    }

    fn apply(&self, event: pb::WatchEvent, shared: &Shared) {
        let kind = event.r#type();
        let object = event.object.unwrap_or_default();
        let revision = object.revision;
        let mut changes = Vec::new();
        match kind {
            Type::Bookmark => self.store.write().progress(revision),
            Type::Deleted => {
                let key = Key::new(object.namespace.clone(), object.name.clone());
                changes.extend(self.store.write().remove(&key, revision));
            }
            Type::Added | Type::Modified => {
                let read = (self.store.read().read)(&object.json, revision);
                let json = self.many.then_some(&*object.json);
                match read {
                    Ok(parsed) => changes.extend(self.store.write().put(parsed, json, revision)),
                    Err(error) => {
                        tracing::warn!(kind = self.name, object.name, %error, "object passed over")
                    }
                }
            }
        }
        if event.initial_done {
            changes.extend(self.store.write().end_relist(revision));
        }
        for change in &changes {
            self.tell(change);
        }
        if event.initial_done {
            shared.listed.send_modify(|n| *n += 1);
        }
        shared.progress.send_modify(|n| *n += 1);
        if !changes.is_empty() || event.initial_done {
            shared.changes.send_modify(|n| *n += 1);
        }
    }

    fn tell(&self, applied: &Applied) {
        let change = Changed {
            kind: self.name,
            key: &applied.key,
            old: applied.old.as_ref().map(|o| o.meta()),
            new: applied.new.as_ref().map(|o| o.meta()),
            objects: applied,
        };
        for listener in self.listeners.read().iter() {
            listener(&change);
        }
    }
}
