//! Snapshot files: the complete state at one log entry, stored as checksummed blocks and synced
//! before being renamed into place.
//!
//! A large snapshot is compressed on disk. Peers and backups always get the plain format.

mod encoding;
mod values;

use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use daemon::{Disk, DiskFile as _, SystemDisk};
use prost::Message as _;
use wire::mvccpb::Event;

use crate::apply::StateMachine;
use crate::auth::AuthStore;
use crate::entry::EntryId;
use crate::membership::Membership;
use crate::mvcc::record::{self, MvccMetadata, REVISION_BYTES};
use crate::mvcc::{Backend, MvccStore, Revision};
use encoding::{Decoder, Encoder, Encoding};
pub use values::SnapshotValues;

/// The plain format version. Format 2, which lacks joint membership, is still readable.
const FORMAT: u16 = 3;
const FORMAT_MIN: u16 = 2;

/// Like `FORMAT`, but everything after the header is one LZ4 frame.
pub(crate) const FORMAT_COMPRESSED: u16 = 4;

/// The size of the data from which snapshots are compressed.
const COMPRESSION_BYTES_MIN: usize = 16 << 20;
const MAGIC: &[u8; 6] = b"ICSNP\n";

/// Maximum block size. Values are bounded by the request limit, and metadata by the number of
/// leases.
const BLOCK_BYTES_MAX: usize = 256 << 20;

/// How many snapshots are kept.
const RETAINED_SNAPSHOTS: usize = 2;

/// The temporary name of a snapshot that a peer is sending.
const DOWNLOAD_FILE: &str = "arriving";

/// Writes one snapshot, block by block.
pub struct SnapshotWriter<D: Disk = SystemDisk> {
    disk: D,
    out: Encoder<D::File>,
    dir: PathBuf,
    temp_path: PathBuf,
    entry_id: EntryId,
    blocks: u64,
    bytes: u64,
}

impl<D: Disk> SnapshotWriter<D> {
    /// Starts an uncompressed snapshot in `dir`.
    ///
    /// # Errors
    /// Fails on disk errors.
    pub fn create(disk: &D, dir: &Path, entry_id: EntryId) -> io::Result<Self> {
        Self::with_encoding(disk, dir, entry_id, Encoding::Plain)
    }

    fn with_encoding(
        disk: &D,
        dir: &Path,
        entry_id: EntryId,
        encoding: Encoding,
    ) -> io::Result<Self> {
        disk.create_dir(dir)?;
        let temp_path = dir.join("unfinished");
        let header = encode_header(entry_id, encoding);
        let out = Encoder::new(disk.create(&temp_path)?, &header, encoding)?;

        let disk = disk.clone();
        let dir = dir.to_owned();
        Ok(Self { disk, out, dir, temp_path, entry_id, blocks: 0, bytes: 0 })
    }

    /// Adds a block.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn write_block(&mut self, body: &[u8]) -> io::Result<()> {
        self.out.write_all(&block_header(self.blocks, body)?)?;
        self.out.write_all(body)?;
        self.blocks += 1;
        self.bytes += 8 + body.len() as u64;
        Ok(())
    }

    /// Syncs and renames the snapshot, then deletes old ones. Returns its uncompressed size in bytes.
    ///
    /// # Errors
    /// Fails on disk errors, leaving the older snapshots in place.
    pub fn finish(mut self) -> io::Result<u64> {
        self.out.write_all(&encode_trailer(self.blocks))?;
        self.out.finish()?.sync()?;
        self.disk.rename(&self.temp_path, &self.dir.join(file_name(self.entry_id)))?;
        self.disk.sync_dir(&self.dir)?;

        for (_, path) in list(&self.disk, &self.dir)?.into_iter().skip(RETAINED_SNAPSHOTS) {
            self.disk.remove(&path)?;
        }

        Ok(self.bytes)
    }
}

/// Reads one snapshot, block by block.
pub struct SnapshotReader<D: Disk = SystemDisk> {
    input: Decoder<D::File>,
    blocks: u64,
    /// The last entry that the snapshot includes.
    pub entry_id: EntryId,
}

