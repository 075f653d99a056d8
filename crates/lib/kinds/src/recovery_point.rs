//! `RecoveryPoint` and `ClusterRecoveryPoint`: backups of a namespace and of the cluster. See ADR 50.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::{Condition, Time};
use crate::definition::{Column, Definition, Scope};

/// How `RecoveryPoint` is served.
pub const DEFINITION: Definition = Definition::of::<RecoveryPoint>(
    Scope::Namespaced,
    &[
        Column::string("Trigger", ".spec.trigger"),
        Column::string("Phase", ".status.phase"),
        Column::string("Verified", ".status.conditions[?(@.type==\"Verified\")].status"),
        Column::date("Taken", ".status.time"),
        Column::string("Location", ".status.location").wide(),
        Column::string("Message", ".status.message").wide(),
    ],
);

/// How `ClusterRecoveryPoint` is served.
pub const CLUSTER_DEFINITION: Definition = Definition::of::<ClusterRecoveryPoint>(
    Scope::Cluster,
    &[
        Column::string("Phase", ".status.phase"),
        Column::AGE,
        Column::string("Message", ".status.message"),
    ],
);

/// The condition that the point has everything, and that all of it was found in the target.
pub const VERIFIED: &str = "Verified";

/// What the target held longer ago than this is unknown.
const MAX_CHECK_AGE: SignedDuration = SignedDuration::from_mins(75);

/// Returns whether a look at the target still counts.
#[must_use]
pub fn is_recent(check_time: Option<Time>, now: Timestamp) -> bool {
    check_time.is_some_and(|time| now.duration_since(time.0).abs() <= MAX_CHECK_AGE)
}

/// Backs up the objects, local volumes and pushed images of its namespace, and then shows what the
/// backup target has of them. Deleting the object deletes no backup.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryPoint {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// Why it exists. It cannot be changed.
    #[serde(default)]
    pub spec: RecoveryPointSpec,
    /// What it holds.
    #[serde(default)]
    pub status: RecoveryPointStatus,
}

typed_objects::custom_resource!(RecoveryPoint, "ironclad.io", "v1", "recoverypoints");

/// Why a recovery point exists. Only a cluster administrator may set these fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RecoveryPointSpec {
    /// Decides how long the backup is kept.
    pub trigger: Trigger,
    /// The ID of a backup that the target has already. No new one is taken.
    #[schemars(length(max = 64))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub existing: Option<String>,
}

/// Why a backup was taken.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Trigger {
    /// A user of the namespace has asked for it. The last backup.keep of these are kept.
    #[default]
    Requested,
    /// 'ironclad compose up' has asked for it before a release. As many of these are kept besides.
    Release,
    /// Likewise, after a failed release whose own snapshot is the last of the working app.
    Retry,
    /// A cluster administrator has asked for it. It never expires.
    #[serde(alias = "manual")]
    Manual,
    /// It was due. These are kept by hours, days, weeks and months.
    #[serde(alias = "scheduled")]
    Scheduled,
}

impl Trigger {
    /// Those that a user of the namespace may choose. Each displaces only older points of its own kind.
    pub const OF_TENANTS: [Self; 3] = [Self::Requested, Self::Release, Self::Retry];
}

/// What a recovery point holds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RecoveryPointStatus {
    /// How far the backup is.
    pub phase: PointPhase,
    /// What is being done, or what has failed.
    pub message: String,
    /// When the backup began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// The bucket, or the directory with its host.
    pub location: String,
    /// The local volumes of the namespace.
    pub volumes: Vec<PointVolume>,
    /// When the target was last listed. It is kept current only in a volume's newest point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_time: Option<Time>,
    /// When a newer point is overdue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdue_time: Option<Time>,
    /// Verified: the point is complete, and the target has all of it.
    pub conditions: Vec<Condition>,
}

/// The stages of a backup.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum PointPhase {
    /// It waits for the volume controller.
    #[default]
    Pending,
    /// It is being taken.
    Running,
    /// It has everything.
    Complete,
    /// Some parts have failed. The others can be restored.
    Partial,
    /// Nothing was saved.
    Failed,
}

impl PointPhase {
    /// Returns whether the attempt is over.
    #[must_use]
    pub fn is_finished(self) -> bool {
        self > Self::Running
    }
}

/// One volume of a recovery point.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct PointVolume {
    /// The name of its claim.
    pub claim_name: String,
    /// The name of the PersistentVolume.
    pub volume_name: String,
    /// Whether it can be restored.
    pub state: BackupState,
    /// False if the volume was read while its pods wrote to it.
    pub crash_consistent: bool,
    /// Why it has failed, or what is damaged.
    pub message: String,
}

