//! Pod-level cgroups, for cgroup v1 and v2.
//!
//! Pods are grouped below one root by QoS class: `<root>/pod<uid>` (Guaranteed),
//! `<root>/burstable/pod<uid>` and `<root>/besteffort/pod<uid>`. runc creates the container
//! cgroups. If the root is a systemd slice, so are all its descendants.
//!
//! Upstream: `pkg/kubelet/cm`.

pub mod pressure;
pub mod systemd;
pub mod usage;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// How often, and how many times, to check whether killed processes have exited.
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_KILL_ATTEMPTS: u32 = 100;
const CFS_PERIOD_US: i64 = 100_000;

/// The resource limits of a cgroup. `None` leaves a setting unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// CPU shares, 1024 for one core.
    pub cpu_shares: Option<i64>,
    /// The CPU limit in millicores.
    pub cpu_milli: Option<i64>,
    /// The memory limit in bytes.
    pub memory_bytes: Option<i64>,
    /// Memory in bytes that is never reclaimed (`memory.min`). Requires cgroup v2.
    pub memory_min: Option<i64>,
    /// Memory in bytes that is reclaimed last (`memory.low`). Requires cgroup v2.
    pub memory_low: Option<i64>,
    /// The maximum number of processes and threads.
    pub pids: Option<i64>,
}

/// Returns whether the host uses the unified hierarchy (cgroup v2).
#[must_use]
pub fn is_v2() -> bool {
    Path::new(CGROUP_MOUNT).join("cgroup.controllers").exists()
}

/// Returns the path of a child cgroup. The name of a systemd slice repeats that of its parent.
fn child_path(parent: &str, name: &str) -> String {
    match systemd::stem(parent) {
        Some(stem) => format!("{parent}/{stem}-{}", systemd::slice_name(name)),
        None => format!("{parent}/{name}"),
    }
}

/// Returns the parent cgroups of Guaranteed, Burstable and BestEffort pods, in that order.
#[must_use]
pub fn qos_class_paths(root: &str) -> [String; 3] {
    let root = format!("/{root}");
    [root.clone(), child_path(&root, "burstable"), child_path(&root, "besteffort")]
}

/// Returns the path that a pod's cgroup would have in each QoS class.
#[must_use]
pub fn pod_cgroup_paths(root: &str, uid: &str) -> [String; 3] {
    qos_class_paths(root).map(|class| child_path(&class, &format!("pod{uid}")))
}

/// Converts CPU shares (2 to 262144) to a cgroup v2 weight (1 to 10000).
fn shares_to_weight(shares: i64) -> i64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

/// Creates the cgroup at `path`, relative to the cgroup mount, in every hierarchy and sets its
/// limits. Limits whose controller is missing are skipped.
///
/// # Errors
/// If the kernel or systemd rejects a change.
pub fn create_or_update(path: &str, limits: &CgroupLimits) -> io::Result<()> {
    if let Some(stem) = systemd::stem(path) {
        return systemd::start(stem, &systemd::properties(limits, is_v2()));
    }
    if is_v2() {
        return create_or_update_v2(path, limits);
    }

    for controller in ["cpu", "cpuset", "memory", "pids"] {
        let root = Path::new(CGROUP_MOUNT).join(controller);
        if !root.exists() {
            continue;
        }

        let dir = root.join(path.trim_start_matches('/'));
        fs::create_dir_all(&dir)?;

        if controller == "cpuset" {
            inherit_cpuset(&root, &dir)?;
        }
    }

    let file = |controller: &str, name: &str| {
        Path::new(CGROUP_MOUNT).join(controller).join(path.trim_start_matches('/')).join(name)
    };
    write_if_present(&file("cpu", "cpu.shares"), limits.cpu_shares.map(|v| v.to_string()))?;

    let quota = limits.cpu_milli.map(|milli| (milli * CFS_PERIOD_US / 1000).max(1000).to_string());
    write_if_present(&file("cpu", "cpu.cfs_quota_us"), quota)?;
    write_if_present(&file("pids", "pids.max"), limits.pids.map(|v| v.to_string()))?;

    write_if_present(
        &file("memory", "memory.limit_in_bytes"),
        limits.memory_bytes.map(|v| v.to_string()),
    )
}

