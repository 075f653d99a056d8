//! The task that follows the marker in the store and writes the journal.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use daemon::{Backoff, Context, ExpiryClock};
use futures::future::OptionFuture;
use history_journal::{Batch, Checkpoint, Journal, JournalError, Record, Scan};
use prost::Message as _;
use storage_format::keys::prefix_range_end;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, sleep_until};
use wire::apiserver::change::Operation;
use wire::apiserver::{Gap, gap};
use wire::mvccpb::KeyValue;

use super::versions::{self, Versions};
use crate::config::HistoryConfig;
use crate::storage::Storage;
use crate::storage::cacher::WatchCache;
use crate::storage::cacher::reflector::is_kms_outage;
use crate::storage::etcd::{Etcd, StoreError};
use crate::storage::pager::Pager;

/// The key that every recorded write overwrites with its [`Record`], in the same transaction.
pub(super) const MARKER_KEY: Bytes = Bytes::from_static(b"/ironclad/history/marker");

/// Followed by the storage key of each purged object, for the API servers that missed the marker.
pub(super) const PURGED_PREFIX: &str = "/ironclad/history/purged/";

/// How long markers are collected, so that a busy cluster syncs the journal only this often.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

/// This many markers are written without further delay, while the watch cache still has their changes.
const MAX_PENDING_MARKERS: usize = 4096;

/// How many changes have their versions read in one transaction. Each may have 3 MiB.
const CHANGES_PER_READ: usize = 16;

/// A batch is written once its versions have this size.
const MAX_BATCH_BYTES: usize = 16 << 20;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long the last markers may delay a shutdown. The next start reads them from the store.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// What readers know about the recorder.
#[derive(Debug, Clone)]
pub(super) enum State {
    Opening,
    /// The journal has every change up to the marker at `revision`.
    Open {
        journal: Arc<Journal>,
        revision: i64,
    },
    /// The journal's file cannot be used. Holds the error.
    Failed(String),
}

/// A request to the recorder.
#[derive(Debug)]
pub(super) enum Command {
    /// Write the markers up to this revision without delay.
    Flush(i64),
    Reencrypt(oneshot::Sender<anyhow::Result<()>>),
}

pub(super) struct Recorder {
    etcd: Etcd,
    cache: Arc<WatchCache>,
    config: HistoryConfig,
    expiry_clock: ExpiryClock,
    ctx: Context,
    state: watch::Sender<State>,
    commands: mpsc::Receiver<Command>,
    journal: Option<Arc<Journal>>,
    checkpoint: Checkpoint,
    /// The markers after the checkpoint that have arrived.
    pending: Vec<KeyValue>,
    backoff: Backoff,
}

