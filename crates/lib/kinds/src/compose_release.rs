//! `ComposeRelease`: one deployment of a Compose project. See ADR 51.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};
use crate::restore::{Requester, RestoreOptions};

/// How long a service may take to become ready, unless the spec says otherwise.
pub const DEFAULT_TIMEOUT_SECONDS: u32 = 600;

/// The label that has the project of a release, and of each object that it deploys.
pub const PROJECT_LABEL: &str = "app.kubernetes.io/part-of";

/// Returns the name of the claim that holds a project's bind mounts. No volume's claim has a dot.
#[must_use]
pub fn files_claim(project: &str) -> String {
    format!("{project}.files")
}

/// How `ComposeRelease` is served.
pub const DEFINITION: Definition = Definition::of::<ComposeRelease>(
    Scope::Namespaced,
    &[
        Column::string("Phase", ".status.phase"),
        Column::string("User", ".spec.user"),
        Column::string("Commit", ".spec.origin.commit"),
        Column::AGE,
        Column::string("Message", ".status.message").wide(),
    ],
);

/// Deploys one version of a Compose project, with the permissions of the user who creates it. Its name
/// is PROJECT-NUMBER, and it has no secret values. A rollback needs only a name and spec.rollbackTo.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComposeRelease {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to deploy. Only cancel and awaitedClient can be changed.
    #[serde(default)]
    pub spec: ComposeReleaseSpec,
    /// How far the release is. One that is created with a status, as from a backup, is only a record,
    /// and does not run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub status: ComposeReleaseStatus,
}

typed_objects::custom_resource!(ComposeRelease, "ironclad.io", "v1", "composereleases");

fn is_default(status: &ComposeReleaseStatus) -> bool {
    *status == ComposeReleaseStatus::default()
}

/// What a release deploys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ComposeReleaseSpec {
    /// The name of the project.
    #[schemars(length(max = 63))]
    pub project: String,
    /// Counts the project's releases from 1.
    pub number: u32,
    /// The user who has created the object. The API server sets this.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The user whose permissions the release has, unless it is a record. The API server sets this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    /// Where the project's files were.
    pub origin: Origin,
    /// The release to which this one returns. It ends any earlier release that is still in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u32>,
    /// Makes a rollback return the volumes too, to the snapshot from the end of that release.
    pub with_data: bool,
    /// The image of each service. The cluster's registry keeps these.
    pub images: BTreeMap<String, ReleaseImage>,
    /// The values of --host that are in effect.
    pub hosts: Vec<String>,
    /// The names of the variables and optional env files that were present.
    pub inputs: Vec<String>,
    /// The manifests of the whole project and their order, as JSON. Secrets have only their names, and
    /// must exist, as must the claims. A rollback gets these from its target.
    pub application: String,

    /// The services to start. The default is all.
    pub services: Vec<String>,
    /// The services to delete first. Their volumes are kept.
    pub removed_services: Vec<String>,
    /// The services that get new containers even if their manifests are the same.
    pub recreated_services: Vec<String>,
    /// The services whose mounted files are, or may be, different from those of the last release.
    pub services_with_new_files: Vec<String>,
    /// Waives the snapshot of the volumes.
    pub skip_snapshot: bool,
    /// What happens if the release fails.
    pub on_failure: FailurePolicy,
    /// How long each service may take to become ready. The default is 600.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    /// How long new containers must stay ready. It replaces the times in the application.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitor_seconds: Option<u32>,

    /// The holder of the Lease PROJECT.compose that sends files in the phase Delivering, and then
    /// removes this field. The release fails if that client stops renewing the Lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awaited_client: Option<String>,
    /// Makes a release that is in progress fail. It cannot be unset.
    pub cancel: bool,
}

/// What happens after a release has failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum FailurePolicy {
    /// The previous release returns, unless this one may have changed data.
    #[default]
    ReturnIfSafe,
    /// The previous release returns, and runs on the data as it is now.
    Return,
    /// The previous release returns, with the snapshot if this one may have changed data.
    ReturnWithData,
    /// Everything stays as it is.
    Stay,
}

/// The folder from which a project was deployed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Origin {
    /// The name of the computer.
    pub host: String,
    /// The absolute path on that computer.
    pub directory: String,
    /// The Git remote, without scheme or credentials, and the folder's path in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The Git commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
}

/// The image of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReleaseImage {
    /// What the pods name. It has a digest, unless the image was loaded onto the nodes.
    pub image: String,
    /// The digest of the image's configuration.
    pub id: String,
}

