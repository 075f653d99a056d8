//! Keeps the cache in step with the store, and tells readers which revision is the newest.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use daemon::{Backoff, Context};
use futures::future::OptionFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use wire::mvccpb::Event;
use wire::mvccpb::event::EventType;

use super::entry::Entry;
use super::{Cache, Raw};
use crate::storage::etcd::{Etcd, StoreError};
use crate::storage::keys;
use crate::storage::pager::Pager;

const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MOST: Duration = Duration::from_secs(2);
/// How long the store may take for a progress notice.
const NOTICE_MAX: Duration = Duration::from_secs(10);
/// Readers that may wait for the same answer.
const WAITING_MAX: usize = 4096;
/// In the metadata of the watch if a progress notice is as new as a read. Our store says so; etcd's may be older.
const PROGRESS: &str = "ironclad-progress";

/// Fills the cache and follows the store until shutdown. `loaded` is told once, when it is full.
pub(crate) async fn follow(
    etcd: Etcd,
    cache: Arc<Cache>,
    newest: Newest,
    loaded: oneshot::Sender<()>,
    ctx: Context,
) -> anyhow::Result<()> {
    let backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let mut feed = Feed { etcd, cache, newest, loaded: Some(loaded), backoff, resume: None };
    while !ctx.shutdown.is_cancelled() {
        let end = tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            end = feed.session() => end,
        };
        if let Err(error) = end {
            tracing::info!(error = format!("{error:#}"), "watch on the store ended, trying again");
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(feed.backoff.delay()) => {}
        }
    }
    Ok(())
}

struct Feed {
    etcd: Etcd,
    cache: Arc<Cache>,
    newest: Newest,
    loaded: Option<oneshot::Sender<()>>,
    backoff: Backoff,
    /// The revision that the next watch goes on from; `None` reads the whole registry again.
    resume: Option<i64>,
}

impl Feed {
    /// One watch on the store, from where the last one ended.
    async fn session(&mut self) -> anyhow::Result<()> {
        let from = match self.resume {
            Some(revision) => revision,
            None => load(&self.etcd, &self.cache).await.context("read the registry")?,
        };
        self.resume = Some(from);
        if let Some(loaded) = self.loaded.take() {
            // Nobody waits any more during a shutdown.
            let _ = loaded.send(());
        }
        let (requests, stream) = mpsc::channel(4);
        requests.send(create(from + 1)).await.context("open the watch")?;
        let answer = self.etcd.watch().watch(ReceiverStream::new(stream)).await;
        let answer = answer.context("open the watch")?;
        let vouches = answer.metadata().contains_key(PROGRESS);
        let mut events = answer.into_inner();
        let (ask, mut readers) = mpsc::channel(WAITING_MAX);
        if vouches {
            self.newest.watch.store(Some(Arc::new(ask.clone())));
        }
        // Those who wait for the progress notice that was asked for last, and how long it may take.
        let (mut waiting, mut notice_due) = (Vec::new(), None);
        let mut fragments = Fragments::default();
        loop {
            let message = tokio::select! {
                () = self.cache.lagging.notified(), if notice_due.is_none() => None,
                _ = readers.recv_many(&mut waiting, WAITING_MAX), if notice_due.is_none() => None,
                Some(()) = OptionFuture::from(notice_due.map(sleep_until)) => {
                    anyhow::bail!("no progress notice in time")
                }
                message = events.next() => Some(message.context("stream closed")?),
            };
            let Some(message) = message else {
                // Whoever comes in the meantime shares the question.
                tokio::task::yield_now().await;
                while let Ok(reader) = readers.try_recv() {
                    waiting.push(reader);
                }
                let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
                let request = WatchRequest { request_union: Some(progress) };
                requests.send(request).await.context("ask for progress")?;
                notice_due = vouches.then(|| Instant::now() + NOTICE_MAX);
                continue;
            };

            let message = message.inspect_err(|status| {
                // Resuming at the same revision would yield the same oversized response forever.
                if matches!(StoreError::from(status.clone()), StoreError::TooLarge) {
                    self.resume = None;
                }
            })?;
            let Some(message) = fragments.complete_revisions(message) else { continue };

            let is_notice = message.events.is_empty() && !message.created;
            let reached = self.take(message)?;
            if is_notice && notice_due.take().is_some() {
                for reader in waiting.drain(..) {
                    // A reader that has gone needs no answer.
                    let _ = reader.send(reached);
                }
            }
        }
    }

