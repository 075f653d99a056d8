//! Crash-consistent snapshots and clones.
//!
//! An image is reflinked where the host's file system can do that, which is atomic. Everything else
//! is copied while its pods run, and they are paused only for what they changed meanwhile.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use crate::copy::TreeCopy;
use crate::error::{Error, Result};
use crate::pause::{MAX_PAUSE, Pause};
use crate::record::{Format, Record, SNAPSHOT_PREFIX, State};
use crate::store::{Contents, VolumeStore};
use crate::{host, image};

/// The start of the ID of a snapshot that must not outlive the process.
const TEMPORARY_PREFIX: &str = "temporary-";

/// The passes before the pause end after this many, or when one is as short as `SHORT_PASS`.
const MAX_LIVE_PASSES: usize = 4;
const SHORT_PASS: Duration = Duration::from_millis(300);

/// A file that changed this shortly before a pass may change again without a new `ctime`: the
/// write may still be under way, and some file systems store only seconds.
const SETTLE_SECONDS: i64 = 2;

/// A snapshot that has been taken.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotInfo {
    /// When it was taken, in Unix seconds.
    pub created_seconds: i64,
    /// The capacity of its volume.
    pub capacity_bytes: u64,
}

/// A snapshot that is deleted when this is dropped. Dropping it blocks.
#[derive(Debug)]
pub struct TemporarySnapshot {
    store: Arc<VolumeStore>,
    /// Its ID in the store.
    pub id: String,
}

impl Drop for TemporarySnapshot {
    fn drop(&mut self) {
        if let Err(error) = self.store.delete_snapshot(&self.id) {
            tracing::warn!(%error, snapshot = self.id, "failed to delete a temporary snapshot");
        }
    }
}

impl VolumeStore {
    /// Takes the snapshot `id` of a volume, unless it exists.
    ///
    /// # Errors
    /// If the volume is missing or incomplete, the disk is too full, or the pause would be too long.
    pub fn create_snapshot(&self, volume_id: &str, id: &str) -> Result<SnapshotInfo> {
        let _guard = self.lock(&format!("{SNAPSHOT_PREFIX}{id}"));
        let snapshot = match self.snapshots.read(id)? {
            Some(old) if old.source.as_deref() != Some(volume_id) => {
                return Err(Error::Conflict(id.to_owned()));
            }
            Some(old) if old.state == State::Ready => old,
            _ => self.take_snapshot(&self.complete_volume(volume_id)?, id)?,
        };

        let Record { created_seconds, capacity_bytes, .. } = snapshot;
        Ok(SnapshotInfo { created_seconds, capacity_bytes })
    }

