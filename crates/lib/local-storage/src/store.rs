//! The volumes of one node. All methods block.
//!
//! A volume is created only once, because the PersistentVolume must allow it (ADR 30). Every step
//! can be repeated after a crash, and no pod gets a volume whose data is incomplete.

use std::collections::HashSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use client::local_volumes::LocalVolume;
use client::undeleted_claims::FormerClaim;
use daemon::{Clock, Context};
use parking_lot::{Condvar, Mutex};
use well_known::annotations::LinkedFolder;
use wire::apiserver::VolumeState;

use crate::copy::{self, TreeCopy};
use crate::error::{Error, Result};
use crate::host::{self, if_exists};
use crate::image::{self, TemporaryMount};
use crate::record::{Deletion, Format, Record, Records, STATE_DIR, State, volume_records_dir};
use crate::trash::Trash;
use crate::{directory, folder, pause};

/// Has an entry for each local volume of a pod. The agent deletes it with the pod's other volumes.
const POD_MARKERS_DIR: &str = "volumes/ironclad.io~local";

/// Returns the cgroups that the pod with a UID may have, relative to the cgroup mount.
pub type PodCgroups = Box<dyn Fn(&str) -> Vec<String> + Send + Sync>;

/// Where a [`VolumeStore`] finds things.
pub struct StoreConfig {
    /// The node agent's data directory.
    pub data_dir: PathBuf,
    /// The directory of the volumes whose StorageClass names none.
    pub default_root: PathBuf,
    /// Finds the pods to pause for a snapshot.
    pub pod_cgroups: PodCgroups,
    /// How long a deleted volume stays in the trash. Zero turns the trash off.
    pub trash_retention: Duration,
}

/// When a missing volume may be created empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// Its data has been lost.
    Never,
    /// Only if this node has never had it. A restored backup can bring the permission back.
    FirstUse,
    /// An administrator has accepted the loss.
    Always,
}

/// Data on this node to fill a volume from.
#[derive(Debug, Clone)]
pub enum Source {
    /// The volume with this ID.
    Volume(String),
    /// The snapshot with this ID.
    Snapshot(String),
}

/// A directory with the data of a volume or snapshot, which stays valid until this is dropped.
#[derive(Debug)]
pub struct Contents(Location);

#[derive(Debug)]
enum Location {
    Files(PathBuf),
    /// A directory with only an image.
    Image(PathBuf),
    Mounted(TemporaryMount),
    /// Parts of a user's folder, which are only read.
    Folder(LinkedFolder),
}

impl Contents {
    /// Returns the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        match &self.0 {
            Location::Files(path) | Location::Image(path) => path,
            Location::Mounted(mount) => &mount.0,
            Location::Folder(folder) => &folder.path,
        }
    }

    /// Returns the relative paths that belong to the volume, unless all do.
    pub(crate) fn entries(&self) -> Option<&[PathBuf]> {
        if let Location::Folder(folder) = &self.0 { Some(&folder.entries) } else { None }
    }

    pub(crate) fn is_image(&self) -> bool {
        matches!(self.0, Location::Image(_))
    }

    pub(crate) fn has_own_file_system(&self) -> bool {
        matches!(self.0, Location::Mounted(_))
    }

    /// Checks that more data may be written. A file system in an image has its own limit.
    pub(crate) fn check_free_space(&self) -> Result<()> {
        match &self.0 {
            Location::Files(path) | Location::Image(path) => host::check_free_space(path, 0),
            Location::Mounted(_) | Location::Folder(_) => Ok(()),
        }
    }

    /// Deletes all files.
    pub(crate) fn clear(&self) -> Result<()> {
        if self.entries().is_some() {
            return Err(Error::Occupied(self.path().to_owned()));
        }
        copy::clear(self.path())
    }
}

/// The volumes and snapshots of this node.
pub struct VolumeStore {
    pub(crate) config: StoreConfig,
    pub(crate) volumes: Records,
    pub(crate) snapshots: Records,
    /// The deleted volumes.
    pub trash: Trash,
    pub(crate) clock: Clock,
    pub(crate) ctx: Context,
    /// The names that an operation has locked.
    locked: Mutex<HashSet<String>>,
    unlocked: Condvar,
}

impl std::fmt::Debug for VolumeStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("VolumeStore").finish_non_exhaustive()
    }
}

/// Unlocks a name when it is dropped.
pub(crate) struct Lock<'a> {
    store: &'a VolumeStore,
    name: String,
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        self.store.locked.lock().remove(&self.name);
        self.store.unlocked.notify_all();
    }
}

