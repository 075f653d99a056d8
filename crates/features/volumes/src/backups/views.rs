//! Derives the `RecoveryPoint` objects of a namespace from what the targets hold. All of it is pure.

use std::collections::BTreeSet;

use host::settings::BackupConfig;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::backup_report::{MAX_ORPHANED_POINTS, PointSummary};
use kinds::condition::{self, printable};
use kinds::recovery_point::{
    BackupState, PointPhase, PointVolume, RecoveryPoint, RecoveryPointSpec, RecoveryPointStatus,
    VERIFIED,
};
use kinds::{Condition, ConditionStatus};

use super::health;
use crate::catalog::{Catalog, FailedVolume, Integrity, Point};

/// How old `checkTime` may get in the newest point of a volume.
const REFRESH_AGE: SignedDuration = SignedDuration::from_mins(4);

/// How many failed requests of a namespace stay. The delay before a retry grows with their number.
const KEPT_FAILURES: usize = 7;

/// One change to the API.
#[derive(Debug)]
pub(super) enum Write {
    Create(RecoveryPoint),
    UpdateStatus(RecoveryPoint),
    Delete(RecoveryPoint),
}

pub(super) fn failed(volume: &FailedVolume) -> PointVolume {
    PointVolume {
        claim_name: volume.claim.clone(),
        volume_name: volume.volume.clone(),
        state: BackupState::Failed,
        crash_consistent: false,
        message: volume.message.clone(),
    }
}

/// Returns the status of a point that `catalog` has.
pub(super) fn status(
    point: &Point,
    catalog: &Catalog,
    config: &BackupConfig,
    now: Timestamp,
) -> RecoveryPointStatus {
    let saved = point.volumes.iter().map(|backup| {
        let (state, message) = match catalog.integrity(backup) {
            Integrity::Verified => (BackupState::Verified, String::new()),
            Integrity::Unchecked => (BackupState::Unknown, String::new()),
            Integrity::Damaged(damage) => (BackupState::Damaged, printable(&damage)),
        };
        PointVolume {
            claim_name: backup.claim_name().to_owned(),
            volume_name: backup.volume.clone(),
            state,
            crash_consistent: !backup.is_live,
            message,
        }
    });
    let volumes = Vec::from_iter(saved.chain(point.failed_volumes.iter().map(failed)));

    let mut problems = point.errors.clone();
    problems.extend(catalog.lost_file(point).map(|path| format!("{path} is missing or damaged")));
    let broken = volumes.iter().filter(|volume| volume.state > BackupState::Unknown);
    problems.extend(broken.map(|volume| format!("{}: {}", volume.claim_name, volume.message)));
    let message = printable(&problems.join("; "));

    let is_complete = point.errors.is_empty() && point.failed_volumes.is_empty();
    let (verified, reason) = if !is_complete {
        (ConditionStatus::False, "Partial")
    } else if !problems.is_empty() {
        (ConditionStatus::False, "Damaged")
    } else if volumes.iter().any(|volume| volume.state == BackupState::Unknown) {
        (ConditionStatus::Unknown, "NotChecked")
    } else {
        (ConditionStatus::True, "ReadBack")
    };

    RecoveryPointStatus {
        phase: if is_complete { PointPhase::Complete } else { PointPhase::Partial },
        conditions: vec![Condition::new(VERIFIED, verified, reason.to_owned(), &message, now)],
        message,
        time: Some(kinds::Time(point.time())),
        location: catalog.location.clone(),
        volumes,
        check_time: Some(now.into()),
        overdue_time: health::overdue_time(point.created_at, config).map(Into::into),
    }
}

/// Returns the points that belong to none of `namespaces`, and so have no objects. `has_volume` says whether a
/// namespace has the PersistentVolume of a name.
pub(super) fn orphaned_points(
    catalogs: &[Catalog],
    namespaces: &[ObjectMeta],
    has_volume: impl Fn(&str, &str) -> bool,
    config: &BackupConfig,
    now: Timestamp,
) -> Vec<PointSummary> {
    let mut found = BTreeSet::new();
    let mut orphans = Vec::new();

    for catalog in catalogs {
        for point in &catalog.points {
            let name = point.namespace_name();
            let is_shown = namespaces
                .iter()
                .any(|namespace| point.belongs_to(namespace, |volume| has_volume(name, volume)));
            if !is_shown && found.insert(&point.id) {
                orphans.push(PointSummary::new(
                    name,
                    &point.name,
                    status(point, catalog, config, now),
                ));
            }
        }
    }

    orphans.sort_by_key(|point| std::cmp::Reverse(point.time));
    orphans.truncate(MAX_ORPHANED_POINTS);
    orphans
}

/// What the objects of one namespace are derived from.
pub(super) struct Views<'a> {
    pub(super) namespace: &'a ObjectMeta,
    /// The names of its PersistentVolumes.
    pub(super) volumes: BTreeSet<&'a str>,
    /// They must have been listed before the catalogs were read. Oldest first.
    pub(super) objects: &'a [&'a RecoveryPoint],
    pub(super) catalogs: &'a [Catalog],
    pub(super) config: &'a BackupConfig,
    pub(super) now: Timestamp,
}

