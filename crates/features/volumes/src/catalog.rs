//! What a backup target holds, and whether that can be restored.
//!
//! | Path | Contents |
//! |---|---|
//! | `recovery-points/NAMESPACE/ID.json` | A [`Point`], written last. |
//! | `recovery-points/NAMESPACE/ID.objects` | The namespace's objects, gzipped and encrypted with age. |
//! | `volumes/NAMESPACE/CLAIM/VOLUME/` | A restic repository. One that replaces a damaged one ends in a number. |
//! | `volume-checks/NAMESPACE/CLAIM/VOLUME.json` | Its `CheckRecord`. |
//! | `volume-index/NAMESPACE/CLAIM/VOLUME/SNAPSHOT.json` | A backup of 0.2.0, which is read as a point. |
//! | `images/STORE/DIGEST` | A blob of the cluster's registry, encrypted with age. |
//!
//! A node can only add files to the repositories of its own volumes.

pub(crate) mod order;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::undeleted_claims::former_uids;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::recovery_point::Trigger;
use serde::{Deserialize, Serialize};

pub use reader::CatalogReader;
pub(crate) use reader::{is_digest, read_repository, sha256};

const POINTS_DIR: &str = "recovery-points";
const LEGACY_INDEX_DIR: &str = "volume-index";
pub(crate) const REPOSITORIES_DIR: &str = "volumes";
pub(crate) const CHECKS_DIR: &str = "volume-checks";
/// Has an empty file for each snapshot that restic must still forget. It is inside a repository.
pub(crate) const TOMBSTONES_DIR: &str = "expired";
/// The directory with the blobs of pushed images.
pub const IMAGES_DIR: &str = "images";

/// The manifest of one backup of a namespace.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Point {
    /// The UID of the RecoveryPoint that asked for it.
    pub id: String,
    /// The name of that object.
    pub name: String,
    /// The cluster that took it. `None` for a backup of 0.2.0.
    pub cluster_id: Option<String>,
    /// Identifies the password that opens it. `None` for a backup of 0.2.0.
    pub key_id: Option<String>,
    /// What the clock showed when it began. See [`Self::time`].
    pub created_at: Timestamp,
    /// Its place among the points of its namespace in this target. `None` for one of 0.3.0.
    #[serde(default)]
    pub sequence: Option<Sequence>,
    /// What to add to its times, because they contradict that place.
    #[serde(skip)]
    pub correction: SignedDuration,
    /// The store's revision when its objects were read. Zero for a point of 0.3.0.
    #[serde(default)]
    pub revision: i64,
    /// Why it was taken.
    pub trigger: Trigger,
    /// The metadata of the Namespace. 0.2.0 recorded only the name.
    pub namespace: ObjectMeta,
    /// The SHA-256 digest of the file with the objects.
    pub objects_digest: Option<String>,
    /// The path and size of each blob of the pushed images.
    pub images: BTreeMap<String, u64>,
    /// The volumes that were saved.
    pub volumes: Vec<VolumeBackup>,
    /// The volumes that were not.
    pub failed_volumes: Vec<FailedVolume>,
    /// Why objects or images were not.
    pub errors: Vec<String>,
}

/// The place of a point in the order in which they were taken, whatever the clock showed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sequence {
    /// It is higher than that of every earlier point.
    pub number: u64,
    /// The highest time among the earlier points that have no number.
    pub follows: Option<Timestamp>,
}

/// The backup of one volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeBackup {
    /// The claim, as it was then.
    pub claim: PersistentVolumeClaim,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The node that had the volume.
    pub node: String,
    /// The path of the repository below `volumes`.
    pub repository: String,
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// Identifies the copy on the node that was read. `None` for a backup of 0.2.0.
    pub identity: Option<String>,
    /// The backup has all writes from before this time, by the node's clock.
    pub captured_at: Timestamp,
    /// Whether it was read while its pods wrote, and so is not crash-consistent.
    pub is_live: bool,
    /// The other claims of its pods, which belong into the same pause.
    pub companions: Vec<String>,
}

/// A volume that a point lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FailedVolume {
    /// The name of its claim.
    pub claim: String,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The cause.
    pub message: String,
}

/// Returns the UID of a namespace, and those that it had before it was undeleted or restored.
pub(crate) fn lineage(namespace: &ObjectMeta) -> impl Iterator<Item = &str> {
    namespace.uid.as_deref().into_iter().chain(former_uids(namespace))
}

impl Point {
    /// Returns the name of its namespace.
    #[must_use]
    pub fn namespace_name(&self) -> &str {
        self.namespace.name.as_deref().unwrap_or_default()
    }

