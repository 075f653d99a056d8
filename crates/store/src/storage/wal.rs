//! The write-ahead log (WAL): segment files of checksummed records, with group commit.
//!
//! A segment starts with a header (magic, format version, sequence number). Each record stores the
//! segment's durable offset at the time it was written. After a crash, this distinguishes an
//! unacknowledged torn tail, which is truncated, from corruption of synced data, which is an error.
//!
//! Segments are preallocated with zeros, so that a sync need not update the file length. Entries
//! are LZ4-compressed. Writes cover whole blocks, so the kernel never has to read a block first.

mod compression;
mod end;
mod scan;

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use daemon::{Clock, Disk, DiskFile as _, SystemDisk};
use prometheus_client::metrics::histogram::Histogram;

use crate::entry::EntryId;
use compression::{Compressor, Decompressor};
use end::EndMarker;
pub use end::WalEnd;
pub use scan::Scan;
use scan::{Tail, partial_block};

/// The format version that is written. Versions back to `FORMAT_MIN` are readable. Format 3 lacks
/// compressed entries, and format 2 also lacks joint membership changes.
pub(crate) const FORMAT: u16 = 4;
const FORMAT_MIN: u16 = 2;
const MAGIC: &[u8; 6] = b"ICWAL\n";
const HEADER_BYTES: usize = 16;
const RECORD_HEADER_BYTES: usize = 16;

/// Write alignment in bytes: a multiple of the disk's sector size.
const BLOCK_BYTES: usize = 4096;

/// Number of bytes read from the start of a segment to find its first entry.
const FIRST_ENTRY_SCAN_BYTES: u64 = 4 << 10;

/// How much space the active segment owns beyond its records, for when something else fills the disk.
pub(crate) const RESERVE_BYTES: u64 = 32 << 20;

/// WAL size limits. The simulation uses smaller ones.
#[derive(Debug, Clone, Copy)]
pub struct WalSizes {
    /// Size, compressed or uncompressed, at which a new segment starts. Startup reads whole
    /// segments.
    pub segment_bytes: usize,
    /// Preallocation step in bytes. This much is always kept in reserve for when the disk fills up.
    pub preallocate_bytes: usize,
}

impl Default for WalSizes {
    fn default() -> Self {
        Self { segment_bytes: 32 << 20, preallocate_bytes: 1 << 20 }
    }
}

/// An uncompressed entry (formats before 4): term, index, kind, data.
const KIND_ENTRY: u32 = 1;
const KIND_HARD_STATE: u32 = 2;
const KIND_SEAL: u32 = 3;
const KIND_SNAPSHOT: u32 = 4;

/// A compressed entry: term, index, kind, uncompressed length, compressed data.
const KIND_COMPRESSED: u32 = 5;

/// A Raft log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The term in which its leader proposed it.
    pub term: u64,
    /// The log index.
    pub index: u64,
    /// The type of the payload.
    pub kind: EntryKind,
    /// The encoded operation or membership change. May be empty.
    pub data: Bytes,
}

/// The payload type of a Raft entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A state machine operation, or a no-op.
    Operation,
    /// A single-member configuration change.
    ConfChange,
    /// A joint-consensus configuration change.
    ConfChangeV2,
}

/// Raft's persistent term, vote and commit index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RaftHardState {
    /// The current term.
    pub term: u64,
    /// The member voted for in this term, or 0 for none.
    pub vote: u64,
    /// The commit index.
    pub commit: u64,
}

/// The contents of the WAL at startup.
#[derive(Debug, Default)]
pub struct RecoveredWal {
    /// Contiguous entries. Where an index was written twice, the later entry is kept.
    pub entries: Vec<Entry>,
    /// The last hard state.
    pub hard_state: RaftHardState,
    /// The snapshot that replaced all earlier entries. The state must be at least this recent.
    pub snapshot: EntryId,
    /// Size in bytes of the truncated torn tail.
    pub torn_bytes: usize,
}

