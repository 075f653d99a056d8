//! The on-disk backend: every change, keyed by revision and packed into blocks. This is the only
//! module that uses sled.
//!
//! The backend is a cache, and the WAL and snapshots are the source of truth. It is reused after a
//! restart only if it was closed cleanly and its files are unchanged. Otherwise it is deleted and
//! rebuilt.

mod integrity;
mod rewrite;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::ops::Bound;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use daemon::{Disk as _, SystemDisk};
use parking_lot::{
    MappedRecursiveRwLockReadGuard, Mutex, RecursiveRwLock, RecursiveRwLockReadGuard,
};
use prost::Message as _;
use tokio_util::sync::CancellationToken;
use wire::mvccpb::Event;

use crate::apply::{AlarmChange, ApplyBatch, StateMachine};
use crate::auth::AuthStore;
use crate::entry::EntryId;
use crate::lessor::LeaseChange;
use crate::membership::Membership;
use crate::mvcc::record::{self, MvccMetadata, REVISION_BYTES};
use crate::mvcc::{self, Backend, LARGE_BYTES, MvccStore, Revision, RevisionEvents};
use crate::storage::block::{self, Block, BlockBuilder};
use integrity::Integrity;
pub use rewrite::Rewrite;
use rewrite::RewriteState;

/// Key prefix of event blocks, followed by the block's first revision.
const EVENTS_PREFIX: u8 = b'b';
/// Key prefix of the blocks that hold large values.
const VALUES_PREFIX: u8 = b'v';
const LEASE_PREFIX: u8 = b'l';
const ALARM_PREFIX: u8 = b'a';

/// Key of the applied index. The name changes with each layout, so that an older backend looks
/// empty and is rebuilt.
const APPLIED_KEY: &[u8] = b"mark 4";
const MEMBERS_KEY: &[u8] = b"p";
const AUTH_KEY: &[u8] = b"u";
const KEY_BYTES: usize = 1 + REVISION_BYTES;
const CACHE_BYTES: u64 = 16 << 20;

/// How often sled collects its garbage. It then syncs its file, even if nothing has changed.
const CLEANING_INTERVAL_MS: u64 = 60_000;
const STATE_DIR: &str = "state";
const MARK_FILE: &str = "state.mark";

/// Closing a database waits up to ten seconds for its background tasks.
const CLOSE_POLLS: u32 = 5000;
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Number of blocks per write batch during a rebuild or compaction.
const BATCH_BLOCKS: usize = 64;

/// Size limit of a batch during a rebuild. A block with a large value can be 1.5 MiB.
const BATCH_BYTES: usize = 8 << 20;

/// The sled-based backend.
#[derive(Debug)]
pub struct DiskBackend {
    /// `None` once closed.
    db: RecursiveRwLock<Option<sled::Db>>,
    dir: PathBuf,
    mark_file: PathBuf,
    deferred: Mutex<DeferredDeletes>,
    rewrite: Mutex<RewriteState>,
    integrity: Integrity,
    has_buffered_writes: AtomicBool,
    /// Cancelled when a read finds data missing.
    damaged: CancellationToken,
    /// Keeps other processes out of the data directory.
    _lock: Option<File>,
}

/// Compacted revisions whose deletion is deferred while readers exist.
#[derive(Debug, Default)]
struct DeferredDeletes {
    readers: usize,
    removed: BTreeSet<Revision>,
}

/// Defers the deletion of compacted values, so that a later clone of the state machine stays
/// readable.
#[derive(Debug)]
pub struct ReadGuard<'a>(&'a DiskBackend);

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.deferred.lock().readers -= 1;
    }
}

