//! The reflector, which lists and watches the store to keep the watch cache current, and the
//! progress requests behind consistent reads from the cache (KEP-2340).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::compressed_json::Compressor;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use daemon::{Backoff, Context};
use futures::future::OptionFuture;
use storage_format::codec::{DecodeFailure, UndecodableValue};
use storage_format::encryption::DecryptError;
use storage_format::keys;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use wire::mvccpb::event::EventType;
use wire::mvccpb::{Event, KeyValue};

use super::entry::Entry;
use super::undecodable::UndecodableVersion;
use super::{MAX_HISTORY_EVENTS, StoreEvent, WatchCache, history_id};
use crate::storage::etcd::{Etcd, REQUIRE_LEADER_HEADER, StoreError};
use crate::storage::pager::Pager;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long to wait for a progress notification.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of readers that can wait for one progress notification.
const MAX_WAITING_READERS: usize = 4096;

/// Watch response metadata by which Ironclad's store promises that progress notifications are as
/// fresh as a linearizable read. etcd's may be older.
const PROGRESS_HEADER: &str = "ironclad-progress";

/// Why a replay is given up. A resumed watch would miss the changes of such an object.
const UNDECODABLE_HISTORY: &str = "the store's history has a value that cannot be decoded";

/// How often values that could not be decrypted are tried again.
const DECRYPT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How many of the store's latest revisions a starting API server replays, so that clients can
/// resume the watches that they had before.
const REPLAYED_REVISIONS: i64 = MAX_HISTORY_EVENTS as i64;

/// What the cache does with values that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnUndecodable {
    /// Fail the reads that cover them.
    Fail,
    /// Leave them out.
    Skip,
}

/// How the reflector learns that the cache has reached a revision that changed no registry key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RevisionSource {
    ProgressNotifications,
    /// The watch covers all keys, so every revision has an event. This is for an etcd whose
    /// progress notifications can overtake events.
    EventsOfAllKeys,
}

impl RevisionSource {
    /// Returns the source that is safe with this version of etcd.
    ///
    /// Upstream: `RequestWatchProgress` in `k8s.io/apiserver/pkg/storage/feature`.
    fn for_etcd(version: &str) -> Self {
        let numbers: Vec<u32> = version.split(['.', '-']).map_while(|n| n.parse().ok()).collect();
        let is_fixed = match numbers[..] {
            [3, 4, patch, ..] => patch >= 31,
            [3, 5, patch, ..] => patch >= 13,
            [major, minor, ..] => (major, minor) > (3, 5),
            _ => false,
        };
        if is_fixed { Self::ProgressNotifications } else { Self::EventsOfAllKeys }
    }
}

/// Signals the end of the initial list.
type Loaded = oneshot::Sender<()>;

/// Fills the cache and keeps it current until shutdown. Signals `loaded` after the initial list.
pub(crate) async fn run_reflector(
    etcd: Etcd,
    cache: Arc<WatchCache>,
    progress_requester: ProgressRequester,
    on_undecodable: OnUndecodable,
    loaded: Loaded,
    ctx: Context,
) -> anyhow::Result<()> {
    let backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut reflector = Reflector {
        etcd,
        cache,
        progress_requester,
        on_undecodable,
        loaded: Some(loaded),
        backoff,
        resume: None,
        last_event: None,
        replay: Replay::Pending,
        revision_source: RevisionSource::ProgressNotifications,
    };

    while !ctx.shutdown.is_cancelled() {
        let result = tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            result = reflector.list_and_watch() => result,
        };

        if let Err(error) = result {
            tracing::info!(error = format!("{error:#}"), "store watch failed, reconnecting");
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(reflector.backoff.delay()) => {}
        }
    }

    Ok(())
}

/// Has the cache refilled once an undecryptable value is readable, because its key was added or its
/// KMS plugin has recovered. Never returns.
pub(crate) async fn retry_decryption(etcd: Etcd, cache: Arc<WatchCache>) {
    loop {
        tokio::time::sleep(DECRYPT_RETRY_INTERVAL).await;
        let fill_id = cache.fill_id();

        for key in cache.undecodable.sample_encrypted() {
            if let Ok((Some(stored), _)) = etcd.get(&key.into()).await
                && etcd.decrypt(&stored.key, stored.value.clone()).await.is_ok()
                && cache.fill_id() == fill_id
            {
                // A request during a refill is dropped, because that may repair the value.
                cache.needs_refill.notify_waiters();
                break;
            }
        }
    }
}

