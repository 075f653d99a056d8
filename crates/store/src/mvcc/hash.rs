//! The `HashKV` checksum used to compare members. It matches etcd's (`server/storage/mvcc/hash.go`)
//! for the same history.
//!
//! The hash is a CRC-32C over the bucket name and then, in revision order, each change's encoded
//! revision and key-value. A tombstone contains only the key.

use bytes::Bytes;
use prost::Message as _;
use wire::mvccpb::KeyValue;

use super::index::KeyVersion;
use super::{Backend, Error, MvccStore, range};

const BUCKET: &[u8] = b"key";
const TOMBSTONE: u8 = b't';

/// Hashes the retained history up to revision `at`. Reads every value, so it can be slow.
///
/// # Errors
/// Fails if a value is missing from the backend.
pub fn hash(mvcc: &MvccStore, backend: &dyn Backend, at: i64) -> Result<u32, Error> {
    let mut versions: Vec<(&Bytes, &KeyVersion)> = Vec::new();

    // At or below the compaction revision, only versions that are live at `at` count. If no key is
    // live, all of them count.
    let no_live_keys = mvcc.index().iter().all(|(_, history)| history.live_at(at).is_none());
    for (key, history) in mvcc.index().iter() {
        let live = history.live_at(at).map(|version| version.revision);
        let is_hashed = |version: &KeyVersion| {
            let compacted = version.revision.main <= mvcc.compacted();
            // Tombstones that survive a compaction exist only for watchers.
            let readable =
                Some(version.revision) == live || no_live_keys && !version.is_tombstone();
            !compacted || readable
        };

        let hashed_versions =
            history.versions.iter().filter(|v| v.revision.main <= at && is_hashed(v));
        versions.extend(hashed_versions.map(|version| (key, version)));
    }

    versions.sort_unstable_by_key(|(_, version)| version.revision);
    let mut crc = crc32c::crc32c(BUCKET);
    let mut bytes = Vec::new();

    for (key, version) in versions {
        bytes.clear();
        bytes.extend_from_slice(&version.revision.main.to_be_bytes());
        bytes.push(b'_');
        bytes.extend_from_slice(&u64::from(version.revision.sub).to_be_bytes());

        let kv = if version.is_tombstone() {
            bytes.push(TOMBSTONE);
            KeyValue { key: key.clone(), ..KeyValue::default() }
        } else {
            KeyValue { value: range::load_value(version, backend)?, ..version.without_value(key) }
        };

        // Encoding into a `Vec` cannot run out of space.
        kv.encode_raw(&mut bytes);
        crc = crc32c::crc32c_append(crc, &bytes);
    }

    Ok(crc)
}
