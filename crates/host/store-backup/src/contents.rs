//! Collects the files that a backup holds besides the store.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use daemon::config::entry;
use host::address;
use host::data_dir::{DataDir, MANIFESTS_ID_FILE};
use host::recorded_members;
use host::settings::Settings;
use store::offline::StoreState;

use super::archive::{Backup, FORMAT, MAX_FILES_BYTES, Manifest};
use super::writer::Identity;

/// The directory of the archive with the CAs, the ServiceAccount key and the cluster ID.
pub(crate) const PKI_DIR: &str = "pki";

/// The directory of the archive with the contents of `cluster.manifests_dir`.
pub(crate) const MANIFESTS_DIR: &str = "manifests";

/// The directory of the archive with the files that settings name, such as a static token file.
/// Each has the name of its setting.
pub(crate) const FILES_DIR: &str = "files";

/// The entry with the settings, in the format of `ironclad.toml`.
pub(crate) const SETTINGS_FILE: &str = "settings.toml";

/// The files without which a restored cluster would reject all existing credentials.
pub(crate) const REQUIRED_FILES: [&str; 3] = ["pki/ca.crt", "pki/ca.key", "pki/sa.key"];

/// The files of the PKI that name this host, without their extensions. Each start issues them.
const HOST_CERTIFICATES: [&str; 5] =
    ["apiserver", "node", "node-serving", "store/member", "store/address"];

/// Size limit of a file that a setting names. Larger ones are binaries or data, not configuration.
const MAX_NAMED_FILE_BYTES: u64 = 1 << 20;

/// The deepest subdirectory that is read. This also ends symlink loops.
const MAX_DEPTH: usize = 8;

/// Combines `state` with the files of this host.
pub(super) fn collect(
    data_dir: &DataDir,
    settings: &Settings,
    state: StoreState,
) -> anyhow::Result<Backup> {
    let mut files = Files::default();

    files.add_tree(PKI_DIR, &data_dir.pki(), 0)?;
    files.0.retain(|path, _| !is_host_certificate(path));
    files.0.remove(&format!("{PKI_DIR}/{}", pki::control_plane_keys::RESTORE_FILE));
    for path in REQUIRED_FILES {
        ensure!(
            files.0.contains_key(path),
            "{path} is missing, so a backup could not be restored. See \"Recover from missing state\" \
             in the documentation"
        );
    }

    let manifests_dir = &settings.cluster.manifests_dir;
    let manifests_id = data_dir.dir().join(MANIFESTS_ID_FILE);
    if manifests_dir.is_dir() {
        files.add_tree(MANIFESTS_DIR, manifests_dir, 0)?;
    }
    if manifests_id.exists() {
        files.add_file(MANIFESTS_ID_FILE, &manifests_id)?;
    }

    let portable = settings.portable()?;
    files.add_named_files(&portable)?;
    files.0.insert(SETTINGS_FILE.to_owned(), toml::to_string(&portable)?.into_bytes());

    let cluster_id = std::fs::read_to_string(data_dir.cluster_id_file()).unwrap_or_default();

    let manifest = Manifest {
        epoch: 0,
        format: FORMAT,
        created_at: daemon::Clock::system().now(),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: cluster_id.trim().to_owned(),
        restore_id: Identity::read(data_dir)?.restore.map(|restore| restore.id),
        node: settings.cluster.node_name.clone().unwrap_or_else(address::default_node_name),
        address: recorded_members::own_address(data_dir),
        revision: state.revision(),
        keys: state.key_count(),
        digests: BTreeMap::new(),
    };
    Ok(Backup { manifest, files: files.0, state })
}

fn is_host_certificate(path: &str) -> bool {
    let stem = Path::new(path).with_extension("");
    HOST_CERTIFICATES.iter().any(|name| stem == Path::new(PKI_DIR).join(name))
}

/// File contents by their paths in the archive.
#[derive(Default)]
struct Files(BTreeMap<String, Vec<u8>>);

impl Files {
    fn add_file(&mut self, name: &str, path: &Path) -> anyhow::Result<()> {
        let context = || format!("cannot read {}", path.display());

        // Half of the limit is left for the manifest and the settings.
        let used_bytes: u64 = self.0.values().map(|bytes| bytes.len() as u64).sum();
        ensure!(
            used_bytes + path.metadata().with_context(context)?.len() < MAX_FILES_BYTES / 2,
            "cannot add {}: the configuration and manifests exceed {} MiB",
            path.display(),
            (MAX_FILES_BYTES / 2) >> 20
        );

        self.0.insert(name.to_owned(), std::fs::read(path).with_context(context)?);
        Ok(())
    }

    /// Adds the regular files below `dir`, except hidden and temporary ones.
    fn add_tree(&mut self, name: &str, dir: &Path, depth: usize) -> anyhow::Result<()> {
        let context = || format!("cannot list {}", dir.display());

        for entry in std::fs::read_dir(dir).with_context(context)? {
            let entry = entry.with_context(context)?;
            let file_name = entry.file_name().to_string_lossy().into_owned();
            if file_name.starts_with('.') || file_name.ends_with(".new") {
                continue;
            }

            let path = entry.path();
            let name = format!("{name}/{file_name}");
            if path.is_dir() && depth < MAX_DEPTH {
                self.add_tree(&name, &path, depth + 1)?;
            } else if path.is_file() {
                self.add_file(&name, &path)?;
            }
        }

        Ok(())
    }

    /// Adds the small files whose absolute paths are values in `settings`.
    fn add_named_files(&mut self, settings: &toml::Table) -> anyhow::Result<()> {
        for leaf in entry::leaves(settings).into_iter().filter(|leaf| leaf.path[0] != "log") {
            let Some(path) = leaf.value.as_str().map(Path::new) else { continue };
            let is_small_file = path
                .metadata()
                .is_ok_and(|file| file.is_file() && file.len() <= MAX_NAMED_FILE_BYTES);

            if path.is_absolute() && is_small_file {
                self.add_file(&named_file_entry(&leaf.path), path)?;
            }
        }

        Ok(())
    }
}

/// Returns the archive path of the file that the setting with this `key` names.
pub(crate) fn named_file_entry(key: &[String]) -> String {
    format!("{FILES_DIR}/{}", key.join(".").replace('/', "_"))
}
