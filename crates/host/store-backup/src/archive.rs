//! The backup file format: a gzipped tar archive, optionally encrypted with age.
//!
//! | Entry | Contents |
//! |---|---|
//! | `manifest.json` | A [`Manifest`], with the SHA-256 digests of all files. Always first. |
//! | `pki/…`, `manifests/…`, `files/…`, `settings.toml` | See the `contents` module. |
//! | `store.snapshot` | The store, as `ironclad-store snapshot save` writes it. It ends with its own digest. |

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Component, Path};

use anyhow::{Context as _, bail, ensure};
use collect_btree::CollectBTree as _;
use daemon::PermanentError;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use host::compatibility::{self, OLDEST_SUPPORTED};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use store::offline::StoreState;

use super::encryption::{Decryption, Encryption};

/// The version of the format that this release writes and reads.
pub(super) const FORMAT: u32 = 1;

const MANIFEST_ENTRY: &str = "manifest.json";
const SNAPSHOT_ENTRY: &str = "store.snapshot";

/// Limit on the total size of the entries other than the snapshot, which are held in memory.
pub(super) const MAX_FILES_BYTES: u64 = 512 << 20;

/// Describes a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The version of the file format.
    pub format: u32,
    /// When the store was read.
    pub created_at: Timestamp,
    /// See `BackupName::epoch`.
    #[serde(default)]
    pub epoch: u32,
    /// The Ironclad release that wrote the backup.
    pub release: String,
    /// The cluster's ID. Empty if the cluster has never started, as after a migration.
    pub cluster_id: String,
    /// Tells a restored copy of the cluster from its original, which has none.
    #[serde(default)]
    pub restore_id: Option<String>,
    /// The name of the node that was backed up.
    pub node: String,
    /// The address of that host's store member, if other hosts could reach it.
    pub address: Option<String>,
    /// The store's revision.
    pub revision: i64,
    /// The number of keys in the store.
    pub keys: usize,
    /// The hexadecimal SHA-256 digest of each file, by its path in the archive.
    pub digests: BTreeMap<String, String>,
}

/// The complete contents of a backup.
#[derive(Debug)]
pub struct Backup {
    /// Its description.
    pub manifest: Manifest,
    /// The files, by their relative paths in the archive.
    pub(crate) files: BTreeMap<String, Vec<u8>>,
    /// The objects in the store.
    pub state: StoreState,
}

impl Backup {
    /// Returns whether the cluster had local volumes or pushed images. An encrypted PersistentVolume
    /// counts as a local one.
    #[must_use]
    pub fn has_volumes(&self) -> bool {
        self.state.entries().any(|(key, value)| {
            let may_be_local = || {
                value.starts_with(b"k8s:enc:")
                    || String::from_utf8_lossy(value).contains(well_known::labels::VOLUME_NODE)
            };
            key.starts_with(b"/registry/ironclad.io/images/")
                || (key.starts_with(b"/registry/persistentvolumes/") && may_be_local())
        })
    }

    /// Returns the approximate size before compression, in bytes.
    pub(super) fn size_bytes(&self) -> u64 {
        self.state.size_bytes() + self.files.values().map(|file| file.len() as u64).sum::<u64>()
    }
}

/// Writes `backup` to `output`, and returns its manifest with the digests filled in.
pub(super) fn write(
    backup: Backup,
    output: &File,
    encryption: &Encryption,
) -> anyhow::Result<Manifest> {
    let mut pacer = daemon::pacing::WritePacer::default();
    let output = pacer.writer(output);
    let Backup { mut manifest, files, state } = backup;
    manifest.digests =
        files.iter().map(|(path, bytes)| (path.clone(), digest(bytes))).collect_map();

    // A tar header holds the entry's size, so the snapshot is serialized before it is added.
    let mut snapshot = Vec::new();
    state.write_snapshot(&mut snapshot)?;
    drop(state);

    let manifest_json = serde_json::to_vec_pretty(&manifest)?;
    let entries = [(MANIFEST_ENTRY, &manifest_json)]
        .into_iter()
        .chain(files.iter().map(|(path, bytes)| (path.as_str(), bytes)))
        .chain([(SNAPSHOT_ENTRY, &snapshot)]);

    let mut output = BufWriter::new(output);
    encryption.write_to(&mut output, |plaintext| {
        let mut archive = tar::Builder::new(GzEncoder::new(plaintext, Compression::default()));
        for (path, bytes) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(daemon::private_files::FILE_MODE);
            header.set_mtime(manifest.created_at.as_second().unsigned_abs());
            archive.append_data(&mut header, path, bytes.as_slice())?;
        }

        archive.into_inner()?.finish().map(drop)
    })?;

    output.flush()?;
    Ok(manifest)
}

