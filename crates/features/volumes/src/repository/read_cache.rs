//! Keeps the small files of a repository for the length of one backup or prune.
//!
//! Each restic process and the check of their digests read the same keys, indexes, snapshots and trees. A file
//! gets here only from the target, and only if it matches its name, so each is still read back once.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::catalog::sha256;

const MAX_FILE_BYTES: usize = 1 << 20;
const MAX_TOTAL_BYTES: usize = 16 << 20;

/// The intact files that were read from one repository, by their paths in it.
#[derive(Default)]
pub(super) struct ReadCache(Mutex<Files>);

#[derive(Default)]
struct Files {
    by_path: HashMap<String, Bytes>,
    total_bytes: usize,
}

/// restic names each file after the digest of its contents.
pub(super) fn is_intact(path: &str, data: &[u8]) -> bool {
    path.ends_with(&sha256(data))
}

impl ReadCache {
    pub(super) fn get(&self, path: &str) -> Option<Bytes> {
        self.0.lock().by_path.get(path).cloned()
    }

    /// Keeps a file if it fits. Another process may delete a lock at any time.
    pub(super) fn insert(&self, path: &str, data: &[u8]) {
        if data.len() > MAX_FILE_BYTES || path.starts_with("locks/") || !is_intact(path, data) {
            return;
        }

        // A copy does not keep the larger buffer of a connection alive.
        let mut files = self.0.lock();
        if files.total_bytes + data.len() <= MAX_TOTAL_BYTES {
            files.total_bytes += data.len();
            files.by_path.insert(path.to_owned(), Bytes::copy_from_slice(data));
        }
    }

    pub(super) fn remove(&self, path: &str) {
        self.0.lock().by_path.remove(path);
    }
}