/// A failure to open, read or write the backend.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// A disk operation failed.
    #[error("state: {0}")]
    Io(#[from] io::Error),
    /// sled returned an error.
    #[error("state: {0}")]
    Database(#[from] sled::Error),
    /// Another process uses the data directory.
    #[error("cannot lock {0}: another store process is using this data directory")]
    InUse(PathBuf),
    /// The database panicked on damaged files.
    #[error("state: the database panicked")]
    Panicked,
    /// The database hangs on damaged files.
    #[error("state: the files are damaged and reading them stalled; start again to rebuild them")]
    Stalled,
}

impl DiskBackend {
    /// Opens the backend in `dir`, discarding its contents if they cannot be trusted.
    ///
    /// # Errors
    /// Fails on disk errors, or if another process has it open.
    pub fn open(dir: &Path) -> Result<Self, BackendError> {
        let state_dir = dir.join(STATE_DIR);
        let mark_file = dir.join(MARK_FILE);
        let lock = integrity::lock(dir)?;

        let integrity = integrity::check(&state_dir, &mark_file);
        integrity::mark_open(&mark_file)?;
        let mut backend = Self {
            db: RecursiveRwLock::new(None),
            dir: state_dir,
            mark_file,
            deferred: Mutex::default(),
            rewrite: Mutex::default(),
            integrity,
            has_buffered_writes: AtomicBool::new(false),
            damaged: CancellationToken::new(),
            _lock: lock,
        };

        if integrity != Integrity::Unusable {
            let opened = std::panic::catch_unwind(AssertUnwindSafe(|| open_database(&backend.dir)));
            match opened.map_err(|_| BackendError::Panicked).and_then(|db| Ok(db?)) {
                Ok(db) => *backend.db.get_mut() = Some(db),
                Err(error) => tracing::warn!(%error, "state is damaged; rebuilding it"),
            }
        }
        if backend.is_closed() {
            backend.recreate()?;
        }
        Ok(backend)
    }

    /// Returns whether a backend was ever opened below `dir`.
    #[must_use]
    pub fn exists(disk: &impl daemon::Disk, dir: &Path) -> bool {
        [MARK_FILE, STATE_DIR].iter().any(|name| super::data_dir::exists(disk, &dir.join(name)))
    }

    /// Replaces the backend with an empty one.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn recreate(&mut self) -> Result<(), BackendError> {
        if let Some(db) = self.db.get_mut().take()
            && let Err(error) = close_database(db, &self.dir)
        {
            tracing::warn!(%error, "failed to close the state before replacing it");
        }
        *self.rewrite.get_mut() = RewriteState::default();
        self.integrity = Integrity::Unusable;
        if self.dir.is_dir() {
            std::fs::remove_dir_all(&self.dir)?;
        } else if self.dir.exists() {
            std::fs::remove_file(&self.dir)?;
        }

        *self.db.get_mut() = Some(open_database(&self.dir)?);
        self.integrity = Integrity::Verified;
        self.damaged = CancellationToken::new();
        Ok(())
    }

    /// Whether the files matched their checksum and no read has failed since.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.integrity == Integrity::Verified && !self.damaged.is_cancelled()
    }

    /// Returns whether `close` was called.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.db().is_err()
    }

    /// Records that data is missing from the backend, so that the next start rebuilds it.
    pub fn report_damage(&self) {
        self.damaged.cancel();
    }

    /// Completes when damage is reported.
    pub async fn damaged(&self) {
        self.damaged.cancelled().await;
    }

    fn db(&self) -> sled::Result<MappedRecursiveRwLockReadGuard<'_, sled::Db>> {
        RecursiveRwLockReadGuard::try_map(self.db.read(), Option::as_ref)
            .map_err(|_| sled::Error::Unsupported("the state is closed".to_owned()))
    }

    /// The index of the last applied entry; 0 if the state is empty or damaged.
    ///
    /// # Errors
    /// When reading stalls.
    pub fn applied_index(&self) -> Result<u64, BackendError> {
        let applied_id = self
            .read_at_startup(|db, _| Ok(db.get(APPLIED_KEY)?.and_then(|m| decode_applied(&m))))?;
        Ok(applied_id.map_or(0, |(applied_id, _)| applied_id.index))
    }

    /// Reads the whole state. Returns `None` if it is empty or damaged.
    ///
    /// # Errors
    /// When reading stalls.
    pub fn load(&self) -> Result<Option<StateMachine>, BackendError> {
        self.read_at_startup(Self::read_all)
    }

    /// Runs `read` on files that may be damaged. A failure yields `None` and is reported as damage.
    fn read_at_startup<T: Send + 'static>(
        &self,
        read: impl FnOnce(&sled::Db, &AtomicU64) -> Result<Option<T>, BackendError> + Send + 'static,
    ) -> Result<Option<T>, BackendError> {
        let db = self.db()?.clone();
        let result = integrity::supervise_read(move |progress| read(&db, progress));

        match result.inspect_err(|_| self.report_damage()) {
            Err(BackendError::Stalled) => Err(BackendError::Stalled),
            Err(error) => {
                tracing::warn!(%error, "state is damaged; rebuilding it");
                Ok(None)
            }
            other => other,
        }
    }

    fn read_all(db: &sled::Db, progress: &AtomicU64) -> Result<Option<StateMachine>, BackendError> {
        let Some(applied_id) = db.get(APPLIED_KEY)? else { return Ok(None) };
        let Some((applied_id, mut metadata)) = decode_applied(&applied_id) else { return Ok(None) };
        for item in db.scan_prefix([LEASE_PREFIX]) {
            progress.fetch_add(1, Ordering::Relaxed);
            let (key, value) = item?;
            metadata.leases.extend(read_i64(&key[1..]).zip(read_i64(&value)));
        }

        for item in db.scan_prefix([ALARM_PREFIX]) {
            let (key, _) = item?;
            let kind = key.get(9..).and_then(read_i64).and_then(|n| i32::try_from(n).ok());
            let member = key.get(1..9).and_then(read_i64).map(i64::cast_unsigned);
            metadata.alarms.extend(member.zip(kind));
        }

        let members = db.get(MEMBERS_KEY)?.and_then(|bytes| Membership::decode(&*bytes).ok());
        let Some(members) = members else { return Ok(None) };
        let auth = match db.get(AUTH_KEY)? {
            Some(bytes) => AuthStore::decode(&*bytes).ok(),
            None => Some(AuthStore::default()),
        };

        let Some(auth) = auth else { return Ok(None) };
        let mut mvcc = MvccStore::from_metadata(&metadata);
        for item in db.scan_prefix([EVENTS_PREFIX]) {
            progress.fetch_add(1, Ordering::Relaxed);
            let (_, block) = item?;
            let Some(block) = block::decompress(&block) else { return Ok(None) };

            for (at, bytes) in block::records(&block) {
                let Some((event, size)) = block::decode_record(bytes) else { return Ok(None) };
                mvcc.load_from_backend(at, &event, size);
            }
        }

        Ok(Some(StateMachine { mvcc, members, auth, entry_id: applied_id }))
    }

    /// Replaces the backend's contents with a complete state.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn rebuild(&self, applied: &StateMachine) -> Result<(), BackendError> {
        self.rebuild_with(applied, &())
    }

    /// Like `rebuild`, but reads the state's evicted values from `values`.
    ///
    /// # Errors
    /// Fails on disk errors, or if a value is missing.
    pub fn rebuild_with(
        &self,
        applied: &StateMachine,
        values: &dyn Backend,
    ) -> Result<(), BackendError> {
        let StateMachine { mvcc, members, auth, entry_id: applied_id } = applied;

        // A rewrite in progress starts again.
        self.rewrite.lock().discard_copy()?;

        // Remove the applied index first, so that a partial rebuild never looks complete.
        self.db()?.remove(APPLIED_KEY)?;
        self.db()?.clear()?;

        let mut writer = BlockWriter::default();
        mvcc.for_each_record(values, |at, event| {
            writer.add(at, event);
            if writer.blocks >= BATCH_BLOCKS || writer.bytes >= BATCH_BYTES {
                writer.blocks = 0;
                writer.bytes = 0;
                let batch = std::mem::take(&mut writer.batch);
                self.db().and_then(|db| db.apply_batch(batch)).map_err(io::Error::other)?;
            }

            Ok(())
        })?;

        self.db()?.apply_batch(writer.finish())?;
        let metadata = mvcc.metadata();
        self.write(&ApplyBatch {
            entry_id: *applied_id,
            members: Some(members.clone()),
            auth: Some(auth.clone()),
            revision: metadata.revision,
            compacted: metadata.compacted,
            leases: metadata
                .leases
                .iter()
                .map(|&(id, ttl_s)| LeaseChange::Granted { id, ttl_s })
                .collect(),
            alarms: metadata
                .alarms
                .iter()
                .map(|&(member, kind)| AlarmChange { member, kind, raised: true })
                .collect(),
            ..ApplyBatch::default()
        })
    }

    /// Atomically writes an apply batch, then deletes the revisions that it compacted.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn write(&self, applied_batch: &ApplyBatch) -> Result<(), BackendError> {
        let removed: BTreeSet<Revision> = applied_batch.removed.iter().copied().collect();
        let mut writer = BlockWriter::default();
        for changes in &applied_batch.changes {
            for (sub, event) in changes.events.iter().enumerate() {
                let sub = u32::try_from(sub).unwrap_or(u32::MAX);
                let at = Revision { main: changes.main, sub };
                if !removed.contains(&at) {
                    writer.add(at, event);
                }
            }
        }

        let mut batch = writer.finish();
        let lease_key = |id: i64| [&[LEASE_PREFIX][..], &id.to_be_bytes()].concat();
        for change in &applied_batch.leases {
            match *change {
                LeaseChange::Granted { id, ttl_s } => {
                    batch.insert(lease_key(id), &ttl_s.to_be_bytes())
                }
                LeaseChange::Revoked { id } => batch.remove(lease_key(id)),
            }
        }

        for AlarmChange { member, kind, raised } in &applied_batch.alarms {
            let kind = i64::from(*kind).to_be_bytes();
            let key = [&[ALARM_PREFIX][..], &member.to_be_bytes(), &kind].concat();
            if *raised { batch.insert(key, &[]) } else { batch.remove(key) }
        }

        if let Some(members) = &applied_batch.members {
            batch.insert(MEMBERS_KEY, members.encode_to_vec());
        }
        if let Some(auth) = &applied_batch.auth {
            batch.insert(AUTH_KEY, auth.encode_to_vec());
        }

        batch.insert(APPLIED_KEY, encode_applied(applied_batch));
        self.apply_batch(batch)?;
        self.delete_revisions(removed)
    }

    /// Writes to the database, and to the copy of a rewrite in progress.
    fn apply_batch(&self, batch: sled::Batch) -> sled::Result<()> {
        self.rewrite.lock().mirror(&batch);
        self.db()?.apply_batch(batch)?;
        self.has_buffered_writes.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether [`Self::flush`] has anything to write.
    #[must_use]
    pub fn has_buffered_writes(&self) -> bool {
        self.has_buffered_writes.load(Ordering::Relaxed)
    }

    /// Writes sled's buffers to its file, before the disk can fill up.
    ///
    /// # Errors
    /// Fails on disk errors. So does each later write.
    pub fn flush(&self) -> Result<(), BackendError> {
        self.has_buffered_writes.store(false, Ordering::Relaxed);
        self.db()?.flush()?;
        Ok(())
    }

    /// Defers the deletion of compacted values until the guard is dropped.
    #[must_use]
    pub fn read_guard(&self) -> ReadGuard<'_> {
        self.deferred.lock().readers += 1;
        ReadGuard(self)
    }

    /// Deletes these and any deferred revisions, unless a read guard exists. The next compaction
    /// removes what a crash leaves behind.
    fn delete_revisions(&self, mut removed: BTreeSet<Revision>) -> Result<(), BackendError> {
        {
            let mut deferred = self.deferred.lock();
            if deferred.readers > 0 {
                deferred.removed.append(&mut removed);
                return Ok(());
            }

            removed.append(&mut deferred.removed);
        }

        self.delete_in_family(EVENTS_PREFIX, &removed)?;
        self.delete_in_family(VALUES_PREFIX, &removed)
    }

    /// Rewrites the blocks of one key prefix without the `removed` revisions.
    fn delete_in_family(
        &self,
        family: u8,
        removed: &BTreeSet<Revision>,
    ) -> Result<(), BackendError> {
        let mut batch = sled::Batch::default();
        let mut count = 0;
        let mut next = removed.first().copied();

        while let Some(at) = next {
            let containing = self.find_block(family, at)?;
            let last = containing.as_ref().and_then(|(_, block)| block::records(block).last());
            let Some(((key, block), (last, _))) =
                containing.as_ref().zip(last).filter(|f| f.1.0 >= at)
            else {
                // No block contains this revision, so skip to the next block.
                let after = (
                    Bound::Excluded(block_key(family, at)),
                    Bound::Excluded([family + 1; KEY_BYTES]),
                );

                let Some((block_start, _)) = self.db()?.range(after).next().transpose()? else {
                    break;
                };
                let block_start =
                    block_start.get(1..).and_then(record::decode_revision).unwrap_or(at);
                next = removed.range(block_start..).next().copied();
                continue;
            };

            next = removed.range((Bound::Excluded(last), Bound::Unbounded)).next().copied();
            batch.remove(key);

            if let Some((first, remaining)) =
                block::remove_revisions(block, |at| removed.contains(&at))
            {
                batch.insert(&self::block_key(family, first)[..], block::compress(&remaining));
            }

            count += 1;
            if count % BATCH_BLOCKS == 0 {
                self.apply_batch(std::mem::take(&mut batch))?;
            }
        }

        self.apply_batch(batch)?;
        Ok(())
    }

    /// Returns the block of `family` that would contain revision `at`, with its key.
    fn find_block(&self, family: u8, at: Revision) -> sled::Result<Option<(sled::IVec, Vec<u8>)>> {
        let stored =
            self.db()?.range(&[family][..]..=&block_key(family, at)[..]).next_back().transpose()?;
        stored.map(|(key, block)| Ok((key, decompress_block(&block)?))).transpose()
    }

    /// Reads one value, reusing the most recently read block if possible.
    fn read_value(
        &self,
        (at, size): (Revision, u32),
        last_block: &mut Option<(u8, Vec<u8>)>,
    ) -> sled::Result<Option<Bytes>> {
        let family = family_of(size);
        let find_value = |block: &Vec<u8>| {
            block::records(block).find(|(revision, _)| *revision == at).map(|(_, bytes)| {
                if family == VALUES_PREFIX {
                    return Some(Bytes::copy_from_slice(bytes));
                }
                block::decode_record(bytes)?.0.kv.map(|kv| kv.value)
            })
        };

        let cached = last_block.as_ref().filter(|(cached_family, _)| *cached_family == family);
        if let Some(value) = cached.and_then(|(_, block)| find_value(block)) {
            return Ok(value);
        }

        let Some((_, block)) = self.find_block(family, at)? else { return Ok(None) };
        let value = find_value(&block).flatten();
        *last_block = Some((family, block));
        Ok(value)
    }

    /// Assembles one revision's events and loads their large values. Returns `None` if there are no
    /// events.
    fn assemble_events(
        &self,
        main: i64,
        events: Vec<(Revision, Event, u32)>,
    ) -> sled::Result<Option<RevisionEvents>> {
        let mut last_block = None;
        let mut filled = Vec::with_capacity(events.len());
        for (at, mut event, size) in events {
            if let Some(kv) = event.kv.as_mut().filter(|_| size as usize >= LARGE_BYTES) {
                // The value is lost, unless it was just compacted. The caller checks for compaction
                // first.
                let missing_value = || sled::Error::ReportableBug(format!("no value of {at:?}"));
                kv.value =
                    self.read_value((at, size), &mut last_block)?.ok_or_else(missing_value)?;
            }

            filled.push(event);
        }

        Ok((!filled.is_empty()).then(|| RevisionEvents { main, events: filled.into() }))
    }

    fn changes_on_disk(
        &self,
        from: i64,
        to: i64,
        bytes_max: usize,
    ) -> sled::Result<Vec<RevisionEvents>> {
        let from = Revision { main: from, sub: 0 };
        let to = Revision { main: to, sub: u32::MAX };

        // The first revision may be in the middle of a block.
        let first = self.find_block(EVENTS_PREFIX, from)?;
        let first =
            first.map_or_else(|| block_key(EVENTS_PREFIX, from).to_vec(), |(key, _)| key.to_vec());
        let mut revisions: Vec<RevisionEvents> = Vec::new();
        let mut main = from.main;
        let mut events = Vec::new();
        let mut bytes = 0;

        for item in self.db()?.range(first..=block_key(EVENTS_PREFIX, to).to_vec()) {
            let (_, block) = item?;
            for (at, record) in block::records(&decompress_block(&block)?) {
                if at < from || at > to {
                    continue;
                }

                if at.main != main {
                    revisions.extend(self.assemble_events(main, std::mem::take(&mut events))?);
                    if bytes >= bytes_max {
                        return Ok(revisions);
                    }
                    main = at.main;
                }

                let Some((event, size)) = block::decode_record(record) else { continue };
                bytes += record.len() + size as usize;
                events.push((at, event, size));
            }
        }

        revisions.extend(self.assemble_events(main, events)?);
        Ok(revisions)
    }

    /// Returns the size on disk in bytes.
    #[must_use]
    pub fn size_on_disk(&self) -> u64 {
        self.db().and_then(|db| db.size_on_disk()).unwrap_or(0)
    }

    /// Flushes and closes the backend so that the next start can reuse it.
    ///
    /// # Errors
    /// Fails on disk errors, in which case the next start rebuilds it.
    pub fn close(&self) -> Result<(), BackendError> {
        let Some(db) = self.db.write().take() else { return Ok(()) };
        if self.damaged.is_cancelled() {
            return Ok(());
        }

        db.flush()?;
        let mut rewrite = self.rewrite.lock();
        close_database(db, rewrite.active_dir().unwrap_or(&self.dir))?;
        rewrite.move_into_place(&self.dir)?;
        sync_recursive(&self.dir)?;
        Ok(integrity::mark_closed(&self.dir, &self.mark_file, self.integrity)?)
    }
}

