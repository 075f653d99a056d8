//! Safely opens paths inside a volume, for `subPath` and `fileKeyRef`. Symlinks created by
//! containers cannot lead outside the volume.
//!
//! Upstream: `pkg/volume/util/subpath`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::Container;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};

use super::error::VolumeError;
use crate::pod::limits::{ENV_FILES_BYTES_MAX, LimitError, SUB_PATH_DEPTH_MAX, SetupError};

/// The maximum size of an env file.
const MAX_ENV_FILE_BYTES: u64 = 1 << 20;

/// Reads a container's `fileKeyRef` files, by volume name and path. Missing files are omitted.
///
/// # Errors
/// If a volume is missing, or a file is unreadable or too large.
pub fn read_env_files(
    container: &Container,
    volumes: &BTreeMap<String, PathBuf>,
) -> Result<BTreeMap<(String, String), String>, SetupError> {
    let sources = container.env.iter().flatten().filter_map(|v| v.value_from.as_ref());
    let mut files = BTreeMap::new();
    let mut total_bytes = 0;

    for file_ref in sources.filter_map(|source| source.file_key_ref.as_ref()) {
        let key = (file_ref.volume_name.clone(), file_ref.path.clone());
        if files.contains_key(&key) {
            continue;
        }

        let missing = || {
            format!("cannot find the volume {:?} referenced by FileKeyRef", file_ref.volume_name)
        };
        let volume = volumes.get(&file_ref.volume_name).ok_or_else(missing)?;
        let text = read_file_beneath(volume, &file_ref.path);
        let text = text.map_err(|error| format!("env file {:?}: {error}", file_ref.path))?;

        total_bytes += text.as_ref().map_or(0, String::len);
        if total_bytes > ENV_FILES_BYTES_MAX {
            return Err(LimitError::size("the container's env files", ENV_FILES_BYTES_MAX).into());
        }
        files.extend(text.map(|text| (key, text)));
    }

    Ok(files)
}

/// Reads a regular file inside a volume. Returns `None` if it does not exist.
fn read_file_beneath(volume: &Path, path: &str) -> io::Result<Option<String>> {
    // Use `O_PATH`, because merely opening a FIFO or device can block or have side effects.
    let file = match open_beneath(&File::open(volume)?, Path::new(path), OFlag::O_PATH) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_ENV_FILE_BYTES {
        return Err(io::Error::other(format!(
            "not a regular file of at most {MAX_ENV_FILE_BYTES} bytes"
        )));
    }

    let mut text = String::new();
    File::open(proc_fd_path(&file))?.take(MAX_ENV_FILE_BYTES).read_to_string(&mut text)?;
    Ok(Some(text))
}

/// Returns the `/proc/self/fd` path of an open file, which is unaffected by renames.
pub(super) fn proc_fd_path(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Opens `path` relative to the volume. The kernel fails with `EXDEV` if it resolves outside.
fn open_beneath(volume: &File, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_CLOEXEC | flags;
    openat2(volume, path, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH))
}

/// Opens a subPath of a volume, creating missing directories unless the volume is `read_only`.
///
/// # Errors
/// If the path is not relative, does not exist or escapes the volume.
pub(super) fn open_sub_path(
    volume: &Path,
    sub_path: &str,
    read_only: bool,
) -> Result<OwnedFd, VolumeError> {
    if !Path::new(sub_path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(VolumeError::SubPathNotRelative(sub_path.to_owned()));
    }

    if Path::new(sub_path).components().count() > SUB_PATH_DEPTH_MAX {
        return Err(VolumeError::SubPathTooDeep);
    }

    let convert_error = |error: Errno| match error {
        Errno::EXDEV => VolumeError::SubPathEscapes(sub_path.to_owned()),
        Errno::ENOENT => VolumeError::SubPathNotFound(sub_path.to_owned()),
        error => VolumeError::OpenSubPath(error),
    };

    let volume = File::open(volume)?;
    let mut opened = open_beneath(&volume, Path::new("."), OFlag::O_PATH).map_err(convert_error)?;
    let mut prefix = PathBuf::new();

    for part in Path::new(sub_path).components() {
        prefix.push(part);
        let next = match open_beneath(&volume, &prefix, OFlag::O_PATH) {
            Err(Errno::ENOENT) if !read_only => {
                create_dir_like_root(&volume, &opened, part.as_ref())?;
                open_beneath(&volume, &prefix, OFlag::O_PATH)
            }
            next => next,
        };
        opened = next.map_err(convert_error)?;
    }

    Ok(opened)
}

/// Creates a directory with the same permissions as the volume's root.
fn create_dir_like_root(volume: &File, parent: &OwnedFd, name: &Path) -> io::Result<()> {
    mkdirat(parent, name, Mode::S_IRWXU)?;
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let created = File::from(openat(parent, name, flags, Mode::empty())?);
    created.set_permissions(volume.metadata()?.permissions())
}

/// Bind-mounts an opened subPath at `mount_point`. The runtime gets this mount instead of the
/// original path, which a container could swap for a symlink after the check (CVE-2021-25741).
///
/// # Errors
/// If the mount fails.
pub(super) fn bind_mount_sub_path(opened: OwnedFd, mount_point: &Path) -> io::Result<()> {
    // Remove the mount left by a previous instance of this container.
    crate::host::mounts::make_private(mount_point)?;
    if let Err(error) = umount2(mount_point, MntFlags::MNT_DETACH)
        && ![Errno::ENOENT, Errno::EINVAL].contains(&error)
    {
        return Err(error.into());
    }

    let opened = File::from(opened);
    if let Some(parent) = mount_point.parent() {
        fs::create_dir_all(parent)?;
    }

    let created = match opened.metadata()?.is_dir() {
        true => fs::create_dir(mount_point),
        false => File::create_new(mount_point).map(drop),
    };

    created.or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Ok(()),
        _ => Err(error),
    })?;

    mount(Some(&proc_fd_path(&opened)), mount_point, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_cannot_escape_volume() {
        let [outside, volume] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::fs::write(outside.path().join("secret"), "s").unwrap();
        std::fs::write(volume.path().join("own"), "o").unwrap();

        let link = |to: &Path, name: &str| {
            std::os::unix::fs::symlink(to, volume.path().join(name)).unwrap();
        };
        link(&outside.path().join("secret"), "out");
        link(Path::new("own"), "in");
        assert!(read_file_beneath(volume.path(), "out").is_err());
        assert_eq!(read_file_beneath(volume.path(), "in").unwrap().as_deref(), Some("o"));
        assert_eq!(read_file_beneath(volume.path(), "none").unwrap(), None);
        assert!(read_file_beneath(volume.path(), ".").is_err());
    }

    #[test]
    fn sub_path_cannot_escape_volume() {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();

        for path in ["../x", "/etc", "a/../../x", "out/passwd", "out"] {
            assert!(open_sub_path(volume.path(), path, false).is_err(), "{path}");
        }

        assert!(open_sub_path(volume.path(), "a/b", true).is_err());
        assert!(open_sub_path(volume.path(), "a/b", false).is_ok());
        assert!(volume.path().join("a/b").is_dir());
    }
}
