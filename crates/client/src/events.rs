//! Records events about objects: the same event again raises a count instead of making another.
//!
//! ```ignore
//! let events = Recorder::start(client, "default-scheduler", &node_name_or_empty, &ctx);
//! events.record(act::reference(&pod), "Warning", "FailedScheduling", message);
//! ```
//!
//! `record` never waits: events go through a bounded channel and are dropped, with a log line,
//! when the API server does not keep up. One object may cause a burst of 25 events, then one in
//! five minutes, as upstream.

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

const CHANNEL_EVENTS_MAX: usize = 1024;
/// How many that wait are looked at together.
const TOGETHER: usize = 64;
/// How many different events are remembered for counting, and how many objects for rate limits.
const REMEMBERED_MAX: usize = 4096;
const BURST_EVENTS: f64 = 25.0;
const REFILL: Duration = Duration::from_secs(300);
/// The longest text the API takes, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// Records events. Clones share it.
#[derive(Clone, Debug)]
pub struct Recorder {
    send: mpsc::Sender<Said>,
    clock: Clock,
    component: Arc<str>,
}

#[derive(Debug)]
struct Said {
    component: Arc<str>,
    about: ObjectReference,
    severity: &'static str,
    reason: String,
    message: String,
    at: Timestamp,
}

impl Recorder {
    /// Starts recording as `component`, on `host` where events come from a node.
    #[must_use]
    pub fn start(client: Client, component: &str, host: &str, ctx: &Context) -> Self {
        let (send, mut receive) = mpsc::channel::<Said>(CHANNEL_EVENTS_MAX);
        let mut book = Book::new(host);
        let (shutdown, clock) = (ctx.shutdown.clone(), ctx.clock.clone());
        let recorder = Self { send, clock: ctx.clock.clone(), component: component.into() };
        ctx.tasks.job(async move {
            let mut heard = Vec::new();
            loop {
                let count = tokio::select! {
                    () = shutdown.cancelled() => return,
                    count = receive.recv_many(&mut heard, TOGETHER) => count,
                };
                if count == 0 {
                    return;
                }
                let writes = book.enter_all(heard.drain(..), clock.monotonic());
                let (new, raised): (Vec<_>, Vec<_>) =
                    writes.into_iter().partition(|write| matches!(write, Write::Create(_)));
                send_new(&client, new).await;
                for write in raised {
                    raise(&client, &mut book, write).await;
                }
            }
        });
        recorder
    }

    /// A recorder that forgets everything, for tests.
    #[must_use]
    pub fn silent() -> Self {
        Self { send: mpsc::channel(1).0, clock: Clock::system(), component: "".into() }
    }

    /// The same recorder for what is said by another part.
    #[must_use]
    pub fn named(&self, component: &str) -> Self {
        Self { component: component.into(), ..self.clone() }
    }

    /// Records an event; `severity` is `Normal` or `Warning`.
    pub fn record(
        &self,
        about: ObjectReference,
        severity: &'static str,
        reason: &str,
        message: impl Into<String>,
    ) {
        let (reason, message, at) = (reason.to_owned(), message.into(), self.clock.now());
        let name = about.name.clone().unwrap_or_default();
        let component = self.component.clone();
        if self.send.try_send(Said { component, about, severity, reason, message, at }).is_err() {
            tracing::debug!(name, "event dropped");
        }
    }
}

/// Many at once: those of a thousand new pods come within a second.
async fn send_new(client: &Client, writes: Vec<Write>) {
    let items = writes.into_iter().filter_map(|write| {
        let Write::Create(event) = write else { return None };
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let json = serde_json::to_vec(&event).expect("an API type is always JSON");
        Some(client.creation(&Kind::of::<Event>(), &namespace, json.into()))
    });
    let items: Vec<_> = items.collect();
    if items.is_empty() {
        return;
    }
    let replies = client.create_many(items).await.unwrap_or_else(|error| vec![Err(error)]);
    for error in replies.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "event not recorded");
    }
}