impl<D: Disk> SnapshotReader<D> {
    /// Opens the snapshot at `path`.
    ///
    /// # Errors
    /// When it is not a snapshot of a format that this version reads.
    pub fn open(disk: &D, path: &Path) -> io::Result<Self> {
        let mut file = disk.open(path)?;
        let mut header = [0; 24];
        file.read_exact(&mut header)?;

        let read_u64 = |at: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&header[at..at + 8]);
            u64::from_le_bytes(bytes)
        };

        let format = u16::from_le_bytes([header[6], header[7]]);
        if &header[..6] != MAGIC {
            return Err(damaged(path, "it is not a snapshot"));
        }

        if !(FORMAT_MIN..=FORMAT_COMPRESSED).contains(&format) {
            let text = format!(
                "snapshot format {format}, but this version reads formats {FORMAT_MIN} to \
                 {FORMAT_COMPRESSED}"
            );
            return Err(damaged(path, &text));
        }

        let encoding = if format == FORMAT_COMPRESSED { Encoding::Lz4 } else { Encoding::Plain };
        let input = Decoder::new(file, encoding);
        Ok(Self { input, blocks: 0, entry_id: EntryId { index: read_u64(8), term: read_u64(16) } })
    }

    /// Reads the next block, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a block is corrupt or the file is truncated.
    pub fn read_block(&mut self) -> io::Result<Option<Bytes>> {
        let mut header = [0; 8];
        self.input.read_exact(&mut header)?;

        let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let crc = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
        let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "snapshot: damaged block");

        // The maximum length marks the trailer.
        if len == u32::MAX {
            let valid = crc == checksum(self.blocks, &self.blocks.to_le_bytes());
            return if valid { Ok(None) } else { Err(corrupt()) };
        }

        if len as usize > BLOCK_BYTES_MAX {
            return Err(corrupt());
        }

        let mut body = vec![0; len as usize];
        self.input.read_exact(&mut body)?;

        if crc != checksum(self.blocks, &body) {
            return Err(corrupt());
        }

        self.blocks += 1;
        Ok(Some(body.into()))
    }

    /// Reads the first blocks, which hold the state other than the keys.
    fn read_preamble(&mut self, path: &Path) -> io::Result<StateMachine> {
        let metadata = self.read_block()?.and_then(|block| MvccMetadata::decode(&block));
        let members = self.read_block()?.and_then(|block| Membership::decode(block).ok());
        let auth = self.read_block()?.and_then(|block| AuthStore::decode(block).ok());

        let metadata = metadata.ok_or_else(|| damaged(path, "invalid metadata block"))?;
        Ok(StateMachine {
            mvcc: MvccStore::from_metadata(&metadata),
            members: members.ok_or_else(|| damaged(path, "invalid membership block"))?,
            auth: auth.ok_or_else(|| damaged(path, "invalid auth block"))?,
            entry_id: self.entry_id,
        })
    }

    /// Reads the next event after the preamble, or `None` at the end. Events are in revision order.
    fn read_event(&mut self, path: &Path) -> io::Result<Option<(Revision, Event)>> {
        let Some(mut block) = self.read_block()? else { return Ok(None) };
        if block.len() < REVISION_BYTES {
            return Err(damaged(path, "a record is too short"));
        }

        let revision = record::decode_revision(&block.split_to(REVISION_BYTES));
        let decoded = revision.zip(record::decode(block));
        decoded.map(Some).ok_or_else(|| damaged(path, "a record does not parse"))
    }
}

/// Saves the state as a snapshot in `dir` and returns its uncompressed size in bytes.
///
/// # Errors
/// Fails on disk errors, or if a value is missing from the backend.
pub fn save<D: Disk>(
    disk: &D,
    dir: &Path,
    applied: &StateMachine,
    backend: &dyn Backend,
) -> io::Result<u64> {
    let is_large = applied.mvcc.bytes() >= COMPRESSION_BYTES_MIN;
    let encoding = if is_large { Encoding::Lz4 } else { Encoding::Plain };

    let mut writer = SnapshotWriter::with_encoding(disk, dir, applied.entry_id, encoding)?;
    let temp_path = writer.temp_path.clone();
    let filled = for_each_block(applied, backend, |block| writer.write_block(block));

    filled.and_then(|()| writer.finish()).inspect_err(|_| {
        // Free the space, because the disk may be full.
        if let Err(error) = disk.remove(&temp_path) {
            tracing::debug!(%error, "cannot remove an unfinished snapshot");
        }
    })
}

