//! Deletes a stopped cluster's files, for `down --purge` and `uninstall --purge`.
//!
//! Only entries that Ironclad created are deleted (see the `ownership` module). Symlinks and mount
//! points inside the data directory are never followed, and whatever remains is listed.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::Context as _;
use daemon::mounts::{MountTable, remove_tree};
use host::data_dir::ownership::{
    self, MANAGED_DIRECTORIES, MANAGED_FILES, MARKER_FILE, Marker, Origin,
};
use host::data_dir::{BACKUP_DIRECTORY, DataDir, OLD_DATA_PREFIX, RECOVERY_STAGING_DIR};
use shell::command;

/// How the names of the directories of local volumes and their snapshots begin.
const VOLUME_PREFIXES: [&str; 3] = ["pvc-", "snapshot-", "trash-"];

/// What a purge may do beyond its defaults.
#[derive(Debug, Clone, Copy, Default)]
pub struct PurgeOptions {
    /// Also delete local-path volumes that hold data.
    pub delete_volumes: bool,
    /// Continue even if this host cannot leave the control plane first.
    pub force: bool,
}

/// Why a purge kept a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Volume,
    Backup,
    AuditLog,
    MountPoint,
    Symlink,
    NotOurs,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Volume => "local-path volume with data",
            Self::Backup => "backups or old data, with the cluster's keys and Secrets",
            Self::AuditLog => "audit logs",
            Self::MountPoint => "mount point; its contents were not deleted",
            Self::Symlink => "symlink; its target was not deleted",
            Self::NotOurs => "not created by Ironclad",
        })
    }
}

/// A path that a purge did not delete.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeptPath {
    reason: Reason,
    path: PathBuf,
}

/// Removes the containers, network configuration and files of a stopped cluster, and reports what
/// was kept. It is safe to repeat after an interruption.
pub(crate) fn run(
    data_dir: &DataDir,
    marker: &Marker,
    options: PurgeOptions,
) -> anyhow::Result<()> {
    crate::node_state::release_host(data_dir)?;
    delete_files(data_dir, marker, options)
}

/// Like [`run`], but only deletes files. This suits an image, where nothing is running.
pub(crate) fn delete_files(
    data_dir: &DataDir,
    marker: &Marker,
    options: PurgeOptions,
) -> anyhow::Result<()> {
    let dir = data_dir.dir().display();
    let kept = Purge::run(data_dir.dir(), marker, options)
        .with_context(|| format!("cannot delete the cluster's files in {dir}"))?;

    if kept.is_empty() {
        host::progress!("Deleted the cluster's data in {dir}.");
        return Ok(());
    }

    host::progress!("Deleted the cluster's data in {dir}, but kept:");
    for KeptPath { reason, path } in &kept {
        host::progress!("  {} ({reason})", path.display());
    }
    if store::has_data(&data_dir.store_dir()) {
        host::progress!(
            "Empty {} yourself before you start a new cluster here.",
            data_dir.store_dir().display()
        );
    }
    if data_dir.dir().join("pki").exists() {
        host::progress!(
            "Move your keys and certificates out of {dir}/pki before you start a new cluster here."
        );
    }
    if kept.iter().any(|kept| kept.reason == Reason::Volume) {
        host::progress!(
            "To delete the volumes too: {}",
            command!("ironclad down --purge --delete-volumes --data-dir {}", dir.to_string())
        );
    }
    Ok(())
}

/// Deletes the keys and certificates that `ironclad install` put into `config_dir`, and reports what
/// was kept.
pub(crate) fn delete_installed_pki(config_dir: &Path) -> anyhow::Result<()> {
    let marker = Marker::default();
    let mut purge = Purge::new(config_dir, &marker)?;
    let deleted = purge.delete_managed_directory(Path::new("pki"));
    deleted.with_context(|| format!("cannot delete the keys in {}", config_dir.display()))?;

    for KeptPath { reason, path } in &purge.kept {
        host::progress!("Kept {} ({reason}).", path.display());
    }
    Ok(())
}

/// One pass over a data directory.
struct Purge<'a> {
    /// The canonical path of the data directory, which is how the mount table names it.
    dir: PathBuf,
    marker: &'a Marker,
    mounts: MountTable,
    kept: Vec<KeptPath>,
}

impl<'a> Purge<'a> {
    fn new(dir: &Path, marker: &'a Marker) -> io::Result<Self> {
        Ok(Self { dir: dir.canonicalize()?, marker, mounts: MountTable::read()?, kept: Vec::new() })
    }