    /// Returns when it began. These times are in the order in which the points were taken.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.created_at.checked_add(self.correction).unwrap_or(self.created_at)
    }

    /// Returns the latest time at which it may have begun.
    pub(crate) fn latest_time(&self) -> Timestamp {
        self.time().max(self.created_at)
    }

    /// Returns whether it may be older than its times say, because its clock was ahead. The
    /// corrected time of one from 1970 may come from a clock that was ahead too.
    pub(crate) fn may_be_postdated(&self, now: Timestamp) -> bool {
        const MAX_SKEW: SignedDuration = SignedDuration::from_mins(5);
        let captures = self.volumes.iter().map(|backup| backup.captured_at);
        let latest = captures.fold(self.created_at, Timestamp::max);
        !self.correction.is_zero() || latest.duration_since(now) > MAX_SKEW
    }

    /// Returns the names of all its claims, also of those that have failed.
    pub(crate) fn claims(&self) -> impl Iterator<Item = &str> {
        let failed = self.failed_volumes.iter().map(|failed| failed.claim.as_str());
        self.volumes.iter().map(VolumeBackup::claim_name).chain(failed)
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.cluster_id.is_none()
    }

    /// Returns whether it is a backup of `namespace`, and not of another one with that name.
    /// `has_volume` says whether that namespace has the PersistentVolume of a name.
    pub(crate) fn belongs_to(
        &self,
        namespace: &ObjectMeta,
        has_volume: impl Fn(&str) -> bool,
    ) -> bool {
        if self.namespace.name != namespace.name {
            return false;
        }

        // 0.2.0 recorded no UID, but two namespaces never have one name at the same time.
        if self.is_legacy() {
            let existed =
                namespace.creation_timestamp.as_ref().is_some_and(|time| time.0 <= self.created_at);
            return existed || self.volumes.iter().any(|backup| has_volume(&backup.volume));
        }
        lineage(&self.namespace).any(|uid| lineage(namespace).any(|other| other == uid))
    }

    pub(crate) fn backup_of(&self, claim: &str) -> Option<&VolumeBackup> {
        self.volumes.iter().find(|backup| backup.claim_name() == claim)
    }

    pub(crate) fn manifest_path(&self) -> String {
        match self.volumes.first() {
            Some(backup) if self.is_legacy() => {
                format!("{LEGACY_INDEX_DIR}/{}/{}.json", backup.repository, self.id)
            }
            _ => format!("{POINTS_DIR}/{}/{}.json", self.namespace_name(), self.id),
        }
    }

    pub(crate) fn objects_path(&self) -> String {
        format!("{POINTS_DIR}/{}/{}.objects", self.namespace_name(), self.id)
    }
}

impl VolumeBackup {
    /// Returns the name of the claim.
    #[must_use]
    pub fn claim_name(&self) -> &str {
        self.claim.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns the start of the snapshot's ID, as restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        self.snapshot.get(..8).unwrap_or(&self.snapshot)
    }
}

/// What a listing says about a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FileInfo {
    pub(crate) bytes: u64,
    pub(crate) modified_seconds: i64,
}

/// The result of the last check of a repository. It counts only while the files are as it lists them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CheckRecord {
    /// The files that were checked.
    pub(crate) files: BTreeMap<String, FileInfo>,
    pub(crate) checked_at: Option<Timestamp>,
    /// Why the check has failed.
    pub(crate) damage: Option<String>,
    /// The file that the next check reads first. It stays at a corrupt one.
    pub(crate) next_file: String,
    /// Since when the volume is known to be deleted.
    pub(crate) unused_since: Option<Timestamp>,
}

/// One restic repository, as it was just listed.
#[derive(Debug, Clone, Default)]
pub(crate) struct RepositoryState {
    /// By their paths in the repository, without locks.
    pub(crate) files: BTreeMap<String, FileInfo>,
    /// The IDs of expired snapshots.
    pub(crate) tombstones: BTreeSet<String>,
    pub(crate) record: CheckRecord,
}

/// Whether a backup can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Integrity {
    /// It has passed a check, and no file has changed since.
    Verified,
    /// It has not been checked in its present state.
    Unchecked,
    /// It may not restore, for this reason.
    Damaged(String),
}