impl VolumeStore {
    /// Opens the store, and cleans up after a crash: resumes paused pods at once, and deletes
    /// unfinished snapshots in the background.
    pub fn open(config: StoreConfig, ctx: &Context) -> std::sync::Arc<Self> {
        let trashed = Records(config.data_dir.join(STATE_DIR).join("trash"));
        let store = std::sync::Arc::new(Self {
            trash: Trash::new(trashed, config.trash_retention, ctx.clock.clone()),
            volumes: Records(volume_records_dir(&config.data_dir)),
            snapshots: Records(config.data_dir.join(STATE_DIR).join("snapshots")),
            config,
            clock: ctx.clock.clone(),
            ctx: ctx.clone(),
            locked: Mutex::default(),
            unlocked: Condvar::new(),
        });

        pause::resume(&store.cgroups_of_users(""));
        for entry in fs::read_dir(store.mounts_dir()).into_iter().flatten().flatten() {
            drop(TemporaryMount(entry.path()));
        }
        let _usually_missing = fs::remove_dir_all(store.scratch_dir());

        for id in store.leftover_snapshots() {
            let store = store.clone();
            ctx.tasks.spawn_blocking(move || store.delete_snapshot(&id));
        }
        store
    }

    /// Runs blocking `work` on a thread of its own.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn run<T: Send + 'static>(
        self: &std::sync::Arc<Self>,
        work: impl FnOnce(&std::sync::Arc<Self>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.clone();
        self.ctx.tasks.spawn_blocking(move || work(&store)).await.unwrap_or(Err(Error::Interrupted))
    }

    /// Returns a directory for the temporary files of [`crate::tools`].
    #[must_use]
    pub fn scratch_dir(&self) -> PathBuf {
        self.config.data_dir.join(STATE_DIR).join("scratch")
    }

    fn mounts_dir(&self) -> PathBuf {
        self.config.data_dir.join(STATE_DIR).join("mounts")
    }

    /// Returns the bytes that new volumes may use in `root`, or in the default one if it is empty.
    /// That includes the space of the trash.
    ///
    /// # Errors
    /// If the disk cannot be queried.
    pub fn available_bytes(&self, root: &str) -> Result<u64> {
        let root = match self.existing_root(root) {
            Err(Error::RootMissing(_)) => return Ok(0),
            root => root?,
        };
        Ok(host::disk_space(root)?.usable_after_freeing(self.trash.used_bytes(root)))
    }

    fn existing_root<'a>(&'a self, root: &'a str) -> Result<&'a Path> {
        match Path::new(root) {
            _ if root.is_empty() => Ok(&self.config.default_root),
            root if root.is_dir() => Ok(root),
            root => Err(Error::RootMissing(root.to_owned())),
        }
    }

    /// Registers a pod as a user of a volume, and returns the volume's directory.
    ///
    /// # Errors
    /// If the data is missing or incomplete, or the volume is moving away.
    pub fn acquire(
        &self,
        volume: &LocalVolume,
        creation: Creation,
        pod_uid: &str,
    ) -> Result<PathBuf> {
        let _guard = self.lock(&volume.id);
        let marker = self.pods_dir().join(pod_uid).join(POD_MARKERS_DIR).join(&volume.id);
        let (mut record, is_known) = self.locate(volume)?;
        if record.state == State::Sealed && !marker.exists() {
            return Err(Error::Sealed);
        }

        let may_create =
            creation == Creation::Always || (creation == Creation::FirstUse && !is_known);
        match self.check_complete(&mut record) {
            Err(Error::DataMissing { .. }) if may_create => {
                self.create_empty(volume, &mut record)?
            }
            // An administrator has given up on filling it.
            Err(Error::Incomplete) if creation == Creation::Always => {
                if !directory::has_other_data(&record)? {
                    host::remove_tree(&record.path)?;
                    self.create_empty(volume, &mut record)?;
                }
                clear_incomplete(&record)?;
                record.state = State::Ready;
            }
            result => result?,
        }

        record.operation = None;
        self.volumes.write(&record)?;
        fs::create_dir_all(marker)?;
        Ok(record.path)
    }