    fn run(dir: &Path, marker: &'a Marker, options: PurgeOptions) -> io::Result<Vec<KeptPath>> {
        let mut purge = Self::new(dir, marker)?;

        for name in MANAGED_DIRECTORIES {
            purge.delete_managed_directory(Path::new(name))?;
        }
        for name in MANAGED_FILES {
            purge.delete_managed_file(name)?;
        }
        purge.delete_volumes(options)?;
        purge.keep_audit_logs()?;
        purge.delete_tree(&purge.dir.join(RECOVERY_STAGING_DIR))?;
        purge.keep_backups()?;

        // The marker stays with our own data, so that a later purge accepts the directory.
        let is_ours = |kept: &KeptPath| {
            matches!(kept.reason, Reason::Volume | Reason::Backup | Reason::AuditLog)
        };
        if !purge.kept.iter().any(is_ours) {
            purge.delete_managed_file(MARKER_FILE)?;
        }
        purge.list_remaining_entries()?;

        // The operator prepared a directory that is a mount point or a symlink's target: keep it.
        if !dir.is_symlink() && !purge.is_mount_point(&purge.dir) {
            remove_if_empty(&purge.dir)?;
        }

        purge.kept.sort();
        Ok(purge.kept)
    }

    /// Deletes what Ironclad created in a managed directory.
    fn delete_managed_directory(&mut self, relative: &Path) -> io::Result<()> {
        let path = self.dir.join(relative);

        for entry in self.list_if_safe(&path)? {
            let relative = relative.join(entry.file_name().unwrap_or_default());
            match ownership::origin(&relative) {
                _ if self.marker.preexisting.contains(&relative) => {
                    self.keep(entry, Reason::NotOurs)
                }
                Origin::Ironclad => self.delete_tree(&entry)?,
                Origin::Mixed => self.delete_managed_directory(&relative)?,
                Origin::User => self.keep(entry, Reason::NotOurs),
            }
        }

        remove_if_empty(&path)
    }

    fn delete_managed_file(&mut self, name: &str) -> io::Result<()> {
        if self.marker.preexisting.contains(Path::new(name)) {
            return Ok(());
        }

        let path = self.dir.join(name);
        for file in [path.with_extension("new"), path] {
            if file.is_file() {
                self.delete_tree(&file)?;
            }
        }
        Ok(())
    }

    /// Deletes the empty local-path volumes, and those with data if `delete_volumes` is set.
    fn delete_volumes(&mut self, options: PurgeOptions) -> io::Result<()> {
        let root = self.dir.join(host::data_dir::LOCAL_PATH_DIRECTORY);

        for entry in self.list_if_safe(&root)? {
            let name = entry.file_name().unwrap_or_default().to_string_lossy();
            let is_volume = VOLUME_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            if !is_volume || entry.is_symlink() || !entry.is_dir() {
                self.keep(entry, Reason::NotOurs);
            } else if options.delete_volumes || fs::read_dir(&entry)?.next().is_none() {
                self.delete_tree(&entry)?;
            } else {
                self.keep(entry, Reason::Volume);
            }
        }

        remove_if_empty(&root)
    }

    /// Reports backups and the old data of recoveries, which may be the last copies of the cluster.
    fn keep_backups(&mut self) -> io::Result<()> {
        remove_if_empty(&self.dir.join(BACKUP_DIRECTORY))?;

        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == BACKUP_DIRECTORY || name.starts_with(OLD_DATA_PREFIX) {
                self.keep(entry.path(), Reason::Backup);
            }
        }

        Ok(())
    }

    /// Reports the API server's audit logs. systemd creates their directory even if there are none.
    fn keep_audit_logs(&mut self) -> io::Result<()> {
        let dir = self.dir.join("audit");
        remove_if_empty(&dir)?;

        if dir.exists() {
            self.keep(dir, Reason::AuditLog);
        }
        Ok(())
    }

    /// Reports the top-level entries that no earlier step deleted or explained.
    fn list_remaining_entries(&mut self) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let is_explained = self.kept.iter().any(|kept| kept.path.starts_with(&path));
            if !is_explained && !path.ends_with(MARKER_FILE) {
                self.keep(path, Reason::NotOurs);
            }
        }

        Ok(())
    }

    /// Lists a directory, unless that would follow a symlink or cross a mount point.
    ///
    /// The node agent binds its directory onto itself, which leads nowhere else.
    fn list_if_safe(&mut self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        if dir.is_symlink() {
            self.keep(dir.to_owned(), Reason::Symlink);
        } else if self.is_mount_point(dir) && !self.mounts.is_bound_to_itself(dir) {
            self.keep(dir.to_owned(), Reason::MountPoint);
        } else if dir.is_dir() {
            return fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect();
        }

        Ok(Vec::new())
    }

    fn delete_tree(&mut self, path: &Path) -> io::Result<()> {
        for mount_point in remove_tree(path)? {
            self.keep(mount_point, Reason::MountPoint);
        }
        Ok(())
    }

    fn is_mount_point(&self, path: &Path) -> bool {
        self.mounts.at_or_below(path).any(|mount_point| mount_point == path)
    }

    fn keep(&mut self, path: PathBuf, reason: Reason) {
        self.kept.push(KeptPath { reason, path });
    }
}

/// Removes `dir` if it is an empty directory and not a mount point.
pub(crate) fn remove_if_empty(dir: &Path) -> io::Result<()> {
    use ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ResourceBusy};

    match fs::remove_dir(dir) {
        Err(error)
            if matches!(
                error.kind(),
                DirectoryNotEmpty | NotADirectory | NotFound | ResourceBusy
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}
