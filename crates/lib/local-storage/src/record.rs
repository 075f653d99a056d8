//! What a node remembers about each volume and snapshot, in one JSON file each.
//!
//! A volume's record can be rebuilt from its PersistentVolume, so a reinstalled node that still has
//! its disk loses nothing.

use std::path::{Path, PathBuf};
use std::{fs, io};

use client::local_volumes::VolumeFormat;
use client::undeleted_claims::FormerClaim;
use serde::{Deserialize, Serialize};
use well_known::annotations::LinkedFolder;

use crate::error::{Error, Result};
use crate::host::{if_exists, sync_parent};
use crate::last_write::WriteMark;

/// The only file in the directory of a volume that is not a plain directory.
const IMAGE_FILE: &str = "disk.img";

/// Leaves room for a prefix and an extension in a file name.
const MAX_ID_BYTES: usize = 240;

/// The start of the name of a snapshot's directory, which lies beside its volume.
pub(crate) const SNAPSHOT_PREFIX: &str = "snapshot-";

/// The start of the name of a deleted volume's directory, which lies where the volume was.
pub(crate) const TRASH_PREFIX: &str = "trash-";

/// The driver's directory, relative to the node agent's. Earlier releases kept the identity of each
/// volume there, in a file with its name.
pub(crate) const STATE_DIR: &str = "plugins/ironclad.io/local-path";

pub(crate) fn volume_records_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(STATE_DIR).join("volumes")
}

/// How a volume or snapshot stores its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Format {
    Directory,
    Ext4,
    Xfs,
    Block,
}

impl From<VolumeFormat> for Format {
    fn from(format: VolumeFormat) -> Self {
        match format {
            VolumeFormat::Directory => Self::Directory,
            VolumeFormat::Ext4 => Self::Ext4,
            VolumeFormat::Xfs => Self::Xfs,
            VolumeFormat::Block => Self::Block,
        }
    }
}

impl From<Format> for VolumeFormat {
    fn from(format: Format) -> Self {
        match format {
            Format::Directory => Self::Directory,
            Format::Ext4 => Self::Ext4,
            Format::Xfs => Self::Xfs,
            Format::Block => Self::Block,
        }
    }
}

impl Format {
    /// Returns the name of the file system in the image.
    pub(crate) fn fs_type(self) -> Option<&'static str> {
        match self {
            Self::Ext4 => Some("ext4"),
            Self::Xfs => Some("xfs"),
            Self::Directory | Self::Block => None,
        }
    }
}

/// The life cycle of one copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// Data is being copied into it.
    Filling,
    Ready,
    /// It is moving to another node. Only the pods that already use it may continue.
    Sealed,
}

/// A volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) id: String,
    /// Its directory.
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
    pub(crate) capacity_bytes: u64,
    pub(crate) state: State,
    /// What distinguished a plain directory from another one at its path, when it was last used.
    pub(crate) identity: Option<String>,
    /// The operation that filled the volume. It may delete it until a pod uses it.
    pub(crate) operation: Option<String>,
    /// The move that has sealed the volume. No other move may unseal, overwrite or delete it. If the
    /// volume is not sealed, this move was cancelled and may not seal it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sealed_by: Option<String>,
    /// Whether the image has grown, and its file system has not yet.
    pub(crate) is_growth_pending: bool,
    /// The volume that a snapshot was taken of.
    pub(crate) source: Option<String>,
    /// When a snapshot was taken, in Unix seconds.
    pub(crate) created_seconds: i64,
    /// Set for a volume in the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deletion: Option<Deletion>,
    /// The user's folder that has the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) folder: Option<LinkedFolder>,
    /// A restore has compared the files in `path` with those of the folder, and has chosen the former.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replaces_folder: bool,
    /// What the last restore changes or has changed in the folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replacement: Option<Replacement>,
    /// What the files were like before the last backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) write_mark: Option<WriteMark>,
}

/// How a restore replaces the files of a linked folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    /// The relative paths that the code of the restored data could write to, if that is known.
    pub(crate) writable: Option<Vec<PathBuf>>,
    /// Follows the name of each file that is set aside.
    pub(crate) suffix: String,
}

/// Whose volume was deleted, and when.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Deletion {
    pub(crate) namespace: String,
    pub(crate) namespace_uid: String,
    pub(crate) claim: String,
    pub(crate) claim_uid: String,
    /// Empty in the records of 0.2.0.
    #[serde(default)]
    pub(crate) storage_class: String,
    /// In Unix milliseconds.
    pub(crate) deleted_millis: i64,
    /// When the data last changed, in Unix milliseconds.
    #[serde(default)]
    pub(crate) last_write_millis: Option<i64>,
    /// The disk space that the volume occupies.
    pub(crate) used_bytes: u64,
}

