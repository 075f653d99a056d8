//! Links a volume to a user's folder, and finds the mounts of its pods there. See `folder`.

use std::fs;
use std::path::{Path, PathBuf};

use well_known::annotations::LinkedFolder;

use crate::error::{Error, Result};
use crate::folder::{
    MARKER_FILE, REPLACED_INFIX, SWEPT_FILE, check_not_linked, checked_entry, deliver, exists,
};
use crate::host::{self, if_exists};
use crate::record::{Format, Record};
use crate::store::VolumeStore;

/// Where a container's mount of a linked volume is.
#[derive(Debug, PartialEq, Eq)]
pub struct FolderMount {
    /// A directory that no pod can replace.
    pub root: PathBuf,
    /// The path below it, which must not be allowed to lead out of it. It may be empty.
    pub sub_path: PathBuf,
    /// Whether the project lets any service write there.
    pub is_writable: bool,
}

impl VolumeStore {
    /// Records the folder that a PersistentVolume names, and moves restored files there. Without a
    /// `folder`, an earlier link stays, as for a claim that was undeleted.
    ///
    /// # Errors
    /// If the volume is no plain directory, or restored files conflict with those of the folder.
    pub fn link_folder(&self, id: &str, folder: Option<LinkedFolder>) -> Result<()> {
        let record = self.volumes.get(id)?;
        if folder.is_none() && record.folder.is_none() {
            return check_not_linked(&record);
        }

        let _guard = self.lock(id);
        let mut record = self.complete_volume(id)?;
        if record.format != Format::Directory {
            return Err(Error::Invalid("only a plain directory can be linked to a folder"));
        }
        let Some(folder) = folder.or(record.folder.take()) else { return Ok(()) };
        record.folder = Some(folder.clone());
        self.volumes.write(&record)?;

        let suffix = record.replacement.as_ref().map(|replacement| replacement.suffix.clone());
        let suffix = suffix.unwrap_or_else(|| self.replaced_suffix());
        deliver(&record, &folder, &suffix)?;
        if_exists(fs::remove_file(record.path.join(SWEPT_FILE)))?;

        let marker = record.path.join(MARKER_FILE);
        if !exists(&marker)? {
            fs::write(&marker, format!("The data is in {}.\n", folder.path.display()))?;
            host::sync_parent(&marker)?;
        }
        self.volumes.write(&Record { replaces_folder: false, ..record })
    }

    /// Returns what follows the names of the files that a restore sets aside now.
    pub(crate) fn replaced_suffix(&self) -> String {
        format!("{REPLACED_INFIX}{}", self.clock.now().strftime("%Y%m%d-%H%M%S%.3f"))
    }

    /// Returns where `sub_path` of the volume in `directory` is, if that is linked to a folder.
    ///
    /// # Errors
    /// If the path is not part of the volume, or is missing.
    pub fn folder_mount(&self, directory: &Path, sub_path: &Path) -> Result<Option<FolderMount>> {
        if !directory.join(MARKER_FILE).exists() {
            return Ok(None);
        }
        let record = self.volumes.list().into_iter().find(|record| record.path == directory);
        let Some(folder) = record.and_then(|record| record.folder) else { return Ok(None) };

        let (entry, rest) = folder
            .entries
            .iter()
            .find_map(|entry| Some((entry, sub_path.strip_prefix(entry).ok()?)))
            .ok_or(Error::Invalid("the volume has only the bind mounts of its Compose project"))?;

        let writable =
            folder.writable.iter().find_map(|path| Some((path, sub_path.strip_prefix(path).ok()?)));

        // A link below a writable path must not lead to the rest of the entry.
        let (base, rest) =
            writable.filter(|(path, _)| path.starts_with(entry)).unwrap_or((entry, rest));
        Ok(Some(FolderMount {
            root: checked_entry(&folder, base)?,
            sub_path: rest.to_owned(),
            is_writable: writable.is_some(),
        }))
    }
}