    /// Brings a response of the watch into the cache; returns the revision up to which it is complete.
    fn take(&mut self, message: WatchResponse) -> anyhow::Result<i64> {
        if message.canceled {
            // Compacted behind us, or the store was restored: start over.
            self.resume = None;
            anyhow::bail!("cancelled by the store: {}", message.cancel_reason);
        }
        self.backoff.reset();
        let Some(reached) = heard_up_to(&message) else { return Ok(self.cache.revision()) };
        let changes: Vec<Raw> = message
            .events
            .into_iter()
            .filter_map(|event| {
                let deleted = event.r#type() == EventType::Delete;
                let kv = event.kv?;
                let value = if deleted { None } else { Some(kv.value) };
                Some(Raw { revision: kv.mod_revision, key: kv.key, value })
            })
            .collect();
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
        let complete = message.events.partition_point(|event| revision(event) < last);
        self.pending = message.events.split_off(complete);

        (complete > 0).then_some(message)
    }
}

/// The revision up to which a response of the watch shows that nothing is still to come.
///
/// With events it is that of the last one: the store may be further. A progress notice vouches for its header.
/// The response that says the watch exists vouches for nothing: its header is the store's revision,
/// and what happened between the watch's start and that revision follows it.
fn heard_up_to(message: &WatchResponse) -> Option<i64> {
    match message.events.last() {
        Some(event) => event.kv.as_ref().map(|kv| kv.mod_revision),
        None if message.created => None,
        None => message.header.as_ref().map(|header| header.revision),
    }
}

fn create(start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        key: Bytes::from_static(keys::ROOT.as_bytes()),
        range_end: keys::end_of(keys::ROOT),
        start_revision,
        // Otherwise etcd sends a lagging watcher up to 1,000 revisions in one message.
        fragment: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Reads the whole registry at one revision.
async fn load(etcd: &Etcd, cache: &Cache) -> Result<i64, StoreError> {
    let start = Bytes::from_static(keys::ROOT.as_bytes());
    let mut pager = Pager::new(etcd, start, keys::end_of(keys::ROOT), 0);

    let mut items = Vec::new();
    while let Some(page) = pager.next(usize::MAX).await? {
        // Copies, so that no page stays in memory as a whole.
        items.extend(page.iter().map(|item| (item.key.to_vec(), Entry::of(item))));
    }

    cache.load(pager.revision(), items);
    Ok(pager.revision())
}

type Reader = oneshot::Sender<i64>;

/// Answers "which revision is the newest?".
#[derive(Clone, Debug)]
pub(crate) struct Newest {
    etcd: Etcd,
    /// To the watch, where the store's progress notices can be relied on: one serves all who wait.
    watch: Arc<ArcSwapOption<mpsc::Sender<Reader>>>,
}

impl Newest {
    pub(crate) fn new(etcd: Etcd) -> Self {
        Self { etcd, watch: Arc::default() }
    }

    /// The store's newest revision, read after this call.
    pub(crate) async fn revision(&self) -> Result<i64, StoreError> {
        if let Some(watch) = self.watch.load_full() {
            let (reader, answer) = oneshot::channel();
            if watch.send(reader).await.is_ok()
                && let Ok(revision) = answer.await
            {
                return Ok(revision);
            }
            // That watch has ended.
        }
        self.etcd.revision().await
    }
}

#[cfg(test)]
mod tests {
    use wire::etcdserverpb::ResponseHeader;
    use wire::mvccpb::KeyValue;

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
            let complete = fragments.complete_revisions(message)?;
            Some((complete.events.len(), heard_up_to(&complete)?))
        };

        assert_eq!(receive(&[5, 6, 7], true), Some((2, 6)));
        assert_eq!(receive(&[7, 7], true), None);
        assert_eq!(receive(&[7, 8], false), Some((5, 8)));
        assert_eq!(receive(&[9], false), Some((1, 9)));
    }

    #[test]
    fn a_watch_that_only_exists_has_heard_nothing() {
        let header = Some(ResponseHeader { revision: 9, ..Default::default() });
        let created = WatchResponse { header, created: true, ..Default::default() };
        assert_eq!(heard_up_to(&created), None);
        let progress = WatchResponse { header, ..Default::default() };
        assert_eq!(heard_up_to(&progress), Some(9));
        let kv = Some(KeyValue { mod_revision: 7, ..Default::default() });
        let events = vec![Event { kv, ..Default::default() }];
        let behind = WatchResponse { header, events, ..Default::default() };
        assert_eq!(heard_up_to(&behind), Some(7));
    }
}
