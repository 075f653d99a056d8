//! Lists all copies of a claim's data: on nodes, in the trash, retained, and in each target.

use std::collections::BTreeSet;

use client::Key;
use collect_btree::CollectBTree as _;
use daemon::clock::is_plausible;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::recovery_point::BackupState;
use kinds::restore::{CopyKind, RestoreOptions, RestoreReason};
use wire::apiserver::VolumeCopy;
use wire::apiserver::volume_copy::State;

use super::request::{Cause, Restore};
use super::survey::Survey;
use crate::catalog::{Catalog, Point, VolumeBackup, lineage};

/// The ID of the data that a claim has now.
const CURRENT_ID: &str = "current";

/// The fewest characters of a restic snapshot's ID that name it.
const SHORT_ID_CHARS: usize = 8;

/// One copy of a claim's data.
#[derive(Debug, Clone)]
pub(crate) struct DataCopy<'a> {
    pub(crate) id: String,
    pub(crate) kind: CopyKind,
    pub(crate) location: &'a str,
    /// When it was captured or last written to. `None` if that is unknown.
    pub(crate) time: Option<Timestamp>,
    pub(crate) source: Source<'a>,
}

/// Where the data of a copy is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source<'a> {
    Backup(FoundPoint<'a>, &'a VolumeBackup),
    /// On the node that is the copy's location.
    Node(&'a VolumeCopy),
    /// In a backup that cannot be read from here.
    OutOfReach,
    /// A node that does not respond may have any data.
    SilentNode,
}

/// A point, and the catalog that has it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundPoint<'a> {
    pub(crate) point: &'a Point,
    pub(crate) catalog: &'a Catalog,
}

impl<'a> DataCopy<'a> {
    pub(crate) fn backup(&self) -> Option<&'a VolumeBackup> {
        if let Source::Backup(_, backup) = self.source { Some(backup) } else { None }
    }

    pub(crate) fn point(&self) -> Option<&'a Point> {
        if let Source::Backup(found, _) = self.source { Some(found.point) } else { None }
    }

    /// Returns whether this is the data on a node that the backup `other` was read from.
    pub(crate) fn is_origin_of(&self, other: &Self) -> bool {
        match (self.source, other.backup()) {
            (Source::Node(copy), Some(backup)) => {
                backup.identity.as_ref() == Some(&copy.identity) && backup.node == self.location
            }
            _ => false,
        }
    }

    /// Returns whether this backup may be later than the backup `other`, whatever their times say.
    /// Numbers order only the points of one target.
    pub(crate) fn may_follow(&self, other: &Self, now: Timestamp) -> bool {
        let (Some(own), Some(others)) = (self.point(), other.point()) else { return false };
        let has_wrong_time = !is_plausible(own.created_at) || others.may_be_postdated(now);
        let is_earlier = own.id == others.id || (1..others.revision).contains(&own.revision);
        self.location != other.location && has_wrong_time && !is_earlier
    }

    /// Returns whether the backup `other` has everything that this copy has.
    pub(crate) fn is_contained_in(&self, other: &Self) -> bool {
        self.is_origin_of(other)
            && self.time.is_some()
            && self.time <= other.time
            && other.kind != CopyKind::DamagedBackup
    }
}

pub(crate) fn node_id(node: &str) -> String {
    format!("node/{node}")
}

/// Returns whether a word of `spec.from` names a point, or one of its restic snapshots.
pub(super) fn names_point(word: &str, point: &Point) -> bool {
    let is_snapshot =
        |backup: &VolumeBackup| word.len() >= SHORT_ID_CHARS && backup.snapshot.starts_with(word);
    word == point.name || word == point.id || point.volumes.iter().any(is_snapshot)
}

/// Returns whether a point is from no later than `spec.time`, which may have lost its fraction.
pub(super) fn is_in_time(time: Timestamp, options: &RestoreOptions) -> bool {
    options.time.is_none_or(|limit| time.as_second() <= limit.0.as_second())
}

/// One namespace through its undeletions and restores. Others may have had its name.
pub(crate) struct Tenant<'a> {
    survey: &'a Survey,
    restore: &'a Restore,
    uids: BTreeSet<&'a str>,
    /// Oldest first.
    pub(crate) points: Vec<FoundPoint<'a>>,
    /// The points of other namespaces with its name.
    pub(crate) foreign_points: Vec<FoundPoint<'a>>,
}

