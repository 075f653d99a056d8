//! Installs this executable as `ironclad`, and under the name of each daemon.
//!
//! A daemon's binary is a hard link to `/usr/bin/ironclad`, not a symlink. It takes no disk space,
//! yet keeps the old release when `ironclad` is replaced, so daemons are upgraded one at a time.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

/// The running executable, even if its file has been replaced or deleted.
const THIS_EXECUTABLE: &str = "/proc/self/exe";

/// Returns whether the file at `path` has the contents of the running executable.
pub(super) fn is_current(path: &Path) -> bool {
    let this = Path::new(THIS_EXECUTABLE);
    let (Ok(ours), Ok(theirs)) = (this.metadata(), path.symlink_metadata()) else { return false };

    (ours.dev(), ours.ino()) == (theirs.dev(), theirs.ino())
        || (ours.len() == theirs.len() && fs::read(this).ok() == fs::read(path).ok())
}

/// Atomically replaces `destination` with the running executable. If the `ironclad` beside it is
/// current, the two share one file.
pub(super) fn install(destination: &Path) -> io::Result<()> {
    if let Some(dir) = destination.parent() {
        fs::create_dir_all(dir)?;
    }

    // An interrupted run may have left a hard link here, which must not be written through.
    let temporary = destination.with_extension("new");
    let _missing = fs::remove_file(&temporary);

    let shared = destination.with_file_name("ironclad");
    if !is_current(&shared) || fs::hard_link(&shared, &temporary).is_err() {
        fs::copy(THIS_EXECUTABLE, &temporary)?;
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o755))?;
        fs::File::open(&temporary)?.sync_all()?;
    }

    // A running executable cannot be overwritten, but it can be replaced by a rename.
    fs::rename(&temporary, destination)
}

/// Returns whether the process `pid` runs another file than `binary`, as it does after the package
/// manager has upgraded that file.
pub(super) fn runs_replaced_binary(pid: i32, binary: &Path) -> bool {
    let inode = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    inode(Path::new(&format!("/proc/{pid}/exe")))
        .is_some_and(|running| Some(running) != inode(binary))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_outdated_once_its_binary_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let binary = dir.path().join("sleep");
        std::os::unix::fs::symlink("/bin/sleep", &binary).unwrap();
        let mut child = std::process::Command::new(&binary).arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();

        let before = runs_replaced_binary(pid, &binary);
        fs::remove_file(&binary).unwrap();
        fs::copy("/bin/sleep", &binary).unwrap();
        let after = runs_replaced_binary(pid, &binary);

        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!before && after);
    }
}
