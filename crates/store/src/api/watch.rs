//! The etcd Watch service.
//!
//! Each stream has one task that handles requests and replays history to unsynced watchers. Events
//! for synced watchers go directly from the watcher registry into the stream's queue.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::watch_server::Watch as WatchService;
use wire::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use wire::mvccpb::Event;

use super::Services;
use super::auth::Credentials;
use super::errors::format_like_go;
use crate::error::RequestError;
use crate::server::watch_sink::WatchSink;
use crate::server::{HistoryChunk, HistoryError};
use crate::watch::{WatchSpec, WatcherHandle};

/// Bytes of history that an unsynced watcher reads at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The watch ID of a response that applies to the whole stream or to no watcher.
const NO_WATCH: i64 = -1;

/// Response metadata announcing linearizable progress notifications: their revision covers every
/// write acknowledged before the progress request. etcd itself does not guarantee this.
const PROGRESS_HEADER: (&str, &str) = ("ironclad-progress", "linearizable");

type Responses = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl WatchService for Services {
    type WatchStream = Responses;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let credentials = Credentials::from_request(&request);
        let (sink, receiver) = WatchSink::new();
        let stream = WatchStream {
            services: self.clone(),
            credentials,
            sink: sink.clone(),
            watchers: BTreeMap::new(),
            next_id: 0,
            progress_requested: false,
        };
        self.ctx.tasks.spawn(stream.run(request.into_inner()));

        let responses = futures::stream::unfold((receiver, sink), |(mut receiver, sink)| async {
            let (response, bytes) = receiver.recv().await?;
            sink.on_dequeued(bytes);
            Some((response, (receiver, sink)))
        });

        let shutdown = self.ctx.shutdown.clone().cancelled_owned();
        let mut response = Response::new(Box::pin(responses.take_until(shutdown)) as Responses);
        response
            .metadata_mut()
            .insert(PROGRESS_HEADER.0, MetadataValue::from_static(PROGRESS_HEADER.1));

        Ok(response)
    }
}

/// The sync state of one watcher.
enum WatcherState {
    /// Registered to receive live events.
    Synced(WatcherHandle),
    /// Replaying history. It has received everything before this revision.
    Unsynced(Box<WatchSpec>, i64),
}

/// The state of one client's watch stream.
struct WatchStream {
    services: Services,
    credentials: Credentials,
    sink: Arc<WatchSink>,
    watchers: BTreeMap<i64, WatcherState>,
    next_id: i64,
    progress_requested: bool,
}

impl WatchStream {
    async fn run(mut self, mut requests: Streaming<WatchRequest>) {
        let period = Duration::from_secs(self.services.progress_s.max(1));

        // Delay the first tick by a full period, because a new watch is not idle.
        let mut progress = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
        let shutdown = self.services.ctx.shutdown.clone();
        let sink = self.sink.clone();
        let mut requests_open = true;

        loop {
            self.collect_unsynced();
            let has_unsynced =
                self.watchers.values().any(|p| matches!(p, WatcherState::Unsynced(..)));
            let catch_up = has_unsynced && sink.has_room();

            if !has_unsynced && std::mem::take(&mut self.progress_requested) {
                self.send_progress();
            }

            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                () = sink.queue.closed() => break,
                request = requests.next(), if requests_open => match request {
                    Some(Ok(request)) => if let Err(error) = self.handle(request).await {
                        sink.close_with_error(error);
                        break;
                    },
                    Some(Err(_)) => break,
                    None => requests_open = false, // The client may half-close and keep receiving.
                },
                () = sink.wake.notified() => {}
                _ = progress.tick() => self.notify_idle_watchers(),
                () = tokio::task::yield_now(), if catch_up => self.catch_up(),
            }
        }