/// Allows or forbids swap for all pods below `root`. Does nothing on cgroup v1.
///
/// # Errors
/// If the kernel or systemd rejects the change.
pub fn set_swap_allowed(root: &str, allowed: bool) -> io::Result<()> {
    if !is_v2() {
        return Ok(());
    }

    if let Some(stem) = systemd::stem(root) {
        return systemd::start(
            stem,
            &[format!("MemorySwapMax={}", if allowed { "infinity" } else { "0" })],
        );
    }

    create_or_update_v2(root, &CgroupLimits::default())?;
    let limit = if allowed { "max" } else { "0" };
    write_if_present(
        &Path::new(CGROUP_MOUNT).join(root).join("memory.swap.max"),
        Some(limit.to_owned()),
    )
}

/// Removes the cgroup at `path` and its descendants from every hierarchy.
///
/// # Errors
/// If it still contains processes.
pub fn remove(path: &str) -> io::Result<()> {
    systemd::stem(path).map_or(Ok(()), systemd::stop)?;
    hierarchy_dirs(path)?.iter().try_for_each(|dir| remove_tree(dir))
}

/// Kills the remaining processes in the cgroup at `path` and removes it. Nothing else cleans them
/// up if the container's shim was killed.
///
/// # Errors
/// If processes remain after being killed.
pub async fn kill_and_remove(path: &str) -> io::Result<()> {
    for _ in 0..MAX_KILL_ATTEMPTS {
        let pids = processes(path)?;
        for pid in &pids {
            // The process may have exited already.
            let _ignored = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }

        if pids.is_empty() {
            break;
        }

        tokio::time::sleep(KILL_POLL_INTERVAL).await;
    }

    remove(path)
}

/// Removes only the empty cgroups at and below `path`, because other clusters on this host may
/// share the root.
///
/// # Errors
/// If the hierarchies cannot be read.
pub fn prune(path: &str) -> io::Result<()> {
    if let Some(stem) = systemd::stem(path)
        && processes(path)?.is_empty()
    {
        systemd::stop(stem)?;
    }

    for dir in hierarchy_dirs(path)? {
        match remove_tree(&dir) {
            Err(error) if error.kind() != io::ErrorKind::ResourceBusy => return Err(error),
            _ => {}
        }
    }

    Ok(())
}

/// Returns the PIDs in the cgroup at `path` and its descendants.
///
/// # Errors
/// If the hierarchies cannot be read.
pub fn processes(path: &str) -> io::Result<Vec<i32>> {
    fn collect_pids(dir: &Path, pids: &mut Vec<i32>) {
        // A cgroup may be removed concurrently, in which case it has no processes.
        let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        pids.extend(parse_pids(&text));

        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                collect_pids(&entry.path(), pids);
            }
        }
    }

    let mut pids = Vec::new();
    hierarchy_dirs(path)?.iter().for_each(|dir| collect_pids(dir, &mut pids));
    pids.sort_unstable();
    pids.dedup();

    Ok(pids)
}

/// Parses `cgroup.procs`. cgroup v2 lists a process of another PID namespace as 0, which `kill`
/// would take for the caller's own process group.
fn parse_pids(text: &str) -> Vec<i32> {
    text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect()
}

/// Returns the bytes available below the cgroup's memory limit, counting inactive file cache as
/// available. Returns `None` if there is no limit.
#[must_use]
pub fn memory_available(path: &str) -> Option<i64> {
    memory_available_with_limit(path, None)
}

/// Like `memory_available`, but uses `bytes` as the limit if given.
#[must_use]
pub fn memory_available_with_limit(path: &str, bytes: Option<i64>) -> Option<i64> {
    let memory = MemoryUse::read(path)?;
    Some((bytes.or(memory.limit)? - memory.used).saturating_add(memory.inactive_file))
}

/// The memory of a cgroup and its descendants, in bytes.
pub(crate) struct MemoryUse {
    pub(crate) limit: Option<i64>,
    pub(crate) used: i64,
    pub(crate) inactive_file: i64,
    pub(crate) active_file: i64,
}

