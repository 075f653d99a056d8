//! The event recorder. Repeated events increment the count of the existing Event instead of
//! creating another.
//!
//! `record` never blocks. Events pass through a bounded channel and are dropped, with a log
//! message, if the API server cannot keep up. As upstream, each object may emit a burst of 25
//! events and then one every five minutes.
//!
//! Upstream: `k8s.io/client-go/tools/record`.
//!
//! ```no_run
//! use client::plan::object_reference;
//! use client::{EventType, Recorder};
//! # use k8s_openapi::api::core::v1::Pod;
//!
//! # fn example(client: client::Client, ctx: daemon::Context, pod: Pod) {
//! let recorder = Recorder::start(client, "default-scheduler", "", &ctx);
//! let pod = object_reference(&pod);
//! recorder.record(pod, EventType::Warning, "FailedScheduling", "no nodes available");
//! # }
//! ```

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Clock, Context};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::json;
use tokio::sync::mpsc;

use crate::client::{Client, Error, Kind, Patch};

const MAX_QUEUED_EVENTS: usize = 1024;

/// Maximum number of queued events processed in one batch.
const BATCH_SIZE: usize = 64;

/// Capacity of the deduplication cache and of the per-object rate limiter cache.
const MAX_CACHE_ENTRIES: usize = 4096;
/// Number of events that one object may emit at once.
const BURST_EVENTS: f64 = 25.0;
/// Time in which an object earns one more event.
const REFILL_INTERVAL: Duration = Duration::from_secs(300);

/// The longest message that the API accepts, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// Something happened as expected.
    Normal,
    /// Something failed or needs attention.
    Warning,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Records Kubernetes events. Clones share the same queue.
#[derive(Clone, Debug)]
pub struct Recorder {
    sender: mpsc::Sender<PendingEvent>,
    clock: Clock,
    component: Arc<str>,
}

#[derive(Debug)]
struct PendingEvent {
    component: Arc<str>,
    involved_object: ObjectReference,
    event_type: EventType,
    reason: String,
    message: String,
    timestamp: Timestamp,
}

impl Recorder {
    /// Starts a recorder with `component` as the event source. `host` is the node name, or empty
    /// for control plane components.
    #[must_use]
    pub fn start(client: Client, component: &str, host: &str, ctx: &Context) -> Self {
        let (sender, mut receiver) = mpsc::channel::<PendingEvent>(MAX_QUEUED_EVENTS);
        let mut correlator = EventCorrelator::new(host);
        let shutdown = ctx.shutdown.clone();
        let clock = ctx.clock.clone();
        let recorder = Self { sender, clock: ctx.clock.clone(), component: component.into() };

        ctx.tasks.spawn(async move {
            let mut batch = Vec::new();
            loop {
                let count = tokio::select! {
                    () = shutdown.cancelled() => return,
                    count = receiver.recv_many(&mut batch, BATCH_SIZE) => count,
                };

                if count == 0 {
                    return;
                }

                let writes = correlator.correlate_batch(batch.drain(..), clock.monotonic());
                let (creates, updates): (Vec<_>, Vec<_>) =
                    writes.into_iter().partition(|write| matches!(write, EventWrite::Create(_)));
                create_events(&client, creates).await;

                for write in updates {
                    patch_event_count(&client, &mut correlator, write).await;
                }
            }
        });

        recorder
    }

    /// Returns a recorder that discards all events, for tests.
    #[must_use]
    pub fn discard() -> Self {
        Self { sender: mpsc::channel(1).0, clock: Clock::system(), component: "".into() }
    }

    /// Returns a copy that records events as `component`.
    #[must_use]
    pub fn for_component(&self, component: &str) -> Self {
        Self { component: component.into(), ..self.clone() }
    }

    /// Records an event. `reason` is machine-readable, such as `FailedScheduling`.
    pub fn record(
        &self,
        involved_object: ObjectReference,
        event_type: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let reason = reason.to_owned();
        let message = message.into();
        let timestamp = self.clock.now();
        let name = involved_object.name.clone().unwrap_or_default();
        let component = self.component.clone();

        if self
            .sender
            .try_send(PendingEvent {
                component,
                involved_object,
                event_type,
                reason,
                message,
                timestamp,
            })
            .is_err()
        {
            tracing::debug!(name, "event dropped");
        }
    }
}

/// Creates events in one batch, because a thousand new pods emit theirs within a second.
async fn create_events(client: &Client, writes: Vec<EventWrite>) {
    let items = writes.into_iter().filter_map(|write| {
        let EventWrite::Create(event) = write else { return None };
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let json = serde_json::to_vec(&event).expect("an API type is always JSON");
        Some(client.create_request(&Kind::of::<Event>(), &namespace, json.into()))
    });

    let items: Vec<_> = items.collect();
    if items.is_empty() {
        return;
    }

    let replies = client.create_many(items).await.unwrap_or_else(|error| vec![Err(error)]);
    for error in replies.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "failed to record event");
    }
}

