//! Volumes that are plain directories: keeps the host's users out, and notices when the data has
//! disappeared.
//!
//! The node records the identity of each directory, to tell a volume that is empty from the mount
//! point of a disk that is not mounted (ADR 30).

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use crate::error::{Error, Result};
use crate::host::{if_exists, sync_parent};
use crate::record::{Record, SNAPSHOT_PREFIX, TRASH_PREFIX};

/// Any user that a pod runs as must be able to write. The parent keeps the host's users out.
pub(crate) const VOLUME_MODE: u32 = 0o777;

/// The directory that `mkfs` puts on an empty file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Creates the directory of a volume, or accepts the one that is there, and notes its identity.
pub(crate) fn create(record: &mut Record) -> io::Result<()> {
    fs::create_dir_all(&record.path)?;
    fs::set_permissions(&record.path, fs::Permissions::from_mode(VOLUME_MODE))?;
    record.identity = Some(identity(&fs::metadata(&record.path)?));
    sync_parent(&record.path)
}

/// Returns what is wrong with a volume's directory, or else notes its identity. Any directory that
/// holds files passes, because an administrator may have moved or restored the data.
pub(crate) fn find_problem(record: &mut Record) -> io::Result<Option<&'static str>> {
    let Some(metadata) = if_exists(fs::metadata(&record.path))? else {
        return Ok(Some("does not exist"));
    };

    let identity = identity(&metadata);
    let is_replaced = match &record.identity {
        Some(recorded) => *recorded != identity,
        // Earlier releases kept no record. Unlike `mkdir`, they let every user write.
        None => {
            metadata.uid() == nix::unistd::geteuid().as_raw()
                && metadata.mode() & VOLUME_MODE != VOLUME_MODE
        }
    };
    if is_replaced && holds_only(&record.path, |_| false)? {
        return Ok(Some("was replaced by an empty directory"));
    }

    record.identity = Some(identity);
    Ok(None)
}

/// Returns whether the directory of a volume holds data, and is not the one that was recorded.
pub(crate) fn has_other_data(record: &Record) -> io::Result<bool> {
    let Some(metadata) = if_exists(fs::metadata(&record.path))? else { return Ok(false) };
    Ok(record.identity != Some(identity(&metadata)) && !holds_only(&record.path, |_| false)?)
}

/// Returns the identity of the directory at `path`, if there is one.
pub(crate) fn current_identity(path: &Path) -> io::Result<Option<String>> {
    Ok(if_exists(fs::metadata(path))?.as_ref().map(identity))
}

/// Returns that identity as the `Volumes` service reports it.
pub(crate) fn copy_identity(path: &Path) -> io::Result<Option<String>> {
    Ok(current_identity(path)?.map(|identity| identity.trim().replace(' ', "-")))
}

/// Denies the host's other users access to the directory that holds the volumes.
///
/// # Errors
/// `SharedParent` if other software seems to use that directory too, which this would break.
pub(crate) fn restrict_root(root: &Path) -> Result<()> {
    /// The mode with which earlier releases created the directory.
    const OLD_MODE: u32 = 0o711;
    const OTHER_BITS: u32 = 0o007;
    const STICKY_BIT: u32 = 0o1000;

    let Some(metadata) = if_exists(fs::metadata(root))? else { return Ok(()) };
    let mode = metadata.mode() & 0o7777;
    if mode & OTHER_BITS == 0 {
        return Ok(());
    }

    let is_ours = |name: &str| {
        ["pvc-", SNAPSHOT_PREFIX, TRASH_PREFIX].iter().any(|prefix| name.starts_with(prefix))
    };
    if mode != OLD_MODE && !root.ends_with("local-path") && !holds_only(root, is_ours)? {
        return Err(Error::SharedParent(root.to_owned()));
    }

    // The root of a tmpfs is sticky, which `private_files::restrict` would take for `/tmp`.
    let private = mode & !STICKY_BIT & !0o077;
    Ok(fs::set_permissions(root, fs::Permissions::from_mode(private))?)
}

/// Returns what distinguishes a directory from another one at the same path. The device number is
/// not part of it, because it can change at a reboot.
fn identity(metadata: &fs::Metadata) -> String {
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{} {}\n", metadata.ino(), created.unwrap_or_default().as_nanos())
}

/// Returns whether every entry of `dir` is `lost+found` or has a name that `is_expected`.
fn holds_only(dir: &Path, is_expected: impl Fn(&str) -> bool) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != LOST_AND_FOUND && !is_expected(&name.to_string_lossy()) {
            return Ok(false);
        }
    }

    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Format;

    fn create_dir(dir: &Path, mode: u32) {
        fs::create_dir_all(dir).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn directory_without_a_record_is_accepted_unless_it_looks_like_a_mount_point() {
        for (mode, has_data, is_missing) in
            [(0o777, false, false), (0o755, false, true), (0o700, true, false)]
        {
            let root = tempfile::tempdir().unwrap();
            let mut record = Record::new("pvc-1", root.path().join("pvc-1"), Format::Directory, 0);
            create_dir(&record.path, mode);
            if has_data {
                fs::write(record.path.join("table"), "rows").unwrap();
            }

            assert_eq!(find_problem(&mut record).unwrap().is_some(), is_missing, "{mode:o}");
        }
    }

    #[test]
    fn root_becomes_private_unless_other_software_uses_it() {
        for (mode, neighbor, expected) in
            [(0o711, "notes", 0o700), (0o755, "pvc-2", 0o700), (0o755, "www", 0o755)]
        {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join("volumes");
            create_dir(&root, mode);
            fs::create_dir(root.join(neighbor)).unwrap();

            let result = restrict_root(&root);
            assert_eq!(fs::metadata(&root).unwrap().mode() & 0o777, expected, "{neighbor}");
            assert_eq!(result.is_ok(), expected == 0o700, "{neighbor}");
        }
    }
}