impl Backend for DiskBackend {
    fn values(&self, locations: &[(Revision, u32)]) -> Vec<Option<Bytes>> {
        let mut values = vec![None; locations.len()];
        let mut last_block = None;

        if self.is_closed() {
            return values;
        }

        for i in read_order(locations) {
            values[i] = self.read_value(locations[i], &mut last_block).unwrap_or_else(|error| {
                tracing::error!(%error, main = locations[i].0.main, "failed to read an evicted value from the backend");
                None
            });
        }

        if values.contains(&None) {
            self.report_damage();
        }

        values
    }

    fn changes(
        &self,
        from: i64,
        to: i64,
        bytes_max: usize,
    ) -> Result<Vec<RevisionEvents>, mvcc::Error> {
        self.changes_on_disk(from, to, bytes_max).map_err(|error| {
            tracing::error!(%error, from, to, "cannot read history");
            mvcc::Error::Corrupt
        })
    }
}

/// Returns the key prefix of the blocks that hold a value of `size` bytes.
fn family_of(size: u32) -> u8 {
    if size as usize >= LARGE_BYTES { VALUES_PREFIX } else { EVENTS_PREFIX }
}

/// Returns the indexes of `locations` in the order of their blocks, so that each block is loaded once.
fn read_order(locations: &[(Revision, u32)]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..locations.len());
    order.sort_unstable_by_key(|&index| {
        let (revision, size) = locations[index];
        (family_of(size), revision)
    });
    order
}

