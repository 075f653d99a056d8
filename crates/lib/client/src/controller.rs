//! The `Controller` trait and the reconcile loop that runs every controller.
//!
//! A controller consists of a list of triggers, an `observe` function that reads the cache, and a
//! pure `reconcile` function that returns a `Plan`. Pass `DynController::new` to `run` to start
//! one. The loop stops when leadership is lost or the process shuts down.
//!
//! A key is not reconciled again until the cache has observed the writes of its last plan, so a
//! stale cache never causes an action to be repeated. A controller waits for the initial list of
//! only those kinds that it watches or reads.
//!
//! Each reconcile, with its writes, runs in a `reconcile` span that has the fields `controller`,
//! `key` and `reconcile_id`.
//!
//! Upstream: `sigs.k8s.io/controller-runtime/pkg/controller`.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use client::controller::{self, DynController};
//! use client::{Action, Cache, Controller, Key, Plan, Trigger};
//! use jiff::Timestamp;
//! use k8s_openapi::api::core::v1::Pod;
//!
//! /// Deletes pods that have succeeded.
//! struct PodCleaner;
//!
//! impl Controller for PodCleaner {
//!     const NAME: &'static str = "pod-cleaner";
//!     const TRIGGERS: &'static [Trigger] = &[Trigger::own("Pod")];
//!     type State = Arc<Pod>;
//!
//!     fn observe(cache: &Cache, key: &Key) -> Option<Arc<Pod>> {
//!         cache.get_by_key(key)
//!     }
//!
//!     fn reconcile(pod: &Arc<Pod>, _now: Timestamp) -> Plan {
//!         let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
//!         let delete = (phase == Some("Succeeded")).then(|| Action::delete(pod.as_ref()));
//!         Plan::new().push_optional(delete)
//!     }
//! }
//!
//! # async fn example(cache: Cache, executor: client::Executor, ctx: daemon::Context) {
//! # let leading = ctx.shutdown.clone();
//! controller::run(DynController::new::<PodCleaner>(), cache, executor, ctx, leading).await;
//! # }
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daemon::{Clock, Context};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio_util::sync::CancellationToken;

use crate::client::{Error, Key};
use crate::informer::{Cache, Delta, Expectation};
use crate::plan::{Executor, Plan, PlanResult};
use crate::workqueue::{Lane, Queue};

/// How long a key waits for the cache to observe its writes. A write whose event never arrives,
/// because a selector hides the object, must not block the key forever.
const EXPECTATIONS_TIMEOUT: Duration = Duration::from_secs(10);

/// How often that wait is repeated while the informer works through a backlog. The total is five
/// minutes, like upstream's `ExpectationsTimeout`.
const MAX_EXPECTATION_WAITS: usize = 30;

/// The source of `reconcile_id`, which tells the log lines of concurrent reconciles apart.
static NEXT_RECONCILE_ID: AtomicU64 = AtomicU64::new(1);

/// A reconciler for one kind of object.
pub trait Controller: Send + Sync + 'static {
    /// The name used in logs: upstream's name without the `-controller` suffix.
    const NAME: &'static str;

    /// The cached state that `reconcile` reads.
    type State: Send + Sync;

    /// The changes that enqueue keys. The first `Trigger::own` determines the kind that the keys
    /// refer to.
    const TRIGGERS: &'static [Trigger];

    /// Maximum number of keys reconciled concurrently. Use 1 if each reconcile must see the effects
    /// of the previous one.
    const MAX_CONCURRENT_RECONCILES: usize = 16;

    /// Reads the state for `key` from the cache. Returns `None` if the object no longer exists.
    fn observe(cache: &Cache, key: &Key) -> Option<Self::State>;

    /// Computes the actions to apply. Must be pure: no clock and no I/O.
    fn reconcile(state: &Self::State, now: Timestamp) -> Plan;

    /// Computes what to record, such as a condition, after an action of the last plan failed. The
    /// state is read again after the failure. Must be pure.
    fn on_error(_state: &Self::State, _error: &Error, _now: Timestamp) -> Plan {
        Plan::new()
    }
}

/// Maps changes of one kind to the keys that a controller reconciles. Corresponds to `For`, `Owns`
/// and `Watches` in controller-runtime.
#[derive(Clone, Copy)]
pub struct Trigger {
    kind: &'static str,
    mapper: KeyMapper,
}