impl<'a> Tenant<'a> {
    /// Finds the tenant whose data a restore is about. Only an administrator can choose one.
    pub(crate) fn of(restore: &'a Restore, survey: &'a Survey) -> Result<Self, Cause> {
        let spec = &restore.spec;
        let mut all = Vec::from_iter(survey.catalogs.iter().flat_map(|catalog| {
            catalog.points.iter().map(move |point| FoundPoint { point, catalog })
        }));
        all.retain(|found| found.point.namespace_name() == spec.namespace);
        all.sort_by_key(|found| found.point.time());

        let is_administrator = restore.requester.is_none();
        let is_named = |found: &&FoundPoint<'_>| {
            spec.options.from.iter().any(|word| names_point(word, found.point))
        };
        let named = if is_administrator {
            all.iter().rfind(is_named).map(|found| found.point)
        } else {
            None
        };

        let mut uids: BTreeSet<&str> = match (named, &spec.namespace_uid, &survey.namespace) {
            (Some(point), _, _) if !point.is_legacy() => lineage(&point.namespace).collect_set(),
            (_, Some(uid), _) => [uid.as_str()].into(),
            (_, _, Some(namespace)) => lineage(namespace).collect_set(),
            _ if is_administrator => last_tenant(&all, &spec.options)?,
            _ => BTreeSet::new(),
        };
        for found in &all {
            if lineage(&found.point.namespace).any(|uid| uids.contains(uid)) {
                uids.extend(lineage(&found.point.namespace));
            }
        }

        let has_volume = |name: &str| {
            survey.volumes.iter().any(|volume| {
                volume.name == name && volume.is_bound && volume.claim.namespace == spec.namespace
            })
        };
        let is_own = |found: &FoundPoint<'_>| match &survey.namespace {
            _ if !found.point.is_legacy() => {
                lineage(&found.point.namespace).any(|uid| uids.contains(uid))
            }
            Some(namespace) if named.is_none() && spec.namespace_uid.is_none() => {
                found.point.belongs_to(namespace, has_volume)
            }
            _ => is_administrator,
        };
        let (points, foreign_points) = all.into_iter().partition(is_own);
        Ok(Self { survey, restore, uids, points, foreign_points })
    }

    /// Returns every copy of a claim that exists or may exist, newest first.
    pub(crate) fn copies(&self, claim: &str) -> Vec<DataCopy<'a>> {
        let mut copies =
            Vec::from_iter(self.points.iter().filter_map(|found| backup_copy(*found, claim)));
        keep_order_of_points(&mut copies);
        copies.extend(
            self.survey.nodes.iter().filter_map(|(node, copy)| self.node_copy(claim, node, copy)),
        );
        copies.extend(self.unreachable_copies(claim));
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.time.unwrap_or(Timestamp::MAX)));
        copies
    }

    /// Returns the claims of which the nodes have data.
    pub(crate) fn claims_on_nodes(&self) -> BTreeSet<&'a str> {
        let own = self.survey.nodes.iter().filter(|(node, copy)| {
            !copy.claim.is_empty() && self.node_copy(&copy.claim, node, copy).is_some()
        });
        own.map(|(_, copy)| copy.claim.as_str()).collect_set()
    }

    fn node_copy(&self, claim: &str, node: &'a str, copy: &'a VolumeCopy) -> Option<DataCopy<'a>> {
        let key = Key::new(&self.restore.spec.namespace, claim);
        let volume = self.survey.volumes.iter().find(|volume| volume.name == copy.volume_id);
        let is_backed_up_in = |points: &[FoundPoint<'_>]| {
            points.iter().any(|found| {
                found.point.backup_of(claim).is_some_and(|backup| backup.volume == copy.volume_id)
            })
        };

        // What a node says about the owner counts only if nothing else knows the volume.
        let is_own = match volume {
            Some(volume) => {
                volume.claim == key
                    && (volume.is_bound || self.uids.contains(volume.namespace_uid.as_str()))
            }
            None if is_backed_up_in(&self.points) => {
                copy.namespace.is_empty() || copy.namespace == key.namespace
            }
            None if copy.namespace != key.namespace
                || copy.claim != claim
                || is_backed_up_in(&self.foreign_points) =>
            {
                false
            }
            None if copy.namespace_uid.is_empty() || self.uids.is_empty() => {
                self.restore.requester.is_none()
            }
            None => self.uids.contains(copy.namespace_uid.as_str()),
        };
        if !is_own || copy.state() == State::Incomplete {
            return None;
        }

        let kind = match volume.filter(|volume| volume.node == node) {
            _ if copy.state() == State::Trashed => CopyKind::Trash,
            Some(volume) if volume.is_bound => CopyKind::Current,
            Some(_) => CopyKind::Retained,
            None => CopyKind::Leftover,
        };
        let id = match kind {
            CopyKind::Current => CURRENT_ID.to_owned(),
            _ => volume_inventory::copies::copy_id(node, &copy.identity),
        };

        // A write cannot be compared with a backup from the future, nor without the time.
        let mut time = Timestamp::from_millisecond(copy.last_write_millis)
            .ok()
            .filter(|time| is_plausible(*time));
        if self.has_postdated_backup(claim) {
            time = None;
        }
        Some(DataCopy { id, kind, location: node, time, source: Source::Node(copy) })
    }

    /// Returns whether a restore may choose a backup of `claim` that is older than it seems.
    fn has_postdated_backup(&self, claim: &str) -> bool {
        for FoundPoint { point, catalog } in self.points.iter().rev() {
            let Some(backup) = point.backup_of(claim) else { continue };
            if point.may_be_postdated(self.survey.now) {
                return true;
            }
            if !catalog.is_damaged(backup) && point.failed_volumes.is_empty() {
                break;
            }
        }
        false
    }

    fn unreachable_copies(&self, claim: &str) -> Vec<DataCopy<'a>> {
        let survey = self.survey;
        let out_of_reach = |id: &str, location: &'a str, time| DataCopy {
            id: id.to_owned(),
            kind: CopyKind::Unreachable,
            location,
            time,
            source: Source::OutOfReach,
        };

        let silent = survey.nodes.unreachable.iter();
        let mut copies = Vec::from_iter(silent.map(|node| DataCopy {
            source: Source::SilentNode,
            ..out_of_reach(&node_id(node), node, None)
        }));
        copies.extend(
            survey
                .unreadable_targets
                .iter()
                .map(|(location, error)| out_of_reach(location, error, None)),
        );

        for catalog in &survey.catalogs {
            copies.extend(
                catalog
                    .damaged_manifests
                    .iter()
                    .map(|(path, time)| out_of_reach(path, &catalog.location, Some(*time))),
            );
        }

        for view in &survey.views {
            let status = &view.status;
            let has_claim = status
                .volumes
                .iter()
                .any(|volume| volume.claim_name == claim && volume.state != BackupState::Failed);
            let is_listed = self
                .points
                .iter()
                .chain(&self.foreign_points)
                .any(|found| found.point.id == view.id());
            if has_claim && !is_listed {
                let name = view.metadata.name.as_deref().unwrap_or_default();
                copies.push(out_of_reach(name, &status.location, status.time.map(|time| time.0)));
            }
        }
        copies
    }
}

