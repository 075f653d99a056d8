//! Dispatches events to watchers. The caller performs the actual delivery.
//!
//! The registry holds synced watchers, which have received everything up to the published revision.
//! A watcher that starts in the past, or whose stream is full, is unsynced. It replays history
//! until `WatcherRegistry::register` accepts it.
//!
//! Upstream: the synced watcher group of etcd's `watchableStore`.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::etcdserverpb::watch_create_request::FilterType;
use wire::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use wire::mvccpb::Event;
use wire::mvccpb::event::EventType;

use crate::mvcc::{KeyRange, RevisionEvents};

/// Maximum bytes of events in one response fragment.
const FRAGMENT_BYTES_MAX: usize = 2 << 20;

/// The parameters of one watcher.
#[derive(Debug, Clone, PartialEq)]
pub struct WatchSpec {
    /// The watch ID within its stream.
    pub id: i64,
    /// The watched keys.
    pub key_range: KeyRange,
    /// The first revision to deliver.
    pub start_revision: i64,
    /// Whether events include the previous key-value.
    pub prev_kv: bool,
    /// Large responses may be split.
    pub fragment: bool,
    /// Whether to send periodic progress notifications.
    pub progress: bool,
    wants_puts: bool,
    wants_deletes: bool,
}

impl WatchSpec {
    /// Builds a watch from a create request. The stream chooses the ID.
    #[must_use]
    pub fn new(id: i64, request: &WatchCreateRequest) -> Self {
        let mut key = request.key.clone();
        if key.is_empty() {
            key = Bytes::from_static(&[0]); // An empty key means the smallest key.
        }

        let is_not_filtered = |kind: FilterType| !request.filters.contains(&i32::from(kind));
        Self {
            id,
            key_range: KeyRange::new(key, request.range_end.clone()),
            start_revision: request.start_revision,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress: request.progress_notify,
            wants_puts: is_not_filtered(FilterType::Noput),
            wants_deletes: is_not_filtered(FilterType::Nodelete),
        }
    }

    /// Returns whether an event passes this watcher's key range and filters.
    #[must_use]
    pub fn matches(&self, event: &Event) -> bool {
        let type_wanted = if event.r#type == i32::from(EventType::Put) {
            self.wants_puts
        } else {
            self.wants_deletes
        };
        type_wanted && event.kv.as_ref().is_some_and(|kv| self.key_range.contains(&kv.key))
    }

    /// Returns a copy of the event, without `prev_kv` unless it was requested.
    #[must_use]
    pub fn project_event(&self, event: &Event) -> Event {
        let prev_kv = if self.prev_kv { event.prev_kv.clone() } else { None };
        Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv }
    }

    /// Builds the response for `events`, split into fragments if the watcher allows it.
    #[must_use]
    pub fn responses(&self, header: ResponseHeader, events: Vec<Event>) -> Vec<WatchResponse> {
        let response = |events, fragment| WatchResponse {
            header: Some(header),
            watch_id: self.id,
            events,
            fragment,
            ..Default::default()
        };

        if !self.fragment {
            return vec![response(events, false)];
        }

        let mut fragments = Vec::new();
        let mut fragment_events = Vec::new();
        let mut bytes = 0;

        for event in events {
            let size = event_size(&event);
            if bytes + size > FRAGMENT_BYTES_MAX && !fragment_events.is_empty() {
                fragments.push(response(std::mem::take(&mut fragment_events), true));
                bytes = 0;
            }

            bytes += size;
            fragment_events.push(event);
        }

        fragments.push(response(fragment_events, false));
        fragments
    }
}

/// Estimates the encoded size of an event in bytes.
#[must_use]
pub fn event_size(event: &Event) -> usize {
    // The constants approximate the protobuf overhead of a key-value and of an event.
    let kv_size = |kv: &Option<wire::mvccpb::KeyValue>| {
        kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len() + 32)
    };
    16 + kv_size(&event.kv) + kv_size(&event.prev_kv)
}

/// Identifies a watcher in the registry.
pub type WatcherHandle = u64;

#[derive(Debug)]
struct Watcher<S> {
    watch: WatchSpec,
    stream: S,
    pending: Vec<Event>,
    /// Whether it received an event since the last progress check.
    had_event: bool,
}

/// A watcher that left the registry and must replay history.
#[derive(Debug)]
pub struct UnsyncedWatcher<S> {
    /// The watcher's stream.
    pub stream: S,
    /// The watcher's parameters.
    pub watch: WatchSpec,
    /// The first revision that it has not received.
    pub next: i64,
}

