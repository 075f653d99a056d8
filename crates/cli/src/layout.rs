//! Where things lie below a cluster's data directory.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::address;
use crate::ownership::{self, Marker};

/// The directory, inside the data directory, that holds local-path volumes.
pub(crate) const LOCAL_PATH_DIRECTORY: &str = "local-path";

/// A cluster's data directory.
#[derive(Debug, Clone)]
pub(crate) struct Layout(PathBuf);

impl Layout {
    /// The directory given, or the usual one: /var/lib/ironclad for root, else below the home directory.
    pub(crate) fn new(given: Option<&Path>) -> Self {
        let dir = match given {
            // Daemons and containerd are told absolute paths.
            Some(given) => std::path::absolute(given).unwrap_or_else(|_| given.to_owned()),
            None if nix::unistd::geteuid().is_root() => "/var/lib/ironclad".into(),
            None => {
                let home = std::env::home_dir().unwrap_or_else(|| "/tmp".into());
                home.join(".local/share/ironclad")
            }
        };

        // Prefer the path that the cluster was created with, if it still leads to this directory.
        let original = Marker::read(&dir).ok().flatten().map(|marker| marker.path);
        let is_same = |original: &PathBuf| original.canonicalize().ok() == dir.canonicalize().ok();
        Self(original.filter(is_same).unwrap_or(dir))
    }

    /// Creates and marks the data directory, and makes existing credentials and logs private.
    pub(crate) fn prepare(&self) -> anyhow::Result<()> {
        ownership::claim(&self.0)?;

        for path in [self.pki(), self.kubeconfig(), self.member(), self.log()] {
            daemon::private_files::restrict_tree(&path)
                .with_context(|| format!("cannot restrict the mode of {}", path.display()))?;
        }
        Ok(())
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }

    /// Certificates and keys.
    pub(crate) fn pki(&self) -> PathBuf {
        self.installed_pki().unwrap_or_else(|| self.0.join("pki"))
    }

    /// Where each daemon is a service, they are beside the settings, of this machine or of an image.
    pub(crate) fn installed_pki(&self) -> Option<PathBuf> {
        let root = self.0.ancestors().nth(3).filter(|_| self.0.ends_with("var/lib/ironclad"))?;
        Some(root.join("etc/ironclad/pki"))
            .filter(|dir| dir.exists() && !self.0.join("pki").exists())
    }

    /// The store's log and state.
    pub(crate) fn store(&self) -> PathBuf {
        self.0.join("store")
    }

    /// Certificates and keys of the store's members.
    pub(crate) fn store_pki(&self) -> PathBuf {
        self.pki().join("store")
    }

    /// The file beside the PKI that holds the cluster's ID.
    pub(crate) fn cluster_id(&self) -> PathBuf {
        self.pki().join("cluster-id")
    }

    /// The addresses of the store's members, one per line. Empty if this host is the only member.
    pub(crate) fn store_members(&self) -> PathBuf {
        self.0.join("store-members")
    }

    /// The node agent's files, containerd's among them.
    pub(crate) fn node(&self) -> PathBuf {
        self.0.join("node")
    }

    /// Settings of a daemon, which people may put there.
    pub(crate) fn settings<C: daemon::Config>(&self, name: &str) -> anyhow::Result<C> {
        let file = Some(self.0.join(format!("{name}.toml"))).filter(|file| file.exists());
        Ok(daemon::config::load(name, &daemon::config::Args { file, ..Default::default() })?.daemon)
    }

    /// The cgroup of this cluster's pods: Kubernetes' own name in the usual directory, else one per directory, so that
    /// clusters side by side keep out of each other's way.
    pub(crate) fn cgroup_root(&self) -> String {
        const USUAL: &str = "/var/lib/ironclad";
        let name = self.0.display().to_string();
        if name == USUAL {
            return "kubepods".to_owned();
        }
        format!("kubepods-{}", name.trim_matches('/').replace('/', "-"))
    }

    /// The kubeconfig of the cluster's administrator.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.0.join("admin.kubeconfig")
    }

    /// The URLs of all API servers, one a line.
    pub(crate) fn servers(&self) -> PathBuf {
        self.0.join("servers")
    }

    /// The ranges of addresses that the cluster was last started with.
    pub(crate) fn ranges(&self) -> PathBuf {
        self.0.join("ranges.json")
    }

    /// Where the cluster is that this machine has joined.
    pub(crate) fn member(&self) -> PathBuf {
        self.0.join("member.json")
    }

    /// The name of this machine's node: the given one, the one that it had, or the machine's.
    ///
    /// # Errors
    /// When it cannot be kept for the next start.
    pub(crate) fn node_name(&self, given: Option<&str>) -> std::io::Result<String> {
        let file = self.0.join("node-name");
        let known = given.map(ToOwned::to_owned).or_else(|| std::fs::read_to_string(&file).ok());
        let name = known.unwrap_or_else(address::node_name);
        std::fs::write(file, &name)?;
        Ok(name)
    }

    /// The number of the process that runs the cluster.
    pub(crate) fn pid(&self) -> PathBuf {
        self.0.join("ironclad.pid")
    }

    /// What the process logs when it was started with --detach.
    pub(crate) fn log(&self) -> PathBuf {
        self.0.join("ironclad.log")
    }

    /// The running cluster's process, if it is one: it has a lock on the file with its number.
    pub(crate) fn running(&self) -> Option<nix::unistd::Pid> {
        let file = std::fs::File::open(self.pid()).ok()?;
        let pid: i32 = std::io::read_to_string(&file).ok()?.trim().parse().ok()?;
        // What is left of a killed one has no program any more.
        if std::fs::read_link(format!("/proc/{pid}/exe")).is_err() {
            wait_for_threads(pid);
            return None;
        }
        // The number says little: a machine that is started again gives the same ones away, also to our other processes.
        let lock = file.try_lock_shared();
        matches!(lock, Err(std::fs::TryLockError::WouldBlock))
            .then_some(nix::unistd::Pid::from_raw(pid))
    }
}

/// A killed process of ours has its ports and locks until its last thread is gone, which may be waiting for the disk. Waits ten seconds at most.
fn wait_for_threads(pid: i32) {
    let is_dying = || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.starts_with("Name:\tironclad")
            && !(status.contains("State:\tZ") && status.contains("Threads:\t1\n"))
    };
    for _ in (0..1000).take_while(|_| is_dying()) {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_from_before_a_power_cut_is_no_cluster_whoever_has_it_now() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path()));
        std::fs::write(layout.pid(), std::process::id().to_string()).unwrap();
        assert_eq!(layout.running(), None);
        let file = std::fs::File::open(layout.pid()).unwrap();
        file.lock().unwrap();
        assert_eq!(layout.running(), Some(nix::unistd::getpid()));
    }
}