/// Packs events into blocks and collects them in a sled batch.
#[derive(Debug, Default)]
struct BlockWriter {
    changes: BlockBuilder,
    values: BlockBuilder,
    batch: sled::Batch,
    blocks: usize,
    bytes: usize,
}

impl BlockWriter {
    fn add(&mut self, at: Revision, event: &Event) {
        let block = self.changes.add(at, |out| block::encode_record(event, out));
        self.put(EVENTS_PREFIX, block);

        if let Some(value) = block::large_value(event) {
            let block = self.values.add(at, |out| out.extend_from_slice(value));
            self.put(VALUES_PREFIX, block);
        }
    }

    fn put(&mut self, family: u8, block: Option<Block>) {
        if let Some((first, block)) = block {
            self.batch.insert(&self::block_key(family, first)[..], block::compress(&block));
            self.blocks += 1;
            self.bytes += block.len();
        }
    }

    fn finish(mut self) -> sled::Batch {
        let changes = self.changes.take();
        let values = self.values.take();
        self.put(EVENTS_PREFIX, changes);
        self.put(VALUES_PREFIX, values);
        self.batch
    }
}

/// Decompresses a stored block.
fn decompress_block(stored: &[u8]) -> sled::Result<Vec<u8>> {
    let damaged = || sled::Error::ReportableBug("a block is damaged".to_owned());
    block::decompress(stored).ok_or_else(damaged)
}

