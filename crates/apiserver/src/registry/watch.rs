//! The `watch` verb. A watcher is a cursor into its resource's change history in the watch cache.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::raw_json::FieldFilter;
use apimachinery::value::Value;
use storage_format::keys::cache_key;
use tokio::sync::oneshot::error::TryRecvError;

use super::Registry;
use super::list::{SelectionPredicate, needs_conversion, parse_version, to_served_version};
use crate::authorization::node::ReferencedObject;
use crate::authorization::node_component::NodeBinding;
use crate::authorization::redaction::Redaction;
use crate::authorization::removed_nodes::is_removed;
use crate::egress::node_dialer::NodeDialer;
use crate::registry::Outcome;
use crate::request::{ListOptions, Request, WatchOptions};
use crate::storage::cacher::Snapshot;
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::watcher_index::{Wakeup, WatchScope};
use crate::storage::cacher::{CacheEvent, HistoryRead, ResourceCache, WatchCache};
use crate::storage::etcd::store_unavailable;

/// Maximum number of changes read from the history at once.
const MAX_CHANGES_PER_BATCH: usize = 256;

/// How long a new watch waits for a stale cache to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The type of a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventKind {
    Added,
    Modified,
    Deleted,
    Bookmark,
}

impl EventKind {
    /// Returns the type's name in the API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
            Self::Bookmark => "BOOKMARK",
        }
    }
}

/// One watch event.
#[derive(Debug, Clone)]
pub(crate) struct WatchEvent {
    pub(crate) kind: EventKind,
    /// The object as served. A bookmark's object has only a `resourceVersion`.
    pub(crate) entry: Arc<Entry>,
    /// Whether this is the bookmark that ends the initial events.
    pub(crate) initial_end: bool,
}

/// One watch. The cache buffers nothing for it, and it reads the shared history at its own pace.
/// Upstream: `cacheWatcher`.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) resource: Arc<Resource>,
    /// Whether objects must be converted from their storage version.
    convert_version: bool,
    resource_cache: Arc<ResourceCache>,
    cache: Arc<WatchCache>,
    /// Connects to the conversion webhook.
    dialer: Arc<NodeDialer>,
    watch_scope: WatchScope,
    /// Set while the watcher is caught up and waiting for a relevant change.
    wakeup: Option<Wakeup>,
    filter: SelectionPredicate,
    /// See [`WatchOptions::relevant_fields`].
    relevant_fields: Option<FieldFilter>,
    redaction: Redaction,
    /// The Node that the client's certificate depends on. The watch ends when it is deleted.
    node_binding: Option<NodeBinding>,
    /// The client, if it is a node. The watch ends when that is removed, unless it shows Nodes.
    client_node: Option<String>,
    /// Set if a node watches a Secret or ConfigMap.
    referenced: Option<ReferencedObject>,
    /// The key prefix being watched, or a single key.
    key_scope: String,
    revision: i64,
    /// The fill of the cache that `revision` belongs to. `None` if the store has not reached it.
    fill_id: Option<u64>,
    pending: VecDeque<WatchEvent>,
    /// The timeout after which the watch ends.
    pub(crate) timeout: Option<Duration>,
    /// Whether the client allows bookmarks.
    pub(crate) bookmarks: bool,
}

