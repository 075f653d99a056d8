//! Opens what is in a volume, wherever the links lead that containers have made there: never out of it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::Container;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};

use crate::pod::limits::{ENV_FILES_BYTES_MAX, LimitError, SUB_PATH_DEPTH_MAX, SetupError};

/// The largest file that variables are read from.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The files that a container's variables are read from (`fileKeyRef`), by volume and path, without those that are not there.
///
/// # Errors
/// When a volume or a file cannot be used.
pub fn env_files(
    container: &Container,
    volumes: &BTreeMap<String, PathBuf>,
) -> Result<BTreeMap<(String, String), String>, SetupError> {
    let sources = container.env.iter().flatten().filter_map(|v| v.value_from.as_ref());
    let mut files = BTreeMap::new();
    let mut total_bytes = 0;
    for file in sources.filter_map(|source| source.file_key_ref.as_ref()) {
        let name = (file.volume_name.clone(), file.path.clone());
        if files.contains_key(&name) {
            continue;
        }

        let missing =
            || format!("cannot find the volume {:?} referenced by FileKeyRef", file.volume_name);
        let volume = volumes.get(&file.volume_name).ok_or_else(missing)?;
        let text = read(volume, &file.path);
        let text = text.map_err(|error| format!("env file {:?}: {error}", file.path))?;

        total_bytes += text.as_ref().map_or(0, String::len);
        if total_bytes > ENV_FILES_BYTES_MAX {
            return Err(LimitError::size("the container's env files", ENV_FILES_BYTES_MAX).into());
        }
        files.extend(text.map(|text| (name, text)));
    }
    Ok(files)
}

fn read(volume: &Path, path: &str) -> io::Result<Option<String>> {
    // A pipe or a device must not even be opened.
    let file = match inside(&File::open(volume)?, Path::new(path), OFlag::O_PATH) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let about = file.metadata()?;
    if !about.is_file() || about.len() > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("is no file of at most {FILE_BYTES_MAX} bytes")));
    }
    let mut text = String::new();
    File::open(path_of(&file))?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    Ok(Some(text))
}

/// A path that leads to an open file, whatever becomes of its name.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn inside(volume: &File, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_CLOEXEC | flags;
    openat2(volume, path, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH))
}

/// Opens a sub-path of a volume. Directories that are missing are made, unless what is in the volume is `given`.
///
/// # Errors
/// When the path is no relative one, or leads out of the volume.
pub(super) fn sub_path(volume: &Path, below: &str, given: bool) -> Result<OwnedFd, String> {
    if !Path::new(below)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(format!("subPath {below:?} must be a relative path without \"..\""));
    }
    if Path::new(below).components().count() > SUB_PATH_DEPTH_MAX {
        return Err(format!("subPath has more than {SUB_PATH_DEPTH_MAX} components"));
    }
    let failed = |error: Errno| match error {
        Errno::EXDEV => format!("subPath {below:?} leads out of the volume"),
        Errno::ENOENT => format!("{below:?} is not in the volume"),
        error => error.desc().to_owned(),
    };
    let volume = File::open(volume).map_err(|error| error.to_string())?;
    let mut found = inside(&volume, Path::new("."), OFlag::O_PATH).map_err(failed)?;
    let mut at = PathBuf::new();
    for part in Path::new(below).components() {
        at.push(part);
        let next = match inside(&volume, &at, OFlag::O_PATH) {
            Err(Errno::ENOENT) if !given => {
                make(&volume, &found, part.as_ref()).map_err(|error| error.to_string())?;
                inside(&volume, &at, OFlag::O_PATH)
            }
            next => next,
        };
        found = next.map_err(failed)?;
    }
    Ok(found)
}

/// Makes a directory in another one: whoever may write to the volume may write there.
fn make(volume: &File, within: &OwnedFd, name: &Path) -> io::Result<()> {
    mkdirat(within, name, Mode::S_IRWXU)?;
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let made = File::from(openat(within, name, flags, Mode::empty())?);
    made.set_permissions(volume.metadata()?.permissions())
}

/// Mounts what was opened at a place of ours. The runtime is given that place and not the path: a container could put a link
/// there after it was checked (CVE-2021-25741).
///
/// # Errors
/// When the kernel refuses.
pub(super) fn mount_at(found: OwnedFd, place: &Path) -> io::Result<()> {
    // Of an earlier container of the same name, which has ended.
    crate::runtime::containerd::process::make_private(place)?;
    if let Err(error) = umount2(place, MntFlags::MNT_DETACH)
        && ![Errno::ENOENT, Errno::EINVAL].contains(&error)
    {
        return Err(error.into());
    }
    let found = File::from(found);
    if let Some(above) = place.parent() {
        fs::create_dir_all(above)?;
    }
    let made = match found.metadata()?.is_dir() {
        true => fs::create_dir(place),
        false => File::create_new(place).map(drop),
    };
    made.or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Ok(()),
        _ => Err(error),
    })?;
    mount(Some(&path_of(&found)), place, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_nowhere_else() {
        let [outside, volume] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::fs::write(outside.path().join("secret"), "s").unwrap();
        std::fs::write(volume.path().join("own"), "o").unwrap();
        let link = |to: &Path, name: &str| {
            std::os::unix::fs::symlink(to, volume.path().join(name)).unwrap();
        };
        link(&outside.path().join("secret"), "out");
        link(Path::new("own"), "in");
        assert!(read(volume.path(), "out").is_err());
        assert_eq!(read(volume.path(), "in").unwrap().as_deref(), Some("o"));
        assert_eq!(read(volume.path(), "none").unwrap(), None);
        assert!(read(volume.path(), ".").is_err());
    }

    #[test]
    fn sub_paths_stay_inside() {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", volume.path().join("out")).unwrap();
        for path in ["../x", "/etc", "a/../../x", "out/passwd", "out"] {
            assert!(sub_path(volume.path(), path, false).is_err(), "{path}");
        }
        assert!(sub_path(volume.path(), "a/b", true).is_err());
        assert!(sub_path(volume.path(), "a/b", false).is_ok());
        assert!(volume.path().join("a/b").is_dir());
    }
}
