//! Estimates what a request costs: lists take seats by their size, and writes are charged for the
//! watchers that they notify.
//!
//! Upstream: `k8s.io/apiserver/pkg/util/flowcontrol/request`.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use api::field_selector::FieldSelector;
use parking_lot::Mutex;

use crate::authorization::rbac::Attributes;
use crate::storage::Storage;

/// The most seats that one request takes.
const MAX_SEATS: u32 = 10;

/// A list takes one seat for this much data.
const LIST_BYTES_PER_SEAT: usize = 100_000;

/// A batch takes one seat for this many items.
const BATCH_ITEMS_PER_SEAT: usize = 10;

/// The seat-seconds that notifying one watcher costs.
const WORK_PER_WATCHER: f64 = 0.000_5;

/// What the estimate needs to know about a request, besides its attributes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestShape {
    /// The `limit` of a list, or 0 for none.
    pub(crate) limit: usize,
    /// Whether a watch starts by sending all objects.
    pub(crate) sends_initial_events: bool,
    /// The number of items in a gRPC batch, or 0 for any other request.
    pub(crate) batch_items: usize,
}

/// The cost of a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct WorkEstimate {
    pub(super) seats: u32,
    /// Seat-seconds that count against the flow's fair share without occupying seats.
    pub(super) deferred_work: f64,
    /// Whether the response has more objects than one seat covers.
    pub(super) is_large_read: bool,
}

/// Estimates from the watch cache and the number of open watches.
#[derive(Debug)]
pub(super) struct WorkEstimator {
    storage: Arc<Storage>,
    watches: Arc<WatchCounts>,
    hasher: RandomState,
}

/// The number of open watches, keyed by a hash of the resource and namespace.
type WatchCounts = Mutex<HashMap<u64, u32>>;

/// Counts one watch until it is dropped.
#[derive(Debug)]
pub(crate) struct WatchRegistration {
    watches: Arc<WatchCounts>,
    key: u64,
}

impl WorkEstimator {
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        Self { storage, watches: Arc::default(), hasher: RandomState::new() }
    }

    pub(super) fn estimate(&self, request: &Attributes<'_>, shape: RequestShape) -> WorkEstimate {
        let reads_collection = match request.verb {
            "list" | "deletecollection" => true,
            "watch" => shape.sends_initial_events,
            _ => false,
        };
        let seats = match reads_collection {
            true => self.list_bytes(request, shape).div_ceil(LIST_BYTES_PER_SEAT),
            false => shape.batch_items.div_ceil(BATCH_ITEMS_PER_SEAT),
        };

        let is_write = !request.resource.is_empty()
            && !matches!(request.verb, "get" | "list" | "watch")
            && request.subresource != "token";
        let watchers = if is_write { self.count_watchers(request) } else { 0 };

        WorkEstimate {
            seats: u32::try_from(seats).unwrap_or(MAX_SEATS).clamp(1, MAX_SEATS),
            deferred_work: f64::from(watchers) * WORK_PER_WATCHER * shape.batch_items.max(1) as f64,
            is_large_read: reads_collection && seats > 1,
        }
    }

    /// Counts a watch, unless the watch cache's index shields it from unrelated writes.
    pub(super) fn register_watch(&self, request: &Attributes<'_>) -> Option<WatchRegistration> {
        if is_indexed(request) {
            return None;
        }

        let key = self.watch_key(request, request.namespace);
        *self.watches.lock().entry(key).or_default() += 1;
        Some(WatchRegistration { watches: self.watches.clone(), key })
    }

    fn list_bytes(&self, request: &Attributes<'_>, shape: RequestShape) -> usize {
        let resource = self.storage.find_resource(request.group, request.version, request.resource);
        let Some(resource) = resource.filter(|resource| resource.stored && !is_indexed(request))
        else {
            return 0;
        };

        let prefix = match request.namespace {
            "" => String::new(),
            namespace => format!("{namespace}/"),
        };
        let limit = if shape.limit == 0 { usize::MAX } else { shape.limit };
        let enough_bytes = MAX_SEATS as usize * LIST_BYTES_PER_SEAT;
        self.storage.resource_cache(&resource).measure(&prefix, limit, enough_bytes)
    }

    fn count_watchers(&self, request: &Attributes<'_>) -> u32 {
        let cluster_wide = self.watch_key(request, "");
        let namespaced =
            (!request.namespace.is_empty()).then(|| self.watch_key(request, request.namespace));

        let watches = self.watches.lock();
        [Some(cluster_wide), namespaced].iter().flatten().filter_map(|key| watches.get(key)).sum()
    }

    fn watch_key(&self, request: &Attributes<'_>, namespace: &str) -> u64 {
        self.hasher.hash_one((request.group, request.resource, namespace))
    }
}

/// Returns whether a request selects one object, or the objects of one node.
fn is_indexed(request: &Attributes<'_>) -> bool {
    let selects_by_index = |selector: FieldSelector| {
        ["metadata.name", "spec.nodeName"].iter().any(|field| {
            selector.requires_exact_match(field).is_some_and(|value| !value.is_empty())
        })
    };

    !request.name.is_empty() || FieldSelector::parse(request.fields).is_ok_and(selects_by_index)
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        let mut watches = self.watches.lock();
        if let Some(count @ 2..) = watches.remove(&self.key) {
            watches.insert(self.key, count - 1);
        }
    }
}
