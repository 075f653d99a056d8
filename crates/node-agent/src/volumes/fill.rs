//! Fills empty volumes with the files of a container's image (`ironclad.io/fill-from-image`), as
//! Docker does.
//!
//! The files are copied into a staging directory in the volume, which is renamed when it is complete
//! and synced. Its entries are then moved up. The next start completes an interrupted fill, and
//! nothing outside the staging directory is ever deleted or replaced.

mod tree;

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{Mode, OFlags, RenameFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::error::VolumeError;
use super::projected::fs_group;
use super::subpath::proc_fd_path;
use super::{VolumeManager, pvc};
use crate::pod::runtime_config::Mount;

/// The staging directory while it is incomplete.
const COPYING_DIR: &str = ".ironclad-fill-copying";
/// The staging directory while its entries are moved up.
const MOVING_DIR: &str = ".ironclad-fill-moving";

/// Marks a directory that has got its initial mode. Containers cannot see it.
const INITIALIZED_XATTR: &str = "trusted.ironclad.initialized";

/// Why a volume has not been filled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error("another pod is filling it")]
    Busy,
    #[error("the Compose project mounts this path only for reading")]
    Protected,
    #[error("the container's start was cancelled")]
    Cancelled,
    #[error("there are too many files, or they are nested too deeply")]
    TooComplex,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    System(#[from] Errno),
    #[error(transparent)]
    Image(#[from] Box<VolumeError>),
}

impl VolumeManager {
    /// Fills the directory of `mount` from the image with the ID `image`, unless it has data.
    pub(crate) async fn fill_from_image(
        &self,
        pod: &Pod,
        image: &str,
        mount: &Mount,
    ) -> Result<(), FillError> {
        if mount.is_protected {
            return Err(FillError::Protected);
        }

        let dir = PathBuf::from(&mount.host_path);
        let check = self.tasks.spawn_blocking({
            let dir = dir.clone();
            move || io::Result::Ok(dir.is_dir() && needs_fill(&dir)?)
        });
        if !check.await.map_err(io::Error::other)?? {
            return Ok(());
        }

        // No volume has a dot in its name. The view is removed with the pod's image volumes.
        let view = format!("fill.{}", image.replace(':', "."));
        let image_root = self.mount_image(pod, &view, image).await.map_err(Box::new)?;

        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let path = PathBuf::from(&mount.container_path);
        let pod = pod.clone();

        let filling = self.tasks.spawn_blocking(move || {
            fill(&image_root, &path, &dir, &cancelled)?;
            if let Some(group) = fs_group(&pod) {
                pvc::set_volume_ownership(&dir, group, &pod)?;
            }
            Ok(())
        });
        filling.await.map_err(io::Error::other)?
    }
}

fn has_entry(dir: &Path, name: impl AsRef<Path>) -> bool {
    dir.join(name).symlink_metadata().is_ok()
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The checks are in the order of a fill's states, so they cannot miss one that is in progress.
fn needs_fill(dir: &Path) -> io::Result<bool> {
    Ok(is_empty(dir)? || has_entry(dir, COPYING_DIR) || has_entry(dir, MOVING_DIR))
}

/// Fills `dir` with what the image at `image_root` has at `path`.
fn fill(
    image_root: &Path,
    path: &Path,
    dir: &Path,
    cancelled: &CancellationToken,
) -> Result<(), FillError> {
    // A pod can hold this lock for ever, so no thread waits for it.
    let volume = File::open(dir)?;
    match volume.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(FillError::Busy),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    if !needs_fill(dir)? {
        return Ok(());
    }

    if !has_entry(dir, MOVING_DIR) {
        tree::remove(&volume, COPYING_DIR.as_ref(), 0)?;
        let Some(source) = open_in_image(image_root, path)? else {
            return set_default_mode(&volume);
        };

        mark_initialized(&volume);
        tree::copy_metadata(&source, &volume)?;
        if is_empty(&proc_fd_path(&source))? {
            return Ok(());
        }

        let staging = tree::create_dir(&volume, COPYING_DIR.as_ref())?;
        tree::copy_contents(&source, &staging, cancelled)?;
        rustix::fs::syncfs(&volume)?;
        rustix::fs::renameat(&volume, COPYING_DIR, &volume, MOVING_DIR)?;
        volume.sync_all()?;
    }

    move_into_place(&volume)
}

/// Opens a directory of an image, with symlinks resolved as in its container.
fn open_in_image(image_root: &Path, path: &Path) -> Result<Option<File>, FillError> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = File::open(image_root)?;

    match rustix::fs::openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
        Ok(dir) => Ok(Some(dir.into())),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns whether the mark is new, or cannot be stored.
fn mark_initialized(volume: &File) -> bool {
    rustix::fs::fsetxattr(volume, INITIALIZED_XATTR, b"1", XattrFlags::CREATE) != Err(Errno::EXIST)
}

/// Gives a new volume the mode that it has in Docker. What a container has set since then stays.
fn set_default_mode(volume: &File) -> Result<(), FillError> {
    let is_new = mark_initialized(volume);
    if is_new && volume.metadata()?.mode() & 0o777 == 0o777 {
        volume.set_permissions(Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Moves the staged entries up, except where a pod has created one of the same name.
fn move_into_place(volume: &File) -> Result<(), FillError> {
    let staging = tree::open_dir(volume, MOVING_DIR.as_ref())?;

    for entry in fs::read_dir(proc_fd_path(&staging))? {
        let name = entry?.file_name();
        if name == COPYING_DIR || has_entry(&proc_fd_path(volume), &name) {
            continue;
        }

        match rustix::fs::renameat_with(&staging, &name, volume, &name, RenameFlags::NOREPLACE) {
            Ok(()) | Err(Errno::EXIST) => {}
            // NFS lacks the flag.
            Err(Errno::INVAL) => rustix::fs::renameat(&staging, &name, volume, &name)?,
            Err(errno) => return Err(errno.into()),
        }
    }

    tree::remove(volume, MOVING_DIR.as_ref(), 0)?;
    Ok(volume.sync_all()?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    fn dir_with(files: &[&str], text: &str) -> TempDir {
        let dir = TempDir::new().unwrap();
        for file in files {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    fn fill_from(image: &TempDir, path: &str, volume: &TempDir) -> Result<(), FillError> {
        fill(image.path(), path.as_ref(), volume.path(), &CancellationToken::new())
    }

    #[test]
    fn fill_completes_from_every_state_and_keeps_data() {
        let image = dir_with(&["data/a", "data/b"], "new");
        let cases: [(&[&str], [&str; 2]); 6] = [
            (&[], ["new", "new"]),
            (&["lost+found/x"], ["new", "new"]),
            (&["a"], ["old", ""]),
            (&[".ironclad-fill-copying/a"], ["new", "new"]),
            (&[".ironclad-fill-copying/a", "b"], ["new", "old"]),
            (&[".ironclad-fill-moving/a", "b"], ["old", "old"]),
        ];

        for (files, expected) in cases {
            let volume = dir_with(files, "old");
            fill_from(&image, "/data", &volume).unwrap();

            let read = |name| fs::read_to_string(volume.path().join(name)).unwrap_or_default();
            assert_eq!(["a", "b"].map(read), expected, "{files:?}");
            assert!(!needs_fill(volume.path()).unwrap(), "{files:?}");
        }
    }

    #[test]
    fn fill_keeps_links_and_resolves_the_path_inside_the_image() {
        let image = dir_with(&["etc/dir/a"], "new");
        symlink("/etc", image.path().join("data")).unwrap();
        symlink("/proc", image.path().join("etc/soft")).unwrap();
        fs::hard_link(image.path().join("etc/dir/a"), image.path().join("etc/hard")).unwrap();

        let volume = dir_with(&[], "");
        fill_from(&image, "/data", &volume).unwrap();

        assert!(volume.path().join("soft").is_symlink());
        assert_eq!(volume.path().join("hard").metadata().unwrap().nlink(), 2);
    }

    #[test]
    fn fill_follows_no_symlink_in_the_volume() {
        let image = dir_with(&["a"], "new");
        let host = dir_with(&["secret"], "old");

        for name in [COPYING_DIR, MOVING_DIR] {
            let volume = dir_with(&[], "");
            symlink(host.path(), volume.path().join(name)).unwrap();

            assert_eq!(fill_from(&image, "/", &volume).is_ok(), name == COPYING_DIR);
            assert!(has_entry(host.path(), "secret") && !has_entry(host.path(), "a"));
        }
    }
}
