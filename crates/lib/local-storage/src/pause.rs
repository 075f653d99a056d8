//! Pauses the pods that use a volume with the cgroup freezer, for the last step of a snapshot.
//!
//! No file system is frozen. A watchdog process resumes the pods if this process dies or hangs.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use daemon::Clock;
use parking_lot::{Mutex, MutexGuard};

use crate::error::{Error, Result};
use crate::host::if_exists;

/// How long a snapshot may pause a pod. It is shorter than three default liveness probes.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(10);

const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Waits for the end of its input or for `$1` seconds, and then writes `$2` to the other arguments.
const WATCHDOG: &str =
    r#"timeout "$1" cat; value=$2; shift 2; for file; do echo "$value" >"$file"; done"#;

/// Held during a pause. A pod may have two volumes, and one snapshot would resume it for the other.
static PAUSE_LOCK: Mutex<()> = Mutex::new(());

/// The files and values of the freezer in one version of cgroups.
struct Freezer {
    mount: &'static str,
    control_file: &'static str,
    frozen: &'static str,
    thawed: &'static str,
    status_file: &'static str,
    /// The line in `status_file` once every process has stopped.
    frozen_status: &'static str,
}

const V2: Freezer = Freezer {
    mount: "/sys/fs/cgroup",
    control_file: "cgroup.freeze",
    frozen: "1",
    thawed: "0",
    status_file: "cgroup.events",
    frozen_status: "frozen 1",
};

const V1: Freezer = Freezer {
    mount: "/sys/fs/cgroup/freezer",
    control_file: "freezer.state",
    frozen: "FROZEN",
    thawed: "THAWED",
    status_file: "freezer.state",
    frozen_status: "FROZEN",
};

impl Freezer {
    fn of_host() -> &'static Self {
        if Path::new(V2.mount).join("cgroup.controllers").exists() { &V2 } else { &V1 }
    }

    /// Returns the directories of those `cgroups` that exist.
    fn dirs(&self, cgroups: &[String]) -> Vec<PathBuf> {
        let dirs = cgroups.iter().map(|cgroup| PathBuf::from(format!("{}/{cgroup}", self.mount)));
        dirs.filter(|dir| dir.exists()).collect()
    }

    /// A cgroup that has been removed has no processes, and counts as frozen.
    fn is_frozen(&self, dir: &Path) -> io::Result<bool> {
        let status = if_exists(fs::read_to_string(dir.join(self.status_file)))?;
        Ok(status.is_none_or(|status| status.lines().any(|line| line == self.frozen_status)))
    }
}

/// Returns the directories of those `cgroups` that exist, which are relative to the cgroup mount.
pub(crate) fn cgroup_dirs(cgroups: &[String]) -> Vec<PathBuf> {
    Freezer::of_host().dirs(cgroups)
}

/// Resumes pods, whether or not they are paused. `cgroups` are relative to the cgroup mount.
pub(crate) fn resume(cgroups: &[String]) {
    let freezer = Freezer::of_host();
    for dir in freezer.dirs(cgroups) {
        let _removed_meanwhile = fs::write(dir.join(freezer.control_file), freezer.thawed);
    }
}

/// Paused pods, which resume when this is dropped.
pub struct Pause {
    cgroups: Vec<String>,
    watchdog: Child,
    /// When the pods must resume, on the monotonic clock.
    pub(crate) deadline: Duration,
    _guard: Option<MutexGuard<'static, ()>>,
}

impl Pause {
    /// Freezes those `cgroups` that exist, and waits until their processes have stopped.
    pub(crate) fn begin(cgroups: Vec<String>, clock: &Clock) -> Result<Self> {
        Self::freeze(cgroups, MAX_PAUSE, Some(PAUSE_LOCK.lock()), clock)
    }

    /// Freezes one container for at most `limit`. This is independent of a pause of its pod, but the
    /// caller must not pause the container twice at once.
    ///
    /// # Errors
    /// If the cgroup does not exist, or its processes do not stop.
    pub fn of_container(cgroup: String, limit: Duration, clock: &Clock) -> Result<Self> {
        let cgroups = vec![cgroup];
        if Freezer::of_host().dirs(&cgroups).is_empty() {
            return Err(Error::Invalid("the container has no cgroup to pause it with"));
        }
        Self::freeze(cgroups, limit, None, clock)
    }

    fn freeze(
        cgroups: Vec<String>,
        limit: Duration,
        guard: Option<MutexGuard<'static, ()>>,
        clock: &Clock,
    ) -> Result<Self> {
        let freezer = Freezer::of_host();
        if !Path::new(freezer.mount).exists() {
            return Err(Error::Invalid("this host has no cgroup freezer to pause the pod with"));
        }

        let started = clock.monotonic();
        let deadline = started + limit;
        let dirs = freezer.dirs(&cgroups);
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG, "resume-pods", &limit.as_secs().to_string(), freezer.thawed])
            .args(dirs.iter().map(|dir| dir.join(freezer.control_file)))
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let pause = Self { cgroups, watchdog, deadline, _guard: guard };

        // With cgroup v1, freezing can stall until it is requested again.
        loop {
            for dir in &dirs {
                if_exists(fs::write(dir.join(freezer.control_file), freezer.frozen))?;
            }
            if pause.is_intact()? {
                return Ok(pause);
            }
            if clock.monotonic() + FREEZE_POLL_INTERVAL * 100 >= started + MAX_PAUSE {
                return Err(Error::PauseTooLong(MAX_PAUSE));
            }
            std::thread::sleep(FREEZE_POLL_INTERVAL);
        }
    }

    /// Returns whether all pods are paused. The watchdog may have resumed them, or one may have
    /// started since.
    ///
    /// # Errors
    /// If the state of a cgroup cannot be read.
    pub fn is_intact(&self) -> io::Result<bool> {
        let freezer = Freezer::of_host();
        freezer
            .dirs(&self.cgroups)
            .iter()
            .try_fold(true, |all, dir| Ok(all && freezer.is_frozen(dir)?))
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        resume(&self.cgroups);

        // This closes the watchdog's input. It must not outlive the lock, or it could end the next pause.
        let _exited = self.watchdog.wait();
    }
}
