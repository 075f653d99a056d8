//! The layout of a cluster's data directory.

pub mod join_config;
pub mod ownership;
mod pid_file;
mod spare_space;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use shell::command;

use ownership::Marker;
pub use pid_file::PidFile;

/// The directory, inside the data directory, that holds local-path volumes.
pub const LOCAL_PATH_DIRECTORY: &str = "local-path";

/// The default directory for backups, inside the data directory.
pub const BACKUP_DIRECTORY: &str = "backups";

/// Prefix of the directories, inside the data directory, with what a restore or reset replaced.
pub const OLD_DATA_PREFIX: &str = "before-";

/// The directory, beside their targets, in which a restore or reset prepares new files.
pub const RECOVERY_STAGING_DIR: &str = ".ironclad-staging";

/// The file in the data directory that holds this host's key in the inventory of manifests.
pub const MANIFESTS_ID_FILE: &str = "manifests-id";

/// The managed encryption keys, relative to the PKI directory. They have their own directory,
/// because the API server replaces the file.
pub const ENCRYPTION_KEY_FILE: &str = "encryption/keys.yaml";

/// The default data directory of root.
pub const ROOT_DATA_DIR: &str = "/var/lib/ironclad";

/// The directory, inside the data directory, with what the daemons were last started with.
const PLAN_DIRECTORY: &str = "plan";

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
    ///
    /// # Errors
    /// If the directory cannot be claimed, or a file's mode cannot be changed.
    pub fn prepare(&self) -> anyhow::Result<()> {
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
    pub fn is_in_image(&self) -> bool {
        self.config_dir().is_some() && self.0 != Path::new(ROOT_DATA_DIR)
    }

    /// Returns whether this is the current user's default data directory.
    pub fn is_default(&self) -> bool {
        self.0 == Self::new(None).0
    }

    /// Returns ` --data-dir DIR` for a suggested command, or nothing for a default directory.
    pub fn flag(&self) -> String {
        // Without the flag, a host command follows `KUBECONFIG` into another data directory.
        let selected = std::env::var_os("KUBECONFIG").map(PathBuf::from);
        let selects_another = selected
            .is_some_and(|file| file.ends_with("admin.kubeconfig") && file != self.kubeconfig());

        if !selects_another && (self.is_default() || self.0 == Path::new(ROOT_DATA_DIR)) {
            return String::new();
        }
        command!(" --data-dir {}", self.0.display().to_string()).to_string()
    }

    /// Fails if the cluster that the user probably means belongs to root, so that it cannot be told
    /// whether it is running.
    ///
    /// # Errors
    /// If the current user may not read the directory's marker file.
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

    /// Returns the directory of certificates and keys.
    pub fn pki(&self) -> PathBuf {
        self.installed_pki().unwrap_or_else(|| self.0.join("pki"))
    }

    /// Returns `/etc/ironclad/pki` of this host or image, if the PKI is there. It stays where it
    /// was created, even if the host changes its layout.
    pub fn installed_pki(&self) -> Option<PathBuf> {
        let pki = self.config_dir()?.join("pki");
        Some(pki).filter(|dir| dir.exists() && !self.0.join("pki").exists())
    }

    /// Returns `/etc/ironclad` of this host or image, if this is its default data directory.
    #[must_use]
    pub fn config_dir(&self) -> Option<PathBuf> {
        let root = self.0.ancestors().nth(3).filter(|_| self.0.ends_with("var/lib/ironclad"))?;
        Some(root.join("etc/ironclad"))
    }

    /// Returns the file that holds the flags of earlier commands.
    pub fn flags_file(&self) -> PathBuf {
        self.0.join("flags.json")
    }

    /// Returns the file with this host's copy of the `ClusterConfig`.
    pub fn cluster_config_file(&self) -> PathBuf {
        self.0.join("cluster-config.json")
    }

    /// Returns the directory of the files that come from the backup's Secret.
    pub fn backup_secrets_dir(&self) -> PathBuf {
        self.plan_dir().join("backup-secrets")
    }

    /// Returns the file with the settings that this host followed under release 0.2.0.
    pub fn shared_settings_file(&self) -> PathBuf {
        self.0.join("shared-settings.json")
    }

    /// Returns the file with the settings that a restore brought to this host.
    pub fn restored_settings_file(&self) -> PathBuf {
        self.0.join("restored.toml")
    }

    /// Returns the journal that exists while a restore or reset moves files.
    pub fn recovery_file(&self) -> PathBuf {
        self.0.join("recovery.json")
    }

    /// Returns the file that records the outcome of recent backups.
    pub fn backup_status_file(&self) -> PathBuf {
        self.0.join("backup-status.json")
    }

    /// Returns the file with the time at which this host last restored the cluster, in RFC 3339.
    #[must_use]
    pub fn restored_at_file(&self) -> PathBuf {
        self.0.join("restored-at")
    }

    /// Returns the manifest with the bindings that a restore could not trust.
    #[must_use]
    pub fn suspended_bindings_file(&self) -> PathBuf {
        self.0.join("suspended-bindings.yaml")
    }

    /// Returns the file that names the build that last ran here.
    pub fn release_file(&self) -> PathBuf {
        self.0.join("ironclad.release")
    }

    /// Waits until no other backup, restore or reset runs. The lock lasts until the file is dropped.
    ///
    /// # Errors
    /// If the directory cannot be opened or locked.
    pub fn lock_for_maintenance(&self) -> anyhow::Result<std::fs::File> {
        let context = || format!("cannot lock {}", self.0.display());
        let dir = std::fs::File::open(&self.0).with_context(context)?;

        if dir.try_lock().is_err() {
            crate::progress!("Waiting for another backup, restore or reset to finish.");
            dir.lock().with_context(context)?;
        }
        Ok(dir)
    }

    /// Returns the directory of the store's WAL and data.
    pub fn store_dir(&self) -> PathBuf {
        self.0.join("store")
    }

    /// Returns the directory in which the proxy keeps this node's WireGuard key.
    pub fn wireguard_dir(&self) -> PathBuf {
        self.0.join("wireguard")
    }

    /// Returns the directory in which the proxy saves which nodes reply to pings.
    pub fn proxy_dir(&self) -> PathBuf {
        self.0.join("proxy")
    }

    /// Returns the directory of the API server's journal of changes.
    pub fn history_dir(&self) -> PathBuf {
        self.0.join("history")
    }

    /// Returns the directory in which the API server keeps the files of a cluster upgrade.
    pub fn releases_dir(&self) -> PathBuf {
        self.0.join("releases")
    }

    /// Returns the directory with this host's part in a cluster upgrade, and its previous release.
    pub fn upgrade_dir(&self) -> PathBuf {
        self.0.join("upgrade")
    }

    /// Returns the directory of the store members' certificates and keys.
    pub fn store_pki(&self) -> PathBuf {
        self.pki().join("store")
    }

    /// The file beside the PKI that holds the cluster's ID.
    pub fn cluster_id_file(&self) -> PathBuf {
        self.pki().join("cluster-id")
    }

    /// Returns the file with the keys that encrypt Secrets at rest.
    #[must_use]
    pub fn encryption_key_file(&self) -> PathBuf {
        self.pki().join(ENCRYPTION_KEY_FILE)
    }

    /// The file that exists while `ironclad migrate` fills this directory.
    pub fn migration_marker(&self) -> PathBuf {
        self.pki().join("migrating")
    }

    /// The addresses of the store's members, one per line. Empty if this host is the only member.
    pub fn store_members_file(&self) -> PathBuf {
        self.0.join("store-members")
    }

    /// Returns the directory of the node agent and its containerd.
    pub fn node_dir(&self) -> PathBuf {
        self.0.join("node")
    }

    /// Returns the pod cgroup root: `kubepods` for the default directory, and a per-directory name
    /// otherwise, so that several clusters can share a host.
    pub fn cgroup_root(&self) -> String {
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
    pub fn renewal_request_file(&self) -> PathBuf {
        self.0.join("renew-certificates")
    }

    /// Records that a requested renewal is done, if there was one.
    ///
    /// # Errors
    /// If the request file cannot be removed.
    pub fn finish_renewal(&self) -> anyhow::Result<()> {
        let file = self.renewal_request_file();
        if !file.exists() {
            return Ok(());
        }

        std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))
    }

    /// Returns the file that lists API server URLs, one per line.
    pub fn servers_file(&self) -> PathBuf {
        self.0.join("servers")
    }

    /// Returns the file that records the CIDRs of the last start.
    pub fn cidrs_file(&self) -> PathBuf {
        self.0.join("ranges.json")
    }

    /// Returns the file that describes the cluster that this host has joined.
    pub fn join_config_file(&self) -> PathBuf {
        self.0.join("member.json")
    }

    /// Returns the file that records the node name of the last start.
    pub fn node_name_file(&self) -> PathBuf {
        self.0.join("node-name")
    }

    /// Returns the file that records the node's addresses, unless they are configured.
    pub fn addresses_file(&self) -> PathBuf {
        self.0.join("addresses")
    }

    /// Returns the directory of the files that the daemons are started with. Each start writes them.
    pub fn plan_dir(&self) -> PathBuf {
        self.0.join(PLAN_DIRECTORY)
    }

    /// Resolves a configured directory against the data directory. An empty one means `default`.
    pub(crate) fn resolve(&self, configured: &Path, default: &str) -> PathBuf {
        let is_empty = configured.as_os_str().is_empty();
        self.0.join(if is_empty { Path::new(default) } else { configured })
    }

    /// Returns the log file of a process started with `--detach`.
    pub fn log_file(&self) -> PathBuf {
        self.0.join("ironclad.log")
    }

    /// Returns the file in which the DNS server saves the cluster's records.
    pub fn dns_zone_file(&self) -> PathBuf {
        self.node_dir().join("dns-zone.json")
    }

    /// Returns the file in which the Ingress controller saves its routes and certificates.
    pub fn ingress_state_file(&self) -> PathBuf {
        self.node_dir().join("routes")
    }
}

/// Replaces a private file atomically, and returns whether it changed. An unchanged file is not
/// written, because a cluster must be able to start on a full disk.
///
/// # Errors
/// If the file cannot be written.
pub fn write_if_changed(file: &Path, text: &str) -> anyhow::Result<bool> {
    if std::fs::read_to_string(file).is_ok_and(|existing| existing == text) {
        return Ok(false);
    }

    auth::cert_dir::write_file(file, text)?;
    Ok(true)
}

/// Like [`write_if_changed`], for a file that daemons with their own users read, and that is not
/// secret. A failure is only logged.
pub(crate) fn publish(file: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt as _;

    let write = || {
        let temporary = file.with_extension(format!("new-{}", std::process::id()));
        std::fs::write(&temporary, text)?;
        std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o644))?;
        std::fs::File::open(&temporary)?.sync_all()?;
        std::fs::rename(temporary, file)?;
        std::fs::File::open(file.parent().unwrap_or(file))?.sync_all()
    };

    if std::fs::read_to_string(file).unwrap_or_default() != text
        && let Err(error) = write()
    {
        tracing::warn!(%error, file = %file.display(), "failed to update a list of servers");
    }
}
