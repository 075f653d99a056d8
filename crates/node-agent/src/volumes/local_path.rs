//! The directories of `local-path` PersistentVolumes: creates each one once, keeps the host's users
//! out of it, and notices when its data has disappeared.
//!
//! The PersistentVolume says whether its directory may be created, because a node that was restored
//! or reinstalled remembers nothing. The node records the identity of each directory, to tell a
//! volume that is empty from the mount point of a disk that is not mounted.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use client::{Client, Patch};
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use serde_json::json;

use super::error::VolumeError;

/// The built-in provisioner, whose volumes are directories that the agent creates and deletes.
pub(super) const PROVISIONER: &str = "ironclad.io/local-path";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The annotation that lets the agent create a volume's directory. The agent then removes it.
pub(super) const CREATE_ANNOTATION: &str = "ironclad.io/create-directory";
/// The provisioner's value of `CREATE_ANNOTATION`.
const FIRST_USE: &str = "first-use";
/// An administrator's value of `CREATE_ANNOTATION`.
pub(super) const ACCEPT_DATA_LOSS: &str = "accept-data-loss";

/// The directory of identity records, relative to the agent's data directory.
const RECORDS_DIR: &str = "plugins/ironclad.io/local-path";

/// Any user that a pod runs as must be able to write. The parent keeps the host's users out.
const VOLUME_MODE: u32 = 0o777;

/// The directory that `mkfs` puts on an empty file system.
const LOST_AND_FOUND: &str = "lost+found";

/// A volume of the built-in provisioner.
#[derive(Clone, Debug)]
pub(super) struct LocalPathVolume {
    name: String,
    pub(super) path: PathBuf,
    /// The file that holds the identity of the directory when it was last used.
    record: PathBuf,
    /// The value of `CREATE_ANNOTATION`.
    create: Option<String>,
}

impl LocalPathVolume {
    /// Returns `None` if the built-in provisioner does not own the volume. `data_dir` is the agent's.
    pub(super) fn from_pv(volume: &PersistentVolume, data_dir: &Path) -> Option<Self> {
        let annotations = volume.metadata.annotations.as_ref()?;
        if annotations.get(PROVISIONED_BY)? != PROVISIONER || super::pvc::is_block(volume) {
            return None;
        }

        let name = volume.metadata.name.clone()?;
        Some(Self {
            path: PathBuf::from(&volume.spec.as_ref()?.local.as_ref()?.path),
            record: data_dir.join(RECORDS_DIR).join(&name),
            create: annotations.get(CREATE_ANNOTATION).cloned(),
            name,
        })
    }

    /// Like [`Self::verify`], but creates a missing directory if the PersistentVolume allows it.
    pub(super) fn verify_or_create(&self) -> Result<(), VolumeError> {
        let may_create = match self.create.as_deref() {
            // A restored backup can bring the annotation back.
            Some(FIRST_USE) => !self.record.try_exists()?,
            Some(ACCEPT_DATA_LOSS) => true,
            _ => false,
        };

        match self.verify() {
            Err(VolumeError::DataMissing { .. }) if may_create => {
                fs::create_dir_all(&self.path)?;
                fs::set_permissions(&self.path, fs::Permissions::from_mode(VOLUME_MODE))?;
                fs::File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()?;
                Ok(self.write_record(&identity(&fs::metadata(&self.path)?))?)
            }
            result => result,
        }
    }

    /// Checks that the volume's directory is there, and records its identity. Any directory that
    /// holds files passes, because an administrator may have moved or restored the data.
    ///
    /// # Errors
    /// `DataMissing` if the directory does not exist, or if an empty one has taken its place.
    pub(super) fn verify(&self) -> Result<(), VolumeError> {
        let missing = |problem| VolumeError::DataMissing {
            volume: self.name.clone(),
            path: self.path.clone(),
            problem,
        };
        let metadata =
            if_exists(fs::metadata(&self.path))?.ok_or_else(|| missing("does not exist"))?;

        let identity = identity(&metadata);
        let is_replaced = match if_exists(fs::read_to_string(&self.record))? {
            Some(recorded) if recorded == identity => return Ok(()),
            Some(_) => true,
            // Earlier releases kept no record. Unlike `mkdir`, they let every user write.
            None => {
                metadata.uid() == nix::unistd::geteuid().as_raw()
                    && metadata.mode() & VOLUME_MODE != VOLUME_MODE
            }
        };

        if is_replaced && holds_only(&self.path, |_| false)? {
            return Err(missing("was replaced by an empty directory"));
        }
        Ok(self.write_record(&identity)?)
    }

    fn write_record(&self, identity: &str) -> io::Result<()> {
        // Several pods may start on one volume, and they would share the temporary file.
        static WRITE_LOCK: Mutex<()> = Mutex::new(());
        let _guard = WRITE_LOCK.lock();

        fs::create_dir_all(self.record.parent().unwrap_or(&self.record))?;
        auth::cert_dir::write_file(&self.record, identity).map_err(io::Error::other)
    }

    /// Removes the record of a deleted volume.
    pub(super) fn remove_record(&self) -> io::Result<()> {
        if_exists(fs::remove_file(&self.record)).map(drop)
    }

