//! Crash-consistent snapshots and clones.
//!
//! An image is reflinked where the host's file system can do that, which is atomic. Everything else
//! is copied while its pods run, and they are paused only for what they changed meanwhile.

use std::collections::HashMap;
use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use wire::apiserver::{CaptureStage, CapturedVolume, LocalVolume};

use crate::changes::open_inodes;
use crate::copy::TreeCopy;
use crate::error::{Error, Result};
use crate::pause::{MAX_PAUSE, Pause};
use crate::record::{Format, Record, SNAPSHOT_PREFIX, State};
use crate::rendezvous::Rendezvous;
use crate::store::{Contents, VolumeStore};
use crate::{directory, host, image, trash};

/// The start of the ID of a snapshot that must not outlive the process.
const TEMPORARY_PREFIX: &str = "temporary-";
/// The same for the snapshots of backups.
const CAPTURE_PREFIX: &str = "temporary-backup-";

/// File times come from a clock that lags by up to a timer tick.
const FILE_CLOCK_LAG_MILLIS: i64 = 20;

/// The passes before the pause end after this many, or when one is as short as `SHORT_PASS`.
const MAX_LIVE_PASSES: usize = 4;
const SHORT_PASS: Duration = Duration::from_millis(300);

/// While other nodes still copy, a capture catches up with its pods this often.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(5);
const RENDEZVOUS_POLL_INTERVAL: Duration = Duration::from_millis(2);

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

/// Whether a snapshot may empty the trash to get space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrashPolicy {
    Empty,
    Keep,
}

/// A volume, and where its files are copied to.
struct FileCopy<'a> {
    volume: &'a Record,
    destination: &'a Contents,
}

/// A volume, and the snapshot that shares the blocks of its image.
struct Reflink<'a> {
    volume: &'a Record,
    snapshot: Record,
}

/// Why a copy of several volumes has failed, and the ID of the one that caused it.
struct Failure {
    volume_id: String,
    error: Error,
}

