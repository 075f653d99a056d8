//! Finds all data of volumes on this node's disks, and swaps one copy for another.
//!
//! The directories are the truth. A purge deletes the records and keeps the data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use wire::apiserver::volume_copy::State as CopyState;
use wire::apiserver::{LocalVolume, ReplaceVolumeRequest, VolumeCopy};

use crate::error::{Error, Result};
use crate::host::{self, if_exists};
use crate::last_write::WriteMark;
use crate::record::{Deletion, Format, Record, Replacement, State, TRASH_PREFIX};
use crate::store::{VolumeStore, clear_incomplete};
use crate::{directory, folder, trash};

/// How the directory of a provisioned volume starts.
const VOLUME_PREFIX: &str = "pvc-";

/// Follows the ID of a volume in that of its replaced data.
const REPLACED_INFIX: &str = "-replaced-";

impl VolumeStore {
    /// Returns the copies in the default directory and in `roots`. With a `namespace`, it leaves
    /// out those of other namespaces, and finds out when each was last written to.
    ///
    /// # Errors
    /// If a disk cannot be read.
    pub fn list_copies(
        &self,
        namespace: Option<&str>,
        roots: &[PathBuf],
    ) -> Result<Vec<VolumeCopy>> {
        let mut copies = Vec::new();

        for (path, record) in self.directories(roots)? {
            let Some(mut copy) = self.describe_copy(&path, record.as_ref())? else { continue };
            if namespace.is_some_and(|name| !copy.namespace.is_empty() && copy.namespace != name) {
                continue;
            }

            let folder = record.as_ref().and_then(|record| record.folder.as_ref());
            let mark = record.as_ref().and_then(|record| record.write_mark);
            let deletion = record.as_ref().and_then(|record| record.deletion.as_ref());
            let is_changing = matches!(copy.state(), CopyState::InUse | CopyState::Incomplete);
            let last_write = match deletion {
                Some(deletion) => deletion.last_write_millis.or(Some(deletion.deleted_millis)),
                None if namespace.is_none() || is_changing => None,
                None => WriteMark::read(&path, folder, mark).map(|mark| mark.last_write_millis),
            };

            // Data that may still change is newer than its last backup, whatever the clock says.
            let now = self.clock.now().as_millisecond();
            copy.last_write_millis =
                last_write.unwrap_or(mark.map_or(now, |mark| mark.later_write_at(now)));
            copies.push(copy);
        }
        Ok(copies)
    }

    /// Makes another copy the data of a volume, and moves what that had to the trash. In a linked folder, it
    /// is renamed instead. A repeated call finishes the work.
    ///
    /// # Errors
    /// If the copy is gone, has another format, or either is in use.
    pub fn replace(&self, request: &ReplaceVolumeRequest) -> Result<()> {
        let volume = request.volume.clone().unwrap_or_default();
        self.swap_directories(&volume, request)?;

        if !request.dry_run && self.locate(&volume)?.0.replaces_folder {
            self.link_folder(&volume.id, None)?;
        }
        Ok(())
    }

    fn swap_directories(&self, volume: &LocalVolume, request: &ReplaceVolumeRequest) -> Result<()> {
        let _guard = self.lock(&volume.id);
        let (mut record, _) = self.locate(volume)?;
        if directory::copy_identity(&record.path)?.as_ref() == Some(&request.source_identity) {
            return Ok(());
        }

        let (path, source) = self.find_source(&record, &request.source_identity)?;
        if request.dry_run {
            return Ok(());
        }
        if self.is_in_use(&record)? {
            return Err(Error::InUse);
        }

        if record.path.exists() {
            let id = format!("{}{REPLACED_INFIX}{}", record.id, self.clock.now().as_millisecond());
            let deletion = Deletion {
                namespace: request.namespace.clone(),
                namespace_uid: request.namespace_uid.clone(),
                claim: request.claim.clone(),
                ..Deletion::default()
            };

            folder::remove_marker(&record)?;
            if record.state == State::Filling && !directory::has_other_data(&record)? {
                host::remove_tree(&record.path)?;
            } else if fs::remove_dir(&record.path).is_err() {
                self.trash.add(&Record { id, ..record.clone() }, deletion)?;
            }
        }

        // The rename is last, so that a repeated call can tell that all is done.
        let capacity_bytes = source.as_ref().unwrap_or(&record).capacity_bytes;
        let replacement = record.folder.is_some().then(|| Replacement {
            writable: request
                .writable
                .as_ref()
                .map(|own| own.paths.iter().map(Into::into).collect()),
            suffix: self.replaced_suffix(),
        });
        record = Record {
            replaces_folder: replacement.is_some(),
            replacement,
            folder: record.folder.or(source.as_ref().and_then(|source| source.folder.clone())),
            ..Record::new(&record.id, record.path, record.format, capacity_bytes)
        };
        record.identity = directory::current_identity(&path)?;
        clear_incomplete(&record)?;
        self.volumes.write(&record)?;

        if let Some(trashed) = source.as_ref().filter(|source| source.deletion.is_some()) {
            return self.trash.take(trashed, &record.path);
        }
        fs::rename(&path, &record.path)?;
        host::sync_parent(&record.path)?;
        source.map_or(Ok(()), |source| self.forget(&source.id))
    }

