//! A watch: a cursor into a shelf's changes, and the form events take for it.

use std::collections::VecDeque;
use std::sync::Arc;

use api::catalog::Resource;
use apimachinery::error::ApiError;
use tokio::sync::oneshot::error::TryRecvError;

use super::list::{Filter, converts, parse_version, served};
use super::{Api, conversion, shelf_key};
use crate::authorization::node_component::{NodeBinding, Redaction};
use crate::request::{ListOptions, Outcome, Request, WatchOptions};
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::watcher_index::{Alarm, Interest};
use crate::storage::cacher::{Cache, Change, Next, Shelf};

/// Changes taken from the shelf at once.
const BATCH_CHANGES: usize = 256;

/// What happened to an object, as the watcher sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventKind {
    Added,
    Modified,
    Deleted,
    Bookmark,
}

impl EventKind {
    /// As the API writes it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
            Self::Bookmark => "BOOKMARK",
        }
    }
}

/// One event of a watch.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) kind: EventKind,
    /// The object as it is served; for a bookmark, one with only a resourceVersion.
    pub(crate) entry: Arc<Entry>,
    /// The bookmark that ends the initial events.
    pub(crate) initial_end: bool,
}

/// A watcher: nothing is queued for it, it reads on from where it is.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) resource: Arc<Resource>,
    /// Whether it serves objects in another version than they are stored in.
    converts: bool,
    shelf: Arc<Shelf>,
    cache: Arc<Cache>,
    interest: Interest,
    /// Set while it has seen all that concerns it.
    alarm: Option<Alarm>,
    filter: Filter,
    redaction: Redaction,
    /// The Node that the client's certificate depends on. The watch ends when it is deleted.
    node_binding: Option<NodeBinding>,
    /// Key prefix, or the one key.
    scope: String,
    at: i64,
    ready: VecDeque<Event>,
    /// When the watch ends by itself.
    pub(crate) timeout: Option<std::time::Duration>,
    /// Whether bookmarks were asked for.
    pub(crate) bookmarks: bool,
}

