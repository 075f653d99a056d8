//! The `systemd` cgroup driver: manages cgroups as systemd slices.
//!
//! Whenever a slice gains a member, systemd reverts the settings that it did not write itself, so
//! all limits are set through systemd.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use tokio::runtime::{Handle, RuntimeFlavor};

use super::{CgroupLimits, shares_to_weight};

const SUFFIX: &str = ".slice";

/// Where systemd stores the drop-ins written by `set-property --runtime`.
const SETTINGS_DIR: &str = "/run/systemd/system.control";

/// Returns whether the host runs systemd. See `sd_booted(3)`.
pub(crate) fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns the slice name for the cgroup `name`. Dashes are replaced because they denote nesting in
/// slice names.
#[must_use]
pub fn slice_name(name: &str) -> String {
    name.trim_matches('/').replace(['-', '/'], "_") + SUFFIX
}

/// Returns the last component of `path` without `.slice`, or `None` if it is not a slice.
pub(super) fn stem(path: &str) -> Option<&str> {
    path.rsplit('/').next()?.strip_suffix(SUFFIX)
}

/// Converts limits to systemd unit properties. `unified` is true on cgroup v2.
pub(super) fn properties(limits: &CgroupLimits, unified: bool) -> Vec<String> {
    let candidates = [
        ("CPUWeight", limits.cpu_shares.filter(|_| unified).map(shares_to_weight), ""),
        ("CPUShares", limits.cpu_shares.filter(|_| !unified), ""),
        // systemd keeps whole percents. Round up so that a pod never gets less than its containers.
        ("CPUQuota", limits.cpu_milli.map(|milli| (milli + 9) / 10), "%"),
        ("MemoryMax", limits.memory_bytes, ""),
        ("MemoryMin", limits.memory_min, ""),
        ("MemoryLow", limits.memory_low, ""),
        ("TasksMax", limits.pids, ""),
    ];

    candidates
        .into_iter()
        .filter_map(|(name, value, unit)| Some(format!("{name}={}{unit}", value?)))
        .collect()
}

/// Sets `properties` on a slice, keeping its other properties, and starts it.
pub(super) fn start(stem: &str, properties: &[String]) -> io::Result<()> {
    if !properties.is_empty() {
        systemctl("set-property", stem, properties)?;
    }
    systemctl("start", stem, &[])
}

/// Stops a slice and its descendants and removes their properties.
pub(super) fn stop(stem: &str) -> io::Result<()> {
    let belongs_to_slice = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        name.to_string_lossy().strip_prefix(stem).is_some_and(|rest| rest.starts_with(['-', '.']))
    };

    let entries = fs::read_dir(SETTINGS_DIR).into_iter().flatten().flatten();
    let settings: Vec<_> = entries.filter(belongs_to_slice).collect();
    if !settings.is_empty() {
        systemctl("stop", stem, &[])?;
    }

    // Delete the drop-ins directly, because `systemctl revert` reloads all units.
    settings.iter().try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

/// Runs `work`, which waits for systemd, while the runtime's other tasks move to another thread.
/// They include the heartbeat and the watchdog, and a busy systemd can take many seconds.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

fn systemctl(verb: &str, stem: &str, args: &[String]) -> io::Result<()> {
    let unit = format!("{stem}{SUFFIX}");
    let mut command = Command::new("systemctl");
    command.args(["--runtime", verb, &unit]).args(args).env_remove("NOTIFY_SOCKET");
    let output = block_in_place(|| command.output())?;
    if output.status.success() {
        return Ok(());
    }

    Err(io::Error::other(format!(
        "systemctl {verb} {unit}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_names_match_kubelet() {
        let [guaranteed, burstable, _] =
            crate::host::cgroup::pod_cgroup_paths(&slice_name("kubepods"), "a-b");
        assert_eq!(guaranteed, "/kubepods.slice/kubepods-poda_b.slice");

        assert_eq!(
            burstable,
            "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice"
        );
    }

    #[test]
    fn only_set_limits_become_properties() {
        let limits = CgroupLimits {
            cpu_shares: Some(1024),
            cpu_milli: Some(15),
            pids: Some(9),
            ..CgroupLimits::default()
        };
        assert_eq!(properties(&limits, true), ["CPUWeight=39", "CPUQuota=2%", "TasksMax=9"]);
        assert_eq!(properties(&limits, false)[0], "CPUShares=1024");
    }
}
