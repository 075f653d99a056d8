//! Cgroups as slices of systemd, for runtimes that have it make theirs (the `systemd` cgroup driver).
//!
//! systemd undoes what it did not write itself whenever a slice gets a member, so it is told each limit.

use std::process::Command;
use std::{fs, io};

use super::{Limits, weight};

const SUFFIX: &str = ".slice";
/// Where systemd keeps what `set-property --runtime` says.
const SETTINGS_DIR: &str = "/run/systemd/system.control";

/// The slice that stands for the cgroup `name`. A dash would name a parent.
#[must_use]
pub fn named(name: &str) -> String {
    name.trim_matches('/').replace(['-', '/'], "_") + SUFFIX
}

/// The name of the slice at `path` without its ending, if that is one.
pub(super) fn stem(path: &str) -> Option<&str> {
    path.rsplit('/').next()?.strip_suffix(SUFFIX)
}

/// Limits as systemd takes them.
pub(super) fn properties(limits: &Limits, unified: bool) -> Vec<String> {
    let all = [
        ("CPUWeight", limits.cpu_shares.filter(|_| unified).map(weight), ""),
        ("CPUShares", limits.cpu_shares.filter(|_| !unified), ""),
        // It keeps whole percents; a pod must not get less than its containers.
        ("CPUQuota", limits.cpu_milli.map(|milli| (milli + 9) / 10), "%"),
        ("MemoryMax", limits.memory_bytes, ""),
        ("MemoryMin", limits.memory_min, ""),
        ("MemoryLow", limits.memory_low, ""),
        ("TasksMax", limits.pids, ""),
    ];
    all.into_iter()
        .filter_map(|(name, value, unit)| Some(format!("{name}={}{unit}", value?)))
        .collect()
}

/// Has a slice with these properties, beside those that it has.
pub(super) fn start(stem: &str, properties: &[String]) -> io::Result<()> {
    if !properties.is_empty() {
        systemctl("set-property", stem, properties)?;
    }
    systemctl("start", stem, &[])
}

/// Ends a slice and those below it, and forgets their properties.
pub(super) fn stop(stem: &str) -> io::Result<()> {
    let is_ours = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        name.to_string_lossy().strip_prefix(stem).is_some_and(|rest| rest.starts_with(['-', '.']))
    };
    let all = fs::read_dir(SETTINGS_DIR).into_iter().flatten().flatten();
    let settings: Vec<_> = all.filter(is_ours).collect();
    if !settings.is_empty() {
        systemctl("stop", stem, &[])?;
    }
    // `systemctl revert` would have systemd read all its units anew.
    settings.iter().try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

fn systemctl(verb: &str, stem: &str, more: &[String]) -> io::Result<()> {
    let unit = format!("{stem}{SUFFIX}");
    let ran = Command::new("systemctl").args(["--runtime", verb, &unit]).args(more).output()?;
    if ran.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "systemctl {verb} {unit}: {}",
        String::from_utf8_lossy(&ran.stderr).trim()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_named_as_the_kubelet_names_them() {
        let [guaranteed, burstable, _] = crate::host::cgroup::of_pod(&named("kubepods"), "a-b");
        assert_eq!(guaranteed, "/kubepods.slice/kubepods-poda_b.slice");
        assert_eq!(
            burstable,
            "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice"
        );
    }

    #[test]
    fn systemd_is_told_the_limits_there_are() {
        let limits = Limits {
            cpu_shares: Some(1024),
            cpu_milli: Some(15),
            pids: Some(9),
            ..Limits::default()
        };
        assert_eq!(properties(&limits, true), ["CPUWeight=39", "CPUQuota=2%", "TasksMax=9"]);
        assert_eq!(properties(&limits, false)[0], "CPUShares=1024");
    }
}
