//! A controller is two functions and a list of triggers; this is the loop that runs all of them.
//!
//! ```ignore
//! impl Controller for ReplicaSets {
//!     const NAME: &'static str = "replicaset";
//!     type Seen = Seen;
//!     const WAKES: &'static [Wake] = &[Wake::own("ReplicaSet"), Wake::owner_of("Pod")];
//!     fn observe(cache: &Cache, key: &Key) -> Option<Seen> { … }
//!     fn reconcile(seen: &Seen, now: Timestamp) -> Plan { … }
//! }
//!
//! let (cache, executor) = (cache.clone(), executor.clone());
//! ctx.tasks.job(controller::run(controller::Row::of::<ReplicaSets>(), cache, executor, ctx.clone(), leading.clone()));
//! ```
//!
//! `leading` ends the loop (leadership lost, or shutdown). A key is not decided again until the
//! cache has seen what its last plan wrote, so plans never repeat an action out of staleness.

use std::time::Duration;

use daemon::{Clock, Context};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio_util::sync::CancellationToken;

use crate::client::{Error, Key};
use crate::informer::{Cache, Changed};
use crate::plan::{Done, Executor, Plan};
use crate::workqueue::{Line, Queue};

/// How long a key waits for the cache to show what its plan wrote. A write whose event never
/// comes (an object that a selector hides) must not block its key for ever.
const EXPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// One controller.
pub trait Controller: Send + Sync + 'static {
    /// Its name in logs, as upstream names it without `-controller`.
    const NAME: &'static str;
    /// What it decides from.
    type Seen: Send + Sync;
    /// Which changes make it decide again. The first [`Wake::own`] names the kind of its keys.
    const WAKES: &'static [Wake];
    /// How many keys are worked on at a time; one where a decision must see what the one before it did.
    const KEYS_MAX: usize = 16;

    /// Reads from the cache what is to be decided about `key`; none when it is gone.
    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen>;

    /// Decides. Pure: no clock, no I/O.
    fn reconcile(seen: &Self::Seen, now: Timestamp) -> Plan;

    /// What to write down when the server refused a part of the last plan: `seen` is what there is since. Pure.
    fn refused(_seen: &Self::Seen, _why: &Error, _now: Timestamp) -> Plan {
        Plan::new()
    }
}

/// A change that wakes keys of a controller.
#[derive(Clone, Copy)]
pub struct Wake {
    kind: &'static str,
    how: How,
}

/// Names the keys that a change wakes.
pub type WakeKeys = fn(&Cache, &Changed<'_>) -> Vec<Key>;

#[derive(Clone, Copy)]
enum How {
    Own(fn(&Changed<'_>) -> bool),
    OwnerOf,
    Keys(WakeKeys),
}

impl Wake {
    /// A change of an object of `kind` wakes its own key.
    #[must_use]
    pub const fn own(kind: &'static str) -> Self {
        Self::own_if(kind, |_| true)
    }

    /// The same for changes that `matters` picks, where most objects of the kind are nothing to the controller.
    #[must_use]
    pub const fn own_if(kind: &'static str, matters: fn(&Changed<'_>) -> bool) -> Self {
        Self { kind, how: How::Own(matters) }
    }

    /// A change of an object of `kind` wakes its controlling owner, if that is of our kind.
    #[must_use]
    pub const fn owner_of(kind: &'static str) -> Self {
        Self { kind, how: How::OwnerOf }
    }

    /// A change of an object of `kind` wakes the keys that `keys` finds, from both the state
    /// before and after.
    #[must_use]
    pub const fn keys(kind: &'static str, keys: WakeKeys) -> Self {
        Self { kind, how: How::Keys(keys) }
    }
}

impl std::fmt::Debug for Wake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Wake({})", self.kind)
    }
}

/// A [`Controller`] without its type, so that there is one loop for all.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Its [`Controller::NAME`].
    pub name: &'static str,
    wakes: &'static [Wake],
    keys_max: usize,
    /// Observes and reconciles a key, or says what follows from a refusal; none where there is nothing to see.
    pub decide: fn(&Cache, &Key, Option<&Error>, Timestamp) -> Option<Plan>,
}

impl Row {
    /// The row of a controller.
    #[must_use]
    pub const fn of<C: Controller>() -> Self {
        Self {
            name: C::NAME,
            wakes: C::WAKES,
            keys_max: C::KEYS_MAX,
            decide: |cache, key, refused, now| {
                let seen = C::observe(cache, key)?;
                Some(
                    refused.map_or_else(
                        || C::reconcile(&seen, now),
                        |why| C::refused(&seen, why, now),
                    ),
                )
            },
        }
    }

    /// All keys that it decides about.
    #[must_use]
    pub fn keys(&self, cache: &Cache) -> Vec<Key> {
        cache.keys(own_kind(self.wakes))
    }

