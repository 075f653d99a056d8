//! `ComposeRelease`: one deployment of a Compose project. See ADR 51.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Time;
use crate::definition::{Column, Definition, Scope};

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

/// Records one run of `ironclad compose up` or `rollback`. It has no secret values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ComposeRelease {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What was deployed. It cannot be changed.
    #[serde(default)]
    pub spec: ComposeReleaseSpec,
    /// The outcome.
    #[serde(default)]
    pub status: ComposeReleaseStatus,
}

typed_objects::custom_resource!(ComposeRelease, "ironclad.io", "v1", "composereleases");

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
    pub user: String,
    /// Where the project's files were.
    pub origin: Origin,
    /// The release to which this one returns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u32>,
    /// The image of each service. The cluster's registry keeps these.
    pub images: BTreeMap<String, ReleaseImage>,
    /// The values of --host that are in effect.
    pub hosts: Vec<String>,
    /// The names of the variables and optional env files that were present.
    pub inputs: Vec<String>,
    /// The manifests and their order, as JSON. Secrets have only their names.
    pub application: String,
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

/// The outcome of a release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ComposeReleaseStatus {
    /// How far it is.
    pub phase: ReleasePhase,
    /// Why it has failed.
    pub message: String,
    /// The RecoveryPoint with the volumes as they were before this release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<String>,
    /// Whether it has started a migration or a changed service with a volume.
    pub may_have_changed_data: bool,
    /// The services that had run to their end when it began. A rollback does not run them again.
    pub finished_before: Vec<String>,
    /// When it succeeded or failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completion_time: Option<Time>,
}

/// The stages of a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ReleasePhase {
    /// The object has no outcome yet, or was restored from a backup without it.
    #[default]
    Unknown,
    /// Its services are being started.
    Deploying,
    /// All of its services became ready.
    Succeeded,
    /// It has failed, and the release before it runs again.
    RolledBack,
    /// It has failed, and some of it may still run.
    Failed,
    /// The command was stopped, and some of it may still run.
    Interrupted,
}
