//! The backup file format of `snapshot save` and `snapshot restore`.
//!
//! A backup is a snapshot padded to whole 512-byte sectors and followed by a SHA-256 digest. etcd's
//! tools use this trailer to detect truncation.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use daemon::SystemDisk;

use crate::apply::StateMachine;
use crate::mvcc::Backend;
use crate::storage::snapshot;

/// Size of one streamed chunk in bytes, the same as etcd's.
const CHUNK_BYTES: usize = 32 << 10;
const SECTOR_BYTES: u64 = 512;
const DIGEST_BYTES: u64 = 32;

/// One chunk of a streamed backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupChunk {
    /// The chunk's data.
    pub blob: Bytes,
    /// The number of bytes that follow this chunk.
    pub remaining_bytes: u64,
}

/// Streams a backup of the state to `send` in chunks.
///
/// # Errors
/// Fails if `send` fails or a value is missing from the backend.
pub fn write(
    applied: &StateMachine,
    backend: &dyn Backend,
    send: impl FnMut(BackupChunk) -> io::Result<()>,
) -> io::Result<()> {
    // Serialize once just to measure, because the first chunk must report the remaining size.
    let bytes = snapshot::write(applied, backend, &mut io::sink())?;
    let padding = bytes.next_multiple_of(SECTOR_BYTES) - bytes;
    let remaining = bytes + padding + DIGEST_BYTES;
    let buffer = BytesMut::with_capacity(CHUNK_BYTES);
    let mut writer = ChunkWriter { buffer, remaining, digest: Context::new(&SHA256), send };

    snapshot::write(applied, backend, &mut writer)?;
    io::copy(&mut io::repeat(0).take(padding), &mut writer)?;

    let digest = writer.digest.clone().finish();
    writer.write_all(digest.as_ref())?;
    writer.flush()
}

/// Verifies the digest of a backup file and loads its state.
///
/// # Errors
/// Fails if the file is unreadable, truncated or corrupt.
pub fn read(path: &Path) -> io::Result<StateMachine> {
    let bytes = std::fs::metadata(path)?.len();
    let invalid = |reason: &str| io::Error::new(io::ErrorKind::InvalidData, reason.to_owned());
    if bytes % SECTOR_BYTES != DIGEST_BYTES {
        return Err(invalid("the checksum is missing: the file is truncated or is not a snapshot"));
    }

    let mut file = BufReader::with_capacity(CHUNK_BYTES, File::open(path)?);
    let mut digest = Context::new(&SHA256);
    let mut remaining = bytes - DIGEST_BYTES;
    let mut buffer = vec![0; CHUNK_BYTES];

    while remaining > 0 {
        let chunk_len = buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..chunk_len])?;
        digest.update(&buffer[..chunk_len]);
        remaining -= chunk_len as u64;
    }

    let mut expected = [0; DIGEST_BYTES as usize];
    file.read_exact(&mut expected)?;

    if digest.finish().as_ref() != expected {
        return Err(invalid("checksum mismatch: the file is corrupt"));
    }

    snapshot::load(&SystemDisk, path)
}

/// A writer that hashes its input and splits it into chunks.
struct ChunkWriter<S> {
    buffer: BytesMut,
    remaining: u64,
    digest: Context,
    send: S,
}

impl<S: FnMut(BackupChunk) -> io::Result<()>> Write for ChunkWriter<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.digest.update(&bytes[..taken]);
        self.buffer.extend_from_slice(&bytes[..taken]);

        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }

        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let blob = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(CHUNK_BYTES));
        if blob.is_empty() {
            return Ok(());
        }

        self.remaining -= blob.len() as u64;
        (self.send)(BackupChunk { blob: blob.freeze(), remaining_bytes: self.remaining })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::EntryId;
    use crate::mvcc::Op;

    fn sample() -> StateMachine {
        let mut applied =
            StateMachine { entry_id: EntryId { index: 5, term: 2 }, ..StateMachine::default() };
        for n in 0..40u8 {
            let put = wire::etcdserverpb::PutRequest {
                key: vec![b'k', n % 30].into(),
                value: vec![n; 3000].into(),
                ..Default::default()
            };
            applied.mvcc.apply(&Op::Put(put), &());
        }

        applied
    }

    #[test]
    fn backup_round_trips_and_rejects_corruption() {
        let applied = sample();
        let mut writer = Vec::new();
        write(&applied, &(), |chunk_len| {
            writer.push(chunk_len);
            Ok(())
        })
        .unwrap();

        let mut bytes: Vec<u8> =
            writer.iter().flat_map(|chunk_len| chunk_len.blob.clone()).collect();
        assert_eq!(bytes.len() % 512, 32);

        let mut remaining = bytes.len() as u64;
        for chunk_len in &writer {
            remaining -= chunk_len.blob.len() as u64;
            assert_eq!(chunk_len.remaining_bytes, remaining);
        }

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        std::fs::write(&path, &bytes).unwrap();

        let restored = read(&path).unwrap();
        assert_eq!(restored.entry_id, applied.entry_id);
        assert_eq!(restored.mvcc.metadata(), applied.mvcc.metadata());

        for at in [0, 100, bytes.len() / 2, bytes.len() - 40, bytes.len() - 1] {
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            assert!(read(&path).is_err(), "flipped byte {at}");
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes[..at]).unwrap();
            assert!(read(&path).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn revision_bump_keeps_keys_and_compacts_history() {
        let mut mvcc = sample().mvcc;
        let before = mvcc.revision();
        mvcc.bump_revision(1_000_000);
        assert_eq!(mvcc.revision(), before + 1_000_000);
        assert_eq!(mvcc.compacted(), mvcc.revision());

        let all = wire::etcdserverpb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };

        let found = mvcc.range(&(), &all).unwrap();
        assert_eq!(found.count, 30);
        assert!(found.kvs.iter().all(|kv| kv.mod_revision <= before));

        let then = wire::etcdserverpb::RangeRequest { revision: before, ..all };
        assert_eq!(mvcc.range(&(), &then), Err(crate::mvcc::Error::Compacted));
    }
}
