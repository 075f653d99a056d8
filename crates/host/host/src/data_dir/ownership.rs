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
pub(crate) const MANAGED_DIRECTORIES: [&str; 3] = ["node", "store", "pki"];

/// The names, without their extensions, of what Ironclad creates in each managed directory.
const MANAGED_ENTRIES: [(&str, &str); 5] = [
    (
        "node",
        "containerd device-plugins dns-zone exec logs network pins plugins plugins_registry pods \
         pulls resource_claims",
    ),
    ("store", "incomplete log member snapshots state"),
    (
        "pki",
        "admin apiserver ca ca-cross-signed cluster-id cluster-uid controller-manager dns \
         encryption ingress migrating node node-serving proxy restored rotation-serial sa \
         scheduler store",
    ),
    ("pki/encryption", "keys"),
    ("pki/store", "address ca member"),
];

/// The extensions of those entries and of their temporary files.
const MANAGED_EXTENSIONS: [&str; 10] =
    ["", "creating", "crt", "end", "json", "key", "mark", "new", "unfinished", "yaml"];

/// Who created an entry of a managed directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Ironclad created it, and everything below it.
    Ironclad,
    /// It is itself a managed directory, which may also have the user's files.
    Mixed,
    User,
}

/// Judges an entry of a managed directory by its path relative to the data directory.
pub(crate) fn origin(entry: &Path) -> Origin {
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
        && (MANAGED_EXTENSIONS.contains(&&*extension) || extension.starts_with("damaged-"));

    // A recovery stages files here, and sets old ones aside if this is another file system.
    let is_from_recovery =
        stem == RECOVERY_STAGING_DIR || stem.starts_with(&format!(".{OLD_DATA_PREFIX}"));
    if has_our_name || is_from_recovery { Origin::Ironclad } else { Origin::User }
}

/// Files that Ironclad creates in a data directory. Each may have a temporary `.new` sibling.
pub(crate) const MANAGED_FILES: [&str; 19] = [
    "admin.kubeconfig",
    "backup-status.json",
    "flags.json",
    "ironclad.log",
    "ironclad.log.previous",
    "ironclad.pid",
    "ironclad.release",
    "manifests-errors",
    "manifests-id",
    "member.json",
    "node-name",
    "ranges.json",
    "recovery.json",
    "renew-certificates",
    "restored.toml",
    "servers",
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
    pub(crate) preexisting: BTreeSet<PathBuf>,
}

impl Marker {
    /// Reads the marker of `dir`. Returns `None` if it has none.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(MARKER_FILE);
        let json = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.with_context(|| format!("cannot read {}", path.display()))?,
        };

        let marker = serde_json::from_slice(&json);
        marker.map(Some).with_context(|| format!("{} is damaged", path.display()))
    }

    /// Reads the marker of `dir`, or derives one if `dir` holds a cluster from a release without
    /// markers. Returns `None` if `dir` is not a data directory.
    pub fn find(dir: &Path) -> anyhow::Result<Option<Self>> {
        match Self::read(dir)? {
            None if holds_unmarked_cluster(dir) => Self::from_existing_entries(dir).map(Some),
            marker => Ok(marker),
        }
    }

    /// Builds the marker for an unmarked directory. It records the entries that have one of
    /// Ironclad's names but were not created by Ironclad, so that a purge keeps them.
    fn from_existing_entries(dir: &Path) -> anyhow::Result<Self> {
        let is_cluster = holds_unmarked_cluster(dir);
        let exists = |name: &str| dir.join(name).symlink_metadata().is_ok();
        let mut preexisting = BTreeSet::new();

        for name in MANAGED_FILES {
            if !is_cluster && exists(name) {
                preexisting.insert(name.into());
            }
        }

        for name in MANAGED_DIRECTORIES {
            let path = dir.join(name);
            if !path.is_dir() || (is_cluster && has_cluster_files(dir, name)) {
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

    let written = Marker::from_existing_entries(dir)?.write(dir);

    // An existing cluster must start on a full disk, and is recognised without a marker.
    if holds_unmarked_cluster(dir) { Ok(()) } else { written }
}

/// Returns whether `dir` has a file whose name and contents only Ironclad produces.
fn holds_unmarked_cluster(dir: &Path) -> bool {
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();

    // `ranges.json` holds the Service CIDR, the pod CIDR and the load balancer pools.
    let was_started = serde_json::from_str::<(String, String, Vec<String>)>(&read("ranges.json"))
        .is_ok_and(|(service_cidr, _, _)| service_cidr.contains('/'));
    let has_joined =
        serde_json::from_str::<crate::data_dir::join_config::JoinConfig>(&read("member.json"))
            .is_ok();
    let ran_a_node = dir.join("node/network/services").is_file()
        || read("node/containerd/config.toml").contains("ironclad/pause");
    let has_state = has_cluster_files(dir, "store") && has_cluster_files(dir, "pki");

    was_started || has_joined || ran_a_node || has_state
}

/// Returns whether the directory `name` of a cluster without a marker holds that cluster's files.
fn has_cluster_files(dir: &Path, name: &str) -> bool {
    let expected_entries: &[&str] = match name {
        "node" => &["network", "containerd"],
        "store" => &["member", "snapshots"],
        _ => &["ca.crt", "sa.key"],
    };
    expected_entries.iter().any(|entry| dir.join(name).join(entry).exists())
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
    fn directory_with_our_names_but_foreign_contents_is_not_a_data_directory() {
        let dir = directory_with(&[
            ("node/index.js", ""),
            ("store/orders.db", ""),
            ("pki/ca.crt", ""),
            ("member.json", "{}"),
            ("ranges.json", "[1, 2]"),
        ]);

        assert_eq!(Marker::find(dir.path()).unwrap(), None);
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

    #[test]
    fn cluster_from_a_release_without_markers_is_adopted() {
        let dir = directory_with(&[
            ("ranges.json", r#"["10.96.0.0/16","10.244.0.0/16",[]]"#),
            ("store/member", "1 1 1"),
            ("pki/ca.crt", ""),
            ("node/index.js", ""),
        ]);

        let marker = Marker::find(dir.path()).unwrap().unwrap();

        assert_eq!(marker.preexisting, [PathBuf::from("node/index.js")].into());
    }
}