    /// Checks that a volume's data is there, and records that this node has it. It takes no lock
    /// unless the record changes, so it does not wait for a snapshot.
    ///
    /// # Errors
    /// `DataMissing` or `Incomplete`.
    pub fn verify(&self, volume: &LocalVolume) -> Result<()> {
        let check = || -> Result<Record> {
            let (mut record, _) = self.locate(volume)?;
            self.check_complete(&mut record)?;
            Ok(record)
        };

        if self.volumes.read(&volume.id)? != Some(check()?) {
            let _guard = self.lock(&volume.id);
            self.volumes.write(&check()?)?;
        }
        Ok(())
    }

    /// Denies the host's other users access to the directory that holds a volume.
    ///
    /// # Errors
    /// `SharedParent` if other software seems to use that directory too.
    pub fn restrict_root(&self, volume: &LocalVolume) -> Result<()> {
        directory::restrict_root(self.locate(volume)?.0.root())
    }

    /// Returns whether this node has the complete data of a volume, and whether it is in use.
    ///
    /// # Errors
    /// If the node's records or the volume's disk cannot be read.
    pub fn inspect(&self, volume: &LocalVolume) -> Result<VolumeState> {
        let (mut record, _) = self.locate(volume)?;
        let has_data = match self.check_complete(&mut record) {
            Err(Error::DataMissing { .. } | Error::Incomplete) => false,
            result => result.map(|()| true)?,
        };
        let identity = if has_data { directory::copy_identity(&record.path)? } else { None };

        Ok(VolumeState {
            has_data,
            in_use: self.is_in_use(&record)?,
            identity: identity.unwrap_or_default(),
            pod_uids: self.users(&volume.id),
            renamed_files: folder::renamed_files(&record),
        })
    }

    /// Creates a volume that no pod can use until [`Self::finish`], and copies `source` into it.
    /// It keeps what an interrupted attempt has received from another node.
    ///
    /// # Errors
    /// `Occupied` if the node has data of the volume that may be the only copy.
    pub fn prepare(
        &self,
        volume: &LocalVolume,
        operation: &str,
        source: Option<&Source>,
    ) -> Result<()> {
        let _filling = self.lock(&format!("fill/{}", volume.id));
        let guard = self.lock(&volume.id);
        let (mut record, _) = self.locate(volume)?;

        // The disk with the real data may have been mounted since an earlier attempt.
        if record.state == State::Filling && directory::has_other_data(&record)? {
            self.volumes.write(&Record {
                state: State::Ready,
                operation: None,
                ..record.clone()
            })?;
            return Err(Error::Occupied(record.path));
        }

        let has_data = self.find_problem(&mut record)?.is_none();
        let is_replaceable = record.state == State::Filling || record.is_sealed_by(operation);
        if has_data && !is_replaceable {
            return Err(Error::Occupied(record.path));
        }
        if has_data && record.state != State::Filling && self.is_in_use(&record)? {
            return Err(Error::InUse);
        }

        // The state is recorded before anything exists that could pass for the data.
        self.create_root(volume, &record)?;
        let has_grown = record.state == State::Filling
            && record.capacity_bytes < volume.capacity_bytes.unsigned_abs();
        record.state = State::Filling;
        record.operation = Some(operation.to_owned());
        record.identity = directory::current_identity(&record.path)?;
        self.volumes.write(&record)?;
        mark_incomplete(&record)?;

        if !has_data || has_grown {
            daemon::private_files::create_dir(&record.path)?;
            record.identity = directory::current_identity(&record.path)?;
            self.volumes.write(&record)?;
            self.create_empty(volume, &mut record)?;
            self.volumes.write(&record)?;
        }

        drop(guard);
        source.map_or(Ok(()), |source| self.copy_into(&record, source))
    }

    fn copy_into(&self, record: &Record, source: &Source) -> Result<()> {
        let origin = match source {
            Source::Volume(id) => self.complete_volume(id)?,
            Source::Snapshot(id) => self.snapshots.get(id)?,
        };

        // A pod controls every byte of a block volume, and the kernel must never mount those.
        if (origin.format == Format::Block) != (record.format == Format::Block) {
            return Err(Error::Invalid("the source has another volumeMode"));
        }

        let destination = self.open_files(record)?;
        destination.clear()?;
        match source {
            Source::Volume(_) => self.copy_consistently(&origin, &destination),
            Source::Snapshot(id) => {
                let snapshot = self.open_snapshot(id)?;
                let mut copy = TreeCopy::new(snapshot.path(), destination.path());
                copy.live_pass(i64::MIN, &|| self.checkpoint(&destination))?;

                // It may have been deleted during the copy.
                self.open_snapshot(id).map(drop)
            }
        }
    }

