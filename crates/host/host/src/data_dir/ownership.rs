//! The marker file that identifies a data directory, and records which of its entries are not ours.
//!
//! `ironclad down --purge` works only on a marked directory, and deletes only what Ironclad created.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::{OLD_DATA_PREFIX, RECOVERY_STAGING_DIR};

/// Name of the marker file in the data directory.
pub const MARKER_FILE: &str = ".ironclad-data-dir";

/// Directories that Ironclad creates in a data directory, in the order in which a purge deletes
/// them. The PKI is last: while it exists, an interrupted purge cannot be started as a new cluster.
pub const MANAGED_DIRECTORIES: [&str; 10] = [
    "node",
    "spare",
    "proxy",
    "wireguard",
    "plan",
    "history",
    "releases",
    "upgrade",
    "store",
    "pki",
];

/// The names, without their extensions, of what Ironclad creates in each managed directory.
const MANAGED_ENTRIES: [(&str, &str); 12] = [
    (
        "node",
        "containerd deleted-pod-logs device-plugins dns-zone exec logs network pins plugins \
         plugins_registry pod-resources pods pulls registry resource_claims routes",
    ),
    (
        "plan",
        "apiserver apiserver-urls applied backup-secrets controller-manager dns host-agent ingress \
         ironclad node-agent proxy restart scheduler store store-urls",
    ),
    ("spare", "inodes"),
    ("proxy", "load-balancer-ports peers"),
    ("wireguard", "enforced keys report"),
    ("history", "journal"),
    ("releases", "cluster_upgrade"),
    ("upgrade", "installer job prefix previous staging"),
    ("store", "incomplete log member replaced snapshots state"),
    (
        "pki",
        "admin apiserver ca ca-cross-signed cluster-id cluster-uid controller-manager dns \
         encryption ingress migrating node node-serving proxy restore restored rotation-serial sa \
         scheduler store",
    ),
    ("pki/encryption", "keys"),
    ("pki/store", "address ca member"),
];

/// The extensions of those entries and of their temporary files.
const MANAGED_EXTENSIONS: [&str; 14] = [
    "",
    "creating",
    "crt",
    "digest",
    "end",
    "json",
    "key",
    "lock",
    "mark",
    "new",
    "old",
    "toml",
    "unfinished",
    "yaml",
];

/// Who created an entry of a managed directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Ironclad created it, and everything below it.
    Ironclad,
    /// It is itself a managed directory, which may also have the user's files.
    Mixed,
    /// Anyone else created it.
    User,
}

/// Judges an entry of a managed directory by its path relative to the data directory.
pub fn origin(entry: &Path) -> Origin {
    let text = |part: Option<&OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let names_in =
        |dir: &Path| MANAGED_ENTRIES.iter().find(|(managed, _)| dir == Path::new(managed));
    if names_in(entry).is_some() {
        return Origin::Mixed;
    }

    let stem = text(entry.file_stem());
    let extension = text(entry.extension());
    let names = entry.parent().and_then(names_in).map_or("", |(_, names)| names);
    let has_our_name = names.split(' ').any(|name| name == stem)
        && (MANAGED_EXTENSIONS.contains(&&*extension)
            || ["damaged-", "new-"].iter().any(|start| extension.starts_with(start)));

    // A recovery stages files here, and sets old ones aside if this is another file system.
    let is_from_recovery =
        stem == RECOVERY_STAGING_DIR || stem.starts_with(&format!(".{OLD_DATA_PREFIX}"));
    if has_our_name || is_from_recovery { Origin::Ironclad } else { Origin::User }
}

/// Files that Ironclad creates in a data directory. Each may have a temporary `.new` sibling.
pub const MANAGED_FILES: [&str; 27] = [
    "addresses",
    "admin.kubeconfig",
    "backup-status.json",
    "cluster-config.json",
    "flags.json",
    "ironclad.log",
    "ironclad.log.previous",
    "ironclad.pid",
    "ironclad.release",
    "layout",
    "manifests-errors",
    "manifests-id",
    "member.json",
    "node-name",
    "ranges.json",
    "recovery.json",
    "renew-certificates",
    "restore-volumes.json",
    "restored-at",
    "suspended-bindings.yaml",
    "restored.toml",
    "servers",
    "shared-settings.json",
    "spare-space",
    "store-members",
    "super-admin.kubeconfig",
    "watchdog.pid",
];

/// The contents of the marker file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Marker {
    /// The path under which the directory was first used.
    ///
    /// The pods' cgroup and containerd's socket derive from it, so every command must use the same
    /// spelling even if the directory is also reachable through a symlink.
    pub(crate) path: PathBuf,
    /// Relative paths that existed before Ironclad used the directory, although they have one of
    /// our names or are directly inside such a directory. A purge keeps them.
    pub preexisting: BTreeSet<PathBuf>,
}

impl Marker {
    /// Reads the marker of `dir`. Returns `None` if it has none.
    ///
    /// # Errors
    /// If the marker is unreadable or damaged.
    pub fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(MARKER_FILE);
        let json = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.with_context(|| format!("cannot read {}", path.display()))?,
        };

        let marker = serde_json::from_slice(&json);
        marker.map(Some).with_context(|| format!("{} is damaged", path.display()))
    }

    /// Builds the marker for an unmarked directory. It records the entries that have one of
    /// Ironclad's names but were not created by Ironclad, so that a purge keeps them.
    fn from_existing_entries(dir: &Path) -> anyhow::Result<Self> {
        let exists = |name: &str| dir.join(name).symlink_metadata().is_ok();
        let mut preexisting = BTreeSet::new();

        for name in MANAGED_FILES {
            if exists(name) {
                preexisting.insert(name.into());
            }
        }

        for name in MANAGED_DIRECTORIES {
            let path = dir.join(name);
            if !path.is_dir() {
                continue;
            }

            let context = || format!("cannot list {}", path.display());
            for entry in fs::read_dir(&path).with_context(context)? {
                preexisting.insert(Path::new(name).join(entry.with_context(context)?.file_name()));
            }
        }

        Ok(Self { path: dir.to_owned(), preexisting })
    }

    /// Writes the marker into `dir` atomically.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let json = serde_json::to_string_pretty(self)?;
        Ok(auth::cert_dir::write_file(&dir.join(MARKER_FILE), &json)?)
    }
}

/// Creates `dir` if it is missing, and marks it as a data directory if it has no marker yet.
///
/// Call this before writing anything else into the directory.
pub(crate) fn claim(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    if Marker::read(dir)?.is_some() {
        return Ok(());
    }

    Marker::from_existing_entries(dir)?.write(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, contents) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }

        dir
    }

    #[test]
    fn claim_records_preexisting_entries_only_once() {
        let dir = directory_with(&[("node/index.js", ""), ("photos/one", "")]);

        claim(dir.path()).unwrap();
        fs::write(dir.path().join("node/ours"), "").unwrap();
        claim(dir.path()).unwrap();

        let marker = Marker::read(dir.path()).unwrap().unwrap();
        assert_eq!(marker.preexisting, [PathBuf::from("node/index.js")].into());
    }
}