/// A failure to read or write the WAL.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A disk operation failed.
    #[error("{operation} {path}: {source}")]
    Io {
        /// The operation that was attempted.
        operation: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A segment has an unsupported format version.
    #[error("{path}: log format {found}, but this version reads formats {FORMAT_MIN} to {FORMAT}")]
    Format {
        /// The file.
        path: PathBuf,
        /// The version in its header.
        found: u16,
    },
    /// Synced data is corrupt.
    #[error("{path}: corrupt at byte {offset}, before data that was synced later")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Byte offset of the corruption.
        offset: usize,
    },
    /// A segment or entry is missing.
    #[error("{path}: entry {found} follows entry {last}; a part of the log is missing")]
    Gap {
        /// The file.
        path: PathBuf,
        /// The last entry before the gap.
        last: u64,
        /// The first entry after the gap.
        found: u64,
    },
    /// A segment file is missing.
    #[error("{path}: WAL segment is missing")]
    SegmentMissing {
        /// The file.
        path: PathBuf,
    },
    /// The last segment ends before the position in the end marker.
    #[error("{path}: WAL segment ends at byte {found}, but {synced} bytes were synced")]
    Truncated {
        /// The file.
        path: PathBuf,
        /// Where its valid records end.
        found: u64,
        /// Where they should end.
        synced: u64,
    },
}

impl WalError {
    /// Whether synced data is missing or damaged, as opposed to temporarily unreadable.
    #[must_use]
    pub fn is_data_loss(&self) -> bool {
        !matches!(self, Self::Io { .. } | Self::Format { .. })
    }
}

#[derive(Debug)]
struct Segment {
    path: PathBuf,
    last_index: u64,
}

/// The WAL, open for appending.
#[derive(Debug)]
pub struct Wal<D: Disk = SystemDisk> {
    disk: D,
    dir: PathBuf,
    sizes: WalSizes,
    sealed: VecDeque<Segment>,
    file: D::File,
    path: PathBuf,
    sequence: u32,
    /// Bytes written to the active segment.
    offset: usize,
    /// Bytes of the active segment that are durable.
    synced: usize,
    /// Preallocated size of the active segment.
    preallocated: usize,
    /// The page cache may hold the preallocated space in folios larger than a block.
    has_large_folios: bool,
    /// Preallocation failed because the disk is full.
    full: bool,
    last_index: u64,
    hard_state: RaftHardState,
    /// Records for the next sync.
    buffer: Vec<u8>,
    /// The already written part of the current block, which is rewritten with the next records.
    partial_block: Vec<u8>,
    compressor: Compressor,
    timer: Option<SyncTimer>,
    end_marker: Option<EndMarker<D>>,
}

/// Records WAL sync latency.
#[derive(Debug)]
pub struct SyncTimer {
    /// The time source.
    pub clock: Clock,
    /// Receives the duration of each sync, in seconds.
    pub seconds: Histogram,
}

impl<D: Disk> Wal<D> {
    /// Opens or creates the WAL in `dir` and reads its contents.
    ///
    /// # Errors
    /// Fails on disk errors, or if synced data is corrupt or missing.
    pub fn open(disk: &D, dir: &Path, sizes: WalSizes) -> Result<(Self, RecoveredWal), WalError> {
        Self::open_from(disk, dir, sizes, 0)
    }

    /// Opens the WAL, skipping segments that hold only entries before index `first_needed`. They
    /// stay on disk until released.
    ///
    /// # Errors
    /// As for `open`, except that corruption in skipped segments goes undetected.
    pub fn open_from(
        disk: &D,
        dir: &Path,
        sizes: WalSizes,
        first_needed: u64,
    ) -> Result<(Self, RecoveredWal), WalError> {
        Scan::read(disk, dir, first_needed)?.open(disk, dir, sizes)
    }