impl Recorder {
    pub(super) fn new(
        storage: &Storage,
        config: HistoryConfig,
        ctx: Context,
        state: watch::Sender<State>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        Self {
            etcd: storage.etcd.clone(),
            cache: storage.cache.clone(),
            config,
            expiry_clock: ExpiryClock::new(ctx.clock.clone()),
            ctx,
            state,
            commands,
            journal: None,
            checkpoint: Checkpoint::default(),
            pending: Vec::new(),
            backoff: Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY),
        }
    }

    /// Records until shutdown. No failure of the journal stops the API server.
    pub(super) async fn run(mut self) {
        let shutdown = self.ctx.shutdown.clone();

        while let Some(Err(error)) = shutdown.run_until_cancelled(self.follow()).await {
            self.report(&error);
            shutdown.run_until_cancelled(tokio::time::sleep(self.backoff.delay())).await;
        }

        let _best_effort = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, self.flush()).await;
        self.state.send_replace(State::Failed("the API server is shutting down".to_owned()));
    }

    fn report(&mut self, error: &anyhow::Error) {
        let message = format!("{error:#}");
        if !error.is::<JournalError>() {
            return tracing::info!(error = message, "history watch failed, reconnecting");
        }

        self.journal = None;
        if !matches!(self.state.send_replace(State::Failed(message.clone())), State::Failed(_)) {
            tracing::error!(error = message, "failed to write the history, will retry");
        }
    }

    /// Runs blocking work on the journal.
    async fn with_journal<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Journal) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let journal = self.journal.clone().context("the journal is not open")?;
        self.unblock(move || work(&journal)).await
    }

    async fn unblock<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let joined = self.ctx.tasks.spawn_blocking(work).await;
        joined.map_err(|panic| JournalError::Io(panic.into()))?
    }

    /// Watches the marker from the checkpoint on, until an error occurs.
    async fn follow(&mut self) -> anyhow::Result<()> {
        let mut start_revision = self.resume().await?;
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut markers = self.etcd.watch_key(MARKER_KEY, start_revision).await?;
        let mut flush_at = None;
        let mut awaited_revision = 0;
        loop {
            tokio::select! {
                message = markers.message() => {
                    let message = message?.context("the store closed the watch")?;
                    if message.canceled {
                        let is_compacted = message.compact_revision >= start_revision;
                        anyhow::ensure!(is_compacted, "cancelled: {}", message.cancel_reason);

                        start_revision = self.skip_compacted(message.compact_revision).await?;
                        markers = self.etcd.watch_key(MARKER_KEY, start_revision).await?;
                    }
                    self.pending.extend(message.events.into_iter().filter_map(|event| event.kv));
                }
                Some(command) = self.commands.recv() => match command {
                    Command::Flush(revision) => awaited_revision = awaited_revision.max(revision),
                    Command::Reencrypt(done) => drop(done.send(self.reencrypt().await)),
                },
                Some(()) = OptionFuture::from(flush_at.map(sleep_until)) => self.flush().await?,
                _ = expiry.tick() => {
                    if let Some(cutoff) = self.expiry_clock.cutoff(self.config.max_age().unsigned_abs()) {
                        let oldest_millis = cutoff.as_millisecond();
                        self.with_journal(move |journal| Ok(journal.expire(oldest_millis)?)).await?;
                    }
                }
            }

            let newest = self.pending.last().map_or(0, |marker| marker.mod_revision);
            let is_awaited = (self.checkpoint.revision + 1..=newest).contains(&awaited_revision);
            if is_awaited || self.pending.len() >= MAX_PENDING_MARKERS {
                self.flush().await?;
            }

            let deadline = flush_at.unwrap_or_else(|| Instant::now() + FLUSH_DELAY);
            flush_at = (!self.pending.is_empty()).then_some(deadline);
        }
    }

    /// Opens the journal and reconciles it with the store. Returns the revision to watch from.
    async fn resume(&mut self) -> anyhow::Result<i64> {
        self.pending.clear();
        let store_revision = self.etcd.revision().await?;
        let marker = self.etcd.record_at(&MARKER_KEY, 0).await?;
        let started_millis = self.ctx.clock.now().as_millisecond();
        let latest = marker.as_ref().map(checkpoint_of).unwrap_or_default();

        if self.journal.is_none() {
            let dir = self.config.dir.clone();
            let journal = self.unblock(move || Ok(Journal::open(dir.as_deref())?)).await;
            self.journal = Some(Arc::new(journal.context("cannot open the journal")?));
        }

        match self.with_journal(|journal| Ok(journal.checkpoint()?)).await? {
            None => self.jump_to(latest, gap(0, started_millis, gap::Cause::NotRecorded)).await?,
            Some(own) if was_restored(own, latest) => {
                self.drop_records(move |record| record.change.id > latest.revision).await?;
                let reverted = gap(latest.time_millis, started_millis, gap::Cause::Restored);
                self.jump_to(latest, reverted).await?;
            }
            Some(own) => self.checkpoint = own,
        }
        self.repeat_purges().await?;
        self.publish();

        // The revision of an idle marker is compacted, although no change is missing.
        let idle_until = if self.checkpoint == latest { store_revision } else { 0 };
        Ok(self.checkpoint.revision.max(idle_until) + 1)
    }

    /// Gives up the markers up to a compaction. Returns the revision to watch from.
    async fn skip_compacted(&mut self, compact_revision: i64) -> anyhow::Result<i64> {
        self.flush().await?;

        // If a later marker exists, its version reveals the gap.
        let marker = self.etcd.record_at(&MARKER_KEY, 0).await?;
        let latest = marker.as_ref().map(checkpoint_of).unwrap_or_default();
        if latest.revision <= compact_revision && latest != self.checkpoint {
            let until_millis = latest.time_millis + 1;
            let missed = gap(self.checkpoint.time_millis, until_millis, gap::Cause::NotRecorded);
            self.jump_to(latest, missed).await?;
        }

        self.repeat_purges().await?;
        self.publish();
        Ok(compact_revision + 1)
    }

    async fn jump_to(&mut self, checkpoint: Checkpoint, gap: Gap) -> anyhow::Result<()> {
        self.append(Batch { gaps: vec![gap], checkpoint, ..Batch::default() }).await
    }

    async fn append(&mut self, batch: Batch) -> anyhow::Result<()> {
        let checkpoint = batch.checkpoint;
        let max_bytes = u64::from(self.config.max_size_mb) << 20;
        self.with_journal(move |journal| Ok(journal.append(batch, max_bytes)?)).await?;

        self.checkpoint = checkpoint;
        self.backoff.reset();
        Ok(())
    }

    fn publish(&self) {
        if let Some(journal) = self.journal.clone() {
            self.state.send_replace(State::Open { journal, revision: self.checkpoint.revision });
        }
    }

    /// Writes the pending markers to the journal, with the versions of their objects.
    async fn flush(&mut self) -> anyhow::Result<()> {
        let markers = std::mem::take(&mut self.pending);
        let mut batch = Batch { checkpoint: self.checkpoint, ..Batch::default() };
        let mut batch_bytes = 0;
        let mut has_purge = false;

        for chunk in markers.chunks(CHANGES_PER_READ) {
            let records: Vec<Record> =
                chunk.iter().filter_map(|item| advance(&mut batch, item)).collect();
            has_purge |= records.iter().any(|record| record.change.operation() == Operation::Purge);

            let sealed = self.sealed_versions(&records).await?;
            batch_bytes += sealed.iter().map(Bytes::len).sum::<usize>();
            batch.changes.extend(records.into_iter().zip(sealed));

            if batch_bytes >= MAX_BATCH_BYTES {
                let next = Batch { checkpoint: batch.checkpoint, ..Batch::default() };
                self.append(std::mem::replace(&mut batch, next)).await?;
                batch_bytes = 0;
            }
        }

        if batch.checkpoint != self.checkpoint {
            self.append(batch).await?;
        }
        if has_purge {
            self.repeat_purges().await?;
        }
        self.publish();
        Ok(())
    }

    /// Returns the sealed versions of each record. The watch cache has them unless one of the two watches lags.
    async fn sealed_versions(&self, records: &[Record]) -> anyhow::Result<Vec<Bytes>> {
        let mut all = Vec::with_capacity(records.len());
        for record in records {
            if reads_of(record).next().is_none() {
                all.push(Bytes::new());
            } else if let Some(versions) = self.cached_versions(record) {
                all.push(versions.seal(&self.etcd, &record.storage_key)?);
            } else {
                all.extend(self.read_versions(&records[all.len()..]).await?);
                break;
            }
        }
        Ok(all)
    }

    fn cached_versions(&self, record: &Record) -> Option<Versions> {
        let change = self.cache.change(&record.storage_key, record.change.id)?;
        let after = match record.change.operation() {
            Operation::Update if change.deleted => return None,
            Operation::Update => change.entry.stored_json()?,
            _ => Bytes::new(),
        };
        Some(Versions { before: change.before.as_ref()?.stored_json()?, after })
    }

    /// Reads and seals the versions of each record. They are empty if the store no longer has them.
    async fn read_versions(&self, records: &[Record]) -> anyhow::Result<Vec<Bytes>> {
        let reads: Vec<(Bytes, i64)> = records.iter().flat_map(reads_of).collect();
        let mut values = match self.etcd.values_at(&reads).await {
            Ok(values) => values.into_iter(),
            Err(StoreError::Compacted | StoreError::TooLarge) if records.len() > 1 => {
                let mut all = Vec::new();
                for record in records.chunks(1) {
                    all.extend(Box::pin(self.read_versions(record)).await?);
                }
                return Ok(all);
            }
            Err(StoreError::Compacted) => return Ok(vec![Bytes::new()]),
            Err(error) => return Err(error.into()),
        };

        let mut all = Vec::new();
        for record in records {
            let stored = values.by_ref().take(reads_of(record).count()).collect();
            all.push(self.seal(&record.storage_key, stored).await?);
        }
        Ok(all)
    }

    /// Seals the stored values before and, for an update, after a change.
    async fn seal(&self, storage_key: &[u8], stored: Vec<Option<Bytes>>) -> anyhow::Result<Bytes> {
        let mut decoded = Vec::new();
        for value in stored {
            let Some(value) = value else { return Ok(Bytes::new()) };
            match self.etcd.decode(storage_key, value).await {
                Ok(json) => decoded.push(json),
                Err(error) if is_kms_outage(&self.etcd, &error) => return Err(error.into()),
                Err(_) => return Ok(Bytes::new()),
            }
        }

        let mut decoded = decoded.into_iter();
        let Some(before) = decoded.next() else { return Ok(Bytes::new()) };
        let versions = Versions { before, after: decoded.next().unwrap_or_default() };
        Ok(versions.seal(&self.etcd, storage_key)?)
    }

    /// Drops the changes that precede a purge of their object.
    async fn repeat_purges(&mut self) -> anyhow::Result<()> {
        let start = Bytes::from_static(PURGED_PREFIX.as_bytes());
        let mut pager = Pager::new(&self.etcd, start, prefix_range_end(PURGED_PREFIX), 0);
        let mut purges = std::collections::HashMap::new();
        while let Some(page) = pager.next(usize::MAX).await? {
            purges.extend(
                page.into_iter()
                    .map(|entry| (entry.key.slice(PURGED_PREFIX.len()..), entry.revision)),
            );
        }
        if purges.is_empty() {
            return Ok(());
        }

        self.drop_records(move |record| {
            purges.get(&record.storage_key).is_some_and(|revision| record.change.id < *revision)
        })
        .await
    }

    async fn drop_records(
        &mut self,
        is_dropped: impl Fn(&Record) -> bool + Send + 'static,
    ) -> anyhow::Result<()> {
        let rewritten = self.with_journal(move |journal| {
            let any = Scan { namespace: None, ids: 0..i64::MAX, since_millis: 0, limit: 1 };
            if journal.scan(&any, &mut &is_dropped)?.is_empty() {
                return Ok(None);
            }
            journal.rewrite(|record, sealed| Ok((!is_dropped(record)).then_some(sealed))).map(Some)
        });

        if let Some(journal) = rewritten.await? {
            self.journal = Some(Arc::new(journal));
        }
        Ok(())
    }

    async fn reencrypt(&mut self) -> anyhow::Result<()> {
        let etcd = self.etcd.clone();
        let runtime = Handle::current();
        let rewritten = self.with_journal(move |journal| {
            journal.rewrite(|record, sealed| {
                runtime.block_on(versions::reencrypt(&etcd, &record.storage_key, sealed)).map(Some)
            })
        });

        self.journal = Some(Arc::new(rewritten.await?));
        self.publish();
        Ok(())
    }
}