impl Watcher {
    /// Waits for the next event.
    ///
    /// # Errors
    ///
    /// Returns 410 if the watcher has fallen behind the history or is not part of it, 401 if the
    /// Node of its certificate was deleted, and 503 if the cache has lost the store.
    pub(crate) async fn next(&mut self) -> Result<WatchEvent, ApiError> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Ok(event);
            }

            // `mark_stale` wakes the watchers that registered before this check.
            if self.cache.is_stale() {
                return Err(store_unavailable());
            }

            if let Some(wakeup) = &mut self.wakeup {
                let first_revision = wakeup.await;
                self.wake(first_revision.ok());
                continue;
            }

            if !self.fetch_changes().await? {
                // Release the memory that a large set of initial events used.
                self.pending.shrink_to(MAX_CHANGES_PER_BATCH);
                self.wakeup = self.resource_cache.register_idle(self.revision, &self.watch_scope);
            }
        }
    }

    /// Returns the revision up to which the watcher has read the history.
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// Leaves the idle state and skips ahead to `first_revision`, the first relevant change.
    fn wake(&mut self, first_revision: Option<i64>) {
        self.wakeup = None;
        self.revision = first_revision
            .map_or(self.revision, |first_revision| self.revision.max(first_revision - 1));
    }

    /// Returns the next event if one is available without waiting.
    pub(crate) fn try_next(&mut self) -> Result<Option<WatchEvent>, ApiError> {
        // Custom resources may need an asynchronous conversion, so they are left to `next`.
        while self.pending.is_empty() && self.resource.conversion.is_none() {
            let changes = self.next_changes()?;
            if !self.enqueue(&changes) {
                break;
            }
        }

        Ok(self.pending.pop_front())
    }

    /// Reads the next batch of changes. Returns `false` if there are none.
    async fn fetch_changes(&mut self) -> Result<bool, ApiError> {
        let mut changes = self.next_changes()?;
        if self.resource.conversion.is_some() {
            for change in &mut changes {
                *change = Arc::new(self.convert_change(change).await?);
            }
        }

        Ok(self.enqueue(&changes))
    }

    fn next_changes(&mut self) -> Result<Vec<Arc<CacheEvent>>, ApiError> {
        let is_unbound = self.node_binding.as_mut().is_some_and(|binding| !binding.is_valid());
        if is_unbound || self.client_node.as_ref().is_some_and(|node| is_removed(&self.cache, node))
        {
            return Err(ApiError::Unauthorized);
        }

        match self.resource_cache.changes_after(self.revision, MAX_CHANGES_PER_BATCH) {
            HistoryRead::Changes(changes) if self.is_in_current_history() => {
                if changes.iter().any(|change| self.is_hidden_from_node(change)) {
                    return Err(ReferencedObject::expired());
                }
                Ok(changes)
            }
            _ if self.fill_id.is_none() => Err(ApiError::Expired(format!(
                "resource version {} is newer than the store, which may have been restored",
                self.revision
            ))),
            _ => Err(too_old(self.revision, self.resource_cache.oldest_revision())),
        }
    }

    fn is_hidden_from_node(&self, change: &CacheEvent) -> bool {
        self.referenced.as_ref().is_some_and(|object| {
            self.in_scope(&change.key) && !object.is_visible(&self.cache, change.revision)
        })
    }

    fn is_in_current_history(&self) -> bool {
        self.fill_id == Some(self.cache.fill_id())
    }

    fn enqueue(&mut self, changes: &[Arc<CacheEvent>]) -> bool {
        let Some(last) = changes.last() else { return false };
        self.revision = last.revision;

        let mut ends_with_skipped = false;
        for change in changes {
            let Some(event) = self.to_event(change) else { continue };
            ends_with_skipped = self.is_irrelevant(change, &event);
            if !ends_with_skipped {
                self.pending.push_back(event);
            }
        }

        // The client may be waiting for the revision of a skipped change.
        if ends_with_skipped {
            self.pending.push_back(bookmark_event(
                &self.resource,
                self.revision,
                Bookmark::Progress,
            ));
        }
        true
    }

    /// Returns whether `event` is a modification that changes none of the relevant fields. It
    /// compares the objects as served, so it reveals nothing about a redacted field.
    fn is_irrelevant(&self, change: &CacheEvent, event: &WatchEvent) -> bool {
        let (Some(fields), Some(before), EventKind::Modified) =
            (&self.relevant_fields, &change.before, event.kind)
        else {
            return false;
        };

        let before = self.make_event(event.kind, before.clone());
        fields.project(&before.entry.json()) == fields.project(&event.entry.json())
    }

    /// Converts a change's objects to the watched version.
    async fn convert_change(&self, change: &CacheEvent) -> Result<CacheEvent, ApiError> {
        let entries = change.before.iter().chain([&change.entry]).cloned().collect();
        let mut converted =
            crate::conversion::convert_entries(&self.dialer, &self.resource, entries).await?;
        let entry = converted.pop().unwrap_or_else(|| change.entry.clone());
        let CacheEvent { revision, deleted, .. } = *change;

        Ok(CacheEvent {
            revision,
            key: change.key.clone(),
            entry,
            before: converted.pop(),
            deleted,
        })
    }

    /// Returns a bookmark at the current revision, or `None` if events are still undelivered.
    pub(crate) fn bookmark(&mut self) -> Option<WatchEvent> {
        // Read the revision before checking for pending changes, so that the bookmark cannot skip
        // one.
        let revision = self.cache.revision();
        if !self.is_in_current_history() || self.cache.is_stale() {
            // Let the next read report the error.
            self.wakeup = None;
            return None;
        }

        match self.wakeup.as_mut().map(Wakeup::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(first_revision) => self.wake(first_revision.ok()),
        }

        if !self.pending.is_empty()
            || (self.wakeup.is_none() && self.resource_cache.last_change_revision() > self.revision)
        {
            return None;
        }

        self.revision = self.revision.max(revision);
        Some(bookmark_event(&self.resource, self.revision, Bookmark::Progress))
    }

    /// Converts a change to an event, given which of the old and new objects match the selectors.
    fn to_event(&self, change: &CacheEvent) -> Option<WatchEvent> {
        if !self.in_scope(&change.key) {
            return None;
        }

        let matched_before = change.before.as_ref().is_some_and(|entry| self.filter.matches(entry));
        let matches_now = !change.deleted && self.filter.matches(&change.entry);
        let kind = match (matched_before, matches_now) {
            (false, true) => EventKind::Added,
            (true, true) => EventKind::Modified,
            (true, false) => EventKind::Deleted,
            (false, false) => return None,
        };

        Some(match (&change.before, kind, change.deleted) {
            // The object stopped matching but still exists. Send its last matching state with the
            // new revision.
            (Some(matched_before), EventKind::Deleted, false) => {
                self.make_event(kind, matched_before.with_revision(change.revision))
            }
            _ => self.make_event(kind, change.entry.clone()),
        })
    }

    fn make_event(&self, kind: EventKind, entry: Arc<Entry>) -> WatchEvent {
        let entry =
            if self.convert_version { to_served_version(&self.resource, entry) } else { entry };
        WatchEvent { kind, entry: self.redaction.apply(entry), initial_end: false }
    }

    fn in_scope(&self, key: &str) -> bool {
        self.key_scope.is_empty()
            || if self.key_scope.ends_with('/') {
                key.starts_with(&self.key_scope)
            } else {
                key == self.key_scope
            }
    }
}