    /// Keeps the [`WalEnd`] marker up to date from now on.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn track_end(&mut self, has_peers: bool) -> Result<(), WalError> {
        let end = WalEnd {
            sequence: self.sequence,
            has_peers,
            offset: self.synced as u64,
            last_write_offset: self.synced as u64,
            last_index: self.last_index,
        };
        self.end_marker = Some(EndMarker::open(&self.disk, &self.dir, end)?);

        Ok(())
    }

    /// Records in the end marker whether the cluster has other members.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn set_has_peers(&mut self, has_peers: bool) -> Result<(), WalError> {
        self.end_marker.as_mut().map_or(Ok(()), |marker| marker.set_has_peers(has_peers))
    }

    /// Records a clean stop in the end marker.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn close(mut self) -> Result<(), WalError> {
        self.end_marker.as_mut().map_or(Ok(()), EndMarker::close)
    }

    /// Enables sync latency measurement.
    pub fn set_sync_timer(&mut self, timer: SyncTimer) {
        self.timer = Some(timer);
    }

    /// Buffers an entry for the next sync.
    pub fn append(&mut self, entry: &Entry) {
        let kind = match entry.kind {
            EntryKind::Operation => 0u64,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
        };

        let head = [entry.term, entry.index, kind, entry.data.len() as u64].map(u64::to_le_bytes);
        let compressed = self.compressor.compress(&entry.data);
        self.record(KIND_COMPRESSED, &[head.as_flattened(), &compressed]);
        self.last_index = entry.index;
    }

    /// Buffers the hard state for the next sync.
    pub fn save_hard_state(&mut self, hard_state: RaftHardState) {
        self.hard_state = hard_state;
        let body = [
            hard_state.term.to_le_bytes(),
            hard_state.vote.to_le_bytes(),
            hard_state.commit.to_le_bytes(),
        ];
        self.record(KIND_HARD_STATE, &[body.as_flattened()]);
    }

    /// Buffers a hard state whose commit index is at least `index`.
    pub fn save_commit(&mut self, index: u64) {
        self.save_hard_state(RaftHardState {
            commit: self.hard_state.commit.max(index),
            ..self.hard_state
        });
    }

    /// Buffers a record that a snapshot replaces all entries so far.
    pub fn save_snapshot(&mut self, entry_id: EntryId) {
        self.last_index = entry_id.index;
        let body = [entry_id.index.to_le_bytes(), entry_id.term.to_le_bytes()];
        self.record(KIND_SNAPSHOT, &[body.as_flattened()]);
    }

    /// Writes and syncs all buffered records. On success they survive a power failure.
    ///
    /// # Errors
    /// Fails on disk errors. The caller must then acknowledge nothing and reopen the WAL.
    pub fn sync(&mut self) -> Result<(), WalError> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let end = self.offset + self.buffer.len();
        self.preallocate(end)?;
        self.write()?;

        let started = self.timer.as_ref().map(|timer| timer.clock.monotonic());
        self.file.sync().map_err(io_error("sync", &self.path))?;

        if let Some((timer, started)) = self.timer.as_ref().zip(started) {
            let elapsed = timer.clock.monotonic().saturating_sub(started);
            timer.seconds.observe(elapsed.as_secs_f64());
        }

        // A write of one block dirties its whole folio, and is accounted as that much.
        if std::mem::take(&mut self.has_large_folios) {
            self.file.drop_cached_pages();
        }

        let written = self.synced..end;
        self.synced = end;

        if let Some(marker) = &mut self.end_marker {
            marker.advance(self.sequence, written, self.last_index)?;
        }
        if self.offset.max(self.compressor.input_bytes) >= self.sizes.segment_bytes {
            self.roll()?;
        }

        Ok(())
    }

    /// Deletes the segments with no entries after `index`, which a snapshot must cover.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn release(&mut self, index: u64) -> Result<(), WalError> {
        while self.sealed.front().is_some_and(|segment| segment.last_index <= index) {
            if let Some(segment) = self.sealed.pop_front() {
                self.disk.remove(&segment.path).map_err(io_error("remove", &segment.path))?;
                // Delete in order and sync each time, so that a power failure cannot leave a gap.
                self.disk.sync_dir(&self.dir).map_err(io_error("sync", &self.dir))?;
            }
        }

        Ok(())
    }

    /// Starts a new segment, and returns the index that [`Wal::release`] needs in order to delete
    /// all earlier ones. Returns `None` if the disk is too full for a new segment.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn seal_active_segment(&mut self) -> Result<Option<u64>, WalError> {
        self.sync()?;
        let sequence = self.sequence;
        self.roll()?;

        let last_index = self.sealed.iter().map(|segment| segment.last_index).max();
        Ok(last_index.filter(|_| self.sequence > sequence))
    }

    /// Returns whether the disk is full and only preallocated space remains.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Returns the number of sealed segments.
    #[must_use]
    pub fn sealed_segment_count(&self) -> usize {
        self.sealed.len()
    }

    fn record(&mut self, kind: u32, parts: &[&[u8]]) {
        encode_record(&mut self.buffer, self.sequence, self.synced, kind, parts);
    }

    /// Writes the buffered records as whole blocks, starting with the current partial block. Does
    /// not sync.
    fn write(&mut self) -> Result<(), WalError> {
        let position = self.offset - self.partial_block.len();
        self.offset += self.buffer.len();

        let used = self.offset - position;
        let end = self.offset.next_multiple_of(BLOCK_BYTES);
        let blocks = zero_padded(
            &[&self.partial_block, &self.buffer],
            end.min(self.preallocated) - position,
        );
        let written = self.file.write_at(&blocks, position as u64);

        blocks[used - used % BLOCK_BYTES..used].clone_into(&mut self.partial_block);
        self.buffer.clear();
        self.buffer.shrink_to(4 << 20);
        written.map_err(io_error("write", &self.path))
    }

    /// Extends the segment with zeros to one preallocation step beyond `end`. A full disk is an
    /// error only if the records do not fit.
    fn preallocate(&mut self, end: usize) -> Result<(), WalError> {
        // A zeroed record header must always follow the last record.
        let needed = end + RECORD_HEADER_BYTES;
        self.full = false;

        while needed + self.sizes.preallocate_bytes > self.preallocated {
            let zeros = vec![0; self.sizes.preallocate_bytes];
            let written = self.file.write_at(&zeros, self.preallocated as u64);
            self.full = written.as_ref().is_err_and(is_full);

            if self.full && needed <= self.preallocated {
                break;
            }

            written.map_err(io_error("extend", &self.path))?;
            self.preallocated += self.sizes.preallocate_bytes;
            self.has_large_folios = true;
            self.replenish_reserve();
        }

        Ok(())
    }

    fn replenish_reserve(&self) {
        let start = self.preallocated as u64;
        let _in_use_while_the_disk_is_full = self.file.reserve(start..start + RESERVE_BYTES);
    }

    /// Seals the active segment and starts the next. The new file is renamed only after the seal is
    /// durable, so only the last segment can be unsealed. On a full disk, keeps the active segment.
    fn roll(&mut self) -> Result<(), WalError> {
        let (file, temp_path) =
            match create_segment(&self.disk, &self.dir, self.sequence + 1, self.sizes) {
                Err(WalError::Io { source, .. }) if is_full(&source) => {
                    self.full = true;
                    return Ok(());
                }
                created => created?,
            };
        if file.reserve(0..RESERVE_BYTES).is_err() {
            return self.disk.remove(&temp_path).map_err(io_error("remove", &temp_path));
        }

        self.record(KIND_SEAL, &[]);
        self.write()?;
        self.file.sync().map_err(io_error("sync", &self.path))?;

        let path = std::mem::replace(&mut self.path, publish_segment(&self.disk, &temp_path)?);
        std::mem::replace(&mut self.file, file).release_reserve();
        self.sequence += 1;
        self.sealed.push_back(Segment { path, last_index: self.last_index });
        (self.offset, self.synced) = (HEADER_BYTES, HEADER_BYTES);
        self.preallocated = self.sizes.preallocate_bytes;
        (self.partial_block, self.compressor) = (segment_header(self.sequence), Compressor::new());
        self.save_hard_state(self.hard_state);

        self.sync()
    }
}

