//! The mount table, and recursive deletion that never crosses a mount point.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// One line of `/proc/self/mountinfo`. See proc_pid_mountinfo(5).
#[derive(Debug, Clone, PartialEq, Eq)]
struct Mount {
    id: String,
    parent_id: String,
    /// `major:minor` of the file system.
    device: String,
    /// The directory of that file system which is mounted.
    root: PathBuf,
    mount_point: PathBuf,
}

/// The mounts of this process's mount namespace, at the time it was read.
#[derive(Debug, Clone)]
pub struct MountTable(Vec<Mount>);

impl MountTable {
    /// Reads `/proc/self/mountinfo`.
    ///
    /// # Errors
    /// Returns the I/O error if `/proc` is not available.
    pub fn read() -> io::Result<Self> {
        Ok(Self::parse(&fs::read("/proc/self/mountinfo")?))
    }

    fn parse(mountinfo: &[u8]) -> Self {
        let mounts = mountinfo.split(|byte| *byte == b'\n').filter_map(|line| {
            let mut fields = line.split(|byte| *byte == b' ');
            let mut next_text = || Some(String::from_utf8_lossy(fields.next()?).into_owned());
            Some(Mount {
                id: next_text()?,
                parent_id: next_text()?,
                device: next_text()?,
                root: unescape(fields.next()?),
                mount_point: unescape(fields.next()?),
            })
        });
        Self(mounts.collect())
    }

    /// Returns the mount points at or below the canonical path `dir`, in the order of mounting.
    pub fn at_or_below<'a>(&'a self, dir: &'a Path) -> impl Iterator<Item = &'a Path> {
        let mount_points = self.0.iter().map(|mount| mount.mount_point.as_path());
        mount_points.filter(move |mount_point| mount_point.starts_with(dir))
    }

    /// Returns whether the canonical path `dir` is bind-mounted onto itself.
    #[must_use]
    pub fn is_bound_to_itself(&self, dir: &Path) -> bool {
        let Some(mount) = self.0.iter().rfind(|mount| mount.mount_point == dir) else {
            return false;
        };
        let Some(parent) = self.0.iter().find(|parent| parent.id == mount.parent_id) else {
            return false;
        };

        let relative = dir.strip_prefix(&parent.mount_point);
        parent.device == mount.device
            && relative.is_ok_and(|relative| parent.root.join(relative) == mount.root)
    }
}

/// Decodes the octal escapes, such as `\040` for a space, with which the kernel writes paths.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());

    while let Some((&byte, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| byte == b'\\');
        let decoded =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());

        path.push(decoded.unwrap_or(byte));
        field = if decoded.is_some() { &rest[3..] } else { rest };
    }

    OsString::from_vec(path).into()
}

/// Deletes a file or directory tree, like `rm -rf --one-file-system`, but also stops at bind mounts.
///
/// A symlink is deleted, not followed, and a missing `path` is not an error. Returns the mount
/// points that were kept, together with their contents and parent directories. These include `path`
/// if it is a mount point itself.
///
/// # Errors
/// Returns the first I/O error.
pub fn remove_tree(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path has no final component"));
    };

    // The mount table has canonical paths. Resolve only the parent, so as not to follow `path`.
    let path = match parent.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        parent => parent?.join(name),
    };

    let mut kept = Vec::new();
    remove_around_mounts(&path, &MountTable::read()?, &mut kept)?;
    Ok(kept)
}

fn remove_around_mounts(
    path: &Path,
    mounts: &MountTable,
    kept: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };

    if mounts.at_or_below(path).any(|mount_point| mount_point == path) {
        kept.push(path.to_owned());
        return Ok(());
    }
    if !metadata.is_dir() {
        return fs::remove_file(path);
    }
    if mounts.at_or_below(path).next().is_none() {
        return fs::remove_dir_all(path);
    }

    for entry in fs::read_dir(path)? {
        remove_around_mounts(&entry?.path(), mounts, kept)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTINFO: &[u8] = b"\
20 1 8:1 / / rw - ext4 /dev/sda1 rw
21 20 8:1 /data/node /data/node rw shared:1 - ext4 /dev/sda1 rw
22 20 8:1 /srv/nas /data/my\\040disk\\134 rw - ext4 /dev/sda1 rw
23 20 8:2 /data/store /data/store rw - ext4 /dev/sdb1 rw
24 20 8:3 / /database rw - ext4 /dev/sdc1 rw
";

    #[test]
    fn mount_points_are_unescaped_and_matched_by_path_component() {
        let mounts = MountTable::parse(MOUNTINFO);

        let found: Vec<&Path> = mounts.at_or_below(Path::new("/data")).collect();

        assert_eq!(found, ["/data/node", "/data/my disk\\", "/data/store"].map(Path::new));
    }

    #[test]
    fn self_bind_mounts_are_distinguished_from_other_mounts() {
        let mounts = MountTable::parse(MOUNTINFO);

        assert!(mounts.is_bound_to_itself(Path::new("/data/node")));
        for other in ["/data/my disk\\", "/data/store", "/data"] {
            assert!(!mounts.is_bound_to_itself(Path::new(other)), "{other}");
        }
    }
}