async fn raise(client: &Client, book: &mut Book, write: Write) {
    let Write::Raise { namespace, name, patch } = &write else { return };
    match client.patch::<Event>(namespace, name, "", Patch::Merge(patch.clone())).await {
        Ok(_) => {}
        // It has aged out of the API: the next one is made anew.
        Err(Error::Api { .. }) => book.forget(&write),
        Err(error) => tracing::debug!(%error, "event not recorded"),
    }
}

/// What is to be written.
#[derive(Debug)]
enum Write {
    Create(Box<Event>),
    Raise { namespace: String, name: String, patch: serde_json::Value },
}

#[derive(Debug)]
struct Entry {
    name: String,
    count: i32,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    filled: Duration,
}

/// What was used lately, by a hash of what it is about. When it is full, the older half is forgotten.
#[derive(Debug)]
struct Lately<V> {
    all: HashMap<u64, (u64, V)>,
    uses: u64,
}

impl<V> Lately<V> {
    fn new() -> Self {
        Self { all: HashMap::new(), uses: 0 }
    }

    /// What is remembered of something, or else `first`.
    fn of(&mut self, about: impl Hash, first: V) -> &mut V {
        self.uses += 1;
        if self.all.len() >= REMEMBERED_MAX {
            let median = self.uses - REMEMBERED_MAX as u64 / 2;
            self.all.retain(|_, (used, _)| *used >= median);
        }
        let key = self.all.hasher().hash_one(about);
        let (used, value) = self.all.entry(key).or_insert((0, first));
        *used = self.uses;
        value
    }
}

/// The events written so far: pure.
#[derive(Debug)]
struct Book {
    host: String,
    entries: Lately<Entry>,
    buckets: Lately<Bucket>,
}

impl Book {
    fn new(host: &str) -> Self {
        Self { host: host.to_owned(), entries: Lately::new(), buckets: Lately::new() }
    }

    /// What is to be written of some. What was said several times meanwhile has its last count written, not each.
    fn enter_all(&mut self, all: impl Iterator<Item = Said>, now: Duration) -> Vec<Write> {
        let mut writes: Vec<Write> = Vec::new();
        for write in all.filter_map(|said| self.enter(said, now)) {
            if let Write::Raise { name, .. } = &write {
                writes.retain(|w| !matches!(w, Write::Raise { name: other, .. } if other == name));
            }
            writes.push(write);
        }
        writes
    }

    fn enter(&mut self, mut said: Said, now: Duration) -> Option<Write> {
        if !self.allowed(&said.about, now) {
            return None;
        }
        truncate(&mut said.message);
        // The time in nanoseconds, and our own count: two events of one moment differ.
        let unique = said.at.as_nanosecond().unsigned_abs() + u128::from(self.entries.uses);
        // The same is said of an object again, whatever else has changed of it.
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &said.about;
        let what =
            (kind, namespace, name, uid, field_path, said.severity, &said.reason, &said.message);
        let name = format!("{}.{unique:x}", name.as_deref().unwrap_or_default());
        let entry = self.entries.of(what, Entry { name, count: 0 });
        entry.count += 1;
        let namespace = namespace.as_deref().filter(|ns| !ns.is_empty()).unwrap_or("default");
        let (namespace, name) = (namespace.to_owned(), entry.name.clone());
        if entry.count == 1 {
            return Some(Write::Create(Box::new(self.event(said, namespace, name))));
        }
        let patch = json!({"count": entry.count, "lastTimestamp": Time(said.at)});
        Some(Write::Raise { namespace, name, patch })
    }