/// Moves the time of each backup before that of the next point's. Only the times at which points
/// began are in order. A volume is captured later, and the clock may have been set meanwhile.
fn keep_order_of_points(backups: &mut [DataCopy<'_>]) {
    for index in (1..backups.len()).rev() {
        let [earlier, later] = &mut backups[index - 1..=index] else { continue };

        // Two targets may have the same point.
        let id = |copy: &DataCopy<'_>| copy.point().map(|point| point.id.clone());
        let gap = SignedDuration::from_millis((id(earlier) != id(later)).into());
        if let Some(limit) = later.time.and_then(|time| time.checked_sub(gap).ok()) {
            earlier.time = earlier.time.map(|time| time.min(limit));
        }
    }
}

fn backup_copy<'a>(found: FoundPoint<'a>, claim: &str) -> Option<DataCopy<'a>> {
    let backup = found.point.backup_of(claim)?;
    let kind = if found.catalog.is_damaged(backup) {
        CopyKind::DamagedBackup
    } else if backup.is_live {
        CopyKind::LiveBackup
    } else {
        CopyKind::Backup
    };

    Some(DataCopy {
        id: found.point.name.clone(),
        kind,
        location: &found.catalog.location,
        time: backup.captured_at.checked_add(found.point.correction).ok(),
        source: Source::Backup(found, backup),
    })
}

/// Returns the UIDs of the last namespace with backups, unless the user may mean an earlier one.
fn last_tenant<'a>(
    points: &[FoundPoint<'a>],
    options: &RestoreOptions,
) -> Result<BTreeSet<&'a str>, Cause> {
    let mut points = points
        .iter()
        .rev()
        .map(|found| found.point)
        .filter(|point| !point.is_legacy() && is_in_time(point.latest_time(), options));
    let Some(last) = points.next() else { return Ok(BTreeSet::new()) };

    let uids = lineage(&last.namespace).collect_set();
    let is_other = |namespace: &ObjectMeta| lineage(namespace).all(|uid| !uids.contains(uid));
    match points.find(|point| is_other(&point.namespace)) {
        Some(former) if options.time.is_none() => Err(Cause::new(
            RestoreReason::Ambiguous,
            format!(
                "several namespaces have had this name. Restore from {} for the last one, or from {} for the one before",
                last.name, former.name
            ),
        )),
        _ => Ok(uids),
    }
}