fn open_database(path: &Path) -> sled::Result<sled::Db> {
    daemon::private_files::create_dir(path)?;

    // sled chooses the modes of its own files.
    for dir in [path.to_owned(), path.join("blobs")] {
        daemon::private_files::restrict_new_entries(&dir);
    }

    sled::Config::new()
        .path(path)
        .cache_capacity(CACHE_BYTES)
        .mode(sled::Mode::HighThroughput)
        .flush_every_ms(Some(CLEANING_INTERVAL_MS))
        .open()
}

/// Closes the database in `path`, and waits until its files no longer change.
///
/// sled's thread pool outlives the database, and deletes blobs after it has reported a flush as
/// complete. Its tasks share the lock on the main file, so they are finished when that is free.
fn close_database(db: sled::Db, path: &Path) -> io::Result<()> {
    drop(db);

    let main_file = File::open(path.join("db"))?;
    for _ in 0..CLOSE_POLLS {
        match main_file.try_lock() {
            Ok(()) => return main_file.unlock(),
            Err(TryLockError::WouldBlock) => std::thread::sleep(CLOSE_POLL_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }

    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        "the database is still writing after it was closed",
    ))
}

fn block_key(family: u8, at: Revision) -> [u8; KEY_BYTES] {
    let mut key = [family; KEY_BYTES];
    key[1..].copy_from_slice(&record::encode_revision(at));
    key
}

