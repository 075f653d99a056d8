//! Boots Debian with systemd as PID 1 of its own PID, mount and cgroup namespaces.
//!
//! The booted host shares the kernel, and the test's network namespace. `deploy/test.sh` creates
//! the root filesystem.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;
use testkit::wait::eventually_blocking;

use crate::host;
use crate::netns::{NetnsHost, command_with_pdeathsig};
use crate::processes::repo_path;

/// The Debian root filesystem in the cache directory.
const DEBIAN_ROOT: &str = "ironclad-debian";
const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the prerequisites for booting systemd that this host is missing.
#[must_use]
pub fn missing_prerequisites() -> Vec<&'static str> {
    let mut missing = host::missing_prerequisites();
    let has_root = host::cache_path(DEBIAN_ROOT).exists();
    missing.extend((!has_root).then_some("a Debian root filesystem (deploy/test.sh creates it)"));
    missing
}

/// Returns a new copy of a Debian root filesystem that has systemd and the packages of a node.
///
/// # Errors
///
/// Fails if the cache has none, or the disk is full.
pub fn debian_root() -> anyhow::Result<TempDir> {
    copy_root(DEBIAN_ROOT)
}

/// Returns a new copy of the root filesystem `name` in the cache directory.
///
/// # Errors
///
/// Fails if the cache has none, or the disk is full.
pub fn copy_root(name: &str) -> anyhow::Result<TempDir> {
    let root = tempfile::tempdir()?;
    let original = host::cache_path(name).join(".");
    host::output("cp", &["-a", &original.to_string_lossy(), &root.path().to_string_lossy()])?;
    Ok(root)
}

/// A booted host. Dropping it kills all of its processes, and removes its cgroups and files.
pub struct SystemdHost {
    /// The parent of systemd. The kernel kills the whole PID namespace when it exits.
    unshare: Child,
    cgroups: Vec<PathBuf>,
    _root: TempDir,
}

impl SystemdHost {
    /// Boots `root` in `network`, or else in the caller's network namespace, and waits until all of
    /// its units have started.
    ///
    /// # Errors
    ///
    /// Fails on timeout, or if a unit fails.
    pub fn boot(root: TempDir, network: Option<&NetnsHost>) -> anyhow::Result<Self> {
        let name = root.path().file_name().context("no directory name")?.to_string_lossy();
        let cgroups = create_cgroups(&format!("ironclad-systemd{name}"))?;

        let unshare = command_with_pdeathsig("nsenter")
            .arg(network.map_or("--net=/proc/thread-self/ns/net".to_owned(), NetnsHost::namespace))
            .arg("unshare")
            .args(["--pid", "--mount", "--uts", "--ipc", "--fork", "--kill-child", "bash"])
            .arg(repo_path("integration-tests/src/systemd/boot.sh"))
            .arg(root.path())
            .args(&cgroups)
            .spawn()?;
        let host = Self { unshare, cgroups, _root: root };

        eventually_blocking(BOOT_TIMEOUT, "systemd has booted", || {
            // Until then, the namespaces show the files of the real host.
            let init = host::command_line(host.init_pid()?);
            ensure!(init.starts_with("/lib/systemd/systemd"), "PID 1 is {init:?}");

            let state = host.command("systemctl")?.arg("is-system-running").output()?;
            ensure!(state.status.success(), "{}", String::from_utf8_lossy(&state.stdout));
            Ok(())
        })?;
        Ok(host)
    }

    /// Returns a command that runs on the booted host as root, with an empty environment.
    ///
    /// # Errors
    ///
    /// Fails if systemd has exited.
    pub fn command(&self, program: &str) -> anyhow::Result<Command> {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init_pid()?.to_string()]);
        command.args(["/usr/bin/env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"]);
        command.arg(program);
        Ok(command)
    }

    /// Returns the PID of the host's systemd, as seen from outside.
    ///
    /// # Errors
    ///
    /// Fails if it has exited.
    pub fn init_pid(&self) -> anyhow::Result<i32> {
        let parent = self.unshare.id().to_string();
        let child = host::output("pgrep", &["--parent", &parent]).context("no PID 1")?;
        Ok(child.trim().parse()?)
    }
}

impl Drop for SystemdHost {
    fn drop(&mut self) {
        let _already_exited = self.unshare.kill().and_then(|()| self.unshare.wait());

        self.cgroups.iter().for_each(|cgroup| thaw(cgroup));

        // A cgroup is busy until the kernel has killed its last process.
        for cgroup in &self.cgroups {
            let arguments = [&cgroup.to_string_lossy(), "-depth", "-type", "d", "-delete"];
            let remove = || host::output("find", &arguments);
            if let Err(error) = eventually_blocking(BOOT_TIMEOUT, "its cgroup is removed", remove) {
                eprintln!("{error:#}");
            }
        }
    }
}

/// In cgroup v1, a frozen process cannot be killed. A backup may just have paused a pod.
fn thaw(cgroup: &Path) {
    let states = host::output("find", &[&cgroup.to_string_lossy(), "-name", "freezer.state"]);
    for state in states.unwrap_or_default().lines() {
        let _removed_meanwhile = std::fs::write(state, "THAWED");
    }
}

/// Creates the cgroup `name` in every hierarchy, and returns the directories.
fn create_cgroups(name: &str) -> anyhow::Result<Vec<PathBuf>> {
    let options = ["--list", "--noheadings", "--output=TARGET", "--types=cgroup,cgroup2"];
    let mounts = host::output("findmnt", &options)?;
    let memberships = std::fs::read_to_string("/proc/self/cgroup")?;

    let mut cgroups = Vec::new();
    for hierarchy in mounts.lines().map(Path::new).filter(|path| path.starts_with(CGROUP_MOUNT)) {
        // Stay within the test's own limits. In cgroup v2, a cgroup with processes cannot
        // delegate controllers, so use the root there.
        let controllers = hierarchy.file_name().unwrap_or_default().to_string_lossy();
        let own =
            memberships.lines().find_map(|line| line.split_once(&format!(":{controllers}:/")));
        let parent = hierarchy.join(own.map_or("", |(_, path)| path));

        let cgroup = parent.join(name);
        std::fs::create_dir(&cgroup).with_context(|| format!("create {}", cgroup.display()))?;

        // In cgroup v1, a new cpuset accepts no process until it has CPUs and memory nodes.
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(inherited) = std::fs::read(parent.join(file)) {
                std::fs::write(cgroup.join(file), inherited)?;
            }
        }
        cgroups.push(cgroup);
    }

    Ok(cgroups)
}