/// Returns the keys to enqueue for a change.
pub type MapFn = fn(&Cache, &Delta<'_>) -> Vec<Key>;

#[derive(Clone, Copy)]
enum KeyMapper {
    Own(fn(&Delta<'_>) -> bool),
    OwnerOf,
    Keys(MapFn),
}

impl Trigger {
    /// Enqueues the key of each changed object of `kind`.
    #[must_use]
    pub const fn own(kind: &'static str) -> Self {
        Self::own_if(kind, |_| true)
    }

    /// Like `own`, but only for changes that match `predicate`. Use it if most objects of the kind
    /// are irrelevant. It also applies to the initial list, which arrives as additions.
    #[must_use]
    pub const fn own_if(kind: &'static str, predicate: fn(&Delta<'_>) -> bool) -> Self {
        Self { kind, mapper: KeyMapper::Own(predicate) }
    }

    /// Enqueues the controller owner of each changed object of `kind`, if the owner is of the
    /// reconciled kind.
    #[must_use]
    pub const fn owner_of(kind: &'static str) -> Self {
        Self { kind, mapper: KeyMapper::OwnerOf }
    }

    /// Enqueues the keys that `keys` returns for each change of `kind`. The function should
    /// consider both the old and the new object.
    #[must_use]
    pub const fn keys(kind: &'static str, keys: MapFn) -> Self {
        Self { kind, mapper: KeyMapper::Keys(keys) }
    }
}

impl std::fmt::Debug for Trigger {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Trigger({})", self.kind)
    }
}

/// A type-erased `Controller`, so that one loop can run all controllers.
#[derive(Clone, Copy, Debug)]
pub struct DynController {
    /// The value of `Controller::NAME`.
    pub name: &'static str,
    triggers: &'static [Trigger],
    max_concurrent_reconciles: usize,
    /// Observes a key and calls `reconcile`, or `on_error` if an error is given. Returns `None` if
    /// the object no longer exists.
    pub reconcile: fn(&Cache, &Key, Option<&Error>, Timestamp) -> Option<Plan>,
}

impl DynController {
    /// Erases the type of controller `C`.
    #[must_use]
    pub const fn new<C: Controller>() -> Self {
        Self {
            name: C::NAME,
            triggers: C::TRIGGERS,
            max_concurrent_reconciles: C::MAX_CONCURRENT_RECONCILES,
            reconcile: |cache, key, last_error, now| {
                let state = C::observe(cache, key)?;
                Some(last_error.map_or_else(
                    || C::reconcile(&state, now),
                    |error| C::on_error(&state, error, now),
                ))
            },
        }
    }

    /// Returns the keys of all cached objects of the reconciled kind.
    #[must_use]
    pub fn keys(&self, cache: &Cache) -> Vec<Key> {
        cache.keys(primary_kind(self.triggers))
    }

    fn watched_kinds(&self) -> Vec<&'static str> {
        self.triggers.iter().map(|trigger| trigger.kind).collect()
    }

    /// Calls `enqueue` for the objects that are already cached, and then for each change.
    ///
    /// Call it before the initial list arrives. The triggers then skip the objects that do not
    /// concern the controller, which for several controllers is almost every pod.
    fn subscribe(
        &self,
        cache: &Cache,
        enqueue: impl Fn(Lane, Key) + Clone + Send + Sync + 'static,
    ) {
        self.add_event_handlers(cache, enqueue.clone());

        for key in self.keys(cache) {
            enqueue(Lane::default(), key);
        }
    }

    /// Registers event handlers that call `enqueue` for each affected key.
    pub fn add_event_handlers(
        &self,
        cache: &Cache,
        enqueue: impl Fn(Lane, Key) + Clone + Send + Sync + 'static,
    ) {
        let reconciled_kind = primary_kind(self.triggers);
        for &Trigger { kind, mapper } in self.triggers {
            let enqueue = enqueue.clone();
            let handler_cache = cache.clone();
            cache.on_change_by_kind(kind, move |change| {
                for key in keys_for_change(mapper, reconciled_kind, &handler_cache, change) {
                    enqueue(lane_for(change), key);
                }
            });
        }
    }
}

/// Runs a controller until `leading` is cancelled.
///
/// # Panics
/// If the cache lacks a kind named in `TRIGGERS`, or if there is no `Trigger::own`.
pub async fn run(
    controller: DynController,
    cache: Cache,
    executor: Executor,
    ctx: Context,
    leading: CancellationToken,
) {
    let queue = Queue::named(controller.name, &ctx);
    let handler_queue = queue.clone();
    controller.subscribe(&cache, move |lane, key| handler_queue.add_to(lane, key));

    let watched_kinds = controller.watched_kinds();
    tokio::select! {
        () = leading.cancelled() => return queue.stop_metrics(),
        () = cache.wait_for_kinds(&watched_kinds) => {}
    }

    tracing::info!(controller = controller.name, "controller started");
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = leading.cancelled() => break,
            key = queue.next(), if in_flight.len() < controller.max_concurrent_reconciles => {
                in_flight.push(process_key(&controller, &cache, &executor, &queue, &ctx.clock, key));
            }
            Some(()) = in_flight.next() => {}
        }
    }

    queue.stop_metrics();
}

