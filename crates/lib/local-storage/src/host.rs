//! Small operations on the host: free space, mounts, and short-lived commands.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

use daemon::file_tree;

use crate::error::{Error, Result};

/// The share of a disk that volumes, snapshots and backups leave free, up to `MAX_RESERVE_BYTES`.
/// It is a little above the default eviction threshold, so that they never cause an eviction.
const RESERVE_PERCENT: u64 = 12;
const MAX_RESERVE_BYTES: u64 = 6 << 30;

/// The space on a file system, in bytes.
pub(crate) struct DiskSpace {
    free: u64,
    reserve: u64,
}

impl DiskSpace {
    /// Returns what would be free above the reserve if `bytes` were deleted.
    pub(crate) fn usable_after_freeing(&self, bytes: u64) -> u64 {
        self.free.saturating_add(bytes).saturating_sub(self.reserve)
    }

    /// Returns whether less than a quarter of the reserve is free above it.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.usable_after_freeing(0) < self.reserve / 4
    }
}

/// Returns the space on the file system that holds `path`, or would hold it.
pub(crate) fn disk_space(path: &Path) -> Result<DiskSpace> {
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
    let disk = rustix::fs::statvfs(existing)?;
    let reserve = (disk.f_blocks * disk.f_frsize / 100 * RESERVE_PERCENT).min(MAX_RESERVE_BYTES);
    Ok(DiskSpace { free: disk.f_bavail * disk.f_frsize, reserve })
}

/// Checks that writing `bytes` below `path` leaves the host enough space.
///
/// # Errors
/// `DiskFull` if it does not.
pub fn check_free_space(path: &Path, bytes: u64) -> Result<()> {
    let space = disk_space(path)?;
    if space.usable_after_freeing(0) <= bytes {
        return Err(Error::DiskFull { path: path.to_owned(), reserve_bytes: space.reserve });
    }
    Ok(())
}

/// Like [`check_free_space`], but also leaves the space below which the trash is emptied.
///
/// # Errors
/// `DiskFull` if `bytes` do not fit.
pub fn check_spare_space(path: &Path, bytes: u64) -> Result<()> {
    check_free_space(path, bytes.saturating_add(disk_space(path)?.reserve / 4))
}

/// Returns whether the file system of `dir` can copy a file without using space.
pub(crate) fn has_reflinks(dir: &Path) -> bool {
    let clone = || -> io::Result<()> {
        Ok(rustix::fs::ioctl_ficlone(tempfile::tempfile_in(dir)?, tempfile::tempfile_in(dir)?)?)
    };
    clone().is_ok()
}

/// Runs a command to its end, and returns its standard output.
pub(crate) fn run(tool: &'static str, options: &[&str], paths: &[&Path]) -> Result<String> {
    let arguments = options.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str()));
    let output = Command::new(tool).args(arguments).stdin(Stdio::null()).output();
    let output = if_exists(output)?.ok_or(Error::ToolMissing(tool))?;

    if !output.status.success() {
        return Err(Error::ToolFailed { tool, output: one_line(&output.stderr) });
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Turns a tool's output into a short line. It may quote file names that a tenant chose.
pub(crate) fn one_line(output: &[u8]) -> String {
    const MAX_CHARS: usize = 500;

    let text = String::from_utf8_lossy(output).replace(char::is_control, " ");
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_CHARS).collect()
}

/// Deletes a tree if it exists.
pub(crate) fn remove_tree(path: &Path) -> Result<()> {
    Ok(file_tree::remove(path)?)
}

/// Returns the disk space that a tree occupies, in bytes.
pub(crate) fn used_bytes(path: &Path) -> Option<u64> {
    file_tree::usage(path).ok().map(|usage| usage.bytes)
}

/// Returns whether something is mounted at `path`.
pub(crate) fn is_mounted(path: &Path) -> io::Result<bool> {
    let Some(path) = if_exists(path.canonicalize())? else { return Ok(false) };
    Ok(daemon::mounts::MountTable::read()?.at_or_below(&path).any(|point| point == path))
}

/// Unmounts `path` if it is a mount point.
pub(crate) fn unmount(path: &Path) -> Result<()> {
    if is_mounted(path)? {
        nix::mount::umount(path)?;
    }
    Ok(())
}

/// Makes the creation or renaming of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Writes all changes on the file system of `dir` to disk.
pub(crate) fn sync_file_system(dir: &Path) -> Result<()> {
    Ok(rustix::fs::syncfs(fs::File::open(dir)?)?)
}

pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
