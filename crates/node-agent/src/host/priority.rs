//! The CPU weight and OOM score of the process that runs a host's daemons.
//!
//! Pods compete with that process as one cgroup. containerd, its shims, the OCI runtime and CNI
//! plugins share the process's own cgroup, where each of their threads counts as much as one of ours.
//! A nice value raises our weight among them, without leaving a cgroup that systemd or a container
//! runtime manages.

use std::io;
use std::process::{Child, Command};

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadPriorityValue, ThreadSchedulePolicy,
};

/// The priorities, on a scale from 0 to 99, that correspond to the nice values 0 and -5. The second
/// has three times the CPU weight of the first.
const NORMAL_PRIORITY: u8 = 47;
const RAISED_PRIORITY: u8 = 60;
const RAISED_NICE: &str = "-5";

/// The nice value of the processes that carry applications' traffic, which has twice the weight of -5.
const TRAFFIC_NICE: i32 = -8;

/// The same for a unit of systemd. The control plane's units have 1000.
const TRAFFIC_WEIGHT: &str = "CPUWeight=2000";

/// The cgroup of a node agent that has a service of its own.
const NODE_AGENT_CGROUP: &str = "/ironclad-node-agent.service";

/// The same as the kubelet's. Guaranteed pods have -997.
const OOM_SCORE_ADJ: &str = "-999";

/// Gives this thread, and the threads that it starts, three times the default CPU weight. Keeps a
/// nice value that the operator has chosen.
///
/// # Errors
/// Fails without `CAP_SYS_NICE`.
pub fn raise_cpu_weight() -> io::Result<()> {
    if current_nice()? == 0 { set_priority(RAISED_PRIORITY) } else { Ok(()) }
}

/// Gives this process's session three times the default CPU weight.
///
/// Where no cgroup controls the CPU, the kernel divides it among sessions first (`sched_autogroup`),
/// and a nice value counts only within one. Call this only in a session of Ironclad's own.
///
/// # Errors
/// Fails without `CAP_SYS_NICE`, or if the kernel does not group by session.
pub fn raise_session_cpu_weight() -> io::Result<()> {
    if current_nice()? == 0 { std::fs::write("/proc/self/autogroup", RAISED_NICE) } else { Ok(()) }
}

/// Makes the OOM killer choose any pod before this process.
///
/// # Errors
/// Fails without `CAP_SYS_RESOURCE`.
pub fn lower_oom_score() -> io::Result<()> {
    std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ)
}

/// Spawns a process that does not inherit a raised CPU weight. Containers inherit the nice value of
/// their runtime.
pub(crate) fn spawn_with_normal_priority(command: &mut Command) -> io::Result<Child> {
    on_own_thread(|| {
        if current_nice()? < 0 {
            set_priority(NORMAL_PRIORITY)?;
        }
        command.spawn()
    })
}

/// Spawns a process that carries applications' traffic, with more CPU weight than the daemons if
/// theirs is raised. It must be called within a runtime.
///
/// # Errors
/// Fails if the process cannot be started.
pub fn spawn_with_traffic_priority(
    command: &mut tokio::process::Command,
) -> io::Result<tokio::process::Child> {
    let runtime = tokio::runtime::Handle::current();
    on_own_thread(|| {
        if (TRAFFIC_NICE..0).contains(&current_nice()?) {
            let _best_effort = rustix::process::setpriority_process(None, TRAFFIC_NICE);
        }

        let _runtime_guard = runtime.enter();
        command.spawn()
    })
}

/// Returns a command that runs `binary`, which carries applications' traffic. The node agent's own
/// service has little CPU weight and runs the backups, so there it gets a scope of its own.
pub(crate) fn traffic_command(binary: &str) -> tokio::process::Command {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if !cgroups.lines().any(|line| line.ends_with(NODE_AGENT_CGROUP)) {
        return tokio::process::Command::new(binary);
    }

    let mut command = tokio::process::Command::new("systemd-run");
    command.args(["--scope", "--collect", "--quiet", "--property", TRAFFIC_WEIGHT, "--", binary]);
    command
}

/// On Linux, each thread has its own nice value, which a process that it spawns inherits.
fn on_own_thread<T: Send>(spawn: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, spawn)?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the nice value of the calling thread.
fn current_nice() -> io::Result<i32> {
    Ok(rustix::process::getpriority_process(None)?)
}

fn set_priority(priority: u8) -> io::Result<()> {
    let priority = ThreadPriorityValue::try_from(priority).map_err(io::Error::other)?;
    let result = thread_priority::set_thread_priority_and_policy(
        thread_priority::thread_native_id(),
        ThreadPriority::Crossplatform(priority),
        ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Other),
    );

    result.map_err(|error| match error {
        thread_priority::Error::OS(code) => io::Error::from_raw_os_error(code),
        other => io::Error::other(other),
    })
}