fn gap(from_millis: i64, until_millis: i64, cause: gap::Cause) -> Gap {
    Gap { from_millis, until_millis, cause: cause.into() }
}

fn checkpoint_of(marker: &KeyValue) -> Checkpoint {
    let time_millis =
        Record::decode(marker.value.clone()).map_or(0, |record| record.change.time_millis);
    Checkpoint { revision: marker.mod_revision, version: marker.version, time_millis }
}

/// Returns whether the store's `latest` marker cannot be the journal's `own` or a successor of it.
fn was_restored(own: Checkpoint, latest: Checkpoint) -> bool {
    own != latest && (latest.version <= own.version || latest.revision <= own.revision)
}

/// Moves the checkpoint of `batch` to `marker`, and notes a gap if markers are missing in between.
fn advance(batch: &mut Batch, marker: &KeyValue) -> Option<Record> {
    let mut record = Record::decode(marker.value.clone()).ok()?;
    record.change.id = marker.mod_revision;

    let previous = batch.checkpoint;
    let time_millis = record.change.time_millis;
    if marker.version != previous.version + 1 || record.follows_gap {
        batch.gaps.push(gap(previous.time_millis, time_millis, gap::Cause::NotRecorded));
    }

    batch.checkpoint =
        Checkpoint { revision: marker.mod_revision, version: marker.version, time_millis };
    Some(record)
}

/// Returns the key and revision of each version of a change. A creation needs none: it is undone
/// by a deletion, and the next change has the object as it was created.
fn reads_of(record: &Record) -> impl Iterator<Item = (Bytes, i64)> {
    let id = record.change.id;
    let revisions = match record.change.operation() {
        Operation::Update => id - 1..id + 1,
        Operation::Delete => id - 1..id,
        Operation::Create | Operation::Purge => id..id,
    };
    revisions.map(|revision| (record.storage_key.clone(), revision))
}