struct Reflector {
    etcd: Etcd,
    cache: Arc<WatchCache>,
    progress_requester: ProgressRequester,
    on_undecodable: OnUndecodable,
    loaded: Option<Loaded>,
    backoff: Backoff,
    /// The revision to resume the watch from. `None` forces a full relist.
    resume: Option<i64>,
    /// The newest event in the cache. `None` if there has been none since the last list.
    last_event: Option<Event>,
    replay: Replay,
    revision_source: RevisionSource,
}

/// The progress of the first fill, which lists an earlier revision and replays the changes since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replay {
    Pending,
    /// The cache is current once it reaches this revision.
    Until(i64),
    Finished,
}

impl Reflector {
    /// Lists if necessary, then watches from the last revision until an error occurs.
    async fn list_and_watch(&mut self) -> anyhow::Result<()> {
        let start_revision = match self.resume {
            Some(revision) if self.store_has_cached_history(revision).await? => revision,
            _ => {
                self.resume = None;
                self.last_event = None;
                self.fill().await?
            }
        };
        self.resume = Some(start_revision);

        self.signal_if_loaded();

        let (requests, stream) = mpsc::channel(4);
        requests
            .send(watch_create_request(start_revision + 1, self.revision_source))
            .await
            .context("failed to open the watch")?;

        let mut request = tonic::Request::new(ReceiverStream::new(stream));
        request.metadata_mut().insert(REQUIRE_LEADER_HEADER, MetadataValue::from_static("true"));

        let response = self.etcd.watch().watch(request).await;
        let response = response.context("failed to open the watch")?;
        let reliable_progress = response.metadata().contains_key(PROGRESS_HEADER);
        let uses_progress = self.revision_source == RevisionSource::ProgressNotifications;
        if uses_progress && !reliable_progress {
            let version = self.etcd.version().await.context("failed to read etcd's version")?;
            self.revision_source = RevisionSource::for_etcd(&version);
            if self.revision_source == RevisionSource::EventsOfAllKeys {
                tracing::info!(
                    version,
                    "etcd has unordered progress notifications, watching all keys"
                );
                return Ok(());
            }
        }

        let mut events = response.into_inner();
        let (reader_sender, mut readers) = mpsc::channel(MAX_WAITING_READERS);

        if reliable_progress {
            self.progress_requester.watch.store(Some(Arc::new(reader_sender.clone())));
        }

        // The readers that wait for the outstanding progress notification, and its deadline.
        let mut waiting = Vec::new();
        let mut progress_deadline = None;
        let mut fragments = Fragments::default();
        let cache = self.cache.clone();
        let mut needs_refill = std::pin::pin!(cache.needs_refill.notified());

        loop {
            let message = tokio::select! {
                () = &mut needs_refill => {
                    tracing::info!("a stored value has become readable, refilling the watch cache");
                    self.resume = None;
                    return Ok(());
                }
                () = self.cache.lagging.notified(), if uses_progress && progress_deadline.is_none() => None,
                _ = readers.recv_many(&mut waiting, MAX_WAITING_READERS), if progress_deadline.is_none() => None,
                Some(()) = OptionFuture::from(progress_deadline.map(sleep_until)) => {
                    anyhow::bail!("timed out waiting for a progress notification")
                }
                message = events.next() => Some(message.context("stream closed")?),
            };
            // A reader needs a newer revision, so request a progress notification.
            let Some(message) = message else {
                // Yield, so that readers arriving now share this progress request.
                tokio::task::yield_now().await;
                while let Ok(reader) = readers.try_recv() {
                    waiting.push(reader);
                }

                let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
                let request = WatchRequest { request_union: Some(progress) };
                requests.send(request).await.context("failed to request watch progress")?;
                progress_deadline = reliable_progress.then(|| Instant::now() + PROGRESS_TIMEOUT);
                continue;
            };

            let message = message.inspect_err(|status| {
                // Resuming at the same revision would yield the same oversized response forever.
                if matches!(StoreError::from(status.clone()), StoreError::TooLarge) {
                    self.resume = None;
                }
            })?;
            let Some(message) = fragments.complete_revisions(message) else { continue };

            let is_progress = message.events.is_empty() && !message.created;
            let reached = self.apply_response(message).await?;
            self.signal_if_loaded();
            if is_progress && progress_deadline.take().is_some() {
                for reader in waiting.drain(..) {
                    // The reader may have been cancelled.
                    let _ = reader.send(reached);
                }
            }
        }
    }

