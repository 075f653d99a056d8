//! Decides what to check and what to delete in the backups of a namespace. All of it is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use collect_btree::CollectBTree as _;
use host::settings::BackupConfig;
use jiff::{SignedDuration, Timestamp};
use kinds::recovery_point::Trigger;

use crate::catalog::{Catalog, Integrity, Point, RepositoryState, VolumeBackup};

/// How often a repository without new backups is checked.
const CHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// How long the backups of a deleted claim stay, whatever their size.
const QUOTA_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(3 * 24);

/// What the upkeep of one namespace depends on.
pub(crate) struct Upkeep<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) catalog: &'a Catalog,
    /// The name of the claim of each existing PersistentVolume.
    pub(crate) volumes: &'a BTreeMap<String, String>,
    /// Whether a restore or a recovery may still need any backup.
    pub(crate) is_restoring: bool,
    /// The IDs of the points with objects that a restore has left out.
    pub(crate) unfinished_points: &'a [&'a str],
    pub(crate) cluster_id: &'a str,
    pub(crate) key_id: &'a str,
    pub(crate) config: &'a BackupConfig,
    pub(crate) now: Timestamp,
    /// Whether `now` may make anything expire.
    pub(crate) trusts_clock: bool,
}

/// One change to the target.
#[derive(Debug)]
pub(crate) enum Step {
    Check {
        repository: String,
    },
    /// Record since when the volume is deleted, or that it exists again.
    MarkUnused {
        repository: String,
        since: Option<Timestamp>,
    },
    /// Take the backups of these volumes out of a point.
    ExpireVolumes {
        point: Arc<Point>,
        volumes: Vec<String>,
    },
    ExpirePoint(Arc<Point>),
    /// Delete snapshots that have expired.
    Forget {
        repository: String,
        snapshots: Vec<String>,
    },
    /// Delete a repository whose snapshots have all expired.
    Delete {
        repository: String,
    },
}

/// The backups of one volume with their points, oldest first.
type Series<'a> = Vec<(&'a Arc<Point>, &'a VolumeBackup)>;