/// Writes the state to `out` in snapshot format and returns the size in bytes.
///
/// # Errors
/// Fails if `out` fails or a value is missing from the backend.
pub fn write(
    applied: &StateMachine,
    backend: &dyn Backend,
    out: &mut dyn Write,
) -> io::Result<u64> {
    let header = encode_header(applied.entry_id, Encoding::Plain);
    out.write_all(&header)?;

    let mut count = 0;
    let mut bytes = header.len() as u64;
    for_each_block(applied, backend, |block| {
        out.write_all(&block_header(count, block)?)?;
        count += 1;
        bytes += 8 + block.len() as u64;
        out.write_all(block)
    })?;

    out.write_all(&encode_trailer(count))?;
    Ok(bytes + 8)
}

/// Visits the blocks of a snapshot: MVCC metadata, membership, auth, then every event.
fn for_each_block(
    applied: &StateMachine,
    backend: &dyn Backend,
    mut visit: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    visit(&applied.mvcc.metadata().encode())?;
    visit(&applied.members.encode_to_vec())?;
    visit(&applied.auth.encode_to_vec())?;

    let mut block = Vec::new();
    applied.mvcc.for_each_record(backend, |at, event| {
        block.clear();
        block.extend_from_slice(&record::encode_revision(at));
        record::encode(event, &mut block);
        visit(&block)
    })
}

fn encode_header(entry_id: EntryId, encoding: Encoding) -> Vec<u8> {
    let format = if encoding == Encoding::Lz4 { FORMAT_COMPRESSED } else { FORMAT };
    let index = entry_id.index.to_le_bytes();
    let term = entry_id.term.to_le_bytes();
    [MAGIC.as_slice(), &format.to_le_bytes(), &index, &term].concat()
}

/// Encodes a block header: length and checksum.
fn block_header(position: u64, body: &[u8]) -> io::Result<[u8; 8]> {
    let len = u32::try_from(body.len()).map_err(io::Error::other)?.to_le_bytes();
    let crc = checksum(position, body).to_le_bytes();
    Ok([len[0], len[1], len[2], len[3], crc[0], crc[1], crc[2], crc[3]])
}

/// Encodes the trailer that follows the last block.
fn encode_trailer(count: u64) -> [u8; 8] {
    let crc = checksum(count, &count.to_le_bytes()).to_le_bytes();
    [255, 255, 255, 255, crc[0], crc[1], crc[2], crc[3]]
}

/// Which values of a snapshot to keep in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadValues {
    /// Every value.
    All,
    /// Only the latest small values, as in a running member. [`SnapshotValues`] reads the others.
    Resident,
}

/// Loads the newest intact snapshot in `dir`, or an empty state if there are none.
///
/// # Errors
/// Fails if snapshots exist but none is usable.
pub fn load_newest<D: Disk>(disk: &D, dir: &Path, values: LoadValues) -> io::Result<StateMachine> {
    let snapshots = list(disk, dir)?;
    let mut failure = None;
    for (_, path) in snapshots {
        match load_with(disk, &path, values) {
            Ok(state) => return Ok(state),
            Err(error) => {
                let path = path.display();
                tracing::error!(%path, %error, "cannot use a snapshot");
                let message = format!("{path}: no snapshot can be used: {error}");
                failure.get_or_insert(io::Error::new(error.kind(), message));
            }
        }
    }

    failure.map_or_else(|| Ok(StateMachine::default()), Err)
}

/// Whether an error from reading a snapshot means that the file is damaged or truncated.
#[must_use]
pub fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Reads the state in one snapshot.
///
/// # Errors
/// When it is damaged.
pub fn load<D: Disk>(disk: &D, path: &Path) -> io::Result<StateMachine> {
    load_with(disk, path, LoadValues::All)
}

fn load_with<D: Disk>(disk: &D, path: &Path, values: LoadValues) -> io::Result<StateMachine> {
    let mut reader = SnapshotReader::open(disk, path)?;
    let mut state = reader.read_preamble(path)?;

    while let Some((revision, event)) = reader.read_event(path)? {
        match values {
            LoadValues::All => state.mvcc.load(revision, &event),
            LoadValues::Resident => {
                let size = event.kv.as_ref().map_or(0, |kv| kv.value.len());
                let size = u32::try_from(size).map_err(io::Error::other)?;
                state.mvcc.load_from_backend(revision, &event, size);
            }
        }
    }

    Ok(state)
}

