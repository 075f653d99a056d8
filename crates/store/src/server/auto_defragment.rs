//! Defragments a member whose files have become much larger than its data.
//!
//! Only new writes displace old WAL segments and snapshots, and sled never shrinks its file. A store
//! that goes quiet after a burst of writes would otherwise keep its peak size indefinitely.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Context, Disk as _, SystemDisk};

use super::paths::DataDir;
use super::{Server, defragment};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A member that applies more entries between two checks is busy.
const QUIET_ENTRIES_MAX: u64 = 3000;

/// The files may take this multiple of the data: two snapshots, the WAL after each, and the backend
/// with its free space.
const EXPECTED_COPIES: u64 = 6;

/// The smallest excess that is worth a defragmentation.
const EXCESS_BYTES_MIN: u64 = 64 << 20;

/// The same for a busy member, which would soon fill a smaller gap again.
const BUSY_EXCESS_BYTES_MIN: u64 = 1 << 30;

/// The free disk space that a defragmentation needs, as a multiple of the data.
const SPARE_COPIES: u64 = 3;

/// A member's sizes at one check.
#[derive(Debug, Clone, Copy)]
struct Usage {
    /// Keys and values at all retained revisions.
    live_bytes: u64,
    /// The WAL, the snapshots and the backend.
    file_bytes: u64,
    /// Free disk space above the reserve.
    spare_bytes: u64,
    applied_index: u64,
}

/// Decides when to defragment.
#[derive(Debug, Default)]
struct Policy {
    previous_index: Option<u64>,
    /// The sizes after the last attempt, whether or not it succeeded.
    after_last_attempt: Option<Usage>,
}

impl Policy {
    fn is_due(&mut self, usage: Usage) -> bool {
        let previous_index = self.previous_index.replace(usage.applied_index);
        let is_quiet =
            previous_index.is_some_and(|index| usage.applied_index <= index + QUIET_ENTRIES_MAX);

        let excess_bytes_min = if is_quiet { EXCESS_BYTES_MIN } else { BUSY_EXCESS_BYTES_MIN };
        let is_oversized = usage.file_bytes > EXPECTED_COPIES * usage.live_bytes + excess_bytes_min;
        let is_affordable = usage.spare_bytes > SPARE_COPIES * usage.live_bytes;

        // An attempt that did not help is not repeated until the sizes have changed.
        let has_changed = self.after_last_attempt.is_none_or(|last| {
            usage.file_bytes > last.file_bytes + excess_bytes_min
                || usage.live_bytes < last.live_bytes / 2
        });

        is_oversized && is_affordable && has_changed
    }
}

/// Checks the member's files periodically. Never returns.
pub(crate) async fn run(server: &Arc<Server>, dir: &DataDir, ctx: &Context) {
    let mut policy = Policy::default();

    loop {
        tokio::time::sleep(daemon::jitter(CHECK_INTERVAL)).await;

        // A file may be deleted while it is measured. The next check tries again.
        let Ok(usage) = measure(server, dir, ctx).await else { continue };
        if !policy.is_due(usage) {
            continue;
        }

        let Usage { live_bytes, file_bytes, .. } = usage;
        tracing::info!(live_bytes, file_bytes, "defragmenting the store to reclaim disk space");
        if let Err(error) = defragment::run(server, ctx).await {
            tracing::warn!(%error, "failed to defragment the store");
        }

        policy.after_last_attempt = Some(measure(server, dir, ctx).await.unwrap_or(usage));
    }
}

async fn measure(server: &Arc<Server>, dir: &DataDir, ctx: &Context) -> io::Result<Usage> {
    let server = server.clone();
    let wal_dir = dir.wal.clone();

    let measuring = ctx.tasks.spawn_blocking(move || {
        let file_bytes = directory_bytes(&wal_dir)?
            + directory_bytes(&server.snapshot_dir)?
            + server.backend.size_on_disk();
        let spare_bytes =
            SystemDisk.free_bytes(&wal_dir)?.saturating_sub(server.disk_reserve_bytes);

        let applied = server.applied.read();
        let live_bytes = applied.mvcc.bytes() as u64;
        Ok(Usage { live_bytes, file_bytes, spare_bytes, applied_index: applied.entry_id.index })
    });
    measuring.await.map_err(io::Error::other)?
}

fn directory_bytes(dir: &Path) -> io::Result<u64> {
    dir.read_dir()?.map(|entry| Ok(entry?.metadata()?.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const OVERSIZED: Usage = Usage {
        live_bytes: 4 * MIB,
        file_bytes: 600 * MIB,
        spare_bytes: 9000 * MIB,
        applied_index: 50,
    };

    fn is_due(usage: Usage, after_last_attempt: Option<Usage>) -> bool {
        Policy { previous_index: Some(0), after_last_attempt }.is_due(usage)
    }

    #[test]
    fn oversized_store_of_any_size_is_defragmented() {
        assert!(is_due(OVERSIZED, None));
        assert!(is_due(
            Usage { live_bytes: 1000 * MIB, file_bytes: 9000 * MIB, ..OVERSIZED },
            None
        ));
        assert!(is_due(Usage { applied_index: 9000, file_bytes: 2000 * MIB, ..OVERSIZED }, None));

        for usage in [
            Usage { file_bytes: 80 * MIB, ..OVERSIZED },
            Usage { applied_index: 9000, ..OVERSIZED },
            Usage { spare_bytes: 10 * MIB, ..OVERSIZED },
        ] {
            assert!(!is_due(usage, None), "{usage:?}");
        }
    }

    #[test]
    fn futile_defragmentation_waits_for_the_sizes_to_change() {
        assert!(!is_due(OVERSIZED, Some(OVERSIZED)));
        assert!(is_due(Usage { live_bytes: MIB, ..OVERSIZED }, Some(OVERSIZED)));
        assert!(is_due(Usage { file_bytes: 700 * MIB, ..OVERSIZED }, Some(OVERSIZED)));
    }
}