        self.unregister_all();
    }

    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(self.services.server.header(revision))
    }

    /// Marks the watchers that the registry evicted for falling behind as unsynced.
    fn collect_unsynced(&mut self) {
        for (watch, next_revision) in std::mem::take(&mut *self.sink.unsynced.lock()) {
            // The watcher may have been canceled in the meantime.
            if let Some(state) = self.watchers.get_mut(&watch.id) {
                *state = WatcherState::Unsynced(Box::new(watch), next_revision);
            }
        }
    }

    /// Handles a create, cancel or progress request.
    ///
    /// # Errors
    /// Fails if the linearizable read for a progress request fails.
    async fn handle(&mut self, request: WatchRequest) -> Result<(), RequestError> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                match self.authorize_watch(&request).await {
                    Ok(()) => self.create(&request),
                    Err(error) => self.reject_create(&format_like_go(&error.into())),
                }
            }
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                // The apply loop publishes events before it acknowledges a write.
                self.services.server.linearizable_read().await?;
                self.progress_requested = true;
            }
            None => {}
        }

        Ok(())
    }

    async fn authorize_watch(&self, request: &WatchCreateRequest) -> Result<(), RequestError> {
        let server = &self.services.server;
        if !server.auth_enabled.load(Ordering::Acquire) {
            return Ok(());
        }

        let proposer = self.services.identify(&self.credentials).await?;
        let smallest_key = Bytes::from_static(&[0]); // An empty key means the smallest key.
        let key = if request.key.is_empty() { &smallest_key } else { &request.key };
        Ok(server.applied.read().auth.authorize_read(&proposer, key, &request.range_end)?)
    }

    fn create(&mut self, request: &WatchCreateRequest) {
        let mut watch = WatchSpec::new(request.watch_id, request);
        if watch.key_range.is_empty() {
            return self.reject_create("mvcc: watcher range is empty");
        }

        // ID 0 asks the server to choose an unused one.
        if watch.id == 0 {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            watch.id = self.next_id;
            self.next_id += 1;
        } else if self.watchers.contains_key(&watch.id) {
            return self.reject_create("mvcc: duplicate watch ID provided on the WatchStream");
        }

        let id = watch.id;
        let server = self.services.server.clone();
        let mut registry = server.watchers.lock();
        let published = registry.published();

        let created = WatchResponse {
            header: self.header(published),
            watch_id: id,
            created: true,
            ..Default::default()
        };
        self.sink.send_unbounded(created);

        let next_revision =
            if watch.start_revision <= 0 { published + 1 } else { watch.start_revision };
        let state = match registry.register(&watch, next_revision, &self.sink) {
            Some(handle) => WatcherState::Synced(handle),
            None => WatcherState::Unsynced(Box::new(watch), next_revision),
        };
        self.watchers.insert(id, state);
    }

    /// Rejects a create request with a response that is both created and canceled.
    fn reject_create(&self, reason: &str) {
        let revision = self.services.server.watchers.lock().published();
        self.sink.send_unbounded(WatchResponse {
            header: self.header(revision),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        });
    }

    fn cancel(&mut self, id: i64) {
        let Some(state) = self.watchers.remove(&id) else { return };
        let server = &self.services.server;
        let mut registry = server.watchers.lock();

        if let WatcherState::Synced(handle) = state {
            registry.unregister(handle);
        }

        self.sink.send_unbounded(WatchResponse {
            header: self.header(registry.published()),
            watch_id: id,
            canceled: true,
            ..Default::default()
        });
    }

    /// Sends a progress notification for the whole stream. Defers it if any watcher is unsynced.
    fn send_progress(&mut self) {
        let registry = self.services.server.watchers.lock();
        if !self.sink.unsynced.lock().is_empty() {
            self.progress_requested = true;
            return;
        }

        let header = self.header(registry.published());
        self.sink.send_unbounded(WatchResponse {
            header,
            watch_id: NO_WATCH,
            ..Default::default()
        });
    }

    /// Sends periodic progress notifications to idle watchers that requested them.
    fn notify_idle_watchers(&self) {
        let mut registry = self.services.server.watchers.lock();
        for (id, state) in &self.watchers {
            let WatcherState::Synced(handle) = state else { continue };
            if registry.take_idle(*handle) {
                let header = self.header(registry.published());
                self.sink.send_unbounded(WatchResponse {
                    header,
                    watch_id: *id,
                    ..Default::default()
                });
            }
        }
    }

    /// Replays one chunk of history to each unsynced watcher while the queue has room.
    fn catch_up(&mut self) {
        let ids: Vec<i64> = self.watchers.keys().copied().collect();
        for id in ids {
            if !self.sink.has_room() {
                return;
            }

            let Some(WatcherState::Unsynced(watch, next_revision)) = self.watchers.get(&id) else {
                continue;
            };

            let state = self.advance(watch, *next_revision);
            match state {
                Some(state) => drop(self.watchers.insert(id, state)),
                None => drop(self.watchers.remove(&id)),
            }
        }
    }

    /// Replays one chunk of history and returns the watcher's new state. Cancels it and returns
    /// `None` if the history is compacted or unreadable.
    fn advance(&self, watch: &WatchSpec, next_revision: i64) -> Option<WatcherState> {
        let server = &self.services.server;

        // Applied revisions can be ahead of published ones. Those arrive later as live events.
        let published = server.watchers.lock().published();
        let HistoryChunk { changes: history, next_revision: resume_revision } = match server
            .history(next_revision, CHUNK_BYTES, watch.prev_kv)
        {
            Ok(chunk) => chunk,
            Err(failure) => {
                let (compact_revision, reason) = match failure {
                    HistoryError::Compacted(revision) => (revision, crate::mvcc::Error::Compacted),
                    HistoryError::Backend(error) => (0, error),
                };

                self.sink.send_unbounded(WatchResponse {
                    header: self.header(published),
                    watch_id: watch.id,
                    canceled: true,
                    compact_revision,
                    cancel_reason: reason.to_string(),
                    ..Default::default()
                });

                return None;
            }
        };

        let published_changes = history.iter().take_while(|changes| changes.main <= published);
        let events: Vec<Event> = published_changes
            .clone()
            .flat_map(|changes| changes.events.iter())
            .filter(|event| watch.matches(event))
            .map(|event| watch.project_event(event))
            .collect();

        let next_revision = resume_revision.min(published + 1).max(next_revision);
        if !events.is_empty() {
            let header = server.header(published);
            for response in watch.responses(header, events) {
                self.sink.send_unbounded(response);
            }
        }

        let handle = server.watchers.lock().register(watch, next_revision, &self.sink);
        Some(match handle {
            Some(handle) => WatcherState::Synced(handle),
            None => WatcherState::Unsynced(Box::new(watch.clone()), next_revision),
        })
    }

    fn unregister_all(&mut self) {
        let mut registry = self.services.server.watchers.lock();
        for state in std::mem::take(&mut self.watchers).into_values() {
            if let WatcherState::Synced(handle) = state {
                registry.unregister(handle);
            }
        }
    }
}