/// Reads only the entry ID and membership of a snapshot.
///
/// # Errors
/// Fails if the snapshot is corrupt.
pub fn read_membership<D: Disk>(disk: &D, path: &Path) -> io::Result<(EntryId, Membership)> {
    let mut reader = SnapshotReader::open(disk, path)?;
    reader.read_block()?;
    let members = reader.read_block()?.and_then(|block| Membership::decode(block).ok());
    Ok((reader.entry_id, members.ok_or_else(|| damaged(path, "invalid membership block"))?))
}

/// Returns the file name of a snapshot.
#[must_use]
pub fn file_name(entry_id: EntryId) -> String {
    format!("{:016x}-{:016x}.snap", entry_id.index, entry_id.term)
}

/// Reads a snapshot file as chunks of the plain format, until `consume` returns `false`.
///
/// # Errors
/// Fails if the file is missing or unreadable.
pub fn read_chunks<D: Disk>(
    disk: &D,
    path: &Path,
    chunk_bytes: usize,
    mut consume: impl FnMut(Bytes) -> bool,
) -> io::Result<()> {
    let reader = SnapshotReader::open(disk, path)?;
    let header = encode_header(reader.entry_id, Encoding::Plain);
    let mut plain = header.as_slice().chain(reader.input);

    loop {
        let mut chunk = Vec::with_capacity(chunk_bytes);
        let read = plain.by_ref().take(chunk_bytes as u64).read_to_end(&mut chunk)?;

        if read == 0 || !consume(chunk.into()) {
            return Ok(());
        }
    }
}

