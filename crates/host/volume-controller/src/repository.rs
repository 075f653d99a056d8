//! The backups of volumes in the backup directory or the S3 bucket.
//!
//! | Path | Contents |
//! |---|---|
//! | `volumes/NAMESPACE/CLAIM/VOLUME/` | A restic repository. |
//! | `volume-index/NAMESPACE/CLAIM/VOLUME/SNAPSHOT.json` | A [`VolumeBackup`], written once restic has succeeded. |
//! | `images/STORE/DIGEST` | A blob of the cluster's registry, encrypted with age. |
//!
//! Listing and retention use only the index, which no node can write.

pub(crate) mod rest_server;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use aws_lc_rs::hmac;
use bytes::Bytes;
use client::Key;
use futures::{StreamExt as _, TryStreamExt as _};
use host::settings::BackupConfig;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use local_storage::tools::Tool;
use nix::sys::statfs;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use serde::{Deserialize, Serialize};

use crate::cluster::CHUNK_BYTES;
use rest_server::Access;

const REPOSITORIES_DIR: &str = "volumes";
const INDEX_DIR: &str = "volume-index";
/// The directory with the blobs of pushed images.
pub const IMAGES_DIR: &str = "images";

/// Has an empty file for each snapshot that restic must still forget. It is inside a repository.
const TOMBSTONES_DIR: &str = "expired";

/// How many index files are read at once.
const LIST_CONCURRENCY: usize = 16;

/// The file systems whose data is on other hosts: NFS, SMB2, CIFS, Ceph and FUSE.
const REMOTE_FILE_SYSTEMS: [u32; 5] = [0x6969, 0xFE53_4D42, 0xFF53_4D42, 0x00C3_6400, 0x6573_5546];

/// Why a backup was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Trigger {
    /// An administrator asked for it. It never expires.
    Manual,
    /// `backup.interval_s` had passed.
    Scheduled,
}

/// One good backup of a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeBackup {
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// When the backup began.
    pub created_at: Timestamp,
    /// Why it was taken.
    pub trigger: Trigger,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The node that had the volume.
    pub node: String,
    /// The claim, as it was then.
    pub claim: PersistentVolumeClaim,
}

impl VolumeBackup {
    /// Returns the namespace and name of the claim.
    #[must_use]
    pub fn claim_key(&self) -> Key {
        Key::from_meta(&self.claim.metadata)
    }

    /// Returns the start of the snapshot's ID, as restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.snapshot.get(..8).unwrap_or(&self.snapshot)
    }

    /// Returns `NAMESPACE/CLAIM/VOLUME/SNAPSHOT`.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}/{}", self.claim_key(), self.volume, self.snapshot)
    }

    fn index_file(&self) -> ObjectPath {
        format!("{INDEX_DIR}/{}.json", self.name()).into()
    }
}

/// Where the backups of volumes are.
#[derive(Debug, Clone)]
pub struct Target {
    /// The files.
    pub store: Arc<dyn ObjectStore>,
    /// A directory or an `s3://` URL.
    pub location: String,
    /// Set for a directory.
    pub(crate) dir: Option<PathBuf>,
}

/// Returns whether the backups of volumes survive the loss of this host.
#[must_use]
pub fn is_off_host(config: &BackupConfig) -> bool {
    let is_remote =
        |disk: statfs::Statfs| REMOTE_FILE_SYSTEMS.contains(&(disk.filesystem_type().0 as u32));
    !config.s3.url.is_empty() || statfs::statfs(&config.dir).is_ok_and(is_remote)
}

impl Target {
    /// Returns the bucket if one is configured, and otherwise the backup directory.
    ///
    /// # Errors
    /// If the settings are invalid.
    pub fn open(config: &BackupConfig) -> anyhow::Result<Self> {
        if config.s3.url.is_empty() {
            return Self::in_directory(&config.dir);
        }

        let store = backup::s3::open_bucket(&config.s3)?;
        Ok(Self { store, location: config.s3.url.trim_end_matches('/').to_owned(), dir: None })
    }

