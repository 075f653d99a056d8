//! Unmounts the directories of pods and of the embedded containerd.

use std::path::Path;

use anyhow::Context as _;
use nix::errno::Errno;
use nix::mount::MsFlags;

/// The directory of subPath mounts (`<container>/<index>`), relative to the pod directory.
pub(crate) const SUB_PATHS_DIR: &str = "volume-subpaths";

/// Makes the mount at `point` private, if there is one, so that unmounts below it do not propagate
/// to its source.
pub(crate) fn make_private(point: &Path) -> nix::Result<()> {
    let none = None::<&str>;
    match nix::mount::mount(none, point, none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none) {
        Err(Errno::ENOENT | Errno::EINVAL) => Ok(()),
        other => other,
    }
}

/// Like [`unmount_below`], but keeps a mount at `dir` itself, which belongs to the operator.
pub(crate) fn unmount_inside(dir: &Path) -> anyhow::Result<()> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = entries.map(|entry| entry.path()).filter(|path| !path.is_symlink());
    paths.try_for_each(|path| unmount_below(&path))
}

/// Unmounts everything at or below `dir`, innermost first.
///
/// # Errors
/// If a mount cannot be removed.
pub fn unmount_below(dir: &Path) -> anyhow::Result<()> {
    let dir = match dir.canonicalize() {
        Ok(dir) => dir,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(error).with_context(|| format!("cannot resolve {}", dir.display()));
        }
    };

    let mounts = daemon::mounts::MountTable::read().context("cannot read mounts")?;
    let mut points: Vec<&Path> = mounts.at_or_below(&dir).collect();
    // Make subPath mounts private first, so that unmounting below them does not propagate to the
    // volume.
    for point in &points {
        if point
            .ancestors()
            .nth(2)
            .is_some_and(|ancestor| ancestor.ends_with(crate::host::mounts::SUB_PATHS_DIR))
        {
            make_private(point)
                .with_context(|| format!("cannot make {} private", point.display()))?;
        }
    }

    points.reverse();
    for point in points {
        nix::mount::umount2(point, nix::mount::MntFlags::MNT_DETACH)
            .with_context(|| format!("cannot unmount {}", point.display()))?;
    }

    Ok(())
}