/// Whether the backup of a volume can be restored.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum BackupState {
    /// It has passed restic's check, and the target still has every file that it had then.
    Verified,
    /// It is not checked yet, or is in a place that the volume controller cannot read.
    #[default]
    Unknown,
    /// Its repository has lost a file, or has a corrupt one.
    Damaged,
    /// It was not taken.
    Failed,
}

impl RecoveryPoint {
    /// Returns the ID of its manifest in the target.
    #[must_use]
    pub fn id(&self) -> &str {
        self.spec.existing.as_deref().or(self.metadata.uid.as_deref()).unwrap_or_default()
    }

    /// Returns whether the backup has yet to be taken.
    #[must_use]
    pub fn is_outstanding(&self) -> bool {
        self.spec.existing.is_none() && !self.status.phase.is_finished()
    }
}

/// What the recovery points say about one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LastBackup {
    /// When its newest backup was taken that is not known to be damaged.
    pub time: Option<Timestamp>,
    /// Why the volume cannot be called backed up.
    pub problem: Option<String>,
}

impl LastBackup {
    /// Iterates over the times at which a point that is unchanged gives [`Self::of`] another result.
    pub fn deadlines(point: &RecoveryPoint) -> impl Iterator<Item = Timestamp> + use<> {
        let stale = point.status.check_time.and_then(|time| time.0.checked_add(MAX_CHECK_AGE).ok());
        stale.into_iter().chain(point.status.overdue_time.map(|time| time.0))
    }

    /// Looks for the PersistentVolume `name` in the recovery points of its namespace.
    pub fn of<'a>(
        name: &str,
        points: impl IntoIterator<Item = &'a RecoveryPoint>,
        now: Timestamp,
    ) -> Self {
        let mut attempts = Vec::from_iter(points.into_iter().filter_map(|point| {
            let volume = point.status.volumes.iter().find(|volume| volume.volume_name == name)?;
            Some((&point.status, volume))
        }));
        attempts.sort_by_key(|(point, _)| point.time);

        let usable = attempts.iter().rfind(|(_, volume)| volume.state <= BackupState::Unknown);
        let problem = attempts.last().and_then(|(point, volume)| match volume.state {
            BackupState::Failed => Some(format!("the backup failed: {}", volume.message)),
            BackupState::Damaged => Some(format!("the backup is damaged: {}", volume.message)),
            _ if point.overdue_time.is_some_and(|time| time.0 < now) => {
                Some("its next backup is overdue".to_owned())
            }
            BackupState::Verified if is_recent(point.check_time, now) => None,
            _ => Some(format!("the backup in {} was not checked recently", point.location)),
        });
        Self { time: usable.and_then(|(point, _)| Some(point.time?.0)), problem }
    }
}

/// Backs up the cluster: a RecoveryPoint in each namespace that has local volumes or pushed images,
/// and then the state of the cluster, which names them. Only a cluster administrator may create one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterRecoveryPoint {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to back up. It cannot be changed.
    #[serde(default)]
    pub spec: ClusterRecoveryPointSpec,
    /// How far the backup is.
    #[serde(default)]
    pub status: ClusterRecoveryPointStatus,
}

typed_objects::custom_resource!(ClusterRecoveryPoint, "ironclad.io", "v1", "clusterrecoverypoints");

/// What a backup of the cluster includes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRecoveryPointSpec {
    /// First become the writer of a target whose cluster is gone for good.
    pub take_over: bool,
    /// Leave out the state of the cluster.
    pub skip_state: bool,
}

/// How far a backup of the cluster is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterRecoveryPointStatus {
    /// The stage that it has reached.
    pub phase: PointPhase,
    /// Where the backup is, or what has failed.
    pub message: String,
    /// The name of its RecoveryPoint in each namespace.
    pub recovery_point_name: String,
    /// Those namespaces.
    pub namespaces: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_good_only_if_verified_recently_and_not_overdue() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();

        for (state, checked, overdue, is_good) in [
            (BackupState::Verified, 990, 2000, true),
            (BackupState::Verified, -4000, 2000, false),
            (BackupState::Verified, 990, 500, false),
            (BackupState::Unknown, 990, 2000, false),
            (BackupState::Damaged, 990, 2000, false),
        ] {
            let mut point = RecoveryPoint::default();
            point.status.check_time = Some(at(checked).into());
            point.status.overdue_time = Some(at(overdue).into());
            point.status.volumes = vec![PointVolume { state, ..PointVolume::default() }];
            assert_eq!(
                LastBackup::of("", [&point], at(1000)).problem.is_none(),
                is_good,
                "{point:?}"
            );
        }
    }
}