    /// Returns the directory with this identity and its record, if it can become the data of `volume`.
    fn find_source(&self, volume: &Record, identity: &str) -> Result<(PathBuf, Option<Record>)> {
        for (path, record) in self.directories(&[volume.root().to_owned()])? {
            let copy = self.describe_copy(&path, record.as_ref())?;
            let Some(copy) = copy.filter(|copy| copy.identity == identity) else { continue };

            // A pod chooses the files of a plain directory, so none may be mounted as an image.
            let has_same_format = record.as_ref().map_or(copy.volume_id == volume.id, |source| {
                source.format == volume.format
                    && (source.format == Format::Directory
                        || source.capacity_bytes <= volume.capacity_bytes
                        || source.operation.is_some())
            });
            return match copy.state() {
                CopyState::InUse => Err(Error::InUse),
                CopyState::Incomplete => Err(Error::Incomplete),
                _ if has_same_format && path.parent() == Some(volume.root()) => Ok((path, record)),
                _ => Err(Error::Invalid(
                    "the copy is larger than the claim, or of another StorageClass",
                )),
            };
        }
        Err(Error::NotFound(identity.to_owned()))
    }

    /// Returns each directory that may hold a volume, with its record.
    fn directories(&self, roots: &[PathBuf]) -> Result<BTreeMap<PathBuf, Option<Record>>> {
        let live =
            self.volumes.list().into_iter().map(|record| (record.path.clone(), Some(record)));
        let trashed = self
            .trash
            .records()
            .into_iter()
            .map(|record| (trash::trashed_path(&record), Some(record)));
        let mut directories = BTreeMap::from_iter(live.chain(trashed));

        for root in BTreeSet::from_iter(roots.iter().chain([&self.config.default_root])) {
            for entry in if_exists(fs::read_dir(root))?.into_iter().flatten() {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();

                // A dot in the ID marks what is incomplete or half deleted.
                let id =
                    name.trim_start_matches(TRASH_PREFIX).split('_').next().unwrap_or_default();
                if id.starts_with(VOLUME_PREFIX) && !id.contains('.') && entry.path().is_dir() {
                    directories.entry(entry.path()).or_default();
                }
            }
        }
        Ok(directories)
    }

    /// Returns `None` if the directory is missing, or is only an empty mount point.
    fn describe_copy(&self, path: &Path, record: Option<&Record>) -> Result<Option<VolumeCopy>> {
        let Some(identity) = directory::copy_identity(path)? else { return Ok(None) };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let mut parts = name.trim_start_matches(TRASH_PREFIX).splitn(3, '_');
        let mut next_part = || parts.next().unwrap_or_default().to_owned();

        let unrecorded = Record::new(&next_part(), path.to_owned(), Format::Directory, 0);
        let mut record = record.cloned().unwrap_or(unrecorded);
        let owner = record.deletion.clone().unwrap_or_else(|| Deletion {
            namespace: next_part(),
            claim: next_part(),
            ..Deletion::default()
        });

        let state = if name.starts_with(TRASH_PREFIX) {
            CopyState::Trashed
        } else if record.state == State::Filling || record.incomplete_marker().exists() {
            CopyState::Incomplete
        } else {
            match self.check_complete(&mut record) {
                Err(Error::DataMissing { .. }) => return Ok(None),
                result => result?,
            }
            if self.users(&record.id).is_empty() { CopyState::Idle } else { CopyState::InUse }
        };

        Ok(Some(VolumeCopy {
            volume_id: record.id.split(REPLACED_INFIX).next().unwrap_or_default().to_owned(),
            state: state.into(),
            path: path.display().to_string(),
            identity,
            namespace: owner.namespace,
            namespace_uid: owner.namespace_uid,
            claim: owner.claim,
            last_write_millis: 0,
        }))
    }
}
