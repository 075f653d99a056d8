//! The trash, in which a deleted volume waits until it expires or its disk is needed (ADR 40).
//!
//! The volume's directory is renamed to `trash-ID`, which is atomic and needs no space. It is
//! renamed once more before it is deleted, so a half-deleted volume never returns.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::{Clock, ExpiryClock};
use parking_lot::Mutex;
use serde_json::json;
use wire::apiserver::TrashedVolume;

use crate::error::Result;
use crate::host::{self, if_exists};
use crate::record::{Deletion, Record, Records, State, TRASH_PREFIX};

/// The most volumes in the trash of one node.
const MAX_VOLUMES: usize = 1000;

/// The deleted volumes of this node. All methods block.
#[derive(Debug)]
pub struct Trash {
    /// Their records keep the paths that the volumes had.
    records: Records,
    retention: Duration,
    clock: Clock,
    expiry: ExpiryClock,
    /// Held for each rename and its record.
    renaming: Mutex<()>,
    /// Held while files are deleted, which can take minutes.
    deleting: Mutex<()>,
}

pub(crate) fn trashed_path(record: &Record) -> PathBuf {
    record.root().join(format!("{TRASH_PREFIX}{}", record.id))
}

fn deleting_path(record: &Record) -> PathBuf {
    record.root().join(format!("{TRASH_PREFIX}{}.partial", record.id))
}

/// Returns the file system that holds `path`, or would hold it.
pub(crate) fn device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.dev())
}

fn is_on(device_of_path: Option<u64>, record: &Record) -> bool {
    trashed_path(record)
        .symlink_metadata()
        .is_ok_and(|metadata| Some(metadata.dev()) == device_of_path)
}

impl Trash {
    pub(crate) fn new(records: Records, retention: Duration, clock: Clock) -> Self {
        Self {
            records,
            retention,
            expiry: ExpiryClock::new(clock.clone()),
            clock,
            renaming: Mutex::default(),
            deleting: Mutex::default(),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !self.retention.is_zero()
    }

    pub(crate) fn contains(&self, id: &str) -> Result<bool> {
        Ok(self.records.read(id)?.is_some())
    }

    /// Returns the records, oldest first.
    pub(crate) fn records(&self) -> Vec<Record> {
        let mut records = self.records.list();
        records
            .sort_by_key(|record| record.deletion.as_ref().map(|deletion| deletion.deleted_millis));
        records
    }

    fn describe(&self, record: &Record) -> TrashedVolume {
        let deletion = record.deletion.clone().unwrap_or_default();
        let deleted_seconds = deletion.deleted_millis / 1000;
        let identity = crate::directory::copy_identity(&trashed_path(record));
        TrashedVolume {
            id: record.id.clone(),
            format: client::local_volumes::VolumeFormat::from(record.format).into(),
            capacity_bytes: record.capacity_bytes.cast_signed(),
            used_bytes: deletion.used_bytes,
            namespace: deletion.namespace,
            namespace_uid: deletion.namespace_uid,
            claim: deletion.claim,
            claim_uid: deletion.claim_uid,
            storage_class: deletion.storage_class,
            identity: identity.ok().flatten().unwrap_or_default(),
            folder: record.folder.as_ref().map(|own| json!(own).to_string()).unwrap_or_default(),
            deleted_seconds,
            expires_seconds: deleted_seconds.saturating_add_unsigned(self.retention.as_secs()),
        }
    }

    /// Returns the volumes that can be restored, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<TrashedVolume> {
        let records = self.records();
        records
            .iter()
            .filter(|record| trashed_path(record).exists())
            .map(|record| self.describe(record))
            .collect()
    }

    /// Moves a complete volume that nothing uses into the trash.
    pub(crate) fn add(&self, record: &Record, deletion: Deletion) -> Result<()> {
        // A volume that was restored from a backup under its old name may be here already.
        if let Some(older) = self.records.read(&record.id)? {
            self.delete(&older)?;
        }

        let deletion = Some(Deletion {
            deleted_millis: self.clock.now().as_millisecond(),
            used_bytes: host::used_bytes(&record.path).unwrap_or_default(),
            last_write_millis: record.read_write_mark().map(|mark| mark.last_write_millis),
            ..deletion
        });
        let record = Record { state: State::Ready, operation: None, deletion, ..record.clone() };

        let _guard = self.renaming.lock();
        self.records.write(&record)?;
        fs::rename(&record.path, trashed_path(&record))?;
        Ok(host::sync_parent(&record.path)?)
    }

    /// Records a later deletion of a volume that has not left the trash, which restarts its retention.
    /// The data stays where it is: its PersistentVolume may be gone, so nothing would move it back.
    pub(crate) fn renew(&self, id: &str, deletion: &Deletion) -> Result<()> {
        let _guard = self.renaming.lock();
        let Some(mut record) = self.records.read(id)? else { return Ok(()) };

        let earlier = record.deletion.unwrap_or_default();
        record.deletion = Some(Deletion {
            deleted_millis: self.clock.now().as_millisecond(),
            used_bytes: earlier.used_bytes,
            last_write_millis: earlier.last_write_millis,
            ..deletion.clone()
        });
        self.records.write(&record)
    }