/// Reads a whole backup, and checks every digest and every record of the store.
///
/// # Errors
/// If the file is not a backup, is damaged or truncated, is too old or new, or cannot be decrypted.
pub fn read(input: File, decryption: &Decryption) -> anyhow::Result<Backup> {
    let plaintext = decryption.open(BufReader::new(input))?;

    read_archive(plaintext).map_err(|error| {
        if error.is::<PermanentError>() {
            return error;
        }
        error.context("the file is damaged, truncated or not an Ironclad backup")
    })
}

/// The fields that the manifest of every release has.
#[derive(Deserialize)]
struct ManifestVersion {
    format: u32,
    release: String,
}

fn read_archive(input: impl Read) -> anyhow::Result<Backup> {
    let mut archive = tar::Archive::new(GzDecoder::new(input));
    let mut manifest = None;
    let mut files = BTreeMap::new();
    let mut files_bytes = 0_u64;
    let mut state = None;

    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = String::from_utf8(entry.path_bytes().into_owned())?;
        ensure!(manifest.is_some() || path == MANIFEST_ENTRY, "it has no manifest");
        ensure!(is_relative_path(&path), "it has an entry with the unsafe path {path:?}");

        if path == SNAPSHOT_ENTRY {
            state = Some(read_snapshot(&mut entry).context(SNAPSHOT_ENTRY)?);
            continue;
        }

        files_bytes = files_bytes.saturating_add(entry.size());
        ensure!(files_bytes <= MAX_FILES_BYTES, "{path} is too large");
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;

        if path == MANIFEST_ENTRY {
            manifest = Some(parse_manifest(&bytes)?);
        } else {
            files.insert(path, bytes);
        }
    }

    // The checksums of gzip and age come last.
    let mut decoder = archive.into_inner();
    io::copy(&mut decoder, &mut io::sink())?;
    io::copy(&mut decoder.into_inner(), &mut io::sink())?;

    let manifest = manifest.context("it has no manifest")?;
    let state = state.context("it has no snapshot of the store")?;
    ensure!(state.revision() == manifest.revision, "the snapshot is not the one in the manifest");
    for path in manifest.digests.keys().chain(files.keys()) {
        let actual = files.get(path).map(|bytes| digest(bytes));
        ensure!(actual.as_ref() == manifest.digests.get(path), "{path} is missing or was changed");
    }

    Ok(Backup { manifest, files, state })
}

/// Parses a manifest. Returns a [`PermanentError`] if the backup needs another release.
fn parse_manifest(json: &[u8]) -> anyhow::Result<Manifest> {
    let ManifestVersion { format, release } = serde_json::from_slice(json)?;
    if format > FORMAT {
        bail!(PermanentError(format!(
            "the backup has format {format}. Use Ironclad {release}, which wrote it, or a later \
             release"
        )));
    }
    if compatibility::is_too_old(&release) {
        bail!(PermanentError(format!(
            "the backup is from Ironclad {release}, which is too old. Restore it with \
             {OLDEST_SUPPORTED} first, start the cluster, and then upgrade to this release"
        )));
    }

    Ok(serde_json::from_slice(json)?)
}

/// Loads a snapshot through an anonymous file in memory, so that no Secret reaches a disk.
fn read_snapshot(input: &mut impl Read) -> io::Result<StoreState> {
    let flags = nix::sys::memfd::MFdFlags::MFD_CLOEXEC;
    let mut file = File::from(nix::sys::memfd::memfd_create(c"snapshot", flags)?);

    io::copy(input, &mut file)?;
    StoreState::read_snapshot(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())))
}

/// Returns whether `path` stays below the directory that it is joined to.
fn is_relative_path(path: &str) -> bool {
    let is_plain = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    is_plain && !path.contains("//")
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_leave_the_directory_are_rejected() {
        assert!(is_relative_path("pki/store/ca.key"));
        for path in ["/etc/passwd", "pki/../../x", "../x", "pki//etc/passwd"] {
            assert!(!is_relative_path(path), "{path}");
        }
    }

    #[test]
    fn newer_format_names_the_release_that_can_read_it() {
        let error = parse_manifest(br#"{"format": 2, "release": "9.0.0"}"#).unwrap_err();
        assert!(error.to_string().contains("Use Ironclad 9.0.0"), "{error}");
    }
}
