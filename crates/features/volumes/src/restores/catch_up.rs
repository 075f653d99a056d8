//! Finds the newest objects of a namespace after a restore of the cluster on a new host, and decides when its pods
//! may start. All of it is pure.
//!
//! Objects that belong to a volume's data come with that instead. See `recovery`.

use client::Key;
use kinds::restore::{HOLDS_PODS_LABEL, RestoreReason};
use shell::command;

use super::copies::{Tenant, is_in_time};
use super::request::{Cause, Restore};
use super::survey::Survey;
use crate::error::{Error, Result};

/// Where a namespace gets its objects from.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NewestObjects {
    ClusterBackup,
    /// The recovery point with this ID.
    Point(String),
    /// The point that the recovery of its volumes chooses.
    WithVolumes,
}

/// Returns whether nodes start no container in the namespace of `restore` because of it.
pub(crate) fn holds_pods(restore: &Restore) -> bool {
    let mut labels = restore.metadata.labels.iter().flatten();
    restore.requester.is_none() && labels.any(|(key, _)| key == HOLDS_PODS_LABEL)
}

/// Returns a restore whose hold on the pods can end. `restores` are those of one namespace, and `awaits_objects`
/// says that one of its volumes is still to bring them.
///
/// After a failure, the user chooses: another restore, or the deletion of this one.
pub(super) fn needless_hold(restores: &[Restore], awaits_objects: bool) -> Option<&Restore> {
    let has_outcome = |restore: &Restore, reasons: &[RestoreReason]| {
        restore.status.outcome().is_some_and(|outcome| reasons.contains(&outcome.reason))
    };
    let has_brought_objects = |restore: &Restore| {
        restore.status.matching_point.is_some()
            && has_outcome(restore, &[RestoreReason::Restored, RestoreReason::Incomplete])
    };
    let is_settled = |restore: &Restore| {
        has_outcome(restore, &[RestoreReason::Restored]) || restores.iter().any(has_brought_objects)
    };

    let mut holds = restores.iter().filter(|restore| holds_pods(restore));
    holds.find(|restore| !awaits_objects && is_settled(restore))
}

/// Returns why a user must choose, if another namespace has taken the name after the cluster's backup at
/// `revision`, and has a point. It may be another tenant's.
pub(super) fn recreation(restore: &Restore, revision: i64, survey: &Survey) -> Option<Cause> {
    let options = &restore.spec.options;
    if options.decline_all {
        return None;
    }

    let tenant = Tenant::of(restore, survey).ok()?;
    let last = tenant.points.iter().map(|found| found.point).rfind(|own| own.revision <= revision);
    let point = tenant.foreign_points.iter().map(|found| found.point).rfind(|point| {
        point.revision > revision
            && last.is_none_or(|last| {
                last.cluster_id == point.cluster_id && last.time() < point.time()
            })
            && is_in_time(point.latest_time(), options)
    })?;

    let namespace = &restore.spec.namespace;
    let newest = command!(
        "ironclad backup restore -n {} --from {} --replace --decline-newer",
        namespace,
        point.name
    );
    let message = format!(
        "namespace {namespace} was deleted and created again after the cluster's backup. To get the later one, run '{newest}'"
    );
    Some(Cause::new(RestoreReason::Unsuitable, message))
}