    /// Removes `CREATE_ANNOTATION`. Call it once the directory exists.
    pub(super) async fn remove_annotation(&self, client: &Client) -> Result<(), client::Error> {
        if self.create.is_none() {
            return Ok(());
        }

        let patch = Patch::Merge(json!({"metadata": {"annotations": {CREATE_ANNOTATION: null}}}));
        match client.patch::<PersistentVolume>("", &self.name, patch).await {
            // The annotation is gone already, or the API server has not been upgraded yet.
            Err(error) if error.is_forbidden() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Denies the host's other users access to the directory that holds the volumes.
    ///
    /// # Errors
    /// `SharedParent` if other software seems to use that directory too, which this would break.
    pub(super) fn restrict_parent(&self) -> Result<(), VolumeError> {
        /// The mode with which earlier releases created the directory.
        const OLD_MODE: u32 = 0o711;
        const OTHER_BITS: u32 = 0o007;
        const STICKY_BIT: u32 = 0o1000;

        let Some(parent) = self.path.parent() else { return Ok(()) };
        let Some(metadata) = if_exists(fs::metadata(parent))? else { return Ok(()) };
        let mode = metadata.mode() & 0o7777;
        if mode & OTHER_BITS == 0 {
            return Ok(());
        }

        let is_dedicated = mode == OLD_MODE
            || parent.ends_with("local-path")
            || holds_only(parent, |name| name.starts_with("pvc-"))?;
        if !is_dedicated {
            return Err(VolumeError::SharedParent(parent.to_owned()));
        }

        // The root of a tmpfs is sticky, which `private_files::restrict` would take for `/tmp`.
        let private = mode & !STICKY_BIT & !0o077;
        Ok(fs::set_permissions(parent, fs::Permissions::from_mode(private))?)
    }
}

/// Returns what distinguishes a directory from another one at the same path. The device number is
/// not part of it, because it can change at a reboot.
fn identity(metadata: &fs::Metadata) -> String {
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{} {}\n", metadata.ino(), created.unwrap_or_default().as_nanos())
}

/// Returns whether every entry of `dir` is `lost+found` or has a name that `is_expected`.
fn holds_only(dir: &Path, is_expected: impl Fn(&str) -> bool) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != LOST_AND_FOUND && !is_expected(&name.to_string_lossy()) {
            return Ok(false);
        }
    }

    Ok(true)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(root: &Path, create: Option<&str>) -> LocalPathVolume {
        LocalPathVolume {
            name: "pvc-1".into(),
            path: root.join("volumes/pvc-1"),
            record: root.join("records/pvc-1"),
            create: create.map(str::to_owned),
        }
    }

    fn is_missing(root: &Path, create: Option<&str>) -> bool {
        match volume(root, create).verify_or_create() {
            Ok(()) => false,
            Err(VolumeError::DataMissing { .. }) => true,
            Err(error) => panic!("{error}"),
        }
    }

    fn create_dir(dir: &Path, mode: u32) {
        fs::create_dir_all(dir).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn directory_is_created_again_only_if_the_loss_is_accepted() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let path = volume(root, None).path;

        assert!(is_missing(root, None), "a volume of an earlier release, or a restored host");
        assert!(!is_missing(root, Some(FIRST_USE)));
        assert!(!is_missing(root, None), "a volume may stay empty");

        fs::rename(&path, root.join("unmounted")).unwrap();
        assert!(is_missing(root, None) && is_missing(root, Some(FIRST_USE)) && !path.exists());

        create_dir(&path, VOLUME_MODE);
        fs::create_dir(path.join(LOST_AND_FOUND)).unwrap();
        assert!(is_missing(root, None), "an empty mount point");

        assert!(!is_missing(root, Some(ACCEPT_DATA_LOSS)));
        assert!(!is_missing(root, None));
    }

    #[test]
    fn directory_without_a_record_is_accepted_unless_it_looks_like_a_mount_point() {
        for (mode, has_data, expected) in
            [(0o777, false, false), (0o755, false, true), (0o700, true, false)]
        {
            let root = tempfile::tempdir().unwrap();
            let path = volume(root.path(), None).path;
            create_dir(&path, mode);
            if has_data {
                fs::write(path.join("table"), "rows").unwrap();
            }

            assert_eq!(is_missing(root.path(), None), expected, "{mode:o}");
        }
    }

    #[test]
    fn parent_becomes_private_unless_other_software_uses_it() {
        for (mode, neighbor, expected) in
            [(0o711, "notes", 0o700), (0o755, "pvc-2", 0o700), (0o755, "www", 0o755)]
        {
            let root = tempfile::tempdir().unwrap();
            let parent = root.path().join("volumes");
            create_dir(&parent, mode);
            fs::create_dir(parent.join(neighbor)).unwrap();

            let result = volume(root.path(), None).restrict_parent();
            assert_eq!(fs::metadata(&parent).unwrap().mode() & 0o777, expected, "{neighbor}");
            assert_eq!(result.is_ok(), expected == 0o700, "{neighbor}");
        }
    }
}
