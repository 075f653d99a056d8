//! Files and directories that only their owner may read: the store, the PKI, credentials and logs.
//!
//! Modes are set explicitly, so they do not depend on the process's umask. The umask cannot do this
//! job: the node agent shares the process under `ironclad up`, and pod volumes must stay readable.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

/// Mode of a private file.
pub const FILE_MODE: u32 = 0o600;

/// Mode of a private directory.
pub const DIRECTORY_MODE: u32 = 0o700;

const GROUP_AND_OTHER_BITS: u32 = 0o077;
const OTHER_BITS: u32 = 0o007;
const STICKY_BIT: u32 = 0o1000;

/// Creates `dir` with mode 0700, or restricts it to that mode if it exists.
///
/// Missing parents get the default mode. A shared directory such as `/tmp`, recognised by its
/// sticky bit, keeps its mode.
///
/// # Errors
/// Returns the I/O error if the directory cannot be created or its mode cannot be changed.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }

    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)?;
    restrict(dir)
}

/// Opens a log file for appending. A new file gets mode 0600, and an existing one is restricted.
///
/// # Errors
/// Returns the I/O error if the file cannot be opened or its mode cannot be changed.
pub fn append(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(FILE_MODE).open(path)?;
    restrict(path)?;
    Ok(file)
}

/// Removes all group and other permissions from a regular file or directory.
///
/// Does nothing if `path` is missing, is a device such as `/dev/stderr`, or has the sticky bit. It
/// also keeps what root has shared with one group only, as `ironclad install` does for its services.
///
/// # Errors
/// Returns the I/O error if the mode cannot be read or changed.
pub fn restrict(path: &Path) -> io::Result<()> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };

    let mode = metadata.permissions().mode();
    let is_private = mode & GROUP_AND_OTHER_BITS == 0;
    let is_for_service = metadata.uid() == 0 && metadata.gid() != 0 && mode & OTHER_BITS == 0;
    let is_shared = mode & STICKY_BIT != 0 || is_for_service;
    if is_private || is_shared || !(metadata.is_file() || metadata.is_dir()) {
        return Ok(());
    }

    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHER_BITS))
}

/// Applies [`restrict`] to `path` and everything below it, without following symlinks below it.
///
/// # Errors
/// Returns the first I/O error.
pub fn restrict_tree(path: &Path) -> io::Result<()> {
    restrict(path)?;
    if !path.is_dir() {
        return Ok(());
    }

    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !entry.file_type()?.is_symlink() {
            restrict_tree(&entry.path())?;
        }
    }
    Ok(())
}

/// Makes files and directories that are later created in `dir` private by default.
///
/// This is for libraries such as sled that do not let the caller choose a mode. It sets the POSIX
/// default ACL `u::rwx,g::---,o::---`, which replaces the umask for new entries (see acl(5)). On a
/// file system without ACLs it has no effect, and the mode of `dir` alone keeps other users out.
pub fn restrict_new_entries(dir: &Path) {
    // The kernel's `posix_acl_xattr` layout: a version, then a tag, permissions and ID per entry.
    const POSIX_ACL_XATTR_VERSION: u32 = 2;
    const ACL_USER_OBJ: u16 = 0x01;
    const ACL_GROUP_OBJ: u16 = 0x04;
    const ACL_OTHER: u16 = 0x20;
    const ACL_UNDEFINED_ID: u32 = u32::MAX;

    let mut acl = POSIX_ACL_XATTR_VERSION.to_le_bytes().to_vec();
    for (tag, permissions) in [(ACL_USER_OBJ, 0o7_u16), (ACL_GROUP_OBJ, 0), (ACL_OTHER, 0)] {
        acl.extend(tag.to_le_bytes());
        acl.extend(permissions.to_le_bytes());
        acl.extend(ACL_UNDEFINED_ID.to_le_bytes());
    }

    let flags = rustix::fs::XattrFlags::empty();
    if let Err(error) = rustix::fs::setxattr(dir, "system.posix_acl_default", &acl, flags) {
        tracing::debug!(%error, dir = %dir.display(), "failed to set a default ACL");
    }
}

/// Tightens the process's umask, so that new files are never writable by group or others.
///
/// Under a umask of 0, any local user could otherwise replace files in the data directory.
pub fn tighten_umask() {
    use nix::sys::stat::{Mode, umask};

    let minimum = Mode::S_IWGRP | Mode::S_IWOTH;
    let inherited = umask(minimum);
    umask(inherited | minimum);
}
