//! Opens the files of a container or an image, with paths resolved as the container would.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use file_transfer::{descriptor_path, reopen_regular};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use tonic::Status;

use crate::runtime::Runtime;
use crate::runtime::containerd::containers::native_pid;

/// The largest /etc/passwd or /etc/group.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// The kernel gives up on resolving `..` if anything on the host is renamed meanwhile.
const MAX_RESOLVE_ATTEMPTS: usize = 32;

/// A directory that neither `..` nor a link can leave.
pub(super) struct RootDirectory(File);

impl RootDirectory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// Returns an `O_PATH` descriptor of a file.
    pub(super) fn resolve(&self, path: &Path) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let confined = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;

        for _ in 0..MAX_RESOLVE_ATTEMPTS {
            match rustix::fs::openat2(&self.0, path, flags, Mode::empty(), confined) {
                Err(Errno::AGAIN) => {}
                handle => return Ok(handle?.into()),
            }
        }
        Err(Errno::AGAIN.into())
    }

    /// Reads a small text file. A missing one is empty.
    pub(super) fn read_text(&self, path: &str) -> io::Result<String> {
        let handle = match self.resolve(Path::new(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
            handle => handle?,
        };

        let mut text = Vec::new();
        reopen_regular(&handle, OFlags::RDONLY)?.take(MAX_TEXT_BYTES + 1).read_to_end(&mut text)?;
        if text.len() as u64 > MAX_TEXT_BYTES {
            return Err(io::Error::other(format!("{path} is too large")));
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }
}

/// The main process of a running container.
pub(super) struct ContainerProcess {
    container_id: String,
    /// Its directory in /proc. Unlike its PID, this never comes to mean another process.
    directory: File,
}

impl ContainerProcess {
    pub(super) async fn find(runtime: &Runtime, container_id: &str) -> Result<Self, Status> {
        let find = async {
            anyhow::ensure!(runtime.is_containerd(), "the runtime is not containerd");
            let pid = native_pid(runtime.channel(), container_id).await?;
            let directory = File::open(format!("/proc/{pid}"))?;

            // The PID may have been reused before the directory was open.
            let is_same = native_pid(runtime.channel(), container_id).await? == pid;
            anyhow::ensure!(is_same, "the container has exited");
            Ok(Self { container_id: container_id.to_owned(), directory })
        };

        find.await.map_err(|error| {
            Status::failed_precondition(format!("cannot reach the container's files: {error:#}"))
        })
    }

    fn proc_file(&self, name: &str) -> PathBuf {
        descriptor_path(&self.directory).join(name)
    }

    /// Returns whether the process is in the node agent's namespace of a kind, such as `user`.
    pub(super) fn shares_namespace(&self, kind: &str) -> io::Result<bool> {
        let own = fs::metadata(format!("/proc/self/ns/{kind}"))?;
        Ok(self.proc_file("ns").join(kind).metadata()?.ino() == own.ino())
    }

    pub(super) fn is_running(&self) -> bool {
        self.proc_file("root").exists()
    }

    pub(super) fn root(&self) -> io::Result<RootDirectory> {
        if self.shares_namespace("mnt")? {
            return Err(io::Error::other("the container has no file system of its own"));
        }
        RootDirectory::open(&self.proc_file("root"))
    }

    /// Returns the container's cgroup, relative to the mount of the freezer.
    pub(super) fn freezer_cgroup(&self) -> io::Result<String> {
        let table = fs::read_to_string(self.proc_file("cgroup"))?;
        let cgroup = freezer_cgroup(&table, &self.container_id);
        cgroup.ok_or_else(|| io::Error::other("the container has no cgroup to pause it with"))
    }
}

/// Finds a container's cgroup in `/proc/PID/cgroup`. The process may have moved further down.
fn freezer_cgroup(table: &str, container_id: &str) -> Option<String> {
    let v1 = table.lines().find_map(|line| Some(line.split_once(":freezer:")?.1));
    let path = v1.or_else(|| table.lines().find_map(|line| line.strip_prefix("0::")))?;

    let names = Vec::from_iter(path.split('/'));
    let own = names.iter().position(|name| name.contains(container_id))?;
    Some(names[..=own].join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_resolved_inside_the_root() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("etc")).unwrap();
        fs::write(directory.path().join("etc/passwd"), "inside").unwrap();
        std::os::unix::fs::symlink("/../../etc", directory.path().join("link")).unwrap();

        let root = RootDirectory::open(directory.path()).unwrap();
        assert_eq!(root.read_text("/link/passwd").unwrap(), "inside");
        assert_eq!(root.read_text("/link/group").unwrap(), "");
    }

    #[test]
    fn only_the_containers_own_cgroup_is_frozen() {
        for (table, expected) in [
            ("0::/pods/cri-c1.scope/init", Some("/pods/cri-c1.scope")),
            ("7:freezer:/pods/c1\n0::/", Some("/pods/c1")),
            ("0::/system.slice", None),
        ] {
            assert_eq!(freezer_cgroup(table, "c1").as_deref(), expected);
        }
    }
}