/// Concatenates `parts` and appends zeros up to `length` bytes.
fn zero_padded(parts: &[&[u8]], length: usize) -> Vec<u8> {
    let mut bytes = parts.concat();
    bytes.resize(length.max(bytes.len()), 0);
    bytes
}

fn segment_header(sequence: u32) -> Vec<u8> {
    [&MAGIC[..], &FORMAT.to_le_bytes(), &sequence.to_le_bytes(), &[0; 4]].concat()
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    let path = path.to_owned();
    move |source| WalError::Io { operation, path, source }
}

/// Returns whether an I/O error means that disk space or quota is exhausted.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether `dir` holds any WAL segment.
///
/// # Errors
/// When the disk fails.
pub fn has_segments<D: Disk>(disk: &D, dir: &Path) -> Result<bool, WalError> {
    Ok(!list_segments(disk, dir)?.is_empty())
}

fn segment_path(dir: &Path, sequence: u32) -> PathBuf {
    dir.join(format!("{sequence:08x}.wal"))
}

fn list_segments<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<(u32, PathBuf)>, WalError> {
    let mut segments = Vec::new();
    for path in disk.list(dir).map_err(io_error("list", dir))? {
        let is_segment = path.extension().is_some_and(|e| e == "wal");
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        let sequence = stem.and_then(|stem| u32::from_str_radix(stem, 16).ok());

        if is_segment && let Some(sequence) = sequence {
            segments.push((sequence, path));
        }
    }

    segments.sort();
    Ok(segments)
}