impl Failure {
    fn of(volume: &Record) -> impl Fn(Error) -> Self {
        |error| Self { volume_id: volume.id.clone(), error }
    }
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
            _ => {
                let volume = self.complete_volume(volume_id)?;
                self.take_snapshots(
                    &[volume],
                    &[id.to_owned()],
                    TrashPolicy::Empty,
                    &Rendezvous::alone(),
                )
                .map_err(|failure| failure.error)?;
                self.snapshots.get(id)?
            }
        };

        let Record { created_seconds, capacity_bytes, .. } = snapshot;
        Ok(SnapshotInfo { created_seconds, capacity_bytes })
    }

    /// Takes a snapshot for a copy to another node.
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

    /// Takes snapshots of `volumes` at one instant, for a backup. A volume that fails is left out.
    /// Each lasts until it is deleted, the next capture, or the next start.
    pub fn capture(&self, volumes: &[LocalVolume], rendezvous: &Rendezvous) -> Vec<CapturedVolume> {
        let failed = |volume_id, error: Error| CapturedVolume {
            volume_id,
            error: error.to_string(),
            ..CapturedVolume::default()
        };
        let mut results = Vec::new();
        let mut records = Vec::new();

        for volume in volumes {
            match self.prepare_capture(volume) {
                Ok(record) => records.push(record),
                Err(error) => results.push(failed(volume.id.clone(), error)),
            }
        }

        while !records.is_empty() {
            let ids = Vec::from_iter(
                records.iter().map(|_| format!("{CAPTURE_PREFIX}{:016x}", rand::random::<u64>())),
            );
            match self.take_marked_snapshots(&records, &ids, rendezvous) {
                Ok(captured_millis) => {
                    results.extend(records.drain(..).zip(ids).map(|(volume, snapshot_id)| {
                        CapturedVolume {
                            identity: directory::copy_identity(&volume.path)
                                .ok()
                                .flatten()
                                .unwrap_or_default(),
                            volume_id: volume.id,
                            error: String::new(),
                            snapshot_id,
                            captured_millis,
                        }
                    }))
                }
                Err(Failure { volume_id, error }) => {
                    records.retain(|volume| volume.id != volume_id);
                    results.push(failed(volume_id, error));
                }
            }
        }
        results
    }

    /// Takes the snapshots of a backup, and records in each volume what its files were like before.
    fn take_marked_snapshots(
        &self,
        volumes: &[Record],
        ids: &[String],
        rendezvous: &Rendezvous,
    ) -> Result<i64, Failure> {
        let marks = Vec::from_iter(volumes.iter().map(Record::read_write_mark));
        let captured_millis = self.take_snapshots(volumes, ids, TrashPolicy::Keep, rendezvous)?;

        for (volume, mark) in volumes.iter().zip(marks) {
            let _guard = self.lock(&volume.id);
            let write_mark = mark.map(|mark| mark.captured_at(captured_millis));
            let record = self.volumes.get(&volume.id);
            if let Err(error) =
                record.and_then(|own| self.volumes.write(&Record { write_mark, ..own }))
            {
                tracing::warn!(%error, volume = volume.id, "failed to record the time of a backup");
            }
        }
        Ok(captured_millis)
    }

    /// Deletes what a controller that has crashed has left of the last capture.
    fn prepare_capture(&self, volume: &LocalVolume) -> Result<Record> {
        for snapshot in self.snapshots.list() {
            if snapshot.id.starts_with(CAPTURE_PREFIX)
                && snapshot.state == State::Ready
                && snapshot.source.as_ref() == Some(&volume.id)
            {
                self.delete_snapshot(&snapshot.id)?;
            }
        }

        self.verify(volume)?;
        self.link_folder(&volume.id, None)?;
        self.complete_volume(&volume.id)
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

    /// Takes the snapshots `ids` of `volumes`, all or none. Returns their time in Unix milliseconds.
    fn take_snapshots(
        &self,
        volumes: &[Record],
        ids: &[String],
        policy: TrashPolicy,
        rendezvous: &Rendezvous,
    ) -> Result<i64, Failure> {
        self.ensure_room(volumes, policy)?;

        let mut snapshots = Vec::from_iter(volumes.iter().zip(ids).map(|(volume, id)| {
            let path = volume.root().join(format!("{SNAPSHOT_PREFIX}{id}"));
            Record {
                state: State::Filling,
                source: Some(volume.id.clone()),
                ..Record::new(id, path, volume.format, volume.capacity_bytes)
            }
        }));

        let result = self.fill_snapshots(volumes, &mut snapshots, policy, rendezvous);
        if result.is_err() {
            for snapshot in &snapshots {
                let _retried_at_the_next_start = host::remove_tree(&snapshot.path)
                    .and_then(|()| self.snapshots.remove(&snapshot.id));
            }
        }
        result
    }

    /// Estimates the snapshots before anything is copied or deleted. Small volumes get room first.
    fn ensure_room(&self, volumes: &[Record], policy: TrashPolicy) -> Result<(), Failure> {
        let mut sizes = Vec::new();
        for volume in volumes {
            // The image of a block volume is allocated in full, but its copy has holes.
            let bytes = if let Some(folder) = &volume.folder {
                folder.entries.iter().map(|entry| host::used_bytes(&folder.path.join(entry))).sum()
            } else if volume.format == Format::Block || host::has_reflinks(volume.root()) {
                None
            } else {
                host::used_bytes(self.open_files(volume).map_err(Failure::of(volume))?.path())
            };
            sizes.push((bytes.unwrap_or_default(), volume));
        }
        sizes.sort_by_key(|(bytes, _)| *bytes);

        let mut bytes_by_disk = HashMap::<_, u64>::new();
        for (bytes, volume) in sizes {
            let root = volume.root();
            let total = bytes_by_disk.entry(trash::device(root)).or_default();
            *total += bytes;

            let result = match policy {
                TrashPolicy::Empty => self.trash.ensure_free_space(root, *total),
                TrashPolicy::Keep => {
                    host::check_spare_space(root, *total).or(Err(Error::NoRoomForSnapshot(bytes)))
                }
            };
            result.map_err(Failure::of(volume))?;
        }
        Ok(())
    }

    fn fill_snapshots(
        &self,
        volumes: &[Record],
        snapshots: &mut [Record],
        policy: TrashPolicy,
        rendezvous: &Rendezvous,
    ) -> Result<i64, Failure> {
        let mut time_millis = self.clock.now().as_millisecond() - FILE_CLOCK_LAG_MILLIS;
        let mut destinations = Vec::new();
        let mut reflinks = Vec::new();

        for (volume, snapshot) in volumes.iter().zip(&mut *snapshots) {
            match self.begin_snapshot(volume, snapshot).map_err(Failure::of(volume))? {
                Some(destination) => destinations.push((volume, destination)),
                None => reflinks.push(Reflink { volume, snapshot: snapshot.clone() }),
            }
        }

        // One reflink is atomic by itself.
        let copies = Vec::from_iter(
            destinations.iter().map(|(volume, destination)| FileCopy { volume, destination }),
        );
        if !copies.is_empty() || reflinks.len() > 1 || !rendezvous.allows(CaptureStage::Released) {
            time_millis = self.copy_together(&copies, &reflinks, policy, rendezvous)?;
        }

        for (volume, snapshot) in volumes.iter().zip(snapshots) {
            snapshot.created_seconds = self.clock.now().as_second();
            snapshot.state = State::Ready;
            host::sync_file_system(&snapshot.path)
                .and_then(|()| self.snapshots.write(snapshot))
                .map_err(Failure::of(volume))?;
        }
        Ok(time_millis)
    }

    /// Creates a snapshot's directory. Returns where to copy the files, unless the image is reflinked.
    fn begin_snapshot(&self, volume: &Record, snapshot: &mut Record) -> Result<Option<Contents>> {
        self.snapshots.write(snapshot)?;
        host::remove_tree(&snapshot.path)?;
        fs::create_dir(&snapshot.path)?;

        if volume.format != Format::Directory && self.reflink_image(volume, snapshot)? {
            return Ok(None);
        }
        if volume.format != Format::Block {
            snapshot.format = Format::Directory;
        }
        self.open_files(snapshot).map(Some)
    }

    /// Returns `false` if the host's file system has no reflinks.
    fn reflink_image(&self, volume: &Record, snapshot: &Record) -> Result<bool> {
        // Include what the pods have written without fsync.
        match image::device(&volume.image_file())? {
            Some(device) if volume.format == Format::Block => File::open(device)?.sync_all()?,
            Some(_) => host::sync_file_system(self.open_files(volume)?.path())?,
            None => {}
        }

        let copy = File::create(snapshot.image_file())?;
        let is_cloned = rustix::fs::ioctl_ficlone(copy, File::open(volume.image_file())?).is_ok();
        if !is_cloned {
            fs::remove_file(snapshot.image_file())?;
        }
        Ok(is_cloned)
    }

    /// Copies the files that a volume has at one instant.
    pub(crate) fn copy_consistently(&self, volume: &Record, destination: &Contents) -> Result<()> {
        let copied = self.copy_together(
            &[FileCopy { volume, destination }],
            &[],
            TrashPolicy::Empty,
            &Rendezvous::alone(),
        );
        copied.map(drop).map_err(|failure| failure.error)
    }

    /// Copies what one or more volumes have at one instant, and returns that in Unix milliseconds.
    fn copy_together(
        &self,
        copies: &[FileCopy<'_>],
        reflinks: &[Reflink<'_>],
        policy: TrashPolicy,
        rendezvous: &Rendezvous,
    ) -> Result<i64, Failure> {
        let checkpoint = |destination: &Contents| match policy {
            TrashPolicy::Empty => self.checkpoint(destination),
            TrashPolicy::Keep if self.ctx.shutdown.is_cancelled() => Err(Error::Interrupted),
            TrashPolicy::Keep => host::check_spare_space(destination.path(), 0),
        };

        let sources = copies
            .iter()
            .map(|copy| self.open_files(copy.volume).map_err(Failure::of(copy.volume)));
        let sources: Vec<Contents> = sources.collect::<Result<_, _>>()?;
        let mut trees = Vec::from_iter(copies.iter().zip(&sources).map(|(copy, source)| {
            TreeCopy::new(source.path(), copy.destination.path())
                .only(source.entries())
                .with_open_inodes(|| open_inodes(&self.cgroups_of_users(&copy.volume.id)))
        }));

        let mut live_passes = || {
            let mut durations = Vec::new();
            for (index, FileCopy { volume, destination }) in copies.iter().enumerate() {
                // A write through a memory mapping changes `ctime` only if its page was clean.
                let settled_before = self.clock.now().as_second() - SETTLE_SECONDS;
                host::sync_file_system(sources[index].path()).map_err(Failure::of(volume))?;

                let started = self.clock.monotonic();
                let waited = trees[index]
                    .live_pass(settled_before, &|| checkpoint(destination))
                    .map_err(Failure::of(volume))?;
                durations.push((self.clock.monotonic() - started).saturating_sub(waited));
            }
            Ok(durations)
        };

        let mut last_passes = Vec::new();
        for _ in 0..MAX_LIVE_PASSES {
            let started = self.clock.monotonic();
            last_passes = live_passes()?;
            if self.clock.monotonic() - started < SHORT_PASS {
                break;
            }
        }
        rendezvous.reach(CaptureStage::Prepared);
        while !self.is_allowed_within(rendezvous, CaptureStage::Paused, CATCH_UP_INTERVAL) {
            last_passes = live_passes()?;
        }

        // The locks keep further pods from starting, and the volumes from being deleted.
        let mut volumes = Vec::from_iter(
            copies.iter().map(|copy| copy.volume).chain(reflinks.iter().map(|link| link.volume)),
        );
        volumes.sort_by_key(|volume| &volume.id);
        volumes.dedup_by_key(|volume| &volume.id);
        let _guards = Vec::from_iter(volumes.iter().map(|volume| self.lock(&volume.id)));
        for volume in &volumes {
            self.complete_volume(&volume.id).map_err(Failure::of(volume))?;
        }

        let slowest = copies.iter().zip(&last_passes).max_by_key(|(_, time)| **time);
        let blame_slowest = Failure::of(slowest.map_or(volumes[0], |(copy, _)| copy.volume));
        let pause = self.pause_users(&volumes, last_passes.iter().sum()).map_err(&blame_slowest)?;
        let paused_at = self.clock.now().as_millisecond();
        let pause_start = self.clock.monotonic();
        rendezvous.reach(CaptureStage::Paused);

        for (FileCopy { volume, destination }, tree) in copies.iter().zip(&mut trees) {
            let in_time = || match &pause {
                Some(pause) if self.clock.monotonic() >= pause.deadline => {
                    Err(Error::PauseTooLong(MAX_PAUSE))
                }
                _ => checkpoint(destination),
            };
            tree.last_pass(&in_time).map_err(Failure::of(volume))?;
        }
        for Reflink { volume, snapshot } in reflinks {
            if !self.reflink_image(volume, snapshot).map_err(Failure::of(volume))? {
                return Err(Failure::of(volume)(Error::Interrupted));
            }
        }

        if let Some(pause) = pause {
            let remaining = pause.deadline.saturating_sub(self.clock.monotonic());
            let have_all_paused =
                self.is_allowed_within(rendezvous, CaptureStage::Released, remaining);
            if !have_all_paused || !pause.is_intact().unwrap_or(false) {
                return Err(blame_slowest(Error::PauseTooLong(MAX_PAUSE)));
            }
            drop(pause);

            let pause_ms = (self.clock.monotonic() - pause_start).as_millis();
            tracing::info!(volume = volumes[0].id, pause_ms, "paused pods for a snapshot");
        }
        Ok(paused_at - FILE_CLOCK_LAG_MILLIS)
    }

    /// Waits at most `limit` for the other nodes. A shutdown discards the capture, so it need not wait.
    fn is_allowed_within(
        &self,
        rendezvous: &Rendezvous,
        stage: CaptureStage,
        limit: Duration,
    ) -> bool {
        let deadline = self.clock.monotonic() + limit;
        while !rendezvous.allows(stage) && !self.ctx.shutdown.is_cancelled() {
            if self.clock.monotonic() >= deadline {
                return false;
            }
            std::thread::sleep(RENDEZVOUS_POLL_INTERVAL);
        }
        true
    }

    /// Pauses the pods of `volumes` for work that is `expected` to take this long, if there are any.
    fn pause_users(&self, volumes: &[&Record], expected: Duration) -> Result<Option<Pause>> {
        let cgroups =
            Vec::from_iter(volumes.iter().flat_map(|volume| self.cgroups_of_users(&volume.id)));
        if cgroups.is_empty() {
            return Ok(None);
        }

        // Do not pause the pods for an attempt that cannot succeed.
        if expected > MAX_PAUSE {
            return Err(Error::PauseTooLong(MAX_PAUSE));
        }
        Pause::begin(cgroups, &self.clock).map(Some)
    }
}