    /// Flushes a volume that `operation` has filled, and lets pods use it.
    ///
    /// # Errors
    /// If another operation has prepared it since, or its image does not fit on the disk.
    pub fn finish(&self, id: &str, operation: &str) -> Result<()> {
        let _filling = self.lock(&format!("fill/{id}"));
        let _guard = self.lock(id);
        let mut record = self.volumes.get(id)?;
        if record.operation.as_deref() != Some(operation) {
            return Err(Error::Interrupted);
        }

        record.state = State::Ready;
        self.check_complete(&mut record)?;
        if record.format != Format::Directory {
            // A file system that is still mounted, for an orphaned tool, may have unwritten data.
            host::sync_file_system(self.open_files(&record)?.path())?;
            image::allocate(
                &record.image_file(),
                image::image_bytes(record.format, record.capacity_bytes),
                &self.trash,
            )?;
        }

        host::sync_file_system(&record.path)?;
        clear_incomplete(&record)?;
        self.volumes.write(&record)
    }

    /// Keeps further pods from using a volume, before it moves away.
    ///
    /// # Errors
    /// If the data is missing or incomplete, another move has sealed it, or this one was cancelled.
    pub fn seal(&self, volume: &LocalVolume, operation: &str) -> Result<()> {
        let _guard = self.lock(&volume.id);
        let (mut record, _) = self.locate(volume)?;
        self.check_complete(&mut record)?;

        check_movable(&record)?;
        if record.state == State::Sealed && !record.is_sealed_by(operation) {
            return Err(Error::Sealed);
        }
        if record.state == State::Ready && record.sealed_by.as_deref() == Some(operation) {
            return Err(Error::Interrupted);
        }

        let sealed_by = (!operation.is_empty()).then(|| operation.to_owned());
        self.volumes.write(&Record { state: State::Sealed, operation: None, sealed_by, ..record })
    }