impl Views<'_> {
    pub(super) fn writes(&self) -> Vec<Write> {
        let mut writes = Vec::new();
        let mut found = BTreeSet::new();
        let mut newest = None;

        for catalog in self.catalogs {
            let mut without_newest = self.volumes.clone();
            for point in catalog.points.iter().rev() {
                if !point.belongs_to(self.namespace, |name| self.volumes.contains(name))
                    || !found.insert(point.id.as_str())
                {
                    continue;
                }
                newest = newest.max(Some(point.time()));

                let mut is_newest_of_a_volume = false;
                for backup in &point.volumes {
                    is_newest_of_a_volume |= without_newest.remove(backup.volume.as_str());
                }

                let status = status(point, catalog, self.config, self.now);
                match self.objects.iter().find(|object| object.id() == point.id) {
                    None => writes.push(Write::Create(self.new_object(point, status))),
                    Some(object) if object.is_outstanding() => {}
                    Some(object) => {
                        let max_age =
                            if is_newest_of_a_volume { REFRESH_AGE } else { SignedDuration::MAX };
                        writes.extend(self.update(object, status, max_age));
                    }
                }
            }
        }

        let absent = self
            .objects
            .iter()
            .rev()
            .filter(|object| !object.is_outstanding() && !found.contains(object.id()));
        let (failed, unlisted): (Vec<&RecoveryPoint>, Vec<_>) =
            absent.copied().partition(|object| object.status.phase == PointPhase::Failed);
        writes.extend(failed.into_iter().skip(KEPT_FAILURES).cloned().map(Write::Delete));
        writes.extend(unlisted.into_iter().filter_map(|object| self.withdraw(object, newest)));
        writes
    }

    fn new_object(&self, point: &Point, status: RecoveryPointStatus) -> RecoveryPoint {
        let is_taken =
            self.objects.iter().any(|object| object.metadata.name.as_ref() == Some(&point.name));
        let name = if is_taken { &point.id } else { &point.name };

        RecoveryPoint {
            metadata: ObjectMeta {
                namespace: self.namespace.name.clone(),
                name: Some(name.clone()),
                ..ObjectMeta::default()
            },
            spec: RecoveryPointSpec { trigger: point.trigger, existing: Some(point.id.clone()) },
            status,
        }
    }

    /// Writes a status if more than its times differ, or the last check is older than `max_age`.
    fn update(
        &self,
        object: &RecoveryPoint,
        mut status: RecoveryPointStatus,
        max_age: SignedDuration,
    ) -> Option<Write> {
        let old = &object.status;
        for new in std::mem::replace(&mut status.conditions, old.conditions.clone()) {
            condition::set(&mut status.conditions, new);
        }

        let is_stale =
            old.check_time.is_none_or(|time| self.now.duration_since(time.0).abs() > max_age);
        let has_changed =
            *old != RecoveryPointStatus { check_time: old.check_time, ..status.clone() };
        (is_stale || has_changed)
            .then(|| Write::UpdateStatus(RecoveryPoint { status, ..object.clone() }))
    }

    /// Handles an object whose manifest no catalog has. `newest` is the time of the last that has one.
    fn withdraw(&self, object: &RecoveryPoint, newest: Option<Timestamp>) -> Option<Write> {
        let mut status = object.status.clone();
        let Some(time) = status.time.map(|time| time.0) else {
            return Some(Write::Delete(object.clone()));
        };

        let is_listed = self.catalogs.iter().any(|catalog| catalog.location == status.location);
        let is_old = self.now.duration_since(time).as_hours()
            > i64::from(self.config.keep_deleted_days) * 24;
        let has_volume =
            status.volumes.iter().any(|volume| self.volumes.contains(volume.volume_name.as_str()));
        if (newest > Some(time) || !has_volume) && (is_listed || is_old) {
            return Some(Write::Delete(object.clone()));
        }

        let location = &status.location;
        let (state, verified, reason, message) = if is_listed {
            (
                BackupState::Damaged,
                ConditionStatus::False,
                "Missing",
                format!("{location} has lost its manifest"),
            )
        } else {
            (
                BackupState::Unknown,
                ConditionStatus::Unknown,
                "OutOfReach",
                format!("the volume controller cannot read {location}"),
            )
        };

        for volume in status.volumes.iter_mut().filter(|volume| volume.state != BackupState::Failed)
        {
            volume.state = state;
            volume.message.clone_from(&message);
        }
        status.conditions =
            vec![Condition::new(VERIFIED, verified, reason.to_owned(), &message, self.now)];
        status.message = message;
        self.update(object, status, SignedDuration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_of_deleted_namespaces_are_reported_even_if_the_name_is_in_use_again() {
        let namespace = |name: &str, uid: &str| ObjectMeta {
            name: Some(name.to_owned()),
            uid: Some(uid.to_owned()),
            ..ObjectMeta::default()
        };
        let points =
            [("shop", "former"), ("shop", "own"), ("blog", "deleted")].map(|(name, uid)| Point {
                id: uid.to_owned(),
                name: uid.to_owned(),
                cluster_id: Some("cluster".to_owned()),
                namespace: namespace(name, uid),
                ..Point::default()
            });
        let catalog = Catalog { points: points.map(Into::into).into(), ..Catalog::default() };

        let orphans = orphaned_points(
            &[catalog.clone(), catalog],
            &[namespace("shop", "own")],
            |_, _| false,
            &BackupConfig::default(),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(Vec::from_iter(orphans.iter().map(|point| &point.name)), ["former", "deleted"]);
    }
}
