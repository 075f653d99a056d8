//! The layout of a cluster's data directory.

pub(crate) mod join_config;
pub mod ownership;
mod pid_file;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nix::unistd::{Pid, getppid};

use crate::address;
use ownership::Marker;
pub(crate) use pid_file::PidFile;

/// The directory, inside the data directory, that holds local-path volumes.
pub(crate) const LOCAL_PATH_DIRECTORY: &str = "local-path";

/// The default directory for backups, inside the data directory.
pub(crate) const BACKUP_DIRECTORY: &str = "backups";

/// Prefix of the directories, inside the data directory, with what a restore or reset replaced.
pub(crate) const OLD_DATA_PREFIX: &str = "before-";

/// The directory, beside their targets, in which a restore or reset prepares new files.
pub(crate) const RECOVERY_STAGING_DIR: &str = ".ironclad-staging";

/// The file in the data directory that holds this host's key in the inventory of manifests.
pub(crate) const MANIFESTS_ID_FILE: &str = "manifests-id";

/// The managed encryption keys, relative to the PKI directory. They have their own directory,
/// because the API server replaces the file.
pub(crate) const ENCRYPTION_KEY_FILE: &str = "encryption/keys.yaml";

/// The default data directory of root.
pub(crate) const ROOT_DATA_DIR: &str = "/var/lib/ironclad";

/// The systemd services that `ironclad install` may set up.
const SERVICES: [&str; 11] = [
    "ironclad",
    "ironclad-store",
    "ironclad-apiserver",
    "ironclad-scheduler",
    "ironclad-controller-manager",
    "ironclad-proxy",
    "ironclad-dns",
    "ironclad-node-agent",
    "ironclad-ingress",
    "ironclad-manifests",
    "ironclad-backup-scheduler",
];

/// A cluster's data directory.
#[derive(Debug, Clone)]
pub struct DataDir(PathBuf);