/// Why a watch sends a bookmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bookmark {
    /// To report the revision that the watch has reached.
    Progress,
    /// To mark the end of the initial events of a streaming list.
    InitialEventsEnd,
}

fn bookmark_event(resource: &Resource, revision: i64, bookmark: Bookmark) -> WatchEvent {
    let initial_end = bookmark == Bookmark::InitialEventsEnd;

    // Upstream sends the kind's zero value, so typed clients find its required fields.
    let mut object = if resource.custom {
        Value::object()
    } else {
        apimachinery::canonical::zero_object(&resource.schema)
    };
    object.set("apiVersion", resource.api_version());
    object.set("kind", resource.kind.as_ref());
    object.set_at(&["metadata", "resourceVersion"], revision.to_string());
    if initial_end {
        object.set_at(&["metadata", "annotations", "k8s.io/initial-events-end"], "true");
    }

    WatchEvent {
        kind: EventKind::Bookmark,
        entry: Entry::from_json(object.to_bytes().into(), revision),
        initial_end,
    }
}

fn too_old(revision: i64, oldest_revision: i64) -> ApiError {
    ApiError::Expired(format!("too old resource version: {revision} ({oldest_revision})"))
}

impl Registry {
    pub(crate) async fn watch(
        &self,
        request: &Request,
        options: &WatchOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let list = &options.list;
        validate_watch_options(options)?;

        if self.storage.cache.is_stale() {
            let fresh = tokio::time::timeout(RECOVERY_TIMEOUT, self.storage.wait_until_fresh());
            fresh.await.ok().and_then(Result::ok).ok_or_else(store_unavailable)?;
        }

        let redaction = self.authorizer.redaction(&request.user, resource).await;
        let filter = SelectionPredicate::new(request, list)?;
        let resource_cache = self.storage.resource_cache(resource);
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };

        let key_scope = match filter.name() {
            Some(name) if !resource.namespaced || !namespace.is_empty() => {
                cache_key(resource, namespace, name)
            }
            _ if namespace.is_empty() => String::new(),
            _ => format!("{namespace}/"),
        };