    /// Takes a snapshot for a backup or a copy to another node.
    ///
    /// # Errors
    /// As for [`Self::create_snapshot`].
    pub fn create_temporary_snapshot(
        self: &Arc<Self>,
        volume_id: &str,
    ) -> Result<TemporarySnapshot> {
        let id = format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>());
        self.create_snapshot(volume_id, &id)?;
        Ok(TemporarySnapshot { store: self.clone(), id })
    }

    /// Deletes a snapshot if it exists.
    ///
    /// # Errors
    /// If its files cannot be deleted.
    pub fn delete_snapshot(&self, id: &str) -> Result<()> {
        let _guard = self.lock(&format!("{SNAPSHOT_PREFIX}{id}"));
        let Some(snapshot) = self.snapshots.read(id)? else { return Ok(()) };

        // The record cannot be written on a full disk, which must not prevent freeing space.
        let _disk_is_full =
            self.snapshots.write(&Record { state: State::Filling, ..snapshot.clone() });
        host::remove_tree(&snapshot.path)?;
        self.snapshots.remove(id)
    }

    /// Returns the files of a snapshot.
    ///
    /// # Errors
    /// `NotFound` unless the snapshot is complete.
    pub fn open_snapshot(&self, id: &str) -> Result<Contents> {
        let snapshot = self.snapshots.get(id)?;
        if snapshot.state != State::Ready || !snapshot.path.exists() {
            return Err(Error::NotFound(id.to_owned()));
        }
        self.open_files(&snapshot)
    }

    /// Returns the IDs of the snapshots that are temporary or incomplete.
    pub(crate) fn leftover_snapshots(&self) -> Vec<String> {
        let is_leftover = |record: &Record| {
            record.state != State::Ready || record.id.starts_with(TEMPORARY_PREFIX)
        };
        self.snapshots.list().into_iter().filter(is_leftover).map(|record| record.id).collect()
    }

    fn take_snapshot(&self, volume: &Record, id: &str) -> Result<Record> {
        let path = volume.root().join(format!("{SNAPSHOT_PREFIX}{id}"));
        let mut snapshot = Record::new(id, path, volume.format, volume.capacity_bytes);
        snapshot.state = State::Filling;
        snapshot.source = Some(volume.id.clone());
        self.snapshots.write(&snapshot)?;

        if let Err(error) = self.fill_snapshot(volume, &mut snapshot) {
            host::remove_tree(&snapshot.path)?;
            self.snapshots.remove(id)?;
            return Err(error);
        }

        snapshot.state = State::Ready;
        self.snapshots.write(&snapshot)?;
        Ok(snapshot)
    }

    fn fill_snapshot(&self, volume: &Record, snapshot: &mut Record) -> Result<()> {
        host::remove_tree(&snapshot.path)?;
        self.trash.ensure_free_space(volume.root(), 0)?;
        fs::create_dir(&snapshot.path)?;

        if volume.format == Format::Directory || !self.reflink_image(volume, snapshot)? {
            if volume.format != Format::Block {
                snapshot.format = Format::Directory;
            }
            self.copy_consistently(volume, &self.open_files(snapshot)?)?;
        }

        snapshot.created_seconds = self.clock.now().as_second();
        host::sync_file_system(&snapshot.path)
    }

    /// Returns `false` if the host's file system has no reflinks.
    fn reflink_image(&self, volume: &Record, snapshot: &Record) -> Result<bool> {
        // Include what the pods have written without fsync.
        match image::device(&volume.image_file())? {
            Some(device) if volume.format == Format::Block => File::open(device)?.sync_all()?,
            Some(_) => host::sync_file_system(self.open_files(volume)?.path())?,
            None => {}
        }

        let copy = File::create_new(snapshot.image_file())?;
        let is_cloned = rustix::fs::ioctl_ficlone(copy, File::open(volume.image_file())?).is_ok();
        if !is_cloned {
            fs::remove_file(snapshot.image_file())?;
        }
        Ok(is_cloned)
    }

    /// Copies the files that a volume has at one instant.
    pub(crate) fn copy_consistently(&self, volume: &Record, destination: &Contents) -> Result<()> {
        let source = self.open_files(volume)?;
        let mut copy = TreeCopy::new(source.path(), destination.path());
        let checkpoint = || self.checkpoint(destination);

        let mut last_pass = Duration::ZERO;
        for _ in 0..MAX_LIVE_PASSES {
            // A write through a memory mapping changes `ctime` only if its page was clean.
            let settled_before = self.clock.now().as_second() - SETTLE_SECONDS;
            host::sync_file_system(source.path())?;

            let started = self.clock.monotonic();
            copy.pass(settled_before, &checkpoint)?;
            last_pass = self.clock.monotonic() - started;
            if last_pass < SHORT_PASS {
                break;
            }
        }

        // The lock keeps further pods from starting, and the volume from being deleted.
        let _guard = self.lock(&volume.id);
        self.check_complete(&mut self.volumes.get(&volume.id)?)?;
        let cgroups = self.cgroups_of_users(&volume.id);
        if cgroups.is_empty() {
            return copy.pass(i64::MIN, &checkpoint);
        }

        // Do not pause the pods for an attempt that cannot succeed.
        if last_pass > MAX_PAUSE {
            return Err(Error::PauseTooLong(MAX_PAUSE));
        }

        let pause = Pause::begin(cgroups, &self.clock)?;
        let started = self.clock.monotonic();
        copy.pass(i64::MIN, &|| {
            if self.clock.monotonic() < pause.deadline {
                checkpoint()
            } else {
                Err(Error::PauseTooLong(MAX_PAUSE))
            }
        })?;
        if !pause.is_intact()? {
            return Err(Error::PauseTooLong(MAX_PAUSE));
        }

        drop(pause);
        let pause_ms = (self.clock.monotonic() - started).as_millis();
        tracing::info!(volume = volume.id, pause_ms, "paused pods for a snapshot");
        Ok(())
    }
}