    /// Moves a volume back and records it in `volumes`, unless it is not here or its path is taken.
    pub(crate) fn restore(&self, id: &str, volumes: &Records) -> Result<()> {
        let _guard = self.renaming.lock();
        let Some(record) = self.records.read(id)? else { return Ok(()) };
        if record.path.exists() || !trashed_path(&record).exists() {
            return Ok(());
        }

        volumes.write(&Record { deletion: None, ..record.clone() })?;
        fs::rename(trashed_path(&record), &record.path)?;
        host::sync_parent(&record.path)?;
        tracing::info!(volume = id, "restored a volume from the trash");
        self.records.remove(id)
    }

    /// Moves the data of a volume in the trash to `path`.
    pub(crate) fn take(&self, record: &Record, path: &Path) -> Result<()> {
        let _guard = self.renaming.lock();
        fs::rename(trashed_path(record), path)?;
        host::sync_parent(path)?;
        self.records.remove(&record.id)
    }

    /// Deletes a volume for good, unless it has left the trash since `record` was read.
    fn delete(&self, record: &Record) -> Result<()> {
        let _deleting = self.deleting.lock();
        let is_current =
            || Ok::<_, crate::Error>(self.records.read(&record.id)?.as_ref() == Some(record));
        host::remove_tree(&deleting_path(record))?;

        let renaming = self.renaming.lock();
        if !is_current()? {
            return Ok(());
        }
        if if_exists(fs::rename(trashed_path(record), deleting_path(record)))?.is_some() {
            host::sync_parent(&record.path)?;
        }
        drop(renaming);

        host::remove_tree(&deleting_path(record))?;
        let _renaming = self.renaming.lock();
        if is_current()? { self.records.remove(&record.id) } else { Ok(()) }
    }

    /// A volume that cannot be deleted must not keep the others from being deleted.
    fn delete_or_warn(&self, record: &Record, reason: &str) {
        let volume = &record.id;
        match self.delete(record) {
            Ok(()) => tracing::info!(volume, reason, "deleted a volume from the trash"),
            Err(error) => {
                tracing::warn!(%error, volume, "failed to delete a volume from the trash")
            }
        }
    }

    /// Deletes the volumes that `is_selected` for good, and returns them.
    ///
    /// # Errors
    /// If one cannot be deleted.
    pub fn empty(
        &self,
        is_selected: impl Fn(&TrashedVolume) -> bool,
    ) -> Result<Vec<TrashedVolume>> {
        let mut deleted = Vec::new();
        for record in self.records().iter().filter(|record| trashed_path(record).exists()) {
            let volume = self.describe(record);
            if is_selected(&volume) {
                self.delete(record)?;
                deleted.push(volume);
            }
        }
        Ok(deleted)
    }

    /// Deletes what has expired, was half deleted, exceeds `MAX_VOLUMES`, or is on a disk that is
    /// nearly too full for new volumes. Call it regularly.
    pub fn prune(&self) {
        let cutoff = self.expiry.cutoff(self.retention).map(|time| time.as_millisecond());
        let is_expired = |record: &Record| {
            let deleted = record.deletion.as_ref().map_or(0, |deletion| deletion.deleted_millis);
            cutoff.is_some_and(|cutoff| deleted <= cutoff)
        };
        let mut records = self.records();
        let surplus = take_surplus(&mut records, MAX_VOLUMES);
        surplus.iter().for_each(|record| self.delete_or_warn(record, "too many volumes"));

        // The record of a volume whose disk is not mounted waits for that disk.
        for record in records.iter().filter(|record| record.root().exists()) {
            if is_expired(record) || deleting_path(record).exists() {
                self.delete_or_warn(record, "expired");
            } else if host::disk_space(record.root()).is_ok_and(|space| space.is_nearly_full()) {
                self.delete_or_warn(record, "low disk space");
            }
        }
    }

    /// Deletes the volumes on the disk of `path`, oldest first, while `is_needed`.
    pub fn free_space(&self, path: &Path, is_needed: impl Fn() -> bool) {
        let device = device(path);
        for record in self.records().iter().filter(|record| is_on(device, record)) {
            // A deletion that is under way may free enough.
            drop(self.deleting.lock());
            if !is_needed() {
                return;
            }
            self.delete_or_warn(record, "low disk space");
        }
        drop(self.deleting.lock());
    }

    /// Returns the space that the volumes on the disk of `path` occupy, in bytes.
    pub(crate) fn used_bytes(&self, path: &Path) -> u64 {
        let device = device(path);
        let records = self.records.list().into_iter().filter(|record| is_on(device, record));
        records
            .filter_map(|record| record.deletion)
            .map(|deletion| deletion.used_bytes)
            .fold(0, u64::saturating_add)
    }