    /// Calls `wake` with each key that a change concerns from now on.
    pub fn listen(&self, cache: &Cache, wake: impl Fn(Line, Key) + Clone + Send + Sync + 'static) {
        let own = own_kind(self.wakes);
        for &Wake { kind, how } in self.wakes {
            let (wake, seen) = (wake.clone(), cache.clone());
            cache.on_change_of(kind, move |change| {
                for key in woken(how, own, &seen, change) {
                    wake(Line::of(&change.key.namespace, is_asked(change)), key);
                }
            });
        }
    }
}

/// Runs a controller until `leading` is cancelled.
///
/// # Panics
/// When the cache lacks a kind of `WAKES`, or none is [`Wake::own`].
pub async fn run(
    controller: Row,
    cache: Cache,
    executor: Executor,
    ctx: Context,
    leading: CancellationToken,
) {
    let queue = Queue::new(ctx.clock.clone());
    let waiting = queue.clone();
    controller.listen(&cache, move |line, key| waiting.add_to(line, key));
    tokio::select! {
        () = leading.cancelled() => return,
        () = cache.synced() => {}
    }
    for key in controller.keys(&cache) {
        queue.add(key);
    }
    tracing::info!(controller = controller.name, "controller started");
    let mut working = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = leading.cancelled() => break,
            key = queue.next(), if working.len() < controller.keys_max => {
                working.push(work(&controller, &cache, &executor, &queue, &ctx.clock, key));
            }
            Some(()) = working.next() => {}
        }
    }
}

/// Whether somebody wants something else of an object that was there, and not only its status has changed.
fn is_asked(change: &Changed<'_>) -> bool {
    let generation = |meta: &ObjectMeta| meta.generation;
    change.old.zip(change.new).is_some_and(|(old, new)| generation(old) != generation(new))
}

fn own_kind(wakes: &[Wake]) -> &'static str {
    let own = wakes.iter().find(|wake| matches!(wake.how, How::Own(_)));
    own.expect("a controller has a kind of its own").kind
}

fn woken(how: How, own: &str, cache: &Cache, change: &Changed<'_>) -> Vec<Key> {
    match how {
        How::Own(matters) => matters(change).then(|| change.key.clone()).into_iter().collect(),
        How::Keys(keys) => keys(cache, change),
        How::OwnerOf => {
            let mut keys: Vec<Key> = Vec::new();
            for meta in [change.old, change.new].into_iter().flatten() {
                let owners = meta.owner_references.iter().flatten();
                let ours = owners.filter(|o| o.controller == Some(true) && o.kind == own);
                let namespace = &change.key.namespace;
                keys.extend(ours.map(|owner| Key::new(namespace.clone(), owner.name.clone())));
            }
            keys.sort();
            keys.dedup();
            keys
        }
    }
}

async fn work(
    controller: &Row,
    cache: &Cache,
    executor: &Executor,
    queue: &Queue<Key>,
    clock: &Clock,
    key: Key,
) {
    let decide = || (controller.decide)(cache, &key, None, clock.now());
    let Some(plan) = decide() else {
        queue.forget(&key);
        queue.done(&key);
        return;
    };
    if plan.if_current
        && !(catch_up(controller, cache, executor).await && decide().as_ref() == Some(&plan))
    {
        queue.retry(&key);
        queue.done(&key);
        return;
    }
    let requeue_after = plan.requeue_after;
    let done = if plan.is_empty() { Done::default() } else { executor.run(plan).await };
    shown(controller, cache, &key, &done).await;
    match done.error {
        None => queue.forget(&key),
        Some(error) => {
            // A conflict is part of life: the next look has it right.
            if error.is_conflict() || error.is_already_exists() {
                tracing::debug!(controller = controller.name, %key, %error, "plan overtaken");
            } else {
                tracing::info!(controller = controller.name, %key, %error, "plan failed, trying again");
                let plan = (controller.decide)(cache, &key, Some(&error), clock.now());
                if let Some(plan) = plan.filter(|plan| !plan.is_empty()) {
                    shown(controller, cache, &key, &executor.run(plan).await).await;
                }
            }
            queue.retry(&key);
        }
    }
    if let Some(delay) = requeue_after {
        queue.add_after(key.clone(), delay);
    }
    queue.done(&key);
}

/// Whether the kinds that wake the controller have caught up with the server in time.
async fn catch_up(controller: &Row, cache: &Cache, executor: &Executor) -> bool {
    let kinds: Vec<&str> = controller.wakes.iter().map(|wake| wake.kind).collect();
    let end = tokio::time::timeout(EXPECT_TIMEOUT, cache.catch_up(&executor.client, &kinds)).await;
    let is_current = matches!(end, Ok(Ok(())));
    if !is_current {
        tracing::info!(controller = controller.name, ?end, "cache may be behind, trying again");
    }
    is_current
}

/// Waits until the cache shows what was written.
async fn shown(controller: &Row, cache: &Cache, key: &Key, done: &Done) {
    if done.expect.is_empty() {
        return;
    }
    let seen = cache.reached(&done.expect);
    if tokio::time::timeout(EXPECT_TIMEOUT, seen).await.is_err() {
        tracing::warn!(controller = controller.name, %key, "cache has not shown what was written");
    }
}