    /// Undoes the [`Self::seal`] of `operation`, or any if that is empty.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn unseal(&self, id: &str, operation: &str) -> Result<()> {
        let _guard = self.lock(id);
        let Some(record) = self.volumes.read(id)? else { return Ok(()) };
        let sealed_by = (!operation.is_empty()).then(|| operation.to_owned());
        match record.state {
            State::Filling => Ok(()),
            State::Sealed if !operation.is_empty() && !record.is_sealed_by(operation) => Ok(()),
            _ => self.volumes.write(&Record { state: State::Ready, sealed_by, ..record }),
        }
    }

    /// Deletes a copy that `operation` has sealed, or that it has filled and no pod has used.
    ///
    /// # Errors
    /// If the copy is in use or cannot be deleted.
    pub fn discard(&self, id: &str, operation: &str) -> Result<()> {
        let _guard = self.lock(id);
        let is_spare = |record: &Record| {
            record.is_sealed_by(operation) || record.operation.as_deref() == Some(operation)
        };
        self.volumes.read(id)?.filter(is_spare).map_or(Ok(()), |record| self.remove(&record))
    }

    /// Deletes a volume's data if it exists. Its snapshots stay. A complete volume goes to the
    /// trash if its `claim` can be undeleted.
    ///
    /// # Errors
    /// If the volume is in use or cannot be deleted.
    pub fn delete(&self, volume: &LocalVolume, claim: Option<FormerClaim>) -> Result<()> {
        let _guard = self.lock(&volume.id);
        let deletion = if self.trash.is_enabled() { claim.map(Deletion::from) } else { None };
        if let Some(deletion) = &deletion {
            // An undeleted claim may have been deleted again before this node noticed it.
            self.trash.renew(&volume.id, deletion)?;
        }

        let (mut record, _) = self.locate(volume)?;
        if let Some(deletion) = deletion
            && record.is_provisioned()
            && record.state != State::Filling
            && self.find_problem(&mut record)?.is_none()
        {
            // `remove` checks this again, and would delete the data if its last user just left.
            if self.is_in_use(&record)? {
                return Err(Error::InUse);
            }

            let is_full = |dir| host::check_free_space(dir, 0).is_err();
            match self.trash.add(&record, deletion) {
                // Deleting a volume must free a disk that is full.
                Err(error) if is_full(&self.config.data_dir) || is_full(record.root()) => {
                    tracing::warn!(%error, volume = volume.id, "failed to keep a deleted volume");
                }
                result => result?,
            }
        }
        self.remove(&record)
    }

    /// Takes a volume out of the trash, if it is there and this node has no other data of it.
    ///
    /// # Errors
    /// If it cannot be moved.
    pub fn undelete(&self, id: &str) -> Result<()> {
        // The lock of a volume that is not in the trash may be held for a snapshot.
        if !self.trash.contains(id)? {
            return Ok(());
        }

        let _guard = self.lock(id);
        self.trash.restore(id, &self.volumes)
    }

    pub(crate) fn remove(&self, record: &Record) -> Result<()> {
        if self.is_in_use(record)? {
            return Err(Error::InUse);
        }

        if record.is_provisioned() {
            host::remove_tree(&record.path)?;
        }
        clear_incomplete(record)?;
        self.forget(&record.id)
    }

    /// Removes the record of a volume, and keeps its data.
    ///
    /// # Errors
    /// If the record cannot be removed.
    pub fn forget(&self, id: &str) -> Result<()> {
        self.volumes.remove(id)?;
        Ok(if_exists(fs::remove_file(self.old_identity_file(id))).map(drop)?)
    }

    /// Returns the directory of a complete volume as it is on the host: its files, or its image.
    ///
    /// # Errors
    /// If the data is missing or incomplete.
    pub fn open_storage(&self, id: &str) -> Result<Contents> {
        let record = self.complete_volume(id)?;
        check_movable(&record)?;
        Ok(storage_of(&record))
    }

    /// Returns the files of a complete volume, to which its pods may be writing.
    ///
    /// # Errors
    /// If the data is missing or incomplete.
    pub fn open_live_files(&self, id: &str) -> Result<Contents> {
        self.open_files(&self.complete_volume(id)?)
    }

    /// Like [`Self::open_storage`], for a volume that is being filled.
    ///
    /// # Errors
    /// If the volume has not been prepared, or its image is mounted.
    pub fn open_prepared_storage(&self, id: &str) -> Result<Contents> {
        let record = self.prepared_volume(id)?;
        if self.is_in_use(&record)? {
            return Err(Error::InUse);
        }
        Ok(storage_of(&record))
    }

    /// Returns the files of a volume that is being filled.
    ///
    /// # Errors
    /// If the volume has not been prepared.
    pub fn open_prepared_files(&self, id: &str) -> Result<Contents> {
        self.open_files(&self.prepared_volume(id)?)
    }

    fn prepared_volume(&self, id: &str) -> Result<Record> {
        let record = self.volumes.get(id)?;
        let is_prepared = record.state == State::Filling && !directory::has_other_data(&record)?;
        if is_prepared { Ok(record) } else { Err(Error::Occupied(record.path)) }
    }

    /// Returns the files that a pod sees. For a block volume, that is one image file.
    pub(crate) fn open_files(&self, record: &Record) -> Result<Contents> {
        if let Some(folder) = folder::current(record)? {
            return Ok(Contents(Location::Folder(folder.clone())));
        }
        if record.format.fs_type().is_none() {
            return Ok(storage_of(record));
        }
        if !image::exists(record)? {
            return Err(Error::NotFound(record.id.clone()));
        }

        let mount = TemporaryMount::new(&record.image_file(), record.format, &self.mounts_dir())?;
        Ok(Contents(Location::Mounted(mount)))
    }

    /// Returns the UIDs of the pods that use a volume. An empty `id` stands for any volume.
    #[must_use]
    pub fn users(&self, id: &str) -> Vec<String> {
        let mut pods: Vec<_> =
            fs::read_dir(self.pods_dir()).into_iter().flatten().flatten().collect();
        pods.retain(|pod| pod.path().join(POD_MARKERS_DIR).join(id).exists());
        pods.iter().map(|pod| pod.file_name().to_string_lossy().into_owned()).collect()
    }

    pub(crate) fn cgroups_of_users(&self, id: &str) -> Vec<String> {
        self.users(id).iter().flat_map(|uid| (self.config.pod_cgroups)(uid)).collect()
    }

    pub(crate) fn is_in_use(&self, record: &Record) -> Result<bool> {
        let is_attached =
            record.format != Format::Directory && image::device(&record.image_file())?.is_some();
        Ok(is_attached || !self.users(&record.id).is_empty())
    }

    /// Ends a long copy at shutdown, or before it fills the disk.
    pub(crate) fn checkpoint(&self, destination: &Contents) -> Result<()> {
        if self.ctx.shutdown.is_cancelled() {
            return Err(Error::Interrupted);
        }
        destination
            .check_free_space()
            .or_else(|_| self.trash.ensure_free_space(destination.path(), 0))
    }

    pub(crate) fn lock(&self, name: &str) -> Lock<'_> {
        let mut locked = self.locked.lock();
        while !locked.insert(name.to_owned()) {
            self.unlocked.wait(&mut locked);
        }
        Lock { store: self, name: name.to_owned() }
    }

    fn pods_dir(&self) -> PathBuf {
        self.config.data_dir.join("pods")
    }

    fn old_identity_file(&self, id: &str) -> PathBuf {
        self.config.data_dir.join(STATE_DIR).join(id)
    }

    /// Returns the record of a volume or a new one, and whether this node has had the volume.
    pub(crate) fn locate(&self, volume: &LocalVolume) -> Result<(Record, bool)> {
        let root = if volume.root.is_empty() {
            &self.config.default_root
        } else {
            Path::new(&volume.root)
        };
        let path = root.join(&volume.directory);
        if volume.directory.is_empty() || path.components().any(|part| part == Component::ParentDir)
        {
            return Err(Error::Invalid("the volume's directory is empty or has \"..\""));
        }

        if let Some(mut record) = self.volumes.read(&volume.id)? {
            // An administrator has changed `local_path`, and moved the data there.
            if !record.path.exists() && path.exists() {
                record.path = path;
            }
            return Ok((record, true));
        }

        let capacity_bytes = volume.capacity_bytes.unsigned_abs();
        let mut record = Record::new(&volume.id, path, volume.format().into(), capacity_bytes);
        record.identity = fs::read_to_string(self.old_identity_file(&volume.id)).ok();
        let is_known = record.identity.is_some();

        if record.incomplete_marker().exists() {
            record.state = State::Filling;
            record.identity = directory::current_identity(&record.path)?;
        }
        Ok((record, is_known))
    }

    fn create_root(&self, volume: &LocalVolume, record: &Record) -> Result<()> {
        self.existing_root(&volume.root)?;
        if !record.root().exists() {
            daemon::private_files::create_dir(record.root())?;
        }
        Ok(())
    }

    fn create_empty(&self, volume: &LocalVolume, record: &mut Record) -> Result<()> {
        self.create_root(volume, record)?;
        record.capacity_bytes = volume.capacity_bytes.unsigned_abs();
        match record.format {
            Format::Directory => Ok(directory::create(record)?),
            _ => image::create(record, &self.mounts_dir(), &self.trash),
        }
    }

    pub(crate) fn complete_volume(&self, id: &str) -> Result<Record> {
        let mut record = self.volumes.get(id)?;
        self.check_complete(&mut record)?;
        Ok(record)
    }

    pub(crate) fn check_complete(&self, record: &mut Record) -> Result<()> {
        if record.state == State::Filling {
            return Err(Error::Incomplete);
        }

        let Some(problem) = self.find_problem(record)? else { return Ok(()) };
        let path = if record.format == Format::Directory {
            record.path.clone()
        } else {
            record.image_file()
        };
        Err(Error::DataMissing { volume: record.id.clone(), path, problem })
    }

    fn find_problem(&self, record: &mut Record) -> Result<Option<&'static str>> {
        match record.format {
            Format::Directory => Ok(directory::find_problem(record)?),
            _ => Ok((!image::exists(record)?).then_some("does not exist")),
        }
    }
}

fn check_movable(record: &Record) -> Result<()> {
    match folder::current(record)? {
        Some(_) => Err(Error::Invalid("the volume is a folder of its node, so it cannot move")),
        None => Ok(()),
    }
}

fn mark_incomplete(record: &Record) -> Result<()> {
    // `ironclad down --purge` keeps only directories that are not empty.
    let marker = record.incomplete_marker();
    fs::create_dir_all(&marker)?;
    fs::write(
        marker.join("README"),
        "Ironclad has not finished copying the data of this volume.\n",
    )?;
    Ok(host::sync_parent(&marker)?)
}

pub(crate) fn clear_incomplete(record: &Record) -> Result<()> {
    let marker = record.incomplete_marker();
    if if_exists(fs::remove_dir_all(&marker))?.is_some() {
        host::sync_parent(&marker)?;
    }
    Ok(())
}

pub(crate) fn storage_of(record: &Record) -> Contents {
    let path = record.path.clone();
    Contents(if record.format == Format::Directory {
        Location::Files(path)
    } else {
        Location::Image(path)
    })
}

#[cfg(test)]
mod tests;