/// Creates and syncs an empty segment under a temporary name.
fn create_segment<D: Disk>(
    disk: &D,
    dir: &Path,
    sequence: u32,
    sizes: WalSizes,
) -> Result<(D::File, PathBuf), WalError> {
    let path = dir.join(format!("{sequence:08x}.unfinished"));
    let file = disk.create(&path).map_err(io_error("create", &path))?;
    let contents = zero_padded(&[&segment_header(sequence)], sizes.preallocate_bytes);
    file.write_at(&contents, 0).map_err(io_error("write", &path))?;
    file.sync().map_err(io_error("sync", &path))?;

    Ok((file, path))
}

/// Durably renames a new segment to its final name.
fn publish_segment<D: Disk>(disk: &D, temp_path: &Path) -> Result<PathBuf, WalError> {
    let path = temp_path.with_extension("wal");
    disk.rename(temp_path, &path).map_err(io_error("rename", temp_path))?;
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir)).map_err(io_error("sync", &path))?;
    Ok(path)
}

/// Appends a record: length, checksum, durable offset, kind, body, and padding to 8 bytes.
fn encode_record(out: &mut Vec<u8>, sequence: u32, synced: usize, kind: u32, parts: &[&[u8]]) {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let synced = u32::try_from(synced).unwrap_or(u32::MAX);
    let len32 = u32::try_from(len).unwrap_or(u32::MAX);
    let mut crc = crc32fast::Hasher::new_with_initial(sequence);

    for word in [len32, synced, kind] {
        crc.update(&word.to_le_bytes());
    }
    for part in parts {
        crc.update(part);
    }

    out.reserve(RECORD_HEADER_BYTES + len + 8);
    for word in [len32, crc.finalize(), synced, kind] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    for part in parts {
        out.extend_from_slice(part);
    }

    out.resize(out.len().next_multiple_of(8), 0);
}

struct Record<'a> {
    synced: usize,
    kind: u32,
    body: &'a [u8],
    next: usize,
}