    /// Lists the store into the cache, and returns the revision of the list.
    async fn fill(&mut self) -> anyhow::Result<i64> {
        let renewed =
            history_id::renew(&self.etcd).await.context("failed to write to the store")?;
        self.cache.has_history_id.store(renewed.is_some(), Ordering::SeqCst);

        // A later fill may follow a restore, after which no watch must resume.
        let is_first = std::mem::replace(&mut self.replay, Replay::Finished) == Replay::Pending;
        let Some(current) = renewed.filter(|_| is_first) else {
            return Ok(list_all(&self.etcd, &self.cache, 0, self.on_undecodable).await?.revision);
        };

        let start = oldest_readable(&self.etcd, (current - REPLAYED_REVISIONS).max(1)..current);
        let listed = list_all(&self.etcd, &self.cache, start.await?, self.on_undecodable).await?;
        anyhow::ensure!(listed.is_complete, UNDECODABLE_HISTORY);

        self.replay = Replay::Until(current);
        Ok(listed.revision)
    }

    /// Lets the API server start, unless the cache is still replaying.
    fn signal_if_loaded(&mut self) {
        if matches!(self.replay, Replay::Until(current) if self.cache.revision() < current) {
            return;
        }

        self.replay = Replay::Finished;
        if let Some(loaded) = self.loaded.take() {
            // The receiver is gone only during shutdown.
            let _ = loaded.send(());
        }
    }

    /// Returns whether the store still has the history that the cache saw up to `revision`.
    ///
    /// A store that was restored from a file copy is behind the cache at first, and later has other
    /// writes at the same revisions. So look for the last event, and not only at the revision.
    async fn store_has_cached_history(&self, revision: i64) -> Result<bool, StoreError> {
        let Some(event) = &self.last_event else { return Ok(false) };
        let Some(cached) = &event.kv else { return Ok(false) };

        let has_event = async {
            let stored = self.etcd.record_at(&cached.key, revision).await?;
            if event.r#type() == EventType::Put {
                return Ok(stored.as_ref() == Some(cached));
            }

            let before = self.etcd.record_at(&cached.key, cached.mod_revision - 1).await?;
            Ok(before.is_some() && stored.is_none())
        };

        match has_event.await {
            Err(StoreError::Compacted) => Ok(false),
            Ok(false) | Err(StoreError::FutureRevision) => {
                tracing::info!(revision, "the store was restored, refilling the watch cache");
                Ok(false)
            }
            result => result,
        }
    }

    /// Applies a watch response to the cache, and returns the revision up to which the cache is
    /// complete.
    async fn apply_response(&mut self, message: WatchResponse) -> anyhow::Result<i64> {
        if message.canceled {
            // The resume revision was compacted, or the store was restored, so relist.
            self.resume = None;
            anyhow::bail!("cancelled by the store: {}", message.cancel_reason);
        }

        self.backoff.reset();
        let Some(reached) = delivered_revision(&message) else { return Ok(self.cache.revision()) };
        if let Some(event) = message.events.last() {
            self.last_event = Some(event.clone());
        }

        let mut changes = Vec::with_capacity(message.events.len());
        for event in message.events {
            let is_deletion = event.r#type() == EventType::Delete;
            let in_registry = |kv: &KeyValue| kv.key.starts_with(keys::ROOT.as_bytes());
            let Some(kv) = event.kv.filter(in_registry) else { continue };

            let decoded =
                if is_deletion { None } else { Some(self.etcd.decode(&kv.key, kv.value).await) };
            match decoded.transpose() {
                Ok(value) => {
                    changes.push(StoreEvent { revision: kv.mod_revision, key: kv.key, value })
                }
                Err(_) if self.replay != Replay::Finished => {
                    self.resume = None;
                    anyhow::bail!(UNDECODABLE_HISTORY);
                }
                // Open watches continue with the last readable version.
                Err(error) => {
                    log_undecodable(&error);
                    if self.on_undecodable == OnUndecodable::Fail {
                        let revision = kv.mod_revision;
                        self.cache.undecodable.insert(UndecodableVersion { revision, error });
                    }
                }
            }
        }

        self.cache.apply(&changes, reached);
        self.resume = Some(self.cache.revision());

        Ok(reached)
    }
}