    /// Returns the backups that were copied into `dir` with a backup of the cluster, or else the
    /// configured ones.
    ///
    /// # Errors
    /// If the settings are invalid.
    pub fn beside(dir: Option<&Path>, config: &BackupConfig) -> anyhow::Result<Self> {
        let is_copy = |dir: &&Path| *dir != config.dir && Self::exists_in(dir);
        dir.filter(is_copy).map_or_else(|| Self::open(config), Self::in_directory)
    }

    /// Returns whether a directory has backups of volumes or images.
    #[must_use]
    pub fn exists_in(dir: &Path) -> bool {
        dir.join(INDEX_DIR).is_dir() || dir.join(IMAGES_DIR).is_dir()
    }

    /// Returns the backups in a directory, which need not exist yet.
    ///
    /// # Errors
    /// If the path is not absolute.
    pub fn in_directory(dir: &Path) -> anyhow::Result<Self> {
        let files = LocalFileSystem::new().with_fsync(true);
        let prefix = ObjectPath::from_absolute_path(dir)?;
        let store = Arc::new(PrefixStore::new(files, prefix));
        Ok(Self { store, location: dir.display().to_string(), dir: Some(dir.to_owned()) })
    }

    /// Describes a failure of the target in one line. `object_store`'s errors repeat their causes.
    #[must_use]
    pub fn explain(&self, error: &anyhow::Error) -> anyhow::Error {
        let cause = error.root_cause().to_string();
        let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
        let advice = if self.dir.is_none() { ". Check the settings in [backup.s3]" } else { "" };
        anyhow!("cannot use {}: {cause}{advice}", self.location)
    }

    /// Checks that writing `bytes` leaves the host enough space.
    ///
    /// # Errors
    /// If it does not.
    pub fn check_free_space(&self, bytes: usize) -> Result<(), local_storage::Error> {
        self.dir.iter().try_for_each(|dir| local_storage::check_free_space(dir, bytes as u64))
    }

    /// Creates the directory and some of its subdirectories, readable only by this user.
    ///
    /// # Errors
    /// If one cannot be created.
    pub fn create_dirs(&self, names: &[&str]) -> std::io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let dirs = std::iter::once(dir.clone()).chain(names.iter().map(|name| dir.join(name)));
        dirs.filter(|dir| !dir.exists()).try_for_each(|dir| daemon::private_files::create_dir(&dir))
    }

    /// Writes a file durably.
    pub(crate) async fn put(&self, path: &ObjectPath, data: Bytes) -> anyhow::Result<()> {
        self.create_dirs(&[REPOSITORIES_DIR, INDEX_DIR])?;
        self.store.put(path, data.into()).await?;
        Ok(())
    }

    async fn list_files(&self, prefix: &ObjectPath) -> anyhow::Result<Vec<ObjectPath>> {
        let files = self.store.list(Some(prefix)).map_ok(|file| file.location).try_collect().await;
        files.map_err(|error| self.explain(&error.into()))
    }

    /// Lists the backups of one claim, or of all, oldest first.
    ///
    /// # Errors
    /// If the target cannot be read.
    pub async fn list(&self, claim: Option<&Key>) -> anyhow::Result<Vec<VolumeBackup>> {
        let prefix = claim.map_or(INDEX_DIR.to_owned(), |claim| format!("{INDEX_DIR}/{claim}"));
        let read = |path: ObjectPath| {
            let store = self.store.clone();
            async move {
                let json = store.get(&path).await?.bytes().await?;
                serde_json::from_slice(&json).map_err(|error| anyhow!("{path} is damaged: {error}"))
            }
        };

        let files = futures::stream::iter(self.list_files(&prefix.into()).await?);
        let backups = files.map(read).buffer_unordered(LIST_CONCURRENCY).try_collect().await;
        let mut backups: Vec<VolumeBackup> = backups.map_err(|error| self.explain(&error))?;
        backups.sort_by_key(|backup| backup.created_at);
        Ok(backups)
    }

    /// Adds a backup to the index.
    pub(crate) async fn record(&self, backup: &VolumeBackup) -> anyhow::Result<()> {
        let json = serde_json::to_vec_pretty(backup)?;
        self.put(&backup.index_file(), json.into()).await.map_err(|error| self.explain(&error))
    }

    /// Returns the repository `NAMESPACE/CLAIM/VOLUME`, which opens with the cluster's `password`.
    #[must_use]
    pub fn repository(&self, name: &str, password: &str) -> Repository {
        Repository { target: self.clone(), name: name.to_owned(), password: password.to_owned() }
    }
}

