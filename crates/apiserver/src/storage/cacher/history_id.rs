//! The history ID, by which a client tells a restarted API server from a restored store.
//!
//! A store that is restored from a file copy assigns revisions a second time. Every API server
//! notices that or restarts, and writes a random ID to one key before it fills its watch cache. The
//! history ID of a revision is the value that this key had then. A client that knows the ID of its
//! last revision can therefore resume on any API server that reports the same one. See ADR 44.

use bytes::Bytes;

use super::ResourceCache;
use crate::storage::etcd::{Etcd, StoreError, TxnResult, Write};

/// The storage prefix of Ironclad's own records, and the name of the record with the ID.
pub(super) const RECORDS_PREFIX: &str = "ironclad";
const RECORD_NAME: &str = "history-id";

/// Writes a new ID. Returns its revision, or `None` if the store is too full for it.
pub(super) async fn renew(etcd: &Etcd) -> Result<Option<i64>, StoreError> {
    let key = Bytes::from(format!("/registry/{RECORDS_PREFIX}/{RECORD_NAME}"));
    let value = Bytes::from(rand::random_range(1..=u64::MAX).to_string());

    match etcd.txn(&[], vec![Write::Put { key, value, lease: 0 }]).await {
        Ok(TxnResult::Committed(revision)) => Ok(Some(revision)),
        // The API server must start, because deleting objects is how space is freed.
        Ok(TxnResult::Failed(_)) | Err(StoreError::Full) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the ID at `revision`, if the cache of Ironclad's `records` reaches back that far.
pub(super) fn at(records: &ResourceCache, revision: i64) -> Option<u64> {
    let current = records.get(RECORD_NAME)?;
    let entry = if current.revision <= revision {
        current
    } else {
        records.page(RECORD_NAME, "", revision, 1)?.entries.pop()?.1
    };
    std::str::from_utf8(&entry.json()).ok()?.parse().ok()
}