/// Returns which objects replace those of the cluster's backup at `revision`.
///
/// # Errors
/// If that is not known yet, or if the point has volumes and the host's node, `own_node`, is still starting.
pub(super) fn newest_objects(
    restore: &Restore,
    revision: i64,
    survey: &Survey,
    own_node: &str,
) -> Result<NewestObjects> {
    let namespace = &restore.spec.namespace;
    let options = &restore.spec.options;
    if survey.namespace.as_ref().is_none_or(|live| live.deletion_timestamp.is_some()) {
        return Ok(NewestObjects::ClusterBackup);
    }

    if let Some(error) = survey.unreadable_targets.values().next()
        && !options.decline_all
    {
        // The recovery of a volume reports it too, and must not wait for this restore.
        let has_volume = survey.volumes.iter().any(|volume| {
            volume.is_bound && volume.is_held && volume.claim.namespace == *namespace
        });
        if has_volume {
            return Ok(NewestObjects::WithVolumes);
        }
        return Err(Error::NewestPointUnknown(error.clone()));
    }

    let tenant = Tenant::of(restore, survey);
    let tenant = tenant.map_err(|cause| Error::NewestPointUnknown(cause.message))?;
    let newest = tenant.points.iter().map(|found| found.point).rfind(|point| {
        point.revision > revision
            && point.objects_digest.is_some()
            && is_in_time(point.latest_time(), options)
    });
    let Some(point) = newest else { return Ok(NewestObjects::ClusterBackup) };

    let is_recovered = |claim: &str| {
        survey.volume_of(&Key::new(namespace, claim)).is_some()
            && tenant.copies(claim).iter().any(|copy| copy.point().is_some())
    };
    if point.claims().any(is_recovered) {
        return Ok(NewestObjects::WithVolumes);
    }

    if !point.volumes.is_empty() && survey.nodes.unreachable.iter().any(|node| node == own_node) {
        return Err(Error::NodeStarting(own_node.to_owned()));
    }
    Ok(NewestObjects::Point(point.id.clone()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use store_backup::recovery::volumes::RecoveryOptions;

    use super::*;
    use crate::catalog::{Catalog, Point, VolumeBackup};
    use crate::restores::plan::plan;
    use crate::restores::recovery::{Decision, decide};
    use crate::restores::request::tests::finished;
    use crate::restores::survey::VolumeInfo;

    /// The namespace has the points `10`, `20` and `30`, which are also their revisions and times. Those in
    /// `with_data` have the claim `db`.
    fn survey(with_data: &[i64]) -> Survey {
        let namespace = ObjectMeta {
            name: Some("shop".to_owned()),
            uid: Some("uid".to_owned()),
            ..ObjectMeta::default()
        };
        let mut backup = VolumeBackup::default();
        backup.claim.metadata.name = Some("db".to_owned());

        let points = [10, 20, 30].map(|revision| Point {
            id: revision.to_string(),
            cluster_id: Some("cluster".to_owned()),
            created_at: Timestamp::from_second(revision).unwrap(),
            revision,
            namespace: namespace.clone(),
            objects_digest: Some(String::new()),
            volumes: Vec::from_iter(with_data.contains(&revision).then(|| backup.clone())),
            ..Point::default()
        });
        Survey {
            namespace: Some(namespace),
            catalogs: vec![Catalog { points: points.map(Arc::new).into(), ..Catalog::default() }],
            ..Survey::default()
        }
    }

    fn held_volume() -> VolumeInfo {
        let claim = Key::new("shop", "db");
        VolumeInfo { claim, is_bound: true, is_held: true, ..VolumeInfo::default() }
    }

    fn request() -> Restore {
        let mut restore = Restore::default();
        restore.spec.namespace = "shop".to_owned();
        restore
    }

    #[test]
    fn namespace_gets_the_newest_objects_unless_they_come_with_a_volume() {
        let point = |id: &str| NewestObjects::Point(id.to_owned());
        for (revision, time, has_volume, with_data, expected) in [
            (15, None, false, &[][..], point("30")),
            (15, Some(25), false, &[], point("20")),
            (35, None, false, &[], NewestObjects::ClusterBackup),
            (15, None, true, &[10, 20, 30], NewestObjects::WithVolumes),
            // The claim has opted out, was deleted after the cluster's backup, or was created after it.
            (15, None, true, &[], point("30")),
            (15, None, true, &[10], point("30")),
            (15, None, false, &[30], point("30")),
        ] {
            let mut survey = survey(with_data);
            survey.volumes.extend(has_volume.then(held_volume));
            let mut restore = request();
            restore.spec.options.time =
                time.map(|time| Timestamp::from_second(time).unwrap().into());

            let found = newest_objects(&restore, revision, &survey, "n1").unwrap();
            assert_eq!(found, expected, "{revision} {time:?} {has_volume} {with_data:?}");
        }
    }

    #[test]
    fn pods_wait_until_the_namespace_has_its_newest_objects() {
        use RestoreReason::{Incomplete, RequestFailed, Restored, Unsuitable};

        let ended = |reason: RestoreReason, point: Option<&str>| {
            let mut restore = finished("uid", reason);
            restore.status.matching_point = point.map(str::to_owned);
            restore
        };
        for (mut own, other, awaits_objects, is_released) in [
            (request(), None, false, false),
            (ended(Restored, Some("30")), None, false, true),
            (ended(Incomplete, Some("30")), None, false, true),
            (ended(RequestFailed, Some("30")), None, false, false),
            // The objects come with the volumes.
            (ended(Restored, None), None, true, false),
            (ended(Restored, None), None, false, true),
            // The user has restored the namespace, or only what it lacked.
            (ended(Unsuitable, None), Some(ended(Restored, Some("30"))), false, true),
            (ended(Unsuitable, None), Some(ended(Restored, None)), false, false),
        ] {
            own.metadata.labels = Some([(HOLDS_PODS_LABEL.to_owned(), "shop".to_owned())].into());
            let restores = Vec::from_iter([own].into_iter().chain(other));
            let released = needless_hold(&restores, awaits_objects);
            assert_eq!(released.is_some(), is_released, "{restores:?}");
        }
    }

    #[test]
    fn later_namespace_of_the_same_name_is_not_passed_over() {
        let mut survey = survey(&[10]);
        survey.volumes.push(held_volume());
        assert_eq!(recreation(&request(), 15, &survey), None);

        let last = survey.catalogs[0].points.last_mut().unwrap();
        Arc::make_mut(last).namespace.uid = Some("recreated".to_owned());
        assert!(recreation(&request(), 15, &survey).is_some());
        assert_eq!(recreation(&request(), 35, &survey), None);

        let options = RecoveryOptions {
            replaced_node: Some("n1".to_owned()),
            objects_revision: Some(15),
            ..RecoveryOptions::default()
        };
        let decision = decide(&held_volume(), &survey, &options, "n1");
        assert!(
            matches!(&decision, Decision::Ask(cause) if cause.contains("created again")),
            "{decision:?}"
        );
    }

    #[test]
    fn unreadable_target_is_not_taken_for_an_empty_one() {
        let mut survey = survey(&[]);
        survey.unreadable_targets.insert("s3://bucket".to_owned(), "it is down".to_owned());
        newest_objects(&request(), 35, &survey, "n1").unwrap_err();
    }

    #[test]
    fn plan_replaces_the_objects_and_leaves_held_volumes_to_their_recovery() {
        let mut survey = survey(&[10]);
        survey.volumes.push(held_volume());
        let mut restore = request();
        restore.spec.after_revision = Some(15);
        restore.spec.options.from = vec!["30".to_owned()];

        let plan = plan(&restore, &survey);
        assert_eq!((plan.obstacle, plan.matching_point.as_deref()), (None, Some("30")));
        assert!(plan.volumes.is_empty() && plan.copies.is_empty());
    }
}