impl MemoryUse {
    pub(crate) fn read(path: &str) -> Option<Self> {
        let (hierarchy, limit, used, prefix) = match is_v2() {
            true => ("", "max", "current", ""),
            false => ("memory", "limit_in_bytes", "usage_in_bytes", "total_"),
        };

        let read = |name| {
            std::fs::read_to_string(format!("{CGROUP_MOUNT}/{hierarchy}/{path}/memory.{name}")).ok()
        };
        let number = |text: &str| text.trim().parse::<i64>().ok();
        let stat = read("stat")?;
        let counter = |name: &str| {
            stat.lines().find_map(|line| number(line.strip_prefix(prefix)?.strip_prefix(name)?))
        };

        Some(Self {
            limit: read(limit).and_then(|text| number(&text)),
            used: number(&read(used)?)?,
            inactive_file: counter("inactive_file ")?,
            active_file: counter("active_file ")?,
        })
    }
}

/// Returns how many processes of a pod the OOM killer has killed. It is always 0 on cgroup v1.
pub(crate) fn pod_oom_kills(root: &str, uid: &str) -> u64 {
    let count = |path: &String| {
        let events = fs::read_to_string(format!("{CGROUP_MOUNT}{path}/memory.events")).ok()?;
        events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    };
    pod_cgroup_paths(root, uid).iter().find_map(count).unwrap_or(0)
}

/// Returns the directory of the cgroup at `path` in each hierarchy that has it.
fn hierarchy_dirs(path: &str) -> io::Result<Vec<PathBuf>> {
    let path = path.trim_start_matches('/');
    if path.is_empty() {
        return Ok(Vec::new());
    }

    let mut roots = vec![PathBuf::from(CGROUP_MOUNT)];
    if !is_v2() {
        roots = fs::read_dir(CGROUP_MOUNT)?.flatten().map(|entry| entry.path()).collect();
    }

    Ok(roots.iter().map(|root| root.join(path)).filter(|dir| dir.is_dir()).collect())
}

/// Removes as much of the tree as possible and returns the first error.
fn remove_tree(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    let mut result = Ok(());
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            result = result.and(remove_tree(&entry.path()));
        }
    }

    result?;
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Creates a cgroup v2 directory, enabling the controllers on each ancestor, and sets its limits.
fn create_or_update_v2(path: &str, limits: &CgroupLimits) -> io::Result<()> {
    let mut dir = PathBuf::from(CGROUP_MOUNT);
    for part in path.split('/').filter(|part| !part.is_empty()) {
        for controller in ["+cpu", "+memory", "+pids", "+cpuset"] {
            // If the parent lacks the controller, its limits are skipped.
            if let Err(error) = fs::write(dir.join("cgroup.subtree_control"), controller) {
                tracing::debug!(dir = %dir.display(), controller, %error, "failed to enable cgroup controller");
            }
        }

        dir.push(part);
        fs::create_dir_all(&dir)?;
    }

    write_if_present(
        &dir.join("cpu.weight"),
        limits.cpu_shares.map(|shares| shares_to_weight(shares).to_string()),
    )?;

    let quota = limits
        .cpu_milli
        .map(|m| format!("{} {CFS_PERIOD_US}", (m * CFS_PERIOD_US / 1000).max(1000)));
    write_if_present(&dir.join("cpu.max"), quota)?;

    for (name, value) in [
        ("memory.min", limits.memory_min),
        ("memory.low", limits.memory_low),
        ("memory.max", limits.memory_bytes),
        ("pids.max", limits.pids),
    ] {
        write_if_present(&dir.join(name), value.map(|v| v.to_string()))?;
    }

    Ok(())
}

/// Writes `value`, unless it is `None` or the controller does not provide the file.
fn write_if_present(file: &Path, value: Option<String>) -> io::Result<()> {
    match value {
        Some(value) if file.exists() => fs::write(file, value),
        _ => Ok(()),
    }
}

/// Copies `cpuset.cpus` and `cpuset.mems` from the parents. A new v1 cpuset is empty until they are
/// set.
fn inherit_cpuset(root: &Path, dir: &Path) -> io::Result<()> {
    let ancestors: Vec<&Path> = dir.ancestors().take_while(|ancestor| *ancestor != root).collect();
    for ancestor in ancestors.iter().rev() {
        let Some(parent) = ancestor.parent() else { continue };
        for name in ["cpuset.cpus", "cpuset.mems"] {
            let file = ancestor.join(name);
            let parent_file = parent.join(name);
            if !file.exists() || !fs::read_to_string(&file)?.trim().is_empty() {
                continue;
            }

            fs::write(file, fs::read_to_string(parent_file)?.trim())?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_of_other_pid_namespaces_are_left_out() {
        assert_eq!(parse_pids("17\n0\n4\n"), [17, 4]);
    }
}