async fn patch_event_count(client: &Client, correlator: &mut EventCorrelator, write: EventWrite) {
    let EventWrite::UpdateCount { namespace, name, patch } = &write else { return };
    match client.patch::<Event>(namespace, name, Patch::Merge(patch.clone())).await {
        Ok(_) => {}
        // The Event has expired, so the next occurrence creates a new one.
        Err(Error::Api { .. }) => correlator.forget(&write),
        Err(error) => tracing::debug!(%error, "failed to record event"),
    }
}

/// The API write that an event results in.
#[derive(Debug)]
enum EventWrite {
    Create(Box<Event>),
    UpdateCount { namespace: String, name: String, patch: serde_json::Value },
}

#[derive(Debug)]
struct EventLog {
    name: String,
    count: i32,
}

#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    last_refill: Duration,
}

/// An approximate LRU cache keyed by hash. When it is full, the older half is evicted.
#[derive(Debug)]
struct LruCache<V> {
    items: HashMap<u64, (u64, V)>,
    access_count: u64,
}

impl<V> LruCache<V> {
    fn new() -> Self {
        Self { items: HashMap::new(), access_count: 0 }
    }

    /// Returns the value for `id`, inserting `initial` if there is none.
    fn get_or_insert(&mut self, id: impl Hash, initial: V) -> &mut V {
        self.access_count += 1;
        if self.items.len() >= MAX_CACHE_ENTRIES {
            let median = self.access_count - MAX_CACHE_ENTRIES as u64 / 2;
            self.items.retain(|_, (last_access, _)| *last_access >= median);
        }

        let key = self.items.hasher().hash_one(id);
        let (last_access, value) = self.items.entry(key).or_insert((0, initial));
        *last_access = self.access_count;
        value
    }
}

/// Deduplicates and rate-limits events without doing I/O. Upstream: `EventCorrelator`.
#[derive(Debug)]
struct EventCorrelator {
    host: String,
    entries: LruCache<EventLog>,
    buckets: LruCache<TokenBucket>,
}

impl EventCorrelator {
    fn new(host: &str) -> Self {
        Self { host: host.to_owned(), entries: LruCache::new(), buckets: LruCache::new() }
    }

    /// Returns the writes for a batch of events. An event that repeats within the batch gets one
    /// count update, with the final count.
    fn correlate_batch(
        &mut self,
        events: impl Iterator<Item = PendingEvent>,
        now: Duration,
    ) -> Vec<EventWrite> {
        let mut writes: Vec<EventWrite> = Vec::new();
        for write in events.filter_map(|pending| self.correlate(pending, now)) {
            if let EventWrite::UpdateCount { name, .. } = &write {
                writes.retain(
                    |w| !matches!(w, EventWrite::UpdateCount { name: other, .. } if other == name),
                );
            }

            writes.push(write);
        }

        writes
    }

    /// Returns the write for one event, or `None` if it is rate-limited.
    fn correlate(&mut self, mut pending: PendingEvent, now: Duration) -> Option<EventWrite> {
        if !self.try_acquire_token(&pending.involved_object, now) {
            return None;
        }

        truncate(&mut pending.message);

        // Add a counter to the timestamp so that simultaneous events get different names.
        let unique = pending.timestamp.as_nanosecond().unsigned_abs()
            + u128::from(self.entries.access_count);

        // The deduplication key omits `resourceVersion`, so repeats match even if the object
        // changed.
        let ObjectReference { kind, namespace, name, uid, field_path, .. } =
            &pending.involved_object;
        let dedup_key = (
            kind,
            namespace,
            name,
            uid,
            field_path,
            pending.event_type,
            &pending.reason,
            &pending.message,
        );

        let name = format!("{}.{unique:x}", name.as_deref().unwrap_or_default());
        let entry = self.entries.get_or_insert(dedup_key, EventLog { name, count: 0 });
        entry.count += 1;

        let namespace = namespace.as_deref().filter(|ns| !ns.is_empty()).unwrap_or("default");
        let namespace = namespace.to_owned();
        let name = entry.name.clone();

        if entry.count == 1 {
            return Some(EventWrite::Create(Box::new(self.build_event(pending, namespace, name))));
        }

        let patch = json!({"count": entry.count, "lastTimestamp": Time(pending.timestamp)});
        Some(EventWrite::UpdateCount { namespace, name, patch })
    }

