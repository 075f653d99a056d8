//! The space for buffered bodies: quotas by namespace, and temporary files without a name.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::profile::{
    BUFFER_DIRECTORY, BUFFER_DISK_FREE_PERCENT, BUFFER_FILE_UNIT_BYTES, SpaceLimits,
};

const READ_BYTES_MAX: u64 = 128 << 10;

/// Accounts for either memory or disk.
pub(super) struct Quota {
    limits: SpaceLimits,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: u64,
    by_namespace: HashMap<String, u64>,
}

/// One body's share of a [`Quota`], until it is dropped.
pub(super) struct Reservation {
    quota: Arc<Quota>,
    namespace: String,
    bytes: u64,
}

impl Quota {
    pub(super) fn new(limits: SpaceLimits) -> Arc<Self> {
        Arc::new(Self { limits, usage: Mutex::default() })
    }

    /// Fails with `QuotaExceeded`.
    pub(super) fn reserve(
        self: &Arc<Self>,
        namespace: &str,
        bytes: u64,
    ) -> io::Result<Reservation> {
        let mut reservation =
            Reservation { quota: self.clone(), namespace: namespace.to_owned(), bytes: 0 };
        reservation.grow_to(bytes)?;
        Ok(reservation)
    }
}

impl Reservation {
    fn grow_to(&mut self, bytes: u64) -> io::Result<()> {
        let added = bytes.saturating_sub(self.bytes);
        if added == 0 {
            return Ok(());
        }

        let limits = self.quota.limits;
        let mut usage = self.quota.usage.lock();
        let own = usage.by_namespace.get(&self.namespace).copied().unwrap_or(0) + added;
        if bytes > limits.body || own > limits.namespace || usage.total + added > limits.total {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }

        usage.total += added;
        usage.by_namespace.insert(self.namespace.clone(), own);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = self.quota.usage.lock();
        usage.total -= self.bytes;

        if let Some(own) = usage.by_namespace.get_mut(&self.namespace) {
            *own -= self.bytes;
            if *own == 0 {
                usage.by_namespace.remove(&self.namespace);
            }
        }
    }
}

/// The writing end of a temporary file.
pub(super) struct Spool {
    storage: Arc<Storage>,
    length: watch::Sender<u64>,
}

struct Storage {
    file: File,
    reservation: Mutex<Reservation>,
}

impl Spool {
    pub(super) async fn create(disk: &Arc<Quota>, namespace: &str) -> io::Result<Self> {
        let reservation = Mutex::new(disk.reserve(namespace, BUFFER_FILE_UNIT_BYTES)?);
        let create = || tempfile::tempfile_in(BUFFER_DIRECTORY).or_else(|_| tempfile::tempfile());
        let file = spawn_blocking(create).await??;
        Ok(Self { storage: Arc::new(Storage { file, reservation }), length: watch::Sender::new(0) })
    }

    /// Appends all of `data`, or none of it.
    pub(super) async fn append(&mut self, data: Bytes) -> io::Result<()> {
        let start = *self.length.borrow();
        let end = start + data.len() as u64;
        self.storage.reservation.lock().grow_to(end.next_multiple_of(BUFFER_FILE_UNIT_BYTES))?;

        let storage = self.storage.clone();
        let write = move || {
            let disk = nix::sys::statvfs::fstatvfs(&storage.file)?;
            if disk.blocks_available() < disk.blocks() / 100 * BUFFER_DISK_FREE_PERCENT {
                return Err(io::ErrorKind::StorageFull.into());
            }
            storage.file.write_all_at(&data, start)
        };
        spawn_blocking(write).await??;

        self.length.send_replace(end);
        Ok(())
    }

    /// Returns the contents as they are appended. They end when the spool is dropped.
    pub(super) fn contents(&self) -> impl Stream<Item = io::Result<Bytes>> + use<> {
        let storage = self.storage.clone();
        stream::try_unfold((0, self.length.subscribe()), move |(start, mut length)| {
            let storage = storage.clone();
            async move {
                let Ok(end) = length.wait_for(|end| *end > start).await.map(|end| *end) else {
                    return Ok(None);
                };

                let count = (end - start).min(READ_BYTES_MAX);
                let mut data = vec![0; count.try_into().map_err(io::Error::other)?];
                let read = move || storage.file.read_exact_at(&mut data, start).map(|()| data);
                Ok(Some((spawn_blocking(read).await??.into(), (start + count, length))))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_bounds_each_body_each_namespace_and_the_total() {
        let quota = Quota::new(SpaceLimits { body: 2, namespace: 3, total: 5 });
        let mut held = Vec::new();

        for (namespace, bytes, fits) in [
            ("a", 3, false),
            ("a", 2, true),
            ("a", 2, false),
            ("b", 2, true),
            ("c", 2, false),
            ("a", 1, true),
        ] {
            let reservation = quota.reserve(namespace, bytes);
            assert_eq!(reservation.is_ok(), fits, "{bytes} for {namespace}");
            held.push(reservation);
        }

        drop(held);
        let usage = quota.usage.lock();
        assert_eq!((usage.total, usage.by_namespace.len()), (0, 0));
    }
}
