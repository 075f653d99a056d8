//! PID files. The process holds a lock on its file, which shows that the PID is current.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use nix::unistd::{Pid, getppid};

use super::DataDir;

/// How often, and how many times, the threads of a killed process are checked for.
const THREAD_POLL_INTERVAL: Duration = Duration::from_millis(10);
const THREAD_POLL_ATTEMPTS: u32 = 1000;

impl DataDir {
    /// Returns the PID file of the cluster process.
    pub fn pid_file(&self) -> PathBuf {
        self.0.join("ironclad.pid")
    }

    /// Returns the PID file of the watchdog that restarts a detached cluster process.
    pub fn watchdog_pid_file(&self) -> PathBuf {
        self.0.join("watchdog.pid")
    }

    /// Returns the PID of the running cluster process, or of the watchdog that is about to restart
    /// it. The directory is in use in both cases.
    pub fn running_pid(&self) -> Option<Pid> {
        self.process_pid().or_else(|| self.watchdog_pid())
    }

    /// Returns the PID of the watchdog if the cluster process has crashed and will be restarted.
    pub fn restarting_pid(&self) -> Option<Pid> {
        self.watchdog_pid().filter(|_| self.process_pid().is_none())
    }

    /// Returns the PID of the running cluster process.
    pub fn process_pid(&self) -> Option<Pid> {
        read_live_pid(&self.pid_file())
    }

    /// Returns the PID of the running watchdog, unless it has started this very process.
    pub fn watchdog_pid(&self) -> Option<Pid> {
        read_live_pid(&self.watchdog_pid_file()).filter(|pid| *pid != getppid())
    }
}

/// The PID file of this process. Dropping it releases the lock and leaves the file.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _lock: File,
}

impl PidFile {
    /// Writes this process's PID to `path`, and locks the file.
    ///
    /// # Errors
    /// If the file cannot be written or locked.
    pub fn create(path: PathBuf) -> anyhow::Result<Self> {
        let file = write_and_lock(&path);
        let lock = file.with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self { path, _lock: lock })
    }

    /// Deletes the file.
    pub fn remove(self) {
        // `down --purge` may already have removed it.
        let _ignored = std::fs::remove_file(&self.path);
    }
}

fn write_and_lock(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    let text = format!("{}\n", std::process::id());

    // The disk may be full. A re-executed process keeps its PID, and a restarted one reuses the
    // file's block.
    if io::read_to_string(&file).ok().as_ref() != Some(&text) {
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)?;
    }

    file.lock()?;
    Ok(file)
}

/// Returns the PID in the file at `path`, if that process is running and holds the lock.
fn read_live_pid(path: &Path) -> Option<Pid> {
    let file = File::open(path).ok()?;
    let pid: i32 = io::read_to_string(&file).ok()?.trim().parse().ok()?;

    // A killed process no longer has an executable link.
    if std::fs::read_link(format!("/proc/{pid}/exe")).is_err() {
        wait_for_threads(pid);
        return None;
    }

    // The PID alone proves nothing, because PIDs are reused after a reboot.
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(Pid::from_raw(pid))
}

#[cfg(not(target_os = "linux"))]
fn wait_for_threads(_pid: i32) {}

/// Waits up to ten seconds for the threads of a killed process, which hold its ports and locks
/// while blocked on disk I/O.
#[cfg(target_os = "linux")]
fn wait_for_threads(pid: i32) {
    let is_dying = || {
        let stat = procfs::process::Process::new(pid).and_then(|process| process.stat());
        stat.is_ok_and(|stat| {
            stat.comm.starts_with("ironclad") && !(stat.state == 'Z' && stat.num_threads == 1)
        })
    };

    for _ in (0..THREAD_POLL_ATTEMPTS).take_while(|_| is_dying()) {
        std::thread::sleep(THREAD_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_pid_file_without_lock_is_not_running() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        std::fs::write(data_dir.pid_file(), std::process::id().to_string()).unwrap();
        assert_eq!(data_dir.running_pid(), None);

        let file = std::fs::File::open(data_dir.pid_file()).unwrap();
        file.lock().unwrap();
        assert_eq!(data_dir.running_pid(), Some(nix::unistd::getpid()));
    }
}