    /// Like [`host::check_free_space`], but first deletes volumes if that helps. A request that can
    /// never fit deletes nothing.
    pub(crate) fn ensure_free_space(&self, path: &Path, bytes: u64) -> Result<()> {
        let check = || host::check_free_space(path, bytes);
        if check().is_ok() {
            return Ok(());
        }

        if host::disk_space(path)?.usable_after_freeing(self.used_bytes(path)) > bytes {
            self.free_space(path, || check().is_err());
        }
        check()
    }
}

/// Removes records until `limit` remain, each time the oldest of the namespace with the most.
fn take_surplus(records: &mut Vec<Record>, limit: usize) -> Vec<Record> {
    let namespace =
        |record: &Record| record.deletion.as_ref().map(|deletion| deletion.namespace.clone());
    let mut counts = HashMap::<_, usize>::new();
    records.iter().for_each(|record| *counts.entry(namespace(record)).or_default() += 1);

    let mut surplus = Vec::new();
    while records.len() > limit {
        let most = counts.values().max().copied();
        let is_largest = |record: &Record| counts.get(&namespace(record)).copied() == most;
        let record = records.remove(records.iter().position(is_largest).unwrap_or_default());
        counts.entry(namespace(&record)).and_modify(|count| *count -= 1);
        surplus.push(record);
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Format;

    struct Disk {
        dir: tempfile::TempDir,
    }

    impl Disk {
        /// Returns a disk whose trash has the volumes `a`, `b` and `c`, deleted in this order.
        fn new() -> Self {
            let disk = Self { dir: tempfile::tempdir().unwrap() };
            let trash = disk.trash(3600);
            for (deleted_millis, id) in
                (trash.clock.now().as_millisecond() - 3..).zip(["a", "b", "c"])
            {
                let record = disk.record(id);
                fs::create_dir(&record.path).unwrap();
                fs::write(record.path.join("table"), vec![1; 100_000]).unwrap();
                trash.add(&record, Deletion::default()).unwrap();

                let mut record = trash.records.get(id).unwrap();
                record.deletion.as_mut().unwrap().deleted_millis = deleted_millis;
                trash.records.write(&record).unwrap();
            }
            disk
        }

        fn record(&self, id: &str) -> Record {
            Record::new(id, self.dir.path().join(id), Format::Directory, 0)
        }

        fn trash(&self, retention_s: u64) -> Trash {
            let records = Records(self.dir.path().join("records"));
            Trash::new(records, Duration::from_secs(retention_s), Clock::system())
        }

        fn ids(&self) -> Vec<String> {
            self.trash(3600).list().into_iter().map(|volume| volume.id).collect()
        }
    }

    #[test]
    fn volume_does_not_expire_because_the_clock_is_wrong_for_a_moment() {
        let disk = Disk::new();
        let retention = Duration::from_hours(24);
        let now = Clock::system().now();
        let clock = Clock::manual(now + retention * 40);
        let trash = Trash::new(Records(disk.dir.path().join("records")), retention, clock.clone());

        for _ in 0..2 {
            trash.prune();
            assert_eq!(disk.ids().len(), 3);
            clock.set(now);
        }
        clock.advance(retention);
        trash.prune();
        assert!(disk.ids().is_empty());
    }

    #[test]
    fn space_is_freed_oldest_first_and_only_if_that_helps() {
        let disk = Disk::new();
        let trash = disk.trash(3600);
        assert!(trash.used_bytes(disk.dir.path()) >= 300_000);

        assert!(trash.ensure_free_space(disk.dir.path(), u64::MAX / 2).is_err());
        trash.free_space(Path::new("/proc"), || true);
        assert_eq!(disk.ids(), ["a", "b", "c"]);

        trash.free_space(disk.dir.path(), || disk.ids().len() > 1);
        assert_eq!(disk.ids(), ["c"]);
    }

    #[test]
    fn half_deleted_volume_never_returns_and_expired_ones_leave_nothing() {
        let disk = Disk::new();
        let record = disk.record("a");
        fs::rename(trashed_path(&record), deleting_path(&record)).unwrap();

        let trash = disk.trash(3600);
        trash.restore("a", &Records(disk.dir.path().join("volumes"))).unwrap();
        assert!(!record.path.exists());

        trash.prune();
        assert!(!deleting_path(&record).exists());
        assert_eq!(disk.ids(), ["b", "c"]);

        disk.trash(0).prune();
        assert!(trash.records().is_empty());
        assert_eq!(fs::read_dir(disk.dir.path()).unwrap().count(), 1, "only `records` is left");
    }

    #[test]
    fn namespace_with_many_volumes_displaces_only_its_own() {
        let record = |(id, namespace): (&str, &str)| Record {
            deletion: Some(Deletion { namespace: namespace.into(), ..Deletion::default() }),
            ..Record::new(id, PathBuf::new(), Format::Directory, 0)
        };
        let mut records = [("a", "shop"), ("b", "ci"), ("c", "ci"), ("d", "ci")].map(record).into();

        let surplus = take_surplus(&mut records, 2);
        assert_eq!(surplus.iter().map(|record| &record.id).collect::<Vec<_>>(), ["b", "c"]);
    }
}
