//! Reads and verifies the WAL without changing it, then opens it for appending.
//!
//! The two steps are separate so that a rejected start leaves the files as it found them.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use daemon::{Disk, DiskFile as _};

use super::compression::Compressor;
use super::{
    BLOCK_BYTES, FORMAT, HEADER_BYTES, RECORD_HEADER_BYTES, RecoveredWal, Segment, Wal, WalEnd,
    WalError, WalSizes, create_segment, io_error, list_segments, publish_segment, read_segment,
    seal, segment_header, segment_path, skippable_segments,
};

/// Where the valid records of a segment end.
#[derive(Debug)]
pub(super) struct Tail {
    pub(super) path: PathBuf,
    pub(super) sequence: u32,
    pub(super) format: u16,
    pub(super) is_sealed: bool,
    /// Offset after the last valid record, not counting a seal.
    pub(super) offset: usize,
    pub(super) file_bytes: usize,
    /// Uncompressed size of the segment's entries.
    pub(super) entry_bytes: usize,
    /// The bytes between the last block boundary and `offset`.
    pub(super) partial_block: Vec<u8>,
}

impl Tail {
    fn is_appendable(&self) -> bool {
        !self.is_sealed
            && self.format == FORMAT
            && self.offset + RECORD_HEADER_BYTES <= self.file_bytes
    }
}

/// The bytes of `segment` between the last block boundary and `offset`.
pub(super) fn partial_block(segment: &[u8], offset: usize) -> Vec<u8> {
    segment.get(offset - offset % BLOCK_BYTES..offset).unwrap_or_default().to_vec()
}

/// The result of reading a WAL directory.
#[derive(Debug, Default)]
pub struct Scan {
    /// The entries and the hard state that were read.
    pub recovered: RecoveredWal,
    segments: VecDeque<Segment>,
    /// The end of the last segment; `None` if there are no segments.
    tail: Option<Tail>,
}

impl Scan {
    /// Reads the WAL in `dir`, skipping segments that hold only entries before `needed`.
    ///
    /// # Errors
    /// When the disk fails, or a segment is damaged or missing between two others.
    pub fn read<D: Disk>(disk: &D, dir: &Path, needed: u64) -> Result<Self, WalError> {
        let segment_files = list_segments(disk, dir)?;
        if let Some(pair) = segment_files.windows(2).find(|pair| pair[0].0 + 1 != pair[1].0) {
            return Err(WalError::SegmentMissing { path: segment_path(dir, pair[0].0 + 1) });
        }

        let mut scan = Self::default();
        scan.read_segments(disk, segment_files, needed)?;
        Ok(scan)
    }

    /// Like [`Scan::read`], but returns what precedes the first damage instead of failing.
    ///
    /// # Errors
    /// When the disk fails or a segment has an unknown format.
    pub fn read_until_damage<D: Disk>(
        disk: &D,
        dir: &Path,
        needed: u64,
    ) -> Result<RecoveredWal, WalError> {
        let mut scan = Self::default();
        match scan.read_segments(disk, list_segments(disk, dir)?, needed) {
            Err(error) if !error.is_data_loss() => Err(error),
            _ => Ok(scan.recovered),
        }
    }

    fn read_segments<D: Disk>(
        &mut self,
        disk: &D,
        segment_files: Vec<(u32, PathBuf)>,
        needed: u64,
    ) -> Result<(), WalError> {
        let count = segment_files.len();
        let skipped = skippable_segments(disk, &segment_files, needed)?;

        for (position, (sequence, path)) in segment_files.into_iter().enumerate() {
            let last_index = match skipped.get(position) {
                Some(last_index) => *last_index,
                None => {
                    let is_last = position + 1 == count;
                    let tail = read_segment(disk, &path, sequence, is_last, &mut self.recovered)?;
                    self.tail = Some(tail);
                    self.last_index()
                }
            };
            self.segments.push_back(Segment { path, last_index });
        }

        Ok(())
    }