/// Reassembles fragmented watch responses, so that the cache never sees part of a revision.
#[derive(Default)]
struct Fragments {
    /// Events of a revision that may continue in the next fragment.
    pending: Vec<Event>,
}

impl Fragments {
    /// Returns `message` with the events of complete revisions only, or `None` if it has none yet.
    fn complete_revisions(&mut self, mut message: WatchResponse) -> Option<WatchResponse> {
        if !self.pending.is_empty() {
            self.pending.append(&mut message.events);
            message.events = std::mem::take(&mut self.pending);
        }
        if !message.fragment {
            return Some(message);
        }

        let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let last = revision(message.events.last()?);
        let complete_count = message.events.partition_point(|event| revision(event) < last);
        self.pending = message.events.split_off(complete_count);

        (complete_count > 0).then_some(message)
    }
}

/// Returns the revision up to which a watch response proves that all events were delivered.
///
/// With events, that is the last event's revision, because the store may be further ahead. For a
/// progress notification it is the header's revision. The response that confirms the watch's
/// creation proves nothing, because events between the start revision and its header are still to
/// come.
fn delivered_revision(message: &WatchResponse) -> Option<i64> {
    match message.events.last() {
        Some(event) => event.kv.as_ref().map(|kv| kv.mod_revision),
        None if message.created => None,
        None => message.header.as_ref().map(|header| header.revision),
    }
}

