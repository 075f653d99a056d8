//! `BackupReport`: what the volume controller has last found in the backup target. See ADR 50.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};
pub use crate::recovery_point::is_recent;
use crate::recovery_point::{PointPhase, PointVolume, RecoveryPointStatus};

/// How `BackupReport` is served.
pub const DEFINITION: Definition = Definition::of::<BackupReport>(
    Scope::Cluster,
    &[
        Column::string("Target", ".status.location"),
        Column::string("State", ".status.checks[0].state"),
        Column::date("Checked", ".status.checkTime"),
        Column::string("Message", ".status.checks[0].message"),
    ],
);

/// The name of the only object.
pub const NAME: &str = "cluster";

/// The name of the check that says whether all volumes can be restored.
pub const VOLUMES_CHECK: &str = "volume backups";

/// The most points in [`BackupReportStatus::orphaned_points`], which must fit into one object.
pub const MAX_ORPHANED_POINTS: usize = 1000;

/// Says whether the backups of the local volumes can be restored. The volume controller lists the
/// target every five minutes, and writes the object named cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct BackupReport {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// When to look again.
    #[serde(default)]
    pub spec: BackupReportSpec,
    /// What was found.
    #[serde(default)]
    pub status: BackupReportStatus,
}

typed_objects::custom_resource!(BackupReport, "ironclad.io", "v1", "backupreports");

/// When to look again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupReportSpec {
    /// Change this to have the target listed now. 'ironclad status' does.
    #[schemars(length(max = 63))]
    pub check_request: String,
}

/// What was found in the target.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupReportStatus {
    /// The generation of the spec when the check began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// When it began. A report that is older than 15 minutes says nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_time: Option<Time>,
    /// The bucket, or the directory with its host.
    pub location: String,
    /// Whether the cluster cannot use the target at all. The first check then says why.
    pub is_target_failing: bool,
    /// The results.
    pub checks: Vec<Check>,
    /// The recovery points of deleted namespaces, newest first. The oldest of more than 1000 are left out.
    pub orphaned_points: Vec<PointSummary>,
}

/// One row of 'ironclad backup list'.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct PointSummary {
    /// The namespace that was backed up.
    pub namespace: String,
    /// The name of the point.
    pub name: String,
    /// When the backup began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// Whether it has everything.
    pub phase: PointPhase,
    /// The bucket, or the directory with its host.
    pub location: String,
    /// The local volumes of the namespace.
    pub volumes: Vec<PointVolume>,
}

impl PointSummary {
    /// Describes the point `name` of `namespace`.
    #[must_use]
    pub fn new(namespace: &str, name: &str, status: RecoveryPointStatus) -> Self {
        let RecoveryPointStatus { time, phase, location, volumes, .. } = status;
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            time,
            phase,
            location,
            volumes,
        }
    }
}

/// One row of 'ironclad status'.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Check {
    /// What was checked.
    pub name: String,
    /// The result.
    pub state: CheckState,
    /// What was found, and what to do.
    pub message: String,
}

/// The result of a check, from best to worst.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum CheckState {
    /// It was read back from the target.
    Ok,
    /// It works as configured, but that leaves a risk.
    Warning,
    /// The schedule is turned off.
    Disabled,
    /// It needs attention.
    #[default]
    Degraded,
}