/// The synced watchers, indexed by key.
#[derive(Debug)]
pub struct WatcherRegistry<S> {
    published: i64,
    next_handle: WatcherHandle,
    watchers: BTreeMap<WatcherHandle, Watcher<S>>,
    keys: BTreeMap<Bytes, Vec<WatcherHandle>>,
    ranges: Vec<(KeyRange, WatcherHandle)>,
    /// Number of watchers that requested `prev_kv`.
    prev_kv_watchers: usize,
}

impl<S: Clone> WatcherRegistry<S> {
    /// Creates an empty registry at revision `published`.
    #[must_use]
    pub fn new(published: i64) -> Self {
        Self {
            published,
            next_handle: 1,
            watchers: BTreeMap::new(),
            keys: BTreeMap::new(),
            ranges: Vec::new(),
            prev_kv_watchers: 0,
        }
    }

    /// Returns whether any watcher requested `prev_kv`.
    #[must_use]
    pub fn needs_prev_kv(&self) -> bool {
        self.prev_kv_watchers > 0
    }

    /// Returns the revision up to which all registered watchers have received events.
    #[must_use]
    pub fn published(&self) -> i64 {
        self.published
    }

    /// Returns the number of synced watchers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Returns whether there are no synced watchers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Registers a watcher that has received everything before `next`. Returns `None` if it is
    /// still behind.
    pub fn register(&mut self, watch: &WatchSpec, next: i64, stream: &S) -> Option<WatcherHandle> {
        if next <= self.published {
            return None;
        }

        let handle = self.next_handle;
        self.next_handle += 1;
        self.prev_kv_watchers += usize::from(watch.prev_kv);

        match &watch.key_range {
            KeyRange::Key(key) => self.keys.entry(key.clone()).or_default().push(handle),
            key_range => self.ranges.push((key_range.clone(), handle)),
        }

        let watch = WatchSpec { start_revision: watch.start_revision.max(next), ..watch.clone() };
        let watcher =
            Watcher { watch, stream: stream.clone(), pending: Vec::new(), had_event: false };
        self.watchers.insert(handle, watcher);
        Some(handle)
    }

    /// Skips to `revision` after a snapshot install. Removes and returns all watchers as unsynced.
    pub fn skip_to(&mut self, revision: i64) -> Vec<UnsyncedWatcher<S>> {
        let first_missed = self.published + 1;
        self.published = self.published.max(revision);
        self.keys.clear();
        self.ranges.clear();
        self.prev_kv_watchers = 0;

        let unsynced = |w: Watcher<S>| {
            let next = first_missed.max(w.watch.start_revision);
            UnsyncedWatcher { stream: w.stream, watch: w.watch, next }
        };
        std::mem::take(&mut self.watchers).into_values().map(unsynced).collect()
    }

    /// Removes a watcher.
    pub fn unregister(&mut self, handle: WatcherHandle) {
        self.take(handle);
    }

    fn take(&mut self, handle: WatcherHandle) -> Option<Watcher<S>> {
        let watcher = self.watchers.remove(&handle)?;
        self.prev_kv_watchers -= usize::from(watcher.watch.prev_kv);

        if let KeyRange::Key(key) = &watcher.watch.key_range {
            if let Some(handles) = self.keys.get_mut(key) {
                handles.retain(|other| *other != handle);
                if handles.is_empty() {
                    self.keys.remove(key);
                }
            }
        } else {
            self.ranges.retain(|(_, other)| *other != handle);
        }

        Some(watcher)
    }

    /// Sends new events to all matching watchers. `deliver` accepts all of a watcher's fragments or
    /// none. Watchers for which it returns `false` are removed and returned.
    pub fn publish(
        &mut self,
        header: ResponseHeader,
        changes: &[RevisionEvents],
        mut deliver: impl FnMut(&S, Vec<WatchResponse>) -> bool,
    ) -> Vec<UnsyncedWatcher<S>> {
        let (Some(first), Some(last)) = (changes.first(), changes.last()) else {
            return Vec::new();
        };

        assert!(first.main > self.published);
        self.published = last.main;

        if self.watchers.is_empty() {
            return Vec::new();
        }

        let mut touched = Vec::new();
        for change in changes {
            for event in change.events.iter() {
                self.queue_event(change.main, event, &mut touched);
            }
        }

        let header = ResponseHeader { revision: last.main, ..header };
        let mut blocked = Vec::new();
        for handle in touched {
            let Some(watcher) = self.watchers.get_mut(&handle) else { continue };
            let events = std::mem::take(&mut watcher.pending);
            watcher.had_event = true;

            let responses = watcher.watch.responses(header, events);
            if !deliver(&watcher.stream, responses) {
                blocked.push(handle);
            }
        }

        let unsynced = blocked.into_iter().filter_map(|handle| self.take(handle));
        unsynced
            .map(|w| {
                let next = first.main.max(w.watch.start_revision);
                UnsyncedWatcher { stream: w.stream, watch: w.watch, next }
            })
            .collect()
    }