impl Watcher {
    /// The next event; waits for one.
    ///
    /// # Errors
    /// 410 when the watcher is too far behind.
    pub(crate) async fn next(&mut self) -> Result<Event, ApiError> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            if let Some(alarm) = &mut self.alarm {
                let first = alarm.await;
                self.wake(first.ok());
            }
            if !self.pull().await? {
                // The initial events may have been very many.
                self.ready.shrink_to(BATCH_CHANGES);
                self.alarm = self.shelf.sleep(self.at, &self.interest);
            }
        }
    }

    /// Ends the sleep, and passes over all before the `first` change of interest.
    fn wake(&mut self, first: Option<i64>) {
        self.alarm = None;
        self.at = first.map_or(self.at, |first| self.at.max(first - 1));
    }

    /// The next event if there is one already.
    pub(crate) fn try_next(&mut self) -> Result<Option<Event>, ApiError> {
        // Objects that may have to be converted are worth a wait of their own.
        while self.ready.is_empty() && self.resource.form.is_none() {
            let changes = self.changes()?;
            if !self.take(&changes) {
                break;
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Takes the next changes; false when there are none yet.
    async fn pull(&mut self) -> Result<bool, ApiError> {
        let mut changes = self.changes()?;
        if self.resource.form.is_some() {
            for change in &mut changes {
                *change = Arc::new(self.shown(change).await?);
            }
        }
        Ok(self.take(&changes))
    }

    fn changes(&mut self) -> Result<Vec<Arc<Change>>, ApiError> {
        if self.node_binding.as_mut().is_some_and(|binding| !binding.is_valid()) {
            return Err(ApiError::Unauthorized);
        }

        match self.shelf.after(self.at, BATCH_CHANGES) {
            Next::Gone => Err(too_old(self.at)),
            Next::Changes(changes) => Ok(changes),
        }
    }

    fn take(&mut self, changes: &[Arc<Change>]) -> bool {
        let Some(last) = changes.last() else { return false };
        self.at = last.revision;
        for change in changes {
            if let Some(event) = self.event(change) {
                self.ready.push_back(event);
            }
        }
        true
    }

    /// A change with its objects as the resource shows them.
    async fn shown(&self, change: &Change) -> Result<Change, ApiError> {
        let entries = change.before.iter().chain([&change.entry]).cloned().collect();
        let mut shown = conversion::shown(&self.cache, &self.resource, entries).await?;
        let entry = shown.pop().unwrap_or_else(|| change.entry.clone());
        let Change { revision, deleted, .. } = *change;
        Ok(Change { revision, key: change.key.clone(), entry, before: shown.pop(), deleted })
    }

    /// A bookmark for now: everything before it has been delivered.
    pub(crate) fn bookmark(&mut self) -> Option<Event> {
        // What the cache has reached before the shelf was seen empty.
        let revision = self.cache.revision();
        match self.alarm.as_mut().map(Alarm::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            Some(first) => self.wake(first.ok()),
        }
        if !self.ready.is_empty() || (self.alarm.is_none() && self.shelf.changed() > self.at) {
            return None;
        }
        self.at = self.at.max(revision);
        Some(bookmark(&self.resource, self.at, false))
    }

    fn event(&self, change: &Change) -> Option<Event> {
        if !self.in_scope(&change.key) {
            return None;
        }
        let before = change.before.as_ref().is_some_and(|entry| self.filter.passes(entry));
        let now = !change.deleted && self.filter.passes(&change.entry);
        let kind = match (before, now) {
            (false, true) => EventKind::Added,
            (true, true) => EventKind::Modified,
            (true, false) => EventKind::Deleted,
            (false, false) => return None,
        };
        Some(match (&change.before, kind, change.deleted) {
            // Out of the selection, not gone: the object as it last passed, under the new revision.
            (Some(before), EventKind::Deleted, false) => {
                self.show(kind, before.at(change.revision))
            }
            _ => self.show(kind, change.entry.clone()),
        })
    }

    fn show(&self, kind: EventKind, entry: Arc<Entry>) -> Event {
        let entry = if self.converts { served(&self.resource, entry) } else { entry };
        Event { kind, entry: self.redaction.apply(entry), initial_end: false }
    }

    fn in_scope(&self, key: &str) -> bool {
        self.scope.is_empty()
            || if self.scope.ends_with('/') {
                key.starts_with(&self.scope)
            } else {
                key == self.scope
            }
    }
}

fn bookmark(resource: &Resource, revision: i64, initial_end: bool) -> Event {
    let annotations =
        if initial_end { "\"annotations\":{\"k8s.io/initial-events-end\":\"true\"}," } else { "" };
    let json = format!(
        "{{\"apiVersion\":\"{}\",\"kind\":\"{}\",\"metadata\":{{{annotations}\"resourceVersion\":\"{revision}\"}}}}",
        resource.api_version(),
        resource.kind
    );
    Event { kind: EventKind::Bookmark, entry: Entry::served(json.into(), revision), initial_end }
}

fn too_old(revision: i64) -> ApiError {
    ApiError::Expired(format!("too old resource version: {revision}"))
}

impl Api {
    pub(crate) async fn watch(
        &self,
        request: &Request,
        options: &WatchOptions,
    ) -> Result<Outcome, ApiError> {
        let resource = &request.resource;
        let list = &options.list;
        check(options)?;
        let filter = Filter::new(request, list)?;
        let shelf = self.shelf(resource);
        let namespace = if resource.namespaced { request.namespace.as_str() } else { "" };
        let scope = match filter.name() {
            Some(name) if !resource.namespaced || !namespace.is_empty() => {
                shelf_key(resource, namespace, name)
            }
            _ if namespace.is_empty() => String::new(),
            _ => format!("{namespace}/"),
        };
        let interest = match filter.node() {
            Some(node) => Interest::Node(node.into()),
            None => Interest::Scope(scope.as_str().into()),
        };
        let mut watcher = Watcher {
            resource: resource.clone(),
            converts: converts(resource),
            interest,
            alarm: None,
            cache: self.cache.clone(),
            shelf,
            filter,
            redaction: Redaction::for_request(request),
            node_binding: NodeBinding::for_request(
                &self.cache,
                &request.user,
                &request.attributes(),
            ),
            scope,
            at: 0,
            ready: VecDeque::new(),
            timeout: options.timeout,
            bookmarks: options.bookmarks,
        };
        let from_now = matches!(list.version.as_str(), "" | "0");
        if options.initial_events.unwrap_or(from_now) {
            watcher.at = self.reach(&list.version).await?;
            self.initial(&mut watcher, options).await?;
        } else if from_now {
            watcher.at = self.reach(&list.version).await?;
        } else {
            watcher.at = parse_version(&list.version).map_err(|_| {
                let text = &list.version;
                ApiError::Unexpected(format!(
                    "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
                ))
            })?;
            self.reach(&list.version).await?;
        }
        Ok(Outcome::Watch(Box::new(watcher)))
    }

    /// Puts the present objects in front of what will change.
    async fn initial(&self, watcher: &mut Watcher, options: &WatchOptions) -> Result<(), ApiError> {
        let (found, changed) = match watcher.filter.node() {
            Some(node) => watcher.shelf.on_node(node, &watcher.scope),
            None => watcher.shelf.within(&watcher.scope),
        };
        let newest = changed.max(watcher.at);
        watcher.at = newest;
        let found = found.into_iter().map(|(_, entry)| entry).collect();
        for entry in conversion::shown(&self.cache, &watcher.resource, found).await? {
            if watcher.filter.passes(&entry) {
                watcher.ready.push_back(watcher.show(EventKind::Added, entry));
            }
        }
        if options.initial_events == Some(true) {
            watcher.ready.push_back(bookmark(&watcher.resource, newest, true));
        }
        Ok(())
    }
}

/// Refuses options that make no sense together.
fn check(options: &WatchOptions) -> Result<(), ApiError> {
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
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", errors))
}