/// The restic repository of one volume.
#[derive(Clone)]
pub struct Repository {
    pub(crate) target: Target,
    name: String,
    password: String,
}

impl Repository {
    pub(crate) fn path(&self, file: &str) -> ObjectPath {
        format!("{REPOSITORIES_DIR}/{}/{file}", self.name).into()
    }

    /// Returns the repository's second password, which a node gets. It opens no other repository.
    pub(crate) fn node_password(&self) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.password.as_bytes());
        hex::encode(hmac::sign(&key, self.name.as_bytes()))
    }

    async fn count(&self, directory: &str) -> anyhow::Result<usize> {
        Ok(self.target.list_files(&self.path(directory)).await?.len())
    }

    /// Runs restic on this host.
    async fn run(&self, tool: Tool<'_>) -> anyhow::Result<()> {
        let (tool_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
        let client = async { Ok(tool.run(&std::env::temp_dir(), tool_end).await?) };
        rest_server::serve(self, Access::Full, server_end, client).await.map(drop)
    }

    async fn restic(&self, arguments: &[&str]) -> anyhow::Result<()> {
        self.run(Tool::restic(&self.password, arguments)).await
    }

    /// Creates the repository if it does not exist, or finishes an interrupted creation.
    pub(crate) async fn prepare(&self) -> anyhow::Result<()> {
        match self.target.store.head(&self.path("config")).await {
            Ok(_) => {}
            Err(object_store::Error::NotFound { .. }) => self.initialize().await?,
            Err(error) => return Err(self.target.explain(&error.into())),
        }

        if self.count("keys").await? < 2 {
            self.run(Tool::restic_add_key(&self.password, &self.node_password())).await?;
        }
        self.remove_stale_locks().await
    }

    async fn initialize(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.count("data").await? == 0,
            "the repository {}/{} has lost its config file. Restore that, or move the repository away",
            self.target.location,
            self.path("")
        );

        // restic writes the key first.
        for key in self.target.list_files(&self.path("keys")).await? {
            self.target.store.delete(&key).await?;
        }
        self.restic(&["init"]).await
    }

    async fn remove_stale_locks(&self) -> anyhow::Result<()> {
        if self.count("locks").await? > 0 {
            self.restic(&["unlock"]).await?;
        }
        Ok(())
    }

    /// Deletes backups, and the data that only they need.
    pub(crate) async fn forget(&self, backups: &[VolumeBackup]) -> anyhow::Result<()> {
        // The index never lists a backup that is gone. The tombstones outlast a crash in between.
        for backup in backups {
            self.target
                .put(&self.path(&format!("{TOMBSTONES_DIR}/{}", backup.snapshot)), Bytes::new())
                .await?;
            self.target.store.delete(&backup.index_file()).await?;
        }

        let tombstones = self.target.list_files(&self.path(TOMBSTONES_DIR)).await?;
        let mut arguments = vec!["forget", "--prune", "--"];
        arguments.extend(tombstones.iter().filter_map(ObjectPath::filename));
        self.restic(&arguments).await?;

        for tombstone in &tombstones {
            self.target.store.delete(tombstone).await?;
        }
        Ok(())
    }

    /// Deletes the data of failed backups. It would let the next one resume.
    pub(crate) async fn prune(&self) -> anyhow::Result<()> {
        self.restic(&["unlock", "--remove-all"]).await?;
        self.restic(&["prune"]).await
    }

    /// Reads and checks all data, and that the repository has the snapshots of `backups`.
    ///
    /// # Errors
    /// If anything is missing or damaged.
    pub async fn verify(&self, backups: &[VolumeBackup]) -> anyhow::Result<()> {
        let snapshots = self.target.list_files(&self.path("snapshots")).await?;
        for backup in backups {
            let found = snapshots.iter().find(|file| file.filename() == Some(&backup.snapshot));
            found.with_context(|| format!("the snapshot {} is missing", backup.short_id()))?;
        }

        self.remove_stale_locks().await?;
        self.restic(&["check", "--read-data"]).await
    }
}