    fn queue_event(&mut self, main: i64, event: &Event, touched: &mut Vec<WatcherHandle>) {
        let Some(kv) = &event.kv else { return };
        let key_watchers = self.keys.get(kv.key.as_ref()).into_iter().flatten().copied();
        let range_watchers =
            self.ranges.iter().filter(|(s, _)| s.contains(&kv.key)).map(|(_, t)| *t);

        for handle in key_watchers.chain(range_watchers) {
            let Some(watcher) = self.watchers.get_mut(&handle) else { continue };
            if main < watcher.watch.start_revision || !watcher.watch.matches(event) {
                continue;
            }
            if watcher.pending.is_empty() {
                touched.push(handle);
            }

            watcher.pending.push(watcher.watch.project_event(event));
        }
    }

    /// Returns whether a watcher wants progress notifications and has had no event since the last
    /// call.
    pub fn take_idle(&mut self, handle: WatcherHandle) -> bool {
        self.watchers.get_mut(&handle).is_some_and(|watcher| {
            let idle = watcher.watch.progress && !watcher.had_event;
            watcher.had_event = false;
            idle
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::mvccpb::KeyValue;

    fn put(key: &'static str, main: i64) -> RevisionEvents {
        let kv = KeyValue { key: key.into(), mod_revision: main, ..Default::default() };
        let prev_kv = Some(KeyValue { value: "before".into(), ..kv.clone() });
        let event = Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv };
        RevisionEvents { main, events: vec![event].into() }
    }

    fn watch(id: i64, key: &'static str, end: &'static str) -> WatchSpec {
        let request =
            WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        WatchSpec::new(id, &request)
    }

    fn publish_and_collect(
        registry: &mut WatcherRegistry<()>,
        changes: &[RevisionEvents],
    ) -> Vec<(i64, Vec<i64>)> {
        let mut received = Vec::new();
        registry.publish(ResponseHeader::default(), changes, |(), responses| {
            for response in responses {
                let revisions = response.events.iter().filter_map(|e| e.kv.as_ref());
                received.push((response.watch_id, revisions.map(|kv| kv.mod_revision).collect()));
            }
            true
        });

        received
    }

    #[test]
    fn watchers_receive_matching_events_once_in_order() {
        let mut registry = WatcherRegistry::new(4);
        registry.register(&watch(1, "a", ""), 5, &()).unwrap();
        registry.register(&watch(2, "a", "c"), 5, &()).unwrap();
        registry.register(&watch(3, "z", ""), 5, &()).unwrap();

        let changes = [put("a", 5), put("b", 6), put("c", 7)];
        assert_eq!(publish_and_collect(&mut registry, &changes), [(1, vec![5]), (2, vec![5, 6])]);
        assert_eq!(registry.published(), 7);
    }

    #[test]
    fn future_watch_waits_for_start_revision() {
        let mut registry = WatcherRegistry::new(4);
        let future = WatchSpec { start_revision: 6, ..watch(1, "a", "") };
        registry.register(&future, 6, &()).unwrap();
        assert_eq!(publish_and_collect(&mut registry, &[put("a", 5), put("a", 6)]), [(1, vec![6])]);
    }

    #[test]
    fn lagging_and_blocked_watchers_are_unsynced() {
        let mut registry = WatcherRegistry::new(4);
        assert!(registry.register(&watch(1, "a", ""), 4, &()).is_none());
        registry.register(&watch(1, "a", ""), 5, &()).unwrap();

        let blocked = registry.publish(ResponseHeader::default(), &[put("a", 5)], |(), _| false);
        assert_eq!((blocked.len(), blocked[0].next), (1, 5));
        assert!(registry.is_empty());
    }

    #[test]
    fn prev_kv_is_sent_only_on_request() {
        let changes = put("a", 5);
        let mut requests = watch(1, "a", "");
        assert_eq!(requests.project_event(&changes.events[0]).prev_kv, None);
        requests.prev_kv = true;
        assert!(requests.project_event(&changes.events[0]).prev_kv.is_some());
    }
}
