//! Chooses the embedded containerd's cgroup driver, and records it beside containerd's data.
//!
//! A sandbox keeps the driver with which it was created, so the driver changes only while no pod is
//! running, as after a reboot.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use crate::host::cgroup;

/// The file in containerd's directory that names the driver of its sandboxes.
const RECORD_FILE: &str = "cgroup-driver";

/// The `cgroup_driver` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupDriver {
    /// `Systemd` if containerd runs as a systemd unit on cgroup v2, and otherwise `Cgroupfs`.
    Auto,
    /// Ask systemd for slices and scopes.
    Systemd,
    /// Write to the cgroup file system.
    Cgroupfs,
}

/// Returns whether the containerd in `dir` uses the systemd driver. Without a record, it does not.
pub(super) fn is_systemd(dir: &Path) -> bool {
    fs::read_to_string(dir.join(RECORD_FILE)).is_ok_and(|name| name.trim() == "systemd")
}

/// What the choice of a driver depends on.
pub(crate) struct Runtime<'a> {
    /// containerd's directory.
    pub(crate) dir: &'a Path,
    pub(crate) is_systemd_unit: bool,
    pub(crate) has_pods: bool,
}

/// Applies the `cgroup_driver` setting to `containerd`, before it is started.
///
/// # Errors
/// If the setting needs systemd and the host has none, or the record cannot be written.
pub(crate) fn select(containerd: &Runtime<'_>, setting: CgroupDriver) -> anyhow::Result<()> {
    let wants_systemd = match setting {
        CgroupDriver::Auto => containerd.is_systemd_unit && cgroup::is_v2(),
        CgroupDriver::Systemd => true,
        CgroupDriver::Cgroupfs => false,
    };
    ensure!(
        !wants_systemd || cgroup::systemd::is_booted(),
        "the systemd cgroup driver needs a host that runs systemd. Set node-agent.cgroup_driver = \
         \"cgroupfs\""
    );
    if wants_systemd == is_systemd(containerd.dir) {
        return Ok(());
    }

    let driver = if wants_systemd { "systemd" } else { "cgroupfs" };
    if containerd.has_pods {
        tracing::warn!(
            driver,
            "pods are running with another cgroup driver, so the new one applies after a reboot or \
             'ironclad down --stop-containers'"
        );
        return Ok(());
    }

    let dir = containerd.dir;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(auth::cert_dir::write_file(&dir.join(RECORD_FILE), driver)?)
}