        let watch_scope = match filter.node() {
            Some(node) => WatchScope::Node(node.into()),
            None => WatchScope::Keys(key_scope.as_str().into()),
        };

        let client_node = request.user.node().filter(|_| resource.storage_prefix != "minions");
        let mut watcher = Watcher {
            resource: resource.clone(),
            convert_version: needs_conversion(resource),
            watch_scope,
            wakeup: None,
            cache: self.storage.cache.clone(),
            dialer: self.dialer.clone(),
            resource_cache,
            referenced: ReferencedObject::of(
                &self.storage.cache,
                &request.user,
                &request.attributes(),
                filter.name(),
            ),
            filter,
            relevant_fields: options.relevant_fields.clone(),
            redaction,
            node_binding: NodeBinding::for_request(
                &self.storage.cache,
                &request.user,
                &request.attributes(),
            ),
            client_node: client_node.map(str::to_owned),
            key_scope,
            revision: 0,
            fill_id: Some(self.storage.cache.fill_id()),
            pending: VecDeque::new(),
            timeout: options.timeout,
            bookmarks: options.bookmarks,
        };

        let from_now = matches!(list.version.as_str(), "" | "0");
        if options.initial_events.unwrap_or(from_now) {
            watcher.revision = self.wait_for_resource_version(&list.version).await?;
            if !options.skip_undecodable {
                self.storage.check_decodable(resource, namespace, watcher.filter.name())?;
            }
            self.queue_initial_events(&mut watcher, options).await?;
        } else if from_now {
            watcher.revision = self.wait_for_resource_version(&list.version).await?;
        } else {
            watcher.revision = parse_version(&list.version)?;

            // A client that is ahead of the store has seen writes that a restore undid. Unlike
            // 504, a 410 event makes every client library relist.
            if watcher.revision > self.storage.cache.revision()
                && watcher.revision > self.storage.wait_until_fresh().await?
            {
                watcher.fill_id = None;
            }
        }

        Ok(Outcome::Watch(Box::new(watcher)))
    }

    /// Queues an `ADDED` event for each existing object.
    async fn queue_initial_events(
        &self,
        watcher: &mut Watcher,
        options: &WatchOptions,
    ) -> Result<(), ApiError> {
        let Snapshot { entries, last_change } = match watcher.filter.node() {
            Some(node) => watcher.resource_cache.list_by_node(node, &watcher.key_scope),
            None => watcher.resource_cache.list_scope(&watcher.key_scope),
        };

        let newest = last_change.max(watcher.revision);
        watcher.revision = newest;

        let entries = entries.into_iter().map(|(_, entry)| entry).collect();
        for entry in
            crate::conversion::convert_entries(&self.dialer, &watcher.resource, entries).await?
        {
            if watcher.filter.matches(&entry) {
                watcher.pending.push_back(watcher.make_event(EventKind::Added, entry));
            }
        }

        if options.initial_events == Some(true) && options.bookmarks {
            watcher.pending.push_back(bookmark_event(
                &watcher.resource,
                newest,
                Bookmark::InitialEventsEnd,
            ));
        }

        Ok(())
    }
}

/// Validates the combination of `sendInitialEvents` and `resourceVersionMatch`.
fn validate_watch_options(options: &WatchOptions) -> Result<(), ApiError> {
    let list: &ListOptions = &options.list;
    let mut errors = apimachinery::error::FieldErrors::new();
    if options.initial_events.is_some() {
        if list.version_match != "NotOlderThan" {
            errors.forbidden(
                "resourceVersionMatch",
                "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
            );
        }
    } else if !list.version_match.is_empty() {
        errors.forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        );
    }

    if !matches!(list.version_match.as_str(), "" | "NotOlderThan") {
        errors.not_supported(
            "resourceVersionMatch",
            list.version_match.as_str(),
            &["NotOlderThan"],
        );
    }
    if !list.version_match.is_empty() && !list.continue_token.is_empty() {
        errors.forbidden(
            "resourceVersionMatch",
            "resourceVersionMatch is forbidden when continue is provided",
        );
    }

    if errors.is_empty() {
        return Ok(());
    }

    Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors))
}
