//! The mount table, and recursive deletion that never crosses a mount point.
//!
//! The `procfs` crate is not used here. It leaves paths escaped, and rejects the whole table if one
//! path is not UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// One line of `/proc/self/mountinfo`. See proc_pid_mountinfo(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    id: String,
    parent_id: String,
    /// `major:minor` of the file system.
    device: String,
    /// The directory of that file system which is mounted.
    root: PathBuf,
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// Whether mounts below it propagate to its peers.
    pub is_shared: bool,
    /// The type of the file system, such as `ext4`.
    pub file_system: String,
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
            let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
            let [id, parent_id, device, root, mount_point, _options, rest @ ..] = &fields[..]
            else {
                return None;
            };

            // A hyphen ends the optional fields.
            let separator = rest.iter().position(|field| *field == b"-")?;
            let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
            Some(Mount {
                id: text(id),
                parent_id: text(parent_id),
                device: text(device),
                root: unescape(root),
                mount_point: unescape(mount_point),
                is_shared: rest[..separator].iter().any(|field| field.starts_with(b"shared:")),
                file_system: text(rest.get(separator + 1)?),
            })
        });
        Self(mounts.collect())
    }

    /// Returns the innermost mount that holds the canonical `path`.
    #[must_use]
    pub fn containing(&self, path: &Path) -> Option<&Mount> {
        let ancestors = self.0.iter().filter(|mount| path.starts_with(&mount.mount_point));

        // Of several mounts at one place, the last is visible.
        ancestors.max_by_key(|mount| mount.mount_point.as_os_str().len())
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
        return crate::file_tree::remove(path);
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
25 24 8:4 / /database rw master:2 - vfat /dev/sdd1 rw
26 20 0:9 / /not-utf-8-\xff rw - tmpfs none rw
";

    #[test]
    fn mount_points_are_unescaped_and_matched_by_path_component() {
        let mounts = MountTable::parse(MOUNTINFO);

        let found: Vec<&Path> = mounts.at_or_below(Path::new("/data")).collect();

        assert_eq!(found, ["/data/node", "/data/my disk\\", "/data/store"].map(Path::new));
    }

    #[test]
    fn path_belongs_to_the_innermost_visible_mount() {
        let mounts = MountTable::parse(MOUNTINFO);

        for (path, file_system, is_shared) in [
            ("/data/node/pods", "ext4", true),
            ("/data/nodes", "ext4", false),
            ("/database/a", "vfat", false),
        ] {
            let mount = mounts.containing(Path::new(path)).unwrap();
            assert_eq!(mount.file_system, file_system, "{path}");
            assert_eq!(mount.is_shared, is_shared, "{path}");
        }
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
