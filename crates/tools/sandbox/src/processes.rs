//! Finds and stops the processes that were started in a sandbox.
//!
//! An unprivileged user cannot count on a cgroup or PID namespace, and shells create their own
//! process groups. A process therefore belongs to the sandbox if it is the command, has inherited
//! the sandbox's environment variable, or descends from such a process.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::Clock;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::environment::SANDBOX_VARIABLE;

/// The signals to send, and how long to wait after each. The first step sends none, so that a
/// process such as `tee` can finish writing the command's output.
const ESCALATION: [(Option<Signal>, Duration); 3] = [
    (None, Duration::from_millis(100)),
    (Some(Signal::SIGTERM), Duration::from_secs(3)),
    (Some(Signal::SIGKILL), Duration::from_secs(3)),
];

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Identifies a process, even after its PID has been reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    start_ticks: u64,
    pid: i32,
}

/// A running process.
pub(crate) struct Process {
    pub(crate) id: ProcessId,
    parent: i32,
}

impl Process {
    /// Reads `/proc/PID/stat`; see proc_pid_stat(5). Returns `None` if the process has exited.
    pub(crate) fn read(pid: i32) -> Option<Self> {
        let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
        let id = ProcessId { start_ticks: stat.starttime, pid };
        let is_zombie = stat.state == 'Z';
        (!is_zombie).then_some(Self { id, parent: stat.ppid })
    }

    /// Returns the sandbox directory that the process's environment names.
    fn sandbox_dir(&self) -> Option<PathBuf> {
        let mut environment = procfs::process::Process::new(self.id.pid).ok()?.environ().ok()?;
        environment.remove(OsStr::new(SANDBOX_VARIABLE)).map(PathBuf::from)
    }
}

/// Stops the processes of the sandbox in `dir`, and waits until they have exited.
pub(crate) fn stop(dir: &Path, command: Option<ProcessId>) {
    let clock = Clock::system();
    let mut members = BTreeSet::from_iter(command);

    for (signal, timeout) in ESCALATION {
        let deadline = clock.monotonic() + timeout;
        let mut signalled = BTreeSet::new();

        while clock.monotonic() < deadline {
            members = find_members(dir, &members);
            if members.is_empty() {
                return;
            }

            for member in members.iter().filter(|member| signalled.insert(**member)) {
                let _may_have_exited = kill(Pid::from_raw(member.pid), signal);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns the running processes that are `known` or whose environment names the sandbox `dir`,
/// and their descendants.
fn find_members(dir: &Path, known: &BTreeSet<ProcessId>) -> BTreeSet<ProcessId> {
    let Some(own) = Process::read(Pid::this().as_raw()) else { return BTreeSet::new() };
    let entries = procfs::process::all_processes().into_iter().flatten().flatten();
    let mut candidates: Vec<Process> = entries
        .filter_map(|entry| Process::read(entry.pid))
        .filter(|process| process.id.start_ticks >= own.id.start_ticks)
        .collect();

    // In order of start time, parents precede their children.
    candidates.sort_by_key(|process| process.id);
    let mut pids = BTreeSet::new();
    let mut members = BTreeSet::new();
    for process in candidates {
        if known.contains(&process.id)
            || pids.contains(&process.parent)
            || process.sandbox_dir().as_deref() == Some(dir)
        {
            pids.insert(process.id.pid);
            members.insert(process.id);
        }
    }

    members
}