    fn build_event(&self, pending: PendingEvent, namespace: String, name: String) -> Event {
        Event {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(namespace),
                ..Default::default()
            },
            involved_object: pending.involved_object,
            reason: Some(pending.reason),
            message: Some(pending.message),
            source: Some(EventSource {
                component: Some(pending.component.to_string()),
                host: (!self.host.is_empty()).then(|| self.host.clone()),
            }),
            first_timestamp: Some(Time(pending.timestamp)),
            last_timestamp: Some(Time(pending.timestamp)),
            count: Some(1),
            type_: Some(pending.event_type.as_str().to_owned()),
            reporting_component: Some(pending.component.to_string()),
            reporting_instance: Some(self.host.clone()),
            ..Default::default()
        }
    }

    fn forget(&mut self, write: &EventWrite) {
        if let EventWrite::UpdateCount { name, .. } = write {
            self.entries.items.retain(|_, (_, entry)| entry.name != *name);
        }
    }

    /// Takes a token from the object's bucket. Returns `false` if the bucket is empty.
    fn try_acquire_token(&mut self, involved_object: &ObjectReference, now: Duration) -> bool {
        let full_bucket = TokenBucket { tokens: BURST_EVENTS, last_refill: now };
        let bucket = self.buckets.get_or_insert(
            (&involved_object.kind, &involved_object.namespace, &involved_object.name),
            full_bucket,
        );

        let refilled =
            now.saturating_sub(bucket.last_refill).as_secs_f64() / REFILL_INTERVAL.as_secs_f64();
        bucket.tokens = (bucket.tokens + refilled).min(BURST_EVENTS);
        bucket.last_refill = now;

        let allowed = bucket.tokens >= 1.0;
        if allowed {
            bucket.tokens -= 1.0;
        }

        allowed
    }
}

fn truncate(message: &mut String) {
    if message.len() > MESSAGE_BYTES_MAX {
        let boundary = (0..=MESSAGE_BYTES_MAX - 3).rev().find(|i| message.is_char_boundary(*i));
        message.truncate(boundary.unwrap_or(0));
        message.push_str("...");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending_event(message: &str) -> PendingEvent {
        let involved_object = ObjectReference {
            kind: Some("Pod".into()),
            name: Some("web".into()),
            namespace: Some("d".into()),
            ..Default::default()
        };

        let reason = "Pulled".to_owned();
        let timestamp = Timestamp::UNIX_EPOCH;
        let component = "kubelet".into();

        PendingEvent {
            component,
            involved_object,
            event_type: EventType::Normal,
            reason,
            message: message.to_owned(),
            timestamp,
        }
    }

    #[test]
    fn repeated_event_increments_count() {
        let mut correlator = EventCorrelator::new("n1");
        let Some(EventWrite::Create(first)) =
            correlator.correlate(pending_event("a"), Duration::ZERO)
        else {
            panic!("the first event should be created")
        };

        let mut repeat = pending_event("a");
        repeat.involved_object.resource_version = Some("2".into());

        let Some(EventWrite::UpdateCount { name, patch, .. }) =
            correlator.correlate(repeat, Duration::ZERO)
        else {
            panic!("the second event should increment the count")
        };

        assert_eq!((Some(&name), &patch["count"]), (first.metadata.name.as_ref(), &json!(2)));
        assert!(matches!(
            correlator.correlate(pending_event("b"), Duration::ZERO),
            Some(EventWrite::Create(_))
        ));
    }

    #[test]
    fn batch_writes_only_final_count() {
        let mut correlator = EventCorrelator::new("n1");
        let writes = correlator
            .correlate_batch(["a", "b", "a", "a"].map(pending_event).into_iter(), Duration::ZERO);
        let [EventWrite::Create(_), EventWrite::Create(_), EventWrite::UpdateCount { patch, .. }] =
            &writes[..]
        else {
            panic!("{writes:?}")
        };

        assert_eq!(patch["count"], 3);
    }

    #[test]
    fn events_are_rate_limited_per_object() {
        let mut correlator = EventCorrelator::new("n1");
        let accepted = (0..40).filter(|i| {
            correlator.correlate(pending_event(&i.to_string()), Duration::ZERO).is_some()
        });
        assert_eq!(accepted.count(), 25);
        assert!(correlator.correlate(pending_event("later"), REFILL_INTERVAL).is_some());
    }

    #[test]
    fn long_message_is_truncated_at_char_boundary() {
        let mut text = "ä".repeat(600);
        truncate(&mut text);
        assert!(text.len() <= MESSAGE_BYTES_MAX && text.ends_with("ä..."));
    }

    #[test]
    fn lru_cache_keeps_recently_used_entries() {
        let mut cache = LruCache::new();
        for object in 1..=3 * MAX_CACHE_ENTRIES {
            *cache.get_or_insert(0_usize, 0) += 1;
            cache.get_or_insert(object, 0);
        }

        assert!(cache.items.len() <= MAX_CACHE_ENTRIES);
        assert_eq!(*cache.get_or_insert(0_usize, 0), 3 * MAX_CACHE_ENTRIES);
    }
}
