//! Decides whether the sled files can be opened, without involving sled.
//!
//! sled does not tolerate damage: with a blob missing it can silently drop data or spin forever.
//! A clean shutdown therefore records a checksum of all its files in `state.mark`, and the next
//! start uses them only if the checksum matches.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use daemon::{Disk as _, SystemDisk};

use super::BackendError;

/// The mark after a clean shutdown, followed by the checksum.
const CLEAN: &str = "clean";

/// The mark while the state is in use.
const OPEN: &str = "open";
const READ_BUFFER_BYTES: usize = 256 << 10;
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Consecutive checks without progress after which a read counts as stalled.
const STALLED_CHECKS: u32 = 15;

/// How far the files of the state can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Integrity {
    /// They are unchanged since a clean shutdown, or were created by this process.
    Verified,
    /// They are damaged or were not closed cleanly.
    Unusable,
}

/// Checks the files in `state_dir` against `mark_file`.
pub(super) fn check(state_dir: &Path, mark_file: &Path) -> Integrity {
    let mark = std::fs::read_to_string(mark_file).unwrap_or_default();

    match mark.trim().split_once(' ') {
        Some((CLEAN, recorded)) if checksum(state_dir).is_ok_and(|actual| actual == recorded) => {
            Integrity::Verified
        }
        Some((CLEAN, _)) => {
            let path = state_dir.display();
            tracing::warn!(%path, "state files changed since shutdown; rebuilding them");
            Integrity::Unusable
        }
        _ => {
            if state_dir.exists() {
                tracing::info!("state was not closed cleanly; rebuilding it from snapshot and WAL");
            }
            Integrity::Unusable
        }
    }
}

/// Records that the state is in use, so that a crash leads to a rebuild.
pub(super) fn mark_open(mark_file: &Path) -> io::Result<()> {
    SystemDisk.replace(mark_file, OPEN.as_bytes())
}

/// Records a clean shutdown. The files in `state_dir` must be closed and synced.
pub(super) fn mark_closed(
    state_dir: &Path,
    mark_file: &Path,
    integrity: Integrity,
) -> io::Result<()> {
    if integrity == Integrity::Unusable {
        return Ok(());
    }

    let mark = format!("{CLEAN} {}", checksum(state_dir)?);
    SystemDisk.replace(mark_file, mark.as_bytes())
}

/// The CRC-32 of the names and contents of all files below `dir`, in hexadecimal.
fn checksum(dir: &Path) -> io::Result<String> {
    let mut hasher = crc32fast::Hasher::new();
    hash_directory(dir, &mut hasher, &mut vec![0; READ_BUFFER_BYTES])?;
    Ok(format!("{:08x}", hasher.finalize()))
}

fn hash_directory(dir: &Path, hasher: &mut crc32fast::Hasher, buffer: &mut [u8]) -> io::Result<()> {
    for path in SystemDisk.list(dir)? {
        hasher.update(path.file_name().unwrap_or_default().as_encoded_bytes());
        if path.is_dir() {
            hash_directory(&path, hasher, buffer)?;
            continue;
        }

        let mut file = File::open(&path)?;
        while let read @ 1.. = file.read(buffer)? {
            hasher.update(&buffer[..read]);
        }
    }

    Ok(())
}

/// Takes an exclusive lock on `path`. Returns `None` if it does not exist or cannot be locked at all.
///
/// # Errors
/// If another process holds the lock.
pub(super) fn lock(path: &Path) -> Result<Option<File>, BackendError> {
    let Ok(file) = File::open(path) else { return Ok(None) };

    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(BackendError::InUse(path.to_owned())),
        Err(TryLockError::Error(_)) => Ok(None),
    }
}

/// Runs `read` on its own thread, to contain sled's panics and hangs on damage that the checksum
/// cannot show. `read` must increment the counter as it advances.
///
/// # Errors
/// Returns the error of `read`, `BackendError::Panicked` or `BackendError::Stalled`. A stalled
/// thread cannot be stopped, so the process must then exit.
pub(super) fn supervise_read<T: Send + 'static>(
    read: impl FnOnce(&AtomicU64) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let progress = Arc::new(AtomicU64::new(0));
    let (sender, receiver) = sync_channel(1);
    let counter = progress.clone();
    std::thread::Builder::new().name("state-load".into()).spawn(move || {
        // The receiver is gone only after a stall.
        let _ = sender.send(read(&counter));
    })?;

    let mut idle_checks = 0;
    while idle_checks < STALLED_CHECKS {
        match receiver.recv_timeout(PROGRESS_CHECK_INTERVAL) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => return Err(BackendError::Panicked),
            Err(RecvTimeoutError::Timeout) => {}
        }

        idle_checks = if progress.swap(0, Ordering::Relaxed) > 0 { 0 } else { idle_checks + 1 };
    }

    Err(BackendError::Stalled)
}
