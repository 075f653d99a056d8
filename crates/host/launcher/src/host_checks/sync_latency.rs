//! Measures how long the disk of a directory takes to sync a small write.
//!
//! Each probe is a flush, which wears an SD card. So there is none unless a process has waited for a disk.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Clock, Context};
use parking_lot::Mutex;
use procfs::{CurrentSI as _, KernelStats};

const LOOK_INTERVAL: Duration = Duration::from_secs(4);

/// The time that CPUs must have waited for disks within one interval to warrant a probe.
const NOTABLE_WAIT_MILLIS: u64 = 1000;

/// A sync that takes this long endangers leases and heartbeats.
const SLOW_SYNC: Duration = Duration::from_secs(5);

/// How long a slow sync is reported. The report itself may have to wait for the disk.
const MEMORY: Duration = Duration::from_secs(120);

/// The times are monotonic.
#[derive(Debug, Default)]
struct Probes {
    running_since: Option<Duration>,
    last_slow: Option<SlowSync>,
}

#[derive(Debug, Clone, Copy)]
struct SlowSync {
    ended_at: Duration,
    latency: Duration,
}

impl Probes {
    fn slow_latency(&self, now: Duration) -> Option<Duration> {
        let running = self.running_since.map(|since| now.saturating_sub(since));
        let recent = self.last_slow.filter(|sync| now < sync.ended_at + MEMORY);
        running.max(recent.map(|sync| sync.latency)).filter(|latency| *latency >= SLOW_SYNC)
    }
}

/// Watches one disk.
pub(super) struct SyncLatency {
    dir: PathBuf,
    probes: Arc<Mutex<Probes>>,
}

impl SyncLatency {
    pub(super) fn start(dir: PathBuf, ctx: &Context) -> Self {
        let probes = Arc::default();
        ctx.tasks
            .spawn_loop("sync latency", watch(dir.clone(), Arc::clone(&probes), ctx.clock.clone()));
        Self { dir, probes }
    }

    /// Describes a sync that is taking or has recently taken too long.
    pub(super) fn failure(&self, now: Duration) -> Option<String> {
        let seconds = self.probes.lock().slow_latency(now)?.as_secs();
        Some(format!("a write to {} has waited {seconds}s for the disk", self.dir.display()))
    }
}

async fn watch(dir: PathBuf, probes: Arc<Mutex<Probes>>, clock: Clock) {
    let mut earlier: Option<KernelStats> = None;
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;

        let stats = KernelStats::current().ok();
        let is_waiting =
            earlier.zip(stats.as_ref()).is_some_and(|(old, new)| has_waited(&old, new));
        earlier = stats;
        if !is_waiting {
            continue;
        }

        let started = clock.monotonic();
        probes.lock().running_since = Some(started);
        let dir = dir.clone();
        let _other_checks_report_errors = tokio::task::spawn_blocking(move || probe(&dir)).await;

        let ended_at = clock.monotonic();
        let latency = ended_at.saturating_sub(started);
        let mut probes = probes.lock();
        probes.running_since = None;
        if latency >= SLOW_SYNC {
            probes.last_slow = Some(SlowSync { ended_at, latency });
        }
    }
}

/// Busy CPUs do not count as waiting, so this also looks for processes that stay blocked.
fn has_waited(old: &KernelStats, new: &KernelStats) -> bool {
    let waited_millis = |stats: &KernelStats| stats.total.iowait_ms().unwrap_or_default();
    let has_blocked = |stats: &KernelStats| stats.procs_blocked.is_some_and(|count| count > 0);
    waited_millis(new).saturating_sub(waited_millis(old)) >= NOTABLE_WAIT_MILLIS
        || (has_blocked(old) && has_blocked(new))
}

fn probe(dir: &Path) -> std::io::Result<()> {
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(&[0])?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_sync_is_reported_while_it_lasts_and_for_a_while_after() {
        let at = Duration::from_secs;
        let running = Probes { running_since: Some(at(100)), last_slow: None };
        assert_eq!(running.slow_latency(at(101)), None);
        assert_eq!(running.slow_latency(at(130)), Some(at(30)));

        let last_slow = Some(SlowSync { ended_at: at(130), latency: at(30) });
        let ended = Probes { running_since: None, last_slow };
        assert_eq!(ended.slow_latency(at(140)), Some(at(30)));
        assert_eq!(ended.slow_latency(at(130) + MEMORY), None);
    }
}