impl RepositoryState {
    pub(crate) fn integrity(&self) -> Integrity {
        if let Some(damage) = &self.record.damage {
            return Integrity::Damaged(damage.clone());
        }

        let mut integrity = Integrity::Verified;
        for (path, checked) in &self.record.files {
            match self.files.get(path) {
                Some(found) if found == checked => {}
                Some(found) if found.bytes == checked.bytes => integrity = Integrity::Unchecked,
                _ => {
                    return Integrity::Damaged(format!(
                        "its file {path} is missing or has another size"
                    ));
                }
            }
        }
        integrity
    }

    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self.integrity(), Integrity::Damaged(_))
    }
}

/// The contents of one target.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// The bucket, or the directory with its host.
    pub location: String,
    /// Oldest first.
    pub points: Vec<Arc<Point>>,
    pub(crate) repositories: BTreeMap<String, RepositoryState>,
    /// The size of each blob of an image, by its path.
    pub(crate) images: BTreeMap<String, u64>,
    /// The SHA-256 digest of each file with objects, by its path.
    pub(crate) objects: BTreeMap<String, String>,
    /// The files that Ironclad has not written, or cannot read.
    pub stray_files: Vec<String>,
    /// Those of them that are named like a manifest, with the time of their last change.
    pub(crate) damaged_manifests: BTreeMap<String, Timestamp>,
}

impl Catalog {
    /// Returns whether the backup of a volume can be restored.
    #[must_use]
    pub fn integrity(&self, backup: &VolumeBackup) -> Integrity {
        let snapshot = format!("snapshots/{}", backup.snapshot);
        let repository = self
            .repositories
            .get(&backup.repository)
            .filter(|found| found.files.contains_key(&snapshot));
        let Some(repository) = repository else {
            return Integrity::Damaged("its snapshot is missing".to_owned());
        };

        match repository.integrity() {
            Integrity::Verified if !repository.record.files.contains_key(&snapshot) => {
                Integrity::Unchecked
            }
            integrity => integrity,
        }
    }

    pub(crate) fn is_damaged(&self, backup: &VolumeBackup) -> bool {
        matches!(self.integrity(backup), Integrity::Damaged(_))
    }

    /// Returns whether `point` has undamaged backups of all companions of `backup`.
    pub(crate) fn has_companions(&self, point: &Point, backup: &VolumeBackup) -> bool {
        backup
            .companions
            .iter()
            .all(|claim| point.backup_of(claim).is_some_and(|other| !self.is_damaged(other)))
    }

    /// Returns a file with objects or images of `point` that is missing or has changed.
    #[must_use]
    pub fn lost_file(&self, point: &Point) -> Option<String> {
        if point.objects_digest.is_some()
            && self.objects.get(&point.objects_path()) != point.objects_digest.as_ref()
        {
            return Some(point.objects_path());
        }

        let lost = point.images.iter().find(|(path, bytes)| self.images.get(*path) != Some(bytes));
        lost.map(|(path, _)| path.clone())
    }

    /// Returns each backup of a volume with its point, oldest first.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = (&Arc<Point>, &VolumeBackup)> {
        self.points.iter().flat_map(|point| point.volumes.iter().map(move |backup| (point, backup)))
    }

    /// Returns the repository for a new backup of the volume `NAMESPACE/CLAIM/VOLUME`. restic would
    /// take lost data for saved, so a damaged repository gets a successor. So does one that
    /// has vanished since its `last_use`, because its files may still be put back.
    pub(crate) fn repository_for(
        &self,
        volume: &str,
        key_id: &str,
        last_use: Option<Timestamp>,
    ) -> String {
        let is_usable = |name: &String| {
            let has_other_key = self.backups().any(|(point, backup)| {
                backup.repository == *name && point.key_id.as_ref().is_some_and(|id| id != key_id)
            });
            !has_other_key && !self.repositories.get(name).is_some_and(RepositoryState::is_damaged)
        };

        let last =
            self.backups().rfind(|(_, backup)| backup.repository.split('_').next() == Some(volume));
        let mut known = Vec::from_iter(last.map(|(_, backup)| backup.repository.clone()));
        known.retain(|name| self.repositories.contains_key(name));
        known.push(match last_use {
            Some(time) if !self.repositories.contains_key(volume) => {
                format!("{volume}_{}", time.as_second())
            }
            _ => volume.to_owned(),
        });

        let successors = (2_u32..).map(|number| format!("{volume}_{number}"));
        known.into_iter().chain(successors).find(is_usable).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vanished_repository_is_not_created_again() {
        let empty = Catalog::default();
        assert_eq!(empty.repository_for("a/b/c", "", None), "a/b/c");
        assert_eq!(empty.repository_for("a/b/c", "", Timestamp::from_second(77).ok()), "a/b/c_77");
    }
}