impl Upkeep<'_> {
    pub(crate) fn next_step(&self) -> Option<Step> {
        let mut series = BTreeMap::<&str, Series<'_>>::new();
        for (point, backup) in self.catalog.backups().filter(|(point, _)| self.is_own(point)) {
            series.entry(&backup.volume).or_default().push((point, backup));
        }

        for (volume, backups) in &series {
            for (name, state) in self.repositories(backups) {
                let record = &state.record;
                let is_due = record
                    .checked_at
                    .is_none_or(|time| self.now.duration_since(time).abs() >= CHECK_INTERVAL);
                if is_due || record.files != state.files {
                    return Some(Step::Check { repository: name.to_owned() });
                }

                let is_unused = !self.volumes.contains_key(*volume);
                if is_unused != record.unused_since.is_some() && (self.trusts_clock || !is_unused) {
                    return Some(Step::MarkUnused {
                        repository: name.to_owned(),
                        since: is_unused.then_some(self.now),
                    });
                }
            }
        }

        if self.is_restoring { None } else { self.expire(&series).or_else(|| self.delete_data()) }
    }

    /// A cluster that has taken a target over leaves the backups of other clusters alone.
    fn is_own(&self, point: &Point) -> bool {
        if point.namespace_name() != self.namespace {
            return false;
        }

        let is_signed = |point: &Point| {
            point.cluster_id.as_deref() == Some(self.cluster_id)
                && point.key_id.as_deref() == Some(self.key_id)
        };
        let is_own_volume = |legacy: &VolumeBackup| {
            self.volumes.contains_key(&legacy.volume)
                || self
                    .catalog
                    .backups()
                    .any(|(point, backup)| backup.volume == legacy.volume && is_signed(point))
        };
        if point.is_legacy() { point.volumes.iter().all(is_own_volume) } else { is_signed(point) }
    }

    fn repositories(&self, backups: &Series<'_>) -> BTreeMap<&str, &RepositoryState> {
        let found = backups
            .iter()
            .filter_map(|(_, backup)| self.catalog.repositories.get_key_value(&backup.repository));
        found.map(|(name, state)| (name.as_str(), state)).collect_map()
    }

    fn is_verified(&self, backup: &VolumeBackup) -> bool {
        self.catalog.integrity(backup) == Integrity::Verified
    }

    fn deleted_retention(&self) -> SignedDuration {
        SignedDuration::from_hours(i64::from(self.config.keep_deleted_days) * 24)
    }

    fn expire(&self, series: &BTreeMap<&str, Series<'_>>) -> Option<Step> {
        let expired_volumes = self.expired_volumes(series);
        let mut kept = self.unfinished_points.iter().copied().collect_set();
        for (_, backups) in series.iter().filter(|(volume, _)| !expired_volumes.contains(**volume))
        {
            kept.extend(self.kept_points(backups));
        }

        // These also serve a namespace without volumes, or one whose volumes all fail.
        let points = Vec::from_iter(
            self.catalog
                .points
                .iter()
                .filter(|point| self.is_own(point) && point.trigger != Trigger::Manual),
        );
        let triggers = points.iter().map(|point| point.trigger).collect_set();
        let last = triggers.into_iter().flat_map(|trigger| {
            points.iter().rev().filter(move |point| point.trigger == trigger).take(self.config.keep)
        });
        let recent = last.filter(|point| {
            let is_old = self.now.duration_since(point.latest_time()) >= self.deleted_retention();
            !(point.is_legacy() || (self.trusts_clock && is_old))
        });
        kept.extend(recent.map(|point| point.id.as_str()));

        points.iter().find_map(|point| {
            if !kept.contains(point.id.as_str()) {
                return Some(Step::ExpirePoint(Arc::clone(point)));
            }

            let mut volumes =
                Vec::from_iter(point.volumes.iter().map(|backup| backup.volume.clone()));
            volumes.retain(|volume| expired_volumes.contains(volume.as_str()));
            (!volumes.is_empty()).then(|| Step::ExpireVolumes { point: Arc::clone(point), volumes })
        })
    }

    /// Returns the IDs of the points that one volume needs. So a volume that keeps failing loses no
    /// history to the partial points of the others.
    fn kept_points<'a>(&self, backups: &Series<'a>) -> Vec<&'a str> {
        let points = |trigger| {
            backups.iter().map(|(point, _)| *point).filter(move |point| point.trigger == trigger)
        };
        let times = store_backup::retention::kept(
            &points(Trigger::Scheduled).map(|point| point.created_at).collect_set(),
            self.config,
        );

        let mut kept = Vec::from_iter(
            points(Trigger::Scheduled).filter(|point| times.contains(&point.created_at)),
        );
        for trigger in Trigger::OF_TENANTS.into_iter().chain([Trigger::Scheduled]) {
            kept.extend(points(trigger).rev().take(self.config.keep));
        }

        let verified =
            Vec::from_iter(backups.iter().filter(|(_, backup)| self.is_verified(backup)));
        let with_companions =
            verified.iter().rfind(|(point, backup)| self.catalog.has_companions(point, backup));
        let complete = verified.iter().rfind(|(point, _)| point.failed_volumes.is_empty());
        kept.extend(
            verified
                .last()
                .into_iter()
                .chain(with_companions)
                .chain(complete)
                .map(|(point, _)| *point),
        );

        kept.into_iter().map(|point| point.id.as_str()).collect()
    }

    /// Returns the deleted volumes whose time is over, or that exceed the quota. The oldest go first.
    fn expired_volumes<'a>(&self, series: &BTreeMap<&'a str, Series<'_>>) -> BTreeSet<&'a str> {
        let mut deleted = Vec::from_iter(series.iter().filter_map(|(volume, backups)| {
            let since = self
                .repositories(backups)
                .values()
                .filter_map(|state| state.record.unused_since)
                .max()?;
            Some((self.now.duration_since(since), *volume))
        }));
        deleted.sort();

        // A claim that was recreated or restored keeps these until it has a backup of its own.
        let unprotected = self.volumes.iter().filter(|(volume, _)| {
            !series
                .get(volume.as_str())
                .into_iter()
                .flatten()
                .any(|(_, backup)| self.is_verified(backup))
        });
        let unprotected_claims = unprotected.map(|(_, claim)| claim.as_str()).collect_set();

        let mut expired = BTreeSet::new();
        let mut bytes = 0;
        for (age, volume) in deleted {
            let backups = &series[volume];
            bytes += self
                .repositories(backups)
                .values()
                .flat_map(|state| state.files.values())
                .map(|file| file.bytes)
                .sum::<u64>();

            let is_over_quota =
                bytes > u64::from(self.config.deleted_quota_gib) << 30 && age >= QUOTA_GRACE_PERIOD;
            let is_last_resort =
                backups.iter().any(|(_, backup)| unprotected_claims.contains(backup.claim_name()));
            if (age >= self.deleted_retention() || is_over_quota)
                && self.trusts_clock
                && !is_last_resort
            {
                expired.insert(volume);
            }
        }
        expired
    }

    /// Only a tombstone allows deleting data. A manifest may be missing because it was lost.
    fn delete_data(&self) -> Option<Step> {
        self.catalog.repositories.iter().find_map(|(name, state)| {
            if state.tombstones.is_empty() || name.split('/').next() != Some(self.namespace) {
                return None;
            }

            let users = Vec::from_iter(
                self.catalog.backups().filter(|(_, backup)| backup.repository == *name),
            );
            if users.is_empty() {
                let has_volume = self.volumes.keys().any(|volume| name.contains(volume.as_str()));
                let is_obsolete = (state.is_damaged() || !has_volume)
                    && self.catalog.damaged_manifests.is_empty();
                return is_obsolete.then(|| Step::Delete { repository: name.clone() });
            }

            let mut snapshots = Vec::from_iter(state.tombstones.iter().cloned());
            snapshots
                .retain(|snapshot| users.iter().all(|(_, backup)| backup.snapshot != *snapshot));
            let may_prune =
                !state.is_damaged() && users.iter().all(|(point, _)| self.is_own(point));
            (may_prune && !snapshots.is_empty())
                .then(|| Step::Forget { repository: name.clone(), snapshots })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_of_an_incomplete_restore_does_not_expire() {
        let mut point = Point {
            id: "old".to_owned(),
            cluster_id: Some("cluster".to_owned()),
            key_id: Some("key".to_owned()),
            trigger: Trigger::Scheduled,
            ..Point::default()
        };
        point.namespace.name = Some("shop".to_owned());

        let mut upkeep = Upkeep {
            namespace: "shop",
            catalog: &Catalog { points: vec![Arc::new(point)], ..Catalog::default() },
            volumes: &BTreeMap::new(),
            is_restoring: false,
            unfinished_points: &[],
            cluster_id: "cluster",
            key_id: "key",
            config: &BackupConfig::default(),
            now: Timestamp::MAX,
            trusts_clock: false,
        };
        assert!(upkeep.next_step().is_none());

        upkeep.trusts_clock = true;
        assert!(matches!(upkeep.next_step(), Some(Step::ExpirePoint(_))));

        upkeep.unfinished_points = &["old"];
        assert!(upkeep.next_step().is_none());
    }
}
