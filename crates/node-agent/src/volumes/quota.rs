//! Limits the total size of a pod's configMap, secret, downwardAPI and projected volumes.
//!
//! These volumes take memory or disk that no container is charged for. A pod may project all the
//! data that it references once, plus [`EXTRA_BYTES_MAX`] for repetitions and file system overhead.

use std::collections::BTreeMap;
use std::path::Path;

use super::atomic_writer;
use crate::pod::limits::LimitError;

/// What a pod's volumes may take beyond the size of the ConfigMaps and Secrets that it references.
const EXTRA_BYTES_MAX: usize = 32 << 20;

/// Files and directories take whole blocks of this size.
const BLOCK_BYTES: usize = 4096;

/// Returns the space for a file of `data_bytes` at a relative `path`, with its parent directories.
pub(super) fn file_bytes(path: &str, data_bytes: usize) -> usize {
    let directories = path.matches('/').count();
    (directories + data_bytes.div_ceil(BLOCK_BYTES).max(1)) * BLOCK_BYTES
}

/// The space that each volume of one pod takes, and the limit on their sum.
#[derive(Debug)]
pub struct ProjectionQuota {
    limit_bytes: usize,
    bytes_by_volume: BTreeMap<String, usize>,
    is_exceeded: bool,
}

impl ProjectionQuota {
    /// Returns the quota of a pod whose ConfigMaps and Secrets hold `referenced_bytes` of data.
    #[must_use]
    pub fn new(referenced_bytes: usize) -> Self {
        Self {
            limit_bytes: referenced_bytes + EXTRA_BYTES_MAX,
            bytes_by_volume: BTreeMap::new(),
            is_exceeded: false,
        }
    }

    /// Counts the files that a volume already has in `dir`. They stay if it cannot be updated.
    pub(super) fn count_existing(&mut self, volume: &str, dir: &Path) {
        // A volume that cannot be read cannot be updated either, so it does not grow.
        let files = atomic_writer::file_sizes(dir).unwrap_or_default();
        self.record(volume, files.iter().map(|(path, size)| file_bytes(path, *size)).sum());
    }

    /// Returns how large a volume may become.
    ///
    /// A volume may always keep its size, so tokens are still renewed in a pod that is over quota.
    pub(super) fn available_bytes(&self, volume: &str) -> usize {
        let current_bytes = self.bytes_by_volume.get(volume).copied().unwrap_or(0);
        if self.is_exceeded {
            // Fail early, or each of a thousand volumes would be built up to the limit.
            return current_bytes;
        }

        let other_volumes_bytes = self.bytes_by_volume.values().sum::<usize>() - current_bytes;
        current_bytes.max(self.limit_bytes.saturating_sub(other_volumes_bytes))
    }

    /// Records the new size of a volume.
    pub(super) fn record(&mut self, volume: &str, bytes: usize) {
        self.bytes_by_volume.insert(volume.to_owned(), bytes);
    }

    /// Records that a volume does not fit, and returns the error to report.
    pub(super) fn reject(&mut self, volume: &str) -> LimitError {
        self.is_exceeded = true;

        let what = format!(
            "with volume {volume:?}, the pod's configMap, secret, downwardAPI and projected volumes"
        );
        LimitError::size(what, self.limit_bytes)
    }
}