impl From<FormerClaim> for Deletion {
    fn from(claim: FormerClaim) -> Self {
        Self {
            namespace: claim.key.namespace,
            namespace_uid: claim.namespace_uid,
            claim: claim.key.name,
            claim_uid: claim.uid,
            storage_class: claim.storage_class,
            ..Self::default()
        }
    }
}

impl Record {
    pub(crate) fn new(id: &str, path: PathBuf, format: Format, capacity_bytes: u64) -> Self {
        Self {
            id: id.to_owned(),
            path,
            format,
            capacity_bytes,
            state: State::Ready,
            identity: None,
            operation: None,
            sealed_by: None,
            is_growth_pending: false,
            source: None,
            created_seconds: 0,
            deletion: None,
            folder: None,
            replaces_folder: false,
            replacement: None,
            write_mark: None,
        }
    }

    /// Finds out when the volume was last written to. It visits all files.
    pub(crate) fn read_write_mark(&self) -> Option<WriteMark> {
        WriteMark::read(&self.path, self.folder.as_ref(), self.write_mark)
    }

    /// Returns whether the volume is sealed, by `operation` or by 0.2.0, which named none.
    pub(crate) fn is_sealed_by(&self, operation: &str) -> bool {
        self.state == State::Sealed && self.sealed_by.iter().all(|sealer| sealer == operation)
    }

    /// Returns `false` if an administrator has written a PersistentVolume for a directory that is
    /// not ours.
    pub(crate) fn is_provisioned(&self) -> bool {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        name.split('_').next() == self.id.split('_').next()
    }

    pub(crate) fn image_file(&self) -> PathBuf {
        self.path.join(IMAGE_FILE)
    }

    /// Returns the directory that exists beside a volume while it is being filled. Unlike the
    /// record, it survives a reinstallation, as the incomplete data does.
    pub(crate) fn incomplete_marker(&self) -> PathBuf {
        self.root().join(format!("{}.incomplete", self.id))
    }

    /// Returns the directory that holds this one and other volumes.
    pub(crate) fn root(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }
}

/// A directory of records.
#[derive(Debug)]
pub(crate) struct Records(pub(crate) PathBuf);

impl Records {
    fn file(&self, id: &str) -> Result<PathBuf> {
        let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if id.is_empty()
            || id.starts_with('.')
            || id.len() > MAX_ID_BYTES
            || !id.chars().all(is_safe)
        {
            return Err(Error::Invalid("the ID is empty, too long, or has unsupported characters"));
        }
        Ok(self.0.join(format!("{id}.json")))
    }

    pub(crate) fn read(&self, id: &str) -> Result<Option<Record>> {
        let file = self.file(id)?;
        let Some(json) = if_exists(fs::read(&file))? else { return Ok(None) };
        let damaged = |error| io::Error::other(format!("{} is damaged: {error}", file.display()));
        Ok(Some(serde_json::from_slice(&json).map_err(damaged)?))
    }

    /// Like [`Self::read`], but fails with `NotFound`.
    pub(crate) fn get(&self, id: &str) -> Result<Record> {
        self.read(id)?.ok_or_else(|| Error::NotFound(id.to_owned()))
    }

    /// Returns the records that can be read.
    pub(crate) fn list(&self) -> Vec<Record> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let read = |file: fs::DirEntry| {
            self.read(file.file_name().to_str()?.strip_suffix(".json")?).ok().flatten()
        };
        files.filter_map(read).collect()
    }

    /// Writes a record atomically and durably, unless it is unchanged.
    pub(crate) fn write(&self, record: &Record) -> Result<()> {
        if self.read(&record.id)?.as_ref() == Some(record) {
            return Ok(());
        }

        fs::create_dir_all(&self.0)?;
        let json = serde_json::to_string_pretty(record).map_err(io::Error::other)?;
        Ok(auth::cert_dir::write_file(&self.file(&record.id)?, &json).map_err(io::Error::other)?)
    }

    pub(crate) fn remove(&self, id: &str) -> Result<()> {
        let file = self.file(id)?;
        if if_exists(fs::remove_file(&file))?.is_some() {
            sync_parent(&file)?;
        }
        Ok(())
    }
}
