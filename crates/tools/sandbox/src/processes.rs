//! Finds and stops the processes that were started in a sandbox.
//!
//! An unprivileged user cannot count on a cgroup or PID namespace, and shells create their own
//! process groups. A process therefore belongs to the sandbox if it is the command, has inherited
//! the sandbox's environment variable, or descends from such a process.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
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
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');

        let is_zombie = fields.next()? == "Z";
        let parent = fields.next()?.parse().ok()?;
        let start_ticks = fields.nth(17)?.parse().ok()?;
        (!is_zombie).then_some(Self { id: ProcessId { start_ticks, pid }, parent })
    }

    fn has_variable(&self, assignment: &[u8]) -> bool {
        std::fs::read(format!("/proc/{}/environ", self.id.pid))
            .is_ok_and(|all| all.split(|byte| *byte == 0).any(|entry| entry == assignment))
    }
}

/// Stops the processes of the sandbox in `dir`, and waits until they have exited.
pub(crate) fn stop(dir: &Path, command: Option<ProcessId>) {
    let marker = [SANDBOX_VARIABLE.as_bytes(), b"=", dir.as_os_str().as_bytes()].concat();
    let clock = Clock::system();
    let mut members = BTreeSet::from_iter(command);

    for (signal, timeout) in ESCALATION {
        let deadline = clock.monotonic() + timeout;
        let mut signalled = BTreeSet::new();

        while clock.monotonic() < deadline {
            members = find_members(&marker, &members);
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

/// Returns the running processes that are `known` or have the `marker`, and their descendants.
fn find_members(marker: &[u8], known: &BTreeSet<ProcessId>) -> BTreeSet<ProcessId> {
    let Some(own) = Process::read(Pid::this().as_raw()) else { return BTreeSet::new() };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut candidates: Vec<Process> = entries
        .filter_map(|entry| Process::read(entry.file_name().to_str()?.parse().ok()?))
        .filter(|process| process.id.start_ticks >= own.id.start_ticks)
        .collect();

    // In order of start time, parents precede their children.
    candidates.sort_by_key(|process| process.id);
    let mut pids = BTreeSet::new();
    let mut members = BTreeSet::new();
    for process in candidates {
        if known.contains(&process.id)
            || pids.contains(&process.parent)
            || process.has_variable(marker)
        {
            pids.insert(process.id.pid);
            members.insert(process.id);
        }
    }

    members
}
