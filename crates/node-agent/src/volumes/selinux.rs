//! Labels the files of mounts as Docker's options `z` and `Z` do.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use daemon::file_tree;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::subpath::proc_fd_path;
use crate::pod::options::FileLabel;
use crate::pod::runtime_config::Mount;

/// The label of files that all containers may use.
const SHARED_LABEL: &str = "system_u:object_r:container_file_t:s0";

/// The directories that the host needs with their own labels, besides `/` and those directly below it.
const SYSTEM_DIRS: [&str; 4] = ["/var/lib", "/var/log", "/usr/lib", "/usr/local"];

/// Gives each mount the label that `labels` has for its path in the container.
///
/// # Errors
/// If one of them is a directory of the system, or cannot be labeled.
pub(crate) async fn relabel(
    mounts: &mut [Mount],
    labels: &[(PathBuf, FileLabel)],
) -> io::Result<()> {
    for source in assign_labels(mounts, labels)? {
        tokio::task::spawn_blocking(move || label_as_shared(&source)).await??;
    }
    Ok(())
}

/// Has the runtime label the private mounts, and returns the sources of the shared ones.
fn assign_labels(
    mounts: &mut [Mount],
    labels: &[(PathBuf, FileLabel)],
) -> io::Result<Vec<PathBuf>> {
    let mut shared = Vec::new();
    for mount in mounts {
        let own = labels.iter().find(|(path, _)| *path == Path::new(&mount.container_path));
        let Some((_, label)) = own else { continue };

        // A volume that the runtime labels by default is not a path of the host.
        let source = Path::new(&mount.host_path).canonicalize()?;
        if !mount.relabel && is_system_dir(&source) {
            let message =
                format!("{} belongs to the system, and cannot be relabeled", source.display());
            return Err(io::Error::other(message));
        }

        mount.relabel = *label == FileLabel::Private;
        shared.extend((*label == FileLabel::Shared).then_some(source));
    }
    Ok(shared)
}

fn is_system_dir(path: &Path) -> bool {
    let is_home = path.parent() == Some(Path::new("/home"));
    path.components().count() <= 2 || is_home || SYSTEM_DIRS.iter().any(|dir| path == *dir)
}

fn label_as_shared(root: &Path) -> io::Result<()> {
    file_tree::walk(root, |entry| {
        let path = proc_fd_path(&entry.parent).join(OsStr::from_bytes(entry.name.to_bytes()));
        match rustix::fs::lsetxattr(
            path,
            "security.selinux",
            SHARED_LABEL.as_bytes(),
            XattrFlags::empty(),
        ) {
            // Docker also accepts a file system without labels, and one that is read-only.
            Ok(()) | Err(Errno::NOENT | Errno::OPNOTSUPP | Errno::ROFS) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host_mount(source: &Path) -> [Mount; 1] {
        let host_path = source.display().to_string();
        [Mount { host_path, container_path: "/data".into(), ..Mount::default() }]
    }

    #[test]
    fn host_path_is_relabeled_on_request_unless_the_system_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let assign =
            |mounts: &mut [Mount], label| assign_labels(mounts, &[("/data".into(), label)]);

        let mut mounts = host_mount(dir.path());
        assert!(assign(&mut mounts, FileLabel::Private).unwrap().is_empty() && mounts[0].relabel);
        assert_eq!(assign(&mut mounts, FileLabel::Shared).unwrap(), [dir.path()]);
        assert!(!mounts[0].relabel);

        for path in ["/", "/etc", "/var/lib", "/usr/../var"] {
            assert!(assign(&mut host_mount(path.as_ref()), FileLabel::Private).is_err(), "{path}");
        }
    }
}
