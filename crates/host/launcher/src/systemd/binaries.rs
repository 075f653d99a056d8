//! Installs this executable as `ironclad`, and under the name of each service's binary.
//!
//! A service's binary is a hard link to `/usr/bin/ironclad`, not a symlink. It takes no disk space,
//! yet keeps the old release when the package manager replaces `ironclad`.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use host::process::THIS_EXECUTABLE;

/// The binary that the services ran before the last upgrade.
pub(super) const PREVIOUS_BINARY: &str = "/usr/lib/ironclad/ironclad.previous";

/// Returns whether the file at `path` has the contents of the running executable.
pub(crate) fn is_current(path: &Path) -> bool {
    have_same_contents(Path::new(THIS_EXECUTABLE), path)
}

pub(super) fn have_same_contents(first: &Path, second: &Path) -> bool {
    let (Ok(one), Ok(other)) = (first.metadata(), second.metadata()) else { return false };

    (one.dev(), one.ino()) == (other.dev(), other.ino())
        || (one.len() == other.len() && fs::read(first).ok() == fs::read(second).ok())
}

/// Atomically replaces `destination` with the executable `source`. They share one file if they can.
pub(super) fn link_or_copy(source: &Path, destination: &Path) -> io::Result<()> {
    replace(destination, |temporary| {
        fs::hard_link(source, temporary).or_else(|_| copy(source, temporary))
    })
}

/// Atomically replaces `destination` with a copy of the running executable.
pub(super) fn install_own(destination: &Path) -> io::Result<()> {
    replace(destination, |temporary| copy(Path::new(THIS_EXECUTABLE), temporary))
}

fn copy(source: &Path, destination: &Path) -> io::Result<()> {
    fs::copy(source, destination)?;
    fs::set_permissions(destination, fs::Permissions::from_mode(0o755))
}

/// A running executable cannot be overwritten, but it can be replaced by a rename.
fn replace(destination: &Path, create: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let dir = destination.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir)?;

    // An interrupted run may have left a hard link here, which must not be written through.
    let temporary = destination.with_extension("new");
    let _missing = fs::remove_file(&temporary);
    create(&temporary)?;

    // A link needs this too, because the user may have only just copied its source.
    fs::File::open(&temporary)?.sync_all()?;
    fs::rename(&temporary, destination)?;

    // A rename onto another link to the same file does nothing.
    let _usually_missing = fs::remove_file(&temporary);
    fs::File::open(dir)?.sync_all()
}