/// Deletes what an interrupted [`receive`] left behind. A running one fails, and the peer retries.
///
/// # Errors
/// Fails on disk errors.
pub fn remove_partial_download<D: Disk>(disk: &D, dir: &Path) -> io::Result<()> {
    match disk.remove(&dir.join(DOWNLOAD_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Writes a peer's snapshot to `dir`, then verifies, syncs and renames it. Returns its membership.
///
/// # Errors
/// Fails on disk errors, or if the snapshot is corrupt or not the announced one.
pub fn receive<D: Disk>(
    disk: &D,
    dir: &Path,
    entry_id: EntryId,
    chunks: impl Iterator<Item = Bytes>,
) -> io::Result<Membership> {
    disk.create_dir(dir)?;
    let temp_path = dir.join(DOWNLOAD_FILE);
    let mut file = disk.create(&temp_path)?;

    for chunk in chunks {
        file.write_all(&chunk)?;
    }

    file.sync()?;
    let (actual_id, members) = read_membership(disk, &temp_path)?;
    if actual_id != entry_id {
        return Err(damaged(
            &temp_path,
            "the snapshot's index and term differ from the announced ones",
        ));
    }

    let mut reader = SnapshotReader::open(disk, &temp_path)?;
    while reader.read_block()?.is_some() {}
    disk.rename(&temp_path, &dir.join(file_name(entry_id)))?;
    disk.sync_dir(dir)?;

    Ok(members)
}

/// The snapshots in `dir`, newest first.
///
/// # Errors
/// When the disk fails.
pub fn list<D: Disk>(disk: &D, dir: &Path) -> io::Result<Vec<(EntryId, PathBuf)>> {
    let mut snapshots = Vec::new();
    for path in disk.list(dir)? {
        let name = path.file_name().and_then(|n| n.to_str()).and_then(|n| n.strip_suffix(".snap"));
        let entry_id = name.and_then(|name| name.split_once('-')).and_then(|(index, term)| {
            let index = u64::from_str_radix(index, 16).ok()?;
            Some(EntryId { index, term: u64::from_str_radix(term, 16).ok()? })
        });

        if let Some(entry_id) = entry_id {
            snapshots.push((entry_id, path));
        }
    }

    snapshots.sort();
    snapshots.reverse();
    Ok(snapshots)
}

/// Computes a block's checksum, which also covers its position in the file.
fn checksum(position: u64, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&position.to_le_bytes());
    crc.update(body);
    crc.finalize()
}

fn damaged(path: &Path, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use wire::etcdserverpb::PutRequest;

    use super::*;
    use crate::mvcc::Op;

    fn sample(dir: &Path, index: u64) -> PathBuf {
        let mut writer =
            SnapshotWriter::create(&SystemDisk, dir, EntryId { index, term: 2 }).unwrap();
        writer.write_block(b"one").unwrap();
        writer.write_block(b"two").unwrap();
        writer.finish().unwrap();

        list(&SystemDisk, dir).unwrap()[0].1.clone()
    }

    fn read(path: &Path) -> io::Result<Vec<Bytes>> {
        let mut reader = SnapshotReader::open(&SystemDisk, path)?;
        let mut blocks = Vec::new();
        while let Some(block) = reader.read_block()? {
            blocks.push(block);
        }

        Ok(blocks)
    }

    #[test]
    fn blocks_round_trip_and_old_snapshots_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        for index in [3, 4, 5] {
            let path = sample(dir.path(), index);
            assert_eq!(read(&path).unwrap(), ["one", "two"]);
        }

        let kept: Vec<u64> =
            list(&SystemDisk, dir.path()).unwrap().iter().map(|(m, _)| m.index).collect();
        assert_eq!(kept, [5, 4]);
    }

    #[test]
    fn corruption_is_detected_at_any_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = sample(dir.path(), 1);
        let good = std::fs::read(&path).unwrap();

        for at in 24..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            std::fs::write(&path, &bad).unwrap();
            assert!(read(&path).is_err(), "flipped byte {at}");
            std::fs::write(&path, &good[..at]).unwrap();
            assert!(read(&path).is_err(), "cut at byte {at}");
        }
    }

    /// Returns a state with two versions each of a small value and of one with `value_bytes`.
    fn state_with_values(value_bytes: usize) -> StateMachine {
        let mut state = StateMachine::default();
        for (key, bytes, fill) in
            [("a", value_bytes, 1), ("b", 9, 2), ("a", value_bytes, 3), ("b", 9, 4)]
        {
            let put = PutRequest {
                key: key.into(),
                value: vec![fill; bytes].into(),
                ..Default::default()
            };
            state.mvcc.apply(&Op::Put(put), &()).reply.unwrap();
        }

        state
    }

    fn plain_bytes(state: &StateMachine, values: &dyn Backend) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(state, values, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn large_snapshot_is_compressed_on_disk_and_plain_for_peers() {
        let dir = tempfile::tempdir().unwrap();
        let state = state_with_values(COMPRESSION_BYTES_MIN / 2);
        save(&SystemDisk, dir.path(), &state, &()).unwrap();

        let path = dir.path().join(file_name(state.entry_id));
        assert!(path.metadata().unwrap().len() < 1 << 20);
        assert!(load(&SystemDisk, &path).unwrap().mvcc.index() == state.mvcc.index());

        let mut sent = Vec::new();
        read_chunks(&SystemDisk, &path, 1 << 20, |chunk| sent.write_all(&chunk).is_ok()).unwrap();
        assert!(sent == plain_bytes(&state, &()));
    }

    #[test]
    fn damaged_compressed_snapshot_never_yields_other_data() {
        let dir = tempfile::tempdir().unwrap();
        let entry_id = EntryId::default();
        let block = Bytes::from("abc".repeat(100));
        let mut writer =
            SnapshotWriter::with_encoding(&SystemDisk, dir.path(), entry_id, Encoding::Lz4)
                .unwrap();
        writer.write_block(&block).unwrap();
        writer.finish().unwrap();

        let path = dir.path().join(file_name(entry_id));
        let good = std::fs::read(&path).unwrap();
        for at in 24..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 4;

            for bad in [&flipped[..], &good[..at]] {
                std::fs::write(&path, bad).unwrap();
                match read(&path) {
                    // The end of the frame follows the trailer and is never read.
                    Ok(blocks) => assert_eq!(blocks, [&block], "byte {at}"),
                    Err(error) => assert!(is_damage(&error), "byte {at}: {error}"),
                }
            }
        }
    }

    #[test]
    fn values_left_on_disk_are_read_from_the_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let state = state_with_values(5000);
        save(&SystemDisk, dir.path(), &state, &()).unwrap();

        let loaded = load_newest(&SystemDisk, dir.path(), LoadValues::Resident).unwrap();
        let versions = loaded.mvcc.index().iter().flat_map(|(_, history)| &history.versions);
        assert_eq!(versions.filter(|version| version.value.is_some()).count(), 1);

        let values = SnapshotValues::new(dir.path(), loaded.entry_id);
        assert_eq!(plain_bytes(&loaded, &values), plain_bytes(&state, &()));
    }
}
