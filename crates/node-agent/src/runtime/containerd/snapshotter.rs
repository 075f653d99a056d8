//! Chooses the embedded containerd's snapshotter, and records it beside containerd's data.
//!
//! `overlayfs` cannot keep its writable layers on overlayfs, NFS, ZFS before 2.2, or XFS without
//! `ftype`. `native` works everywhere, but copies the image for each container.

use std::path::Path;
use std::{fmt, fs, io};

use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, statfs};
use serde::{Deserialize, Serialize};

use crate::host::mounts::unmount_inside;

/// The file in containerd's directory that names the snapshotter of its data.
const RECORD_FILE: &str = "snapshotter";

/// Where an overlay is mounted as a test, relative to containerd's directory.
pub(super) const PROBE_DIR: &str = "root/overlay-probe";

/// The `snapshotter` setting. It displays as containerd's name for the snapshotter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Snapshotter {
    /// Choose at the first start, and keep that choice.
    Auto,
    /// Share image layers through overlayfs.
    Overlayfs,
    /// Copy the image for each container.
    Native,
}

impl fmt::Display for Snapshotter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Auto => "auto",
            Self::Overlayfs => "overlayfs",
            Self::Native => "native",
        })
    }
}

/// Returns the snapshotter of the containerd in `dir`. Without a record, it is overlayfs.
pub(crate) fn in_use(dir: &Path) -> Snapshotter {
    match fs::read_to_string(dir.join(RECORD_FILE)) {
        Ok(name) if name.trim() == "native" => Snapshotter::Native,
        _ => Snapshotter::Overlayfs,
    }
}

/// Applies the `snapshotter` setting to the containerd in `dir`, before it is started.
///
/// # Errors
/// If overlayfs is configured or already in use, but does not work in `dir`.
pub(crate) fn select(dir: &Path, setting: Snapshotter) -> anyhow::Result<()> {
    let root = dir.join("root");
    let has_data = root.join("io.containerd.metadata.v1.bolt").exists();
    let previous = has_data.then(|| in_use(dir));
    fs::create_dir_all(&root).with_context(|| format!("cannot create {}", root.display()))?;

    let wanted = if setting == Snapshotter::Auto { previous } else { Some(setting) };
    let selected = match wanted {
        Some(Snapshotter::Native) => Snapshotter::Native,
        _ => match (find_overlay_problem(dir), wanted) {
            (Ok(None), _) => Snapshotter::Overlayfs,
            (Ok(Some(problem)), None) => {
                tracing::info!(problem, "overlayfs does not work, using the native snapshotter");
                Snapshotter::Native
            }
            (Ok(Some(problem)), Some(_)) => bail!(
                "containerd is set up for the overlayfs snapshotter, which does not work in {}: \
                 {problem}. Move the data directory to ext4, XFS or Btrfs, or set \
                 node-agent.snapshotter = \"native\"",
                root.display()
            ),
            // The test needs disk space, and a node with a full disk must still start.
            (Err(_), Some(_)) => Snapshotter::Overlayfs,
            (Err(error), None) => return Err(error).context("cannot test overlayfs"),
        },
    };

    if let Some(previous) = previous.filter(|previous| *previous != selected) {
        tracing::warn!(%previous, %selected, "switching snapshotter, images will be unpacked again");
    }
    if in_use(dir) != selected {
        auth::cert_dir::write_file(&dir.join(RECORD_FILE), &selected.to_string())?;
    }
    Ok(())
}

/// Returns why overlayfs cannot hold container file systems in `dir`, or `None` if it can.
fn find_overlay_problem(dir: &Path) -> anyhow::Result<Option<String>> {
    // Unmounting an overlay syncs the whole file system, so avoid the test where possible.
    let file_system = statfs(&dir.join("root"))?.filesystem_type();
    if [EXT4_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&file_system)
        && fs::read_to_string("/proc/filesystems")?.contains("\toverlay\n")
    {
        return Ok(None);
    }

    // A killed agent may have left the last test behind.
    let probe = dir.join(PROBE_DIR);
    let clean_up = || {
        unmount_inside(&probe)?;
        anyhow::Ok(daemon::mounts::remove_tree(&probe)?)
    };

    clean_up()?;
    let problem = mount_test_overlay(&probe);
    clean_up()?;
    Ok(problem?)
}

fn mount_test_overlay(probe: &Path) -> io::Result<Option<String>> {
    for name in ["lower", "upper", "work", "merged"] {
        fs::create_dir_all(probe.join(name))?;
    }

    for entry in rustix::fs::Dir::read_from(fs::File::open(probe)?)? {
        let entry = entry?;
        if entry.file_name() == c"upper" && entry.file_type() == rustix::fs::FileType::Unknown {
            return Ok(Some("the file system does not report file types (d_type)".to_owned()));
        }
    }

    let path = probe.display();
    let options = format!("lowerdir={path}/lower,upperdir={path}/upper,workdir={path}/work");
    let overlay = Some("overlay");

    match mount(overlay, &probe.join("merged"), overlay, MsFlags::empty(), Some(options.as_str())) {
        // An overlay that cannot use its work directory is mounted read-only.
        Ok(()) => fs::write(probe.join("merged/file"), "").map(|()| None),
        Err(Errno::ENODEV) => Ok(Some("the kernel has no overlay module".to_owned())),
        Err(errno @ (Errno::EINVAL | Errno::EPERM | Errno::EACCES)) => Ok(Some(format!(
            "the kernel rejects an overlay on this file system ({})",
            errno.desc()
        ))),
        Err(errno) => Err(errno.into()),
    }
}