fn read_u32(bytes: &[u8], position: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(position..position + 4)?.try_into().ok()?))
}

fn read_u64(bytes: &[u8], position: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(position..position + 8)?.try_into().ok()?))
}

/// Returns the record at `position`, if there is a valid one.
fn record_at(bytes: &[u8], sequence: u32, position: usize) -> Option<Record<'_>> {
    let len = read_u32(bytes, position)? as usize;
    let kind = read_u32(bytes, position + 12)?;
    if kind == 0 {
        return None;
    }

    let body = bytes
        .get(position + RECORD_HEADER_BYTES..(position + RECORD_HEADER_BYTES).checked_add(len)?)?;
    let mut crc = crc32fast::Hasher::new_with_initial(sequence);
    crc.update(&bytes[position..position + 4]);
    crc.update(&bytes[position + 8..position + 16]);
    crc.update(body);

    let valid = read_u32(bytes, position + 4)? == crc.finalize();
    let next = (position + RECORD_HEADER_BYTES + len).next_multiple_of(8);
    valid.then_some(Record { synced: read_u32(bytes, position + 8)? as usize, kind, body, next })
}

/// Returns the last surviving index of each leading segment that holds nothing from `first_needed`
/// onwards.
fn skippable_segments<D: Disk>(
    disk: &D,
    segments: &[(u32, PathBuf)],
    first_needed: u64,
) -> Result<Vec<u64>, WalError> {
    let first_indexes: Vec<Option<u64>> = segments
        .iter()
        .map(|(_, path)| first_index(disk, path).map_err(io_error("read", path)))
        .collect::<Result<_, _>>()?;

    // Entries are contiguous from a segment's first entry onwards.
    let read_from =
        first_indexes.iter().rposition(|first| first.is_some_and(|first| first <= first_needed));
    let last_index_of =
        |i: usize| first_indexes[i + 1..].iter().flatten().next().map_or(0, |next| next - 1);

    Ok((0..read_from.unwrap_or(0)).map(last_index_of).collect())
}

/// Returns the index of a segment's first entry, if only hard states precede it. The checksum is
/// verified later, when the segment is read.
fn first_index<D: Disk>(disk: &D, path: &Path) -> io::Result<Option<u64>> {
    let mut bytes = Vec::new();
    disk.open(path)?.take(FIRST_ENTRY_SCAN_BYTES).read_to_end(&mut bytes)?;

    let mut position = HEADER_BYTES;
    while let Some((len, kind)) = read_u32(&bytes, position).zip(read_u32(&bytes, position + 12)) {
        match kind {
            KIND_HARD_STATE => {
                position = (position + RECORD_HEADER_BYTES)
                    .saturating_add(len as usize)
                    .next_multiple_of(8)
            }
            KIND_ENTRY | KIND_COMPRESSED => {
                return Ok(
                    read_u64(&bytes, position + RECORD_HEADER_BYTES + 8).filter(|first| *first > 0)
                );
            }
            _ => break,
        }
    }

    Ok(None)
}