    fn event(&self, said: Said, namespace: String, name: String) -> Event {
        Event {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(namespace),
                ..Default::default()
            },
            involved_object: said.about,
            reason: Some(said.reason),
            message: Some(said.message),
            source: Some(EventSource {
                component: Some(said.component.to_string()),
                host: (!self.host.is_empty()).then(|| self.host.clone()),
            }),
            first_timestamp: Some(Time(said.at)),
            last_timestamp: Some(Time(said.at)),
            count: Some(1),
            type_: Some(said.severity.to_owned()),
            reporting_component: Some(said.component.to_string()),
            reporting_instance: Some(self.host.clone()),
            ..Default::default()
        }
    }

    fn forget(&mut self, write: &Write) {
        if let Write::Raise { name, .. } = write {
            self.entries.all.retain(|_, (_, entry)| entry.name != *name);
        }
    }

    fn allowed(&mut self, about: &ObjectReference, now: Duration) -> bool {
        let full = Bucket { tokens: BURST_EVENTS, filled: now };
        let bucket = self.buckets.of((&about.kind, &about.namespace, &about.name), full);
        let gained = now.saturating_sub(bucket.filled).as_secs_f64() / REFILL.as_secs_f64();
        bucket.tokens = (bucket.tokens + gained).min(BURST_EVENTS);
        bucket.filled = now;
        let allowed = bucket.tokens >= 1.0;
        if allowed {
            bucket.tokens -= 1.0;
        }
        allowed
    }
}

fn truncate(message: &mut String) {
    if message.len() > MESSAGE_BYTES_MAX {
        let cut = (0..=MESSAGE_BYTES_MAX - 3).rev().find(|i| message.is_char_boundary(*i));
        message.truncate(cut.unwrap_or(0));
        message.push_str("...");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(message: &str) -> Said {
        let about = ObjectReference {
            kind: Some("Pod".into()),
            name: Some("web".into()),
            namespace: Some("d".into()),
            ..Default::default()
        };
        let (reason, at) = ("Pulled".to_owned(), Timestamp::UNIX_EPOCH);
        let component = "kubelet".into();
        Said { component, about, severity: "Normal", reason, message: message.to_owned(), at }
    }

    #[test]
    fn the_same_event_again_raises_the_count() {
        let mut book = Book::new("n1");
        let Some(Write::Create(first)) = book.enter(said("a"), Duration::ZERO) else {
            panic!("the first is made")
        };
        let mut again = said("a");
        again.about.resource_version = Some("2".into());
        let Some(Write::Raise { name, patch, .. }) = book.enter(again, Duration::ZERO) else {
            panic!("the second is counted")
        };
        assert_eq!((Some(&name), &patch["count"]), (first.metadata.name.as_ref(), &json!(2)));
        assert!(matches!(book.enter(said("b"), Duration::ZERO), Some(Write::Create(_))));
    }

    #[test]
    fn of_many_counts_at_once_the_last_is_written() {
        let mut book = Book::new("n1");
        let writes = book.enter_all(["a", "b", "a", "a"].map(said).into_iter(), Duration::ZERO);
        let [Write::Create(_), Write::Create(_), Write::Raise { patch, .. }] = &writes[..] else {
            panic!("{writes:?}")
        };
        assert_eq!(patch["count"], 3);
    }

    #[test]
    fn one_object_may_not_flood() {
        let mut book = Book::new("n1");
        let entered =
            (0..40).filter(|i| book.enter(said(&i.to_string()), Duration::ZERO).is_some());
        assert_eq!(entered.count(), 25);
        assert!(book.enter(said("later"), REFILL).is_some());
    }

    #[test]
    fn long_texts_are_cut_at_a_character() {
        let mut text = "ä".repeat(600);
        truncate(&mut text);
        assert!(text.len() <= MESSAGE_BYTES_MAX && text.ends_with("ä..."));
    }

    #[test]
    fn of_very_many_objects_only_the_latest_are_remembered() {
        let mut lately = Lately::new();
        for object in 1..=3 * REMEMBERED_MAX {
            *lately.of(0_usize, 0) += 1;
            lately.of(object, 0);
        }
        assert!(lately.all.len() <= REMEMBERED_MAX);
        assert_eq!(*lately.of(0_usize, 0), 3 * REMEMBERED_MAX);
    }
}
