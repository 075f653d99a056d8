//! The place where backups are kept: a directory or an S3 bucket.

use std::io::Write as _;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, LazyLock};

use anyhow::anyhow;
use bytes::Bytes;
use daemon::pacing::WritePacer;
use daemon::{Disk as _, SystemDisk};
use futures::TryStreamExt as _;
use host::settings::BackupConfig;
use nix::sys::statfs;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;

use crate::name::{BackupName, StoredBackup};
use crate::s3;

/// The file systems whose data is on other hosts: NFS, SMB2, CIFS, Ceph and FUSE.
const REMOTE_FILE_SYSTEMS: [u32; 5] = [0x6969, 0xFE53_4D42, 0xFF53_4D42, 0x00C3_6400, 0x6573_5546];

const PROBE: &[u8] = b"Ironclad checks that it can write here.\n";

/// Paces the writes to backup directories, which are often on the store's disk.
static DIRECTORY_PACER: LazyLock<Mutex<WritePacer>> = LazyLock::new(Mutex::default);

fn write_paced(path: &Path, data: &[u8]) -> std::io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    SystemDisk.create_dir(dir)?;

    // A listing leaves out a name that ends in `#` and digits.
    let name = path.file_name().unwrap_or_default();
    let suffix = format!("#{}", rand::random::<u32>());
    let partial =
        tempfile::Builder::new().prefix(name).rand_bytes(0).suffix(&suffix).tempfile_in(dir)?;

    let mut pacer = DIRECTORY_PACER.lock();
    pacer.writer(partial.as_file()).write_all(data)?;
    partial.as_file().sync_all()?;
    partial.persist(path)?;
    SystemDisk.sync_dir(dir)
}

/// A directory or bucket with backups. Each method fails with a message that names it.
#[derive(Debug, Clone)]
pub struct Target {
    /// The files.
    pub store: Arc<dyn ObjectStore>,
    /// A directory or an `s3://` URL.
    pub location: String,
    /// Set for a directory.
    pub dir: Option<PathBuf>,
}

impl Target {
    /// Returns the bucket if one is configured, and otherwise the backup directory.
    pub fn open(config: &BackupConfig) -> anyhow::Result<Self> {
        if config.s3.url.is_empty() {
            return Self::in_directory(&config.dir);
        }

        let store = s3::open_bucket(&config.s3)?;
        Ok(Self { store, location: config.s3.url.trim_end_matches('/').to_owned(), dir: None })
    }

    /// Returns the backups in a directory, which must be absolute and need not exist yet.
    pub fn in_directory(dir: &Path) -> anyhow::Result<Self> {
        let files = LocalFileSystem::new().with_fsync(true);
        let store = Arc::new(PrefixStore::new(
            files,
            ObjectPath::from_absolute_path(resolve_parents(dir)?)?,
        ));
        Ok(Self { store, location: dir.display().to_string(), dir: Some(dir.to_owned()) })
    }

    /// Returns whether the backups survive the loss of this host.
    #[must_use]
    pub fn is_off_host(&self) -> bool {
        self.dir.as_deref().is_none_or(is_remote)
    }

    /// Describes a failure of the target in one line.
    #[must_use]
    pub fn explain(&self, error: &anyhow::Error) -> anyhow::Error {
        let advice = if self.dir.is_none() { ". Check the settings in [backup.s3]" } else { "" };
        anyhow!("cannot use {}: {}{advice}", self.location, s3::root_cause(error))
    }

    /// Creates the directory and some of its subdirectories, readable only by this user.
    pub fn create_dirs(&self, names: &[&str]) -> std::io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let dirs = std::iter::once(dir.clone()).chain(names.iter().map(|name| dir.join(name)));
        dirs.filter(|dir| !dir.exists()).try_for_each(|dir| daemon::private_files::create_dir(&dir))
    }

    /// Writes a file atomically and durably.
    pub async fn write(&self, path: &str, data: Bytes) -> anyhow::Result<()> {
        let write = async {
            let Some(dir) = &self.dir else {
                return Ok(self.store.put(&path.into(), data.into()).await.map(drop)?);
            };

            let file = dir.join(ObjectPath::from(path).as_ref());
            Ok(tokio::task::spawn_blocking(move || write_paced(&file, &data)).await??)
        };
        write.await.map_err(|error: anyhow::Error| self.explain(&error))
    }

    /// Checks that a file can be written. It creates no directory, whose disk may be mounted later.
    pub(crate) async fn check_writable(&self) -> anyhow::Result<()> {
        if let Some(dir) = &self.dir {
            let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
            let written =
                tempfile::tempfile_in(existing).and_then(|mut file| file.write_all(PROBE));
            return written.map_err(|error| self.explain(&error.into()));
        }

        let path = format!("probe-{:016x}", rand::random::<u64>());
        self.write(&path, Bytes::from_static(PROBE)).await?;
        let _may_be_append_only = self.delete(&path).await;
        Ok(())
    }

    /// Reads a file that may not exist.
    pub async fn read(&self, path: &str) -> anyhow::Result<Option<Bytes>> {
        self.if_found(async { self.store.get(&path.into()).await?.bytes().await }.await)
    }

    /// Returns the size and time of a file that may not exist.
    pub async fn metadata(&self, path: &str) -> anyhow::Result<Option<ObjectMeta>> {
        self.if_found(self.store.head(&path.into()).await)
    }

    /// Deletes a file if it exists.
    pub async fn delete(&self, path: &str) -> anyhow::Result<()> {
        self.if_found(self.store.delete(&path.into()).await).map(drop)
    }

    /// Lists all files below a directory.
    pub async fn list_files(&self, dir: &str) -> anyhow::Result<Vec<ObjectMeta>> {
        let files = self.store.list(Some(&dir.into())).try_collect().await;
        files.map_err(|error| self.explain(&error.into()))
    }

    /// Lists the backups of the state of any cluster.
    pub async fn list_archives(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let listing = self.store.list_with_delimiter(None).await;
        let files = listing.map_err(|error| self.explain(&error.into()))?.objects;

        let describe = |file: ObjectMeta| {
            let name = BackupName::parse(file.location.filename()?)?;
            Some(StoredBackup {
                location: format!("{}/{name}", self.location),
                name,
                bytes: file.size,
            })
        };
        Ok(files.into_iter().filter_map(describe).collect())
    }

    fn if_found<T>(&self, result: object_store::Result<T>) -> anyhow::Result<Option<T>> {
        match result {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            result => result.map(Some).map_err(|error| self.explain(&error.into())),
        }
    }
}

/// Returns whether `dir`, which need not exist yet, is on a network file system.
pub(crate) fn is_remote(dir: &Path) -> bool {
    let disk = dir.ancestors().find_map(|path| statfs::statfs(path).ok());
    disk.is_some_and(|disk| REMOTE_FILE_SYSTEMS.contains(&(disk.filesystem_type().0 as u32)))
}

/// Resolves each `..`, which `object_store` rejects.
fn resolve_parents(dir: &Path) -> std::io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in dir.components() {
        resolved.push(part);
        if part == Component::ParentDir {
            resolved = resolved.canonicalize()?;
        }
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_may_be_named_through_its_parent() {
        Target::in_directory(Path::new("/usr/../backups")).unwrap();
    }
}