fn lane_for(change: &Delta<'_>) -> Lane {
    let namespace = &change.key.namespace;
    if change.in_initial_list {
        Lane::INITIAL_LIST
    } else if is_spec_change(change) {
        Lane::for_spec_changes(namespace)
    } else {
        Lane::new(namespace)
    }
}

/// Returns whether an update changed `metadata.generation`, that is, more than the status.
fn is_spec_change(change: &Delta<'_>) -> bool {
    let generation = |meta: &ObjectMeta| meta.generation;
    change.old.zip(change.new).is_some_and(|(old, new)| generation(old) != generation(new))
}

fn primary_kind(triggers: &[Trigger]) -> &'static str {
    let primary = triggers.iter().find(|trigger| matches!(trigger.mapper, KeyMapper::Own(_)));
    primary.expect("a controller must have a Trigger::own").kind
}

fn keys_for_change(
    mapper: KeyMapper,
    reconciled_kind: &str,
    cache: &Cache,
    change: &Delta<'_>,
) -> Vec<Key> {
    match mapper {
        KeyMapper::Own(predicate) => {
            predicate(change).then(|| change.key.clone()).into_iter().collect()
        }
        KeyMapper::Keys(keys) => keys(cache, change),
        KeyMapper::OwnerOf => {
            let mut keys: Vec<Key> = Vec::new();
            for meta in [change.old, change.new].into_iter().flatten() {
                let owners = meta.owner_references.iter().flatten();
                let controllers =
                    owners.filter(|o| o.controller == Some(true) && o.kind == reconciled_kind);
                let namespace = &change.key.namespace;
                keys.extend(
                    controllers.map(|owner| Key::new(namespace.clone(), owner.name.clone())),
                );
            }

            keys.sort();
            keys.dedup();
            keys
        }
    }
}

/// Reconciles one key, applies the plan, and requeues the key if needed.
#[tracing::instrument(name = "reconcile", skip_all, fields(
    controller = controller.name,
    %key,
    reconcile_id = NEXT_RECONCILE_ID.fetch_add(1, Ordering::Relaxed),
))]
async fn process_key(
    controller: &DynController,
    cache: &Cache,
    executor: &Executor,
    queue: &Queue<Key>,
    clock: &Clock,
    key: Key,
) {
    let reconcile = |cache: &Cache| (controller.reconcile)(cache, &key, None, clock.now());
    let Some(plan) = cache.read_synced(reconcile).await else {
        queue.forget(&key);
        queue.done(&key);
        return;
    };

    if plan.needs_fresh_cache
        && !(catch_up(controller, cache, executor).await
            && cache.read_synced(reconcile).await.as_ref() == Some(&plan))
    {
        queue.retry(&key);
        queue.done(&key);
        return;
    }

    let requeue_after = plan.requeue_after;
    let result = if plan.is_empty() { PlanResult::default() } else { executor.run(plan).await };
    wait_for_writes(cache, &result).await;

    match result.error {
        None => queue.forget(&key),
        Some(error) => {
            // Conflicts are routine: the retry sees the newer object.
            if error.is_conflict() || error.is_already_exists() {
                tracing::debug!( %error, "reconcile conflicted, requeuing");
            } else {
                tracing::info!( %error, "reconcile failed, requeuing");
                let on_error =
                    |cache: &Cache| (controller.reconcile)(cache, &key, Some(&error), clock.now());
                let plan = cache.read_synced(on_error).await;
                if let Some(plan) = plan.filter(|plan| !plan.is_empty()) {
                    wait_for_writes(cache, &executor.run(plan).await).await;
                }
            }

            queue.retry(&key);
        }
    }

    if let Some(delay) = requeue_after {
        queue.add_after(key.clone(), delay);
    }

    queue.done(&key);

    // An empty plan awaits nothing, so a key that is due at once would hold this thread for good.
    tokio::task::yield_now().await;
}

/// Waits for the watched kinds to catch up with the server. Returns `false` on timeout or error.
async fn catch_up(controller: &DynController, cache: &Cache, executor: &Executor) -> bool {
    let kinds = controller.watched_kinds();
    let result =
        tokio::time::timeout(EXPECTATIONS_TIMEOUT, cache.catch_up(&executor.client, &kinds)).await;
    let is_current = matches!(result, Ok(Ok(())));

    if !is_current {
        tracing::info!(?result, "cache may be stale, requeuing");
    }

    is_current
}