/// Reads one segment into `recovered` and returns where its valid records end.
fn read_segment<D: Disk>(
    disk: &D,
    path: &Path,
    sequence: u32,
    is_last: bool,
    recovered: &mut RecoveredWal,
) -> Result<Tail, WalError> {
    let bytes = disk.read(path).map_err(io_error("read", path))?;
    let corrupt = |offset| WalError::Corrupt { path: path.to_owned(), offset };
    if bytes.get(..6) != Some(MAGIC) || read_u32(&bytes, 8) != Some(sequence) {
        return Err(corrupt(0));
    }

    let format = u16::from_le_bytes([bytes[6], bytes[7]]);
    if !(FORMAT_MIN..=FORMAT).contains(&format) {
        return Err(WalError::Format { path: path.to_owned(), found: format });
    }

    let mut position = HEADER_BYTES;
    let mut decompressor = Decompressor::new();
    let mut entry_bytes = 0;

    let tail = |offset, entry_bytes, is_sealed| Tail {
        path: path.to_owned(),
        sequence,
        format,
        is_sealed,
        offset,
        file_bytes: bytes.len(),
        entry_bytes,
        partial_block: partial_block(&bytes, offset),
    };

    while let Some(record) = record_at(&bytes, sequence, position) {
        match record.kind {
            KIND_SEAL => return Ok(tail(position, entry_bytes, true)),
            KIND_HARD_STATE => {
                let body = record.body;
                let (Some(term), Some(vote), Some(commit)) =
                    (read_u64(body, 0), read_u64(body, 8), read_u64(body, 16))
                else {
                    return Err(corrupt(position));
                };

                recovered.hard_state = RaftHardState { term, vote, commit };
            }
            KIND_SNAPSHOT => {
                let (Some(index), Some(term)) =
                    (read_u64(record.body, 0), read_u64(record.body, 8))
                else {
                    return Err(corrupt(position));
                };

                recovered.snapshot = EntryId { index, term };
                recovered.entries.clear();
            }
            KIND_ENTRY | KIND_COMPRESSED => {
                let entry =
                    read_entry(&record, &mut decompressor).ok_or_else(|| corrupt(position))?;
                entry_bytes += entry.data.len();
                push_recovered_entry(entry, path, recovered)?;
            }
            _ => return Err(corrupt(position)),
        }

        position = record.next;
    }

    if !is_last {
        return Err(corrupt(position));
    }

    // An invalid record is a torn write, unless a later record shows that it had been synced.
    let was_synced = (position..bytes.len())
        .step_by(8)
        .filter_map(|later| record_at(&bytes, sequence, later))
        .any(|record| record.synced > position);

    if was_synced {
        return Err(corrupt(position));
    }

    // A file that was cut within the padding of a record ends before `position`.
    let rest = bytes.get(position..).unwrap_or_default();
    recovered.torn_bytes = rest.iter().rposition(|b| *b != 0).map_or(0, |last| last + 1);
    Ok(tail(position, entry_bytes, false))
}

fn read_entry(record: &Record, decompressor: &mut Decompressor) -> Option<Entry> {
    let body = record.body;
    let kind = match read_u64(body, 16)? {
        0 => EntryKind::Operation,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        _ => return None,
    };

    let data = match record.kind {
        KIND_COMPRESSED => {
            decompressor.decompress(body.get(32..)?, read_u64(body, 24)?.try_into().ok()?)?
        }
        _ => body.get(24..)?.to_vec(),
    };
    Some(Entry { term: read_u64(body, 0)?, index: read_u64(body, 8)?, kind, data: data.into() })
}

fn push_recovered_entry(
    entry: Entry,
    path: &Path,
    recovered: &mut RecoveredWal,
) -> Result<(), WalError> {
    let entries = &mut recovered.entries;
    while entries.last().is_some_and(|last| last.index >= entry.index) {
        entries.pop(); // A later leader overwrote this index.
    }

    if let Some(last) = entries.last().filter(|last| last.index + 1 != entry.index) {
        let path = path.to_owned();
        return Err(WalError::Gap { path, last: last.index, found: entry.index });
    }

    entries.push(entry);
    Ok(())
}

/// Writes a seal record at `position` and zeroes the rest of the segment.
fn seal<D: Disk>(
    disk: &D,
    path: &Path,
    sequence: u32,
    position: usize,
    len: usize,
) -> Result<(), WalError> {
    let mut tail = Vec::new();
    encode_record(&mut tail, sequence, position, KIND_SEAL, &[]);
    tail.resize(tail.len().max(len.saturating_sub(position)), 0);

    let file = disk.open_read_write(path).map_err(io_error("open", path))?;
    file.write_at(&tail, position as u64).map_err(io_error("write", path))?;
    file.sync().map_err(io_error("sync", path))
}

#[cfg(test)]
mod tests;
