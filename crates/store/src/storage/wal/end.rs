//! The WAL end marker: a small file beside the WAL directory that records how far the WAL was synced.
//!
//! A WAL that lost its tail looks like a valid shorter one, so the evidence must live elsewhere.
//! The marker is overwritten in place after every WAL sync. It is itself synced only at startup, at
//! shutdown and when the segment or the membership changes. It is therefore exact after a clean stop
//! or a process crash. After a power cut it may be as old as the kernel's writeback interval, but it
//! is never ahead of the WAL.

use std::io;
use std::path::{Path, PathBuf};

use daemon::{Disk, DiskFile as _};

use super::{WalError, io_error, is_full, read_u32, read_u64};

/// Size of the marker without its checksum. The file fits one sector, so a write is atomic.
const BODY_BYTES: usize = 32;

/// The contents of the marker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalEnd {
    /// Sequence number of the active segment.
    pub sequence: u32,
    /// Whether the cluster had other members. Kept here because the lost entries may have added them.
    pub has_peers: bool,
    /// Synced bytes of the active segment.
    pub offset: u64,
    /// Where the most recent write began. Equal to `offset` after a clean stop.
    pub last_write_offset: u64,
    /// Index of the last synced entry.
    pub last_index: u64,
}

impl WalEnd {
    /// The marker's path for the WAL in `wal_dir`.
    #[must_use]
    pub fn path(wal_dir: &Path) -> PathBuf {
        wal_dir.with_extension("end")
    }

    /// Reads the marker. Returns `None` if it is damaged or missing.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn read<D: Disk>(disk: &D, wal_dir: &Path) -> Result<Option<Self>, WalError> {
        let path = Self::path(wal_dir);
        let bytes = match disk.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(io_error("read", &path))?,
        };

        let end = Self::decode(&bytes);
        if end.is_none() {
            tracing::warn!(path = %path.display(), "the WAL end marker is damaged");
        }
        Ok(end)
    }

    fn encode(self) -> Vec<u8> {
        let words = [self.sequence, u32::from(self.has_peers)].map(u32::to_le_bytes);
        let longs = [self.offset, self.last_write_offset, self.last_index].map(u64::to_le_bytes);

        let mut bytes = [words.as_flattened(), longs.as_flattened()].concat();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        if read_u32(bytes, BODY_BYTES)? != crc32fast::hash(&bytes[..BODY_BYTES]) {
            return None;
        }

        Some(Self {
            sequence: read_u32(bytes, 0)?,
            has_peers: read_u32(bytes, 4)? != 0,
            offset: read_u64(bytes, 8)?,
            last_write_offset: read_u64(bytes, 16)?,
            last_index: read_u64(bytes, 24)?,
        })
    }
}

/// The marker, open for writing.
#[derive(Debug)]
pub(super) struct EndMarker<D: Disk> {
    file: D::File,
    path: PathBuf,
    current: WalEnd,
}

impl<D: Disk> EndMarker<D> {
    /// Opens or creates the marker of the WAL in `wal_dir` and durably sets it to `end`.
    pub(super) fn open(disk: &D, wal_dir: &Path, end: WalEnd) -> Result<Self, WalError> {
        let path = WalEnd::path(wal_dir);
        let file = match disk.open_read_write(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                disk.replace(&path, &end.encode()).and_then(|()| disk.open_read_write(&path))
            }
            opened => opened,
        };

        let file = file.map_err(io_error("open", &path))?;
        let marker = Self { file, path, current: end };
        marker.write(Durability::Synced)?;
        Ok(marker)
    }

    /// Records a completed WAL sync.
    pub(super) fn advance(
        &mut self,
        sequence: u32,
        written: std::ops::Range<usize>,
        last_index: u64,
    ) -> Result<(), WalError> {
        let is_new_segment = sequence != self.current.sequence;
        self.current = WalEnd {
            sequence,
            offset: written.end as u64,
            last_write_offset: written.start as u64,
            last_index,
            ..self.current
        };

        self.write(if is_new_segment { Durability::Synced } else { Durability::PageCache })
    }

    pub(super) fn set_has_peers(&mut self, has_peers: bool) -> Result<(), WalError> {
        if self.current.has_peers == has_peers {
            return Ok(());
        }

        self.current.has_peers = has_peers;
        self.write(Durability::Synced)
    }

    /// Records a clean stop: no write can be torn.
    pub(super) fn close(&mut self) -> Result<(), WalError> {
        self.current.last_write_offset = self.current.offset;
        self.write(Durability::Synced)
    }

    fn write(&self, durability: Durability) -> Result<(), WalError> {
        let mut result = self.file.write_at(&self.current.encode(), 0);
        if durability == Durability::Synced {
            result = result.and_then(|()| self.file.sync());
        }

        match result {
            // A full copy-on-write file system rejects overwrites. The old marker stays a valid lower bound.
            Err(error) if is_full(&error) => Ok(()),
            result => result.map_err(io_error("write", &self.path)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    PageCache,
    Synced,
}