    /// The index of the last entry, or of the snapshot that replaced all entries.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.recovered.entries.last().map_or(self.recovered.snapshot.index, |entry| entry.index)
    }

    /// The file that should have held entries after [`Scan::last_index`].
    #[must_use]
    pub fn continuation_path(&self, dir: &Path) -> PathBuf {
        match &self.tail {
            Some(tail) if tail.is_sealed => segment_path(dir, tail.sequence + 1),
            Some(tail) => tail.path.clone(),
            None => dir.to_owned(),
        }
    }

    /// Checks a WAL that has no end marker: a segment is sealed only once its successor exists.
    ///
    /// # Errors
    /// When the last segment is sealed and its successor is missing, or the disk fails.
    pub fn verify_successor<D: Disk>(&self, disk: &D, dir: &Path) -> Result<(), WalError> {
        if !self.tail.as_ref().is_some_and(|tail| tail.is_sealed) {
            return Ok(());
        }

        // A crash may have come before the successor got its final name.
        let path = self.continuation_path(dir);
        let files = disk.list(dir).map_err(io_error("list", dir))?;
        if files.contains(&path.with_extension("unfinished")) {
            return Ok(());
        }
        Err(WalError::SegmentMissing { path })
    }

    /// Checks that the WAL reaches as far as its end marker says.
    ///
    /// # Errors
    /// When synced records are missing.
    pub fn verify_end(&self, dir: &Path, end: WalEnd) -> Result<(), WalError> {
        let Some(tail) = self.tail.as_ref().filter(|tail| tail.sequence >= end.sequence) else {
            return Err(WalError::SegmentMissing { path: segment_path(dir, end.sequence) });
        };
        let offset = tail.offset as u64;
        if tail.sequence > end.sequence || offset >= end.offset {
            return Ok(());
        }

        // Some drives report a flush before it is complete, so a power cut can tear the most recent
        // write even after its sync returned. It cannot shorten the preallocated file.
        let is_torn = offset >= end.last_write_offset && tail.file_bytes as u64 >= end.offset;
        if is_torn {
            let path = tail.path.display();
            tracing::warn!(%path, offset, "discarding the last WAL write, which is incomplete");
            return Ok(());
        }

        Err(WalError::Truncated { path: tail.path.clone(), found: offset, synced: end.offset })
    }

    /// Removes a torn tail and opens the WAL for appending.
    ///
    /// The last segment is continued where possible, so that restarts do not accumulate segments.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn open<D: Disk>(
        mut self,
        disk: &D,
        dir: &Path,
        sizes: WalSizes,
    ) -> Result<(Wal<D>, RecoveredWal), WalError> {
        disk.create_dir(dir).map_err(io_error("create", dir))?;

        let (file, active) = match self.tail.take() {
            Some(tail) if tail.is_appendable() => {
                self.segments.pop_back();
                (reopen(disk, &tail, self.recovered.torn_bytes)?, tail)
            }
            previous => start_segment(disk, dir, previous, sizes)?,
        };

        let mut wal = Wal {
            disk: disk.clone(),
            dir: dir.to_owned(),
            sizes,
            last_index: self.last_index(),
            sealed: self.segments,
            file,
            path: active.path,
            sequence: active.sequence,
            offset: active.offset,
            synced: active.offset,
            preallocated: active.file_bytes,
            has_large_folios: true,
            full: false,
            hard_state: self.recovered.hard_state,
            buffer: Vec::new(),
            partial_block: active.partial_block,
            compressor: Compressor::resume(active.entry_bytes),
            timer: None,
            end_marker: None,
        };

        wal.replenish_reserve();

        // The active segment must hold the hard state, because all older ones may be released.
        wal.save_hard_state(wal.hard_state);
        wal.sync()?;
        Ok((wal, self.recovered))
    }
}

/// Opens the last segment for appending, after erasing `torn_bytes` of an incomplete write.
fn reopen<D: Disk>(disk: &D, tail: &Tail, torn_bytes: usize) -> Result<D::File, WalError> {
    let path = &tail.path;
    let file = disk.open_read_write(path).map_err(io_error("open", path))?;
    if torn_bytes > 0 {
        file.write_at(&vec![0; torn_bytes], tail.offset as u64).map_err(io_error("write", path))?;
    }

    // After a process crash, the last records and the file's name may not be durable yet.
    file.sync().map_err(io_error("sync", path))?;
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir)).map_err(io_error("sync", path))?;

    Ok(file)
}

/// Seals the `previous` segment, if there is one, and creates the next.
fn start_segment<D: Disk>(
    disk: &D,
    dir: &Path,
    previous: Option<Tail>,
    sizes: WalSizes,
) -> Result<(D::File, Tail), WalError> {
    let sequence = previous.as_ref().map_or(0, |tail| tail.sequence) + 1;
    let (file, temp_path) = create_segment(disk, dir, sequence, sizes)?;
    if let Some(tail) = previous.filter(|tail| !tail.is_sealed) {
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        seal(disk, &tail.path, tail.sequence, tail.offset, tail.file_bytes)?;
    }

    let tail = Tail {
        path: publish_segment(disk, &temp_path)?,
        sequence,
        format: FORMAT,
        is_sealed: false,
        offset: HEADER_BYTES,
        file_bytes: sizes.preallocate_bytes,
        entry_bytes: 0,
        partial_block: segment_header(sequence),
    };
    Ok((file, tail))
}