/// Waits until the cache has observed the writes of a plan.
///
/// This also slows controllers to the pace of their informers. Acting on a lagging cache would repeat
/// the writes, and so add to the lag.
async fn wait_for_writes(cache: &Cache, result: &PlanResult) {
    if result.expectations.is_empty() {
        return;
    }

    if !wait_while_progressing(cache, &result.expectations, EXPECTATIONS_TIMEOUT).await {
        tracing::warn!("timed out waiting for the cache to observe writes");
    }
}

/// Returns `true` once the cache has the `expected` writes, or `false` after a `period` without
/// progress.
async fn wait_while_progressing(cache: &Cache, expected: &[Expectation], period: Duration) -> bool {
    for _ in 0..MAX_EXPECTATION_WAITS {
        let progress = cache.progress_towards(expected);

        if tokio::time::timeout(period, cache.wait_for_expectations(expected)).await.is_ok() {
            return true;
        }
        if cache.progress_towards(expected) == progress {
            break;
        }
    }

    false
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use k8s_openapi::api::core::v1::{Node, Pod};
    use wire::apiserver as pb;
    use wire::apiserver::watch_event::Type;

    use super::*;
    use crate::client::Kind;
    use crate::informer::InformerSpec;

    /// Waits for a write at `revision`, while the informer receives one event per period.
    async fn is_observed(revision: i64, event_type: Type) -> bool {
        let cache = Cache::fake().with_objects(InformerSpec::<Pod>::all(), Vec::new());
        let key = Key::new("default", "web");
        let expected = [Expectation {
            kind: Kind::of::<Pod>(),
            key,
            uid: String::new(),
            revision,
            deleted: false,
        }];

        let period = Duration::from_millis(5);
        let mut wait = pin!(wait_while_progressing(&cache, &expected, period));
        let mut object = pb::Object::default();

        loop {
            if let Poll::Ready(is_observed) = futures::poll!(&mut wait) {
                return is_observed;
            }

            object.revision += 1;
            let event = pb::WatchEvent {
                r#type: event_type.into(),
                object: Some(object.clone()),
                ..Default::default()
            };
            cache.apply_event("Pod", event);
            tokio::time::sleep(period * 2).await;
        }
    }

    #[tokio::test]
    async fn reconcile_waits_for_its_writes_only_while_the_informer_catches_up() {
        assert!(is_observed(10, Type::Deleted).await);
        assert!(!is_observed(10, Type::Bookmark).await, "bookmarks are not a backlog");
        assert!(!is_observed(100, Type::Deleted).await, "the wait must be bounded");
    }

    #[tokio::test]
    async fn read_waits_only_for_the_kinds_that_it_uses() {
        let unreachable_server = daemon::net::channel::connect("http://127.0.0.1:1", None).unwrap();
        let cache = Cache::builder(crate::Client::new(unreachable_server, "test"))
            .kind::<Pod>(InformerSpec::all())
            .build_without_watches()
            .with_objects(InformerSpec::all(), vec![Node::default()]);

        assert_eq!(cache.read_synced(Cache::count::<Node>).await, 1);
        let mut pods = pin!(cache.read_synced(Cache::count::<Pod>));
        assert!(futures::poll!(&mut pods).is_pending());

        let json = br#"{"metadata": {"name": "web"}}"#[..].into();
        let object = Some(pb::Object { json, ..pb::Object::default() });
        let event = pb::WatchEvent {
            r#type: Type::Added.into(),
            object,
            initial_done: true,
            history_id: 0,
        };
        cache.apply_event("Pod", event);
        assert_eq!(pods.await, 1);
    }

    #[test]
    fn subscription_enqueues_cached_objects_and_filters_later_ones() {
        const TRIGGERS: &[Trigger] = &[Trigger::own_if("Pod", |change| change.key.name == "match")];
        let controller = DynController {
            name: "test",
            triggers: TRIGGERS,
            max_concurrent_reconciles: 1,
            reconcile: |_, _, _, _| None,
        };

        let cache = Cache::fake().with_objects(InformerSpec::<Pod>::all(), Vec::new());
        let add = |name: &str| {
            let json = serde_json::json!({"metadata": {"name": name}}).to_string().into();
            let object = Some(pb::Object { json, ..pb::Object::default() });
            let event = pb::WatchEvent { r#type: Type::Added.into(), object, ..Default::default() };
            cache.apply_event("Pod", event);
        };

        let (sender, enqueued) = std::sync::mpsc::channel();
        add("early");
        controller.subscribe(&cache, move |_, key| sender.send(key.name).unwrap());
        add("other");
        add("match");

        assert_eq!(Vec::from_iter(enqueued.try_iter()), ["early", "match"]);
    }
}