/// How far a release or a command is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ComposeReleaseStatus {
    /// The stage that it has reached.
    pub phase: ReleasePhase,
    /// When it reached that stage, or last heard from the awaited client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase_time: Option<Time>,
    /// Why it has failed. It is set as soon as the return to the previous release begins.
    pub message: String,
    /// What 'ironclad why' has said about the failed service, with the end of its log.
    pub evidence: Vec<String>,
    /// Why the last attempt at a step has failed. The step is repeated.
    pub stalled: String,
    /// What has been done, oldest first.
    pub log: Vec<String>,
    /// What the user should know, although it does not fail the release.
    pub warnings: Vec<String>,
    /// When it succeeded or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completion_time: Option<Time>,

    /// The RecoveryPoint with the volumes as they were before this release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<String>,
    /// Whether it has started a migration or a changed service with a volume, or has restored data.
    pub may_have_changed_data: bool,
    /// Whether the client has been allowed to replace files that services mount.
    pub has_replaced_files: bool,
    /// The last renewal of the awaited client's Lease. It is only compared with the next.
    pub client_heartbeat: String,

    /// The services that had run to their end when it began. A rollback does not run them again.
    pub finished_before: Vec<String>,
    /// The services that were stopped when it began.
    pub stopped_before: Vec<String>,
    /// The other services that were deployed when it began.
    pub running_before: Vec<String>,

    /// The services that the phase Stopping stops.
    pub stopped_services: Vec<String>,
    /// The restores that the phase Restoring has yet to complete.
    pub restores: Vec<RestoreOptions>,
    /// The services that the phase Deploying deletes.
    pub removed_services: Vec<String>,
    /// The services that the phase Deploying starts.
    pub services: Vec<ServiceStatus>,
    /// The services of the previous release that the phase Returning starts.
    pub returning_services: Vec<ServiceStatus>,
}

/// How far one service is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceStatus {
    /// The name of its workload.
    pub name: String,
    /// What is different about it.
    pub change: ServiceChange,
    /// Whether starting it may change data in a way that its earlier version cannot read.
    pub risks_data: bool,
    /// Whether that may have happened.
    pub has_touched_data: bool,

    /// The stage that it has reached.
    pub state: ServiceState,
    /// When it reached that stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_time: Option<Time>,
    /// When the wait for it began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Time>,
    /// The UIDs of the pods that are being replaced.
    pub old_pods: Vec<String>,
    /// Whether it has containers that are new, or were seen to fail.
    pub is_monitored: bool,
    /// Whether visitors or its earlier version expect it to listen on a port.
    pub must_listen: bool,
    /// How often its containers had restarted when it last became ready.
    pub restarts: i32,
    /// How often one container may restart before the service has failed.
    pub tolerated_restarts: i32,
}

/// How a service differs from what is deployed.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum ServiceChange {
    /// Its objects stay as they are.
    #[default]
    None,
    /// Some objects change, but not its pods.
    Reconfigured,
    /// It gets new pods from the same template.
    Recreated,
    /// It is new, or its pod template changes.
    Replaced,
}

/// The stages of a service in a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceState {
    /// It is unchanged, because it waits for its dependencies or for a volume.
    #[default]
    Waiting,
    /// Its objects are being written.
    Applying,
    /// No new container runs yet.
    Starting,
    /// A container runs, but not all are ready.
    Running,
    /// A container has exited.
    Crashing,
    /// It is ready, and must stay so for a while.
    Monitoring,
    /// It has stayed ready.
    Ready,
    /// It has exited with 0, and is not restarted.
    Completed,
}

/// The stages of a release, in their order. It skips those that it does not need.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum ReleasePhase {
    /// It waits for its turn and its checks.
    Pending,
    /// The volumes are being saved. Nothing has been changed.
    Snapshotting,
    /// The client sends files.
    Delivering,
    /// Services are being stopped.
    Stopping,
    /// Volumes are getting the data of a snapshot.
    Restoring,
    /// Its services are being started.
    Deploying,
    /// It has failed, and the services of the previous release are being started.
    Returning,
    /// All of its services became ready, and stayed so.
    Succeeded,
    /// It has failed before it changed a service.
    Rejected,
    /// It has failed, and the release before it runs again.
    RolledBack,
    /// It has failed, and some of it may still run.
    Failed,
    /// It is the record of a release that had not ended. Some of it may still run.
    Interrupted,
    /// It is a record without an outcome.
    #[default]
    Unknown,
}

impl ReleasePhase {
    /// Returns whether nothing more will happen.
    #[must_use]
    pub fn is_finished(self) -> bool {
        self >= Self::Succeeded
    }

    /// Returns whether a rollback may return to the release.
    #[must_use]
    pub fn may_have_succeeded(self) -> bool {
        matches!(self, Self::Succeeded | Self::Unknown)
    }

    /// Returns whether any of the release's manifests may be in effect until a later one replaces them.
    #[must_use]
    pub fn leaves_changes(self) -> bool {
        !matches!(self, Self::Pending | Self::Snapshotting | Self::Rejected | Self::RolledBack)
    }
}

impl std::fmt::Display for ReleasePhase {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, formatter)
    }
}

impl ComposeRelease {
    /// Returns release `number` of a project, as a client creates it.
    #[must_use]
    pub fn new(namespace: &str, project: &str, number: u32, spec: ComposeReleaseSpec) -> Self {
        let metadata = ObjectMeta {
            name: Some(format!("{project}-{number}")),
            namespace: Some(namespace.to_owned()),
            ..ObjectMeta::default()
        };
        let spec = ComposeReleaseSpec { project: project.to_owned(), number, ..spec };
        Self { metadata, spec, status: ComposeReleaseStatus::default() }
    }

    /// Returns its phase. Unlike `status.phase`, that is right for a new object and for a record.
    #[must_use]
    pub fn phase(&self) -> ReleasePhase {
        let is_record = self.spec.requester.is_none();
        match self.status.phase {
            ReleasePhase::Unknown if !is_record => ReleasePhase::Pending,
            phase if !is_record || phase.is_finished() => phase,
            phase if phase.leaves_changes() => ReleasePhase::Interrupted,
            _ => ReleasePhase::Rejected,
        }
    }
}
