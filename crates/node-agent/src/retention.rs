//! Expires what the node keeps of deleted objects, which are the logs of pods and the volumes in
//! the trash, and deletes them early when their disk is needed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use daemon::Context;
use local_storage::VolumeStore;

use crate::host::machine_info::MachineInfo;
use crate::logs::deleted_pods::DeletedPodLogs;

/// How often the trash is pruned. Backups and transfers rely on it to stay ahead of their writes.
const TRASH_PERIOD: Duration = Duration::from_secs(10);
/// The logs are pruned in every this many periods. They keep their size limit by themselves.
const PERIODS_PER_LOG_PRUNE: u32 = 6;

/// Why disk space is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SpaceNeed {
    /// Images would be collected. The logs are too small to prevent that, so they stay.
    ImageGc,
    /// The node would report `DiskPressure`.
    Eviction,
}

/// The data of this node's deleted objects.
pub(crate) struct RetainedData {
    volumes: Arc<VolumeStore>,
    pub(crate) logs: Arc<DeletedPodLogs>,
    /// Keeps callers that have stopped waiting from piling up blocked threads.
    freeing: Arc<tokio::sync::Mutex<()>>,
    /// When the running deletion began, in monotonic time.
    freeing_since: parking_lot::Mutex<Duration>,
    ctx: Context,
}

impl RetainedData {
    pub(crate) fn new(volumes: Arc<VolumeStore>, logs: DeletedPodLogs, ctx: Context) -> Self {
        let freeing_since = parking_lot::Mutex::default();
        Self { volumes, logs: Arc::new(logs), freeing: Arc::default(), freeing_since, ctx }
    }

    /// Returns how long ago the latest deletion for lack of space began.
    pub(crate) fn freeing_time(&self) -> Duration {
        self.ctx.clock.monotonic().saturating_sub(*self.freeing_since.lock())
    }

    /// Enforces the age limits. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        for period in (0..PERIODS_PER_LOG_PRUNE).cycle() {
            let this = self.clone();
            let pruning = self.ctx.tasks.spawn_blocking(move || {
                if period == 0 {
                    warn_about_logs(this.logs.prune());
                }
                this.volumes.trash.prune();
            });

            let _panicked = pruning.await;
            tokio::time::sleep(TRASH_PERIOD).await;
        }
    }

    /// Deletes data from the file system of `dir` while it `is_low`. The deletion continues if the
    /// future is dropped.
    pub(crate) async fn free_space(
        self: &Arc<Self>,
        dir: PathBuf,
        need: SpaceNeed,
        is_low: impl Fn(&MachineInfo) -> bool + Send + 'static,
    ) {
        let guard = self.freeing.clone().lock_owned().await;
        *self.freeing_since.lock() = self.ctx.clock.monotonic();

        let this = self.clone();
        let freeing = self.ctx.tasks.spawn_blocking(move || {
            let _guard = guard;
            let is_needed = || is_low(&MachineInfo::read(&dir));
            if need == SpaceNeed::Eviction {
                warn_about_logs(this.logs.free_space(&dir, is_needed));
            }
            this.volumes.trash.free_space(&dir, is_needed);
        });
        let _panicked = freeing.await;
    }
}

fn warn_about_logs(result: std::io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "failed to delete the logs of deleted pods");
    }
}