impl DataDir {
    /// Uses `path`, or the default: `/var/lib/ironclad` for root and `~/.local/share/ironclad`
    /// otherwise.
    pub fn new(path: Option<&Path>) -> Self {
        let dir = match path {
            // The daemons and containerd need absolute paths.
            Some(path) => std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            None if nix::unistd::geteuid().is_root() => ROOT_DATA_DIR.into(),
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

        let kubeconfigs = [self.kubeconfig(), self.super_admin_kubeconfig()];
        for path in
            [self.pki(), self.join_config_file(), self.log_file()].into_iter().chain(kubeconfigs)
        {
            daemon::private_files::restrict_tree(&path)
                .with_context(|| format!("cannot restrict the mode of {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the path of the data directory.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Returns whether this host has created, joined or restored a cluster in this directory.
    pub fn has_cluster(&self) -> bool {
        [self.kubeconfig(), self.join_config_file(), self.cluster_id_file()]
            .iter()
            .any(|file| file.exists())
    }

    /// Returns whether this is the data directory of an offline disk image.
    pub(crate) fn is_in_image(&self) -> bool {
        self.config_dir().is_some() && self.0 != Path::new(ROOT_DATA_DIR)
    }

    /// Returns the names of the installed systemd services that run this directory, in the order
    /// in which they start.
    pub(crate) fn installed_services(&self) -> Vec<String> {
        let is_installed = |name: &&str| {
            self.0 == Path::new(ROOT_DATA_DIR)
                && Path::new(&format!("/etc/systemd/system/{name}.service")).exists()
        };
        SERVICES.into_iter().filter(is_installed).map(str::to_owned).collect()
    }

    /// Returns whether this is the current user's default data directory.
    pub(crate) fn is_default(&self) -> bool {
        self.0 == Self::new(None).0
    }

    /// Returns ` --data-dir DIR` for a suggested command, or nothing for a default directory.
    pub fn flag(&self) -> String {
        if self.is_default() || self.0 == Path::new(ROOT_DATA_DIR) {
            return String::new();
        }
        format!(" --data-dir {}", self.0.display())
    }

    /// Fails if the cluster that the user probably means belongs to root, so that it cannot be told
    /// whether it is running.
    pub fn check_visible(&self) -> anyhow::Result<()> {
        let is_unused_default = self.is_default() && !self.0.exists();
        let dir = if is_unused_default { Path::new(ROOT_DATA_DIR) } else { &self.0 };

        let marker = std::fs::File::open(dir.join(ownership::MARKER_FILE));
        anyhow::ensure!(
            !marker.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied),
            "cannot access the cluster in {}: permission denied. Run this command with sudo.",
            dir.display()
        );
        Ok(())
    }

    /// Returns the command that starts this host's stopped cluster or node.
    pub fn start_command(&self) -> String {
        if !self.installed_services().is_empty() {
            return "ironclad install".to_owned();
        }

        let verb = if self.join_config_file().exists() { "join" } else { "up" };
        format!("ironclad {verb} --detach{}", self.flag())
    }

    /// Returns the directory of certificates and keys.
    pub fn pki(&self) -> PathBuf {
        self.installed_pki().unwrap_or_else(|| self.0.join("pki"))
    }

    /// Returns `/etc/ironclad/pki` of this host or image, if the daemons are installed as separate
    /// services.
    pub(crate) fn installed_pki(&self) -> Option<PathBuf> {
        let pki = self.config_dir()?.join("pki");
        Some(pki).filter(|dir| dir.exists() && !self.0.join("pki").exists())
    }

    /// Returns `/etc/ironclad` of this host or image, if this is its default data directory.
    #[must_use]
    pub fn config_dir(&self) -> Option<PathBuf> {
        let root = self.0.ancestors().nth(3).filter(|_| self.0.ends_with("var/lib/ironclad"))?;
        Some(root.join("etc/ironclad"))
    }

    /// Returns whether the daemons are set up as one systemd service each.
    pub(crate) fn has_separate_services(&self) -> bool {
        let single_unit =
            self.config_dir().map(|dir| dir.join("../systemd/system/ironclad.service"));
        self.installed_pki().is_some() && !single_unit.is_some_and(|unit| unit.exists())
    }

    /// Returns the variables in the environment file of separate services.
    pub(crate) fn service_environment(&self) -> Vec<(String, String)> {
        let file = self.config_dir().map(|dir| dir.join("environment"));
        let text = file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();

        let variables = text.lines().filter_map(|line| line.split_once('='));
        variables.map(|(key, value)| (key.to_owned(), value.trim_matches('"').to_owned())).collect()
    }

    /// Returns the file that holds the flags of earlier commands.
    pub(crate) fn flags_file(&self) -> PathBuf {
        self.0.join("flags.json")
    }

    /// Returns the file with the settings that a restore brought to this host.
    pub(crate) fn restored_settings_file(&self) -> PathBuf {
        self.0.join("restored.toml")
    }

    /// Returns the journal that exists while a restore or reset moves files.
    pub(crate) fn recovery_file(&self) -> PathBuf {
        self.0.join("recovery.json")
    }

    /// Returns the file that records the outcome of recent backups.
    pub(crate) fn backup_status_file(&self) -> PathBuf {
        self.0.join("backup-status.json")
    }

    /// Returns the file that names the build that last ran here.
    pub(crate) fn release_file(&self) -> PathBuf {
        self.0.join("ironclad.release")
    }

    /// Waits until no other backup, restore or reset runs. The lock lasts until the file is dropped.
    pub(crate) fn lock_for_maintenance(&self) -> anyhow::Result<std::fs::File> {
        let context = || format!("cannot lock {}", self.0.display());
        let dir = std::fs::File::open(&self.0).with_context(context)?;

        if dir.try_lock().is_err() {
            eprintln!("Waiting for another backup, restore or reset to finish.");
            dir.lock().with_context(context)?;
        }
        Ok(dir)
    }

    /// Returns the directory of the store's WAL and data.
    pub(crate) fn store_dir(&self) -> PathBuf {
        self.0.join("store")
    }

    /// Returns the directory of the store members' certificates and keys.
    pub fn store_pki(&self) -> PathBuf {
        self.pki().join("store")
    }

    /// The file beside the PKI that holds the cluster's ID.
    pub(crate) fn cluster_id_file(&self) -> PathBuf {
        self.pki().join("cluster-id")
    }

    /// Returns the file with the keys that encrypt Secrets at rest.
    #[must_use]
    pub fn encryption_key_file(&self) -> PathBuf {
        self.pki().join(ENCRYPTION_KEY_FILE)
    }

    /// The file that exists while `ironclad migrate` fills this directory.
    pub(crate) fn migration_marker(&self) -> PathBuf {
        self.pki().join("migrating")
    }

    /// The addresses of the store's members, one per line. Empty if this host is the only member.
    pub(crate) fn store_members_file(&self) -> PathBuf {
        self.0.join("store-members")
    }

    /// Returns the directory of the node agent and its containerd.
    pub(crate) fn node_dir(&self) -> PathBuf {
        self.0.join("node")
    }

    /// Loads a daemon's configuration, including the optional `NAME.toml` in the data directory.
    pub(crate) fn settings<C: daemon::Config>(&self, name: &str) -> anyhow::Result<C> {
        let file = Some(self.0.join(format!("{name}.toml"))).filter(|file| file.exists());
        Ok(daemon::config::load(name, &daemon::config::Args { file, ..Default::default() })?.daemon)
    }

    /// Returns the pod cgroup root: `kubepods` for the default directory, and a per-directory name
    /// otherwise, so that several clusters can share a host.
    pub(crate) fn cgroup_root(&self) -> String {
        let name = self.0.display().to_string();
        if name == ROOT_DATA_DIR {
            return "kubepods".to_owned();
        }

        format!("kubepods-{}", name.trim_matches('/').replace('/', "-"))
    }

    /// Returns the path of the admin kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.0.join("admin.kubeconfig")
    }

    /// Returns the path of the break-glass kubeconfig, which is in `system:masters`.
    pub fn super_admin_kubeconfig(&self) -> PathBuf {
        self.0.join("super-admin.kubeconfig")
    }

    /// Returns the file that exists from `certificate rotate` until the certificates are renewed.
    pub(crate) fn renewal_request_file(&self) -> PathBuf {
        self.0.join("renew-certificates")
    }

    /// Records that a requested renewal is done, if there was one.
    pub(crate) fn finish_renewal(&self) -> anyhow::Result<()> {
        let file = self.renewal_request_file();
        if !file.exists() {
            return Ok(());
        }

        std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))
    }

    /// Returns the file that lists API server URLs, one per line.
    pub(crate) fn servers_file(&self) -> PathBuf {
        self.0.join("servers")
    }

    /// Returns the file that records the CIDRs of the last start.
    pub(crate) fn cidrs_file(&self) -> PathBuf {
        self.0.join("ranges.json")
    }

    /// Returns the file that describes the cluster that this host has joined.
    pub(crate) fn join_config_file(&self) -> PathBuf {
        self.0.join("member.json")
    }

    /// Returns the file that records the node name of the last start.
    pub(crate) fn node_name_file(&self) -> PathBuf {
        self.0.join("node-name")
    }

    /// Returns and records the node name: the `configured` one, or the hostname if that is empty.
    pub(crate) fn record_node_name(&self, configured: &str) -> anyhow::Result<String> {
        let name = address::node_name_or_hostname(configured);
        write_if_changed(&self.node_name_file(), &name)?;
        Ok(name)
    }

    /// Returns the path of the PID file.
    pub(crate) fn pid_file(&self) -> PathBuf {
        self.0.join("ironclad.pid")
    }

    /// Returns the log file of a process started with `--detach`.
    pub fn log_file(&self) -> PathBuf {
        self.0.join("ironclad.log")
    }

    /// Returns the PID file of the watchdog that restarts a detached cluster process.
    pub(crate) fn watchdog_pid_file(&self) -> PathBuf {
        self.0.join("watchdog.pid")
    }

    /// Returns the PID of the running cluster process, or of the watchdog that is about to restart
    /// it. The directory is in use in both cases.
    pub fn running_pid(&self) -> Option<Pid> {
        self.process_pid().or_else(|| self.watchdog_pid())
    }

    /// Returns the PID of the watchdog if the cluster process has crashed and will be restarted.
    pub fn restarting_pid(&self) -> Option<Pid> {
        self.watchdog_pid().filter(|_| self.process_pid().is_none())
    }

    /// Returns the PID of the running cluster process.
    pub(crate) fn process_pid(&self) -> Option<Pid> {
        pid_file::read_live_pid(&self.pid_file())
    }

    /// Returns the PID of the running watchdog, unless it has started this very process.
    pub(crate) fn watchdog_pid(&self) -> Option<Pid> {
        pid_file::read_live_pid(&self.watchdog_pid_file()).filter(|pid| *pid != getppid())
    }

    /// Returns the file in which the DNS server saves the cluster's records.
    pub(crate) fn dns_zone_file(&self) -> PathBuf {
        self.node_dir().join("dns-zone.json")
    }
}

/// Replaces a private file atomically, and returns whether it changed. An unchanged file is not
/// written, because a cluster must be able to start on a full disk.
pub(crate) fn write_if_changed(file: &Path, text: &str) -> anyhow::Result<bool> {
    if std::fs::read_to_string(file).is_ok_and(|existing| existing == text) {
        return Ok(false);
    }

    auth::cert_dir::write_file(file, text)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_pid_file_without_lock_is_not_running() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        std::fs::write(data_dir.pid_file(), std::process::id().to_string()).unwrap();
        assert_eq!(data_dir.running_pid(), None);

        let file = std::fs::File::open(data_dir.pid_file()).unwrap();
        file.lock().unwrap();
        assert_eq!(data_dir.running_pid(), Some(nix::unistd::getpid()));
    }
}