fn read_i64(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.get(..8)?.try_into().ok()?))
}

/// Encodes the value of `APPLIED_KEY`: index, term, revision and compaction revision, each 8 bytes
/// big-endian.
fn encode_applied(applied_batch: &ApplyBatch) -> Vec<u8> {
    let numbers = [
        applied_batch.entry_id.index.cast_signed(),
        applied_batch.entry_id.term.cast_signed(),
        applied_batch.revision,
        applied_batch.compacted,
    ];
    numbers.map(i64::to_be_bytes).concat()
}

fn decode_applied(bytes: &[u8]) -> Option<(EntryId, MvccMetadata)> {
    let applied_id = EntryId {
        index: read_i64(bytes)?.cast_unsigned(),
        term: read_i64(bytes.get(8..)?)?.cast_unsigned(),
    };

    let revision = read_i64(bytes.get(16..)?)?;
    let compacted = read_i64(bytes.get(24..)?)?;
    Some((applied_id, MvccMetadata { revision, compacted, ..MvccMetadata::default() }))
}

fn sync_recursive(dir: &Path) -> io::Result<()> {
    for item in std::fs::read_dir(dir)? {
        let path = item?.path();
        if path.is_dir() {
            sync_recursive(&path)?;
        } else {
            File::open(&path)?.sync_all()?;
        }
    }

    SystemDisk.sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn put(main: i64, value: &'static [u8]) -> RevisionEvents {
        let kv = wire::mvccpb::KeyValue {
            key: Bytes::from_static(b"key"),
            value: Bytes::from_static(value),
            mod_revision: main,
            ..Default::default()
        };

        let event = wire::mvccpb::Event { kv: Some(kv), ..Default::default() };
        RevisionEvents { main, events: Arc::from(vec![event]) }
    }

    #[test]
    fn alternating_large_and_small_values_are_read_block_by_block() {
        // The API server writes each object together with a small record for its history.
        let large = u32::try_from(LARGE_BYTES).unwrap();
        let write = |main| [(Revision { main, sub: 0 }, large), (Revision { main, sub: 1 }, 100)];

        assert_eq!(read_order(&[write(1), write(3), write(2)].concat()), [1, 5, 3, 0, 4, 2]);
    }

    #[test]
    fn writes_during_a_rewrite_reach_the_new_files() {
        let dir = tempfile::tempdir().unwrap();
        let backend = DiskBackend::open(dir.path()).unwrap();
        let at = |main: i64| Revision { main, sub: 0 };
        let write = |main: i64, removed| {
            let changes = vec![put(main, b"value")];
            backend.write(&ApplyBatch { changes, removed, ..ApplyBatch::default() }).unwrap();
        };
        (1..=20).for_each(|main| write(main, Vec::new()));

        // Each round deletes an entry that has been copied, and one that has not.
        for round in 1..=2 {
            assert!((0..5).all(|_| backend.continue_rewrite(1).unwrap().is_none()));
            write(20 + round, vec![at(round), at(15 + round)]);
            assert!(backend.value(at(10), 0).is_some());
            assert!(matches!(backend.continue_rewrite(usize::MAX), Ok(Some(Rewrite::Done))));
        }

        // An unfinished rewrite leaves nothing behind.
        assert!(backend.continue_rewrite(1).unwrap().is_none());
        backend.close().unwrap();
        drop(backend);

        let backend = DiskBackend::open(dir.path()).unwrap();
        let stored = backend.changes(1, 22, usize::MAX).unwrap();
        let expected = (3..=22).filter(|main| ![16, 17].contains(main));
        assert_eq!(Vec::from_iter(stored.iter().map(|key| key.main)), Vec::from_iter(expected));
        assert!(!backend.dir.join("rewrite-3").exists());
    }

    #[test]
    fn compacted_values_are_deleted_after_last_read_guard() {
        let dir = tempfile::tempdir().unwrap();
        let backend = DiskBackend::open(dir.path()).unwrap();
        let at = |main: i64| Revision { main, sub: 0 };
        let changes = vec![put(2, b"old"), put(3, b"older"), put(4, b"new")];
        backend.write(&ApplyBatch { changes, revision: 4, ..ApplyBatch::default() }).unwrap();

        let forget = |main: i64| {
            let removed = vec![at(main)];
            backend.write(&ApplyBatch { removed, revision: 4, ..ApplyBatch::default() }).unwrap();
        };

        let one = backend.read_guard();
        let other = backend.read_guard();
        forget(2);
        assert_eq!(backend.value(at(2), 0).as_deref(), Some(&b"old"[..]));
        drop(one);
        forget(3);
        assert!(backend.value(at(2), 0).is_some() && backend.value(at(3), 0).is_some());
        drop(other);
        backend.write(&ApplyBatch { revision: 4, ..ApplyBatch::default() }).unwrap();
        assert!(backend.value(at(2), 0).is_none() && backend.value(at(3), 0).is_none());
        assert_eq!(backend.value(at(4), 0).as_deref(), Some(&b"new"[..]));
    }
}