fn watch_create_request(start_revision: i64, revision_source: RevisionSource) -> WatchRequest {
    let (key, range_end) = match revision_source {
        RevisionSource::ProgressNotifications => {
            (Bytes::from_static(keys::ROOT.as_bytes()), keys::prefix_range_end(keys::ROOT))
        }
        // This is etcd's notation for all keys.
        RevisionSource::EventsOfAllKeys => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
    };

    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        // Otherwise etcd sends a lagging watcher up to 1,000 revisions in one message.
        fragment: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Returns the first of `revisions` that has not been compacted, or else the end of the range.
async fn oldest_readable(etcd: &Etcd, mut revisions: Range<i64>) -> Result<i64, StoreError> {
    let key = Bytes::from_static(keys::ROOT.as_bytes());

    while !revisions.is_empty() {
        let middle = revisions.start.midpoint(revisions.end);
        match etcd.record_at(&key, middle).await {
            Ok(_) => revisions.end = middle,
            Err(StoreError::Compacted) => revisions.start = middle + 1,
            Err(error) => return Err(error),
        }
    }
    Ok(revisions.end)
}

/// The result of `list_all`.
struct Listed {
    revision: i64,
    /// Whether every value could be decoded.
    is_complete: bool,
}

/// Lists the whole registry into the cache, at `revision` or at the latest one if that is 0.
async fn list_all(
    etcd: &Etcd,
    cache: &WatchCache,
    revision: i64,
    on_undecodable: OnUndecodable,
) -> anyhow::Result<Listed> {
    let start = Bytes::from_static(keys::ROOT.as_bytes());
    let mut pager = Pager::new(etcd, start, keys::prefix_range_end(keys::ROOT), revision);

    let mut items = Vec::new();
    let mut undecodable = Vec::new();
    let mut is_complete = true;
    let mut compressor = Compressor::default();
    while let Some(page) = pager.next(usize::MAX).await.context("failed to list the store")? {
        for item in &page {
            match Entry::from_stored(etcd, item).await {
                Ok(entry) => {
                    entry.compress(&mut compressor);

                    // Copy the key, so that it does not keep the whole response buffer alive.
                    items.push((item.key.to_vec(), entry));
                }
                Err(error) if is_kms_outage(etcd, &error) => {
                    tracing::warn!(%error, "waiting for the KMS plugin");
                    return Err(error.into());
                }
                Err(error) => {
                    is_complete = false;
                    log_undecodable(&error);
                    if on_undecodable == OnUndecodable::Fail {
                        undecodable.push(UndecodableVersion { revision: item.revision, error });
                    }
                }
            }
        }
    }

    // In between, no object may be both missing from the cache and not known to be undecodable.
    undecodable.iter().for_each(|version| cache.undecodable.insert(version.clone()));
    cache.replace(pager.revision(), items);
    cache.undecodable.replace(undecodable);

    Ok(Listed { revision: pager.revision(), is_complete })
}

/// Returns whether a KMS plugin is down, as opposed to unable to decrypt this one value.
pub(crate) fn is_kms_outage(etcd: &Etcd, error: &UndecodableValue) -> bool {
    matches!(error.cause, DecodeFailure::Encrypted(DecryptError::Kms(_)))
        && etcd.encryption.current().transformers.kms_health().is_err()
}

fn log_undecodable(error: &UndecodableValue) {
    tracing::error!(key = error.key, cause = %error.cause, "cannot decode a stored value");
}

type Reader = oneshot::Sender<i64>;

/// Determines the store's latest revision, for consistent reads.
#[derive(Clone, Debug)]
pub(crate) struct ProgressRequester {
    etcd: Etcd,
    /// Reaches the reflector if the store's progress notifications are reliable. One notification
    /// serves all waiting readers.
    watch: Arc<ArcSwapOption<mpsc::Sender<Reader>>>,
}

impl ProgressRequester {
    pub(crate) fn new(etcd: Etcd) -> Self {
        Self { etcd, watch: Arc::default() }
    }

    /// Returns a revision at least as new as every write acknowledged before this call.
    pub(crate) async fn revision(&self) -> Result<i64, StoreError> {
        if let Some(watch) = self.watch.load_full() {
            let (reader, receiver) = oneshot::channel();
            if watch.send(reader).await.is_ok()
                && let Ok(revision) = receiver.await
            {
                return Ok(revision);
            }
            // The watch ended, so fall back to a read.
        }

        self.etcd.revision().await
    }
}

#[cfg(test)]
mod tests {
    use wire::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn watch_fragments_never_split_a_revision() {
        let mut fragments = Fragments::default();
        let mut receive = |revisions: &[i64], fragment| {
            let events = revisions.iter().map(|&mod_revision| Event {
                kv: Some(KeyValue { mod_revision, ..Default::default() }),
                ..Default::default()
            });

            let message =
                WatchResponse { events: events.collect(), fragment, ..Default::default() };
            let complete_count = fragments.complete_revisions(message)?;
            Some((complete_count.events.len(), delivered_revision(&complete_count)?))
        };

        assert_eq!(receive(&[5, 6, 7], true), Some((2, 6)));
        assert_eq!(receive(&[7, 7], true), None);
        assert_eq!(receive(&[7, 8], false), Some((5, 8)));
        assert_eq!(receive(&[9], false), Some((1, 9)));
    }

    #[test]
    fn progress_notifications_are_used_only_with_a_fixed_etcd() {
        for version in ["3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0"] {
            assert_eq!(RevisionSource::for_etcd(version), RevisionSource::ProgressNotifications);
        }
        for version in ["3.3.27", "3.4.30", "3.5.12", "unknown", ""] {
            assert_eq!(RevisionSource::for_etcd(version), RevisionSource::EventsOfAllKeys);
        }
    }

    #[test]
    fn watch_created_response_does_not_advance_revision() {
        let header = Some(ResponseHeader { revision: 9, ..Default::default() });
        let created = WatchResponse { header, created: true, ..Default::default() };
        assert_eq!(delivered_revision(&created), None);

        let progress = WatchResponse { header, ..Default::default() };
        assert_eq!(delivered_revision(&progress), Some(9));

        let kv = Some(KeyValue { mod_revision: 7, ..Default::default() });
        let events = vec![Event { kv, ..Default::default() }];
        let behind = WatchResponse { header, events, ..Default::default() };
        assert_eq!(delivered_revision(&behind), Some(7));
    }
}
